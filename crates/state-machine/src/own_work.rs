//! The work that no client asks for, which a shard's only copy may skip beside a damaged table.

use std::collections::BTreeMap;

use atoll_base::LogIndex;

/// Work that a later entry makes up for if it is skipped.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum OwnWork {
    /// Deleting expired keys. Only the keys that can't be read are skipped.
    KeyExpiry,
    /// Removing compacted history.
    History,
    /// The cleanup of streams at the end of an entry.
    Streams,
    /// Preparing a split or a merge.
    Reshaping,
}

/// The own work of one batch.
#[derive(Default)]
pub(crate) struct OwnWorkState {
    /// The first entry that skips each kind.
    pub(crate) skipped_from: BTreeMap<OwnWork, LogIndex>,
    /// The work that has ended the batch with an error.
    pub(crate) failed: Option<OwnWork>,
}

impl OwnWorkState {
    /// Whether the entry after `applied` skips this work.
    pub(crate) fn skips(&self, work: OwnWork, applied: LogIndex) -> bool {
        self.skipped_from.get(&work).is_some_and(|from| *from <= applied.next())
    }
}
