//! What the server does for programs without a library of Atoll, over gRPC and over JSON.

mod fetch;
mod grpc;
mod json;
mod refusals;
mod transactions;

use std::time::Duration;

use serde_json::Value;

use crate::harness::{Cluster, http_json};

const LONG: Duration = Duration::from_secs(60);

/// Posts to a route below `/v1/`, and returns the status and the body.
fn post(cluster: &Cluster, node: usize, route: &str, body: &Value) -> (u16, Value) {
    let request = format!("POST /v1/{route}");
    http_json(&cluster.client_address(node), &request, "", body).expect("a response")
}

/// Makes a call to node 1 that must succeed.
#[track_caller]
pub(crate) fn call(cluster: &Cluster, route: &str, body: &Value) -> Value {
    let (status, response) = post(cluster, 1, route, body);
    assert_eq!(status, 200, "{route}: {response}");
    response
}

/// Makes a call to node 1 that must fail, and returns its error.
#[track_caller]
pub(crate) fn refusal(cluster: &Cluster, route: &str, body: &Value) -> Value {
    let (status, mut response) = post(cluster, 1, route, body);
    assert!(status >= 400, "{route}: {response}");
    response["error"].take()
}
