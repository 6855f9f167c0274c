//! An engine wrapper that stops the node instead of serving corrupt data.
//!
//! The engine's contents can be rebuilt from the log and the other replicas. Its files cannot be
//! trusted after a checksum failure, and a damaged table stays damaged. Therefore:
//!
//! - **DAMAGE-1** No response uses the data of a damaged table. The node writes the marker
//!   `ENGINE-SUSPECT` and restarts. It does so at once only if it can't go on: when a write fails, or a
//!   read of its replica records or of the catalog.
//! - **DAMAGE-2** If the marker or the open shows damage at startup, the engine is renamed to
//!   `engine.damaged` and replaced by one with the replicas that can still be read. The others
//!   replay their logs or wait for a snapshot. They vote meanwhile: votes and acknowledged entries
//!   are in the log, and tombstones also in a [`RecordsFile`].
//! - **DAMAGE-3** An engine that rejects writes after an earlier failure (a full disk, or damage
//!   found by a background thread) aborts the process. The next start verifies all of it.
//! - **DAMAGE-4** A node without peers cannot be rebuilt: it returns the error to the caller, keeps
//!   running and keeps its engine. So does any node for other damage, until its lanes decide on a
//!   rebuild ([`atoll_node::DamagedShards`]).
//! - **DAMAGE-5** Damage that a check finds in a file has not been served. The node continues until
//!   the check orders it to stop, write the marker and start again.

use std::io;
use std::ops::Bound;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use atoll_base::{ClusterFormat, KeyspaceId, work};
use atoll_node::records::{RecordsCopy, is_essential};
use atoll_storage::engine::{DamagedValue, FileVerifier, HeadScan, KeyRange, Scan};
use atoll_storage::{
    Direction, Engine, EngineError, LsmEngine, LsmOptions, ReadView, Tree, WriteBatch,
};
use atoll_transport::fatal::abort;
use bytes::Bytes;

use super::damaged_engine::{self, ENGINE, PROVEN, SET_ASIDE, SUSPECT, unless_missing};
use super::records_file::{RecordsFile, copy_of};
use crate::mutex::lock;

/// So many I/O errors of tables within this time count as damage. A single one may pass.
const IO_ERRORS_MAX: usize = 3;
const IO_ERRORS_WINDOW: Duration = Duration::from_secs(60);

/// The damaged values that are kept until a lane's turn ends.
const FAILED_READS_MAX: usize = 16;

/// Whether the settings name other nodes. Members that were added later count too.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Peers {
    Some,
    None,
}

/// When a node with peers restarts after an operation has met a damaged table (DAMAGE-1).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Restart {
    AtOnce,
    /// Its lanes decide (DAMAGE-7).
    WhenSafe,
}

impl Restart {
    fn after_get(tree: Tree, key: &[u8]) -> Self {
        if is_essential(tree, key) { Self::AtOnce } else { Self::WhenSafe }
    }

    fn after_scan(tree: Tree, (start, _): KeyRange<'_>) -> Self {
        match start {
            Bound::Included(key) | Bound::Excluded(key) => Self::after_get(tree, key),
            Bound::Unbounded => Self::after_get(tree, &[]),
        }
    }
}

/// An engine that aborts the process on failures that could cause a wrong response.
pub(crate) struct GuardedEngine {
    inner: LsmEngine,
    records: RecordsFile,
    guard: Arc<Guard>,
}

struct Guard {
    folder: PathBuf,
    has_peers: AtomicBool,
    /// When reads of tables have lately failed with an I/O error.
    io_errors: Mutex<Vec<Instant>>,
    /// The last damage of a table.
    damaged_table: Mutex<Option<String>>,
    failed_reads: Mutex<Vec<DamagedValue>>,
}

