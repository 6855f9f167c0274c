//! Messages between replicas, for all protocols.

use atoll_base::{Epoch, LogIndex, NodeId, ShardId, Term};
use bytes::Bytes;

use crate::exchange::{ExchangeBody, ExchangeMessage};

/// A message between two replicas of a shard. The transport may lose, duplicate or reorder it.
#[derive(Clone, PartialEq, Debug)]
pub struct PeerMessage {
    /// The shard.
    pub shard: ShardId,
    /// The sender's epoch.
    pub epoch: Epoch,
    /// The content.
    pub body: PeerBody,
}

impl PeerMessage {
    /// The size of its data, if it is a chunk of a snapshot of any protocol.
    #[must_use]
    pub fn chunk_bytes(&self) -> Option<usize> {
        match &self.body {
            PeerBody::SnapshotChunk { data, .. } => Some(data.len()),
            PeerBody::Leaderless(ExchangeMessage {
                body: ExchangeBody::SnapshotChunk(it), ..
            }) => Some(it.data.len()),
            _ => None,
        }
    }

    /// Whether both are the same chunk of a snapshot.
    #[must_use]
    pub fn is_same_chunk(&self, other: &Self) -> bool {
        self.shard == other.shard
            && self.chunk_bytes().is_some()
            && match (&self.body, &other.body) {
                (PeerBody::Leaderless(a), PeerBody::Leaderless(b)) => a.body == b.body,
                (a, b) => a == b,
            }
    }
}

/// The kinds of peer messages.
#[derive(Clone, PartialEq, Debug)]
pub enum PeerBody {
    /// Consensus.
    Raft(atoll_raft::Message),
    /// Between the replicas of a leaderless shard.
    Leaderless(ExchangeMessage),
    /// The sender's disk is full. Repeated while that lasts.
    DiskFull,
    /// Asks for a value that the sender can't read.
    ValueRequest {
        /// Which of the keyspace's trees has it, as an index into `Tree::of_keyspace`.
        tree: u32,
        /// Its key in the engine.
        key: Bytes,
    },
    /// What the sender has under a requested key. The receiver recognizes it by its checksum.
    ValueReply(Bytes),
    /// Which entries a member lacks, so that the next leader has them too.
    LogNeeded {
        /// The member.
        node: NodeId,
        /// The first entry to keep for it; `None` when it has caught up.
        first: Option<LogIndex>,
    },
    /// Tells the receiver of a snapshot that a follower with data is up to date.
    HasSpareCopy,
    /// Requests a chunk of the snapshot that ends at `(index, term)`.
    SnapshotPull {
        /// The snapshot's last entry.
        index: LogIndex,
        /// That entry's term.
        term: Term,
        /// The chunk wanted, from 0.
        chunk: u64,
    },
    /// A snapshot chunk, sent on the bulk stream.
    SnapshotChunk {
        /// The snapshot's last entry.
        index: LogIndex,
        /// That entry's term.
        term: Term,
        /// Which chunk, from 0.
        chunk: u64,
        /// The chunk's bytes.
        data: Bytes,
        /// Their CRC32C.
        crc32c: u32,
        /// What follows it.
        end: ChunkEnd,
    },
}

/// What comes after a snapshot chunk.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ChunkEnd {
    /// More chunks.
    More,
    /// Nothing: the snapshot is complete.
    Last,
    /// The sender no longer has this snapshot: start over.
    Gone,
}
