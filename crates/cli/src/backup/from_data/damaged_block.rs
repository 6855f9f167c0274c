//! Finds where keys can be read again after a damaged block of a table, whose own keys are unknown.

/// The search tells keys apart by this many bytes more than the last readable one has.
const EXTRA_BYTES: usize = 256;

/// Returns what `scan` yields at the nearest position from `from` on at which it succeeds.
///
/// An error has the checksum of its block. So the search passes one block at a time, and a later
/// damaged block does not hide the keys before it.
pub(super) fn next_readable<T, E: PartialEq>(
    from: &[u8],
    scan: impl Fn(&[u8]) -> Result<T, E>,
) -> Option<T> {
    let mut position = [from, &[0; EXTRA_BYTES]].concat();
    loop {
        match scan(&position) {
            Ok(found) => return Some(found),
            Err(error) => advance(&mut position, |it| scan(it).err().as_ref() != Some(&error))?,
        }
    }
}

/// Takes `position` as a binary number, and raises it to the first that `is_past` accepts. The
/// steps double, and a binary search then goes back.
fn advance(position: &mut [u8], is_past: impl Fn(&[u8]) -> bool) -> Option<()> {
    let bits = position.len() * 8;
    let mask = |bit: usize| 0x80_u8 >> (bit % 8);
    let highest = (0..bits).rev().find(|bit| {
        let was_clear = position[bit / 8] & mask(*bit) == 0;
        position[bit / 8] |= mask(*bit);
        was_clear && is_past(position)
    })?;
    for bit in highest + 1..bits {
        position[bit / 8] &= !mask(bit);
        if !is_past(position) {
            position[bit / 8] |= mask(bit);
        }
    }
    Some(())
}
