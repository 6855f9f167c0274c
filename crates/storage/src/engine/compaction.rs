//! The compaction thread.
//!
//! It runs the steps of `engine::policy`, which follow the flushes. Those would never reach the
//! deleted values of a tree that gets few writes. So when a quarter of a tree is garbage, the thread
//! merges all of it, or rewrites a large tree table by table (`engine::reclaim`).
//!
//! When a compaction does not fit on the disk, the thread deletes its partial output and rewrites
//! single tables too.
//!
//! Between the compactions it collects the garbage of value files (`engine::value_collector`).
//!
//! A damaged table ends the compactions of its tree only. Level 0 of that tree is still merged.
//! If the damage is in level 0 itself, the tree is *stalled*, and its keyspace takes no more writes.

use std::collections::{BTreeMap, BTreeSet};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use atoll_base::KeyspaceId;
use lsm_tree::compaction::{CompactionStrategy, Leveled, MoveDown, PullDown};
use lsm_tree::{AbstractTree, KeyRange, Result, SeqNo, TableId};

use super::backlog::RUNS_LAGGING;
use super::error::EngineError;
use super::free_space::{FreeSpace, is_abandoned};
use super::lsm_errors::{error, failed};
use super::policy::{LEVEL_RATIOS, Levels, Step};
use super::reclaim::{Examined, Rewrite, ranges_with_garbage};
use super::shared_tree::{COMPACTION_WAIT, FLUSH_WAIT};
use super::tables::{RUNS_MAX, Tables};
use super::tree::Tree;
use super::tree_list::StoredTree;
use super::value_collector::ValueCollector;

/// How often an idle thread deletes the files that views have released.
const IDLE_INTERVAL: Duration = Duration::from_secs(2);
/// The disk counts as full for this long after a request for space.
const REQUEST_LIFE: Duration = Duration::from_secs(5);
/// An abandoned compaction is tried again after this long, or with a quarter more space.
const RETRY_AFTER: Duration = Duration::from_secs(60);
/// Garbage is left to the ordinary compactions for this long. Under load they remove it anyway.
const GARBAGE_DELAY: Duration = Duration::from_secs(4);
/// Less garbage than this is left alone.
const GARBAGE_BYTES_MIN: u64 = 256 << 10;
/// A tree up to this size is merged as a whole, and on request up to the second. No other
/// compaction runs meanwhile.
const WHOLE_BYTES_MAX: u64 = 1 << 30;
const REQUESTED_WHOLE_BYTES_MAX: u64 = 4 << 30;
const TABLE_BYTES: u64 = 64 << 20;
/// The share of a table that a rewrite may copy in order to remove garbage.
const LIVE_PERCENT_OF_GARBAGE: u64 = 75;
/// Small tables are rewritten whatever they hold.
const LIVE_PERCENT_OF_FRAGMENTS: u64 = 10_000;
/// The share of a table that a rewrite may copy while the disk is full, and afterwards.
const LIVE_PERCENT_WHEN_FULL: u64 = 90;
const LIVE_PERCENT_AFTERWARDS: u64 = 25;

/// The signals between the compaction thread and the others.
#[derive(Default)]
pub(super) struct Compactions {
    state: Mutex<State>,
    changed: Condvar,
    /// Whether `State::stalled` has any, for readers that must not wait for the lock.
    has_stalled: AtomicBool,
}

#[derive(Default)]
struct State {
    has_work: bool,
    /// The thread waits for work.
    is_waiting: bool,
    is_stopping: bool,
    space_requested_at: Option<Instant>,
    defragmentations_requested: u64,
    /// The number of the last defragmentation that must leave no deleted value.
    last_erasure: u64,
    /// `u64::MAX` once the thread has ended.
    defragmentations_complete: u64,
    /// The last defragmentation has lacked disk space.
    is_defragmentation_partial: bool,
    /// What ended the thread.
    failure: Option<EngineError>,
    /// The damage that has last ended the compactions of a tree.
    damage: Option<EngineError>,
    /// Whether any tree is left out of the compactions.
    has_damaged_tree: bool,
    /// The keyspaces with a stalled tree.
    stalled: Vec<KeyspaceId>,
}

impl Compactions {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn wake(&self) {
        self.state().has_work = true;
        self.changed.notify_all();
    }

    pub(super) fn stop(&self) {
        self.state().is_stopping = true;
        self.wake();
    }

