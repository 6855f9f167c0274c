//! The inputs of a lane.

use std::collections::BTreeMap;

use atoll_base::{ClusterFormat, Failure, KeyspaceId, LogIndex, LogWriteId, NodeId, ShardId};
use atoll_cluster::{CallerId, Descriptor, ShardRequest};
use atoll_raft::InSyncRecord;
use atoll_replica::PeerMessage;
use atoll_storage::WrittenEntry;

use crate::health::Health;
use crate::offload::TaskResult;

/// One input of a lane's turn.
#[derive(Debug)]
pub enum Input {
    /// Messages from a peer node, in the order it sent them.
    Peer {
        /// The sender.
        from: NodeId,
        /// For replicas of this lane.
        messages: Vec<PeerMessage>,
    },
    /// Requests from one caller, in order.
    Requests(Vec<ShardRequest>),
    /// A command that a byte quota refuses with this failure, unless it repeats one that was applied.
    RefusedUnlessRepeated(Box<(ShardRequest, Failure)>),
    /// A caller disconnected. Its watches and long polls are dropped.
    CallerGone(CallerId),
    /// A log write is durable. Writes complete in order.
    Written {
        /// The write.
        ticket: LogWriteId,
        /// The disk locations of its entries.
        entries: Vec<WrittenEntry>,
    },
    /// New data is refused with this failure while the disk is (nearly) full; `None`: there is
    /// space again. A log write that finds no space is tried again by the log thread until it
    /// succeeds.
    DiskFull(Option<Failure>),
    /// Whether the disk has too little space for more replicas.
    DiskLow(bool),
    /// The shards whose keyspace is over its byte quota, each with the refusal of a write.
    OverQuota(BTreeMap<ShardId, Failure>),
    /// Descriptors from the catalog. The lane creates, updates or deletes replicas to match.
    Catalog(Vec<Descriptor>),
    /// In-sync records of primary-backup shards that changed in the catalog.
    InSync(Vec<(ShardId, InSyncRecord)>),
    /// The cluster format. The oldest one applies until this input arrives.
    Format(ClusterFormat),
    /// What admission needs to know of the catalog, beyond descriptors.
    CatalogSummary {
        /// The format in the catalog. Writes must be retried until `Format` brings it too.
        format: ClusterFormat,
        /// The keyspace that holds the records of jobs.
        jobs: Option<KeyspaceId>,
    },
    /// All engine writes that this lane made before its request (`Output::persist`) are durable.
    Persisted {
        /// The number of the lane's request.
        request: u64,
    },
    /// A task of `Output::tasks` has ended.
    TaskDone(TaskResult),
    /// Old log segments can't be recycled, or their number has fallen.
    LogPinned {
        /// The shards that have to compact first, and through which indexes.
        shards: Vec<(ShardId, LogIndex)>,
        /// The number of these segments.
        segments: usize,
    },
    /// How many further segments of the log may be kept for replicas that lag or are down. None are
    /// until this input arrives.
    LogBudget(usize),
    /// A peer became reachable or unreachable.
    PeerLiveness {
        /// The peer.
        node: NodeId,
        /// Whether it is reachable.
        alive: bool,
    },
    /// A long frame of this peer is still arriving, so its later messages wait. The driver repeats
    /// this several times per election timeout.
    LongFrameFrom(NodeId),
    /// A long frame for this peer delays its responses. That is no sign of life from the peer.
    LongFrameTo(NodeId),
    /// The faults of nodes, or the trust in this node's time, have changed. Until this input
    /// arrives, all nodes count as healthy.
    Health(Health),
    /// Corruption was detected in a replica's data.
    Damaged {
        /// The replica's shard.
        shard: ShardId,
        /// What was found and where.
        reason: String,
    },
}
