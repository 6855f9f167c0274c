//! The engine on disk: recent writes in memory over the log-structured merge trees of the library
//! `lsm-tree`.
//!
//! Writes go to a memtable; after a crash the write-ahead log replays them. A background thread
//! flushes a full memtable to tables atomically (`engine::flush`, `engine::tables`,
//! `engine::redo`). So a hot key reaches the disk once per memtable, and a crash leaves the state
//! of some flush: a prefix of the batches (ENGINE-2). Another thread merges the tables
//! (`engine::compaction`, `engine::policy`). Large values are in files of their own
//! (`engine::value_files`).

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::path::Path;

use atoll_base::{ClusterFormat, Direction, KeyspaceId};
use bytes::Bytes;
use lsm_tree::AbstractTree;

use super::damage::{DamagedValue, is_placeholder};
use super::deleted_ranges;
use super::error::EngineError;
use super::flush::LsmStore;
use super::gaps::Gaps;
use super::holes;
use super::long_view::LongView;
use super::lsm_errors::{error, failed};
use super::lsm_view::{LsmView, RECOVERED_ENTRIES_MAX};
use super::options::LsmOptions;
use super::reference::Reference;
use super::rescue_view::RescueView;
use super::table_repair::with_table_names;
use super::tables::Tables;
use super::tables_view::TablesView;
use super::tree::{KeyRange, Tree, can_exist};
use super::verify::{FileVerifier, TableVerifier, verify_blocks};
use super::{Backlog, Engine, EngineOp, ReadView, WriteBatch, check_batch};

/// A batch with fewer changes is not worth a flush of its own.
const PREPARED_CHANGES_MIN: usize = 1 << 15;

/// Ordered keys on disk.
pub struct LsmEngine {
    store: LsmStore,
}

