//! Translates etcd's transactions and their results.

use atoll_api::{Compare, CompareTarget, KeyEnd, Relation, TxnOp, TxnResult, TxnStep};
use atoll_base::Revision;
use atoll_gateway::etcd::translate;
use atoll_wire::etcd::etcdserverpb as pb;
use pb::compare::{CompareResult, CompareTarget as Target, TargetUnion};
use pb::request_op::Request;
use pb::response_op::Response;
use tonic::{Code, Status};

use super::range::Plan;

/// The shape of both branches, needed to encode the response.
pub(super) struct Outline {
    then: Vec<Step>,
    otherwise: Vec<Step>,
}

enum Step {
    Range(Plan),
    Put,
    Delete,
    Txn(Outline),
}

impl Outline {
    /// Whether a step of either branch reads a past revision.
    pub(super) fn reads_past(&self) -> bool {
        self.then.iter().chain(&self.otherwise).any(|step| match step {
            Step::Range(plan) => plan.revision().is_some(),
            Step::Txn(inner) => inner.reads_past(),
            Step::Put | Step::Delete => false,
        })
    }

    /// Whether a step of either branch may read several keys.
    pub(super) fn reads_range(&self) -> bool {
        self.then.iter().chain(&self.otherwise).any(|step| match step {
            Step::Range(plan) => plan.query.end != KeyEnd::Single,
            Step::Txn(inner) => inner.reads_range(),
            Step::Put | Step::Delete => false,
        })
    }

    /// The oldest past revision that the transaction has read, if it has changed nothing and can thus
    /// still be refused.
    pub(super) fn oldest_read(&self, succeeded: bool, results: &[TxnResult]) -> Option<Revision> {
        if results.iter().any(changes) {
            return None;
        }
        let steps = if succeeded { &self.then } else { &self.otherwise };
        let read = steps.iter().zip(results).filter_map(|step| match step {
            (Step::Range(plan), _) => plan.revision(),
            (Step::Txn(inner), TxnResult::Txn { succeeded, results }) => {
                inner.oldest_read(*succeeded, results)
            }
            (Step::Put | Step::Delete | Step::Txn(_), _) => None,
        });
        read.min()
    }
}

/// Converts a validated transaction for the state machine.
pub(super) fn decode(wire: pb::TxnRequest) -> (TxnOp, Outline) {
    let (then, then_outline) = decode_steps(wire.success);
    let (otherwise, otherwise_outline) = decode_steps(wire.failure);
    let compares = wire.compare.into_iter().map(decode_compare).collect();
    let op = TxnOp { compares, then, otherwise };
    (op, Outline { then: then_outline, otherwise: otherwise_outline })
}

fn decode_steps(ops: Vec<pb::RequestOp>) -> (Vec<TxnStep>, Vec<Step>) {
    let step = |op: pb::RequestOp| {
        Some(match op.request? {
            Request::RequestRange(wire) => {
                let plan = Plan::new(wire);
                (TxnStep::Range(plan.query.clone()), Step::Range(plan))
            }
            Request::RequestPut(wire) => (TxnStep::Put(translate::put(wire)), Step::Put),
            Request::RequestDeleteRange(wire) => {
                (TxnStep::Delete(translate::delete(wire)), Step::Delete)
            }
            Request::RequestTxn(wire) => {
                let (op, outline) = decode(wire);
                (TxnStep::Txn(op), Step::Txn(outline))
            }
        })
    };
    // Preallocated: `filter_map` gives no size hint, and most branches have one step.
    let (mut steps, mut outline) = (Vec::with_capacity(ops.len()), Vec::with_capacity(ops.len()));
    for (step, outlined) in ops.into_iter().filter_map(step) {
        steps.push(step);
        outline.push(outlined);
    }
    (steps, outline)
}

