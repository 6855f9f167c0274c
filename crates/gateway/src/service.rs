//! Passes each call through the access check to a fast path or to the general path, tonic's
//! routing.

use std::convert::Infallible;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use atoll_runtime::diagnostics::ObservedCall;
use atoll_runtime::spawn::{Scope, spawn};
use atoll_transport::response_chunks::ResponseSlot;
use atoll_transport::{ConnectInfo, TlsIdentity};
use bytes::Bytes;
use h2::server::SendResponse;
use hyper::body::{Body as HttpBody, Incoming};
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::{Service as _, StdError, http};
use tonic::service::Routes;

use super::access::{self, Access, Remote};
use super::budgeted_body::{BudgetedBody, CallReservation, CallerBudget};
use super::deadline::{GRPC_TIMEOUT, timeout_in};
use super::etcd::handled::HandledCalls;
use super::fast_path::FastMethod;
use super::frames::{ReadAhead, is_plain};
use super::in_flight::InFlight;
use super::json::{self, Dialect};
use super::keyspace_name::KeyspaceName;
use super::response::{ChunkedBody, OutgoingBody, ResponseFuture};
use super::response_counter::ResponseCounter;
use super::stream::{IncomingCall, answer};
use super::{gzip, recorded};

/// All gRPC services, as one connection sees them.
#[derive(Clone)]
pub struct Service {
    /// The calls that a shutdown waits for.
    pub flight: InFlight,
    /// Counts the calls of etcd's API.
    pub handled: HandledCalls,
    /// The other side of the connection.
    pub remote: Arc<Remote>,
    pub(super) fast_paths: Arc<FastPaths>,
    /// The general path.
    routes: Routes,
    /// Size limit of a JSON request to etcd's API.
    json_bytes_max: usize,
}

/// What a gateway registers besides its routes.
pub struct FastPaths {
    /// The unary methods that bypass tonic's routes.
    pub methods: Vec<FastMethod>,
    /// Creates the batch of calls of one connection.
    pub batch: Box<NewBatch>,
}

/// Creates the batch of a new connection.
type NewBatch = dyn Fn(&Service) -> Box<dyn CallBatch> + Send + Sync;

