//! The memtable: recent batches in memory.
//!
//! Batches are numbered within their memtable, and a view is such a number. Each key has its newest
//! value, plus older ones that a live view needs. Nothing here is durable: the write-ahead log
//! replays it after a crash.
//!
//! History and change records are written often and read rarely. Writes to their trees are appended
//! to an unsorted tail, which is sorted when the tree is read or flushed.
//!
//! Keys and values are stored in an [`Arena`], which keeps the memory accounting accurate. A
//! version that moves to history within the same memtable is not copied again.

use std::collections::BTreeMap;
use std::ops::{Bound, Range, RangeInclusive};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};

use atoll_base::Direction;
use bytes::Bytes;

pub(super) use super::sorted::BatchNumber;

use super::arena::Arena;
use super::chunked::scan_in_chunks;
use super::deleted_ranges::DeletedRanges;
use super::sorted::{KEY_OVERHEAD_BYTES, Sorted, Versions};
use super::tree::{KeyRange, Tree, is_empty_range};
use super::{EngineOp, WriteBatch};

/// Reads at this number see every batch.
pub(super) const NEWEST: BatchNumber = BatchNumber::MAX;

/// Changes of a scan's first chunk, and of its largest.
const CHUNK_MIN: usize = 32;
const CHUNK_MAX: usize = 256;

/// The memory for the deleted ranges of all trees. Beyond it, the tree with the most loses them.
const DELETED_RANGES_BYTES_MAX: usize = 2 << 20;
/// From this many tombstones in a row, a deletion counts as long.
pub(super) const LONG_DELETION_MIN: usize = 256;

/// A key with its value, or `None` for a tombstone.
pub(super) type Change = (Bytes, Option<Bytes>);

/// Memory per unsorted change besides key and value.
const UNSORTED_OVERHEAD_BYTES: u64 = size_of::<Unsorted>() as u64;

/// A change in the unsorted tail.
struct Unsorted {
    key: Bytes,
    number: BatchNumber,
    value: Option<Bytes>,
}

/// The changes of one tree.
#[derive(Default)]
struct Changes {
    sorted: Sorted,
    /// Changes newer than `sorted`, in write order.
    tail: Tail,
}

/// Changes in write order, in chunks so that growth copies nothing.
#[derive(Default)]
struct Tail {
    pieces: Vec<Vec<Unsorted>>,
}

/// Changes in one piece of a tail.
const PIECE_LEN: usize = 256;

impl Tail {
    fn push(&mut self, waiting: Unsorted) {
        match self.pieces.last_mut() {
            Some(last) if last.len() < PIECE_LEN => last.push(waiting),
            // The first chunk is not preallocated: most trees are small.
            None => self.pieces.push(vec![waiting]),
            Some(_) => {
                let mut piece = Vec::with_capacity(PIECE_LEN);
                piece.push(waiting);
                self.pieces.push(piece);
            }
        }
    }

    fn is_empty(&self) -> bool {
        self.pieces.is_empty()
    }

    fn len(&self) -> usize {
        self.pieces.iter().map(Vec::len).sum()
    }

    fn iter(&self) -> impl Iterator<Item = &Unsorted> {
        self.pieces.iter().flatten()
    }

    /// Removes and returns all changes.
    fn take(&mut self) -> Vec<Unsorted> {
        std::mem::take(&mut self.pieces).into_iter().flatten().collect()
    }
}

#[derive(Default)]
struct State {
    trees: BTreeMap<Tree, Changes>,
    /// The changes of dropped trees, for scans of views below the number of the drop.
    dropped: BTreeMap<Tree, (BatchNumber, Changes)>,
    /// Ranges in which this memtable and all below it have no live key.
    deleted: BTreeMap<Tree, DeletedRanges>,
    /// The memory of these ranges.
    deleted_bytes: usize,
    newest: BatchNumber,
    arena: Arena,
}

/// The number of live views at each batch number.
type Views = BTreeMap<BatchNumber, usize>;

/// All changes of one tree, each key once, in order.
pub(super) type Run = Vec<Change>;

