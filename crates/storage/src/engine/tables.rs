//! The on-disk tables, stored by fjall.
//!
//! Each [`Tree`] is a fjall keyspace, created at its first flush. A memtable is ingested as one
//! sorted run per tree ([`Tables::flush`]), bypassing fjall's journal and memtables, since the
//! write-ahead log has the data. The redo file makes a flush atomic across trees.
//!
//! Each flush is counted in fjall and, after fjall has synced, in a separate file. Tables with a
//! lower count than that file have lost data.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::ops::Bound;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, RwLock};
use std::time::{Duration, Instant};

use atoll_base::ordkey::successor;
use atoll_base::{Direction, KeyspaceId};
use bytes::Bytes;
use fjall::compaction::filter::Factory;
use fjall::config::{CompressionPolicy, FilterPolicy};
use fjall::{
    AbstractTree, CompressionType, Database, Guard, Keyspace, KeyspaceCreateOptions, PersistMode,
    Readable, SeqNo, Snapshot,
};
use rustix::process::{Resource, getrlimit};

use super::compaction::Compactions;
use super::error::{EngineError, Scan};
use super::free_space::FreeSpace;
use super::lsm_errors::{error, failed, io_error};
use super::memtable::{Memtable, Run};
use super::persisted::PersistedMark;
use super::range_cache::{self, RangeCache};
use super::redo::{RedoError, RedoFile};
use super::row_cache::{FlushStamp, RowCache};
use super::table_scan::TableScan;
use super::tree::{KeyRange, Tree, is_empty_range, with_short_bounds};
use super::watermark::Watermark;
use crate::disk::{Disk, RealDisk};

/// The fjall keyspace that holds the engine's own records.
const OWN_KEYSPACE: &str = "engine";
const PERSISTED_KEY: &[u8] = b"persisted";

/// More changes than one run of the process makes; the library's counter holds 2^63.
const RUN_CHANGES_MAX: u64 = 1 << 32;

/// A flush waits for compaction while level 0 of a tree has this many runs.
pub(super) const RUNS_MAX: usize = 24;
/// The limit and the poll interval of that wait.
const RUNS_WAIT_MAX: Duration = Duration::from_secs(30);
const RUNS_POLL: Duration = Duration::from_millis(20);
/// The library's manifest counts the runs of a level in one byte.
const RUNS_LIMIT: usize = 240;

/// The library's worker recycles its journal. It also compacts each tree once after opening, which
/// can't be abandoned, so it is started only with free space for the largest compaction.
const WORKER_FREE_BYTES_MIN: u64 = 4 << 30;

/// How table blocks are stored.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Compression {
    /// Uncompressed.
    None,
    /// LZ4 from the third level on, where most of the data lies.
    Lz4,
}

/// Settings of a [`LsmEngine`](super::LsmEngine).
#[derive(Clone, Debug)]
pub struct LsmOptions {
    /// Total cache size in bytes: an eighth for the row cache, a quarter for the range cache, the
    /// rest for the block cache.
    pub cache_bytes: u64,
    /// The size at which a memtable is flushed. During a flush the next one may grow to twice that.
    pub memtable_bytes: u64,
    /// Has no effect: one thread runs all compactions.
    pub worker_threads: usize,
    /// How new trees store their blocks.
    pub compression: Compression,
    /// A compaction is abandoned when less than this is free on the disk.
    pub compaction_free_bytes_min: u64,
}

impl Default for LsmOptions {
    fn default() -> Self {
        Self {
            cache_bytes: 64 << 20,
            memtable_bytes: 32 << 20,
            worker_threads: 1,
            compression: Compression::Lz4,
            compaction_free_bytes_min: 0,
        }
    }
}

pub(super) type Trees = BTreeMap<Tree, Keyspace>;

/// The count of completed flushes and the progress of the next, which resumes after a full disk.
struct Flushes {
    persisted: PersistedMark,
    /// The next flush has its redo file, whole and durable.
    has_redo: bool,
    /// The trees that have ingested their run of the next flush.
    taken: BTreeSet<Tree>,
}

impl Flushes {
    /// The number of the next flush.
    fn next(&self) -> u64 {
        self.persisted.count() + 1
    }

    fn end(&mut self) -> std::io::Result<()> {
        self.persisted.record(self.next())?;
        self.has_redo = false;
        self.taken.clear();
        Ok(())
    }
}

