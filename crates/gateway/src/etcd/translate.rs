//! Converts keys, ranges and operations between etcd's messages and the state machine's types.

use atoll_api::{DeleteOp, KeyEnd, KeyValue, PutOp};
use atoll_base::{LeaseId, Revision};
use atoll_wire::etcd::{etcdserverpb as pb, mvccpb};
use bytes::Bytes;
use tonic::codegen::http::HeaderName;

/// Decodes `range_end`: empty means a single key, a zero byte means unbounded.
pub fn range_end(start: &Bytes, end: Bytes) -> KeyEnd {
    match &end[..] {
        [] => KeyEnd::Single,
        [0] => KeyEnd::ToEnd,
        // A range that ends before it begins is empty.
        _ => KeyEnd::Until(end.max(start.clone())),
    }
}

/// Returns the lease with this id of etcd's API, where 0 means none.
pub fn lease(id: i64) -> Option<LeaseId> {
    (id != 0).then_some(LeaseId(id as u64))
}

/// Decodes a read revision; zero or less means the latest.
pub fn revision(wire: i64) -> Option<Revision> {
    u64::try_from(wire).ok().filter(|r| *r != 0).map(Revision)
}

/// Converts a pair to etcd's message.
pub fn key_value(kv: KeyValue) -> mvccpb::KeyValue {
    mvccpb::KeyValue {
        key: kv.key,
        create_revision: kv.create_revision.0 as i64,
        mod_revision: kv.mod_revision.0 as i64,
        version: kv.version as i64,
        value: kv.value,
        lease: kv.lease.map_or(0, |lease| lease.0 as i64),
    }
}

/// Converts etcd's put to a command.
pub fn put(wire: pb::PutRequest) -> PutOp {
    PutOp {
        key: wire.key,
        value: wire.value,
        lease: lease(wire.lease),
        prev_kv: wire.prev_kv,
        ignore_value: wire.ignore_value,
        ignore_lease: wire.ignore_lease,
    }
}

/// Converts etcd's delete to a command.
pub fn delete(wire: pb::DeleteRangeRequest) -> DeleteOp {
    let end = range_end(&wire.key, wire.range_end);
    DeleteOp { key: wire.key, end, prev_kv: wire.prev_kv }
}

/// Selects a keyspace other than the default.
pub const KEYSPACE_METADATA: &str = "atoll-keyspace";
/// The same name, which a lookup need not parse.
pub static KEYSPACE_HEADER: HeaderName = HeaderName::from_static(KEYSPACE_METADATA);
