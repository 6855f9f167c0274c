//! Collects the log records and messages of a lane's replicas during one turn.

use std::collections::BTreeMap;

use atoll_base::{LogIndex, NodeId, ShardId, Term};
use atoll_storage::LogBatch;

use crate::peer::PeerMessage;

/// One core's write inside the turn's log write.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct CoreWrite {
    /// The core's shard.
    pub shard: ShardId,
    /// The core's number of the write.
    pub write: u64,
    /// The term of the core's last entry after this write.
    pub term: Term,
    /// The index of that entry.
    pub index: LogIndex,
}

/// Collects messages and log records of a turn.
#[derive(Default, Debug)]
pub struct Sink {
    /// Messages to send immediately.
    pub messages: BTreeMap<NodeId, Vec<PeerMessage>>,
    /// Messages to send once `batch` is durable.
    pub after: BTreeMap<NodeId, Vec<PeerMessage>>,
    /// The turn's log records.
    pub batch: LogBatch,
    /// The cores' writes that `batch` completes, in order.
    pub writes: Vec<CoreWrite>,
}

// Most turns have one message per peer, so lists start with a capacity of one.
impl Sink {
    /// Queues a message to send immediately.
    pub fn send(&mut self, to: NodeId, message: PeerMessage) {
        self.messages.entry(to).or_insert_with(|| Vec::with_capacity(1)).push(message);
    }

    /// Queues a message that waits for the turn's log write.
    pub fn send_after_write(&mut self, to: NodeId, message: PeerMessage) {
        self.after.entry(to).or_insert_with(|| Vec::with_capacity(1)).push(message);
    }

    /// True when nothing waits for the log.
    #[must_use]
    pub fn has_no_write(&self) -> bool {
        self.batch.records.is_empty() && self.after.is_empty() && self.writes.is_empty()
    }
}
