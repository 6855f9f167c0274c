//! Keys with a time to live (EXPIRY-1 to EXPIRY-3). `Replica::hash` checks the index.
#![allow(clippy::unwrap_used, reason = "a test may panic")]

use std::collections::BTreeMap;

use crate::support::Replica;
use atoll_api::{
    AbsorbOp, Command, Decision, DeleteOp, Expiry, IntentOp, KeyEnd, KeyRange, LoadData, LoadOp,
    MergeOp, Op, PartKey, PutOp, RangeQuery, Reply, SplitOp, TxnId, TxnOp, TxnStep,
};
use atoll_base::{ClientId, Epoch, KeyspaceId, Revision, Rng, Sequence, ShardId, Timestamp};
use atoll_state_machine::{MachineLimits, StateMachine};
use atoll_storage::{Engine, Tree};
use bytes::Bytes;

fn new() -> Replica {
    Replica::new(MachineLimits::default())
}

fn run(replica: &mut Replica, stamp: u64, op: Op) -> Reply {
    let reply = replica.run(stamp, Command::anonymous(op));
    assert!(!matches!(reply, Reply::Failed(_)), "{reply:?}");
    reply
}

fn put(key: impl Into<Bytes>) -> PutOp {
    PutOp { key: key.into(), value: "v".into(), ..PutOp::default() }
}

fn expire(replica: &mut Replica, stamp: u64) -> u64 {
    let Reply::Delete { deleted, .. } = run(replica, stamp, Op::ExpireKeys) else { panic!() };
    deleted
}

fn times(replica: &Replica, at: Option<Revision>) -> BTreeMap<Bytes, Option<u64>> {
    let query = RangeQuery { at, ..RangeQuery::new(Bytes::new(), KeyEnd::ToEnd) };
    let read = replica.state_machine.expiring_range(&*replica.engine.view(), &query);
    let (page, times) = read.unwrap();
    let mut all: BTreeMap<_, _> = page.kvs.into_iter().map(|kv| (kv.key, None)).collect();
    all.extend(times.into_iter().map(|(key, time)| (key, Some(time.0))));
    all
}

fn split_and_merge(left: &mut Replica, key: Bytes, epoch: u64, stamp: u64) {
    let (child, range) = (ShardId(100 + epoch), KeyRange { start: key.clone(), end: None });
    run(left, stamp, Op::Split(SplitOp { key, child, epoch: Epoch(epoch), record: Bytes::new() }));
    let (mut right, limits) = (new(), MachineLimits::default());
    right.engine = left.engine.clone();
    right.state_machine =
        StateMachine::open(child, KeyspaceId::DEFAULT, range.clone(), limits, &right.engine)
            .unwrap();
    expire(&mut right, stamp);
    assert_ne!(left.hash(), right.hash());
    run(&mut right, stamp, Op::Merge(MergeOp::Close(Epoch(2))));
    let absorb = AbsorbOp { epoch: Epoch(epoch + 1), right: child, closed_at: Epoch(2), range };
    run(left, stamp, Op::Merge(MergeOp::Absorb(absorb)));
}

#[test]
fn keys_expire_as_in_a_model_through_splits_merges_and_restarts() {
    let (mut replica, mut rng) = (new(), Rng::new(1));
    let mut model: BTreeMap<Bytes, Option<u64>> = BTreeMap::new();
    // Long keys, so that partitions fill.
    let any_key = |rng: &mut Rng| Bytes::from(format!("{:x<4000}", rng.below(300)));
    for now in 1..=800 {
        let (key, ttl) = (any_key(&mut rng), rng.range(1, 600));
        let op = match rng.below(10) {
            0 => {
                model.remove(&key);
                Op::Delete(DeleteOp { key, end: KeyEnd::Single, prev_kv: false })
            }
            1 => {
                model.insert(key.clone(), None);
                Op::Put(put(key))
            }
            2 if model.contains_key(&key) => Op::Put(PutOp { ignore_lease: true, ..put(key) }),
            _ => {
                model.insert(key.clone(), Some(now + ttl));
                Op::ExpiringPut(put(key), Expiry::After(ttl))
            }
        };
        run(&mut replica, now, op);
        if now % 100 == 0 {
            let (revision, before) = (replica.state_machine.revision(), model.clone());
            expire(&mut replica, now - 50);
            assert!(times(&replica, Some(revision)) == before, "history at {now}");
            split_and_merge(&mut replica, any_key(&mut rng), now, now);
            replica.reopen();
            expire(&mut replica, now);
            model.retain(|_, time| time.is_none_or(|time| time > now));
            assert!(times(&replica, None) == model, "at {now}");
            assert!(replica.state_machine.next_key_expiry() > Some(Timestamp(now)));
        }
    }
    replica.hash();
}

#[test]
fn one_command_expires_a_bounded_number_of_keys() {
    let mut replica = new();
    let op = |n: u64| Op::ExpiringPut(put(format!("{n:040}")), Expiry::After(5000 - n));
    let puts: Vec<_> = (0..5000).map(|n| Command::anonymous(op(n))).collect();
    replica.apply(&[replica.entry(0, &puts)]);
    assert_eq!([10, 9000, 9000, 9000].map(|now| expire(&mut replica, now)), [10, 2048, 2048, 894]);
    assert_eq!(replica.state_machine.next_key_expiry(), None);
    replica.hash();
}

