//! Increments, alone and as steps.

use atoll_api::increment::Increment;
use atoll_api::refusal::cause;
use atoll_api::{
    Command, Decision, HistoryOp, IntentOp, IntentReply, KeyEnd, LeaseOp, Op, PartKey, PutOp,
    RangeQuery, Reply, TxnId, TxnOp, TxnStep,
};
use atoll_base::codec::Writer;
use atoll_base::{ClientId, Code, Failure, KeyspaceId, LeaseId, Revision, Sequence};
use atoll_state_machine::MachineLimits;
use atoll_storage::Engine;
use std::time::Duration;

use crate::support::Replica;

fn txn(then: Vec<TxnStep>) -> TxnOp {
    TxnOp { then, ..TxnOp::default() }
}

fn run(replica: &mut Replica, stamp: u64, op: Op) -> Reply {
    replica.run(stamp, Command::anonymous(op))
}

/// Sends the increment as a command if the stamp is a multiple of 20, and otherwise as a step.
fn add_at(replica: &mut Replica, stamp: u64, increment: Increment) -> Result<i64, Failure> {
    let step = |it| Op::Txn(txn(vec![TxnStep::Increment(it)]));
    match run(
        replica,
        stamp,
        if stamp.is_multiple_of(20) { increment.into() } else { step(increment) },
    ) {
        Reply::Incremented { number, .. } => Ok(number),
        Reply::Txn { results, .. } => Ok(Increment::number_in(&results[0]).unwrap()),
        Reply::Failed(failure) => Err(failure),
        other => panic!("{other:?}"),
    }
}

/// The value of the key `n`, its lease and its expiry time.
fn stored(replica: &Replica) -> Option<(String, Option<LeaseId>, Option<u64>)> {
    let query = RangeQuery::new("n".into(), KeyEnd::Single);
    let (mut page, times) =
        replica.state_machine.expiring_range(&*replica.engine.view(), &query).unwrap();
    let kv = page.kvs.pop()?;
    Some((String::from_utf8(kv.value.into()).unwrap(), kv.lease, times.first().map(|it| it.1.0)))
}

#[test]
fn numbers_are_added_within_their_bounds() {
    let add = |amount| Increment::new("n", amount);
    for (old, increment, expected) in [
        (None, add(5), Ok(5)),
        (Some(" +41\r\n"), add(1), Ok(42)),
        (Some("1"), add(-3), Ok(-2)),
        (Some("9"), add(1).max(10), Ok(10)),
        (Some("10"), add(1).max(10), Err("out_of_bounds")),
        (None, add(-1).min(0), Err("out_of_bounds")),
        // A number beyond its bound may move toward it.
        (Some("15"), add(-1).min(0).max(10), Ok(14)),
        (Some("9223372036854775807"), add(1), Err("overflow")),
        (Some("-1"), add(i64::MIN), Err("overflow")),
        (Some("1.5"), add(1), Err("not_a_number")),
        (Some(""), add(1), Err("not_a_number")),
        (Some("9223372036854775808"), add(-1), Err("not_a_number")),
    ] {
        for stamp in [2, 20] {
            let mut replica = Replica::new(MachineLimits::default());
            if let Some(value) = old {
                run(&mut replica, 1, Op::Txn(txn(vec![TxnStep::put("n", value)])));
            }
            let result = add_at(&mut replica, stamp, increment.clone());
            assert_eq!(result.map_err(|it| cause(&it).unwrap()), expected, "{old:?}");
            let value = expected.map_or(old.map(str::to_owned), |it| Some(it.to_string()));
            assert_eq!(stored(&replica).map(|it| it.0), value);
        }
    }
}

#[test]
fn key_keeps_its_first_expiry_time_or_its_lease() {
    let mut replica = Replica::new(MachineLimits::default());
    let add = || Increment::new("n", 1).ttl(Duration::from_millis(50));
    add_at(&mut replica, 90, Increment::new("n", 1)).unwrap();
    add_at(&mut replica, 100, add()).unwrap();
    add_at(&mut replica, 120, add()).unwrap();
    add_at(&mut replica, 130, Increment::new("n", 1)).unwrap();
    assert_eq!(stored(&replica), Some(("4".into(), None, Some(150))));
    run(&mut replica, 150, Op::ExpireKeys);
    assert_eq!(add_at(&mut replica, 160, add()), Ok(1));
    let lease = Some(LeaseId(7));
    run(&mut replica, 170, Op::Lease(LeaseOp::Grant { id: lease, ttl_ms: 5000, lock_delay_ms: 0 }));
    run(
        &mut replica,
        170,
        Op::Put(PutOp { key: "n".into(), value: "9".into(), lease, ..PutOp::default() }),
    );
    add_at(&mut replica, 180, add()).unwrap();
    assert_eq!(stored(&replica), Some(("10".into(), lease, None)));
    replica.hash();
}

/// A replica whose key `n` is 5 and expires at 100.
fn with_expiring_key(rules: HistoryOp) -> Replica {
    let mut replica = Replica::new(MachineLimits::default());
    run(&mut replica, 1, Op::History(rules));
    add_at(&mut replica, 50, Increment::new("n", 5).ttl(Duration::from_millis(50))).unwrap();
    replica
}

