//! Ordinary random runs catch the bugs that Atoll itself has had (`docs/known-failures.md`).
//!
//! A change of a core alters what a seed does. For a bug that few seeds catch, the search for another
//! seed can take half an hour, so only the soak runs its test.
#![cfg(feature = "injected-bugs")]

use atoll_base::injected_bug::InjectedBug;
use atoll_sim::check::Violation;
use atoll_sim::{Options, run};

use crate::pinned;

/// Seeds after which a bug counts as missed.
const SEEDS_MAX: u64 = 2_000;

/// Runs seeds from the pinned one until one fails, which must be in one of `checkers`.
fn is_caught(bug: InjectedBug, checkers: &[&str]) {
    pinned::search(&format!("{bug:?}"), SEEDS_MAX, |seed| catch(bug, seed, checkers));
}

/// The same from the seed `first`. Prints the seed at which the next search should begin.
fn is_caught_from(first: u64, bug: InjectedBug, checkers: &[&str]) {
    let seed = (first..first + SEEDS_MAX).find(|seed| catch(bug, *seed, checkers).is_some());
    let seed = seed.unwrap_or_else(|| panic!("{SEEDS_MAX} seeds from {first} miss {bug:?}"));
    println!("seed {seed} catches {bug:?}");
}

fn catch(bug: InjectedBug, seed: u64, checkers: &[&str]) -> Option<Violation> {
    assert!(InjectedBug::PAST.contains(&bug), "runs are steered towards {bug:?}");
    let violation = run(&Options { injected_bug: Some(bug), ..Options::new(seed) }).violation?;
    assert!(
        checkers.contains(&violation.checker),
        "{bug:?} was to be caught by {checkers:?}, seed {seed} says {violation}"
    );
    Some(violation)
}

#[test]
fn deletion_of_a_replica_that_was_added_again_is_caught() {
    is_caught(InjectedBug::ReaddedReplicaRetired, &["retirement"]);
}

#[test]
fn silent_watch_of_a_primary_that_is_cut_off_is_caught() {
    is_caught(InjectedBug::CutOffPrimaryKeepsWatches, &["watch"]);
}

#[test]
fn quorum_write_that_misses_an_earlier_one_is_caught() {
    is_caught(InjectedBug::QuorumWriteUnconfirmed, &["quorum"]);
}

#[test]
fn final_refusal_of_an_applied_write_is_caught() {
    is_caught(InjectedBug::RepeatRefusedWithoutSpace, &["continuity"]);
}

#[test]
fn publish_of_a_former_holder_is_caught() {
    is_caught(InjectedBug::StreamStepUnguarded, &["guards", "answers"]);
}

#[test]
fn late_acknowledgement_that_settles_a_new_message_is_caught() {
    is_caught(InjectedBug::LateAckSettlesNewMessage, &["pulling"]);
}

#[test]
#[ignore = "may search long: cargo x rare-bugs"]
fn second_batch_of_a_turn_that_misses_the_first_is_caught() {
    is_caught_from(
        142,
        InjectedBug::BusyShardListedTwice,
        &["state machine safety", "machine invariants", "durability", "exactly once", "assertions"],
    );
}

#[test]
#[ignore = "may search long: cargo x rare-bugs"]
fn log_that_conflicts_with_a_snapshot_is_caught() {
    is_caught_from(374, InjectedBug::ConflictingLogKept, &["committed entries stay"]);
}

#[test]
#[ignore = "may search long: cargo x rare-bugs"]
fn follower_that_ignores_its_lost_write_is_caught() {
    is_caught_from(135, InjectedBug::LostWritesUnnoticed, &["liveness", "committed entries stay"]);
}

#[test]
#[ignore = "may search long: cargo x rare-bugs"]
fn vote_that_is_lost_with_a_missed_split_is_caught() {
    is_caught_from(1905, InjectedBug::MissedSplitCostsVote, &["votes"]);
}
