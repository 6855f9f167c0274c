//! The tables of a tree at one moment, which can be read without the library's lock.
//!
//! The library holds the lock on a tree's versions while it syncs the manifest of a flush or a
//! compaction, and each of its reads takes that lock. On a slow disk, lanes would stop for several
//! syncs, and their groups would elect other leaders. So a tree publishes a set after each change.

use lsm_tree::merge::Merger;
use lsm_tree::mvcc_stream::MvccStream;
use lsm_tree::table::filter::standard_bloom::Builder;
use lsm_tree::{
    AbstractTree as _, AnyTree, Result, SeqNo, SequenceNumberCounter, UserKey, UserValue,
};

use super::tree::KeyRange;

/// The pairs and the tombstones of a range, in both directions.
pub(super) type StoredEntries =
    Box<dyn DoubleEndedIterator<Item = Result<(UserKey, Option<UserValue>)>> + Send>;

// The library does not export the types of its versions, so closures hold them.
type Get = Box<dyn Fn(&[u8], SeqNo) -> Result<Option<UserValue>> + Send + Sync>;
type Range = Box<dyn Fn(KeyRange<'_>, SeqNo) -> StoredEntries + Send + Sync>;

/// The tables that a compaction has replaced are deleted when their last set is dropped.
pub(super) struct TableSet {
    get: Get,
    range: Range,
    /// Views from this number on can read the set.
    pub(super) first_seqno: SeqNo,
    /// The library's number of this set.
    pub(super) id: u64,
    pub(super) bytes: u64,
    /// The part of the tables' indexes that stays in memory.
    pub(super) index_bytes: u64,
    pub(super) count: usize,
}

impl TableSet {
    /// The newest tables of `tree`. Waits for a manifest that is being synced.
    pub(super) fn newest(tree: &AnyTree, visible_seqno: &SequenceNumberCounter) -> Self {
        let tables = tree.current_version();
        let version = tables.clone();
        let first_seqno = visible_seqno.get();
        let bytes = tables.iter_tables().map(|table| table.metadata.file_size).sum();
        let index_bytes = tables.iter_tables().map(|it| it.pinned_block_index_size() as u64).sum();
        let (id, count) = (tables.id(), tables.table_count());
        // The library's memtables are always empty.
        let get: Get = Box::new(move |key, seqno| {
            let hash = Builder::get_hash(key);
            let runs = tables.iter_levels().flat_map(|level| level.iter());
            for table in runs.filter_map(|run| run.get_for_key(key)) {
                if let Some(entry) = table.get(key, seqno, hash)? {
                    return Ok((!entry.is_tombstone()).then_some(entry.value));
                }
            }
            Ok(None)
        });
        // The library's own scan hides tombstones, so it could not be stopped among them.
        let range: Range = Box::new(move |(from, to), seqno| {
            let range = (from.map(UserKey::from), to.map(UserKey::from));
            let runs = version.iter_levels().flat_map(|level| level.iter());
            let readers = runs.filter_map(|run| {
                let (first, last) = run.range_overlap_indexes::<UserKey, _>(&range)?;
                let (run, range) = (run.clone(), range.clone());
                let items = (first..=last).flat_map(move |at| run[at].range(range.clone()));
                let visible =
                    items.filter(move |it| !matches!(it, Ok(it) if it.key.seqno >= seqno));
                Some(Box::new(visible))
            });
            let newest = MvccStream::new(Merger::new(readers.collect()));
            Box::new(newest.map(|item| {
                let item = item?;
                let value = (!item.is_tombstone()).then_some(item.value);
                Ok((item.key.user_key, value))
            }))
        });
        Self { get, range, first_seqno, id, bytes, index_bytes, count }
    }

    /// The stored value of `key` for a view at `seqno`.
    pub(super) fn get(&self, key: &[u8], seqno: SeqNo) -> Result<Option<UserValue>> {
        (self.get)(key, seqno)
    }

    /// The stored entries of `range` for a view at `seqno`.
    pub(super) fn range(&self, range: KeyRange<'_>, seqno: SeqNo) -> StoredEntries {
        (self.range)(range, seqno)
    }
}
