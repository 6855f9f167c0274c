//! Lost responses, indexes that differ from their source, and what is left when a cluster rests.

use super::*;

#[test]
fn read_without_a_response_is_caught() {
    is_caught(InjectedBug::FailedReadUnanswered, &["responses: a request gets no response"]);
}

#[test]
fn request_that_outlives_its_deadline_is_caught() {
    is_caught(InjectedBug::LongPollOutlivesDeadline, &["responses: a request outlives"]);
}

#[test]
fn timer_of_an_ended_lease_is_caught() {
    is_caught(InjectedBug::EndedLeaseKeepsTimer, &["lane invariants"]);
}

#[test]
fn index_that_differs_after_a_reload_is_caught() {
    is_caught(InjectedBug::LeftWorkerStaysIndexed, &["machine invariants"]);
}

#[test]
fn cleanup_that_differs_after_a_reload_is_caught() {
    is_caught_first_by(InjectedBug::DeletedStreamNotCleaned, "machine invariants");
}

#[test]
fn work_that_never_ends_is_caught() {
    is_caught(InjectedBug::RemovedReplicaRemembered, &["rest"]);
}

#[test]
fn log_of_a_merged_shard_is_caught() {
    is_caught(InjectedBug::MergedLogKept, &["remains"]);
}

#[test]
fn campaign_in_a_cluster_at_rest_is_caught() {
    is_caught(InjectedBug::QuiesceNotAnnounced, &["stable leaders"]);
}