/// Recent batches.
///
/// No lock is held for long: lanes read a memtable while it is flushed.
#[derive(Default)]
pub(super) struct Memtable {
    state: RwLock<State>,
    /// Lock order: `state`, then `views`.
    views: Mutex<Views>,
    bytes: AtomicU64,
}

impl Memtable {
    /// Bytes of memory, roughly.
    pub(super) fn bytes(&self) -> u64 {
        self.bytes.load(Ordering::Relaxed)
    }

    /// Applies a batch without range deletes.
    pub(super) fn write(&self, batch: WriteBatch) {
        let mut state = self.write_state();
        let views = self.views();
        state.newest += 1;
        let mut added = 0;
        for op in batch.into_ops() {
            match op {
                EngineOp::Put { tree, key, value } => {
                    if state.deleted.contains_key(&tree) {
                        state.change_deleted(tree, |ranges| ranges.split(&key));
                    }
                    added += state.set(tree, key, Some(value), &views);
                }
                EngineOp::Delete { tree, key } => added += state.set(tree, key, None, &views),
                EngineOp::DeleteRange { .. } => unreachable!("range deletes were replaced"),
            }
        }
        self.bytes.fetch_add(added, Ordering::Relaxed);
    }

    /// The value or tombstone of `key` at `number`; `None` when the memtable has neither.
    pub(super) fn get(&self, tree: Tree, key: &[u8], number: BatchNumber) -> Option<Option<Bytes>> {
        let state = self.sorted(tree);
        state.trees.get(&tree)?.sorted.get(key)?.at(number).cloned()
    }

    /// Prefetches the memtable entries of these keys into the CPU cache.
    pub(super) fn prefetch(&self, tree: Tree, keys: &[&[u8]]) {
        if let Some(changes) = self.read_state().trees.get(&tree) {
            changes.sorted.prefetch(keys);
        }
    }

    /// Pins the current versions until [`Memtable::release`].
    pub(super) fn hold(&self) -> BatchNumber {
        let state = self.read_state();
        let number = state.newest;
        *self.views().entry(number).or_default() += 1;
        number
    }

    /// Ends a [`Memtable::hold`].
    pub(super) fn release(&self, number: BatchNumber) {
        let mut views = self.views();
        if let Some(count) = views.get_mut(&number) {
            *count -= 1;
            if *count == 0 {
                views.remove(&number);
            }
        }
    }