/// Everything that was flushed.
pub(super) struct Tables {
    pub(super) space: FreeSpace,
    pub(super) compactions: Compactions,
    watermark: Watermark,
    /// Whether the library runs a worker thread.
    has_worker: bool,
    /// Dropped trees whose tables are yet to be deleted. Without a worker the library keeps handles
    /// in its queue, and with them the files.
    dropped: Mutex<Vec<Keyspace>>,
    db: Database,
    own: Keyspace,
    compression: Compression,
    /// Replaced, never changed, so that a view keeps the trees it began with.
    trees: RwLock<Arc<Trees>>,
    rows: RowCache,
    range_cache: Arc<RangeCache>,
    flushes: Mutex<Flushes>,
    redo: RedoFile,
    /// The library's folder of trees.
    trees_dir: PathBuf,
}

impl Tables {
    /// Opens the tables in `dir` and completes an interrupted flush.
    pub(super) fn open(dir: &Path, options: &LsmOptions) -> Result<Self, EngineError> {
        RealDisk.create_dir_all(dir).map_err(|e| failed("open", e))?;
        let persisted = PersistedMark::open(&RealDisk, dir).map_err(|e| failed("open", e))?;
        let (rows_bytes, range_cache_bytes) = (options.cache_bytes / 8, options.cache_bytes / 4);
        let space = FreeSpace::new(dir, options.compaction_free_bytes_min);
        let filter: Arc<dyn Factory> = Arc::new(space.clone());
        let has_worker =
            space.has(WORKER_FREE_BYTES_MIN.saturating_add(options.compaction_free_bytes_min));
        let db = Database::builder(dir.join("fjall"))
            .with_compaction_filter_factories(Arc::new(move |_| Some(Arc::clone(&filter))))
            .cache_size(options.cache_bytes - rows_bytes - range_cache_bytes)
            .worker_threads_unchecked(usize::from(has_worker))
            .max_cached_files(Some(cached_files_max(getrlimit(Resource::Nofile).current) as usize))
            .manual_journal_persist(true)
            .open()
            .map_err(|e| error("open", e))?;
        let mut trees = Trees::new();
        for name in db.list_keyspace_names() {
            if let Some(tree) = tree_named(&name) {
                let handle =
                    open_tree(&db, options.compression, tree).map_err(|e| error("open", e))?;
                trees.insert(tree, handle);
            }
        }
        let own = db
            .keyspace(OWN_KEYSPACE, KeyspaceCreateOptions::default)
            .map_err(|e| error("open", e))?;
        let found = own.get(PERSISTED_KEY).map_err(|e| error("open", e))?;
        let found = found.and_then(|v| v.first_chunk().copied()).map_or(0, u64::from_le_bytes);
        if found < persisted.count() {
            let count = persisted.count();
            let reason =
                format!("tables end at persist {found}, but persist {count} was acknowledged");
            return Err(EngineError::Damaged { during: "open", reason });
        }
        // fjall recovers its sequence number from existing trees only, although drops advance it
        // too and tree ids are reused: a new tree could look older than the drop of its
        // predecessor. So each start skips far past the previous run's numbers, and persists that.
        db.supervisor.seqno.fetch_max(db.seqno() + RUN_CHANGES_MAX);
        own.insert(PERSISTED_KEY, found.to_le_bytes()).map_err(|e| error("open", e))?;
        db.persist(PersistMode::SyncData).map_err(|e| error("open", e))?;
        if has_worker {
            // For `is_library_compacting`.
            own.rotate_memtable().map_err(|e| error("open", e))?;
        }
        let tables = Self {
            space,
            compactions: Compactions::default(),
            watermark: Watermark::new(),
            has_worker,
            dropped: Mutex::default(),
            db,
            own,
            compression: options.compression,
            trees: RwLock::new(Arc::new(trees)),
            rows: RowCache::new(rows_bytes),
            range_cache: Arc::new(RangeCache::new(range_cache_bytes)),
            flushes: Mutex::new(Flushes { persisted, has_redo: false, taken: BTreeSet::new() }),
            redo: RedoFile::new(dir),
            trees_dir: dir.join("fjall/keyspaces"),
        };
        tables.finish_flush()?;
        Ok(tables)
    }

