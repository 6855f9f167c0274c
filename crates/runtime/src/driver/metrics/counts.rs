//! Collects the Raft counters of all lanes on request.
//!
//! A request sets a flag and wakes the lane. The lane checks the flag once per turn and visits its
//! replicas only if it is set, so counters cost nothing between scrapes.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use atoll_base::LaneId;
use atoll_raft::Counters;
use tokio::sync::watch;

use crate::driver::queues::lanes::Lanes;

/// How long to wait for reports. For a slower lane, its previous report is used.
const WAIT_MAX: Duration = Duration::from_millis(500);

/// The last report of each lane.
#[derive(Debug)]
pub struct RaftCounts {
    lanes: Vec<LaneCounts>,
}

#[derive(Debug, Default)]
struct LaneCounts {
    is_requested: AtomicBool,
    reported: watch::Sender<Counters>,
}

impl RaftCounts {
    pub(crate) fn new(lanes: u16) -> Self {
        Self { lanes: (0..lanes.max(1)).map(|_| LaneCounts::default()).collect() }
    }

    /// Returns and clears the lane's request flag.
    pub(crate) fn is_requested(&self, lane: LaneId) -> bool {
        let is_requested = &self.lanes[usize::from(lane.0)].is_requested;
        is_requested.load(Ordering::Relaxed) && is_requested.swap(false, Ordering::AcqRel)
    }

    /// Stores a lane's counters.
    pub(crate) fn report(&self, lane: LaneId, counters: Counters) {
        self.lanes[usize::from(lane.0)].reported.send_replace(counters);
    }

    /// Requests a report from every lane and waits up to `WAIT_MAX`.
    pub async fn gather(&self, lanes: &Lanes) {
        let mut reported: Vec<_> =
            self.lanes.iter().map(|lane| lane.reported.subscribe()).collect();
        for lane in &self.lanes {
            lane.is_requested.store(true, Ordering::Release);
        }
        lanes.nudge();
        let all = async {
            for lane in &mut reported {
                // Cannot fail: `self` owns the sender.
                let _ = lane.changed().await;
            }
        };
        let _ = tokio::time::timeout(WAIT_MAX, all).await;
    }

    /// The sum of the last reports. Monotonic, because each lane's counters are.
    pub fn sum(&self) -> Counters {
        let mut sum = Counters::default();
        for lane in &self.lanes {
            sum += *lane.reported.borrow();
        }
        sum
    }
}

/// Name, help text and value of each counter.
pub fn described(c: &Counters) -> [(&'static str, &'static str, u64); 21] {
    [
        ("raft_pre_campaigns", "Pre-vote rounds started", c.pre_campaigns),
        ("raft_campaigns", "Elections started", c.campaigns),
        ("raft_elections_won", "Elections won", c.elections_won),
        (
            "raft_check_quorum_failures",
            "Leader step-downs after losing the quorum",
            c.check_quorum_failures,
        ),
        ("raft_transfers", "Leadership transfers started", c.transfers),
        ("raft_transfers_timed_out", "Leadership transfers timed out", c.transfers_timed_out),
        ("raft_proposals_refused", "Proposal batches rejected", c.proposals_refused),
        ("raft_appends", "Appends sent, probes and empty ones included", c.appends),
        ("raft_entries_sent", "Entries sent in appends", c.entries_sent),
        ("raft_appends_lost", "Lost appends or append responses", c.appends_lost),
        ("raft_conflicts", "Appends rejected for a log mismatch", c.conflicts),
        ("raft_log_truncations", "Log suffixes overwritten by a leader", c.log_truncations),
        ("raft_read_rounds", "Rounds of heartbeats that confirmed reads", c.read_rounds),
        ("raft_reads", "Reads confirmed, followers' included", c.reads),
        ("raft_reads_failed", "Reads that could not be confirmed", c.reads_failed),
        ("raft_membership_changes", "Membership changes started", c.membership_changes),
        ("raft_snapshots_wanted", "Followers that needed a snapshot", c.snapshots_wanted),
        ("raft_snapshots_installed", "Snapshots installed", c.snapshots_installed),
        ("raft_quiesced", "Groups quiesced, counted by their leader", c.quiesced),
        ("raft_woken", "Quiesced replicas woken", c.woken),
        ("raft_log_corruptions", "Corrupt logs detected", c.log_corruptions),
    ]
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    /// Counters that all differ.
    fn distinct() -> Counters {
        Counters {
            pre_campaigns: 1,
            campaigns: 2,
            elections_won: 3,
            check_quorum_failures: 4,
            transfers: 5,
            transfers_timed_out: 6,
            proposals_refused: 7,
            appends: 8,
            entries_sent: 9,
            appends_lost: 10,
            conflicts: 11,
            log_truncations: 12,
            read_rounds: 13,
            reads: 14,
            reads_failed: 15,
            membership_changes: 16,
            snapshots_wanted: 17,
            snapshots_installed: 18,
            quiesced: 19,
            woken: 20,
            log_corruptions: 21,
        }
    }

    #[test]
    fn every_raft_counter_has_a_metric() {
        let counters = distinct();
        let metrics = described(&counters).map(|(name, _, value)| (name.to_owned(), value));
        let wanted: Vec<_> = counters.all().map(|(name, n)| (format!("raft_{name}"), n)).collect();
        assert_eq!(metrics.as_slice(), wanted);
    }

    #[test]
    fn the_documentation_names_these_and_no_others() {
        let text = include_str!("../../../../../docs/metrics.md");
        let named: BTreeSet<_> =
            text.split('`').filter(|word| word.starts_with("atoll_raft_")).collect();
        let counters = Counters::default();
        let reported = described(&counters).into_iter();
        let reported: Vec<_> = reported.map(|(name, ..)| format!("atoll_{name}_total")).collect();
        assert_eq!(named, reported.iter().map(String::as_str).collect());
    }

    #[tokio::test]
    async fn counters_use_last_value_of_silent_lanes() {
        let (counts, lanes) = (RaftCounts::new(2), Lanes::new(2, 10));
        assert!(!counts.is_requested(LaneId(0)));
        counts.report(LaneId(1), Counters { campaigns: 4, ..Counters::default() });
        // Lane 1 does not report.
        let lane = async {
            while !counts.is_requested(LaneId(0)) {
                tokio::task::yield_now().await;
            }
            assert!(!counts.is_requested(LaneId(0)), "the flag is cleared");
            counts.report(LaneId(0), Counters { campaigns: 1, appends: 2, ..Counters::default() });
        };
        tokio::join!(counts.gather(&lanes), lane);
        assert_eq!(counts.sum(), Counters { campaigns: 5, appends: 2, ..Counters::default() });
    }
}
