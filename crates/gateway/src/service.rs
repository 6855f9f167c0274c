//! The general path: passes each call through the access check to tonic's routing.

use std::pin::Pin;
use std::sync::Arc;

use atoll_base::Failure;
use atoll_runtime::shares::{Held, RequestBudget};
use atoll_transport::grpc_service::GrpcService;
use atoll_transport::limits::{ANY_CLUSTER, CLUSTER};
use atoll_transport::response_chunks::ResponseSlot;
use atoll_transport::status::to_status;
use atoll_transport::{ConnectInfo, TlsIdentity};
use bytes::Bytes;
use futures_util::TryFutureExt as _;
use hyper::body::{Body as HttpBody, Incoming};
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::{Service as _, StdError, http};
use tonic::service::Routes;

use super::access::{self, Access, Remote};
use super::batch::BatchedMethods;
use super::call_account::CallAccount;
use super::calls::{self, CallPermits};
use super::deadline::{enforced_timeout, within};
use super::etcd::handled::HandledCalls;
use super::etcd::refusal::decode_error;
use super::gzip;
use super::in_flight::InFlight;
use super::json::{self, Dialect};
use super::method::{Method, Rule, describe, is_own_api};
use super::response::{ChunkedBody, OutgoingBody, ResponseFuture};
use super::response_counter::ResponseCounter;
use super::stream::{IncomingCall, spawn_call};

/// All gRPC services, as one connection sees them.
#[derive(Clone)]
pub struct Service {
    /// The calls that a shutdown waits for.
    pub flight: InFlight,
    /// Counts the calls of etcd's API.
    pub handled: HandledCalls,
    /// The other side of the connection.
    pub remote: Arc<Remote>,
    pub(super) batched: Arc<BatchedMethods>,
    pub(super) call_permits: Arc<CallPermits>,
    routes: Routes,
    /// Size limit of a JSON request to etcd's API.
    json_bytes_max: usize,
}

impl Service {
    /// Puts access control in front of the gateways' services and of all other `routes`.
    pub fn new(
        services: Vec<GrpcService>,
        mut routes: Routes,
        flight: InFlight,
        handled: HandledCalls,
        access: Arc<Access>,
        json_bytes_max: usize,
    ) -> Self {
        let unbatched = &access.ctx.metrics.unbatched_calls;
        let counter = |reason| unbatched.get_or_create(&[("reason", reason)]).clone();
        let batched = Arc::new(BatchedMethods::of(&services, counter));
        services.into_iter().for_each(|service| service.add_to(&mut routes));
        let remote = Remote::new(access, None, TlsIdentity::Anonymous);
        let call_permits = Arc::default();
        Self { routes, flight, handled, remote, batched, call_permits, json_bytes_max }
    }

    /// Returns the services for one connection.
    pub(super) fn for_caller(&self, (address, identity): ConnectInfo) -> Self {
        let remote = Remote::new(self.remote.access.clone(), address, identity);
        Self { remote, call_permits: Arc::default(), ..self.clone() }
    }

    /// Serves a call in a new task, which drops `held` when the call ends.
    pub(super) fn spawn(&self, incoming: IncomingCall, held: impl Send + 'static) {
        let IncomingCall { head, body, respond } = incoming;
        let request = http::Request::from_parts(head, body);
        match Dialect::of(request.uri().path()) {
            Some(dialect) => {
                spawn_call(self.answer_json(dialect, request.map(Body::new)), respond, held);
            }
            // A proxy for gRPC-Web passes the origin on. Other sites can't set this content type.
            None if !is_grpc(request.headers())
                && let Some(refusal) = refuse_without_grpc(&request) =>
            {
                spawn_call(std::future::ready(refusal), respond, held);
            }
            None => {
                let (call, _) = self.answer_grpc(request);
                spawn_call(call, respond, held);
            }
        }
    }

    /// Counts a stream, or a call that waits for another client.
    pub(super) fn count_open_call(
        &self,
        method: Method,
        headers: &http::HeaderMap,
    ) -> Result<Held, Failure> {
        let (budget, caller) =
            (&self.remote.access.ctx.request_budget, self.remote.requester(headers).holder);
        match method.rule {
            _ if !method.depends_on_others() => budget.open_stream(caller),
            Rule::Unary(_) => budget.open_waiting_call(caller, RequestBudget::CALL_BYTES),
            _ => budget.open_waiting_call(caller, RequestBudget::STREAM_BYTES),
        }
    }

    /// Refuses a call in the form that its client expects.
    pub(super) fn refuse(&self, call: IncomingCall, status: Status) {
        let response = match Dialect::of(call.head.uri.path()) {
            Some(dialect) => json::error_response(dialect, &status),
            None => status.into_http(),
        };
        spawn_call(std::future::ready(response), call.respond, ());
    }

    fn answer_json(&self, dialect: Dialect, request: http::Request<Body>) -> ResponseFuture {
        let (this, dialect_bytes_max) = match dialect {
            Dialect::Atoll => (self.clone(), usize::MAX),
            // As in etcd, only a token identifies the user of a JSON request.
            Dialect::Etcd => {
                (Self { remote: self.remote.without_name(), ..self.clone() }, self.json_bytes_max)
            }
        };
        Box::pin(async move {
            let access = &this.remote.access;
            let bytes_max =
                |path: &str| access::grpc::message_bytes_max(access, path).min(dialect_bytes_max);
            json::serve(dialect, request, &this.remote, bytes_max, |call| this.answer_grpc(call))
                .await
        })
    }

