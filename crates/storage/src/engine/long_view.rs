//! A view of a few trees that may be kept for hours.
//!
//! An ordinary view keeps every table file that exists at any time while it is open, so its cost
//! grows with the writes. This one holds the files and memtables of its own moment and no others.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

use atoll_base::Direction;
use bytes::Bytes;
use lsm_tree::{AbstractTree as _, SeqNo};

use super::ReadView;
use super::error::{EngineError, Scan};
use super::lsm_view::MemtableView;
use super::memtable::NEWEST;
use super::merged::{merge_scans, pairs_of};
use super::tables_view::{TablesView, until_error};
use super::tree::{KeyRange, Tree, is_empty_range, with_short_bounds};
use super::tree_list::StoredTree;

/// Deleting more than this may take too long for the caller's thread.
const DELETED_INLINE_BYTES_MAX: u64 = 256 << 20;

pub(super) struct LongView {
    /// Newest first.
    memtables: Vec<MemtableView>,
    /// `None` for a tree that was never flushed.
    trees: BTreeMap<Tree, Option<PinnedTables>>,
}

/// Scans one version of a tree. The library does not export the type of a version.
type ScanVersion = Box<dyn Fn(KeyRange<'_>, Direction) -> Scan<'static> + Send>;

/// The tables and value files of a tree at one moment. Those that a compaction replaces are deleted when this
/// is dropped.
struct PinnedTables {
    scan: ScanVersion,
    bytes: u64,
    /// Keeps the folder of a tree that is dropped.
    _tree: Arc<StoredTree>,
    /// Makes an erasure wait. It is the last field, so that the files are gone before it.
    _hold: Arc<SeqNo>,
}

impl LongView {
    /// Takes over the parts of an ordinary view.
    pub(super) fn new(
        mut memtables: Vec<MemtableView>,
        tables: &TablesView,
        trees: &[Tree],
        hold: &Arc<SeqNo>,
    ) -> Self {
        // Only a view with a number of its own sees a tree that is dropped later.
        for sealed in memtables.iter_mut().filter(|it| it.number == NEWEST) {
            sealed.number = sealed.memtable.hold();
        }
        let trees = trees
            .iter()
            .map(|tree| (*tree, tables.tree(*tree).map(|it| PinnedTables::new(it, hold))));
        Self { memtables, trees: trees.collect() }
    }
}

impl Drop for LongView {
    fn drop(&mut self) {
        let bytes: u64 = self.trees.values().flatten().map(|tables| tables.bytes).sum();
        if bytes > DELETED_INLINE_BYTES_MAX {
            let trees = std::mem::take(&mut self.trees);
            // If no thread can be started, the tables are dropped here.
            let _ = std::thread::Builder::new().name("close-view".into()).spawn(|| drop(trees));
        }
    }
}

impl PinnedTables {
    fn new((tree, seqno): (&Arc<StoredTree>, SeqNo), hold: &Arc<SeqNo>) -> Self {
        let version = tree.lsm().get_version_history_lock().get_version_for_snapshot(seqno);
        let values = tree.values.files();
        let scan: ScanVersion = Box::new(move |(from, to), direction| {
            let range = (from.map(<[u8]>::to_vec), to.map(<[u8]>::to_vec));
            let found = lsm_tree::Tree::create_internal_range(version.clone(), &range, seqno, None);
            let found = found.map(|item| item.map(|it| (it.key.user_key, Some(it.value))));
            pairs_of(match direction {
                Direction::Forward => until_error(found, Some(values.clone())),
                Direction::Backward => until_error(found.rev(), Some(values.clone())),
            })
        });
        Self { scan, bytes: tree.disk_bytes(), _tree: Arc::clone(tree), _hold: Arc::clone(hold) }
    }
}

impl ReadView for LongView {
    fn get(&self, tree: Tree, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        let only = (Bound::Included(key), Bound::Included(key));
        let pair = self.scan(tree, only, Direction::Forward).next().transpose()?;
        Ok(pair.map(|(_, value)| value))
    }

    fn scan<'a>(&'a self, tree: Tree, range: KeyRange<'_>, direction: Direction) -> Scan<'a> {
        let tables = self.trees.get(&tree).expect("only the trees of the view are read");
        let range = with_short_bounds(range);
        let tables: Scan<'a> = match tables {
            Some(tables) if !is_empty_range(&range) => (tables.scan)(range, direction),
            _ => Box::new(std::iter::empty()),
        };
        // The newest memtable goes on top.
        self.memtables.iter().rev().fold(tables, |below, held| {
            merge_scans(held.memtable.scan(tree, range, direction, held.number), below, direction)
        })
    }
}
