//! The on-disk tables: one tree of the library `lsm-tree` for each [`Tree`], created at its first
//! flush.
//!
//! A memtable is ingested as one sorted run per tree ([`Tables::flush`]). The library's memtables
//! stay empty. The redo file makes a flush atomic across trees. Large values are written before
//! both, to value files (`engine::value_files`).

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::atomic::{AtomicU8, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, RwLock};
use std::time::{Duration, Instant};

use atoll_base::KeyspaceId;
use bytes::Bytes;
use lsm_tree::config::{FilterPolicy, PinningPolicy};
use lsm_tree::{AbstractTree, Cache, DescriptorTable, SeqNo, SequenceNumberCounter};
use rustix::process::{Resource, getrlimit};

use super::backlog;
use super::batch::WriteBatch;
use super::compaction::Compactions;
use super::error::EngineError;
use super::estimates::{estimate_deleted_bytes, estimate_garbage};
use super::free_space::FreeSpace;
use super::lsm_errors::{error, failed, io_error};
use super::memtable::{Memtable, Run};
use super::options::{Compression, LsmOptions};
use super::persisted::PersistedMark;
use super::postponed::{Rotation, Runs, runs_of};
use super::range_cache::{self, RangeCache};
use super::redo::{RedoError, RedoFile};
use super::reference::Reference;
use super::row_cache::{FlushStamp, RowCache};
use super::shared_tree::SharedTree;
use super::tables_view::TablesView;
use super::tree::Tree;
use super::tree_list::{OpenTree, StoredTree, TreeList, Trees};
use super::value_files::{ValueStore, is_separable};
use super::watermark::Watermark;
use crate::disk::{Disk, RealDisk};

/// A flush waits for compaction while level 0 of a tree has this many runs. Writers that follow the
/// engine's backlog stay far below.
pub(super) const RUNS_MAX: usize = 200;
/// The limit and the poll interval of that wait.
const RUNS_WAIT_MAX: Duration = Duration::from_secs(30);
const RUNS_POLL: Duration = Duration::from_millis(20);
/// The library's manifest counts the runs of a level in one byte.
const RUNS_LIMIT: usize = 240;

/// The count of completed flushes and the progress of the next, which resumes after a full disk.
struct Flushes {
    persisted: PersistedMark,
    /// The next flush has its redo file, whole and durable.
    has_redo: bool,
    /// The trees that have ingested their run of the next flush. A retry skips them, so that it
    /// needs no more space than was missing.
    ingested: BTreeSet<Tree>,
    /// The trees that the redo file may have changes of.
    redo_trees: BTreeSet<Tree>,
    /// For each run of the next flush whose large values are written: the number of their value
    /// file, and the run with references in their place.
    separated: BTreeMap<Tree, (u64, Run)>,
    /// The value files that these runs or the redo file may refer to (VALUES-1).
    value_files: BTreeSet<u64>,
    /// Lets the trees with small runs take turns in being written instead of postponed.
    rotation: Rotation,
}

impl Flushes {
    /// The number of the next flush.
    fn next(&self) -> u64 {
        self.persisted.count() + 1
    }

    /// Durably records the end of a flush. A partial one has postponed changes, which stay in the
    /// redo file.
    fn end(&mut self, trees: &Trees, is_partial: bool) -> std::io::Result<()> {
        match is_partial {
            true => self.persisted.record_partial(meta_version(trees))?,
            false => self.persisted.record(self.next(), meta_version(trees))?,
        }
        self.has_redo = false;
        self.ingested.clear();
        self.separated.clear();
        Ok(())
    }

    /// The runs of the next flush as they are stored: with references in place of large values.
    fn stored<'a>(&'a self, runs: impl Iterator<Item = &'a (Tree, Run)>) -> Vec<(Tree, &'a Run)> {
        let separated = |tree| self.separated.get(tree).map(|(_, stored)| stored);
        runs.map(|(tree, run)| (*tree, separated(tree).unwrap_or(run))).collect()
    }
}

