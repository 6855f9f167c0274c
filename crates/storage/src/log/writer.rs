//! The log writer: encodes batches into frames and makes them durable.

mod erase;
mod rewrite;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use atoll_base::{LogIndex, ShardId};

use super::contents::{self, Contents};
use super::error::{LogError, io_error, sync_error};
use super::pool::SegmentPool;
use super::record::{self, LogRecord, Origin, Place, StartReason, StoredLogLoss};
use super::recover::{self, Opened, Recovered, RecoveredShard};
use super::replay::ShardState;
use super::segment::{SEGMENT_HEADER_BYTES, SegmentFiles, SegmentHeader, segment_path};
use super::{Location, LogBatch, LogOptions, LogReaderHandle, WrittenAt, WrittenEntry};
use crate::disk::{Disk, DiskFile, OpenMode, is_disk_full};

/// Segments that may hold entries which are kept only for lagging followers.
const SEGMENTS_KEPT: usize = 8;
/// The least that a node passes to [`LogWriter::rewrite_beyond`]. Replicas that can cut their logs have
/// done so by then.
pub const SEGMENTS_BEFORE_REWRITE: usize = 2 * SEGMENTS_KEPT;
/// The bytes of segments that one write recycles. Recycling a long log at once would delay it.
const RECYCLED_BYTES_MAX: u32 = 128 << 20;

struct Segment {
    number: u64,
    /// Where the next frame goes; 0 before the header is written.
    end: u32,
    capacity: u32,
    contents: Contents,
}

impl Segment {
    fn next_frame(&self) -> u32 {
        self.end.max(SEGMENT_HEADER_BYTES)
    }

    fn space(&self) -> usize {
        (self.capacity - self.next_frame()) as usize
    }
}

/// Writes the log of a node. One owner, no thread of its own; each write returns when it is
/// durable.
pub struct LogWriter {
    record_bytes_max: usize,
    pool: SegmentPool,
    files: Arc<SegmentFiles>,
    /// Oldest first; the last one is the tail.
    segments: VecDeque<Segment>,
    tail: Option<Arc<dyn DiskFile>>,
    shards: BTreeMap<ShardId, ShardState>,
    /// Damaged shards without a damage mark in the log. Their next record is that mark, so that
    /// later ones can't hide the gap (WAL-7).
    unmarked: BTreeSet<ShardId>,
    /// Shards with entries in the oldest segment that they still need.
    pins: BTreeSet<ShardId>,
    /// The tail when pins were last reported.
    pins_taken_at: Option<u64>,
    excess_taken: usize,
    /// The end of the bytes that a failed write may have left after the tail.
    remnants_end: Option<u32>,
    rewrite: rewrite::Rewrite,
    /// The segments before this one are being erased.
    erased_until: Option<u64>,
    is_poisoned: bool,
    buffer: Vec<u8>,
}

impl LogWriter {
    /// Opens or creates the log in `dir` and returns its contents. Zeroes the remains of a torn
    /// write.
    ///
    /// # Errors
    /// [`LogError::BadOptions`]; [`LogError::UnknownVersion`] for a newer build's log;
    /// [`LogError::Io`] and [`LogError::SyncFailed`] from the disk. Damaged content is not an
    /// error: it is reported per shard.
    pub fn open(
        disk: Arc<dyn Disk>,
        dir: &Path,
        options: LogOptions,
    ) -> Result<(Self, Recovered), LogError> {
        options.check()?;
        disk.create_dir_all(dir).map_err(io_error("create", dir))?;
        let opened = recover::recover(&disk, dir)?;
        let (bytes, spares) = (options.segment_bytes, options.spare_segments);
        let mut pool = SegmentPool::open(Arc::clone(&disk), dir, bytes, spares)?;
        if opened.segments.is_empty() {
            pool.discard()?;
        }
        let mut writer = Self {
            files: Arc::new(SegmentFiles::new(disk, dir.to_path_buf())),
            record_bytes_max: options.record_bytes_max,
            pool,
            segments: VecDeque::new(),
            tail: None,
            shards: BTreeMap::new(),
            unmarked: BTreeSet::new(),
            pins: BTreeSet::new(),
            pins_taken_at: None,
            excess_taken: 0,
            remnants_end: None,
            rewrite: rewrite::Rewrite::default(),
            erased_until: None,
            is_poisoned: false,
            buffer: Vec::new(),
        };
        let recovered = writer.take_over(opened, options.shard_payload_bytes_max)?;
        Ok((writer, recovered))
    }

