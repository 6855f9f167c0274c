//! What a command may cost (BUDGET-1, BUDGET-2), and commands that only an older build has logged.

use atoll_api::pull_op::{Extras, Keep, PullOp, PullOptions, Start};
use atoll_api::{
    AcquireOp, Command, Compare, CompareTarget, Decision, DeleteOp, Guard, GuardedOp, HistoryOp,
    IntentOp, JoinOp, KeyEnd, LeaseOp, LockOp, LockRequestId, Mode, NewMessage, Op, PartKey, PutOp,
    RangeQuery, Relation, Reply, StreamOp, StreamOptions, Token, TxnId, TxnOp, TxnStep, Wait,
    Worker,
};
use atoll_base::{ClientId, Code, Epoch, KeyspaceId, LeaseId, Sequence};
use atoll_state_machine::MachineLimits;
use bytes::Bytes;

use crate::support::Replica;

/// A shard with three values of 1 MiB.
fn replica(rules: Op) -> Replica {
    let mut replica = Replica::new(MachineLimits::default());
    replica.run(0, Command::anonymous(rules));
    for key in ["k1", "k2", "k3"] {
        let put = PutOp { key: key.into(), value: vec![7; 1 << 20].into(), ..PutOp::default() };
        replica.run(0, Command::anonymous(Op::Put(put)));
    }
    replica
}

/// A transaction that writes a key, and then takes these steps.
fn write_and(steps: Vec<TxnStep>) -> TxnOp {
    let put = TxnStep::Put(PutOp { key: "written".into(), ..PutOp::default() });
    TxnOp { then: [vec![put], steps].concat(), ..TxnOp::default() }
}

fn read_all() -> TxnStep {
    TxnStep::Range(RangeQuery::new(Bytes::from("k"), KeyEnd::of_prefix(b"k")))
}

fn code(reply: &Reply) -> Option<Code> {
    if let Reply::Failed(it) | Reply::FailedAt(it, _) = reply { Some(it.code) } else { None }
}

#[test]
fn transaction_over_a_budget_is_refused_without_effect() {
    let (key, end) = (Bytes::from("k"), KeyEnd::of_prefix(b"k"));
    let (target, relation) = (CompareTarget::Version(0), Relation::Greater);
    let compares = vec![Compare { key: key.clone(), end: end.clone(), target, relation }; 100];
    let delete = TxnStep::Delete(DeleteOp { key, end, prev_kv: true });
    for (txn, expected) in [
        (write_and(vec![read_all(); 4]), None),
        (write_and(vec![read_all(); 5]), Some(Code::TooLarge)),
        (write_and([vec![read_all(); 4], vec![delete.clone()]].concat()), Some(Code::TooLarge)),
        // Later steps see the deletion.
        (write_and([vec![delete], vec![read_all(); 20]].concat()), None),
        (TxnOp { compares, ..write_and(Vec::new()) }, Some(Code::TooLarge)),
    ] {
        let mut replica = replica(Op::UseFormat4Rules);
        let revision = replica.state_machine.revision();
        let reply = replica.run(1, Command::anonymous(Op::Txn(txn)));
        assert_eq!(code(&reply), expected);
        assert_eq!(replica.state_machine.revision() == revision, expected.is_some());
    }
}

