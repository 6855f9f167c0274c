use std::time::Duration;

use atoll_api::stream_view::{ViewOp, ViewRequest, ViewResponse};
use atoll_api::*;
use atoll_base::{
    ClientId, Code, Direction, Epoch, Happened, LeaseId, LogIndex, Member, NodeId, Revision, Role,
    Sequence, ShardId, Term, Time,
};
use atoll_cluster::key_queue::{QueueStep, TxnGet};
use atoll_cluster::pause::{Pause, Paused, Resume};
use atoll_cluster::reservation::{Reservation, ReservedKeys, Seniority};
use atoll_cluster::{
    CallerId, ConfirmedMembers, Consistency, FollowerStatus, Include, KeepAliveResponse,
    LeaseStatus, ReplicaStatus, RequestBody, ResponseBody, ShardRequest, ShardResponse,
    WatchEvents, WatchSpec,
};
use atoll_wire::v1 as pb;
use bytes::Bytes;
use prost::Message;

use super::*;

fn command(op: Op) -> RequestBody {
    let id = CommandId {
        client: ClientId(5),
        sequence: Sequence(9),
        first_unacknowledged: Sequence(7),
        checksum: None,
    };
    RequestBody::Command(Command { id: Some(id), op })
}

fn put(key: &'static str) -> PutOp {
    PutOp {
        key: key.into(),
        value: "v".into(),
        lease: Some(LeaseId(3)),
        prev_kv: true,
        ignore_value: false,
        ignore_lease: true,
    }
}

fn query() -> RangeQuery {
    RangeQuery {
        direction: Direction::Backward,
        limit: Some(3),
        bytes_max: Some(100),
        at: Some(Revision(4)),
        keys_only: true,
        count_total: true,
        ..RangeQuery::new("a".into(), KeyEnd::Until("b".into()))
    }
}

fn open_txn() -> atoll_api::OpenTxn {
    atoll_api::OpenTxn {
        txn: atoll_api::TxnId { client: ClientId(7), sequence: Sequence(8) },
        anchor: atoll_api::PartKey { keyspace: atoll_base::KeyspaceId(3), key: "a".into() },
        owner: Some(atoll_api::UserHash(4)),
    }
}

fn txn() -> TxnOp {
    let compare =
        |target, relation| Compare { key: "k".into(), end: KeyEnd::ToEnd, target, relation };
    TxnOp {
        compares: vec![
            compare(CompareTarget::Version(1), Relation::Equal),
            compare(CompareTarget::Create(Revision(2)), Relation::NotEqual),
            compare(CompareTarget::Mod(Revision(3)), Relation::Less),
            compare(CompareTarget::Value("x".into()), Relation::Greater),
            compare(CompareTarget::Lease(0), Relation::Equal),
        ],
        then: vec![
            TxnStep::Put(put("p")),
            TxnStep::Range(query()),
            TxnStep::Txn(TxnOp { then: vec![TxnStep::Put(put("q"))], ..TxnOp::default() }),
        ],
        otherwise: vec![TxnStep::Delete(DeleteOp {
            key: "a".into(),
            end: KeyEnd::Single,
            prev_kv: false,
        })],
    }
}

