//! Leases and locks in lanes: timers, notifications and leader changes.
#![allow(clippy::unwrap_used, reason = "test helpers may panic")]

use std::time::Duration;

use crate::lanes::{Cluster, DATA, SECOND};
use atoll_api::{
    AcquireOp, Command, CommandId, Decision, DeliveryId, Guard, GuardedOp, IntentOp, JoinOp,
    KeyEnd, LeaseOp, LeaseReply, LockInfo, LockOp, LockReply, LockRequestId, Mode, NewMessage, Op,
    PartKey, PutOp, RangeQuery, Reply, StreamOp, StreamOptions, StreamStep, Token, TxnId, TxnOp,
    TxnStep, Wait, Worker,
};
use atoll_base::{ClientId, Code, Failure, KeyspaceId, LeaseId, NodeId, Sequence};
use atoll_cluster::{
    Include, KeepAliveResponse, RequestBody, ResponseBody, StreamQuery, StreamQueryResponse,
};
use atoll_node::{Limits, Maintenance};
use bytes::Bytes;

const A: LeaseId = LeaseId(1);
const B: LeaseId = LeaseId(2);
const C: LeaseId = LeaseId(3);

fn command(op: Op) -> RequestBody {
    RequestBody::Command(Command::anonymous(op))
}

fn key(name: &str) -> Bytes {
    Bytes::copy_from_slice(name.as_bytes())
}

fn acquire(lock: &str, session: LeaseId, request: u64, wait: Wait) -> Op {
    let claim = LockRequestId { lock: key(lock), session, request };
    let value = Bytes::from(format!("at {session}"));
    Op::Lock(LockOp::Acquire(AcquireOp { claim, mode: Mode::Exclusive, wait, value }))
}

fn token_of(answer: Result<ResponseBody, Failure>) -> Token {
    match answer.unwrap() {
        ResponseBody::Command(Reply::Lock(LockReply::Acquired { token })) => token,
        other => panic!("acquire answered {other:?}"),
    }
}

/// A client of the cluster's data shard.
struct Shard(Cluster);

impl Shard {
    fn new() -> Self {
        Self(Cluster::new(3, Maintenance::default()))
    }

    fn leader(&mut self) -> NodeId {
        self.0.leader(DATA)
    }

    fn run(&mut self, ms: u64) {
        self.0.run(Duration::from_millis(ms));
    }

    fn ask(&mut self, body: &RequestBody) -> Result<ResponseBody, Failure> {
        self.0.ask_leader(DATA, body)
    }

    fn op(&mut self, op: Op) -> Result<ResponseBody, Failure> {
        self.ask(&command(op))
    }

    /// Sends a command without waiting for its response.
    fn start(&mut self, op: Op) -> u64 {
        let leader = self.leader();
        let id = self.0.call(leader, DATA, command(op));
        self.run(100);
        id
    }

    fn grant(&mut self, id: LeaseId, ttl_ms: u64, lock_delay_ms: u64) {
        let op = Op::Lease(LeaseOp::Grant { id: Some(id), ttl_ms, lock_delay_ms });
        match self.op(op).unwrap() {
            ResponseBody::Command(Reply::Lease(LeaseReply::Granted { .. })) => {}
            other => panic!("grant answered {other:?}"),
        }
    }

    fn keep_alive(&mut self, id: LeaseId) -> Option<Duration> {
        match self.ask(&RequestBody::KeepAlive { leases: vec![id] }).unwrap() {
            ResponseBody::KeptAlive(kept) => {
                let [KeepAliveResponse { ttl, .. }] = kept[..] else { panic!("{kept:?}") };
                ttl
            }
            other => panic!("keep-alive answered {other:?}"),
        }
    }

    /// Keeps `ids` alive for `ms` milliseconds.
    fn keep_on(&mut self, ids: &[LeaseId], ms: u64) {
        for _ in 0..ms / 500 {
            ids.iter().for_each(|id| assert!(self.keep_alive(*id).is_some(), "lease {id} ended"));
            self.run(500);
        }
    }

