//! The compaction thread.
//!
//! fjall's own workers stop the database when a compaction fails, so they can't give one up. This
//! thread runs the same strategy. When a compaction does not fit on the disk, it deletes the partial
//! output and frees the space of deleted keys table by table (`engine::reclaim`).

use std::collections::{BTreeMap, BTreeSet};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use fjall::Keyspace;
use lsm_tree::compaction::{CompactionStrategy, PullDown};
use lsm_tree::{AbstractTree, Result, TableId};

use super::error::EngineError;
use super::free_space::is_abandoned;
use super::lsm_errors::{error, failed};
use super::reclaim::{Examined, Rewrite};
use super::tables::{RUNS_MAX, Tables};
use super::tree::Tree;

/// How often an idle thread deletes the files that views have released.
const IDLE_INTERVAL: Duration = Duration::from_secs(2);
/// The disk counts as full for this long after a request for space.
const REQUEST_LIFE: Duration = Duration::from_secs(5);
/// An abandoned compaction is tried again after this long, or with a quarter more space.
const RETRY_AFTER: Duration = Duration::from_secs(60);
/// With fewer runs in level 0, the strategy compacts only the other levels.
const STRATEGY_RUNS: usize = 4;
/// A `Meta` tree above this size is compacted less often.
const LARGE_META_BYTES: u64 = 8 << 20;
/// The share of a table that a rewrite may copy while the disk is full, and afterwards.
const LIVE_PERCENT_WHEN_FULL: u64 = 90;
const LIVE_PERCENT_AFTERWARDS: u64 = 25;

/// The signals between the compaction thread and the others.
#[derive(Default)]
pub(super) struct Compactions {
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Default)]
struct State {
    has_work: bool,
    is_stopping: bool,
    space_requested_at: Option<Instant>,
    /// What ended the thread.
    failure: Option<EngineError>,
}

impl Compactions {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn wake(&self) {
        self.state().has_work = true;
        self.changed.notify_one();
    }

    pub(super) fn stop(&self) {
        self.state().is_stopping = true;
        self.wake();
    }

    pub(super) fn request_space(&self) {
        self.state().space_requested_at = Some(Instant::now());
        self.wake();
    }

    pub(super) fn is_space_requested(&self) -> bool {
        self.state().space_requested_at.is_some_and(|at| at.elapsed() < REQUEST_LIFE)
    }

    /// Returns the failure of a compaction, once.
    pub(super) fn check(&self) -> std::result::Result<(), EngineError> {
        self.state().failure.take().map_or(Ok(()), Err)
    }

