//! The keys of a tree in order, with the versions of each.
//!
//! A B-tree lookup compares a dozen keys, each a likely cache miss, so point lookups and updates
//! use a hash index.

use std::collections::{BTreeMap, HashMap};

use bytes::Bytes;
use foldhash::fast::RandomState;

use super::tree::KeyRange;

/// The number of a batch within a memtable, from 1; 0 is before the first.
pub(super) type BatchNumber = u64;

/// Memory per key besides key and values: its entries in both maps, which are two thirds full, and
/// its versions.
pub(super) const KEY_OVERHEAD_BYTES: u64 = 190;

/// The values of a key.
pub(super) struct Versions {
    pub(super) number: BatchNumber,
    pub(super) value: Option<Bytes>,
    /// Oldest first; only what some view needs.
    pub(super) older: Vec<(BatchNumber, Option<Bytes>)>,
}

impl Versions {
    /// The value or tombstone as of batch `number`, if any.
    pub(super) fn at(&self, number: BatchNumber) -> Option<&Option<Bytes>> {
        if self.number <= number {
            return Some(&self.value);
        }
        self.older.iter().rev().find(|(n, _)| *n <= number).map(|(_, value)| value)
    }
}

/// Keys and their versions.
#[derive(Default)]
pub(super) struct Sorted {
    /// Each key's index in `versions`.
    order: BTreeMap<Bytes, u32>,
    /// The entries of `order` again, for lookups by hash. It is never iterated.
    places: HashMap<Bytes, u32, RandomState>,
    versions: Vec<Versions>,
}

impl Sorted {
    pub(super) fn get(&self, key: &[u8]) -> Option<&Versions> {
        Some(&self.versions[*self.places.get(key)? as usize])
    }

    pub(super) fn get_mut(&mut self, key: &[u8]) -> Option<&mut Versions> {
        Some(&mut self.versions[*self.places.get(key)? as usize])
    }

    /// How many keys there are.
    pub(super) fn len(&self) -> usize {
        self.order.len()
    }

    /// Prefetches these keys and their values. The lookups are independent, so cache misses
    /// overlap.
    pub(super) fn prefetch(&self, keys: &[&[u8]]) {
        let found: Vec<&Versions> = keys.iter().filter_map(|key| self.get(key)).collect();
        let heads = found.iter().filter_map(|versions| versions.value.as_ref()?.first());
        // Keeps the compiler from removing the loads.
        std::hint::black_box(heads.fold(0, |all, head| all ^ head));
    }

    /// Adds a new key.
    pub(super) fn insert(&mut self, key: Bytes, versions: Versions) {
        let place =
            u32::try_from(self.versions.len()).expect("a memtable has fewer than 2^32 keys");
        self.versions.push(versions);
        self.places.insert(key.clone(), place);
        self.order.insert(key, place);
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (&Bytes, &Versions)> {
        self.order.iter().map(|(key, place)| (key, &self.versions[*place as usize]))
    }

    /// The entries in `range`, which must not be empty or inverted.
    pub(super) fn range(
        &self,
        range: KeyRange<'_>,
    ) -> impl DoubleEndedIterator<Item = (&Bytes, &Versions)> {
        let found = self.order.range::<[u8], _>(range);
        found.map(|(key, place)| (key, &self.versions[*place as usize]))
    }
}
