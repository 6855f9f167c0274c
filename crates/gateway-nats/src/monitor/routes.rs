//! Logs the caller in, and passes its request to the endpoint.

use std::sync::Arc;
use std::time::{Duration, Instant};

use atoll_base::{Code, Failure};
use atoll_gateway::access::Login;
use atoll_gateway::access::http::HttpPeer;
use atoll_runtime::diagnostics::{Api, ObservedCall, Record, RequestKind, Scope};
use atoll_runtime::shares::ResponseMemory;
use atoll_transport::memory::scaled;
use axum::extract::State;
use axum::http::header::{CACHE_CONTROL, CONTENT_TYPE, WWW_AUTHENTICATE, X_CONTENT_TYPE_OPTIONS};
use axum::http::{HeaderMap, HeaderValue, Method, StatusCode, Uri};
use axum::response::{IntoResponse, Response};
use axum::{Extension, Router};
use bytes::Bytes;

use super::query::Query;
use super::state::Monitor;
use super::{connz, healthz, jsz, varz};

/// How long a request may take after its login.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(15);
/// A large response is refused if the node would then hold more bytes of responses. Beyond this,
/// the reads of other clients begin to be refused.
const HELD_BYTES_MAX: usize = 128 << 20;
const LARGE_BYTES_MIN: usize = 16 << 10;

/// The endpoints that need a user. Each shows only what that user may see (MONITOR-1).
#[derive(Clone, Copy)]
enum Endpoint {
    Server,
    Connections,
    JetStream,
}

/// Returns the routes of the monitoring port. Each request needs the extension [`HttpPeer`].
pub fn routes(monitor: Monitor) -> Router {
    Router::new().fallback(handle).with_state(Arc::new(monitor))
}

async fn handle(
    State(monitor): State<Arc<Monitor>>,
    Extension(peer): Extension<HttpPeer>,
    method: Method,
    uri: Uri,
    headers: HeaderMap,
) -> Response {
    let mut response = match method {
        Method::GET | Method::HEAD => {
            respond(&monitor, peer, &uri, &headers).await.unwrap_or_else(|it| refusal(&it))
        }
        _ => (StatusCode::METHOD_NOT_ALLOWED, "error: only GET is served\n").into_response(),
    };
    response.headers_mut().insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
    response.headers_mut().insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    response
}

async fn respond(
    monitor: &Monitor,
    peer: HttpPeer,
    uri: &Uri,
    headers: &HeaderMap,
) -> Result<Response, Failure> {
    let query = Query::parse(uri.query().unwrap_or_default())?;
    let (endpoint, name) = match uri.path() {
        "/healthz" => return healthz::respond(monitor.ctx(), query),
        "/varz" => (Endpoint::Server, "/varz"),
        "/connz" => (Endpoint::Connections, "/connz"),
        "/jsz" => (Endpoint::JetStream, "/jsz"),
        _ => {
            let text = "this port serves only /healthz, /varz, /connz and /jsz";
            return Err(Failure::new(Code::NotFound, text));
        }
    };
    let default_user = &monitor.config.nats_monitor_user;
    let login = Login::of_scraper(&monitor.access, peer, headers, default_user).await?;
    login.check_user(name)?;
    login.remote().connection.set_name(|| b"NATS monitoring");
    let kind = RequestKind { api: Api::Nats, name, waits: false };
    let record = Record::new(login.requester(), kind, Instant::now());
    let call = ObservedCall::new(record, Scope::WholeCall);
    let read = async {
        let read = read(monitor, &login, endpoint, query, &call);
        tokio::time::timeout(REQUEST_TIMEOUT, Box::pin(read)).await.unwrap_or_else(|_| {
            let text = format!("{name} could not be read within {REQUEST_TIMEOUT:?}");
            Err(Failure::new(Code::DeadlineExceeded, text))
        })
    };
    let body = call.clone().run(read, |it, _| it.as_ref().err().map(|it| it.code.name())).await?;
    Ok(([(CONTENT_TYPE, "application/json")], body).into_response())
}

async fn read(
    monitor: &Monitor,
    login: &Login,
    endpoint: Endpoint,
    query: Query,
    call: &ObservedCall,
) -> Result<Bytes, Failure> {
    match endpoint {
        Endpoint::Server => counted(call, varz::read(monitor, login, query)?),
        Endpoint::Connections => counted(call, connz::read(monitor, login, query)?),
        Endpoint::JetStream => {
            let request = jsz::Request::parse(query)?;
            let read = async { counted(call, jsz::read(monitor, login, &request).await?) };
            monitor.turns.run(login.name_for_relay()?, format!("{request:?}"), read).await
        }
    }
}

/// Counts a response against the node's memory for responses, until it is sent.
fn counted(call: &ObservedCall, body: Vec<u8>) -> Result<Bytes, Failure> {
    if body.len() >= LARGE_BYTES_MIN {
        ResponseMemory::check_growth(body.len(), scaled(HELD_BYTES_MAX))?;
    }
    Ok(call.count_response(body.len()).attach_to(body.into()))
}

/// The text begins with a word that no JSON value begins with (MONITOR-2).
fn refusal(failure: &Failure) -> Response {
    let text = format!("error: {}\n", failure.message);
    let status = match failure.code {
        Code::Unauthenticated => {
            let challenge = [(WWW_AUTHENTICATE, "Basic realm=\"Atoll\"")];
            let text = text
                + "this port takes HTTP Basic, a Bearer token, or the setting nats_monitor_user\n";
            return (StatusCode::UNAUTHORIZED, challenge, text).into_response();
        }
        Code::InvalidArgument => StatusCode::BAD_REQUEST,
        Code::PermissionDenied => StatusCode::FORBIDDEN,
        Code::NotFound => StatusCode::NOT_FOUND,
        _ => StatusCode::SERVICE_UNAVAILABLE,
    };
    (status, text).into_response()
}