#[test]
fn etcd_transaction_whose_range_exceeds_a_page_is_refused_without_effect() {
    let put = |key: &'static str| {
        TxnStep::Put(PutOp { key: key.into(), value: vec![7; 1 << 20].into(), ..PutOp::default() })
    };
    let limited = |limit| {
        let query = RangeQuery::new(Bytes::from("k"), KeyEnd::of_prefix(b"k"));
        TxnStep::Range(RangeQuery { limit: Some(limit), count_total: true, ..query })
    };
    let nested = |step| TxnStep::Txn(TxnOp { then: vec![step], ..TxnOp::default() });
    // A page has four of these values, and a range sees the earlier steps.
    for (steps, expected) in [
        (vec![put("k4"), read_all(), put("k5")], None),
        (vec![put("k4"), put("k5"), read_all()], Some(Code::TooLarge)),
        (vec![put("k4"), put("k5"), nested(read_all())], Some(Code::TooLarge)),
        (vec![put("k4"), put("k5"), limited(4)], None),
        (vec![put("k4"), put("k5"), limited(5)], Some(Code::TooLarge)),
    ] {
        let mut replica = replica(Op::UseFormat4Rules);
        let revision = replica.state_machine.revision();
        let txn = write_and(steps);
        let reply = replica.run(1, Command::anonymous(Op::EtcdRangeTxn(txn.clone())));
        assert_eq!(code(&reply), expected);
        assert_eq!(replica.state_machine.revision() == revision, expected.is_some());
        // Atoll's own results can say that a range is incomplete.
        assert_eq!(code(&replica.run(1, Command::anonymous(Op::Txn(txn)))), None);
    }
}

#[test]
fn etcd_transaction_is_refused_if_its_write_makes_a_read_of_the_past_too_long() {
    let put = |key: &'static str| PutOp { key: key.into(), ..PutOp::default() };
    // The read visits the deleted key, and each key that the transaction adds.
    for (page_visits_max, expected) in [(3, None), (2, Some(Code::TooLarge))] {
        let mut replica = Replica::new(MachineLimits { page_visits_max, ..Default::default() });
        replica.succeed(0, Op::Put(put("k1")));
        replica.succeed(0, Op::Put(put("k2")));
        let delete = DeleteOp { key: "k2".into(), end: KeyEnd::Single, prev_kv: false };
        replica.succeed(0, Op::Delete(delete));
        let query = RangeQuery::new(Bytes::from("k"), KeyEnd::of_prefix(b"k"));
        let query = RangeQuery { at: Some(replica.state_machine.revision()), ..query };
        let then = vec![TxnStep::Put(put("k3")), TxnStep::Range(query)];
        let op = Op::EtcdRangeTxn(TxnOp { then, ..TxnOp::default() });
        assert_eq!(code(&replica.run(1, Command::anonymous(op))), expected);
    }
}

#[test]
fn budgets_do_not_look_at_the_keys_of_another_shard() {
    let mut left = replica(Op::UseFormat4Rules);
    let mut right = left.split(1, &"k".into(), Epoch(2));
    // This key is created at a revision that the left shard has not reached.
    for key in ["x", "y", "written"] {
        right.succeed(1, Op::Put(PutOp { key: key.into(), ..PutOp::default() }));
    }
    let delete = DeleteOp { key: "k".into(), end: KeyEnd::of_prefix(b"k"), prev_kv: true };
    for steps in [vec![read_all(); 5], vec![TxnStep::Delete(delete); 5]] {
        let reply = left.run(1, Command::anonymous(Op::Txn(write_and(steps))));
        assert_eq!(code(&reply), Some(Code::StaleEpoch));
    }
    left.check();
}

#[test]
fn budgets_change_no_reply_before_format_4() {
    let command = Command::anonymous(Op::Txn(write_and(vec![read_all(); 5])));
    assert_eq!(code(&replica(Op::UpgradeRules).run(1, command)), None);
}

#[test]
fn entry_over_its_budget_refuses_the_rest_for_now() {
    let mut replica = replica(Op::UseFormat4Rules);
    let command = Command::anonymous(Op::Txn(write_and(vec![read_all(); 4])));
    let entry = replica.entry(1, &vec![command.clone(); 6]);
    let codes: Vec<_> = replica.apply(&[entry]).0.iter().map(code).collect();
    assert_eq!(codes, [[None; 3], [Some(Code::Overloaded); 3]].concat());
    assert_eq!(code(&replica.run(2, command)), None);
}

