//! Memtables over tables, and the flush thread.
//!
//! Writes go to the *active* memtable. When it is full or a caller persists, it is *sealed* and
//! replaced; the flush thread writes the sealed one to tables and drops it. Until then the next
//! one may outgrow its size, which [`Backlog`] reports; only at four times its size does a writer
//! wait. What a flush postpones (`engine::postponed`) is in a third memtable.
//!
//! A large batch would lock the active memtable for long. So it is *prepared* as a memtable of its own,
//! and its write seals both. Only then do several memtables wait for their flush.
//!
//! ```text
//!   write -> active --seal--> sealed --flush--> postponed or tables
//!   read  -> active, then sealed, then postponed, then tables
//! ```
//!
//! On a full disk the sealed memtable stays, the flush is retried, and writes are accepted while
//! the active memtable has space. Any other error stops all writes.

use std::collections::VecDeque;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError, RwLock, RwLockReadGuard};
use std::thread::JoinHandle;
use std::time::Duration;

use atoll_base::KeyspaceId;
use bytes::Bytes;

use super::WriteBatch;
use super::backlog::{self, Backlog};
use super::compaction::Compactor;
use super::error::EngineError;
use super::lsm_view::{LsmView, MemtableView};
use super::memtable::{Memtable, NEWEST};
use super::tables::Tables;
use super::tables_view::TablesView;
use super::tree::Tree;

/// How long after a full disk the flush is tried again.
const RETRY_AFTER: Duration = Duration::from_secs(1);
/// How long the thread is idle before it flushes some of the postponed changes.
const POSTPONED_PAUSE: Duration = Duration::from_secs(1);
/// A write waits while the active memtable has this many times its size.
const GROWTH_MAX: u64 = 4;

/// How far the active memtable may outgrow its limit while the disk is full. Entries that the log
/// could still store must be applied, or their replicas would stop until a restart.
const DISK_FULL_OVERFLOW_BYTES: u64 = 512 << 20;

/// Lowers the priority of this thread, in favor of threads that serve
/// requests. Best effort.
fn lower_priority() {
    // Other systems would lower the whole process.
    if cfg!(target_os = "linux") {
        let _ = rustix::process::nice(5);
    }
}

/// The current memtables.
#[derive(Default)]
struct Memtables {
    active: Arc<Memtable>,
    /// Oldest first, which is the order of their flushes.
    sealed: VecDeque<Arc<Memtable>>,
    postponed: Option<Arc<Memtable>>,
}

impl Memtables {
    /// The memtables that take no more writes, oldest first.
    fn closed(&self) -> impl DoubleEndedIterator<Item = &Arc<Memtable>> {
        self.postponed.iter().chain(&self.sealed)
    }

    fn newest_first(&self) -> impl Iterator<Item = &Arc<Memtable>> {
        self.closed().chain([&self.active]).rev()
    }
}

/// Why the last flush failed.
enum Failure {
    DiskFull,
    Damaged(String),
    /// Returned once; later calls get `Poisoned`.
    Other(Option<EngineError>),
}

impl Failure {
    fn of(error: EngineError) -> Self {
        match error {
            EngineError::DiskFull { .. } => Self::DiskFull,
            EngineError::Damaged { reason, .. } => Self::Damaged(reason),
            other => Self::Other(Some(other)),
        }
    }

    fn error(&mut self, during: &'static str) -> EngineError {
        match self {
            Self::DiskFull => EngineError::DiskFull { during },
            Self::Damaged(reason) => EngineError::Damaged { during, reason: reason.clone() },
            Self::Other(first) => first.take().unwrap_or(EngineError::Poisoned { during }),
        }
    }
}

#[derive(Default)]
struct Progress {
    /// Memtables sealed and flushed so far.
    sealed: u64,
    flushed: u64,
    failure: Option<Failure>,
    is_stopping: bool,
    /// A caller waits for a flush that postpones nothing.
    wants_whole_flush: bool,
}

struct Shared {
    tables: Tables,
    /// The size at which a memtable is sealed.
    memtable_bytes: u64,
    memtables: RwLock<Memtables>,
    progress: Mutex<Progress>,
    changed: Condvar,
    /// Held while tables change.
    flushing: Mutex<()>,
    /// A failure other than a full disk.
    is_broken: AtomicBool,
    /// The last flush has found the disk full.
    lacks_space: AtomicBool,
}

/// Memtables over tables.
pub(super) struct LsmStore {
    shared: Arc<Shared>,
    threads: Vec<JoinHandle<()>>,
}

