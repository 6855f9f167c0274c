//! Encoding and decoding of calls to leaderless shards.

use std::time::Duration;

use atoll_api::{ListPage, ListQuery, Replaces, Version, VersionId, Write};
use atoll_base::{Failure, Incarnation, NodeId, ReplicaId, ShardId, Timestamp, VersionVector};
use atoll_cluster::{
    Consistency, Copies, LeaderlessOp, LeaderlessRequest, LeaderlessResponse, LeaderlessResult,
};
use atoll_wire::v1 as pb;
use bytes::Bytes;
use pb::leaderless_request::{Copies as WireCopies, List, Read};
use pb::leaderless_response::{Body, Counter, Counters, Element, Elements, Versions, Written};
use pb::leaderless_write::Change;

use super::expiry::{decode_expiring_page, decode_expiry, encode_expiring_page, encode_expiry};
use super::malformed;
use super::read::{decode_range, encode_end, encode_page, encode_range, range_end};

/// Encodes a version id.
#[must_use]
pub fn encode_version_id(id: VersionId) -> pb::VersionId {
    pb::VersionId {
        node: id.origin.node.0,
        incarnation: id.origin.incarnation.0,
        number: id.number,
        part: id.part,
    }
}

/// Decodes a version id.
#[must_use]
pub fn decode_version_id(wire: pb::VersionId) -> VersionId {
    let (node, incarnation) = (NodeId(wire.node), Incarnation(wire.incarnation));
    VersionId { origin: ReplicaId { node, incarnation }, number: wire.number, part: wire.part }
}

/// Encodes a version.
#[must_use]
pub fn encode_version(version: Version) -> pb::Version {
    let Version { id, stamp, value } = version;
    pb::Version { id: Some(encode_version_id(id)), stamp, value, expires_at_ms: 0 }
}

fn decode_version(wire: pb::Version) -> Version {
    let id = decode_version_id(wire.id.unwrap_or_default());
    Version { id, stamp: wire.stamp, value: wire.value }
}

fn encode_write(write: Write) -> pb::LeaderlessWrite {
    let only = write.context().is_some();
    let versions = write.context().into_iter().flatten().copied().map(encode_version_id).collect();
    let (key, change) = match write {
        Write::Put { key, value, .. } => (key, Change::Put(value)),
        Write::Delete { key, end, .. } => {
            (key, Change::Delete(encode_end(end).unwrap_or_default()))
        }
        Write::Add { key, amount } => (key, Change::Add(amount.to_string())),
        Write::Insert { key, element } => (key, Change::Insert(element)),
        Write::Remove { key, element } => (key, Change::Remove(element)),
    };
    pb::LeaderlessWrite { key, change: Some(change), only, versions }
}

fn decode_write(wire: pb::LeaderlessWrite) -> Result<Write, Failure> {
    let takes_versions = matches!(wire.change, Some(Change::Put(_) | Change::Delete(_)));
    if wire.only && !takes_versions || !wire.only && !wire.versions.is_empty() {
        return Err(malformed("versions need the field only, and a put or delete"));
    }
    let replaces = match wire.only {
        true => Replaces::These(wire.versions.into_iter().map(decode_version_id).collect()),
        false => Replaces::All,
    };
    let key = wire.key;
    Ok(match wire.change.ok_or_else(|| malformed("a leaderless write has no known change"))? {
        Change::Put(value) => Write::Put { key, value, replaces },
        Change::Delete(end) => Write::Delete { end: range_end(&key, Some(end)), key, replaces },
        Change::Add(amount) => Write::Add { key, amount: decode_amount(&amount)? },
        Change::Insert(element) => Write::Insert { key, element },
        Change::Remove(element) => Write::Remove { key, element },
    })
}

fn decode_amount(text: &str) -> Result<i128, Failure> {
    text.parse().map_err(|_| malformed("an amount must be a decimal integer of 128 bits"))
}

fn decode_vector(token: Bytes) -> Result<VersionVector, Failure> {
    if token.is_empty() {
        return Ok(VersionVector::EMPTY);
    }
    VersionVector::decode(token).map_err(|_| malformed("token is not a valid version vector"))
}

