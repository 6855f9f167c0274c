//! Scans over many deleted keys.

use std::collections::BTreeSet;
use std::ops::Bound::{Excluded, Included};
use std::ops::Range;

use atoll_base::{Rng, work};

use super::*;

const TREE: Tree = Tree::Current(KeyspaceId(1));

fn key(number: u32) -> Bytes {
    // Every second key is the first one after its predecessor.
    [&(number / 2).to_be_bytes(), &[0][..number as usize % 2]].concat().into()
}

fn write(engine: &LsmEngine, tree: Tree, keys: Range<u32>, value: Option<&'static str>) {
    engine.write(batch_of(tree, keys, value)).unwrap();
}

fn batch_of(tree: Tree, keys: Range<u32>, value: Option<&'static str>) -> WriteBatch {
    let mut batch = WriteBatch::new();
    for number in keys {
        batch.set(tree, key(number), value.map(Bytes::from));
    }
    batch
}

fn keys_of(scan: Scan<'_>) -> Vec<Bytes> {
    scan.map(|pair| pair.unwrap().0).collect()
}

/// Lists the keys below 5,000 in both directions, and returns the tombstones that this has passed.
fn list(engine: &LsmEngine, view: &dyn ReadView, tree: Tree, count: usize) -> u64 {
    let before = (engine.passed_tombstones(), work::total());
    for direction in [Direction::Backward, Direction::Forward] {
        let scan = view.scan(tree, (Included(&key(0)), Excluded(&key(5000))), direction);
        assert_eq!(keys_of(scan).len(), count);
    }
    let passed = engine.passed_tombstones() - before.0;
    assert_eq!(passed, work::total() - before.1);
    passed
}

#[test]
fn deleted_keys_are_passed_at_most_once() {
    for (tree, is_flushed) in [(TREE, false), (TREE, true), (Tree::Meta, true)] {
        let dir = tempfile::tempdir().unwrap();
        let engine = LsmEngine::open(dir.path(), LsmOptions::default()).unwrap();
        engine.stop_compactions();
        write(&engine, tree, 0..5000, Some("v"));
        engine.persist().unwrap();
        write(&engine, tree, 0..4999, None);
        if is_flushed {
            engine.persist().unwrap();
        }
        let first = list(&engine, &*engine.view(), tree, 1);
        let expected = if is_flushed && tree == TREE { 1..200 } else { 4999..5200 };
        assert!(expected.contains(&first), "{first} in {tree:?}");

        write(&engine, tree, 2000..2001, Some("v"));
        let before_flush = engine.view();
        engine.persist().unwrap();
        for view in [before_flush, engine.view()] {
            let passed = list(&engine, &*view, tree, 2);
            assert!((1..300).contains(&passed), "{passed} in {tree:?}");
        }
    }
}

#[test]
fn jumps_over_deleted_keys_change_no_result() {
    for (seed, tree) in [(1, TREE), (2, Tree::Meta), (3, TREE), (4, Tree::Meta)] {
        let dir = tempfile::tempdir().unwrap();
        let engine = LsmEngine::open(dir.path(), LsmOptions::default()).unwrap();
        let mut rng = Rng::new(seed);
        let mut live = BTreeSet::from_iter(0..1000);
        write(&engine, tree, 0..1000, Some("v"));
        let base = engine.view();
        let mut changes = ChangeSet::default();
        let mut views = Vec::new();
        for round in 0..400 {
            let value = rng.chance(2, 3).then_some("v");
            let from = rng.below(1000) as u32;
            let keys = from..from + 1 + rng.below(if value.is_some() { 3 } else { 300 }) as u32;
            let mut batch = batch_of(tree, keys.clone(), value);
            if seed > 2 && rng.chance(1, 8) {
                batch.prepare();
            }
            engine.write(batch).unwrap();
            live.retain(|number| !keys.contains(number));
            live.extend(keys.clone().filter(|_| value.is_some()));
            keys.for_each(|number| drop(changes.insert(key(number), value.map(Bytes::from))));
            if round % 70 == 69 {
                engine.persist().unwrap();
            }
            views.insert(0, (engine.view(), live.clone()));
            views.truncate(12);

            let from = rng.below(700) as u32;
            let to = from + rng.below(900) as u32;
            let range = (Included(key(from)), Excluded(key(to)));
            let direction = *rng.pick(&[Direction::Forward, Direction::Backward]).unwrap();
            let (older, live_then) = rng.pick(&views).unwrap();
            let below = |range: KeyRange<'_>| base.scan(tree, range, direction);
            for (scan, live) in [
                (older.scan(tree, borrowed(&range), direction), live_then),
                (views[0].0.scan(tree, borrowed(&range), direction), &live),
                (changes.scan_over(below, borrowed(&range), direction), &live),
            ] {
                let mut expected: Vec<_> = live.range(from..to).copied().map(key).collect();
                if direction == Direction::Backward {
                    expected.reverse();
                }
                assert_eq!(keys_of(scan), expected, "round {round} in {tree:?}");
            }
        }
    }
}

#[test]
fn first_scan_after_a_restart_jumps_over_many_deleted_keys() {
    let dir = tempfile::tempdir().unwrap();
    let engine = LsmEngine::open(dir.path(), LsmOptions::default()).unwrap();
    engine.stop_compactions();
    for (keys, value) in [(0..5000, Some("v")), (1..100_001, None), (2000..2001, Some("v"))] {
        write(&engine, TREE, keys, value);
        engine.persist().unwrap();
    }
    drop(engine);
    let engine = LsmEngine::open(dir.path(), LsmOptions::default()).unwrap();
    let passed = list(&engine, &*engine.view(), TREE, 2);
    assert!(passed < 300, "{passed}");
}

#[test]
fn prepared_batch_takes_effect_in_the_order_of_the_writes() {
    let dir = tempfile::tempdir().unwrap();
    let engine = LsmEngine::open(dir.path(), LsmOptions::default()).unwrap();
    let mut batch = batch_of(TREE, 1..40_000, Some("prepared"));
    engine.prepare(&mut batch);
    assert!(batch.ops().is_empty() && !batch.is_empty());
    write(&engine, TREE, 0..4, Some("earlier"));
    let before = engine.view();
    batch.put(TREE, key(2), "added");
    engine.write(batch).unwrap();
    write(&engine, TREE, 3..4, Some("later"));

    let values =
        |view: &dyn ReadView| [0, 1, 2, 3].map(|n| view.get(TREE, &key(n)).unwrap().unwrap());
    let expected = ["earlier", "prepared", "added", "later"];
    assert_eq!(values(&*before), ["earlier"; 4]);
    assert_eq!(values(&*engine.view()), expected);
    engine.persist().unwrap();
    drop((before, engine));
    let engine = LsmEngine::open(dir.path(), LsmOptions::default()).unwrap();
    assert_eq!(values(&*engine.view()), expected);
}
