//! Copies the entries that keep the oldest segment from being recycled to the end of the log (WAL-8).
//!
//! A replica can't cut its log while it has no quorum, waits for a snapshot or is quarantined. One of
//! its entries would keep all later segments, and the writes of other shards would fill the disk.

use std::collections::VecDeque;

use atoll_base::{LogIndex, ShardId, injected_bug};
use bytes::Bytes;

use super::{LogWriter, Segment};
use crate::log::record::{LogRecord, Origin};
use crate::log::replay::Replay;
use crate::log::scan::{self, Ending, Item};
use crate::log::{Location, LogError, WrittenAt};

/// A write is preceded by copies of its own size, and at least of this size.
const STEP_BYTES_MIN: usize = 256 << 10;

/// The least that is read of the segment before a write.
const READ_BYTES_MIN: usize = 2 << 20;

/// Once the log is this many segments beyond the threshold, none is kept for a lagging replica.
const HELD_SEGMENTS_MAX: usize = 24;

type StoredEntry = (ShardId, LogIndex, Location);

/// The progress of the rewrite.
#[derive(Default)]
pub(super) struct Rewrite {
    /// Nothing is copied before this is known.
    threshold: Option<usize>,
    /// The segments that the log had when a rewrite was last considered.
    considered: SegmentRange,
    /// The number of the segment that is being rewritten, and how far that is.
    running: Option<(u64, Stage)>,
}

/// The numbers of the segments at both ends of the log.
#[derive(Clone, Copy, Default, PartialEq)]
struct SegmentRange {
    oldest: u64,
    newest: u64,
}

enum Stage {
    /// The segment's bytes so far.
    Reading(Vec<u8>),
    /// Its remaining entries.
    Copying(VecDeque<StoredEntry>),
}

impl LogWriter {
    /// Lets the writer copy old entries while the log has more than this many segments.
    pub fn rewrite_beyond(&mut self, segments: usize) {
        self.rewrite.threshold = Some(segments.max(1));
    }

    /// Copies some entries, before a write of this size.
    pub(super) fn rewrite_some(
        &mut self,
        bytes: usize,
        written: &mut WrittenAt,
    ) -> Result<(), LogError> {
        let Some((segment, mut stage)) = self.take_rewrite() else { return Ok(()) };
        // Without a spare segment, copies could take the room of a record that frees space.
        if self.pool.ensure(1).is_ok() {
            let copies = match self.next_copies(&mut stage, bytes) {
                Ok(copies) => copies,
                Err(reason) => {
                    written.warning =
                        Some(format!("segment {segment:x} of the log can't be recycled: {reason}"));
                    return Ok(());
                }
            };
            let mut copied = WrittenAt::default();
            match self.append(&copies.iter().collect::<Vec<_>>(), Origin::Copy, &mut copied) {
                // The write itself may still fit. The rewrite begins again when the log has grown.
                Err(LogError::DiskFull { .. } | LogError::RecordTooLarge { .. }) => return Ok(()),
                result => result?,
            }
            written.bytes += copied.bytes;
        }
        self.rewrite.running = Some((segment, stage));
        Ok(())
    }

    /// Releases the oldest segment if all is copied. Call this after another frame has followed the
    /// copies, so that a damaged copy is never taken for a torn write.
    pub(super) fn finish_rewrite(&mut self) {
        let done = self
            .rewrite
            .running
            .take_if(|it| matches!(&it.1, Stage::Copying(left) if left.is_empty()));
        if done.is_some() {
            atoll_base::cov_mark!("entries were written again to let a segment go");
            self.segments[0].contents.clear();
            self.pins.clear();
        }
    }

