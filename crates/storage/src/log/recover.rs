//! Log recovery: reads the segments of a folder and finds where writing continues.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use atoll_base::ShardId;
use bytes::Bytes;

use super::error::{LogError, io_error, sync_error};
use super::replay::Replay;
use super::scan::{self, Ending, Hole, Item, Scanned};
use super::segment::{FileRole, SEGMENT_HEADER_BYTES, SegmentHeader, file_role, segment_path};
use super::{LogHardState, ShardLog, StoredLogLoss};
use crate::disk::{Disk, DiskFile, OpenMode};

/// The result of log recovery.
#[derive(Debug, Default)]
pub struct Recovered {
    /// Every shard in the log that was not removed.
    pub shards: BTreeMap<ShardId, RecoveredShard>,
    /// Truncations and corruption, with file and offset, for the operator.
    pub warnings: Vec<String>,
    /// Sections that were durable once and can't be read now.
    pub damaged_sections: usize,
    /// A damaged section of unknown shards. Any local replica without log records counts as damaged.
    pub unexplained: Option<String>,
}

/// The recovered state of one shard.
#[derive(Debug)]
pub struct RecoveredShard {
    /// The newest hard state, if there is one.
    pub hard_state: Option<LogHardState>,
    /// The entries, none of them in memory yet.
    pub log: ShardLog,
    /// Why this shard may neither vote nor lead until it is rebuilt from its peers: records of it
    /// are, or may be, lost. The log then holds what precedes the loss.
    pub damaged: Option<String>,
    /// Which state the replica may have lost.
    pub forgot: StoredLogLoss,
}

/// A segment that is kept.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct SegmentState {
    pub(crate) number: u64,
    pub(crate) end: u32,
    /// The file is shorter than its preallocated size.
    pub(crate) is_truncated: bool,
}

/// The recovered state that a writer starts with.
#[derive(Default)]
pub(crate) struct Opened {
    pub(crate) replay: Replay,
    /// Oldest first; the last one is the tail. Empty for a new log.
    pub(crate) segments: Vec<SegmentState>,
    pub(crate) warnings: Vec<String>,
    pub(crate) damaged_sections: usize,
}

impl Opened {
    /// Records that `hole` in `segment` can't be read.
    fn report_damage(&mut self, segment: u64, hole: &Hole, warning: String) {
        self.replay.on_hole(segment, hole);
        self.damaged_sections += 1;
        self.warnings.push(warning);
    }
}

/// Reads all segments of `dir` and zeroes the remains of a torn write.
pub(crate) fn recover(disk: &Arc<dyn Disk>, dir: &Path) -> Result<Opened, LogError> {
    let mut opened = Opened::default();
    let mut numbers = Vec::new();
    for path in disk.list(dir).map_err(io_error("list", dir))? {
        match file_role(&path) {
            FileRole::Segment(number) => numbers.push(number),
            FileRole::Foreign => {
                opened.warnings.push(format!("{} is not a log file; ignored", path.display()));
            }
            FileRole::Spare(_) | FileRole::Unfinished => {}
        }
    }
    numbers.sort_unstable();
    let headers = numbers
        .iter()
        .map(|number| read_header(disk, dir, *number))
        .collect::<Result<Vec<_>, _>>()?;
    for (at, &number) in numbers.iter().enumerate() {
        let later = (at + 1 < numbers.len()).then(|| headers[at + 1]);
        let mut file = SegmentFile::open(disk, dir, number)?;
        file.check_header(headers[at], &mut opened);
        let ending = match later {
            None => Ending::Open,
            Some(Some(next)) if next.prev_number == number => Ending::At(next.prev_end),
            Some(_) => Ending::Durable,
        };
        let is_truncated = file.is_truncated(headers[at]);
        file.replay(ending, later.is_none().then_some(headers[at]).flatten(), &mut opened)?;
        if is_truncated {
            file.report_truncation(&mut opened);
        }
    }
    Ok(opened)
}

fn read_header(
    disk: &Arc<dyn Disk>,
    dir: &Path,
    number: u64,
) -> Result<Option<SegmentHeader>, LogError> {
    let path = segment_path(dir, number);
    let file = disk.open(&path, OpenMode::Read).map_err(io_error("open", &path))?;
    let mut head = [0; SEGMENT_HEADER_BYTES as usize];
    if file.len().map_err(io_error("measure", &path))? < head.len() as u64 {
        return Ok(None);
    }
    file.read_at(0, &mut head).map_err(io_error("read", &path))?;
    SegmentHeader::decode(&head, number)
}

/// One segment while it is read.
struct SegmentFile {
    number: u64,
    path: PathBuf,
    file: Box<dyn DiskFile>,
    bytes: Bytes,
}

/// Reads a whole segment without touching the memory of all-zero pages. A preallocated segment is
/// mostly zeros until it fills.
fn read_written(file: &dyn DiskFile, len: usize) -> io::Result<Vec<u8>> {
    static ZEROS: [u8; 16 << 10] = [0; 16 << 10];
    let mut bytes = vec![0; len];
    let mut piece = vec![0; ZEROS.len().min(len)];
    for from in (0..len).step_by(ZEROS.len()) {
        let until = (from + ZEROS.len()).min(len);
        let piece = &mut piece[..until - from];
        file.read_at(from as u64, piece)?;
        if *piece != ZEROS[..piece.len()] {
            bytes[from..until].copy_from_slice(piece);
        }
    }
    Ok(bytes)
}