#[test]
fn logged_transaction_that_is_nested_too_deeply_is_refused() {
    let nest = |inner| TxnOp { then: vec![TxnStep::Txn(inner)], ..TxnOp::default() };
    for (levels, expected) in
        [(8, None), (9, Some(Code::InvalidArgument)), (50, Some(Code::InvalidArgument))]
    {
        let txn = (1..levels).fold(write_and(Vec::new()), |inner, _| nest(inner));
        let command = Command::anonymous(Op::Txn(txn));
        assert_eq!(command.check_encoding().is_ok(), expected.is_none());
        assert_eq!(code(&Replica::new(MachineLimits::default()).run(1, command)), expected);
    }
}

#[test]
fn logged_guard_whose_name_no_engine_can_store_is_refused() {
    let guard = Guard { keyspace: KeyspaceId(9), lock: vec![b'l'; 70_000].into(), token: Token(1) };
    let op = Box::new(Op::Put(PutOp { key: "k".into(), ..PutOp::default() }));
    let command = Command::anonymous(Op::Guarded(GuardedOp { guards: vec![guard], op }));
    assert_eq!(code(&Replica::new(MachineLimits::default()).run(1, command)), Some(Code::TooLarge));
}

/// An empty shard with the rules that this command brings.
fn empty_replica(rules: HistoryOp) -> Replica {
    let mut replica = Replica::new(MachineLimits::default());
    replica.run(0, Command::anonymous(Op::History(rules)));
    replica
}

/// Applies the commands as one entry. Returns how many come before the first refusal.
fn count_admitted(replica: &mut Replica, commands: &[Command]) -> usize {
    let entry = replica.entry(1, commands);
    let codes: Vec<_> = replica.apply(&[entry]).0.iter().map(code).collect();
    let admitted = codes.iter().take_while(|code| code.is_none()).count();
    assert!(codes[admitted..].iter().all(|code| *code == Some(Code::Overloaded)), "{codes:?}");
    admitted
}

fn txn_id(number: u64) -> TxnId {
    TxnId { client: ClientId(5), sequence: Sequence(number) }
}

/// Prepares a part that reads this many ranges.
fn prepare(number: u64, ranges: usize) -> Command {
    let part = TxnOp { then: vec![read_all(); ranges], ..TxnOp::default() };
    let anchor = PartKey { keyspace: KeyspaceId(9), key: "z".into() };
    let (txn, key, guards) = (txn_id(number), Bytes::from("k"), Vec::new());
    Command::anonymous(Op::Intent(IntentOp::Prepare { txn, key, anchor, part, guards }))
}

#[test]
fn range_locks_have_a_limit_from_format_6_on() {
    for (rules, expected) in
        [(HistoryOp::UseFormat5Rules, None), (HistoryOp::UseFormat6Rules, Some(Code::Conflict))]
    {
        let mut replica = empty_replica(rules);
        assert_eq!(code(&replica.run(1, prepare(1, 1024))), None);
        assert_eq!(code(&replica.run(1, prepare(2, 1024))), None);
        replica.reopen();
        assert_eq!(code(&replica.run(1, prepare(3, 1))), expected);
        assert_eq!(code(&replica.run(1, prepare(4, 0))), None);
        let (key, decision) = (Bytes::from("k"), Decision::Abort);
        let abort = IntentOp::Resolve { txn: txn_id(1), key, decision, time: None };
        replica.run(1, Command::anonymous(Op::Intent(abort)));
        assert_eq!(code(&replica.run(1, prepare(5, 1))), None);
    }
}

#[test]
fn conflict_with_several_ranges_names_the_same_one_after_a_restart() {
    let mut replica = empty_replica(HistoryOp::UseFormat6Rules);
    for (number, start) in [(2, "b"), (1, "c")] {
        let mut command = prepare(number, 1);
        let Op::Intent(IntentOp::Prepare { part, .. }) = &mut command.op else { unreachable!() };
        let TxnStep::Range(query) = &mut part.then[0] else { unreachable!() };
        (query.start, query.end) = (start.into(), KeyEnd::ToEnd);
        assert_eq!(code(&replica.run(1, command)), None);
    }
    let put = Command::anonymous(Op::Put(PutOp { key: "d".into(), ..PutOp::default() }));
    let refusal = replica.run(1, put.clone());
    assert_eq!(code(&refusal), Some(Code::Conflict));
    replica.reopen();
    assert_eq!(replica.run(1, put), refusal);
}

