//! Stress tests: ten thousand waiters on one lock, ten thousand watchers on one node, and a clock
//! jump while a lock is held.
#![allow(clippy::unwrap_used, reason = "test helpers may panic")]

use std::collections::BTreeMap;
use std::time::Duration;

use crate::lanes::{Cluster, DATA, SECOND};
use atoll_api::{
    AcquireOp, Command, Guard, GuardedOp, KeyEnd, LeaseOp, LockInfo, LockOp, LockReply,
    LockRequestId, Mode, Op, PutOp, Reply, Token, TxnOp, TxnStep, Wait,
};
use atoll_base::{Code, Epoch, LeaseId, NodeId, Revision};
use atoll_cluster::{
    CallerId, Include, RequestBody, ResponseBody, ShardRequest, ShardResponse, WATCH_CREDIT,
    WatchSpec,
};
use atoll_node::Maintenance;
use bytes::Bytes;

/// The caller of this file's requests. The test cluster uses caller 1.
const MANY: CallerId = CallerId(2);
/// The first request id used in this file.
const CALLS: u64 = 1 << 32;

#[allow(clippy::disallowed_methods, reason = "a test is told how large to be")]
fn sized(quick: u64, full: u64) -> u64 {
    if std::env::var("ATOLL_TEST_FULL").is_ok_and(|v| v == "1") { full } else { quick }
}

fn command(op: Op) -> RequestBody {
    RequestBody::Command(Command::anonymous(op))
}

fn request(cluster: &Cluster, id: u64, body: RequestBody) -> ShardRequest {
    let deadline = cluster.now.after(SECOND * 3600);
    let id = CALLS + id;
    ShardRequest { origin: MANY, id, shard: DATA, epoch: Epoch::ZERO, deadline, body }
}

fn acquire(session: LeaseId, request: u64, mode: Mode) -> Op {
    let claim = LockRequestId { lock: Bytes::from("m"), session, request };
    Op::Lock(LockOp::Acquire(AcquireOp { claim, mode, wait: Wait::Forever, value: Bytes::new() }))
}

fn grant(cluster: &mut Cluster, id: LeaseId, ttl_ms: u64) {
    let op = Op::Lease(LeaseOp::Grant { id: Some(id), ttl_ms, lock_delay_ms: 0 });
    cluster.ask_leader(DATA, &command(op)).unwrap();
}

fn lock(cluster: &mut Cluster) -> LockInfo {
    let lock = Bytes::from("m");
    match cluster.ask_leader(DATA, &RequestBody::Lock { lock }).unwrap() {
        ResponseBody::Lock(info) => info.unwrap(),
        other => panic!("lock answered {other:?}"),
    }
}

fn token_of(body: ResponseBody) -> Token {
    match body {
        ResponseBody::Command(Reply::Lock(LockReply::Acquired { token })) => token,
        other => panic!("acquire answered {other:?}"),
    }
}

/// The responses to [`MANY`] so far.
fn answers(cluster: &mut Cluster) -> Vec<ShardResponse> {
    let ours = cluster.take_answers().into_iter().filter(|answer| answer.origin == MANY);
    ours.map(|answer| ShardResponse { id: answer.id - CALLS, ..answer }).collect()
}

const SESSIONS: u64 = 100;
const WAITERS: u64 = 10_000;

/// The session and request of a waiter.
fn waiter(n: u64, mode: Mode) -> Op {
    acquire(LeaseId(n % SESSIONS + 2), n, mode)
}

