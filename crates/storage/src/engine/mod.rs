//! The engine interface: ordered byte keys in a few trees, atomic batches, read views.
//!
//! A node has one engine for all its shards. User data is stored in up to three trees per keyspace,
//! keyed so that a shard split moves nothing. Shard metadata (applied index, sessions, leases) is
//! stored in [`Tree::Meta`], keyed by shard.
//!
//! The log provides durability: [`Engine::write`] does not sync, and any *prefix* of the batches
//! since the last [`Engine::persist`] may survive a crash.
//!
//! - ENGINE-1 A batch is atomic across trees: a view or a restart sees all of it or nothing.
//! - ENGINE-2 Batches survive a crash as a prefix: never a later one without an earlier one.
//! - ENGINE-3 What was written before a `persist` that returned survives a power loss.
//! - ENGINE-4 A view never changes; a dropped keyspace may vanish from it.
//! - ENGINE-5 Bytes that fail their checksum are an error, never a missing key.
//! - ENGINE-6 A key or value that a read returns keeps no large value in memory but itself.
//! - ENGINE-7 No value has the prefix and the length of a reference (`engine::reference`).
//! - ENGINE-8 A damaged value in a value file fails only the reads of that value (`engine::damage`).

#[cfg(test)]
mod age_tests;
mod arena;
mod backlog;
pub mod batch;
#[cfg(test)]
mod block_tests;
mod change_set;
mod chunked;
mod compaction;
mod damage;
#[cfg(test)]
mod damage_tests;
mod deleted_ranges;
mod digest;
mod error;
mod estimates;
mod flush;
mod free_space;
mod gaps;
mod head;
mod holes;
mod layout;
mod long_view;
pub mod lsm;
mod lsm_errors;
mod lsm_view;
pub mod mem;
mod memtable;
mod merged;
mod options;
mod persisted;
mod policy;
mod postponed;
mod range_cache;
mod reclaim;
mod redo;
mod reference;
mod rescue_view;
mod row_cache;
mod shared_tree;
#[cfg(test)]
mod size_tests;
mod sorted;
mod table_repair;
mod table_scan;
mod table_set;
mod tables;
mod tables_view;
#[cfg(test)]
mod tests;
#[cfg(test)]
mod tombstone_tests;
mod tree;
mod tree_list;
mod value_collector;
mod value_files;
#[cfg(test)]
mod value_tests;
mod verify;
mod watermark;

use atoll_base::{ClusterFormat, KeyspaceId};
use bytes::Bytes;

pub use atoll_base::Direction;
pub use backlog::Backlog;
pub use batch::{EngineOp, WriteBatch};
pub use change_set::ChangeSet;
pub use damage::{DAMAGED_VALUES_MAX, DamagedValue, is_placeholder, known_part};
pub use digest::{Digest, of_pair as hash_pair};
pub use error::{EngineError, Scan};
pub use gaps::{Gap, Gaps};
pub use head::{HEAD_BYTES, Head, HeadScan, LengthScan};
pub use lsm::LsmEngine;
pub use mem::MemEngine;
pub use merged::merge_scans;
pub use options::{Compression, LsmOptions};
pub use table_repair::repair_tables;
pub use tables::cached_files_max;
pub use tree::{KEY_BYTES_MAX, KeyRange, Pair, Tree, borrowed, is_empty_range};
pub use verify::{FileVerifier, Verified};
pub use xxhash_rust::xxh3::xxh3_128 as hash_128;

/// A consistent view of all trees. Cheap to create, but it pins old versions, so drop it soon.
pub trait ReadView: Send {
    /// The value of `key`, if it is there.
    ///
    /// # Errors
    /// [`EngineError::Damaged`] or [`EngineError::DamagedValue`] when stored bytes fail their checks,
    /// else [`EngineError::Failed`].
    fn get(&self, tree: Tree, key: &[u8]) -> Result<Option<Bytes>, EngineError>;

    /// The pairs of `range` in order. An empty or inverted range gives nothing.
    ///
    /// The items fail as [`ReadView::get`] does.
    fn scan<'a>(&'a self, tree: Tree, range: KeyRange<'_>, direction: Direction) -> Scan<'a>;