    /// The changes of `range` that a view at `number` sees. Holds no lock between two chunks.
    pub(super) fn scan<'a>(
        &'a self,
        tree: Tree,
        range: KeyRange<'_>,
        direction: Direction,
        number: BatchNumber,
    ) -> impl Iterator<Item = Change> + use<'a> {
        let read =
            move |range: KeyRange<'_>, count| self.chunk(tree, range, direction, number, count);
        scan_in_chunks(range, direction, (CHUNK_MIN, CHUNK_MAX), read)
    }

    /// Up to `count_max` changes of `range` as seen at `number`, in order.
    pub(super) fn chunk(
        &self,
        tree: Tree,
        range: KeyRange<'_>,
        direction: Direction,
        number: BatchNumber,
        count_max: usize,
    ) -> Vec<Change> {
        let state = self.sorted(tree);
        let changes = match state.dropped.get(&tree) {
            Some((dropped_at, changes)) if number < *dropped_at => Some(changes),
            _ => state.trees.get(&tree),
        };
        let Some(changes) = changes else { return Vec::new() };
        if is_empty_range(&range) {
            return Vec::new();
        }
        let seen = |(key, versions): (&Bytes, &Versions)| {
            versions.at(number).map(|value| (key.clone(), value.clone()))
        };
        let found = changes.sorted.range(range);
        match direction {
            Direction::Forward => found.filter_map(seen).take(count_max).collect(),
            Direction::Backward => found.rev().filter_map(seen).take(count_max).collect(),
        }
    }

    /// An empty memtable that takes the writes after this one.
    pub(super) fn successor(&self) -> Self {
        let state = self.read_state();
        let deleted = state.deleted.iter().map(|(tree, it)| (*tree, it.inherited())).collect();
        let next = State { deleted, deleted_bytes: state.deleted_bytes, ..State::default() };
        Self { state: RwLock::new(next), ..Self::default() }
    }

    /// Sorts the changes of all trees, so that no reader has to.
    pub(super) fn sort_all(&self) {
        let trees: Vec<Tree> = self.read_state().trees.keys().copied().collect();
        trees.into_iter().for_each(|tree| drop(self.sorted(tree)));
    }

    /// Forgets the deleted ranges in which a memtable that goes below this one has changes.
    pub(super) fn forget_ranges_changed_by(&self, below: &Self) {
        let mut state = self.write_state();
        for tree in state.deleted.keys().copied().collect::<Vec<_>>() {
            state.change_deleted(tree, |ranges| {
                ranges.retain(|it| below.chunk(tree, it, Direction::Forward, NEWEST, 1).is_empty());
            });
        }
    }

    /// A range around `key` that is empty for a view at `number` whose newest memtable is this one.
    pub(super) fn deleted_range(
        &self,
        tree: Tree,
        key: &[u8],
        number: BatchNumber,
    ) -> Option<Range<Bytes>> {
        self.read_state().deleted.get(&tree)?.find(key, number)
    }

    /// Notes a range that such a view has found empty, apart from the keys that were put since.
    pub(super) fn note_deleted(&self, tree: Tree, range: Range<Bytes>) {
        let mut state = self.write_state();
        let grown = state.sort_in(tree, &self.views());
        self.bytes.fetch_add(grown, Ordering::Relaxed);
        let bounds = (Bound::Included(&range.start[..]), Bound::Excluded(&range.end[..]));
        let mut since = 0;
        let mut live = Vec::new();
        for (key, versions) in state.trees.get(&tree).iter().flat_map(|it| it.sorted.range(bounds))
        {
            since = since.max(versions.number);
            live.extend(versions.value.is_some().then(|| key.clone()));
        }
        state.change_deleted(tree, |ranges| {
            ranges.add(range, since);
            live.iter().for_each(|key| ranges.split(key));
        });
    }

    /// The long runs of tombstones among current versions, with their lengths.
    pub(super) fn long_deletions(&self) -> Vec<(Tree, RangeInclusive<Bytes>, usize)> {
        let state = self.read_state();
        let mut found = Vec::new();
        for (tree, changes) in state.trees.iter().filter(|it| matches!(it.0, Tree::Current(_))) {
            let mut rest = changes.sorted.iter();
            while let Some((first, _)) = rest.find(|(_, it)| it.value.is_none()) {
                let run = rest.by_ref().take_while(|(_, it)| it.value.is_none());
                if let Some(((last, _), count @ LONG_DELETION_MIN..)) = run.zip(2..).last() {
                    found.push((*tree, first.clone()..=last.clone(), count));
                }
            }
        }
        found
    }

    /// The newest changes of every tree that has any.
    pub(super) fn runs(&self) -> Vec<(Tree, Run)> {
        let trees: Vec<Tree> = self.read_state().trees.keys().copied().collect();
        let runs = trees.into_iter().map(|tree| (tree, self.run(tree)));
        runs.filter(|(_, run)| !run.is_empty()).collect()
    }

    fn run(&self, tree: Tree) -> Run {
        let state = self.read_state();
        let Some(changes) = state.trees.get(&tree) else { return Run::new() };
        let sorted = changes.sorted.iter().map(|(key, versions)| (key, &versions.value));
        let tail = changes.tail.iter().map(|waiting| (&waiting.key, &waiting.value));
        let mut run = Run::with_capacity(changes.sorted.len() + changes.tail.len());
        run.extend(sorted.chain(tail).map(|(key, value)| (key.clone(), value.clone())));
        let has_tail = !changes.tail.is_empty();
        drop(state);
        if has_tail {
            keep_last_changes(&mut run);
        }
        run
    }

    /// Drops a tree's changes. Only scans of the views that hold a number still see them.
    pub(super) fn forget(&self, tree: Tree) {
        let mut state = self.write_state();
        let views = self.views();
        state.forget_deleted(tree);
        if !views.is_empty() {
            state.sort_in(tree, &views);
        }
        if let Some(changes) = state.trees.remove(&tree).filter(|_| !views.is_empty()) {
            state.newest += 1;
            let dropped_at = state.newest;
            state.dropped.entry(tree).or_insert((dropped_at, changes));
        }
    }

    /// The state with all changes of `tree` sorted in.
    fn sorted(&self, tree: Tree) -> RwLockReadGuard<'_, State> {
        loop {
            let state = self.read_state();
            if state.trees.get(&tree).is_none_or(|changes| changes.tail.is_empty()) {
                return state;
            }
            drop(state);
            let mut state = self.write_state();
            let grown = state.sort_in(tree, &self.views());
            self.bytes.fetch_add(grown, Ordering::Relaxed);
        }
    }

    fn views(&self) -> MutexGuard<'_, Views> {
        self.views.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn read_state(&self) -> RwLockReadGuard<'_, State> {
        self.state.read().unwrap_or_else(PoisonError::into_inner)
    }

    fn write_state(&self) -> RwLockWriteGuard<'_, State> {
        self.state.write().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Makes a run of changes that are in write order.
