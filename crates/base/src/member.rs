//! The members of a shard's group and their roles.

use std::collections::BTreeSet;

use crate::id::{NodeId, Revision, Term};

/// The maximum number of voters in each half of a configuration (thesis 4.3).
pub const VOTERS_MAX: usize = 31;

/// A member's role.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Role {
    /// Votes and holds data.
    Voter,
    /// Receives the log, doesn't vote (thesis 4.2.1).
    Learner,
    /// Votes and holds the log's metadata, no data.
    Witness,
}

impl Role {
    /// True for roles whose votes and acknowledgements count.
    #[must_use]
    pub fn votes(self) -> bool {
        !matches!(self, Self::Learner)
    }
}

/// One member of a group.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Member {
    /// The member's node.
    pub node: NodeId,
    /// Its role.
    pub role: Role,
}

/// The primary of a shard and the replicas that have all its committed entries.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct InSyncRecord {
    /// The catalog revision that wrote it. In a request: that of the record to replace.
    pub revision: Revision,
    /// The primary's term.
    pub term: Term,
    /// `None` until a replica of a new or recovered shard takes over.
    pub primary: Option<NodeId>,
    /// The in-sync set, including the primary.
    pub nodes: BTreeSet<NodeId>,
    /// Failures never shrink the set below this size.
    pub min_in_sync: u32,
    /// The id of the request that wrote it; differs between runs of a process.
    pub request: u64,
}