    /// Replays the redo file.
    fn finish_flush(&self) -> Result<(), EngineError> {
        let (number, memtable) = match self.redo.read() {
            Ok(None) => return Ok(()),
            Ok(Some(found)) => found,
            Err(RedoError::Io(e)) => return Err(io_error("open", e)),
            Err(RedoError::Damaged(reason)) => {
                return Err(EngineError::Damaged { during: "open", reason });
            }
        };
        let mut flushes = self.flushes();
        match number.checked_sub(flushes.persisted.count()) {
            Some(0) => {}
            Some(1) => self.ingest(memtable.runs(), &mut flushes)?,
            _ => {
                let count = flushes.persisted.count();
                let reason = format!("redo file of flush {number} does not follow flush {count}");
                return Err(EngineError::Damaged { during: "open", reason });
            }
        }
        self.redo.remove().map_err(|e| io_error("open", e))
    }

    /// Writes a memtable to the tables, atomically and durably. After an error it must be retried
    /// with the same memtable.
    pub(super) fn flush(&self, memtable: &Memtable) -> Result<(), EngineError> {
        let mut flushes = self.flushes();
        let runs = memtable.runs();
        if !flushes.has_redo {
            self.redo.write(flushes.next(), &runs).map_err(|e| io_error("flush", e))?;
            flushes.has_redo = true;
        }
        self.ingest(runs, &mut flushes)?;
        self.redo.remove().map_err(|e| io_error("flush", e))
    }

    fn ingest(&self, runs: Vec<(Tree, Run)>, flushes: &mut Flushes) -> Result<(), EngineError> {
        self.compactions.check()?;
        // Fails early if one of fjall's threads had an error.
        self.db.persist(PersistMode::Buffer).map_err(|e| error("flush", e))?;
        self.range_cache.flush_begins();
        for (tree, run) in runs {
            if flushes.taken.contains(&tree) {
                continue;
            }
            if !self.space.fits(&run)
                || self.trees().get(&tree).is_some_and(|it| !self.has_room(it))
            {
                return Err(EngineError::DiskFull { during: "flush" });
            }
            self.rows.renew(tree, &run);
            self.range_cache.renew(tree, &run);
            let handle = self.tree_for_write(tree)?;
            // Not `start_ingestion`, which would hand a compaction to the library's worker.
            let mut table = handle.tree.ingestion().map_err(|e| error("flush", e.into()))?;
            run.into_iter()
                .try_for_each(|(key, value)| match value {
                    Some(value) => table.write(key, value),
                    None => table.write_tombstone(key),
                })
                .and_then(|()| table.finish())
                .map_err(|e| error("flush", e.into()))?;
            flushes.taken.insert(tree);
        }
        self.range_cache.flush_ended();
        // Fails if one of fjall's threads met an error.
        let number = flushes.next().to_le_bytes();
        self.own.insert(PERSISTED_KEY, number).map_err(|e| error("flush", e))?;
        self.db.persist(PersistMode::SyncData).map_err(|e| error("flush", e))?;
        flushes.end().map_err(|e| io_error("flush", e))
    }

    /// Whether level 0 of a tree can take another run.
    pub(super) fn has_room(&self, handle: &Keyspace) -> bool {
        handle.tree.l0_run_count() < RUNS_LIMIT
    }

    /// Lets compaction catch up for a while if a tree has many runs, unless it lacks the space.
    pub(super) fn wait_for_compaction(&self) {
        let until = Instant::now() + RUNS_WAIT_MAX;
        while self.trees().values().any(|it| it.tree.l0_run_count() >= RUNS_MAX)
            && !self.compactions.is_space_requested()
            && Instant::now() < until
        {
            std::thread::sleep(RUNS_POLL);
        }
    }

    /// Whether the compactions that the library starts at opening may still run. Its worker takes
    /// tasks in order, and the flush of `own` was queued after them.
    pub(super) fn is_library_compacting(&self) -> bool {
        self.has_worker && self.own.sealed_memtable_count() > 0
    }

    /// A sequence number that no view is below.
    pub(super) fn oldest_in_use(&self) -> SeqNo {
        self.watermark.advance(self.db.supervisor.snapshot_tracker.get())
    }

    /// Deletes the replaced tables of a tree that no view reads.
    pub(super) fn delete_unused_files(&self, handle: &Keyspace) -> lsm_tree::Result<()> {
        let oldest = self.oldest_in_use();
        handle.tree.get_version_history_lock().maintenance(handle.path(), oldest)
    }

