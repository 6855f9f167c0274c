//! Lists of key ranges.

use atoll_api::KeyRange;

/// Sorts the ranges, and joins those that touch.
pub(crate) fn coalesce(ranges: &mut Vec<KeyRange>) {
    ranges.sort_by(|a, b| a.start.cmp(&b.start));
    ranges.dedup_by(|next, kept| {
        let touches = kept.end.as_ref().is_none_or(|end| next.start <= *end);
        if touches {
            kept.end = kept.end.take().zip(next.end.take()).map(|(a, b)| a.max(b));
        }
        touches
    });
}