    /// Waits for work or the idle interval. Returns false when the thread must end.
    fn wait(&self) -> bool {
        let waited = self.changed.wait_timeout_while(self.state(), IDLE_INTERVAL, |s| !s.has_work);
        let mut state = waited.unwrap_or_else(PoisonError::into_inner).0;
        state.has_work = false;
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
    examined: Examined,
    /// Tables whose rewrite could not run. They are tried again after all others.
    postponed: Vec<TableId>,
    /// The last rewrite freed space.
    is_reclaiming: bool,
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
            Ok(ended) => ended.err().map(|e| match error("compaction", e.into()) {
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
    }

    fn work(&self) -> Result<()> {
        let mut progress = BTreeMap::<Tree, TreeProgress>::new();
        while self.tables.compactions.wait() {
            if self.tables.is_library_compacting() {
                continue;
            }
            let trees = self.tables.trees();
            progress.retain(|tree, _| trees.contains_key(tree));
            for (tree, handle) in &*trees {
                // Even a step that writes no table writes a manifest.
                if self.tables.space.has(0)
                    && self.step(*tree, handle, progress.entry(*tree).or_default())?
                {
                    self.tables.compactions.wake();
                }
                self.tables.delete_unused_files(handle)?;
            }
            self.tables.delete_dropped_tables()?;
        }
        Ok(())
    }

    /// Runs at most one rewrite and one compaction. Returns whether there may be more to do.
    fn step(&self, tree: Tree, handle: &Keyspace, progress: &mut TreeProgress) -> Result<bool> {
        let has_more = self.reclaim(handle, progress)?;
        let (version, free) = (handle.tree.current_version().id(), self.tables.space.bytes());
        // Each flush of `Meta` spans the keys of all active shards, so a compaction rewrites their
        // whole history for a few changes.
        let can_wait = tree == Tree::Meta
            && handle.tree.disk_space() > LARGE_META_BYTES
            && (STRATEGY_RUNS..RUNS_MAX / 2).contains(&handle.tree.l0_run_count())
            && !self.tables.compactions.is_space_requested();
        if (progress.settled == Some(version) || can_wait) && progress.retry_from.is_none() {
            return Ok(has_more);
        }
        let first_new = handle.tree.next_table_id();
        if progress.retry_from.is_none_or(|(bytes, at)| free >= bytes || Instant::now() >= at) {
            let fitted = self.compact(handle, handle.config.compaction_strategy.clone())?;
            progress.retry_from =
                (!fitted).then(|| (free.saturating_add(free / 4), Instant::now() + RETRY_AFTER));
            if !fitted {
                delete_partial_tables(handle, first_new, &self.exclude_flushes())?;
            }
        } else if handle.tree.l0_run_count() >= RUNS_MAX / 2 && progress.settled != Some(version) {
            // Merging level 0 within itself needs less space, and keeps flushes going.
            let no_flush = self.exclude_flushes();
            if !self.compact(handle, Arc::new(PullDown(0, 0)))? {
                delete_partial_tables(handle, first_new, &no_flush)?;
            }
        }
        progress.settled = Some(version);
        Ok(has_more || handle.tree.current_version().id() != version)
    }

    /// Returns false if the compaction was abandoned.
    fn compact(&self, handle: &Keyspace, strategy: Arc<dyn CompactionStrategy>) -> Result<bool> {
        match handle.tree.compact(strategy, self.tables.oldest_in_use()) {
            Err(error) if is_abandoned(&error) => {
                self.tables.compactions.request_space();
                Ok(false)
            }
            ended => ended.map(|()| true),
        }
    }

    /// Examines one table if space is needed. Returns whether to go on with the next.
    fn reclaim(&self, handle: &Keyspace, progress: &mut TreeProgress) -> Result<bool> {
        let was_reclaiming = std::mem::take(&mut progress.is_reclaiming);
        let live_percent = match self.tables.compactions.is_space_requested() {
            true => LIVE_PERCENT_WHEN_FULL,
            false if was_reclaiming => LIVE_PERCENT_AFTERWARDS,
            false => {
                progress.examined = Examined::default();
                return Ok(false);
            }
        };
        let Some((table, range)) = progress.examined.next(&handle.tree) else {
            progress.examined.forget(progress.postponed.drain(..));
            return Ok(false);
        };
        let Some(rewrite) = Rewrite::plan(&handle.tree, range, live_percent)? else {
            return Ok(true);
        };
        let _no_flush = self.exclude_flushes();
        if self.tables.has_room(handle) && self.tables.space.has(rewrite.bytes)
            || rewrite.bytes == 0
        {
            progress.is_reclaiming = rewrite.run(&handle.tree)?;
            self.tables.delete_unused_files(handle)?;
        }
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
    handle: &Keyspace,
    first: TableId,
    _no_flush: &MutexGuard<'_, ()>,
) -> Result<()> {
    let version = handle.tree.current_version();
    let used: BTreeSet<TableId> = version.iter_tables().map(|table| table.id()).collect();
    let folder = handle.path().join(lsm_tree::file::TABLES_FOLDER);
    for id in (first..handle.tree.next_table_id()).filter(|id| !used.contains(id)) {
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
    fn large_meta_tree_gathers_more_runs_before_a_compaction() {
        let dir = tempfile::tempdir().unwrap();
        let tables = Tables::open(dir.path(), &LsmOptions::default()).unwrap();
        let compactor = Compactor { tables: &tables, flushing: &Mutex::default() };
        let mut progress = TreeProgress::default();
        let mut runs_after_flush = |bytes| {
            let (memtable, mut batch) = (Memtable::default(), WriteBatch::new());
            batch.put(Tree::Meta, "a", "1").put(Tree::Meta, format!("b{bytes}"), vec![0; bytes]);
            memtable.write(batch);
            tables.flush(&memtable).unwrap();
            let handle = tables.trees()[&Tree::Meta].clone();
            while compactor.step(Tree::Meta, &handle, &mut progress).unwrap() {}
            handle.tree.l0_run_count()
        };
        assert_eq!((0..12).map(|_| runs_after_flush(1)).max(), Some(3));
        runs_after_flush(2 * LARGE_META_BYTES as usize);
        assert_eq!((0..24).map(|_| runs_after_flush(1)).max(), Some(RUNS_MAX / 2 - 1));
    }

    #[test]
    fn space_is_freed_without_a_compaction_once_no_view_needs_it() {
        let dir = tempfile::tempdir().unwrap();
        let options = LsmOptions { compaction_free_bytes_min: 1 << 60, ..Default::default() };
        let tables = Tables::open(dir.path(), &options).unwrap();
        let flush = |fill: &dyn Fn(&mut WriteBatch)| {
            let (memtable, mut batch) = (Memtable::default(), WriteBatch::new());
            fill(&mut batch);
            memtable.write(batch);
            tables.flush(&memtable).unwrap();
        };
        for _ in 0..5 {
            flush(&|batch| _ = batch.put(Tree::Meta, "a", "1").put(Tree::Meta, "b", vec![0; 9999]));
        }
        let handle = tables.trees()[&Tree::Meta].clone();
        let files =
            || handle.path().join(lsm_tree::file::TABLES_FOLDER).read_dir().unwrap().count();
        let compactor = Compactor { tables: &tables, flushing: &Mutex::default() };
        let mut progress = TreeProgress::default();
        while compactor.step(Tree::Meta, &handle, &mut progress).unwrap() {}
        assert!(progress.retry_from.is_some(), "the compaction was abandoned");
        assert_eq!(files(), 5);

        let view = tables.view(tables.view_stamp(), None);
        flush(&|batch| _ = batch.delete(Tree::Meta, "b"));
        tables.compactions.request_space();
        compactor.reclaim(&handle, &mut progress).unwrap();
        assert_eq!((handle.table_count(), files()), (1, 7));
        assert!(view.get(Tree::Meta, b"b").unwrap().is_some());
        drop(view);
        tables.delete_unused_files(&handle).unwrap();
        assert_eq!(files(), 1);
        assert_eq!((handle.get("a").unwrap(), handle.get("b").unwrap()), (Some("1".into()), None));
    }
}