    fn lives(&mut self, id: LeaseId) -> bool {
        match self.ask(&RequestBody::Lease { id, keys: Include::Yes }) {
            Ok(ResponseBody::Lease(_)) => true,
            Err(failure) if failure.code == Code::NotFound => false,
            other => panic!("lease answered {other:?}"),
        }
    }

    fn attach(&mut self, name: &str, lease: LeaseId) {
        let put = PutOp { key: key(name), lease: Some(lease), ..PutOp::default() };
        self.op(Op::Put(put)).unwrap();
    }

    fn take(&mut self, lock: &str, session: LeaseId, request: u64) -> Token {
        token_of(self.op(acquire(lock, session, request, Wait::Forever)))
    }

    fn release(&mut self, lock: &str, session: LeaseId, token: Token) -> Result<(), Failure> {
        self.op(Op::Lock(LockOp::Release { lock: key(lock), session, token })).map(|_| ())
    }

    fn lock(&mut self, lock: &str) -> Option<LockInfo> {
        match self.ask(&RequestBody::Lock { lock: key(lock) }).unwrap() {
            ResponseBody::Lock(info) => info,
            other => panic!("lock answered {other:?}"),
        }
    }

    fn guarded_put(&mut self, name: &str, lock: &str, token: Token) -> Result<(), Failure> {
        let keyspace = self.0.descriptor(DATA).keyspace;
        assert_ne!(keyspace, KeyspaceId::SYSTEM);
        let guards = vec![Guard { keyspace, lock: key(lock), token }];
        let put = PutOp { key: key(name), value: key("v"), ..PutOp::default() };
        let op = Op::Guarded(GuardedOp { guards, op: Box::new(Op::Put(put)) });
        self.op(op).map(|_| ())
    }
}

#[test]
fn expired_lease_deletes_its_keys() {
    let mut shard = Shard::new();
    shard.grant(A, 2000, 0);
    shard.grant(B, 2000, 0);
    shard.attach("a", A);
    shard.attach("b", B);
    shard.keep_on(&[A], 6000);
    assert!(shard.lives(A) && !shard.lives(B));
    assert!(shard.0.get(DATA, "a").is_some());
    assert_eq!(shard.0.get(DATA, "b"), None);
    assert_eq!(shard.keep_alive(B), None);
    match shard.ask(&RequestBody::Lease { id: A, keys: Include::Yes }).unwrap() {
        ResponseBody::Lease(status) => {
            assert_eq!((status.attached, status.keys), (1, vec![key("a")]));
            assert!(status.left > SECOND && status.left <= 2 * SECOND);
        }
        other => panic!("{other:?}"),
    }
    match shard.ask(&RequestBody::Leases { after: None, limit: 9 }).unwrap() {
        ResponseBody::Leases(leases) => assert_eq!(leases, vec![A]),
        other => panic!("{other:?}"),
    }
}

#[test]
fn t26_a_paused_holder_cannot_write_under_its_old_token() {
    let mut shard = Shard::new();
    shard.grant(A, 2000, 0);
    shard.grant(B, 2000, 0);
    let old = shard.take("m", A, 1);
    shard.guarded_put("x", "m", old).unwrap();
    let waits = shard.start(acquire("m", B, 1, Wait::Forever));
    // The holder is paused for longer than its TTL; B is not.
    shard.keep_on(&[B], 4000);
    let new = token_of(shard.0.answer(waits));
    assert!(new > old);
    let refusal = shard.guarded_put("x", "m", old).unwrap_err();
    assert_eq!(refusal.code, Code::PreconditionFailed, "{refusal}");
    assert!(refusal.message.contains(&format!("token {old} given")), "{refusal}");
    shard.guarded_put("x", "m", new).unwrap();
    // A late keep-alive does not revive the lease.
    assert_eq!(shard.keep_alive(A), None);
}

