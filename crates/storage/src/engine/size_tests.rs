//! The engine with many keyspaces, large values and lagging compactions.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::path::Path;

use atoll_base::Rng;
use lsm_tree::AbstractTree as _;

use super::memtable::Memtable;
use super::postponed::TREES_PER_FLUSH;
use super::tables::Tables;
use super::*;

const ALL: KeyRange<'_> = (Bound::Unbounded, Bound::Unbounded);

fn options() -> LsmOptions {
    LsmOptions { cache_bytes: 1 << 20, memtable_bytes: 1 << 20, ..LsmOptions::default() }
}

fn open(dir: &Path) -> LsmEngine {
    LsmEngine::open(dir, options()).unwrap()
}

fn tree(number: u64) -> Tree {
    Tree::Current(KeyspaceId(number as u32))
}

fn put_to_each(keyspaces: u64) -> WriteBatch {
    let mut batch = WriteBatch::new();
    (0..keyspaces).for_each(|number| _ = batch.put(tree(number), "k", "v"));
    batch
}

fn memtable(batch: WriteBatch) -> Memtable {
    let memtable = Memtable::default();
    memtable.write(batch);
    memtable
}

#[test]
fn flush_writes_few_small_trees_and_all_in_turn() {
    let dir = tempfile::tempdir().unwrap();
    let tables = Tables::open(dir.path(), &options()).unwrap();
    let (mut postponed, keyspaces) = (None, 3 * TREES_PER_FLUSH as u64);
    for round in 1..=3 {
        let mut batch = put_to_each(keyspaces);
        batch.put(Tree::Meta, "k", "v").put(tree(99), "large", vec![0; 20_000]);
        postponed = tables.flush(postponed.as_ref(), &memtable(batch), 10_000).unwrap();
        assert_eq!(tables.trees().len(), 2 + round * TREES_PER_FLUSH);
        assert_eq!(tables.trees()[&tree(0)].lsm().table_count(), 1);
        assert_eq!(tables.trees()[&tree(99)].lsm().table_count(), round);
    }
}

#[test]
fn postponed_changes_are_read_and_survive_restarts_and_drops() {
    const KEYSPACES: u64 = 40;
    let (dir, mut rng) = (tempfile::tempdir().unwrap(), Rng::new(1));
    let mut engine = open(dir.path());
    let mut model = vec![BTreeMap::<Bytes, Bytes>::new(); KEYSPACES as usize];
    for round in 0..24_u8 {
        let mut batch = WriteBatch::new();
        for _ in 0..60 {
            let (number, key) = (rng.below(KEYSPACES), Bytes::from(vec![rng.below(4) as u8]));
            let value = rng.chance(3, 4).then(|| Bytes::from(vec![round]));
            batch.set(tree(number), key.clone(), value.clone());
            match value {
                Some(value) => model[number as usize].insert(key, value),
                None => model[number as usize].remove(&key),
            };
        }
        engine.write(batch).unwrap();
        engine.persist().unwrap();
        let dropped = rng.below(KEYSPACES);
        engine.drop_keyspace(KeyspaceId(dropped as u32)).unwrap();
        model[dropped as usize].clear();
        if round % 4 == 1 {
            drop(engine);
            engine = open(dir.path());
        } else if round == 23 {
            engine.defragment().unwrap();
        }
        for (tree, pairs) in (0..).map(tree).zip(&model) {
            for view in [engine.view(), engine.long_view(&[tree])] {
                let found = view.scan(tree, ALL, Direction::Forward).map(Result::unwrap);
                assert_eq!(&BTreeMap::from_iter(found), pairs, "round {round}, {tree:?}");
            }
            assert_eq!(engine.get(tree, &[0]).unwrap().as_ref(), pairs.get(&[0][..]));
        }
    }
    assert!(!dir.path().join("redo").exists(), "a defragmentation postpones nothing");
}

#[test]
fn engine_that_lost_postponed_changes_is_damaged() {
    let dir = tempfile::tempdir().unwrap();
    let tables = Tables::open(dir.path(), &options()).unwrap();
    assert!(tables.flush(None, &memtable(put_to_each(20)), 10_000).unwrap().is_some());
    drop(tables);
    std::fs::remove_file(dir.path().join("redo")).unwrap();
    let error = LsmEngine::open(dir.path(), options()).err();
    assert!(matches!(error, Some(EngineError::Damaged { .. })), "{error:?}");
}

