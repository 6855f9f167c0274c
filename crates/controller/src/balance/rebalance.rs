//! The order of the aims of rebalancing, and the steps that even out zones and counts.
//!
//! | aim | steps |
//! |---|---|
//! | zones | move a replica that shares a zone with another one |
//! | bytes, then load | `hotspots` |
//! | copysets | `homes`: keep each shard in one, and even out their replicas |
//! | counts | move replicas within a copyset, then leaders |
//!
//! No step for counts leaves its target above the band and above what its source had. It lowers
//! one of three sums of squares and raises no earlier one: replicas of copysets, replicas of nodes,
//! leaders (BALANCE-4).

use std::cmp::Reverse;
use std::collections::BTreeMap;

use atoll_base::NodeId;
use atoll_cluster::catalog::balance::{Move, MoveReason, Pin};
use atoll_cluster::catalog::rebalance::Metric;
use atoll_cluster::descriptor::{Descriptor, Protocol, voters};
use atoll_cluster::routing::first_voter;

use super::homes::{Homes, Placed};
use super::round::Round;
use super::view::{Counts, NodeView};

/// After this many nodes of a zone have found no replica to take, a round skips the others.
const FAILURES_PER_ZONE_MAX: usize = 5;

impl<'a> Round<'a> {
    pub(super) fn rebalance(&mut self) {
        let records = self.view.catalog.balance();
        for shard in self.view.shards().filter(|d| records.shard(d.shard).pin == Pin::None) {
            self.spread_over_zones(shard);
        }
        self.record_copysets();
        self.end_rests();
        self.find_hotspots();
        let mut homes = self.homes();
        self.gather(&homes, |step| step.is_some());
        for metric in Metric::ALL {
            self.relieve_copysets(&mut homes, metric);
            self.relieve_nodes(&homes, metric);
        }
        self.even_out_copysets(&mut homes);
        self.gather(&homes, |step| step.is_none());
        self.even_out_replicas(&homes);
        self.even_out_leaders(&homes);
    }

    fn spread_over_zones(&mut self, shard: &Descriptor) {
        let view = &self.view;
        let movable = voters(shard).filter(|node| view.is_automatic(*node));
        let rank = |id| (view.zone_peers(shard, id, Some(id)), view.nodes[&id].replicas.total, id);
        let Some((peers @ 1.., _, source)) = movable.map(rank).max() else { return };
        let from = Some(source);
        if view.zone_peers_min(shard, from) >= peers || !view.is_healthy(shard) {
            return;
        }
        let to = view.targets(shard, from).find(|to| self.is_steady(*to));
        let to = to.filter(|to| view.keeps_regions(shard, source, *to));
        if self.is_free(shard) && to.is_some_and(|to| view.zone_peers(shard, to, from) < peers) {
            self.start_move(shard, Move { from, to, reason: MoveReason::Zone });
        }
    }

    fn even_out_replicas(&mut self, homes: &Homes<'a>) {
        let mut failures = BTreeMap::new();
        loop {
            let (started, targets) = (self.actions.len(), self.emptiest(homes, |it| &it.replicas));
            for &to in &targets {
                let node = &self.view.nodes[&to];
                let zone = (self.view.compared_in(to), node.policy.zone.clone());
                let failed: &mut usize = failures.entry(zone).or_default();
                if !self.is_steady(to) || !self.can_receive(to) || self.is_full() {
                    continue;
                }
                // Only shards outside of copysets make a search long.
                let is_mate = |from: &NodeId| self.view.nodes[from].copyset == node.copyset;
                let may_search = *failed < FAILURES_PER_ZONE_MAX && homes.has_wide_shards;
                let has_more =
                    |from: &NodeId| self.view.nodes[from].replicas.total >= node.replicas.total + 2;
                let mut sources = targets.iter().rev().copied().filter(has_more).peekable();
                let has_sources = sources.peek().is_some();
                let mut sources = sources.filter(|from| may_search || is_mate(from));
                match sources.find_map(|from| Some((self.next_replica(homes, from, to)?, from))) {
                    Some((shard, from)) => {
                        let reason = MoveReason::Rebalance;
                        self.start_move(shard, Move { from: Some(from), to: Some(to), reason });
                    }
                    None => *failed += usize::from(has_sources),
                }
            }
            if self.actions.len() == started {
                return;
            }
        }
    }

    /// A shard of the keyspace that the two nodes share least evenly.
    fn next_replica(&self, homes: &Homes<'a>, from: NodeId, to: NodeId) -> Option<&'a Descriptor> {
        let (source, target) = (&self.view.nodes[&from], &self.view.nodes[&to]);
        let may_move = |it: &&Placed<'a>| {
            self.may_move(it, from, to)
                && self.view.is_counted(it.shard)
                && self.step_of(it.shard).is_none()
                && self.keeps_bands((from, to), self.view.moved_by(it.shard, from))
        };
        let shards = homes.on(from).iter().filter(may_move).map(|it| it.shard);
        shards.min_by_key(|d| target.replicas.of(d.keyspace) - source.replicas.of(d.keyspace))
    }

    fn even_out_leaders(&mut self, homes: &Homes<'a>) {
        loop {
            let started = self.actions.len();
            for to in self.emptiest(homes, |it| &it.leaders) {
                // Replicas that are still to come bring leaders with them.
                let is_ready = self.is_steady(to) && self.view.nodes[&to].copies == 0;
                if is_ready
                    && self.transfers_left > 0
                    && let Some((shard, from)) = self.next_leader(homes, to)
                {
                    self.transfer_leader(shard, from, to);
                }
            }
            if self.actions.len() == started {
                return;
            }
        }
    }

    /// A shard of the node with the most leaders, of the keyspace that is spread least evenly.
    fn next_leader(&self, homes: &Homes<'a>, to: NodeId) -> Option<(&'a Descriptor, NodeId)> {
        let gain = |&(shard, from): &(&Descriptor, NodeId)| {
            let (from, to) = (&self.view.nodes[&from].leaders, &self.view.nodes[&to].leaders);
            (from.total - to.total, from.of(shard.keyspace) - to.of(shard.keyspace))
        };
        let shards = homes.on(to).iter().filter(|it| it.shard.protocol != Protocol::Leaderless);
        let steps = shards.filter_map(|it| Some((it.shard, first_voter(it.shard)?)));
        let steps = steps.filter(|step @ &(shard, from)| {
            self.view.is_automatic(from)
                && gain(step) >= (1, 2)
                && self.view.may_lead(shard, to)
                && self.is_free(shard)
                && self.step_of(shard).is_none_or(|it| it.transfers == 0)
                && self.keeps_bands((from, to), self.view.cost(shard).leader)
        });
        steps.min_by_key(|step| Reverse(gain(step)))
    }

    /// The nodes whose counts are final, those with the fewest first.
    fn emptiest(&self, homes: &Homes<'_>, counts: fn(&NodeView) -> &Counts) -> Vec<NodeId> {
        let nodes = self.view.nodes.iter().filter(|(_, it)| it.is_automatic());
        let nodes = nodes.filter(|(_, it)| !homes.is_changing(it.copyset));
        let mut nodes: Vec<_> = nodes.map(|(id, node)| (counts(node).total, *id)).collect();
        nodes.sort_unstable();
        nodes.into_iter().map(|(_, id)| id).collect()
    }
}
