//! Steps of transactions over several shards.

use atoll_api::{
    CommandId, CommitOnceOp, CommitRecord, Decision, Guard, IntentOp, IntentReply, Op, PartKey,
    Reply, TxnId, TxnOp,
};
use atoll_base::{ClientId, Failure, KeyspaceId, Revision, Sequence, Timestamp};
use atoll_wire::v1 as pb;
use pb::call::Body as CallBody;
use pb::response::Body as WireResponse;

use super::{decode_results, decode_txn, encode_results, encode_txn};
use crate::call::id::{command_id, encode_id};
use crate::call::lock::{decode_guards, encode_guards};
use crate::call::malformed;

pub(in crate::call) fn encode_name(txn: TxnId) -> Option<pb::TxnName> {
    Some(pb::TxnName { client: txn.client.0, sequence: txn.sequence.0 })
}

pub(in crate::call) fn decode_name(wire: Option<pb::TxnName>) -> Result<TxnId, Failure> {
    match wire {
        Some(pb::TxnName { client, sequence }) if sequence > 0 => {
            Ok(TxnId { client: ClientId(client), sequence: Sequence(sequence) })
        }
        _ => Err(malformed("step of a transaction refused: it names no transaction")),
    }
}

pub(in crate::call) fn encode_key(key: PartKey) -> pb::PartKey {
    pb::PartKey { keyspace_id: key.keyspace.0, key: key.key }
}

pub(in crate::call) fn decode_key(wire: pb::PartKey) -> PartKey {
    PartKey { keyspace: KeyspaceId(wire.keyspace_id), key: wire.key }
}

fn encode_part(part: TxnOp, guards: Vec<Guard>) -> Option<pb::TxnRequest> {
    Some(pb::TxnRequest { guards: encode_guards(guards), ..encode_txn(part) })
}

fn decode_part(wire: Option<pb::TxnRequest>) -> Result<(TxnOp, Vec<Guard>), Failure> {
    let mut wire = wire.unwrap_or_default();
    let guards = decode_guards(std::mem::take(&mut wire.guards))?;
    Ok((decode_txn(wire)?, guards))
}

pub(in crate::call) fn decode_prepare(wire: pb::PrepareRequest) -> Result<IntentOp, Failure> {
    let anchor = decode_key(wire.anchor.unwrap_or_default());
    let (part, guards) = decode_part(wire.part)?;
    Ok(IntentOp::Prepare { txn: decode_name(wire.txn)?, key: wire.key, anchor, part, guards })
}

pub(in crate::call) fn decode_commit(wire: pb::CommitRequest) -> Result<Op, Failure> {
    let anchor = decode_key(wire.anchor.unwrap_or_default());
    let (part, guards) = decode_part(wire.part)?;
    let intents = wire.intents.into_iter().map(decode_key).collect();
    let (succeeded, after) = (wire.succeeded, wire.after_ms.map(Timestamp));
    Ok(match wire.request.map(command_id) {
        None => Op::Intent(IntentOp::Commit { anchor, intents, part, guards, after }),
        Some(request) => {
            // A commit that stores its results travels in the log's encoding.
            let op = CommitOnceOp {
                request,
                succeeded,
                stores_results: false,
                anchor,
                intents,
                part,
                guards,
                after,
            };
            Op::CommitOnce(Box::new(op))
        }
    })
}

pub(in crate::call) fn encode_commit_once(id: Option<CommandId>, op: CommitOnceOp) -> CallBody {
    CallBody::Commit(pb::CommitRequest {
        id: id.map(encode_id),
        anchor: Some(encode_key(op.anchor)),
        intents: op.intents.into_iter().map(encode_key).collect(),
        part: encode_part(op.part, op.guards),
        request: Some(encode_id(op.request)),
        succeeded: op.succeeded,
        after_ms: op.after.map(|it| it.0),
    })
}

pub(in crate::call) fn decode_resolve(wire: pb::ResolveRequest) -> Result<IntentOp, Failure> {
    let decision = if wire.commit { Decision::Commit } else { Decision::Abort };
    Ok(IntentOp::Resolve { txn: decode_name(wire.txn)?, key: wire.key, decision, time: None })
}

pub(in crate::call) fn decode_outcome(wire: pb::OutcomeRequest) -> Result<IntentOp, Failure> {
    Ok(IntentOp::Outcome { txn: decode_name(wire.txn)?, key: wire.key })
}

pub(in crate::call) fn decode_forget(wire: pb::ForgetRequest) -> Result<IntentOp, Failure> {
    Ok(IntentOp::Forget { txn: decode_name(wire.txn)?, key: wire.key })
}