    fn next_copies(&self, stage: &mut Stage, bytes: usize) -> Result<Vec<LogRecord>, String> {
        let (oldest, reader) = (&self.segments[0], self.reader());
        if let Stage::Reading(read) = stage {
            let len = (oldest.end as usize - read.len()).min(READ_BYTES_MIN.max(4 * bytes));
            let part = reader.read_bytes(oldest.number, read.len() as u32, len);
            read.extend_from_slice(&part.map_err(|error| error.to_string())?);
            if read.len() == oldest.end as usize {
                *stage = Stage::Copying(self.pinning_entries(&std::mem::take(read).into())?);
            }
        }
        let (mut copies, mut budget) = (Vec::new(), bytes.max(STEP_BYTES_MIN));
        while budget > 0
            && let Stage::Copying(left) = stage
            && let Some((shard, index, at)) = left.pop_front()
        {
            let is_replaced = oldest.contents.get(&shard).is_none_or(|it| index > it.highest);
            let is_copied = self.files.copies.get(shard, index) > Some(at);
            if self.keeps(shard, index) && !is_replaced && !is_copied {
                let entry = reader.read(shard, index, at).map_err(|error| error.to_string())?;
                copies.push(LogRecord::Entry { shard, entry });
                budget = budget.saturating_sub(at.len as usize);
            }
        }
        Ok(copies)
    }

    /// Continues or begins the rewrite of the oldest segment.
    fn take_rewrite(&mut self) -> Option<(u64, Stage)> {
        let oldest = self.segments.front()?.number;
        let segments = SegmentRange { oldest, newest: self.segments.back()?.number };
        if let Some(running) = self.rewrite.running.take().filter(|(number, _)| *number == oldest) {
            return Some(running);
        }
        // A damage mark must precede all other records of its shard (WAL-7).
        let is_due = self.segments.len() > self.rewrite.threshold?
            && !self.pins.is_empty()
            && self.unmarked.is_empty()
            && std::mem::replace(&mut self.rewrite.considered, segments) != segments;
        (is_due && self.is_mostly_unneeded() && !injected_bug!(LogNotRewritten))
            .then(|| (oldest, Stage::Reading(Vec::new())))
    }

    /// Whether copies would be at most half as large as the segments that they free. The newest segments
    /// don't count, since healthy shards keep their entries there.
    fn is_mostly_unneeded(&self) -> bool {
        let older =
            || self.segments.iter().take(self.excess_segments().max(self.segments.len() / 2));
        let entries = older().flat_map(|segment| &segment.contents);
        let needed = entries.filter(|(shard, it)| self.keeps(**shard, it.highest));
        let (all, new) = needed.fold((0, 0), |(all, new), (_, it)| {
            (all + u64::from(it.bytes), new + u64::from(it.new_bytes))
        });
        // The log that a busy shard keeps for a replica must grow alike on all nodes, to slow its writers in time.
        let may_be_held =
            self.rewrite.threshold.is_some_and(|it| self.segments.len() <= it + HELD_SEGMENTS_MAX);
        (2 * all).max(if may_be_held { 8 * new } else { 0 })
            <= older().map(|it| u64::from(it.end)).sum()
    }

    /// The entries of the shards that pin the oldest segment, which has these bytes.
    fn pinning_entries(&self, bytes: &Bytes) -> Result<VecDeque<StoredEntry>, String> {
        let Segment { number, end, ref contents, .. } = self.segments[0];
        let mut replay = Replay::default();
        for item in scan::scan(number, bytes, Ending::At(end)).items {
            match item {
                Item::Record(found) if self.pins.contains(&found.header.shard) => {
                    replay.on_record(number, &found);
                }
                Item::Record(_) => {}
                Item::Hole(mut hole) => {
                    if let Some(claims) = &mut hole.claims {
                        claims.retain(|it| self.pins.contains(&it.shard));
                    }
                    replay.on_hole(number, &hole);
                }
            }
        }
        // Recycling must not hide a loss that no recovery has recorded (WAL-3).
        let found = replay.contents.remove(&number).unwrap_or_default();
        for shard in &self.pins {
            if found.get(shard).map(|it| it.bytes) != contents.get(shard).map(|it| it.bytes) {
                return Err(format!("entries of shard {shard} are damaged: restart this node"));
            }
        }
        let entries = replay.shards.iter().flat_map(|(shard, replayed)| {
            replayed.intact_entries().map(|(index, at)| (*shard, index, at))
        });
        Ok(entries.collect())
    }
}
