//! Frees the space of the values in value files that are overwritten or deleted.
//!
//! The tables are the only record of which values are live, so nothing else must survive a crash.
//! A *collection* scans them twice, in steps between the compactions:
//!
//! 1. It counts the live bytes of each file, and retires the files that have none. So the oldest
//!    messages of a stream go without being read.
//! 2. If too much garbage is left, it copies the live values of the emptiest files to new ones, adds
//!    their references to level 0, and retires these files too. Small files are merged the same way.
//!
//! A reference is made only to a new file. So the live bytes of a file never grow, and the scans
//! need no view. A collection begins when the flushes' estimate of the new garbage is an eighth of
//! the tree, which bounds its cost per byte that is written. The estimate may miss a few large
//! values, so a tree that has changed is also counted after a pause that bounds the cost per second.
//!
//! A value that can't be read stays in its file, and the file stays until that key is written. The
//! other values of a damaged file are copied.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use bytes::Bytes;
use lsm_tree::{AbstractTree, Guard, SeqNo};

use super::backlog::RUNS_LAGGING;
use super::error::EngineError;
use super::lsm_errors::{error, io_error};
use super::memtable::Run;
use super::reference::Reference;
use super::tables::Tables;
use super::tree_list::StoredTree;

const DURING: &str = "collection of values";
/// One step visits this many keys, and copies this many bytes, at most.
const STEP_KEYS: usize = 1 << 18;
const STEP_BYTES: u64 = 32 << 20;
/// One scan copies this much, or twice the size of the tables. Only then are its files retired.
const SCAN_BYTES_MIN: u64 = 256 << 20;
/// Less garbage than this is left alone.
const GARBAGE_BYTES_MIN: u64 = 256 << 10;
/// Smaller files are merged. A tree may gather one for each mebibyte of its tables, within limits.
const SMALL_FILE_BYTES: u64 = 1 << 20;
const SMALL_FILES_MIN: u64 = 16;
const SMALL_FILES_MAX: u64 = 1024;
/// A defragmentation of more than this keeps the files that are mostly live, unless it erases.
const DEFRAGMENTED_BYTES_MAX: u64 = 4 << 30;
/// A collection that has lacked disk space is tried again after this long.
const RETRY_AFTER: Duration = Duration::from_secs(10);
/// A tree that has changed is counted again after this long, or later if counting all trees
/// would otherwise take more than one part in this many of the time.
const RECOUNT_AFTER: Duration = Duration::from_secs(10);
const RECOUNT_FACTOR: u32 = 10;

/// How much garbage a collection removes, from the weakest goal to the strongest.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Goal {
    /// If a quarter of the bytes is garbage, it copies files until an eighth is left.
    Ordinary,
    /// The disk is full, so it copies all files that would shrink by a tenth.
    Space,
    /// It copies all files that have garbage.
    Defragmentation,
}

/// A file that a collection may retire.
#[derive(Clone, Copy, Default)]
struct Usage {
    number: u64,
    bytes: u64,
    live_bytes: u64,
    /// The length of the live values without compression.
    live_len: u64,
    is_damaged: bool,
}

/// The scan that a collection is in.
enum Phase {
    Counting(BTreeMap<u64, Usage>),
    Copying {
        /// The files whose values this scan copies.
        files: BTreeSet<u64>,
        /// The files of this scan in which a live value can't be read.
        unreadable: BTreeSet<u64>,
        /// The files for later scans, the emptiest one last.
        later: Vec<Usage>,
    },
}

struct Collection {
    goal: Goal,
    phase: Phase,
    /// The last key that the scan has visited.
    after: Option<Bytes>,
}

/// What decides when the next collection is due.
struct LastCollection {
    goal: Goal,
    /// The time of its last step.
    at: Instant,
    /// The version of the tree when it began.
    tree_version: u64,
    /// The number of damaged files then.
    damaged_files: usize,
    /// How long its count took.
    count_duration: Duration,
}

