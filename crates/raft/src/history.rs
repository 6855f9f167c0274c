//! The configurations in the log, by index.
//!
//! RAFT-9: the current configuration is the last one in the log, committed or not. So this list
//! mirrors the log: an append adds to it, a truncation rolls it back (known failure R8), a
//! compaction advances its base, and a snapshot replaces it.

use atoll_base::LogIndex;

use crate::membership::Membership;

/// Never empty: the first element is the configuration before the log's first entry.
#[derive(Debug)]
pub(crate) struct History {
    pub(crate) kept: Vec<(LogIndex, Membership)>,
}

impl History {
    pub(crate) fn new(base: LogIndex, membership: Membership) -> Self {
        Self { kept: vec![(base, membership)] }
    }

    pub(crate) fn current(&self) -> &Membership {
        &self.kept[self.kept.len() - 1].1
    }

    /// The index of the current configuration.
    pub(crate) fn index(&self) -> LogIndex {
        self.kept[self.kept.len() - 1].0
    }

    /// The configuration before the current one, unless it was compacted.
    pub(crate) fn previous(&self) -> Option<&Membership> {
        self.kept.iter().rev().nth(1).map(|(_, m)| m)
    }

    /// The configuration as of `index`.
    pub(crate) fn at(&self, index: LogIndex) -> Option<&Membership> {
        self.kept.iter().rev().find(|(i, _)| *i <= index).map(|(_, m)| m)
    }

    /// Takes the base from a snapshot at `index`, if the core started without a configuration and
    /// its log has none up to there.
    pub(crate) fn initialize(&mut self, index: LogIndex, membership: Membership) {
        if self.at(index).is_some_and(|known| known.members.is_empty()) {
            self.kept[0].1 = membership;
        }
    }

    pub(crate) fn push(&mut self, index: LogIndex, membership: Membership) {
        assert!(index > self.index(), "configuration {index} follows {}", self.index());
        self.kept.push((index, membership));
    }

    /// Drops the configurations at `from` and later.
    pub(crate) fn truncate(&mut self, from: LogIndex) {
        while self.kept.len() > 1 && self.index() >= from {
            self.kept.pop();
        }
    }

    /// Makes the configuration at `prev` the base.
    pub(crate) fn compact(&mut self, prev: LogIndex) {
        let base = self.kept.iter().rposition(|(i, _)| *i <= prev).unwrap_or(0);
        self.kept.drain(..base);
    }
}
