//! Decides how a replica starts from what its node's disk holds: whether it serves and votes.
//!
//! A wrong answer is costly in both directions. If a replica votes although it has forgotten a vote
//! or an acknowledged entry, its group can lose committed writes. If it abstains without need, a
//! group whose majority is healthy can stay without a leader. Elections compare only logs, so the
//! log decides about the vote, and a replica can vote while it waits for a snapshot of its state.
//!
//! `Lane::create` reads the facts in two steps. [`Stored`] is what it finds before it changes
//! anything, and decides which further records it reads. [`Facts`] adds what it knows once the
//! Raft group has started. `start_case/table.txt` lists the result for every combination.

use atoll_api::CHILD_START;
use atoll_base::LogIndex;
use atoll_raft::{Input, LogLoss};

use super::bootstrap::LogStart;

/// What the engine holds of a replica.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum EngineState {
    /// A state machine that has applied no entry. The replica is new, or its state is gone.
    Empty,
    /// A state machine that has applied entries, or the record of a witness.
    Present,
    /// A part of a snapshot, whose installation a restart has interrupted.
    PartialSnapshot,
    /// A state machine that can't be opened for another reason.
    Unreadable,
}

/// What the log's hard state says about the replica's past.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum HardStateRecord {
    /// The log has none. The replica never voted or acknowledged, or its log was deleted or lost.
    Missing,
    /// It records no loss.
    Clean,
    /// It records a loss of entries or votes, from which the replica has not recovered yet.
    Loss,
}

/// What the log and the engine hold of a replica, before its start changes either.
#[derive(Clone, Copy, Debug)]
pub(super) struct Stored {
    pub(super) engine: EngineState,
    /// The engine can be read, but the log no longer has the entry that it would apply next.
    pub(super) is_engine_behind_log: bool,
    /// Records of this shard are, or may be, missing from the log.
    pub(super) is_log_damaged: bool,
    /// This node is an initial member of the shard, and its log has all that it ever logged for the
    /// shard (`Lane::has_complete_log`). The log may be empty.
    pub(super) has_complete_log: bool,
    pub(super) hard_state: HardStateRecord,
    /// This node was removed from the shard earlier, and has at least begun to delete that replica.
    pub(super) has_tombstone: bool,
}

/// All that decides how a replica starts.
#[derive(Clone, Copy, Debug)]
pub(super) struct Facts {
    pub(super) stored: Stored,
    /// The index before the first entry of the log, after any reset of the log to the engine's end.
    pub(super) before_log: LogIndex,
    /// The log ends before the engine's last entry, or has another entry there, and no snapshot
    /// explains that. So the log has lost records that were durable (known failure T3).
    pub(super) is_engine_ahead_of_log: bool,
    /// The engine can be read, and the log is undamaged and continues it.
    pub(super) is_state_usable: bool,
    /// The log's lost records may include the latest term and vote.
    pub(super) is_vote_damaged: bool,
    /// The replica knows the shard's initial configuration, or one that it has applied.
    pub(super) has_base_configuration: bool,
    /// The Raft group has found members, in a configuration before its log or in an entry.
    pub(super) knows_members: bool,
}

/// How a replica starts. In every case but `Intact` it serves nothing until it has a snapshot.
///
/// No case clears a loss that the hard state records: the Raft core reads that by itself.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum StartCase {
    /// It has its state and its log, and continues where it stopped. So does an initial member of a
    /// new shard, whose state and log are both empty.
    Intact,
    /// Power failed while a removed replica was deleted: its state is gone, and its log is not. It
    /// votes with that log. It must not replay the log, because the current descriptor has another
    /// range if the shard was split or merged, and the replay would then give another state.
    StateDeleted,
    /// It is an initial member without state, usually because it missed the first descriptor or the
    /// split (SHARD-6). It has forgotten nothing, so it votes. Otherwise two healthy nodes of three
    /// might be unable to elect the shard's first leader.
    MissedStart,
    /// An interrupted installation of a snapshot has destroyed its state, and left its log and hard
    /// state intact. It votes. Otherwise a leader that crashes while its followers install
    /// snapshots would leave a group that can never elect another.
    SnapshotInterrupted,
    /// Its engine was lost or replaced, and its log is intact. It votes. Otherwise two damaged
    /// engines would keep the intact third replica from being elected.
    StateLost,
    /// It joins a group that began without it, and nothing shows that it never voted there. It does
    /// not vote, so that new members and members that lost their disks can't outvote those that
    /// have the data.
    Uninitialized,
    /// It may have forgotten a vote, and could give a second one in the same term. It does not vote
    /// until it is rebuilt (known failures T3, T14).
    VotesLost,
    /// It knows its term and vote, but may lack entries that it has acknowledged. Its vote keeps a
    /// term from having two leaders, but does not prove that the candidate's log is complete. This
    /// is also the case of a replica whose state is unusable, if no case above vouches for its log.
    EntriesLost,
}