pub(super) fn keep_last_changes(changes: &mut Vec<Change>) {
    sort(changes);
    changes.dedup_by(|later, kept| {
        let is_same = later.0 == kept.0;
        if is_same {
            std::mem::swap(later, kept);
        }
        is_same
    });
}

/// A stable sort by key. To avoid cache misses it first compares a copy of the 16 bytes after the
/// common prefix, which nearly always decides.
fn sort(run: &mut Run) {
    let Some((first, _)) = run.first() else { return };
    let same = |a: &[u8], b: &[u8]| a.iter().zip(b).take_while(|(a, b)| a == b).count();
    let shared = run.iter().fold(first.len(), |shared, (key, _)| same(&first[..shared], key));
    let head = |key: &Bytes| {
        let mut head = [0; 16];
        let rest = &key[shared..key.len().min(shared + head.len())];
        head[..rest.len()].copy_from_slice(rest);
        u128::from_be_bytes(head)
    };
    let mut order: Vec<(u128, usize)> =
        run.iter().enumerate().map(|(place, (key, _))| (head(key), place)).collect();
    order.sort_unstable_by(|a, b| {
        a.0.cmp(&b.0).then_with(|| (&run[a.1].0, a.1).cmp(&(&run[b.1].0, b.1)))
    });
    // Permutes in place, since the memtable still occupies its memory.
    for begin in 0..order.len() {
        let mut to = begin;
        loop {
            let from = std::mem::replace(&mut order[to].1, to);
            if from == begin || from == to {
                break;
            }
            run.swap(to, from);
            to = from;
        }
    }
}

impl State {
    fn change_deleted(&mut self, tree: Tree, change: impl FnOnce(&mut DeletedRanges)) {
        let ranges = self.deleted.entry(tree).or_default();
        self.deleted_bytes -= ranges.bytes();
        change(ranges);
        self.deleted_bytes += ranges.bytes();
        while self.deleted_bytes > DELETED_RANGES_BYTES_MAX
            && let Some((&largest, _)) = self.deleted.iter().max_by_key(|(_, it)| it.bytes())
        {
            self.forget_deleted(largest);
        }
    }

    fn forget_deleted(&mut self, tree: Tree) {
        self.deleted_bytes -= self.deleted.remove(&tree).map_or(0, |it| it.bytes());
    }

    /// Returns by how many bytes the memtable grew.
    fn set(&mut self, tree: Tree, key: Bytes, value: Option<Bytes>, views: &Views) -> u64 {
        let Self { trees, newest: number, arena, .. } = self;
        let changes = trees.entry(tree).or_default();
        let kept = value.map(|value| arena.keep(&value));
        let (value, grown) = kept.map_or((None, 0), |(value, grown)| (Some(value), grown));
        let Tree::Current(_) = tree else {
            changes.tail.push(Unsorted { key: arena.copy(&key), number: *number, value });
            return grown + key.len() as u64 + UNSORTED_OVERHEAD_BYTES;
        };
        let mut added = 0;
        let freed = changes.set(&key, *number, value, views, || {
            added = key.len() as u64 + KEY_OVERHEAD_BYTES;
            arena.copy(&key)
        });
        (grown + added).saturating_sub(freed)
    }

