//! Authorization of calls on the client port.

use std::sync::Arc;

use atoll_base::{Code, Failure};
use atoll_cluster::auth::{AuthMode, Check, Rights};
use atoll_runtime::shares::{Held, Resource};
use atoll_transport::link::PEER_ADDRESS_METADATA;
use atoll_transport::status::to_status;
use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderValue, Request, Response, Uri};
use bytes::Bytes;
use hyper::body::Frame;
use tonic::Status;
use tonic::body::Body;

use super::body::Revocable;
use super::{Access, Login, Stage};
use crate::etcd::refusal;
use crate::etcd::translate::KEYSPACE_METADATA;
use crate::frames::peek;
use crate::method::{self, CheckInput, Length, Need, ROOT, Rule};
use crate::response::OutgoingBody;

/// The largest message of a caller that has not logged in.
const LOGIN_BYTES_MAX: usize = 16 << 10;

/// The inputs for checking a call, kept for later rechecks.
struct Checked {
    login: Login,
    uri: Uri,
    etcd_keyspace: Option<HeaderValue>,
    need: Need,
    message: Bytes,
}

/// Returns the credentials that `serve` has attached to a request.
pub fn login_of<T>(request: &tonic::Request<T>) -> Result<Login, Status> {
    let login = request.extensions().get().cloned();
    login.ok_or_else(|| Status::internal("the call has not passed the permission check"))
}

/// The size limit of a message to `path` that is read whole before its service sees it.
pub(crate) fn message_bytes_max(access: &Access, path: &str) -> usize {
    match method::describe(path).map(|method| method.rule) {
        Some(Rule::Login | Rule::Public) => LOGIN_BYTES_MAX,
        _ => access.message_bytes_max,
    }
}

/// Passes a request to `service` if its rule allows that.
pub(crate) async fn serve<F: Future<Output = Response<OutgoingBody>>>(
    login: Login,
    request: Request<Body>,
    service: impl FnOnce(Request<Body>) -> F,
) -> Result<Response<OutgoingBody>, Status> {
    login.access().ctx.check_member(request.headers()).map_err(|failure| to_status(&failure))?;
    let (mut head, mut body) = request.into_parts();
    head.extensions.insert(login.clone());
    let path = head.uri.path();
    let method = method::describe(path);
    let rule = method.map_or(Rule::Stream(ROOT), |method| method.rule);
    let (Rule::Unary(need) | Rule::Stream(need)) = rule else {
        if matches!(rule, Rule::Login) {
            (_, body) = peek(body, LOGIN_BYTES_MAX).await?;
            login.node_started().await;
        } else if matches!(rule, Rule::Session)
            && let Err(failure) = login.identify(path)
            && failure.code == Code::Unauthenticated
        {
            return Err(status(&login, path, &failure));
        }
        return Ok(service(Request::from_parts(head, body)).await);
    };
    let is_unary = matches!(rule, Rule::Unary(_));
    let is_early_user = || login.stage() < Stage::Confirmed && login.caller().is_ok();
    if is_unary && (login.access().auth().is_err() || is_early_user()) {
        // The call waits. Its message counts against the budget only once it is read.
        (_, body) = peek(body, login.access().message_bytes_max).await?;
    }
    login.node_started().await;
    if login.stage() < Stage::Confirmed {
        body = Box::pin(await_confirmation(&login, path, body)).await?;
    }
    // Before the message is read, so that only users occupy memory.
    let caller = login.identify(path).map_err(|failure| status(&login, path, &failure))?;
    if is_unary && caller.mode == AuthMode::Off {
        return Ok(service(Request::from_parts(head, body)).await);
    }
    let mut message = Bytes::new();
    if matches!(need, Need::Message(_)) {
        (message, body) = peek(body, login.access().message_bytes_max).await?;
    }
    let call = Checked::new(login, &head, need, message);
    let may_wait = method.is_some_and(|method| method.may_wait());
    if is_unary {
        call.check().await?;
        let _share = if may_wait { call.take_share()? } else { None };
        return Ok(service(Request::from_parts(head, body)).await);
    }
    // Both directions end (ACCESS-3): a client that reads no responses could continue to send.
    let call = Arc::new(call);
    let (requests_end, responses_end) = (call.clone().revoked(), call.clone().revoked());
    call.check().await?;
    let share = if may_wait { call.take_share()? } else { None };
    let is_watch = method.is_some_and(|method| method.length == Length::Watches);
    let listed = is_watch.then(|| call.login.remote().connection.list_watch());
    let body = Body::new(Revocable::new(body, async { Some(Err(requests_end.await)) }));
    let trailers = async move {
        let _counted = (share, listed);
        let mut trailers = HeaderMap::new();
        Some(responses_end.await.add_header(&mut trailers).map(|()| Frame::trailers(trailers)))
    };
    let response = service(Request::from_parts(head, body)).await;
    Ok(response.map(|body| OutgoingBody::Other(Body::new(Revocable::new(body, trailers)))))
}

