//! The partners of a lane: the nodes that share a shard with it.

mod audit;

use std::collections::{BTreeMap, BTreeSet};

use atoll_base::{NodeId, ShardId};

/// The members of some replicas' groups. A change costs as much as that group has members.
#[derive(Default)]
pub(crate) struct Partners {
    members: BTreeMap<ShardId, BTreeSet<NodeId>>,
    /// How many groups each node is a member of.
    counts: BTreeMap<NodeId, usize>,
    has_changed: bool,
}

impl Partners {
    /// Replaces the members of a shard.
    pub(crate) fn update(&mut self, shard: ShardId, members: BTreeSet<NodeId>) {
        for node in &members {
            let count = self.counts.entry(*node).or_default();
            self.has_changed |= *count == 0;
            *count += 1;
        }
        self.remove(shard);
        self.members.insert(shard, members);
    }

    pub(crate) fn remove(&mut self, shard: ShardId) {
        for node in self.members.remove(&shard).unwrap_or_default() {
            let count = self.counts.get_mut(&node).expect("each member is counted");
            *count -= 1;
            if *count == 0 {
                self.counts.remove(&node);
                self.has_changed = true;
            }
        }
    }

    pub(crate) fn nodes(&self) -> impl Iterator<Item = NodeId> {
        self.counts.keys().copied()
    }

    /// Whether `nodes` has changed since the last call.
    pub(crate) fn take_change(&mut self) -> bool {
        std::mem::take(&mut self.has_changed)
    }
}