impl GuardedEngine {
    /// Opens the engine of a data folder, replacing it if it is damaged (DAMAGE-2).
    ///
    /// # Errors
    /// If the engine cannot be opened. Damage is an error only on a node without peers.
    pub(crate) fn open(
        folder: &Path,
        options: &LsmOptions,
        peers: Peers,
    ) -> Result<Self, EngineError> {
        let records = RecordsFile::new(folder);
        let kept = records.read();
        let has_peers = peers == Peers::Some || kept.as_ref().is_ok_and(RecordsCopy::has_peers);
        let failed = |e: io::Error| EngineError::Failed { during: "open", source: e.into() };
        let note = std::fs::read_to_string(folder.join(SUSPECT)).ok();
        if note.is_none() {
            damaged_engine::adopt_new(folder).map_err(failed)?;
        }
        damaged_engine::check_whole(&folder.join(ENGINE)).map_err(failed)?;
        let inner = match open_checked(&folder.join(ENGINE), options, note.as_deref()) {
            Ok(engine) => engine,
            Err(error @ EngineError::Damaged { .. }) if has_peers => {
                tracing::error!(%error, aside = %folder.join(SET_ASIDE).display(),
                    "the engine is damaged and was set aside; damaged replicas are rebuilt from \
                     the log and the other nodes; remove the folder when they are");
                damaged_engine::replace(folder, options, &error).map_err(failed)?;
                LsmEngine::open(&folder.join(ENGINE), options.clone())?
            }
            Err(error) => return Err(error),
        };
        let guard = Arc::new(Guard {
            folder: folder.to_owned(),
            has_peers: has_peers.into(),
            io_errors: Mutex::default(),
            damaged_table: Mutex::default(),
            failed_reads: Mutex::default(),
        });
        unless_missing(std::fs::remove_file(folder.join(SUSPECT))).map_err(failed)?;
        if copy_of(&inner)? == RecordsCopy::default() {
            inner.write(kept.map_err(failed)?.restore())?;
        }
        // The last run may have ended after it persisted the engine and before it wrote the file.
        match records.persist(&inner) {
            Ok(_) | Err(EngineError::DiskFull { .. }) => Ok(Self { inner, records, guard }),
            Err(error) => Err(error),
        }
    }
}

fn open_checked(
    path: &Path,
    options: &LsmOptions,
    note: Option<&str>,
) -> Result<LsmEngine, EngineError> {
    if let Some(note) = note
        && note.starts_with(PROVEN)
    {
        return Err(EngineError::Damaged { during: "earlier run", reason: note.to_owned() });
    }
    let engine = LsmEngine::open(path, options.clone())?;
    if let Some(note) = note {
        tracing::warn!(note, "the engine failed in an earlier run: reading all of it");
        // A damaged value does not make the rest suspect, and a read will meet it.
        engine.check_tables()?;
    }
    copy_of(&engine)?;
    Ok(engine)
}

impl Guard {
    /// Returns `result`, or aborts if it shows that the engine cannot be trusted.
    fn watch<T>(&self, result: Result<T, EngineError>, restart: Restart) -> Result<T, EngineError> {
        let Err(error) = &result else { return result };
        let is_rebuilt = match error {
            EngineError::Poisoned { .. } => {
                end(&self.folder, "failed", &error.to_string(), "the log has what the engine lacks")
            }
            EngineError::DamagedValue(value) => {
                let mut failed_reads = lock(&self.failed_reads);
                let is_new =
                    failed_reads.iter().all(|it| it.key != value.key || it.tree != value.tree);
                if is_new && failed_reads.len() < FAILED_READS_MAX {
                    failed_reads.push(DamagedValue::clone(value));
                }
                false
            }
            _ if error.is_damage() || self.is_lasting_io_error(error, Instant::now()) => {
                *lock(&self.damaged_table) = Some(error.to_string());
                restart == Restart::AtOnce && self.has_peers.load(Relaxed)
            }
            _ => false,
        };
        if is_rebuilt {
            restart_for_rebuild(&self.folder, &error.to_string());
        }
        result
    }

    /// Counts an I/O error in a read of a table. Returns whether there were too many.
    fn is_lasting_io_error(&self, error: &EngineError, now: Instant) -> bool {
        if !error.is_io_error() {
            return false;
        }
        let mut times = lock(&self.io_errors);
        times.retain(|at| now.saturating_duration_since(*at) < IO_ERRORS_WINDOW);
        if times.len() + 1 >= IO_ERRORS_MAX {
            return true;
        }
        times.push(now);
        false
    }
}

/// Restarts the process at once, with a new engine that has the replicas which can still be read.
pub(crate) fn restart_for_rebuild(folder: &Path, damage: &str) -> ! {
    end(folder, PROVEN, damage, "it will be rebuilt from the other nodes")
}