impl LsmStore {
    pub(super) fn start(
        tables: Tables,
        postponed: Option<Memtable>,
        memtable_bytes: u64,
    ) -> std::io::Result<Self> {
        let postponed = postponed.map(Arc::new);
        let shared = Arc::new(Shared {
            tables,
            memtable_bytes,
            memtables: RwLock::new(Memtables { postponed, ..Memtables::default() }),
            progress: Mutex::default(),
            changed: Condvar::new(),
            flushing: Mutex::default(),
            is_broken: AtomicBool::new(false),
            lacks_space: AtomicBool::new(false),
        });
        let mut store = Self { shared, threads: Vec::new() };
        for (name, run) in [("flush", Shared::run as fn(&Shared)), ("compaction", Shared::compact)]
        {
            let (thread, shared) =
                (std::thread::Builder::new().name(name.into()), store.shared.clone());
            store.threads.push(thread.spawn(move || run(&shared))?);
        }
        Ok(store)
    }

    pub(super) fn tables(&self) -> &Tables {
        &self.shared.tables
    }

    /// Applies a batch without range deletes.
    pub(super) fn write(&self, batch: WriteBatch) -> Result<(), EngineError> {
        let shared = &*self.shared;
        let memtable_bytes = shared.memtable_bytes;
        let mut memtables = shared.memtables();
        if memtables.active.bytes() >= GROWTH_MAX * memtable_bytes
            || shared.is_broken.load(Ordering::Relaxed)
        {
            drop(memtables);
            shared.wait_for_space()?;
            memtables = shared.memtables();
        }
        memtables.active.write(batch);
        let is_full = memtables.active.bytes() >= memtable_bytes;
        drop(memtables);
        if is_full {
            shared.seal_if_full(&mut shared.progress());
        }
        Ok(())
    }

    /// Waits until no memtable is queued behind the flush. Returns `false` if flushes fail.
    pub(super) fn wait_for_flushes(&self) -> bool {
        let shared = &*self.shared;
        let is_queued = |it: &mut Progress| it.failure.is_none() && it.sealed > it.flushed + 1;
        let waited = shared.changed.wait_while(shared.progress(), is_queued);
        waited.unwrap_or_else(PoisonError::into_inner).failure.is_none()
    }

    /// Applies prepared changes, and after them a batch without range deletes.
    pub(super) fn write_prepared(
        &self,
        prepared: Arc<Memtable>,
        rest: WriteBatch,
    ) -> Result<(), EngineError> {
        let shared = &*self.shared;
        prepared.write(rest);
        prepared.sort_all();
        let mut progress = shared.progress();
        match &mut progress.failure {
            None | Some(Failure::DiskFull) => {}
            Some(failure) => return Err(failure.error("write")),
        }
        let mut memtables = shared.memtables.write().unwrap_or_else(PoisonError::into_inner);
        let next = Arc::new(memtables.active.successor());
        next.forget_ranges_changed_by(&prepared);
        let earlier = std::mem::replace(&mut memtables.active, next);
        for memtable in [earlier, prepared].into_iter().filter(|it| it.bytes() > 0) {
            memtables.sealed.push_back(memtable);
            progress.sealed += 1;
        }
        shared.changed.notify_all();
        Ok(())
    }

    pub(super) fn get(&self, tree: Tree, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        let stamp = self.shared.tables.stamp();
        let memtables = self.shared.memtables();
        let above = memtables.newest_first().find_map(|it| it.get(tree, key, NEWEST));
        drop(memtables);
        match above {
            Some(value) => Ok(value),
            None => self.shared.tables.get(tree, key, stamp),
        }
    }

    /// Prefetches the memtable entries of these keys into the CPU cache.
    pub(super) fn prefetch(&self, tree: Tree, keys: &[&[u8]]) {
        let memtables = self.shared.memtables();
        memtables.active.prefetch(tree, keys);
        for sealed in &memtables.sealed {
            sealed.prefetch(tree, keys);
        }
    }

    /// The memtables, newest first, and the tables, at one moment.
    pub(super) fn view(&self) -> (Vec<MemtableView>, TablesView) {
        self.shared.view()
    }

    /// Returns when every earlier write survives a power loss.
    pub(super) fn persist(&self) -> Result<(), EngineError> {
        let shared = &*self.shared;
        let mut progress = shared.progress();
        // Memtables are sealed under this lock: what is active now becomes the next one.
        let target = progress.sealed + u64::from(shared.memtables().active.bytes() > 0);
        loop {
            if let Some(failure) = &mut progress.failure {
                return Err(failure.error("persist"));
            }
            if progress.sealed < target {
                shared.seal(&mut progress);
            }
            if progress.flushed >= target {
                return Ok(());
            }
            progress = shared.changed.wait(progress).unwrap_or_else(PoisonError::into_inner);
        }
    }

