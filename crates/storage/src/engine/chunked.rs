//! Scans of data behind a lock.

use std::ops::Bound;

use atoll_base::Direction;
use bytes::Bytes;

use super::tree::{KeyRange, borrowed};

/// Scans `range` in chunks, so that writes can proceed in between. `read` returns the first items
/// of a range, up to a count. The count starts at `count_min` and doubles up to `count_max`.
pub(super) fn scan_in_chunks<V, F: Fn(KeyRange<'_>, usize) -> Vec<(Bytes, V)>>(
    range: KeyRange<'_>,
    direction: Direction,
    (count_min, count_max): (usize, usize),
    read: F,
) -> impl Iterator<Item = (Bytes, V)> + use<V, F> {
    let mut rest = (range.0.map(Bytes::copy_from_slice), range.1.map(Bytes::copy_from_slice));
    let mut next_count = Some(count_min);
    let chunks = std::iter::from_fn(move || {
        let count = next_count?;
        let chunk = read(borrowed(&rest), count);
        next_count = (chunk.len() == count).then_some(count_max.min(2 * count));
        let last = Bound::Excluded(chunk.last()?.0.clone());
        match direction {
            Direction::Forward => rest.0 = last,
            Direction::Backward => rest.1 = last,
        }
        Some(chunk)
    });
    chunks.flatten()
}
