//! A damaged value costs one value, and space returns without a further write.

use std::cell::Cell;
use std::io;
use std::ops::Bound;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use rustix::io::Errno;

use super::lsm_errors::is_damage;
use super::tables::Tables;
use super::value_collector::ValueCollector;
use super::value_files::{READ_ATTEMPTS, with_retries};
use super::value_tests::{
    ALL, TREE, VALUE_BYTES, changes, flush, memtable, of_round, open, options, rounds,
    stored_values, value, value_files,
};
use super::*;

/// Flips a bit of the value at this position of a file. A second call repairs it.
fn flip(path: &Path, position: u64) {
    let file = std::fs::File::options().read(true).write(true).open(path).unwrap();
    let mut byte = [0];
    file.read_exact_at(&mut byte, position * VALUE_BYTES + 100).unwrap();
    file.write_all_at(&[byte[0] ^ 1], position * VALUE_BYTES + 100).unwrap();
}

fn number_of(key: &[u8]) -> u32 {
    u32::from_be_bytes(key.try_into().unwrap())
}

fn listed(engine: &LsmEngine) -> Vec<u32> {
    engine.damaged_values().iter().map(|it| number_of(&it.key)).collect()
}

/// The number of intact values that a scan returns, and the keys of the damaged ones.
fn scanned(engine: &LsmEngine) -> (usize, Vec<u32>) {
    let (mut intact, mut damaged) = (0, Vec::new());
    for pair in engine.view().scan(TREE, ALL, Direction::Forward) {
        match pair {
            Ok(_) => intact += 1,
            Err(error) => damaged.push(number_of(&error.into_placeholder().unwrap().0)),
        }
    }
    (intact, damaged)
}

fn damaged_files(engine: &LsmEngine) -> usize {
    engine.verify_files().filter(|step| matches!(step, Ok(Verified::Damaged(..)))).count()
}

#[test]
fn collection_passes_a_damaged_value_and_an_overwrite_ends_the_damage() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path());
    flush(&engine, changes(0..100, Some(1)));
    flip(&value_files(dir.path())[0], 90);
    flush(&engine, changes(0..60, None));
    flush(&engine, changes(100..101, Some(1)));
    assert_eq!(listed(&engine), [90], "the collection has found it without a read");
    assert_eq!(scanned(&engine), (40, vec![90]));
    assert_eq!(scanned(&engine), (40, vec![90]), "no cached range lacks the key");

    engine.write(changes(90..91, Some(1))).unwrap();
    assert_eq!(rounds(&*engine.view()), of_round(60..101, 1), "the memtable hides the damage");
    assert!(listed(&engine).is_empty());
    engine.defragment().unwrap();
    assert_eq!((stored_values(dir.path()), damaged_files(&engine)), (41, 0));
}

#[test]
fn missing_and_truncated_files_cost_only_their_values() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path());
    flush(&engine, changes(0..2, Some(1)));
    let missing = value_files(dir.path()).remove(0);
    flush(&engine, changes(2..8, Some(1)));
    drop(engine);
    std::fs::remove_file(missing).unwrap();
    let truncated = std::fs::File::options().write(true).open(&value_files(dir.path())[0]);
    truncated.unwrap().set_len(5 * VALUE_BYTES + 7).unwrap();

    let engine = open(dir.path());
    assert_eq!(damaged_files(&engine), 1);
    engine.defragment().unwrap();
    assert_eq!(listed(&engine), [0, 1, 7]);
    flush(&engine, changes(8..9, Some(1)));
    assert_eq!(scanned(&engine), (6, vec![0, 1, 7]));
    flush(&engine, changes([0, 1, 7].into_iter(), None));
    engine.defragment().unwrap();
    assert_eq!((listed(&engine), damaged_files(&engine)), (vec![], 0));
    engine.check().unwrap();
}

#[test]
fn value_is_back_when_its_error_has_passed() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path());
    flush(&engine, changes(0..8, Some(1)));
    let path = value_files(dir.path()).remove(0);
    flip(&path, 3);
    flush(&engine, changes(0..1, None));
    engine.defragment().unwrap();
    assert_eq!(listed(&engine), [3]);
    flip(&path, 3);
    assert_eq!(rounds(&*engine.view()), of_round(1..8, 1));
    assert!(listed(&engine).is_empty());
}

#[test]
fn only_a_lasting_error_of_the_file_is_damage() {
    let read = |errno: Errno, failures: usize| {
        let left = Cell::new(failures);
        let attempt = || match left.replace(left.get().saturating_sub(1)) {
            0 => Ok(()),
            _ => Err(io::Error::from(errno)),
        };
        with_retries(attempt, |_| {}).map_err(|error| is_damage(&error))
    };
    assert_eq!(read(Errno::IO, READ_ATTEMPTS - 1), Ok(()));
    assert_eq!(read(Errno::IO, READ_ATTEMPTS), Err(true));
    for errno in [Errno::MFILE, Errno::NFILE, Errno::NOMEM, Errno::ACCESS] {
        assert_eq!(read(errno, READ_ATTEMPTS), Err(false), "{errno}");
    }
}

#[test]
fn engine_opens_although_its_redo_file_refers_to_a_damaged_value() {
    let dir = tempfile::tempdir().unwrap();
    let tables = Tables::open(dir.path(), &options()).unwrap();
    let mut batch = changes(0..40, Some(1));
    (2..30).for_each(|number| _ = batch.put(Tree::Current(KeyspaceId(number)), "k", "v"));
    assert!(tables.flush(None, &memtable(batch), 10_000).unwrap().is_some());
    drop(tables);
    flip(&value_files(dir.path())[0], 5);
    let engine = open(dir.path());
    assert_eq!(scanned(&engine), (39, vec![5]));
    assert!(engine.get(Tree::Current(KeyspaceId(29)), b"k").unwrap().is_some());
}

