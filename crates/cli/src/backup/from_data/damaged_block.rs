//! Finds where keys can be read again after a damaged block of a table, whose own keys are unknown.

/// The search tells keys apart by this many bytes more than the last readable one has.
const EXTRA_BYTES: usize = 256;

/// Returns the nearest position after `from` at which a scan can begin, if there is one.
///
/// Positions are taken as binary numbers. The steps double until one is readable, so that a later
/// damaged block does not hide the keys before it. A binary search then goes back.
pub(super) fn next_readable(from: &[u8], is_readable: impl Fn(&[u8]) -> bool) -> Option<Vec<u8>> {
    let mut position = [from, &[0; EXTRA_BYTES]].concat();
    let bits = position.len() * 8;
    let mask = |bit: usize| 0x80_u8 >> (bit % 8);
    let highest = (0..bits).rev().find(|bit| {
        position[bit / 8] |= mask(*bit);
        is_readable(&position)
    })?;
    for bit in highest + 1..bits {
        position[bit / 8] &= !mask(bit);
        if !is_readable(&position) {
            position[bit / 8] |= mask(bit);
        }
    }
    Some(position)
}
