//! The health of this node's replicas, for `/metrics`. Lanes report it with their Raft counters.

use std::collections::BTreeMap;
use std::sync::Mutex;

use atoll_base::LaneId;
use atoll_cluster::ReplicaStatus;

use crate::mutex::lock;

/// The last report of each lane.
#[derive(Default, Debug)]
pub(crate) struct ReplicaStats {
    lanes: Mutex<BTreeMap<LaneId, Report>>,
}

#[derive(Default, Debug)]
struct Report {
    replicas: u64,
    without_leader: u64,
    quarantined: u64,
    lag_max: u64,
}

impl ReplicaStats {
    pub(super) fn report(&self, lane: LaneId, replicas: &[ReplicaStatus]) {
        let mut report = Report::default();
        for replica in replicas.iter().filter(|replica| replica.state != "removed") {
            report.replicas += 1;
            match replica.state {
                "quarantined" => report.quarantined += 1,
                "follower" | "candidate" | "witness" => {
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

    /// Name, help text and value of each gauge.
    pub(crate) fn gauges(&self) -> [(&'static str, &'static str, u64); 4] {
        let lanes = lock(&self.lanes);
        let sum = |field: fn(&Report) -> u64| lanes.values().map(field).sum();
        let lag_max = lanes.values().map(|report| report.lag_max).max().unwrap_or(0);
        [
            ("replicas", "Replicas on this node", sum(|r| r.replicas)),
            ("replicas_without_leader", "Replicas that know no leader", sum(|r| r.without_leader)),
            ("replicas_quarantined", "Replicas that failed a check", sum(|r| r.quarantined)),
            ("follower_lag_entries", "Largest lag of a follower of this node", lag_max),
        ]
    }
}
