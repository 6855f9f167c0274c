//! Checks of a request to a leaderless shard that don't depend on the replica's state.

use atoll_api::{Expiry, KeyEnd, Write};
use atoll_base::{Code, Failure, NodeId, Role, VersionVector};
use atoll_cluster::leaderless::unsupported;
use atoll_cluster::{AnswerForm, Copies, Descriptor, LeaderlessOp, LeaderlessRequest, RequestBody};
use atoll_replica::DiskState;
use bytes::Bytes;

use crate::pending_request::limit;
use crate::turn::TurnContext;

/// Bytes of the writes of one request: the largest value fits, and the update fits a log record.
pub(super) const REQUEST_BYTES_MAX: u64 = 9 << 20;

/// The request and the form of its response, or why it is refused.
pub(super) fn admit(
    descriptor: &Descriptor,
    body: RequestBody,
    turn: &TurnContext,
) -> Result<(LeaderlessRequest, AnswerForm), Failure> {
    let form = AnswerForm::of(&body);
    let mut request = match body {
        RequestBody::Leaderless(request) => request,
        body => {
            let refused = |what| unsupported(format!("shard {}", descriptor.shard), what);
            let op = LeaderlessOp::of(&body).map_err(refused)?;
            LeaderlessRequest {
                op,
                copies: Copies::default_for(&body),
                after: VersionVector::EMPTY,
            }
        }
    };
    // A replica applies only durable updates, so its reads would fall behind too.
    if turn.is_disk_hanging()
        && let Some(next) = other_replicas(descriptor, turn).find(|node| can_write(*node, turn))
    {
        turn.check_disk().map_err(|failure| failure.with_leader(Some(next)))?;
    }
    if let LeaderlessOp::ExpiringWrite(writes, expiry) = request.op.plain() {
        if !writes.iter().all(|write| matches!(write, Write::Put { .. })) {
            let text = "only puts take a TTL: counters and sets don't expire";
            return Err(Failure::new(Code::InvalidArgument, text));
        }
        if matches!(expiry, Expiry::After(_)) && turn.may_be_behind() {
            return Err(turn.time_disputed());
        }
    }
    if let LeaderlessOp::Among(nodes, _) = &request.op {
        check_among(descriptor, nodes)?;
    }
    match request.op.plain() {
        LeaderlessOp::Among(..) => {}
        LeaderlessOp::Write(writes) | LeaderlessOp::ExpiringWrite(writes, _) => {
            turn.check_not_stalled(descriptor)?;
            writes.iter().try_for_each(|write| check_write(descriptor, write, turn))?;
            let (count, count_max) = (writes.len() as u64, turn.config.limits.txn_parts_max);
            limit("request", "writes", count, count_max, "txn_ops_max")?;
            let bytes = writes.iter().map(|write| write.cost() as u64).sum();
            limit("request", "bytes", bytes, REQUEST_BYTES_MAX, "fixed")?;
            // A replica can replace only versions that it has.
            let mut read: Vec<_> = writes.iter().filter_map(Write::context).flatten().collect();
            read.sort_unstable();
            read.into_iter().for_each(|id| request.after.advance(id.origin, id.number));
        }
        LeaderlessOp::Versions { key }
        | LeaderlessOp::ExpiringVersions { key }
        | LeaderlessOp::VersionValue { key, .. } => check_key(descriptor, key, turn)?,
        LeaderlessOp::Range(query) | LeaderlessOp::ExpiringRange(query) => {
            check_range(&query.start, &query.end, turn)?
        }
        LeaderlessOp::Counters(query) | LeaderlessOp::Elements(query) => {
            check_range(&query.start, &query.end, turn)?;
            // An escaped key and an element.
            let max = 3 * turn.config.limits.state_machine.key_bytes_max + 3;
            limit("cursor", "bytes", query.cursor.len() as u64, max, "fixed")?;
        }
    }
    Ok((request, form))
}

