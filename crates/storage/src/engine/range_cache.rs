//! A cache of key ranges that scans have read from the tables of current versions.
//!
//! A table scan merges the runs of a tree block by block, which costs several times as much as
//! copying the rows. A cached range holds every row of its key span in order, so a later scan reads
//! no table.
//!
//! A view must not see data flushed after its creation. So flushes are counted, and each applies
//! its changes to the cached ranges before it ends ([`RangeCache::renew`]). For the current count:
//!
//! - Only views created at this count insert ranges, in the state after the latest flush. While a
//!   memtable is being flushed, its changes are merged into scanned rows ([`FlushStamp`]). Every
//!   view of this count sees that whole memtable.
//! - Only views of this count read ranges. Such a view was either created after the flush and has
//!   the same tables, or it holds the flushed memtable, which shadows every row in which the tables
//!   or a range that is not yet updated may differ.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Bound;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};

use atoll_base::{Direction, KeyspaceId};
use bytes::Bytes;

use super::memtable::{Change, Memtable, NEWEST, Run};
use super::tree::Tree;

/// Memory per cached range besides its rows.
const RANGE_OVERHEAD_BYTES: usize = 256;
/// Memory per row besides key and value.
const ROW_OVERHEAD_BYTES: usize = 8;
/// A range that a flush would grow beyond this is evicted.
const RENEWED_BYTES_MAX: usize = 64 << 10;

/// The rows of a key span, in order, in one buffer.
#[derive(Default)]
pub(super) struct CachedRange {
    bytes: Vec<u8>,
    /// Where each row's value begins and where it ends; its key begins where the row before ended.
    rows: Vec<(u32, u32)>,
}

/// Cached ranges that do not overlap, up to a number of bytes.
pub(super) struct RangeCache {
    state: RwLock<State>,
    /// Written under the lock of `state`; may be read without it.
    flushes: AtomicU64,
    bytes_max: u64,
}

#[derive(Default)]
struct State {
    /// A flush is in progress and is included in the count.
    is_flushing: bool,
    trees: BTreeMap<KeyspaceId, BTreeMap<Bytes, Slot>>,
    /// The eviction queue; ranges that were read get a second chance.
    queue: VecDeque<(KeyspaceId, Bytes)>,
    bytes: u64,
}

struct Slot {
    /// Exclusive; `None` is the end of the tree.
    to: Option<Bytes>,
    cached_range: Arc<CachedRange>,
    was_read: AtomicBool,
}

/// The flush count and the state of the tables when a view was created.
#[derive(Clone)]
pub(super) struct FlushStamp {
    flushes: u64,
    found: TableState,
}

/// The state of a view's tables.
#[derive(Clone)]
enum TableState {
    /// Unknown: they changed while the view was created.
    Unknown,
    /// As the last flush left them.
    Settled,
    /// They may contain any part of these memtables, of which the oldest is first.
    Flushing(Vec<Arc<Memtable>>),
}

/// The result of a cache lookup.
pub(super) enum Next {
    /// A hit: the range and its exclusive end; `None` is the end of the tree.
    Hit(Arc<CachedRange>, Option<Bytes>),
    /// A miss, with the start of the next cached range, if any.
    Miss(Option<Bytes>),
}

impl CachedRange {
    /// Appends a row; false when its offset would overflow.
    pub(super) fn push(&mut self, key: &[u8], value: &[u8]) -> bool {
        let value_at = self.bytes.len() + key.len();
        let (Ok(value_at), Ok(end)) =
            (u32::try_from(value_at), u32::try_from(value_at + value.len()))
        else {
            return false;
        };
        self.bytes.extend_from_slice(key);
        self.bytes.extend_from_slice(value);
        self.rows.push((value_at, end));
        true
    }

    /// Rows in it.
    pub(super) fn len(&self) -> usize {
        self.rows.len()
    }

    /// Bytes of its rows.
    pub(super) fn bytes(&self) -> usize {
        self.bytes.len()
    }

    fn begin(&self, row: usize) -> usize {
        row.checked_sub(1).map_or(0, |before| self.rows[before].1 as usize)
    }

