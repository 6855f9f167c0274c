//! Encoding and decoding of requests.

use std::time::Duration;

use atoll_api::{
    Command, CommandId, GuardedOp, LoadData, LoadLeaseOp, LoadOp, LockOp, Op, Proposer, UserHash,
};
use atoll_base::{
    Code, Epoch, Failure, LeaseId, LogIndex, Member, NodeId, Revision, Role, ShardId, Term, Time,
};
use atoll_cluster::key_queue::{QueueStep, TxnGet};
use atoll_cluster::{CallerId, ConfirmedMembers, RequestBody, ShardRequest};
use atoll_wire::v1 as pb;

use super::expiry::encode_expiry;
use super::id::{command_id, encode_id};
use super::leaderless::{decode_request, encode_request};
use super::lease::{
    decode_grant_copy, decode_keep_alive, decode_lease_grant, decode_lease_revoke, decode_list,
    decode_show, encode_keep_alive, encode_lease_op, encode_list, encode_outside, encode_show,
};
use super::lock::{
    decode_acquire, decode_cancel, decode_proclaim, decode_release, decode_set_semaphore,
    encode_guards, encode_lock_op, guarded,
};
use super::op::intent::{
    decode_commit, decode_forget, decode_outcome, decode_prepare, decode_resolve,
    encode_commit_once, encode_intent_op,
};
use super::op::{decode_delete, decode_put_op, decode_txn, encode_delete, encode_put, encode_txn};
use super::past;
use super::read::{
    at_revision, consistency, decode_range, encode_consistency, encode_range, millis,
};
use super::snapshot::{
    decode_check, decode_delay_writes, decode_keep_history, decode_reserve, decode_revision,
    encode_check, encode_delay_writes, encode_keep_history, encode_reserve, encode_revision,
};
use super::watch::{decode_watch, encode_watch};
use super::{barrier, encoded, malformed, quota, stream};

/// The maximum and default timeout of a call.
const TIMEOUT_MAX: Duration = Duration::from_secs(60);

/// Decodes a call that arrived at `now`.
///
/// # Errors
/// [`Code::InvalidArgument`] if the body is missing, unknown or malformed.
pub fn decode_call(call: pb::Call, origin: CallerId, now: Time) -> Result<ShardRequest, Failure> {
    let timeout = match call.timeout_ms {
        0 => TIMEOUT_MAX,
        ms => Duration::from_millis(u64::from(ms)).min(TIMEOUT_MAX),
    };
    let body = call
        .body
        .ok_or_else(|| malformed(format!("call {} has a missing or unknown body", call.id)))?;
    let mut body = decode_body(body)?;
    body.replace_reader(|| call.user.map(UserHash));
    Ok(ShardRequest {
        origin,
        id: call.id,
        shard: ShardId(call.shard),
        epoch: Epoch(call.epoch),
        deadline: now.after(timeout),
        body,
    })
}

