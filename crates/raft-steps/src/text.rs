//! Raft's messages in words, for the Raft tour and the timeline.

use atoll_raft::Body;

/// What a message is for. The timeline has a colour and a switch for each kind.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Kind {
    /// Votes, and the end of a transfer.
    Election,
    /// Entries and their acknowledgements.
    Log,
    /// Heartbeats and their responses.
    Heartbeat,
    /// Snapshots and their responses.
    Snapshot,
    /// Requests of clients and their responses.
    Client,
    /// All other messages.
    Other,
}

impl Kind {
    /// The kind of a message.
    #[must_use]
    pub fn of(body: &Body) -> Self {
        match body {
            Body::PreVote { .. }
            | Body::PreVoteReply { .. }
            | Body::Vote { .. }
            | Body::VoteReply { .. }
            | Body::TimeoutNow => Self::Election,
            Body::Append { .. } | Body::AppendReply { .. } | Body::AppendReject { .. } => Self::Log,
            Body::Heartbeat { .. } | Body::HeartbeatReply { .. } => Self::Heartbeat,
            Body::Snapshot { .. } | Body::SnapshotReply { .. } => Self::Snapshot,
            _ => Self::Other,
        }
    }
}

/// The message's name and content. `3/t2` is the entry with index 3 and term 2.
#[must_use]
pub fn describe(body: &Body) -> String {
    match body {
        Body::PreVote { last_index, last_term } => {
            format!("PreVote: my log ends with {last_index}/t{last_term}")
        }
        Body::Vote { last_index, last_term, .. } => {
            format!("Vote: my log ends with {last_index}/t{last_term}")
        }
        Body::PreVoteReply { ballot } => format!("PreVoteReply: {ballot:?}"),
        Body::VoteReply { ballot } => format!("VoteReply: {ballot:?}"),
        Body::Append { prev_index, prev_term, commit, entries } => {
            let entries = match &entries[..] {
                [] => "no entries".to_owned(),
                [only] => format!("{}/t{}", only.index, only.term),
                [first, .., last] => {
                    format!("{}/t{} to {}/t{}", first.index, first.term, last.index, last.term)
                }
            };
            format!("Append: {entries} after {prev_index}/t{prev_term}, commit {commit}")
        }
        Body::AppendReply { matched, .. } => format!("AppendReply: my log matches up to {matched}"),
        Body::AppendReject { prev_index, conflict_index, conflict_term } => {
            format!("AppendReject: no match at {prev_index}, try {conflict_index}/t{conflict_term}")
        }
        Body::Heartbeat { commit, round } => format!("Heartbeat: commit {commit}, round {round}"),
        Body::HeartbeatReply { round } => format!("HeartbeatReply: round {round}"),
        Body::Snapshot { index, term, .. } => format!("Snapshot: the state up to {index}/t{term}"),
        Body::SnapshotReply { index, installed: true, .. } => {
            format!("SnapshotReply: installed up to {index}")
        }
        other => format!("{other:?}"),
    }
}