fn bodies() -> Vec<RequestBody> {
    vec![
        command(Op::Put(put("k"))),
        command(Op::Delete(DeleteOp { key: "k".into(), end: KeyEnd::ToEnd, prev_kv: true })),
        command(Op::Txn(txn())),
        command(Op::Compact { revision: Revision(8) }),
        RequestBody::Get {
            key: "k".into(),
            at: Some(Revision(3)),
            consistency: Consistency::Stale { max: Some(Duration::from_millis(20)) },
        },
        RequestBody::Range { query: query(), consistency: Consistency::Linearizable, user: None },
        RequestBody::Range {
            query: query(),
            consistency: Consistency::Stale { max: None },
            user: None,
        },
        // A follower's linearizable read must not become one with a small bound.
        RequestBody::Range {
            query: query(),
            consistency: Consistency::Stale { max: Some(Duration::ZERO) },
            user: None,
        },
        RequestBody::Watch(WatchSpec {
            start: "a".into(),
            end: KeyEnd::Until("b".into()),
            from: Some(Revision(7)),
            puts: Include::Yes,
            deletes: Include::No,
            previous: Include::Yes,
            progress: Include::No,
            values: Include::Yes,
        }),
        RequestBody::CancelWatch { watch: 4 },
        RequestBody::Transfer(NodeId(3)),
        RequestBody::Retire(ConfirmedMembers {
            epoch: Epoch(3),
            index: LogIndex(8),
            term: Term(2),
        }),
        RequestBody::Members(vec![
            Member { node: NodeId(1), role: Role::Voter },
            Member { node: NodeId(2), role: Role::Learner },
            Member { node: NodeId(3), role: Role::Witness },
        ]),
        RequestBody::Status,
        RequestBody::Check { compares: txn().compares },
        RequestBody::Revision { range: KeyRange { start: "a".into(), end: Some("b".into()) } },
        RequestBody::KeepHistory { range: KeyRange::ALL, from: Revision(8) },
        RequestBody::AwaitResolved,
        RequestBody::History,
        RequestBody::StreamView(Box::new(ViewRequest { id: 7, op: ViewOp::Open(KeyRange::ALL) })),
        RequestBody::ValidTokens,
        RequestBody::LeaseOwners { name: "m".into() },
        RequestBody::Quota(atoll_cluster::quota::QuotaRequest::Exempt),
        RequestBody::DelayWrites { time: Duration::from_millis(20) },
        RequestBody::Barrier { range: KeyRange { start: "a".into(), end: Some("b".into()) } },
        RequestBody::Pause(Box::new(Pause {
            id: 7,
            range: KeyRange::ALL,
            time: Duration::from_millis(20),
        })),
        RequestBody::Resume(Box::new(Resume {
            id: 7,
            applied: (Term(2), LogIndex(9)),
            commits: vec![(open_txn().txn, Some(atoll_base::Timestamp(5)))],
        })),
        txn_get(QueueStep::Read { conflicted_at: None }),
        txn_get(QueueStep::Read { conflicted_at: Some(Revision::ZERO) }),
        txn_get(QueueStep::Wait { age: Duration::ZERO }),
        txn_get(QueueStep::Leave),
        RequestBody::Reserve(Box::new(Reservation {
            seniority: Seniority { began: atoll_base::Timestamp(5), number: 6 },
            attempt: Some(atoll_api::TxnId { client: ClientId(7), sequence: Sequence(8) }),
            keys: ReservedKeys::new(vec![atoll_api::KeyRange { start: "a".into(), end: None }]),
            read_only: ReservedKeys::new(vec![atoll_api::KeyRange::ALL]),
            duration: Duration::from_millis(2_400),
        })),
    ]
    .into_iter()
    .chain(coordination())
    .chain(intents())
    .collect()
}

fn intents() -> Vec<RequestBody> {
    let name = TxnId { client: ClientId(6), sequence: Sequence(2) };
    let key = |key: &'static str| PartKey { keyspace: atoll_base::KeyspaceId(4), key: key.into() };
    let (anchor, part, intents) = (key("a"), txn(), vec![key("b"), key("c")]);
    [
        IntentOp::Prepare {
            txn: name,
            key: "k".into(),
            anchor: anchor.clone(),
            part: part.clone(),
            guards: Vec::new(),
        },
        IntentOp::Commit { anchor, intents, part, guards: Vec::new(), after: None },
        IntentOp::Resolve { txn: name, key: "k".into(), decision: Decision::Commit, time: None },
        IntentOp::Resolve { txn: name, key: "k".into(), decision: Decision::Abort, time: None },
        IntentOp::Outcome { txn: name, key: "k".into() },
        IntentOp::Forget { txn: name, key: "k".into() },
    ]
    .map(|op| command(Op::Intent(op)))
    .into()
}