/// A majority of other nodes than the caller meant would not meet its earlier quorums.
fn check_among(descriptor: &Descriptor, nodes: &[NodeId]) -> Result<(), Failure> {
    let voters = descriptor.members.iter().filter(|member| member.role == Role::Voter);
    if !nodes.is_empty() && voters.filter(|it| nodes.contains(&it.node)).count() == nodes.len() {
        return Ok(());
    }
    let Descriptor { shard, epoch, .. } = descriptor;
    let text = format!("shard {shard} at epoch {epoch} has other voters than the request counts");
    Err(Failure::new(Code::StaleEpoch, text))
}

fn check_write(descriptor: &Descriptor, write: &Write, turn: &TurnContext) -> Result<(), Failure> {
    let limits = &turn.config.limits;
    let as_key = |what, bytes: &Bytes| {
        limit(what, "bytes", bytes.len() as u64, limits.key_bytes_max, "key_bytes_max")
    };
    match write {
        Write::Delete { key, end: KeyEnd::Single, .. } => return check_key(descriptor, key, turn),
        Write::Delete { key, end, .. } => return check_range(key, end, turn),
        Write::Remove { key, element } => {
            return as_key("element", element).and(check_key(descriptor, key, turn));
        }
        Write::Put { value, .. } => {
            limit("value", "bytes", value.len() as u64, limits.value_bytes_max, "value_bytes_max")?;
        }
        Write::Insert { element, .. } => as_key("element", element)?,
        Write::Add { .. } => {}
    }
    as_key("key", write.key())?;
    check_key(descriptor, write.key(), turn)?;
    let Some(full) = &turn.disk_full else { return Ok(()) };
    Err(full.clone().with_leader(other_replicas(descriptor, turn).next()))
}

/// Any replica takes requests, so a client that this one refuses tries the next.
fn other_replicas(descriptor: &Descriptor, turn: &TurnContext) -> impl Iterator<Item = NodeId> {
    let own = turn.config.node;
    let nodes = || descriptor.members.iter().map(|member| member.node);
    nodes().skip_while(move |node| *node != own).chain(nodes()).filter(move |node| *node != own)
}

/// Refuses a write to a replica with a damaged value, if another replica can take it.
pub(super) fn redirect_from_damage(
    descriptor: &Descriptor,
    turn: &TurnContext,
) -> Result<(), Failure> {
    let Some(next) = other_replicas(descriptor, turn).find(|node| can_write(*node, turn)) else {
        return Ok(());
    };
    let (shard, node) = (descriptor.shard, turn.config.node);
    let text = format!("the replica of shard {shard} on node {node} has a damaged value");
    Err(Failure::new(Code::NotLeader, text).with_leader(Some(next)))
}

/// Whether another node is up, and its disk does not hang.
pub(super) fn can_write(node: NodeId, turn: &TurnContext) -> bool {
    turn.peers.get(&node) != Some(&false) && turn.health.of(node).disk != DiskState::Hanging
}

fn check_key(descriptor: &Descriptor, key: &Bytes, turn: &TurnContext) -> Result<(), Failure> {
    if key.is_empty() {
        return Err(Failure::new(Code::InvalidArgument, "a key has at least one byte"));
    }
    if descriptor.contains(key) {
        return check_range(key, &KeyEnd::Single, turn);
    }
    let Descriptor { shard, epoch, .. } = descriptor;
    let text = format!("shard {shard} at epoch {epoch} does not hold the key of the request");
    Err(Failure::new(Code::StaleEpoch, text))
}

/// A bound may be the successor of the longest key.
fn check_range(start: &Bytes, end: &KeyEnd, turn: &TurnContext) -> Result<(), Failure> {
    let end_bytes = if let KeyEnd::Until(end) = end { end.len() } else { 0 };
    let max = turn.config.limits.state_machine.key_bytes_max + 1;
    limit("key", "bytes", start.len().max(end_bytes) as u64, max, "fixed")
}