#[test]
fn range_locks_count_against_the_budget_of_an_entry_from_format_6_on() {
    // Each prepare changes over 1,000 locks, which count 256 bytes each.
    let costly = (2..400).map(|number| prepare(number, 1).op).collect();
    check_entry(&[prepare(1, 1000).op], costly, 235);
}

#[test]
fn reads_writes_and_the_end_of_a_lease_do_not_pass_all_range_locks() {
    let mut replica = empty_replica(HistoryOp::UseFormat6Rules);
    let id = LeaseId(77);
    replica.succeed(1, Op::Lease(LeaseOp::Grant { id: Some(id), ttl_ms: 9000, lock_delay_ms: 0 }));
    assert_eq!(code(&replica.run(1, prepare(1, 1000))), None);
    let before = atoll_base::work::total();
    let put =
        |n| Op::Put(PutOp { key: format!("a{n}").into(), lease: Some(id), ..PutOp::default() });
    let puts: Vec<_> = (0..5000).map(put).map(Command::anonymous).collect();
    assert_eq!(count_admitted(&mut replica, &puts), 5000);
    assert!((0..5000).all(|_| !replica.state_machine.is_locked(b"a", &KeyEnd::Single)));
    replica.succeed(1, Op::Lease(LeaseOp::Revoke { id }));
    let work = atoll_base::work::total() - before;
    assert!(work < 50_000, "{work}");
}

const STREAM: Bytes = Bytes::from_static(b"s");

fn publish(messages: Vec<NewMessage>) -> Op {
    Op::Stream(StreamOp::Publish { stream: STREAM, messages })
}

/// Checks how many of the costly commands one entry admits after the preparation: all of them before
/// format 6, and then the same number with and without a restart.
fn check_entry(preparation: &[Op], costly: Vec<Op>, admitted: usize) {
    let costly: Vec<_> = costly.into_iter().map(Command::anonymous).collect();
    let prepared = |rules| {
        let mut replica = empty_replica(rules);
        for op in preparation {
            assert_eq!(code(&replica.run(1, Command::anonymous(op.clone()))), None);
        }
        replica
    };
    assert_eq!(count_admitted(&mut prepared(HistoryOp::UseFormat5Rules), &costly), costly.len());
    let mut running = prepared(HistoryOp::UseFormat6Rules);
    let mut restarted = prepared(HistoryOp::UseFormat6Rules);
    restarted.reopen();
    assert_eq!(count_admitted(&mut running, &costly), admitted);
    assert_eq!(count_admitted(&mut restarted, &costly), admitted);
    assert_eq!(running.hash(), restarted.hash());
}

fn pull(op: PullOp) -> Op {
    Op::Stream(StreamOp::Pull { stream: STREAM, op })
}

/// Creates a stream that keeps wanted messages, and consumers with 16 filters each.
fn stream_with_consumers(count: usize, filter: impl Fn(usize) -> String) -> Vec<Op> {
    let extras = Extras { keep: Keep::WhileWanted, ..Extras::default() };
    let options = StreamOptions::default();
    let mut preparation = vec![pull(PullOp::Configure { options, extras, creates: true })];
    for n in 0..count {
        let filters = (0..16).map(|at| Bytes::from(filter(16 * n + at))).collect();
        let options = PullOptions { filters, wait_ms: vec![1000], ..PullOptions::default() };
        let (name, start) = (Bytes::from(format!("c{n}")), Start::New);
        preparation.push(pull(PullOp::PutConsumer { name, options, start, replaces: None }));
    }
    preparation
}

