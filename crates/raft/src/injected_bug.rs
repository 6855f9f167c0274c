//! Known bugs of Raft implementations that can be injected at run time, to prove that the random
//! walk catches them. Built with the feature `injected-bugs` only.

/// A bug that can be injected.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
#[non_exhaustive]
pub enum InjectedBug {
    /// A second candidate gets the same term's vote.
    VoteTwice,
    /// A vote is sent before it is durable.
    VoteBeforeDurable,
    /// A vote for a log that is behind.
    VoteForStaleLog,
    /// A replica campaigns without a pre-vote (disruptive, but safe).
    NoPreVote,
    /// A leader without contact to a quorum does not step down.
    NoCheckQuorum,
    /// A leader counts entries that its disk doesn't hold yet (known failure R3).
    CountUnwritten,
    /// A joint configuration commits with its new half alone (known failure R4).
    HalfQuorum,
    /// Entries of earlier terms commit by counting (paper, figure 8).
    CommitEarlierTerm,
    /// A heartbeat carries a commit index beyond the follower's match index.
    HeartbeatCommitsUnmatched,
    /// A follower appends without checking the previous entry.
    NoPrevCheck,
    /// A short or delayed append truncates the entries after it.
    TruncateOnShortAppend,
    /// A follower acknowledges before its write is durable (RAFT-8).
    AckUnwritten,
    /// Reads are served before the first commit of the term (known failure R2).
    ReadBeforeCommit,
    /// Reads are served without a heartbeat round.
    ReadWithoutRound,
    /// Rounds share a number, so that late responses confirm them (known failure R1).
    ReuseRound,
    /// Members change before the leader has committed in its term (known failure R10).
    ChangeBeforeCommit,
    /// Voters change without a joint configuration.
    NoJoint,
    /// A replica that lost entries votes as if it had them (known failure T14).
    VoteIgnoresLogLoss,
    /// Recovery ends before the replica has all entries that it acknowledged (known failure T20).
    RecoveredTooEarly,
    /// Acknowledgements from an earlier log generation still count.
    OldGenerationCounts,
    /// A configuration stays in effect after its entry is truncated (known failure R8).
    KeepCutMembers,
}

impl InjectedBug {
    /// All variants.
    pub const ALL: [Self; 21] = [
        Self::VoteTwice,
        Self::VoteBeforeDurable,
        Self::VoteForStaleLog,
        Self::NoPreVote,
        Self::NoCheckQuorum,
        Self::CountUnwritten,
        Self::HalfQuorum,
        Self::CommitEarlierTerm,
        Self::HeartbeatCommitsUnmatched,
        Self::NoPrevCheck,
        Self::TruncateOnShortAppend,
        Self::AckUnwritten,
        Self::ReadBeforeCommit,
        Self::ReadWithoutRound,
        Self::ReuseRound,
        Self::ChangeBeforeCommit,
        Self::NoJoint,
        Self::VoteIgnoresLogLoss,
        Self::RecoveredTooEarly,
        Self::OldGenerationCounts,
        Self::KeepCutMembers,
    ];
}
