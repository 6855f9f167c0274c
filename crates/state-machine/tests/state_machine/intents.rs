//! The participant's side of cross-shard transactions (TXN-1 to TXN-5).
#![allow(clippy::unwrap_used, reason = "a test may panic")]

use crate::support::{Replica, identified, plain_join};
use atoll_api::{
    AcquireOp, Appended, Command, CommandId, CommitOnceOp, CommitRecord, Compare, CompareTarget,
    Decision, DeleteOp, DeliveryId, Guard, GuardedOp, HistoryOp, IntentOp, IntentReply, KeyEnd,
    KeyRange, LeaseOp, LockOp, LockReply, LockRequestId, Mode, NewMessage, Op, PartKey, PutOp,
    RangeQuery, Relation, Reply, StreamOp, StreamOptions, StreamReply, StreamStep, Token, TxnId,
    TxnOp, TxnResult, TxnStep, Wait, Worker,
};
use atoll_base::{ClientId, Code, KeyspaceId, LeaseId, Sequence};
use atoll_state_machine::{MachineLimits, StateMachine};
use bytes::Bytes;

const TXN: TxnId = TxnId { client: ClientId(5), sequence: Sequence(3) };

fn put(key: &'static str, value: &'static str) -> PutOp {
    PutOp { key: key.into(), value: value.into(), ..PutOp::default() }
}

fn get(key: &'static str) -> TxnStep {
    TxnStep::Range(RangeQuery::new(key.into(), KeyEnd::Single))
}

fn steps(then: Vec<TxnStep>) -> TxnOp {
    TxnOp { then, ..TxnOp::default() }
}

fn anchor() -> PartKey {
    PartKey { keyspace: KeyspaceId(9), key: "z".into() }
}

fn prepare(part: TxnOp) -> Op {
    Op::Intent(IntentOp::Prepare {
        txn: TXN,
        key: "k".into(),
        anchor: anchor(),
        part,
        guards: Vec::new(),
    })
}

fn commit(part: TxnOp) -> Op {
    Op::Intent(IntentOp::Commit {
        anchor: anchor(),
        intents: vec![anchor()],
        part,
        guards: Vec::new(),
        after: None,
    })
}

fn resolve(decision: Decision) -> Command {
    Command::anonymous(Op::Intent(IntentOp::Resolve {
        txn: TXN,
        key: "k".into(),
        decision,
        time: None,
    }))
}

fn outcome() -> Command {
    Command::anonymous(Op::Intent(IntentOp::Outcome { txn: TXN, key: "k".into() }))
}

fn new_replica() -> Replica {
    let mut replica = Replica::new(MachineLimits::default());
    for (key, value) in [("a", "1"), ("b", "2"), ("c", "3")] {
        replica.run(1, Command::anonymous(Op::Put(put(key, value))));
    }
    replica
}

fn code(reply: &Reply) -> Option<Code> {
    match reply {
        Reply::Failed(failure) => Some(failure.code),
        _ => None,
    }
}

fn value(replica: &Replica, key: &str) -> Option<Bytes> {
    replica.state_machine.get(&replica.engine, key.as_bytes(), None).unwrap().map(|kv| kv.value)
}

#[test]
fn prepared_writes_take_effect_when_resolved() {
    let mut replica = new_replica();
    let delete = DeleteOp { key: "b".into(), end: KeyEnd::Single, prev_kv: true };
    let part = steps(vec![
        get("a"),
        TxnStep::Put(PutOp { prev_kv: true, ..put("a", "9") }),
        TxnStep::Delete(delete),
    ]);
    let before = replica.state_machine.revision();
    let reply = replica.run(2, identified(7, 1, 1, prepare(part)));
    let Reply::Intent(IntentReply::Prepared { succeeded: true, results, .. }) = reply else {
        panic!("{reply:?}")
    };
    let [TxnResult::Range(page), TxnResult::Put { previous }, TxnResult::Delete { deleted, .. }] =
        &results[..]
    else {
        panic!("{results:?}")
    };
    assert_eq!((&page.kvs[0].value[..], *deleted), (&b"1"[..], 1));
    assert_eq!(previous.as_ref().unwrap().value, "1");
    assert_eq!(
        (value(&replica, "a").unwrap(), replica.state_machine.revision()),
        ("1".into(), before)
    );
    replica.reopen();
    replica.run(3, resolve(Decision::Commit));
    assert_eq!((value(&replica, "a").unwrap(), value(&replica, "b")), ("9".into(), None));
    assert_eq!(replica.state_machine.revision(), before.next(), "one revision for the whole part");
    assert!(!replica.state_machine.has_unsettled());
    replica.hash();
}