fn publish_to(subject: &'static str, count: usize) -> Op {
    publish(vec![NewMessage { subject: subject.into(), ..NewMessage::default() }; count])
}

#[test]
fn filters_of_consumers_count_against_the_budget_of_an_entry() {
    // Only the last token tells that none of these filters matches.
    let filter = |n: usize| (0..8).map(|bit| ["a.", "*."][n >> bit & 1]).chain(["x"]).collect();
    // Each message takes 511 steps and is removed from 16 consumers, for 66,176 bytes.
    check_entry(
        &stream_with_consumers(16, filter),
        vec![publish_to("a.a.a.a.a.a.a.a.y", 100); 12],
        11,
    );
}

#[test]
fn delete_of_a_consumer_is_charged_for_the_index_of_filters_from_format_6_on() {
    for (rules, cost) in
        [(HistoryOp::UseFormat5Rules, 0), (HistoryOp::UseFormat6Rules, 128 * 17 * 9)]
    {
        let mut replica = empty_replica(rules);
        for op in stream_with_consumers(10, |n| format!("x{n}")) {
            work_of(&mut replica, op);
        }
        let delete = StreamOp::DeleteConsumer { stream: STREAM, consumer: "c0".into() };
        let entry = replica.entry(1, &[Command::anonymous(Op::Stream(delete))]);
        let mut batch = replica.state_machine.begin(&replica.engine);
        batch.apply(&entry, &mut Vec::new()).unwrap();
        assert_eq!(batch.cost(), cost);
    }
}

#[test]
fn publish_does_not_try_each_filter() {
    let mut replica = empty_replica(HistoryOp::UseFormat6Rules);
    for op in stream_with_consumers(1000, |n| format!("*.x{n}.>")) {
        work_of(&mut replica, op);
    }
    let work = work_of(&mut replica, publish_to("a.x15999.b", 1000));
    assert!(work <= 16_000 + 4 * 1000, "{work} units");
    // A message that nobody wants also advances each consumer.
    let work = work_of(&mut replica, publish_to("a.y", 100));
    assert!(work <= 100 * 1002, "{work} units");
}

#[test]
fn messages_that_joins_read_count_against_the_budget_of_an_entry() {
    let lease = LeaseId(1);
    let mut preparation = vec![
        Op::Lease(LeaseOp::Grant { id: Some(lease), ttl_ms: 9000, lock_delay_ms: 0 }),
        Op::Stream(StreamOp::Create { stream: STREAM, options: StreamOptions::default() }),
    ];
    let body = Bytes::from(vec![7; 512 << 10]);
    for n in 0..8 {
        let (key, body) = (Bytes::from(format!("k{n}")), body.clone());
        preparation.push(publish(vec![NewMessage { key, body, ..NewMessage::default() }]));
    }
    // Each new consumer reads all 4 MiB to find the keys.
    let join = |n| {
        Op::Stream(StreamOp::Join(JoinOp {
            stream: STREAM,
            consumer: format!("c{n}").into(),
            worker: Worker { lease, number: 0 },
            prefetch: 8,
            from: Some(1),
            by_key: true,
            tries: Some(0),
            hold_ms: None,
            reports: false,
            may_lapse: false,
            is_runner: false,
        }))
    };
    check_entry(&preparation, (0..20).map(join).collect(), 16);
}

/// The work that a command counts.
fn work_of(replica: &mut Replica, op: Op) -> u64 {
    let before = atoll_base::work::total();
    assert_eq!(code(&replica.run(1, Command::anonymous(op))), None);
    atoll_base::work::total() - before
}

#[test]
fn steps_jump_over_the_keys_that_their_transaction_has_deleted() {
    let mut replica = empty_replica(HistoryOp::UseFormat6Rules);
    let puts = (0..1000).map(|n| TxnStep::put(format!("k{n}"), ""));
    work_of(&mut replica, Op::Txn(write_and(puts.collect())));
    let steps = [vec![TxnStep::delete("k", KeyEnd::of_prefix(b"k"))], vec![read_all(); 100]];
    let work = work_of(&mut replica, Op::Txn(write_and(steps.concat())));
    assert!((1000..20_000).contains(&work), "{work} units");
}

