//! One round of planning, and the actions that it yields.

use std::collections::BTreeSet;

use atoll_api::TxnOp;
use atoll_base::{Epoch, NodeId, ShardId};
use bytes::Bytes;

use super::timers::{Condition, Timers};
use super::view::View;
use crate::catalog::balance::{BalanceSettings, Move};
use crate::descriptor::Descriptor;
use crate::plan;

/// Replicas that are copied to one node at once.
pub const COPIES_PER_NODE_MAX: usize = 2;
/// A round with this many actions starts nothing more.
const ACTIONS_MAX: usize = 64;

/// One step for the caller to execute. Any may fail or be dropped: the next round plans again.
/// [`Action::step`] checks its preconditions.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Action {
    /// Commit a transaction on the catalog.
    Commit(TxnOp),
    /// The same, after the group has confirmed the members of this epoch.
    Change {
        /// The shard that changes.
        shard: ShardId,
        /// The epoch that [`RequestBody::Members`](crate::RequestBody::Members) must return.
        epoch: Epoch,
        /// The change.
        txn: TxnOp,
    },
    /// The same, after the group's leader has confirmed that `node` has no vote yet.
    CancelAdd {
        /// The shard that waits for the node.
        shard: ShardId,
        /// A member that is down.
        node: NodeId,
        /// Its removal.
        txn: TxnOp,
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
    pub(super) timers: &'a mut Timers,
    /// The keyspace behind etcd's API.
    pub(super) etcd_keyspace: &'a str,
    /// Shards for which this round starts nothing more.
    pub(super) taken: BTreeSet<ShardId>,
    pub(super) actions: Vec<Action>,
}

impl Round<'_> {
    pub(super) fn is_full(&self) -> bool {
        self.actions.len() >= ACTIONS_MAX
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

    /// Starts a move, unless its target is busy or the shard's protocol refuses it.
    pub(super) fn start_move(&mut self, shard: &Descriptor, it: Move) {
        self.taken.insert(shard.shard);
        if it.to.is_none_or(|to| self.can_receive(to))
            && let Ok(Some(txn)) = plan::balance::start_move(self.view.catalog, shard, it)
        {
            self.view.count(shard, None, -1);
            self.view.count(shard, Some(it), 1);
            self.change(shard, txn);
        }
    }
}
