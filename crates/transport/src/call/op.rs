//! Mutating operations and their replies.

pub(super) mod intent;
pub(super) mod transact;

use std::time::Duration;

use atoll_api::increment::Increment;
use atoll_api::{
    Compare, CompareTarget, DeleteOp, KeyValue, Op, PutOp, Relation, Reply, StreamReply,
    StreamStep, TxnOp, TxnResult, TxnStep,
};
use atoll_base::{Code, Failure, Revision, ShardId};
use atoll_cluster::Consistency;
use atoll_wire::v1 as pb;

use self::intent::encode_intent_reply;
use super::expiry::{decode_expiry, encode_expiry};
use super::lease::encode_lease_reply;
use super::lock::encode_lock_reply;
use super::read::{
    decode_key_value, decode_page, decode_range, encode_end, encode_page, encode_range, key_value,
    lease, range_end,
};
use super::{malformed, stream, stream_step};

/// Maximum nesting depth of transactions; bounds the decoder's recursion.
const TXN_DEPTH_MAX: usize = atoll_api::command_codec::DEPTH_MAX as usize;

/// Decodes a put request with its expiry.
///
/// # Errors
/// `InvalidArgument` if it has both a TTL and a time.
pub fn decode_put_op(wire: pb::PutRequest) -> Result<Op, Failure> {
    Ok(match decode_expiry(wire.ttl_ms, wire.expires_at_ms)? {
        Some(expiry) => Op::ExpiringPut(decode_put(wire), expiry),
        None => Op::Put(decode_put(wire)),
    })
}

/// Decodes a put request.
#[must_use]
pub fn decode_put(wire: pb::PutRequest) -> PutOp {
    PutOp {
        key: wire.key,
        value: wire.value,
        lease: lease(wire.lease),
        prev_kv: wire.prev_kv,
        ignore_value: wire.ignore_value,
        ignore_lease: wire.ignore_lease,
    }
}

pub(super) fn encode_put(op: PutOp) -> pb::PutRequest {
    pb::PutRequest {
        keyspace: String::new(),
        key: op.key,
        value: op.value,
        lease: op.lease.unwrap_or_default().0,
        prev_kv: op.prev_kv,
        ignore_value: op.ignore_value,
        ignore_lease: op.ignore_lease,
        ttl_ms: 0,
        expires_at_ms: 0,
        id: None,
        guards: Vec::new(),
    }
}

/// Decodes a delete request.
#[must_use]
pub fn decode_delete(wire: pb::DeleteRequest) -> DeleteOp {
    DeleteOp { end: range_end(&wire.start, wire.end), key: wire.start, prev_kv: wire.prev_kv }
}

pub(super) fn encode_delete(op: DeleteOp) -> pb::DeleteRequest {
    pb::DeleteRequest {
        keyspace: String::new(),
        start: op.key,
        end: encode_end(op.end),
        prev_kv: op.prev_kv,
        id: None,
        guards: Vec::new(),
    }
}

/// Decodes a transaction request.
///
/// # Errors
/// [`Code::InvalidArgument`] for an unknown compare or step, or for too deep nesting.
pub fn decode_txn(wire: pb::TxnRequest) -> Result<TxnOp, Failure> {
    decode_nested(wire, 1)
}

/// Refuses the fields of steps that only the whole transaction can have. Not for a `Call`, whose
/// shard selects the keyspace.
///
/// # Errors
/// [`Code::InvalidArgument`] for a step with an id or another keyspace.
pub fn check_steps(txn: &pb::TxnRequest, keyspace: &str) -> Result<(), Failure> {
    use pb::txn_step::Step;
    for step in txn.then.iter().chain(&txn.otherwise).filter_map(|it| it.step.as_ref()) {
        let (named, id) = match step {
            Step::Put(put) => (&put.keyspace, put.id),
            Step::Increment(increment) => (&increment.keyspace, increment.id),
            Step::Delete(delete) => (&delete.keyspace, delete.id),
            Step::Range(range) => (&range.keyspace, None),
            Step::Publish(publish) => (&publish.keyspace, None),
            Step::Txn(inner) => {
                check_steps(inner, keyspace)?;
                (&inner.keyspace, inner.id)
            }
            Step::Ack(_)
            | Step::Reject(_)
            | Step::Postpone(_)
            | Step::PublishNamed(_)
            | Step::CancelNamed(_)
            | Step::Nak(_)
            | Step::Cancel(_)
            | Step::PublishAt(_) => continue,
        };
        if !named.is_empty() && named != keyspace {
            return Err(malformed(format!(
                "transaction in keyspace {keyspace} refused: a step names keyspace {named}"
            )));
        }
        if id.is_some() {
            return Err(malformed("transaction refused: a step has an id of its own"));
        }
    }
    Ok(())
}