impl SegmentFile {
    fn open(disk: &Arc<dyn Disk>, dir: &Path, number: u64) -> Result<Self, LogError> {
        let path = segment_path(dir, number);
        let file = disk.open(&path, OpenMode::Write).map_err(io_error("open", &path))?;
        let len = file.len().map_err(io_error("measure", &path))?;
        let bytes = read_written(file.as_ref(), len as usize).map_err(io_error("read", &path))?;
        Ok(Self { number, path, file, bytes: Bytes::from(bytes) })
    }

    /// Reports a segment that is missing before this one.
    fn check_header(&self, header: Option<SegmentHeader>, opened: &mut Opened) {
        let (Some(header), Some(before)) = (header, opened.segments.last()) else { return };
        if header.prev_number != before.number {
            let (missing, path) = (header.prev_number, self.path.display());
            let warning = format!("segment {missing:x} is missing: {path} follows it");
            opened.report_damage(missing, &Hole { from: 0, to: 0, claims: None }, warning);
        }
    }

    /// True when the file was truncated: its full length was synced before its first use.
    fn is_truncated(&self, header: Option<SegmentHeader>) -> bool {
        let capacity = header.map_or(SEGMENT_HEADER_BYTES, |header| header.capacity);
        self.bytes.len() < capacity as usize
    }

    fn report_truncation(&self, opened: &mut Opened) {
        let Some(state) = opened.segments.last_mut() else { return };
        state.is_truncated = true;
        let hole = Hole { from: state.end, to: self.bytes.len() as u32, claims: None };
        let (path, len) = (self.path.display(), self.bytes.len());
        let warning = format!("{path} was cut to {len} bytes outside of Atoll");
        opened.report_damage(self.number, &hole, warning);
    }

    fn replay(
        &mut self,
        ending: Ending,
        tail_header: Option<SegmentHeader>,
        opened: &mut Opened,
    ) -> Result<(), LogError> {
        let scanned = scan::scan(self.number, &self.bytes, ending);
        if ending == Ending::Open && tail_header.is_none() && !self.header_was_durable(&scanned) {
            return self.discard_tail(&scanned, opened);
        }
        for item in &scanned.items {
            match item {
                Item::Record(found) => opened.replay.on_record(self.number, found),
                Item::Hole(hole) => {
                    let warning =
                        format!("{} is damaged at {}..{}", self.path.display(), hole.from, hole.to);
                    opened.report_damage(self.number, hole, warning);
                }
            }
        }
        self.scrub(scanned.end, scanned.remnants_end, opened)?;
        if ending == Ending::Open {
            self.rewrite_last_frame(&scanned)?;
        }
        opened.segments.push(SegmentState {
            number: self.number,
            end: scanned.end,
            is_truncated: false,
        });
        Ok(())
    }

    /// Makes the last frame durable before it is acted upon (WAL-1). It may be in the page cache
    /// only, and a sync is not enough: after a failed fsync Linux marks the pages as clean.
    fn rewrite_last_frame(&self, scanned: &Scanned) -> Result<(), LogError> {
        let last_frame = scanned.items.iter().rev().find_map(|item| match item {
            Item::Record(found) => Some(found.header.frame),
            Item::Hole(_) => None,
        });
        // The first frame includes the segment's header.
        let from = last_frame.filter(|frame| *frame > SEGMENT_HEADER_BYTES).unwrap_or(0);
        let bytes = self.bytes.get(from as usize..scanned.end as usize).unwrap_or_default();
        self.file.write_at(u64::from(from), bytes).map_err(io_error("rewrite", &self.path))?;
        self.file.sync().map_err(sync_error(&self.path))
    }

    /// The header is written with the first frame, so a second frame proves that it was durable.
    fn header_was_durable(&self, scanned: &Scanned) -> bool {
        scanned.items.iter().any(|item| match item {
            Item::Record(found) => found.header.frame > SEGMENT_HEADER_BYTES,
            Item::Hole(_) => true,
        })
    }

    /// Discards the contents of a segment whose first write was torn. It keeps its number.
    fn discard_tail(&mut self, scanned: &Scanned, opened: &mut Opened) -> Result<(), LogError> {
        atoll_base::cov_mark!("the first write of a segment was torn");
        let end = scanned.remnants_end.max(Some(scanned.end));
        let had_any = end > Some(SEGMENT_HEADER_BYTES);
        self.scrub(SEGMENT_HEADER_BYTES, end.filter(|_| had_any), opened)?;
        opened.segments.push(SegmentState { number: self.number, end: 0, is_truncated: false });
        Ok(())
    }

    /// Fills what lies between the end and `remnants_end` with zeros, durably (WAL-2).
    fn scrub(
        &self,
        end: u32,
        remnants_end: Option<u32>,
        opened: &mut Opened,
    ) -> Result<(), LogError> {
        let Some(to) = remnants_end.filter(|to| *to > end) else { return Ok(()) };
        atoll_base::cov_mark!("a torn tail was cut");
        let zeros = vec![0; (to.min(self.bytes.len() as u32) - end) as usize];
        self.file.write_at(u64::from(end), &zeros).map_err(io_error("scrub", &self.path))?;
        self.file.sync().map_err(sync_error(&self.path))?;
        opened.warnings.push(format!(
            "{}: a write that was never acknowledged was cut at {end}..{to}",
            self.path.display()
        ));
        Ok(())
    }
}