#[test]
fn t27_a_waiter_whose_lease_died_is_not_granted() {
    let mut shard = Shard::new();
    for (id, ttl) in [(A, 20_000), (B, 2000), (C, 20_000)] {
        shard.grant(id, ttl, 0);
    }
    let token = shard.take("m", A, 1);
    let dead = shard.start(acquire("m", B, 1, Wait::Forever));
    let next = shard.start(acquire("m", C, 1, Wait::Forever));
    shard.run(3000);
    assert_eq!(shard.0.answer(dead).unwrap_err().code, Code::NotFound);
    shard.release("m", A, token).unwrap();
    assert!(token_of(shard.0.answer(next)) > token);
    assert_eq!(shard.lock("m").unwrap().leadership.unwrap().session, C);
    let late = shard.op(acquire("m", B, 2, Wait::No)).unwrap_err();
    assert_eq!(late.code, Code::NotFound);
}

#[test]
fn t28_an_old_leaders_timer_ends_nothing() {
    let mut shard = Shard::new();
    shard.grant(A, 2000, 0);
    let old = shard.leader();
    shard.0.cut.insert(old);
    // The isolated leader can't confirm its leadership, so it acknowledges no keep-alive.
    let unheard = shard.0.call(old, DATA, RequestBody::KeepAlive { leases: vec![A] });
    shard.keep_on(&[A], 5000);
    assert!(shard.0.answer(unheard).is_err());
    assert_ne!(shard.leader(), old);
    shard.0.cut.clear();
    shard.keep_on(&[A], 3000);
    assert!(shard.lives(A));
    // An expiry from a client is rejected.
    let term = atoll_base::Term(1);
    let forged = Op::Lease(LeaseOp::Expire { id: A, birth: 1, term });
    assert_eq!(shard.op(forged).unwrap_err().code, Code::Unsupported);
    shard.run(3000);
    assert!(!shard.lives(A));
}

#[test]
fn t29_a_new_leader_starts_every_deadline_in_full() {
    let mut shard = Shard::new();
    shard.grant(A, 4000, 0);
    for _ in 0..3 {
        shard.run(2500);
        let old = shard.leader();
        shard.0.crash(old);
        shard.leader();
        shard.0.start(old);
        shard.run(500);
        assert!(shard.lives(A), "3 of 4 seconds have passed under one leader");
    }
    shard.run(5000);
    assert!(!shard.lives(A), "no leader change keeps it for ever");
}

#[test]
fn t30_only_the_holder_releases() {
    let mut shard = Shard::new();
    shard.grant(A, 20_000, 0);
    shard.grant(B, 20_000, 0);
    let token = shard.take("m", A, 1);
    for (session, token) in [(B, token), (A, Token(token.0 + 1)), (A, Token(0))] {
        let refusal = shard.release("m", session, token).unwrap_err();
        assert_eq!(refusal.code, Code::PreconditionFailed, "{refusal}");
    }
    shard.release("m", A, token).unwrap();
    assert_eq!(shard.lock("m"), None);
    assert!(shard.release("m", A, token).is_err());
}

#[test]
fn waiter_keeps_its_place_across_leaders() {
    let mut shard = Shard::new();
    for id in [A, B, C] {
        shard.grant(id, 60_000, 0);
    }
    let token = shard.take("m", A, 1);
    let first = Command {
        id: Some(CommandId {
            client: ClientId(7),
            sequence: Sequence(1),
            first_unacknowledged: Sequence(1),
            checksum: None,
        }),
        op: acquire("m", B, 1, Wait::Forever),
    };
    let leader = shard.leader();
    let mut call = shard.0.call(leader, DATA, RequestBody::Command(first.clone()));
    shard.run(100);
    shard.start(acquire("m", C, 1, Wait::Forever));
    for _ in 0..3 {
        let old = shard.leader();
        shard.0.crash(old);
        let leader = shard.leader();
        shard.0.start(old);
        call = shard.0.call(leader, DATA, RequestBody::Command(first.clone()));
        shard.run(1000);
    }
    assert_eq!(shard.lock("m").unwrap().busy.waiting, 2);
    shard.release("m", A, token).unwrap();
    let mut answer = shard.0.answer(call);
    while answer.as_ref().is_err_and(|failure| failure.code == Code::Indeterminate) {
        answer = shard.ask(&RequestBody::Command(first.clone()));
    }
    let token = token_of(answer);
    // The cached reply is `Queued`, but a retry returns the current state.
    assert_eq!(token_of(shard.ask(&RequestBody::Command(first))), token);
    assert_eq!(shard.lock("m").unwrap().leadership.unwrap().session, B);
    shard.release("m", B, token).unwrap();
    assert_eq!(shard.lock("m").unwrap().leadership.unwrap().session, C);
}