pub(super) fn encode_request(request: LeaderlessRequest) -> pb::LeaderlessRequest {
    let list = |ListQuery { start, end, cursor }| List { start, end: encode_end(end), cursor };
    let mut wire = pb::LeaderlessRequest { token: request.after.encode(), ..Default::default() };
    match request.copies {
        Copies::Auto => {}
        Copies::One => wire.set_copies(WireCopies::One),
        Copies::Quorum => wire.set_copies(WireCopies::Quorum),
        Copies::All => wire.set_copies(WireCopies::All),
    }
    match request.op {
        LeaderlessOp::Among(nodes, op) => {
            let among = nodes.into_iter().map(|node| node.0).collect();
            wire = pb::LeaderlessRequest {
                among,
                ..encode_request(LeaderlessRequest { op: *op, ..request })
            };
        }
        LeaderlessOp::Write(writes) => wire.writes = writes.into_iter().map(encode_write).collect(),
        LeaderlessOp::Versions { key } => wire.read = Some(Read::VersionsOf(key)),
        LeaderlessOp::Range(query) => {
            wire.read = Some(Read::Range(encode_range(query, Consistency::Stale { max: None })));
        }
        LeaderlessOp::ExpiringWrite(writes, expiry) => {
            wire.writes = writes.into_iter().map(encode_write).collect();
            (wire.ttl_ms, wire.expires_at_ms) = encode_expiry(expiry);
        }
        LeaderlessOp::ExpiringVersions { key } => {
            (wire.read, wire.with_expiry) = (Some(Read::VersionsOf(key)), true);
        }
        LeaderlessOp::VersionValue { key, position } => {
            (wire.read, wire.with_expiry) = (Some(Read::VersionsOf(key)), true);
            wire.only_value = Some(position);
        }
        LeaderlessOp::ExpiringRange(query) => {
            let range = encode_range(query, Consistency::Stale { max: None });
            wire.read = Some(Read::Range(pb::RangeRequest { with_expiry: true, ..range }));
        }
        LeaderlessOp::Counters(query) => wire.read = Some(Read::Counters(list(query))),
        LeaderlessOp::Elements(query) => wire.read = Some(Read::Elements(list(query))),
    }
    wire
}

/// Decodes a request to a leaderless shard.
///
/// # Errors
/// `InvalidArgument` naming what is malformed.
pub fn decode_request(wire: pb::LeaderlessRequest) -> Result<LeaderlessRequest, Failure> {
    let list =
        |List { start, end, cursor }| ListQuery { end: range_end(&start, end), start, cursor };
    let with_expiry =
        wire.with_expiry || matches!(&wire.read, Some(Read::Range(range)) if range.with_expiry);
    let op = match (wire.writes.is_empty(), wire.read) {
        (false, None) => {
            let writes = wire.writes.into_iter().map(decode_write);
            LeaderlessOp::Write(writes.collect::<Result<_, _>>()?)
        }
        (true, Some(Read::VersionsOf(key))) => LeaderlessOp::Versions { key },
        (true, Some(Read::Range(range)))
            if range.at_revision != 0 || range.max_staleness_ms != 0 || range.on_follower =>
        {
            return Err(malformed("a leaderless range has no at_revision or max_staleness_ms"));
        }
        (true, Some(Read::Range(range))) if !["", &wire.keyspace].contains(&&*range.keyspace) => {
            return Err(malformed("the range names another keyspace than its request"));
        }
        (true, Some(Read::Range(range))) => LeaderlessOp::Range(decode_range(range)?.0),
        (true, Some(Read::Counters(query))) => LeaderlessOp::Counters(list(query)),
        (true, Some(Read::Elements(query))) => LeaderlessOp::Elements(list(query)),
        _ => return Err(malformed("a leaderless request has either writes or a read")),
    };
    let op = match (op, decode_expiry(wire.ttl_ms, wire.expires_at_ms)?, with_expiry) {
        (op, None, false) => op,
        (LeaderlessOp::Write(writes), Some(expiry), false) => {
            LeaderlessOp::ExpiringWrite(writes, expiry)
        }
        (LeaderlessOp::Versions { key }, None, true) => LeaderlessOp::ExpiringVersions { key },
        (LeaderlessOp::Range(query), None, true) => LeaderlessOp::ExpiringRange(query),
        _ => return Err(malformed("a TTL is for puts, and with_expiry for reads of values")),
    };
    let op = match (op, wire.only_value) {
        (op, None) => op,
        (LeaderlessOp::ExpiringVersions { key }, Some(position)) => {
            LeaderlessOp::VersionValue { key, position }
        }
        _ => return Err(malformed("only_value needs versions_of and with_expiry")),
    };
    let copies = match wire.copies.map(WireCopies::try_from) {
        None => Copies::Auto,
        Some(Ok(WireCopies::One)) => Copies::One,
        Some(Ok(WireCopies::Quorum)) => Copies::Quorum,
        Some(Ok(WireCopies::All)) => Copies::All,
        Some(Err(_)) => return Err(malformed("copies must be ONE, QUORUM or ALL")),
    };
    let op = match wire.among {
        _ if wire.local => return Err(malformed("a call to a shard has among instead of local")),
        among if among.is_empty() => op,
        among => LeaderlessOp::Among(among.into_iter().map(NodeId).collect(), Box::new(op)),
    };
    Ok(LeaderlessRequest { op, copies, after: decode_vector(wire.token)? })
}

