//! One node of the group: a core, its disk and its state machine.

use std::collections::BTreeMap;

use atoll_base::{Entry, LogIndex, Term};
use atoll_raft::{HardState, LogReader, RaftCore, ReadError};

/// The state machine: keys and their values.
pub type State = BTreeMap<String, String>;

/// Only `disk` survives a stop.
#[derive(Default)]
pub(super) struct Replica {
    /// `None` while the node is stopped.
    pub(super) core: Option<RaftCore>,
    pub(super) disk: Disk,
    pub(super) applied: LogIndex,
    pub(super) state: State,
}

/// Every write is durable at once.
#[derive(Default)]
pub(super) struct Disk {
    pub(super) hard_state: HardState,
    pub(super) snapshot: Snapshot,
    /// The entries after the snapshot.
    pub(super) entries: Vec<Entry>,
}

/// The state after the entry with this index and term.
#[derive(Clone, Default)]
pub(super) struct Snapshot {
    pub(super) index: LogIndex,
    pub(super) term: Term,
    pub(super) state: State,
}

impl Replica {
    pub(super) fn apply_to(&mut self, commit: LogIndex) {
        for entry in self.disk.range(self.applied.next(), commit.next()) {
            if let Some((key, value)) = String::from_utf8_lossy(&entry.payload).split_once('=') {
                self.state.insert(key.to_owned(), value.to_owned());
            }
        }
        self.applied = commit;
    }

    /// A snapshot of what is applied.
    pub(super) fn snapshot(&self) -> Snapshot {
        let term = self.disk.term(self.applied).expect("an applied entry is on disk");
        Snapshot { index: self.applied, term, state: self.state.clone() }
    }

    /// Resets the state machine to the snapshot on disk.
    pub(super) fn load_snapshot(&mut self) {
        self.applied = self.disk.snapshot.index;
        self.state = self.disk.snapshot.state.clone();
    }
}

impl Disk {
    /// The entries from `from` up to `to`, which is exclusive.
    pub(super) fn range(&self, from: LogIndex, to: LogIndex) -> impl Iterator<Item = &Entry> {
        self.entries.iter().filter(move |entry| (from..to).contains(&entry.index))
    }
}

impl LogReader for Disk {
    fn first_index(&self) -> LogIndex {
        self.snapshot.index.next()
    }

    fn last_index(&self) -> LogIndex {
        self.snapshot.index.plus(self.entries.len() as u64)
    }

    fn term(&self, index: LogIndex) -> Result<Term, ReadError> {
        if index == self.snapshot.index {
            return Ok(self.snapshot.term);
        }
        let term = self.range(index, index.next()).next().map(|entry| entry.term);
        term.ok_or(ReadError::Compacted { wanted: index, first: self.first_index() })
    }

    fn entries(
        &self,
        from: LogIndex,
        to: LogIndex,
        bytes_max: usize,
        out: &mut Vec<Entry>,
    ) -> Result<(), ReadError> {
        if from < self.first_index() {
            return Err(ReadError::Compacted { wanted: from, first: self.first_index() });
        }
        let mut bytes = 0;
        for entry in self.range(from, to) {
            out.push(entry.clone());
            bytes += entry.cost();
            if bytes >= bytes_max {
                break;
            }
        }
        Ok(())
    }
}