    pub(super) fn request_space(&self) {
        self.state().space_requested_at = Some(Instant::now());
        self.wake();
    }

    /// Returns when the garbage of all trees is removed, or the thread has ended. Unless it
    /// `erases`, a large tree keeps the files that are mostly live.
    pub(super) fn defragment(&self, erases: bool) -> std::result::Result<(), EngineError> {
        let mut state = self.state();
        state.defragmentations_requested += 1;
        if erases {
            state.last_erasure = state.defragmentations_requested;
        }
        state.has_work = true;
        self.changed.notify_all();
        let own = state.defragmentations_requested;
        let waited = self.changed.wait_while(state, |state| state.defragmentations_complete < own);
        let (state, during) = (waited.unwrap_or_else(PoisonError::into_inner), "defragmentation");
        match (state.defragmentations_complete, state.is_defragmentation_partial) {
            (u64::MAX, _) => Err(failed(during, std::io::Error::other("compactions have stopped"))),
            (_, true) => Err(EngineError::DiskFull { during }),
            _ => Ok(()),
        }
    }

    /// Returns when the thread has nothing to do, or has ended.
    pub(super) fn wait_until_idle(&self) {
        let is_busy = |it: &mut State| {
            (it.has_work || !it.is_waiting) && it.defragmentations_complete != u64::MAX
        };
        drop(self.changed.wait_while(self.state(), is_busy));
    }

    fn complete_defragmentations(&self, count: u64, is_partial: bool) {
        let mut state = self.state();
        (state.defragmentations_complete, state.is_defragmentation_partial) = (count, is_partial);
        self.changed.notify_all();
    }

    pub(super) fn is_erasing(&self) -> bool {
        let state = self.state();
        state.last_erasure > state.defragmentations_complete
    }

    pub(super) fn has_damaged_tree(&self) -> bool {
        self.state().has_damaged_tree
    }

    pub(super) fn is_space_requested(&self) -> bool {
        self.state().space_requested_at.is_some_and(|at| at.elapsed() < REQUEST_LIFE)
    }

    /// Returns the failure of a compaction, once.
    pub(super) fn check(&self) -> std::result::Result<(), EngineError> {
        self.state().failure.take().map_or(Ok(()), Err)
    }

    /// Returns the damage that has ended the compactions of a tree, once.
    pub(super) fn take_damage(&self) -> Option<EngineError> {
        self.state().damage.take()
    }

    pub(super) fn has_stalled_keyspace(&self) -> bool {
        self.has_stalled.load(Relaxed)
    }

    pub(super) fn stalled_keyspaces(&self) -> Vec<KeyspaceId> {
        self.state().stalled.clone()
    }

    fn note_damage(&self, progress: &BTreeMap<Tree, TreeProgress>) {
        let trees = progress.iter().filter(|(_, it)| it.is_stalled);
        let stalled: Vec<KeyspaceId> = trees.filter_map(|(tree, _)| tree.keyspace()).collect();
        self.has_stalled.store(!stalled.is_empty(), Relaxed);
        let mut state = self.state();
        state.stalled = stalled;
        state.has_damaged_tree = progress.values().any(|it| it.is_damaged);
    }

    /// Waits for work or the idle interval. Returns false when the thread must end.
    fn wait(&self) -> bool {
        let mut state = self.state();
        state.is_waiting = true;
        self.changed.notify_all();
        let waited = self.changed.wait_timeout_while(state, IDLE_INTERVAL, |s| !s.has_work);
        let mut state = waited.unwrap_or_else(PoisonError::into_inner).0;
        (state.has_work, state.is_waiting) = (false, false);
        !state.is_stopping
    }
}

/// What the thread remembers of a tree.
#[derive(Default)]
struct TreeProgress {
    /// The version of the tree that needed no compaction.
    settled: Option<u64>,
    /// After an abandoned compaction, the free bytes or the time from which it is tried again.
    retry_from: Option<(u64, Instant)>,
    /// When to remove the garbage of a tree that has too much.
    remove_garbage_at: Option<Instant>,
    /// The number of the last defragmentation that was begun; `None` before the first step.
    defragmented: Option<u64>,
    /// The key ranges that are yet to be rewritten, and the share of each that may be live.
    rewrites: Vec<(KeyRange, u64)>,
    /// The estimate of the garbage that these rewrites remove.
    rewritten_bytes: u64,
    /// One of these rewrites could not run, so that they are all planned again later.
    has_skipped: bool,
    /// The merge for the last defragmentation, which erases, did not fit on the disk.
    is_unerased: bool,
    examined: Examined,
    /// Tables whose rewrite could not run. They are tried again after all others.
    postponed: Vec<TableId>,
    /// The last rewrite freed space.
    is_reclaiming: bool,
    values: ValueCollector,
    /// A compaction or a collection has met a damaged table.
    is_damaged: bool,
    /// The merge of level 0 has met one too.
    is_stalled: bool,
}

