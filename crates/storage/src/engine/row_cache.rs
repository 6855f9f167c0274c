//! A cache of the rows that point reads found in tables.
//!
//! A put looks up the version that it replaces. In tables that costs more than the put itself: a
//! filter, an index and a block search for each run of the tree. A hit here is one hash lookup.
//!
//! Keys that are being flushed are read from their memtable until the flush ends, so the flush may
//! update cached rows ([`RowCache::renew`]) at any time before that. A reader must not insert an
//! older value afterwards: [`RowCache::keep`] inserts only if no flush began since the reader
//! searched the memtables, and checks that under the same lock as it inserts.

use std::hash::BuildHasher;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::{Mutex, MutexGuard, PoisonError};

use atoll_base::KeyspaceId;
use bytes::Bytes;
use foldhash::fast::RandomState;
use quick_cache::unsync::{Cache, DefaultLifecycle};
use quick_cache::{Equivalent, Weighter};

use super::memtable::Run;
use super::tree::Tree;

/// Larger rows are not cached: the lookup is a small part of their cost.
const ROW_BYTES_MAX: usize = 16 << 10;
/// Memory per row besides key and value: its map entry and allocations.
const ROW_OVERHEAD_BYTES: usize = 128;
/// The maximum number of separately locked partitions, and the minimum capacity of each.
const PARTS_MAX: u64 = 16;
const PART_BYTES_MIN: u64 = 512 << 10;

/// Rows of the trees of current versions, bounded in bytes.
pub(super) struct RowCache {
    /// Partitions by key hash; their number is a power of two.
    parts: Box<[Mutex<Part>]>,
    hasher: RandomState,
    flushes: AtomicU64,
}

/// The number of flushes begun before a reader searched the memtables.
#[derive(Clone, Copy)]
pub(super) struct FlushStamp(u64);

type Part = Cache<RowKey, Bytes, RowWeight, RandomState>;
type RowKey = (KeyspaceId, Box<[u8]>);

/// A borrowed [`RowKey`] with the same hash.
#[derive(Hash)]
struct RowKeyRef<'a>(KeyspaceId, &'a [u8]);

impl Equivalent<RowKey> for RowKeyRef<'_> {
    fn equivalent(&self, row: &RowKey) -> bool {
        self.0 == row.0 && *self.1 == *row.1
    }
}

struct RowWeight;

impl Weighter<RowKey, Bytes> for RowWeight {
    fn weight(&self, (_, key): &RowKey, value: &Bytes) -> u64 {
        (key.len() + value.len() + ROW_OVERHEAD_BYTES) as u64
    }
}

impl RowCache {
    /// A cache of at most `bytes`; 0 disables it.
    pub(super) fn new(bytes: u64) -> Self {
        let count = 1 << (bytes / PART_BYTES_MIN).clamp(1, PARTS_MAX).ilog2();
        let parts = (0..count).map(|_| {
            let (hasher, lifecycle) = (RandomState::default(), DefaultLifecycle::default());
            Mutex::new(Part::with(bytes / count, RowWeight, hasher, lifecycle))
        });
        Self { parts: parts.collect(), hasher: RandomState::default(), flushes: AtomicU64::new(0) }
    }

    /// Must be called before the memtables are searched.
    pub(super) fn stamp(&self) -> FlushStamp {
        FlushStamp(self.flushes.load(SeqCst))
    }

    /// The cached value, which equals that in the tables.
    pub(super) fn get(&self, tree: Tree, key: &[u8]) -> Option<Bytes> {
        let Tree::Current(keyspace) = tree else { return None };
        self.part(key).get(&RowKeyRef(keyspace, key)).cloned()
    }

    /// Caches the tables' value of a key that was in no memtable at `stamp`. `value` must not be
    /// a slice of a larger buffer.
    pub(super) fn keep(&self, tree: Tree, key: &[u8], value: &Bytes, stamp: FlushStamp) {
        let Tree::Current(keyspace) = tree else { return };
        if key.len() + value.len() > ROW_BYTES_MAX {
            return;
        }
        let mut part = self.part(key);
        // A flush that begins after this check needs the lock, and then finds the row.
        if self.flushes.load(SeqCst) == stamp.0 {
            part.insert((keyspace, key.into()), value.clone());
        }
    }

