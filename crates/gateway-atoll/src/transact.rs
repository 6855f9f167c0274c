//! `Kv.Transact`: this node coordinates a transaction over any keyspaces, under the caller's id.

use std::time::{Duration, UNIX_EPOCH};

use atoll_api::refusal::keyspace_over_quota;
use atoll_api::{CommandId, Op, Refused, Reply, TxnOp};
use atoll_base::{Code, Failure, Timestamp};
use atoll_client::{Client, Keyspace, OnceResponse, QueuedJobId, TxnResponse};
use atoll_client_connection::ids::random;
use atoll_cluster::catalog::partitions::{PartitionedStreams, partition_of, partition_of_name};
use atoll_cluster::reservation::{Seniority, Tries};
use atoll_cluster::txn::Plan;
use atoll_gateway::access::Login;
use atoll_gateway::access::grpc::login_of;
use atoll_transport::call::{check_steps, decode_txn, encode_reply};
use atoll_wire::v1 as pb;
use tokio::time::Instant;
use tonic::{Request, Status};

use super::Services;
use super::refused_step::{Part, refused_txn};
use super::request::{guards_of, invalid, keyspace_of, mismatch, refused};
use super::response_size::shorten_results;
use atoll_transport::status::to_status_at;

const CALL: &str = "/atoll.v1.Kv/Transact";
/// Bounds the checks of leases and the lookups of keyspaces for one request.
const PARTS_MAX: usize = 65_536;

pub(super) async fn run(
    services: &Services,
    mut request: Request<pb::TransactRequest>,
) -> Result<pb::TransactResponse, Status> {
    let client = &services.client;
    let login = login_of(&request)?;
    let pb::TransactRequest {
        id,
        parts,
        outcome_only,
        keyspace_ids,
        priority,
        job_ids,
        number,
        queued_ms,
        worked_ms,
    } = std::mem::take(request.get_mut());
    let content = pb::TransactRequest { parts, ..Default::default() };
    let id = checked_id(services.id_for(id, &content))?;
    let (seniority, failed) = decode_priority(&priority, number)?;
    let (queued, worked) = (Duration::from_millis(queued_ms), worked_ms.map(Duration::from_millis));
    let tries = Tries { seniority, failed, queued, worked };
    let count = content.parts.len();
    if count > PARTS_MAX || ![0, count].contains(&keyspace_ids.len()) {
        let ids = keyspace_ids.len();
        return Err(invalid(format!(
            "transaction refused: it has {count} parts, limit {PARTS_MAX}, and {ids} keyspace_ids"
        )));
    }
    let mut plan = Plan::default();
    let mut parts = Vec::new();
    let mut keyspaces = Vec::new();
    for (number, wire) in content.parts.into_iter().enumerate() {
        let keyspace = keyspace_of(client, &request, &wire.keyspace);
        let guards = wire.guards.len();
        let txn = add_part(&mut plan, &login, &keyspace, keyspace_ids.get(number).copied(), wire);
        let txn = txn.await.map_err(|it| to_status_at(&it, Some(&format!("parts[{number}]"))))?;
        parts.push(Part { prefix: format!("parts[{number}]."), guards, txn });
        keyspaces.push(keyspace.name().to_owned());
    }
    plan.anchor().map_err(refused)?;
    let caller = keyspace_of(client, &request, "").on_behalf_of(&login.user().unwrap_or_default());
    // With `otherwise` steps, a transaction whose compares fail is not tried again.
    let tries = plan.otherwise.is_empty().then_some(tries);
    let deadline = caller.deadline();
    let done = match outcome_only {
        true => caller.outcome_once(&plan, id).await.map_err(Refused::from),
        false => Box::pin(caller.commit_once(&plan, id, tries)).await,
    };
    let done = done.map_err(|refused| match keyspace_over_quota(&refused.0) {
        Some(keyspace) => {
            let number = keyspaces.iter().position(|it| it == keyspace);
            to_status_at(&refused.0, number.map(|it| format!("parts[{it}]")).as_deref())
        }
        None => refused_txn(refused, &parts),
    });
    let mut response = encode(done?, tries)?;
    if let Some(txn) = &mut response.txn {
        name_partitions(txn, &plan, client.catalog().partitioned());
        if job_ids {
            name_jobs(txn, &plan, client, deadline).await;
        }
    }
    Ok(response)
}

