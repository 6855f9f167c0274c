//! Counts of what nodes send and write.

use atoll_base::Entry;
use atoll_raft::{Body, Message};
use atoll_replica::{PeerBody, PeerMessage};

/// The estimated bytes of a message without its entries or data.
const MESSAGE_BYTES: usize = 24;

/// Sums over all nodes.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Traffic {
    /// Messages between replicas.
    pub messages: u64,
    /// The frames that carry them.
    pub frames: u64,
    /// Their bytes: entries, snapshot chunks, and an estimate for the rest.
    pub bytes: u64,
    /// Frames without messages.
    pub keepalives: u64,
    /// Syncs of logs.
    pub syncs: u64,
}

impl Traffic {
    pub(crate) fn count_frame(&mut self, messages: &[PeerMessage]) {
        self.frames += 1;
        self.messages += messages.len() as u64;
        self.bytes += bytes_of(messages);
    }

    pub(crate) fn since(self, earlier: Self) -> Self {
        Self {
            messages: self.messages - earlier.messages,
            frames: self.frames - earlier.frames,
            bytes: self.bytes - earlier.bytes,
            keepalives: self.keepalives - earlier.keepalives,
            syncs: self.syncs - earlier.syncs,
        }
    }
}

/// The estimated size of a frame.
pub(crate) fn bytes_of(messages: &[PeerMessage]) -> u64 {
    let payload = |message: &PeerMessage| match &message.body {
        PeerBody::Raft(Message { body: Body::Append { entries, .. }, .. }) => {
            entries.iter().map(Entry::cost).sum()
        }
        PeerBody::SnapshotChunk { data, .. } => data.len(),
        PeerBody::Leaderless(message) => message.cost(),
        _ => 0,
    };
    messages.iter().map(|it| (MESSAGE_BYTES + payload(it)) as u64).sum()
}
