//! Changes of one tree that are read before they are written.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::ops::Range;

use atoll_base::Direction;
use bytes::Bytes;

use super::deleted_ranges::{self, DeletedRanges, Source};
use super::error::{Entries, Scan};
use super::merged::{entries_of, merge_entries};
use super::tree::{KeyRange, is_empty_range};

/// The last change of each key. A change without a value deletes its key.
#[derive(Default)]
pub struct ChangeSet {
    changes: BTreeMap<Bytes, Option<Bytes>>,
    deleted: RefCell<DeletedRanges>,
}

struct Layered<'a, B> {
    above: &'a ChangeSet,
    below: B,
}

impl ChangeSet {
    /// Changes a key, and returns its earlier change.
    pub fn insert(&mut self, key: Bytes, value: Option<Bytes>) -> Option<Option<Bytes>> {
        if value.is_some() {
            self.deleted.get_mut().split(&key);
        }
        self.changes.insert(key, value)
    }

    /// The changes by key.
    pub fn as_map(&self) -> &BTreeMap<Bytes, Option<Bytes>> {
        &self.changes
    }

    /// The changes by key, taken out.
    pub fn into_map(self) -> BTreeMap<Bytes, Option<Bytes>> {
        self.changes
    }

    /// Lays the changes over the pairs that `below` scans in `direction`. These pairs must be the
    /// same in all calls, because later scans jump over the ranges that earlier ones found empty.
    pub fn scan_over<'a>(
        &'a self,
        below: impl Fn(KeyRange<'_>) -> Scan<'a> + 'a,
        range: KeyRange<'_>,
        direction: Direction,
    ) -> Scan<'a> {
        if is_empty_range(&range) || self.changes.range::<[u8], _>(range).next().is_none() {
            return below(range);
        }
        deleted_ranges::scan(Layered { above: self, below }, range, direction)
    }
}

impl FromIterator<(Bytes, Option<Bytes>)> for ChangeSet {
    fn from_iter<I: IntoIterator<Item = (Bytes, Option<Bytes>)>>(changes: I) -> Self {
        Self { changes: changes.into_iter().collect(), deleted: RefCell::default() }
    }
}

impl<'a, B: Fn(KeyRange<'_>) -> Scan<'a>> Source<'a> for Layered<'a, B> {
    fn entries(&self, range: KeyRange<'_>, direction: Direction) -> Entries<'a> {
        if is_empty_range(&range) {
            return Box::new(std::iter::empty());
        }
        let below = entries_of((self.below)(range));
        let changes = self.above.changes.range::<[u8], _>(range);
        let changes = changes.map(|(key, value)| (key.clone(), value.clone()));
        match direction {
            Direction::Forward => merge_entries(changes, below, direction),
            Direction::Backward => merge_entries(changes.rev(), below, direction),
        }
    }

    fn deleted_range(&self, key: &[u8]) -> Option<Range<Bytes>> {
        self.above.deleted.borrow().find(key, 0)
    }

    fn note_deleted(&self, range: Range<Bytes>) {
        self.above.deleted.borrow_mut().add(range, 0);
    }
}
