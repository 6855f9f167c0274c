//! Chooses the trees that a flush writes.
//!
//! A run costs seven syncs, and a new tree as many again, however small they are. So a flush of
//! many trees *postpones* most of the small runs. Their changes stay in a memtable and are durable
//! in the redo file. Later flushes write them in turn, a few trees each.

use super::WriteBatch;
use super::memtable::{Memtable, Run, keep_last_changes};
use super::sorted::KEY_OVERHEAD_BYTES;
use super::tree::Tree;

/// The trees that each flush writes, besides `Meta` and those with large runs.
pub(super) const TREES_PER_FLUSH: usize = 8;

/// Runs in the order of their trees.
pub(super) type Runs = Vec<(Tree, Run)>;

/// The newest changes of some memtables, which are given oldest first.
pub(super) fn runs_of<'a>(memtables: impl IntoIterator<Item = &'a Memtable>) -> Runs {
    let mut runs: Runs = memtables.into_iter().flat_map(Memtable::runs).collect();
    runs.sort_by_key(|(tree, _)| *tree);
    runs.dedup_by(|(tree, newer), (same, older)| {
        if tree == same {
            older.append(newer);
            keep_last_changes(older);
        }
        tree == same
    });
    runs
}

/// The tree whose turn it was last.
#[derive(Default)]
pub(super) struct Rotation(Option<Tree>);

impl Rotation {
    /// Removes the runs to postpone, which have at most `bytes_max`, and returns their changes.
    pub(super) fn postpone(&mut self, runs: &mut Runs, bytes_max: u64) -> Option<Memtable> {
        let of_keyspaces = || runs.iter().filter(|(tree, _)| *tree != Tree::Meta);
        if of_keyspaces().count() <= TREES_PER_FLUSH {
            return None;
        }
        let mut sizes = Vec::from_iter(of_keyspaces().map(|(tree, run)| (bytes_of(run), *tree)));
        sizes.sort_unstable();
        let mut total = 0;
        let fitting = sizes.into_iter().take_while(|(bytes, _)| {
            total += bytes;
            total <= bytes_max
        });
        let mut small = Vec::from_iter(fitting.map(|(_, tree)| tree));
        small.sort_unstable_by_key(|tree| (Some(*tree) <= self.0, *tree));
        self.0 = small.drain(..TREES_PER_FLUSH.min(small.len())).next_back();
        if small.is_empty() {
            return None;
        }
        small.sort_unstable();
        let mut batch = WriteBatch::new();
        for (tree, run) in runs.extract_if(.., |(tree, _)| small.binary_search(tree).is_ok()) {
            for (key, value) in run {
                batch.set(tree, key, value);
            }
        }
        let postponed = Memtable::default();
        postponed.write(batch);
        Some(postponed)
    }
}

/// The memory that a run takes in a memtable.
fn bytes_of(run: &Run) -> u64 {
    let sizes = run.iter().map(|(key, value)| key.len() + value.as_ref().map_or(0, |it| it.len()));
    sizes.map(|bytes| bytes as u64 + KEY_OVERHEAD_BYTES).sum()
}
