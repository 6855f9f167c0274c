//! Lets scans jump over long runs of deleted keys.
//!
//! A deleted key stays as a tombstone until a compaction removes it. Replicas compact at different
//! times, so no budget of a command may count tombstones. Instead, a scan that has passed many in a
//! row notes their range as empty, and later scans continue behind it. A put splits such a range.
//! This changes the cost of scans, and never their results.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::ops::{Bound, Range};

use atoll_base::ordkey::successor;
use atoll_base::{Direction, work};
use bytes::Bytes;

use super::error::{Entries, Scan};
use super::sorted::BatchNumber;
use super::tree::KeyRange;

/// A scan looks for a known range after each so many tombstones in a row. A jump costs as much.
const LOOKUP_INTERVAL: u64 = 32;
/// A shorter run of tombstones is not worth a range.
const RUN_MIN: u64 = 2 * LOOKUP_INTERVAL;
/// Memory per range besides its keys.
const RANGE_OVERHEAD_BYTES: usize = 128;

thread_local! {
    static PASSED: Cell<u64> = const { Cell::new(0) };
}

/// Ranges of one tree that have no key. They don't overlap.
#[derive(Clone, Default)]
pub(super) struct DeletedRanges {
    /// By their start: the exclusive end, and the batch from which on the range is empty.
    ranges: BTreeMap<Bytes, (Bytes, BatchNumber)>,
    bytes: usize,
}

/// What a scan reads, and where it keeps its deleted ranges.
pub(super) trait Source<'a> {
    fn entries(&self, range: KeyRange<'_>, direction: Direction) -> Entries<'a>;
    fn deleted_range(&self, key: &[u8]) -> Option<Range<Bytes>>;
    fn note_deleted(&self, range: Range<Bytes>);
}

impl DeletedRanges {
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// The range around `key` that is empty for a view at `number`.
    pub(super) fn find(&self, key: &[u8], number: BatchNumber) -> Option<Range<Bytes>> {
        let (range, since) = self.last_up_to(key)?;
        (key < &range.end[..] && since <= number).then(|| range.start.clone()..range.end.clone())
    }

    /// Adds a range, and joins it with those that it touches.
    pub(super) fn add(&mut self, mut range: Range<Bytes>, mut since: BatchNumber) {
        while let Some((other, other_since)) = self.last_up_to(&range.end)
            && *other.end >= range.start
        {
            let other = other.start.clone()..other.end.clone();
            self.remove(&other);
            range = range.start.min(other.start)..range.end.max(other.end);
            since = since.max(other_since);
        }
        self.insert(range, since);
    }

    /// Takes a key that gets a value out of its range.
    pub(super) fn split(&mut self, key: &[u8]) {
        let found = self.last_up_to(key).filter(|(range, _)| key < &range.end[..]);
        let Some((range, since)) = found else { return };
        let range = range.start.clone()..range.end.clone();
        self.remove(&range);
        self.insert(range.start..Bytes::copy_from_slice(key), since);
        self.insert(successor(key)..range.end, since);
    }

    pub(super) fn retain(&mut self, is_kept: impl Fn(KeyRange<'_>) -> bool) {
        let removed = self.ranges.extract_if(.., |start, (end, _)| {
            !is_kept((Bound::Included(start), Bound::Excluded(end)))
        });
        self.bytes -= removed.map(|(start, (end, _))| bytes_of(&(start..end))).sum::<usize>();
    }

    /// A copy for the next memtable, in which the ranges are empty from the start.
    pub(super) fn inherited(&self) -> Self {
        let mut copy = self.clone();
        copy.ranges.values_mut().for_each(|(_, since)| *since = 0);
        copy
    }

    fn last_up_to(&self, key: &[u8]) -> Option<(Range<&Bytes>, BatchNumber)> {
        let mut earlier = self.ranges.range::<[u8], _>((Bound::Unbounded, Bound::Included(key)));
        earlier.next_back().map(|(start, (end, since))| (start..end, *since))
    }

    fn insert(&mut self, range: Range<Bytes>, since: BatchNumber) {
        if !range.is_empty() {
            self.bytes += bytes_of(&range);
            self.ranges.insert(range.start, (range.end, since));
        }
    }

    fn remove(&mut self, range: &Range<Bytes>) {
        self.bytes -= bytes_of(range);
        self.ranges.remove(&range.start);
    }
}

fn bytes_of(range: &Range<Bytes>) -> usize {
    range.start.len() + range.end.len() + RANGE_OVERHEAD_BYTES
}

/// The tombstones that the scans of this thread have passed so far.
pub(super) fn passed_tombstones() -> u64 {
    PASSED.get()
}

/// The pairs of `source` in `range`.
pub(super) fn scan<'a>(
    source: impl Source<'a> + 'a,
    range: KeyRange<'_>,
    direction: Direction,
) -> Scan<'a> {
    let mut entries = source.entries(range, direction);
    let far_end = if direction == Direction::Forward { range.1 } else { range.0 };
    let far_end = far_end.map(Bytes::copy_from_slice);
    Box::new(std::iter::from_fn(move || {
        // The keys that were passed since the last pair or the last jump.
        let mut run: Option<Range<Bytes>> = None;
        let mut count = 0;
        loop {
            let key = match entries.next() {
                Some(Ok((key, None))) => key,
                other => {
                    if let Some(run) = run.filter(|run| count >= RUN_MIN && !run.is_empty()) {
                        source.note_deleted(run);
                    }
                    return other?.map(|(key, value)| Some((key, value?))).transpose();
                }
            };
            work::add(1);
            PASSED.set(PASSED.get() + 1);
            count += 1;
            // Keys are copied, or they would keep their blocks in memory.
            let run = run.get_or_insert_with(|| Bytes::copy_from_slice(&key)..successor(&key));
            if count % LOOKUP_INTERVAL != 0 {
                continue;
            }
            match direction {
                Direction::Forward => run.end = successor(&key),
                Direction::Backward => run.start = Bytes::copy_from_slice(&key),
            }
            let Some(known) = source.deleted_range(&key) else { continue };
            if run.start < known.start || known.end < run.end {
                source.note_deleted(run.clone());
            }
            let far_end = far_end.as_ref().map(|key| &key[..]);
            let (edge, rest) = match direction {
                Direction::Forward => (&known.end, (Bound::Included(&known.end[..]), far_end)),
                Direction::Backward => (&known.start, (far_end, Bound::Excluded(&known.start[..]))),
            };
            entries = source.entries(rest, direction);
            *run = edge.clone()..edge.clone();
        }
    }))
}