/// Everything that was flushed.
pub(super) struct Tables {
    pub(super) space: FreeSpace,
    pub(super) compactions: Compactions,
    watermark: Watermark,
    /// Long views keep their own files, so only an erasure waits for them.
    pub(super) long_views: Watermark,
    /// Views read the tables as of this number.
    visible_seqno: SequenceNumberCounter,
    list: TreeList,
    blocks: Arc<Cache>,
    /// Replaced, never changed, so that a view keeps the trees it began with.
    trees: RwLock<Arc<Trees>>,
    rows: RowCache,
    range_cache: Arc<RangeCache>,
    flushes: Mutex<Flushes>,
    redo: RedoFile,
    /// The bytes that a flush may postpone.
    pub(super) postponed_bytes_max: u64,
    /// See [`Backlog::compactions`](super::Backlog::compactions).
    backlog: AtomicU8,
}

impl Tables {
    /// Opens the tables in `dir`. Call [`Self::finish_flush`] next.
    pub(super) fn open(dir: &Path, options: &LsmOptions) -> Result<Self, EngineError> {
        RealDisk.create_dir_all(dir).map_err(|e| failed("open", e))?;
        let persisted = PersistedMark::open(&RealDisk, dir).map_err(|e| failed("open", e))?;
        let rows_bytes = options.cache_bytes / 8;
        let range_cache_bytes = options.cache_bytes / 4;
        let space = FreeSpace::new(dir, options.compaction_free_bytes_min);
        let blocks = options.cache_bytes - rows_bytes - range_cache_bytes;
        let blocks = Arc::new(Cache::with_capacity_bytes(blocks));
        // The folder has the name and layout of the library `fjall`, which earlier builds used.
        let root = dir.join("fjall");
        let count = persisted.count();
        // The log is compacted up to an acknowledged persist. Tables from before that one are
        // therefore damaged, and not merely an earlier state from which the log could continue.
        let lost = |what: &str| {
            let reason = format!("{what}, but persist {count} was acknowledged");
            Err(EngineError::Damaged { during: "open", reason })
        };
        if count > 0 && !TreeList::exists(&root).map_err(|e| failed("open", e))? {
            return lost("the list of trees is missing");
        }
        let visible_seqno = SequenceNumberCounter::default();
        // Tables and value files each get half of the open files.
        let files_max = cached_files_max(getrlimit(Resource::Nofile).current) / 2;
        let open = tree_opener(options.compression, space.clone(), Arc::clone(&blocks), files_max);
        let values = Arc::new(ValueStore::new(options, files_max));
        let (list, trees) = TreeList::open(&root, visible_seqno.clone(), open, values)
            .map_err(|e| error("open", e))?;
        if meta_version(&trees) < persisted.meta_version() {
            return lost("the tables are in an earlier state");
        }
        Ok(Self {
            space,
            compactions: Compactions::default(),
            watermark: Watermark::new(),
            long_views: Watermark::new(),
            visible_seqno,
            list,
            blocks,
            trees: RwLock::new(Arc::new(trees)),
            rows: RowCache::new(rows_bytes),
            range_cache: Arc::new(RangeCache::new(range_cache_bytes)),
            flushes: Mutex::new(Flushes {
                persisted,
                has_redo: false,
                ingested: BTreeSet::new(),
                redo_trees: BTreeSet::new(),
                separated: BTreeMap::new(),
                value_files: BTreeSet::new(),
                rotation: Rotation::default(),
            }),
            redo: RedoFile::new(dir),
            postponed_bytes_max: options.memtable_bytes / 4,
            backlog: AtomicU8::new(0),
        })
    }

    /// Replays the redo file, and returns the changes that are postponed again.
    pub(super) fn finish_flush(&self) -> Result<Option<Memtable>, EngineError> {
        let mut flushes = self.flushes();
        let (number, memtable) = match self.redo.read() {
            Ok(None) if flushes.persisted.needs_redo() => {
                let reason = "the redo file is missing, and had acknowledged changes".to_owned();
                return Err(EngineError::Damaged { during: "open", reason });
            }
            Ok(None) => return Ok(None),
            Ok(Some(found)) => found,
            Err(RedoError::Io(e)) => return Err(io_error("open", e)),
            Err(RedoError::Damaged(reason)) => {
                return Err(EngineError::Damaged { during: "open", reason });
            }
        };
        match number.checked_sub(flushes.persisted.count()) {
            // The flush was completed, and the node stopped before it deleted the file.
            Some(0) if !flushes.persisted.needs_redo() => {
                self.redo.remove().map(|()| None).map_err(|e| io_error("open", e))
            }
            // The flush was interrupted, or has postponed changes.
            Some(1) => {
                flushes.redo_trees = trees_of(&memtable.runs());
                let memtable = self.with_values(&memtable, &mut flushes)?;
                let mut runs = memtable.runs();
                let later = flushes.rotation.postpone(&mut runs, self.postponed_bytes_max);
                let ingested = self.ingest(runs, later, &mut flushes);
                flushes.ingested.clear();
                flushes.separated.clear();
                match ingested {
                    // The node starts and serves, and the flush is repeated until it fits.
                    Err(EngineError::DiskFull { .. }) => Ok(Some(memtable)),
                    ingested => ingested,
                }
            }
            _ => {
                let count = flushes.persisted.count();
                let reason = format!("redo file of flush {number} does not follow flush {count}");
                Err(EngineError::Damaged { during: "open", reason })
            }
        }
    }

