//! Each bug injected in the simulated driver is caught by the expected checker.

use atoll_sim::shape::{has_partitions, has_pulls};
use atoll_sim::{Options, ShellBug, run};

use crate::pinned;

/// Seeds after which an injected bug counts as missed.
const SEEDS_MAX: u64 = 100;

/// Runs seeds with the bug until one fails, which must be in one of `checkers`.
fn is_caught(shell_bug: ShellBug, checkers: &[&str]) {
    is_caught_among(|_| true, shell_bug, checkers);
}

/// The same with only the seeds that have a workload.
fn is_caught_among(has_workload: fn(u64) -> bool, shell_bug: ShellBug, checkers: &[&str]) {
    let case = shell_bug.name();
    let (seed, violation) = pinned::search(case, SEEDS_MAX, |seed| {
        let options = Options { shell_bug: Some(shell_bug), ..Options::new(seed) };
        if has_workload(seed) { run(&options).violation } else { None }
    });
    assert!(
        checkers.contains(&violation.checker),
        "{case} was to be caught by {checkers:?}, seed {seed} says {violation}",
    );
}

#[test]
fn acknowledging_before_the_sync_is_caught() {
    is_caught(ShellBug::AckBeforeSync, &["quorum durability"]);
}

#[test]
fn promising_before_the_sync_is_caught() {
    is_caught(ShellBug::PromiseEarly, &["quorum durability", "election safety"]);
}

#[test]
fn calling_the_engine_persisted_too_early_is_caught() {
    let checkers = ["log cut", "splits", "liveness", "durability", "state machine safety"];
    is_caught(ShellBug::PersistLie, &checkers);
}

#[test]
fn forgotten_votes_are_caught() {
    is_caught(ShellBug::VotesForgotten, &["election safety", "leader append-only", "log matching"]);
}

#[test]
fn an_entry_left_out_of_a_log_is_caught() {
    is_caught(ShellBug::EntryDropped, &["quorum durability", "log durability"]);
}

#[test]
fn a_changed_payload_is_caught() {
    is_caught(ShellBug::PayloadFlips, &["log matching"]);
}

#[test]
fn committing_ahead_of_the_quorum_is_caught() {
    // A follower does not compare entries below its commit index, so its log may differ there.
    let checkers = [
        "quorum durability",
        "in-sync set",
        "committed entries stay",
        "state machine safety",
        "log matching",
        "revision order",
    ];
    is_caught(ShellBug::CommitAhead, &checkers);
}

#[test]
fn commands_without_ids_are_caught() {
    is_caught(ShellBug::IdsStripped, &["exactly once", "imports", "lists"]);
}

#[test]
fn stale_reads_are_caught() {
    is_caught(ShellBug::StaleReads, &["linearizability", "revision order", "lists"]);
}

#[test]
fn torn_scans_are_caught() {
    is_caught(ShellBug::TornScans, &["scan consistency", "reads"]);
}

#[test]
fn skipped_events_are_caught() {
    is_caught(ShellBug::WatchSkips, &["watch", "durability"]);
}

#[test]
fn repeated_events_are_caught() {
    is_caught(ShellBug::WatchRepeats, &["watch"]);
}

#[test]
fn effects_of_refused_commands_are_caught() {
    is_caught(ShellBug::RefusalLies, &["no lies", "linearizability", "mutual exclusion", "lists"]);
}

#[test]
fn cluster_without_elections_is_caught() {
    is_caught(ShellBug::NoElections, &["liveness"]);
}

#[test]
fn a_lane_that_never_turns_is_caught() {
    is_caught(ShellBug::LaneStuck, &["liveness", "bounded queues"]);
}

#[test]
fn an_import_that_notes_too_much_is_caught() {
    is_caught(ShellBug::NoteAhead, &["imports"]);
}

#[test]
fn appends_that_overwrite_each_other_are_caught() {
    is_caught(ShellBug::BlindAppends, &["lists"]);
}

#[test]
fn a_message_that_a_pull_consumer_skips_is_caught() {
    is_caught_among(has_pulls, ShellBug::TakeSkips, &["pulling"]);
}

#[test]
fn a_redelivery_within_the_wait_is_caught() {
    is_caught_among(has_pulls, ShellBug::WaitsDropped, &["pulling"]);
}

#[test]
fn a_retry_that_changes_its_partition_is_caught() {
    is_caught_among(has_partitions, ShellBug::RetryChangesPartition, &["streams"]);
}
