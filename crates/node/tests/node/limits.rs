//! The limits of a shard that a test with real processes can't reach quickly, most of them made small.
//!
//! At each limit the caller is told, another keyspace gets the same resource, and the caller can go
//! on once it has freed some.

use std::time::Duration;

use atoll_base::{ClientId, Failure, KeyspaceId, LeaseId, NodeId, Sequence, ShardId};
use atoll_cluster::plan::{self, KeyspaceSpec};
use atoll_cluster::{CallerId, RequestBody, ResponseBody};
use atoll_node::{Input, Limits, Maintenance};
use atoll_state_machine::{
    AcquireOp, Command, Decision, DeleteOp, Guard, GuardedOp, IntentOp, JoinOp, KeyEnd, KeyRange,
    LeaseOp, LockOp, LockReply, LockRequestId, MachineLimits, MarkOp, Mode, Op, PartKey, PutOp,
    Reply, StreamOp, Token, TxnId, TxnOp, TxnStep, ValidTokens, Wait, Worker,
};
use bytes::Bytes;

use crate::lanes::{Cluster, DATA};

const NODE: NodeId = NodeId(1);
const OTHER: ShardId = ShardId(3);
const SESSION: LeaseId = LeaseId(1);
const STREAM: Bytes = Bytes::from_static(b"s");
/// The keyspace of the locks in guards, and of the anchors of transactions.
const AWAY: KeyspaceId = KeyspaceId(99);

struct Limit {
    /// Takes item `n`.
    take: fn(u64) -> RequestBody,
    /// A part of the refusal at the limit.
    told: &'static str,
    /// Frees item 0, if the end of the caller's connection does not.
    free: fn() -> Vec<Op>,
}

const LIMITS: [Limit; 12] = [
    Limit {
        take: |n| command(grant(LeaseId(n + 2))),
        told: "leases, limit is 20",
        free: || vec![Op::Lease(LeaseOp::Revoke { id: LeaseId(2) })],
    },
    Limit { take: |n| command(leased_put(n, 1)), told: "would have 21 keys", free: delete_first },
    Limit {
        take: |n| command(leased_put(n, 30_000)),
        told: "would have 4 keys",
        free: delete_first,
    },
    Limit { take: |n| acquire(n, 0), told: "on 20 locks", free: release_first },
    Limit { take: |n| acquire(0, n), told: "has 30 claims", free: release_first },
    Limit { take: guarded_put, told: "fencing tokens, limit is 20", free: sweep_marks },
    Limit { take: |n| prepare(n, 1), told: "10000 transactions open", free: abort_first },
    Limit { take: |n| prepare(n, 400_000), told: "the open transactions of", free: abort_first },
    Limit {
        take: |n| join(n, 0),
        told: "100 consumers",
        free: || {
            let delete = StreamOp::DeleteConsumer { stream: STREAM, consumer: name(0) };
            vec![first_worker_leaves(), Op::Stream(delete)]
        },
    },
    Limit { take: |n| join(0, n), told: "1000 workers", free: || vec![first_worker_leaves()] },
    Limit { take: |n| observe(n, 1), told: "1000 calls observe", free: Vec::new },
    Limit { take: |n| observe(n, 4_000), told: "the observers of long names", free: Vec::new },
];

fn name(n: u64) -> Bytes {
    format!("{n:05}").into()
}

fn command(op: Op) -> RequestBody {
    RequestBody::Command(Command::anonymous(op))
}

fn grant(id: LeaseId) -> Op {
    Op::Lease(LeaseOp::Grant { id: Some(id), ttl_ms: 3_600_000, lock_delay_ms: 0 })
}

fn leased_put(n: u64, bytes: usize) -> Op {
    let value = vec![0; bytes].into();
    Op::Put(PutOp { key: name(n), value, lease: Some(SESSION), ..PutOp::default() })
}

fn delete_first() -> Vec<Op> {
    vec![Op::Delete(DeleteOp { key: name(0), end: KeyEnd::Single, prev_kv: false })]
}

fn release_first() -> Vec<Op> {
    vec![Op::Lock(LockOp::Release { lock: name(0), session: SESSION, token: Token(1) })]
}

fn acquire(lock: u64, request: u64) -> RequestBody {
    acquire_as(lock, request, Mode::Shared, Wait::No)
}

fn acquire_as(lock: u64, request: u64, mode: Mode, wait: Wait) -> RequestBody {
    let claim = LockRequestId { lock: name(lock), session: SESSION, request };
    let op = AcquireOp { claim, mode, wait, value: Bytes::new() };
    command(Op::Lock(LockOp::Acquire(op)))
}

fn guarded_put(n: u64) -> RequestBody {
    let guards = vec![Guard { keyspace: AWAY, lock: name(0), token: Token(5) }];
    let op = Box::new(Op::Put(PutOp { key: name(n), ..PutOp::default() }));
    command(Op::Guarded(GuardedOp { guards, op }))
}

