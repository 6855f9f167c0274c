//! Random keys and ranges. There are few, so that permissions and requests often meet.

use atoll_api::KeyEnd;
use atoll_base::Rng;
use bytes::Bytes;

/// The keys at which ranges begin and end. Streams and locks have the same names.
pub(super) const KEYS: [&str; 4] = ["", "a", "b", "c"];

pub(super) fn pick<T: Clone>(rng: &mut Rng, items: &[T]) -> T {
    rng.pick(items).expect("there are items").clone()
}

pub(super) fn random_key(rng: &mut Rng) -> Bytes {
    pick(rng, &KEYS[1..]).into()
}

/// A range that is not empty.
pub(super) fn random_range(rng: &mut Rng) -> (Bytes, KeyEnd) {
    let first = rng.below(KEYS.len() as u64) as usize;
    let end = match KEYS.get(first + rng.range(1, 4) as usize) {
        _ if rng.chance(1, 3) => KeyEnd::Single,
        Some(end) => KeyEnd::Until((*end).into()),
        None => KeyEnd::ToEnd,
    };
    (KEYS[first].into(), end)
}
