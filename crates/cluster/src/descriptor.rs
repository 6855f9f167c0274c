//! The shard descriptor: key range, members and options.

use atoll_api::KeyRange;
use atoll_base::{Epoch, Incarnation, KeyspaceId, NodeId, Role, ShardId};
use bytes::Bytes;

/// The replication protocol of a keyspace. The numbers are persisted.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u8)]
pub enum Protocol {
    /// Strict, by majority.
    Raft = 1,
    /// Strict; every in-sync replica acknowledges every write.
    PrimaryBackup = 2,
    /// Every replica accepts writes; replicas converge.
    Leaderless = 3,
}

impl Protocol {
    /// Every protocol.
    pub const ALL: &'static [Self] = &[Self::Raft, Self::PrimaryBackup, Self::Leaderless];

    /// The name that users give it.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Raft => "raft",
            Self::PrimaryBackup => "primary-backup",
            Self::Leaderless => "leaderless",
        }
    }

    /// The protocol of this name.
    #[must_use]
    pub fn from_name(name: &str) -> Option<Self> {
        Self::ALL.iter().copied().find(|protocol| protocol.name() == name)
    }

    /// The protocol with this number.
    #[must_use]
    pub fn from_u8(number: u8) -> Option<Self> {
        Self::ALL.iter().copied().find(|protocol| *protocol as u8 == number)
    }

    /// Whether shards divide keys by their hash, not by their order.
    #[must_use]
    pub fn is_hashed(self) -> bool {
        self == Self::Leaderless
    }
}

/// The hash of a key. In a keyspace partitioned by hash, `start` and `end` of shards are hashes.
#[must_use]
pub fn hash_place(key: &[u8]) -> [u8; 4] {
    atoll_base::checksum::crc32c(key).to_be_bytes()
}

/// One replica of a shard.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ReplicaMember {
    /// Its node.
    pub node: NodeId,
    /// Distinguishes replicas of a shard on one node: the shard's id for an initial member,
    /// otherwise the node's incarnation (0 or 1).
    pub incarnation: Incarnation,
    /// Its role in the group.
    pub role: Role,
}

/// Options shared by all shards of a keyspace.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct ShardOptions {
    /// Serve reads under a leader lease (trusts a bounded clock drift).
    pub lease_reads: bool,
    /// Revisions of history to keep; 0: the node's default.
    pub history_revisions: u64,
}

impl ShardOptions {
    /// The `history_revisions` that keep all history until a caller compacts it, as in etcd. A shard
    /// adds a quarter to this number.
    pub const ALL_HISTORY: u64 = 1 << 62;
}

/// The epoch of a child's first descriptor. Epoch 1 would bootstrap an empty group.
pub const CHILD_EPOCH: Epoch = Epoch(2);

/// A shard's entry in the catalog.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Descriptor {
    /// The shard.
    pub shard: ShardId,
    /// Its keyspace.
    pub keyspace: KeyspaceId,
    /// Its first key, or the first [`hash_place`].
    pub start: Bytes,
    /// The exclusive end; `None`: unbounded.
    pub end: Option<Bytes>,
    /// Grows with every change.
    pub epoch: Epoch,
    /// Its replicas.
    pub members: Vec<ReplicaMember>,
    /// The replication protocol.
    pub protocol: Protocol,
    /// The options of its keyspace.
    pub options: ShardOptions,
    /// The shard was merged, or its keyspace was dropped and nodes delete the data.
    pub dropped: bool,
    /// The shard that it was split from.
    pub parent: Option<ShardId>,
    /// During a split: the shard that takes the keys from `end` on.
    pub child: Option<ShardId>,
    /// Its part in a merge.
    pub merge: Option<Merge>,
}

/// A shard's part in a merge of two neighbors, of which the left one stays.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Merge {
    /// The left shard, until the right one is closed.
    Waiting {
        /// The other shard.
        right: ShardId,
    },
    /// The right shard, which stops serving.
    Closing {
        /// The other shard.
        left: ShardId,
    },
    /// The left shard, which has been given the keys of both.
    Absorbing {
        /// The other shard.
        right: ShardId,
        /// The epoch that closed it.
        closed_at: Epoch,
    },
    /// The right shard's final state. It is marked as dropped, but its keyspace is not.
    Merged {
        /// The other shard.
        left: ShardId,
        /// The epoch at which that one absorbs it.
        absorbed_at: Epoch,
    },
}

impl Descriptor {
    /// Its keys.
    #[must_use]
    pub fn range(&self) -> KeyRange {
        KeyRange { start: self.start.clone(), end: self.end.clone() }
    }

    /// The shard that took over its keys, if it was merged.
    #[must_use]
    pub fn merged_into(&self) -> Option<ShardId> {
        match self.merge {
            Some(Merge::Merged { left, .. }) => Some(left),
            _ => None,
        }
    }

    /// The child that this descriptor orders to be split off, with the keys up to `end`.
    #[must_use]
    pub fn child_up_to(&self, end: Option<Bytes>) -> Option<Self> {
        let shard = self.child?;
        let incarnation = Incarnation(shard.0);
        Some(Self {
            shard,
            members: self.members.iter().map(|m| ReplicaMember { incarnation, ..*m }).collect(),
            start: self.end.clone()?,
            end,
            epoch: CHILD_EPOCH,
            parent: Some(self.shard),
            child: None,
            ..self.clone()
        })
    }

    /// The role of `node`, if it is a member.
    #[must_use]
    pub fn role_of(&self, node: NodeId) -> Option<Role> {
        self.members.iter().find(|m| m.node == node).map(|m| m.role)
    }

    /// The role of a node that takes over from `from`, or else is added as a voter.
    #[doc(hidden)]
    pub fn role_after(&self, from: Option<NodeId>) -> Role {
        from.and_then(|from| self.role_of(from)).unwrap_or(Role::Voter)
    }

    /// Whether the shard holds `key`.
    #[must_use]
    pub fn contains(&self, key: &[u8]) -> bool {
        let holds =
            |at: &[u8]| self.start[..] <= *at && self.end.as_ref().is_none_or(|end| *at < end[..]);
        if self.protocol.is_hashed() { holds(&hash_place(key)) } else { holds(key) }
    }
}

/// The members that vote and hold data.
pub fn voters(shard: &Descriptor) -> impl Iterator<Item = NodeId> {
    shard.members.iter().filter(|m| m.role == Role::Voter).map(|m| m.node)
}

/// The number of voters and witnesses.
#[must_use]
pub fn votes(shard: &Descriptor) -> usize {
    shard.members.iter().filter(|m| m.role.votes()).count()
}