#[test]
fn locks_stop_others_until_the_decision() {
    let mut replica = new_replica();
    let unchanged = Compare {
        key: "c".into(),
        end: KeyEnd::Single,
        target: CompareTarget::Version(1),
        relation: Relation::Equal,
    };
    let part =
        TxnOp { compares: vec![unchanged], ..steps(vec![TxnStep::Put(put("a", "9")), get("b")]) };
    replica.run(2, identified(7, 1, 1, prepare(part)));
    let read = |key| Op::Txn(steps(vec![get(key)]));
    // Write locks block reads, and read locks block writes.
    for (op, is_refused) in [
        (Op::Put(put("a", "x")), true),
        (read("a"), true),
        (Op::Put(put("b", "x")), true),
        (Op::Put(put("c", "x")), true),
        (read("b"), false),
        (read("c"), false),
        (Op::Put(put("d", "x")), false),
        (Op::Delete(DeleteOp { key: "".into(), end: KeyEnd::ToEnd, prev_kv: false }), true),
    ] {
        let reply = replica.run(3, Command::anonymous(op.clone()));
        assert_eq!(code(&reply), is_refused.then_some(Code::Conflict), "{op:?}");
        assert_eq!(replica.state_machine.is_locked_for(&op), is_refused);
    }
    assert!(replica.state_machine.is_locked(b"a", &KeyEnd::Single));
    assert!(!replica.state_machine.is_locked(b"b", &KeyEnd::Single));
    // A refused command may be sent again under its id.
    let again = || identified(8, 1, 1, Op::Put(put("a", "x")));
    assert_eq!(code(&replica.run(4, again())), Some(Code::Conflict));
    replica.run(5, resolve(Decision::Abort));
    assert!(matches!(replica.run(6, again()), Reply::Put { .. }));
    assert_eq!(value(&replica, "a").unwrap(), "x");
    replica.hash();
}

#[test]
fn a_refused_prepare_and_its_late_copies_lock_nothing() {
    let mut replica = new_replica();
    let part = || steps(vec![TxnStep::Put(put("a", "9"))]);
    replica.run(2, identified(7, 1, 1, prepare(part())));
    let other = TxnId { sequence: Sequence(4), ..TXN };
    let second = || {
        Op::Intent(IntentOp::Prepare {
            txn: other,
            key: "k".into(),
            anchor: anchor(),
            part: part(),
            guards: Vec::new(),
        })
    };
    assert_eq!(code(&replica.run(3, identified(7, 2, 1, second()))), Some(Code::Conflict));
    replica.run(4, resolve(Decision::Commit));
    // Both replies are stored: the first prepare succeeded, the second was refused.
    assert_eq!(code(&replica.run(5, identified(7, 2, 1, second()))), Some(Code::Conflict));
    replica.run(5, identified(7, 1, 1, prepare(part())));
    assert!(!replica.state_machine.has_unsettled());
    assert_eq!(replica.state_machine.get(&replica.engine, b"a", None).unwrap().unwrap().version, 2);
}

#[test]
fn a_decision_is_known_until_it_is_forgotten() {
    let mut replica = new_replica();
    let part = || steps(vec![TxnStep::Put(put("a", "9"))]);
    let id = |op| identified(TXN.client.0, TXN.sequence.0, 1, op);
    let reply = replica.run(2, id(commit(part())));
    assert!(matches!(reply, Reply::Intent(IntentReply::Committed { succeeded: true, .. })));
    assert_eq!(value(&replica, "a").unwrap(), "9");
    replica.reopen();
    let intents = vec![anchor()];
    assert_eq!(
        replica.run(3, outcome()),
        Reply::Intent(IntentReply::Outcome(Some(CommitRecord { intents, time: None })))
    );
    let forget = Command::anonymous(Op::Intent(IntentOp::Forget { txn: TXN, key: "k".into() }));
    replica.run(4, forget);
    assert!(!replica.state_machine.has_unsettled());
    assert_eq!(replica.run(5, id(commit(part()))), reply, "the reply to its id is still known");
    replica.hash();
}

