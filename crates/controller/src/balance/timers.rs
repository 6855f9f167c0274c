//! What the planner keeps between rounds: how long conditions have held, and request counters.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use atoll_base::{NodeId, Revision, ShardId, Time};
use atoll_cluster::catalog::rebalance::{CopysetId, Metric};

use super::view::View;

/// Rates are measured over at least this long, however short rounds are.
const RATE_WINDOW: Duration = Duration::from_secs(1);

/// Something that must last before the planner acts on it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum Condition {
    Up(NodeId),
    Down(NodeId),
    Leftover(ShardId),
    /// A change of members waits for silent nodes.
    Blocked(ShardId),
    Hot(ShardId),
    Uneven(ShardId),
    Cold(ShardId, ShardId),
    Above(Metric, NodeId),
    /// Since the step that was recorded at this revision.
    Resting(ShardId, Revision),
}

/// The nodes that the balancer is relieving.
#[derive(Default, Debug)]
pub(super) struct Hotspots {
    pub(super) nodes: BTreeSet<(Metric, NodeId)>,
    /// When steps have lately changed the usage of copysets.
    pub(super) stepped_at: BTreeMap<(Metric, CopysetId), Time>,
}

/// Since when each condition holds. One that a round does not observe starts over.
#[derive(Default, Debug)]
pub(super) struct Timers {
    now: Time,
    previous: BTreeMap<Condition, Time>,
    current: BTreeMap<Condition, Time>,
}

impl Timers {
    pub(super) fn begin_round(&mut self, now: Time) {
        self.now = now;
        self.previous = std::mem::take(&mut self.current);
    }

    /// Records that the condition holds, and returns for how long it has.
    pub(super) fn observe(&mut self, condition: Condition) -> Duration {
        let since = self.previous.get(&condition).copied().unwrap_or(self.now);
        self.current.insert(condition, since);
        self.now.since(since)
    }

    /// Whether this round observed the condition, and it has held for `time`.
    pub(super) fn has_lasted(&self, condition: Condition, time: Duration) -> bool {
        self.current.get(&condition).is_some_and(|since| self.now.since(*since) >= time)
    }
}

/// Requests per second of each shard.
#[derive(Default, Debug)]
pub(super) struct Rates {
    measured_at: Time,
    counters: BTreeMap<(ShardId, NodeId), u64>,
    rates: BTreeMap<ShardId, u64>,
}

impl Rates {
    pub(super) fn update(&mut self, now: Time, view: &View<'_>) {
        let elapsed = now.since(self.measured_at);
        if elapsed < RATE_WINDOW {
            return;
        }
        let previous = std::mem::take(&mut self.counters);
        self.measured_at = now;
        self.rates.clear();
        for (node, report) in view.reports {
            for it in report.replicas.values().filter(|it| it.requests > 0) {
                let before = previous.get(&(it.shard, *node)).copied().unwrap_or(it.requests);
                let added = u128::from(it.requests.saturating_sub(before));
                let rate = self.rates.entry(it.shard).or_default();
                *rate = rate.saturating_add((added * 1000 / elapsed.as_millis()) as u64);
                self.counters.insert((it.shard, *node), it.requests);
            }
        }
    }

    pub(super) fn of(&self, shard: ShardId) -> u64 {
        self.rates.get(&shard).copied().unwrap_or(0)
    }
}