    /// The changes of a redo file, with the values that its references stand for. A memtable can't
    /// hold a damaged value, so a run with one goes to its tree at once.
    fn with_values(&self, redo: &Memtable, flushes: &mut Flushes) -> Result<Memtable, EngineError> {
        let mut batch = WriteBatch::new();
        for (tree, run) in redo.runs() {
            let mut values = run.iter().filter_map(|(_, stored)| stored.as_ref());
            let Some(reference) = values.find_map(|stored| Reference::of(stored).transpose())
            else {
                for (key, value) in run {
                    batch.set(tree, key, value);
                }
                continue;
            };
            let number = reference?.file;
            flushes.value_files.insert(number);
            let handle = self.tree_for_write(tree)?;
            match handle.values.files().resolve_run(&run) {
                Ok(resolved) => {
                    for (key, value) in resolved {
                        batch.set(tree, key, value);
                    }
                    flushes.separated.insert(tree, (number, run));
                }
                Err(EngineError::DamagedValue(_)) => {
                    handle.ingest(run).map_err(|e| error("open", e))?;
                }
                Err(error) => return Err(error),
            }
        }
        let memtable = Memtable::default();
        memtable.write(batch);
        Ok(memtable)
    }

    /// Makes `memtable` durable, atomically, and writes it to the tables together with the changes
    /// that the last flush has `postponed`.
    ///
    /// Returns the changes that this flush postpones in turn. They have at most
    /// `postponed_bytes_max`, and are durable in the redo file. After an error the flush must be
    /// retried with the same memtables.
    pub(super) fn flush(
        &self,
        postponed: Option<&Memtable>,
        memtable: &Memtable,
        postponed_bytes_max: u64,
    ) -> Result<Option<Memtable>, EngineError> {
        let mut flushes = self.flushes();
        let mut runs = runs_of(postponed.into_iter().chain([memtable]));
        let later = flushes.rotation.postpone(&mut runs, postponed_bytes_max);
        runs.iter().try_for_each(|(tree, run)| self.separate(*tree, run, &mut flushes))?;
        // A retry does not write the redo file again, which would take its space twice. An empty
        // memtable needs none, because postponed changes are in the last redo file already.
        if !flushes.has_redo && memtable.bytes() > 0 {
            let later_runs = runs_of(&later);
            let all_runs = || runs.iter().chain(&later_runs);
            // After an error the file may be the old or the new one, so the trees of both count.
            flushes.redo_trees.extend(trees_of(all_runs()));
            let written = self.redo.write(flushes.next(), &flushes.stored(all_runs()));
            written.map_err(|e| io_error("flush", e))?;
            flushes.has_redo = true;
            flushes.redo_trees = trees_of(all_runs());
            flushes.value_files = flushes.separated.values().map(|(number, _)| *number).collect();
        }
        self.ingest(runs, later, &mut flushes)
    }

    /// Writes the value file of a run, if it needs one.
    fn separate(&self, tree: Tree, run: &Run, flushes: &mut Flushes) -> Result<(), EngineError> {
        let is_done = flushes.separated.contains_key(&tree) || flushes.ingested.contains(&tree);
        let mut values = run.iter().filter_map(|(_, value)| value.as_ref());
        let is_needed = tree != Tree::Meta && values.any(|value| is_separable(value));
        if is_done || !is_needed {
            return Ok(());
        }
        if !self.space.fits(run) {
            return Err(EngineError::DiskFull { during: "flush" });
        }
        let separated = self.tree_for_write(tree)?.values.separate(run);
        let (number, stored) = separated.map_err(|e| io_error("flush", e))?;
        flushes.value_files.insert(number);
        flushes.separated.insert(tree, (number, stored));
        Ok(())
    }