/// What the node proposes once it has asked for the tokens that are held.
fn sweep_marks() -> Vec<Op> {
    let valid = ValidTokens { names: KeyRange::ALL, minimum: Token(5), older: Vec::new() };
    let steps = [MarkOp::Raise { keyspace: AWAY, valid }, MarkOp::Sweep { from: Bytes::new() }];
    steps.map(Op::Marks).into()
}

fn txn(n: u64) -> TxnId {
    TxnId { client: ClientId(7), sequence: Sequence(n + 1) }
}

fn prepare(n: u64, bytes: usize) -> RequestBody {
    let part = TxnOp { then: vec![TxnStep::put(name(n), vec![0; bytes])], ..TxnOp::default() };
    let (anchor, guards) = (PartKey { keyspace: AWAY, key: name(0) }, Vec::new());
    command(Op::Intent(IntentOp::Prepare { txn: txn(n), key: name(n), anchor, part, guards }))
}

fn abort_first() -> Vec<Op> {
    let (key, decision) = (name(0), Decision::Abort);
    vec![Op::Intent(IntentOp::Resolve { txn: txn(0), key, decision, time: None })]
}

fn join(consumer: u64, number: u64) -> RequestBody {
    command(Op::Stream(StreamOp::Join(JoinOp {
        stream: STREAM,
        consumer: name(consumer),
        worker: Worker { lease: SESSION, number },
        prefetch: 1,
        from: None,
        by_key: false,
        tries: None,
        hold_ms: None,
        reports: false,
    })))
}

fn first_worker_leaves() -> Op {
    let worker = Worker { lease: SESSION, number: 0 };
    Op::Stream(StreamOp::Leave { stream: STREAM, consumer: name(0), worker })
}

fn observe(n: u64, repeats: usize) -> RequestBody {
    RequestBody::Observe { lock: name(n).repeat(repeats).into() }
}

fn cluster_with_two_keyspaces() -> Cluster {
    let state_machine = MachineLimits {
        leases_max: 20,
        lease_keys_max: 20,
        lease_bytes_max: 100_000,
        locks_max: 20,
        claims_max: 30,
        marks_max: 20,
        ..MachineLimits::default()
    };
    let limits = Limits {
        state_machine,
        watches_per_shard_max: 1000,
        requests_per_shard_max: 20,
        ..Limits::default()
    };
    let mut cluster = Cluster::with_limits(1, Maintenance::default(), limits);
    let spec = KeyspaceSpec::new("other");
    cluster.change(|catalog| Ok(plan::create_keyspace(catalog, &spec).ok().map(|it| it.txn)));
    for shard in [DATA, OTHER] {
        let create = StreamOp::Create { stream: STREAM, options: Default::default() };
        for op in [grant(SESSION), Op::Stream(create)] {
            cluster.ask_leader(shard, &command(op)).expect("it is applied");
        }
    }
    cluster
}

#[test]
fn caller_at_a_limit_is_told_can_go_on_and_hurts_no_other_keyspace() {
    for Limit { take, told, free } in LIMITS {
        let mut cluster = cluster_with_two_keyspaces();
        let mut refusal = |n| Some((n, cluster.ask(NODE, DATA, take(n)).err()?));
        let (n, Failure { message, .. }) = (0..=10_000).find_map(&mut refusal).expect(told);
        assert!(message.contains(told), "{told}: item {n} is refused with: {message}");
        cluster.ask(NODE, OTHER, take(n)).expect(told);
        for op in free() {
            cluster.ask(NODE, DATA, command(op)).expect(told);
        }
        cluster.nodes.get_mut(&NODE).unwrap().inputs.push(Input::CallerGone(CallerId(1)));
        cluster.ask(NODE, DATA, take(n)).expect(told);
    }
}

#[test]
fn waiters_at_their_limit_stop_only_calls_that_would_wait() {
    let mut cluster = cluster_with_two_keyspaces();
    let exclusive = |lock, request, wait| acquire_as(lock, request, Mode::Exclusive, wait);
    for request in 0..=20 {
        cluster.call(NODE, DATA, exclusive(0, request, Wait::Forever));
        cluster.run(Duration::from_millis(10));
    }
    let refusal = cluster.ask(NODE, DATA, exclusive(0, 21, Wait::Forever)).unwrap_err();
    assert!(refusal.message.contains("20 calls waiting for locks"), "{refusal}");
    let tried = cluster.ask(NODE, DATA, exclusive(0, 22, Wait::No)).unwrap();
    assert!(matches!(tried, ResponseBody::Command(Reply::Lock(LockReply::Busy(_)))), "{tried:?}");
    let free = cluster.ask(NODE, DATA, exclusive(1, 23, Wait::Forever)).unwrap();
    let is_acquired =
        matches!(free, ResponseBody::Command(Reply::Lock(LockReply::Acquired { .. })));
    assert!(is_acquired, "{free:?}");
}
