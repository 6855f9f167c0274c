//! The seeds that catch the injected bugs.
//!
//! `pinned_seeds.txt` names a seed for each bug, so that its test needs one run. A change of the
//! product or of the simulator can change what that seed does. The test then tries the following
//! seeds, and `cargo x pin-seeds` writes the seeds that it found into the file.

use std::path::Path;

/// Tries up to `seeds_max` seeds, from the one that is pinned for `case`, until `catch` finds the
/// bug. Returns that seed and what it found.
pub(crate) fn search<T>(case: &str, seeds_max: u64, catch: impl Fn(u64) -> Option<T>) -> (u64, T) {
    let first = pinned_seed(case).unwrap_or(1);
    let mut seeds = first..first + seeds_max;
    let Some((seed, found)) = seeds.find_map(|seed| Some((seed, catch(seed)?))) else {
        panic!("{case} was not caught within {seeds_max} seeds, from seed {first}");
    };
    record(case, seed);
    (seed, found)
}

fn pinned_seed(case: &str) -> Option<u64> {
    let file = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/sim/pinned_seeds.txt");
    let text = std::fs::read_to_string(file).expect("the pinned seeds");
    let seed = text.lines().find_map(|line| line.strip_prefix(case)?.strip_prefix(": "))?;
    Some(seed.parse().expect("a seed is a number"))
}

/// Each case has a file of its own, because the tests run at the same time. `cargo x` reads them.
#[expect(clippy::disallowed_methods, reason = "the file is written after the simulation")]
fn record(case: &str, seed: u64) {
    let folder = Path::new(env!("CARGO_TARGET_TMPDIR")).join("caught-seeds");
    std::fs::create_dir_all(&folder).expect("a folder for the seeds");
    std::fs::write(folder.join(case), format!("{case}: {seed}\n")).expect("a file for the seed");
}
