//! The health of this node's replicas, for `/metrics`. Lanes report it with their Raft counters.

use std::collections::BTreeMap;
use std::sync::Mutex;

use atoll_base::{LaneId, LogIndex, NodeId, ShardId};
use atoll_cluster::{ReplicaStatus, ReportedState};
use atoll_node::StoredCounts;

use crate::mutex::lock;

/// The last report of each lane.
#[derive(Default, Debug)]
pub struct ReplicaStats {
    lanes: Mutex<BTreeMap<LaneId, Report>>,
}

#[derive(Default, Debug)]
struct Report {
    replicas: u64,
    without_leader: u64,
    quarantined: u64,
    lag_max: u64,
    stored: StoredCounts,
    shards: BTreeMap<ShardId, RaftState>,
}

/// What one replica knows of its group.
#[derive(Clone, Copy, Debug)]
pub struct RaftState {
    pub leader: Option<NodeId>,
    pub committed: LogIndex,
    pub applied: LogIndex,
}

impl ReplicaStats {
    pub(crate) fn report(&self, lane: LaneId, replicas: &[ReplicaStatus], stored: StoredCounts) {
        let mut report = Report { stored, ..Report::default() };
        for replica in replicas.iter().filter(|replica| replica.state() != ReportedState::Removed) {
            report.replicas += 1;
            if replica.state() != ReportedState::Leaderless {
                let (committed, applied) = (replica.commit_index, replica.applied_index);
                // A quarantined replica keeps the last leader that it knew.
                let leader =
                    replica.leader.filter(|_| replica.state() != ReportedState::Quarantined);
                let state = RaftState { leader, committed, applied };
                report.shards.insert(replica.shard, state);
            }
            match replica.state() {
                ReportedState::Quarantined => report.quarantined += 1,
                ReportedState::Follower | ReportedState::Candidate | ReportedState::Witness => {
                    report.without_leader += u64::from(replica.leader.is_none());
                }
                _ => {}
            }
            for follower in &replica.progress {
                let lag = replica.commit_index.0.saturating_sub(follower.matched.0);
                report.lag_max = report.lag_max.max(lag);
            }
        }
        lock(&self.lanes).insert(lane, report);
    }

    /// The last report of this node's replica of `shard`.
    pub fn of(&self, shard: ShardId) -> Option<RaftState> {
        lock(&self.lanes).values().find_map(|report| report.shards.get(&shard).copied())
    }

    /// Name, help text and value of each gauge.
    pub fn gauges(&self) -> [(&'static str, &'static str, u64); 10] {
        let lanes = lock(&self.lanes);
        let sum = |field: fn(&Report) -> u64| lanes.values().map(field).sum();
        let lag_max = lanes.values().map(|report| report.lag_max).max().unwrap_or(0);
        [
            ("replicas", "Replicas on this node", sum(|r| r.replicas)),
            ("replicas_without_leader", "Replicas that know no leader", sum(|r| r.without_leader)),
            ("replicas_quarantined", "Replicas that failed a check", sum(|r| r.quarantined)),
            ("follower_lag_entries", "Largest lag of a follower of this node", lag_max),
            ("history_bytes", "Bytes of history in all replicas", sum(|r| r.stored.history_bytes)),
            ("fencing_marks", "Fencing marks in all replicas", sum(|r| r.stored.marks)),
            ("stored_sessions", "Client sessions in all replicas", sum(|r| r.stored.sessions)),
            ("stored_leases", "Leases in all replicas", sum(|r| r.stored.leases)),
            ("stored_locks", "Locks in all replicas", sum(|r| r.stored.locks)),
            ("replica_watches", "Watches that the replicas serve", sum(|r| r.stored.watches)),
        ]
    }
}