    /// Adds `runs` to the tables and ends the flush. Returns `postponed`.
    fn ingest(
        &self,
        runs: Runs,
        postponed: Option<Memtable>,
        flushes: &mut Flushes,
    ) -> Result<Option<Memtable>, EngineError> {
        self.compactions.check()?;
        self.range_cache.flush_begins();
        for (tree, run) in runs {
            if flushes.ingested.contains(&tree) {
                continue;
            }
            let separated = flushes.separated.get(&tree).map(|(_, stored)| stored);
            // Runs pile up to the limit if compactions lack disk space, so both count as a full
            // disk.
            let fits = self.space.fits(separated.unwrap_or(&run))
                && self.trees().get(&tree).is_none_or(|handle| self.has_room(handle));
            if !fits {
                return Err(EngineError::DiskFull { during: "flush" });
            }
            self.rows.renew(tree, &run);
            self.range_cache.renew(tree, &run);
            let handle = self.tree_for_write(tree)?;
            let stored = separated.cloned().unwrap_or(run);
            // A table that can't be read is no reason to fail the flush.
            let deleted = estimate_deleted_bytes(&handle.lsm(), &stored).unwrap_or(0);
            let garbage = estimate_garbage(&handle, &stored).unwrap_or(0);
            for (key, value) in &stored {
                if let Some(value) = value {
                    self.values().note_placeholder(tree, key, value);
                }
            }
            handle.ingest(stored).map_err(|e| error("flush", e))?;
            handle.deleted_bytes.fetch_add(deleted, Relaxed);
            handle.values.new_garbage_bytes.fetch_add(garbage, Relaxed);
            flushes.ingested.insert(tree);
        }
        self.range_cache.flush_ended();
        self.measure_backlog();
        flushes.end(&self.trees(), postponed.is_some()).map_err(|e| io_error("flush", e))?;
        if postponed.is_none() {
            flushes.redo_trees.clear();
            flushes.value_files.clear();
            self.redo.remove().map_err(|e| io_error("flush", e))?;
        }
        Ok(postponed)
    }

    /// Updates [`Self::backlog`], by which lanes slow writers down. It leaves out what slower
    /// writers would not help: compactions that have stopped at damage, or that lack disk space.
    pub(super) fn measure_backlog(&self) {
        let stalled = self.compactions.stalled_keyspaces();
        let is_stalled = |tree: &Tree| tree.keyspace().is_some_and(|id| stalled.contains(&id));
        let trees = self.trees();
        let compacting = trees.iter().filter(|(tree, _)| !is_stalled(tree));
        let runs = compacting.map(|(_, handle)| handle.lsm().l0_run_count()).max();
        let runs = runs.filter(|_| !self.compactions.is_space_requested());
        self.backlog.store(runs.map_or(0, backlog::of_runs), Relaxed);
    }

    /// The lag of compactions, in percent.
    pub(super) fn backlog(&self) -> u8 {
        self.backlog.load(Relaxed)
    }

    /// Whether level 0 of a tree can take another run.
    pub(super) fn has_room(&self, handle: &StoredTree) -> bool {
        handle.lsm().l0_run_count() < RUNS_LIMIT
    }

    /// Lets compaction catch up for a while if a tree has many runs, unless it lacks the space.
    pub(super) fn wait_for_compaction(&self) {
        let until = Instant::now() + RUNS_WAIT_MAX;
        while self.trees().values().any(|handle| handle.lsm().l0_run_count() >= RUNS_MAX)
            && !self.compactions.is_space_requested()
            && Instant::now() < until
        {
            std::thread::sleep(RUNS_POLL);
        }
    }

    /// A sequence number that no view is below.
    pub(super) fn oldest_in_use(&self) -> SeqNo {
        self.watermark.advance(self.visible_seqno.get())
    }

    /// Waits until the views of all earlier states of the tables have ended.
    pub(super) fn outlast_views(&self) -> Result<(), EngineError> {
        let current = self.visible_seqno.get();
        let began = Instant::now();
        while self.oldest_in_use().min(self.long_views.advance(current)) < current {
            if began.elapsed() > Duration::from_mins(1) {
                let why =
                    "a long read, such as a snapshot for another node, still uses the old files";
                return Err(failed("erasure", why));
            }
            std::thread::sleep(Duration::from_millis(20));
        }
        Ok(())
    }

