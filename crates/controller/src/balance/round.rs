//! One round of planning, and the actions that it yields.

use std::collections::BTreeSet;

use atoll_api::TxnOp;
use atoll_base::{Epoch, NodeId, Role, ShardId, Time};
use atoll_cluster::catalog::balance::{BalanceSettings, Move};
use atoll_cluster::catalog::check::keeps_copies;
use atoll_cluster::catalog::rebalance::Step;
use atoll_cluster::descriptor::Descriptor;
use atoll_cluster::plan;
use bytes::Bytes;

use super::gauge::Amounts;
use super::timers::{Condition, Hotspots, Timers};
use super::view::View;

/// Replicas that are copied to one node at once.
pub const COPIES_PER_NODE_MAX: usize = 2;
/// A round with this many actions, or this many for each node, starts nothing more.
const ACTIONS_MAX: usize = 64;
const ACTIONS_PER_NODE_MAX: usize = 4;

/// One step for the caller to execute. Any may fail or be dropped: the next round plans again.
/// [`Action::step`] checks its preconditions.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Action {
    /// Commit a transaction on the catalog.
    Commit(TxnOp),
    /// Commit a transaction once the group has confirmed the members of this epoch.
    Change {
        /// The shard that changes.
        shard: ShardId,
        /// The epoch that [`RequestBody::Members`](atoll_cluster::RequestBody::Members) must return.
        epoch: Epoch,
        /// The change.
        txn: TxnOp,
    },
    /// Give the descriptor the members that the group has, if its leader confirms that the change to
    /// those of this epoch waits for silent nodes.
    Undo {
        /// The shard.
        shard: ShardId,
        /// The epoch of the change.
        epoch: Epoch,
        /// The node that leads the shard.
        leader: NodeId,
    },
    /// Order a node to delete its replica, after the group has confirmed the members of this epoch.
    Retire {
        /// The shard.
        shard: ShardId,
        /// An epoch at which the node is no member.
        epoch: Epoch,
        /// The node.
        node: NodeId,
    },
    /// Split a shard.
    Split {
        /// The shard, as it was measured.
        shard: Descriptor,
        /// Where.
        at: SplitAt,
    },
    /// Merge a shard into the one before it.
    Merge {
        /// The shard that remains.
        left: ShardId,
        /// The shard that ends.
        right: Descriptor,
    },
}

/// The first key of a new shard.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum SplitAt {
    /// This key.
    Key(Bytes),
    /// The key that has this many of the shard's keys before it.
    Rank(u64),
}

pub(super) struct Round<'a> {
    pub(super) view: View<'a>,
    pub(super) settings: BalanceSettings,
    pub(super) now: Time,
    pub(super) timers: &'a mut Timers,
    pub(super) hotspots: &'a mut Hotspots,
    /// Leader transfers that this round may still start.
    pub(super) transfers_left: usize,
    /// The keyspace behind etcd's API.
    pub(super) etcd_keyspace: &'a str,
    /// Shards for which this round starts nothing more.
    pub(super) taken: BTreeSet<ShardId>,
    pub(super) actions: Vec<Action>,
}

impl Round<'_> {
    pub(super) fn is_full(&self) -> bool {
        self.actions.len() >= ACTIONS_MAX.max(ACTIONS_PER_NODE_MAX * self.view.nodes.len())
    }

    /// Whether something new may start for the shard.
    pub(super) fn is_free(&self, shard: &Descriptor) -> bool {
        !self.is_full() && !self.taken.contains(&shard.shard) && !self.view.is_resizing(shard)
    }

    /// Whether the node has responded for long enough to get more work.
    pub(super) fn is_steady(&self, node: NodeId) -> bool {
        self.timers.has_lasted(Condition::Up(node), self.settings.join_delay)
    }

    /// BALANCE-3.
    pub(super) fn can_receive(&self, node: NodeId) -> bool {
        self.view.nodes.get(&node).is_some_and(|it| it.copies < COPIES_PER_NODE_MAX)
    }

    pub(super) fn change(&mut self, shard: &Descriptor, txn: TxnOp) {
        self.taken.insert(shard.shard);
        self.actions.push(Action::Change { shard: shard.shard, epoch: shard.epoch, txn });
    }

    /// Starts a move and returns true, unless its target is busy, or the shard needs the replica that
    /// it removes, or the protocol refuses it.
    pub(super) fn start_move(&mut self, shard: &Descriptor, it: Move) -> bool {
        self.start_move_as(shard, it, shard.role_after(it.from))
    }

    /// As [`Self::start_move`], for a target that gets `role`.
    pub(super) fn start_move_as(&mut self, shard: &Descriptor, it: Move, role: Role) -> bool {
        self.taken.insert(shard.shard);
        let is_possible = match it.to {
            Some(to) => self.can_receive(to) && !self.view.is_provisional(shard, to),
            None => it.from.is_none_or(|from| self.view.keeps_quorum(shard, from)),
        };
        if !is_possible {
            return false;
        }
        let Ok(Some(txn)) = plan::balance::start_move_as(self.view.catalog, shard, it, role) else {
            return false;
        };
        if it.to.is_none() && !keeps_copies(self.view.catalog, &txn) {
            return false;
        }
        self.view.count(shard, None, -1);
        self.view.count(shard, Some(it), 1);
        self.change(shard, txn);
        true
    }

    /// Starts a leader transfer. Returns whether it did.
    pub(super) fn transfer_leader(&mut self, shard: &Descriptor, from: NodeId, to: NodeId) -> bool {
        self.taken.insert(shard.shard);
        let Ok(Some(txn)) = plan::members::prefer(self.view.catalog, shard.shard, to) else {
            return false;
        };
        self.view.count_leader(shard, from, -1);
        self.view.count_leader(shard, to, 1);
        self.transfers_left -= 1;
        self.change(shard, txn);
        true
    }

    pub(super) fn step_of(&self, shard: &Descriptor) -> Option<Step> {
        self.view.catalog.balance().steps.get(shard.shard.0).copied()
    }

    /// Makes the change that was just started also replace the record of the shard's last step.
    pub(super) fn record_step(&mut self, shard: &Descriptor, step: Option<Step>) {
        if let Some(Action::Change { txn, .. }) = self.actions.last_mut() {
            plan::balance::set_step(self.view.catalog, shard.shard, step, txn);
        }
        if let Some(Step { cause: Some(metric), from, to, .. }) = step {
            let sets = [from, to].into_iter().filter_map(|node| self.view.copyset(node));
            self.hotspots.stepped_at.extend(sets.map(|set| ((metric, set), self.now)));
        }
    }

    /// Whether a step for counts may shift these amounts between two nodes.
    pub(super) fn keeps_bands(&self, (from, to): (NodeId, NodeId), amounts: Amounts) -> bool {
        let gauges = self.view.nodes[&to].gauges.iter().zip(&self.view.nodes[&from].gauges);
        gauges.zip(amounts).all(|((to, from), amount)| to.has_room(amount, from))
    }
}
