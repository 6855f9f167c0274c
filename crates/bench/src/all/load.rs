//! What a client is told to do. The drivers in Python and TypeScript get it as JSON.

use serde::Serialize;

/// The keys of all tables but `many-keys`.
pub(super) const FEW_KEYS: u64 = 10_000;

/// Callers that each repeat one operation.
#[derive(Clone, Copy, Serialize)]
pub(super) struct Load {
    pub(super) operation: Operation,
    pub(super) callers: u64,
    /// Each call picks at random one of so many keys, which exist.
    pub(super) keys: u64,
    pub(super) value_bytes: usize,
}

#[derive(Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Operation {
    Put,
    Get,
    /// Reads the 100 keys of a prefix.
    Scan,
    /// Opens a watch on a new key, puts that key, receives the event and closes the watch.
    Watch,
    /// Grants a lease and revokes it.
    Lease,
    /// Acquires a free lock and releases it.
    Lock,
    /// Reads a key and writes it, in a transaction.
    Update,
    /// The same with a key in each shard of the keyspace `split`.
    UpdateTwoShards,
    /// Sends a request to a subscriber in the same client, and receives the reply.
    Request,
    /// Publishes to the stream `events`.
    Publish,
    /// Publishes a job with an outcome, and waits for the result from a runner in the same client.
    Outcome,
    /// The same with a join of ten jobs.
    Join,
    /// Adds a job to a queue that has no worker.
    AddJob,
    /// Finishes a job that was added before. The callers are the handlers of one worker.
    FinishJob,
    /// The same with a handler that reads and writes one of the keys.
    UpdateAccount,
}