/// All waiters queue, the leader fails, and all retry. Each keeps exactly one position, and the
/// lock is granted in request order.
#[test]
fn many_waiters_keep_order_across_failover() {
    let alone = sized(300, WAITERS);
    let mode = |n| if n <= alone { Mode::Exclusive } else { Mode::Shared };
    let mut cluster = Cluster::new(3, Maintenance::default());
    for n in 1..=SESSIONS + 1 {
        grant(&mut cluster, LeaseId(n), 3_600_000);
    }
    let held = cluster.ask_leader(DATA, &command(acquire(LeaseId(1), 1, Mode::Exclusive)));
    let mut last = token_of(held.unwrap());
    let ask_all = |cluster: &mut Cluster| {
        let leader = cluster.leader(DATA);
        let all = (1..=WAITERS).map(|n| request(cluster, n, command(waiter(n, mode(n)))));
        let all = all.collect();
        cluster.send(leader, all);
        cluster.run(Duration::from_millis(50));
        leader
    };
    let leader = ask_all(&mut cluster);
    assert_eq!(lock(&mut cluster).busy.waiting, WAITERS);
    assert!(answers(&mut cluster).is_empty(), "nobody has it yet");
    cluster.cut.insert(leader);
    let next = ask_all(&mut cluster);
    assert_ne!(next, leader);
    cluster.cut.clear();
    // The first leader is the preferred one and may regain leadership.
    cluster.run(SECOND * 2);
    assert_eq!(lock(&mut cluster).busy.waiting, WAITERS, "each is in the queue once");
    // Waiters at a deposed leader get `Indeterminate`.
    let received = answers(&mut cluster);
    assert!(received.len() as u64 >= WAITERS, "{} were told", received.len());
    assert!(received.iter().all(|a| a.body.as_ref().is_err_and(|f| f.code == Code::Indeterminate)));
    if received.len() as u64 > WAITERS {
        ask_all(&mut cluster);
        assert_eq!(lock(&mut cluster).busy.waiting, WAITERS, "still once");
    }
    let mut holder = LeaseId(1);
    for n in 1..=alone {
        let leader = cluster.leader(DATA);
        let release = LockOp::Release { lock: Bytes::from("m"), session: holder, token: last };
        cluster.call(leader, DATA, command(Op::Lock(release)));
        let mut received = Vec::new();
        while received.is_empty() {
            cluster.run(Duration::from_millis(1));
            received = answers(&mut cluster);
        }
        assert_eq!(received[0].id, n, "the next in the queue");
        let token = token_of(received.remove(0).body.unwrap());
        assert_eq!(token, Token(last.0 + 1));
        (holder, last) = (LeaseId(n % SESSIONS + 2), token);
        if n < alone {
            assert!(received.is_empty(), "only one holds it");
        }
    }
    // After the last exclusive holder, all shared requests are granted together.
    let release = LockOp::Release { lock: Bytes::from("m"), session: holder, token: last };
    let leader = cluster.leader(DATA);
    cluster.call(leader, DATA, command(Op::Lock(release)));
    cluster.run(SECOND);
    let received = answers(&mut cluster);
    let ids: Vec<u64> = received.iter().map(|a| a.id).collect();
    assert!(ids.iter().copied().eq(alone + 1..=WAITERS), "{} were told", ids.len());
    if alone < WAITERS {
        assert_eq!(lock(&mut cluster).busy.held, WAITERS - alone);
    }
}

/// Known failure T26: all clocks jump, as after a suspend. The holder may lose its lock, but there
/// are never two holders, and the store rejects the old token.
#[test]
fn clock_jump_grants_no_lock_twice() {
    let mut cluster = Cluster::new(3, Maintenance::default());
    let (a, b) = (LeaseId(1), LeaseId(2));
    grant(&mut cluster, a, 15_000);
    grant(&mut cluster, b, 3_600_000);
    let old = cluster.ask_leader(DATA, &command(acquire(a, 1, Mode::Exclusive))).unwrap();
    let old = token_of(old);
    let leader = cluster.leader(DATA);
    let waits = request(&cluster, 1, command(acquire(b, 1, Mode::Exclusive)));
    cluster.send(leader, vec![waits]);
    cluster.run(SECOND);
    assert_eq!(lock(&mut cluster).leadership.unwrap().session, a);
    let keyspace = cluster.descriptor(DATA).keyspace;
    let write = |token| {
        let guards = vec![Guard { keyspace, lock: Bytes::from("m"), token }];
        let put = PutOp { key: Bytes::from("k"), ..PutOp::default() };
        command(Op::Guarded(GuardedOp { guards, op: Box::new(Op::Put(put)) }))
    };
    cluster.ask_leader(DATA, &write(old)).unwrap();
    // Jump 15 minutes, past a's deadline but not b's. If the jump causes an election, the new
    // leader restarts the timers.
    cluster.now = cluster.now.after(SECOND * 900);
    cluster.run(SECOND * 20);
    let info = lock(&mut cluster);
    assert_eq!((info.busy.held, info.busy.waiting), (1, 0));
    let new = info.leadership.unwrap();
    assert!(new.session == b && new.token > old);
    let refused = cluster.ask_leader(DATA, &write(old)).unwrap_err();
    assert_eq!(refused.code, Code::PreconditionFailed);
    cluster.ask_leader(DATA, &write(new.token)).unwrap();
    let kept = cluster.ask_leader(DATA, &RequestBody::KeepAlive { leases: vec![a, b] }).unwrap();
    let ResponseBody::KeptAlive(kept) = kept else { panic!("{kept:?}") };
    assert!(kept[0].ttl.is_none() && kept[1].ttl.is_some());
}

fn watch(prefix: &str, progress: Include) -> RequestBody {
    let start = Bytes::from(prefix.to_owned());
    RequestBody::Watch(WatchSpec {
        values: Include::Yes,
        end: KeyEnd::of_prefix(&start),
        start,
        from: None,
        puts: Include::Yes,
        deletes: Include::No,
        previous: Include::No,
        progress,
    })
}

/// The events and progress that each watcher received.
struct Readers {
    received: BTreeMap<u64, Vec<Vec<Revision>>>,
    marks: BTreeMap<u64, Revision>,
}

