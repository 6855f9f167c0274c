//! The on-disk tables: one tree of the library `lsm-tree` for each [`Tree`], created at its first
//! flush.
//!
//! A memtable is ingested as one sorted run per tree ([`Tables::flush`]). The library's memtables
//! stay empty. The redo file makes a flush atomic across trees.

use std::collections::BTreeSet;
use std::ops::Bound;
use std::path::Path;
use std::sync::atomic::{AtomicU8, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, RwLock};
use std::time::{Duration, Instant};

use atoll_base::ordkey::successor;
use atoll_base::{Direction, KeyspaceId};
use bytes::Bytes;
use lsm_tree::config::{CompressionPolicy, FilterPolicy, PinningPolicy};
use lsm_tree::{
    AbstractTree, AnyTree, Cache, CompressionType, DescriptorTable, Guard, KvPair, SeqNo,
    SequenceNumberCounter,
};
use rustix::process::{Resource, getrlimit};

use super::backlog;
use super::compaction::Compactions;
use super::error::{EngineError, Scan};
use super::free_space::FreeSpace;
use super::lsm_errors::{error, failed, io_error};
use super::memtable::Memtable;
use super::persisted::PersistedMark;
use super::policy::LEVELS;
use super::postponed::{Rotation, Runs, runs_of};
use super::range_cache::{self, RangeCache};
use super::reclaim::estimate_deleted_bytes;
use super::redo::{RedoError, RedoFile};
use super::row_cache::{FlushStamp, RowCache};
use super::table_scan::TableScan;
use super::tree::{KeyRange, Tree, is_empty_range, with_short_bounds};
use super::tree_list::{Configure, StoredTree, TreeList, Trees};
use super::watermark::Watermark;
use crate::disk::{Disk, RealDisk};

/// A flush waits for compaction while level 0 of a tree has this many runs. Writers that follow the
/// engine's backlog stay far below.
const RUNS_MAX: usize = 200;
/// The limit and the poll interval of that wait.
const RUNS_WAIT_MAX: Duration = Duration::from_secs(30);
const RUNS_POLL: Duration = Duration::from_millis(20);
/// The library's manifest counts the runs of a level in one byte.
const RUNS_LIMIT: usize = 240;
/// A table's block ends with the first pair that brings it to this size.
const BLOCK_BYTES: usize = 4 << 10;

/// How table blocks are stored.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Compression {
    /// Uncompressed.
    None,
    /// LZ4, except in the tables that flushes and the first leveled compactions write.
    Lz4,
}

/// Settings of a [`LsmEngine`](super::LsmEngine).
#[derive(Clone, Debug)]
pub struct LsmOptions {
    /// Total cache size in bytes: an eighth for the row cache, a quarter for the range cache, the
    /// rest for the block cache.
    pub cache_bytes: u64,
    /// The size at which a memtable is flushed. The next one may outgrow it during the flush.
    pub memtable_bytes: u64,
    /// How new tables store their blocks.
    pub compression: Compression,
    /// A compaction is abandoned when less than this is free on the disk.
    pub compaction_free_bytes_min: u64,
}

impl Default for LsmOptions {
    fn default() -> Self {
        Self {
            cache_bytes: 64 << 20,
            memtable_bytes: 32 << 20,
            compression: Compression::Lz4,
            compaction_free_bytes_min: 0,
        }
    }
}

/// The count of completed flushes and the progress of the next, which resumes after a full disk.
struct Flushes {
    persisted: PersistedMark,
    /// The next flush has its redo file, whole and durable.
    has_redo: bool,
    /// The trees that have ingested their run of the next flush.
    taken: BTreeSet<Tree>,
    /// The trees that the redo file may have changes of.
    redo_trees: BTreeSet<Tree>,
    rotation: Rotation,
}

impl Flushes {
    /// The number of the next flush.
    fn next(&self) -> u64 {
        self.persisted.count() + 1
    }

