//! Value files: what they save, and that their collection loses nothing.

use std::collections::BTreeMap;
use std::ops::{Bound, Range};
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Instant;

use atoll_base::{Feature, Rng};

use super::memtable::Memtable;
use super::tables::Tables;
use super::tests::files_below;
use super::value_collector::ValueCollector;
use super::*;

pub(super) const TREE: Tree = Tree::Current(KeyspaceId(1));
pub(super) const ALL: KeyRange<'_> = (Bound::Unbounded, Bound::Unbounded);
pub(super) const VALUE_BYTES: u64 = 16 << 10;

pub(super) fn options() -> LsmOptions {
    LsmOptions { cache_bytes: 0, format: ClusterFormat::NEWEST, ..LsmOptions::default() }
}

pub(super) fn open(dir: &Path) -> LsmEngine {
    LsmEngine::open(dir, options()).unwrap()
}

/// A value that does not compress, and begins with its round.
pub(super) fn value(key: u32, round: u8) -> Bytes {
    let mut rng = Rng::new(u64::from(key) << 8 | u64::from(round));
    let mut value: Vec<u8> =
        (0..VALUE_BYTES / 8).flat_map(|_| rng.next_u64().to_le_bytes()).collect();
    value[0] = round;
    value.into()
}

/// Puts the values of a round, or deletes the keys.
pub(super) fn changes(keys: impl Iterator<Item = u32>, round: Option<u8>) -> WriteBatch {
    let mut batch = WriteBatch::new();
    for key in keys {
        batch.set(TREE, key.to_be_bytes().to_vec(), round.map(|round| value(key, round)));
    }
    batch
}

pub(super) fn flush(engine: &LsmEngine, batch: WriteBatch) {
    engine.write(batch).and_then(|()| engine.persist()).unwrap();
    engine.wait_for_compactions();
}

pub(super) fn memtable(batch: WriteBatch) -> Memtable {
    let memtable = Memtable::default();
    memtable.write(batch);
    memtable
}

pub(super) fn value_files(dir: &Path) -> Vec<PathBuf> {
    let mut files = files_below(dir);
    files.retain(|path| path.parent().unwrap().ends_with("values"));
    files
}

pub(super) fn stored_values(dir: &Path) -> u64 {
    value_files(dir).iter().map(|it| it.metadata().unwrap().len()).sum::<u64>() / VALUE_BYTES
}

/// The round of each key, whose value is checked.
pub(super) fn rounds(view: &dyn ReadView) -> BTreeMap<u32, u8> {
    let pairs = view.scan(TREE, ALL, Direction::Forward).map(Result::unwrap);
    let rounds = pairs.map(|(key, found)| {
        let key = u32::from_be_bytes(key[..].try_into().unwrap());
        assert_eq!(found, value(key, found[0]), "key {key}");
        (key, found[0])
    });
    rounds.collect()
}

pub(super) fn of_round(keys: Range<u32>, round: u8) -> BTreeMap<u32, u8> {
    keys.map(|key| (key, round)).collect()
}

#[test]
fn copy_of_a_damaged_value_is_recognized_by_the_checksum_of_its_uncompressed_bytes() {
    let with_checksums = Feature::UncompressedChecksums;
    let compressible = Bytes::from(vec![9; 2000]);
    for (format, value, is_recognized) in [
        (with_checksums.format_before(), value(0, 1), true),
        (with_checksums.format_before(), compressible.clone(), false),
        (with_checksums.format(), value(0, 1), true),
        (with_checksums.format(), compressible, true),
    ] {
        let dir = tempfile::tempdir().unwrap();
        let engine = LsmEngine::open(dir.path(), LsmOptions { format, ..options() }).unwrap();
        let mut batch = WriteBatch::new();
        batch.put(TREE, "key", value.clone());
        flush(&engine, batch);
        drop(engine);
        std::fs::write(&value_files(dir.path())[0], "").unwrap();

        let Err(EngineError::DamagedValue(damaged)) = open(dir.path()).get(TREE, b"key") else {
            panic!("the value is intact");
        };
        assert_eq!(damaged.is_same_as(&value), is_recognized, "format {format}");
        let mut other = value.to_vec();
        other[1999] ^= 1;
        assert!(!damaged.is_same_as(&other), "format {format}");
    }
}

