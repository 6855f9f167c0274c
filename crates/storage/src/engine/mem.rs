//! An engine in memory, for the simulator and for tests: it keeps several versions of each key, so
//! that a view costs nothing and a crash can return to any batch since the last persist.
//!
//! Batches are numbered. A version carries its batch's number, and a view is such a number. A
//! version is dropped once a newer one is at or below every live view and the persisted number. The
//! engine is deterministic: no clock, thread or unseeded choice.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::collections::btree_map::{BTreeMap, Entry};
use std::ops::{Bound, RangeBounds};
use std::sync::{Arc, Mutex, MutexGuard};

use atoll_base::checksum::crc32c;
use atoll_base::{Direction, KeyspaceId, Rng};
use bytes::Bytes;

use super::chunked::scan_in_chunks;
use super::damage::DamagedValue;
use super::digest::{self, Digest};
use super::error::{EngineError, Scan};
use super::head::{HEAD_BYTES, Head, LengthScan};
use super::tree::{KeyRange, Pair, Tree, is_empty_range};
use super::value_files::is_separable;
use super::{Backlog, Engine, EngineOp, ReadView, WriteBatch, check_batch};

/// Pairs in a scan's first chunk; each further one doubles. Many scans need only a few pairs.
const SCAN_CHUNK_MIN: usize = 4;
/// The most pairs that a scan copies under one lock.
const SCAN_CHUNK_MAX: usize = 64;

/// The number of a batch, from 1; 0 is before the first.
type BatchNumber = u64;

/// A key's versions, oldest first; `None` is a delete.
type Versions = Vec<(BatchNumber, Option<Bytes>)>;

#[derive(Default)]
struct State {
    trees: BTreeMap<Tree, BTreeMap<Bytes, Versions>>,
    /// The newest batch.
    newest: BatchNumber,
    /// Batches up to here survive a crash.
    persisted: BatchNumber,
    /// The number of live views at each batch number.
    views: BTreeMap<BatchNumber, usize>,
    /// Keys with versions to drop when the oldest visible batch advances.
    untidy: Vec<(Tree, Bytes)>,
    /// The oldest visible batch at the last garbage collection.
    tidied: BatchNumber,
    /// Refuse writes, as a full disk does.
    is_full: bool,
    backlog: Backlog,
    stalled_keyspace: Option<KeyspaceId>,
    /// Reads of these keys fail while they have these values.
    damaged: BTreeMap<(Tree, Bytes), Bytes>,
    /// Reads of these keys fail, whatever their values.
    in_damaged_tables: BTreeSet<(Tree, Bytes)>,
    /// Only [`Engine::verify_blocks`] fails at these keys.
    in_cached_damaged_blocks: BTreeSet<(Tree, Bytes)>,
    has_met_damaged_table: Cell<bool>,
    is_damage_hidden: bool,
    /// Whether damaged values lack a checksum, as if an older format had compressed them.
    lacks_checksums: bool,
    failed_reads: RefCell<Vec<DamagedValue>>,
}

/// Ordered keys in memory. Clones share the data, as a reopened engine on the same disk would.
#[derive(Clone, Default)]
pub struct MemEngine {
    state: Arc<Mutex<State>>,
}

impl MemEngine {
    /// An empty engine.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Simulates a power loss: rolls back to the persisted batch or a later one chosen by `rng`.
    /// Existing views become invalid and read what remains.
    pub fn crash(&self, rng: &mut Rng) {
        let mut state = self.lock();
        let kept = rng.range(state.persisted, state.newest + 1);
        state.forget_after(kept);
    }

    /// Simulates a power loss that drops all unpersisted batches.
    pub fn crash_to_persisted(&self) {
        let mut state = self.lock();
        let kept = state.persisted;
        state.forget_after(kept);
    }

    /// Returns an independent copy of the data that survives every power loss.
    #[must_use]
    pub fn persisted_copy(&self) -> Self {
        let state = self.lock();
        let mut copy = State { trees: state.trees.clone(), ..State::default() };
        copy.forget_after(state.persisted);
        Self { state: Arc::new(Mutex::new(copy)) }
    }

    /// The number of the newest batch, which a persist that begins now includes.
    #[must_use]
    pub fn newest_batch(&self) -> u64 {
        self.lock().newest
    }

    /// Completes a persist that began when `batch` was the newest; later batches may be lost.
    pub fn persist_to(&self, batch: u64) {
        let mut state = self.lock();
        state.persisted = state.persisted.max(batch.min(state.newest));
        state.tidy();
    }

    /// Makes later writes fail with [`EngineError::DiskFull`].
    pub fn fill_disk(&self) {
        self.lock().is_full = true;
    }

    /// Lets writes succeed again.
    pub fn free_disk(&self) {
        self.lock().is_full = false;
    }

