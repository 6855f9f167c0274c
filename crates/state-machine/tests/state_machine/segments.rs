//! Change records that move into segments before a split or merge stay the same history.
#![allow(clippy::unwrap_used, reason = "a test may panic")]

use std::collections::BTreeMap;

use crate::support::Replica;
use atoll_api::{
    Command, DeleteOp, Event, EventKind, HistoryOp, KeyEnd, KeyRange, Op, RangeQuery, TxnOp,
    TxnStep,
};
use atoll_base::{Epoch, KeyspaceId, Revision, Rng};
use atoll_state_machine::{
    MachineLimits, Poll, PollLimits, WatchHub, WatchId, WatchLimits, WatchRequest,
};
use atoll_storage::{Engine, Tree};
use bytes::Bytes;

const SEGMENTS: Tree = Tree::Messages(KeyspaceId::DEFAULT);
const CHANGE_TAG: u8 = 5;
const SEGMENTS_TAG: u8 = 31;
/// One command moves 8,192 changes, and counts a record as four more.
const SINGLE_CHANGES_PER_COMMAND: u64 = 8192 / 5;

/// The shards of a keyspace in the order of their keys, and every event that they have reported.
struct World {
    rng: Rng,
    shards: Vec<Replica>,
    /// For each shard, the revision from which all of its keys are readable.
    oldest: Vec<Revision>,
    events: Vec<Event>,
    epoch: Epoch,
}

fn key(number: u64) -> Bytes {
    format!("{number:03}").into()
}

/// The numbers of the first key of a range, and of the first one after it.
fn numbers(range: &KeyRange) -> (u64, u64) {
    let number = |key: &Bytes| str::from_utf8(key).unwrap().parse().unwrap_or(0);
    (number(&range.start), range.end.as_ref().map_or(1000, number))
}

impl World {
    fn new(seed: u64) -> Self {
        let shards = vec![Replica::of_format_4(MachineLimits::default())];
        let (rng, oldest) = (Rng::new(seed), vec![Revision(1)]);
        Self { rng, shards, oldest, events: Vec::new(), epoch: Epoch(1) }
    }

    fn apply(&mut self, place: usize, op: Op) {
        let shard = &mut self.shards[place];
        let (_, events) = shard.apply(&[shard.entry(1, &[Command::anonymous(op)])]);
        self.events.extend(events);
    }

    /// Applies entries that each change up to `keys_max` keys.
    fn write(&mut self, place: usize, entries: u64, keys_max: u64) {
        let (start, end) = numbers(&self.shards[place].range());
        for _ in 0..entries {
            let count = self.rng.range(1, keys_max + 1).min(end - start);
            let first = self.rng.range(start, end - count + 1);
            let op = if self.rng.chance(1, 8) {
                let end =
                    if count > 1 { KeyEnd::Until(key(first + count - 1)) } else { KeyEnd::Single };
                Op::Delete(DeleteOp { key: key(first), end, prev_kv: false })
            } else {
                let value = key(self.rng.below(1000));
                let then = (first..first + count).map(|it| TxnStep::put(key(it), value.clone()));
                Op::Txn(TxnOp { then: then.collect(), ..TxnOp::default() })
            };
            self.apply(place, op);
        }
    }

    /// Compacts up to `step_max` more revisions. The collection is left to later entries.
    fn compact(&mut self, place: usize, step_max: u64) {
        let revision = self.oldest[place].plus(self.rng.below(step_max + 1));
        self.oldest[place] = revision.min(self.shards[place].state_machine.revision());
        self.apply(place, Op::Compact { revision: self.oldest[place] });
    }

    fn move_once(&mut self, place: usize, key: &Bytes) {
        let op = HistoryOp::MoveChanges { key: key.clone(), epoch: self.epoch };
        self.shards[place].succeed(1, Op::History(op));
    }

    /// Prepares a split or merge amid writes, compactions and restarts. Returns the commands.
    fn prepare(&mut self, place: usize, key: &Bytes) -> u64 {
        self.epoch = Epoch(self.epoch.0 + 1);
        let mut commands = 0;
        while !self.shards[place].state_machine.has_moved_changes(key, self.epoch) {
            self.move_once(place, key);
            self.write(place, 2, 5);
            self.compact(place, 2);
            self.shards[place] = self.shards[place].reloaded();
            commands += 1;
            assert!(commands < 100, "the move does not end");
        }
        commands
    }

    /// Returns the number of records that the entry has written.
    fn split(&mut self, place: usize, key: &Bytes) -> usize {
        let (child, writes) = self.shards[place].split_counting_writes(1, key, self.epoch);
        self.shards.insert(place + 1, child);
        self.oldest.insert(place + 1, self.oldest[place]);
        writes
    }