fn decode_compare(wire: pb::Compare) -> Compare {
    let relation = match wire.result() {
        CompareResult::Equal => Relation::Equal,
        CompareResult::Greater => Relation::Greater,
        CompareResult::Less => Relation::Less,
        CompareResult::NotEqual => Relation::NotEqual,
    };
    let number = match &wire.target_union {
        Some(
            TargetUnion::Version(n)
            | TargetUnion::CreateRevision(n)
            | TargetUnion::ModRevision(n)
            | TargetUnion::Lease(n),
        ) => *n,
        Some(TargetUnion::Value(_)) | None => 0,
    };
    let end = translate::range_end(&wire.key, wire.range_end.clone());
    let target = wire.target();
    if number < 0 && !matches!(target, Target::Value | Target::Lease) {
        // Stored numbers are never negative, so they always compare as greater.
        let relation = match relation {
            Relation::Greater | Relation::NotEqual => Relation::NotEqual,
            Relation::Less | Relation::Equal => Relation::Equal,
        };
        return Compare { key: wire.key, end, target: CompareTarget::Version(u64::MAX), relation };
    }
    let number = number as u64;
    let target = match target {
        Target::Version => CompareTarget::Version(number),
        Target::Create => CompareTarget::Create(Revision(number)),
        Target::Mod => CompareTarget::Mod(Revision(number)),
        Target::Lease => CompareTarget::Lease(number),
        Target::Value => CompareTarget::Value(match wire.target_union {
            Some(TargetUnion::Value(value)) => value,
            _ => bytes::Bytes::new(),
        }),
    };
    Compare { key: wire.key, end, target, relation }
}

/// Encodes the response. An operation's header has the transaction's revision from the first write
/// on, and the previous revision before that.
pub(super) fn encode(
    outline: &Outline,
    succeeded: bool,
    results: Vec<TxnResult>,
    revision: Revision,
) -> Result<pb::TxnResponse, Status> {
    let before = match results.iter().any(changes) {
        true => revision.prev(),
        false => revision,
    };
    let mut seen = Seen { now: before, after: revision };
    encode_side(outline, succeeded, results, &mut seen)
}

struct Seen {
    now: Revision,
    after: Revision,
}

impl Seen {
    fn header(&self) -> Option<pb::ResponseHeader> {
        Some(pb::ResponseHeader { revision: self.now.0 as i64, ..Default::default() })
    }
}

fn changes(result: &TxnResult) -> bool {
    match result {
        TxnResult::Put { .. } => true,
        TxnResult::Delete { deleted, .. } => *deleted > 0,
        TxnResult::Range(_) | TxnResult::Stream(_) => false,
        TxnResult::Txn { results, .. } => results.iter().any(changes),
    }
}

fn encode_side(
    outline: &Outline,
    succeeded: bool,
    results: Vec<TxnResult>,
    seen: &mut Seen,
) -> Result<pb::TxnResponse, Status> {
    let steps = if succeeded { &outline.then } else { &outline.otherwise };
    let mut responses = Vec::with_capacity(results.len());
    for (step, result) in steps.iter().zip(results) {
        if !matches!(result, TxnResult::Txn { .. }) && changes(&result) {
            seen.now = seen.after;
        }
        let response = match (step, result) {
            (Step::Put, TxnResult::Put { previous }) => Response::ResponsePut(pb::PutResponse {
                header: seen.header(),
                prev_kv: previous.map(translate::key_value),
            }),
            (Step::Delete, TxnResult::Delete { deleted, previous }) => {
                Response::ResponseDeleteRange(pb::DeleteRangeResponse {
                    header: seen.header(),
                    deleted: deleted as i64,
                    prev_kvs: previous.into_iter().map(translate::key_value).collect(),
                })
            }
            (Step::Range(plan), TxnResult::Range(page)) => {
                let Some(found) = plan.whole(page) else { return Err(too_much()) };
                let header = seen.header();
                Response::ResponseRange(pb::RangeResponse { header, ..plan.finish(found) })
            }
            (Step::Txn(inner), TxnResult::Txn { succeeded, results }) => {
                Response::ResponseTxn(pb::TxnResponse {
                    header: Some(pb::ResponseHeader::default()),
                    ..encode_side(inner, succeeded, results, seen)?
                })
            }
            (Step::Put | Step::Delete | Step::Range(_) | Step::Txn(_), _) => {
                return Err(atoll_gateway::etcd::refusal::unexpected("a step of a transaction"));
            }
        };
        responses.push(pb::ResponseOp { response: Some(response) });
    }
    Ok(pb::TxnResponse { header: None, succeeded, responses })
}

/// The transaction was applied, but a range result is too large to return. From cluster format 8 on,
/// the shard refuses such a transaction instead.
fn too_much() -> Status {
    let text = "etcdserver: txn was applied, but a range in it exceeds one page";
    Status::new(Code::ResourceExhausted, text)
}