pub(in crate::call) fn encode_intent_op(id: Option<CommandId>, op: IntentOp) -> CallBody {
    let id = id.map(encode_id);
    match op {
        IntentOp::Prepare { txn, key, anchor, part, guards } => {
            CallBody::Prepare(pb::PrepareRequest {
                key,
                id,
                txn: encode_name(txn),
                anchor: Some(encode_key(anchor)),
                part: encode_part(part, guards),
            })
        }
        IntentOp::Commit { anchor, intents, part, guards, after } => {
            CallBody::Commit(pb::CommitRequest {
                id,
                anchor: Some(encode_key(anchor)),
                intents: intents.into_iter().map(encode_key).collect(),
                part: encode_part(part, guards),
                after_ms: after.map(|it| it.0),
                ..Default::default()
            })
        }
        // With a time it travels in the log's encoding.
        IntentOp::Resolve { txn, key, decision, .. } => CallBody::Resolve(pb::ResolveRequest {
            key,
            id,
            txn: encode_name(txn),
            commit: decision == Decision::Commit,
        }),
        // With a user it travels in the log's encoding.
        IntentOp::Outcome { txn, key } | IntentOp::OutcomeFor { txn, key, .. } => {
            CallBody::Outcome(pb::OutcomeRequest { id, key, txn: encode_name(txn) })
        }
        IntentOp::Forget { txn, key } => {
            CallBody::Forget(pb::ForgetRequest { id, key, txn: encode_name(txn) })
        }
    }
}

pub(in crate::call) fn encode_intent_reply(reply: IntentReply) -> WireResponse {
    let dated =
        |time: Option<Timestamp>, wire| pb::TxnResponse { time_ms: time.map(|it| it.0), ..wire };
    match reply {
        IntentReply::Prepared { revision, succeeded, results, time } => {
            WireResponse::Prepare(dated(time, encode_results(revision, succeeded, results)))
        }
        IntentReply::Committed { revision, succeeded, results, time } => {
            WireResponse::Commit(dated(time, encode_results(revision, succeeded, results)))
        }
        IntentReply::Resolved { revision, had_intent } => {
            WireResponse::Resolve(pb::ResolveResponse { revision: revision.0, had_intent })
        }
        IntentReply::Outcome(record) => WireResponse::Outcome(pb::OutcomeResponse {
            committed: record.is_some(),
            time_ms: record.as_ref().and_then(|it| it.time).map(|it| it.0),
            intents: record.unwrap_or_default().intents.into_iter().map(encode_key).collect(),
            ..Default::default()
        }),
        IntentReply::Forgotten => WireResponse::Forget(pb::ForgetResponse {}),
    }
}

pub(in crate::call) fn decode_prepared(wire: pb::TxnResponse) -> Result<Reply, Failure> {
    let time = wire.time_ms.map(Timestamp);
    let (revision, succeeded, results) = decode_results(wire)?;
    Ok(Reply::Intent(IntentReply::Prepared { revision, succeeded, results, time }))
}

pub(in crate::call) fn decode_committed(wire: pb::TxnResponse) -> Result<Reply, Failure> {
    let time = wire.time_ms.map(Timestamp);
    let (revision, succeeded, results) = decode_results(wire)?;
    Ok(Reply::Intent(IntentReply::Committed { revision, succeeded, results, time }))
}

pub(in crate::call) fn decode_resolved(wire: &pb::ResolveResponse) -> Reply {
    Reply::Intent(IntentReply::Resolved {
        revision: Revision(wire.revision),
        had_intent: wire.had_intent,
    })
}

pub(super) fn encode_committed_once(attempt: TxnId, outcome: pb::TxnResponse) -> WireResponse {
    let (attempt, outcome) = (encode_name(attempt), Some(outcome));
    WireResponse::Outcome(pb::OutcomeResponse {
        committed: true,
        intents: Vec::new(),
        attempt,
        outcome,
        time_ms: None,
    })
}

pub(in crate::call) fn decode_decision(wire: pb::OutcomeResponse) -> Reply {
    if let (Some(pb::TxnName { client, sequence }), Some(outcome)) = (wire.attempt, wire.outcome) {
        let attempt = TxnId { client: ClientId(client), sequence: Sequence(sequence) };
        let (revision, succeeded) = (Revision(outcome.revision), outcome.succeeded);
        return Reply::CommittedOnce { revision, succeeded, attempt };
    }
    let intents = wire.intents.into_iter().map(decode_key).collect();
    let record = CommitRecord { intents, time: wire.time_ms.map(Timestamp) };
    Reply::Intent(IntentReply::Outcome(wire.committed.then_some(record)))
}