impl Readers {
    /// Collects responses, and returns credit for the watchers that `reads` selects.
    fn take(&mut self, cluster: &mut Cluster, at: NodeId, reads: impl Fn(u64) -> bool) {
        let mut credits = Vec::new();
        for answer in answers(cluster) {
            match answer.body.unwrap() {
                ResponseBody::Watch(batch) if batch.events.is_empty() => {
                    let last =
                        self.received.get(&answer.id).and_then(|b| b.last()?.last().copied());
                    assert!(last.is_none_or(|last| last <= batch.through), "known failure T41");
                    self.marks.insert(answer.id, batch.through);
                }
                ResponseBody::Watch(batch) => {
                    let revisions: Vec<Revision> =
                        batch.events.iter().map(|e| e.revision).collect();
                    assert_eq!(batch.through, *revisions.last().unwrap());
                    self.received.entry(answer.id).or_default().push(revisions);
                }
                ResponseBody::WatchStarted { .. } => continue,
                other => panic!("watch answered {other:?}"),
            }
            if reads(answer.id) {
                let body = RequestBody::WatchCredit { watch: CALLS + answer.id };
                credits.push(request(cluster, answer.id, body));
            }
        }
        cluster.send(at, credits);
    }

    fn all(&self, watcher: u64) -> Vec<Revision> {
        self.received.get(&watcher).into_iter().flatten().flatten().copied().collect()
    }
}

/// Each watcher receives every matching change once, in order, with transactions unsplit. Slow
/// watchers delay no others and resume where they stopped.
#[test]
fn twenty_thousand_watchers_and_slow_ones_among_them() {
    const WATCHERS: u64 = 20_000;
    const SLOW: u64 = 50;
    let changes = sized(6, 60);
    let mut cluster = Cluster::new(3, Maintenance::default());
    let leader = cluster.leader(DATA);
    // Every tenth watches other keys and receives only progress.
    let is_idle = |n: u64| n.is_multiple_of(10);
    let spec = |n| if is_idle(n) { watch("b/", Include::Yes) } else { watch("a/", Include::No) };
    let all = (1..=WATCHERS).map(|n| request(&cluster, n, spec(n))).collect();
    cluster.send(leader, all);
    cluster.run(Duration::from_millis(100));
    let started = answers(&mut cluster);
    assert_eq!(started.len() as u64, WATCHERS);
    let one_more = request(&cluster, WATCHERS + 1, watch("a/", Include::No));
    cluster.send(leader, vec![one_more]);
    cluster.run(Duration::from_millis(10));
    let refused = answers(&mut cluster).remove(0).body.unwrap_err();
    assert_eq!(refused.code, Code::Overloaded, "{refused}");

    let is_slow = |n: u64| n <= SLOW;
    let mut readers = Readers { received: BTreeMap::new(), marks: BTreeMap::new() };
    let mut wanted: Vec<Revision> = Vec::new();
    for n in 0..changes {
        let put = |key: String| PutOp { key: Bytes::from(key), ..PutOp::default() };
        let then = ["a/1", "a/2", "c"].map(|k| TxnStep::Put(put(format!("{k}/{n}")))).to_vec();
        let txn = Op::Txn(TxnOp { then, ..TxnOp::default() });
        // The response is discarded below.
        cluster.call(leader, DATA, command(txn));
        cluster.run(Duration::from_millis(20));
        let before = wanted.last().map_or(Revision(1), |r| *r);
        wanted.extend([before.next(), before.next()]);
        readers.take(&mut cluster, leader, |id| !is_slow(id));
        cluster.run(Duration::from_millis(5));
    }
    // Revisions are counted from whatever the shard had.
    let offset = readers.all(SLOW + 1).first().unwrap().0 - wanted[0].0;
    let wanted: Vec<Revision> = wanted.iter().map(|r| Revision(r.0 + offset)).collect();
    for n in (1..=WATCHERS).filter(|n| !is_idle(*n)) {
        let received = readers.all(n);
        if is_slow(n) {
            let batches = readers.received[&n].len();
            assert_eq!(batches, (WATCH_CREDIT as usize).min(changes as usize), "watcher {n}");
            assert!(wanted.starts_with(&received));
        } else {
            assert_eq!(received, wanted, "watcher {n}");
        }
        let whole = readers.received[&n].iter().all(|batch| batch.len() % 2 == 0);
        assert!(whole, "watcher {n} was told a part of a transaction");
    }
    // The slow watchers start to read: each credit releases one batch.
    for _ in 0..changes {
        let credit = |n| request(&cluster, n, RequestBody::WatchCredit { watch: CALLS + n });
        let credits = (1..=SLOW).map(credit).collect();
        cluster.send(leader, credits);
        cluster.run(Duration::from_millis(5));
        readers.take(&mut cluster, leader, |_| false);
    }
    for n in (1..=SLOW).filter(|n| !is_idle(*n)) {
        assert_eq!(readers.all(n), wanted, "watcher {n}");
    }
    cluster.run(SECOND * 3);
    readers.take(&mut cluster, leader, |_| true);
    let newest = *wanted.last().unwrap();
    for n in (1..=WATCHERS).filter(|n| is_idle(*n)) {
        assert!(!readers.received.contains_key(&n), "watcher {n} wants other keys");
        assert_eq!(readers.marks.get(&n), Some(&newest), "watcher {n} knows how far it is");
    }
}
