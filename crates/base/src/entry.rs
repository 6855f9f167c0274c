//! The entry of a replicated log. Defined here so that consensus and storage need not depend on
//! each other.

use bytes::Bytes;

use crate::id::{LogIndex, Term};

/// What an entry's payload is. The numbers are persisted: never reuse one.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
#[repr(u8)]
pub enum EntryKind {
    /// A new leader's first entry (Raft thesis 6.4); no payload.
    Empty = 0,
    /// A batch of state machine commands.
    Commands = 1,
    /// A configuration of the group (Raft thesis 4).
    Membership = 2,
    /// An update of a leaderless shard.
    Update = 3,
}

impl EntryKind {
    /// The kind with this number, if there is one.
    #[must_use]
    pub fn from_u8(n: u8) -> Option<Self> {
        match n {
            0 => Some(Self::Empty),
            1 => Some(Self::Commands),
            2 => Some(Self::Membership),
            3 => Some(Self::Update),
            _ => None,
        }
    }
}

/// One position of a shard's log. Cloning shares the payload.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Entry {
    /// The term of the leader that created it.
    pub term: Term,
    /// Its position, from 1.
    pub index: LogIndex,
    /// What the payload is.
    pub kind: EntryKind,
    /// Bytes that only the layer named by `kind` reads.
    pub payload: Bytes,
}

impl Entry {
    /// The entry's size for flow control and batching: its payload plus a fixed overhead.
    #[must_use]
    pub fn cost(&self) -> usize {
        self.payload.len() + 32
    }
}
