//! Each bug injected in the product's crates is caught by the expected checker.
#![cfg(feature = "injected-bugs")]

mod audits;
mod clocks;
mod copies;
mod disks;
mod workloads;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use atoll_base::injected_bug::InjectedBug;
use atoll_sim::transactions::run_transactions;
use atoll_sim::{FaultKind, Options, Script, catch_up, run, slow_move};

use crate::pinned;

/// Seeds after which a bug counts as missed.
const SEEDS_MAX: u64 = 300;

/// Runs seeds with the bug until one fails, which must be in one of `checkers`.
fn is_caught(injected_bug: InjectedBug, checkers: &[&str]) {
    is_caught_among(&FaultKind::ALL, injected_bug, checkers);
}

/// For a bug that several checkers find: searches a seed in which `checker` is the first.
fn is_caught_first_by(bug: InjectedBug, checker: &str) {
    pinned::search(&format!("{bug:?}"), SEEDS_MAX, |seed| {
        let violation = run(&Options { injected_bug: Some(bug), ..Options::new(seed) }).violation;
        violation.filter(|it| it.checker == checker)
    });
}

/// As [`is_caught`], with only these faults.
fn is_caught_among(faults: &[FaultKind], injected_bug: InjectedBug, checkers: &[&str]) {
    let faults = faults.to_vec();
    is_caught_with(Options { faults, ..Options::new(0) }, injected_bug, checkers);
}

/// The same with a script, which proves that the script would detect a regression.
fn is_caught_by_script(name: &str, injected_bug: InjectedBug, checkers: &[&str]) {
    let options = Options { script: script(name), ..Options::new(0) };
    is_caught_as(&format!("{injected_bug:?} in {name}"), options, injected_bug, checkers);
}

fn script(name: &str) -> Option<Arc<Script>> {
    let folder = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("testscripts");
    let text = std::fs::read_to_string(folder.join(name)).expect("a script");
    Some(Arc::new(Script::read(&text).expect("a script")))
}

/// The same with any options. Their seed is not used.
fn is_caught_with(options: Options, injected_bug: InjectedBug, checkers: &[&str]) {
    is_caught_as(&format!("{injected_bug:?}"), options, injected_bug, checkers);
}

/// `case` is the name under which the seed is pinned.
fn is_caught_as(case: &str, options: Options, injected_bug: InjectedBug, checkers: &[&str]) {
    let (seed, violation) = pinned::search(case, SEEDS_MAX, |seed| {
        run(&Options { seed, injected_bug: Some(injected_bug), ..options.clone() }).violation
    });
    // After a colon comes the start of what the checker must report.
    let text = violation.to_string();
    let is_expected =
        |it: &&str| *it == violation.checker || (it.contains(':') && text.starts_with(it));
    assert!(
        checkers.iter().any(is_expected),
        "{case} was to be caught by {checkers:?}, seed {seed} says {violation}",
    );
}

#[test]
fn bugs_of_transactions_are_caught_by_replay() {
    for bug in [
        InjectedBug::AbortedUnasked,
        InjectedBug::TombstoneMissing,
        InjectedBug::DecisionForgotten,
        InjectedBug::PrepareRepeated,
        InjectedBug::ReadsNotLocked,
        InjectedBug::LocksPassed,
        InjectedBug::ResourcesNotLocked,
        InjectedBug::RangeNotCounted,
    ] {
        let case = format!("{bug:?} in the model of transactions");
        let (seed, _) = pinned::search(&case, 200, |seed| run_transactions(seed, Some(bug)).err());
        assert_eq!(run_transactions(seed, None).err(), None, "seed {seed} without the bug");
    }
}

#[test]
fn snapshots_and_chunks_that_are_sent_again_are_caught() {
    for (bug, rate) in [(InjectedBug::LogNotHeld, 200), (InjectedBug::ChunkTimeoutFixed, 0)] {
        let mut options = slow_move::MoveOptions::new(4_000_000, 250_000);
        options.rate = rate;
        assert_eq!(slow_move::run(&options).err(), None, "without {bug:?}");
        atoll_base::injected_bug::inject(Some(bug));
        let caught = slow_move::run(&options);
        atoll_base::injected_bug::inject(None);
        assert_eq!(caught.expect_err("a violation").checker, "one snapshot", "{bug:?}");
    }
}