#[test]
fn oldest_values_go_as_whole_files_and_no_other_is_copied() {
    const BATCH: u32 = 80;
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path());
    let mut all_files = std::collections::BTreeSet::new();
    for first in (0..20 * BATCH).step_by(BATCH as usize) {
        let mut batch = changes(first..first + BATCH, Some(1));
        batch.append(changes(
            first.saturating_sub(8 * BATCH)..first.saturating_sub(7 * BATCH),
            None,
        ));
        flush(&engine, batch);
        all_files.extend(value_files(dir.path()));
        assert!(stored_values(dir.path()) <= u64::from(10 * BATCH));
    }
    assert_eq!(all_files.len(), 20, "each flush wrote one file");
    assert_eq!(rounds(&*engine.view()), of_round(12 * BATCH..20 * BATCH, 1));
}

#[test]
fn scattered_garbage_is_freed_when_no_view_reads_it() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path());
    flush(&engine, changes(0..200, Some(1)));
    let (view, long_view) = (engine.view(), engine.long_view(&[TREE]));
    flush(&engine, changes((0..200).step_by(2), Some(2)));
    assert_eq!(engine.disk_bytes().unwrap() / VALUE_BYTES / 10, 20, "the old file is retired");
    assert_eq!(rounds(&*view), of_round(0..200, 1));
    drop(view);
    engine.defragment().unwrap();
    assert_eq!(rounds(&*long_view), of_round(0..200, 1));
    drop(long_view);
    assert_eq!(stored_values(dir.path()), 200);

    flush(&engine, changes(7..8, None));
    assert_eq!(stored_values(dir.path()), 200, "little garbage is left alone");
    engine.defragment().unwrap();
    assert_eq!(stored_values(dir.path()), 199);
    let expected = (0..200).filter(|key| *key != 7).map(|key| (key, 2 - key as u8 % 2));
    assert_eq!(rounds(&*engine.view()), expected.collect());
}

#[test]
fn small_files_are_merged() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path());
    for key in 0..50 {
        flush(&engine, changes(key..key + 1, Some(1)));
        assert!(value_files(dir.path()).len() <= 16);
    }
    assert_eq!(rounds(&*engine.view()), of_round(0..50, 1));
}

#[test]
fn files_that_only_compression_has_made_small_are_not_merged() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path());
    for key in 1..=18 {
        flush(&engine, WriteBatch::new().put(TREE, vec![key], vec![0; 1 << 20]).clone());
    }
    assert_eq!((value_files(dir.path()).len(), stored_values(dir.path()) < 18), (18, true));
    assert_eq!(engine.get(TREE, &[1]).unwrap().unwrap(), vec![0; 1 << 20]);
}

#[test]
fn dead_files_go_while_compactions_lack_space() {
    let dir = tempfile::tempdir().unwrap();
    let tables = Tables::open(dir.path(), &options()).unwrap();
    let flush = |batch| _ = tables.flush(None, &memtable(batch), 0).unwrap();
    flush(changes(0..200, Some(1)));
    // No compaction runs, so level 0 gets too many runs for an ordinary collection to copy.
    (0..20).for_each(|_| flush(changes((0..200).step_by(2), None)));
    let (tree, mut collector) = (tables.trees()[&TREE].clone(), ValueCollector::default());
    while collector.step(&tables, &Mutex::default(), &tree, 0, Instant::now()).unwrap() {}
    assert_eq!(stored_values(dir.path()), 200);
    flush(changes(0..200, None));
    tables.compactions.request_space();
    while collector.step(&tables, &Mutex::default(), &tree, 0, Instant::now()).unwrap() {}
    assert_eq!(stored_values(dir.path()), 0);
}

#[test]
fn heads_are_read_without_the_value_files_and_damage_is_an_error() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path());
    flush(&engine, changes(0..4, Some(1)));
    let [path] = &value_files(dir.path())[..] else { panic!("one flush makes one file") };
    let mut bytes = std::fs::read(path).unwrap();
    bytes.iter_mut().step_by(VALUE_BYTES as usize).for_each(|byte| *byte ^= 2);
    std::fs::write(path, bytes).unwrap();
    let view = engine.view();
    let heads = view.scan_heads(TREE, ALL, Direction::Backward).map(Result::unwrap);
    let heads = heads.map(|(_, head)| (head.bytes, head.value_len as u64));
    assert!(heads.eq((0..4).rev().map(|key| (value(key, 1).slice(..HEAD_BYTES), VALUE_BYTES))));

    assert!(engine.get(TREE, &[0; 4]).is_err_and(|error| error.is_damage()));
    assert!(engine.check().is_err_and(|error| error.is_damage()));
    assert!(engine.verify_files().any(|step| matches!(step, Ok(Verified::Damaged(TREE, _)))));
}