#[test]
fn waits_and_lock_delays_end_by_the_leaders_clock() {
    let mut shard = Shard::new();
    shard.grant(A, 2000, 3000);
    shard.grant(B, 60_000, 0);
    shard.take("m", A, 1);
    let short = shard.start(acquire("m", B, 1, Wait::For(500)));
    shard.run(600);
    let over = shard.0.answer(short).unwrap_err();
    assert_eq!(over.code, Code::DeadlineExceeded, "{over}");
    let busy = shard.op(acquire("m", B, 2, Wait::No)).unwrap();
    let ResponseBody::Command(Reply::Lock(LockReply::Busy(busy))) = busy else {
        panic!("{busy:?}")
    };
    assert_eq!((busy.held, busy.waiting, busy.holders[0].session), (1, 0, A));
    shard.run(2500);
    // The holder expired, so the lock delay applies.
    let info = shard.lock("m").unwrap();
    assert_eq!((info.busy.held, info.delay_ms), (0, Some(3000)));
    let waits = shard.start(acquire("m", B, 3, Wait::Forever));
    shard.run(1000);
    assert_eq!(shard.lock("m").unwrap().busy.waiting, 1);
    shard.run(2500);
    token_of(shard.0.answer(waits));
}

#[test]
fn an_election_is_observed_leader_by_leader() {
    let mut shard = Shard::new();
    for id in [A, B] {
        shard.grant(id, 60_000, 0);
    }
    let leader = shard.leader();
    let observe = shard.0.call(leader, DATA, RequestBody::Observe { lock: key("e") });
    let mut received = Vec::new();
    let mut next = |shard: &mut Shard| match shard.0.answer(observe).unwrap() {
        ResponseBody::Observed(news) => {
            let leader = shard.leader();
            shard.0.call(leader, DATA, RequestBody::WatchCredit { watch: observe });
            received.push(news.map(|l| (l.session, String::from_utf8(l.value.to_vec()).unwrap())));
        }
        other => panic!("observe answered {other:?}"),
    };
    next(&mut shard);
    let token = shard.take("e", A, 1);
    next(&mut shard);
    let (lock, value) = (key("e"), key("moved"));
    shard.op(Op::Lock(LockOp::Proclaim { lock, session: A, token, value })).unwrap();
    next(&mut shard);
    let campaign = shard.start(acquire("e", B, 1, Wait::Forever));
    shard.release("e", A, token).unwrap();
    next(&mut shard);
    next(&mut shard);
    assert!(token_of(shard.0.answer(campaign)) > token);
    let at = |session: LeaseId, value: &str| Some((session, value.to_owned()));
    assert_eq!(received, [None, at(A, "at 1"), at(A, "moved"), None, at(B, "at 2")]);
    // After a leader change the observer must reconnect.
    shard.0.crash(leader);
    shard.0.start(leader);
}