    pub(super) fn key(&self, row: usize) -> &[u8] {
        &self.bytes[self.begin(row)..self.rows[row].0 as usize]
    }

    /// The first row whose key is `key` or follows it.
    pub(super) fn first_from(&self, key: &[u8]) -> usize {
        let (mut low, mut high) = (0, self.rows.len());
        while low < high {
            let middle = usize::midpoint(low, high);
            if self.key(middle) < key {
                low = middle + 1;
            } else {
                high = middle;
            }
        }
        low
    }

    /// Copies rows into one new buffer, which the returned pairs share.
    pub(super) fn copy(
        &self,
        rows: std::ops::Range<usize>,
    ) -> impl Iterator<Item = (Bytes, Bytes)> + use<> {
        let base = self.begin(rows.start);
        let bytes = Bytes::copy_from_slice(&self.bytes[base..self.begin(rows.end)]);
        let ends: Vec<_> = self.rows[rows].to_vec();
        let mut begin = 0;
        ends.into_iter().map(move |(value_at, end)| {
            let (value_at, end) = (value_at as usize - base, end as usize - base);
            let pair = (bytes.slice(begin..value_at), bytes.slice(value_at..end));
            begin = end;
            pair
        })
    }

    /// A copy with the sorted `changes` applied; `None` when it would be too large.
    fn renewed(&self, changes: &[Change]) -> Option<Self> {
        let mut renewed = Self::default();
        let mut row = 0;
        for (key, value) in changes {
            let until = self.first_from(key);
            renewed.push_rows(self, row..until)?;
            row = until + usize::from(until < self.len() && self.key(until) == key);
            if let Some(value) = value {
                renewed.push(key, value).then_some(())?;
            }
        }
        renewed.push_rows(self, row..self.len())?;
        (renewed.bytes.len() <= RENEWED_BYTES_MAX).then_some(renewed)
    }

    fn push_rows(&mut self, of: &Self, rows: std::ops::Range<usize>) -> Option<()> {
        for row in rows {
            let (value_at, end) = of.rows[row];
            self.push(of.key(row), &of.bytes[value_at as usize..end as usize]).then_some(())?;
        }
        Some(())
    }

    fn trim(&mut self) {
        self.bytes.shrink_to_fit();
        self.rows.shrink_to_fit();
    }

    fn cost(&self) -> u64 {
        let rows = self.rows.capacity() * ROW_OVERHEAD_BYTES;
        (self.bytes.capacity() + rows + RANGE_OVERHEAD_BYTES) as u64
    }
}

impl RangeCache {
    /// A cache of at most `bytes_max`; 0 disables it.
    pub(super) fn new(bytes_max: u64) -> Self {
        Self { state: RwLock::default(), flushes: AtomicU64::new(0), bytes_max }
    }

    /// Must be called before the memtables are read.
    pub(super) fn stamp(&self) -> FlushStamp {
        FlushStamp { flushes: self.flushes.load(Ordering::SeqCst), found: TableState::Unknown }
    }