fn decode_nested(wire: pb::TxnRequest, depth: usize) -> Result<TxnOp, Failure> {
    if depth > TXN_DEPTH_MAX {
        return Err(malformed(format!(
            "transaction refused: it is nested deeper than {TXN_DEPTH_MAX} levels"
        )));
    }
    let steps = |steps: Vec<pb::TxnStep>| -> Result<Vec<TxnStep>, Failure> {
        steps.into_iter().map(|step| decode_step(step, depth)).collect()
    };
    Ok(TxnOp {
        compares: wire.compare.into_iter().map(decode_compare).collect::<Result<_, _>>()?,
        then: steps(wire.then)?,
        otherwise: steps(wire.otherwise)?,
    })
}

fn decode_step(wire: pb::TxnStep, depth: usize) -> Result<TxnStep, Failure> {
    use pb::txn_step::Step;
    let guards = match &wire.step {
        Some(Step::Put(put)) => &put.guards[..],
        Some(Step::Increment(increment)) => &increment.guards,
        Some(Step::Delete(delete)) => &delete.guards,
        Some(Step::Txn(txn)) => &txn.guards,
        Some(Step::Range(_) | Step::Publish(_) | Step::Ack(_) | Step::Nak(_))
        | Some(
            Step::Cancel(_)
            | Step::PublishAt(_)
            | Step::Reject(_)
            | Step::Postpone(_)
            | Step::PublishNamed(_)
            | Step::CancelNamed(_),
        )
        | None => &[],
    };
    // Ignoring the guard would allow the write that it must prevent.
    if !guards.is_empty() {
        return Err(malformed("transaction refused: a step has guards of its own"));
    }
    match wire.step {
        Some(Step::Put(put)) => Ok(match decode_expiry(put.ttl_ms, put.expires_at_ms)? {
            Some(expiry) => TxnStep::ExpiringPut(decode_put(put), expiry),
            None => TxnStep::Put(decode_put(put)),
        }),
        Some(Step::Increment(increment)) => Ok(TxnStep::Increment(decode_increment(increment))),
        Some(Step::Delete(delete)) => Ok(TxnStep::Delete(decode_delete(delete))),
        Some(Step::Range(range)) if range.with_expiry => {
            Err(malformed("transaction refused: a step takes no with_expiry; use Range"))
        }
        Some(Step::Range(range)) => Ok(TxnStep::Range(decode_range(range)?.0)),
        Some(Step::Txn(txn)) => Ok(TxnStep::Txn(decode_nested(txn, depth + 1)?)),
        Some(Step::Publish(publish)) => {
            stream_step::decode_publish_step(publish).map(TxnStep::Stream)
        }
        Some(Step::Ack(ack)) => {
            Ok(TxnStep::Stream(StreamStep::Ack(stream::decode_delivery_id(ack))))
        }
        Some(Step::PublishAt(it)) => stream_step::decode_publish_at(it).map(TxnStep::Stream),
        Some(Step::Cancel(it)) => {
            Ok(TxnStep::Stream(StreamStep::Cancel { stream: it.stream, job: it.job.parse()? }))
        }
        Some(Step::Nak(pb::StreamNak { delivery, pause_ms, reason })) => {
            let delivery = stream::decode_delivery_id(delivery.unwrap_or_default());
            Ok(TxnStep::Stream(StreamStep::nak_with_reason(delivery, pause_ms, &reason)))
        }
        Some(Step::Reject(it)) => Ok(TxnStep::Stream(stream_step::decode_reject(it))),
        Some(Step::Postpone(it)) => stream_step::decode_postpone(it).map(TxnStep::Stream),
        Some(Step::PublishNamed(pb::StreamPublishNamed { stream, job })) => {
            Ok(TxnStep::Stream(StreamStep::PublishNamed {
                stream,
                job: stream_step::decode_named_job(job)?,
            }))
        }
        Some(Step::CancelNamed(pb::StreamCancelNamed { stream, name })) => {
            Ok(TxnStep::Stream(StreamStep::CancelNamed { stream, name }))
        }
        None => Err(malformed("transaction refused: a step is empty or unknown")),
    }
}

/// Decodes an increment, without its id and guards.
#[must_use]
pub fn decode_increment(wire: pb::IncrementRequest) -> Increment {
    let mut increment = Increment::new(wire.key, wire.amount.unwrap_or(1));
    (increment.min, increment.max, increment.ttl_ms) = (wire.min, wire.max, wire.ttl_ms);
    increment
}

