//! Messages between Raft cores.
//!
//! Each variant documents its fields.
#![allow(missing_docs, reason = "the text of a variant says what its fields are")]

use atoll_base::{Entry, LogIndex, NodeId, Term};

use crate::quorum::VoteDecision;

/// A message from one core to another of the same group.
#[derive(Clone, PartialEq, Debug)]
pub struct Message {
    /// The sender.
    pub from: NodeId,
    /// The recipient.
    pub to: NodeId,
    /// The sender's term; for pre-votes the term it would campaign in.
    pub term: Term,
    /// The content.
    pub body: Body,
}

/// The kinds of messages. Requests and replies come in pairs.
#[derive(Clone, PartialEq, Debug)]
pub enum Body {
    /// Asks whether the recipient would grant a vote, without changing its term (thesis 9.6).
    PreVote { last_index: LogIndex, last_term: Term },
    /// The response to `PreVote`.
    PreVoteReply { ballot: VoteDecision },
    /// Requests a vote (thesis 3.4). `transfer` overrides leader stickiness (thesis 3.10).
    Vote { last_index: LogIndex, last_term: Term, transfer: bool },
    /// The response to `Vote`.
    VoteReply { ballot: VoteDecision },
    /// Entries after `(prev_index, prev_term)`, and the leader's commit index (thesis 3.5).
    Append { prev_index: LogIndex, prev_term: Term, commit: LogIndex, entries: Vec<Entry> },
    /// The sender's log is durable and matches the leader's up to `matched`, in this
    /// [`HardState::log_generation`](crate::HardState::log_generation).
    AppendReply { matched: LogIndex, log_generation: u64 },
    /// The log did not match at `prev_index`. `conflict_*` is the last entry that can (thesis 3.5).
    AppendReject { prev_index: LogIndex, conflict_index: LogIndex, conflict_term: Term },
    /// Asserts leadership. `commit` is capped at the follower's match index. `round` grows within a
    /// term and confirms reads (thesis 6.4, known failure R1). Round 0 only announces a new commit
    /// index and gets no response.
    Heartbeat { commit: LogIndex, round: u64 },
    /// The response to the heartbeat of `round`.
    HeartbeatReply { round: u64 },
    /// A follower requests a read index (thesis 6.4).
    ReadIndex { context: u64 },
    /// The read index, or `None` if the request failed.
    ReadIndexReply { context: u64, index: Option<LogIndex> },
    /// Makes the target of a leadership transfer campaign immediately (thesis 3.10).
    TimeoutNow,
    /// Offers the snapshot that ends at this entry. The driver transfers its data.
    Snapshot { index: LogIndex, term: Term, membership: super::Membership },
    /// Reports whether the snapshot at `index` was installed. With index 0, a replica that lost its
    /// state but not its log requests a snapshot.
    SnapshotReply { index: LogIndex, installed: bool, log_generation: u64 },
    /// The sender lost entries before `log_generation` and requests a recovery target. With
    /// `log_is_lost` it also needs a snapshot. With `vote_is_lost` it may have lost its term and
    /// vote too.
    EntriesLost { log_generation: u64, log_is_lost: bool, vote_is_lost: bool },
    /// The recovery target: the leader's log up to `to` covers every acknowledgement of earlier
    /// generations that can count. Index 0 instead responds to an outdated generation with the one
    /// that the leader knows.
    RecoverTo { log_generation: u64, to: LogIndex },
    /// The leader stops its heartbeats; `commit` is its last index. A follower with exactly that
    /// log stops its election timer; any other responds with `Wake`. Only with `Config::quiesce`.
    Quiesce { commit: LogIndex },
    /// Wakes a quiesced replica. A leader also stops deferring commit notices to the sender.
    Wake,
}
