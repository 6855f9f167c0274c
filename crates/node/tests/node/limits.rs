//! The limits of a shard that a test with real processes can't reach quickly, most of them made small.
//!
//! At each limit the caller is told, a second user of the keyspace fares as the row says, another
//! keyspace gets the same resource, and the caller can go on once it has freed some.

use std::time::Duration;

use atoll_api::{
    AcquireOp, Command, CommandId, Decision, DeleteOp, IntentOp, JoinOp, KeyEnd, LeaseOp, LockOp,
    LockReply, LockRequestId, Mode, Op, Owner, PartKey, PutOp, RangeQuery, Reply, StreamOp, Token,
    TxnId, TxnOp, TxnStep, Wait, Worker,
};
use atoll_base::{ClientId, Failure, KeyspaceId, LeaseId, NodeId, Sequence, ShardId};
use atoll_cluster::plan::{self, KeyspaceSpec};
use atoll_cluster::{CallerId, MessagesQuery, ReadFrom, RequestBody, ResponseBody, StreamQuery};
use atoll_node::{Input, Limits, Maintenance};
use atoll_state_machine::MachineLimits;
use bytes::Bytes;

use crate::lanes::{Cluster, DATA, SECOND};

const NODE: NodeId = NodeId(1);
const OTHER: ShardId = ShardId(3);
/// The keyspace of the anchors of transactions.
const AWAY: KeyspaceId = KeyspaceId(99);

/// Each user has a session and a stream, and names that begin with its number.
#[derive(Clone, Copy, PartialEq)]
enum User {
    /// It has no share.
    Root = 1,
    First = 2,
    Second = 3,
}

struct Limit {
    /// Takes item `n` for a user.
    take: fn(User, u64) -> RequestBody,
    /// A part of the refusal at the limit.
    told: &'static str,
    second_user: SecondUser,
    /// Frees a user's item 0, if neither the end of the caller's connection nor time does.
    free: fn(User) -> Vec<Op>,
}

/// What becomes of a second user of the keyspace while the first one is at the limit.
#[derive(Clone, Copy)]
enum SecondUser {
    /// It is served, because the first user is told this at the end of its share. Only `root`
    /// reaches the limit itself.
    HasShare(&'static str),
    /// It is served, because the limit is that of one lease, stream or consumer.
    HasItsOwn,
    /// The shard refuses it too. Gateways give out shares, so that no user gets this far.
    ReliesOnGateway,
}

const LIMITS: &[Limit] = &[
    Limit {
        take: |user, n| command(user, grant(user.lease(n))),
        told: "leases, limit is 20",
        second_user: SecondUser::HasShare("user 2 has 9 leases"),
        free: |user| vec![Op::Lease(LeaseOp::Revoke { id: user.lease(0) })],
    },
    Limit {
        take: |user, n| leased_put(user, n, 1),
        told: "would have 21 keys",
        second_user: SecondUser::HasItsOwn,
        free: delete_first,
    },
    Limit {
        take: |user, n| leased_put(user, n, 30_000),
        told: "would have 4 keys",
        second_user: SecondUser::HasItsOwn,
        free: delete_first,
    },
    Limit {
        take: |user, n| acquire(user, user.name(n), 0, Mode::Shared, Wait::No),
        told: "on 20 locks",
        second_user: SecondUser::HasShare("user 2 would have 19 locks and claims"),
        free: release_first,
    },
    Limit {
        take: |user, n| acquire(user, user.name(0), n, Mode::Shared, Wait::No),
        told: "has 200 claims",
        second_user: SecondUser::HasShare("user 2 would have 181 locks and claims"),
        free: release_first,
    },
    Limit {
        take: |user, n| acquire(user, User::Root.name(0), n, Mode::Exclusive, Wait::Forever),
        told: "20 calls waiting for locks",
        second_user: SecondUser::ReliesOnGateway,
        free: nothing,
    },
    Limit {
        take: campaign,
        told: "the names and values of the locks",
        second_user: SecondUser::HasShare("bytes of locks in shard 2, limit for this user"),
        free: release_first,
    },
    Limit {
        take: |user, n| {
            command(user, Op::Lock(LockOp::SetSemaphore { lock: user.name(n), limit: 1 }))
        },
        told: "20 locks",
        second_user: SecondUser::HasShare("user 2 would have 19 locks and claims"),
        free: |user| vec![Op::Lock(LockOp::SetSemaphore { lock: user.name(0), limit: 0 })],
    },
    Limit {
        take: put_of_new_client,
        told: "can't remember another client",
        second_user: SecondUser::HasShare("user 2 would have 217 recent client ids"),
        free: nothing,
    },
    Limit {
        take: |user, n| prepare(user, n, 1),
        told: "10000 transactions open",
        second_user: SecondUser::HasShare("user 2 would have 9001 open transactions"),
        free: abort_first,
    },
    Limit {
        take: |user, n| prepare(user, n, 400_000),
        told: "the open transactions of",
        second_user: SecondUser::HasShare(
            "bytes of open transactions in shard 2, limit for this user",
        ),
        free: abort_first,
    },
    Limit {
        take: lock_ranges,
        told: "ranges, limit 2048",
        second_user: SecondUser::HasShare("user 2 would have 1900 locked ranges"),
        free: abort_first,
    },
    Limit {
        take: commit,
        told: "10000 decisions open",
        second_user: SecondUser::HasShare("user 2 would have 9001 open decisions"),
        free: |user| vec![Op::Intent(IntentOp::Forget { txn: user.txn(0), key: user.name(0) })],
    },
    Limit {
        take: |user, n| join(user, n, 0),
        told: "100 consumers",
        second_user: SecondUser::HasItsOwn,
        free: |user| {
            let delete = StreamOp::DeleteConsumer { stream: user.stream(), consumer: user.name(0) };
            vec![first_worker_leaves(user), Op::Stream(delete)]
        },
    },
    Limit {
        take: |user, n| join(user, 0, n),
        told: "1000 workers",
        second_user: SecondUser::HasItsOwn,
        free: |user| vec![first_worker_leaves(user)],
    },
    Limit {
        take: |user, _| wait_for_message(user),
        told: "20 calls wait for messages",
        second_user: SecondUser::ReliesOnGateway,
        free: nothing,
    },
    Limit {
        take: |user, n| observe(user, n, 1),
        told: "1000 calls observe",
        second_user: SecondUser::ReliesOnGateway,
        free: nothing,
    },
    Limit {
        take: |user, n| observe(user, n, 3_000),
        told: "the observers of long names",
        second_user: SecondUser::ReliesOnGateway,
        free: nothing,
    },
];

impl User {
    fn name(self, n: u64) -> Bytes {
        format!("{}{n:05}", self as u64).into()
    }

