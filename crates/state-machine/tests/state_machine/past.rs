//! Shards show the state of any past time, through splits, merges and compactions (TXN-8).
#![allow(clippy::unwrap_used, reason = "a test may panic")]

use std::collections::BTreeMap;

use atoll_api::{
    CLOCK_SKEW_MAX_MS, Decision, DeleteOp, HistoryOp, IntentOp, IntentReply, KeyEnd, Op, PartKey,
    PutOp, Reply, TxnId, TxnOp, TxnStep,
};
use atoll_base::{ClientId, Code, Epoch, KeyspaceId, Revision, Rng, Sequence, Timestamp};
use atoll_state_machine::MachineLimits;
use bytes::Bytes;

use crate::support::{Replica, identified};

const KEYS: u64 = 12;

fn key(number: u64) -> Bytes {
    vec![b'a' + number as u8].into()
}

fn put(key: &Bytes, value: u64) -> PutOp {
    PutOp { key: key.clone(), value: value.to_string().into(), ..PutOp::default() }
}

fn part(key: &Bytes, value: u64) -> TxnOp {
    TxnOp { then: vec![TxnStep::Put(put(key, value))], ..TxnOp::default() }
}

fn part_key(key: &Bytes) -> PartKey {
    PartKey { keyspace: KeyspaceId::DEFAULT, key: key.clone() }
}

/// Prepares a put, and returns the shard's time.
fn prepare(shard: &mut Replica, stamp: u64, key: &Bytes, number: u64) -> Option<Timestamp> {
    let (txn, anchor, part) = (txn_id(number), part_key(key), part(key, number));
    let op = IntentOp::Prepare { txn, key: key.clone(), anchor, part, guards: Vec::new() };
    let reply = shard.succeed(stamp, Op::Intent(op));
    let Reply::Intent(IntentReply::Prepared { time, .. }) = reply else { panic!("{reply:?}") };
    time
}

/// Commits a put, and returns the commit time.
fn commit(
    shard: &mut Replica,
    stamp: u64,
    (key, number): (&Bytes, u64),
    after: Option<Timestamp>,
) -> Option<Timestamp> {
    let (anchor, intents, part) = (part_key(key), vec![part_key(key)], part(key, number));
    let op = IntentOp::Commit { anchor, intents, part, guards: Vec::new(), after };
    let reply = shard.run(stamp, identified(number, 1, 1, Op::Intent(op)));
    let Reply::Intent(IntentReply::Committed { time, .. }) = reply else { panic!("{reply:?}") };
    time
}

fn resolve(key: &Bytes, number: u64, time: Option<Timestamp>) -> Op {
    let (txn, key, decision) = (txn_id(number), key.clone(), Decision::Commit);
    Op::Intent(IntentOp::Resolve { txn, key, decision, time })
}

fn txn_id(number: u64) -> TxnId {
    TxnId { client: ClientId(number), sequence: Sequence(1) }
}

fn earliest(shard: &Replica) -> u64 {
    let (time, wall) = (Timestamp(0), Timestamp(u64::MAX));
    shard
        .state_machine
        .revisions_as_of(&shard.engine, &shard.range(), time, wall)
        .unwrap()
        .earliest
        .0
}

/// A keyspace whose leaders have wrong clocks, and the changes that it must show.
struct Keyspace {
    shards: Vec<Replica>,
    /// The commit times and values of each key, in order.
    changes: BTreeMap<Bytes, Vec<(Timestamp, Option<Bytes>)>>,
    /// Committed parts that are not resolved yet.
    open: BTreeMap<Bytes, (u64, Option<Timestamp>)>,
    /// No change up to a later time was compacted.
    compacted_until: Timestamp,
}

impl Keyspace {
    fn place(&self, key: &Bytes) -> usize {
        self.shards.iter().position(|it| it.range().contains(key)).unwrap()
    }

    fn shard(&mut self, key: &Bytes) -> &mut Replica {
        let place = self.place(key);
        &mut self.shards[place]
    }

    /// Records the newest version of a key, and returns its time.
    fn note(&mut self, key: &Bytes) -> Option<Timestamp> {
        let shard = self.shard(key);
        let newest = shard.state_machine.key_history(&shard.engine, key, None).unwrap().remove(0);
        let change = (newest.time.unwrap(), newest.kv.map(|kv| kv.value));
        self.changes.entry(key.clone()).or_default().push(change);
        newest.time
    }

    fn resolve(&mut self, key: &Bytes, stamp: u64) {
        let Some((number, time)) = self.open.remove(key) else { return };
        self.shard(key).succeed(stamp, resolve(key, number, time));
        assert_eq!(self.note(key), time);
    }

    fn resolve_in(&mut self, place: usize, stamp: u64) {
        let range = self.shards[place].range();
        (0..KEYS).map(key).filter(|it| range.contains(it)).for_each(|it| self.resolve(&it, stamp));
    }