    /// Makes reads of the present value of `key` fail with [`EngineError::DamagedValue`].
    ///
    /// # Panics
    /// If the key has no value that is long enough for a value file.
    pub fn damage_value(&self, tree: Tree, key: &[u8]) {
        let mut state = self.lock();
        let value = state.get(tree, key, state.newest).filter(|value| is_separable(value));
        let value = value.expect("the key has a large value");
        state.damaged.insert((tree, Bytes::copy_from_slice(key)), value);
    }

    /// Makes reads of `key` fail with [`EngineError::Damaged`], as a damaged block of a table does.
    pub fn damage_table(&self, tree: Tree, key: &[u8]) {
        self.lock().in_damaged_tables.insert((tree, Bytes::copy_from_slice(key)));
    }

    /// Damages the block of `key` in its file, while reads still get it from the cache.
    pub fn damage_cached_block(&self, tree: Tree, key: &[u8]) {
        self.lock().in_cached_damaged_blocks.insert((tree, Bytes::copy_from_slice(key)));
    }

    /// Ends [`Self::damage_table`] for all keys.
    pub fn repair_tables(&self) {
        self.lock().in_damaged_tables.clear();
    }

    /// Damages the present value of each key that has a large one, as the loss of a value file does.
    /// Returns whether there was any.
    pub fn damage_large_values(&self) -> bool {
        let state = &mut *self.lock();
        for (tree, keys) in state.trees.iter().filter(|(tree, _)| **tree != Tree::Meta) {
            for (key, versions) in keys {
                if let Some(value) = visible(versions, state.newest).filter(|it| is_separable(it)) {
                    state.damaged.insert((*tree, key.clone()), value.clone());
                }
            }
        }
        !state.damaged.is_empty()
    }

    /// Takes the checksum from all damaged values, so that no copy can be recognized.
    pub fn forget_checksums(&self) {
        self.lock().lacks_checksums = true;
    }

    /// Lets reads pass damaged values until [`Self::show_damage`], for a checker.
    pub fn hide_damage(&self) {
        self.lock().is_damage_hidden = true;
    }

    /// Ends [`Self::hide_damage`].
    pub fn show_damage(&self) {
        self.lock().is_damage_hidden = false;
    }

    /// Lets the reads of all values succeed again.
    pub fn repair_values(&self) {
        self.lock().damaged.clear();
    }

    /// Makes this keyspace the only one of [`Engine::stalled_keyspaces`].
    pub fn stall_keyspace(&self, keyspace: KeyspaceId) {
        let mut state = self.lock();
        state.stalled_keyspace = Some(keyspace);
        state.backlog.has_stalled_keyspace = true;
    }

    /// Sets what [`Engine::backlog`] reports.
    pub fn set_backlog(&self, backlog: Backlog) {
        self.lock().backlog = backlog;
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("no code panics while it holds the engine's lock")
    }
}

impl Engine for MemEngine {
    fn backlog(&self) -> Backlog {
        self.lock().backlog
    }

    fn damaged_values(&self) -> Vec<DamagedValue> {
        let state = self.lock();
        let present = state.damaged.iter().filter(|((tree, key), value)| {
            let versions = state.trees.get(tree).and_then(|keys| keys.get(key));
            versions.and_then(|it| visible(it, state.newest)) == Some(value)
        });
        present.map(|((tree, key), value)| state.damaged_value(*tree, key.clone(), value)).collect()
    }

    fn take_failed_reads(&self) -> Vec<DamagedValue> {
        self.lock().failed_reads.take()
    }

    fn table_to_rebuild(&self) -> Option<String> {
        self.lock().has_met_damaged_table.get().then(|| "simulated damage".to_owned())
    }

    fn verify_blocks(&self, tree: Tree, range: KeyRange<'_>) -> Result<(), EngineError> {
        let is_in_range = |key: &[u8]| RangeBounds::<[u8]>::contains(&range, key);
        if self.lock().in_cached_damaged_blocks.iter().any(|it| it.0 == tree && is_in_range(&it.1))
        {
            let reason = "simulated damage".to_owned();
            return Err(EngineError::Damaged { during: "read", reason });
        }
        Ok(())
    }

    fn stalled_keyspaces(&self) -> Vec<KeyspaceId> {
        self.lock().stalled_keyspace.into_iter().collect()
    }

    fn get(&self, tree: Tree, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        let state = self.lock();
        state.read(tree, key, state.newest)
    }

    fn view(&self) -> Box<dyn ReadView> {
        let mut state = self.lock();
        let at = state.newest;
        *state.views.entry(at).or_default() += 1;
        drop(state);
        Box::new(MemView { engine: self.clone(), at })
    }