    /// Returns the number of records that the entry has written.
    fn merge(&mut self, place: usize) -> usize {
        let (right, oldest) = (self.shards.remove(place + 1), self.oldest.remove(place + 1));
        self.oldest[place] = self.oldest[place].max(oldest);
        self.shards[place].merge(1, right, self.epoch)
    }

    fn verify(&mut self, place: usize) {
        let (shard, oldest) = (&self.shards[place], self.oldest[place]);
        shard.check();
        assert_history(&self.events, shard, &shard.range(), oldest, 97);
        let (start, end) = numbers(&shard.range());
        let start = self.rng.range(start, end);
        let end = Some(key(start + self.rng.below(end - start))).filter(|it| *it > key(start));
        let keys = KeyRange { start: key(start), end: end.or(shard.range().end) };
        let from = Revision(self.rng.range(oldest.0, shard.state_machine.revision().0 + 1));
        assert_history(&self.events, shard, &keys, from, self.rng.range(1, 9) as usize);
    }

    /// Compacts everything, after which only the current versions may be left.
    fn assert_history_can_be_deleted(&mut self) {
        for shard in &mut self.shards {
            // A shard keeps the changes of its compact revision, so that one only creates a key.
            let key = Bytes::from([&shard.range().start[..], b"!"].concat());
            let then = vec![TxnStep::put(key, Bytes::new())];
            shard.succeed(1, Op::Txn(TxnOp { then, ..TxnOp::default() }));
            shard.succeed(1, Op::Compact { revision: shard.state_machine.revision() });
            shard.collect(1);
            shard.check();
            assert_eq!(shard.records_with_tag(CHANGE_TAG), 1);
        }
        assert_eq!(self.shards[0].records_in(SEGMENTS), 0);
        assert_eq!(self.shards[0].records_in(Tree::History(KeyspaceId::DEFAULT)), 0);
    }
}

/// A watch from a revision gets the events of `keys`, and a read at it gets their values.
fn assert_history(all: &[Event], shard: &Replica, keys: &KeyRange, from: Revision, batch: usize) {
    let events = || all.iter().filter(|event| keys.contains(&event.key));
    let mut watched = watch(shard, keys, from, batch);
    assert!(watched.is_sorted_by_key(|event| event.revision), "events are out of order");
    let mut wanted: Vec<_> = events().filter(|event| event.revision >= from).cloned().collect();
    // After a merge, a revision may hold the changes of both shards.
    for list in [&mut watched, &mut wanted] {
        list.sort_by(|a, b| (a.revision, &a.key).cmp(&(b.revision, &b.key)));
    }
    assert_eq!(watched.len(), wanted.len(), "events of {keys:?} from {from}");
    assert!(watched == wanted, "events of {keys:?} from {from} differ");

    let mut values = BTreeMap::new();
    for event in events().filter(|event| event.revision <= from) {
        match &event.kind {
            EventKind::Put(record) => values.insert(event.key.clone(), record.value.clone()),
            EventKind::Delete => values.remove(&event.key),
        };
    }
    let query =
        RangeQuery { at: Some(from), ..RangeQuery::new(keys.start.clone(), keys.key_end()) };
    let page = shard.state_machine.range(&*shard.engine.view(), &query).unwrap();
    let read: BTreeMap<_, _> = page.kvs.into_iter().map(|it| (it.key, it.value)).collect();
    assert!(read == values, "values of {keys:?} at {from} differ");
}

fn watch(shard: &Replica, keys: &KeyRange, from: Revision, events_max: usize) -> Vec<Event> {
    let machine = &shard.state_machine;
    let mut hub = WatchHub::new(machine.revision(), WatchLimits::default());
    let request = WatchRequest {
        start: keys.start.clone(),
        end: keys.key_end(),
        from: Some(from),
        prev_kv: true,
        fragment: true,
        ..WatchRequest::default()
    };
    hub.register(WatchId(1), request, machine).unwrap();
    let (mut events, limits) = (Vec::new(), PollLimits { events_max, ..PollLimits::default() });
    while let Some(id) = hub.next_ready() {
        match hub.poll(id, machine, &shard.engine, limits).unwrap() {
            Poll::Batch(batch) => events.extend(batch.events),
            ended => panic!("{ended:?}"),
        }
    }
    events
}

#[test]
fn a_long_history_survives_two_splits_a_snapshot_and_a_merge() {
    let mut world = World::new(1);
    world.write(0, 400, 100);
    assert!(world.events.len() > 2 * 8192, "only {} changes", world.events.len());
    assert!(world.prepare(0, &key(200)) > 1);
    assert!(world.shards[0].records_in(SEGMENTS) > 0);
    world.split(0, &key(200));
    assert!(world.prepare(1, &key(600)) > 1, "the second split divides the segment");
    world.split(1, &key(600));
    for place in 0..3 {
        world.write(place, 10, 20);
        world.verify(place);
    }
    let installed = world.shards[2].installed();
    assert!(installed.records_in(SEGMENTS) > 0);
    assert_eq!(installed.hash(), world.shards[2].hash());
    assert_history(&world.events, &installed, &installed.range(), world.oldest[2], 500);
    world.prepare(2, &key(600));
    world.merge(1);
    world.verify(1);
    world.assert_history_can_be_deleted();
    assert!(world.shards.iter().all(|shard| shard.records_with_tag(SEGMENTS_TAG) == 0));
}

