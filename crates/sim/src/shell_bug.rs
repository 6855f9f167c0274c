//! Bugs injected in the simulated driver around correct lanes, to prove the checkers without test
//! code in the product.

/// A bug to inject.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum ShellBug {
    /// Log writes are reported as durable too early (known failure T13).
    AckBeforeSync,
    /// The engine is reported as persisted too early, so logs are cut too far.
    PersistLie,
    /// Votes and terms are left out of the log.
    VotesForgotten,
    /// Messages that promise durability leave before the write is durable.
    PromiseEarly,
    /// Commands lose their ids, so a retry is a new command (known failure T11).
    IdsStripped,
    /// Linearizable reads are served as stale ones.
    StaleReads,
    /// A watch batch loses one revision's events.
    WatchSkips,
    /// A watch batch comes twice.
    WatchRepeats,
    /// Pages of a scan each read the newest state.
    TornScans,
    /// A payload changes on its way to a follower.
    PayloadFlips,
    /// The commit index in heartbeats and appends runs ahead.
    CommitAhead,
    /// Pre-votes stop arriving for good once faults end.
    NoElections,
    /// A command that took effect is reported as refused (known failure T34).
    RefusalLies,
    /// A follower leaves an entry out of its log but acknowledges it.
    EntryDropped,
    /// A node never drains one lane's inputs again.
    LaneStuck,
    /// An import's checkpoint covers records that are still in flight.
    NoteAhead,
    /// List appends overwrite concurrent ones.
    BlindAppends,
    /// A pull consumer's cursor passes a message that is not taken.
    TakeSkips,
    /// Pull consumers redeliver without a wait.
    WaitsDropped,
    /// A message that is published again goes to another partition.
    RetryChangesPartition,
}

impl ShellBug {
    /// Every bug.
    pub const ALL: [Self; 20] = [
        Self::AckBeforeSync,
        Self::PersistLie,
        Self::VotesForgotten,
        Self::PromiseEarly,
        Self::IdsStripped,
        Self::StaleReads,
        Self::WatchSkips,
        Self::WatchRepeats,
        Self::TornScans,
        Self::PayloadFlips,
        Self::CommitAhead,
        Self::NoElections,
        Self::RefusalLies,
        Self::EntryDropped,
        Self::LaneStuck,
        Self::NoteAhead,
        Self::BlindAppends,
        Self::TakeSkips,
        Self::WaitsDropped,
        Self::RetryChangesPartition,
    ];

    /// The bug's name on the command line.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::AckBeforeSync => "ack-before-sync",
            Self::PersistLie => "persist-lie",
            Self::VotesForgotten => "votes-forgotten",
            Self::PromiseEarly => "promise-early",
            Self::IdsStripped => "ids-stripped",
            Self::StaleReads => "stale-reads",
            Self::WatchSkips => "watch-skips",
            Self::WatchRepeats => "watch-repeats",
            Self::TornScans => "torn-scans",
            Self::PayloadFlips => "payload-flips",
            Self::CommitAhead => "commit-ahead",
            Self::NoElections => "no-elections",
            Self::RefusalLies => "refusal-lies",
            Self::EntryDropped => "entry-dropped",
            Self::LaneStuck => "lane-stuck",
            Self::NoteAhead => "note-ahead",
            Self::BlindAppends => "blind-appends",
            Self::TakeSkips => "take-skips",
            Self::WaitsDropped => "waits-dropped",
            Self::RetryChangesPartition => "retry-changes-partition",
        }
    }

    /// The bug with this name, if there is one.
    #[must_use]
    pub fn from_name(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|shell_bug| shell_bug.name() == name)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_unique_and_read_back() {
        for shell_bug in ShellBug::ALL {
            assert_eq!(ShellBug::from_name(shell_bug.name()), Some(shell_bug));
        }
    }
}