pub(super) fn decode_compare(wire: pb::Compare) -> Result<Compare, Failure> {
    use pb::compare::{Relation as WireRelation, Target};
    let is_value = wire.target == Target::Value as i32;
    if is_value && wire.number != 0 || !is_value && !wire.value.is_empty() {
        return Err(malformed("compare refused: target VALUE takes value, all others number"));
    }
    let target = match Target::try_from(wire.target) {
        Ok(Target::Version) => CompareTarget::Version(wire.number),
        Ok(Target::CreateRevision) => CompareTarget::Create(Revision(wire.number)),
        Ok(Target::ModRevision) => CompareTarget::Mod(Revision(wire.number)),
        Ok(Target::Value) => CompareTarget::Value(wire.value),
        Ok(Target::Lease) => CompareTarget::Lease(wire.number),
        Ok(Target::Count) => CompareTarget::Count(wire.number),
        Err(_) => {
            let target = wire.target;
            return Err(malformed(format!(
                "transaction refused: compare target {target} is not known"
            )));
        }
    };
    let relation = match WireRelation::try_from(wire.relation) {
        Ok(WireRelation::Equal) => Relation::Equal,
        Ok(WireRelation::NotEqual) => Relation::NotEqual,
        Ok(WireRelation::Less) => Relation::Less,
        Ok(WireRelation::Greater) => Relation::Greater,
        Err(_) => {
            let relation = wire.relation;
            return Err(malformed(format!(
                "transaction refused: compare relation {relation} is not known"
            )));
        }
    };
    Ok(Compare { end: range_end(&wire.key, wire.end), key: wire.key, target, relation })
}

pub(super) fn encode_txn(op: TxnOp) -> pb::TxnRequest {
    pb::TxnRequest {
        keyspace: String::new(),
        compare: op.compares.into_iter().map(encode_compare).collect(),
        then: op.then.into_iter().map(encode_step).collect(),
        otherwise: op.otherwise.into_iter().map(encode_step).collect(),
        id: None,
        guards: Vec::new(),
    }
}

fn encode_step(step: TxnStep) -> pb::TxnStep {
    use pb::txn_step::Step;
    let step = match step {
        TxnStep::Put(put) => Step::Put(encode_put(put)),
        TxnStep::ExpiringPut(put, expiry) => {
            let (ttl_ms, expires_at_ms) = encode_expiry(expiry);
            Step::Put(pb::PutRequest { ttl_ms, expires_at_ms, ..encode_put(put) })
        }
        TxnStep::Increment(it) => Step::Increment(pb::IncrementRequest {
            key: it.key,
            amount: Some(it.amount),
            min: it.min,
            max: it.max,
            ttl_ms: it.ttl_ms,
            ..pb::IncrementRequest::default()
        }),
        TxnStep::Delete(delete) => Step::Delete(encode_delete(delete)),
        TxnStep::Range(query) => Step::Range(encode_range(query, Consistency::Linearizable)),
        TxnStep::Txn(txn) => Step::Txn(encode_txn(txn)),
        TxnStep::Stream(step) => return pb::TxnStep { step: stream_step::encode_step(step) },
    };
    pb::TxnStep { step: Some(step) }
}

pub(super) fn encode_compare(compare: Compare) -> pb::Compare {
    use pb::compare::{Relation as WireRelation, Target};
    let mut wire =
        pb::Compare { key: compare.key, end: encode_end(compare.end), ..Default::default() };
    let target = match compare.target {
        CompareTarget::Version(n) => (Target::Version, n),
        CompareTarget::Create(r) => (Target::CreateRevision, r.0),
        CompareTarget::Mod(r) => (Target::ModRevision, r.0),
        CompareTarget::Lease(n) => (Target::Lease, n),
        CompareTarget::Count(n) => (Target::Count, n),
        CompareTarget::Value(value) => {
            wire.value = value;
            (Target::Value, 0)
        }
    };
    (wire.target, wire.number) = (target.0 as i32, target.1);
    wire.relation = match compare.relation {
        Relation::Equal => WireRelation::Equal,
        Relation::NotEqual => WireRelation::NotEqual,
        Relation::Less => WireRelation::Less,
        Relation::Greater => WireRelation::Greater,
    } as i32;
    wire
}