fn decode_body(body: pb::call::Body) -> Result<RequestBody, Failure> {
    use pb::call::Body;
    let command = |id: Option<pb::CommandId>, op| {
        RequestBody::Command(Command { id: id.map(command_id), op })
    };
    Ok(match body {
        Body::Put(mut put) => {
            let (id, guards) = (put.id.take(), std::mem::take(&mut put.guards));
            command(id, guarded(guards, decode_put_op(put)?)?)
        }
        Body::Delete(mut delete) => {
            let (id, guards) = (delete.id.take(), std::mem::take(&mut delete.guards));
            command(id, guarded(guards, Op::Delete(decode_delete(delete)))?)
        }
        Body::Txn(mut txn) => {
            let (id, guards) = (txn.id.take(), std::mem::take(&mut txn.guards));
            command(id, guarded(guards, Op::Txn(decode_txn(txn)?))?)
        }
        Body::Compact(compact) => {
            command(compact.id, Op::Compact { revision: atoll_base::Revision(compact.revision) })
        }
        Body::Get(get) => decode_get(get)?,
        Body::Range(range) => decode_range_body(range)?,
        Body::Watch(watch) if !watch.resume_after.is_empty() => {
            return Err(malformed("a call watches one shard: use from_revision"));
        }
        Body::Watch(watch) => RequestBody::Watch(decode_watch(watch)),
        Body::Cancel(cancel) => RequestBody::CancelWatch { watch: cancel.watch },
        Body::Transfer(transfer) => RequestBody::Transfer(NodeId(transfer.to)),
        Body::Members(members) => RequestBody::Members(
            members.members.into_iter().map(decode_member).collect::<Result<_, _>>()?,
        ),
        Body::Scrub(step) => RequestBody::Scrub(super::scrub::decode_request(step)?),
        Body::Report(pb::ReportRequest {}) => RequestBody::Report,
        Body::Retire(retire) => RequestBody::Retire(ConfirmedMembers {
            epoch: Epoch(retire.epoch),
            index: LogIndex(retire.index),
            term: Term(retire.term),
        }),
        Body::Status(pb::StatusRequest {}) => RequestBody::Status,
        Body::LeaseGrant(grant) => command(grant.id, Op::Lease(decode_lease_grant(&grant))),
        Body::LeaseCopy(copy) => command(copy.id, Op::Lease(decode_grant_copy(copy))),
        Body::LeaseRevoke(revoke) => command(revoke.id, Op::Lease(decode_lease_revoke(&revoke)?)),
        Body::KeepAlive(alive) => RequestBody::KeepAlive { leases: decode_keep_alive(alive)? },
        Body::LeaseShow(show) => decode_show(show)?,
        Body::LeaseList(list) => decode_list(&list),
        Body::Acquire(acquire) => {
            command(acquire.id, Op::Lock(LockOp::Acquire(decode_acquire(acquire)?)))
        }
        Body::Release(release) => command(release.id, Op::Lock(decode_release(release)?)),
        Body::CancelAcquire(cancel) => command(cancel.id, Op::Lock(decode_cancel(cancel)?)),
        Body::SetSemaphore(set) => command(set.id, Op::Lock(decode_set_semaphore(set))),
        Body::Proclaim(proclaim) => command(proclaim.id, Op::Lock(decode_proclaim(proclaim)?)),
        Body::Load(load) => command(load.id, decode_load(load)?),
        Body::Lock(lock) => RequestBody::Lock { lock: lock.lock },
        Body::LockList(pb::LockListRequest { from, limit }) => RequestBody::Locks { from, limit },
        Body::Observe(observe) => RequestBody::Observe { lock: observe.lock },
        Body::Prepare(prepare) => command(prepare.id, Op::Intent(decode_prepare(prepare)?)),
        Body::Commit(commit) => command(commit.id, decode_commit(commit)?),
        Body::Resolve(resolve) => command(resolve.id, Op::Intent(decode_resolve(resolve)?)),
        Body::Outcome(outcome) => command(outcome.id, Op::Intent(decode_outcome(outcome)?)),
        Body::Forget(forget) => command(forget.id, Op::Intent(decode_forget(forget)?)),
        Body::Check(check) => decode_check(check)?,
        Body::Revision(revision) => decode_revision(revision),
        Body::KeepHistory(keep) => decode_keep_history(keep),
        Body::AsOf(as_of) => past::decode_as_of(as_of),
        Body::KeyHistory(page) => past::decode_key_history(page),
        Body::History(pb::HistoryRequest {}) => RequestBody::History,
        Body::LeaseOwners(pb::LeaseOwnersRequest { name }) => RequestBody::LeaseOwners { name },
        Body::Quota(wire) => RequestBody::Quota(quota::decode_request(wire)?),
        Body::ValidTokens(pb::ValidTokensRequest {}) => RequestBody::ValidTokens,
        Body::AwaitResolved(pb::AwaitResolvedRequest {}) => RequestBody::AwaitResolved,
        Body::NodeHealth(pb::NodeHealthRequest {}) => RequestBody::NodeHealth,
        Body::Barrier(wire) => barrier::decode_barrier(wire),
        Body::Pause(wire) => barrier::decode_pause(wire),
        Body::Resume(wire) => barrier::decode_resume(wire)?,
        Body::Reserve(reserve) => decode_reserve(reserve),
        Body::DelayWrites(delay) => decode_delay_writes(&delay),
        Body::Stream(pb::StreamCall { id, command: wire }) => {
            command(id, Op::Stream(stream::decode_command(wire.unwrap_or_default())?))
        }
        Body::EncodedCommand(bytes) => RequestBody::Command(encoded::decode_command(bytes)?),
        Body::StreamQuery(query) => stream::decode_query(query)?,
        Body::StreamView(bytes) => encoded::decode_view_request(bytes)?,
        Body::Leaderless(wire) => RequestBody::Leaderless(decode_request(wire)?),
    })
}

