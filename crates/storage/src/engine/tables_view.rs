//! Reads of the tables and their value files at one moment.

use std::ops::Bound;
use std::sync::Arc;

use atoll_base::Direction;
use atoll_base::ordkey::successor;
use bytes::Bytes;
use lsm_tree::{SeqNo, UserKey, UserValue};

use super::error::{EngineError, Entries, Scan};
use super::lsm_errors::error;
use super::merged::pairs_of;
use super::range_cache::{self, RangeCache};
use super::table_scan::TableScan;
use super::tree::{KeyRange, Tree, is_empty_range, with_short_bounds};
use super::tree_list::{StoredTree, Trees};
use super::value_files::FileSet;

/// A quarter of the largest blocks (`engine::layout`).
const SHARED_BYTES_MIN: usize = 256 << 10;

/// A consistent view of the tables.
pub(super) struct TablesView {
    pub(super) seqno: SeqNo,
    pub(super) _hold: Arc<SeqNo>,
    pub(super) trees: Arc<Trees>,
    pub(super) range_cache: Arc<RangeCache>,
    pub(super) stamp: range_cache::FlushStamp,
}

impl TablesView {
    pub(super) fn get(&self, tree: Tree, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        let Some(handle) = self.trees.get(&tree) else { return Ok(None) };
        let value = handle.get_at(key, self.seqno).map_err(|e| error("get", e))?;
        value.map(|stored| handle.values.files().resolve(key, unshared(stored))).transpose()
    }

    /// As [`Self::get`], with the reference in place of a value that is in a value file.
    pub(super) fn get_stored(&self, tree: Tree, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        let Some(handle) = self.trees.get(&tree) else { return Ok(None) };
        Ok(handle.get_at(key, self.seqno).map_err(|e| error("get", e))?.map(unshared))
    }

    /// `None` when nothing of the tree was ever flushed.
    pub(super) fn scan<'a>(
        &'a self,
        tree: Tree,
        range: KeyRange<'_>,
        direction: Direction,
    ) -> Option<Entries<'a>> {
        let handle = self.trees.get(&tree)?;
        if is_empty_range(&range) {
            return None;
        }
        let below = move |range: KeyRange<'_>| -> Entries<'a> {
            self.read(handle, Some(handle.values.files()), range, direction)
        };
        let (Tree::Current(keyspace), Direction::Forward) = (tree, direction) else {
            return Some(below(range));
        };
        let from = match range.0 {
            Bound::Included(key) => Bytes::copy_from_slice(key),
            Bound::Excluded(key) => successor(key),
            Bound::Unbounded => Bytes::new(),
        };
        let to = match range.1 {
            Bound::Included(key) => Some(successor(key)),
            Bound::Excluded(key) => Some(Bytes::copy_from_slice(key)),
            Bound::Unbounded => None,
        };
        let range_cache = (&*self.range_cache, &self.stamp);
        Some(Box::new(TableScan::new(below, range_cache, keyspace, (from, to))))
    }

    /// A tree and the number at which this view reads it; `None` if it was never flushed.
    pub(super) fn tree(&self, tree: Tree) -> Option<(&Arc<StoredTree>, SeqNo)> {
        Some((self.trees.get(&tree)?, self.seqno))
    }

    /// As [`Self::scan`], with references in place of the values that are in value files. `None` if
    /// the tree has no such values.
    pub(super) fn scan_stored(
        &self,
        tree: Tree,
        range: KeyRange<'_>,
        direction: Direction,
    ) -> Option<Scan<'static>> {
        self.has_value_files(tree)
            .then(|| self.stored_entries(tree, range, direction))?
            .map(pairs_of)
    }

    pub(super) fn has_value_files(&self, tree: Tree) -> bool {
        self.trees.get(&tree).is_some_and(|it| !it.values.files().is_empty())
    }

    /// As [`Self::scan`], without value files and the range cache.
    pub(super) fn stored_entries(
        &self,
        tree: Tree,
        range: KeyRange<'_>,
        direction: Direction,
    ) -> Option<Entries<'static>> {
        Some(self.read(self.trees.get(&tree)?, None, range, direction))
    }

    /// Reads every pair of every tree from the files themselves.
    pub(super) fn check(&self) -> Result<(), EngineError> {
        let everything = (Bound::Unbounded, Bound::Unbounded);
        let trees = self.trees.values();
        trees
            .flat_map(|it| self.read(it, Some(it.values.files()), everything, Direction::Forward))
            .try_for_each(|pair| pair.map(drop))
    }

    fn read(
        &self,
        handle: &StoredTree,
        values: Option<Arc<FileSet>>,
        range: KeyRange<'_>,
        direction: Direction,
    ) -> Entries<'static> {
        let range = with_short_bounds(range);
        if is_empty_range(&range) {
            return Box::new(std::iter::empty());
        }
        let found = handle.range_at(range, self.seqno);
        match direction {
            Direction::Forward => until_error(found, values),
            Direction::Backward => until_error(found.rev(), values),
        }
    }
}

/// The entries of `found`, ending as a [`Scan`] does. With `values`, references are resolved.
pub(super) fn until_error<'a>(
    found: impl Iterator<Item = lsm_tree::Result<(UserKey, Option<UserValue>)>> + 'a,
    values: Option<Arc<FileSet>>,
) -> Entries<'a> {
    let mut rest = Some(found);
    Box::new(std::iter::from_fn(move || {
        let pair = rest.as_mut()?.next().map(|pair| {
            let (key, stored) = pair.map_err(|e| error("scan", e))?;
            let Some(stored) = stored else { return Ok((key.into(), None)) };
            let value = match &values {
                Some(values) => values.resolve(&key, unshared(stored))?,
                None => unshared(stored),
            };
            Ok((Bytes::copy_from_slice(&key), Some(value)))
        });
        if !matches!(pair, Some(Ok(_) | Err(EngineError::DamagedValue(_)))) {
            rest = None;
        }
        pair
    }))
}

/// A value that keeps little else in memory (ENGINE-6). A small one may share its block with a large
/// one, but a large one is much of its block.
fn unshared(value: UserValue) -> Bytes {
    if value.len() < SHARED_BYTES_MIN { Bytes::copy_from_slice(&value) } else { value.into() }
}