fn coordination() -> Vec<RequestBody> {
    let claim = || LockRequestId { lock: "m".into(), session: LeaseId(7), request: 3 };
    let acquire = |mode, wait| {
        let value = "here".into();
        command(Op::Lock(LockOp::Acquire(AcquireOp { claim: claim(), mode, wait, value })))
    };
    let (lock, session, token) = (Bytes::from("m"), LeaseId(7), Token(12));
    let guarded = |op| {
        let keyspace = atoll_base::KeyspaceId(4);
        let guards = vec![Guard { keyspace, lock: "m".into(), token }];
        command(Op::Guarded(GuardedOp { guards, op: Box::new(op) }))
    };
    let delete = DeleteOp { key: "k".into(), end: KeyEnd::ToEnd, prev_kv: true };
    vec![
        command(Op::Lease(LeaseOp::Grant {
            id: Some(LeaseId(9)),
            ttl_ms: 5000,
            lock_delay_ms: 15_000,
        })),
        command(Op::Lease(LeaseOp::Grant { id: None, ttl_ms: 1, lock_delay_ms: 0 })),
        command(Op::Lease(LeaseOp::Revoke { id: LeaseId(9) })),
        RequestBody::KeepAlive { leases: vec![LeaseId(9), LeaseId(2)] },
        RequestBody::Lease { id: LeaseId(9), keys: Include::Yes },
        RequestBody::LeaseOutside { id: LeaseId(9), ranges: vec![] },
        RequestBody::LeaseOutside { id: LeaseId(9), ranges: vec![KeyRange::ALL] },
        RequestBody::Leases { after: Some(LeaseId(2)), limit: 10 },
        RequestBody::Leases { after: None, limit: usize::MAX },
        acquire(Mode::Exclusive, Wait::No),
        acquire(Mode::Shared, Wait::For(20)),
        acquire(Mode::Permits(3), Wait::Forever),
        command(Op::Lock(LockOp::Release { lock: lock.clone(), session, token })),
        command(Op::Lock(LockOp::Cancel(claim()))),
        command(Op::Lock(LockOp::SetSemaphore { lock: lock.clone(), limit: 4 })),
        command(Op::Lock(LockOp::Proclaim {
            lock: lock.clone(),
            session,
            token,
            value: "there".into(),
        })),
        RequestBody::Lock { lock: lock.clone() },
        RequestBody::Locks { from: lock.clone(), limit: 7 },
        RequestBody::Observe { lock },
        guarded(Op::Put(put("k"))),
        guarded(Op::Delete(delete)),
        guarded(Op::Txn(txn())),
    ]
}

/// The decoder rejects fields that would be undecodable in the log or silently ignored.
#[test]
fn missing_ids_are_refused() {
    let bad = [
        pb::call::Body::LeaseRevoke(pb::LeaseRevokeRequest::default()),
        pb::call::Body::KeepAlive(pb::KeepAliveRequest {
            leases: vec![1, 0],
            ..Default::default()
        }),
        pb::call::Body::Acquire(pb::AcquireRequest { lock: "m".into(), ..Default::default() }),
        pb::call::Body::Release(pb::ReleaseRequest { lock: "m".into(), ..Default::default() }),
        pb::call::Body::CancelAcquire(pb::CancelAcquireRequest::default()),
        pb::call::Body::Proclaim(pb::ProclaimRequest::default()),
        pb::call::Body::Put(pb::PutRequest {
            guards: vec![pb::Guard { lock: "m".into(), token: 1, ..Default::default() }],
            ..Default::default()
        }),
        pb::call::Body::Txn(pb::TxnRequest {
            then: vec![pb::TxnStep {
                step: Some(pb::txn_step::Step::Put(pb::PutRequest {
                    guards: vec![pb::Guard { keyspace_id: 2, ..Default::default() }],
                    ..Default::default()
                })),
            }],
            ..Default::default()
        }),
    ];
    for body in bad {
        let call = pb::Call { id: 1, shard: 1, body: Some(body), ..Default::default() };
        let failure = decode_call(call, CallerId(1), Time::ZERO).unwrap_err();
        assert_eq!(failure.code, Code::InvalidArgument, "{failure}");
    }
}

