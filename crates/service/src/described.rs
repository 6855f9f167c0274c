//! The requests that a node describes, for the test that tries each of them.

use crate::gateway::nats::jetstream::CALLS;
use crate::rpc::http_route::HttpRoute;
use crate::rpc::method::describe;

/// Returns whether the gRPC method with this path has a description.
#[must_use]
pub fn has_method(path: &str) -> bool {
    describe(path).is_some()
}

/// Returns whether a route of the HTTP port has a description.
#[must_use]
pub fn has_route(path: &str) -> bool {
    HttpRoute::describe(path).is_some()
}

/// Returns the pattern of each call of JetStream, and the name of its records.
pub fn jetstream_calls() -> impl Iterator<Item = (&'static str, &'static str)> {
    CALLS.iter().map(|call| (call.subject, call.name))
}