    /// Makes all records of `batches` durable, in order, with one write and one sync per segment.
    ///
    /// # Errors
    /// [`LogError::RecordTooLarge`] and [`LogError::DiskFull`] leave the log as it was (WAL-6).
    /// After [`LogError::SyncFailed`] or any other error what the disk holds is unknown: the
    /// process must abort; every later write is refused with [`LogError::Poisoned`].
    pub fn write(&mut self, batches: &[LogBatch]) -> Result<WrittenAt, LogError> {
        if self.is_poisoned {
            return Err(LogError::Poisoned);
        }
        let result = self.write_frames(batches);
        self.is_poisoned = !matches!(
            result,
            Ok(_) | Err(LogError::DiskFull { .. } | LogError::RecordTooLarge { .. })
        );
        result
    }

    /// Idle-time work: recycles the oldest segment if only hard states pin it, and prepares spares.
    ///
    /// # Errors
    /// As [`LogWriter::write`].
    pub fn maintain(&mut self) -> Result<(), LogError> {
        self.write(&[])?;
        self.pool.refill()
    }

    /// From now on keeps every recycled segment as a spare, so that the caller can pace their
    /// removal with [`Self::remove_surplus_spare`].
    pub fn defer_removals(&mut self) {
        self.pool.defers_removals = true;
    }

    /// The number of spares beyond [`LogOptions::spare_segments`].
    #[must_use]
    pub fn surplus_spares(&self) -> usize {
        self.pool.surplus()
    }

    /// Removes one of those spares, if there is any.
    ///
    /// # Errors
    /// [`LogError::Io`] from the disk.
    pub fn remove_surplus_spare(&mut self) -> Result<(), LogError> {
        self.pool.remove_surplus()
    }

    /// A reader of what this writer wrote and will write.
    #[must_use]
    pub fn reader(&self) -> LogReaderHandle {
        LogReaderHandle { files: Arc::clone(&self.files) }
    }

    /// The number of segments that hold records.
    #[must_use]
    pub fn segment_count(&self) -> usize {
        self.segments.len()
    }

    /// The number of segments beyond the eight that are kept in any case.
    #[must_use]
    pub fn excess_segments(&self) -> usize {
        self.segments.len().saturating_sub(SEGMENTS_KEPT)
    }

    /// Whether [`Self::excess_segments`] has fallen since the last call.
    pub fn take_shrunk(&mut self) -> bool {
        let excess = self.excess_segments();
        std::mem::replace(&mut self.excess_taken, excess) > excess
    }

    /// The shards that keep more than eight segments from being recycled, each with the index through
    /// which its log must be cut. Reported once per new segment; empty in between. The first report
    /// has a shard once for each such segment, since it stands for all reports before the restart.
    pub fn take_pins(&mut self) -> Vec<(ShardId, LogIndex)> {
        let tail = self.segments.back().map(|tail| tail.number);
        let last = std::mem::replace(&mut self.pins_taken_at, tail);
        if last == tail {
            return Vec::new();
        }
        let excess = self.segments.iter().take(self.excess_segments());
        let (mut pins, mut earlier) = (BTreeMap::new(), Vec::new());
        for segment in excess {
            if last.is_none() {
                earlier.extend(pins.clone());
            }
            for (shard, entries) in &segment.contents {
                if self.keeps(*shard, entries.highest) {
                    let through = pins.entry(*shard).or_default();
                    *through = LogIndex::max(*through, entries.highest);
                }
            }
        }
        earlier.into_iter().chain(pins).collect()
    }

    fn take_over(
        &mut self,
        opened: Opened,
        shard_payload_bytes_max: usize,
    ) -> Result<Recovered, LogError> {
        let mut contents = opened.replay.contents;
        for state in opened.segments {
            let path = segment_path(&self.files.dir, state.number);
            let file =
                self.files.disk.open(&path, OpenMode::Write).map_err(io_error("open", &path))?;
            let len = file.len().map_err(io_error("measure", &path))?;
            self.segments.push_back(Segment {
                number: state.number,
                end: state.end,
                // A truncated file gets no more writes.
                capacity: if state.is_truncated { state.end } else { len as u32 }
                    .max(SEGMENT_HEADER_BYTES),
                contents: contents.remove(&state.number).unwrap_or_default(),
            });
            self.tail = Some(file.into());
        }
        let mut recovered = Recovered {
            warnings: opened.warnings,
            damaged_sections: opened.damaged_sections,
            unexplained: opened.replay.unexplained,
            ..Recovered::default()
        };
        for (shard, replayed) in opened.replay.shards {
            if replayed.is_removed {
                continue;
            }
            let kept = replayed.state;
            let hard_state = kept.hard_state.map(|(state, _)| state);
            let (log, lost) = replayed.finish(shard, shard_payload_bytes_max, self.reader());
            let (forgot, damaged) = lost.map_or((StoredLogLoss::None, None), |(f, d)| (f, Some(d)));
            if damaged.is_some() && kept.marked.is_none() {
                self.unmarked.insert(shard);
            }
            self.shards.insert(shard, kept);
            recovered.shards.insert(shard, RecoveredShard { hard_state, log, damaged, forgot });
        }
        self.find_pins();
        Ok(recovered)
    }