fn end(folder: &Path, kind: &str, error: &str, what_then: &str) -> ! {
    // A second thread would truncate the marker while the first ends the process.
    static ENDING: Mutex<()> = Mutex::new(());
    let _first = ENDING.lock();
    // Without the marker, the next run detects the failure again.
    let marked = std::fs::write(folder.join(SUSPECT), format!("{kind}: {error}\n"));
    if kind == PROVEN && marked.is_ok() {
        tracing::error!(error, "restarting to replace the damaged engine");
        let error = crate::restart::restart();
        tracing::error!(%error, "the restart failed");
    }
    abort(&format!(
        "the engine in {} can't be trusted: {error}; this node stops rather than serve from \
             it; start it again: {what_then}",
        folder.join(ENGINE).display()
    ))
}

/// Counts a read of one row, whose value has this length.
fn count_row(value_bytes: usize) {
    work::add(1 + (value_bytes >> 10));
}

fn count_get(found: Result<Option<Bytes>, EngineError>) -> Result<Option<Bytes>, EngineError> {
    count_row(if let Ok(Some(value)) = &found { value.len() } else { 0 });
    found
}

impl Engine for GuardedEngine {
    fn prefetch(&self, tree: Tree, keys: &[&[u8]]) {
        self.inner.prefetch(tree, keys);
    }

    fn get(&self, tree: Tree, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        self.guard.watch(count_get(self.inner.get(tree, key)), Restart::after_get(tree, key))
    }

    fn view(&self) -> Box<dyn ReadView> {
        Box::new(GuardedView { inner: self.inner.view(), guard: self.guard.clone() })
    }

    fn long_view(&self, trees: &[Tree]) -> Box<dyn ReadView> {
        Box::new(GuardedView { inner: self.inner.long_view(trees), guard: self.guard.clone() })
    }

    fn prepare(&self, batch: &mut WriteBatch) {
        if !RecordsCopy::is_changed_by(batch) {
            self.inner.prepare(batch);
        }
    }

    fn write(&self, batch: WriteBatch) -> Result<(), EngineError> {
        work::add(batch.len());
        let changes_records = RecordsCopy::is_changed_by(&batch);
        self.guard.watch(self.inner.write(batch), Restart::AtOnce)?;
        if changes_records {
            self.records.outdate();
        }
        Ok(())
    }

    fn persist(&self) -> Result<(), EngineError> {
        let has_peers = self.guard.watch(self.records.persist(&self.inner), Restart::AtOnce)?;
        self.guard.has_peers.fetch_or(has_peers, Relaxed);
        if let Err(error) = self.guard.watch(self.inner.check_compactions(), Restart::WhenSafe) {
            tracing::error!(%error, "a keyspace is no longer compacted; save it and drop it");
        }
        Ok(())
    }

    fn drop_keyspace(&self, keyspace: KeyspaceId) -> Result<(), EngineError> {
        // If the damage is in another keyspace, the next read or check finds it again.
        *lock(&self.guard.damaged_table) = None;
        self.guard.watch(self.inner.drop_keyspace(keyspace), Restart::AtOnce)
    }

    fn disk_bytes(&self) -> Result<u64, EngineError> {
        self.inner.disk_bytes()
    }

    fn passed_tombstones(&self) -> u64 {
        self.inner.passed_tombstones()
    }

    fn unflushed_bytes(&self) -> u64 {
        self.inner.unflushed_bytes()
    }

    fn backlog(&self) -> atoll_storage::engine::Backlog {
        self.inner.backlog()
    }

    fn stalled_keyspaces(&self) -> Vec<KeyspaceId> {
        self.inner.stalled_keyspaces()
    }

    fn set_format(&self, format: ClusterFormat) {
        self.inner.set_format(format);
    }

    fn reclaim_space(&self) {
        self.inner.reclaim_space();
    }

    fn defragment(&self) -> Result<(), EngineError> {
        self.persist()?;
        self.guard.watch(self.inner.defragment(), Restart::WhenSafe)
    }

    fn erase(&self) -> Result<(), EngineError> {
        self.persist()?;
        self.guard.watch(self.inner.erase(), Restart::WhenSafe)
    }

    fn table_count(&self) -> u64 {
        self.inner.table_count()
    }

    fn memory_bytes(&self) -> u64 {
        self.inner.memory_bytes()
    }