    /// As [`ReadView::scan`], for a reader that needs only the beginning or the length of each value.
    /// It need not read the rest of a large one.
    fn scan_heads<'a>(
        &'a self,
        tree: Tree,
        range: KeyRange<'_>,
        direction: Direction,
    ) -> HeadScan<'a> {
        Box::new(self.scan(tree, range, direction).map(Head::of_pair))
    }

    /// The keys of `range` in ascending order, with the lengths of their values. It reports no
    /// damaged value.
    fn scan_lengths<'a>(&'a self, tree: Tree, range: KeyRange<'_>) -> LengthScan<'a> {
        let heads = self.scan_heads(tree, range, Direction::Forward);
        Box::new(heads.map(|found| found.map(|(key, head)| (key, head.value_len))))
    }

    /// A hash of the pairs in `range`, equal on all engines with the same pairs. Reads all of them.
    ///
    /// # Errors
    /// As [`ReadView::get`].
    fn digest(&self, tree: Tree, range: KeyRange<'_>) -> Result<u64, EngineError> {
        let mut digest = Digest::default();
        for pair in self.scan(tree, range, Direction::Forward) {
            let (key, value) = pair?;
            digest.add(digest::of_pair(&key, &value));
        }
        Ok(digest.finish())
    }
}

/// Ordered keys with atomic batches. Shared by all lanes of a node; every method may be called from
/// any thread.
pub trait Engine: Send + Sync {
    /// The newest value of `key`, if it is there. Two calls may see different batches; take a view
    /// where that matters.
    ///
    /// # Errors
    /// As [`ReadView::get`].
    fn get(&self, tree: Tree, key: &[u8]) -> Result<Option<Bytes>, EngineError>;

    /// Hints that these keys are read next, so that their CPU cache misses can overlap. May do
    /// nothing.
    fn prefetch(&self, tree: Tree, keys: &[&[u8]]) {
        let _ = (tree, keys);
    }

    /// Does most of the work of writing a large batch in advance, so that [`Engine::write`] is
    /// short. It may block, and changes nothing in the engine.
    ///
    /// Afterwards the batch may no longer list its changes. Further changes can still be added to
    /// it, but no range delete that covers a prepared key.
    fn prepare(&self, batch: &mut WriteBatch) {
        let _ = batch;
    }

    /// A view of everything written so far.
    fn view(&self) -> Box<dyn ReadView>;

    /// As [`Engine::view`], for a reader that takes long. Only `trees` may be read from it. In
    /// [`LsmEngine`] the view keeps only the files that these trees have now, and stays readable
    /// after their keyspace is dropped.
    fn long_view(&self, trees: &[Tree]) -> Box<dyn ReadView> {
        let _ = trees;
        self.view()
    }

    /// As [`Engine::view`], for an engine that gets no writes. In [`LsmEngine`] its forward scans
    /// skip damaged blocks, and add them to `gaps`.
    fn rescue_view(&self, gaps: &Gaps) -> Box<dyn ReadView> {
        let _ = gaps;
        self.view()
    }

    /// Applies `batch` atomically across trees and in order: a later operation on a key wins. Trees
    /// are created on first write. No fsync.
    ///
    /// # Errors
    /// [`EngineError::BadKey`] changes nothing. After [`EngineError::DiskFull`],
    /// [`EngineError::Poisoned`] or [`EngineError::Failed`] the batch counts as not applied until
    /// recovery determines its outcome.
    fn write(&self, batch: WriteBatch) -> Result<(), EngineError>;

    /// Returns when every earlier write survives a power loss.
    ///
    /// # Errors
    /// As [`Engine::write`].
    fn persist(&self) -> Result<(), EngineError>;

    /// Durably drops all trees of `keyspace` in one step, whatever their size.
    ///
    /// # Errors
    /// As [`Engine::write`].
    fn drop_keyspace(&self, keyspace: KeyspaceId) -> Result<(), EngineError>;

    /// Bytes on disk (in memory for an engine without one).
    ///
    /// # Errors
    /// [`EngineError::Failed`] when files can't be listed.
    fn disk_bytes(&self) -> Result<u64, EngineError>;

    /// The number of table files.
    fn table_count(&self) -> u64 {
        0
    }