/// Returns the read of a transaction, if the request is one.
///
/// # Errors
/// `InvalidArgument` if it also has other options.
pub fn decode_txn_get(get: &pb::GetRequest) -> Result<Option<TxnGet>, Failure> {
    let Some(txn) = get.txn else { return Ok(None) };
    if get.consistency != 0 || get.on_follower || get.at_revision != 0 || get.with_expiry {
        return Err(malformed("get refused: txn excludes all other options"));
    }
    let step = match txn.age_ms {
        _ if txn.leave => QueueStep::Leave,
        Some(age_ms) => QueueStep::Wait { age: Duration::from_millis(age_ms) },
        None => QueueStep::Read { conflicted_at: txn.conflicted_revision.map(Revision) },
    };
    Ok(Some(TxnGet { key: get.key.clone(), txn: txn.number, step }))
}

/// A node of 0.5.0 ignores `txn`, and serves a plain read.
fn encode_txn_get(TxnGet { key, txn: number, step }: TxnGet) -> pb::GetRequest {
    let mut txn = pb::TxnRead { number, ..Default::default() };
    match step {
        QueueStep::Read { conflicted_at } => txn.conflicted_revision = conflicted_at.map(|it| it.0),
        QueueStep::Wait { age } => {
            txn.age_ms = Some(age.as_millis().try_into().unwrap_or(u64::MAX))
        }
        QueueStep::Leave => txn.leave = true,
    }
    pb::GetRequest { key, txn: Some(txn), ..Default::default() }
}

fn decode_get(get: pb::GetRequest) -> Result<RequestBody, Failure> {
    if let Some(get) = decode_txn_get(&get)? {
        return Ok(RequestBody::TxnGet(Box::new(get)));
    }
    if get.with_expiry {
        return Err(malformed("get refused: inside a Call, with_expiry needs a range"));
    }
    let consistency = consistency((get.consistency, get.max_staleness_ms, get.on_follower))?;
    Ok(RequestBody::Get { consistency, at: at_revision(get.at_revision), key: get.key })
}

fn decode_range_body(range: pb::RangeRequest) -> Result<RequestBody, Failure> {
    Ok(match (range.with_expiry, decode_range(range)?) {
        (true, (query, consistency)) => {
            RequestBody::ExpiringRange { query, consistency, user: None }
        }
        (false, (query, consistency)) => RequestBody::Range { query, consistency, user: None },
    })
}

fn decode_load(wire: pb::LoadRequest) -> Result<Op, Failure> {
    let revision = Revision(wire.revision);
    if let Some(pb::LoadedLease { id, ttl_ms, keys }) = wire.lease {
        return Ok(Op::LoadLease(LoadLeaseOp { revision, id: LeaseId(id), ttl_ms, keys }));
    }
    let data = LoadData::from_bytes(wire.data);
    let data = data.map_err(|error| malformed(format!("load refused: {error}")))?;
    Ok(Op::Load(LoadOp { revision, data }))
}

pub(super) fn decode_member(wire: pb::Member) -> Result<Member, Failure> {
    let role = match pb::member::Role::try_from(wire.role) {
        Ok(pb::member::Role::Voter) => Role::Voter,
        Ok(pb::member::Role::Learner) => Role::Learner,
        Ok(pb::member::Role::Witness) => Role::Witness,
        Err(_) => {
            return Err(malformed(format!(
                "member refused: role {} of node {} is not known",
                wire.role, wire.node
            )));
        }
    };
    Ok(Member { node: NodeId(wire.node), role })
}

/// Encodes a member.
#[must_use]
pub fn encode_member(member: Member) -> pb::Member {
    let role = match member.role {
        Role::Voter => pb::member::Role::Voter,
        Role::Learner => pb::member::Role::Learner,
        Role::Witness => pb::member::Role::Witness,
    };
    pb::Member { node: member.node.0, role: role as i32 }
}