#[test]
fn clock_that_was_ahead_once_does_not_affect_later_keys() {
    let mut replica = new();
    expire(&mut replica, 86_400_000);
    run(&mut replica, 100, Op::ExpiringPut(put("k"), Expiry::After(10)));
    assert_eq!([109, 110].map(|now| expire(&mut replica, now)), [0, 1]);
}

#[test]
fn key_that_a_transaction_has_locked_expires_after_it() {
    let mut replica = new();
    for key in ["a", "b"] {
        run(&mut replica, 1, Op::ExpiringPut(put(key), Expiry::After(1)));
    }
    let (txn, key) = (TxnId { client: ClientId(1), sequence: Sequence(1) }, Bytes::from("a"));
    let then = vec![TxnStep::Put(PutOp { ignore_lease: true, ..put("a") })];
    let (part, anchor) =
        (TxnOp { then, ..TxnOp::default() }, PartKey { keyspace: KeyspaceId(9), key: "z".into() });
    let prepare = IntentOp::Prepare { txn, key: key.clone(), anchor, part, guards: Vec::new() };
    run(&mut replica, 1, Op::Intent(prepare));
    assert_eq!(expire(&mut replica, 5), 1);
    run(
        &mut replica,
        5,
        Op::Intent(IntentOp::Resolve { txn, key, decision: Decision::Commit, time: None }),
    );
    assert_eq!(expire(&mut replica, 5), 1);
}

#[test]
fn commands_and_records_have_the_documented_bytes() {
    let mut replica = new();
    let [after, at] = [Expiry::After(3), Expiry::At(Timestamp(9))];
    let ops = [Op::ExpiringPut(put("k"), after), Op::ExpiringPut(put("k"), at), Op::ExpireKeys];
    let entry = replica.entry(5, &ops.map(Command::anonymous));
    assert_eq!(
        entry.payload[..],
        *b"\x01\x05\x48\0\0\x01k\x01v\0\x03\x48\0\0\x01k\x01v\x01\x09\x49\0"
    );
    replica.apply(&[entry]);
    let stored = |tree, key: &[u8]| replica.engine.get(tree, key).unwrap().unwrap().to_vec();
    let keyspace = KeyspaceId::DEFAULT;
    assert_eq!(stored(Tree::Current(keyspace), b"k"), b"\x14\x09\0\0\0\0\0\0\0\x03\x01\x02v");
    assert_eq!(stored(Tree::Messages(keyspace), b"\0\x01\x02\0\0\0\0\0\0\0\x09k"), b"");
    assert_eq!(stored(Tree::Meta, b"\0\0\0\0\0\0\0\x07\x1a"), [1, 8, 33]);
}

#[test]
fn shard_with_an_expiring_key_and_no_history_refuses_loads() {
    let mut replica = new();
    run(&mut replica, 1, Op::ExpiringPut(put("a"), Expiry::After(9)));
    let revision = run(&mut replica, 1, Op::Put(put("z"))).revision().unwrap();
    run(&mut replica, 1, Op::Compact { revision });
    let split =
        SplitOp { key: "m".into(), child: ShardId(9), epoch: Epoch(2), record: Bytes::new() };
    run(&mut replica, 1, Op::Split(split));
    let load = Op::Load(LoadOp { revision, data: LoadData::Pairs(Vec::new()) });
    assert!(matches!(replica.run(1, Command::anonymous(load)), Reply::Failed(_)));
}

#[test]
fn step_with_a_ttl_counts_from_the_moment_of_its_write() {
    let mut replica = new();
    let step = |put| TxnStep::ExpiringPut(put, Expiry::After(50));
    let txn = |step| TxnOp { then: vec![step], ..TxnOp::default() };
    run(&mut replica, 100, Op::Txn(txn(step(put("a")))));
    let id = TxnId { client: ClientId(5), sequence: Sequence(3) };
    let anchor = PartKey { keyspace: KeyspaceId(9), key: "z".into() };
    let (key, part, guards) = (Bytes::from("b"), txn(step(put("b"))), Vec::new());
    let prepare = Op::Intent(IntentOp::Prepare { txn: id, key: key.clone(), anchor, part, guards });
    assert!(prepare.describe().check_format(atoll_base::ClusterFormat::V4).is_err());
    run(&mut replica, 110, prepare);
    replica.reopen();
    let resolve = IntentOp::Resolve { txn: id, key, decision: Decision::Commit, time: None };
    run(&mut replica, 120, Op::Intent(resolve));
    let wanted = [("a".into(), Some(150)), ("b".into(), Some(170))];
    assert_eq!(times(&replica, None), BTreeMap::from(wanted));
    let both = Op::Txn(txn(step(PutOp { ignore_lease: true, ..put("a") })));
    assert!(matches!(replica.run(130, Command::anonymous(both)), Reply::Failed(_)));
    assert_eq!(expire(&mut replica, 170), 2);
}
