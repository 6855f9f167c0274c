//! The state of snapshots that are being sent and received.

use std::time::Duration;

use atoll_api::KeyRange;
use atoll_base::{LogIndex, NodeId, Term, Time};
use atoll_replica::{ChunkEnd, PeerMessage};
use atoll_state_machine::{SnapshotReader, SnapshotWriter};
use bytes::Bytes;

use super::staged::StagedSnapshot;
use crate::chunk_window::{EarlyChunks, SendWindow, WindowChunk};
use crate::log_hold;

/// One snapshot being sent.
pub(crate) struct SnapshotSender {
    pub(crate) index: LogIndex,
    pub(crate) term: Term,
    pub(crate) reader: SnapshotReader,
    /// The shard's range when the snapshot was taken.
    pub(crate) range: KeyRange,
    /// The offer, kept for retransmission until this replica's leadership ends.
    pub(crate) offer: Option<PeerMessage>,
    /// An estimate of its size.
    pub(crate) total_bytes: Option<u64>,
    /// Positions are the numbers of chunks.
    pub(crate) window: SendWindow<u64>,
    /// The last pull, or the first offer.
    pub(crate) used_at: Time,
    pub(crate) announced_at: Time,
    /// The log outgrew its budget during the snapshot before this one.
    pub(crate) is_repeated: bool,
    /// It has met a damaged value, which entries after `index` may have read. So it must not be
    /// installed. It goes on until its last chunk, to find all such values in one pass.
    pub(crate) has_damage: bool,
}

impl SnapshotSender {
    /// Whether the follower has accepted the offer.
    pub(crate) fn has_begun(&self) -> bool {
        self.window.sent_bytes > 0
    }

    pub(crate) fn may_be_installed(&self) -> bool {
        self.window.has_sent_all() && !self.has_damage
    }

    /// How long the follower may send no pull. After the last chunk it installs the snapshot.
    pub(crate) fn silence_max(&self) -> Duration {
        log_hold::silence_max(if self.window.has_sent_all() { self.window.sent_bytes } else { 0 })
    }

    /// The chunks to send for a pull; `None` if its chunk is neither in flight nor the next one.
    pub(crate) fn on_pull(
        &mut self,
        number: u64,
        now: Time,
    ) -> Result<Option<Vec<WindowChunk<u64>>>, String> {
        if !self.window.on_pull(&number, now) {
            return Ok(None);
        }
        self.used_at = now;
        let read = |at| {
            let chunk = self.reader.next().ok_or("it has no last chunk")?;
            let chunk = chunk.map_err(|e| e.to_string())?;
            Ok(WindowChunk { at, data: chunk.encode(), next: (!chunk.is_last()).then_some(at + 1) })
        };
        self.window.fill(now, read).map(Some)
    }
}

/// A received chunk, not yet verified.
pub(crate) struct Piece {
    pub(crate) chunk: u64,
    pub(crate) data: Bytes,
    pub(crate) crc32c: u32,
    pub(crate) end: ChunkEnd,
}

/// The stage of an incoming snapshot.
pub(crate) enum Stage {
    /// Chunks are staged, and the old state is intact.
    Staging,
    /// The old state is deleted, and then the chunks are written.
    Installing(Box<SnapshotWriter>),
    /// The new state is in the engine; it becomes durable with its next persist.
    Complete,
}

/// An incoming snapshot.
pub(crate) struct SnapshotReceiver {
    /// Its metadata and the number of chunks staged so far.
    pub(crate) staged_snapshot: StagedSnapshot,
    /// It makes this replica a witness.
    pub(crate) is_for_witness: bool,
    /// Its keys, if this replica does not hold all of them: it has missed a merge.
    pub(crate) wider: Option<KeyRange>,
    pub(crate) stage: Stage,
    pub(crate) early: EarlyChunks<u64, Piece>,
    /// The node that sends the chunks, until all have arrived.
    pub(crate) sender: Option<NodeId>,
    /// The term of the leader that has offered it.
    pub(crate) offered_in: Term,
    /// The chunks that have arrived in order. Those that were not staged are installed.
    pub(crate) received: u64,
    pub(crate) pull_at: Time,
    pub(crate) retries: u32,
    /// Until then the shard is known to do without the old state.
    pub(crate) is_spare_until: Time,
    /// The installation pauses until then, because the engine has a backlog.
    pub(crate) install_at: Time,
}

impl SnapshotReceiver {
    pub(crate) fn retry_at(&self) -> Time {
        let install_at = self.has_staged_work().then_some(self.install_at);
        Time::earliest([install_at, self.sender.map(|_| self.pull_at)]).unwrap_or(Time::MAX)
    }

    /// Whether the installation can go on without another chunk.
    pub(crate) fn has_staged_work(&self) -> bool {
        let Stage::Installing(writer) = &self.stage else { return false };
        self.sender.is_none() || writer.next_chunk() < self.received
    }

    /// Whether the engine has all of it.
    pub(crate) fn is_complete(&self) -> bool {
        matches!(self.stage, Stage::Complete)
    }
}