/// Encodes a request that is sent at `now`.
///
/// # Errors
/// [`Code::DeadlineExceeded`] (did not happen) when the deadline has passed, and
/// [`Code::Unsupported`] for a command that clients may not send.
pub fn encode_call(request: ShardRequest, now: Time) -> Result<pb::Call, Failure> {
    let left = request.deadline.since(now);
    if left.is_zero() {
        return Err(Failure::new(
            Code::DeadlineExceeded,
            format!("call {} was not sent: its deadline has passed", request.id),
        )
        .with_happened(atoll_base::Happened::No));
    }
    Ok(pb::Call {
        id: request.id,
        user: request.body.reader().map(|it| it.0),
        shard: request.shard.0,
        epoch: request.epoch.0,
        timeout_ms: u32::try_from(millis(left.min(TIMEOUT_MAX))).unwrap_or(u32::MAX),
        body: Some(encode_body(request.body)?),
    })
}

fn encode_body(body: RequestBody) -> Result<pb::call::Body, Failure> {
    use pb::call::Body;
    Ok(match body {
        RequestBody::Command(command) => encode_command(command)?,
        RequestBody::Get { key, at, consistency } => {
            let (consistency, max_staleness_ms, on_follower) = encode_consistency(consistency);
            Body::Get(pb::GetRequest {
                keyspace: String::new(),
                key,
                consistency,
                max_staleness_ms,
                on_follower,
                at_revision: at.unwrap_or_default().0,
                with_expiry: false,
                txn: None,
            })
        }
        RequestBody::TxnGet(get) => Body::Get(encode_txn_get(*get)),
        RequestBody::Range { query, consistency, .. } => {
            Body::Range(encode_range(query, consistency))
        }
        RequestBody::ExpiringRange { query, consistency, .. } => {
            Body::Range(pb::RangeRequest { with_expiry: true, ..encode_range(query, consistency) })
        }
        RequestBody::Watch(spec) => Body::Watch(encode_watch(spec)),
        RequestBody::CancelWatch { watch } => Body::Cancel(pb::CancelRequest { watch }),
        RequestBody::WatchCredit { watch } => {
            return Err(Failure::new(
                Code::Unsupported,
                format!("credit for watch {watch} is given by the node that sends its events"),
            ));
        }
        RequestBody::KeepAlive { leases } => encode_keep_alive(leases),
        RequestBody::Lease { id, keys } => encode_show(id, keys),
        RequestBody::LeaseOutside { id, ranges } => encode_outside(id, ranges),
        RequestBody::Leases { after, limit } => encode_list(after, limit),
        RequestBody::Lock { lock } => Body::Lock(pb::LockRequest { lock, ..Default::default() }),
        RequestBody::Locks { from, limit } => Body::LockList(pb::LockListRequest { from, limit }),
        RequestBody::Observe { lock } => {
            Body::Observe(pb::ObserveRequest { lock, ..Default::default() })
        }
        RequestBody::Stream(query) => Body::StreamQuery(stream::encode_query(query)),
        RequestBody::StreamView(it) => Body::StreamView(encoded::encode(|w| it.encode(w))),
        RequestBody::Transfer(to) => Body::Transfer(pb::TransferRequest { to: to.0 }),
        RequestBody::Members(members) => Body::Members(pb::MembersRequest {
            members: members.into_iter().map(encode_member).collect(),
        }),
        RequestBody::Scrub(step) => Body::Scrub(super::scrub::encode_request(step)),
        RequestBody::Report => Body::Report(pb::ReportRequest {}),
        RequestBody::Retire(ConfirmedMembers { epoch, index, term }) => {
            Body::Retire(pb::RetireRequest { epoch: epoch.0, index: index.0, term: term.0 })
        }
        RequestBody::Status => Body::Status(pb::StatusRequest {}),
        RequestBody::Check { compares } => encode_check(compares),
        RequestBody::Revision { range } => encode_revision(range),
        RequestBody::KeepHistory { range, from } => encode_keep_history(range, from),
        RequestBody::AsOf { range, time } => past::encode_as_of(range, time),
        RequestBody::KeyHistory { key, before } => past::encode_key_history(key, before),
        RequestBody::History => Body::History(pb::HistoryRequest {}),
        RequestBody::LeaseOwners { name } => Body::LeaseOwners(pb::LeaseOwnersRequest { name }),
        RequestBody::Quota(request) => Body::Quota(quota::encode_request(request)),
        RequestBody::ValidTokens => Body::ValidTokens(pb::ValidTokensRequest {}),
        RequestBody::AwaitResolved => Body::AwaitResolved(pb::AwaitResolvedRequest {}),
        RequestBody::NodeHealth => Body::NodeHealth(pb::NodeHealthRequest {}),
        RequestBody::Barrier { range } => Body::Barrier(barrier::encode_barrier(range)),
        RequestBody::Pause(pause) => Body::Pause(barrier::encode_pause(*pause)),
        RequestBody::Resume(resume) => Body::Resume(barrier::encode_resume(*resume)),
        RequestBody::Reserve(reservation) => encode_reserve(&reservation),
        RequestBody::DelayWrites { time } => encode_delay_writes(time),
        RequestBody::Leaderless(request) => Body::Leaderless(encode_request(request)),
    })
}