#[test]
fn a_transaction_without_a_decision_can_not_be_committed_later() {
    let mut replica = new_replica();
    assert_eq!(replica.run(2, outcome()), Reply::Intent(IntentReply::Outcome(None)));
    let late = identified(TXN.client.0, TXN.sequence.0, 1, commit(steps(vec![get("a")])));
    assert_eq!(code(&replica.run(3, late)), Some(Code::Conflict));
    assert!(!replica.state_machine.has_unsettled());
    replica.hash();
}

#[test]
fn a_lease_does_not_end_while_its_keys_are_locked() {
    let mut replica = new_replica();
    let id = Some(LeaseId(4));
    let grant = LeaseOp::Grant { id, ttl_ms: 5_000, lock_delay_ms: 0 };
    replica.run(2, Command::anonymous(Op::Lease(grant)));
    let leased = PutOp { lease: id, ..put("l", "1") };
    replica.run(2, Command::anonymous(Op::Put(leased)));
    let revoke = || Command::anonymous(Op::Lease(LeaseOp::Revoke { id: LeaseId(4) }));
    for step in [get("l"), TxnStep::Put(PutOp { lease: id, ..put("new", "1") })] {
        replica.run(
            3,
            identified(7, replica.state_machine.applied().0, 1, prepare(steps(vec![step]))),
        );
        assert_eq!(code(&replica.run(4, revoke())), Some(Code::Conflict));
        replica.run(5, resolve(Decision::Commit));
    }
    assert_eq!(code(&replica.run(6, revoke())), None);
    assert_eq!((value(&replica, "l"), value(&replica, "new")), (None, None));
    replica.hash();
}

#[test]
fn malformed_parts_are_refused() {
    let mut replica = new_replica();
    let inner = steps(vec![get("a")]);
    let cases = [
        (TxnOp { otherwise: vec![get("a")], ..TxnOp::default() }, Code::InvalidArgument),
        (steps(vec![TxnStep::Txn(inner)]), Code::InvalidArgument),
        (
            steps(vec![TxnStep::Put(put("a", "1")), TxnStep::Put(put("a", "2"))]),
            Code::InvalidArgument,
        ),
    ];
    for (at, (part, wanted)) in (1..).zip(cases) {
        let reply = replica.run(2, identified(7, at, 1, prepare(part)));
        assert_eq!(code(&reply), Some(wanted), "{reply:?}");
    }
    let anonymous = Command::anonymous(commit(steps(vec![get("a")])));
    assert_eq!(code(&replica.run(3, anonymous)), Some(Code::InvalidArgument));
    assert!(!replica.state_machine.has_unsettled());
}

const JOBS: Bytes = Bytes::from_static(b"jobs");
const WORKER: Worker = Worker { lease: LeaseId(4), number: 1 };
const REVOKE: Op = Op::Lease(LeaseOp::Revoke { id: WORKER.lease });

fn run(replica: &mut Replica, op: Op) -> Reply {
    replica.run(2, Command::anonymous(op))
}

fn publish(message: NewMessage) -> Op {
    Op::Stream(StreamOp::Publish { stream: JOBS, messages: vec![message] })
}

/// A stream of at most three messages, whose worker has the first, with the id `first`.
fn with_delivery() -> (Replica, DeliveryId) {
    let mut replica = new_replica();
    let (id, options) =
        (Some(WORKER.lease), StreamOptions { max_messages: Some(3), ..StreamOptions::default() });
    run(&mut replica, Op::Lease(LeaseOp::Grant { id, ttl_ms: 5_000, lock_delay_ms: 0 }));
    run(&mut replica, Op::Stream(StreamOp::Create { stream: JOBS, options }));
    let join = plain_join(JOBS, JOBS, WORKER, 1);
    run(&mut replica, Op::Stream(StreamOp::Join(join)));
    run(&mut replica, publish(NewMessage { id: Some("first".into()), ..NewMessage::default() }));
    let held = replica.state_machine.deliveries(&replica.engine, &JOBS, &JOBS, WORKER, Token(0), 1);
    let token = held.unwrap()[0].token;
    (replica, DeliveryId { stream: JOBS, consumer: JOBS, offset: 1, token })
}

