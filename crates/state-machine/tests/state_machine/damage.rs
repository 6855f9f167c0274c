//! A damaged value costs one value, and replicas stay equal.

use std::ops::Bound::Unbounded;

use atoll_api::increment::Increment;
use atoll_api::refusal::Refusal;
use atoll_api::{
    Command, Compare, CompareTarget, DeleteOp, Event, Expiry, KeyEnd, LeaseOp, NewMessage, Op,
    PutOp, RangeQuery, Relation, Reply, StreamOp, StreamOptions, TxnOp, TxnStep,
};
use atoll_base::{Code, KeyspaceId, LeaseId, Revision, Timestamp};
use atoll_state_machine::stream::PageSize;
use atoll_state_machine::{
    MachineLimits, OnDamage, Poll, PollLimits, WatchHub, WatchId, WatchLimits, WatchRequest,
};
use atoll_storage::{Direction, Engine, Tree};
use bytes::Bytes;

use crate::support::Replica;

const CURRENT: Tree = Tree::Current(KeyspaceId::DEFAULT);

fn put(key: &'static str) -> PutOp {
    PutOp { key: key.into(), value: vec![b'7'; 2000].into(), ..PutOp::default() }
}

fn delete(key: &'static str, end: KeyEnd, prev_kv: bool) -> DeleteOp {
    DeleteOp { key: key.into(), end, prev_kv }
}

fn txn(target: Option<CompareTarget>, then: Vec<TxnStep>) -> Op {
    let compare = |target| Compare {
        key: "b".into(),
        end: KeyEnd::Single,
        target,
        relation: Relation::Equal,
    };
    Op::Txn(TxnOp { compares: target.map(compare).into_iter().collect(), then, ..TxnOp::default() })
}

/// The keys `a`, `b` and `c`.
fn intact() -> Replica {
    let mut replica = Replica::of_format_4(MachineLimits::default());
    for key in ["a", "b", "c"] {
        replica.succeed(1, Op::Put(put(key)));
    }
    replica
}

fn damaged() -> Replica {
    let replica = intact();
    replica.engine.damage_value(CURRENT, b"b");
    replica
}

/// Applies a command as the only copy of a shard does.
fn run_alone(replica: &mut Replica, op: Op) -> (Reply, Vec<Event>) {
    let entry = replica.entry(2, &[Command::anonymous(op)]);
    let (mut batch, mut replies) = (replica.state_machine.begin(&replica.engine), Vec::new());
    batch.give_up_damaged_values();
    batch.apply(&entry, &mut replies).unwrap();
    let applied = batch.finish().unwrap();
    replica.engine.write(applied.writes).unwrap();
    (replies.remove(0), applied.events)
}

#[test]
fn commands_that_need_no_value_have_their_usual_result() {
    let count = RangeQuery { count_only: true, ..RangeQuery::new("a".into(), KeyEnd::ToEnd) };
    for op in [
        Op::Put(put("b")),
        Op::Delete(delete("b", KeyEnd::Single, false)),
        Op::Delete(delete("a", KeyEnd::ToEnd, false)),
        txn(Some(CompareTarget::Version(1)), vec![TxnStep::Put(put("b"))]),
        txn(None, vec![TxnStep::Range(count), TxnStep::Put(put("b"))]),
    ] {
        let (mut alone, mut model, mut copy) = (damaged(), intact(), damaged().installed());
        let (reply, events) = run_alone(&mut alone, op.clone());
        assert_eq!(reply, model.succeed(2, op.clone()));
        assert_eq!(reply, copy.succeed(2, op));
        assert!(events.iter().all(|it| it.previous.is_none() == (it.key == "b")), "{events:?}");
        assert_eq!(alone.state_machine.history_bytes(), model.state_machine.history_bytes());
        assert_eq!(alone.hash(), copy.hash(), "a snapshot's placeholder has the same effect");

        let before = Revision(alone.state_machine.revision().0 - 1);
        let past = alone.state_machine.get(&alone.engine, b"b", Some(before));
        assert_eq!(past.unwrap_err().code, Code::Damaged);
        for replica in [&mut alone, &mut model] {
            replica.succeed(3, Op::DropHistory);
            replica.collect(3);
        }
        assert_eq!(alone.hash(), model.hash(), "nothing is left of the damage");
    }
}

#[test]
fn commands_that_need_the_value_are_refused_and_change_nothing() {
    let read = |end| TxnStep::Range(RangeQuery::new("b".into(), end));
    let first = || TxnStep::Put(put("a"));
    let returning = PutOp { prev_kv: true, ..put("b") };
    for op in [
        Op::Put(returning.clone()),
        Op::Put(PutOp { ignore_value: true, value: Bytes::new(), ..put("b") }),
        Op::Delete(delete("a", KeyEnd::ToEnd, true)),
        txn(Some(CompareTarget::Value("x".into())), vec![first()]),
        txn(None, vec![read(KeyEnd::Single)]),
        txn(None, vec![first(), read(KeyEnd::ToEnd)]),
        txn(None, vec![first(), TxnStep::Put(returning)]),
        txn(None, vec![first(), TxnStep::Delete(delete("b", KeyEnd::Single, true))]),
        txn(None, vec![first(), TxnStep::Increment(Increment::new("b", 1))]),
    ] {
        let (mut alone, mut copy) = (damaged(), damaged().installed());
        let (reply, events) = run_alone(&mut alone, op.clone());
        assert!(
            matches!(&reply, Reply::Failed(it) if it.code == Code::Damaged),
            "{op:?}: {reply:?}"
        );
        assert!(events.is_empty());
        assert_eq!(reply, copy.run(2, Command::anonymous(op)));
        alone.engine.repair_values();
        let found = alone.state_machine.get(&alone.engine, b"b", None).unwrap().unwrap();
        assert_eq!(found.value, put("b").value, "a refusal gives up nothing");
    }
}

