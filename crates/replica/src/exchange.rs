//! Messages between the replicas of a leaderless shard.

use atoll_base::{Epoch, Incarnation, NodeId, VersionVector};
use bytes::Bytes;

/// One message. It may be lost, duplicated or reordered.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ExchangeMessage {
    /// The sender's incarnation.
    pub incarnation: Incarnation,
    /// The updates that are durable and applied at the sender.
    pub has: VersionVector,
    /// The sender's sync state in its epoch.
    pub sync: SyncState,
    /// The last epoch in which a majority of the voters was synced, and those voters.
    pub stable: (Epoch, Vec<NodeId>),
    /// The request or response.
    pub body: ExchangeBody,
}

/// Whether a replica has the quorum writes of earlier epochs. The values are wire format.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum SyncState {
    /// Not known yet.
    #[default]
    Syncing = 0,
    /// It has them.
    Synced = 1,
    /// It may have lost updates that it acknowledged.
    Rebuilding = 2,
}

/// The kinds of messages.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ExchangeBody {
    /// Encoded updates in causal order. An empty list is an acknowledgement.
    Updates(Vec<Bytes>),
    /// Requests the receiver's vector for this round and all earlier ones.
    Probe(u64),
    /// The response to the probe of this round.
    ProbeReply(u64),
    /// Requests the updates that this vector lacks.
    Fetch(VersionVector),
    /// The response to a fetch.
    FetchReply {
        /// Encoded updates in the order of the sender's log.
        updates: Vec<Bytes>,
        /// The sender has more.
        more: bool,
    },
    /// The response to a fetch that needs updates of this vector, which have left the log.
    Truncated(VersionVector),
    /// Requests a chunk of a snapshot.
    SnapshotPull {
        /// The receiver's name for the transfer.
        transfer: u64,
        /// The name of the last row received; empty at the start.
        after: Bytes,
    },
    /// The response to a pull.
    SnapshotChunk(Box<SnapshotChunk>),
}

/// Rows of a snapshot.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SnapshotChunk {
    /// As in the pull.
    pub transfer: u64,
    /// As in the pull.
    pub after: Bytes,
    /// The updates that the snapshot contains.
    pub vector: VersionVector,
    /// The largest stamp among them.
    pub stamp: u64,
    /// The rows; only `atoll-state-machine` reads them.
    pub data: Bytes,
    /// Their CRC32C.
    pub crc32c: u32,
}

impl ExchangeMessage {
    /// The approximate size on the wire, in bytes.
    #[must_use]
    pub fn cost(&self) -> usize {
        match &self.body {
            ExchangeBody::Updates(updates) | ExchangeBody::FetchReply { updates, .. } => {
                updates.iter().map(|update| update.len() + 8).sum()
            }
            ExchangeBody::SnapshotPull { after, .. } => after.len(),
            ExchangeBody::SnapshotChunk(chunk) => chunk.after.len() + chunk.data.len(),
            _ => 0,
        }
    }
}