/// The collections of one tree. They run on the compaction thread.
#[derive(Default)]
pub(super) struct ValueCollector {
    current: Option<Collection>,
    /// `None` before the first collection, which finds the garbage of earlier runs.
    last: Option<LastCollection>,
    /// The number of small files after the last collection.
    small_files_left: u64,
    /// The last collection has ended early, because the disk is too full.
    has_lacked_space: bool,
    /// The number of the last defragmentation that was begun.
    last_defragmentation: u64,
    /// That defragmentation has lacked disk space.
    pub(super) is_defragmentation_partial: bool,
}

impl ValueCollector {
    /// Whether the defragmentation with this number has work left.
    pub(super) fn is_defragmenting(&self, requested: u64) -> bool {
        let goal = self.current.as_ref().map(|it| it.goal);
        self.last_defragmentation < requested || goal == Some(Goal::Defragmentation)
    }

    /// Runs one step, if a collection is due. `flushing` excludes flushes. Returns whether there may
    /// be more to do.
    pub(super) fn step(
        &mut self,
        tables: &Tables,
        flushing: &Mutex<()>,
        tree: &StoredTree,
        defragmentations: u64,
        now: Instant,
    ) -> Result<bool, EngineError> {
        let Some(mut collection) =
            self.current.take().or_else(|| self.begin(tables, tree, defragmentations, now))
        else {
            return Ok(false);
        };
        let goal = collection.goal;
        // Each copy adds to level 0, so the compactions must keep up. On a full disk they can't.
        let must_wait =
            tree.lsm().l0_run_count() >= RUNS_LAGGING && !tables.compactions.is_space_requested();
        let is_complete = match &mut collection.phase {
            Phase::Counting(usage) => {
                let began = Instant::now();
                let counted = count(tree, usage, &mut collection.after);
                if let Some(last) = &mut self.last {
                    last.count_duration += began.elapsed();
                }
                counted
            }
            Phase::Copying { .. } if must_wait => {
                self.current = Some(collection);
                return Ok(false);
            }
            Phase::Copying { files, unreadable, .. } => {
                copy(tables, flushing, tree, files, unreadable, &mut collection.after)
            }
        };
        if let Phase::Copying { unreadable, .. } = &collection.phase {
            // Such a file stays, with its dead values.
            self.is_defragmentation_partial |=
                !unreadable.is_empty() && tables.compactions.is_erasing();
        }
        let next = match is_complete {
            Ok(true) => end_scan(tables, tree, collection),
            Ok(false) => Ok(Some(collection)),
            Err(error) => Err(error),
        };
        self.has_lacked_space = matches!(next, Err(EngineError::DiskFull { .. }));
        self.is_defragmentation_partial |= self.has_lacked_space && goal == Goal::Defragmentation;
        self.current = if self.has_lacked_space { None } else { next? };
        self.small_files_left = small_files(tree);
        if let Some(last) = &mut self.last {
            last.at = now;
        }
        Ok(true)
    }

    fn begin(
        &mut self,
        tables: &Tables,
        tree: &StoredTree,
        defragmentations: u64,
        now: Instant,
    ) -> Option<Collection> {
        let is_full = tables.compactions.is_space_requested();
        let mut goal = if is_full { Goal::Space } else { Goal::Ordinary };
        if self.last_defragmentation < defragmentations {
            goal = Goal::Defragmentation;
            (self.last_defragmentation, self.is_defragmentation_partial) =
                (defragmentations, false);
        } else if !self.is_due(tables, tree, goal, now) {
            return None;
        }
        let files = tree.values.files();
        self.last = Some(LastCollection {
            goal,
            at: now,
            tree_version: tree.lsm().current_version().id(),
            damaged_files: files.damaged_count(),
            count_duration: Duration::ZERO,
        });
        if files.is_empty() {
            return None;
        }
        // The order matters: this waits for a flush that has written one of `files`, so the tables
        // then have all references to the files that it leaves out (VALUES-1).
        let in_flush = tables.files_of_flush();
        tree.values.new_garbage_bytes.store(0, Relaxed);
        let complete = files.in_use().filter(|(number, _)| !in_flush.contains(number));
        let usage = complete.map(|(number, file)| {
            let is_damaged = file.is_damaged.load(Relaxed);
            (number, Usage { number, bytes: file.bytes, is_damaged, ..Usage::default() })
        });
        Some(Collection { goal, phase: Phase::Counting(usage.collect()), after: None })
    }

