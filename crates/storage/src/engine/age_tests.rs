//! The files of the engine follow its data, also in folders that released builds have written.

use std::path::Path;

use fjall::{Database, KeyspaceCreateOptions, PersistMode};

use super::tests::files_below;
use super::*;

const TREE: Tree = Tree::Current(KeyspaceId(1));

fn open(dir: &Path) -> LsmEngine {
    LsmEngine::open(dir, LsmOptions::default()).unwrap()
}

fn flush(engine: &LsmEngine, tree: Tree, keys: std::ops::Range<u32>, bytes: Option<usize>) {
    let mut batch = WriteBatch::new();
    for key in keys {
        batch.set(tree, key.to_be_bytes().to_vec(), bytes.map(|bytes| vec![1; bytes].into()));
    }
    engine.write(batch).and_then(|()| engine.persist()).unwrap();
}

fn keys(engine: &LsmEngine, tree: Tree) -> usize {
    let all = (std::ops::Bound::Unbounded, std::ops::Bound::Unbounded);
    engine.view().scan(tree, all, Direction::Forward).map(Result::unwrap).count()
}

/// Each call waits for one more round of the compaction thread.
fn settle(engine: &LsmEngine) {
    (0..8).for_each(|_| engine.defragment().unwrap());
}

#[test]
fn flushes_that_overlap_nothing_are_merged() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path());
    (0..100).for_each(|key| flush(&engine, TREE, key..key + 1, Some(100)));
    settle(&engine);
    assert!(engine.table_count() <= 6, "{} tables", engine.table_count());
    assert_eq!(keys(&engine, TREE), 100);
}

#[test]
fn dropped_keyspaces_leave_no_files() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path());
    let files_after = |keyspaces: std::ops::Range<u32>| {
        for keyspace in keyspaces.map(KeyspaceId) {
            flush(&engine, Tree::Current(keyspace), 0..1, Some(1));
            engine.drop_keyspace(keyspace).unwrap();
        }
        settle(&engine);
        // The list of trees has up to four tables.
        let in_list = files_below(&dir.path().join("fjall/keyspaces/0")).len();
        assert!(in_list < 12, "{in_list}");
        files_below(dir.path()).len() - in_list
    };
    assert_eq!(files_after(1..4), files_after(4..19));
}

#[test]
fn defragmentation_frees_what_no_view_reads() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path());
    flush(&engine, TREE, 0..200, Some(10_000));
    let view = engine.view();
    flush(&engine, TREE, 1..200, None);
    engine.defragment().unwrap();
    assert!(view.get(TREE, &7_u32.to_be_bytes()).unwrap().is_some());
    drop(view);
    engine.defragment().unwrap();
    let sizes = files_below(dir.path()).into_iter().map(|it| it.metadata().unwrap().len());
    assert!(sizes.sum::<u64>() < 100_000);
    assert_eq!(keys(&engine, TREE), 1);
}

#[test]
fn erasure_waits_for_a_view_that_reads_the_deleted_values() {
    for is_long in [false, true] {
        let dir = tempfile::tempdir().unwrap();
        let engine = open(dir.path());
        flush(&engine, TREE, 0..200, Some(10_000));
        let view = if is_long { engine.long_view(&[TREE]) } else { engine.view() };
        flush(&engine, TREE, 1..200, None);
        std::thread::scope(|threads| {
            let erasure = threads.spawn(|| engine.erase());
            settle(&engine);
            assert!(!erasure.is_finished());
            drop(view);
            erasure.join().unwrap().unwrap();
        });
        let sizes = files_below(dir.path()).into_iter().map(|it| it.metadata().unwrap().len());
        assert!(sizes.sum::<u64>() < 100_000);
    }
}

#[test]
fn erasure_removes_an_overwritten_value_or_says_that_it_lacks_space() {
    for has_space in [true, false] {
        let dir = tempfile::tempdir().unwrap();
        let compaction_free_bytes_min = if has_space { 0 } else { 1 << 60 };
        let options = LsmOptions { compaction_free_bytes_min, ..LsmOptions::default() };
        let engine = LsmEngine::open(dir.path(), options).unwrap();
        for value in ["must-go", "other"] {
            let mut batch = WriteBatch::new();
            batch.put(TREE, "key", value);
            engine.write(batch).and_then(|()| engine.defragment()).unwrap();
        }
        let result = engine.erase();
        let has_value = |path| std::fs::read(path).unwrap().windows(7).any(|it| it == b"must-go");
        assert_eq!(files_below(dir.path()).into_iter().any(has_value), !has_space);
        assert_eq!(matches!(result, Err(EngineError::DiskFull { .. })), !has_space, "{result:?}");
    }
}

/// Writes a folder as the first releases did, with a table for each key of `TREE`.
fn run_released_build(dir: &Path, added: std::ops::Range<u32>) {
    let db = Database::builder(dir.join("fjall")).open().unwrap();
    let [own, tree] =
        ["engine", "current-1"].map(|it| db.keyspace(it, KeyspaceCreateOptions::default).unwrap());
    own.insert("persisted", 0_u64.to_le_bytes()).unwrap();
    // Otherwise a thread of the library may write the journal after the database was dropped.
    db.persist(PersistMode::SyncAll).unwrap();
    for key in added {
        let mut table = tree.start_ingestion().unwrap();
        table.write(key.to_be_bytes(), "v").unwrap();
        table.finish().unwrap();
    }
}

#[test]
fn aged_folder_of_a_released_build_heals() {
    let dir = tempfile::tempdir().unwrap();
    run_released_build(dir.path(), 0..80);
    assert!(files_below(dir.path()).len() > 80);
    let engine = open(dir.path());
    settle(&engine);
    assert_eq!((keys(&engine, TREE), engine.table_count()), (80, 1));
    assert!(files_below(dir.path()).len() < 20);
}