    /// Completes `stamp` after the tables' snapshot was taken. `flushed` are the memtables that a
    /// flush takes its changes from, oldest first.
    pub(super) fn settle<'a>(
        &self,
        stamp: FlushStamp,
        flushed: impl IntoIterator<Item = &'a Arc<Memtable>>,
    ) -> FlushStamp {
        let state = self.read();
        let found = match state.is_flushing {
            _ if self.flushes.load(Ordering::SeqCst) != stamp.flushes => TableState::Unknown,
            false => TableState::Settled,
            true => match Vec::from_iter(flushed.into_iter().cloned()) {
                none if none.is_empty() => TableState::Unknown,
                memtables => TableState::Flushing(memtables),
            },
        };
        FlushStamp { found, ..stamp }
    }

    /// Looks up `key` for a view created at `stamp`.
    pub(super) fn next(&self, keyspace: KeyspaceId, key: &[u8], stamp: &FlushStamp) -> Next {
        let state = self.read();
        let Some(tree) = state.trees.get(&keyspace) else { return Next::Miss(None) };
        if self.flushes.load(Ordering::SeqCst) != stamp.flushes {
            return Next::Miss(None);
        }
        let before = tree.range::<[u8], _>((Bound::Unbounded, Bound::Included(key))).next_back();
        if let Some((_, slot)) = before
            && slot.to.as_ref().is_none_or(|to| key < to)
        {
            slot.was_read.store(true, Ordering::Relaxed);
            return Next::Hit(Arc::clone(&slot.cached_range), slot.to.clone());
        }
        let after = tree.range::<[u8], _>((Bound::Excluded(key), Bound::Unbounded)).next();
        Next::Miss(after.map(|(from, _)| from.clone()))
    }

    /// Caches the tables' rows from `from` to `to` (exclusive; `None` is the end of the tree),
    /// unless they are outdated or overlap a cached range.
    pub(super) fn keep(
        &self,
        keyspace: KeyspaceId,
        (from, to): (Bytes, Option<Bytes>),
        mut cached_range: CachedRange,
        stamp: &FlushStamp,
    ) {
        match &stamp.found {
            TableState::Unknown => return,
            TableState::Settled => {}
            TableState::Flushing(memtables) => {
                let end = to.as_deref().map_or(Bound::Unbounded, Bound::Excluded);
                let span = (Bound::Included(&from[..]), end);
                let tree = Tree::Current(keyspace);
                for it in memtables {
                    let changes = it.chunk(tree, span, Direction::Forward, NEWEST, usize::MAX);
                    if !changes.is_empty() {
                        let Some(renewed) = cached_range.renewed(&changes) else { return };
                        cached_range = renewed;
                    }
                }
            }
        }
        cached_range.trim();
        let cost = cached_range.cost() + from.len() as u64;
        if cost > self.bytes_max {
            return;
        }
        let mut state = self.write();
        if self.flushes.load(Ordering::SeqCst) != stamp.flushes {
            return;
        }
        let tree = state.trees.entry(keyspace).or_default();
        let end = to.as_deref().map_or(Bound::Unbounded, Bound::Excluded);
        let before = tree.range::<[u8], _>((Bound::Unbounded, end)).next_back();
        if before.is_some_and(|(_, slot)| slot.to.as_ref().is_none_or(|to| *to > from)) {
            return;
        }
        let cached_range = Arc::new(cached_range);
        tree.insert(from.clone(), Slot { to, cached_range, was_read: AtomicBool::new(false) });
        state.queue.push_back((keyspace, from));
        state.bytes += cost;
        state.evict(self.bytes_max);
    }

    /// Must be called before a flush changes any table.
    pub(super) fn flush_begins(&self) {
        let mut state = self.write();
        state.is_flushing = true;
        self.flushes.fetch_add(1, Ordering::SeqCst);
    }

    /// Must be called after a flush has changed all tables.
    pub(super) fn flush_ended(&self) {
        let mut state = self.write();
        state.is_flushing = false;
        // A view that is being created may have the tables from before the last run.
        self.flushes.fetch_add(1, Ordering::SeqCst);
    }

    /// Applies a flushed run to the ranges already cached; adds none.
    pub(super) fn renew(&self, tree: Tree, run: &Run) {
        let Tree::Current(keyspace) = tree else { return };
        let mut state = self.write();
        self.flushes.fetch_add(1, Ordering::SeqCst);
        let tree = state.trees.entry(keyspace).or_default();
        let changed = tree.iter().filter_map(|(from, slot)| {
            let begin = run.partition_point(|(key, _)| key < from);
            let in_span = |(key, _): &Change| slot.to.as_ref().is_none_or(|to| key < to);
            let end = begin + run[begin..].partition_point(in_span);
            (begin < end).then(|| (from.clone(), Arc::clone(&slot.cached_range), begin..end))
        });
        let changed: Vec<_> = changed.collect();
        drop(state);
        // The lock is released for readers; ranges that they insert include this flush.
        for (from, cached_range, changes) in changed {
            let renewed = cached_range.renewed(&run[changes]);
            let mut state = self.write();
            state.replace(keyspace, &from, &cached_range, renewed);
            state.evict(self.bytes_max);
        }
    }

    /// Evicts a keyspace's ranges.
    pub(super) fn forget(&self, keyspace: KeyspaceId) {
        let mut state = self.write();
        self.flushes.fetch_add(1, Ordering::SeqCst);
        state.forget(keyspace);
    }

    /// Bytes of the cached ranges.
    pub(super) fn bytes(&self) -> u64 {
        self.read().bytes
    }

    fn read(&self) -> RwLockReadGuard<'_, State> {
        self.state.read().unwrap_or_else(PoisonError::into_inner)
    }

    fn write(&self) -> RwLockWriteGuard<'_, State> {
        self.state.write().unwrap_or_else(PoisonError::into_inner)
    }
}

