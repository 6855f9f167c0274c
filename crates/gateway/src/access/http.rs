//! Authorization of requests on the HTTP port.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Instant;

use atoll_base::{Code, Failure};
use atoll_cluster::auth::{AuthMode, Denied, Level, Secret};
use atoll_runtime::diagnostics::{Api, ObservedCall, Record, RequestKind, Scope};
use atoll_runtime::shares::Resource;
use atoll_transport::TlsIdentity;
use axum::extract::{Request, State};
use axum::http::header::AUTHORIZATION;
use axum::http::{HeaderMap, StatusCode};
use axum::middleware::{self, Next};
use axum::response::{IntoResponse, Response};
use axum::{Json, Router};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;

use super::login::after_scheme;
use super::{Access, Login, Remote, Stage};
use crate::http_route::{HttpRight, HttpRoute};
use crate::response_counter::{CountedChunks, ResponseCounter};

const METRICS: &str = "/metrics";

/// The other side of a request's connection, as an extension of the request.
#[derive(Clone)]
pub struct HttpPeer {
    /// Its address, if the socket still has one.
    pub address: Option<SocketAddr>,
    /// What its certificate says.
    pub identity: TlsIdentity,
}

/// Checks all routes, and passes the `Login` to their handlers as an extension.
pub fn protect(routes: Router, access: Arc<Access>) -> Router {
    routes.route_layer(middleware::from_fn_with_state(access, check))
}

async fn check(State(access): State<Arc<Access>>, mut request: Request, next: Next) -> Response {
    let unknown = HttpPeer { address: None, identity: TlsIdentity::Anonymous };
    let HttpPeer { address, identity } = request.extensions_mut().remove().unwrap_or(unknown);
    let login = Remote::new(access, address, identity).login(request.headers());
    let path = request.uri().path();
    let HttpRoute { right, is_view } = HttpRoute::describe(path).unwrap_or(HttpRoute::UNKNOWN);
    if right != HttpRight::Public {
        login.node_started().await;
        let needed =
            login.access().ctx.catalog.with(|it| Stage::of_call(path, bytes::Bytes::new(), it));
        if let Err(failure) = login.await_stage(needed).await {
            return refused(&failure);
        }
    }
    let rights_changed = (right != HttpRight::Public).then(|| login.rights_changed());
    let checked = match right {
        HttpRight::Public => Ok(()),
        HttpRight::User => login.check_user(path),
        HttpRight::Root => login.check_root(path),
    };
    if let Err(failure) = checked {
        return refused(&failure);
    }
    let view = match is_view.then(|| login.requester().take_share(Resource::Views, 1)).transpose() {
        Ok(view) => view,
        Err(failure) => return refused(&failure),
    };
    request.extensions_mut().insert(login.clone());
    let response = match right {
        HttpRight::Public => next.run(request).await,
        _ => run_recorded(&login, request, next).await,
    };
    let Some(rights_changed) = rights_changed else { return response };
    let end = async move {
        let _view = view;
        rights_changed.await;
        None
    };
    response.map(|body| axum::body::Body::new(super::body::Revocable::new(body, end)))
}

/// The console polls, so only its requests to shards are recorded.
async fn run_recorded(login: &Login, request: Request, next: Next) -> Response {
    let call = RequestKind { api: Api::Console, name: "Request", waits: false };
    login.remote().connection.set_name(|| b"console");
    let record = Record::new(login.requester(), call, Instant::now());
    let call = ObservedCall::new(record, Scope::EachRequest);
    let counter = ResponseCounter(Some(call.clone()));
    let response = call.run(next.run(request), |_, _| None).await;
    response.map(|body| axum::body::Body::new(CountedChunks { body, counter }))
}

/// An extension of a request for `/metrics`: whether its caller may see the names of all streams.
#[derive(Clone, Copy)]
pub struct SeesStreams(pub bool);

/// Makes `/metrics` require a role, unless that is empty. Both ports attach the `Login` before.
pub fn protect_metrics(routes: Router, role: &str) -> Router {
    routes.route_layer(middleware::from_fn_with_state(Arc::<str>::from(role), check_metrics))
}

async fn check_metrics(State(role): State<Arc<str>>, mut request: Request, next: Next) -> Response {
    if request.uri().path() == METRICS {
        let Some(login) = request.extensions().get::<Login>().cloned() else {
            return StatusCode::INTERNAL_SERVER_ERROR.into_response();
        };
        let basic = basic_credentials(request.headers());
        let checked = match role.is_empty() {
            true => sees_streams(login, basic).await,
            false => check_role(login, basic, &role).await.map(|()| true),
        };
        match checked {
            Ok(sees) => drop(request.extensions_mut().insert(SeesStreams(sees))),
            Err(failure) => return refused(&failure),
        }
    }
    next.run(request).await
}

/// Without a role for metrics, only `root` sees the streams of a cluster that enforces users.
async fn sees_streams(mut login: Login, basic: Option<(String, Secret)>) -> Result<bool, Failure> {
    if login.mode() != AuthMode::On {
        return Ok(true);
    }
    if let Some((user, password)) = basic.filter(|_| login.is_enforced()) {
        login = login.with_token(&login.authenticate(&user, password).await?);
    }
    Ok(login.caller().is_ok_and(|it| it.rights.level() > Level::User))
}

/// A scraper can't renew a token, so it may send its password with each request.
async fn check_role(
    mut login: Login,
    basic: Option<(String, Secret)>,
    role: &str,
) -> Result<(), Failure> {
    login.await_stage(Stage::ReadOnly).await?;
    let auth = login.access().auth()?;
    if auth.mode == AuthMode::Off {
        return Ok(());
    }
    if let Some((user, password)) = basic {
        login = login.with_token(&login.authenticate(&user, password).await?);
    }
    let user = login.user().and_then(|name| auth.users.get(&name));
    let has_role = user.is_some_and(|user| user.roles.contains(role));
    login.check(METRICS, |rights| match has_role || rights.level() > Level::User {
        true => Ok(()),
        false => Err(Denied::Role(role.to_owned())),
    })
}

/// RFC 7617.
pub(super) fn basic_credentials(headers: &HeaderMap) -> Option<(String, Secret)> {
    let encoded = after_scheme(headers.get(AUTHORIZATION)?.as_bytes(), "Basic ")?;
    let decoded = String::from_utf8(STANDARD.decode(encoded).ok()?).ok()?;
    decoded.split_once(':').map(|(user, password)| (user.to_owned(), Secret::new(password)))
}

fn refused(failure: &Failure) -> Response {
    let status = match failure.code {
        Code::Unauthenticated => StatusCode::UNAUTHORIZED,
        Code::PermissionDenied => StatusCode::FORBIDDEN,
        _ => StatusCode::SERVICE_UNAVAILABLE,
    };
    let body = serde_json::json!({ "code": failure.code.name(), "message": failure.message });
    (status, Json(body)).into_response()
}