#[test]
fn quiet_shard_that_keeps_a_long_log_is_caught() {
    let mut options = slow_move::MoveOptions::new(1_000_000, 100_000);
    options.rate = 200;
    atoll_base::injected_bug::inject(Some(InjectedBug::LogNotRewritten));
    let caught = slow_move::run_beside_busy_shard(&options);
    atoll_base::injected_bug::inject(None);
    assert_eq!(caught.expect_err("a violation").checker, "one snapshot");
}

#[test]
fn election_during_a_long_message_is_caught() {
    assert_eq!(slow_move::run_with_large_entry().err(), None);
    atoll_base::injected_bug::inject(Some(InjectedBug::LongMessageIsSilence));
    let caught = slow_move::run_with_large_entry();
    atoll_base::injected_bug::inject(None);
    assert_eq!(caught.expect_err("a violation").checker, "stable leaders");
}

#[test]
fn read_replica_that_slows_writers_is_caught() {
    let mut options = slow_move::MoveOptions::new(1_000_000, 250_000);
    options.rate = 200;
    atoll_base::injected_bug::inject(Some(InjectedBug::LearnerSlowsWriters));
    let caught = slow_move::run_with_read_replica(&options);
    atoll_base::injected_bug::inject(None);
    assert_eq!(caught.expect_err("a violation").checker, "one snapshot");
}

#[test]
fn wasteful_ways_to_catch_up_are_caught() {
    for (bug, seed) in [
        (InjectedBug::SnapshotEndsWithLeadership, 0),
        (InjectedBug::CatchUpsNotQueued, 0),
        (InjectedBug::LogHoldNotShared, 4),
        (InjectedBug::WritersOutrunReceiver, 4),
    ] {
        atoll_base::injected_bug::inject(Some(bug));
        let mut seeds = (seed..).step_by(8).take(3);
        let caught = seeds.find_map(|it| catch_up::run(&catch_up::ReturnOptions::new(it)).err());
        atoll_base::injected_bug::inject(None);
        println!("{bug:?} caught by: {caught:?}");
        assert_eq!(caught.map(|it| it.checker), Some("catch-up"), "{bug:?}");
    }
}

/// The faults of a run with half failures in which leaders often change.
const HALF_FAILURES: [FaultKind; 3] = [FaultKind::Lasting, FaultKind::Crash, FaultKind::Blackout];

#[test]
fn counting_voters_that_never_answered_is_caught() {
    is_caught_among(&HALF_FAILURES, InjectedBug::UnheardVotersCounted, &["availability"]);
}

#[test]
fn counting_a_voter_whose_disk_hangs_is_caught() {
    is_caught_among(&HALF_FAILURES, InjectedBug::HeartbeatsCounted, &["availability"]);
}

#[test]
fn vote_for_a_witness_without_a_replica_is_caught() {
    is_caught_among(&HALF_FAILURES, InjectedBug::WitnessUnprepared, &["availability"]);
}

#[test]
fn keeping_a_cancelled_change_is_caught() {
    is_caught_among(&HALF_FAILURES, InjectedBug::BlockedChangeKept, &["availability"]);
}

#[test]
fn leading_with_a_hanging_disk_is_caught() {
    is_caught_among(&HALF_FAILURES, InjectedBug::HangingLeaderStays, &["availability"]);
}

#[test]
fn admitting_a_write_that_flow_control_has_refused_is_caught() {
    is_caught_among(&[FaultKind::DiskStall], InjectedBug::SlowedWriteAdmitted, &["no lies"]);
}

#[test]
fn trusting_a_wrong_clock_is_caught() {
    is_caught_among(&[FaultKind::WrongClock], InjectedBug::OwnClockTrusted, &["time"]);
}

#[test]
fn acknowledging_before_the_sync_is_caught() {
    let checkers = ["quorum durability", "election safety", "durability"];
    is_caught(InjectedBug::AcknowledgedUnsynced, &checkers);
}

#[test]
fn answering_before_applying_is_caught() {
    is_caught(InjectedBug::AnsweredUnapplied, &["durability", "revision order", "linearizability"]);
}