#[test]
fn placeholder_is_listed_and_has_the_head_of_its_value() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path());
    flush(&engine, changes(0..1, Some(1)));
    flip(&value_files(dir.path())[0], 0);
    let (key, placeholder) = engine.get(TREE, &[0; 4]).unwrap_err().into_placeholder().unwrap();
    engine.write(WriteBatch::new().put(TREE, key, placeholder).clone()).unwrap();
    assert_eq!(listed(&engine), [0], "it is listed before a flush");
    flush(&engine, WriteBatch::new());
    assert_eq!(listed(&engine), [0]);
    let (_, head) =
        engine.view().scan_heads(TREE, ALL, Direction::Forward).next().unwrap().unwrap();
    assert_eq!(head.bytes, value(0, 1).slice(..HEAD_BYTES));
    assert_eq!(head.value_len as u64, VALUE_BYTES);
}

#[test]
fn large_values_that_the_estimate_misses_are_freed_after_a_pause() {
    let dir = tempfile::tempdir().unwrap();
    let tables = Tables::open(dir.path(), &options()).unwrap();
    let flush = |batch| _ = tables.flush(None, &memtable(batch), 0).unwrap();
    flush(changes((600..620).chain([5000]), Some(1)));
    let tree = tables.trees()[&TREE].clone();
    let mut collector = ValueCollector::default();
    let mut collect_at = |now| {
        let mut steps = 0;
        while collector.step(&tables, &Mutex::default(), &tree, 0, now).unwrap() {
            steps += 1;
        }
        steps
    };
    let (start, hour) = (Instant::now(), Duration::from_secs(3600));
    collect_at(start);
    flush(changes(0..4000, None));
    collect_at(start);
    assert_eq!(stored_values(dir.path()), 21, "no sample was one of the large values");
    collect_at(start + hour);
    assert_eq!(stored_values(dir.path()), 1);
    collect_at(start + 2 * hour);
    assert_eq!(collect_at(start + 3 * hour), 0, "a tree that does not change is not counted");
}

#[cfg(target_os = "linux")]
#[test]
fn moved_range_is_freed_within_files_that_have_other_keys() {
    use std::os::unix::fs::MetadataExt;
    for (value_bytes, count) in [(900, 4000), (VALUE_BYTES as usize, 400)] {
        let dir = tempfile::tempdir().unwrap();
        let short_disk = LsmOptions { compaction_free_bytes_min: 1 << 60, ..options() };
        let engine = LsmEngine::open(dir.path(), short_disk.clone()).unwrap();
        for first in 0..2_u32 {
            let mut batch = WriteBatch::new();
            for key in (first..count).step_by(2) {
                batch.put(TREE, key.to_be_bytes().to_vec(), value(key, 1).slice(..value_bytes));
            }
            flush(&engine, batch);
        }
        let used = || -> u64 {
            let files = super::tests::files_below(dir.path());
            files.iter().map(|it| it.metadata().unwrap().blocks() * 512).sum()
        };
        let before = used();
        let [from, to] = [count / 4, count / 4 * 3].map(u32::to_be_bytes);
        engine.free_ranges(&[(TREE, (Bound::Included(&from), Bound::Excluded(&to)))]).unwrap();
        assert!(used() < before / 100 * 55, "{} of {before} bytes are left", used());

        drop(engine);
        let view = LsmEngine::open(dir.path(), short_disk).unwrap().view();
        let below = (Bound::Unbounded, Bound::Excluded(&from[..]));
        let above = (Bound::Included(&to[..]), Bound::Unbounded);
        for kept in [below, above] {
            let pairs = view.scan(TREE, kept, Direction::Forward).map(Result::unwrap);
            let intact = pairs.filter(|(key, it)| *it == value(number_of(key), 1)[..value_bytes]);
            assert_eq!(intact.count(), count as usize / 4);
        }
    }
}

#[test]
fn damaged_table_ends_the_compactions_of_its_tree_only() {
    let dir = tempfile::tempdir().unwrap();
    let engine = LsmEngine::open(dir.path(), LsmOptions::default()).unwrap();
    let mut small = WriteBatch::new();
    (0..200_u32).for_each(|key| {
        _ = small.put(TREE, key.to_be_bytes().to_vec(), value(key, 1)[..500].to_vec())
    });
    flush(&engine, small);
    let files = super::tests::files_below(dir.path());
    flip(files.iter().max_by_key(|it| it.metadata().unwrap().len()).unwrap(), 4);
    let other = Tree::Current(KeyspaceId(2));
    for key in 0..8 {
        let mut batch = changes(key..key + 1, None);
        batch.put(other, "k", vec![key as u8]);
        flush(&engine, batch);
    }
    engine.defragment().unwrap();
    assert!(engine.check_compactions().is_err_and(|error| error.is_damage()));
    flush(&engine, changes(9..10, Some(1)));
    assert_eq!(engine.get(other, b"k").unwrap().unwrap(), [7][..]);
    assert_eq!(engine.stalled_keyspaces(), []);
    for round in 0..20 {
        flush(&engine, changes(0..8, Some(round)));
    }
    assert_eq!(engine.stalled_keyspaces(), [TREE.keyspace().unwrap()]);
    assert_eq!(engine.backlog().percent(), 0, "other keyspaces are not slowed");
    engine.drop_keyspace(TREE.keyspace().unwrap()).unwrap();
    engine.defragment().unwrap();
    assert!(!engine.backlog().has_stalled_keyspace);
}
