//! Makes the record of a gRPC call.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, LazyLock};
use std::time::Instant;

use atoll_runtime::diagnostics::{Api, Connection, Record, RequestKind, Requester, Role, Scope};
use atoll_transport::limits::CLIENT_NAME;
use atoll_transport::node_token::MEMBER_METADATA;
use foldhash::HashMap;
use tonic::codegen::http::header::USER_AGENT;
use tonic::codegen::http::request::Parts;
use tonic::codegen::http::{HeaderMap, Response};
use tonic::{Code, Status};

use super::etcd::methods::SCHEMA;
use super::method::describe;

/// Each method by its path. Only these names become labels (DIAGNOSTICS-1).
static CALLS: LazyLock<HashMap<String, (RequestKind, Scope)>> = LazyLock::new(|| {
    let methods = SCHEMA.services().flat_map(|service| service.methods().collect::<Vec<_>>());
    let call = |method: prost_reflect::MethodDescriptor| {
        let service = method.parent_service();
        let path = format!("/{}/{}", service.full_name(), method.name());
        let waits = describe(&path).filter(|it| it.is_recorded)?.may_take_long();
        let api = match service.full_name() {
            "atoll.v1.Session" => Api::Library,
            name if name.starts_with("atoll.") => Api::Grpc,
            _ => Api::Etcd,
        };
        let name = format!("{}.{}", service.name(), method.name()).leak();
        let scope =
            if method.is_server_streaming() { Scope::EachRequest } else { Scope::WholeCall };
        Some((path, (RequestKind { api, name, waits }, scope)))
    };
    methods.filter_map(call).collect()
});

/// Returns the record of a call, unless another node makes it for a client of its own.
pub(super) fn begin(requester: Arc<Requester>, head: &Parts) -> Option<(Record, Scope)> {
    let (headers, connection) = (&head.headers, &requester.connection);
    if matches!(requester.role, Role::Node | Role::Pending) && headers.contains_key(MEMBER_METADATA)
    {
        connection.claims_membership.store(true, Relaxed);
        if requester.role == Role::Node {
            return None;
        }
    }
    set_name(connection, headers);
    let (call, scope) = *CALLS.get(head.uri.path())?;
    let began = Instant::now();
    if scope == Scope::EachRequest {
        connection.count(call.api, (0, 0), began);
    }
    Some((Record::new(requester, call, began).traced(|| traceparent(headers)), scope))
}

/// Names a connection after the headers of its first request.
fn set_name(connection: &Connection, headers: &HeaderMap) {
    let name = || headers.get(CLIENT_NAME).or_else(|| headers.get(USER_AGENT));
    connection.set_name(|| name().map_or(b"", |name| name.as_bytes()));
}

/// Returns the header `traceparent`.
fn traceparent(headers: &HeaderMap) -> Option<&[u8]> {
    headers.get("traceparent").map(|value| value.as_bytes())
}

/// The code of a response that is a failure. That of the last shard is more specific than gRPC's.
pub(super) fn failure<B>(
    response: &Response<B>,
    of_shard: Option<&'static str>,
) -> Option<&'static str> {
    let code = Code::from_bytes(response.headers().get(Status::GRPC_STATUS)?.as_bytes());
    Some(match code {
        Code::Ok => return None,
        _ if of_shard.is_some() => return of_shard,
        Code::InvalidArgument => "invalid_argument",
        Code::DeadlineExceeded => "deadline_exceeded",
        Code::NotFound => "not_found",
        Code::PermissionDenied => "permission_denied",
        Code::Unauthenticated => "unauthenticated",
        Code::ResourceExhausted => "overloaded",
        Code::Unavailable => "unavailable",
        _ => "failed",
    })
}
