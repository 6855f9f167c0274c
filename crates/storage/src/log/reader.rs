//! Reading entries back from where they were written.

use std::fmt;
use std::sync::Arc;

use atoll_base::{Entry, LogIndex, ShardId};
use bytes::Bytes;

use super::Location;
use super::error::{LogError, io_error};
use super::record::{self, HEADER_BYTES, LogRecord, Place};
use super::segment::{SegmentFiles, segment_path};

/// Reads entries of the log's segments. Clones share the open files; any thread may read while the
/// writer writes.
#[derive(Clone)]
pub struct LogReaderHandle {
    pub(super) files: Arc<SegmentFiles>,
}

impl LogReaderHandle {
    /// The entry `index` of `shard`, which was written at `at` and not released since.
    ///
    /// # Errors
    /// [`LogError::Damaged`] when the record is corrupt or another entry, [`LogError::Io`] when the
    /// read fails.
    pub fn read(&self, shard: ShardId, index: LogIndex, at: Location) -> Result<Entry, LogError> {
        let bytes = self.read_bytes(at.segment, at.offset, at.len as usize);
        bytes.and_then(|bytes| entry_in(bytes, shard, index, at)).or_else(|error| {
            // The writer may have copied the entry and recycled its segment, even during this read.
            let copy = self.files.copies.get(shard, index).filter(|copy| *copy > at);
            self.read(shard, index, copy.ok_or(error)?)
        })
    }

    /// The entries from `first` on at `places`, which lie in one segment in this order, with one
    /// read.
    ///
    /// # Errors
    /// As [`LogReaderHandle::read`].
    pub(crate) fn read_run(
        &self,
        shard: ShardId,
        first: LogIndex,
        places: &[Location],
        out: &mut Vec<Entry>,
    ) -> Result<(), LogError> {
        let (Some(head), Some(tail)) = (places.first(), places.last()) else { return Ok(()) };
        let end = tail.offset as usize + tail.len as usize;
        let bytes = self.read_bytes(head.segment, head.offset, end - head.offset as usize);
        let bytes = match bytes {
            Err(_) if self.files.copies.get(shard, first).is_some() => None,
            other => Some(other?),
        };
        for (i, at) in places.iter().enumerate() {
            let (index, start) = (first.plus(i as u64), (at.offset - head.offset) as usize);
            let record = bytes.as_ref().map(|it| it.slice(start..start + at.len as usize));
            match record.map(|it| entry_in(it, shard, index, *at)) {
                Some(Ok(entry)) => out.push(entry),
                _ => out.push(self.read(shard, index, *at)?),
            }
        }
        Ok(())
    }

    pub(super) fn read_bytes(
        &self,
        segment: u64,
        offset: u32,
        len: usize,
    ) -> Result<Bytes, LogError> {
        let file = self.files.get(segment)?;
        let mut buf = vec![0; len];
        file.read_at(u64::from(offset), &mut buf)
            .map_err(|error| io_error("read", &segment_path(&self.files.dir, segment))(error))?;
        Ok(Bytes::from(buf))
    }
}

fn entry_in(
    bytes: Bytes,
    shard: ShardId,
    index: LogIndex,
    at: Location,
) -> Result<Entry, LogError> {
    let place = Place { segment: at.segment, offset: at.offset };
    let found = record::valid_header(&bytes, place)
        .filter(|header| header.len == at.len)
        .and_then(|header| record::decode(&header, bytes.slice(HEADER_BYTES..)));
    match found {
        Some(LogRecord::Entry { shard: s, entry }) if s == shard && entry.index == index => {
            Ok(entry)
        }
        _ => Err(LogError::Damaged { shard, index, at }),
    }
}

impl fmt::Debug for LogReaderHandle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "LogReaderHandle({})", self.files.dir.display())
    }
}