#[test]
fn prepared_ack_keeps_the_message_with_its_worker() {
    for (decision, held) in [(Decision::Abort, 1), (Decision::Commit, 0)] {
        let (mut replica, delivery) = with_delivery();
        let ack = steps(vec![TxnStep::Stream(StreamStep::Ack(delivery.clone()))]);
        run(&mut replica, prepare(ack.clone()));
        replica.reopen();
        for op in [
            Op::Txn(ack),
            Op::Stream(StreamOp::Ack(delivery.clone())),
            Op::Stream(StreamOp::Nak { delivery: delivery.clone(), pause_ms: None }),
            Op::Stream(StreamOp::EndHold { delivery, term: atoll_base::Term(1) }),
            Op::Stream(StreamOp::Leave { stream: JOBS, consumer: JOBS, worker: WORKER }),
            Op::Stream(StreamOp::Delete { stream: JOBS }),
            REVOKE,
        ] {
            assert_eq!(code(&run(&mut replica, op.clone())), Some(Code::Conflict), "{op:?}");
        }
        replica.run(3, resolve(decision));
        assert_eq!(replica.state_machine.stream_info(&JOBS).unwrap().consumers[0].held, held);
        assert_eq!(code(&run(&mut replica, REVOKE)), None);
        replica.hash();
    }
}

#[test]
fn prepared_ack_resolves_after_retention_removed_its_message() {
    let (mut replica, delivery) = with_delivery();
    let ack = TxnStep::Stream(StreamStep::Ack(delivery));
    run(&mut replica, prepare(steps(vec![ack, TxnStep::Put(put("a", "9"))])));
    (0..3).for_each(|_| drop(run(&mut replica, publish(NewMessage::default()))));
    assert_eq!(replica.state_machine.stream_info(&JOBS).unwrap().first, 2);
    replica.run(3, resolve(Decision::Commit));
    assert_eq!(value(&replica, "a").unwrap(), "9");
    replica.hash();
}

#[test]
fn prepared_publish_keeps_its_offset_after_ids_expire() {
    let (mut replica, _) = with_delivery();
    let step = |id: &'static str| {
        let message = NewMessage { id: Some(id.into()), ..NewMessage::default() };
        TxnStep::Stream(StreamStep::Publish { stream: JOBS, message })
    };
    let reply = run(&mut replica, prepare(steps(vec![step("first"), step("second")])));
    let Reply::Intent(IntentReply::Prepared { results, .. }) = reply else { panic!("{reply:?}") };
    let at = |offset, duplicate| {
        TxnResult::Stream(StreamReply::Published(vec![Appended { offset, duplicate }]))
    };
    assert_eq!(results, [at(1, true), at(2, false)]);
    assert!(replica.state_machine.is_stream_locked(&JOBS));
    assert!(replica.state_machine.is_locked_for(&publish(NewMessage::default())));
    replica.run(1_000_000, resolve(Decision::Commit));
    assert_eq!(replica.state_machine.stream_info(&JOBS).unwrap().next, 3);
    replica.hash();
}

#[test]
fn prepared_guards_keep_the_lock_and_fence_the_keys() {
    let (mut replica, _) = with_delivery();
    let (lock, session) = (Bytes::from("lock"), WORKER.lease);
    let claim = LockRequestId { lock: lock.clone(), session, request: 1 };
    let acquire = AcquireOp { claim, mode: Mode::Exclusive, wait: Wait::No, value: Bytes::new() };
    let reply = run(&mut replica, Op::Lock(LockOp::Acquire(acquire)));
    let Reply::Lock(LockReply::Acquired { token }) = reply else { panic!("{reply:?}") };
    let foreign =
        |token| Guard { keyspace: KeyspaceId(9), lock: "far".into(), token: Token(token) };
    let guards =
        vec![Guard { keyspace: KeyspaceId::DEFAULT, lock: lock.clone(), token }, foreign(8)];
    let part = steps(vec![TxnStep::Put(put("a", "9"))]);
    let prepare =
        Op::Intent(IntentOp::Prepare { txn: TXN, key: "a".into(), anchor: anchor(), part, guards });
    run(&mut replica, prepare.clone());
    replica.reopen();
    let release = Op::Lock(LockOp::Release { lock, session, token });
    assert_eq!(code(&run(&mut replica, release.clone())), Some(Code::Conflict));
    assert_eq!(code(&run(&mut replica, REVOKE)), Some(Code::Conflict));
    replica.run(3, resolve(Decision::Commit));
    let stale = GuardedOp { guards: vec![foreign(7)], op: Box::new(Op::Put(put("a", "x"))) };
    assert_eq!(code(&run(&mut replica, Op::Guarded(stale))), Some(Code::PreconditionFailed));
    assert_eq!(code(&run(&mut replica, release)), None);
    assert_eq!(code(&run(&mut replica, prepare)), Some(Code::PreconditionFailed));
    replica.hash();
}