#[test]
fn reading_before_applying_is_caught() {
    // Replicas that have much to apply again.
    let faults = [FaultKind::Crash, FaultKind::Blackout, FaultKind::Isolate, FaultKind::Pause];
    let checkers = ["linearizability", "revision order", "reads", "lists"];
    is_caught_among(&faults, InjectedBug::ReadUnapplied, &checkers);
}

#[test]
fn follower_read_without_a_read_index_is_caught() {
    // Followers that lag.
    let faults = [FaultKind::Isolate, FaultKind::Pause];
    // The importer reads its records back, and misses some in a stale read.
    let checkers = ["linearizability", "revision order", "reads", "imports", "lists: Read"];
    is_caught_among(&faults, InjectedBug::ReadIndexSkipped, &checkers);
}

#[test]
fn sessions_left_out_of_a_snapshot_are_caught() {
    let checkers = ["exactly once", "state machine safety", "machine invariants"];
    is_caught(InjectedBug::SessionsNotInSnapshot, &checkers);
}

#[test]
fn an_engine_ahead_of_its_record_is_caught() {
    let checkers = ["machine invariants", "state machine safety", "assertions"];
    is_caught(InjectedBug::EngineAhead, &checkers);
}

#[test]
fn logs_cut_above_what_is_persisted_are_caught() {
    let text = "set nodes 3
        set replicas 3
        set shards 1
        set clients 2
        set duration-ms 5000
        set election-ms 200
        set log-keep-entries 0
        set persist-ms 200
        set persist-interval-ms 400
        network calm
        at 1s blackout for 100ms
        at 2s blackout for 100ms
        at 3s blackout for 100ms
        at 4s blackout for 100ms";
    let script = Some(Arc::new(Script::read(text).expect("a script")));
    is_caught_with(Options { script, ..Options::new(0) }, InjectedBug::LogCutTooFar, &["log cut"]);
}

#[test]
fn torn_records_taken_for_whole_ones_are_caught() {
    let checkers = ["integrity", "log durability", "log matching", "state machine safety"];
    // A torn record may also fail to decode.
    let of_nodes = ["assertions", "recovery", "error lines: replica is damaged"];
    let all = [&checkers[..], &of_nodes, &["leader completeness"]].concat();
    is_caught(InjectedBug::TornRecordTaken, &all);
}

#[test]
fn a_watch_that_resumes_late_is_caught() {
    is_caught(InjectedBug::WatchResumesLate, &["watch", "durability"]);
}

#[test]
fn a_refusal_after_a_lost_response_is_caught() {
    is_caught(InjectedBug::EarlierAttemptForgotten, CALL_CHECKERS);
}

#[test]
fn a_retry_under_a_new_id_is_caught() {
    is_caught_by_script("votes_and_power_loss.txt", InjectedBug::RetriedWithNewId, CALL_CHECKERS);
}

#[test]
fn failure_of_a_waiting_message_is_caught() {
    is_caught(InjectedBug::WaitingMessageFails, &["streams"]);
}

#[test]
fn dead_letter_by_the_tries_of_another_worker_is_caught() {
    is_caught(InjectedBug::TriesOfAnotherWorker, &["streams"]);
}

#[test]
fn exceeded_limits_of_a_consumer_are_caught() {
    is_caught(InjectedBug::PauseIgnored, &["limits: the cursor"]);
    is_caught(InjectedBug::InProgressLimitExceeded, &["limits: messages"]);
    is_caught(InjectedBug::RateForgottenByNewLeader, &["limits: programs got"]);
}

#[test]
fn cancelled_job_that_is_delivered_is_caught() {
    is_caught(InjectedBug::CancelledJobKept, &["streams"]);
}

#[test]
fn dead_worker_that_stops_a_queue_is_caught() {
    is_caught(InjectedBug::DeadWorkerKeepsRate, &["limits: the pace"]);
}

#[test]
fn doubled_and_lost_occurrences_are_caught() {
    is_caught(InjectedBug::OccurrenceRepeated, &["schedules"]);
    is_caught(InjectedBug::LateOccurrenceLost, &["schedules"]);
}

const CALL_CHECKERS: &[&str] =
    &["no lies", "exactly once", "linearizability", "lists", "imports", "streams"];
const TXN_CHECKERS: &[&str] = &["transfers", "serial", "lists"];
const LATE_COMMITS: &str = "transactions_with_late_commits.txt";
#[test]
fn history_that_an_idle_shard_keeps_is_caught() {
    is_caught_by_script("nodes_become_small_again.txt", InjectedBug::IdleHistoryKept, &["size"]);
}

