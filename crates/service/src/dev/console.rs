//! The console of `atoll dev`, with controls to stop, pause and isolate nodes. It has its own port,
//! so it stays available when a node stops.

use std::sync::Arc;
use std::time::Duration;

use atoll_base::NodeId;
use atoll_client::Client;
use atoll_runtime::spawn::{Scope, spawn};
use axum::Router;
use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::response::{IntoResponse, Json, Response};
use axum::routing::{get, post};
use serde::Deserialize;
use serde_json::json;
use tokio::net::TcpListener;
use tokio::sync::watch;

use super::supervisor::{Action, Supervisor};
use crate::gateway::{console, http};

/// Refresh interval, short enough to show an election, which takes about a second.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(250);
const CONNECTIONS_MAX: usize = 256;

/// Serves the console on `listener` until `stop` is set.
pub(super) async fn serve(
    nodes: Arc<Supervisor>,
    listener: TcpListener,
    stop: watch::Receiver<bool>,
) {
    let addresses = nodes.addresses().map(|(_, at)| at.client.to_string()).collect::<Vec<_>>();
    // The cluster map is read with a node's privileges. Data is accessed without privileges.
    let client = match Client::builder().addresses(&addresses).as_node().start() {
        Ok(client) => client,
        Err(failure) => {
            tracing::error!(%failure, "the console can't reach the cluster");
            return;
        }
    };
    let live = console::Live::new(client, SAMPLE_INTERVAL, stop.clone());
    let dev = Router::new()
        .route("/api/dev", get(states))
        .route("/api/dev/{node}", post(act))
        .route("/api/dev/regions/{region}", post(act_on_region))
        .with_state(nodes);
    let routes = console::routes(live.clone())
        .merge(console::guarded(dev, live))
        .layer(axum::Extension(console::Anonymous(addresses)))
        .layer(axum::middleware::map_response(refer_to_nodes));
    http::serve(routes, listener, None, CONNECTIONS_MAX, stop).await;
}

/// This console has no login.
async fn refer_to_nodes(response: Response) -> Response {
    if response.status() != StatusCode::UNAUTHORIZED {
        return response;
    }
    let text = "users are enabled: log in at a node's console, whose address `atoll dev` printed";
    (StatusCode::FORBIDDEN, text).into_response()
}

async fn states(State(nodes): State<Arc<Supervisor>>) -> Response {
    let states = nodes.states().await;
    let states: Vec<_> =
        states.iter().map(|(node, state)| json!({ "node": node.0, "state": state })).collect();
    Json(states).into_response()
}

#[derive(Deserialize)]
struct Order {
    action: Action,
}

async fn act(
    State(nodes): State<Arc<Supervisor>>,
    Path(node): Path<u64>,
    Json(order): Json<Order>,
) -> Response {
    // Spawned, so that a browser disconnect cannot leave a node half stopped.
    let acting = spawn(Scope::Isolated, async move { nodes.act(NodeId(node), order.action).await });
    match acting.await {
        Ok(Ok(state)) => Json(json!({ "node": node, "state": state })).into_response(),
        Ok(Err(why)) => (StatusCode::CONFLICT, why).into_response(),
        Err(panic) => (StatusCode::INTERNAL_SERVER_ERROR, panic.to_string()).into_response(),
    }
}

async fn act_on_region(
    State(nodes): State<Arc<Supervisor>>,
    Path(region): Path<String>,
    Json(order): Json<Order>,
) -> Response {
    match nodes.act_on_region(&region, order.action) {
        Ok(state) => Json(json!({ "region": region, "state": state })).into_response(),
        Err(why) => (StatusCode::CONFLICT, why).into_response(),
    }
}
