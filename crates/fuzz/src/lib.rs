//! Generated input for the tests of decoders. A decoder may refuse any input, but must not panic.
//!
//! Each input is a mutation of an earlier one. An input is kept for further mutation if the decoder
//! accepts it, or refuses it in a new way. Atoll's decoders name the field at which they stop, so the inputs reach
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
/// Only this many bytes of an input are changed one by one.
const SWEPT_BYTES_MAX: usize = 48;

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
    let mut search = Search { decode, found: Found::default() };
    for sample in samples {
        search.try_input(sample.as_ref());
    }
    let accepted_samples = search.found.accepted;
    search.sweep(count);
    search.mutate(&mut Rng::with_seed(0), count);
    assert!(search.found.accepted > 0, "the decoder accepted no input: give it a valid sample");
    if let Ok(seed) = std::env::var("ATOLL_FUZZ_SEED") {
        let seed = seed.parse().expect("ATOLL_FUZZ_SEED is a number");
        search.mutate(&mut Rng::with_seed(seed), 10 * count);
        search.sweep(count);
    }
    search.found.accepted - accepted_samples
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
    found: Found,
}

#[derive(Default)]
struct Found {
    /// The answers so far: acceptance, or the words of a refusal.
    answers: BTreeSet<Option<String>>,
    /// The inputs that got a new answer and have not been swept.
    unswept: Vec<Vec<u8>>,
    /// The inputs that are mutated: those that got a new answer, and those that were accepted.
    kept: Vec<Vec<u8>>,
    /// How many inputs the decoder has accepted.
    accepted: usize,
}

impl<D: Decoded, F: FnMut(Bytes) -> D> Search<F> {
    /// Sets each of the first bytes of an input to each of a few values, until about `count` inputs
    /// are tried. The newest input comes first, since it has got furthest.
    fn sweep(&mut self, mut count: usize) {
        while count > 0
            && let Some(input) = self.found.unswept.pop()
        {
            for at in 0..=input.len().min(SWEPT_BYTES_MAX) {
                for value in [0, 1, 2, 3, 0xff] {
                    let after = input.get(at + 1..).unwrap_or_default();
                    self.try_input(&[&input[..at], &[value], after].concat());
                    count = count.saturating_sub(1);
                }
            }
        }
    }

    fn mutate(&mut self, rng: &mut Rng, count: usize) {
        for _ in 0..count {
            let kept = &self.found.kept;
            let mut input = kept[rng.usize(..kept.len())].clone();
            let other = &kept[rng.usize(..kept.len())];
            for _ in 0..rng.usize(1..4) {
                mutation::apply(&mut input, other, rng);
            }
            self.try_input(&input);
        }
    }

    fn try_input(&mut self, input: &[u8]) {
        let decode = || (self.decode)(Bytes::copy_from_slice(input)).refusal();
        let Ok(refusal) = catch_unwind(AssertUnwindSafe(decode)) else {
            panic!("the decoder panicked on b\"{}\"", input.escape_ascii());
        };
        let (found, is_accepted) = (&mut self.found, refusal.is_none());
        found.accepted += usize::from(is_accepted);
        if found.kept.len() == KEPT_MAX {
            return;
        }
        let words = |text: String| text.chars().filter(|it| it.is_alphabetic()).take(60).collect();
        let is_new = found.answers.insert(refusal.map(words));
        if is_new {
            found.unswept.push(input.to_vec());
        }
        if is_new || is_accepted {
            found.kept.push(input.to_vec());
        }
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