    /// Responds to a call, whose messages count against the node's budget. The counter is for a
    /// caller that converts the responses.
    pub(super) fn answer_grpc<B>(
        &self,
        request: http::Request<B>,
    ) -> (impl Future<Output = http::Response<OutgoingBody>> + Send + use<B>, ResponseCounter)
    where
        B: HttpBody<Data = Bytes, Error: Into<StdError>> + Send + Unpin + 'static,
    {
        let (mut head, body) = request.into_parts();
        // A call that stays open was counted where it arrived, or has a connection of HTTP/1 for itself.
        let stays_open = describe(head.uri.path()).is_some_and(Method::stays_open);
        let call_bytes = if stays_open { 0 } else { RequestBudget::CALL_BYTES };
        let (account, budget) = CallAccount::begin(&self.remote, &self.handled, &head, call_bytes);
        let body = if gzip::take_header(&mut head.headers) {
            let bytes_max = access::grpc::message_bytes_max(&self.remote.access, head.uri.path());
            let plain = gzip::decompress(Body::new(body), budget.caller.clone(), bytes_max);
            Body::new(budget.count(plain))
        } else {
            Body::new(budget.count(body))
        };
        let counter = account.response_counter();
        (account.run(self.answer(http::Request::from_parts(head, body))), counter)
    }

    /// Responds to any request, after checking the caller's permissions.
    pub(super) fn answer(&self, mut request: http::Request<Body>) -> ResponseFuture {
        let ctx = &self.remote.access.ctx;
        if let Err(failure) = ctx.check_client(request.headers()) {
            let mut refusal = to_status(&failure).into_http();
            refusal.headers_mut().insert(CLUSTER, http::HeaderValue::from_static("other"));
            return Box::pin(std::future::ready(refusal));
        }
        if let Err(failure) = ctx.check_node(request.headers()) {
            return Box::pin(std::future::ready(to_status(&failure).into_http()));
        }
        let asks_for_id = request.headers().get(CLUSTER).is_some_and(|it| it == ANY_CLUSTER);
        let asked = asks_for_id.then(|| ctx.clone());
        if request.uri().path() == calls::PATH {
            request.extensions_mut().insert(Arc::new(self.clone()));
        }
        let (routes, flight) = (self.routes.clone(), self.flight.clone());
        let login = self.remote.login(request.headers());
        let route = move |request| -> ResponseFuture {
            Box::pin(async move {
                let _flight_guard = flight.begin();
                route(routes, request).await
            })
        };
        Box::pin(async move {
            let served = access::grpc::serve(login, request, route).await;
            let mut response = served.unwrap_or_else(Status::into_http);
            if let Some(id) = asked.and_then(|ctx| ctx.cluster_header()) {
                response.headers_mut().insert(CLUSTER, id);
            }
            response
        })
    }
}

impl hyper::service::Service<http::Request<Incoming>> for Service {
    type Response = http::Response<OutgoingBody>;
    type Error = !;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Response, !>> + Send>>;

    fn call(&self, request: http::Request<Incoming>) -> Self::Future {
        let request = request.map(Body::new);
        let refusal = match is_grpc(request.headers()) {
            true => json::refuse_browser(&request),
            false => refuse_without_grpc(&request),
        };
        let answered: ResponseFuture = match (refusal, Dialect::of(request.uri().path())) {
            (Some(refusal), _) => Box::pin(std::future::ready(refusal)),
            (None, Some(dialect)) => self.answer_json(dialect, request),
            (None, None) => {
                let (call, _) = self.answer_grpc(request);
                Box::pin(call)
            }
        };
        Box::pin(async move { Ok(answered.await) })
    }
}

/// The refusal of a request whose content type is not that of gRPC.
fn refuse_without_grpc<B>(request: &http::Request<B>) -> Option<http::Response<OutgoingBody>> {
    json::refuse_browser(request).or_else(|| json::refuse_other_content(request))
}

fn is_grpc(headers: &http::HeaderMap) -> bool {
    let kind = headers.get(http::header::CONTENT_TYPE);
    kind.is_some_and(|kind| kind.as_bytes().starts_with(b"application/grpc"))
}

/// Passes a call to its service, within the caller's deadline.
async fn route(mut rest: Routes, mut request: http::Request<Body>) -> http::Response<OutgoingBody> {
    let timeout = enforced_timeout(request.uri().path(), request.headers());
    let is_etcd = !is_own_api(request.uri().path());
    let slot = ResponseSlot::default();
    request.extensions_mut().insert(slot.clone());
    // Routes are always ready.
    let answered = std::pin::pin!(rest.call(request).map_err(|never| match never {}));
    let mut response = within(timeout, answered).await.unwrap_or_else(Status::into_http);
    if let Some(chunks) = slot.take() {
        *response.body_mut() = Body::new(ChunkedBody::new(chunks));
    }
    let status = Status::from_header_map(response.headers());
    match status.filter(|_| is_etcd).as_ref().and_then(decode_error) {
        Some(status) => status.into_http(),
        None => response.map(OutgoingBody::Other),
    }
}
