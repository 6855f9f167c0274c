//! A scan of changes over older pairs; the newest version of a key wins.

use std::cmp::Ordering;

use atoll_base::{Direction, work};
use bytes::Bytes;

use super::error::{EngineError, Entries, Scan};

/// Lays `changes` over the pairs of `below`; a change without a value deletes its key. Both are
/// sorted in `direction`. A change also hides a damaged value. The scan ends after any other
/// error.
pub fn merge_scans<'a>(
    changes: impl Iterator<Item = (Bytes, Option<Bytes>)> + 'a,
    below: Scan<'a>,
    direction: Direction,
) -> Scan<'a> {
    pairs_of(merge_entries(changes, entries_of(below), direction))
}

pub(super) fn entries_of(pairs: Scan<'_>) -> Entries<'_> {
    Box::new(pairs.map(|pair| pair.map(|(key, value)| (key, Some(value)))))
}

/// Passes the tombstones one by one.
pub(super) fn pairs_of(entries: Entries<'_>) -> Scan<'_> {
    Box::new(entries.filter_map(|entry| {
        let pair = entry.map(|(key, value)| Some((key, value?))).transpose();
        // The reader never sees a deleted key, so it can't count that one.
        work::add(usize::from(pair.is_none()));
        pair
    }))
}

/// As [`merge_scans`], but it keeps the tombstones.
pub(super) fn merge_entries<'a>(
    changes: impl Iterator<Item = (Bytes, Option<Bytes>)> + 'a,
    below: Entries<'a>,
    direction: Direction,
) -> Entries<'a> {
    let mut changes = changes.peekable();
    if changes.peek().is_none() {
        return below;
    }
    let (mut below, mut has_failed) = (below.peekable(), false);
    Box::new(std::iter::from_fn(move || {
        if has_failed {
            return None;
        }
        let old = match below.peek() {
            Some(Ok((key, _))) => Some(key),
            Some(Err(EngineError::DamagedValue(damaged))) => Some(&damaged.key),
            Some(Err(_)) => {
                has_failed = true;
                return below.next();
            }
            None => None,
        };
        let order = match (old, changes.peek()) {
            (_, None) => Ordering::Less,
            (None, _) => Ordering::Greater,
            (Some(old), Some((new, _))) => match direction {
                Direction::Forward => old.cmp(new),
                Direction::Backward => new.cmp(old),
            },
        };
        match order {
            Ordering::Less => return below.next(),
            Ordering::Equal => drop(below.next()),
            Ordering::Greater => {}
        }
        changes.next().map(Ok)
    }))
}
