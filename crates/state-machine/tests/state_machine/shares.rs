//! Users' shares of a shard's streams, locks, transactions and fencing marks.

use std::time::Duration;

use atoll_api::control_op::ControlOp;
use atoll_api::schedule::Schedule;
use atoll_api::{
    AcquireOp, Command, Decision, DeleteOp, Guard, GuardedOp, HistoryOp, IntentOp, JoinOp, KeyEnd,
    LeaseOp, LockOp, LockRequestId, Mode, NewMessage, Op, Owner, PartKey, PutOp, RangeQuery, Reply,
    StreamOp, StreamOptions, Token, TxnId, TxnOp, TxnStep, Wait, Worker,
};
use atoll_base::{ClientId, Epoch, KeyspaceId, LeaseId, Sequence};
use atoll_state_machine::MachineLimits;
use atoll_storage::Engine;

use crate::support::Replica;

/// A shard in which user `1` has session 1, and user `2` session 2.
fn shard() -> Replica {
    let limits = MachineLimits {
        locks_max: 100,
        claims_max: 200,
        marks_max: 100,
        schedule_bytes_max: 100 * (16 << 10),
        ..MachineLimits::default()
    };
    let mut shard = Replica::new(limits);
    shard.run(0, Command::anonymous(Op::History(HistoryOp::UseFormat6Rules)));
    assert!([1, 2].into_iter().all(|user| run(&mut shard, user, grant(user))));
    shard
}

fn grant(user: u64) -> Op {
    Op::Lease(LeaseOp::Grant { id: Some(LeaseId(user)), ttl_ms: 9000, lock_delay_ms: 9000 })
}

/// Returns whether the command is within the user's share.
fn run(shard: &mut Replica, user: u64, mut op: Op) -> bool {
    let owner = || Some(Owner { user: user.to_string(), has_share: true, ..Owner::default() });
    op.replace_owner(owner);
    op.replace_user(Some(user.to_string().into()));
    let Reply::Failed(failure) = shard.run(0, Command::anonymous(op)) else { return true };
    assert!(failure.message.starts_with(&format!("user {user} would have")), "{failure}");
    false
}

/// Makes item `n` of a user.
type Take = fn(u64, u64) -> Op;

fn fill(shard: &mut Replica, user: u64, take: Take) -> u64 {
    (0..20_000).take_while(|n| run(shard, user, take(user, *n))).count() as u64
}

fn acquire(user: u64, lock: String, request: u64) -> Op {
    let claim = LockRequestId { lock: lock.into(), session: LeaseId(user), request };
    Op::Lock(LockOp::Acquire(AcquireOp {
        claim,
        mode: Mode::Shared,
        wait: Wait::No,
        value: "v".into(),
    }))
}

const LOCK: Take = |user, n| acquire(user, format!("{user}/{n}"), 1);
const CLAIM: Take = |user, n| acquire(user, user.to_string(), n + 1);
const SEMAPHORE: Take =
    |user, n| Op::Lock(LockOp::SetSemaphore { lock: format!("{user}/{n}").into(), limit: 1 });
const STREAM: Take = |user, n| {
    Op::Stream(StreamOp::Create {
        stream: format!("{user}/{n}").into(),
        options: StreamOptions::default(),
    })
};

#[test]
fn each_user_gets_nine_tenths_of_what_the_others_leave_also_after_a_restart() {
    for (take, share) in [(LOCK, 90), (CLAIM, 180), (SEMAPHORE, 90), (STREAM, 10_800)] {
        let mut shard = shard();
        assert_eq!(fill(&mut shard, 1, take), share);
        let hash = shard.hash();
        shard.reopen();
        assert_eq!(shard.hash(), hash);
        assert_eq!(fill(&mut shard, 1, take), share, "a repeat takes nothing");
        assert_eq!(fill(&mut shard, 2, take), share / 10);
    }
}

#[test]
fn schedules_count_for_their_user_in_streams_without_owner_also_after_a_restart() {
    let schedule: Take = |user, n| {
        let message = NewMessage { body: vec![0; 15 << 10].into(), ..NewMessage::default() };
        let op = ControlOp::SetSchedule(Schedule::every(Duration::from_secs(60), message).into());
        let (stream, name) = (format!("0/{}", n % 10).into(), format!("{user}/{n}").into());
        Op::Stream(StreamOp::Control { stream, name, op })
    };
    let mut shard = shard();
    (0..10).for_each(|n| _ = shard.succeed(0, STREAM(0, n)));
    let share = fill(&mut shard, 1, schedule);
    shard.reopen();
    assert_eq!(fill(&mut shard, 1, schedule), share);
    assert_eq!(fill(&mut shard, 2, schedule), share / 10);
    let first = shard
        .state_machine
        .save_schedules(&*shard.engine.view(), &"0/0".into(), |it| Err(it.unwrap()));
    assert_eq!(first.unwrap_err().record[0], 1, "a backup has the released record");
}

#[test]
fn share_returns_when_a_session_ends() {
    let mut shard = shard();
    assert_eq!(fill(&mut shard, 1, LOCK), 90);
    assert!(run(&mut shard, 1, Op::Lease(LeaseOp::Revoke { id: LeaseId(1) })));
    assert_eq!(fill(&mut shard, 1, SEMAPHORE), 90);
    shard.state_machine.check(&shard.engine).unwrap();
}

