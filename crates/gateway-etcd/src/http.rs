//! The HTTP routes that etcd has on its client port.

use std::sync::Arc;

use atoll_runtime::driver::NodeContext;
use axum::Router;
use axum::extract::State;
use axum::http::{HeaderMap, StatusCode, Uri, header};
use axum::response::{IntoResponse, Json, Response};
use axum::routing::get;

use super::VERSION;

/// The routes, to be served beside those of gRPC. `/metrics` is that of `monitoring`.
pub fn routes(ctx: Arc<NodeContext>, monitoring: Router) -> Router {
    Router::new()
        .route("/version", get(version))
        .route("/health", get(health))
        .route("/livez", get(async || "ok"))
        .route("/readyz", get(readyz))
        .route_service("/metrics", monitoring)
        .with_state(ctx)
}

/// The response to an unknown path, in the protocol of the request.
pub async fn not_found(headers: HeaderMap, uri: Uri) -> Response {
    let kind = headers.get(header::CONTENT_TYPE);
    if kind.is_some_and(|kind| kind.as_bytes().starts_with(b"application/grpc")) {
        return tonic::Status::unimplemented(format!("unknown method {}", uri.path())).into_http();
    }
    (StatusCode::NOT_FOUND, "404 page not found\n").into_response()
}

async fn version() -> Json<serde_json::Value> {
    Json(serde_json::json!({ "etcdserver": VERSION, "etcdcluster": VERSION }))
}

/// `serializable=true` skips the leader check; `exclude=NOSPACE` ignores a full disk.
async fn health(State(ctx): State<Arc<NodeContext>>, uri: Uri) -> Response {
    let has = |option| uri.query().is_some_and(|query| query.split('&').any(|one| one == option));
    let is_ready = has("serializable=true") || ctx.catalog.readiness().borrow().is_ready();
    let is_full = ctx.disk_full.is_full() && !has("exclude=NOSPACE");
    let fault = ctx.disabling_fault();
    let reason = match (ctx.is_stopping(), is_ready, is_full) {
        (true, ..) => "STOPPING",
        _ if fault.is_some() => fault.as_deref().unwrap_or_default(),
        (_, false, _) => "RAFT NO LEADER",
        (_, _, true) => "ALARM NOSPACE",
        _ => "",
    };
    let (status, health) = match reason {
        "" => (StatusCode::OK, "true"),
        _ => (StatusCode::SERVICE_UNAVAILABLE, "false"),
    };
    (status, Json(serde_json::json!({ "health": health, "reason": reason }))).into_response()
}

async fn readyz(State(ctx): State<Arc<NodeContext>>) -> Response {
    if ctx.why_not_ready().is_none() {
        return "ok".into_response();
    }
    let why = ctx.disabling_fault().unwrap_or_else(|| "no leader".to_owned());
    (StatusCode::SERVICE_UNAVAILABLE, why).into_response()
}