    /// Returns when the changes that are postponed now are in the tables.
    pub(super) fn flush_postponed(&self) -> Result<(), EngineError> {
        let shared = &*self.shared;
        let mut progress = shared.progress();
        progress.wants_whole_flush = shared.memtables().postponed.is_some();
        shared.changed.notify_all();
        while progress.wants_whole_flush {
            if let Some(failure) = &mut progress.failure {
                return Err(failure.error("persist"));
            }
            progress = shared.changed.wait(progress).unwrap_or_else(PoisonError::into_inner);
        }
        Ok(())
    }

    pub(super) fn backlog(&self) -> Backlog {
        let shared = &*self.shared;
        // Only deletes help a full disk, so they must not be slowed down.
        if shared.lacks_space.load(Ordering::Relaxed) {
            return Backlog::default();
        }
        let flushes = backlog::of_buffer(shared.memtables().active.bytes(), shared.memtable_bytes);
        let has_stalled_keyspace = shared.tables.compactions.has_stalled_keyspace();
        Backlog { flushes, compactions: shared.tables.backlog(), has_stalled_keyspace }
    }

    pub(super) fn drop_keyspace(&self, keyspace: KeyspaceId) -> Result<(), EngineError> {
        let shared = &*self.shared;
        let _flushing = shared.flushing.lock().unwrap_or_else(PoisonError::into_inner);
        let memtables = shared.memtables();
        for memtable in memtables.newest_first() {
            Tree::of_keyspace(keyspace).into_iter().for_each(|tree| memtable.forget(tree));
        }
        let (postponed, sealed) = (memtables.postponed.clone(), memtables.sealed.front().cloned());
        drop(memtables);
        shared.tables.rewrite_redo(keyspace, postponed.as_deref(), sealed.as_deref())?;
        shared.tables.drop_keyspace(keyspace)
    }

    /// Bytes of the memtables.
    pub(super) fn memtable_bytes(&self) -> u64 {
        self.shared.memtables().newest_first().map(|it| it.bytes()).sum()
    }
}

impl Drop for LsmStore {
    fn drop(&mut self) {
        // On failure the log replays these writes.
        let _ = self.persist();
        self.shared.progress().is_stopping = true;
        self.shared.changed.notify_all();
        self.shared.tables.compactions.stop();
        for thread in self.threads.drain(..) {
            let _ = thread.join();
        }
    }
}

