//! The queues of the log thread and the maintenance thread.

use atoll_base::{KeyspaceId, LaneId};
use atoll_node::LogWrite;

use super::mailbox::Mailbox;

/// The log thread's queue.
#[derive(Debug)]
pub(crate) struct LogQueue {
    pub(super) mailbox: Mailbox<LogJob>,
}

/// A lane's write.
#[derive(Debug)]
pub(super) struct LogJob {
    pub(super) lane: LaneId,
    pub(super) write: LogWrite,
}

impl LogQueue {
    pub(crate) fn new() -> Self {
        // Each lane bounds its own writes in flight.
        Self { mailbox: Mailbox::new(usize::MAX) }
    }

    /// Queues a lane's write.
    pub(crate) fn write(&self, lane: LaneId, write: LogWrite) {
        self.mailbox.push(LogJob { lane, write });
    }

    /// Makes the thread exit after draining the queue.
    pub(crate) fn close(&self) {
        self.mailbox.close();
    }
}

/// The maintenance thread's queue.
#[derive(Debug)]
pub(crate) struct MaintenanceQueue {
    pub(super) mailbox: Mailbox<MaintenanceJob>,
}

#[derive(Debug)]
pub(super) enum MaintenanceJob {
    Persist { lane: LaneId, request: u64 },
    Drop(KeyspaceId),
}

impl MaintenanceQueue {
    pub(crate) fn new() -> Self {
        // One request per lane and one drop per keyspace at a time.
        Self { mailbox: Mailbox::new(usize::MAX) }
    }

    /// Sends `Persisted` to the lane once the engine's contents are durable.
    pub(crate) fn persist(&self, lane: LaneId, request: u64) {
        self.mailbox.push(MaintenanceJob::Persist { lane, request });
    }

    /// Deletes a keyspace's data. No lane may still hold a replica of it.
    pub(crate) fn drop_keyspace(&self, keyspace: KeyspaceId) {
        self.mailbox.push(MaintenanceJob::Drop(keyspace));
    }

    /// Makes the thread exit after draining the queue.
    pub(crate) fn close(&self) {
        self.mailbox.close();
    }
}
