//! Finds the words of a text: maximal sequences without ASCII white space (as C's `isspace`).
//!
//! 64 bytes at a time: a plain loop, which the compiler vectorizes, marks white space with 0 or 1
//! per byte, multiplications collect the marks in one word, and its set bits are the borders.

use super::input::PADDING;

const CHUNK: usize = 64;
const _: () = assert!(PADDING >= CHUNK, "the last chunk is loaded whole");

/// Calls `found(start, end)` for every word in the first `len` bytes of `padded`, which has
/// [`PADDING`] more bytes.
pub(crate) fn for_each_word<E>(
    padded: &[u8],
    len: usize,
    mut found: impl FnMut(usize, usize) -> Result<(), E>,
) -> Result<(), E> {
    let mut start = 0;
    // 1 if the byte before the chunk is part of a word.
    let mut carry = 0_u64;
    for at in (0..len).step_by(CHUNK) {
        let chunk = padded[at..].first_chunk::<CHUNK>().expect("the text is padded");
        let mut word_bytes = !white_space(chunk);
        if len - at < CHUNK {
            word_bytes &= (1 << (len - at)) - 1;
        }
        let before = word_bytes << 1 | carry;
        let mut starts = word_bytes & !before;
        let mut ends = !word_bytes & before;
        if carry == 0 && starts != 0 {
            start = at + take_lowest(&mut starts);
        }
        while ends != 0 {
            found(start, at + take_lowest(&mut ends))?;
            if starts != 0 {
                start = at + take_lowest(&mut starts);
            }
        }
        carry = word_bytes >> (CHUNK - 1);
    }
    if carry != 0 { found(start, len) } else { Ok(()) }
}

fn take_lowest(bits: &mut u64) -> usize {
    let at = bits.trailing_zeros() as usize;
    *bits &= *bits - 1;
    at
}

/// A bit for every byte that is white space, the first byte's lowest.
fn white_space(chunk: &[u8; CHUNK]) -> u64 {
    let mut marks = [0_u8; CHUNK];
    for (mark, byte) in marks.iter_mut().zip(chunk) {
        *mark = u8::from(*byte == b' ') | u8::from(byte.wrapping_sub(b'\t') < 5);
    }
    let (eights, _) = marks.as_chunks::<8>();
    let mut bits = 0;
    for (at, eight) in eights.iter().enumerate() {
        // Moves bit 0 of byte i to bit 56 + i; no two products overlap, so nothing carries.
        let packed = u64::from_le_bytes(*eight).wrapping_mul(0x0102_0408_1020_4080) >> 56;
        bits |= packed << (8 * at);
    }
    bits
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn words(text: &[u8]) -> Vec<Vec<u8>> {
        // Padding must not extend the last word.
        let mut padded = text.to_vec();
        padded.resize(text.len() + PADDING, b'x');
        let mut found = Vec::new();
        let words = for_each_word(&padded, text.len(), |from, to| {
            found.push(text[from..to].to_vec());
            Ok::<(), !>(())
        });
        words.expect("infallible");
        found
    }

    proptest! {
        #![proptest_config(ProptestConfig {
            rng_seed: prop::test_runner::RngSeed::Fixed(1),
            ..ProptestConfig::default()
        })]

        #[test]
        fn words_are_those_of_a_simple_split(text in "[ab\\x00\\x08-\\x0e\\x1f !é]{0,200}") {
            let is_space = |byte: &u8| matches!(byte, b' ' | 9..=13);
            let simple = text.as_bytes().split(is_space).filter(|w| !w.is_empty());
            prop_assert_eq!(words(text.as_bytes()), simple.map(<[u8]>::to_vec).collect::<Vec<_>>());
        }
    }

    #[test]
    fn words_cross_chunks_and_end_with_the_text() {
        for len in [1, 63, 64, 65, 128, 200] {
            assert_eq!(words(&vec![b'w'; len]), [vec![b'w'; len]]);
            assert_eq!(words(&vec![b' '; len]), Vec::<Vec<u8>>::new());
        }
    }
}