    pub(super) fn delete_dropped_tables(&self) -> lsm_tree::Result<()> {
        let mut dropped = self.dropped.lock().unwrap_or_else(PoisonError::into_inner);
        for handle in &*dropped {
            if handle.table_count() > 0 && self.space.has(0) {
                handle.tree.drop_range::<&[u8], _>(..)?;
            }
            self.delete_unused_files(handle)?;
        }
        dropped.retain(|it| it.table_count() + it.tree.version_free_list_len() > 0);
        Ok(())
    }

    fn flushes(&self) -> MutexGuard<'_, Flushes> {
        self.flushes.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn trees(&self) -> Arc<Trees> {
        Arc::clone(&self.trees.read().unwrap_or_else(PoisonError::into_inner))
    }

    /// The handle of a tree, which is made where it is missing. Making one syncs files; readers
    /// don't wait for it. Trees change only while a flush or a drop is in progress, one at a time.
    fn tree_for_write(&self, tree: Tree) -> Result<Keyspace, EngineError> {
        let trees = self.trees();
        if let Some(handle) = trees.get(&tree) {
            return Ok(handle.clone());
        }
        let handle = open_tree(&self.db, self.compression, tree).map_err(|e| error("flush", e))?;
        File::open(&self.trees_dir)
            .and_then(|dir| dir.sync_all())
            .map_err(|e| io_error("flush", e))?;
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
        let value = handle.get(key).map_err(|e| error("get", e))?;
        let Some(value) = value else { return Ok(None) };
        let value = Bytes::copy_from_slice(&value);
        self.rows.keep(tree, key, &value, stamp);
        Ok(Some(value))
    }

    /// Must be called before the memtables are read, for [`Tables::view`].
    pub(super) fn view_stamp(&self) -> range_cache::FlushStamp {
        self.range_cache.stamp()
    }

    /// A view of the tables. `sealed` is the memtable to flush; no other may be sealed during the
    /// call.
    pub(super) fn view(
        &self,
        stamp: range_cache::FlushStamp,
        sealed: Option<&Arc<Memtable>>,
    ) -> TablesView {
        let _hold = self.watermark.hold();
        let (snapshot, trees) = (self.db.snapshot(), self.trees());
        let stamp = self.range_cache.settle(stamp, sealed);
        TablesView { snapshot, _hold, trees, range_cache: Arc::clone(&self.range_cache), stamp }
    }

    /// Drops a keyspace's trees. Must not run during a flush.
    pub(super) fn drop_keyspace(&self, keyspace: KeyspaceId) -> Result<(), EngineError> {
        let mut next = Trees::clone(&self.trees());
        for tree in Tree::of_keyspace(keyspace) {
            if let Some(handle) = next.remove(&tree) {
                self.db.delete_keyspace(handle.clone()).map_err(|e| error("drop", e))?;
                if !self.has_worker {
                    self.dropped.lock().unwrap_or_else(PoisonError::into_inner).push(handle);
                }
                self.set_trees(next.clone());
            }
        }
        self.rows.forget(keyspace);
        self.range_cache.forget(keyspace);
        Ok(())
    }

    /// Replaces the redo file of a flush that failed, so that it no longer holds what was dropped
    /// since.
    pub(super) fn rewrite_redo(&self, memtable: &Memtable) -> Result<(), EngineError> {
        let flushes = self.flushes();
        if !self.redo.exists().map_err(|e| io_error("drop", e))? {
            return Ok(());
        }
        self.redo.write(flushes.next(), &memtable.runs()).map_err(|e| io_error("drop", e))
    }

    pub(super) fn disk_bytes(&self) -> Result<u64, EngineError> {
        self.db.disk_space().map_err(|e| error("measure", e))
    }

    pub(super) fn memory_bytes(&self) -> u64 {
        let kept = self.rows.bytes() + self.range_cache.bytes();
        self.db.cache_size() + self.db.write_buffer_size() + kept
    }

    /// The size of the range cache in bytes.
    #[cfg(test)]
    pub(super) fn range_cache_bytes(&self) -> u64 {
        self.range_cache.bytes()
    }
}

/// A consistent view of the tables.
pub(super) struct TablesView {
    snapshot: Snapshot,
    _hold: Arc<SeqNo>,
    trees: Arc<Trees>,
    range_cache: Arc<RangeCache>,
    stamp: range_cache::FlushStamp,
}

impl TablesView {
    pub(super) fn get(&self, tree: Tree, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        let Some(handle) = self.trees.get(&tree) else { return Ok(None) };
        let value = self.snapshot.get(handle, key).map_err(|e| error("get", e))?;
        Ok(value.map(Bytes::from))
    }