    /// What the value files of all trees share.
    pub(super) fn values(&self) -> &ValueStore {
        &self.list.values
    }

    /// The value files that a flush or the redo file needs. Waits for a flush in progress.
    pub(super) fn files_of_flush(&self) -> BTreeSet<u64> {
        self.flushes().value_files.clone()
    }

    /// Retires value files that the newest entries of a tree don't refer to.
    pub(super) fn retire_value_files(
        &self,
        handle: &StoredTree,
        numbers: impl IntoIterator<Item = u64>,
    ) {
        // The tables are published first, or a file could be deleted to which the published ones
        // still refer.
        handle.publish();
        handle.values.retire(numbers, self.visible_seqno.get());
        handle.values.delete_unused(self.oldest_in_use());
    }

    /// Deletes the replaced tables and the retired value files of a tree that no view reads.
    pub(super) fn delete_unused_files(&self, handle: &StoredTree) -> lsm_tree::Result<()> {
        handle.publish();
        let oldest = self.oldest_in_use();
        handle.release_previous(oldest);
        handle.values.delete_unused(oldest);
        handle.lsm().get_version_history_lock().maintenance(handle.path(), oldest)
    }

    fn flushes(&self) -> MutexGuard<'_, Flushes> {
        self.flushes.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn trees(&self) -> Arc<Trees> {
        Arc::clone(&self.trees.read().unwrap_or_else(PoisonError::into_inner))
    }

    /// The handle of a tree, which is made where it is missing. Making one syncs files; readers
    /// don't wait for it. Trees change only while a flush or a drop is in progress, one at a time.
    fn tree_for_write(&self, tree: Tree) -> Result<Arc<StoredTree>, EngineError> {
        let trees = self.trees();
        if let Some(handle) = trees.get(&tree) {
            return Ok(handle.clone());
        }
        let handle = Arc::new(self.list.create(tree).map_err(|e| error("flush", e))?);
        let mut next = Trees::clone(&trees);
        next.insert(tree, handle.clone());
        self.set_trees(next);
        Ok(handle)
    }

    fn set_trees(&self, trees: Trees) {
        let mut current = self.trees.write().unwrap_or_else(PoisonError::into_inner);
        let before = std::mem::replace(&mut *current, Arc::new(trees));
        drop(current);
        // The last handle of a dropped tree removes its files.
        drop(before);
    }

    /// Must be called before the memtables are read, for [`Tables::get`].
    pub(super) fn stamp(&self) -> FlushStamp {
        self.rows.stamp()
    }

    /// The value of `key`, which was in no memtable at `stamp`. It is a copy and pins no block.
    pub(super) fn get(
        &self,
        tree: Tree,
        key: &[u8],
        stamp: FlushStamp,
    ) -> Result<Option<Bytes>, EngineError> {
        if let Some(row) = self.rows.get(tree, key) {
            return Ok(Some(row));
        }
        let trees = self.trees();
        let Some(handle) = trees.get(&tree) else { return Ok(None) };
        let Some(value) = newest_value(handle, key)? else { return Ok(None) };
        self.values().note_placeholder(tree, key, &value);
        self.rows.keep(tree, key, &value, stamp);
        Ok(Some(value))
    }

    /// Must be called before the memtables are read, for [`Tables::view`].
    pub(super) fn view_stamp(&self) -> range_cache::FlushStamp {
        self.range_cache.stamp()
    }