impl LsmEngine {
    /// Opens or creates the engine in `dir`.
    ///
    /// # Errors
    /// [`EngineError::Damaged`] when the stored data is corrupt, else [`EngineError::Failed`].
    pub fn open(dir: &Path, options: LsmOptions) -> Result<Self, EngineError> {
        // Some kinds of corruption make the library panic.
        let opened = std::panic::catch_unwind(|| {
            let tables = Tables::open(dir, &options)?;
            tables.finish_flush().map(|postponed| (tables, postponed))
        });
        let opened = opened.unwrap_or_else(|_| {
            let reason = "the library panicked while opening".to_owned();
            Err(EngineError::Damaged { during: "open", reason })
        });
        let (tables, postponed) = opened.map_err(|cause| with_table_names(dir, cause))?;
        let store = LsmStore::start(tables, postponed, options.memtable_bytes.max(1))
            .map_err(|e| EngineError::Failed { during: "open", source: e.into() })?;
        // Without the ranges of deleted keys, the first scan after a restart would pass all their
        // tombstones on its lane, which can take longer than an election timeout. They only save
        // time, so a table that can't be read is no reason to fail the start.
        let _ = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
            let (memtables, tables) = store.view();
            LsmView { memtables, tables }.recover_deleted_ranges(RECOVERED_ENTRIES_MAX);
        }));
        Ok(Self { store })
    }

    /// Frees the space of all files of keyspaces that have no key in `kept`. Reads outside `kept`
    /// may then fail or return outdated values, and compactions stop. So this is only for an engine
    /// that is being replaced.
    ///
    /// # Errors
    /// When the list of tables can't be written.
    pub fn drop_tables_outside(&self, kept: &[(Tree, KeyRange<'_>)]) -> Result<(), EngineError> {
        let tables = self.store.tables();
        // The collection of garbage in value files runs with the compactions, and would report the
        // files that are deleted here as missing.
        tables.compactions.stop();
        tables.compactions.wait_until_idle();
        let lacks_space = !tables.space.can_spare(self.disk_bytes()?);
        for (tree, handle) in tables.trees().iter().filter(|(tree, _)| **tree != Tree::Meta) {
            let is_kept = |keys: &lsm_tree::KeyRange| {
                kept.iter()
                    .any(|(kept_tree, range)| kept_tree == tree && keys.overlaps_with_bounds(range))
            };
            let mut unused: Vec<_> = handle
                .lsm()
                .current_version()
                .iter_tables()
                .map(|table| table.metadata.key_range.clone())
                .collect();
            unused.retain(|keys| !is_kept(keys));
            unused
                .iter()
                .try_for_each(|keys| {
                    handle.lsm().drop_range(keys.min().clone()..=keys.max().clone())
                })
                .and_then(|()| tables.delete_unused_files(handle))
                .map_err(|e| error("drop", e))?;
            // Finding the unused value files takes a scan of all kept keys, so it is done only if
            // the disk lacks space. If the scan fails, all files stay: any may have a value that is
            // kept.
            if lacks_space && let Ok(unused) = self.value_files_outside(*tree, kept) {
                tables.retire_value_files(handle, unused);
            }
        }
        Ok(())
    }

    /// The value files of `tree` to which no key in `kept` refers.
    fn value_files_outside(
        &self,
        tree: Tree,
        kept: &[(Tree, KeyRange<'_>)],
    ) -> Result<BTreeSet<u64>, EngineError> {
        let handle = &self.store.tables().trees()[&tree];
        let all: BTreeSet<u64> = handle.values.files().in_use().map(|(number, _)| number).collect();
        let mut unused = &all - &self.store.tables().files_of_flush();
        // `files_of_flush` has waited for a flush in progress. Only a view from after that has all
        // references to the remaining files.
        let (_, view) = self.store.view();
        let ranges = kept.iter().filter(|(kept_tree, _)| *kept_tree == tree);
        let scans =
            ranges.filter_map(|(_, range)| view.scan_stored(tree, *range, Direction::Forward));
        for pair in scans.flatten() {
            if let Some(reference) = Reference::of(&pair?.1)? {
                unused.remove(&reference.file);
            }
        }
        Ok(unused)
    }

    /// Frees the space of the keys in `moved` within files that also have other keys, if the disk is
    /// short of space and its file system can do that. As for [`Self::drop_tables_outside`], the engine
    /// must be one that is being replaced.
    ///
    /// # Errors
    /// The first error of a range or a file. The others are freed anyway.
    pub fn free_ranges(&self, moved: &[(Tree, KeyRange<'_>)]) -> Result<(), EngineError> {
        let tables = self.store.tables();
        tables.compactions.stop();
        tables.compactions.wait_until_idle();
        if tables.space.can_spare(self.disk_bytes()?) {
            return Ok(());
        }
        let mut result = Ok(());
        for (tree, range) in moved.iter().filter(|(tree, _)| *tree != Tree::Meta) {
            let (_, view) = self.store.view();
            result = result.and(holes::free_range(&view, *tree, *range));
        }
        result
    }

    /// Fails once after a damaged table has ended the compactions of a tree.
    ///
    /// # Errors
    /// That damage.
    pub fn check_compactions(&self) -> Result<(), EngineError> {
        self.store.tables().compactions.take_damage().map_or(Ok(()), Err)
    }

    /// As [`Engine::check`], without the value files.
    ///
    /// # Errors
    /// [`EngineError::Damaged`] at the first bytes that fail their checks.
    pub fn check_tables(&self) -> Result<(), EngineError> {
        let (_, view) = self.store.view();
        let everything = (Bound::Unbounded, Bound::Unbounded);
        // A view's own scans would jump over the blocks of deleted keys.
        let scans = view
            .trees
            .keys()
            .filter_map(|tree| view.stored_entries(*tree, everything, Direction::Forward));
        for entry in scans.flatten() {
            let (_, stored) = entry?;
            Reference::of(&stored.unwrap_or_default())?;
        }
        Ok(())
    }

    /// Whether the newest entry of the key is still `reference`. Without a reference, whether it is
    /// still the placeholder of a lost value.
    fn has_entry(&self, tree: Tree, key: &[u8], reference: Option<&Reference>) -> bool {
        let (memtables, tables) = self.store.view();
        let in_memory = memtables.iter().find_map(|held| held.memtable.get(tree, key, held.number));
        // A table that can't be read does not show that the value is repaired.
        let Ok(stored) = in_memory.map_or_else(|| tables.get_stored(tree, key), Ok) else {
            return true;
        };
        stored.is_some_and(|stored| match reference {
            Some(reference) => stored == reference.encode(),
            None => is_placeholder(&stored),
        })
    }

    /// Blocks until the compactions that follow the flushes so far are done. For measurements.
    pub fn wait_for_compactions(&self) {
        self.store.tables().compactions.wait_until_idle();
    }

    /// The size of the range cache in bytes.
    #[cfg(test)]
    pub(super) fn range_cache_bytes(&self) -> u64 {
        self.store.tables().range_cache_bytes()
    }

    #[cfg(test)]
    pub(super) fn stop_compactions(&self) {
        self.store.tables().compactions.stop();
    }

    /// Expands range deletes into deletes of existing keys, including those that the batch puts.
    fn without_ranges(&self, batch: WriteBatch) -> Result<WriteBatch, EngineError> {
        let view = self.view();
        // The last change of each key; `None` deletes it.
        let mut last: BTreeMap<(Tree, Bytes), Option<Bytes>> = BTreeMap::new();
        for op in batch.into_ops() {
            match op {
                EngineOp::Put { tree, key, value } => {
                    last.insert((tree, key), Some(value));
                }
                EngineOp::Delete { tree, key } => {
                    last.insert((tree, key), None);
                }
                EngineOp::DeleteRange { tree, from, to } => {
                    let end = to.as_deref().map_or(Bound::Unbounded, Bound::Excluded);
                    for ((changed_tree, key), value) in last.range_mut((tree, from.clone())..) {
                        if *changed_tree != tree || to.as_ref().is_some_and(|to| key >= to) {
                            break;
                        }
                        *value = None;
                    }
                    let range = (Bound::Included(&from[..]), end);
                    for pair in view.scan_heads(tree, range, Direction::Forward) {
                        last.insert((tree, pair?.0), None);
                    }
                }
            }
        }
        let mut plain = WriteBatch::new();
        for ((tree, key), value) in last {
            plain.set(tree, key, value);
        }
        Ok(plain)
    }
}

impl Engine for LsmEngine {
    fn get(&self, tree: Tree, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        // The library panics on a key that is too long to be stored.
        if can_exist(key) { self.store.get(tree, key) } else { Ok(None) }
    }

    fn prefetch(&self, tree: Tree, keys: &[&[u8]]) {
        if keys.iter().all(|key| can_exist(key)) {
            self.store.prefetch(tree, keys);
        }
    }

    fn view(&self) -> Box<dyn ReadView> {
        let (memtables, tables) = self.store.view();
        Box::new(LsmView { memtables, tables })
    }

    fn long_view(&self, trees: &[Tree]) -> Box<dyn ReadView> {
        let hold = self.store.tables().long_views.hold();
        let (memtables, tables) = self.store.view();
        Box::new(LongView::new(memtables, &tables, trees, &hold))
    }

    fn rescue_view(&self, gaps: &Gaps) -> Box<dyn ReadView> {
        let (memtables, TablesView { trees, .. }) = self.store.view();
        Box::new(RescueView { view: self.view(), memtables, trees, gaps: gaps.clone() })
    }

    fn prepare(&self, batch: &mut WriteBatch) {
        // `write` no longer sees the changes of a prepared batch. So it must have none that `write`
        // would expand, refuse or note as a placeholder.
        let can_prepare = batch.len() >= PREPARED_CHANGES_MIN
            && !batch.has_ranges()
            && check_batch(batch).is_ok()
            && batch.ops().iter().all(|op| written_placeholder(op).is_none());
        if can_prepare && self.store.wait_for_flushes() {
            batch.prepare();
        }
    }

    fn write(&self, mut batch: WriteBatch) -> Result<(), EngineError> {
        check_batch(&batch)?;
        let prepared = batch.take_prepared();
        let batch = if batch.has_ranges() { self.without_ranges(batch)? } else { batch };
        let placeholders: Vec<_> = batch.ops().iter().filter_map(written_placeholder).collect();
        match prepared {
            Some(prepared) => self.store.write_prepared(prepared, batch)?,
            None => self.store.write(batch)?,
        }
        // A placeholder is listed at once, or a check would pass until its memtable is flushed.
        // That must follow the write, because `damaged_values` forgets what the engine does not
        // have.
        for (tree, key, stored) in placeholders {
            self.store.tables().values().note_placeholder(tree, &key, &stored);
        }
        Ok(())
    }

    fn persist(&self) -> Result<(), EngineError> {
        self.store.persist()
    }

    fn drop_keyspace(&self, keyspace: KeyspaceId) -> Result<(), EngineError> {
        self.store.drop_keyspace(keyspace)
    }

    fn disk_bytes(&self) -> Result<u64, EngineError> {
        Ok(self.store.tables().trees().values().map(|tree| tree.disk_bytes()).sum())
    }

    fn table_count(&self) -> u64 {
        self.store.tables().trees().values().map(|tree| tree.published().count as u64).sum()
    }

    fn memory_bytes(&self) -> u64 {
        self.store.memtable_bytes() + self.store.tables().memory_bytes()
    }

    fn unflushed_bytes(&self) -> u64 {
        self.store.memtable_bytes()
    }

    fn passed_tombstones(&self) -> u64 {
        deleted_ranges::passed_tombstones()
    }

    fn backlog(&self) -> Backlog {
        self.store.backlog()
    }

    fn stalled_keyspaces(&self) -> Vec<KeyspaceId> {
        self.store.tables().compactions.stalled_keyspaces()
    }

    fn set_format(&self, format: ClusterFormat) {
        self.store.tables().values().set_format(format);
    }

    fn reclaim_space(&self) {
        self.store.tables().compactions.request_space();
    }

    fn defragment(&self) -> Result<(), EngineError> {
        self.persist()?;
        self.store.flush_postponed()?;
        self.store.tables().compactions.defragment(false)
    }

    fn erase(&self) -> Result<(), EngineError> {
        self.persist()?;
        self.store.flush_postponed()?;
        let tables = self.store.tables();
        // A compaction keeps the values that a view can read, and a view keeps the old files.
        tables.outlast_views()?;
        let merged = tables.compactions.defragment(true);
        tables.outlast_views()?;
        let mut has_damage = tables.compactions.has_damaged_tree();
        for tree in tables.trees().values() {
            tables.delete_unused_files(tree).map_err(|e| error("erasure", e))?;
            has_damage |= tree.values.files().damaged_count() > 0;
        }
        // A damaged file keeps its dead values, so the erasure must not report success.
        if has_damage {
            return Err(failed("erasure", "a damaged file can't be rewritten"));
        }
        merged
    }

    fn verify_blocks(&self, tree: Tree, range: KeyRange<'_>) -> Result<(), EngineError> {
        let trees = self.store.tables().trees();
        let Some(handle) = trees.get(&tree) else { return Ok(()) };
        verify_blocks(handle, range).map_err(|e| error("scan", e))
    }

    fn verify_files(&self) -> FileVerifier {
        Box::new(TableVerifier::new(self.store.tables().trees()))
    }

    fn check(&self) -> Result<(), EngineError> {
        self.store.view().1.check()
    }

    fn damaged_values(&self) -> Vec<DamagedValue> {
        let values = self.store.tables().values();
        let noted = values.damaged().clone();
        let mut listed = Vec::new();
        for (place, (value, reference)) in noted {
            if self.has_entry(value.tree, &value.key, reference.as_ref()) {
                listed.push(value);
            } else {
                values.damaged().remove(&place);
            }
        }
        listed
    }
}

fn written_placeholder(op: &EngineOp) -> Option<(Tree, Bytes, Bytes)> {
    let EngineOp::Put { tree, key, value } = op else { return None };
    is_placeholder(value).then(|| (*tree, key.clone(), value.clone()))
}
