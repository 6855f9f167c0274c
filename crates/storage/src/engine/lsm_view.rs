//! Reads of the memtables over the tables at one moment.

use std::cell::Cell;
use std::ops::{Bound, Range, RangeInclusive};
use std::sync::Arc;

use atoll_base::Direction;
use bytes::Bytes;
use lsm_tree::{AbstractTree as _, Table};

use super::ReadView;
use super::deleted_ranges::{self, Source};
use super::error::{EngineError, Entries, Scan};
use super::head::{Head, HeadScan};
use super::memtable::{BatchNumber, LONG_DELETION_MIN, Memtable, NEWEST};
use super::merged::merge_entries;
use super::reference::Reference;
use super::tables_view::TablesView;
use super::tree::{KeyRange, Tree, can_exist};

/// The entries that the search for deleted ranges may pass before one flush.
const SEARCHED_ENTRIES_MAX: usize = 500_000;
/// The entries that a start may read to find runs of tombstones, and again to pass them.
pub(super) const RECOVERED_ENTRIES_MAX: usize = 2_000_000;
/// While a start looks for runs, a large entry counts once more for each so many bytes.
const ENTRY_BYTES: usize = 256;
/// A start does not search a tree with fewer tombstones, since a lane passes them quickly.
const TOMBSTONES_MIN: u64 = 100_000;
/// A start does not search a table that has more entries for each tombstone.
const ENTRIES_PER_TOMBSTONE_MAX: u64 = 8;

/// A memtable as a view sees it.
pub(super) struct MemtableView {
    pub(super) memtable: Arc<Memtable>,
    pub(super) number: BatchNumber,
}

impl Drop for MemtableView {
    fn drop(&mut self) {
        if self.number != NEWEST {
            self.memtable.release(self.number);
        }
    }
}

/// A consistent view of the memtables and the tables.
pub(super) struct LsmView {
    /// Newest first.
    pub(super) memtables: Vec<MemtableView>,
    pub(super) tables: TablesView,
}

/// One tree of a view.
struct TreeSource<'a> {
    view: &'a LsmView,
    tree: Tree,
    /// Whether scans use value files and the range cache.
    reads_values: bool,
    /// The number of entries after which scans end early.
    budget: Option<&'a Cell<usize>>,
}

impl LsmView {
    /// Passes the long runs of keys that a memtable has deleted, so that lanes can jump over them.
    pub(super) fn find_deleted_ranges(&self, sealed: &Memtable) {
        let budget = Cell::new(SEARCHED_ENTRIES_MAX);
        for (tree, keys, count) in sealed.long_deletions() {
            if budget.get() == 0 {
                break;
            }
            self.pass(tree, &keys, count, &budget);
        }
    }

    /// Passes the long runs of keys that the tables have deleted, which a restart has forgotten.
    pub(super) fn recover_deleted_ranges(&self, entries_max: usize) {
        let mut search_budget = entries_max;
        let budget = Cell::new(entries_max);
        for (tree, handle) in self.tables.trees.iter() {
            if !matches!(tree, Tree::Current(_)) || handle.lsm().tombstone_count() < TOMBSTONES_MIN
            {
                continue;
            }
            let version = handle.lsm().current_version();
            let runs = version.iter_tables().flat_map(|it| long_deletions(it, &mut search_budget));
            for (keys, count) in runs {
                if budget.get() == 0 {
                    return;
                }
                self.pass(*tree, &keys, count, &budget);
            }
        }
    }

    /// Scans a run of `count` deleted keys, which notes its empty ranges.
    fn pass(&self, tree: Tree, keys: &RangeInclusive<Bytes>, count: usize, budget: &Cell<usize>) {
        let source = TreeSource { view: self, tree, reads_values: false, budget: Some(budget) };
        let range = (Bound::Included(&keys.start()[..]), Bound::Included(&keys.end()[..]));
        // The tables may have any number of live keys in between.
        deleted_ranges::scan(source, range, Direction::Forward).take(count).for_each(drop);
    }
}

