//! The tables of a tree at one moment, which can be read without the library's lock.
//!
//! The library holds the lock on a tree's versions while it syncs the manifest of a flush or a
//! compaction, and each of its reads takes that lock. On a slow disk, lanes would stop for several
//! syncs, and their groups would elect other leaders. So a tree publishes a set after each change.

use lsm_tree::table::filter::standard_bloom::Builder;
use lsm_tree::{
    AbstractTree as _, AnyTree, KvPair, Result, SeqNo, SequenceNumberCounter, UserValue,
};

use super::tree::KeyRange;

/// The pairs of a range, in both directions.
pub(super) type Pairs = Box<dyn DoubleEndedIterator<Item = Result<KvPair>> + Send>;

// The library does not export the types of its versions, so closures hold them.
type Get = Box<dyn Fn(&[u8], SeqNo) -> Result<Option<UserValue>> + Send + Sync>;
type Range = Box<dyn Fn(KeyRange<'_>, SeqNo) -> Pairs + Send + Sync>;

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
        let version = tree.get_version_history_lock().latest_version();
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
        let range: Range = Box::new(move |(from, to), seqno| {
            let range = (from.map(<[u8]>::to_vec), to.map(<[u8]>::to_vec));
            let found = lsm_tree::Tree::create_internal_range(version.clone(), &range, seqno, None);
            Box::new(found.map(|item| item.map(|it| (it.key.user_key, it.value))))
        });
        Self { get, range, first_seqno, id, bytes, index_bytes, count }
    }

    /// The stored value of `key` for a view at `seqno`.
    pub(super) fn get(&self, key: &[u8], seqno: SeqNo) -> Result<Option<UserValue>> {
        (self.get)(key, seqno)
    }

    /// The stored pairs of `range` for a view at `seqno`.
    pub(super) fn range(&self, range: KeyRange<'_>, seqno: SeqNo) -> Pairs {
        (self.range)(range, seqno)
    }
}