impl Stored {
    /// Whether the replica is an initial member that has no state and has lost nothing of its log.
    pub(super) fn missed_start(&self) -> bool {
        self.has_complete_log && self.has_no_state()
    }

    /// Whether the installation of a snapshot was interrupted, and the log is undamaged. The
    /// installation then begins again, if the snapshot is still staged.
    pub(super) fn can_resume_snapshot(&self) -> bool {
        self.engine == EngineState::PartialSnapshot && !self.is_log_damaged
    }

    /// How a log that begins after `before_log` relates to the state in the engine.
    pub(super) fn log_start(&self, before_log: LogIndex) -> LogStart {
        match before_log {
            CHILD_START if self.missed_start() => LogStart::Split,
            _ if self.is_engine_behind_log => LogStart::AfterEngine,
            LogIndex(1..) if self.engine == EngineState::PartialSnapshot => LogStart::Installing,
            _ => LogStart::Covered,
        }
    }

    fn has_no_state(&self) -> bool {
        matches!(self.engine, EngineState::Empty | EngineState::PartialSnapshot)
    }

    /// Whether the state is missing or too old, while the hard state shows that the log is intact.
    fn lost_only_state(&self) -> bool {
        let lacks_state = self.has_no_state() || self.is_engine_behind_log;
        // The log of a removed replica is deleted, so this one may not have all earlier votes.
        let is_log_intact = !self.is_log_damaged && !self.has_tombstone;
        lacks_state && is_log_intact && self.hard_state == HardStateRecord::Clean
    }

    /// Whether the replica was removed, and its log has not been deleted yet.
    fn has_log_from_before_removal(&self) -> bool {
        // Known members don't show that. If the engine is lost during the deletion, the copy of
        // its records still supplies them. A replica that voted with its empty log could then
        // elect a member that lacks committed entries.
        self.has_tombstone && self.hard_state != HardStateRecord::Missing
    }
}

impl Facts {
    /// Returns the first case that applies. Those in which a replica without state votes come
    /// before those in which it does not, because each of them shows that the log is intact.
    pub(super) fn case(&self) -> StartCase {
        if self.is_state_deleted() {
            StartCase::StateDeleted
        } else if self.is_state_usable && !self.is_new() {
            StartCase::Intact
        } else if self.stored.missed_start() {
            StartCase::MissedStart
        } else if self.stored.can_resume_snapshot() && !self.is_uninitialized() {
            // A new member stays without a vote if its first snapshot is interrupted.
            StartCase::SnapshotInterrupted
        } else if self.stored.lost_only_state() {
            StartCase::StateLost
        } else if self.is_uninitialized() {
            StartCase::Uninitialized
        } else if self.is_vote_damaged || self.is_engine_ahead_of_log {
            StartCase::VotesLost
        } else {
            StartCase::EntriesLost
        }
    }

    /// Whether the replica lacks what its log builds on: the members, or the shard's first range.
    /// It may still vote, if its [`StartCase`] says so.
    pub(super) fn is_uninitialized(&self) -> bool {
        let starts_anew = self.lacks_initial_range() && !self.stored.has_log_from_before_removal();
        starts_anew || !self.knows_members
    }

    /// Why the replica waits for a snapshot, if the comparison of its engine with its log does not
    /// show that, or gives a misleading reason.
    pub(super) fn rebuild_reason(&self) -> Option<&'static str> {
        if self.is_state_deleted() {
            Some("its data was deleted after its removal")
        } else if self.is_new() {
            Some("it is new and waits for a snapshot from the leader")
        } else {
            None
        }
    }

    /// Whether the replica is reported as new. One whose state ends before its log is not, because
    /// that report would hide the gap from operators.
    pub(super) fn is_new(&self) -> bool {
        let has_old_state =
            self.stored.is_engine_behind_log && self.stored.engine != EngineState::Empty;
        self.is_uninitialized() && !has_old_state
    }

    /// Whether the replica would have to replay its log from the first entry, without having seen
    /// the first descriptor. Only that descriptor has the range with which the log begins.
    fn lacks_initial_range(&self) -> bool {
        self.stored.engine == EngineState::Empty
            && self.before_log == LogIndex::ZERO
            && !self.has_base_configuration
    }

    fn is_state_deleted(&self) -> bool {
        let is_log_usable = self.knows_members && self.is_state_usable;
        self.stored.has_log_from_before_removal() && self.lacks_initial_range() && is_log_usable
    }
}

impl StartCase {
    /// The input that tells the Raft core what the replica has lost.
    pub(super) fn first_input(self) -> Input {
        match self {
            Self::Intact => Input::Tick,
            Self::StateDeleted
            | Self::MissedStart
            | Self::SnapshotInterrupted
            | Self::StateLost => Input::StateLost,
            Self::Uninitialized | Self::VotesLost => Input::Damaged(LogLoss::Votes),
            Self::EntriesLost => Input::Damaged(LogLoss::Entries),
        }
    }
}

#[cfg(test)]
mod tests;
