//! The inputs of a Raft core.
//!
//! Each variant documents its fields.
#![allow(missing_docs, reason = "the text of a variant says what its fields are")]

use atoll_base::{LogIndex, NodeId, Term};
use bytes::Bytes;

use crate::membership::Membership;
use crate::message::Message;
use crate::quorum::LogLoss;

/// The caller's id for a read, returned with its outcome.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct ReadContext(pub u64);

/// One input of [`RaftCore::step`](crate::RaftCore::step). A step never fails: an input that can't
/// be handled is rejected in the output, or ignored as its variant documents.
#[derive(Clone, PartialEq, Debug)]
pub enum Input {
    /// Fires the timers that have expired (thesis 3.4, 6.2).
    Tick,
    /// A message from a peer. Duplicates and reordering are safe (thesis 3.2, 3.8). A message for
    /// another node is ignored.
    Message(Message),
    /// Appends one entry per payload, all or none (thesis 3.5). The result is in
    /// `Output::proposal`. Rejected beyond `Config::uncommitted_bytes_max`.
    Propose(Vec<Bytes>),
    /// Requests a read index, on a leader or follower (thesis 6.4). This or a later step returns
    /// the context in `Output::reads` or `Output::reads_failed`; don't reuse it before that.
    Read(ReadContext),
    /// Like `Read`, for a batch that shares one confirmation.
    Reads(Vec<ReadContext>),
    /// Transfers leadership to this voter (thesis 3.10). Ignored unless this core is the leader and
    /// the target a voter. Proposals are rejected until the transfer completes or is aborted after
    /// `Config::election_timeout_min`. See `Output::role_changed` and `RaftCore::is_transferring`.
    Transfer(NodeId),
    /// Changes to this configuration, through a joint one if needed (thesis 4.3). The result is in
    /// `Output::proposal`. The change is complete when `membership()` is committed and not joint.
    ChangeMembership(Membership),
    /// The [`Write`](crate::Write) with this id, `term` and `index` is durable, *and so are all
    /// earlier writes* (known failures R5, R9). Completions may be late, or merged into the last
    /// one. A completion that matches no pending write is ignored.
    Written { write: u64, term: Term, index: LogIndex },
    /// The driver has applied the log up to this index, at most `Output::commit` (RAFT-5).
    Applied(LogIndex),
    /// The driver has discarded the entries below `first`, the last of which had `prev_term`
    /// (thesis 5). They must be applied.
    Compacted { first: LogIndex, prev_term: Term },
    /// The driver has durably installed a snapshot that ends at this entry (thesis 5). It must
    /// check [`RaftCore::accepts_snapshot`](crate::RaftCore::accepts_snapshot) before replacing its
    /// state, and [`RaftCore::snapshot_replaces_log`](crate::RaftCore::snapshot_replaces_log)
    /// afterwards. If the latter is true, it must reset its log to `index` before this input.
    SnapshotInstalled { index: LogIndex, term: Term, membership: Membership },
    /// The snapshot at `index` reached this follower, or failed (thesis 5.1). Ignored except on the
    /// leader.
    SnapshotSent { to: NodeId, index: LogIndex, ok: bool },
    /// A peer's node went down or came up. Quiesced groups rely on this, so even a brief outage
    /// must be reported, as down and then up.
    PeerLiveness { node: NodeId, alive: bool },
    /// Starts an election now, unless a leader is known. For new groups, such as a split's child.
    Campaign,
    /// Wakes a quiesced group, so that its leader resumes heartbeats or is replaced. The group then
    /// stays awake for a few heartbeats.
    Wake,
    /// The driver starts to install a snapshot that
    /// [`RaftCore::accepts_snapshot`](crate::RaftCore::accepts_snapshot) accepted. Until
    /// `SnapshotInstalled` or `StateLost` the replica still appends and votes, but does not
    /// campaign, lead or serve reads.
    InstallBegun,
    /// An interrupted installation destroyed the state machine; the log and hard state are intact.
    /// The replica requests another snapshot. Meanwhile it votes normally, and leads only to pass
    /// on its log.
    StateLost,
    /// Entries that this replica may have acknowledged are lost or corrupt. Its log and state are
    /// unusable until rebuilt (known failures T14, T20). With [`LogLoss::Votes`] so is the hard
    /// state.
    Damaged(LogLoss),
    /// The in-sync record of a primary-backup group. Outdated records are ignored.
    InSync(crate::InSyncRecord),
}