#[test]
fn steps_for_another_shards_key_are_refused() {
    let mut replica = Replica::new(MachineLimits::default());
    let (range, limits) =
        (KeyRange { start: Bytes::new(), end: Some("c".into()) }, MachineLimits::default());
    replica.state_machine = StateMachine::open(
        crate::support::SHARD,
        KeyspaceId::DEFAULT,
        range,
        limits,
        &replica.engine,
    )
    .unwrap();
    for command in [outcome(), resolve(Decision::Commit)] {
        assert_eq!(code(&replica.run(2, command)), Some(Code::StaleEpoch));
    }
}

#[test]
fn decision_is_reported_in_its_own_keyspace() {
    let mut replica = new_replica();
    replica.run(2, identified(1, 1, 1, commit(TxnOp::default())));
    let found = replica.state_machine.unsettled().next().unwrap();
    assert_eq!(found.anchor.keyspace, KeyspaceId::DEFAULT);
    assert_ne!(found.anchor, anchor());
}

/// A commit for the request `TXN` that sets a key.
fn commit_once(key: &'static str) -> Op {
    let TxnId { client, sequence } = TXN;
    Op::CommitOnce(Box::new(CommitOnceOp {
        request: CommandId { client, sequence, first_unacknowledged: Sequence(1), checksum: None },
        succeeded: true,
        stores_results: false,
        anchor: anchor(),
        intents: Vec::new(),
        part: steps(vec![TxnStep::Put(put(key, "once"))]),
        guards: Vec::new(),
        after: None,
    }))
}

#[test]
fn commit_without_intents_leaves_a_decision_only_before_format_7() {
    for (rules, has_decision) in
        [(HistoryOp::UseFormat6Rules, true), (HistoryOp::UseFormat7Rules, false)]
    {
        let mut replica = new_replica();
        replica.run(2, Command::anonymous(Op::History(rules)));
        let first = replica.run(2, identified(7, 1, 1, commit_once("a")));
        replica.reopen();
        assert_eq!(replica.state_machine.has_unsettled(), has_decision);
        assert_eq!(replica.run(3, identified(7, 1, 1, commit_once("a"))), first, "its own retry");
        let other = replica.run(4, identified(8, 1, 1, commit_once("b")));
        assert_eq!(code(&other), Some(Code::AlreadyExists));
    }
}

#[test]
fn only_one_attempt_of_a_request_commits() {
    let mut replica = new_replica();
    let first = replica.run(2, identified(7, 1, 1, commit_once("a")));
    assert_eq!(code(&first), None);
    replica.reopen();
    assert_eq!(replica.run(3, identified(7, 1, 1, commit_once("a"))), first, "its own retry");
    let other = replica.run(4, identified(8, 1, 1, commit_once("b")));
    assert_eq!(code(&other), Some(Code::AlreadyExists));
    assert_eq!(
        (value(&replica, "a").unwrap(), value(&replica, "b").unwrap()),
        ("once".into(), "2".into())
    );
}

#[test]
fn no_attempt_commits_after_its_request_was_aborted() {
    let mut replica = new_replica();
    let same_id = replica.run(2, identified(TXN.client.0, TXN.sequence.0, 1, commit_once("a")));
    assert_eq!(code(&same_id), Some(Code::InvalidArgument));
    let mut replica = new_replica();
    replica.run(2, outcome());
    let late = replica.run(3, identified(7, 1, 1, commit_once("a")));
    assert_eq!(
        (code(&late), value(&replica, "a").unwrap()),
        (Some(Code::AlreadyExists), "1".into())
    );
}
