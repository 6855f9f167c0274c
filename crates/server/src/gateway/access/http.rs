//! Authorization of requests on the HTTP port.

use std::net::SocketAddr;
use std::sync::Arc;

use atoll_base::{Code, Failure};
use atoll_transport::TlsIdentity;
use axum::extract::{Request, State};
use axum::http::StatusCode;
use axum::middleware::{self, Next};
use axum::response::{IntoResponse, Response};
use axum::{Json, Router};

use super::rules::{HttpRule, http_rule};
use super::{Access, Remote, Stage};

/// The other side of a request's connection, as an extension of the request.
#[derive(Clone)]
pub(in crate::gateway) struct HttpPeer {
    pub(in crate::gateway) address: Option<SocketAddr>,
    pub(in crate::gateway) identity: TlsIdentity,
}

/// Checks all routes, and passes the `Login` to their handlers as an extension.
pub(in crate::gateway) fn protect(routes: Router, access: Arc<Access>) -> Router {
    routes.route_layer(middleware::from_fn_with_state(access, check))
}

async fn check(State(access): State<Arc<Access>>, mut request: Request, next: Next) -> Response {
    let unknown = HttpPeer { address: None, identity: TlsIdentity::Anonymous };
    let HttpPeer { address, identity } = request.extensions_mut().remove().unwrap_or(unknown);
    let login = Remote::new(access, address, identity).login(request.headers());
    let path = request.uri().path();
    let rule = http_rule(path).unwrap_or(HttpRule::Root);
    if rule != HttpRule::Public {
        login.node_started().await;
        let needed =
            login.access().ctx.catalog.with(|it| Stage::of_call(path, bytes::Bytes::new(), it));
        if let Err(failure) = login.await_stage(needed).await {
            return refused(&failure);
        }
    }
    let rights_changed = (rule != HttpRule::Public).then(|| login.rights_changed());
    let checked = match rule {
        HttpRule::Public => Ok(()),
        HttpRule::User => login.check_user(path),
        HttpRule::Root => login.check_root(path),
    };
    if let Err(failure) = checked {
        return refused(&failure);
    }
    request.extensions_mut().insert(login);
    let response = next.run(request).await;
    let Some(rights_changed) = rights_changed else { return response };
    let end = async {
        rights_changed.await;
        None
    };
    response.map(|body| axum::body::Body::new(super::body::Revocable::new(body, end)))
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
