//! Reads beside a damaged block of a table.

use std::ops::Bound::Unbounded;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use super::*;

const TREE: Tree = Tree::Current(KeyspaceId(1));

/// Five of these values fill a block.
fn put(engine: &LsmEngine, keys: impl IntoIterator<Item = u8>) {
    let mut batch = WriteBatch::new();
    for key in keys {
        batch.put(TREE, vec![key], vec![key; 900]);
    }
    engine.write(batch).unwrap();
}

fn with_one_table(dir: &Path) -> LsmEngine {
    let options = LsmOptions { compression: Compression::None, ..LsmOptions::default() };
    let engine = LsmEngine::open(dir, options).unwrap();
    put(&engine, 0..100);
    engine.defragment().unwrap();
    engine
}

fn damage_block_of(dir: &Path, key: u8) {
    let trees = dir.join("fjall/keyspaces").read_dir().unwrap().flatten();
    for table in trees.flat_map(|it| it.path().join("tables").read_dir().unwrap().flatten()) {
        let bytes = std::fs::read(table.path()).unwrap();
        if let Some(at) = bytes.windows(900).position(|it| it == [key; 900]) {
            let file = std::fs::File::options().write(true).open(table.path()).unwrap();
            file.write_all_at(&[!key], at as u64 + 100).unwrap();
        }
    }
}

#[test]
fn rescue_loses_only_the_keys_of_damaged_blocks() {
    let dir = tempfile::tempdir().unwrap();
    drop(with_one_table(dir.path()));
    for key in [1, 41, 46, 56, 99] {
        damage_block_of(dir.path(), key);
    }
    let engine = LsmEngine::open(dir.path(), LsmOptions::default()).unwrap();
    put(&engine, [42]);
    let mut batch = WriteBatch::new();
    batch.delete(TREE, vec![60]);
    engine.write(batch).unwrap();
    let gaps = Gaps::default();
    let view = engine.rescue_view(&gaps);
    let keys_from = |first: u8| -> Vec<u8> {
        let range = (std::ops::Bound::Included(&[first][..]), Unbounded);
        view.scan(TREE, range, Direction::Forward).map(|pair| pair.unwrap().0[0]).collect()
    };
    let intact: Vec<u8> = (5..40).chain([42]).chain(50..55).chain(61..95).collect();
    assert_eq!(keys_from(0), intact);
    assert_eq!(keys_from(10), intact[5..]);
    let bounds = gaps.take().into_iter().map(|it| (it.from[0], it.to.map(|to| to[0])));
    assert_eq!(Vec::from_iter(bounds), [(0, Some(5)), (39, Some(50)), (54, Some(60)), (94, None)]);
}

#[test]
fn verification_finds_the_damage_of_a_cached_block() {
    let dir = tempfile::tempdir().unwrap();
    let engine = with_one_table(dir.path());
    let all = (Unbounded, Unbounded);
    let scanned = || engine.view().scan(TREE, all, Direction::Backward).flatten().count();
    assert_eq!(scanned(), 100);
    engine.verify_blocks(TREE, all).unwrap();
    damage_block_of(dir.path(), 41);
    assert_eq!(scanned(), 100);
    assert!(engine.verify_blocks(TREE, all).unwrap_err().is_damage());
    engine.verify_blocks(TREE, (std::ops::Bound::Included(&[50]), Unbounded)).unwrap();
}

/// Writes a table that replaces the keys 0 to 99 of an older one, and deletes key 100. Returns its
/// path within `dir`.
fn newer_table(dir: &Path, compression: Compression) -> PathBuf {
    let engine = LsmEngine::open(dir, LsmOptions { compression, ..LsmOptions::default() }).unwrap();
    let mut batch = WriteBatch::new();
    for key in 0..=100 {
        batch.put(TREE, vec![key], "outdated");
    }
    engine.write(batch).and_then(|()| engine.defragment()).unwrap();
    put(&engine, 0..100);
    let mut batch = WriteBatch::new();
    batch.delete(TREE, vec![100]);
    engine.write(batch).and_then(|()| engine.persist()).unwrap();
    drop(engine);
    let trees = dir.join("fjall/keyspaces").read_dir().unwrap().flatten();
    let tables = trees.flat_map(|it| it.path().join("tables").read_dir().unwrap().flatten());
    let largest = tables.max_by_key(|it| it.metadata().unwrap().len()).unwrap();
    largest.path().strip_prefix(dir).unwrap().to_owned()
}

/// Where the blocks start. The last five places are in the index, the filter and the metadata.
fn block_offsets(table: &[u8]) -> Vec<usize> {
    (0..table.len()).filter(|at| table[*at..].starts_with(&lsm_tree::file::MAGIC_BYTES)).collect()
}

#[test]
fn table_that_is_damaged_behind_its_data_is_repaired_without_loss() {
    for compression in [Compression::None, Compression::Lz4Everywhere] {
        let folder = tempfile::tempdir().unwrap();
        let dir = folder.path();
        let table = newer_table(dir, compression);
        let intact = std::fs::read(dir.join(&table)).unwrap();
        let blocks = block_offsets(&intact).into_iter().rev().take(5);
        let in_trailer = intact.len() - 20;
        for at in blocks.flat_map(|start| [start + 6, start + 40]).chain([in_trailer]) {
            let mut bytes = intact.clone();
            bytes[at] ^= 1;
            std::fs::write(dir.join(&table), bytes).unwrap();
            assert_eq!(repair_tables(dir).unwrap(), std::slice::from_ref(&table), "byte {at}");
            let engine = LsmEngine::open(dir, LsmOptions::default()).unwrap();
            for key in 0..100 {
                assert_eq!(engine.get(TREE, &[key]).unwrap().unwrap(), vec![key; 900]);
            }
            assert_eq!(engine.get(TREE, &[100]).unwrap(), None);
        }
    }
}

#[test]
fn table_that_may_lack_entries_is_named_and_not_repaired() {
    let folder = tempfile::tempdir().unwrap();
    let dir = folder.path();
    let table = newer_table(dir, Compression::None);
    let intact = std::fs::read(dir.join(&table)).unwrap();
    let blocks = block_offsets(&intact);
    let cut_between_blocks = intact[..blocks[5]].to_vec();
    let mut in_data_and_metadata = intact;
    in_data_and_metadata[blocks[5] + 40] ^= 1;
    in_data_and_metadata[blocks[blocks.len() - 1] + 40] ^= 1;
    for bytes in [cut_between_blocks, in_data_and_metadata] {
        std::fs::write(dir.join(&table), bytes).unwrap();
        assert!(repair_tables(dir).unwrap().is_empty());
        let refusal = LsmEngine::open(dir, LsmOptions::default()).err().unwrap().to_string();
        assert!(refusal.contains(table.to_str().unwrap()), "{refusal}");
    }
}