/// The long runs of tombstones in a table that has many, with their lengths.
fn long_deletions(table: &Table, budget: &mut usize) -> Vec<(RangeInclusive<Bytes>, usize)> {
    let mut found = Vec::new();
    if *budget == 0
        || table.tombstone_count() * ENTRIES_PER_TOMBSTONE_MAX < table.metadata.item_count
    {
        return found;
    }
    let entries = table.scan().into_iter().flatten().map_while(Result::ok);
    let within_budget = entries.take_while(|it| {
        *budget = budget.saturating_sub(1 + (it.key.user_key.len() + it.value.len()) / ENTRY_BYTES);
        *budget > 0
    });
    let mut rest = within_budget.fuse();
    while let Some(first) = rest.find(|it| it.is_tombstone()) {
        let run = rest.by_ref().take_while(|it| it.is_tombstone());
        if let Some((last, count @ LONG_DELETION_MIN..)) = run.zip(2..).last() {
            found.push((first.key.user_key.into()..=last.key.user_key.into(), count));
        }
    }
    found
}

impl<'a> Source<'a> for TreeSource<'a> {
    fn entries(&self, range: KeyRange<'_>, direction: Direction) -> Entries<'a> {
        let Self { view, tree, reads_values, budget } = *self;
        let tables: Option<Entries<'a>> = match reads_values {
            true => view.tables.scan(tree, range, direction),
            false => view.tables.stored_entries(tree, range, direction),
        };
        let tables = tables.unwrap_or_else(|| Box::new(std::iter::empty()));
        // The newest memtable goes on top.
        let entries = view.memtables.iter().rev().fold(tables, |below, held| {
            merge_entries(held.memtable.scan(tree, range, direction, held.number), below, direction)
        });
        let Some(budget) = budget else { return entries };
        Box::new(
            entries
                .take_while(move |_| budget.get() > 0)
                .inspect(move |_| budget.set(budget.get() - 1)),
        )
    }

    fn deleted_range(&self, key: &[u8]) -> Option<Range<Bytes>> {
        let newest = &self.view.memtables[0];
        newest.memtable.deleted_range(self.tree, key, newest.number)
    }

    fn note_deleted(&self, range: Range<Bytes>) {
        self.view.memtables[0].memtable.note_deleted(self.tree, range);
    }
}

impl ReadView for LsmView {
    fn get(&self, tree: Tree, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        let above =
            self.memtables.iter().find_map(|held| held.memtable.get(tree, key, held.number));
        match above {
            Some(value) => Ok(value),
            None if can_exist(key) => self.tables.get(tree, key),
            None => Ok(None),
        }
    }

    fn scan<'a>(&'a self, tree: Tree, range: KeyRange<'_>, direction: Direction) -> Scan<'a> {
        deleted_ranges::scan(
            TreeSource { view: self, tree, reads_values: true, budget: None },
            range,
            direction,
        )
    }

    fn scan_heads<'a>(
        &'a self,
        tree: Tree,
        range: KeyRange<'_>,
        direction: Direction,
    ) -> HeadScan<'a> {
        let reads_values = !self.tables.has_value_files(tree);
        let source = TreeSource { view: self, tree, reads_values, budget: None };
        Box::new(deleted_ranges::scan(source, range, direction).map(|pair| {
            let (key, mut head) = Head::of_pair(pair)?;
            if let Some(reference) = Reference::of(&head.bytes)? {
                head = Head { bytes: reference.head, value_len: reference.len as usize };
            }
            Ok((key, head))
        }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::tables::Tables;
    use crate::engine::{LsmOptions, WriteBatch};

    #[test]
    fn recovery_of_deleted_ranges_ends_with_its_budget() {
        let dir = tempfile::tempdir().unwrap();
        let tables = Tables::open(dir.path(), &LsmOptions::default()).unwrap();
        let tree = Tree::Current(atoll_base::KeyspaceId(1));
        for (count, value) in [(1, Some(Bytes::from("v"))), (TOMBSTONES_MIN, None)] {
            let mut batch = WriteBatch::new();
            for number in 0..count {
                batch.set(tree, Bytes::from(format!("{number:06}")), value.clone());
            }
            let memtable = Memtable::default();
            memtable.write(batch);
            tables.flush(None, &memtable, 0).unwrap();
        }
        let memtables = vec![MemtableView { memtable: Arc::default(), number: NEWEST }];
        let view = LsmView { memtables, tables: tables.view(tables.view_stamp(), None) };
        let before = deleted_ranges::passed_tombstones();
        view.recover_deleted_ranges(20_000);
        let passed = deleted_ranges::passed_tombstones() - before;
        assert!((19_000..=20_000).contains(&passed), "{passed}");
    }
}
