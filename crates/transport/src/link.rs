//! Links between nodes.
//!
//! Every node opens, to each peer, one connection for consensus and, once it has a snapshot to
//! send, a second one, so that gigabytes of chunks never delay a heartbeat. That one closes when it
//! is unused. A third one, for publish-subscribe, has an [`Outbox`](crate::outbox::Outbox) instead
//! of a queue. A link may lose messages (a full queue, a broken connection), since every protocol
//! above it resends; it never reorders within one connection and never blocks the sender.
//!
//! ```text
//!  lane, log thread --send--> Queue (bounded) --written by the sender or by the owner task---.
//!                                                                                           |
//!                    PeerSink <-- the peer's Receiver <------------------------------- TCP -'
//!                                     owner task: connect, hello, back off, retry
//! ```
//!
//! The connecting node sends the preface `ATOLL LINK 1`, CR, LF, then frames. Each frame is a
//! `PeerFrame` with a four-byte big-endian length prefix; the first holds the hello. The receiver
//! sends back single bytes as keepalives, or the reason for a refusal before it closes. The byte 0
//! asks for fast keepalives, 1 for slow ones (`partners`). Links do not use gRPC: a single message
//! would cost several times the instructions, and only one task could send (ADR 0010).
//!
//! Invariants:
//! - **LINK-1** Queues are bounded in messages and bytes. A full queue drops and counts new
//!   messages; while disconnected it keeps only the newest few.
//! - **LINK-2** A writer sends all queued messages in one frame, up to the frame size.
//! - **LINK-3** No message is delivered before the peer's hello is checked: same cluster and
//!   founding, addressed to this node, from a known node, in a format that this build supports.
//! - **LINK-4** A peer is alive while both directions are up: this node is connected to it and
//!   receives frames from it. An idle sender sends empty frames, so a node that stalls with open
//!   connections (stopped, hung, powered off) is reported down within `silence_max` if it is a
//!   partner, and `keepalive_interval` later otherwise.
//! - **LINK-5** A node accepts no link once a hello has named a later generation of its data folder
//!   than it has.
//! - **LINK-6** While the bytes of one frame for consensus keep arriving, that is reported several
//!   times in each `silence_max`. The sender reports a long message to a live peer when it
//!   queues it, and again while the peer takes it slowly.

mod founding;
mod foundings;
mod generations;
mod liveness;
mod outbound;
mod partners;
mod queue;
mod receiver;
mod stats;
mod subjects;

use std::time::Duration;

use atoll_base::NodeId;
use atoll_replica::{PeerMessage, Vitals};

pub use crate::node_token::{
    MEMBER_METADATA, NODE_CLAIM, PEER_ADDRESS_METADATA, request_node_token,
};
pub use founding::{IsNew, ask_founding};
pub use foundings::Foundings;
pub use generations::{FolderGeneration, Generations};
pub use outbound::{Links, Peer};
pub use receiver::{CallerCheck, Receiver, sender_of_link};
pub use stats::{LinkStats, LinkTotals};
pub use subjects::{PeerSubjects, SubjectSink};

use crate::limits::WireLimits;

/// The ids with which a node identifies itself to peers.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Identity {
    /// The cluster; peers of another one are refused.
    pub cluster: u64,
    /// This node.
    pub node: NodeId,
}

/// Limits and timeouts of a node's links.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct LinkSettings {
    /// A partner that sends nothing for this long is reported down. An idle link to it sends four
    /// to eight keepalives in that time.
    pub silence_max: Duration,
    /// Size limits and timeouts of connections.
    pub wire: WireLimits,
}

impl Default for LinkSettings {
    fn default() -> Self {
        Self {
            silence_max: Duration::from_millis(400),
            wire: WireLimits { message_bytes_max: 64 << 20, ..WireLimits::default() },
        }
    }
}

impl LinkSettings {
    /// Time without received bytes after which either side closes the link. The sender writes at
    /// least once per `keepalive_interval`; the receiver responds to the first bytes after each.
    fn idle_timeout(&self) -> Duration {
        self.wire.keepalive_interval * 2 + self.wire.keepalive_timeout
    }

    /// Time without progress after which the sender replaces its connection for consensus. TCP
    /// doubles its pause after each lost retransmission, and a new connection starts afresh. The
    /// receiver has long reported the sender as down by then.
    #[cfg(target_os = "linux")]
    fn stall_max(&self) -> Duration {
        (self.silence_max * 4).max(Duration::from_secs(2))
    }
}

/// Receives peer messages and liveness changes. Called from network tasks: must not block.
pub trait PeerSink: Send + Sync + 'static {
    /// Delivers the messages of one frame, in send order.
    fn deliver(&self, from: NodeId, messages: Vec<PeerMessage>);
    /// Reports that a peer became reachable or unreachable.
    fn liveness(&self, node: NodeId, alive: bool);
    /// Reports that a long frame of a peer is still arriving, so that its heartbeats wait (LINK-6).
    fn on_long_frame_from(&self, _peer: NodeId) {}
    /// Reports that a long frame for a peer delays its responses (LINK-6).
    fn on_long_frame_to(&self, _peer: NodeId) {}
    /// What this node tells its peers about itself at this moment.
    fn own_vitals(&self) -> Option<Vitals> {
        None
    }
    /// Delivers a peer's vitals. The first ones precede the report that it is reachable.
    fn on_vitals(&self, _from: NodeId, _vitals: Vitals) {}
}

#[cfg(test)]
mod tests;
