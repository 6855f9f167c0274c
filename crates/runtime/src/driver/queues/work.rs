//! The jobs of the log thread and the maintenance thread.

use atoll_base::{KeyspaceId, LaneId};
use atoll_node::LogWrite;

/// A lane's write.
#[derive(Debug)]
pub(crate) struct LogJob {
    pub(crate) lane: LaneId,
    pub(crate) write: LogWrite,
}

#[derive(Debug)]
pub(crate) enum MaintenanceJob {
    /// Sends `Persisted` to the lane once the engine's contents are durable.
    Persist { lane: LaneId, request: u64 },
    /// Deletes a keyspace's data. No lane may still hold a replica of it.
    Drop(KeyspaceId),
}