/// Commands that only the leader proposes have no wire encoding.
#[test]
fn leader_only_commands_are_refused() {
    let (lock, term) = (Bytes::from("m"), Term(1));
    let own = [
        Op::Lease(LeaseOp::Expire { id: LeaseId(1), birth: 2, term }),
        Op::Lock(LockOp::ExpireWait { lock: lock.clone(), place: 1, term }),
        Op::Lock(LockOp::EndDelay { lock, number: 1, term }),
        Op::Lock(LockOp::RaiseFence { floor: Token(9) }),
    ];
    for op in own {
        let request = ShardRequest {
            origin: CallerId(1),
            id: 1,
            shard: ShardId(3),
            epoch: Epoch(2),
            deadline: Time::from_millis(5),
            body: command(op),
        };
        assert_eq!(encode_call(request, Time::ZERO).unwrap_err().code, Code::Unsupported);
    }
}

#[test]
fn log_encoding_admits_no_older_or_malformed_command() {
    let ops = [Op::Put(put("k")), Op::ExpireSessions { unused_since: atoll_base::Timestamp(1) }];
    let older = ops.map(|op| encoded::encode(|w| Command::anonymous(op).encode(w)));
    for bytes in older.into_iter().chain([Bytes::new(), Bytes::from_static(&[255, 0])]) {
        let body = Some(pb::call::Body::EncodedCommand(bytes));
        let call = pb::Call { id: 1, shard: 1, body, ..Default::default() };
        let failure = decode_call(call, CallerId(1), Time::ZERO).unwrap_err();
        assert_eq!(failure.code, Code::InvalidArgument, "{failure}");
    }
}

#[test]
fn reply_in_the_log_encoding_is_decoded() {
    let reply = Reply::Stream(StreamReply::Joined { cursor: 7 });
    let body = Some(pb::response::Body::EncodedReply(encoded::encode(|w| reply.encode(w))));
    let (_, decoded) = decode_answer(pb::Response { id: 1, body });
    assert!(matches!(decoded, Ok(ResponseBody::Command(it)) if it == reply));
}

#[test]
fn requests_round_trip() {
    for body in bodies() {
        let request = ShardRequest {
            origin: CallerId(1),
            id: 77,
            shard: ShardId(3),
            epoch: Epoch(2),
            deadline: Time::from_millis(1500),
            body,
        };
        let call = encode_call(request.clone(), Time::from_millis(500)).unwrap();
        let call = pb::Call::decode(Bytes::from(call.encode_to_vec())).unwrap();
        let back = decode_call(call, CallerId(1), Time::from_millis(9500)).unwrap();
        let moved = ShardRequest { deadline: Time::from_millis(10_500), ..request };
        assert_eq!(format!("{back:?}"), format!("{moved:?}"));
    }
}

fn kv(key: &'static str) -> KeyValue {
    KeyValue {
        key: key.into(),
        value: "v".into(),
        create_revision: Revision(1),
        mod_revision: Revision(4),
        version: 2,
        lease: None,
    }
}

fn status() -> ReplicaStatus {
    ReplicaStatus {
        node: NodeId(1),
        shard: ShardId(2),
        epoch: Epoch(3),
        term: Term(4),
        leader: Some(NodeId(1)),
        waits_for: "node 3".to_owned(),
        state: "leader",
        first_index: LogIndex(5),
        last_index: LogIndex(6),
        commit_index: LogIndex(6),
        applied_index: LogIndex(5),
        persisted_index: LogIndex(4),
        shape_epoch: Epoch(3),
        revision: Revision(3),
        compacted: Revision(2),
        members: vec![Member { node: NodeId(1), role: Role::Voter }],
        progress: vec![FollowerStatus {
            node: NodeId(2),
            matched: LogIndex(6),
            state: "replicate",
        }],
    }
}

