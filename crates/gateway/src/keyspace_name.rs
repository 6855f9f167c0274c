//! Finds the keyspace of a call in the first bytes of its message, so that a call beyond the
//! keyspace's share is refused before the rest arrives.

use std::sync::Arc;

use prost::encoding::{DecodeContext, decode_key, decode_varint, skip_field};
use prost_reflect::{FieldDescriptor, MessageDescriptor};
use tonic::codegen::http::request::Parts;
use tonic::codegen::http::{HeaderValue, Uri};

use super::access::Access;
use super::etcd::methods::descriptor;
use super::etcd::translate::KEYSPACE_HEADER;

/// So much of a message is searched. Encoders write fields in the order of their numbers, and the
/// keyspace comes before keys and values.
pub(super) const START_BYTES: usize = 512;
const LEADERLESS: &str = "/atoll.v1.Kv/Leaderless";
/// The services of etcd's API that work on a keyspace.
const ETCD_SERVICES: [&str; 5] = [
    "/etcdserverpb.KV/",
    "/etcdserverpb.Watch/",
    "/etcdserverpb.Lease/",
    "/v3lockpb.Lock/",
    "/v3electionpb.Election/",
];

/// Where a call names its keyspace.
pub(super) enum KeyspaceName {
    /// In the message of this method of Atoll's API.
    InMessage(Uri),
    /// In this header of etcd's API.
    InHeader(HeaderValue),
    /// Nowhere: it uses the node's keyspace for etcd's API.
    EtcdDefault(Arc<Access>),
}

impl KeyspaceName {
    /// Returns `None` for a service that has no keyspaces.
    pub(super) fn of(head: &Parts, access: &Arc<Access>) -> Option<Self> {
        let path = head.uri.path();
        if path.starts_with("/atoll.") {
            return Some(Self::InMessage(head.uri.clone()));
        }
        if !ETCD_SERVICES.iter().any(|service| path.starts_with(service)) {
            return None;
        }
        let header = head.headers.get(&KEYSPACE_HEADER).cloned();
        Some(header.map_or_else(|| Self::EtcdDefault(access.clone()), Self::InHeader))
    }

    /// Returns the name, given the start of the message. Of several keyspaces the first one counts.
    pub(super) fn read(&self, start: &[u8]) -> Option<String> {
        match self {
            // Its keyspace comes after its values, so all of its calls have one share together.
            Self::InMessage(uri) if uri.path() == LEADERLESS => Some(LEADERLESS.to_owned()),
            Self::InMessage(uri) => {
                let schema = descriptor(uri.path())?.input();
                if !schema.fields().any(|field| has_keyspace(&field)) {
                    return None;
                }
                let name = find(&schema, start);
                Some(name.filter(|it| !it.is_empty()).unwrap_or("default").to_owned())
            }
            Self::InHeader(name) => name.to_str().ok().map(str::to_owned),
            Self::EtcdDefault(access) => Some(access.etcd_keyspace.clone()),
        }
    }
}

fn find<'a>(schema: &MessageDescriptor, mut rest: &'a [u8]) -> Option<&'a str> {
    loop {
        let (number, kind) = decode_key(&mut rest).ok()?;
        let field = schema.get_field(number)?;
        if !has_keyspace(&field) {
            skip_field(kind, number, &mut rest, DecodeContext::default()).ok()?;
            continue;
        }
        let length = decode_varint(&mut rest).ok()? as usize;
        let content = rest.get(..length).unwrap_or(rest);
        return match field.kind().as_message() {
            Some(inner) => find(inner, content),
            None => str::from_utf8(content).ok(),
        };
    }
}

/// Whether a field is the name of a keyspace, or a message with one.
fn has_keyspace(field: &FieldDescriptor) -> bool {
    match field.name() {
        "keyspace" => true,
        "parts" | "join" | "range" => field.kind().as_message().is_some(),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use atoll_wire::v1 as pb;
    use prost::Message as _;

    use super::*;

    #[test]
    fn keyspace_of_a_transaction_is_that_of_its_first_part() {
        let name = KeyspaceName::InMessage(Uri::from_static("/atoll.v1.Kv/Transact"));
        for (keyspace, expected) in [("shop", "shop"), ("", "default")] {
            let compare = vec![pb::Compare { key: vec![7; 999].into(), ..Default::default() }];
            let parts =
                vec![pb::TxnRequest { keyspace: keyspace.into(), compare, ..Default::default() }];
            let request =
                pb::TransactRequest { id: Some(Default::default()), parts, ..Default::default() };
            assert_eq!(name.read(&request.encode_to_vec()[..START_BYTES]).unwrap(), expected);
        }
    }

    #[test]
    fn request_without_such_a_field_has_no_keyspace() {
        for path in ["/atoll.v1.Auth/Login", "/atoll.v1.Admin/ClusterStatus", "/atoll.v1.Jobs/Run"]
        {
            assert_eq!(KeyspaceName::InMessage(Uri::from_static(path)).read(&[]), None, "{path}");
        }
    }

    #[test]
    fn fuzz_start_of_message() {
        let name = KeyspaceName::InMessage(Uri::from_static("/atoll.v1.Kv/Transact"));
        atoll_fuzz::check_from([b"\x0a\0\x12\x03\x0a\x01k"], |bytes| name.read(&bytes));
    }
}