    fn write_frames(&mut self, batches: &[LogBatch]) -> Result<WrittenAt, LogError> {
        let mut written = WrittenAt::default();
        let given = || batches.iter().flat_map(|batch| &batch.records);
        let bytes = given().map(LogRecord::stored_bytes).sum();
        // A copy would carry the bytes that are being erased into a later segment.
        if bytes > 0 && self.erased_until.is_none() {
            self.rewrite_some(bytes, &mut written)?;
        }
        let own = self.own_records();
        self.append(&own.iter().chain(given()).collect::<Vec<_>>(), Origin::New, &mut written)?;
        if bytes > 0 {
            self.finish_rewrite();
        }
        self.reclaim()?;
        Ok(written)
    }

    fn append(
        &mut self,
        records: &[&LogRecord],
        origin: Origin,
        written: &mut WrittenAt,
    ) -> Result<(), LogError> {
        self.check_sizes(records)?;
        let frames = self.plan(records);
        let new_segments = frames.iter().filter(|frame| frame.in_new_segment).count();
        self.pool.ensure(new_segments)?;
        self.scrub_failed_write()?;
        let mut rest = records;
        for frame in frames {
            let (now, later) = rest.split_at(frame.count);
            if frame.in_new_segment {
                self.start_segment()?;
            }
            self.write_frame(now, origin, written)?;
            rest = later;
        }
        Ok(())
    }

    /// Records that the writer adds: damage marks, and copies of the state that only the oldest
    /// segment has (WAL-5).
    fn own_records(&self) -> Vec<LogRecord> {
        let mut own = Vec::new();
        own.extend(self.unmarked.iter().filter_map(|shard| self.damage_record(*shard)));
        if self.segments.len() < 2 || !self.pins.is_empty() {
            return own;
        }
        let oldest = self.segments[0].number;
        let marked = self.shards.iter().filter(|(_, state)| state.marked == Some(oldest));
        own.extend(marked.filter_map(|(shard, _)| self.damage_record(*shard)));
        for (&shard, state) in &self.shards {
            if let Some((first, prev_term, segment)) = state.start
                && segment == oldest
            {
                let reason = StartReason::Cut;
                own.push(LogRecord::LogStart { shard, first, prev_term, reason });
            }
            if let Some((state, segment)) = state.hard_state
                && segment == oldest
            {
                atoll_base::cov_mark!("a hard state was written again to let a segment go");
                own.push(LogRecord::HardState { shard, state });
            }
        }
        own
    }

    /// The damage mark of a shard.
    fn damage_record(&self, shard: ShardId) -> Option<LogRecord> {
        let (first, prev_term) = self.shards.get(&shard)?.beginning();
        Some(LogRecord::LogStart { shard, first, prev_term, reason: StartReason::Damaged })
    }

    fn check_sizes(&self, records: &[&LogRecord]) -> Result<(), LogError> {
        let limit = self.record_bytes_max;
        match records.iter().find(|record| record.stored_bytes() > limit) {
            None => Ok(()),
            Some(record) => {
                let (shard, bytes) = (record.shard(), record.stored_bytes());
                Err(LogError::RecordTooLarge { shard, bytes, limit })
            }
        }
    }

    /// Splits the records into frames, one per segment.
    fn plan(&self, records: &[&LogRecord]) -> Vec<Frame> {
        let mut space = self.segments.back().map_or(0, Segment::space);
        let mut frames = vec![Frame { count: 0, in_new_segment: false }];
        for record in records {
            let bytes = record.stored_bytes();
            if bytes > space {
                frames.push(Frame { count: 0, in_new_segment: true });
                space = (self.pool.segment_bytes() - SEGMENT_HEADER_BYTES) as usize;
            }
            space -= bytes;
            if let Some(frame) = frames.last_mut() {
                frame.count += 1;
            }
        }
        frames.retain(|frame| frame.count > 0);
        frames
    }

