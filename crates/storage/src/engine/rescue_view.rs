//! A view that reads all that damaged blocks have left, for a backup from a stopped node.
//!
//! The library's scan ends at a damaged block, and loses the two keys that it has read ahead. From
//! there on this view lists the keys of each table by itself, and looks them up one by one. A lookup
//! fails if the block may have a newer entry, so an outdated value is never returned.

use std::ops::Bound;
use std::sync::Arc;

use atoll_base::Direction;
use bytes::Bytes;
use lsm_tree::{AbstractTree as _, Table, UserKey};

use super::ReadView;
use super::error::{EngineError, Scan};
use super::gaps::{Gap, Gaps};
use super::lsm_errors::error;
use super::lsm_view::MemtableView;
use super::tree::{KeyRange, Tree, borrowed, is_empty_range, with_short_bounds};
use super::tree_list::Trees;

/// Keys in ascending order, perhaps with repetitions.
type Keys<'a> = Box<dyn Iterator<Item = Bytes> + 'a>;

pub(super) struct RescueView {
    pub(super) view: Box<dyn ReadView>,
    pub(super) memtables: Vec<MemtableView>,
    pub(super) trees: Arc<Trees>,
    pub(super) gaps: Gaps,
}

impl ReadView for RescueView {
    fn get(&self, tree: Tree, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        self.view.get(tree, key)
    }

    fn scan<'a>(&'a self, tree: Tree, range: KeyRange<'_>, direction: Direction) -> Scan<'a> {
        let mut pairs = self.view.scan(tree, range, direction);
        if direction == Direction::Backward {
            return pairs;
        }
        let mut rest = (range.0.map(Bytes::copy_from_slice), range.1.map(Bytes::copy_from_slice));
        Box::new(std::iter::from_fn(move || {
            let pair = pairs.next()?;
            match &pair {
                Ok((key, _)) => rest.0 = Bound::Excluded(key.clone()),
                Err(EngineError::DamagedValue(value)) => {
                    rest.0 = Bound::Excluded(value.key.clone())
                }
                Err(EngineError::Damaged { .. }) => {
                    pairs = self.look_up_each(tree, with_short_bounds(borrowed(&rest)));
                    return pairs.next();
                }
                Err(_) => {}
            }
            Some(pair)
        }))
    }
}

impl RescueView {
    fn look_up_each<'a>(&'a self, tree: Tree, range: KeyRange<'_>) -> Scan<'a> {
        if is_empty_range(&range) {
            return Box::new(std::iter::empty());
        }
        let mut lists: Vec<Keys<'a>> = Vec::new();
        for held in &self.memtables {
            let changes = held.memtable.scan(tree, range, Direction::Forward, held.number);
            lists.push(Box::new(changes.map(|(key, _)| key)));
        }
        if let Some(handle) = self.trees.get(&tree) {
            for table in handle.lsm().current_version().iter_tables() {
                if table.metadata.key_range.overlaps_with_bounds(&range) {
                    lists.push(self.keys_of(table.clone(), range));
                }
            }
        }
        Box::new(union(lists).filter_map(move |key| match self.view.get(tree, &key) {
            Err(cause @ EngineError::Damaged { .. }) => {
                self.gaps.add(Gap { from: key.clone(), to: Some(key), reason: cause.to_string() });
                None
            }
            found => Some(found.transpose()?.map(|value| (key, value))),
        }))
    }

    /// The keys in the intact blocks of a table, also those of deletes.
    fn keys_of<'a>(&'a self, table: Table, (start, end): KeyRange<'_>) -> Keys<'a> {
        let mut entries = table.range((start.map(UserKey::from), end.map(UserKey::from)));
        let mut last = match start {
            Bound::Included(key) | Bound::Excluded(key) => Bytes::copy_from_slice(key),
            Bound::Unbounded => Bytes::new(),
        };
        Box::new(std::iter::from_fn(move || {
            let mut cause = None;
            // An error passes one block, but a damaged index repeats its error without end.
            let mut attempts = entries.by_ref().take(table.metadata.data_block_count as usize + 1);
            let entry = attempts.find_map(|it| it.map_err(|e| cause = Some(e)).ok());
            let key = entry.map(|it| Bytes::copy_from_slice(&it.key.user_key));
            if let Some(cause) = cause {
                let reason = error("scan", cause).to_string();
                self.gaps.add(Gap { from: last.clone(), to: key.clone(), reason });
            }
            last = key?;
            Some(last.clone())
        }))
    }
}

/// Each key of the lists once, in order.
fn union(lists: Vec<Keys<'_>>) -> impl Iterator<Item = Bytes> {
    let mut lists: Vec<_> = lists.into_iter().map(Iterator::peekable).collect();
    std::iter::from_fn(move || {
        let first = lists.iter_mut().filter_map(|list| list.peek()).min()?.clone();
        for list in &mut lists {
            while list.next_if_eq(&first).is_some() {}
        }
        Some(first)
    })
}
