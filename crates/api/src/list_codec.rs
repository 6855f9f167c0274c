//! The encoding of lists, and the error for an unknown tag.

use atoll_base::codec::{DecodeError, Reader};

pub(crate) fn unknown(what: &'static str, value: u64) -> DecodeError {
    DecodeError::Unknown { what, offset: 0, value }
}

/// Decodes a count and that many items. Each item takes at least one byte, so the allocation is
/// proportional to the input size.
pub(crate) fn decode_list<T>(
    r: &mut Reader,
    what: &'static str,
    mut item: impl FnMut(&mut Reader) -> Result<T, DecodeError>,
) -> Result<Vec<T>, DecodeError> {
    let count = r.varint(what)?;
    if count > r.remaining() as u64 {
        return Err(unknown(what, count));
    }
    // Most lists have one item, and are short.
    let mut list = Vec::with_capacity(count.min(16) as usize);
    for _ in 0..count {
        list.push(item(r)?);
    }
    Ok(list)
}
