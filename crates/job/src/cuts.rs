//! Range-partitions the keys of a job into parts of about equal size.

use bytes::Bytes;

/// Bytes of map results per part.
const PART_BYTES: u64 = 64 << 20;

/// Returns the number of parts for `bytes` of map results on `slots` slots.
#[must_use]
pub fn parts(bytes: u64, slots: u32) -> u32 {
    let wanted = bytes.div_ceil(PART_BYTES).max(1);
    u32::try_from(wanted).unwrap_or(u32::MAX).min(2 * slots.max(1))
}

/// Returns the boundary keys between parts, from key samples of all map results weighted by bytes.
/// There may be fewer than `parts - 1`: a key is never in two parts, nor are keys with the same
/// first `fields` fields.
#[must_use]
pub fn cuts(mut samples: Vec<(Bytes, u64)>, parts: u32, fields: Option<u32>) -> Vec<Bytes> {
    for (key, _) in &mut samples {
        if let Some(end) = fields.and_then(|fields| end_of_fields(key, fields)) {
            key.truncate(end);
        }
    }
    samples.sort();
    let total: u128 = samples.iter().map(|(_, bytes)| u128::from(*bytes)).sum();
    let mut cuts: Vec<Bytes> = Vec::new();
    let (mut before, mut part) = (0_u128, 1_u128);
    for (key, bytes) in samples {
        // Cut before the sample if most of it lies beyond the end of the part.
        let middle = before + u128::from(bytes / 2);
        let is_due = part < u128::from(parts) && middle * u128::from(parts) >= total * part;
        // A cut at the empty key would leave nothing below it.
        if is_due && before > 0 && !key.is_empty() && cuts.last() != Some(&key) {
            cuts.push(key);
            while part < u128::from(parts) && middle * u128::from(parts) >= total * part {
                part += 1;
            }
        }
        before += u128::from(bytes);
    }
    cuts
}

/// The position of the tab after the first `fields` fields.
pub(crate) fn end_of_fields(line: &[u8], fields: u32) -> Option<usize> {
    memchr::memchr_iter(b'\t', line).nth(fields.saturating_sub(1) as usize)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cut(samples: &[(&'static str, u64)], parts: u32) -> Vec<Bytes> {
        cuts(samples.iter().map(|(key, bytes)| (Bytes::from(*key), *bytes)).collect(), parts, None)
    }

    #[test]
    fn parts_have_about_the_same_bytes_and_whole_keys() {
        let even = [("a", 10), ("b", 10), ("c", 10), ("d", 10)];
        assert_eq!(cut(&even, 2), ["c"]);
        assert_eq!(cut(&even, 4), ["b", "c", "d"]);
        assert_eq!(cut(&even, 1), Vec::<Bytes>::new());
        assert_eq!(cut(&[("a", 9), ("b", 10), ("c", 11)], 3), ["b", "c"]);
        // One key with most of the data gets a part of its own.
        assert_eq!(cut(&[("a", 1), ("b", 90), ("b", 90), ("c", 1)], 4), ["b", "c"]);
        assert_eq!(cut(&[("", 5), ("", 5)], 3), Vec::<Bytes>::new());
        assert_eq!(cut(&[], 3), Vec::<Bytes>::new());
    }

    #[test]
    fn the_number_of_parts_follows_bytes_and_slots() {
        assert_eq!([parts(0, 2), parts(200 << 20, 2), parts(1 << 40, 2)], [1, 4, 4]);
    }
}
