//! The outputs of a Raft core, grouped by when they may be acted on.
//!
//! The driver handles an output in this order:
//! 1. Make `write.entries` visible to the [`LogReader`](crate::LogReader) before the next step.
//!    They replace any entries at or above their first index.
//! 2. Send `messages`, without waiting for the write.
//! 3. Persist `write`. When it is durable, send its `after` messages and step
//!    [`Input::Written`](crate::Input::Written).
//! 4. Apply the entries up to `commit`, in order and once each.
//! 5. Serve each of `reads` once its index is applied.

use atoll_base::{Entry, LogIndex, NodeId, Term};

use crate::input::ReadContext;
use crate::membership::Membership;
use crate::message::Message;
use crate::quorum::LogLoss;

/// The persistent state other than entries (paper, figure 2).
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct HardState {
    /// The latest term seen.
    pub term: Term,
    /// The vote in that term.
    pub vote: Option<NodeId>,
    /// A lower bound of the commit index, which speeds up a restart.
    pub commit: LogIndex,
    /// Incremented whenever this replica loses entries that it may have acknowledged.
    /// Acknowledgements carry it, so that the leader can discard those from before a loss.
    pub log_generation: u64,
    /// What was lost, until recovery is complete.
    pub log_loss: LogLoss,
}

/// One write to the log. It may hold only `after` messages, which then wait for earlier writes.
#[derive(Clone, PartialEq, Default, Debug)]
pub struct Write {
    /// Its sequence number in this core, for `Input::Written`.
    pub id: u64,
    /// The log's last term after this write, for `Input::Written`.
    pub term: Term,
    /// The log's last index after this write, for `Input::Written`.
    pub index: LogIndex,
    /// The hard state to record, if it changed.
    pub hard_state: Option<HardState>,
    /// Entries to append. They replace any entries at or above their first index.
    pub entries: Vec<Entry>,
    /// Votes and acknowledgements to send once this write is durable.
    pub after: Vec<Message>,
}

/// The immediate result of a proposal.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ProposalOutcome {
    /// Appended at `first..first + count` in `term`, but not yet committed.
    Appended {
        /// The leader's term.
        term: Term,
        /// The first entry's index.
        first: LogIndex,
    },
    /// Not the leader.
    NotLeader {
        /// The leader, if known.
        leader: Option<NodeId>,
    },
    /// Rejected without effect: too many bytes are uncommitted, or a leadership transfer is in
    /// progress. A membership change is also rejected before the term's first commit (known failure
    /// R10), during another change, or if it fails
    /// [`Membership::check_target`](crate::Membership::check_target).
    Refused,
}

/// The actions that a step requires. Handle them, then `clear` the output to reuse it.
#[derive(Default, Debug)]
pub struct Output {
    /// Messages to send immediately.
    pub messages: Vec<Message>,
    /// The step's log write. It must be taken before the next step.
    pub write: Option<Write>,
    /// The index to apply up to, if it advanced. It is committed *and* locally durable, so a crash
    /// never leaves the applied index beyond the log.
    pub commit: Option<LogIndex>,
    /// The outcome of this step's `Propose` or `ChangeMembership`.
    pub proposal: Option<ProposalOutcome>,
    /// Reads that may be served once `LogIndex` is applied.
    pub reads: Vec<(ReadContext, LogIndex)>,
    /// Reads that could not be confirmed, with the leader to retry at, if known.
    pub reads_failed: Vec<(ReadContext, Option<NodeId>)>,
    /// Followers that need a snapshot: take one at or below the applied index, send its chunks and
    /// the message of [`RaftCore::snapshot_message`](crate::RaftCore::snapshot_message), then
    /// report `SnapshotSent`.
    pub snapshots_wanted: Vec<NodeId>,
    /// An incoming snapshot to fetch and install: `(from, index, term, membership)`.
    pub snapshot_offered: Option<(NodeId, LogIndex, Term, Membership)>,
    /// The leader, term or role changed.
    pub role_changed: bool,
    /// The current configuration, if it changed.
    pub membership: Option<Membership>,
    /// A record to write if the stored one still has this revision. May be lost or delayed.
    pub in_sync: Option<crate::InSyncRecord>,
}

impl Output {
    /// Empties all lists and keeps their memory.
    pub fn clear(&mut self) {
        self.messages.clear();
        self.write = None;
        self.commit = None;
        self.proposal = None;
        self.reads.clear();
        self.reads_failed.clear();
        self.snapshots_wanted.clear();
        self.snapshot_offered = None;
        self.role_changed = false;
        self.membership = None;
        self.in_sync = None;
    }

    /// Whether there is nothing to do.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.messages.is_empty()
            && self.write.is_none()
            && self.commit.is_none()
            && self.proposal.is_none()
            && self.reads.is_empty()
            && self.reads_failed.is_empty()
            && self.snapshots_wanted.is_empty()
            && self.snapshot_offered.is_none()
            && !self.role_changed
            && self.membership.is_none()
            && self.in_sync.is_none()
    }
}