#[test]
fn file_of_the_redo_file_stays_and_one_that_nothing_names_goes() {
    let dir = tempfile::tempdir().unwrap();
    let tables = Tables::open(dir.path(), &options()).unwrap();
    let mut batch = changes(0..40, Some(1));
    (2..30).for_each(|number| _ = batch.put(Tree::Current(KeyspaceId(number)), "k", "v"));
    assert!(tables.flush(None, &memtable(batch), 10_000).unwrap().is_some());
    let tree = tables.trees()[&TREE].clone();
    // As a collection would: every key gets a newer entry, but the redo file has the old ones.
    let (_, copied) = tree.values.separate(&memtable(changes(0..40, Some(1))).runs()[0].1).unwrap();
    tree.ingest(copied).unwrap();
    let mut collector = ValueCollector::default();
    while collector.step(&tables, &Mutex::default(), &tree, 1, Instant::now()).unwrap() {}
    assert_eq!(stored_values(dir.path()), 80);
    drop((tree, tables));

    let engine = open(dir.path());
    assert_eq!(rounds(&*engine.view()), of_round(0..40, 1));
    engine.defragment().unwrap();
    assert_eq!(stored_values(dir.path()), 40);
}

#[test]
fn repeated_flush_writes_its_values_once() {
    let dir = tempfile::tempdir().unwrap();
    let tables = Tables::open(dir.path(), &options()).unwrap();
    let (memtable, obstacle) =
        (memtable(changes(0..4, Some(1))), dir.path().join("redo.unfinished"));
    std::fs::create_dir(&obstacle).unwrap();
    assert!(tables.flush(None, &memtable, 0).is_err());
    let (tree, mut collector) = (tables.trees()[&TREE].clone(), ValueCollector::default());
    while collector.step(&tables, &Mutex::default(), &tree, 1, Instant::now()).unwrap() {}
    std::fs::remove_dir(&obstacle).unwrap();
    tables.flush(None, &memtable, 0).unwrap();
    assert_eq!(stored_values(dir.path()), 4);
    drop((tree, tables));
    assert_eq!(rounds(&*open(dir.path()).view()), of_round(0..4, 1));
}

#[test]
fn collections_beside_writes_and_reads_bring_no_old_value_back() {
    const KEYS: u32 = 64;
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path());
    flush(&engine, changes(0..KEYS, Some(0)));
    let (mut model, is_over) = (of_round(0..KEYS, 0), AtomicBool::new(false));
    std::thread::scope(|scope| {
        scope.spawn(|| {
            while !is_over.load(Relaxed) {
                engine.defragment().unwrap();
            }
        });
        scope.spawn(|| {
            let mut seen = [0; KEYS as usize];
            for key in (0..KEYS).cycle().take_while(|_| !is_over.load(Relaxed)) {
                let round = engine.get(TREE, &key.to_be_bytes()).unwrap().unwrap()[0];
                assert!(round >= seen[key as usize], "key {key} went back to round {round}");
                seen[key as usize] = round;
            }
        });
        let mut rng = Rng::new(1);
        for round in 1..60 {
            let keys = Vec::from_iter((0..KEYS).filter(|_| rng.chance(1, 8)));
            model.extend(keys.iter().map(|key| (*key, round)));
            engine.write(changes(keys.into_iter(), Some(round))).unwrap();
            engine.persist().unwrap();
        }
        is_over.store(true, Relaxed);
    });
    assert_eq!(rounds(&*engine.view()), model);
}

#[test]
fn engine_that_is_replaced_frees_the_values_outside_the_kept_keys() {
    let dir = tempfile::tempdir().unwrap();
    let short_disk = LsmOptions { compaction_free_bytes_min: 1 << 60, ..options() };
    let engine = LsmEngine::open(dir.path(), short_disk).unwrap();
    flush(&engine, changes((0..8).step_by(2), Some(1)));
    flush(&engine, changes([1, 7].into_iter(), Some(1)));
    let kept = (Bound::Included(&[0, 0, 0, 7][..]), Bound::Unbounded);
    engine.drop_tables_outside(&[(TREE, kept)]).unwrap();
    assert_eq!(stored_values(dir.path()), 2);
    assert_eq!(engine.get(TREE, &[0, 0, 0, 7]).unwrap(), Some(value(7, 1)));
}

#[test]
fn value_that_looks_like_a_reference_is_refused_and_a_number_is_none() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, number) = (open(dir.path()), Bytes::from_static(b"\x80\0ATOLLV"));
    flush(&engine, WriteBatch::new().put(Tree::Meta, "k", number.clone()).clone());
    assert_eq!(engine.get(Tree::Meta, b"k").unwrap(), Some(number.clone()));
    let reference = [&number[..], &[1; 60]].concat();
    assert!(engine.write(WriteBatch::new().put(TREE, "k", reference).clone()).is_err());
}