    fn write(&self, batch: WriteBatch) -> Result<(), EngineError> {
        check_batch(&batch)?;
        let mut state = self.lock();
        if state.is_full {
            return Err(EngineError::DiskFull { during: "write" });
        }
        state.newest += 1;
        for op in batch.into_ops() {
            state.apply(op);
        }
        state.tidy();
        Ok(())
    }

    fn persist(&self) -> Result<(), EngineError> {
        let mut state = self.lock();
        state.persisted = state.newest;
        state.tidy();
        Ok(())
    }

    fn drop_keyspace(&self, keyspace: KeyspaceId) -> Result<(), EngineError> {
        let mut state = self.lock();
        for tree in Tree::of_keyspace(keyspace) {
            state.trees.remove(&tree);
        }
        Ok(())
    }

    fn disk_bytes(&self) -> Result<u64, EngineError> {
        Ok(self.memory_bytes())
    }

    fn memory_bytes(&self) -> u64 {
        let state = self.lock();
        let pairs = state.trees.values().flatten();
        pairs
            .map(|(key, versions)| {
                let values = versions.iter().filter_map(|(_, v)| v.as_ref()).map(Bytes::len);
                (key.len() + values.sum::<usize>()) as u64
            })
            .sum()
    }

    fn check(&self) -> Result<(), EngineError> {
        Ok(())
    }
}

impl State {
    fn damaged_value(&self, tree: Tree, key: Bytes, value: &Bytes) -> DamagedValue {
        DamagedValue {
            tree,
            key,
            head: Head { bytes: value.slice(..HEAD_BYTES), value_len: value.len() },
            checksum: (!self.lacks_checksums).then(|| crc32c(value)),
            is_placeholder: false,
            reason: "simulated damage".to_owned(),
        }
    }

    fn get(&self, tree: Tree, key: &[u8], at: BatchNumber) -> Option<Bytes> {
        visible(self.trees.get(&tree)?.get(key)?, at).cloned()
    }

    fn read(&self, tree: Tree, key: &[u8], at: BatchNumber) -> Result<Option<Bytes>, EngineError> {
        self.check_table(tree, key)?;
        let found = self.get(tree, key, at);
        found.iter().try_for_each(|value| self.check_intact(tree, key, value))?;
        Ok(found)
    }

    fn check_table(&self, tree: Tree, key: &[u8]) -> Result<(), EngineError> {
        if self.in_damaged_tables.iter().any(|place| place.0 == tree && place.1 == key) {
            self.has_met_damaged_table.set(true);
            let reason = "simulated damage".to_owned();
            return Err(EngineError::Damaged { during: "read", reason });
        }
        Ok(())
    }

    fn check_intact(&self, tree: Tree, key: &[u8], value: &Bytes) -> Result<(), EngineError> {
        if self.damaged.is_empty() || self.is_damage_hidden {
            return Ok(());
        }
        let key = Bytes::copy_from_slice(key);
        if self.damaged.get(&(tree, key.clone())) != Some(value) {
            return Ok(());
        }
        let value = self.damaged_value(tree, key, value);
        self.failed_reads.borrow_mut().push(value.clone());
        Err(EngineError::DamagedValue(Box::new(value)))
    }

    fn apply(&mut self, op: EngineOp) {
        match op {
            EngineOp::Put { tree, key, value } => {
                // Writing a damaged value again repairs it.
                self.damaged
                    .retain(|place, old| place.0 != tree || place.1 != key || *old != value);
                self.set(tree, key, Some(value));
            }
            EngineOp::Delete { tree, key } => self.set(tree, key, None),
            EngineOp::DeleteRange { tree, from, to } => {
                let end = to.as_deref().map_or(Bound::Unbounded, Bound::Excluded);
                let range = (Bound::Included(&from[..]), end);
                let pairs = self.chunk(tree, range, Direction::Forward, self.newest, usize::MAX);
                for (key, _) in pairs {
                    self.set(tree, key, None);
                }
            }
        }
    }

    fn set(&mut self, tree: Tree, key: Bytes, value: Option<Bytes>) {
        let pairs = self.trees.entry(tree).or_default();
        let mut known = match pairs.entry(key) {
            Entry::Occupied(known) => known,
            Entry::Vacant(new) => {
                if value.is_some() {
                    new.insert(vec![(self.newest, value)]);
                }
                return;
            }
        };
        let versions = known.get_mut();
        let was_tidy = is_tidy(versions);
        match versions.last_mut() {
            Some(last) if last.0 == self.newest => last.1 = value,
            _ => versions.push((self.newest, value)),
        }
        if was_tidy && !is_tidy(versions) {
            self.untidy.push((tree, known.key().clone()));
        }
    }

