//! Generated input for the tests of decoders. A decoder may refuse any input, but must not panic.
//!
//! Each input is a mutation of an earlier one. An input is kept for further mutation if the decoder
//! answers it in a new way. Atoll's decoders name the field at which they stop, so the inputs reach
//! one field after another, without samples and without an instrumented build.
//!
//! A test always tries the same inputs first, and the decoder must accept at least one of them.
//! With `ATOLL_FUZZ_SEED` the test goes on with ten times as many inputs from that seed.
//! `cargo x fuzz` sets the variable and runs the tests whose names begin with `fuzz_`.
//!
//! ```
//! atoll_fuzz::check(|bytes| String::from_utf8(bytes.to_vec()).ok());
//! ```

mod mutation;

use std::collections::BTreeSet;
use std::fmt::Debug;
use std::panic::{AssertUnwindSafe, catch_unwind};

use bytes::Bytes;
use fastrand::Rng;

/// The number of mutations that a test tries by default.
const MUTATIONS: usize = 3_000;
/// The most inputs that are kept for further mutation.
const KEPT_MAX: usize = 4_000;

/// What a decoder returns.
pub trait Decoded {
    /// Why the decoder refused its input, or `None` if it accepted the input.
    fn refusal(&self) -> Option<String>;
}

impl<T, E: Debug> Decoded for Result<T, E> {
    fn refusal(&self) -> Option<String> {
        self.as_ref().err().map(|error| format!("{error:?}"))
    }
}

impl<T> Decoded for Option<T> {
    fn refusal(&self) -> Option<String> {
        self.is_none().then(String::new)
    }
}

/// Tests a decoder of a binary format whose fields are mostly small numbers.
///
/// # Panics
/// If the decoder panics, with the input in the message, or if it accepts no input.
pub fn check<D: Decoded>(decode: impl FnMut(Bytes) -> D) {
    // A version or a tag, and then fields that are all empty or all one.
    let starts = (0..5).flat_map(|first| [(first, 0), (first, 1)]).flat_map(|(first, rest)| {
        (0..48).map(move |count| [vec![first], vec![rest; count]].concat())
    });
    check_from(starts, decode);
}

/// Tests a decoder with mutations of `samples`, for a format that is hard to find by chance.
///
/// # Panics
/// As [`check`].
pub fn check_from<D: Decoded>(
    samples: impl IntoIterator<Item = impl AsRef<[u8]>>,
    decode: impl FnMut(Bytes) -> D,
) {
    check_mutations(MUTATIONS, samples, decode);
}

/// As [`check_from`], with `count` mutations. Returns how many of them the decoder accepted.
///
/// # Panics
/// As [`check`].
pub fn check_mutations<D: Decoded>(
    count: usize,
    samples: impl IntoIterator<Item = impl AsRef<[u8]>>,
    decode: impl FnMut(Bytes) -> D,
) -> usize {
    let mut search = Search { decode, kept: Vec::new(), answers: BTreeSet::new(), accepted: 0 };
    for sample in samples {
        search.try_input(sample.as_ref());
        search.kept.push(sample.as_ref().to_vec());
    }
    let accepted_samples = search.accepted;
    search.mutate(&mut Rng::with_seed(0), count);
    assert!(search.accepted > 0, "the decoder accepted no input: give it a valid sample");
    if let Ok(seed) = std::env::var("ATOLL_FUZZ_SEED") {
        let seed = seed.parse().expect("ATOLL_FUZZ_SEED is a number");
        search.mutate(&mut Rng::with_seed(seed), 10 * count);
    }
    search.accepted - accepted_samples
}

/// Tests a parser of text with mutations of `samples`.
///
/// # Panics
/// As [`check`].
pub fn check_text<D: Decoded>(samples: &[&str], mut parse: impl FnMut(&str) -> D) {
    check_from(samples, |bytes| parse(&String::from_utf8_lossy(&bytes)));
}

struct Search<F> {
    decode: F,
    /// The inputs that are mutated.
    kept: Vec<Vec<u8>>,
    /// The kinds of answers so far: a refusal without its numbers, and the length of the input.
    answers: BTreeSet<(Option<String>, usize)>,
    /// How many inputs the decoder has accepted.
    accepted: usize,
}

impl<D: Decoded, F: FnMut(Bytes) -> D> Search<F> {
    fn mutate(&mut self, rng: &mut Rng, count: usize) {
        for _ in 0..count {
            // The newest inputs have come furthest, so they get half of the mutations.
            let from = if rng.bool() { self.kept.len().saturating_sub(16) } else { 0 };
            let mut input = self.kept[rng.usize(from..self.kept.len())].clone();
            let other = &self.kept[rng.usize(..self.kept.len())];
            for _ in 0..rng.usize(1..4) {
                mutation::apply(&mut input, other, rng);
            }
            if self.try_input(&input) && self.kept.len() < KEPT_MAX {
                self.kept.push(input);
            }
        }
    }

    /// Returns whether the decoder answered in a new way.
    fn try_input(&mut self, input: &[u8]) -> bool {
        let decode = || (self.decode)(Bytes::copy_from_slice(input)).refusal();
        let Ok(refusal) = catch_unwind(AssertUnwindSafe(decode)) else {
            panic!("the decoder panicked on b\"{}\"", input.escape_ascii());
        };
        self.accepted += usize::from(refusal.is_none());
        let words = |text: String| text.chars().filter(|it| it.is_alphabetic()).take(60).collect();
        self.answers.insert((refusal.map(words), input.len().min(256) / 8))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Reads five tagged fields, and then adds to a length without checking for an overflow.
    fn planted_bug(bytes: Bytes) -> Result<u8, &'static str> {
        for (at, name) in ["version", "kind", "flags", "mode", "count"].into_iter().enumerate() {
            bytes.get(at).filter(|it| usize::from(**it) == at % 3).ok_or(name)?;
        }
        Ok(bytes.get(5).ok_or("length")?.strict_add(1))
    }

    #[test]
    #[should_panic(expected = r#"the decoder panicked on b"\x00\x01\x02\x00\x01\xff"#)]
    fn overflow_behind_several_fields_is_found() {
        check(planted_bug);
    }

    #[test]
    #[should_panic(expected = "accepted no input")]
    fn decoder_that_refuses_everything_is_not_called_tested() {
        check(|bytes| bytes.starts_with(b"a long magic number").then_some(()));
    }
}