#[test]
fn runs_that_wait_for_a_compaction_are_a_backlog() {
    let dir = tempfile::tempdir().unwrap();
    let tables = Tables::open(dir.path(), &options()).unwrap();
    let backlogs = (0..40).map(|_| {
        tables.flush(None, &memtable(put_to_each(1)), 0).unwrap();
        tables.backlog()
    });
    let backlogs = Vec::from_iter(backlogs);
    assert_eq!([11, 23, 35, 39].map(|flush| backlogs[flush]), [0, 50, 100, 100]);
}

#[test]
fn keys_and_small_values_keep_no_large_value_in_memory() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, mut batch) = (open(dir.path()), WriteBatch::new());
    batch.put(tree(1), "a", "small").put(tree(1), "b", vec![7; 100_000]);
    engine.write(batch).unwrap();
    engine.persist().unwrap();
    // The second round would be served by the range cache.
    for _ in 0..2 {
        let view = engine.view();
        let pairs = Vec::from_iter(view.scan(tree(1), ALL, Direction::Forward).map(Result::unwrap));
        let small = view.get(tree(1), b"a").unwrap().unwrap();
        assert!([&pairs[0].0, &pairs[0].1, &pairs[1].0, &small].iter().all(|it| it.is_unique()));
    }
}

#[test]
fn drop_writes_no_memtable_that_the_redo_file_lacks() {
    let dir = tempfile::tempdir().unwrap();
    let tables = Tables::open(dir.path(), &options()).unwrap();
    let postponed = tables.flush(None, &memtable(put_to_each(20)), 10_000).unwrap().unwrap();
    let sealed = memtable(WriteBatch::new().put(tree(30), "k", vec![0; 100_000]).clone());
    let redo_bytes = || dir.path().join("redo").metadata().unwrap().len();
    let before = redo_bytes();
    tables.rewrite_redo(KeyspaceId(30), Some(&postponed), Some(&sealed)).unwrap();
    assert_eq!(redo_bytes(), before);
    postponed.forget(tree(19));
    tables.rewrite_redo(KeyspaceId(19), Some(&postponed), Some(&sealed)).unwrap();
    assert!(redo_bytes() < before);
}

/// The library holds this lock while it syncs a manifest.
#[test]
fn reads_do_not_wait_for_the_sync_of_a_manifest() {
    let dir = tempfile::tempdir().unwrap();
    let tables = Tables::open(dir.path(), &options()).unwrap();
    tables.flush(None, &memtable(put_to_each(1)), 0).unwrap();
    let handle = tables.trees()[&tree(0)].clone();
    std::thread::scope(|scope| {
        let lsm = handle.lsm();
        let _sync = lsm.get_version_history_lock();
        let (done, is_done) = std::sync::mpsc::channel();
        let (tables, handle) = (&tables, &handle);
        scope.spawn(move || {
            let view = tables.view(tables.view_stamp(), []);
            let pairs = view.scan(tree(0), ALL, Direction::Backward).unwrap().count();
            let values = [view.get(tree(0), b"k"), tables.get(tree(0), b"k", tables.stamp())];
            let _ = done.send((pairs, values.map(Result::unwrap), handle.disk_bytes() > 0));
        });
        let found = is_done.recv_timeout(std::time::Duration::from_secs(60));
        assert_eq!(found, Ok((1, [Some("v".into()), Some("v".into())], true)));
    });
}

/// The bytes that this thread has read from files.
#[cfg(target_os = "linux")]
fn bytes_read() -> u64 {
    let counters = std::fs::read_to_string("/proc/thread-self/io").unwrap();
    counters.lines().find_map(|it| it.strip_prefix("rchar: ")).unwrap().parse().unwrap()
}