const RESHAPES: &str = "shards_split_and_merge.txt";

#[test]
fn reshape_lost_sessions_at_split_is_caught() {
    is_caught_by_script(RESHAPES, InjectedBug::SessionsNotSplit, &["continuity"]);
}

#[test]
fn expiry_index_that_is_not_split_is_caught() {
    is_caught_by_script(
        "keys_expire.txt",
        InjectedBug::ExpiryNotSplit,
        // A replica that applies an expiry from the wrong index logs EXPIRY-2.
        &["machine invariants", "assertions", "error lines"],
    );
}

#[test]
fn series_that_stores_only_its_last_put_is_caught() {
    is_caught_by_script("keys_expire.txt", InjectedBug::SeriesMerged, &["continuity"]);
}

#[test]
fn expiry_that_survives_an_overwrite_is_caught() {
    is_caught_by_script("keys_expire.txt", InjectedBug::ExpiryInherited, &["expiry"]);
}

#[test]
fn reshape_forgotten_lease_copy_is_caught() {
    is_caught_by_script(RESHAPES, InjectedBug::LeaseCopyForgotten, &["continuity"]);
}

#[test]
fn repeat_that_counts_twice_after_many_clients_is_caught() {
    is_caught_by_script(RESHAPES, InjectedBug::ArchiveNotRead, &["continuity", "exactly once"]);
}

#[test]
fn one_shot_client_that_counts_twice_is_caught() {
    is_caught_by_script("one_shot_clients.txt", InjectedBug::ArchiveNotRead, &["exactly once"]);
}

#[test]
fn reshape_lost_sessions_at_merge_is_caught() {
    is_caught_by_script(RESHAPES, InjectedBug::SessionsNotMerged, &["continuity"]);
}

#[test]
fn reshape_lost_decisions_at_split_is_caught() {
    let script = "transactions_during_splits.txt";
    is_caught_by_script(script, InjectedBug::DecisionsNotSplit, TXN_CHECKERS);
}

#[test]
fn reshape_lost_decisions_at_merge_is_caught() {
    let script = "transactions_during_splits.txt";
    is_caught_by_script(script, InjectedBug::DecisionsNotMerged, TXN_CHECKERS);
}

#[test]
fn reshape_lost_tokens_at_merge_is_caught() {
    is_caught_by_script(
        RESHAPES,
        InjectedBug::TokensNotMerged,
        &["continuity", "machine invariants"],
    );
}

#[test]
fn reshape_write_to_closed_shard_is_caught() {
    is_caught_by_script(
        RESHAPES,
        InjectedBug::ClosedShardWrites,
        &["continuity", "state machine safety"],
    );
}

#[test]
fn reshape_unpersisted_split_is_caught() {
    is_caught_by_script("power_lost_during_splits.txt", InjectedBug::SplitUnpersisted, &["splits"]);
}

#[test]
fn reshape_unpersisted_merge_is_caught() {
    let script = "power_lost_during_merges.txt";
    let checkers = ["liveness", "continuity: the only copy"];
    is_caught_by_script(script, InjectedBug::MergedUnpersisted, &checkers);
}

#[test]
fn reshape_merge_of_running_replica_is_caught() {
    is_caught_by_script(
        RESHAPES,
        InjectedBug::MergedStillRunning,
        &["ranges", "state machine safety", "machine invariants"],
    );
}

#[test]
fn reshape_overlapping_replica_is_caught() {
    // An overlap that ends between two inspections leaves a broken shard, which others report.
    let (script, injected_bug) = (script(RESHAPES), Some(InjectedBug::RangesNotCompared));
    let options = |seed| Options { script: script.clone(), injected_bug, ..Options::new(seed) };
    pinned::search("RangesNotCompared", SEEDS_MAX, |seed| {
        run(&options(seed)).violation.filter(|violation| violation.checker == "ranges")
    });
}

#[test]
fn leases_cut_short_are_caught() {
    let checkers = ["lease length", "mutual exclusion", "lock delay", "continuity"];
    is_caught(InjectedBug::LeasesCutShort, &checkers);
}

