//! Passes the messages of peers to the replicas that they are for.

use atoll_base::NodeId;
use atoll_replica::{PeerBody, PeerMessage};

use crate::lane::Lane;
use crate::strict::snapshot::state::Piece;

impl Lane {
    pub(super) fn on_peer(&mut self, from: NodeId, messages: Vec<PeerMessage>) {
        for message in messages {
            let PeerMessage { shard, epoch, body } = message;
            let body = match body {
                PeerBody::Leaderless(message) => {
                    self.leaderless.on_message((from, epoch), shard, message, &mut self.turn);
                    continue;
                }
                PeerBody::DiskFull => {
                    self.full_disks.on_announcement(from, self.turn.now);
                    continue;
                }
                PeerBody::ValueRequest { tree, key } => {
                    self.on_value_request(from, shard, tree, &key);
                    continue;
                }
                PeerBody::ValueReply(value) => {
                    self.on_value_reply(shard, &value);
                    continue;
                }
                body => body,
            };
            self.guarded(shard, |replica, turn| {
                replica.peer_epoch = replica.peer_epoch.max(epoch);
                if epoch > replica.descriptor.epoch {
                    // The newer descriptor will arrive from the catalog. Terms and log matching
                    // keep consensus safe meanwhile.
                    tracing::debug!(shard = shard.0, epoch = epoch.0, "peer is at a newer epoch");
                }
                match body {
                    PeerBody::Raft(message) if message.from == from => {
                        replica.on_raft(message, turn);
                    }
                    PeerBody::Raft(message) => {
                        tracing::warn!(from = from.0, claimed = message.from.0, "forged sender");
                    }
                    PeerBody::Leaderless(_)
                    | PeerBody::DiskFull
                    | PeerBody::ValueRequest { .. }
                    | PeerBody::ValueReply(_) => {}
                    PeerBody::LogNeeded { node, first } => replica.on_log_needed(node, first, turn),
                    PeerBody::HasSpareCopy => replica.on_spare_copy(turn),
                    PeerBody::SnapshotPull { index, term, chunk } => {
                        replica.on_snapshot_pull(from, index, term, chunk, turn);
                    }
                    PeerBody::SnapshotChunk { index, term, chunk, data, crc32c, end } => {
                        let piece = Piece { chunk, data, crc32c, end };
                        replica.on_snapshot_chunk(from, (index, term), piece, turn);
                    }
                }
            });
        }
    }
}