impl Shared {
    fn memtables(&self) -> RwLockReadGuard<'_, Memtables> {
        self.memtables.read().unwrap_or_else(PoisonError::into_inner)
    }

    fn progress(&self) -> MutexGuard<'_, Progress> {
        self.progress.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn view(&self) -> (Vec<MemtableView>, TablesView) {
        let stamp = self.tables.view_stamp();
        let memtables = self.memtables();
        let active = Arc::clone(&memtables.active);
        let mut held = vec![MemtableView { number: active.hold(), memtable: active }];
        let closed = memtables.closed().rev().cloned();
        held.extend(closed.map(|memtable| MemtableView { memtable, number: NEWEST }));
        let flushed = memtables.postponed.iter().chain(memtables.sealed.front());
        (held, self.tables.view(stamp, flushed))
    }

    /// Waits until the active memtable has space.
    fn wait_for_space(&self) -> Result<(), EngineError> {
        let mut progress = self.progress();
        loop {
            let overflow = self.memtables().active.bytes().saturating_sub(2 * self.memtable_bytes);
            match &mut progress.failure {
                Some(Failure::DiskFull) if overflow < DISK_FULL_OVERFLOW_BYTES => return Ok(()),
                Some(failure) => return Err(failure.error("write")),
                None => {}
            }
            self.seal_if_full(&mut progress);
            if self.memtables().active.bytes() < GROWTH_MAX * self.memtable_bytes {
                return Ok(());
            }
            progress = self.changed.wait(progress).unwrap_or_else(PoisonError::into_inner);
        }
    }

    fn seal_if_full(&self, progress: &mut Progress) {
        if self.memtables().active.bytes() >= self.memtable_bytes {
            self.seal(progress);
        }
    }

    /// Seals the active memtable, unless it is empty or the one before is not flushed.
    fn seal(&self, progress: &mut Progress) {
        let mut memtables = self.memtables.write().unwrap_or_else(PoisonError::into_inner);
        if memtables.sealed.is_empty() && memtables.active.bytes() > 0 {
            let next = Arc::new(memtables.active.successor());
            let full = std::mem::replace(&mut memtables.active, next);
            memtables.sealed.push_back(full);
            progress.sealed += 1;
            self.changed.notify_all();
        }
    }

    /// The compaction thread.
    fn compact(&self) {
        lower_priority();
        Compactor { tables: &self.tables, flushing: &self.flushing }.run();
    }

    /// The flush thread.
    fn run(&self) {
        lower_priority();
        let mut progress = self.progress();
        loop {
            let Some(memtable) = self.memtables().sealed.front().cloned() else {
                if progress.is_stopping {
                    return;
                }
                progress = self.wait_for_work(progress);
                continue;
            };
            let is_whole = progress.wants_whole_flush;
            drop(progress);
            self.tables.wait_for_compaction();
            let flushing = self.flushing.lock().unwrap_or_else(PoisonError::into_inner);
            let flushed = self.flush(&memtable, is_whole);
            self.tables.compactions.wake();
            progress = self.progress();
            // A drop of a keyspace must find the memtables either before or after the flush.
            let flushed = flushed.map_err(Failure::of).map(|postponed| {
                let mut memtables = self.memtables.write().unwrap_or_else(PoisonError::into_inner);
                memtables.sealed.pop_front();
                memtables.postponed = postponed.map(Arc::new);
            });
            drop(flushing);
            self.lacks_space.store(matches!(flushed, Err(Failure::DiskFull)), Ordering::Relaxed);
            match flushed {
                Ok(()) => {
                    progress.wants_whole_flush &= self.memtables().postponed.is_some();
                    progress.flushed = progress.sealed - self.memtables().sealed.len() as u64;
                    progress.failure = None;
                    self.seal_if_full(&mut progress);
                    self.changed.notify_all();
                    // Freeing a large memtable takes too long to hold a lock.
                    drop(progress);
                    drop(memtable);
                    progress = self.progress();
                }
                Err(Failure::DiskFull) => {
                    self.tables.compactions.request_space();
                    progress.failure = Some(Failure::DiskFull);
                    self.changed.notify_all();
                    if progress.is_stopping {
                        return;
                    }
                    let waited = self.changed.wait_timeout(progress, RETRY_AFTER);
                    progress = waited.unwrap_or_else(PoisonError::into_inner).0;
                }
                Err(failure) => {
                    self.is_broken.store(true, Ordering::Relaxed);
                    progress.failure = Some(failure);
                    self.changed.notify_all();
                    return;
                }
            }
        }
    }

    /// Waits for a change. When postponed changes are due, it seals an empty memtable for them.
    fn wait_for_work<'a>(&self, progress: MutexGuard<'a, Progress>) -> MutexGuard<'a, Progress> {
        if self.memtables().postponed.is_none() {
            return self.changed.wait(progress).unwrap_or_else(PoisonError::into_inner);
        }
        let pause = if progress.wants_whole_flush { Duration::ZERO } else { POSTPONED_PAUSE };
        let waited = self.changed.wait_timeout(progress, pause);
        let (progress, waited) = waited.unwrap_or_else(PoisonError::into_inner);
        let mut memtables = self.memtables.write().unwrap_or_else(PoisonError::into_inner);
        if waited.timed_out() && memtables.sealed.is_empty() {
            // It is not counted, or a persist would take it for the active memtable.
            memtables.sealed.push_back(Arc::default());
        }
        progress
    }

    /// Returns the changes that are postponed afterwards. The caller holds `flushing`.
    fn flush(&self, memtable: &Memtable, is_whole: bool) -> Result<Option<Memtable>, EngineError> {
        // A flush that has lacked space has searched already.
        if !self.lacks_space.load(Ordering::Relaxed) {
            // A table that can't be read is no reason to fail the flush.
            let _ = catch_unwind(AssertUnwindSafe(|| {
                let (memtables, tables) = self.view();
                LsmView { memtables, tables }.find_deleted_ranges(memtable);
            }));
        }
        let postponed = self.memtables().postponed.clone();
        let bytes_max = if is_whole { 0 } else { self.tables.postponed_bytes_max };
        let flush = || self.tables.flush(postponed.as_deref(), memtable, bytes_max);
        // Some kinds of damage make the library panic.
        catch_unwind(AssertUnwindSafe(flush)).unwrap_or_else(|_| {
            let reason = "the library panicked while it flushed".to_owned();
            Err(EngineError::Damaged { during: "flush", reason })
        })
    }
}
