//! `Kv.Transact`: this node coordinates a transaction over any keyspaces, under the caller's id.

use atoll_base::{Code, Failure, Feature};
use atoll_client::{Client, OnceResponse, TxnResponse};
use atoll_cluster::txn::Plan;
use atoll_gateway::access::grpc::login_of;
use atoll_state_machine::{CommandId, Op, Reply};
use atoll_transport::call::{check_steps, command_id, decode_txn, encode_reply};
use atoll_wire::v1 as pb;
use tonic::{Request, Status};

use super::kv::{guards_of, invalid, keyspace_of, mismatch, refused};

const CALL: &str = "/atoll.v1.Kv/Transact";
/// Bounds the checks of leases and the lookups of keyspaces for one request.
const PARTS_MAX: usize = 65_536;

pub(super) async fn run(
    client: &Client,
    mut request: Request<pb::TransactRequest>,
) -> Result<pb::TransactResponse, Status> {
    let login = login_of(&request)?;
    let pb::TransactRequest { id, parts, outcome_only, keyspace_ids } =
        std::mem::take(request.get_mut());
    let id = id_of(id)?;
    if parts.len() > PARTS_MAX || ![0, parts.len()].contains(&keyspace_ids.len()) {
        let (parts, ids) = (parts.len(), keyspace_ids.len());
        return Err(invalid(format!(
            "transaction refused: it has {parts} parts, limit {PARTS_MAX}, and {ids} keyspace_ids"
        )));
    }
    let mut plan = Plan::default();
    for (number, mut part) in parts.into_iter().enumerate() {
        if part.id.is_some() {
            return Err(invalid("transaction refused: a part has an id of its own"));
        }
        let keyspace = keyspace_of(client, &request, &part.keyspace);
        let (name, id) = (keyspace.name(), keyspace.id().await.map_err(refused)?);
        if let Some(wanted) = keyspace_ids.get(number).filter(|wanted| **wanted != id.0) {
            let text = format!("keyspace {name} has id {id}, not {wanted}");
            return Err(refused(Failure::new(Code::NotFound, text)));
        }
        plan.guards.extend(guards_of(&keyspace, std::mem::take(&mut part.guards)).await?);
        let txn = check_steps(&part, name).and_then(|()| decode_txn(part)).map_err(refused)?;
        login.check_attachments(CALL, name, &Op::Txn(txn.clone())).await.map_err(refused)?;
        let Plan { compares, then, otherwise, .. } = Plan::of(id, txn);
        plan.compares.extend(compares);
        plan.then.extend(then);
        plan.otherwise.extend(otherwise);
    }
    plan.anchor().map_err(refused)?;
    client.catalog().format().require_feature(Feature::CommitOnce).map_err(refused)?;
    let caller = keyspace_of(client, &request, "").on_behalf_of(&login.user().unwrap_or_default());
    let done = match outcome_only {
        true => caller.outcome_once(&plan, id).await,
        false => Box::pin(caller.commit_once(&plan, id)).await,
    };
    encode(done.map_err(refused)?)
}

fn id_of(wire: Option<pb::CommandId>) -> Result<CommandId, Status> {
    let is_valid = |id: &CommandId| id.client.0 != 0 && id.first_unacknowledged <= id.sequence;
    wire.map(command_id).filter(is_valid).ok_or_else(|| {
        invalid(
            "transaction refused: its id needs a random client, and a sequence from 1 on that is \
             not below first_unacknowledged",
        )
    })
}

fn encode(done: OnceResponse) -> Result<pb::TransactResponse, Status> {
    let TxnResponse { shard, revision, succeeded, results } = done.txn;
    match encode_reply(Reply::Txn { revision, succeeded, results }).map_err(refused)? {
        pb::response::Body::Txn(txn) => {
            Ok(pb::TransactResponse { txn: Some(txn), shard: shard.0, repeated: done.is_repeated })
        }
        _ => Err(mismatch()),
    }
}
