//! What a node reports about one of its replicas.

use std::fmt;

use atoll_base::{Epoch, LogIndex, Member, NodeId, Revision, ShardId, Term};

/// One replica as its node sees it.
#[derive(Clone, Debug, Default)]
pub struct ReplicaStatus {
    /// The node.
    pub node: NodeId,
    /// The shard.
    pub shard: ShardId,
    /// The shard's epoch there.
    pub epoch: Epoch,
    /// The current term.
    pub term: Term,
    /// The leader, if known.
    pub leader: Option<NodeId>,
    /// `leader`, `follower`, `candidate`, `learner`, `witness`, `joining`, `rebuilding`,
    /// `installing`, `removed`, `quarantined` or `leaderless`.
    pub state: &'static str,
    /// First entry kept in the log.
    pub first_index: LogIndex,
    /// Last entry in the log.
    pub last_index: LogIndex,
    /// Last entry known to be committed.
    pub commit_index: LogIndex,
    /// Last entry applied.
    pub applied_index: LogIndex,
    /// Last applied entry whose effects survive a power loss.
    pub persisted_index: LogIndex,
    /// The epoch that ordered its last split or step of a merge; zero until that is on disk.
    pub shape_epoch: Epoch,
    /// The shard's revision.
    pub revision: Revision,
    /// The oldest revision that all clients can read. The shard may keep more for an undo.
    pub compacted: Revision,
    /// The current membership.
    pub members: Vec<Member>,
    /// On the leader: what a pending membership change waits for; empty if there is none.
    pub waits_for: String,
    /// On the leader: the replication progress of each follower.
    pub progress: Vec<FollowerStatus>,
}

/// A follower as its leader sees it.
#[derive(Clone, Debug)]
pub struct FollowerStatus {
    /// The follower.
    pub node: NodeId,
    /// Its log equals the leader's up to here, durably.
    pub matched: LogIndex,
    /// `probe`, `replicate` or `snapshot`.
    pub state: &'static str,
}

/// What a replica is doing. The released [`ReplicaStatus`] holds its name as a string.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum ReportedState {
    /// It leads its group, or is the primary.
    Leader,
    /// It is a voter with data that neither leads nor stands for election.
    Follower,
    /// It asks for votes or pre-votes.
    Candidate,
    /// It has the data, but no vote.
    Learner,
    /// It is a voter of a leaderless shard, and serves requests.
    Leaderless,
    /// It votes, and stores no data.
    Witness,
    /// It is new, and waits for its first state.
    Joining,
    /// It has lost its state or a part of its log, and waits for a copy.
    Rebuilding,
    /// It receives a snapshot. A leaderless replica also has this state while it waits for one.
    Installing,
    /// It is no longer a member of its group.
    Removed,
    /// It was stopped after a failed check.
    Quarantined,
    /// A node of another release has reported a state that this build does not know.
    Other,
}

impl ReplicaStatus {
    /// Returns the state that the field `state` names.
    #[doc(hidden)]
    #[must_use]
    pub fn state(&self) -> ReportedState {
        ReportedState::from_name(self.state)
    }
}

impl ReportedState {
    /// Returns the name in messages and in output.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Leader => "leader",
            Self::Follower => "follower",
            Self::Candidate => "candidate",
            Self::Learner => "learner",
            Self::Leaderless => "leaderless",
            Self::Witness => "witness",
            Self::Joining => "joining",
            Self::Rebuilding => "rebuilding",
            Self::Installing => "installing",
            Self::Removed => "removed",
            Self::Quarantined => "quarantined",
            Self::Other => "other",
        }
    }

    /// Reverses [`Self::name`].
    #[must_use]
    pub fn from_name(name: &str) -> Self {
        match name {
            "leader" => Self::Leader,
            "follower" => Self::Follower,
            "candidate" => Self::Candidate,
            "learner" => Self::Learner,
            "leaderless" => Self::Leaderless,
            "witness" => Self::Witness,
            "joining" => Self::Joining,
            "rebuilding" => Self::Rebuilding,
            "installing" => Self::Installing,
            "removed" => Self::Removed,
            "quarantined" => Self::Quarantined,
            _ => Self::Other,
        }
    }

    /// Whether the replica is getting its state from another one.
    #[must_use]
    pub fn is_copying(self) -> bool {
        matches!(self, Self::Joining | Self::Rebuilding | Self::Installing)
    }

    /// Whether the replica is neither being copied nor quarantined.
    #[must_use]
    pub fn is_intact(self) -> bool {
        !self.is_copying() && self != Self::Quarantined
    }
}

impl fmt::Display for ReportedState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}