    fn step(&mut self, number: u64, rng: &mut Rng) {
        let [stamp, other_stamp] = [0; 2].map(|_| 100 + number + rng.below(8) * rng.below(2));
        let (one, other) = (key(rng.below(KEYS)), key(rng.below(KEYS)));
        let (place, epoch) = (self.place(&one), Epoch(number + 1));
        self.resolve(&one, stamp);
        match rng.below(20) {
            0 if one != self.shards[place].range().start => {
                self.resolve_in(place, stamp);
                let child = self.shards[place].split(stamp, &one, epoch);
                self.shards.insert(place + 1, child);
            }
            1 if place > 0 => {
                self.resolve_in(place, stamp);
                let right = self.shards.remove(place);
                self.shards[place - 1].merge(other_stamp, right, epoch);
            }
            2 => drop(
                self.shards[place]
                    .succeed(stamp, Op::History(HistoryOp::MoveChanges { key: one, epoch })),
            ),
            3 if rng.chance(1, 4) => {
                let shard = &mut self.shards[place];
                let (oldest, newest) =
                    (shard.state_machine.compact_revision(), shard.state_machine.revision());
                if oldest < newest {
                    let revision = Revision(oldest.0 + 1 + rng.below(newest.0 - oldest.0) / 2);
                    shard.succeed(stamp, Op::Compact { revision });
                    self.compacted_until = Timestamp(stamp + 8);
                }
            }
            4..=10 if place != self.place(&other) && !self.open.contains_key(&other) => {
                let after = prepare(self.shard(&other), other_stamp, &other, number);
                let time = commit(&mut self.shards[place], stamp, (&one, number), after);
                assert_eq!(self.note(&one), time);
                self.open.insert(other, (number, time));
            }
            11..=13 => {
                let op = DeleteOp { key: one.clone(), end: KeyEnd::Single, prev_kv: false };
                if let Reply::Delete { deleted: 1, .. } =
                    self.shards[place].succeed(stamp, Op::Delete(op))
                {
                    self.note(&one);
                }
            }
            _ => {
                self.shards[place].succeed(stamp, Op::Put(put(&one, number)));
                self.note(&one);
            }
        }
    }

    /// Compares every key with the model. Returns how many could be read.
    fn check(&self, time: Timestamp, seed: u64) -> usize {
        let mut count = 0;
        for Replica { state_machine, engine, .. } in &self.shards {
            let range = state_machine.key_range();
            let past = state_machine.revisions_as_of(engine, range, time, time).unwrap();
            assert!(past.earliest <= self.compacted_until, "seed {seed}: {past:?}");
            assert_eq!(past.parts.is_empty(), time < past.earliest, "seed {seed}: {past:?}");
            for (range, revision) in &past.parts {
                for key in (0..KEYS).map(key).filter(|key| range.contains(key)) {
                    let changes = self.changes.get(&key).into_iter().flatten();
                    let wanted =
                        changes.rev().find(|(at, _)| *at <= time).and_then(|it| it.1.clone());
                    let found = state_machine.get(engine, &key, Some(*revision)).unwrap();
                    assert_eq!(
                        found.map(|kv| kv.value),
                        wanted,
                        "seed {seed}: {key:?} at {time:?}"
                    );
                    count += 1;
                }
            }
        }
        count
    }
}

#[test]
fn every_past_time_shows_the_changes_committed_by_then() {
    const STEPS: u64 = 120;
    let mut count = 0;
    for seed in 0..60 {
        let shards = vec![Replica::of_format_4(MachineLimits {
            collect_per_entry: 1,
            ..MachineLimits::default()
        })];
        let (changes, open, mut rng) = (BTreeMap::new(), BTreeMap::new(), Rng::new(seed));
        let mut keyspace = Keyspace { shards, changes, open, compacted_until: Timestamp(0) };
        (1..STEPS).for_each(|number| keyspace.step(number, &mut rng));
        (0..KEYS).for_each(|number| keyspace.resolve(&key(number), 100 + STEPS));
        keyspace.shards = keyspace.shards.iter().map(Replica::installed).collect();
        count +=
            (100..110 + STEPS).map(|time| keyspace.check(Timestamp(time), seed)).sum::<usize>();
    }
    assert!(count > 50_000, "only {count} keys could be read");
}

#[test]
fn late_parts_with_one_revision_leave_the_shard_between_them_alone() {
    let [a, m, z] = [0, 5, 10].map(key);
    let mut left = Replica::of_format_4(MachineLimits::default());
    let mut middle = left.split(1, &m, Epoch(2));
    let mut right = middle.split(1, &z, Epoch(3));
    (1..5).for_each(|value| drop(middle.succeed(10, Op::Put(put(&m, value)))));
    for (shard, key) in [(&mut left, &a), (&mut right, &z)] {
        prepare(shard, 20, key, 9);
        shard.succeed(40, resolve(key, 9, Some(Timestamp(25))));
    }
    left.merge(50, middle, Epoch(4));
    left.merge(50, right, Epoch(5));
    let (time, wall) = (Timestamp(27), Timestamp(50));
    let past = left.state_machine.revisions_as_of(&left.engine, &left.range(), time, wall).unwrap();
    let revision = |key: Bytes| past.parts.iter().find(|it| it.0.contains(&key)).unwrap().1.0;
    assert_eq!([a, m, z].map(revision), [2, 5, 2]);
}