/// Moves are finished, abandoned or left out, at keys inside and outside of segments.
#[test]
fn random_splits_and_merges_keep_the_history() {
    for seed in 0..4 {
        let mut world = World::new(seed);
        world.write(0, SINGLE_CHANGES_PER_COMMAND * 3 / 2, 1);
        for _ in 0..14 {
            let place = world.rng.below(world.shards.len() as u64) as usize;
            let (start, end) = numbers(&world.shards[place].range());
            let is_merge = place > 0 && (end - start < 3 || world.rng.chance(2, 3));
            if !is_merge && end - start < 3 {
                continue;
            }
            let at = key(if is_merge { start } else { world.rng.range(start + 1, end) });
            world.epoch = Epoch(world.epoch.0 + 1);
            if world.rng.chance(1, 3) {
                let abandoned = key(world.rng.range(start, end));
                world.move_once(place, &abandoned);
            }
            match world.rng.below(4) {
                0 => {}
                1 => world.move_once(place, &at),
                _ => _ = world.prepare(place, &at),
            }
            world.write(place, 5, 10);
            world.compact(place, 300);
            let changed = if is_merge { vec![place - 1] } else { vec![place, place + 1] };
            _ = if is_merge { world.merge(place - 1) } else { world.split(place, &at) };
            for place in changed {
                world.verify(place);
                world.write(place, 8, 10);
            }
        }
        world.assert_history_can_be_deleted();
    }
}

#[test]
fn a_prepared_split_or_merge_writes_few_records_whatever_the_history() {
    let mut world = World::new(2);
    world.write(0, 4 * SINGLE_CHANGES_PER_COMMAND, 1);
    world.prepare(0, &key(100));
    let writes = world.split(0, &key(100));
    // The rest is at most what one command moves, and each record is deleted and written.
    let writes_max = 2 * SINGLE_CHANGES_PER_COMMAND as usize + 50;
    assert!(writes <= writes_max, "the split wrote {writes} records");
    world.write(1, 3 * SINGLE_CHANGES_PER_COMMAND, 1);
    world.prepare(1, &key(100));
    let writes = world.merge(0);
    assert!(writes <= writes_max, "the merge wrote {writes} records");
    world.verify(0);
}

#[test]
fn writes_alone_finish_a_move_that_has_begun() {
    let mut world = World::new(3);
    world.write(0, 3 * SINGLE_CHANGES_PER_COMMAND, 1);
    world.move_once(0, &key(500));
    let has_moved =
        |world: &World, epoch| world.shards[0].state_machine.has_moved_changes(&key(500), epoch);
    assert!(!has_moved(&world, world.epoch));
    world.write(0, 50, 200);
    assert!(has_moved(&world, world.epoch));
    assert!(!has_moved(&world, Epoch(world.epoch.0 + 1)), "another order needs its own move");
    world.verify(0);
}

#[test]
fn a_compaction_may_overtake_a_move() {
    let mut world = World::new(4);
    world.write(0, 3 * SINGLE_CHANGES_PER_COMMAND, 1);
    world.move_once(0, &key(500));
    world.oldest[0] = Revision(SINGLE_CHANGES_PER_COMMAND + 200);
    world.shards[0].succeed(1, Op::Compact { revision: world.oldest[0] });
    world.shards[0].collect(1);
    assert_eq!(world.shards[0].records_in(SEGMENTS), 0);
    world.prepare(0, &key(500));
    world.split(0, &key(500));
    (0..2).for_each(|place| world.verify(place));
    world.assert_history_can_be_deleted();
}

#[cfg(feature = "injected-bugs")]
#[test]
fn segments_that_a_split_loses_are_caught() {
    use atoll_base::injected_bug::{InjectedBug, inject};
    let mut world = World::new(5);
    world.write(0, 2 * SINGLE_CHANGES_PER_COMMAND, 1);
    world.prepare(0, &key(500));
    inject(Some(InjectedBug::SegmentsNotSplit));
    world.split(0, &key(500));
    inject(None);
    let (child, oldest) = (&world.shards[1], world.oldest[1]);
    assert!(child.state_machine.check(&child.engine).is_err());
    let is_wanted = |event: &&Event| event.key >= key(500) && event.revision >= oldest;
    let wanted = world.events.iter().filter(is_wanted).count();
    assert!(watch(child, &child.range(), oldest, 500).len() < wanted);
}