#[test]
fn lock_in_a_delay_counts_for_its_last_holder() {
    let mut shard = shard();
    assert_eq!(fill(&mut shard, 1, LOCK), 90);
    let birth = shard.state_machine.lease(LeaseId(1)).unwrap().birth;
    let term = shard.entry(0, &[]).term;
    assert!(run(&mut shard, 1, Op::Lease(LeaseOp::Expire { id: LeaseId(1), birth, term })));
    shard.state_machine.check(&shard.engine).unwrap();
    shard.reopen();
    assert!(!run(&mut shard, 1, SEMAPHORE(1, 100)));
}

fn guards() -> Vec<Guard> {
    vec![Guard { keyspace: KeyspaceId(99), lock: "l".into(), token: Token(5) }]
}

fn guarded_put(key: String) -> Op {
    let op = Box::new(Op::Put(PutOp { key: key.into(), ..PutOp::default() }));
    Op::Guarded(GuardedOp { guards: guards(), op })
}

const MARK: Take = |user, n| guarded_put(format!("a{user}/{n}"));
const RIGHT_MARK: Take = |user, n| guarded_put(format!("z{user}/{n}"));

fn txn(user: u64, n: u64) -> TxnId {
    TxnId { client: ClientId(user), sequence: Sequence(n + 1) }
}

fn prepare(txn: TxnId, then: Vec<TxnStep>) -> Op {
    let anchor = PartKey { keyspace: KeyspaceId(99), key: "a".into() };
    let part = TxnOp { then, ..TxnOp::default() };
    Op::Intent(IntentOp::Prepare { txn, key: "a".into(), anchor, part, guards: guards() })
}

fn resolve(txn: TxnId) -> Op {
    Op::Intent(IntentOp::Resolve { txn, key: "a".into(), decision: Decision::Commit, time: None })
}

#[test]
fn marks_keep_their_owners_through_splits_merges_and_snapshots() {
    let mut left = shard();
    assert_eq!(fill(&mut left, 1, RIGHT_MARK), 90);
    let mut right = left.split(0, &"m".into(), Epoch(2));
    right.check();
    assert_eq!(fill(&mut right, 1, RIGHT_MARK), 0);
    assert_eq!(fill(&mut left, 1, MARK), 90);
    left.merge(0, right, Epoch(3));
    let mut shard = left.installed();
    assert_eq!(fill(&mut shard, 1, MARK), 0);
    assert_eq!(fill(&mut shard, 2, MARK), 9);
    shard.succeed(0, Op::Delete(DeleteOp { key: "a".into(), end: KeyEnd::ToEnd, prev_kv: false }));
    shard.check();
    assert_eq!(fill(&mut shard, 1, MARK), 89, "one floor is left");
}

#[test]
fn marks_of_a_transaction_count_for_its_user_whoever_resolves_it() {
    let mut shard = shard();
    let puts = (0..50).map(|n| TxnStep::put(format!("t{n}"), "")).collect();
    assert!(run(&mut shard, 1, prepare(txn(1, 0), puts)));
    shard.reopen();
    shard.succeed(0, resolve(txn(1, 0)));
    assert_eq!(fill(&mut shard, 1, MARK), 40);
}

#[test]
fn share_of_transactions_outlasts_a_snapshot_and_returns_when_they_end() {
    let ranges: Take = |user, n| {
        let read = TxnStep::Range(RangeQuery::new(bytes::Bytes::from("a"), KeyEnd::ToEnd));
        prepare(txn(user, n), vec![read; 100])
    };
    let mut shard = shard();
    assert_eq!(fill(&mut shard, 1, ranges), 18);
    let mut shard = shard.installed();
    shard.check();
    assert!(!run(&mut shard, 1, ranges(1, 18)));
    shard.succeed(0, resolve(txn(1, 0)));
    assert!(run(&mut shard, 1, ranges(1, 18)));
    assert!(run(&mut shard, 2, ranges(2, 0)));
}

#[test]
fn workers_of_one_user_leave_open_messages_to_others() {
    let join = |user: u64, number: u64| {
        Op::Stream(StreamOp::Join(JoinOp {
            stream: format!("s{}", number / 100).into(),
            consumer: number.to_string().into(),
            worker: Worker { lease: LeaseId(user), number },
            prefetch: 1000,
            from: None,
            by_key: false,
            tries: Some(0),
            hold_ms: None,
            reports: false,
            may_lapse: false,
            is_runner: false,
        }))
    };
    let admits = |shard: &Replica, user: u64, number| {
        let name = user.to_string().into();
        shard.state_machine.check_consumer_bytes(&join(user, number), Some(&name)).is_ok()
    };
    let mut shard = shard();
    for number in 0..10 {
        let create = StreamOp::Create {
            stream: format!("s{number}").into(),
            options: StreamOptions::default(),
        };
        shard.succeed(0, Op::Stream(create));
    }
    for number in 0..900 {
        assert!(admits(&shard, 1, number) && run(&mut shard, 1, join(1, number)));
    }
    shard.reopen();
    assert!(!admits(&shard, 1, 900));
    assert!(admits(&shard, 1, 0), "a worker may join again");
    assert!(admits(&shard, 2, 900));
    shard.succeed(0, Op::Lease(LeaseOp::Revoke { id: LeaseId(1) }));
    shard.check();
    assert!(admits(&shard, 1, 900));
}