impl State {
    /// Evicts ranges in approximate LRU order until the rest fits.
    fn evict(&mut self, bytes_max: u64) {
        while self.bytes > bytes_max {
            let Some((keyspace, from)) = self.queue.pop_front() else { return };
            let Some(tree) = self.trees.get_mut(&keyspace) else { continue };
            let Some(slot) = tree.get(&from) else { continue };
            if slot.was_read.swap(false, Ordering::Relaxed) {
                self.queue.push_back((keyspace, from));
                continue;
            }
            self.bytes -= slot.cached_range.cost() + from.len() as u64;
            tree.remove(&from);
        }
    }

    /// Replaces `cached_range` with `renewed`, if it is still cached.
    fn replace(
        &mut self,
        keyspace: KeyspaceId,
        from: &Bytes,
        cached_range: &Arc<CachedRange>,
        renewed: Option<CachedRange>,
    ) {
        let Some(tree) = self.trees.get_mut(&keyspace) else { return };
        let Some(slot) = tree.get_mut(from) else { return };
        if !Arc::ptr_eq(&slot.cached_range, cached_range) {
            return;
        }
        self.bytes -= cached_range.cost();
        if let Some(mut renewed) = renewed {
            renewed.trim();
            self.bytes += renewed.cost();
            slot.cached_range = Arc::new(renewed);
            return;
        }
        self.bytes -= from.len() as u64;
        tree.remove(from);
        self.queue.retain(|(of, slot)| *of != keyspace || slot != from);
    }

