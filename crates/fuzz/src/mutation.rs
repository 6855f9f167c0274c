//! Small random changes of an input.

use fastrand::Rng;

/// Inputs do not grow beyond this size.
const INPUT_BYTES_MAX: usize = 8 << 10;

/// Values at the limits of varints, fixed words, decimal numbers and UTF-8.
const EXTREMES: &[&[u8]] = &[
    b"\xff",
    b"\x80",
    b"\x7f",
    b"\xff\xff\xff\xff\x0f",
    b"\xff\xff\xff\xff\xff\xff\xff\xff\x7f",
    b"\xff\xff\xff\xff\xff\xff\xff\xff\xff\x01",
    b"\xff\xff\xff\xff",
    b"\xff\xff\xff\xff\xff\xff\xff\xff",
    b"\0\0\0\0\0\0\0\0",
    b"0",
    b"-",
    b"4294967296",
    b"9223372036854775807",
    b"18446744073709551615",
    b"1e308",
    b"\r\n",
    b"\"",
    "é".as_bytes(),
];

/// Inserts, overwrites or removes a few bytes. New bytes may come from `other`.
pub(crate) fn apply(input: &mut Vec<u8>, other: &[u8], rng: &mut Rng) {
    let at = if rng.u8(..4) == 0 { input.len() } else { rng.usize(..=input.len()) };
    let piece = match rng.u8(..8) {
        0 => Vec::new(),
        1 | 2 => vec![rng.u8(..4)],
        3 => vec![rng.u8(..64)],
        4 => vec![rng.u8(..)],
        5 => {
            let from = rng.usize(..=other.len());
            other[from..rng.usize(from..=other.len())].to_vec()
        }
        _ => EXTREMES[rng.usize(..EXTREMES.len())].to_vec(),
    };
    let removed = match rng.u8(..8) {
        0 => input.len(),
        1 | 2 => 0,
        3 | 4 => 1,
        _ => piece.len(),
    };
    input.splice(at..input.len().min(at + removed), piece);
    input.truncate(INPUT_BYTES_MAX);
}
