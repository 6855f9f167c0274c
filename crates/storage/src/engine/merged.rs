//! A scan of changes over older pairs; the newest version of a key wins.

use std::cmp::Ordering;

use atoll_base::Direction;
use bytes::Bytes;

use super::error::Scan;

/// Lays `changes` over the pairs of `below`; a change without a value deletes its key. Both are
/// sorted in `direction`. The scan ends after an error.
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
            let order = match (below.peek(), changes.peek()) {
                (Some(Err(_)), _) => {
                    has_failed = true;
                    Ordering::Less
                }
                (_, None) => Ordering::Less,
                (None, _) => Ordering::Greater,
                (Some(Ok((old, _))), Some((new, _))) => match direction {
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
        }
        None
    }))
}