    fn end(&mut self, trees: &Trees, is_partial: bool) -> std::io::Result<()> {
        match is_partial {
            true => self.persisted.record_partial(meta_version(trees))?,
            false => self.persisted.record(self.next(), meta_version(trees))?,
        }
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
        let (rows_bytes, range_cache_bytes) = (options.cache_bytes / 8, options.cache_bytes / 4);
        let space = FreeSpace::new(dir, options.compaction_free_bytes_min);
        let blocks = options.cache_bytes - rows_bytes - range_cache_bytes;
        let blocks = Arc::new(Cache::with_capacity_bytes(blocks));
        let (root, count) = (dir.join("fjall"), persisted.count());
        let lost = |what: &str| {
            let reason = format!("{what}, but persist {count} was acknowledged");
            Err(EngineError::Damaged { during: "open", reason })
        };
        if count > 0 && !TreeList::exists(&root).map_err(|e| failed("open", e))? {
            return lost("the list of trees is missing");
        }
        let visible_seqno = SequenceNumberCounter::default();
        let configure = configure(options.compression, space.clone(), Arc::clone(&blocks));
        let (list, trees) = TreeList::open(&root, visible_seqno.clone(), configure)
            .map_err(|e| error("open", e))?;
        if meta_version(&trees) < persisted.meta_version() {
            return lost("the tables are in an earlier state");
        }
        let (taken, redo_trees, rotation) = Default::default();
        Ok(Self {
            space,
            compactions: Compactions::default(),
            watermark: Watermark::new(),
            visible_seqno,
            list,
            blocks,
            trees: RwLock::new(Arc::new(trees)),
            rows: RowCache::new(rows_bytes),
            range_cache: Arc::new(RangeCache::new(range_cache_bytes)),
            flushes: Mutex::new(Flushes {
                persisted,
                has_redo: false,
                taken,
                redo_trees,
                rotation,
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
            Some(0) if !flushes.persisted.needs_redo() => {
                self.redo.remove().map(|()| None).map_err(|e| io_error("open", e))
            }
            Some(1) => {
                let runs = memtable.runs();
                flushes.redo_trees = trees_of(&runs);
                let ingested = self.ingest(runs, self.postponed_bytes_max, &mut flushes);
                flushes.taken.clear();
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

    /// Makes a memtable durable, atomically. Writes it and what the last flush has `postponed` to the
    /// tables, except for the changes that it returns, of at most `postponed_bytes_max`. After an
    /// error it must be retried with the same memtables.
    pub(super) fn flush(
        &self,
        postponed: Option<&Memtable>,
        memtable: &Memtable,
        postponed_bytes_max: u64,
    ) -> Result<Option<Memtable>, EngineError> {
        let mut flushes = self.flushes();
        let runs = runs_of(postponed.into_iter().chain([memtable]));
        // Postponed changes are in the redo file already.
        if !flushes.has_redo && memtable.bytes() > 0 {
            self.write_redo(&runs, &mut flushes).map_err(|e| io_error("flush", e))?;
            flushes.has_redo = true;
        }
        self.ingest(runs, postponed_bytes_max, &mut flushes)
    }

    fn ingest(
        &self,
        mut runs: Runs,
        postponed_bytes_max: u64,
        flushes: &mut Flushes,
    ) -> Result<Option<Memtable>, EngineError> {
        self.compactions.check()?;
        let postponed = flushes.rotation.postpone(&mut runs, postponed_bytes_max);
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
            let deleted = estimate_deleted_bytes(&handle, &run).map_err(|e| error("flush", e))?;
            let mut table = handle.ingestion().map_err(|e| error("flush", e))?;
            run.into_iter()
                .try_for_each(|(key, value)| match value {
                    Some(value) => table.write(key, value),
                    None => table.write_tombstone(key),
                })
                .and_then(|()| table.finish())
                .map_err(|e| error("flush", e))?;
            handle.deleted_bytes.fetch_add(deleted, Relaxed);
            flushes.taken.insert(tree);
        }
        self.range_cache.flush_ended();
        self.measure_backlog();
        flushes.end(&self.trees(), postponed.is_some()).map_err(|e| io_error("flush", e))?;
        if postponed.is_none() {
            flushes.redo_trees.clear();
            self.redo.remove().map_err(|e| io_error("flush", e))?;
        }
        Ok(postponed)
    }

    /// Updates [`Self::backlog`]. Slower writers don't help compactions that lack disk space.
    pub(super) fn measure_backlog(&self) {
        let runs = self.trees().values().map(|it| it.l0_run_count()).max();
        let runs = runs.filter(|_| !self.compactions.is_space_requested());
        self.backlog.store(runs.map_or(0, backlog::of_runs), Relaxed);
    }

    /// The lag of compactions, in percent.
    pub(super) fn backlog(&self) -> u8 {
        self.backlog.load(Relaxed)
    }

    /// Whether level 0 of a tree can take another run.
    pub(super) fn has_room(&self, handle: &AnyTree) -> bool {
        handle.l0_run_count() < RUNS_LIMIT
    }

    /// Lets compaction catch up for a while if a tree has many runs, unless it lacks the space.
    pub(super) fn wait_for_compaction(&self) {
        let until = Instant::now() + RUNS_WAIT_MAX;
        while self.trees().values().any(|it| it.l0_run_count() >= RUNS_MAX)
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

    /// Deletes the replaced tables of a tree that no view reads.
    pub(super) fn delete_unused_files(&self, handle: &StoredTree) -> lsm_tree::Result<()> {
        let oldest = self.oldest_in_use();
        handle.get_version_history_lock().maintenance(handle.path(), oldest)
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
        let value = handle.get(key, SeqNo::MAX).map_err(|e| error("get", e))?;
        let Some(value) = value else { return Ok(None) };
        let value = Bytes::copy_from_slice(&value);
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
        let (seqno, trees) = (self.visible_seqno.get(), self.trees());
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
        if !Tree::of_keyspace(dropped).iter().any(|tree| flushes.redo_trees.contains(tree)) {
            return Ok(());
        }
        // The disk may have had no space for a file with the sealed memtable.
        let runs = runs_of(postponed.into_iter().chain(sealed.filter(|_| flushes.has_redo)));
        self.write_redo(&runs, &mut flushes).map_err(|e| io_error("drop", e))
    }

    fn write_redo(&self, runs: &Runs, flushes: &mut Flushes) -> std::io::Result<()> {
        // After an error the file may be the old or the new one.
        flushes.redo_trees.extend(trees_of(runs));
        self.redo.write(flushes.next(), runs)?;
        flushes.redo_trees = trees_of(runs);
        Ok(())
    }

    pub(super) fn memory_bytes(&self) -> u64 {
        self.blocks.size() + self.rows.bytes() + self.range_cache.bytes()
    }

    /// The size of the range cache in bytes.
    #[cfg(test)]
    pub(super) fn range_cache_bytes(&self) -> u64 {
        self.range_cache.bytes()
    }
}

/// A consistent view of the tables.
pub(super) struct TablesView {
    seqno: SeqNo,
    _hold: Arc<SeqNo>,
    trees: Arc<Trees>,
    range_cache: Arc<RangeCache>,
    stamp: range_cache::FlushStamp,
}

impl TablesView {
    pub(super) fn get(&self, tree: Tree, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        let Some(handle) = self.trees.get(&tree) else { return Ok(None) };
        let value = handle.get(key, self.seqno).map_err(|e| error("get", e))?;
        Ok(value.map(unshared))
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

    /// A tree and the number at which this view reads it; `None` if it was never flushed.
    pub(super) fn tree(&self, tree: Tree) -> Option<(&Arc<StoredTree>, SeqNo)> {
        Some((self.trees.get(&tree)?, self.seqno))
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
        handle: &'a AnyTree,
        range: KeyRange<'_>,
        direction: Direction,
    ) -> Scan<'a> {
        let range = with_short_bounds(range);
        if is_empty_range(&range) {
            return Box::new(std::iter::empty());
        }
        let found = handle.range::<&[u8], _>(range, self.seqno, None).map(Guard::into_inner);
        match direction {
            Direction::Forward => until_error(found),
            Direction::Backward => until_error(found.rev()),
        }
    }
}

/// The pairs of `found`, ending after the first error.
pub(super) fn until_error<'a>(
    found: impl Iterator<Item = lsm_tree::Result<KvPair>> + 'a,
) -> Scan<'a> {
    let mut rest = Some(found);
    Box::new(std::iter::from_fn(move || {
        let pair = rest.as_mut()?.next();
        if matches!(pair, None | Some(Err(_))) {
            rest = None;
        }
        Some(
            pair?
                .map(|(key, value)| (Bytes::copy_from_slice(&key), unshared(value)))
                .map_err(|e| error("scan", e)),
        )
    }))
}

fn trees_of(runs: &Runs) -> BTreeSet<Tree> {
    runs.iter().map(|(tree, _)| *tree).collect()
}

/// A value that keeps little else in memory (ENGINE-6). A small one may share its block with a large
/// one, but a large one is most of its block.
fn unshared(value: lsm_tree::UserValue) -> Bytes {
    if value.len() < BLOCK_BYTES { Bytes::copy_from_slice(&value) } else { value.into() }
}

/// The number of the newest manifest of the tree `Meta`. It never goes down.
fn meta_version(trees: &Trees) -> u64 {
    trees.get(&Tree::Meta).map_or(0, |tree| tree.current_version().id())
}

/// How many table files an engine keeps open in a process with this limit of open files.
#[must_use]
pub fn cached_files_max(limit: Option<u64>) -> u64 {
    limit.map_or(u64::MAX, |limit| limit / 8).clamp(10, 900)
}

fn configure(compression: Compression, space: FreeSpace, blocks: Arc<Cache>) -> Configure {
    let files_max = cached_files_max(getrlimit(Resource::Nofile).current);
    let files = Arc::new(DescriptorTable::new(files_max as usize));
    // The leveled strategy counts levels from its base, as 1. Merges of whole levels count as 6.
    let compression: [_; LEVELS] = std::array::from_fn(|level| match compression {
        Compression::Lz4 if level >= 2 => CompressionType::Lz4,
        _ => CompressionType::None,
    });
    let partitions: [_; LEVELS] = std::array::from_fn(|level| (3..=5).contains(&level));
    Box::new(move |config, tree| {
        let config = config
            .use_cache(Arc::clone(&blocks))
            .use_descriptor_table(Some(Arc::clone(&files)))
            .with_compaction_filter_factory(Some(Arc::new(space.clone())))
            .data_block_compression_policy(CompressionPolicy::new(compression))
            .index_block_partitioning_policy(PinningPolicy::new(partitions))
            .filter_block_partitioning_policy(PinningPolicy::new(partitions));
        match tree {
            Tree::Current(_) | Tree::Messages(_) => config,
            // Filters serve lookups of single keys that may not be there, which are rare in these.
            Tree::History(_) | Tree::Meta => config.filter_policy(FilterPolicy::disabled()),
        }
    })
}