#[test]
fn expired_key_counts_as_missing_from_format_6_on() {
    let limited = || Increment::new("n", 1).max(5).ttl(Duration::from_millis(50));
    for stamp in [100, 101] {
        let mut replica = with_expiring_key(HistoryOp::UseFormat5Rules);
        assert!(add_at(&mut replica, stamp, limited()).is_err());
        for (increment, end) in [(limited(), Some(stamp + 50)), (Increment::new("n", 1), None)] {
            let mut replica = with_expiring_key(HistoryOp::UseFormat6Rules);
            assert!(add_at(&mut replica, 99, limited()).is_err());
            assert_eq!(add_at(&mut replica, stamp, increment), Ok(1));
            run(&mut replica, 110, Op::ExpireKeys);
            assert_eq!(stored(&replica), Some(("1".into(), None, end)));
            replica.hash();
        }
    }
}

#[test]
fn prepare_decides_whether_a_key_has_expired() {
    // Each of these would be out of bounds if the resolve decided otherwise.
    for (prepared_at, amount, number, end) in [(99, -1, 4, 100), (100, 1, 1, 170)] {
        let mut replica = with_expiring_key(HistoryOp::UseFormat6Rules);
        let increment = Increment::new("n", amount).min(0).max(5).ttl(Duration::from_millis(50));
        let id = TxnId { client: ClientId(5), sequence: Sequence(3) };
        let anchor = PartKey { keyspace: KeyspaceId(9), key: "z".into() };
        let part = txn(vec![TxnStep::Increment(increment)]);
        let prepare =
            IntentOp::Prepare { txn: id, key: "n".into(), anchor, part, guards: Vec::new() };
        let Reply::Intent(IntentReply::Prepared { results, .. }) =
            run(&mut replica, prepared_at, Op::Intent(prepare))
        else {
            panic!("it is not prepared")
        };
        assert_eq!(Increment::number_in(&results[0]), Some(number));
        replica.reopen();
        let resolve =
            IntentOp::Resolve { txn: id, key: "n".into(), decision: Decision::Commit, time: None };
        run(&mut replica, 120, Op::Intent(resolve));
        assert_eq!(stored(&replica), Some((number.to_string(), None, Some(end))));
        replica.hash();
    }
}

#[test]
fn refused_increment_refuses_its_whole_transaction() {
    let mut replica = Replica::new(MachineLimits::default());
    let add = |key: &'static str| TxnStep::Increment(Increment::new(key, 1).max(0));
    for (steps, code) in [
        (vec![TxnStep::put("n", "1"), add("other")], Code::PreconditionFailed),
        (vec![TxnStep::put("n", "-1"), add("n")], Code::InvalidArgument),
        (vec![TxnStep::put("n", "1"), add("")], Code::InvalidArgument),
    ] {
        let reply = run(&mut replica, 1, Op::Txn(txn(steps)));
        assert!(matches!(&reply, Reply::Failed(it) if it.code == code), "{reply:?}");
        assert_eq!(stored(&replica), None);
    }
}

#[test]
fn prepared_increment_locks_its_key_and_knows_its_number() {
    let mut replica = Replica::new(MachineLimits::default());
    add_at(&mut replica, 1, Increment::new("n", 40)).unwrap();
    let id = TxnId { client: ClientId(5), sequence: Sequence(3) };
    let (key, anchor) = ("n".into(), PartKey { keyspace: KeyspaceId(9), key: "z".into() });
    let part = txn(vec![TxnStep::Increment(Increment::new("n", 2))]);
    let prepare = IntentOp::Prepare { txn: id, key, anchor, part, guards: Vec::new() };
    let Reply::Intent(IntentReply::Prepared { results, .. }) =
        run(&mut replica, 2, Op::Intent(prepare))
    else {
        panic!("it is not prepared")
    };
    assert_eq!(Increment::number_in(&results[0]), Some(42));
    for stamp in [3, 20] {
        let refusal = add_at(&mut replica, stamp, Increment::new("n", 1)).unwrap_err();
        assert_eq!(refusal.code, Code::Conflict);
    }
    replica.reopen();
    let resolve =
        IntentOp::Resolve { txn: id, key: "n".into(), decision: Decision::Commit, time: None };
    run(&mut replica, 21, Op::Intent(resolve));
    assert_eq!(add_at(&mut replica, 22, Increment::new("n", 1)), Ok(43));
}

#[test]
fn stored_number_goes_only_to_an_increment_of_its_key() {
    let stored = Reply::Incremented { revision: Revision(7), key: "n".into(), number: 5 };
    let add = |key: &'static str| Op::from(Increment::new(key, 1));
    assert_eq!(add("n").reply_to_retry(stored.clone()), stored);
    for other in [add("own"), Op::Put(PutOp { key: "n".into(), ..PutOp::default() })] {
        assert!(matches!(other.reply_to_retry(stored.clone()), Reply::Failed(_)));
    }
    let mut filtered = stored;
    filtered.remove_pairs();
    assert_eq!(filtered, Reply::Done);
}

#[test]
fn bytes_of_increments_have_not_changed() {
    let increment = Increment::new("n", -2).max(3).ttl(Duration::from_millis(5));
    let mut w = Writer::default();
    Command::anonymous(increment.clone().into()).encode(&mut w);
    Command::anonymous(Op::Txn(txn(vec![TxnStep::Increment(increment)]))).encode(&mut w);
    Reply::Incremented { revision: Revision(7), key: "n".into(), number: -1 }.encode(&mut w);
    let body = [1, b'n', 3, 0, 1, 6, 1, 5];
    assert_eq!(
        w.finish(),
        [&[74, 0][..], &body, &[3, 0, 0, 1, 9], &body, &[0], &[74, 7, 1, b'n', 1]].concat()
    );
}
