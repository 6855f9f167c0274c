//! Which history a shard keeps beyond its limits, so that one mistake of any size can be undone.
//! Since format 5.
//!
//! Within the *undo window* a shard keeps as much history as replacing all its keys once would make,
//! when they were largest, plus an allowance for other writes. The shard does not know its size. But
//! each span of history knows how the size changed in it, and the leader counts the present keys.

use std::time::Duration;

use atoll_api::Record;
use atoll_base::{Feature, Revision, Timestamp};

use super::KvBatch;
use super::retention::OVERHEAD_BYTES;
use crate::size_change::SizeChange;
use crate::state_machine::StateMachine;

/// The history that arises when keys with these totals are replaced or deleted. `bytes` counts keys
/// and values.
#[must_use]
pub fn replacement_bytes(keys: u64, key_bytes: u64, bytes: u64) -> u64 {
    bytes + key_bytes + keys * 2 * OVERHEAD_BYTES
}

impl KvBatch<'_> {
    /// Notes in the open span that a key has changed from one version to another.
    pub(super) fn note_size(&mut self, key: &[u8], old: Option<&Record>, new: Option<&Record>) {
        if self.counters.rules.has(Feature::UndoWindows) {
            let bytes = |it: &Record| {
                replacement_bytes(1, key.len() as u64, (key.len() + it.value.len()) as u64)
            };
            let (old, new) = (old.map_or(0, bytes), new.map_or(0, bytes));
            let change =
                SizeChange { rise: new.saturating_sub(old), fall: old.saturating_sub(new) };
            self.state.open_size = self.state.open_size.then(change);
        }
    }
}

impl StateMachine {
    /// The undo window that was set for this shard, if any.
    #[must_use]
    pub fn undo_window(&self) -> Option<Duration> {
        self.retention.undo_window
    }

    /// The revision below which etcd's clients see no history, although the shard may still have it.
    #[must_use]
    pub fn etcd_compact_revision(&self) -> Revision {
        self.retention.etcd_compacted.max(self.state.compacted)
    }

    /// Whether a compaction by etcd's clients only hides history from them.
    #[must_use]
    pub fn outlasts_etcd_compactions(&self) -> bool {
        self.retention.outlasts_etcd_compactions()
    }

    /// Returns the oldest revision that the undo window keeps if it begins at `start`, and the time
    /// of the oldest changes in it. That revision stays until the window has passed this time.
    /// `budget` is the present [`replacement_bytes`] plus the allowance.
    #[must_use]
    pub fn undo_revision(&self, start: Timestamp, budget: u64) -> (Revision, Option<Timestamp>) {
        let (mut bytes, mut change, mut first) = (0_u64, SizeChange::default(), None);
        for span in self.retention.spans(&self.state).rev() {
            (bytes, change) = (bytes.saturating_add(span.bytes), span.size.then(change));
            // The span in which a mistake begins may also have earlier writes, a share of all.
            let most = budget.saturating_add(change.fall);
            if span.changed_at <= start || bytes > most.saturating_add(most / 16) {
                return (span.last.max(self.state.compacted), first);
            }
            first = Some(span.changed_at);
        }
        (self.state.compacted, first)
    }
}