    /// Applies a run that is being flushed to the rows already cached; adds none.
    pub(super) fn renew(&self, tree: Tree, run: &Run) {
        let Tree::Current(keyspace) = tree else { return };
        self.flushes.fetch_add(1, SeqCst);
        for (key, value) in run {
            let (mut part, row) = (self.part(key), RowKeyRef(keyspace, key));
            match value {
                _ if !part.contains_key(&row) => {}
                Some(value) if key.len() + value.len() <= ROW_BYTES_MAX => {
                    // Copied, so that the row does not pin the memtable's buffer. A row that is
                    // too large for the partition fails here and is evicted.
                    let value = Bytes::copy_from_slice(value);
                    let _ = part.replace((keyspace, key[..].into()), value, true);
                }
                _ => drop(part.remove(&row)),
            }
        }
    }

    /// Evicts a keyspace's rows.
    pub(super) fn forget(&self, keyspace: KeyspaceId) {
        self.flushes.fetch_add(1, SeqCst);
        self.parts.iter().for_each(|part| locked(part).retain(|row, _| row.0 != keyspace));
    }

    /// The estimated memory of the rows.
    pub(super) fn bytes(&self) -> u64 {
        self.parts.iter().map(|part| locked(part).weight()).sum()
    }

    fn part(&self, key: &[u8]) -> MutexGuard<'_, Part> {
        locked(&self.parts[self.hasher.hash_one(key) as usize & (self.parts.len() - 1)])
    }
}

fn locked(part: &Mutex<Part>) -> MutexGuard<'_, Part> {
    part.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use super::*;

    const TREE: Tree = Tree::Current(KeyspaceId(1));

    fn b(text: &'static str) -> Bytes {
        Bytes::from_static(text.as_bytes())
    }

    #[test]
    fn flush_updates_only_cached_rows() {
        let rows = RowCache::new(1 << 20);
        for key in ["a", "b"] {
            rows.keep(TREE, key.as_bytes(), &b("1"), rows.stamp());
        }
        let run: Run = vec![(b("a"), Some(b("2"))), (b("b"), None), (b("c"), Some(b("2")))];
        rows.renew(TREE, &run);
        let got = ["a", "b", "c"].map(|key| rows.get(TREE, key.as_bytes()));
        assert_eq!(got, [Some(b("2")), None, None]);
        rows.renew(TREE, &vec![(b("a"), Some(Bytes::from(vec![0; ROW_BYTES_MAX])))]);
        assert_eq!(rows.get(TREE, b"a"), None, "too large to be kept");
        rows.keep(TREE, b"a", &b("1"), rows.stamp());
        assert_eq!(rows.get(Tree::History(KeyspaceId(1)), b"a"), None);
        assert_eq!(rows.get(Tree::Current(KeyspaceId(2)), b"a"), None);
        rows.forget(KeyspaceId(2));
        assert_eq!(rows.get(TREE, b"a"), Some(b("1")));
        rows.forget(KeyspaceId(1));
        assert_eq!((rows.get(TREE, b"a"), rows.bytes()), (None, 0));
    }

    #[test]
    fn read_before_flush_is_not_cached_after() {
        let rows = RowCache::new(1 << 20);
        let before = rows.stamp();
        rows.renew(TREE, &vec![(b("a"), Some(b("new")))]);
        rows.keep(TREE, b"a", &b("old"), before);
        assert_eq!(rows.get(TREE, b"a"), None);
    }

    #[test]
    fn row_that_outgrows_the_cache_is_evicted() {
        let rows = RowCache::new(1_000);
        rows.keep(TREE, b"a", &b("old"), rows.stamp());
        assert_eq!(rows.get(TREE, b"a"), Some(b("old")));
        rows.renew(TREE, &vec![(b("a"), Some(Bytes::from(vec![0; 2_000])))]);
        assert_eq!(rows.get(TREE, b"a"), None);
    }

    #[test]
    fn rows_that_are_read_outlive_others() {
        let rows = RowCache::new(100_000);
        rows.keep(TREE, b"hot", &b("1"), rows.stamp());
        for n in 0..10_000_u32 {
            rows.keep(TREE, &n.to_be_bytes(), &b("1"), rows.stamp());
            assert!(rows.get(TREE, b"hot").is_some(), "after {n} rows");
        }
    }

    #[test]
    fn rows_stay_within_their_bytes() {
        let rows = RowCache::new(100_000);
        for n in 0..10_000_u32 {
            let value = Bytes::from(vec![0; 100 + n as usize % 300]);
            rows.keep(TREE, &n.to_be_bytes(), &value, rows.stamp());
            assert!(rows.bytes() <= 100_000, "{} bytes", rows.bytes());
        }
        assert!(rows.bytes() > 50_000, "{} bytes", rows.bytes());
        let none = RowCache::new(0);
        none.keep(TREE, b"a", &b("1"), none.stamp());
        assert_eq!(none.get(TREE, b"a"), None);
    }
}
