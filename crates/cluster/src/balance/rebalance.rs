//! Spreads replicas over zones, then evens out the replicas and leaders of nodes.
//!
//! Each step lowers one of three sums and raises no earlier one: pairs of votes that share a zone,
//! squares of the nodes' replica counts, squares of their leader counts (BALANCE-4).

use std::cmp::Reverse;

use atoll_base::{KeyspaceId, NodeId, ShardId};

use super::round::Round;
use super::view::{Counts, NodeView};
use crate::catalog::balance::{Move, MoveReason, Pin};
use crate::descriptor::{Descriptor, Protocol, voters, votes};
use crate::plan::members;
use crate::routing::first_voter;

/// Leader transfers that one round starts.
const TRANSFERS_MAX: usize = 8;

/// A shard, the node that has too much, and the node that has too little.
type Step<'a> = (&'a Descriptor, NodeId, NodeId);

impl<'a> Round<'a> {
    pub(super) fn rebalance(&mut self) {
        let records = self.view.catalog.balance();
        let unpinned = self.view.shards().filter(|d| records.shard(d.shard).pin == Pin::None);
        let mut shards: Vec<_> = unpinned.filter(|d| self.view.is_healthy(d)).collect();
        for shard in &shards {
            self.spread_over_zones(shard);
        }
        shards.retain(|shard| !self.stays_in_place(shard));
        while let Some((shard, from, to)) = self.next_replica(&shards) {
            let reason = MoveReason::Rebalance;
            self.start_move(shard, Move { from: Some(from), to: Some(to), reason });
        }
        shards.retain(|shard| shard.protocol != Protocol::Leaderless);
        for _ in 0..TRANSFERS_MAX {
            let Some(step) = self.next_leader(&shards) else { return };
            self.transfer_leader(step);
        }
    }

    /// The catalog and etcd's keyspace move only for safety. Neither does the only replica of
    /// `default` move to a second node: a client would then need both nodes.
    fn stays_in_place(&self, shard: &Descriptor) -> bool {
        shard.shard == ShardId::SYSTEM
            || self.view.catalog.keyspace_name(shard.keyspace) == Some(self.etcd_keyspace)
            || shard.keyspace == KeyspaceId::DEFAULT && votes(shard) == 1
    }

    fn spread_over_zones(&mut self, shard: &Descriptor) {
        let view = &self.view;
        let movable = voters(shard).filter(|node| view.is_automatic(*node));
        let rank = |id| (view.zone_peers(shard, id, Some(id)), view.nodes[&id].replicas.total, id);
        let Some((peers @ 1.., _, from)) = movable.map(rank).max() else { return };
        let from = Some(from);
        let to = view.targets(shard, from).into_iter().find(|to| self.is_steady(*to));
        if self.is_free(shard) && to.is_some_and(|to| view.zone_peers(shard, to, from) < peers) {
            self.start_move(shard, Move { from, to, reason: MoveReason::Zone });
        }
    }

    fn next_replica(&self, shards: &[&'a Descriptor]) -> Option<Step<'a>> {
        let view = &self.view;
        let mut targets = self.underloaded(|node| &node.replicas);
        targets.retain(|to| self.can_receive(*to));
        targets.into_iter().find_map(|to| {
            let shards = shards.iter().filter(|d| view.can_hold(d, to));
            let steps = shards.flat_map(|d| voters(d).map(move |from| (*d, from, to)));
            let steps = steps.filter(|&(d, from, _)| {
                view.zone_peers(d, to, Some(from)) <= view.zone_peers(d, from, Some(from))
            });
            self.best(steps, |node| &node.replicas)
        })
    }

    fn next_leader(&self, shards: &[&'a Descriptor]) -> Option<Step<'a>> {
        let mut targets = self.underloaded(|node| &node.leaders);
        // Replicas that are still to come bring leaders with them.
        targets.retain(|to| self.view.nodes[to].copies == 0);
        targets.into_iter().find_map(|to| {
            let shards = shards.iter().filter(|d| voters(d).any(|node| node == to));
            self.best(shards.filter_map(|d| Some((*d, first_voter(d)?, to))), |node| &node.leaders)
        })
    }

    fn transfer_leader(&mut self, (shard, from, to): Step<'_>) {
        self.taken.insert(shard.shard);
        let Ok(Some(txn)) = members::prefer(self.view.catalog, shard.shard, to) else { return };
        for (id, count) in [(from, -1), (to, 1)] {
            self.view.nodes.entry(id).and_modify(|node| node.leaders.add(shard.keyspace, count));
        }
        self.change(shard, txn);
    }

    /// The nodes that have at least two fewer than another, emptiest first.
    fn underloaded(&self, counts: fn(&NodeView) -> &Counts) -> Vec<NodeId> {
        let nodes = self.view.nodes.iter().filter(|(_, node)| node.is_automatic());
        let mut nodes: Vec<_> = nodes.map(|(id, node)| (counts(node).total, *id)).collect();
        nodes.sort_unstable();
        let most = nodes.last().map_or(0, |(count, _)| *count);
        nodes.retain(|(count, id)| count + 2 <= most && self.is_steady(*id));
        nodes.into_iter().map(|(_, id)| id).collect()
    }

    /// The step from the fullest node, for the keyspace that is spread least evenly.
    fn best(
        &self,
        steps: impl Iterator<Item = Step<'a>>,
        counts: fn(&NodeView) -> &Counts,
    ) -> Option<Step<'a>> {
        let gain = |&(shard, from, to): &Step<'_>| {
            let (from, to) = (counts(&self.view.nodes[&from]), counts(&self.view.nodes[&to]));
            (from.total - to.total, from.of(shard.keyspace) - to.of(shard.keyspace))
        };
        let steps = steps.filter(|(d, from, _)| self.is_free(d) && self.view.is_automatic(*from));
        steps.filter(|step| gain(step).0 >= 2).min_by_key(|step| Reverse(gain(step)))
    }
}
