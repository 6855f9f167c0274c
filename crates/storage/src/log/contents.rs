//! Which entries a segment holds, which decides when it can be recycled.

use std::collections::BTreeMap;

use atoll_base::{LogIndex, ShardId};

use super::record::Origin;

/// The entries of each shard in one segment.
pub(crate) type Contents = BTreeMap<ShardId, ShardEntries>;

/// The entries of one shard in one segment.
#[derive(Clone, Copy, Default)]
pub(crate) struct ShardEntries {
    /// Entries above this index have been replaced, if there are any.
    pub(crate) highest: LogIndex,
    /// The size of all their records.
    pub(crate) bytes: u32,
    /// The size of the records that are no copies from an older segment.
    pub(crate) new_bytes: u32,
}

impl ShardEntries {
    pub(crate) fn add(&mut self, index: LogIndex, bytes: u32, origin: Origin) {
        self.highest = self.highest.max(index);
        self.bytes += bytes;
        if origin == Origin::New {
            self.new_bytes += bytes;
        }
    }
}

/// Notes in all segments that a shard's entries from `index` on have been replaced.
pub(crate) fn truncate<'a>(
    segments: impl Iterator<Item = &'a mut Contents>,
    shard: ShardId,
    index: LogIndex,
) {
    for entries in segments.filter_map(|contents| contents.get_mut(&shard)) {
        entries.highest = entries.highest.min(LogIndex(index.0.saturating_sub(1)));
    }
}
