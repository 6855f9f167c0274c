//! A scan of changes over older pairs; the newest version of a key wins.

use std::cmp::Ordering;

use atoll_base::{Direction, work};
use bytes::Bytes;

use super::error::{EngineError, Scan};

/// Lays `changes` over the pairs of `below`; a change without a value deletes its key. Both are
/// sorted in `direction`. A change also hides a damaged value. The scan ends after any other
/// error.
pub fn merge_scans<'a>(
    changes: impl Iterator<Item = (Bytes, Option<Bytes>)> + 'a,
    below: Scan<'a>,
    direction: Direction,
) -> Scan<'a> {
    let mut changes = changes.peekable();
    if changes.peek().is_none() {
        return below;
    }
    let (mut below, mut has_failed) = (below.peekable(), false);
    Box::new(std::iter::from_fn(move || {
        while !has_failed {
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
            if let (key, Some(value)) = changes.next()? {
                return Some(Ok((key, value)));
            }
            // The reader never sees a deleted key, so it can't count that one.
            work::add(1);
        }
        None
    }))
}