    /// Returns by how many bytes the memtable grew.
    fn sort_in(&mut self, tree: Tree, views: &Views) -> u64 {
        let Some(changes) = self.trees.get_mut(&tree) else { return 0 };
        let mut tail = changes.tail.take();
        let grown = tail.len() as u64 * (KEY_OVERHEAD_BYTES - UNSORTED_OVERHEAD_BYTES);
        // Stable: changes of one key stay in order.
        tail.sort_by(|a, b| a.key.cmp(&b.key));
        for Unsorted { key, number, value } in tail {
            changes.set(&key, number, value, views, || key.clone());
        }
        grown
    }
}

impl Changes {
    /// Returns the bytes freed by replacing a version. A new key is taken from `own_key`, since
    /// `key` may be a slice of a much larger message.
    fn set(
        &mut self,
        key: &[u8],
        number: BatchNumber,
        value: Option<Bytes>,
        views: &Views,
        own_key: impl FnOnce() -> Bytes,
    ) -> u64 {
        let Some(versions) = self.sorted.get_mut(key) else {
            self.sorted.insert(own_key(), Versions { number, value, older: Vec::new() });
            return 0;
        };
        let before = (versions.number, std::mem::replace(&mut versions.value, value));
        versions.number = number;
        if views.is_empty() || views.range(before.0..number).next().is_none() {
            return before.1.map_or(0, |value| Arena::freed(&value));
        }
        versions.older.push(before);
        0
    }
}

#[cfg(test)]
mod tests {
    use atoll_base::Rng;

    use super::*;

    #[test]
    fn changes_are_sorted_by_key_and_those_of_one_key_stay_in_order() {
        let mut rng = Rng::new(3);
        for round in 0..300 {
            let shared = vec![b'k'; rng.below(20) as usize];
            let letters = 1 + rng.below(3);
            let mut run: Run = (0..rng.below(200))
                .map(|n| {
                    let rest = (0..rng.below(20)).map(|_| rng.below(letters) as u8);
                    let key = shared.iter().copied().chain(rest).collect::<Vec<u8>>();
                    (Bytes::from(key), Some(Bytes::copy_from_slice(&n.to_be_bytes())))
                })
                .collect();
            let mut sorted = run.clone();
            sort(&mut sorted);
            run.sort_by(|a, b| a.0.cmp(&b.0));
            assert_eq!(sorted, run, "round {round}");
        }
    }

    #[test]
    fn pending_writes_yield_last_value_per_key() {
        let (mut rng, memtable, tree) = (Rng::new(5), Memtable::default(), Tree::Meta);
        let mut model = BTreeMap::new();
        // More than two pieces of a tail.
        for n in 0..700_u64 {
            let key = Bytes::copy_from_slice(&rng.below(300).to_be_bytes());
            let value = (n % 7 != 0).then(|| Bytes::copy_from_slice(&n.to_be_bytes()));
            let mut batch = WriteBatch::new();
            batch.set(tree, key.clone(), value.clone());
            memtable.write(batch);
            model.insert(key, value);
        }
        let all: Run = model.into_iter().collect();
        assert_eq!(memtable.runs(), [(tree, all.clone())]);
        let keys: Vec<&[u8]> = all.iter().map(|(key, _)| &key[..]).chain([&b"none"[..]]).collect();
        memtable.prefetch(tree, &keys);
        assert!(
            all.iter().all(|(key, value)| memtable.get(tree, key, NEWEST).as_ref() == Some(value))
        );
        // Now it is sorted in.
        memtable.prefetch(tree, &keys);
        assert_eq!(memtable.runs(), [(tree, all)]);
    }
}