    fn forget(&mut self, keyspace: KeyspaceId) {
        let Some(tree) = self.trees.remove(&keyspace) else { return };
        let costs = tree.iter().map(|(from, slot)| slot.cached_range.cost() + from.len() as u64);
        self.bytes -= costs.sum::<u64>();
        self.queue.retain(|(of, _)| *of != keyspace);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::WriteBatch;

    const KEYSPACE: KeyspaceId = KeyspaceId(1);
    const TREE: Tree = Tree::Current(KEYSPACE);

    fn b(text: &'static str) -> Bytes {
        Bytes::from_static(text.as_bytes())
    }

    fn cached_range(keys: &[&str]) -> CachedRange {
        let mut cached_range = CachedRange::default();
        keys.iter().for_each(|key| assert!(cached_range.push(key.as_bytes(), b"value")));
        cached_range
    }

    fn keep(range_cache: &RangeCache, span: (&'static str, &'static str), stamp: &FlushStamp) {
        let (from, to) = (b(span.0), Some(b(span.1)));
        range_cache.keep(KEYSPACE, (from, to), cached_range(&[span.0]), stamp);
    }

    /// The stamp of a new view while no flush is in progress.
    fn settled(range_cache: &RangeCache) -> FlushStamp {
        range_cache.settle(range_cache.stamp(), None)
    }

    /// Whether `key` is in a cached range for a view that is made now.
    fn knows(range_cache: &RangeCache, key: &str) -> bool {
        let stamp = range_cache.stamp();
        matches!(range_cache.next(KEYSPACE, key.as_bytes(), &stamp), Next::Hit(..))
    }

    #[test]
    fn rows_are_found_by_key_and_copied() {
        let cached_range = cached_range(&["b", "d", "dd"]);
        assert_eq!(
            ["a", "b", "c", "dc", "e"].map(|k| cached_range.first_from(k.as_bytes())),
            [0, 0, 1, 2, 3]
        );
        let copy: Vec<_> = cached_range.copy(1..3).collect();
        assert_eq!(copy, [(b("d"), b("value")), (b("dd"), b("value"))]);
        assert_eq!(cached_range.copy(3..3).count(), 0);
    }

    #[test]
    fn cached_ranges_report_ends_and_gaps() {
        let range_cache = RangeCache::new(1 << 20);
        let now = settled(&range_cache);
        keep(&range_cache, ("c", "e"), &now);
        keep(&range_cache, ("g", "i"), &now);
        let end = |key: &str| match range_cache.next(KEYSPACE, key.as_bytes(), &now) {
            Next::Hit(_, end) => ("kept", end),
            Next::Miss(end) => ("unknown", end),
        };
        assert_eq!(
            ["a", "c", "dz"].map(end),
            [("unknown", Some(b("c"))), ("kept", Some(b("e"))), ("kept", Some(b("e"))),]
        );
        assert_eq!([end("e"), end("i")], [("unknown", Some(b("g"))), ("unknown", None)]);
        let bytes = range_cache.bytes();
        for overlap in [("a", "d"), ("d", "f"), ("d", "dd"), ("a", "z")] {
            keep(&range_cache, overlap, &now);
        }
        range_cache.keep(KEYSPACE, (b("h"), None), cached_range(&["h"]), &now);
        assert_eq!(range_cache.bytes(), bytes, "nothing is kept twice");
        keep(&range_cache, ("e", "g"), &now);
        assert!(range_cache.bytes() > bytes && knows(&range_cache, "f"));
    }

    /// The rows from `key` on to the end of its cached range; `None` where there is none.
    fn rows(range_cache: &RangeCache, key: &str) -> Option<String> {
        let now = range_cache.stamp();
        let Next::Hit(cached_range, _) = range_cache.next(KEYSPACE, key.as_bytes(), &now) else {
            return None;
        };
        let pairs = cached_range.copy(cached_range.first_from(key.as_bytes())..cached_range.len());
        let text = |b: &Bytes| String::from_utf8_lossy(b).into_owned();
        Some(pairs.map(|(k, v)| text(&k) + "=" + &text(&v)).collect::<Vec<_>>().join(" "))
    }

    #[test]
    fn flush_updates_only_cached_ranges() {
        let range_cache = RangeCache::new(1 << 20);
        let now = settled(&range_cache);
        let span = (b("b"), Some(b("m")));
        range_cache.keep(KEYSPACE, span, cached_range(&["b", "c", "e", "g"]), &now);
        keep(&range_cache, ("m", "n"), &now);
        range_cache.renew(Tree::History(KEYSPACE), &vec![(b("b"), None)]);
        range_cache.renew(Tree::Current(KeyspaceId(2)), &vec![(b("b"), None)]);
        let change = |key, value: &'static str| (b(key), (!value.is_empty()).then(|| b(value)));
        let run =
            [("a", "0"), ("c", "1"), ("d", "2"), ("e", ""), ("f", ""), ("h", "3"), ("x", "4")];
        range_cache.renew(TREE, &run.map(|(key, value)| change(key, value)).to_vec());
        assert_eq!(rows(&range_cache, "b").unwrap(), "b=value c=1 d=2 g=value h=3");
        assert_eq!(rows(&range_cache, "m").unwrap(), "m=value");
        assert_eq!((rows(&range_cache, "a"), rows(&range_cache, "x")), (None, None));
        range_cache.renew(TREE, &vec![(b("m"), None)]);
        assert_eq!(rows(&range_cache, "m").unwrap(), "", "known to be empty");
        range_cache.forget(KeyspaceId(2));
        assert!(knows(&range_cache, "b"));
        range_cache.renew(TREE, &vec![(b("b"), Some(Bytes::from(vec![0; RENEWED_BYTES_MAX])))]);
        assert_eq!(
            (knows(&range_cache, "b"), knows(&range_cache, "m")),
            (false, true),
            "too large"
        );
        range_cache.forget(KEYSPACE);
        assert_eq!((knows(&range_cache, "m"), range_cache.bytes()), (false, 0));
    }

    #[test]
    fn growing_ranges_respect_the_byte_limit() {
        let range_cache = RangeCache::new(20_000);
        let key = |n: u32| Bytes::copy_from_slice(&n.to_be_bytes());
        for n in 0..10 {
            let now = settled(&range_cache);
            let span = (key(100 * n), Some(key(100 * n + 100)));
            range_cache.keep(KEYSPACE, span, CachedRange::default(), &now);
        }
        for n in 0..1_000 {
            range_cache.renew(TREE, &vec![(key(n), Some(Bytes::from_static(&[7; 100])))]);
            assert!(range_cache.bytes() <= 20_000, "{} bytes", range_cache.bytes());
        }
        assert!(range_cache.bytes() > 5_000);
        range_cache.forget(KEYSPACE);
        assert_eq!(range_cache.bytes(), 0);
    }

    #[test]
    fn old_views_bypass_the_cache() {
        let range_cache = RangeCache::new(1 << 20);
        let before = settled(&range_cache);
        keep(&range_cache, ("a", "c"), &before);
        range_cache.renew(TREE, &vec![(b("x"), None)]);
        assert!(knows(&range_cache, "a"));
        assert!(matches!(range_cache.next(KEYSPACE, b"a", &before), Next::Miss(None)));
        keep(&range_cache, ("m", "n"), &before);
        keep(&range_cache, ("p", "q"), &range_cache.stamp());
        let changed_meanwhile = range_cache.settle(before, None);
        keep(&range_cache, ("r", "s"), &changed_meanwhile);
        assert_eq!(["m", "p", "r"].map(|key| knows(&range_cache, key)), [false; 3]);
    }

    #[test]
    fn scan_during_flush_caches_new_values() {
        let range_cache = RangeCache::new(1 << 20);
        let memtable = Arc::new(Memtable::default());
        let mut batch = WriteBatch::new();
        batch.put(TREE, b("a"), b("new")).delete(TREE, b("c")).put(TREE, b("d"), b("of another"));
        memtable.write(batch);
        // It waits to be flushed: the tables have nothing of it.
        let waiting = range_cache.settle(range_cache.stamp(), Some(&memtable));
        let found = || cached_range(&["a", "b", "c"]);
        range_cache.keep(KEYSPACE, (b("a"), Some(b("d"))), found(), &waiting);
        assert_eq!(rows(&range_cache, "a").unwrap(), "a=value b=value c=value");
        range_cache.forget(KEYSPACE);
        range_cache.flush_begins();
        assert!(!knows(&range_cache, "a"));
        let beside = range_cache.settle(range_cache.stamp(), Some(&memtable));
        range_cache.keep(KEYSPACE, (b("a"), Some(b("d"))), found(), &waiting);
        assert_eq!(rows(&range_cache, "a"), None, "its tables may have been any");
        range_cache.keep(KEYSPACE, (b("a"), Some(b("d"))), found(), &beside);
        assert_eq!(rows(&range_cache, "a").unwrap(), "a=new b=value");
        range_cache.flush_ended();
        keep(&range_cache, ("m", "n"), &range_cache.settle(range_cache.stamp(), Some(&memtable)));
        assert_eq!(rows(&range_cache, "m").unwrap(), "m=value", "all of it is in the tables");
    }

    #[test]
    fn eviction_keeps_recently_read_ranges() {
        let range_cache = RangeCache::new(20_000);
        let now = settled(&range_cache);
        let span = |n: u32| {
            let key = |n: u32| Bytes::copy_from_slice(&n.to_be_bytes());
            (key(n), Some(key(n + 1)))
        };
        let is_kept =
            |n: u32| matches!(range_cache.next(KEYSPACE, &n.to_be_bytes(), &now), Next::Hit(..));
        for n in 0..1_000 {
            range_cache.keep(KEYSPACE, span(n), cached_range(&["key"]), &now);
            assert!(range_cache.bytes() <= 20_000, "{} bytes", range_cache.bytes());
            assert!(is_kept(0), "read often, gone after {n}");
        }
        assert!(!is_kept(500) && is_kept(999) && range_cache.bytes() > 10_000);
        let none = RangeCache::new(0);
        keep(&none, ("a", "b"), &settled(&none));
        assert_eq!(none.bytes(), 0);
    }
}