    /// Drops versions that no view or crash can expose.
    fn tidy(&mut self) {
        let oldest_view = self.views.keys().next().copied().unwrap_or(self.newest);
        let floor = oldest_view.min(self.persisted);
        if floor == self.tidied {
            return;
        }
        self.tidied = floor;
        let untidy = std::mem::take(&mut self.untidy);
        for (tree, key) in untidy {
            let Some(pairs) = self.trees.get_mut(&tree) else { continue };
            let Some(versions) = pairs.get_mut(&key) else { continue };
            let first = versions.iter().rposition(|(n, _)| *n <= floor).unwrap_or(0);
            versions.drain(..first);
            if versions.len() == 1 && versions[0].1.is_none() && versions[0].0 <= floor {
                pairs.remove(&key);
            } else if !is_tidy(versions) {
                self.untidy.push((tree, key));
            }
        }
    }

    /// Drops every batch after `kept`, which becomes the newest and the persisted one.
    fn forget_after(&mut self, kept: BatchNumber) {
        for pairs in self.trees.values_mut() {
            pairs.retain(|_, versions| {
                versions.retain(|(n, _)| *n <= kept);
                versions.drain(..versions.len().saturating_sub(1));
                versions.first().is_some_and(|(_, value)| value.is_some())
            });
        }
        self.newest = kept;
        self.persisted = kept;
        self.untidy.clear();
    }

    fn chunk(
        &self,
        tree: Tree,
        range: KeyRange<'_>,
        direction: Direction,
        at: BatchNumber,
        count_max: usize,
    ) -> Vec<Pair> {
        let Some(pairs) = self.trees.get(&tree) else { return Vec::new() };
        if is_empty_range(&range) {
            return Vec::new();
        }
        let seen = |(key, versions): (&Bytes, &Versions)| {
            visible(versions, at).map(|value| (key.clone(), value.clone()))
        };
        let range = pairs.range::<[u8], _>(range);
        match direction {
            Direction::Forward => range.filter_map(seen).take(count_max).collect(),
            Direction::Backward => range.rev().filter_map(seen).take(count_max).collect(),
        }
    }
}

/// True when a key has one version, and that is a value.
fn is_tidy(versions: &Versions) -> bool {
    matches!(&versions[..], [(_, Some(_))])
}

fn visible(versions: &Versions, at: BatchNumber) -> Option<&Bytes> {
    versions.iter().rev().find(|(n, _)| *n <= at)?.1.as_ref()
}

struct MemView {
    engine: MemEngine,
    at: BatchNumber,
}

impl ReadView for MemView {
    fn get(&self, tree: Tree, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        self.engine.lock().read(tree, key, self.at)
    }

    fn scan<'a>(&'a self, tree: Tree, range: KeyRange<'_>, direction: Direction) -> Scan<'a> {
        let read = move |range: KeyRange<'_>, count| {
            self.engine.lock().chunk(tree, range, direction, self.at, count)
        };
        let pairs = scan_in_chunks(range, direction, (SCAN_CHUNK_MIN, SCAN_CHUNK_MAX), read);
        let has_damaged_tables = !self.engine.lock().in_damaged_tables.is_empty();
        Box::new(pairs.map(move |(key, value)| {
            if has_damaged_tables {
                self.engine.lock().check_table(tree, &key)?;
            }
            if is_separable(&value) {
                self.engine.lock().check_intact(tree, &key, &value)?;
            }
            Ok((key, value))
        }))
    }

    /// Notes no failed read, since an engine on disk would read no value.
    fn scan_lengths<'a>(&'a self, tree: Tree, range: KeyRange<'_>) -> LengthScan<'a> {
        let direction = Direction::Forward;
        let read = move |range: KeyRange<'_>, count| {
            self.engine.lock().chunk(tree, range, direction, self.at, count)
        };
        let pairs = scan_in_chunks(range, direction, (SCAN_CHUNK_MIN, SCAN_CHUNK_MAX), read);
        Box::new(pairs.map(|(key, value)| Ok((key, value.len()))))
    }

    /// Clones no pair: the simulator compares replicas often.
    fn digest(&self, tree: Tree, range: KeyRange<'_>) -> Result<u64, EngineError> {
        let (state, mut digest) = (self.engine.lock(), Digest::default());
        let pairs = state.trees.get(&tree).filter(|_| !is_empty_range(&range));
        for (key, versions) in pairs.into_iter().flat_map(|t| t.range::<[u8], _>(range)) {
            if let Some(value) = visible(versions, self.at) {
                state.check_intact(tree, key, value)?;
                digest.add(digest::of_pair(key, value));
            }
        }
        Ok(digest.finish())
    }
}

impl Drop for MemView {
    fn drop(&mut self) {
        let mut state = self.engine.lock();
        if let Some(count) = state.views.get_mut(&self.at) {
            *count -= 1;
            if *count == 0 {
                state.views.remove(&self.at);
            }
        }
    }
}