/// Calls that a connection's own task serves together, without a task for each. They skip the
/// access check, so the batch must make it.
pub trait CallBatch: Send {
    /// Starts a call, or returns it if it is not eligible.
    fn begin(&mut self, call: IncomingCall, cx: &mut Context<'_>) -> Option<IncomingCall>;

    /// Submits new calls and responds to finished ones. Returns `Ready` if any finished.
    fn poll(&mut self, service: &Service, cx: &mut Context<'_>) -> Poll<()>;
}

impl Service {
    /// Combines the routes and fast paths of the gateways with access control.
    pub fn new(
        routes: Routes,
        fast_paths: FastPaths,
        flight: InFlight,
        handled: HandledCalls,
        access: Arc<Access>,
        json_bytes_max: usize,
    ) -> Self {
        let remote = Remote::new(access, None, TlsIdentity::Anonymous);
        Self { routes, flight, handled, remote, fast_paths: Arc::new(fast_paths), json_bytes_max }
    }

    /// Returns the services for one connection.
    pub(super) fn for_caller(&self, (address, identity): ConnectInfo) -> Self {
        Self { remote: Remote::new(self.remote.access.clone(), address, identity), ..self.clone() }
    }

    /// Serves a call in a new task, which drops `held` when the call ends.
    pub fn spawn(&self, incoming: IncomingCall, held: impl Send + 'static) {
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
        mut request: http::Request<B>,
    ) -> (impl Future<Output = http::Response<OutgoingBody>> + Send + use<B>, ResponseCounter)
    where
        B: HttpBody<Data = Bytes, Error: Into<StdError>> + Send + Unpin + 'static,
    {
        let counted = self.handled.begin(request.uri().path());
        let requester = self.remote.requester(request.headers());
        let record = recorded::begin(requester.clone(), &request);
        let observed = record.map(|(record, scope)| ObservedCall::new(record, scope));
        let counter = ResponseCounter(observed.clone());
        let reservation = CallReservation::default();
        let access = &self.remote.access;
        let budget =
            CallerBudget { node: access.ctx.request_budget.clone(), requester: Some(requester) };
        let keyspace = KeyspaceName::of(&request, access);
        let call = if gzip::take_header(request.headers_mut()) {
            let bytes_max = access::grpc::message_bytes_max(access, request.uri().path());
            let plain =
                request.map(|it| gzip::decompress(Body::new(it), budget.clone(), bytes_max));
            self.answer(plain.map(|body| BudgetedBody::new(body, budget, &reservation, keyspace)))
        } else {
            self.answer(request.map(|body| BudgetedBody::new(body, budget, &reservation, keyspace)))
        };
        let response = async move {
            let _reservation = reservation;
            let response = match observed.clone() {
                Some(observed) => observed.run(call, recorded::failure).await,
                None => call.await,
            };
            let response = response.map(|body| ResponseCounter(observed).track_body(body));
            match counted {
                Some(counted) => counted.end_with(response),
                None => response,
            }
        };
        (response, counter)
    }

    /// Responds to any request, after checking the caller's permissions.
    fn answer<B>(&self, request: http::Request<B>) -> ResponseFuture
    where
        B: HttpBody<Data = Bytes, Error: Into<StdError>> + Send + Unpin + 'static,
    {
        let path = request.uri().path();
        let fast = self.fast_paths.methods.iter().position(|method| method.path == path);
        if fast.is_some() && self.remote.is_unrestricted() {
            return self.dispatch(fast, request);
        }
        let (this, login) = (self.clone(), self.remote.login(request.headers()));
        let request = request.map(Body::new);
        Box::pin(async move {
            let served = access::grpc::serve(login, request, move |it| this.dispatch(fast, it));
            served.await.unwrap_or_else(Status::into_http)
        })
    }

    /// `fast` is the position of the request's method among the fast paths.
    fn dispatch<B>(&self, fast: Option<usize>, request: http::Request<B>) -> ResponseFuture
    where
        B: HttpBody<Data = Bytes, Error: Into<StdError>> + Send + Unpin + 'static,
    {
        let ((mut head, body), routes) = (request.into_parts(), self.routes.clone());
        let needs_timer = |at: usize| {
            self.fast_paths.methods[at].waits && head.headers.contains_key(GRPC_TIMEOUT)
        };
        let fast = fast.filter(|at| is_plain(&head) && !needs_timer(*at));
        let (fast_paths, flight_guard) = (self.fast_paths.clone(), self.flight.begin());
        Box::pin(async move {
            let _flight_guard = flight_guard;
            let Some(at) = fast else {
                return general_path(routes, http::Request::from_parts(head, Body::new(body)))
                    .await;
            };
            let mut body = ReadAhead::new(body);
            let message = match body.only_message().await {
                Ok(message) => message,
                Err(status) => return status.into_http(),
            };
            match message.and_then(|message| (fast_paths.methods[at].handler)(&mut head, message)) {
                Some(response) => {
                    // Releases the connection's receive buffer while the call runs.
                    drop(body);
                    response.await
                }
                None => {
                    general_path(routes, http::Request::from_parts(head, Body::new(body))).await
                }
            }
        })
    }
}

impl hyper::service::Service<http::Request<Incoming>> for Service {
    type Response = http::Response<OutgoingBody>;
    type Error = Infallible;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Response, Infallible>> + Send>>;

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

fn spawn_call(
    call: impl Future<Output = http::Response<OutgoingBody>> + Send + 'static,
    respond: SendResponse<Bytes>,
    held: impl Send + 'static,
) {
    spawn(Scope::Isolated, async move {
        // Fails only if the client has cancelled or disconnected.
        let _ = answer(call, respond).await;
        drop(held);
    });
}

/// Serves a call on the general path, within the caller's deadline.
pub(crate) async fn general_path(
    mut rest: Routes,
    mut request: http::Request<Body>,
) -> http::Response<OutgoingBody> {
    let timeout = request.headers().get(GRPC_TIMEOUT).and_then(|v| timeout_in(v.as_bytes()));
    let is_etcd = !request.uri().path().starts_with("/atoll.");
    let slot = ResponseSlot::default();
    request.extensions_mut().insert(slot.clone());
    // Routes are always ready.
    let answered = rest.call(request);
    let answered = match timeout {
        None => answered.await,
        Some(timeout) => match tokio::time::timeout(timeout, answered).await {
            Ok(answered) => answered,
            Err(_) => Ok(Status::deadline_exceeded("context deadline exceeded").into_http()),
        },
    };
    let Ok(mut response) = answered;
    if let Some(chunks) = slot.take() {
        *response.body_mut() = Body::new(ChunkedBody::new(chunks));
    }
    let response = if is_etcd { with_decode_error(response) } else { response };
    response.map(OutgoingBody::Other)
}

/// tonic refuses an oversized message with `OutOfRange`, etcd with `ResourceExhausted`. It
/// reports one that is malformed or nested too deeply as `Internal`.
fn with_decode_error(response: http::Response<Body>) -> http::Response<Body> {
    match Status::from_header_map(response.headers()) {
        Some(status) if status.message().contains("message length too large") => {
            Status::resource_exhausted(status.message()).into_http()
        }
        Some(status) if status.message().starts_with("failed to decode Protobuf") => {
            Status::invalid_argument(status.message()).into_http()
        }
        _ => response,
    }
}