/// Encodes a reply.
///
/// # Errors
/// The failure in the reply, if the command failed.
pub fn encode_reply(reply: Reply) -> Result<pb::response::Body, Failure> {
    use pb::response::Body;
    Ok(match reply {
        Reply::Put { revision, previous } => Body::Put(put_response(revision, previous)),
        Reply::Delete { revision, deleted, previous } => {
            Body::Delete(delete_response(revision, deleted, previous))
        }
        Reply::Txn { revision, succeeded, results } => {
            Body::Txn(encode_results(revision, succeeded, results))
        }
        Reply::Compact { revision, compacted } => {
            Body::Compact(pb::CompactResponse { revision: revision.0, compacted: compacted.0 })
        }
        Reply::Reshaped { revision } => {
            let text = format!("a split or merge at revision {revision} was sent to a client");
            return Err(Failure::new(Code::Internal, text));
        }
        Reply::SessionsExpired { count } => {
            return Err(Failure::new(
                Code::Internal,
                format!("the expiry of {count} sessions was sent to a client"),
            ));
        }
        Reply::Lease(reply) => encode_lease_reply(reply),
        Reply::Lock(reply) => encode_lock_reply(reply)?,
        Reply::Intent(reply) => encode_intent_reply(reply),
        Reply::CommittedOnce { revision, succeeded, attempt } => {
            intent::encode_committed_once(attempt, encode_results(revision, succeeded, Vec::new()))
        }
        Reply::Stream(reply) => Body::Stream(stream::encode_reply(reply)),
        Reply::Pull(reply) => Body::Stream(super::pull::encode_reply(&reply)),
        Reply::Failed(failure) | Reply::FailedAt(failure, _) => return Err(failure),
        // Replies that are newer than format 3.
        reply => Body::EncodedReply(super::encoded::encode(|w| reply.encode(w))),
    })
}

fn put_response(revision: Revision, previous: Option<KeyValue>) -> pb::PutResponse {
    pb::PutResponse { revision: revision.0, prev_kv: previous.map(key_value) }
}

fn delete_response(
    revision: Revision,
    deleted: u64,
    previous: Vec<KeyValue>,
) -> pb::DeleteResponse {
    let prev_kvs = previous.into_iter().map(key_value).collect();
    pb::DeleteResponse { revision: revision.0, deleted, prev_kvs }
}

fn encode_results(revision: Revision, succeeded: bool, results: Vec<TxnResult>) -> pb::TxnResponse {
    use pb::txn_step_result::Result as Step;
    let encode = |result| match result {
        TxnResult::Put { previous } => Step::Put(put_response(revision, previous)),
        TxnResult::Delete { deleted, previous } => {
            Step::Delete(delete_response(revision, deleted, previous))
        }
        TxnResult::Range(page) => Step::Range(encode_page(page, Duration::ZERO, ShardId(0))),
        TxnResult::Stream(reply) => stream::encode_step_result(reply),
        TxnResult::Txn { succeeded, results } => {
            Step::Txn(encode_results(revision, succeeded, results))
        }
    };
    let results = results.into_iter().map(|it| pb::TxnStepResult { result: Some(encode(it)) });
    pb::TxnResponse { revision: revision.0, succeeded, results: results.collect(), time_ms: None }
}

pub(super) fn decode_put_reply(wire: pb::PutResponse) -> Reply {
    Reply::Put { revision: Revision(wire.revision), previous: wire.prev_kv.map(decode_key_value) }
}

pub(super) fn decode_delete_reply(wire: pb::DeleteResponse) -> Reply {
    Reply::Delete {
        revision: Revision(wire.revision),
        deleted: wire.deleted,
        previous: wire.prev_kvs.into_iter().map(decode_key_value).collect(),
    }
}

pub(super) fn decode_txn_reply(wire: pb::TxnResponse) -> Result<Reply, Failure> {
    let (revision, succeeded, results) = decode_results(wire)?;
    Ok(Reply::Txn { revision, succeeded, results })
}

fn decode_results(wire: pb::TxnResponse) -> Result<(Revision, bool, Vec<TxnResult>), Failure> {
    let results = wire.results.into_iter().map(decode_result).collect::<Result<_, _>>()?;
    Ok((Revision(wire.revision), wire.succeeded, results))
}

fn decode_result(wire: pb::TxnStepResult) -> Result<TxnResult, Failure> {
    use pb::txn_step_result::Result as Step;
    Ok(match wire.result {
        Some(Step::Put(put)) => TxnResult::Put { previous: put.prev_kv.map(decode_key_value) },
        Some(Step::Delete(delete)) => TxnResult::Delete {
            deleted: delete.deleted,
            previous: delete.prev_kvs.into_iter().map(decode_key_value).collect(),
        },
        Some(Step::Range(range)) => TxnResult::Range(decode_page(range)),
        Some(Step::Publish(all)) => TxnResult::Stream(stream::decode_published(all)),
        Some(Step::Ack(pb::StreamDone {})) => TxnResult::Stream(StreamReply::Done),
        Some(Step::Txn(txn)) => TxnResult::Txn {
            succeeded: txn.succeeded,
            results: txn.results.into_iter().map(decode_result).collect::<Result<_, _>>()?,
        },
        None => {
            return Err(Failure::new(
                Code::Internal,
                "transaction response has a result of an unknown kind",
            ));
        }
    })
}
