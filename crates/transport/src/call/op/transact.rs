//! The client's side of `Kv.Transact`.

use atoll_api::{CommandId, TxnOp, TxnResult};
use atoll_base::{Code, Failure, KeyspaceId, Revision};
use atoll_cluster::Catalog;
use atoll_cluster::txn::Plan;
use atoll_wire::v1 as pb;

use super::{decode_results, encode_txn};
use crate::call::id::encode_id;
use crate::call::lock::encode_guards;

/// Encodes a transaction for the node that coordinates it; `None` if a keyspace has no name.
#[must_use]
pub fn encode_transact(
    id: CommandId,
    plan: Plan,
    catalog: &Catalog,
) -> Option<pb::TransactRequest> {
    // Consecutive items of one keyspace share a part, so that each list keeps its order.
    fn part(parts: &mut Vec<(KeyspaceId, TxnOp)>, keyspace: KeyspaceId) -> &mut TxnOp {
        if parts.last().is_none_or(|(last, _)| *last != keyspace) {
            parts.push((keyspace, TxnOp::default()));
        }
        &mut parts.last_mut().expect("it is not empty").1
    }
    let mut parts = Vec::new();
    plan.compares.into_iter().for_each(|(at, it)| part(&mut parts, at).compares.push(it));
    plan.then.into_iter().for_each(|(at, it)| part(&mut parts, at).then.push(it));
    plan.otherwise.into_iter().for_each(|(at, it)| part(&mut parts, at).otherwise.push(it));
    let mut request = pb::TransactRequest { id: Some(encode_id(id)), ..Default::default() };
    for (id, txn) in parts {
        let keyspace = catalog.keyspace_name(id)?.to_owned();
        request.parts.push(pb::TxnRequest { keyspace, ..encode_txn(txn) });
        request.keyspace_ids.push(id.0);
    }
    request.parts.first_mut()?.guards = encode_guards(plan.guards);
    Some(request)
}

/// Decodes the revision, whether the conditions held, and the results.
///
/// # Errors
/// `Internal` if it is malformed.
pub fn decode_transacted(
    wire: pb::TransactResponse,
) -> Result<(Revision, bool, Vec<TxnResult>), Failure> {
    decode_results(
        wire.txn.ok_or_else(|| Failure::new(Code::Internal, "the response has no result"))?,
    )
}