/// Encodes a leaderless shard's response.
#[must_use]
pub fn encode_response(response: LeaderlessResponse) -> pb::LeaderlessResponse {
    let body = match response.result {
        LeaderlessResult::Written { replaced, copies, replicas } => {
            Body::Written(Written { replaced, copies, replicas })
        }
        LeaderlessResult::Versions(versions) => Body::Versions(Versions {
            versions: versions.into_iter().map(encode_version).collect(),
        }),
        LeaderlessResult::ExpiringVersions(versions) => {
            let versions = versions.into_iter().map(|(version, time)| pb::Version {
                expires_at_ms: time.unwrap_or_default().0,
                ..encode_version(version)
            });
            Body::Versions(Versions { versions: versions.collect() })
        }
        LeaderlessResult::ExpiringRange(page, expiries) => {
            Body::Range(encode_expiring_page(page, expiries, Duration::ZERO))
        }
        LeaderlessResult::Range(page) => Body::Range(encode_page(page, Duration::ZERO, ShardId(0))),
        LeaderlessResult::Counters(ListPage { items, next }) => {
            let items = items.into_iter().map(|(key, sum)| Counter { key, value: sum.to_string() });
            Body::Counters(Counters { items: items.collect(), next })
        }
        LeaderlessResult::Elements(ListPage { items, next }) => {
            let items = items.into_iter().map(|(key, element)| Element { key, element });
            Body::Elements(Elements { items: items.collect(), next })
        }
    };
    let LeaderlessResponse { seen, has_quorum, conflict, .. } = response;
    pb::LeaderlessResponse { body: Some(body), token: seen.encode(), has_quorum, conflict }
}

pub(super) fn decode_response(wire: pb::LeaderlessResponse) -> Result<LeaderlessResponse, Failure> {
    let body = wire.body.ok_or_else(|| malformed("a leaderless response has no known body"))?;
    let result = match body {
        Body::Written(Written { replaced, copies, replicas }) => {
            LeaderlessResult::Written { replaced, copies, replicas }
        }
        Body::Versions(found) if found.versions.iter().any(|it| it.expires_at_ms != 0) => {
            let versions = found.versions.into_iter().map(|it| {
                let time = (it.expires_at_ms != 0).then_some(Timestamp(it.expires_at_ms));
                (decode_version(it), time)
            });
            LeaderlessResult::ExpiringVersions(versions.collect())
        }
        Body::Versions(found) => {
            LeaderlessResult::Versions(found.versions.into_iter().map(decode_version).collect())
        }
        Body::Range(page) => match decode_expiring_page(page) {
            (page, expiries) if expiries.is_empty() => LeaderlessResult::Range(page),
            (page, expiries) => LeaderlessResult::ExpiringRange(page, expiries),
        },
        Body::Counters(Counters { items, next }) => {
            let items = items.into_iter().map(|it| decode_amount(&it.value).map(|n| (it.key, n)));
            LeaderlessResult::Counters(ListPage { items: items.collect::<Result<_, _>>()?, next })
        }
        Body::Elements(Elements { items, next }) => {
            let items = items.into_iter().map(|it| (it.key, it.element)).collect();
            LeaderlessResult::Elements(ListPage { items, next })
        }
    };
    let pb::LeaderlessResponse { token, has_quorum, conflict, .. } = wire;
    Ok(LeaderlessResponse { result, seen: decode_vector(token)?, has_quorum, conflict })
}