pub(super) struct Compactor<'a> {
    pub(super) tables: &'a Tables,
    /// Excludes flushes.
    pub(super) flushing: &'a Mutex<()>,
}

impl Compactor<'_> {
    /// Works until it is stopped or fails. The next flush reports a failure.
    pub(super) fn run(&self) {
        let failure = match catch_unwind(AssertUnwindSafe(|| self.work())) {
            Ok(ended) => ended.err().map(|e| match e {
                // Only a restart can tell which of its files belong to the tree.
                full @ EngineError::DiskFull { .. } => failed("compaction", full),
                other => other,
            }),
            // Some kinds of damage make the library panic.
            Err(_) => {
                let reason = "the library panicked while it compacted".to_owned();
                Some(EngineError::Damaged { during: "compaction", reason })
            }
        };
        self.tables.compactions.state().failure = failure;
        self.tables.compactions.complete_defragmentations(u64::MAX, true);
    }

    fn work(&self) -> std::result::Result<(), EngineError> {
        let failed = |e| error("compaction", e);
        let (compactions, mut progress) =
            (&self.tables.compactions, BTreeMap::<Tree, TreeProgress>::new());
        while compactions.wait() {
            let trees = self.tables.trees();
            let State {
                defragmentations_requested: requested,
                defragmentations_complete: complete,
                ..
            } = *compactions.state();
            progress.retain(|tree, _| trees.contains_key(tree));
            for (tree, handle) in &*trees {
                let progress = progress.entry(*tree).or_default();
                match self.work_on(handle, progress, requested) {
                    Ok(true) => compactions.wake(),
                    Ok(false) => {}
                    // With more runs, the flushes of all trees would wait for this one.
                    Err(damage @ EngineError::Damaged { .. })
                        if handle.lsm().l0_run_count() < RUNS_MAX =>
                    {
                        progress.is_stalled = progress.is_damaged;
                        progress.is_damaged = true;
                        compactions.state().damage = Some(damage);
                    }
                    Err(error) => return Err(error),
                }
                self.tables.delete_unused_files(handle).map_err(failed)?;
            }
            compactions.note_damage(&progress);
            self.tables.measure_backlog();
            if requested > complete {
                let is_full = !self.tables.space.has(0);
                let is_open = |it: &TreeProgress| {
                    let has_work = it.defragmented < Some(requested)
                        || !it.rewrites.is_empty()
                        || it.values.is_defragmenting(requested);
                    has_work && it.retry_from.is_none() && !it.is_damaged
                };
                let is_short = !self.tables.space.can_spare(2 * TABLE_BYTES);
                let lacks_space = |it: &TreeProgress| {
                    it.retry_from.is_some()
                        || it.values.is_defragmentation_partial
                        || it.is_unerased
                        || it.has_skipped && is_short
                };
                if is_full || !progress.values().any(is_open) {
                    let is_partial = is_full || progress.values().any(lacks_space);
                    compactions.complete_defragmentations(requested, is_partial);
                }
            } else {
                // A skipped rewrite counts until the defragmentation has been answered.
                for it in progress.values_mut().filter(|it| it.rewrites.is_empty()) {
                    it.has_skipped &= it.remove_garbage_at.is_some();
                }
            }
        }
        Ok(())
    }

    /// Runs the next steps for a tree. Returns whether there may be more to do.
    fn work_on(
        &self,
        tree: &StoredTree,
        progress: &mut TreeProgress,
        defragmentations: u64,
    ) -> std::result::Result<bool, EngineError> {
        let failed = |e| error("compaction", e);
        // Even a step that writes no table writes a manifest.
        let has_space = || self.tables.space.has(0);
        if progress.is_damaged {
            let version = Some(tree.lsm().current_version().id());
            let is_new = std::mem::replace(&mut progress.settled, version) != version;
            if is_new && tree.lsm().l0_run_count() >= RUNS_LAGGING && has_space() {
                self.merge_level_zero(tree).map_err(failed)?;
            }
            return Ok(false);
        }
        let now = Instant::now();
        let mut has_more =
            progress.values.step(self.tables, self.flushing, tree, defragmentations, now)?;
        if has_space() {
            has_more |= self.step(tree, progress, defragmentations).map_err(failed)?;
        }
        Ok(has_more)
    }

    /// Merging level 0 within itself needs less space, and keeps flushes going.
    fn merge_level_zero(&self, tree: &StoredTree) -> Result<()> {
        let (no_flush, first_new) = (self.exclude_flushes(), tree.lsm().next_table_id());
        match tree.writer(FLUSH_WAIT).compact(Arc::new(PullDown(0, 0)), self.tables.oldest_in_use())
        {
            Err(error) if is_abandoned(&error) => {
                self.tables.compactions.request_space();
                delete_partial_tables(tree, first_new, &no_flush)
            }
            // A damaged table, so the merge has not changed the tree.
            Err(error) if !matches!(error, lsm_tree::Error::Io(_)) => {
                delete_partial_tables(tree, first_new, &no_flush).and(Err(error))
            }
            ended => ended,
        }
    }

    /// Runs a few rewrites and compactions at most. Returns whether there may be more to do.
    fn step(
        &self,
        tree: &StoredTree,
        progress: &mut TreeProgress,
        defragmentations: u64,
    ) -> Result<bool> {
        let mut has_more = self.reclaim(tree, progress)?;
        let version = tree.lsm().current_version().id();
        let may_retry = |(bytes, at)| self.tables.space.bytes() >= bytes || Instant::now() >= at;
        if progress.retry_from.is_none_or(may_retry) {
            let is_retry = progress.retry_from.take().is_some();
            has_more |= self.remove_garbage(tree, progress, defragmentations)?;
            if is_retry || progress.settled != Some(version) {
                self.follow_policy(tree, progress)?;
            }
        } else if tree.lsm().l0_run_count() >= RUNS_LAGGING && progress.settled != Some(version) {
            self.merge_level_zero(tree)?;
        }
        progress.settled = Some(version);
        Ok(has_more || tree.lsm().current_version().id() != version)
    }

    /// Runs the first step of the policy that changes the tree.
    fn follow_policy(&self, tree: &StoredTree, progress: &mut TreeProgress) -> Result<()> {
        let version = tree.lsm().current_version().id();
        let levels = Levels::of(&tree.lsm());
        for step in levels.steps() {
            let strategy: Arc<dyn CompactionStrategy> = match step {
                Step::Merge(from, to) => Arc::new(PullDown(from as u8, to as u8)),
                Step::Move(from, to) => Arc::new(MoveDown(from as u8, to as u8)),
                Step::Leveled => {
                    Arc::new(Leveled::default().with_level_ratio_policy(LEVEL_RATIOS.into()))
                }
            };
            let has_fitted = self.compact(tree, progress, |oldest| {
                tree.writer(COMPACTION_WAIT).compact(strategy, oldest)
            })?;
            if !has_fitted || tree.lsm().current_version().id() != version {
                break;
            }
        }
        Ok(())
    }

    /// Runs a compaction. Returns false if it did not fit on the disk.
    fn compact(
        &self,
        tree: &StoredTree,
        progress: &mut TreeProgress,
        run: impl FnOnce(SeqNo) -> Result<()>,
    ) -> Result<bool> {
        let (free, first_new) = (self.tables.space.bytes(), tree.lsm().next_table_id());
        match run(self.tables.oldest_in_use()) {
            Err(error) if is_abandoned(&error) => {
                self.tables.compactions.request_space();
                progress.retry_from =
                    Some((free.saturating_add(free / 4), Instant::now() + RETRY_AFTER));
                progress.rewrites.clear();
                delete_partial_tables(tree, first_new, &self.exclude_flushes())?;
                Ok(false)
            }
            ended => ended.map(|()| true),
        }
    }

    /// Removes deleted values if that is due, and at first the small tables of a released build.
    /// Returns whether rewrites are left.
    fn remove_garbage(
        &self,
        tree: &StoredTree,
        progress: &mut TreeProgress,
        defragmentations: u64,
    ) -> Result<bool> {
        if !progress.rewrites.is_empty() {
            return self.rewrite_next(tree, progress);
        }
        let before = progress.defragmented.replace(defragmentations);
        if before.unwrap_or(0) < defragmentations {
            progress.is_unerased = false;
            if self.tables.compactions.is_erasing() {
                return self.erase(tree, progress).map(|()| false);
            }
        }
        let fragments =
            before.map_or_else(|| Levels::of(&tree.lsm()).fragmented_ranges(), |_| Vec::new());
        let deleted = tree.deleted_bytes.load(Relaxed);
        let has_garbage = deleted > 0 && tree.lsm().tombstone_count() > 0;
        if !has_garbage {
            tree.deleted_bytes.fetch_sub(deleted, Relaxed);
        }
        let is_much = has_garbage && deleted >= GARBAGE_BYTES_MIN.max(tree.lsm().disk_space() / 4);
        let due_at = progress.remove_garbage_at.unwrap_or_else(|| Instant::now() + GARBAGE_DELAY);
        progress.remove_garbage_at = is_much.then_some(due_at);
        let is_requested =
            before.unwrap_or(0) < defragmentations && tree.lsm().tombstone_count() > 0;
        // A compaction would keep the values that a view can read.
        let is_in_use =
            tree.lsm().get_highest_persisted_seqno() >= Some(self.tables.oldest_in_use());
        let is_due = is_much && !is_in_use && due_at <= Instant::now();
        if !is_due && !is_requested && fragments.is_empty() {
            return Ok(false);
        }
        (progress.remove_garbage_at, progress.has_skipped) = (None, false);
        let removed = if is_in_use { 0 } else { deleted };
        let whole_max = if is_requested { REQUESTED_WHOLE_BYTES_MAX } else { WHOLE_BYTES_MAX };
        if tree.lsm().disk_space() > whole_max
            || !self.tables.space.can_spare(tree.lsm().disk_space())
        {
            let garbage = ranges_with_garbage(&tree.lsm()).into_iter();
            let garbage = garbage.map(|range| (range, LIVE_PERCENT_OF_GARBAGE));
            let fragments = fragments.into_iter().map(|range| (range, LIVE_PERCENT_OF_FRAGMENTS));
            (progress.rewrites, progress.rewritten_bytes) =
                (garbage.chain(fragments).collect(), removed);
        } else if self.compact(tree, progress, |oldest| {
            tree.writer(COMPACTION_WAIT).major_compact(TABLE_BYTES, oldest)
        })? {
            tree.deleted_bytes.fetch_sub(removed, Relaxed);
        }
        Ok(!progress.rewrites.is_empty())
    }

    /// Merges a tree of any size as a whole, since a single dead value can be in any of its tables.
    fn erase(&self, tree: &StoredTree, progress: &mut TreeProgress) -> Result<()> {
        if tree.lsm().table_count() == 0 {
            return Ok(());
        }
        let deleted = tree.deleted_bytes.load(Relaxed);
        let merge = |oldest| tree.writer(COMPACTION_WAIT).major_compact(TABLE_BYTES, oldest);
        if self.tables.space.can_spare(tree.lsm().disk_space())
            && self.compact(tree, progress, merge)?
        {
            tree.deleted_bytes.fetch_sub(deleted, Relaxed);
        } else {
            progress.is_unerased = true;
        }
        Ok(())
    }

    /// Runs one of the planned rewrites. Returns whether it did.
    fn rewrite_next(&self, tree: &StoredTree, progress: &mut TreeProgress) -> Result<bool> {
        // Each rewrite adds to level 0, so the policy must keep up.
        let next = progress.rewrites.pop_if(|_| tree.lsm().l0_run_count() < RUNS_LAGGING);
        let Some((range, live_percent)) = next else { return Ok(false) };
        let has_run = self.rewrite(tree, range, live_percent, FreeSpace::can_spare)?;
        progress.has_skipped |= has_run == Some(false);
        if progress.rewrites.is_empty() && progress.has_skipped {
            progress.remove_garbage_at = Some(Instant::now() + RETRY_AFTER);
        } else if progress.rewrites.is_empty() {
            tree.deleted_bytes.fetch_sub(progress.rewritten_bytes, Relaxed);
        }
        Ok(true)
    }

    /// Rewrites the tables within `range`, if at most `live_percent` of them is needed. Returns
    /// `None` if more is, and otherwise whether the rewrite could run.
    fn rewrite(
        &self,
        tree: &StoredTree,
        range: KeyRange,
        live_percent: u64,
        has_space: fn(&FreeSpace, u64) -> bool,
    ) -> Result<Option<bool>> {
        let Some(rewrite) = Rewrite::plan(&tree.lsm(), range, live_percent)? else {
            return Ok(None);
        };
        let _no_flush = self.exclude_flushes();
        let fits = self.tables.has_room(tree) && has_space(&self.tables.space, rewrite.bytes);
        let has_run = (fits || rewrite.bytes == 0) && rewrite.run(&tree.writer(FLUSH_WAIT))?;
        self.tables.delete_unused_files(tree)?;
        Ok(Some(has_run))
    }

    /// Examines one table if space is needed. Returns whether to go on with the next.
    fn reclaim(&self, handle: &StoredTree, progress: &mut TreeProgress) -> Result<bool> {
        let was_reclaiming = std::mem::take(&mut progress.is_reclaiming);
        let live_percent = match self.tables.compactions.is_space_requested() {
            true => LIVE_PERCENT_WHEN_FULL,
            false if was_reclaiming => LIVE_PERCENT_AFTERWARDS,
            false => {
                progress.examined = Examined::default();
                return Ok(false);
            }
        };
        let Some((table, range)) = progress.examined.next(&handle.lsm()) else {
            progress.examined.forget(progress.postponed.drain(..));
            return Ok(false);
        };
        let Some(has_run) = self.rewrite(handle, range, live_percent, FreeSpace::has)? else {
            return Ok(true);
        };
        progress.is_reclaiming = has_run;
        if !progress.is_reclaiming {
            progress.postponed.push(table);
        }
        Ok(progress.is_reclaiming)
    }

    fn exclude_flushes(&self) -> MutexGuard<'_, ()> {
        self.flushing.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Deletes the files of tables from `first` on that never became part of the tree.