#[test]
fn leases_kept_alive_too_late_are_caught() {
    is_caught(InjectedBug::KeptAliveTooLate, &["lease length", "mutual exclusion", "lock delay"]);
}

#[test]
fn writes_without_fencing_are_caught() {
    is_caught(InjectedBug::FencingIgnored, &["fencing"]);
}

#[test]
fn locks_without_their_delay_are_caught() {
    is_caught(InjectedBug::DelayIgnored, &["lock delay"]);
}

#[test]
fn stale_rebuilt_catalog_replica_is_caught() {
    let script = "damaged_catalog_voter_removed.txt";
    is_caught_by_script(script, InjectedBug::CatalogHeardRebuilding, &["liveness"]);
}

#[test]
fn stale_recovering_catalog_replica_is_caught() {
    let script = "recovering_catalog_voter_removed.txt";
    is_caught_by_script(script, InjectedBug::CatalogHeardRebuilding, &["liveness"]);
}

#[test]
fn a_forgotten_end_of_a_snapshot_is_caught() {
    let script = "power_lost_between_snapshot_and_log.txt";
    is_caught_by_script(script, InjectedBug::SnapshotEndForgotten, &["liveness"]);
}

#[test]
fn unreported_log_generation_is_caught() {
    is_caught_by_script("log_damaged_twice.txt", InjectedBug::LivesNotTold, &["liveness"]);
}

#[test]
fn early_keyspace_deletion_is_caught() {
    let checkers = ["log cut", "state machine safety", "assertions", "machine invariants"];
    let script = "keyspace_dropped_and_power_lost.txt";
    is_caught_by_script(script, InjectedBug::DroppedAtOnce, &checkers);
}

#[test]
fn lost_initial_configuration_is_caught() {
    let script = "power_lost_after_first_member_change.txt";
    is_caught_by_script(script, InjectedBug::FoundingForgotten, &["liveness"]);
}

#[test]
fn commit_without_joining_backup_is_caught() {
    let script = "primary_backup_failover.txt";
    is_caught_by_script(script, InjectedBug::AddedNotRequired, &["in-sync set"]);
}

#[test]
fn backup_added_while_behind_is_caught() {
    let script = "primary_backup_failover.txt";
    is_caught_by_script(script, InjectedBug::AddedBehind, &["in-sync set"]);
}

#[test]
fn in_sync_record_not_compared_is_caught() {
    let script = "primary_backup_failover.txt";
    is_caught_by_script(script, InjectedBug::RecordNotCompared, &["in-sync set"]);
}

#[test]
fn primary_continuing_old_term_is_caught() {
    let script = "primary_backup_failover.txt";
    is_caught_by_script(script, InjectedBug::OldTermContinued, &["in-sync set"]);
}

#[test]
fn takeover_by_damaged_backup_is_caught() {
    let script = "primary_backup_damaged_backup.txt";
    is_caught_by_script(
        script,
        InjectedBug::DamagedTakesOver,
        &["leader completeness", "durability"],
    );
}

#[test]
fn rebuild_that_never_begins_is_caught() {
    let script = "primary_backup_distant_catalog.txt";
    is_caught_by_script(script, InjectedBug::RebuildNeedsQuickCatalog, &["liveness"]);
}

#[test]
fn read_without_backups_is_caught() {
    let script = "primary_backup_lease.txt";
    is_caught_by_script(
        script,
        InjectedBug::BackupsNotAsked,
        &["linearizability", "revision order", "reads", "lease length", "mutual exclusion"],
    );
}

#[test]
fn commit_during_old_lease_is_caught() {
    let script = "primary_backup_lease.txt";
    is_caught_by_script(
        script,
        InjectedBug::LeaseNotAwaited,
        &["linearizability", "revision order", "reads", "lease length", "mutual exclusion"],
    );
}

#[test]
fn balancer_removing_first_is_caught() {
    is_caught_by_script(
        "drain_with_crashes.txt",
        InjectedBug::RemovedBeforeReplaced,
        &["placement"],
    );
}

#[test]
fn balancer_keeping_leftovers_is_caught() {
    is_caught_by_script("lost_node_replaced.txt", InjectedBug::LeftoversKept, &["liveness"]);
}

#[test]
fn repair_outside_only_is_caught() {
    let script = "regions_only_outranks_repair.txt";
    is_caught_by_script(script, InjectedBug::RepairIgnoresOnly, &["regions"]);
}