#[test]
fn lease_expires_soon_after_a_transaction_releases_its_key() {
    let mut shard = Shard::new();
    shard.grant(A, 10_000, 0);
    shard.attach("k", A);
    let txn = TxnId { client: ClientId(1), sequence: Sequence(1) };
    let anchor = PartKey { keyspace: KeyspaceId(9), key: key("a") };
    let get = TxnStep::Range(RangeQuery::new(key("k"), KeyEnd::Single));
    let part = TxnOp { then: vec![get], ..TxnOp::default() };
    let prepare = IntentOp::Prepare { txn, key: key("k"), anchor, part, guards: Vec::new() };
    shard.op(Op::Intent(prepare)).unwrap();
    shard.run(10_500);
    assert!(shard.lives(A));
    let resolve = IntentOp::Resolve { txn, key: key("k"), decision: Decision::Commit, time: None };
    shard.op(Op::Intent(resolve)).unwrap();
    shard.run(200);
    assert!(!shard.lives(A));
}

#[test]
fn forget_shares_the_next_entry_or_is_proposed_after_a_delay() {
    let mut shard = Shard::new();
    shard.grant(A, 10_000, 0);
    let txn = TxnId { client: ClientId(1), sequence: Sequence(1) };
    let (leader, forget) = (shard.leader(), Op::Intent(IntentOp::Forget { txn, key: key("k") }));
    let put = Op::Put(PutOp { key: key("k"), ..PutOp::default() });
    for ops in [vec![forget.clone(), put], vec![forget]] {
        let before = shard.0.status(leader, DATA).last_index;
        for op in ops {
            shard.0.call(leader, DATA, command(op));
            shard.run(1);
        }
        shard.run(5);
        assert_eq!(shard.0.status(leader, DATA).applied_index, before.next());
    }
}

#[test]
fn idle_leader_notices_that_its_clock_was_corrected() {
    let mut shard = Shard::new();
    shard.grant(A, 600_000, 0);
    let (stream, worker) = (key("jobs"), Worker { lease: A, number: 1 });
    let (from, by_key, tries, hold_ms) = (None, false, None, None);
    let consumer = key("c");
    let join = JoinOp {
        stream,
        consumer,
        worker,
        prefetch: 1,
        from,
        by_key,
        tries,
        hold_ms,
        reports: false,
        may_lapse: false,
        is_runner: false,
    };
    let messages = vec![NewMessage { delay_ms: 20_000, ..NewMessage::default() }];
    shard.0.clock_ahead_ms = 86_400_000;
    for op in [
        StreamOp::Create { stream: key("jobs"), options: StreamOptions::default() },
        StreamOp::Join(join),
        StreamOp::Publish { stream: key("jobs"), messages },
    ] {
        shard.op(Op::Stream(op)).unwrap();
    }
    shard.0.clock_ahead_ms = 0;
    for (ms, held) in [(19_000, 0), (8_000, 1)] {
        shard.run(ms);
        match shard
            .ask(&RequestBody::Stream(StreamQuery::Info {
                stream: key("jobs"),
                counts_only: false,
                without_deferred: false,
            }))
            .unwrap()
        {
            ResponseBody::Stream(StreamQueryResponse::Info(status)) => {
                assert_eq!(status.info.consumers[0].held, held);
            }
            other => panic!("info answered {other:?}"),
        }
    }
}

