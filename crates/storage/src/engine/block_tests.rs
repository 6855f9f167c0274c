//! Reads beside a damaged block of a table.

use std::ops::Bound::Unbounded;
use std::os::unix::fs::FileExt;
use std::path::Path;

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
