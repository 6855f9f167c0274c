//! `/health`, `/ready`, `/metrics`, `/version`, and the console (`console`).
//!
//! Connections beyond `http_connections_max` are closed immediately. Slow and idle ones time out.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use atoll_gateway::accept::accept_all;
use atoll_gateway::access::http::{HttpPeer, SeesStreams};
use atoll_gateway::site::{Site, VERSION};
use atoll_runtime::shares::{Holder, Pool, RequestBudget};
use atoll_transport::{Callers, Tls, TlsIdentity};
use axum::Router;
use axum::extract::{Extension, Request, State};
use axum::http::{HeaderMap, StatusCode, header};
use axum::middleware::Next;
use axum::response::{IntoResponse, Json, Response};
use axum::routing::get;
use hyper::body::Body as _;
use hyper::server::conn::http1;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;

use super::console::ApiError;

/// Timeout for reading the headers of each request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum age of a connection.
const LIFE_MAX: Duration = Duration::from_secs(300);
/// Grace period for the response in progress when a connection is closed.
const END_TIMEOUT: Duration = Duration::from_secs(5);
/// Size limit of a request's headers.
const HEAD_BYTES_MAX: usize = 16 << 10;

/// A connection with or without TLS. With one type for both, hyper's server is compiled once.
trait Socket: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Socket for T {}

/// The monitoring routes.
pub(super) fn routes(site: Arc<Site>) -> Router {
    Router::new()
        .route("/health", get(health))
        .route("/ready", get(ready))
        .route("/metrics", get(metrics))
        .route("/version", get(version))
        .with_state(site)
}

/// Serves until `stop`.
pub(crate) async fn serve(
    router: Router,
    listener: TcpListener,
    tls: Option<Tls>,
    connections_max: usize,
    stop: watch::Receiver<bool>,
) {
    let serve = |stream, _| begin(stream, tls.clone(), router.clone(), stop.clone());
    accept_all(listener, "an http connection", connections_max, stop.clone(), drop, serve).await;
}

/// One connection, encrypted if there are certificates.
async fn begin(stream: TcpStream, tls: Option<Tls>, router: Router, stop: watch::Receiver<bool>) {
    let address = stream.peer_addr().ok().map(atoll_transport::canonical);
    let router = |identity| router.layer(axum::Extension(HttpPeer { address, identity }));
    let tls = match tls {
        Some(tls)
            if tokio::time::timeout(REQUEST_TIMEOUT, tls.accepts_as_plain(&stream)).await
                != Ok(true) =>
        {
            tls
        }
        _ => return serve_connection(Box::new(stream), router(TlsIdentity::Plain), stop).await,
    };
    match tokio::time::timeout(REQUEST_TIMEOUT, tls.accept(stream, Callers::Http)).await {
        Ok(Ok((stream, identity))) => {
            serve_connection(Box::new(stream), router(identity), stop).await
        }
        Ok(Err(error)) => tracing::debug!(%error, "an http connection was refused"),
        Err(_) => {}
    }
}

/// Serves a connection until it closes, reaches its maximum age, or the node stops.
async fn serve_connection(stream: Box<dyn Socket>, router: Router, stop: watch::Receiver<bool>) {
    let connection = http1::Builder::new()
        // A copy of a response would not count against the memory for responses.
        .writev(true)
        .timer(TokioTimer::new())
        .header_read_timeout(REQUEST_TIMEOUT)
        .max_buf_size(HEAD_BYTES_MAX)
        .serve_connection(TokioIo::new(stream), TowerToHyperService::new(router));
    tokio::pin!(connection);
    tokio::select! {
        // Protocol errors and disconnects are routine and not logged.
        _ = connection.as_mut() => return,
        () = atoll_gateway::deadline::stopped(stop) => {}
        () = tokio::time::sleep(LIFE_MAX) => {}
    }
    connection.as_mut().graceful_shutdown();
    let _ = tokio::time::timeout(END_TIMEOUT, connection).await;
}

/// Liveness. A response implies that all threads run, since a failed one aborts the process.
async fn health(State(site): State<Arc<Site>>) -> Json<serde_json::Value> {
    let node = site.ctx.node.0;
    Json(serde_json::json!({ "status": "ok", "node": node, "stopping": site.ctx.is_stopping() }))
}

/// Readiness: the node has the catalog, shard 1 has a leader, and no fault disables the node.
async fn ready(State(site): State<Arc<Site>>) -> Response {
    let missing = site.ctx.why_not_ready();
    let status = if missing.is_some() { StatusCode::SERVICE_UNAVAILABLE } else { StatusCode::OK };
    let body = serde_json::json!({ "ready": missing.is_none(), "missing": missing });
    (status, Json(body)).into_response()
}

/// OpenMetrics, or the text format of Prometheus for scrapers that accept only that.
async fn metrics(
    State(site): State<Arc<Site>>,
    Extension(sees): Extension<SeesStreams>,
    headers: HeaderMap,
) -> Response {
    let text = match site.metrics(sees).await {
        Ok(text) => text,
        Err(error) => {
            return (StatusCode::INTERNAL_SERVER_ERROR, error.to_string()).into_response();
        }
    };
    let accepted = headers.get(header::ACCEPT).and_then(|value| value.to_str().ok());
    if accepted.is_some_and(|list| list.contains("text/plain") && !list.contains("openmetrics")) {
        let kind = "text/plain; version=0.0.4; charset=utf-8";
        return ([(header::CONTENT_TYPE, kind)], prometheus_text(&text)).into_response();
    }
    let kind = "application/openmetrics-text; version=1.0.0; charset=utf-8";
    ([(header::CONTENT_TYPE, kind)], text).into_response()
}

/// Converts OpenMetrics to the older format, where a counter's metadata has the suffix `_total`.
/// The library's encoder for that format spells the bounds of buckets differently, which would rename
/// their series.
fn prometheus_text(open_metrics: &str) -> String {
    let counter = |line| str::strip_circumfix(line, "# TYPE ", " counter");
    let counters: BTreeSet<&str> = open_metrics.lines().filter_map(counter).collect();
    let convert = |line: &str| match line.splitn(4, ' ').collect::<Vec<_>>()[..] {
        ["#", "EOF" | "UNIT", ..] => String::new(),
        ["#", kind, name, rest] if counters.contains(name) => {
            format!("# {kind} {name}_total {rest}\n")
        }
        _ => format!("{line}\n"),
    };
    open_metrics.lines().map(convert).collect()
}

async fn version() -> Json<serde_json::Value> {
    Json(serde_json::json!({ "version": VERSION }))
}

/// The middleware of the HTTP port. A body of unknown length counts as the largest message.
pub(super) async fn limit_http(
    State(budget): State<Arc<RequestBudget>>,
    request: Request,
    next: Next,
) -> Response {
    let bytes = request.body().size_hint().upper().map_or(usize::MAX, |bytes| bytes as usize);
    let bytes = budget.bytes_of_message(bytes);
    // The user is not known yet, so all requests of this port have one share together.
    let caller = Holder::user(Some("(http)"));
    match (bytes > 0).then(|| budget.reserve(Pool::Calls, bytes, caller, || None)).transpose() {
        Ok(_reservation) => next.run(request).await,
        Err(failure) => ApiError::from(failure).into_response(),
    }
}
