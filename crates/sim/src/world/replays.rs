//! Gives the end of a run more time while a tiny knob slows a follower's replay of the log.
//!
//! With a tiny `replay_backlog_bytes_max`, a follower may take only a few entries per heartbeat. Only
//! entries that were committed when the phase began count, so a follower that stops, or that never
//! reaches its leader, still fails the run.

use std::collections::BTreeMap;
use std::ops::Range;

use atoll_base::{LogIndex, NodeId, ShardId, Time, cov_mark};
use atoll_cluster::{ReplicaStatus, ReportedState};
use atoll_node::knobs;

use super::LIVENESS_BOUND;
use super::node::SimNode;

/// A backlog of this size is not tiny.
const BACKLOG_BYTES_MIN: u64 = 1 << 20;

/// The followers that lagged when the phase began.
#[derive(Debug, Default)]
pub(super) struct SlowReplays {
    /// From the last entry of each follower to its shard's commit index at that time.
    lacked: BTreeMap<(NodeId, ShardId), Range<LogIndex>>,
    /// When one of them last received such an entry.
    advanced_at: Option<Time>,
}

impl SlowReplays {
    pub(super) fn begin_phase(&mut self, nodes: &[SimNode]) {
        *self = Self::default();
        if knobs::replay_backlog_bytes_max() >= BACKLOG_BYTES_MIN {
            return;
        }
        let all = statuses(nodes);
        for follower in &all {
            let group = all.iter().filter(|it| it.shard == follower.shard);
            let commit = group.map(|it| it.commit_index).max().unwrap_or_default();
            if follower.state() != ReportedState::Leaderless && follower.last_index < commit {
                self.lacked.insert((follower.node, follower.shard), follower.last_index..commit);
            }
        }
    }

    pub(super) fn follow(&mut self, nodes: &[SimNode], now: Time) {
        if self.lacked.is_empty() {
            return;
        }
        for status in statuses(nodes) {
            if let Some(lacked) = self.lacked.get_mut(&(status.node, status.shard))
                && lacked.start < status.last_index
            {
                lacked.start = status.last_index;
                self.advanced_at = Some(now);
            }
        }
        self.lacked.retain(|_, it| !it.is_empty());
    }

    /// Whether a phase whose time is over may go on.
    pub(super) fn extends_phase(&self, now: Time) -> bool {
        let extends = self.advanced_at.is_some_and(|at| now < at.after(LIVENESS_BOUND));
        if extends {
            // Allowed by docs/design/catching-up.md: "drops further committed entries"
            cov_mark!("exempt: the end of a run waited for a replay with a tiny backlog");
        }
        extends
    }
}

fn statuses(nodes: &[SimNode]) -> Vec<ReplicaStatus> {
    nodes.iter().flat_map(SimNode::lanes).flat_map(|lane| lane.statuses()).collect()
}