fn answers() -> Vec<ResponseBody> {
    let page = RangePage {
        kvs: vec![kv("a"), kv("b")],
        more: Some("c".into()),
        count: 9,
        uncounted: Some("d".into()),
        revision: Revision(5),
    };
    let record = Record {
        value: "v".into(),
        create_revision: Revision(1),
        mod_revision: Revision(6),
        version: 2,
        lease: Some(LeaseId(1)),
    };
    let event = |kind, previous| Event { revision: Revision(6), key: "k".into(), kind, previous };
    vec![
        ResponseBody::Command(Reply::Put { revision: Revision(2), previous: Some(kv("k")) }),
        ResponseBody::StreamView(ViewResponse::Done),
        ResponseBody::Command(Reply::Delete {
            revision: Revision(2),
            deleted: 2,
            previous: vec![kv("k")],
        }),
        ResponseBody::Command(Reply::Txn {
            revision: Revision(3),
            succeeded: true,
            results: vec![
                TxnResult::Put { previous: None },
                TxnResult::Delete { deleted: 1, previous: vec![] },
                TxnResult::Range(page.clone()),
                TxnResult::Txn {
                    succeeded: false,
                    results: vec![TxnResult::Put { previous: Some(kv("z")) }],
                },
            ],
        }),
        ResponseBody::Command(Reply::Compact { revision: Revision(9), compacted: Revision(3) }),
        ResponseBody::Get {
            kv: Some(kv("k")),
            revision: Revision(3),
            staleness: Duration::from_millis(4),
        },
        ResponseBody::Range { page, newest: Revision(99), staleness: Duration::ZERO },
        ResponseBody::WatchStarted { from: Revision(8) },
        ResponseBody::Watch(WatchEvents {
            events: vec![
                event(EventKind::Put(record.clone()), None),
                event(EventKind::Delete, Some(record)),
            ],
            through: Revision(6),
        }),
        ResponseBody::WatchCompacted { compacted: Revision(4) },
        ResponseBody::WatchCancelled,
        ResponseBody::Transferred,
        ResponseBody::Members(ConfirmedMembers {
            epoch: Epoch(4),
            index: LogIndex(9),
            term: Term(2),
        }),
        ResponseBody::Retired,
        ResponseBody::Status(status()),
        ResponseBody::Checked(true),
        ResponseBody::Revision(Revision(8)),
        ResponseBody::HistoryKept { from: Revision(7) },
        ResponseBody::WritesDelayed,
        ResponseBody::Barrier(vec![(KeyRange::ALL, Revision(8))]),
        ResponseBody::Paused(Box::new(Paused {
            applied: (Term(2), LogIndex(9)),
            held: KeyRange { start: "a".into(), end: Some("b".into()) },
            intents: vec![open_txn()],
            decisions: vec![(open_txn(), Some(atoll_base::Timestamp(5)))],
        })),
        ResponseBody::Reserved,
        ResponseBody::Queued,
    ]
    .into_iter()
    .chain(coordinated())
    .chain(intent_replies())
    .collect()
}

fn intent_replies() -> Vec<ResponseBody> {
    let key = PartKey { keyspace: atoll_base::KeyspaceId(4), key: "b".into() };
    let (revision, results) = (Revision(3), vec![TxnResult::Put { previous: Some(kv("k")) }]);
    [
        IntentReply::Prepared { revision, succeeded: true, results: results.clone(), time: None },
        IntentReply::Committed { revision, succeeded: true, results, time: None },
        IntentReply::Resolved { revision, had_intent: true },
        IntentReply::Outcome(None),
        IntentReply::Outcome(Some(CommitRecord { intents: vec![key], time: None })),
        IntentReply::Forgotten,
    ]
    .map(|reply| ResponseBody::Command(Reply::Intent(reply)))
    .into()
}