    /// Overwrites what a failed write left, so that nothing of it can follow a later frame (WAL-2).
    fn scrub_failed_write(&mut self) -> Result<(), LogError> {
        let (Some(to), Some(file)) = (self.remnants_end, &self.tail) else { return Ok(()) };
        let tail = self.segments.back().expect("an open tail is among the segments");
        let path = segment_path(&self.files.dir, tail.number);
        atoll_base::cov_mark!("what a failed write left was scrubbed");
        let zeros = vec![0; (to - tail.end) as usize];
        file.write_at(u64::from(tail.end), &zeros).map_err(full_or_io(&path, zeros.len()))?;
        file.sync().map_err(full_or_sync(&path, zeros.len()))?;
        self.remnants_end = None;
        Ok(())
    }

    fn start_segment(&mut self) -> Result<(), LogError> {
        let number = self.segments.back().map_or(1, |tail| tail.number + 1);
        self.tail = Some(self.pool.activate(number)?);
        self.segments.push_back(Segment {
            number,
            end: 0,
            capacity: self.pool.segment_bytes(),
            contents: Contents::new(),
        });
        if self.segments.len() == 2 {
            // Only now is the oldest segment complete.
            self.find_pins();
        }
        Ok(())
    }

    fn write_frame(
        &mut self,
        records: &[&LogRecord],
        origin: Origin,
        written: &mut WrittenAt,
    ) -> Result<(), LogError> {
        let mut buffer = std::mem::take(&mut self.buffer);
        buffer.clear();
        let tail = self.segments.back().expect("a frame goes into a segment");
        let (number, start, frame) = (tail.number, tail.end, tail.next_frame());
        if start == 0 {
            self.header_of_tail().encode(&mut buffer);
        }
        let places = self.encode(records, origin, number, start, frame, &mut buffer);
        let result = self.put(start, &buffer);
        let len = buffer.len() as u32;
        self.buffer = buffer;
        if result.is_err() {
            self.remnants_end = self.remnants_end.max(Some(start + len));
        }
        written.sync_time += result?;
        written.bytes += u64::from(len);
        self.pool.note_write(len);
        let tail = self.segments.back_mut().expect("a frame goes into a segment");
        tail.end = start + len;
        for (record, location) in records.iter().zip(places) {
            self.commit(record, origin, location, written);
        }
        Ok(())
    }

    fn header_of_tail(&self) -> SegmentHeader {
        let tail = self.segments.back().expect("the header is the tail's");
        let before = self.segments.iter().rev().nth(1);
        SegmentHeader {
            number: tail.number,
            prev_number: before.map_or(0, |segment| segment.number),
            prev_end: before.map_or(0, Segment::next_frame),
            capacity: tail.capacity,
        }
    }

    fn encode(
        &self,
        records: &[&LogRecord],
        origin: Origin,
        segment: u64,
        start: u32,
        frame: u32,
        buffer: &mut Vec<u8>,
    ) -> Vec<Location> {
        let mut sequences: BTreeMap<ShardId, u32> = BTreeMap::new();
        let mut places = Vec::with_capacity(records.len());
        for record in records {
            let shard = record.shard();
            let known = || self.shards.get(&shard).map_or(0, |state| state.sequence);
            let sequence = sequences.entry(shard).or_insert_with(known);
            *sequence = sequence.wrapping_add(1);
            let offset = start + buffer.len() as u32;
            let len =
                record::encode(record, origin, Place { segment, offset }, frame, *sequence, buffer);
            places.push(Location { segment, offset, len });
            if matches!(record, LogRecord::ShardRemoved { .. }) {
                *sequence = 0;
            }
        }
        places
    }

    /// Writes and syncs a frame. Returns how long the sync took.
    fn put(&self, start: u32, bytes: &[u8]) -> Result<Duration, LogError> {
        let file = self.tail.as_ref().expect("a frame goes into an open segment");
        let tail = self.segments.back().expect("an open tail is among the segments");
        // Built only on error: this is the hot path.
        let path = || segment_path(&self.files.dir, tail.number);
        file.write_at(u64::from(start), bytes)
            .map_err(|error| full_or_io(&path(), bytes.len())(error))?;
        let began = Instant::now();
        file.sync().map_err(|error| full_or_sync(&path(), bytes.len())(error))?;
        Ok(began.elapsed())
    }