#[test]
fn transaction_of_acks_does_not_wait_for_a_locked_message() {
    let mut shard = Shard::new();
    shard.grant(A, 600_000, 0);
    let (stream, consumer, worker) = (key("jobs"), key("c"), Worker { lease: A, number: 1 });
    let (from, by_key, tries, hold_ms) = (None, false, None, None);
    let join = JoinOp {
        stream,
        consumer,
        worker,
        prefetch: 2,
        from,
        by_key,
        tries,
        hold_ms,
        reports: false,
        may_lapse: false,
        is_runner: false,
    };
    for op in [
        StreamOp::Create { stream: key("jobs"), options: StreamOptions::default() },
        StreamOp::Join(join),
        StreamOp::Publish { stream: key("jobs"), messages: vec![NewMessage::default(); 2] },
    ] {
        shard.op(Op::Stream(op)).unwrap();
    }
    let (stream, consumer) = (key("jobs"), key("c"));
    let query = StreamQuery::Deliveries { stream, consumer, worker, after: Token(0) };
    let Ok(ResponseBody::Stream(StreamQueryResponse::Deliveries(given))) =
        shard.ask(&RequestBody::Stream(query))
    else {
        panic!("no deliveries");
    };
    let acks = |count| {
        let ack = |(offset, token)| {
            let (stream, consumer) = (key("jobs"), key("c"));
            TxnStep::Stream(StreamStep::Ack(DeliveryId { stream, consumer, offset, token }))
        };
        let then = given[..count].iter().map(|it| ack((it.message.offset, it.token))).collect();
        TxnOp { then, ..TxnOp::default() }
    };
    let txn = TxnId { client: ClientId(1), sequence: Sequence(1) };
    let anchor = PartKey { keyspace: KeyspaceId(9), key: key("a") };
    let (key, part, guards) = (key("jobs"), acks(1), Vec::new());
    shard.op(Op::Intent(IntentOp::Prepare { txn, key, anchor, part, guards })).unwrap();
    assert_eq!(shard.op(Op::Txn(acks(2))).unwrap_err().code, Code::Conflict);
}

#[test]
fn new_leader_starts_many_timers_in_several_turns() {
    const WAITERS: u64 = 500;
    let limits = Limits { inline_rows_max: 10, ..Limits::default() };
    let mut shard = Shard(Cluster::with_limits(3, Maintenance::default(), limits));
    shard.grant(A, 60_000, 0);
    shard.grant(B, 60_000, 0);
    shard.take("m", A, 1);
    let old = shard.leader();
    for request in 1..=WAITERS {
        shard.0.call(old, DATA, command(acquire("m", B, request, Wait::For(8000))));
    }
    shard.run(500);
    shard.0.crash(old);
    shard.0.turn_work_max = 0;
    shard.run(4000);
    assert!((10..WAITERS / 5).contains(&shard.0.turn_work_max), "{}", shard.0.turn_work_max);
    assert_eq!(shard.lock("m").unwrap().busy.waiting, WAITERS);
    shard.run(8000);
    assert_eq!(shard.lock("m").unwrap().busy.waiting, 0);
}

#[test]
fn split_keeps_the_deadlines_of_many_timers() {
    let limits = Limits { inline_rows_max: 100, ..Limits::default() };
    let mut shard = Shard(Cluster::with_limits(3, Maintenance::default(), limits));
    shard.grant(A, 60_000, 0);
    shard.grant(B, 60_000, 0);
    shard.take("m", A, 1);
    let leader = shard.leader();
    for request in 1..=500 {
        shard.0.call(leader, DATA, command(acquire("m", B, request, Wait::For(20_000))));
    }
    shard.run(10_000);
    let at = Bytes::from("x");
    shard.0.change(|it| Ok(atoll_cluster::plan::split(it, "default", &at)?.map(|plan| plan.txn)));
    assert_eq!(shard.lock("m").unwrap().busy.waiting, 500);
    shard.run(11_000);
    assert_eq!(shard.lock("m").unwrap().busy.waiting, 0);
}

#[test]
fn end_of_a_lease_with_many_locks_needs_no_copy_of_them() {
    const LOCKS: u64 = 2000;
    let limits = Limits { inline_rows_max: 1000, ..Limits::default() };
    let mut shard = Shard(Cluster::with_limits(1, Maintenance::default(), limits));
    shard.grant(A, 600_000, 0);
    for request in 1..=LOCKS {
        shard.take(&request.to_string(), A, request);
    }
    let leader = shard.leader();
    shard.0.holds_tasks.insert(leader);
    shard.start(Op::Lease(LeaseOp::Revoke { id: A }));
    let node = shard.0.nodes.get_mut(&leader).unwrap();
    let peak = allocation_counter::measure(|| drop(node.tasks.remove(0).run(&node.engine)));
    assert!(peak.bytes_max / LOCKS < 700, "{} bytes per lock", peak.bytes_max / LOCKS);
}