/// Checks a short unary call whose message has been read.
pub(crate) async fn check_unary(
    login: &Login,
    head: &Parts,
    need: Need,
    message: &Bytes,
) -> Result<(), Status> {
    Checked::new(login.clone(), head, need, message.clone()).check().await
}

/// Delays a call on a node that has just started (ACCESS-4).
async fn await_confirmation(login: &Login, path: &str, mut body: Body) -> Result<Body, Status> {
    let refused = |failure| status(login, path, &failure);
    let mut message = Bytes::new();
    // Only users occupy memory.
    if path.starts_with("/atoll.v1.Kv/") && login.caller().is_ok() {
        (message, body) = peek(body, login.access().message_bytes_max).await?;
    }
    // `node_started` has waited already.
    login.access().auth().map_err(refused)?;
    let needed = login.access().ctx.catalog.with(|it| Stage::of_call(path, message, it));
    login.await_stage(needed).await.map_err(refused)?;
    Ok(body)
}

impl Checked {
    fn new(login: Login, head: &Parts, need: Need, message: Bytes) -> Self {
        let etcd_keyspace = head.headers.get(KEYSPACE_METADATA).cloned();
        Self { login, uri: head.uri.clone(), etcd_keyspace, need, message }
    }

    async fn check(&self) -> Result<(), Status> {
        let (login, path) = (&self.login, self.uri.path());
        let refused = |failure| status(login, path, &failure);
        let access = login.access();
        let keyspace = self.keyspace_for_etcd();
        let (Need::Caller(rule) | Need::Message(rule)) = self.need;
        let rule = |rights: &Rights| {
            let (message, catalog) = (&self.message, &access.ctx.catalog);
            rule(&CheckInput { etcd: Check { rights, keyspace }, message, catalog })
        };
        let caller = login.identify(path).map_err(refused)?;
        let checked = login.complete(&caller, caller.check(rule)).await.map_err(refused)?;
        login.decide(&caller, path, checked, rule).map_err(refused)
    }

    fn keyspace_for_etcd(&self) -> &str {
        match &self.etcd_keyspace {
            Some(name) => name.to_str().unwrap_or_default(),
            None => &self.login.access().etcd_keyspace,
        }
    }

    /// Counts a call that may wait.
    fn take_share(&self) -> Result<Option<Held>, Status> {
        let taken = self.login.requester().take_share(Resource::GatewayCalls, 1);
        taken.map_err(|failure| status(&self.login, self.uri.path(), &failure))
    }

    /// Returns a future that completes when a later change of users denies the call.
    fn revoked(self: Arc<Self>) -> impl Future<Output = Status> + Send {
        let mut changes = self.login.changes();
        async move {
            while changes.changed().await.is_ok() {
                if let Err(status) = self.check().await {
                    return status;
                }
            }
            std::future::pending().await
        }
    }
}

/// Returns a refusal in the form that the clients of `path` expect.
fn status(login: &Login, path: &str, failure: &Failure) -> Status {
    let is_etcd = path.starts_with("/etcdserverpb.") || path.starts_with("/v3");
    let mut status = if is_etcd { refusal::refused(failure) } else { to_status(failure) };
    if login.claims_to_be_node()
        && let Ok(address) = login.access().peer_address.parse()
    {
        status.metadata_mut().insert(PEER_ADDRESS_METADATA, address);
    }
    status
}