fn coordinated() -> Vec<ResponseBody> {
    let busy = Busy {
        holders: vec![LockHolder { session: LeaseId(2), token: Token(3), mode: Mode::Permits(2) }],
        held: 1,
        waiting: 4,
    };
    let leadership = Leadership { session: LeaseId(2), token: Token(3), value: "me".into() };
    let info = LockInfo {
        busy: busy.clone(),
        leadership: Some(leadership.clone()),
        limit: Some(0),
        delay_ms: Some(15_000),
    };
    let lease = |reply| ResponseBody::Command(Reply::Lease(reply));
    let lock = |reply| ResponseBody::Command(Reply::Lock(reply));
    vec![
        lease(LeaseReply::Granted { id: LeaseId(9), ttl_ms: 2000 }),
        lease(LeaseReply::Ended { revision: Revision(8), deleted: 3 }),
        lock(LockReply::Acquired { token: Token(12) }),
        lock(LockReply::Busy(busy)),
        lock(LockReply::Done),
        ResponseBody::KeptAlive(vec![
            KeepAliveResponse { id: LeaseId(1), ttl: None },
            KeepAliveResponse { id: LeaseId(2), ttl: Some(Duration::from_secs(5)) },
        ]),
        ResponseBody::Lease(LeaseStatus {
            id: LeaseId(2),
            ttl: Duration::from_secs(5),
            left: Duration::from_millis(1),
            attached: 2,
            keys: vec!["a".into()],
        }),
        ResponseBody::Leases(vec![LeaseId(1), LeaseId(5)]),
        ResponseBody::Lock(None),
        ResponseBody::Locks(vec![atoll_api::ListedLock {
            name: "a".into(),
            info: info.clone(),
            waiters: vec![LeaseId(4), LeaseId(3)],
        }]),
        ResponseBody::Lock(Some(info)),
        ResponseBody::Observed(None),
        ResponseBody::Observed(Some(leadership)),
    ]
}

#[test]
fn responses_round_trip() {
    for body in answers() {
        let wire = encode_answer(ShardResponse {
            origin: CallerId(1),
            id: 5,
            body: Ok(body.clone()),
            place: None,
        });
        let wire = pb::Response::decode(Bytes::from(wire.encode_to_vec())).unwrap();
        let (id, back) = decode_answer(wire);
        assert_eq!(id, 5);
        assert_eq!(format!("{:?}", back.unwrap()), format!("{body:?}"));
    }
}

#[test]
fn a_call_whose_deadline_has_passed_is_not_sent() {
    let request = ShardRequest {
        origin: CallerId(1),
        id: 1,
        shard: ShardId(3),
        epoch: Epoch(2),
        deadline: Time::from_millis(5),
        body: RequestBody::Status,
    };
    let failure = encode_call(request, Time::from_millis(5)).unwrap_err();
    assert_eq!((failure.code, failure.happened), (Code::DeadlineExceeded, Happened::No));
}

#[test]
fn transactions_that_nest_too_deep_are_refused() {
    let mut wire = pb::TxnRequest::default();
    for _ in 0..20 {
        let step = pb::TxnStep { step: Some(pb::txn_step::Step::Txn(wire)) };
        wire = pb::TxnRequest { then: vec![step], ..Default::default() };
    }
    assert_eq!(decode_txn(wire).unwrap_err().code, Code::InvalidArgument);
}

#[test]
fn fuzz_calls_and_answers() {
    let request = |body| ShardRequest {
        origin: CallerId(1),
        id: 77,
        shard: ShardId(3),
        epoch: Epoch(2),
        deadline: Time::from_millis(500),
        body,
    };
    let calls = bodies()
        .into_iter()
        .map(|body| encode_call(request(body), Time::ZERO).unwrap().encode_to_vec());
    let answers = answers().into_iter().map(|body| {
        encode_answer(ShardResponse { origin: CallerId(1), id: 5, body: Ok(body), place: None })
            .encode_to_vec()
    });
    atoll_fuzz::check_mutations(20_000, calls, |bytes| {
        decode_call(pb::Call::decode(bytes).ok()?, CallerId(1), Time::ZERO).ok()
    });
    atoll_fuzz::check_mutations(20_000, answers, |bytes| {
        pb::Response::decode(bytes).map(decode_answer)
    });
}

#[test]
fn an_id_without_acknowledgements_begins_at_the_first_sequence() {
    let wire = pb::CommandId { client: 5, sequence: 3, first_unacknowledged: 0, checksum: None };
    assert_eq!(command_id(wire).first_unacknowledged, Sequence(1));
}

fn txn_get(step: QueueStep) -> RequestBody {
    RequestBody::TxnGet(Box::new(TxnGet { key: "k".into(), txn: 7, step }))
}