#[test]
fn delete_of_a_stream_drops_many_open_messages_in_several_entries_from_format_6_on() {
    for (rules, dropped) in
        [(HistoryOp::UseFormat5Rules, 35_000), (HistoryOp::UseFormat6Rules, 20_000)]
    {
        let mut replica = empty_replica(rules);
        for op in stream_with_consumers(35, |n| format!("s{}", n % 16)) {
            work_of(&mut replica, op);
        }
        work_of(&mut replica, publish_to("s0", 1000));
        for n in 0..35 {
            // The stream has taken the first serial number.
            let (consumer, version) = (format!("c{n}").into(), n + 2);
            let offsets = (1..=1000).collect();
            work_of(&mut replica, pull(PullOp::Take { consumer, version, offsets, cursor: 1001 }));
        }
        assert_eq!(work_of(&mut replica, Op::Stream(StreamOp::Delete { stream: STREAM })), dropped);
        replica.check();
        replica.reopen();
        while replica.state_machine.next_stream_cleaning().is_some() {
            replica.apply(&[replica.entry(1, &[])]);
        }
        replica.check();
        assert_eq!(replica.state_machine.memory_bytes(), 0);
    }
}

#[test]
fn end_of_a_lease_is_charged_for_its_claims_and_writes_two_rows_for_each() {
    let mut replica = empty_replica(HistoryOp::UseFormat6Rules);
    let session = LeaseId(1);
    work_of(
        &mut replica,
        Op::Lease(LeaseOp::Grant { id: Some(session), ttl_ms: 9000, lock_delay_ms: 0 }),
    );
    for request in 0..1000 {
        let claim = LockRequestId { lock: format!("l{request}").into(), session, request };
        let acquire =
            AcquireOp { claim, mode: Mode::Exclusive, wait: Wait::No, value: Bytes::new() };
        work_of(&mut replica, Op::Lock(LockOp::Acquire(acquire)));
    }
    let entry = replica.entry(1, &[Command::anonymous(Op::Lease(LeaseOp::Revoke { id: session }))]);
    let mut batch = replica.state_machine.begin(&replica.engine);
    batch.apply(&entry, &mut Vec::new()).unwrap();
    assert_eq!(batch.cost(), 512 * 1000);
    assert!(batch.finish().unwrap().writes.len() < 2 * 1000 + 10);
}

#[test]
fn guards_of_a_delete_share_one_scan_of_its_marks_from_format_6_on() {
    let guarded = |then, last_token| {
        let guard = |n| Guard { keyspace: KeyspaceId(9), lock: vec![n].into(), token: Token(5) };
        let mut guards: Vec<_> = (1..=16).map(guard).collect();
        guards[15].token = Token(last_token);
        Command::anonymous(Op::Guarded(GuardedOp {
            guards,
            op: Box::new(Op::Txn(TxnOp { then, ..TxnOp::default() })),
        }))
    };
    for (rules, scans) in [(HistoryOp::UseFormat5Rules, 16), (HistoryOp::UseFormat6Rules, 1)] {
        let mut replica = empty_replica(rules);
        replica.run(1, guarded((0..10).map(|n| TxnStep::put(format!("k{n}"), "")).collect(), 5));
        let stale = guarded(vec![TxnStep::delete("k", KeyEnd::of_prefix(b"k"))], 4);
        let entry = replica.entry(1, &[stale]);
        let mut replies = Vec::new();
        let mut batch = replica.state_machine.begin(&replica.engine);
        batch.apply(&entry, &mut replies).unwrap();
        assert_eq!(code(&replies[0]), Some(Code::PreconditionFailed));
        assert_eq!(batch.cost(), scans * 160 * 512);
    }
}
