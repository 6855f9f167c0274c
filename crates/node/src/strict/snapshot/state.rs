//! The state of snapshots that are being sent and received.

use std::time::Duration;

use atoll_base::{LogIndex, NodeId, Term, Time};
use atoll_replica::{ChunkEnd, PeerMessage};
use atoll_state_machine::{KeyRange, SnapshotReader, SnapshotWriter};
use bytes::Bytes;

use super::staged::StagedSnapshot;

/// One snapshot being sent.
pub(crate) struct SnapshotSender {
    pub(crate) index: LogIndex,
    pub(crate) term: Term,
    pub(crate) reader: SnapshotReader,
    /// The shard's range when the snapshot was taken.
    pub(crate) range: KeyRange,
    /// The offer, kept for retransmission. Its term stays valid: senders are dropped on step-down.
    pub(crate) offer: PeerMessage,
    /// The latest chunk, kept for retransmission.
    pub(crate) last: Option<(u64, Bytes, ChunkEnd)>,
    pub(crate) used_at: Time,
    pub(crate) announced_at: Time,
    pub(crate) sent_bytes: u64,
}

impl SnapshotSender {
    /// Returns chunk `number` if it is the latest or the next one.
    pub(crate) fn chunk(&mut self, number: u64) -> Result<Option<(Bytes, ChunkEnd)>, String> {
        if let Some((made, data, end)) = &self.last
            && *made == number
        {
            atoll_base::cov_mark!("a snapshot chunk was sent again");
            return Ok(Some((data.clone(), *end)));
        }
        let next = self.last.as_ref().map_or(0, |(made, ..)| made + 1);
        if next != number {
            return Ok(None);
        }
        let Some(chunk) = self.reader.next() else { return Ok(None) };
        let chunk = chunk.map_err(|e| e.to_string())?;
        let end = if chunk.is_last() { ChunkEnd::Last } else { ChunkEnd::More };
        let data = chunk.encode();
        self.sent_bytes += data.len() as u64;
        self.last = Some((number, data.clone(), end));
        Ok(Some((data, end)))
    }
}

/// The timeout of a pull.
const RETRY_AFTER: Duration = Duration::from_millis(500);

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
    pub(crate) asked_at: Time,
    pub(crate) retries: u32,
}

impl SnapshotReceiver {
    pub(crate) fn retry_at(&self) -> Time {
        match self.stage {
            Stage::Fetching(_) => self.asked_at.after(RETRY_AFTER),
            Stage::Installing(_) => Time::ZERO,
            Stage::Complete => Time::MAX,
        }
    }

    /// Whether the engine has all of it.
    pub(crate) fn is_complete(&self) -> bool {
        matches!(self.stage, Stage::Complete)
    }
}