fn encode_command(command: Command) -> Result<pb::call::Body, Failure> {
    let description = command.op.describe();
    if description.proposer != Proposer::Client {
        return Err(leaders_own());
    }
    if description.is_sent_encoded() {
        return Ok(pb::call::Body::EncodedCommand(encoded::encode(|w| command.encode(w))));
    }
    encode_op(command.id, command.op)
}

/// Encodes a command of formats 1 to 3. Later commands get no arm here.
fn encode_op(id: Option<CommandId>, op: Op) -> Result<pb::call::Body, Failure> {
    use pb::call::Body;
    let (guards, op) = match op {
        Op::Guarded(GuardedOp { guards, op }) => (guards, *op),
        op => (Vec::new(), op),
    };
    let writes = matches!(op, Op::Put(_) | Op::ExpiringPut(..) | Op::Delete(_) | Op::Txn(_));
    if !guards.is_empty() && !writes {
        let text = "guards are for puts, deletes and transactions";
        return Err(Failure::new(Code::Unsupported, text));
    }
    let (name, guards) = (id.map(encode_id), encode_guards(guards));
    Ok(match op {
        Op::Put(put) => Body::Put(pb::PutRequest { id: name, guards, ..encode_put(put) }),
        Op::ExpiringPut(put, expiry) => {
            let (ttl_ms, expires_at_ms) = encode_expiry(expiry);
            Body::Put(pb::PutRequest { id: name, guards, ttl_ms, expires_at_ms, ..encode_put(put) })
        }
        Op::Delete(delete) => {
            Body::Delete(pb::DeleteRequest { id: name, guards, ..encode_delete(delete) })
        }
        Op::Txn(txn) => Body::Txn(pb::TxnRequest { id: name, guards, ..encode_txn(txn) }),
        Op::Compact { revision } => {
            Body::Compact(pb::CompactRequest { revision: revision.0, id: name })
        }
        Op::Lease(op) => encode_lease_op(id, &op).ok_or_else(no_message)?,
        Op::Load(LoadOp { revision, data }) => {
            let (revision, data) = (revision.0, data.to_bytes());
            Body::Load(pb::LoadRequest { id: name, revision, data, lease: None })
        }
        Op::LoadLease(LoadLeaseOp { revision, id, ttl_ms, keys }) => {
            let lease = Some(pb::LoadedLease { id: id.0, ttl_ms, keys });
            Body::Load(pb::LoadRequest {
                id: name,
                revision: revision.0,
                lease,
                ..Default::default()
            })
        }
        Op::Lock(op) => encode_lock_op(id, op).ok_or_else(no_message)?,
        Op::Intent(op) => encode_intent_op(id, op),
        Op::CommitOnce(op) => encode_commit_once(id, *op),
        Op::Stream(op) => {
            let command = Some(stream::encode_command(op).ok_or_else(no_message)?);
            Body::Stream(pb::StreamCall { id: name, command })
        }
        _ => return Err(no_message()),
    })
}

fn no_message() -> Failure {
    let text = "the command has no protobuf message and does not need a format after 3";
    Failure::new(Code::Unsupported, text)
}

fn leaders_own() -> Failure {
    let text = "only a shard's leader may propose expiries or raise fencing tokens";
    Failure::new(Code::Unsupported, text)
}