#[test]
#[cfg(target_os = "linux")]
fn lookup_reads_little_of_a_table_whose_index_and_filter_exceed_the_cache() {
    let dir = tempfile::tempdir().unwrap();
    let options = LsmOptions { cache_bytes: 64 << 10, ..LsmOptions::default() };
    let engine = LsmEngine::open(dir.path(), options).unwrap();
    let mut batch = WriteBatch::new();
    for number in 0..100_u32 {
        batch.put(Tree::Meta, [&number.to_be_bytes()[..], &[0; 16_000]].concat(), "");
    }
    for number in 0..200_000_u32 {
        batch.put(tree(1), number.to_be_bytes().to_vec(), "");
    }
    batch.put(tree(1), "garbage", "");
    engine.write(batch).and_then(|()| engine.persist()).unwrap();
    let check_lookups = || {
        for (tree, key) in [(Tree::Meta, [0, 0, 0, 50, 1]), (tree(1), [0, 1, 0, 0, 1])] {
            let before = bytes_read();
            assert_eq!(engine.get(tree, &key).unwrap(), None);
            let range = (Bound::Included(&key[..]), Bound::Unbounded);
            engine.view().scan(tree, range, Direction::Forward).next().unwrap().unwrap();
            let read = bytes_read() - before;
            assert!(read < 200_000, "{read} bytes in {tree:?}");
        }
    };
    check_lookups();
    assert!(engine.memory_bytes() > 100 * 16_000, "the top-level index counts");
    let mut batch = WriteBatch::new();
    batch.delete(Tree::Meta, vec![0]).delete(tree(1), "garbage");
    engine.write(batch).and_then(|()| engine.defragment()).unwrap();
    check_lookups();
}

#[test]
fn scans_cross_the_partitions_of_an_index_in_both_directions() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, mut rng) = (open(dir.path()), Rng::new(1));
    let mut random_key = || {
        let length = [2, 1500, 5000][rng.below(3) as usize];
        let mut key = (rng.below(400) as u16).to_be_bytes().to_vec();
        key.resize(length, 0);
        key
    };
    let (mut stored, mut batch) = (std::collections::BTreeSet::new(), WriteBatch::new());
    for key in (0..200).map(|_| random_key()) {
        batch.put(Tree::Meta, key.clone(), "");
        stored.insert(key);
    }
    engine.write(batch).and_then(|()| engine.persist()).unwrap();
    for _ in 0..300 {
        let mut ends = [random_key(), random_key()];
        ends.sort();
        let range = (Bound::Included(&ends[0][..]), Bound::Included(&ends[1][..]));
        let mut expected: Vec<_> = stored.range::<[u8], _>(range).cloned().collect();
        for direction in [Direction::Forward, Direction::Backward] {
            let view = engine.view();
            let found = view.scan(Tree::Meta, range, direction).map(|it| it.unwrap().0.to_vec());
            assert!(found.eq(expected.iter().cloned()), "{direction:?}");
            expected.reverse();
        }
        assert_eq!(engine.get(Tree::Meta, &ends[0]).unwrap().is_some(), stored.contains(&ends[0]));
    }
}

#[test]
#[cfg(target_os = "linux")]
fn long_keys_take_little_memory_and_a_lookup_reads_few_of_them() {
    let key = |number: u32| [&[7; 16_000][..], &number.to_be_bytes()].concat();
    for tree in [Tree::Meta, tree(1)] {
        let dir = tempfile::tempdir().unwrap();
        let engine = open(dir.path());
        let check = |engine: &LsmEngine| {
            let before = bytes_read();
            assert_eq!(engine.get(tree, &key(2000)).unwrap().unwrap(), "v");
            let read = bytes_read() - before;
            assert!(read < 1 << 20, "{read} bytes were read in {tree:?}");
            let memory = engine.memory_bytes();
            assert!(memory < 17 << 20, "{memory} bytes of memory for {tree:?}");
        };
        let mut batch = WriteBatch::new();
        for number in 0..3000 {
            batch.put(tree, key(number), "v");
        }
        engine.write(batch).and_then(|()| engine.persist()).unwrap();
        check(&engine);

        // After a restart, a compaction learns of the long keys from the tables alone.
        drop(engine);
        let engine = open(dir.path());
        let mut batch = WriteBatch::new();
        batch.delete(tree, key(5));
        engine.write(batch).and_then(|()| engine.defragment()).unwrap();
        check(&engine);
        assert_eq!(engine.view().scan(tree, ALL, Direction::Backward).flatten().count(), 2999);
    }
}