    fn is_due(&self, tables: &Tables, tree: &StoredTree, goal: Goal, now: Instant) -> bool {
        // A stronger goal begins at once.
        let Some(last) = self.last.as_ref().filter(|last| last.goal >= goal) else { return true };
        let tolerated = if goal == Goal::Space { 0 } else { tree.disk_bytes() / 8 };
        let garbage_max = GARBAGE_BYTES_MIN.max(tolerated);
        let has_garbage = tree.values.new_garbage_bytes.load(Relaxed) >= garbage_max;
        let small_files_max =
            (tree.lsm().disk_space() >> 20).clamp(SMALL_FILES_MIN, SMALL_FILES_MAX);
        let has_small_files = small_files(tree) >= self.small_files_left + small_files_max;
        let has_new_damage = tree.values.files().damaged_count() > last.damaged_files;
        let pause = now.saturating_duration_since(last.at);
        let is_retry_due = self.has_lacked_space && pause >= RETRY_AFTER;
        let recount_after = match goal {
            // A full disk can't afford the garbage that the estimate misses.
            Goal::Space => RECOUNT_AFTER,
            _ => RECOUNT_AFTER
                .max(RECOUNT_FACTOR * tables.trees().len() as u32 * last.count_duration),
        };
        let is_recount_due =
            last.tree_version != tree.lsm().current_version().id() && pause >= recount_after;
        has_garbage || has_small_files || has_new_damage || is_retry_due || is_recount_due
    }
}

fn small_files(tree: &StoredTree) -> u64 {
    tree.values.files().in_use().filter(|(_, file)| file.bytes < SMALL_FILE_BYTES).count() as u64
}

/// Retires the files that a complete scan has left without references. Returns the next scan.
fn end_scan(
    tables: &Tables,
    tree: &StoredTree,
    collection: Collection,
) -> Result<Option<Collection>, EngineError> {
    let Collection { goal, phase, .. } = collection;
    let mut chosen = match phase {
        Phase::Counting(usage) => {
            let (live, dead): (Vec<Usage>, Vec<Usage>) =
                usage.into_values().partition(|it| it.live_bytes > 0);
            tables.retire_value_files(tree, dead.iter().map(|it| it.number));
            choose(live, goal, tables.compactions.is_erasing())
        }
        Phase::Copying { files, unreadable, later } => {
            tables.retire_value_files(tree, &files - &unreadable);
            later
        }
    };
    let Some(first) = chosen.pop() else { return Ok(None) };
    let free = if goal == Goal::Space { tables.space.bytes() } else { tables.space.spare_bytes() };
    let bytes_max = SCAN_BYTES_MIN.max(2 * tree.lsm().disk_space()).min(free / 4);
    let (mut files, mut bytes) = (BTreeSet::from([first.number]), first.live_bytes);
    while let Some(next) = chosen.pop_if(|it| bytes + it.live_bytes <= bytes_max) {
        files.insert(next.number);
        bytes += next.live_bytes;
    }
    let fits = match goal {
        Goal::Space => tables.space.has(bytes),
        Goal::Ordinary | Goal::Defragmentation => tables.space.can_spare(bytes),
    };
    if !fits {
        return Err(EngineError::DiskFull { during: DURING });
    }
    let phase = Phase::Copying { files, unreadable: BTreeSet::new(), later: chosen };
    Ok(Some(Collection { goal, phase, after: None }))
}