    /// Updates the writer's state for a durable record.
    fn commit(
        &mut self,
        record: &LogRecord,
        origin: Origin,
        location: Location,
        written: &mut WrittenAt,
    ) {
        let shard = record.shard();
        let segment = location.segment;
        let state = self.shards.entry(shard).or_default();
        state.sequence = state.sequence.wrapping_add(1);
        match record {
            LogRecord::Entry { entry, .. } => {
                let (index, term) = (entry.index, entry.term);
                if state.on_entry(index, origin) {
                    contents::truncate(
                        self.segments.iter_mut().map(|it| &mut it.contents),
                        shard,
                        index,
                    );
                    self.files.copies.retain(shard, |it| it < index);
                    self.unpin(shard);
                }
                match origin {
                    Origin::New => {
                        written.entries.push(WrittenEntry { shard, index, term, location })
                    }
                    Origin::Copy => self.files.copies.insert(shard, index, location),
                }
                if let Some(tail) = self.segments.back_mut() {
                    tail.contents.entry(shard).or_default().add(index, location.len, origin);
                }
            }
            LogRecord::HardState { state: hard_state, .. } => {
                state.hard_state = Some((*hard_state, segment));
            }
            LogRecord::LogStart { first, prev_term, reason, .. } => {
                state.start = Some((*first, *prev_term, segment));
                self.files.copies.retain(shard, |it| it >= *first);
                match reason {
                    StartReason::Snapshot => {
                        state.marked = None;
                        self.unmarked.remove(&shard);
                        self.forget_entries(shard);
                    }
                    StartReason::Cut => self.unpin(shard),
                    StartReason::Damaged => {
                        state.marked = Some(segment);
                        self.unmarked.remove(&shard);
                        self.unpin(shard);
                    }
                }
            }
            LogRecord::ShardRemoved { .. } => {
                self.shards.remove(&shard);
                self.unmarked.remove(&shard);
                self.forget_entries(shard);
            }
        }
    }

    fn forget_entries(&mut self, shard: ShardId) {
        for segment in &mut self.segments {
            segment.contents.remove(&shard);
        }
        self.files.copies.retain(shard, |_| false);
        self.pins.remove(&shard);
    }

    /// Whether the shard's log begins at or before this index.
    fn keeps(&self, shard: ShardId, index: LogIndex) -> bool {
        self.shards.get(&shard).is_some_and(|state| index >= state.first_kept())
    }

    fn unpin(&mut self, shard: ShardId) {
        let entries = self.segments.front().and_then(|oldest| oldest.contents.get(&shard));
        if !entries.is_some_and(|it| self.keeps(shard, it.highest)) {
            self.pins.remove(&shard);
        }
    }

    /// Recycles the oldest segments while nothing in them is needed (WAL-5).
    fn reclaim(&mut self) -> Result<(), LogError> {
        for _ in 0..RECYCLED_BYTES_MAX.div_ceil(self.pool.segment_bytes()) {
            if self.segments.len() < 2 || !self.pins.is_empty() {
                return Ok(());
            }
            let oldest = self.segments[0].number;
            let is_needed = self.shards.values().any(|state| {
                state.hard_state.is_some_and(|(_, segment)| segment == oldest)
                    || state.start.is_some_and(|(.., segment)| segment == oldest)
                    || state.marked == Some(oldest)
            });
            if is_needed {
                return Ok(());
            }
            match self.erased_until {
                Some(_) => self.pool.delete(oldest)?,
                None => self.pool.recycle(oldest)?,
            }
            // Until now, the reader of a copied entry could have opened it again.
            self.files.close(oldest);
            self.segments.pop_front();
            self.find_pins();
        }
        Ok(())
    }

    fn find_pins(&mut self) {
        let Some(oldest) = self.segments.front() else { return };
        let needed = oldest.contents.iter().filter(|(shard, it)| self.keeps(**shard, it.highest));
        self.pins = needed.map(|(shard, _)| *shard).collect();
    }
}

/// Some records that go into one segment with one write.
struct Frame {
    count: usize,
    in_new_segment: bool,
}

fn full_or_io(path: &Path, needed: usize) -> impl FnOnce(std::io::Error) -> LogError + '_ {
    move |source| match is_disk_full(&source) {
        true => LogError::DiskFull { path: path.to_path_buf(), needed: needed as u64 },
        false => LogError::Io { during: "write", path: path.to_path_buf(), source },
    }
}

/// Copy-on-write file systems allocate when they sync, even in a prepared segment. The writer can
/// continue after that, because it overwrites the whole frame before it syncs again (WAL-6).
fn full_or_sync(path: &Path, needed: usize) -> impl FnOnce(std::io::Error) -> LogError + '_ {
    move |source| match full_or_io(path, needed)(source) {
        LogError::Io { source, .. } => sync_error(path)(source),
        full => full,
    }
}
