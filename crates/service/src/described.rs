//! The requests that a node describes, for the test that tries each of them.

use atoll_gateway::http_route::HttpRoute;
pub use atoll_gateway::json_routes;
use atoll_gateway::method::describe;
use atoll_gateway_nats::jetstream::CALLS;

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