    fn damaged_values(&self) -> Vec<DamagedValue> {
        self.inner.damaged_values()
    }

    fn take_failed_reads(&self) -> Vec<DamagedValue> {
        std::mem::take(&mut lock(&self.guard.failed_reads))
    }

    fn damaged_table(&self) -> Option<String> {
        lock(&self.guard.damaged_table).clone()
    }

    fn table_to_rebuild(&self) -> Option<String> {
        self.damaged_table().filter(|_| self.guard.has_peers.load(Relaxed))
    }

    fn verify_blocks(&self, tree: Tree, range: KeyRange<'_>) -> Result<(), EngineError> {
        self.guard.watch(self.inner.verify_blocks(tree, range), Restart::WhenSafe)
    }

    fn verify_files(&self) -> FileVerifier {
        self.inner.verify_files()
    }

    fn check(&self) -> Result<(), EngineError> {
        self.guard.watch(self.inner.check(), Restart::WhenSafe)
    }
}

struct GuardedView {
    inner: Box<dyn ReadView>,
    guard: Arc<Guard>,
}

impl ReadView for GuardedView {
    fn get(&self, tree: Tree, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        self.guard.watch(count_get(self.inner.get(tree, key)), Restart::after_get(tree, key))
    }

    fn scan<'a>(&'a self, tree: Tree, range: KeyRange<'_>, direction: Direction) -> Scan<'a> {
        work::add(1);
        let pairs = self.inner.scan(tree, range, direction);
        let restart = Restart::after_scan(tree, range);
        Box::new(pairs.map(move |pair| {
            count_row(pair.as_ref().map_or(0, |(_, value)| value.len()));
            self.guard.watch(pair, restart)
        }))
    }

    fn scan_heads<'a>(
        &'a self,
        tree: Tree,
        range: KeyRange<'_>,
        direction: Direction,
    ) -> HeadScan<'a> {
        work::add(1);
        let heads = self.inner.scan_heads(tree, range, direction);
        let restart = Restart::after_scan(tree, range);
        Box::new(heads.map(move |head| {
            work::add(1);
            self.guard.watch(head, restart)
        }))
    }
}

#[cfg(test)]
mod tests {
    use rustix::io::Errno;

    use super::*;
    use crate::driver::disk::damaged_engine::SALVAGED;

    const TREE: Tree = Tree::Current(KeyspaceId(1));

    fn open(folder: &Path, peers: Peers) -> Result<GuardedEngine, EngineError> {
        let options = LsmOptions { format: ClusterFormat::NEWEST, ..LsmOptions::default() };
        GuardedEngine::open(folder, &options, peers)
    }

    fn write_one(folder: &Path) {
        let engine = open(folder, Peers::Some).unwrap();
        let mut batch = WriteBatch::new();
        batch.put(TREE, &b"key"[..], &b"value"[..]);
        engine.write(batch).unwrap();
        engine.persist().unwrap();
    }

    fn value(folder: &Path, peers: Peers) -> Result<Option<Bytes>, EngineError> {
        open(folder, peers)?.get(TREE, b"key")
    }

    #[test]
    fn crash_before_the_last_rename_keeps_the_salvaged_engine() {
        let dir = tempfile::tempdir().unwrap();
        write_one(dir.path());
        std::fs::rename(dir.path().join(ENGINE), dir.path().join(SALVAGED)).unwrap();
        assert!(value(dir.path(), Peers::Some).unwrap().is_some());
    }

    #[test]
    fn only_repeated_io_errors_of_tables_are_damage() {
        let dir = tempfile::tempdir().unwrap();
        let engine = open(dir.path(), Peers::None).unwrap();
        let start = Instant::now();
        let is_damage = |errno: Errno, seconds| {
            let error =
                EngineError::Failed { during: "get", source: io::Error::from(errno).into() };
            engine.guard.is_lasting_io_error(&error, start + Duration::from_secs(seconds))
        };
        assert_eq!([0; 3].map(|at| is_damage(Errno::MFILE, at)), [false; 3]);
        let verdicts = [0, 100, 200, 201, 202].map(|at| is_damage(Errno::IO, at));
        assert_eq!(verdicts, [false, false, false, false, true]);
    }