fn delete_partial_tables(
    handle: &StoredTree,
    first: TableId,
    _no_flush: &MutexGuard<'_, ()>,
) -> Result<()> {
    let version = handle.lsm().current_version();
    let used: BTreeSet<TableId> = version.iter_tables().map(|table| table.id()).collect();
    let folder = handle.path().join(lsm_tree::file::TABLES_FOLDER);
    for id in (first..handle.lsm().next_table_id()).filter(|id| !used.contains(id)) {
        super::redo::remove_if_there(&folder.join(id.to_string()))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::memtable::Memtable;
    use crate::engine::{LsmOptions, WriteBatch};

    #[test]
    fn space_is_freed_without_a_compaction_once_no_view_needs_it() {
        let dir = tempfile::tempdir().unwrap();
        let options = LsmOptions { compaction_free_bytes_min: 1 << 60, ..Default::default() };
        let tables = Tables::open(dir.path(), &options).unwrap();
        let flush = |fill: &dyn Fn(&mut WriteBatch)| {
            let (memtable, mut batch) = (Memtable::default(), WriteBatch::new());
            fill(&mut batch);
            memtable.write(batch);
            tables.flush(None, &memtable, 0).unwrap();
        };
        for _ in 0..5 {
            flush(&|batch| _ = batch.put(Tree::Meta, "a", "1").put(Tree::Meta, "b", vec![0; 9999]));
        }
        let handle = tables.trees()[&Tree::Meta].clone();
        let files =
            || handle.path().join(lsm_tree::file::TABLES_FOLDER).read_dir().unwrap().count();
        let compactor = Compactor { tables: &tables, flushing: &Mutex::default() };
        let mut progress = TreeProgress::default();
        while compactor.step(&handle, &mut progress, 0).unwrap() {}
        assert!(progress.retry_from.is_some(), "the compaction was abandoned");
        assert_eq!(files(), 5);

        let view = tables.view(tables.view_stamp(), None);
        flush(&|batch| _ = batch.delete(Tree::Meta, "b"));
        tables.compactions.request_space();
        compactor.reclaim(&handle, &mut progress).unwrap();
        assert_eq!((handle.lsm().table_count(), files()), (1, 7));
        assert!(view.get(Tree::Meta, b"b").unwrap().is_some());
        drop(view);
        tables.delete_unused_files(&handle).unwrap();
        assert_eq!(files(), 1);
        assert_eq!(
            ["a", "b"].map(|key| handle.lsm().get(key, SeqNo::MAX).unwrap()),
            [Some("1".into()), None]
        );
    }
}