/// Adds the job's id to the result of each publish, unless its partition is not known.
async fn name_jobs(txn: &mut pb::TxnResponse, plan: &Plan, client: &Client, deadline: Instant) {
    let steps = if txn.succeeded { &plan.then } else { &plan.otherwise };
    let streams = client.catalog().partitioned().clone();
    let mut jobs = Vec::new();
    for ((keyspace, step), result) in steps.iter().zip(&mut txn.results) {
        if let Some(step) = step.on_stream()
            && let Some(pb::txn_step_result::Result::Publish(published)) = &mut result.result
            && let Some(it) = published.messages.first_mut()
            && (it.partition.is_some() || streams.visible(*keyspace, step.stream()).is_none())
        {
            let id = QueuedJobId::new(it.partition, it.offset);
            jobs.push((*keyspace, step.stream(), id, &mut it.job));
        }
    }
    let ids = jobs.iter_mut().map(|(keyspace, stream, id, _)| (*keyspace, *stream, id));
    client.identify_jobs(ids.collect(), deadline).await;
    for (.., id, text) in jobs {
        *text = Some(id.to_string());
    }
}

/// Adds the partition to the result of each publish whose name, key, subject or id has selected it.
fn name_partitions(txn: &mut pb::TxnResponse, plan: &Plan, streams: &PartitionedStreams) {
    let steps = if txn.succeeded { &plan.then } else { &plan.otherwise };
    for ((keyspace, step), result) in steps.iter().zip(&mut txn.results) {
        if let Some(step) = step.on_stream()
            && let Some(message) = step.message()
            && let Some(pb::txn_step_result::Result::Publish(published)) = &mut result.result
            && let Some(appended) = published.messages.first_mut()
            && let Some(partitions) = streams.visible(*keyspace, step.stream())
        {
            let mut names = [&message.key, &message.subject].into_iter().chain(&message.id);
            let is_selected = names.any(|name| !name.is_empty());
            appended.partition = match step.job_name() {
                Some(name) => Some(partition_of_name(name, partitions.count)),
                None => is_selected.then(|| partition_of(message, partitions.count, 0)),
            };
        }
    }
}

fn checked_id(id: Option<CommandId>) -> Result<CommandId, Status> {
    let is_valid = |id: &CommandId| id.client.0 != 0 && id.first_unacknowledged <= id.sequence;
    id.filter(is_valid).ok_or_else(|| {
        invalid(
            "transaction refused: its id needs a random client, and a sequence from 1 on that is \
             not below first_unacknowledged",
        )
    })
}

async fn add_part(
    plan: &mut Plan,
    login: &Login,
    keyspace: &Keyspace,
    wanted_id: Option<u32>,
    mut wire: pb::TxnRequest,
) -> Result<TxnOp, Failure> {
    if wire.id.is_some() {
        let text = "transaction refused: a part has an id of its own";
        return Err(Failure::new(Code::InvalidArgument, text));
    }
    let (name, id) = (keyspace.name(), keyspace.id().await?);
    if let Some(wanted) = wanted_id.filter(|wanted| *wanted != id.0) {
        let text = format!("keyspace {name} has id {id}, not {wanted}");
        return Err(Failure::new(Code::NotFound, text));
    }
    plan.guards.extend(guards_of(keyspace, std::mem::take(&mut wire.guards)).await?);
    check_steps(&wire, name)?;
    let txn = decode_txn(wire)?;
    login.check_attachments(CALL, name, &Op::Txn(txn.clone())).await?;
    let Plan { compares, then, otherwise, .. } = Plan::of(id, txn.clone());
    plan.compares.extend(compares);
    plan.then.extend(then);
    plan.otherwise.extend(otherwise);
    Ok(txn)
}

/// Returns the transaction and its failed tries. An empty `priority` is that of one which begins now.
fn decode_priority(priority: &str, number: u64) -> Result<(Seniority, u32), Status> {
    if priority.is_empty() {
        let began = Timestamp(UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() as u64);
        let number = if number == 0 { random() } else { number };
        return Ok((Seniority { began, number }, 0));
    }
    let numbers = priority.splitn(4, '-').map(|number| u64::from_str_radix(number, 16).ok());
    match numbers.collect::<Option<Vec<_>>>().as_deref() {
        Some(&[began, number, failed]) if let Ok(failed) = failed.try_into() => {
            Ok((Seniority { began: Timestamp(began), number }, failed))
        }
        _ => Err(invalid("transaction refused: its priority is not that of a response")),
    }
}

/// The field `priority` after another try has failed.
fn encode_tries(Tries { seniority, failed, .. }: Tries) -> String {
    format!("{:x}-{:x}-{:x}", seniority.began.0, seniority.number, failed.saturating_add(1))
}

fn encode(done: OnceResponse, tries: Option<Tries>) -> Result<pb::TransactResponse, Status> {
    let TxnResponse { shard, revision, succeeded, results } = done.txn;
    let reply = encode_reply(Reply::Txn { revision, succeeded, results }).map_err(refused)?;
    let pb::response::Body::Txn(mut txn) = reply else { return Err(mismatch()) };
    shorten_results(&mut txn);
    Ok(pb::TransactResponse {
        txn: Some(txn),
        shard: shard.0,
        repeated: done.is_repeated,
        priority: tries.filter(|_| !succeeded).map(encode_tries).unwrap_or_default(),
    })
}
