//! Bugs that only the workload of an optional part finds.

use atoll_sim::Extra;

use super::*;

fn is_caught_by(extra: Extra, injected_bug: InjectedBug, checkers: &[&str]) {
    let options = Options { extras: Some(vec![extra]), ..Options::new(0) };
    is_caught_with(options, injected_bug, checkers);
}

#[test]
fn rules_of_a_format_that_the_cluster_lacks_are_caught() {
    is_caught_by(Extra::OldFormat, InjectedBug::RulesBeforeUpgrade, &["formats"]);
}

#[test]
fn commit_after_the_abort_of_its_ticket_is_caught() {
    is_caught_by(Extra::Tickets, InjectedBug::TicketAbortIgnored, &["tickets"]);
}

#[test]
fn cancel_that_leaves_the_next_waiter_waiting_is_caught() {
    let checkers = ["semaphores", "machine invariants"];
    is_caught_by(Extra::Semaphores, InjectedBug::CancelGrantsNothing, &checkers);
}

#[test]
fn shard_that_accepts_the_guard_of_another_shard_is_caught() {
    is_caught_by(Extra::GuardedWrites, InjectedBug::ForeignGuardAccepted, &["guards"]);
}

#[test]
fn guarded_write_without_the_shard_of_its_lock_is_caught() {
    is_caught_by(Extra::GuardedWrites, InjectedBug::LockShardLeftOut, &["guards"]);
}

#[test]
fn retried_job_that_stays_a_dead_letter_is_caught() {
    is_caught_by(Extra::DeadLetters, InjectedBug::RetriedLetterKept, &["dead letters"]);
}

#[test]
fn postponement_that_uses_a_try_is_caught() {
    is_caught_by(Extra::NamedJobs, InjectedBug::PostponeUsesTry, &["named jobs"]);
}

#[test]
fn job_that_stays_beside_its_replacement_is_caught() {
    is_caught_by(Extra::NamedJobs, InjectedBug::ReplacedJobKept, &["named jobs"]);
}

#[test]
fn job_that_runs_before_the_transaction_that_relies_on_it_is_caught() {
    is_caught_by(Extra::NamedJobs, InjectedBug::KeptJobDelivered, &["named jobs"]);
}

#[test]
fn name_that_outlasts_its_job_is_caught() {
    is_caught_by(Extra::NamedJobs, InjectedBug::JobNameKept, &["machine invariants"]);
}

#[test]
fn rollup_that_removes_other_subjects_is_caught() {
    is_caught_by(Extra::Removals, InjectedBug::RollupIgnoresSubject, &["removals"]);
}

#[test]
fn removal_of_a_message_that_a_consumer_wants_is_caught() {
    is_caught_by(Extra::Removals, InjectedBug::InterestEndsAtFirstAck, &["removals"]);
}

#[test]
fn info_that_counts_delayed_jobs_as_waiting_is_caught() {
    is_caught_by(Extra::DeadLetters, InjectedBug::DelayedCountedAsWaiting, &["stream reads"]);
}

#[test]
fn count_that_keeps_a_removed_job_is_caught() {
    is_caught_by(Extra::DeadLetters, InjectedBug::RemovedJobCounted, &["stream reads"]);
}

#[test]
fn last_message_beyond_the_end_of_a_query_is_caught() {
    is_caught_by(Extra::Removals, InjectedBug::LastOfEachIgnoresEnd, &["stream reads"]);
}

#[test]
fn count_of_messages_before_the_cursor_is_caught() {
    is_caught_by(Extra::Removals, InjectedBug::CountIgnoresCursor, &["stream reads"]);
}

#[test]
fn acknowledgement_without_a_time_is_caught() {
    is_caught_by(Extra::PullConsumers, InjectedBug::AckTimeNotRecorded, &["pull consumers"]);
}

#[test]
fn job_that_is_run_at_once_and_stays_delayed_is_caught() {
    is_caught_by(Extra::DeadLetters, InjectedBug::RunNowKeepsDelay, &["dead letters"]);
}

#[test]
fn reported_message_that_stays_open_is_caught() {
    is_caught_by(Extra::PullConsumers, InjectedBug::ReportedMessageKept, &["pull consumers"]);
}

#[test]
fn scrub_that_reports_healthy_replicas_is_caught() {
    is_caught_by(Extra::Scrub, InjectedBug::ScrubIgnoresMarker, &["scrub: SCRUB-1"]);
}

#[test]
fn scrub_that_misses_a_changed_value_is_caught() {
    is_caught_by(Extra::Scrub, InjectedBug::ScrubIgnoresValues, &["scrub: the changed copy"]);
}

#[test]
fn user_beyond_its_share_is_caught() {
    is_caught_by(Extra::Shares, InjectedBug::ShareIgnoresOthers, &["shares"]);
}

#[test]
fn long_delete_that_removes_a_concurrent_put_is_caught() {
    let checkers = ["replay", "convergence"];
    is_caught_by(Extra::LongDeletes, InjectedBug::DeleteStepRemovesConcurrent, &checkers);
}

#[test]
fn rescue_that_takes_an_older_replica_is_caught() {
    is_caught_by(Extra::Backups, InjectedBug::RescueKeepsFirstReplica, &["rescue"]);
}

#[test]
fn restore_that_loses_a_job_is_caught() {
    is_caught_by(Extra::Backups, InjectedBug::RestoreSkipsOpenMessage, &["restore"]);
}

#[test]
fn forbidden_name_of_a_lease_that_is_not_found_is_caught() {
    is_caught_by(Extra::Backups, InjectedBug::LeaseLocksNotSearched, &["lookups"]);
}

#[test]
fn turn_that_two_transactions_get_is_caught() {
    is_caught_by(Extra::Turns, InjectedBug::TurnGivenTwice, &["turns"]);
}
