//! Estimates the garbage that a flush makes, from a sample of its keys.

use lsm_tree::{AbstractTree, AnyTree, SeqNo};

use super::error::EngineError;
use super::free_space::item_bytes;
use super::memtable::Run;
use super::reference::Reference;
use super::tree_list::StoredTree;

const SAMPLES_MAX: usize = 16;

/// Estimates the bytes of tables that the tombstones of `run` make garbage, before it is added to `tree`.
pub(super) fn estimate_deleted_bytes(tree: &AnyTree, run: &Run) -> lsm_tree::Result<u64> {
    let tombstones = || run.iter().filter(|(_, value)| value.is_none());
    let count = tombstones().count();
    // The samples may miss a few large values, so each counts as an average one at least.
    let average = tree.disk_space() as usize / tree.approximate_len().max(1);
    let (mut samples, mut bytes) = (0_usize, 0);
    for (key, _) in tombstones().step_by(count.div_ceil(SAMPLES_MAX).max(1)) {
        samples += 1;
        bytes += match tree.get(key, SeqNo::MAX)? {
            Some(value) => item_bytes(key, &value).max(average),
            None => item_bytes(key, &[]),
        };
    }
    Ok((bytes / samples.max(1) * count) as u64)
}

/// Estimates the bytes of value files that `stored` makes garbage, before it is added to `tree`.
pub(super) fn estimate_garbage(tree: &StoredTree, stored: &Run) -> Result<u64, EngineError> {
    if tree.values.files().in_use().next().is_none() {
        return Ok(0);
    }
    let mut garbage = 0;
    // Deletes, large puts and small puts are sampled apart, so that many of one kind hide no other.
    for kind in [None, Some(true), Some(false)] {
        let changes =
            || stored.iter().filter(|it| it.1.as_deref().map(Reference::is_reference) == kind);
        let gap = changes().count().div_ceil(SAMPLES_MAX).max(1);
        // Successive flushes of the same keys take different samples.
        let first = tree.lsm().next_table_id() as usize % gap;
        for (key, _) in changes().skip(first).step_by(gap) {
            let replaced = tree.newest_reference(key)?;
            garbage += replaced.map_or(0, |it| u64::from(it.stored_len) * gap as u64);
        }
    }
    Ok(garbage)
}
