//! Sorts the records of a large file by key before they are sent.
//!
//! Keys in order make tables that don't overlap. The nodes then look into fewer tables for each key,
//! and compact less.
//!
//! The offsets of a sorted import count the bytes of its records in that order.

use std::path::Path;

use atoll_base::checksum::crc32c;
use atoll_client::Bytes;
use atoll_job::{ExternalSort, SortedPairs};
use atoll_storage::{Disk, RealDisk};
use atoll_text::record::{Kind, Pair, Position, RecordReader};
use indicatif::ProgressBar;

use crate::exit::Problem;

/// Smaller files are imported in their own order.
pub(super) const FILE_BYTES_MIN: u64 = 32 << 20;
const MEMORY: usize = 64 << 20;
/// A file counts as sorted if so many of its first records are.
const SAMPLE_RECORDS: u64 = 10_000;
/// Records with one key are written one at a time, so neighbors with one key stall the import.
const RECORDS_PER_REPEAT_MIN: u64 = 4096;
/// The merge may hold all records above this size at once; together they must fit in [`MEMORY`].
const LARGE_RECORD_BYTES: usize = 64 << 10;
const CHECK_EVERY_BYTES: u64 = 8 << 20;

/// The records of a file in key order; those of one key in the file's order.
pub(super) struct Sorted {
    pairs: SortedPairs,
    /// The offset after the last record.
    pub(super) bytes: u64,
    /// A checksum of all records. Any change of the file moves offsets.
    pub(super) digest: u64,
}

/// Why a file is not sorted.
pub(super) enum Unsorted {
    /// It is in order already, or has too many repeated keys or large records, or one that is not
    /// a plain value.
    Unsuited,
    Input(Problem),
    Disk(Problem),
    /// A key has different values.
    Repeat(Problem),
}

impl Sorted {
    /// Reads all records into a temporary file next to `input`, if `keeps_free` bytes remain.
    pub(super) fn of(
        reader: &mut RecordReader,
        input: &Path,
        (keeps_free, last_wins): (u64, bool),
        bar: &ProgressBar,
    ) -> Result<Self, Unsorted> {
        let path = input.with_added_extension(format!("atoll-import-{}", std::process::id()));
        let failed = |error| Unsorted::Disk(Problem::local("sorting of the input", &error));
        let mut sort = ExternalSort::new(&path, MEMORY).map_err(failed)?;
        let (mut records, mut bytes, mut large_bytes) = (0, 0, 0);
        let (mut digest, mut checked_until) = (0_u64, 0);
        let (mut in_order, mut buffer) = (Some((0, Bytes::new())), Vec::new());
        while let Some(pair) = reader.next_pair().map_err(|it| Unsorted::Input(it.into()))? {
            in_order =
                in_order.filter(|it| it.1 <= pair.key).map(|it| (it.0 + 1, pair.key.clone()));
            large_bytes +=
                Some(pair.value.len()).filter(|it| *it > LARGE_RECORD_BYTES).unwrap_or(0);
            if pair.kind != Kind::Value
                || large_bytes > MEMORY
                || in_order.as_ref().is_some_and(|it| it.0 > SAMPLE_RECORDS)
            {
                return Err(Unsorted::Unsuited);
            }
            if bytes >= checked_until {
                check_space(input, keeps_free).map_err(Unsorted::Disk)?;
                bar.set_position(pair.end.offset);
                checked_until = bytes + CHECK_EVERY_BYTES;
            }
            buffer.clear();
            buffer.extend_from_slice(&pair.line.to_le_bytes());
            buffer.extend_from_slice(&pair.value);
            sort.push(&pair.key, &buffer).map_err(failed)?;
            records += 1;
            bytes += (pair.key.len() + buffer.len()) as u64;
            let sums = u64::from(crc32c(&pair.key)) << 32 | u64::from(crc32c(&buffer));
            digest = (digest.rotate_left(5) ^ sums).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        }
        let (pairs, repeats_max) =
            (sort.finish().map_err(failed)?, records / RECORDS_PER_REPEAT_MIN);
        let (mut repeats, mut last) = (0, Vec::new());
        let count = |key: &[u8], _: &[u8]| {
            repeats += u64::from(key == last);
            key.clone_into(&mut last);
            repeats <= repeats_max
        };
        pairs.for_each(count).map_err(failed)?;
        if repeats > repeats_max {
            return Err(Unsorted::Unsuited);
        }
        if repeats > 0 && !last_wins {
            super::repeats::check_sorted(&pairs, 0).map_err(Unsorted::Repeat)?;
        }
        Ok(Self { pairs, bytes, digest })
    }

    /// Passes the records after offset `from` to `send`, as long as it returns true.
    pub(super) fn send_from(&self, from: u64, send: &dyn Fn(Pair) -> bool) -> Result<(), Problem> {
        let mut offset = 0;
        let sent = self.pairs.for_each(|key, stored| {
            offset += (key.len() + stored.len()) as u64;
            let (line, value) = stored.split_first_chunk().expect("the line precedes the value");
            let line = u64::from_le_bytes(*line);
            offset <= from || {
                let (key, value) = (Bytes::copy_from_slice(key), Bytes::copy_from_slice(value));
                send(Pair { key, value, kind: Kind::Value, line, end: Position { offset, line } })
            }
        });
        sent.map_err(|error| Problem::local("read of the sorted input", &error))
    }
}

/// The space that sorting leaves on the disk of the input, which a node may share.
pub(super) fn free_bytes_min(input: &Path) -> u64 {
    (1 << 30) + input.metadata().map_or(0, |it| it.len())
}

fn check_space(input: &Path, needed: u64) -> Result<(), Problem> {
    match RealDisk.free_bytes(input) {
        Ok(free) if free < needed => Err(Problem::Local(format!(
            "sorting of the input stopped: its disk has {free} free bytes, {needed} must be left"
        ))),
        _ => Ok(()),
    }
}