#[test]
fn move_that_weakens_survival_is_caught() {
    let script = "regions_survive_drain_and_loss.txt";
    is_caught_by_script(script, InjectedBug::SurvivalIgnored, &["regions"]);
}

#[test]
fn home_that_needs_other_regions_is_caught() {
    is_caught_by_script("regions_home_cut_off.txt", InjectedBug::LearnersRequired, &["regions"]);
}

/// The same in short runs, some of which have cross-shard transfers.
fn is_caught_by_transfers(bug: InjectedBug) {
    let duration = Some(Duration::from_secs(4));
    is_caught_with(Options { duration, ..Options::new(0) }, bug, TXN_CHECKERS);
}

#[test]
fn transactions_that_pass_locks_are_caught() {
    is_caught_by_transfers(InjectedBug::LocksPassed);
}

#[test]
fn transactions_that_lock_no_reads_are_caught() {
    is_caught_by_transfers(InjectedBug::ReadsNotLocked);
}

#[test]
fn forgotten_decisions_are_caught() {
    let script = "transactions_during_splits.txt";
    is_caught_by_script(script, InjectedBug::DecisionForgotten, TXN_CHECKERS);
}

#[test]
fn commits_after_an_abort_are_caught() {
    let text = "set nodes 3
        set replicas 1
        set shards 3
        set clients 0
        set holders 0
        set transfers 1
        set think-ms 5
        set duration-ms 8000
        set election-ms 100
        network calm
        at 500ms crash leader of shard 3 for 1500ms
        at 3s crash leader of shard 2 for 1500ms
        at 5500ms crash leader of shard 4 for 1500ms";
    let script = Some(Arc::new(Script::read(text).expect("a script")));
    let options = Options { script, ..Options::new(0) };
    is_caught_with(options, InjectedBug::TombstoneMissing, TXN_CHECKERS);
}

#[test]
fn late_commits_after_an_abort_are_caught() {
    is_caught_by_script(LATE_COMMITS, InjectedBug::TombstoneMissing, TXN_CHECKERS);
}

#[test]
fn commits_reported_as_aborted_are_caught() {
    is_caught_by_script(LATE_COMMITS, InjectedBug::UnknownCommitRetried, &["lists"]);
}

#[test]
fn intents_dropped_without_asking_are_caught() {
    is_caught_by_script(LATE_COMMITS, InjectedBug::AbortedUnasked, TXN_CHECKERS);
}

#[test]
fn torn_views_of_the_past_are_caught() {
    is_caught_by_transfers(InjectedBug::LateResolveMissed);
    is_caught_by_transfers(InjectedBug::CommitBeforePrepare);
}

#[test]
fn snapshots_of_one_round_are_caught() {
    is_caught_by_transfers(InjectedBug::OneRound);
}

#[test]
fn scans_of_several_moments_are_caught() {
    for bug in [
        InjectedBug::ResumedUnchecked,
        InjectedBug::CommittedIntentNotResolved,
        InjectedBug::OtherAnchorsNotPaused,
    ] {
        is_caught_by_script("scans_beside_transfers.txt", bug, TXN_CHECKERS);
    }
}

#[test]
fn watch_that_stays_with_a_cut_off_replica_is_caught() {
    for name in ["progress_while_a_node_is_cut_off.txt", "progress_of_primary_backup.txt"] {
        is_caught_by_script(name, InjectedBug::WatchStaysCutOff, &["progress"]);
    }
}

#[test]
fn commit_that_is_refused_without_the_log_is_caught() {
    let (name, bug) = ("transactions_meet_reservations.txt", InjectedBug::CommitRefusedUnlogged);
    is_caught_by_script(name, bug, &["transfers", "serializability", "lists: Append"]);
}

#[test]
fn commit_beyond_the_leaders_log_is_caught() {
    is_caught_first_by(InjectedBug::CommitBeyondLog, "commit rule");
}

#[test]
fn token_that_is_given_twice_is_caught() {
    is_caught_first_by(InjectedBug::TokenReused, "tokens");
}

#[test]
fn refusal_of_a_valid_request_is_caught() {
    is_caught(InjectedBug::LimitInWrongUnit, &["answers"]);
}