    fn session(self) -> LeaseId {
        LeaseId(self as u64)
    }

    /// A lease besides its session.
    fn lease(self, n: u64) -> LeaseId {
        LeaseId(100 * self as u64 + n)
    }

    fn stream(self) -> Bytes {
        format!("{}s", self as u64).into()
    }

    fn txn(self, n: u64) -> TxnId {
        TxnId { client: ClientId(self as u64), sequence: Sequence(n + 1) }
    }
}

fn command(user: User, op: Op) -> RequestBody {
    command_with_id(user, None, op)
}

/// Names the owner, as a gateway does.
fn command_with_id(user: User, id: Option<TxnId>, mut op: Op) -> RequestBody {
    let has_share = user != User::Root;
    let owner = || Some(Owner { user: (user as u64).to_string(), has_share, ..Owner::default() });
    op.replace_owner(owner);
    op.replace_user(owner().filter(|_| has_share).map(|it| it.user.into()));
    let id = id.map(|TxnId { client, sequence }| CommandId {
        client,
        sequence,
        first_unacknowledged: sequence,
        checksum: None,
    });
    RequestBody::Command(Command { id, op })
}

fn nothing(_: User) -> Vec<Op> {
    Vec::new()
}

fn grant(id: LeaseId) -> Op {
    Op::Lease(LeaseOp::Grant { id: Some(id), ttl_ms: 3_600_000, lock_delay_ms: 0 })
}

fn leased_put(user: User, n: u64, bytes: usize) -> RequestBody {
    let value = vec![0; bytes].into();
    let put = PutOp { key: user.name(n), value, lease: Some(user.session()), ..PutOp::default() };
    command(user, Op::Put(put))
}

fn delete_first(user: User) -> Vec<Op> {
    vec![Op::Delete(DeleteOp { key: user.name(0), end: KeyEnd::Single, prev_kv: false })]
}

fn release_first(user: User) -> Vec<Op> {
    vec![Op::Lock(LockOp::Release { lock: user.name(0), session: user.session(), token: Token(1) })]
}

fn acquire(user: User, lock: Bytes, request: u64, mode: Mode, wait: Wait) -> RequestBody {
    let claim = LockRequestId { lock, session: user.session(), request };
    let op = AcquireOp { claim, mode, wait, value: Bytes::new() };
    command(user, Op::Lock(LockOp::Acquire(op)))
}

fn campaign(user: User, request: u64) -> RequestBody {
    let claim = LockRequestId { lock: user.name(0), session: user.session(), request };
    let op =
        AcquireOp { claim, mode: Mode::Shared, wait: Wait::No, value: vec![0; 400_000].into() };
    command(user, Op::Lock(LockOp::Acquire(op)))
}

fn put_of_new_client(user: User, n: u64) -> RequestBody {
    // The inverse of the hash's factor puts all into the first bucket of the archive.
    let client = ClientId((1000 * user as u64 + n).wrapping_mul(0xf1de_83e1_9937_733d));
    let put = PutOp { key: user.name(0), ..PutOp::default() };
    command_with_id(user, Some(TxnId { client, sequence: Sequence(1) }), Op::Put(put))
}

fn prepare(user: User, n: u64, bytes: usize) -> RequestBody {
    prepare_steps(user, n, vec![TxnStep::put(user.name(n), vec![0; bytes])])
}

fn lock_ranges(user: User, n: u64) -> RequestBody {
    let read = TxnStep::Range(RangeQuery::new(user.name(n), KeyEnd::Until(user.name(n + 1))));
    prepare_steps(user, n, vec![read; 100])
}

fn commit(user: User, n: u64) -> RequestBody {
    let anchor = PartKey { keyspace: KeyspaceId::DEFAULT, key: user.name(0) };
    let intents = vec![PartKey { keyspace: AWAY, key: user.name(0) }];
    let op = IntentOp::Commit {
        anchor,
        intents,
        part: TxnOp::default(),
        guards: Vec::new(),
        after: None,
    };
    command_with_id(user, Some(user.txn(n)), Op::Intent(op))
}

fn prepare_steps(user: User, n: u64, then: Vec<TxnStep>) -> RequestBody {
    let key = user.name(n);
    let part = TxnOp { then, ..TxnOp::default() };
    let (anchor, guards) = (PartKey { keyspace: AWAY, key: user.name(0) }, Vec::new());
    command(user, Op::Intent(IntentOp::Prepare { txn: user.txn(n), key, anchor, part, guards }))
}

fn abort_first(user: User) -> Vec<Op> {
    let (key, decision) = (user.name(0), Decision::Abort);
    vec![Op::Intent(IntentOp::Resolve { txn: user.txn(0), key, decision, time: None })]
}

fn join(user: User, consumer: u64, number: u64) -> RequestBody {
    let join = JoinOp {
        stream: user.stream(),
        consumer: user.name(consumer),
        worker: Worker { lease: user.session(), number },
        prefetch: 1,
        from: None,
        by_key: false,
        tries: None,
        hold_ms: None,
        reports: false,
        may_lapse: false,
        is_runner: false,
    };
    command(user, Op::Stream(StreamOp::Join(join)))
}

fn first_worker_leaves(user: User) -> Op {
    let worker = Worker { lease: user.session(), number: 0 };
    Op::Stream(StreamOp::Leave { stream: user.stream(), consumer: user.name(0), worker })
}

fn wait_for_message(user: User) -> RequestBody {
    let stream = user.stream();
    let query = MessagesQuery { stream, birth: None, from: ReadFrom::End, limit: 1, waits: true };
    RequestBody::Stream(StreamQuery::Messages(query))
}

fn observe(user: User, n: u64, repeats: usize) -> RequestBody {
    RequestBody::Observe { lock: user.name(n).repeat(repeats).into() }
}

fn cluster_with_two_keyspaces() -> Cluster {
    let state_machine = MachineLimits {
        leases_max: 20,
        lease_keys_max: 20,
        lease_bytes_max: 100_000,
        locks_max: 20,
        claims_max: 200,
        clients_max: 4,
        lock_value_bytes_max: 400_000,
        ..MachineLimits::default()
    };
    let limits = Limits {
        state_machine,
        watches_per_shard_max: 1000,
        requests_per_shard_max: 20,
        waits_per_shard_max: 20,
        ..Limits::default()
    };
    let mut cluster = Cluster::with_limits(1, Maintenance::default(), limits);
    let spec = KeyspaceSpec::new("other");
    cluster.change(|catalog| Ok(plan::create_keyspace(catalog, &spec).ok().map(|it| it.txn)));
    // The leaders switch to the rules of the newest format, which have the shares.
    cluster.run(SECOND);
    for shard in [DATA, OTHER] {
        for user in [User::Root, User::First, User::Second] {
            let create = StreamOp::Create { stream: user.stream(), options: Default::default() };
            for op in [grant(user.session()), Op::Stream(create)] {
                cluster.ask_leader(shard, &command(user, op)).expect("it is applied");
            }
        }
    }
    cluster
}

/// Sends a request. One that may wait has succeeded unless it is refused at once.
fn send(cluster: &mut Cluster, shard: ShardId, request: RequestBody) -> Result<(), Failure> {
    if !request.may_wait() {
        return cluster.ask(NODE, shard, request).map(drop);
    }
    let id = cluster.call(NODE, shard, request);
    cluster.run(Duration::from_millis(10));
    let response = cluster.take_answers().into_iter().find(|it| it.id == id);
    response.map_or(Ok(()), |it| it.body.map(drop))
}

/// Takes items until the user is refused with `told`. Returns the number of the refused item.
fn reach(cluster: &mut Cluster, limit: &Limit, user: User, told: &str) -> u64 {
    let refusal = |n| Some((n, send(cluster, DATA, (limit.take)(user, n)).err()?));
    let first = (0..=1000).find_map(refusal);
    // The large limits are reached sooner with twenty requests in each turn.
    let refusal_in_turn = |from| {
        let call = |n| (n, cluster.call(NODE, DATA, (limit.take)(user, n)));
        let calls: Vec<_> = (from..from + 20).map(call).collect();
        calls.into_iter().find_map(|(n, id)| Some((n, cluster.answer(id).err()?)))
    };
    let later = || (1001..=10_000).step_by(20).find_map(refusal_in_turn);
    let (n, Failure { message, .. }) = first.or_else(later).expect(told);
    assert!(message.contains(told), "{told}: item {n} is refused with: {message}");
    n
}

/// A lane sweeps only in its turns, so it gets a request now and then.
fn wait_for_archive_to_expire(cluster: &mut Cluster) {
    if cluster.nodes[&NODE].lane.state_machine(DATA).expect("it serves").archives_sessions() {
        for _ in 0..70 {
            cluster.run(60 * SECOND);
            cluster.status(NODE, DATA);
        }
    }
}

#[test]
fn caller_at_a_limit_is_told_can_go_on_and_hurts_no_other_keyspace() {
    for limit in LIMITS {
        let Limit { take, told, second_user, free } = *limit;
        let has_share = matches!(second_user, SecondUser::HasShare(_));
        let user = if has_share { User::Root } else { User::First };
        let mut cluster = cluster_with_two_keyspaces();
        let n = reach(&mut cluster, limit, user, told);
        match second_user {
            SecondUser::HasShare(at_share) => {
                let mut cluster = cluster_with_two_keyspaces();
                reach(&mut cluster, limit, User::First, at_share);
                send(&mut cluster, DATA, take(User::Second, n)).expect(told);
            }
            SecondUser::HasItsOwn => send(&mut cluster, DATA, take(User::Second, n)).expect(told),
            SecondUser::ReliesOnGateway => {
                let refusal = send(&mut cluster, DATA, take(User::Second, n)).expect_err(told);
                assert!(refusal.message.contains(told), "{told}: {refusal}");
            }
        }
        send(&mut cluster, OTHER, take(user, n)).expect(told);
        for op in free(user) {
            send(&mut cluster, DATA, command(user, op)).expect(told);
        }
        cluster.nodes.get_mut(&NODE).unwrap().inputs.push(Input::CallerGone(CallerId(1)));
        wait_for_archive_to_expire(&mut cluster);
        // A command with an id would get its stored refusal again.
        let has_id = matches!(take(user, n), RequestBody::Command(Command { id: Some(_), .. }));
        send(&mut cluster, DATA, take(user, n + u64::from(has_id))).expect(told);
    }
}

#[test]
fn waiters_at_their_limit_stop_only_calls_that_would_wait() {
    let mut cluster = cluster_with_two_keyspaces();
    let exclusive = |user: User, lock: u64, request: u64, wait: Wait| {
        acquire(user, User::Root.name(lock), request, Mode::Exclusive, wait)
    };
    for request in 0..=20 {
        send(&mut cluster, DATA, exclusive(User::First, 0, request, Wait::Forever)).unwrap();
    }
    let refusal =
        cluster.ask(NODE, DATA, exclusive(User::Second, 0, 0, Wait::Forever)).unwrap_err();
    assert!(refusal.message.contains("20 calls waiting for locks"), "{refusal}");
    let tried = cluster.ask(NODE, DATA, exclusive(User::Second, 0, 1, Wait::No)).unwrap();
    assert!(matches!(tried, ResponseBody::Command(Reply::Lock(LockReply::Busy(_)))), "{tried:?}");
    let free = cluster.ask(NODE, DATA, exclusive(User::Second, 1, 2, Wait::Forever)).unwrap();
    let is_acquired =
        matches!(free, ResponseBody::Command(Reply::Lock(LockReply::Acquired { .. })));
    assert!(is_acquired, "{free:?}");
}