    /// Bytes of memory held by caches and write buffers.
    fn memory_bytes(&self) -> u64;

    /// Bytes that were written and have yet to reach the disk.
    fn unflushed_bytes(&self) -> u64 {
        0
    }

    /// How many deleted keys the scans of this thread have skipped so far. The number differs
    /// between replicas, so it may postpone work but must not decide the result of a command.
    fn passed_tombstones(&self) -> u64 {
        0
    }

    /// How far flushes and compactions lag behind the writes. Cheap enough for every turn of a lane.
    fn backlog(&self) -> Backlog {
        Backlog::default()
    }

    /// The keyspaces whose compactions have stopped at a damaged table. They must get no further
    /// writes: each flush adds a run, and at the limit of runs the whole engine fails.
    fn stalled_keyspaces(&self) -> Vec<KeyspaceId> {
        Vec::new()
    }

    /// From now on, writes files that only a build with this format can read.
    fn set_format(&self, _format: ClusterFormat) {}

    /// Starts to free the disk space of deleted keys, in the background. Meant to be repeated every
    /// few seconds while the disk is full.
    fn reclaim_space(&self) {}

    /// Persists, and returns once the disk space of deleted keys is free. The engine does that by
    /// itself when they are a quarter of a tree. Space that a view still reads stays in use,
    /// and a tree of over 4 GiB keeps the files that are mostly live.
    ///
    /// # Errors
    /// As [`Engine::write`]; [`EngineError::DiskFull`] also if a compaction does not fit.
    fn defragment(&self) -> Result<(), EngineError> {
        self.persist()
    }

    /// As [`Engine::defragment`], but afterwards no file has a value that was overwritten or deleted
    /// before the call. It rewrites all tables, and needs the disk space for those of one tree.
    ///
    /// # Errors
    /// As [`Engine::defragment`], if a file is damaged, and if an older view lasts for a minute.
    fn erase(&self) -> Result<(), EngineError> {
        self.defragment()
    }

    /// Reads every pair of every tree to verify all checksums. Linear in the size of the data.
    ///
    /// # Errors
    /// As [`ReadView::get`], at the first bytes that fail their checks.
    fn check(&self) -> Result<(), EngineError>;

    /// The damaged values that the engine has met since it was opened, and whose keys have not been
    /// written since. The list is bounded. The call reads no value file.
    fn damaged_values(&self) -> Vec<DamagedValue> {
        Vec::new()
    }

    /// Returns the damaged values that reads have met since the last call. If there were many, it
    /// may return only some of them.
    fn take_failed_reads(&self) -> Vec<DamagedValue> {
        Vec::new()
    }

    /// Describes the last damaged table that the engine has met since it was opened, if the engine
    /// has continued to work despite it.
    fn damaged_table(&self) -> Option<String> {
        None
    }

    /// As [`Self::damaged_table`], but only if there are other nodes to rebuild the engine from.
    fn table_to_rebuild(&self) -> Option<String> {
        None
    }

    /// Reads the blocks that a scan of `range` needs from their files, past the engine's caches.
    ///
    /// # Errors
    /// The errors that the scan would meet in the tables after a restart, when the caches are
    /// empty.
    fn verify_blocks(&self, tree: Tree, range: KeyRange<'_>) -> Result<(), EngineError> {
        let _ = (tree, range);
        Ok(())
    }

    /// Starts to verify the files that the engine has now.
    fn verify_files(&self) -> FileVerifier {
        Box::new(std::iter::empty())
    }
}

/// Refuses a batch with a key that is empty or too long, or with a value that reads would mistake
/// for a reference to a value file (ENGINE-7).
pub(crate) fn check_batch(batch: &WriteBatch) -> Result<(), EngineError> {
    for op in batch.ops() {
        if let EngineOp::Put { key, .. } | EngineOp::Delete { key, .. } = op
            && !(1..=KEY_BYTES_MAX).contains(&key.len())
        {
            return Err(EngineError::BadKey { bytes: key.len() });
        }
        if matches!(op, EngineOp::Put { value, .. } if reference::Reference::is_reference(value)) {
            return Err(lsm_errors::failed("write", "a value begins like a reference"));
        }
    }
    Ok(())
}