/// The files whose live values are copied, the emptiest one last.
fn choose(mut files: Vec<Usage>, goal: Goal, is_erasing: bool) -> Vec<Usage> {
    let live_percent = |it: &Usage| 100 * it.live_bytes / it.bytes.max(1);
    files.sort_by_key(live_percent);
    let live: u64 = files.iter().map(|it| it.live_bytes).sum();
    let mut total: u64 = files.iter().map(|it| it.bytes).sum();
    let has_much_garbage = total - total / 4 > live;
    let is_small = |it: &Usage| it.bytes.max(it.live_len) < SMALL_FILE_BYTES;
    let small_files = files.iter().filter(|it| is_small(it)).count() as u64;
    // Merging frees no space.
    let merges = goal != Goal::Space && small_files >= SMALL_FILES_MIN / 2;
    files.retain(|it| {
        let is_wasteful = match goal {
            Goal::Ordinary => has_much_garbage && total - total / 8 > live,
            Goal::Space => live_percent(it) < 90,
            Goal::Defragmentation if live > DEFRAGMENTED_BYTES_MAX && !is_erasing => {
                live_percent(it) < 75
            }
            Goal::Defragmentation => it.live_bytes < it.bytes,
        };
        if is_wasteful {
            total -= it.bytes.saturating_sub(it.live_bytes);
        }
        is_wasteful || merges && is_small(it) || it.is_damaged && goal != Goal::Space
    });
    files.reverse();
    files
}

/// Calls `each` for the newest references from `after` on, until it returns false or the step is
/// over. Returns whether the scan is complete.
fn visit(
    tree: &StoredTree,
    after: &mut Option<Bytes>,
    mut each: impl FnMut(&[u8], Reference) -> Result<bool, EngineError>,
) -> Result<bool, EngineError> {
    let from = after.as_deref().map_or(Bound::Unbounded, Bound::Excluded);
    let entries = tree.lsm().range::<&[u8], _>((from, Bound::Unbounded), SeqNo::MAX, None);
    for (count, entry) in (1..).zip(entries) {
        let (key, stored) = entry.into_inner().map_err(|e| error(DURING, e))?;
        let reference = Reference::of(&stored.into())?;
        let goes_on = reference.map_or(Ok(true), |reference| each(&key, reference))?;
        if !goes_on || count == STEP_KEYS {
            *after = Some(Bytes::copy_from_slice(&key));
            return Ok(false);
        }
    }
    Ok(true)
}

fn count(
    tree: &StoredTree,
    usage: &mut BTreeMap<u64, Usage>,
    after: &mut Option<Bytes>,
) -> Result<bool, EngineError> {
    visit(tree, after, |key, reference| {
        match usage.get_mut(&reference.file) {
            Some(file) => {
                file.live_bytes += u64::from(reference.stored_len);
                file.live_len += u64::from(reference.len);
            }
            None if tree.values.files().contains(reference.file) => {}
            // The read fails, and notes the value as damaged.
            None => drop(tree.values.files().read(key, &reference)),
        }
        Ok(true)
    })
}

/// Moves the next live values of `files` to a new file. Returns whether the scan is complete.
fn copy(
    tables: &Tables,
    flushing: &Mutex<()>,
    tree: &StoredTree,
    files: &BTreeSet<u64>,
    unreadable: &mut BTreeSet<u64>,
    after: &mut Option<Bytes>,
) -> Result<bool, EngineError> {
    let (mut values, mut bytes, all_files) = (Run::new(), 0, tree.values.files());
    let is_complete = visit(tree, after, |key, reference| {
        if files.contains(&reference.file) {
            match all_files.read(key, &reference) {
                Ok(value) => values.push((Bytes::copy_from_slice(key), Some(value))),
                Err(_) => _ = unreadable.insert(reference.file),
            }
            bytes += key.len() as u64 + u64::from(reference.len);
        }
        Ok(bytes < STEP_BYTES)
    })?;
    if values.is_empty() {
        return Ok(is_complete);
    }
    let (number, references) = tree.values.separate(&values).map_err(|e| io_error(DURING, e))?;
    drop(values);
    let _no_flush = flushing.lock().unwrap_or_else(PoisonError::into_inner);
    // A flush may have changed some of the keys meanwhile.
    let mut unchanged = Run::with_capacity(references.len());
    for (key, reference) in references {
        if tree.newest_reference(&key)?.is_some_and(|it| files.contains(&it.file)) {
            unchanged.push((key, reference));
        }
    }
    let fits = tables.has_room(tree) && tables.space.fits(&unchanged);
    if unchanged.is_empty() || !fits {
        tables.retire_value_files(tree, [number]);
        return if fits { Ok(is_complete) } else { Err(EngineError::DiskFull { during: DURING }) };
    }
    tree.ingest(unchanged).map_err(|e| error(DURING, e))?;
    Ok(is_complete)
}
