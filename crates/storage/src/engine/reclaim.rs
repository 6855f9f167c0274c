//! Frees the space of deleted keys in a tree that is too large to be merged as a whole, or on a
//! disk that is too full for that.
//!
//! A compaction needs space for all its output before it frees any input, and reaches a deleted
//! value only when the levels above it overflow. A *rewrite* takes one table instead, with the
//! tables that lie within its key range: it writes what is still needed of them to level 0, and
//! then drops them. Neither step changes what a read returns, so a crash between them is harmless.
//!
//! No compaction may run between planning and the end of a rewrite.

use std::collections::{BTreeMap, BTreeSet};

use lsm_tree::{AbstractTree, AnyTree, KeyRange, Result, SeqNo, Table, TableId, UserKey};

use super::free_space::item_bytes;
use super::tree::KEY_BYTES_MAX;

/// Bytes that one rewrite copies at most. Flushes wait for it.
const REWRITE_BYTES_MAX: u64 = 96 << 20;
/// Bytes per new table, well below the size at which the library starts a second one.
const TABLE_BYTES: usize = 32 << 20;

/// The key ranges of the tables that have or lie under tombstones, the oldest table last.
pub(super) fn ranges_with_garbage(tree: &AnyTree) -> Vec<KeyRange> {
    let version = tree.current_version();
    let (mut with_tombstones, mut ranges) = (Vec::<&KeyRange>::new(), Vec::new());
    for table in version.iter_tables() {
        let range = &table.metadata.key_range;
        with_tombstones.extend((table.tombstone_count() > 0).then_some(range));
        if with_tombstones.iter().any(|it| it.overlaps_with_key_range(range)) {
            ranges.push(range.clone());
        }
    }
    ranges
}

/// The tables of a tree that were examined, with the number of tombstones above each at the time.
#[derive(Default)]
pub(super) struct Examined(BTreeMap<TableId, u64>);

impl Examined {
    /// The table with the most bytes under tombstones, among those with new ones.
    pub(super) fn next(&mut self, tree: &AnyTree) -> Option<(TableId, KeyRange)> {
        let version = tree.current_version();
        let (mut above, mut candidates) = (Vec::<&Table>::new(), Vec::new());
        let before = std::mem::take(&mut self.0);
        // Newest first.
        for table in version.iter_tables() {
            let range = &table.metadata.key_range;
            above.extend(Some(table).filter(|it| it.tombstone_count() > 0));
            let overlap =
                above.iter().filter(|it| it.metadata.key_range.overlaps_with_key_range(range));
            let tombstones: u64 = overlap.map(|it| it.tombstone_count()).sum();
            if before.get(&table.id()) == Some(&tombstones) {
                self.0.insert(table.id(), tombstones);
            } else if tombstones > 0 {
                candidates.push((table, tombstones));
            }
        }
        let (table, tombstones) = candidates.into_iter().max_by_key(|(table, tombstones)| {
            let items = table.metadata.item_count.max(1);
            table.metadata.file_size / items * items.min(*tombstones)
        })?;
        self.0.insert(table.id(), tombstones);
        Some((table.id(), table.metadata.key_range.clone()))
    }

    pub(super) fn forget(&mut self, tables: impl Iterator<Item = TableId>) {
        for table in tables {
            self.0.remove(&table);
        }
    }
}

/// A planned rewrite.
pub(super) struct Rewrite {
    range: KeyRange,
    tables: BTreeSet<TableId>,
    /// The keys whose newest value or tombstone may be in these tables.
    keys: BTreeSet<UserKey>,
    /// An upper estimate of the disk space that it needs.
    pub(super) bytes: u64,
}

impl Rewrite {
    /// Plans to rewrite the tables within `range`, if at most `live_percent` of them is needed.
    pub(super) fn plan(tree: &AnyTree, range: KeyRange, live_percent: u64) -> Result<Option<Self>> {
        let (within, mut others) = partition(tree, &range);
        if within.is_empty() || range.max().len() >= KEY_BYTES_MAX {
            return Ok(None);
        }
        others.retain(|it| it.metadata.key_range.overlaps_with_key_range(&range));
        let stored: u64 = within.iter().map(|it| it.metadata.file_size).sum();
        let bytes_max = REWRITE_BYTES_MAX.min(stored * live_percent / 100);
        let (mut keys, mut bytes) = (BTreeSet::new(), 0);
        for table in &within {
            for item in table.scan()? {
                let item = item?;
                let key = &item.key.user_key;
                let is_needed = match tree.get_internal_entry(key, SeqNo::MAX)? {
                    Some(newest) => newest.key.seqno <= item.key.seqno,
                    // Without the tombstone, a value in a remaining table would come back.
                    None => {
                        item.key.is_tombstone()
                            && others.iter().any(|it| it.metadata.key_range.contains_key(key))
                    }
                };
                // A copy, since the key shares its memory with the whole block.
                if is_needed && keys.insert(UserKey::new(key)) {
                    bytes += item_bytes(key, &item.value) as u64;
                    if bytes > bytes_max {
                        return Ok(None);
                    }
                }
            }
        }
        Ok(Some(Self { range, tables: within.iter().map(Table::id).collect(), keys, bytes }))
    }