    /// `None` when nothing of the tree was ever flushed.
    pub(super) fn scan<'a>(
        &'a self,
        tree: Tree,
        range: KeyRange<'_>,
        direction: Direction,
    ) -> Option<Scan<'a>> {
        let handle = self.trees.get(&tree)?;
        if is_empty_range(&range) {
            return None;
        }
        let (Tree::Current(keyspace), Direction::Forward) = (tree, direction) else {
            return Some(self.read(handle, range, direction));
        };
        let from = match range.0 {
            Bound::Included(key) => Bytes::copy_from_slice(key),
            Bound::Excluded(key) => successor(key),
            Bound::Unbounded => Bytes::new(),
        };
        let to = match range.1 {
            Bound::Included(key) => Some(successor(key)),
            Bound::Excluded(key) => Some(Bytes::copy_from_slice(key)),
            Bound::Unbounded => None,
        };
        let below = move |range: KeyRange<'_>| self.read(handle, range, Direction::Forward);
        let range_cache = (&*self.range_cache, &self.stamp);
        Some(Box::new(TableScan::new(below, range_cache, keyspace, (from, to))))
    }

    /// Reads every pair of every tree from the tables themselves.
    pub(super) fn check(&self) -> Result<(), EngineError> {
        let everything = (Bound::Unbounded, Bound::Unbounded);
        let trees = self.trees.values();
        trees
            .flat_map(|handle| self.read(handle, everything, Direction::Forward))
            .try_for_each(|pair| pair.map(drop))
    }

    fn read<'a>(
        &'a self,
        handle: &'a Keyspace,
        range: KeyRange<'_>,
        direction: Direction,
    ) -> Scan<'a> {
        let range = with_short_bounds(range);
        if is_empty_range(&range) {
            return Box::new(std::iter::empty());
        }
        let range = (range.0.map(<[u8]>::to_vec), range.1.map(<[u8]>::to_vec));
        let found = self.snapshot.range::<Vec<u8>, _>(handle, range);
        match direction {
            Direction::Forward => until_error(found),
            Direction::Backward => until_error(found.rev()),
        }
    }
}

/// The pairs of `found`, ending after the first error.
fn until_error<'a>(found: impl Iterator<Item = Guard> + 'a) -> Scan<'a> {
    let mut rest = Some(found);
    Box::new(std::iter::from_fn(move || {
        let pair = rest.as_mut()?.next().map(Guard::into_inner);
        if matches!(pair, None | Some(Err(_))) {
            rest = None;
        }
        Some(pair?.map(|(key, value)| (key.into(), value.into())).map_err(|e| error("scan", e)))
    }))
}

fn tree_name(tree: Tree) -> String {
    match tree {
        Tree::Meta => "meta".to_owned(),
        Tree::Current(keyspace) => format!("current-{keyspace}"),
        Tree::History(keyspace) => format!("history-{keyspace}"),
        Tree::Messages(keyspace) => format!("messages-{keyspace}"),
    }
}

fn tree_named(name: &str) -> Option<Tree> {
    let keyspace = |number: &str| number.parse().ok().map(KeyspaceId);
    match name.split_once('-') {
        None if name == "meta" => Some(Tree::Meta),
        Some(("current", number)) => keyspace(number).map(Tree::Current),
        Some(("history", number)) => keyspace(number).map(Tree::History),
        Some(("messages", number)) => keyspace(number).map(Tree::Messages),
        _ => None,
    }
}

/// How many table files an engine keeps open in a process with this limit of open files.
#[must_use]
pub fn cached_files_max(limit: Option<u64>) -> u64 {
    limit.map_or(u64::MAX, |limit| limit / 8).clamp(10, 900)
}

fn open_tree(db: &Database, compression: Compression, tree: Tree) -> fjall::Result<Keyspace> {
    db.keyspace(&tree_name(tree), || {
        let compression = match compression {
            Compression::None => CompressionPolicy::disabled(),
            Compression::Lz4 => CompressionPolicy::new([
                CompressionType::None,
                CompressionType::None,
                CompressionType::Lz4,
            ]),
        };
        let options = KeyspaceCreateOptions::default()
            .manual_journal_persist(true)
            .data_block_compression_policy(compression);
        match tree {
            Tree::Current(_) => options,
            // Filters serve lookups of single keys that may not be there, which are rare in these.
            Tree::History(_) | Tree::Messages(_) | Tree::Meta => {
                options.filter_policy(FilterPolicy::disabled())
            }
        }
    })
}
