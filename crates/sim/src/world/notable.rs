//! Which messages a readable trace keeps.

use atoll_raft::Body;
use atoll_replica::{PeerBody, PeerMessage};

/// Whether a message is rare enough to be traced.
pub(super) fn is_notable(message: &PeerMessage) -> bool {
    match &message.body {
        PeerBody::Raft(message) => matches!(
            message.body,
            Body::Snapshot { .. }
                | Body::SnapshotReply { .. }
                | Body::EntriesLost { .. }
                | Body::RecoverTo { .. }
                | Body::Vote { .. }
        ),
        PeerBody::Leaderless(_) | PeerBody::LogNeeded { .. } | PeerBody::HasSpareCopy => false,
        PeerBody::DiskFull
        | PeerBody::ValueRequest { .. }
        | PeerBody::ValueReply(_)
        | PeerBody::SnapshotPull { .. }
        | PeerBody::SnapshotChunk { .. } => true,
    }
}
