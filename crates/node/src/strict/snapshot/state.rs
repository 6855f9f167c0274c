//! The state of snapshots that are being sent and received.

use std::time::Duration;

use atoll_base::{LogIndex, NodeId, Term, Time};
use atoll_replica::{ChunkEnd, PeerMessage};
use atoll_state_machine::{KeyRange, SnapshotReader, SnapshotWriter};
use bytes::Bytes;

use super::staged::StagedSnapshot;
use crate::chunk_window::{EarlyChunks, PULL_INTERVAL, SendWindow, WindowChunk};
use crate::log_hold;

/// One snapshot being sent.
pub(crate) struct SnapshotSender {
    pub(crate) index: LogIndex,
    pub(crate) term: Term,
    pub(crate) reader: SnapshotReader,
    /// The shard's range when the snapshot was taken.
    pub(crate) range: KeyRange,
    /// The offer, kept for retransmission. Its term stays valid: senders are dropped on step-down.
    pub(crate) offer: PeerMessage,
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
    /// Pulling chunks from this node.
    Fetching(NodeId),
    /// All chunks are staged.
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
    pub(crate) asked_at: Time,
    pub(crate) retries: u32,
    /// The installation pauses until then, because the engine has a backlog.
    pub(crate) install_at: Time,
}

impl SnapshotReceiver {
    pub(crate) fn retry_at(&self) -> Time {
        match self.stage {
            Stage::Fetching(_) => self.asked_at.after(PULL_INTERVAL),
            Stage::Installing(_) => self.install_at,
            Stage::Complete => Time::MAX,
        }
    }

    /// Whether the engine has all of it.
    pub(crate) fn is_complete(&self) -> bool {
        matches!(self.stage, Stage::Complete)
    }
}
