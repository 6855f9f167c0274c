//! How many replicas the shards of a keyspace should have.
//!
//! The number in a keyspace's record is a goal: the balancer adds replicas while a shard has fewer.
//! It removes replicas only if an operator has set the goal, because `cluster add` gives shards more
//! members than their record says.

use atoll_base::KeyspaceId;

use super::keyspace_flags::HAS_EXACT_REPLICAS;
use super::{Catalog, KeyspaceRecord};

/// What `system` and `default` grow to when the cluster has the nodes.
pub const BUILT_IN_REPLICAS: usize = 3;

/// The replicas that a keyspace should have.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ReplicaGoal {
    /// An operator has set this number.
    Exactly(usize),
    /// The keyspace was created with this number.
    AtLeast(usize),
    /// `system` or `default`, which began with this number and grows with the cluster to
    /// [`BUILT_IN_REPLICAS`].
    BuiltIn(usize),
}

impl KeyspaceRecord {
    /// The record with a number of replicas that an operator has chosen.
    #[must_use]
    pub(crate) fn with_exact_replicas(&self, replicas: u32) -> Self {
        Self { replicas, ..self.with_flag(HAS_EXACT_REPLICAS, true) }
    }

    /// A restore gives `default` another id, and keeps a larger number of replicas.
    fn is_built_in(&self) -> bool {
        [KeyspaceId::SYSTEM, KeyspaceId::DEFAULT].contains(&self.id)
            || self.name == "default" && self.replicas as usize <= BUILT_IN_REPLICAS
    }

    fn has_exact_replicas(&self) -> bool {
        self.has_flag(HAS_EXACT_REPLICAS)
    }
}

impl Catalog {
    /// The goal of a keyspace. The partitions of a stream follow the keyspace of the stream.
    #[must_use]
    pub fn replica_goal(&self, keyspace: KeyspaceId) -> Option<ReplicaGoal> {
        let record = |id| Some(&self.keyspace(self.keyspace_name(id)?)?.record);
        let (own, owner) = (record(keyspace)?, record(self.owner(keyspace)));
        Some(match owner {
            Some(owner) if owner.has_exact_replicas() => {
                ReplicaGoal::Exactly(owner.replicas as usize)
            }
            Some(owner) if owner.is_built_in() => ReplicaGoal::BuiltIn(own.replicas as usize),
            _ => ReplicaGoal::AtLeast(own.replicas as usize),
        })
    }

    /// The votes that the shards of a keyspace should have in this cluster.
    #[must_use]
    pub fn replicas_wanted(&self, keyspace: KeyspaceId) -> Option<usize> {
        Some(match self.replica_goal(keyspace)? {
            ReplicaGoal::BuiltIn(first) => match self.nodes().take(BUILT_IN_REPLICAS).count() {
                BUILT_IN_REPLICAS => BUILT_IN_REPLICAS,
                nodes => first.max(nodes),
            },
            ReplicaGoal::Exactly(count) | ReplicaGoal::AtLeast(count) => count,
        })
    }
}
