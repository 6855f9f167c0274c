//! The outputs of a lane's turn. Lists are processed in field order, except that responses may be
//! sent first; a list waits for an earlier one only where its field documents it.

use std::collections::BTreeMap;
use std::time::Duration;

use atoll_api::{Event, Unsettled};
use atoll_base::{KeyspaceId, LogIndex, LogWriteId, NodeId, ShardId};
use atoll_cluster::{Descriptor, ShardResponse};
use atoll_raft::InSyncRecord;
use atoll_replica::PeerMessage;
use atoll_storage::LogBatch;

use crate::offload::Task;

/// The output of one turn. The driver drains it and reuses it for the next turn.
#[derive(Default, Debug)]
pub struct Output {
    /// Messages to send immediately, in order per peer.
    pub messages: BTreeMap<NodeId, Vec<PeerMessage>>,
    /// One write for the log thread. Report it with `Input::Written` when it is durable, in order.
    pub write: Option<LogWrite>,
    /// Responses to clients. Everything that they depend on is already durable and applied.
    pub answers: Vec<ShardResponse>,
    /// For metrics: the time from proposal to apply of each locally proposed entry.
    pub replicated: Vec<Duration>,
    /// Changes of the catalog's keyspace applied on this node, in order (only from shard 1's lane).
    pub catalog: Vec<Event>,
    /// Descriptors of shards that were split off or released keys. Pass them to all lanes as
    /// [`Input::Catalog`](crate::Input::Catalog), each followed by the catalog's version if that is
    /// newer.
    pub described: Vec<Descriptor>,
    /// Dropped keyspaces that have no replica left in this lane. Once every lane has reported one,
    /// `Engine::drop_keyspace` may delete its data.
    pub dropped: Vec<KeyspaceId>,
    /// Leader changes, as routing hints.
    pub leaders: Vec<(ShardId, Option<NodeId>)>,
    /// Cross-shard transactions that seem abandoned by their coordinators. The node must settle
    /// them in the name of the given owner; they are reported repeatedly until then.
    pub unsettled: Vec<(Unsettled, Option<std::sync::Arc<str>>)>,
    /// Shards whose fencing marks the node should sweep. They are reported repeatedly until then.
    pub marks_to_sweep: Vec<ShardId>,
    /// In-sync records to write to the catalog by compare-and-set. They may be dropped: replicas
    /// repeat them.
    pub in_sync: Vec<(ShardId, InSyncRecord)>,
    /// Long work for another thread. Run each task, and respond with `Input::TaskDone`.
    pub tasks: Vec<Task>,
    /// A request to persist the engine. Respond with `Input::Persisted` and this number.
    pub persist: Option<u64>,
    /// A damaged file, because of which the node is to restart with a new engine.
    pub replace_engine: Option<String>,
    /// The log may discard these shards' entries below the index.
    pub release: Vec<(ShardId, LogIndex)>,
}

/// One write to the node's log.
#[derive(Default, Debug)]
pub struct LogWrite {
    /// Its number in this lane.
    pub ticket: LogWriteId,
    /// All shards' records of the turn.
    pub batch: LogBatch,
    /// Votes and acknowledgements that depend on this write. Send them when it is durable, before
    /// passing `Input::Written` to the lane.
    pub after: BTreeMap<NodeId, Vec<PeerMessage>>,
}