    /// Carries it out, unless a flush has added a table within the range. Must not run during a
    /// flush. Returns whether the tables were dropped.
    pub(super) fn run(self, tree: &AnyTree) -> Result<bool> {
        let is_current =
            || partition(tree, &self.range).0.iter().all(|it| self.tables.contains(&it.id()));
        if !is_current() {
            return Ok(false);
        }
        // Tables are dropped by range, so each new one also gets the first key after the range.
        let outside = UserKey::from([self.range.max(), &[0][..]].concat());
        let mut keys = self.keys.iter().peekable();
        while keys.peek().is_some() {
            let (mut table, mut bytes) = (tree.ingestion()?, 0);
            let mut copy = |key: &UserKey| {
                let value = tree.get(key, SeqNo::MAX)?;
                let bytes = item_bytes(key, value.as_deref().unwrap_or_default());
                match value {
                    Some(value) => table.write(key.clone(), value)?,
                    None => table.write_tombstone(key.clone())?,
                }
                Result::Ok(bytes)
            };
            while let Some(key) = keys.next_if(|_| bytes < TABLE_BYTES) {
                bytes += copy(key)?;
            }
            copy(&outside)?;
            table.finish()?;
        }
        if !is_current() {
            return Ok(false);
        }
        tree.drop_range(self.range.min().clone()..=self.range.max().clone())?;
        Ok(true)
    }
}

/// The tables that lie within `range`, and the others.
fn partition(tree: &AnyTree, range: &KeyRange) -> (Vec<Table>, Vec<Table>) {
    let version = tree.current_version();
    version.iter_tables().cloned().partition(|it| range.contains_range(&it.metadata.key_range))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use atoll_base::Rng;
    use lsm_tree::compaction::{Leveled, PullDown};
    use lsm_tree::{Config, Guard, SequenceNumberCounter};

    use super::*;

    fn plan_any(tree: &AnyTree, rng: &mut Rng) -> Option<Rewrite> {
        let tables: Vec<Table> = tree.current_version().iter_tables().cloned().collect();
        let range = rng.pick(&tables)?.metadata.key_range.clone();
        rng.chance(1, 2).then(|| Rewrite::plan(tree, range, 1000).unwrap())?
    }

    #[test]
    fn rewrites_among_flushes_and_compactions_change_no_read() {
        let dir = tempfile::tempdir().unwrap();
        let counter = SequenceNumberCounter::default;
        let tree = Config::new(dir.path(), counter(), counter()).open().unwrap();
        let (mut rng, mut model) = (Rng::new(1), BTreeMap::new());
        let mut rewrites = 0;
        for round in 0..200_u8 {
            // The flush may outdate this plan.
            let early = rng.chance(1, 4).then(|| plan_any(&tree, &mut rng));
            let mut table = tree.ingestion().unwrap();
            let from = rng.below(80) as u8;
            for key in (from..=from + rng.below(30) as u8).step_by(rng.range(1, 4) as usize) {
                // Every second key is the first one after its predecessor.
                let key = [key / 2, 0][..=usize::from(key % 2)].to_vec();
                if rng.chance(1, 2) {
                    model.remove(&key);
                    table.write_tombstone(key).unwrap();
                } else {
                    model.insert(key.clone(), vec![round; 100]);
                    table.write(key, vec![round; 100]).unwrap();
                }
            }
            table.finish().unwrap();
            let rewrite = early.unwrap_or_else(|| plan_any(&tree, &mut rng));
            rewrites += u32::from(rewrite.is_some_and(|it| it.run(&tree).unwrap()));
            match rng.below(16) {
                0 => tree.compact(Arc::new(Leveled::default()), SeqNo::MAX).unwrap(),
                1 => tree.compact(Arc::new(PullDown(0, 0)), SeqNo::MAX).unwrap(),
                _ => {}
            }
            let pairs = tree.iter(SeqNo::MAX, None).map(|it| it.into_inner().unwrap());
            let found: BTreeMap<_, _> = pairs.map(|(k, v)| (k.to_vec(), v.to_vec())).collect();
            assert_eq!(found, model, "round {round}");
            for key in (0..60).flat_map(|key| [vec![key], vec![key, 0]]) {
                let value = tree.get(&key, SeqNo::MAX).unwrap().map(|it| it.to_vec());
                assert_eq!(value.as_ref(), model.get(&key), "round {round}");
            }
        }
        assert!(rewrites > 30, "{rewrites}");
    }
}
