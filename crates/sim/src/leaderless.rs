//! Runs of the world that concentrate on a leaderless shard.
//!
//! Six nodes have little other load. Faults are frequent, the shard's members change all the time,
//! down to a single voter, and its logs are short in most runs, so that both sides of a partition
//! need snapshots.

use std::collections::BTreeMap;

use atoll_base::injected_bug::{InjectedBug, inject};

use crate::check::Violation;
use crate::mix::Focus;
use crate::options::Options;
use crate::run::{Outcome, run_with};

/// Event counts of a run, by name.
pub type Counts = BTreeMap<&'static str, u64>;

/// Runs a seed as [`run_leaderless`] does, and returns its trace and coverage marks too.
#[must_use]
pub fn run(options: &Options) -> Outcome {
    run_with(options, Focus::Leaderless).0
}

/// Runs a seed, with an injected bug if the build has them.
///
/// # Errors
/// The first violation.
pub fn run_leaderless(seed: u64, injected_bug: Option<InjectedBug>) -> Result<Counts, Violation> {
    let options = Options { injected_bug, ..Options::new(seed) };
    let (outcome, counts) = run_with(&options, Focus::Leaderless);
    inject(None);
    match outcome.violation {
        Some(violation) => Err(violation),
        None if outcome.is_unfinished => Err(Violation::new("liveness", outcome.to_string())),
        None => Ok(counts),
    }
}