    #[test]
    fn damaged_table_of_a_keyspace_is_left_to_the_lanes() {
        for peers in [Peers::Some, Peers::None] {
            let dir = tempfile::tempdir().unwrap();
            let engine = open(dir.path(), peers).unwrap();
            let error = EngineError::Damaged { during: "get", reason: "a bit".to_owned() };
            let restart = Restart::after_get(Tree::Current(KeyspaceId::DEFAULT), b"key");
            engine.guard.watch::<()>(Err(error), restart).unwrap_err();
            assert_eq!(engine.table_to_rebuild().is_some(), peers == Peers::Some);
        }
    }

    #[test]
    fn tombstones_outlive_the_engine() {
        let (dir, tombstone) = (tempfile::tempdir().unwrap(), &b"\xfe\0\0\0\0\0\0\0\x07g"[..]);
        let engine = open(dir.path(), Peers::Some).unwrap();
        engine.persist().unwrap();
        let mut batch = WriteBatch::new();
        batch.put(Tree::Meta, tombstone, vec![1, 3]);
        engine.write(batch).unwrap();
        engine.persist().unwrap();
        drop(engine);
        std::fs::remove_dir_all(dir.path().join(ENGINE)).unwrap();
        let engine = open(dir.path(), Peers::Some).unwrap();
        assert_eq!(engine.get(Tree::Meta, tombstone).unwrap().unwrap()[..], [1, 3]);
    }

    #[test]
    fn proven_damage_is_set_aside_only_where_there_are_peers() {
        let dir = tempfile::tempdir().unwrap();
        write_one(dir.path());
        std::fs::write(dir.path().join(SUSPECT), "damaged: a checksum failed\n").unwrap();
        let error = value(dir.path(), Peers::None).unwrap_err();
        assert!(matches!(error, EngineError::Damaged { .. }), "{error}");
        assert_eq!(value(dir.path(), Peers::Some).unwrap(), None);
        assert!(dir.path().join(SET_ASIDE).exists() && !dir.path().join(SUSPECT).exists());
    }

    #[test]
    fn interrupted_replacement_keeps_what_was_moved() {
        let dir = tempfile::tempdir().unwrap();
        let [engine, aside, new] = [ENGINE, SET_ASIDE, SALVAGED].map(|it| dir.path().join(it));
        write_one(dir.path());
        std::fs::rename(&engine, dir.path().join("elsewhere")).unwrap();
        drop(LsmEngine::open(&aside, LsmOptions::default()).unwrap());
        std::fs::write(aside.join("COPIED"), "7\n").unwrap();
        damaged_engine::mark_damaged(dir.path(), "a checksum failed").unwrap();
        let error = value(dir.path(), Peers::Some).unwrap_err();
        assert!(format!("{error:?}").contains("engine.new is missing"), "{error:?}");
        std::fs::rename(dir.path().join("elsewhere"), new).unwrap();
        assert!(value(dir.path(), Peers::Some).unwrap().is_some());
        std::fs::remove_dir_all(&engine).unwrap();
        std::fs::rename(aside, engine).unwrap();
        let error = value(dir.path(), Peers::Some).unwrap_err();
        assert!(format!("{error:?}").contains("lacks the replicas"), "{error:?}");
    }

    #[test]
    fn later_damage_keeps_an_engine_with_a_last_copy() {
        let dir = tempfile::tempdir().unwrap();
        for _ in 0..3 {
            write_one(dir.path());
            damaged_engine::mark_damaged(dir.path(), "a checksum failed").unwrap();
            value(dir.path(), Peers::Some).unwrap();
            std::fs::write(dir.path().join(SET_ASIDE).join("LAST-COPY"), "7\n").unwrap();
        }
        assert!(dir.path().join("engine.damaged.2/LAST-COPY").exists());
    }

    #[test]
    fn after_another_failure_a_sound_engine_is_kept() {
        let dir = tempfile::tempdir().unwrap();
        write_one(dir.path());
        std::fs::write(dir.path().join(SUSPECT), "failed: the disk was full\n").unwrap();
        let found = value(dir.path(), Peers::Some).unwrap();
        assert_eq!(found.as_deref(), Some(&b"value"[..]));
        assert!(!dir.path().join(SET_ASIDE).exists() && !dir.path().join(SUSPECT).exists());
    }
}
