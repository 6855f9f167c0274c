//! Ordinary random runs catch the bugs that Atoll itself has had (`docs/known-failures.md`).
#![cfg(feature = "injected-bugs")]

use atoll_base::injected_bug::InjectedBug;
use atoll_sim::{Options, run};

use crate::pinned;

/// Seeds after which a bug counts as missed.
const SEEDS_MAX: u64 = 2_000;

/// Runs seeds with the bug until one fails, which must be in one of `checkers`.
fn is_caught(bug: InjectedBug, checkers: &[&str]) {
    assert!(InjectedBug::PAST.contains(&bug), "runs are steered towards {bug:?}");
    let (seed, violation) = pinned::search(&format!("{bug:?}"), SEEDS_MAX, |seed| {
        run(&Options { injected_bug: Some(bug), ..Options::new(seed) }).violation
    });
    assert!(
        checkers.contains(&violation.checker),
        "{bug:?} was to be caught by {checkers:?}, seed {seed} says {violation}"
    );
}

#[test]
fn second_batch_of_a_turn_that_misses_the_first_is_caught() {
    is_caught(
        InjectedBug::BusyShardListedTwice,
        &["state machine safety", "machine invariants", "durability", "exactly once", "assertions"],
    );
}

#[test]
fn log_that_conflicts_with_a_snapshot_is_caught() {
    is_caught(InjectedBug::ConflictingLogKept, &["committed entries stay"]);
}

#[test]
fn follower_that_ignores_its_lost_write_is_caught() {
    is_caught(InjectedBug::LostWritesUnnoticed, &["liveness", "committed entries stay"]);
}

#[test]
fn deletion_of_a_replica_that_was_added_again_is_caught() {
    is_caught(InjectedBug::ReaddedReplicaRetired, &["retirement"]);
}

#[test]
fn vote_that_is_lost_with_a_missed_split_is_caught() {
    is_caught(InjectedBug::MissedSplitCostsVote, &["votes"]);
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
    is_caught(InjectedBug::StreamStepUnguarded, &["guards"]);
}

#[test]
fn late_acknowledgement_that_settles_a_new_message_is_caught() {
    is_caught(InjectedBug::LateAckSettlesNewMessage, &["pulling"]);
}