#[test]
fn replica_with_peers_does_not_apply_what_it_can_not_read() {
    let mut replica = damaged();
    let entry = replica.entry(2, &[Command::anonymous(Op::Put(put("b")))]);
    let mut batch = replica.state_machine.begin(&replica.engine);
    assert!(batch.apply(&entry, &mut Vec::new()).unwrap_err().is_failed_read());
}

#[test]
fn watch_passes_a_damaged_value_only_if_it_is_lost() {
    let replica = damaged();
    let poll = |on_damage| {
        let mut hub = WatchHub::new(replica.state_machine.revision(), WatchLimits::default());
        hub.on_damage = on_damage;
        let from = Some(Revision(replica.state_machine.revision().0 - 1));
        let request = WatchRequest { start: "b".into(), from, ..WatchRequest::default() };
        hub.register(WatchId(1), request, &replica.state_machine).unwrap();
        hub.poll(WatchId(1), &replica.state_machine, &replica.engine, PollLimits::default())
    };
    assert!(matches!(poll(OnDamage::Skip), Ok(Poll::Ended(_))));
    assert!(poll(OnDamage::Fail).unwrap_err().is_failed_read());
}

#[test]
fn only_a_read_that_returns_the_value_fails() {
    for replica in [damaged(), damaged().installed()] {
        let all = RangeQuery::new("a".into(), KeyEnd::ToEnd);
        let read = |query| replica.state_machine.range(&*replica.engine.view(), &query);
        let failure = read(all.clone()).unwrap_err();
        assert!(failure.code == Code::Damaged && failure.message.contains("key \"b\""));
        let first = read(RangeQuery { limit: Some(1), count_total: true, ..all.clone() }).unwrap();
        assert_eq!((first.kvs.len(), first.count), (1, 3));
        assert_eq!(read(RangeQuery { keys_only: true, ..all }).unwrap().kvs.len(), 3);
    }
}

#[test]
fn versions_of_a_key_are_listed_around_a_lost_one() {
    let mut replica = intact();
    replica.succeed(1, Op::Put(put("b")));
    let lost = replica.state_machine.revision();
    replica.engine.damage_value(CURRENT, b"b");
    run_alone(&mut replica, Op::Put(put("b")));
    let page = |before| replica.state_machine.key_history(&replica.engine, &"b".into(), before);
    let newest = page(None).unwrap();
    assert_eq!(newest.len(), 1);
    let failure = page(Some(newest[0].revision)).unwrap_err();
    assert_eq!(Refusal::of(&failure), Some(Refusal::DamagedVersion { key: "b", revision: lost.0 }));
    assert_eq!(page(Some(lost)).unwrap().len(), 1);
}

#[test]
fn key_with_a_damaged_value_ends_with_its_lease_or_its_time() {
    let (mut replica, id) = (intact(), LeaseId(5));
    replica.succeed(1, Op::Lease(LeaseOp::Grant { id: Some(id), ttl_ms: 9000, lock_delay_ms: 0 }));
    replica.succeed(1, Op::Put(PutOp { lease: Some(id), ..put("a") }));
    replica.succeed(1, Op::ExpiringPut(put("b"), Expiry::At(Timestamp(2))));
    replica.engine.damage_value(CURRENT, b"a");
    replica.engine.damage_value(CURRENT, b"b");
    for (op, key) in [(Op::Lease(LeaseOp::Revoke { id }), "a"), (Op::ExpireKeys, "b")] {
        assert_eq!(run_alone(&mut replica, op).1[0].key, key);
    }
    replica.check();
}

#[test]
fn stream_is_read_around_a_damaged_message_and_removes_it() {
    let (mut replica, stream) = (intact(), Bytes::from("s"));
    let options = StreamOptions { max_messages: Some(3), ..StreamOptions::default() };
    replica.succeed(1, Op::Stream(StreamOp::Create { stream: stream.clone(), options }));
    let message = NewMessage { body: put("a").value, ..NewMessage::default() };
    let publish =
        Op::Stream(StreamOp::Publish { stream: stream.clone(), messages: vec![message; 3] });
    replica.succeed(1, publish.clone());
    let (tree, all) = (Tree::Messages(KeyspaceId::DEFAULT), (Unbounded, Unbounded));
    let second = replica.engine.view().scan(tree, all, Direction::Forward).nth(1).unwrap().unwrap();
    replica.engine.damage_value(tree, &second.0);
    let count_from = |replica: &Replica, from| {
        let page = replica.state_machine.messages(
            &replica.engine,
            &stream,
            None,
            from,
            PageSize { messages: 9, bytes: 1 << 20 },
        );
        page.map(|it| it.messages.len()).map_err(|failure| failure.code)
    };
    assert_eq!(
        [1, 2, 3].map(|from| count_from(&replica, from)),
        [Ok(1), Err(Code::Damaged), Ok(1)]
    );
    run_alone(&mut replica, publish);
    assert_eq!(count_from(&replica, 1), Ok(3));
    replica.check();
}