#[test]
fn commit_times_do_not_add_up_beyond_the_skew() {
    let (mut shard, key) = (Replica::of_format_4(MachineLimits::default()), key(0));
    let ahead = |skews| Some(Timestamp(skews * CLOCK_SKEW_MAX_MS));
    assert_eq!(commit(&mut shard, 10, (&key, 1), ahead(1)), ahead(1));
    assert_eq!(commit(&mut shard, 10, (&key, 2), ahead(2)), None);
}

#[test]
fn parts_without_a_commit_time_end_the_readable_past() {
    let (mut shard, key) = (Replica::of_format_4(MachineLimits::default()), key(0));
    shard.succeed(10, Op::Put(put(&key, 0)));
    assert_eq!(earliest(&shard), 0);
    // An older client sends no times.
    assert_eq!((commit(&mut shard, 20, (&key, 1), None), earliest(&shard)), (None, 20));
    prepare(&mut shard, 30, &key, 2);
    shard.succeed(40, resolve(&key, 2, None));
    assert_eq!(earliest(&shard), 40);
    // A clock that is far ahead does not spread.
    let far = Some(Timestamp(4 * CLOCK_SKEW_MAX_MS));
    assert_eq!((commit(&mut shard, 50, (&key, 3), far), earliest(&shard)), (None, 50));
    prepare(&mut shard, 60, &key, 4);
    shard.succeed(70, resolve(&key, 4, far));
    assert_eq!((earliest(&shard), prepare(&mut shard, 80, &key, 5)), (70, Some(Timestamp(80))));
}

#[test]
fn changes_of_earlier_rules_have_no_times() {
    let (mut shard, key) = (Replica::new(MachineLimits::default()), key(0));
    shard.succeed(10, Op::Put(put(&key, 1)));
    assert_eq!(earliest(&shard), 10);
    shard.succeed(20, Op::UseFormat4Rules);
    shard.succeed(30, Op::Put(put(&key, 2)));
    let versions = shard.state_machine.key_history(&shard.engine, &key, None).unwrap();
    let times: Vec<_> = versions.iter().map(|it| it.time).collect();
    assert_eq!((earliest(&shard), times), (10, vec![Some(Timestamp(30)), None]));
}

#[test]
fn times_that_wrong_clocks_hide_are_refused() {
    let (mut shard, key) = (Replica::of_format_4(MachineLimits::default()), key(0));
    for stamp in [10, 20, 10_000_000, 40] {
        shard.succeed(stamp, Op::Put(put(&key, stamp)));
    }
    let ask = |time| {
        let (time, wall) = (Timestamp(time), Timestamp(50));
        let found = shard.state_machine.revisions_as_of(&shard.engine, &shard.range(), time, wall);
        found.map(|it| it.parts[0].1).map_err(|failure| failure.code)
    };
    assert_eq!(ask(15), Ok(Revision(2)));
    assert_eq!(ask(45), Err(Code::PreconditionFailed));
    assert_eq!(ask(20_000_000), Err(Code::InvalidArgument));
}

#[test]
fn corrected_shard_refuses_only_the_times_in_doubt() {
    const WRONG: u64 = 9_000_000_000;
    // The larger number of changes takes several steps.
    for changes in [1, 10_000] {
        let (mut shard, key) = (Replica::of_format_4(MachineLimits::default()), key(0));
        for stamp in [1_000, 2_000].into_iter().chain((0..changes).map(|_| WRONG)) {
            shard.succeed(stamp, Op::Put(put(&key, stamp)));
        }
        let steps = (1..9).find(|_| {
            shard.succeed(8_000, Op::History(HistoryOp::CorrectTime));
            shard.state_machine.time() == Timestamp(8_000)
        });
        assert_eq!(steps.map(|steps| steps > 1), Some(changes > 1));
        shard.succeed(10_000, Op::Put(put(&key, 0)));
        let shard = shard.installed();
        let ask = |time| {
            let (time, wall) = (Timestamp(time), Timestamp(11_000));
            let found =
                shard.state_machine.revisions_as_of(&shard.engine, &shard.range(), time, wall);
            found.map(|it| it.parts[0].1.0).map_err(|failure| failure.code)
        };
        let expected = [Ok(2), Err(Code::PreconditionFailed), Ok(3 + changes), Ok(4 + changes)];
        assert_eq!([1_500, 5_000, 9_000, 10_500].map(ask), expected);
    }
}