    /// A view of the tables. `flushed` are the postponed and the sealed memtable; they must not be
    /// replaced during the call.
    pub(super) fn view<'a>(
        &self,
        stamp: range_cache::FlushStamp,
        flushed: impl IntoIterator<Item = &'a Arc<Memtable>>,
    ) -> TablesView {
        let _hold = self.watermark.hold();
        let seqno = self.visible_seqno.get();
        let trees = self.trees();
        let stamp = self.range_cache.settle(stamp, flushed);
        TablesView { seqno, _hold, trees, range_cache: Arc::clone(&self.range_cache), stamp }
    }

    /// Drops a keyspace's trees. Must not run during a flush.
    pub(super) fn drop_keyspace(&self, keyspace: KeyspaceId) -> Result<(), EngineError> {
        let mut next = Trees::clone(&self.trees());
        for tree in Tree::of_keyspace(keyspace) {
            if let Some(handle) = next.remove(&tree) {
                self.list.remove(&handle).map_err(|e| error("drop", e))?;
                self.set_trees(next.clone());
            }
        }
        self.rows.forget(keyspace);
        self.range_cache.forget(keyspace);
        Ok(())
    }

    /// Replaces the redo file of a flush that has failed or postponed changes, so that it no longer
    /// holds the keyspace that the memtables have just forgotten.
    pub(super) fn rewrite_redo(
        &self,
        dropped: KeyspaceId,
        postponed: Option<&Memtable>,
        sealed: Option<&Memtable>,
    ) -> Result<(), EngineError> {
        let mut flushes = self.flushes();
        flushes.separated.retain(|tree, _| !Tree::of_keyspace(dropped).contains(tree));
        if !Tree::of_keyspace(dropped).iter().any(|tree| flushes.redo_trees.contains(tree)) {
            return Ok(());
        }
        // The disk may have had no space for a file with the sealed memtable.
        let runs = runs_of(postponed.into_iter().chain(sealed.filter(|_| flushes.has_redo)));
        let stored = match flushes.has_redo {
            true => flushes.stored(runs.iter()),
            false => runs.iter().map(|(tree, run)| (*tree, run)).collect(),
        };
        self.redo.write(flushes.next(), &stored).map_err(|e| io_error("drop", e))?;
        flushes.redo_trees = trees_of(&runs);
        Ok(())
    }

    pub(super) fn memory_bytes(&self) -> u64 {
        let indexes: u64 = self.trees().values().map(|tree| tree.published().index_bytes).sum();
        self.blocks.size() + self.rows.bytes() + self.range_cache.bytes() + indexes
    }

    /// The size of the range cache in bytes.
    #[cfg(test)]
    pub(super) fn range_cache_bytes(&self) -> u64 {
        self.range_cache.bytes()
    }
}

/// The newest value of `key` in the tables.
fn newest_value(handle: &StoredTree, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
    let mut missing_file = None;
    loop {
        let stored = handle.get_at(key, SeqNo::MAX).map_err(|e| error("get", e))?;
        let Some(stored) = stored.map(|it| Bytes::copy_from_slice(&it)) else { return Ok(None) };
        let Some(reference) = Reference::of(&stored)? else { return Ok(Some(stored)) };
        let files = handle.values.files();
        // This read has no view that would keep the file. If the file was deleted just now, the key
        // has a newer entry, so the lookup is repeated. A file that is missing twice is an error.
        let was_missing = missing_file.replace(reference.file) == Some(reference.file);
        if files.contains(reference.file) || was_missing {
            return files.read(key, &reference).map(Some);
        }
    }
}

fn trees_of<'a>(runs: impl IntoIterator<Item = &'a (Tree, Run)>) -> BTreeSet<Tree> {
    runs.into_iter().map(|(tree, _)| *tree).collect()
}

/// The number of the newest manifest of the tree `Meta`. It never goes down.
fn meta_version(trees: &Trees) -> u64 {
    trees.get(&Tree::Meta).map_or(0, |tree| tree.lsm().current_version().id())
}

/// How many tables and value files an engine keeps open in a process with this limit of open files.
#[must_use]
pub fn cached_files_max(limit: Option<u64>) -> u64 {
    limit.map_or(u64::MAX, |limit| limit / 8).clamp(20, 900)
}

fn tree_opener(
    compression: Compression,
    space: FreeSpace,
    blocks: Arc<Cache>,
    files_max: u64,
) -> OpenTree {
    let files = Arc::new(DescriptorTable::new(files_max as usize));
    Box::new(move |config, tree| {
        // Filters are partitioned, because the cache rejects a large block. Each lookup would
        // otherwise read a whole filter again.
        let config = config
            .use_cache(Arc::clone(&blocks))
            .use_descriptor_table(Some(Arc::clone(&files)))
            .with_compaction_filter_factory(Some(Arc::new(space.clone())))
            .filter_block_partitioning_policy(PinningPolicy::all(true));
        let config = match tree {
            Tree::Current(_) | Tree::Messages(_) => config,
            // Filters serve lookups of single keys that may not be there, which are rare in these.
            Tree::History(_) | Tree::Meta => config.filter_policy(FilterPolicy::disabled()),
        };
        SharedTree::open(config, tree, compression)
    })
}
