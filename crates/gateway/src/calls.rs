//! `Calls.Open`: unary calls as the messages of one stream.
//!
//! Each call becomes a request with the headers of its stream, and takes the general path. So its
//! permissions, quotas, budgets, record and deadline are those of a call that comes alone, and this
//! module decides none of them.
//!
//! A watch ends with its second response. So it needs no flow control of its own, and a watch that
//! nobody reads can't hold up the other calls.
//!
//! Calls run on while the client reads no replies. A stream then has the replies of at most
//! `CALLS_MAX` calls, and one request that waits. That request and small replies count against no
//! budget, so a connection has only `CONNECTION_STREAMS_MAX` streams.

use std::sync::Arc;
use std::time::Duration;

use atoll_base::{Code, Failure, Happened, Retry};
use atoll_runtime::shares::{Held, Holder, Pool, Reservation};
use atoll_transport::grpc_service::GrpcService;
use atoll_transport::status::{encode_failure, failure_message, from_status, to_status};
use atoll_transport::stub::v1::calls_server;
use atoll_wire::v1 as pb;
use bytes::Bytes;
use foldhash::HashMap;
use futures_util::future::{AbortHandle, AbortRegistration, Abortable};
use futures_util::stream::FuturesUnordered;
use futures_util::{Stream, StreamExt as _};
use pb::unary_reply::Outcome;
use prost::Message as _;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, watch};
use tokio::time::Instant;
use tonic::codegen::http::{self, HeaderMap, HeaderValue, Uri};
use tonic::{Request, Status, Streaming};

use super::deadline::{GRPC_TIMEOUT, stopped, within};
use super::frames::{PREFIX, ReadAhead, with_prefix};
use super::keyspace_name::{KeyspaceName, START_BYTES};
use super::method::{Length, Method, Rule, describe, is_own_api};
use super::response::{OutgoingBody, RpcResult};
use super::service::Service;
use super::streaming::{self, Answers, Responder};

pub(super) const PATH: &str = "/atoll.v1.Calls/Open";
/// The calls of a stream that have no reply yet.
const CALLS_MAX: usize = 1024;
/// The short calls of all streams of a connection, and as many that wait.
const CONNECTION_CALLS_MAX: usize = 8192;
/// They have as many calls as a connection may have unary ones.
const CONNECTION_STREAMS_MAX: usize = 16;
const REQUEST_BYTES_MAX: usize = 1 << 20;
/// Only a response with a single reply is larger.
const RESPONSE_BYTES_MAX: usize = 256 << 10;

/// Bounds the calls in the streams of one connection. Those that wait can't keep the others out.
pub(super) struct CallPermits {
    streams: Arc<Semaphore>,
    short: Semaphore,
    waiting: Semaphore,
}

/// Returns the service. Its requests need the [`Service`] of their connection as an extension.
pub fn service(stop: watch::Receiver<bool>) -> GrpcService {
    calls_server::service(Arc::new(Calls { stop })).request_bytes_max(REQUEST_BYTES_MAX)
}

struct Calls {
    stop: watch::Receiver<bool>,
}

/// What the calls of one stream share.
struct Caller {
    service: Arc<Service>,
    headers: HeaderMap,
    replies: mpsc::UnboundedSender<Queued>,
}

/// A reply, or `None` for a request without calls. The permits bound the queue.
type Queued = (Option<pb::UnaryReply>, OwnedSemaphorePermit);

/// A call that has not begun.
struct Pending {
    id: u64,
    method: String,
    /// With gRPC's prefix. It is a copy, so that a call that waits does not keep its whole request.
    message: Bytes,
    deadline: Option<Instant>,
    cancelled: AbortRegistration,
    permit: OwnedSemaphorePermit,
}

impl Default for CallPermits {
    fn default() -> Self {
        let permits = || Semaphore::new(CONNECTION_CALLS_MAX);
        let streams = Arc::new(Semaphore::new(CONNECTION_STREAMS_MAX));
        Self { streams, short: permits(), waiting: permits() }
    }
}

impl calls_server::Calls for Calls {
    type OpenStream = Answers<pb::CallsResponse>;

    async fn open(
        &self,
        request: Request<Streaming<pb::CallsRequest>>,
    ) -> RpcResult<Self::OpenStream> {
        let (metadata, mut extensions, requests) = request.into_parts();
        let service = extensions.remove::<Arc<Service>>();
        let service = service.ok_or_else(|| Status::internal("the stream has no connection"))?;
        let permit = service.call_permits.streams.clone().try_acquire_owned().map_err(|_| {
            let limit = CONNECTION_STREAMS_MAX;
            let text =
                format!("stream refused: too many are open on this connection, limit {limit}");
            refusal(Code::Overloaded, text)
        })?;
        let mut headers = metadata.into_headers();
        headers.remove(GRPC_TIMEOUT);
        let (replies, queued) = mpsc::unbounded_channel();
        let caller = Caller { service, headers, replies };
        let stop = self.stop.clone();
        Ok(streaming::spawn(std::future::pending(), |out| async move {
            let _permit = permit;
            let requests = admitted(requests).take_until(stopped(stop.clone()));
            tokio::try_join!(biased; caller.serve(requests), send_replies(queued, &out))?;
            if *stop.borrow() {
                let text = "this node is stopping, retry on another one";
                // grpc-js drops unread replies at an error, so their calls look unanswered.
                let failure = Failure::new(Code::ShuttingDown, text).with_happened(Happened::Maybe);
                return Err(to_status(&failure));
            }
            Ok(())
        }))
    }
}

/// Yields each request once the stream has room for its replies.
fn admitted(
    requests: Streaming<pb::CallsRequest>,
) -> impl Stream<Item = Result<(pb::CallsRequest, OwnedSemaphorePermit), Status>> {
    let room = Arc::new(Semaphore::new(CALLS_MAX));
    requests.then(move |request| {
        let room = room.clone();
        async move {
            let request = request?;
            let count = request.calls.len();
            for (count, what) in [(count, "calls"), (request.cancels.len(), "cancels")] {
                if count > CALLS_MAX {
                    let text = format!("request refused: it has {count} {what}, limit {CALLS_MAX}");
                    return Err(refusal(Code::TooLarge, text));
                }
            }
            let replies = if is_empty(&request) { 1 } else { count };
            let permits = room.acquire_many_owned(replies as u32).await;
            Ok((request, permits.expect("the semaphore is never closed")))
        }
    })
}

fn is_empty(request: &pb::CallsRequest) -> bool {
    request.calls.is_empty() && request.cancels.is_empty()
}

/// Sends the replies that are ready together.
async fn send_replies(
    mut queued: mpsc::UnboundedReceiver<Queued>,
    out: &Responder<pb::CallsResponse>,
) -> Result<(), Status> {
    let mut ready = Vec::new();
    while queued.recv_many(&mut ready, CALLS_MAX).await > 0 {
        let mut replies = Vec::with_capacity(ready.len());
        let mut bytes = 0;
        for reply in ready.iter_mut().filter_map(|(reply, _)| reply.take()) {
            let length = reply.encoded_len();
            if bytes > 0 && bytes + length > RESPONSE_BYTES_MAX {
                out.send(pb::CallsResponse { replies: std::mem::take(&mut replies) }).await?;
                bytes = 0;
            }
            bytes += length;
            replies.push(reply);
        }
        out.send(pb::CallsResponse { replies }).await?;
        ready.clear();
    }
    Ok(())
}

impl Caller {
    /// Runs calls until the requests have ended and each call has its reply.
    async fn serve(
        self,
        requests: impl Stream<Item = Result<(pb::CallsRequest, OwnedSemaphorePermit), Status>>,
    ) -> Result<(), Status> {
        let mut requests = std::pin::pin!(requests.fuse());
        let mut running = FuturesUnordered::new();
        let mut cancels = HashMap::<u64, AbortHandle>::default();
        loop {
            tokio::select! {
                biased;
                Some(ids) = running.next() => {
                    for id in ids {
                        cancels.remove(&id);
                    }
                }
                Some(request) = requests.next() => {
                    let (request, permits) = request?;
                    if is_empty(&request) {
                        self.queue((None, permits));
                        continue;
                    }
                    let chains = chains_of(request.calls, permits, &mut cancels)?;
                    running.extend(chains.into_iter().map(|chain| self.run_chain(chain)));
                    let cancelled = request.cancels.iter().filter_map(|id| cancels.get(id));
                    cancelled.for_each(AbortHandle::abort);
                }
                else => return Ok(()),
            }
        }
    }

    /// Runs calls one after the other, and returns their ids.
    async fn run_chain(&self, mut chain: Vec<Pending>) -> Vec<u64> {
        let ids = chain.iter().map(|call| call.id).collect();
        let reservation = self.reserve_followers(&chain);
        if reservation.is_err() {
            for Pending { id, permit, .. } in chain.split_off(1) {
                self.queue((Some(last_reply(id, Outcome::Skipped(true))), permit));
            }
        }
        let mut is_skipped = false;
        for (place, call) in chain.into_iter().enumerate() {
            let Pending { id, method, message, deadline, cancelled, mut permit } = call;
            // Its caller has given up, so it must not begin now.
            is_skipped |= place > 0 && deadline.is_some_and(|it| it <= Instant::now());
            let outcome = if is_skipped {
                Outcome::Skipped(true)
            } else {
                let reply_early = |response| {
                    let outcome = Some(Outcome::Response(response));
                    // The last reply comes later in the queue, and its permit covers both.
                    let no_permit = permit.split(0).expect("nothing is split off");
                    self.queue((Some(pb::UnaryReply { id, outcome, has_more: true }), no_permit));
                };
                // Boxed, so that the set of chains allocates and moves little for each.
                let call = Box::pin(self.call(method, message, deadline, reply_early));
                let result = Abortable::new(call, cancelled).await;
                let result = result.unwrap_or_else(|_| Err(Status::cancelled("call cancelled")));
                is_skipped = result.as_ref().is_err_and(may_be_repeated);
                result.map_or_else(|it| Outcome::Failure(failure_of(&it)), Outcome::Response)
            };
            self.queue((Some(last_reply(id, outcome)), permit));
        }
        ids
    }

    /// A call counts against the budget when it begins. This counts those that wait for it.
    fn reserve_followers(&self, chain: &[Pending]) -> Result<Option<Reservation>, Failure> {
        let Some(follower) = chain.get(1) else { return Ok(None) };
        let size = |call: &Pending| size_of::<Pending>() + call.method.len() + call.message.len();
        let bytes = chain[1..].iter().map(size).sum();
        let remote = &self.service.remote;
        let budget = &remote.access.ctx.request_budget;
        let requester = remote.requester(&self.headers);
        let keyspace = || {
            let start = &follower.message[PREFIX..follower.message.len().min(PREFIX + START_BYTES)];
            let name =
                KeyspaceName::InMessage(Uri::try_from(&follower.method).ok()?).read(start)?;
            Some(Holder::keyspace(&name))
        };
        budget
            .reserve(Pool::Calls, budget.bytes_of_message(bytes), requester.holder, keyspace)
            .map(Some)
    }

    /// Returns the last response of a call. `reply_early` gets the first response of a watch.
    async fn call(
        &self,
        method: String,
        message: Bytes,
        deadline: Option<Instant>,
        reply_early: impl FnOnce(Bytes),
    ) -> Result<Bytes, Status> {
        let described = served_method(&method)?;
        let (permits, _open_call) = self.permits_for(described)?;
        let _permit = permits.try_acquire().map_err(|_| {
            let limit = CONNECTION_CALLS_MAX;
            let text = format!("call refused: too many run on this connection, limit {limit}");
            refusal(Code::Overloaded, text)
        })?;
        let mut request = http::Request::new(axum::body::Body::from(message));
        *request.method_mut() = http::Method::POST;
        *request.uri_mut() = Uri::try_from(method).expect("a described path is valid");
        *request.headers_mut() = self.headers.clone();
        if let Some(deadline) = deadline {
            let left_ms = deadline.saturating_duration_since(Instant::now()).as_millis();
            let timeout = HeaderValue::try_from(format!("{}m", left_ms + 1)).expect("ASCII");
            request.headers_mut().insert(GRPC_TIMEOUT, timeout);
        }
        let (response, _) = self.service.answer_grpc(request);
        let (head, body) = response.await.into_parts();
        if let Some(status) = Status::from_header_map(&head.headers) {
            return Err(status);
        }
        let mut body = ReadAhead::new(body);
        let first = next_response(&mut body).await?;
        if described.length != Length::Watches {
            return Ok(first);
        }
        reply_early(first);
        // The general path enforces a timeout only until the headers of the response.
        let left = deadline.map(|it| it.saturating_duration_since(Instant::now()));
        within(left, std::pin::pin!(next_response(&mut body))).await
    }

    fn permits_for(&self, method: Method) -> Result<(&Semaphore, Option<Held>), Status> {
        let permits = &self.service.call_permits;
        if !method.depends_on_others() {
            return Ok((&permits.short, None));
        }
        let held = self.service.count_open_call(method, &self.headers);
        Ok((&permits.waiting, Some(held.map_err(|failure| to_status(&failure))?)))
    }

    fn queue(&self, reply: Queued) {
        // Fails only when the stream ends.
        let _ = self.replies.send(reply);
    }
}

/// Refuses a stream other than a watch, and a method whose work would delay the other calls.
fn served_method(path: &str) -> Result<Method, Status> {
    let is_served = |method: &Method| {
        matches!(
            (method.rule, method.length),
            (Rule::Unary(_), Length::Short | Length::Waits) | (Rule::Stream(_), Length::Watches)
        )
    };
    describe(path).filter(|it| is_own_api(path) && is_served(it)).ok_or_else(|| {
        let text = format!("call refused: {path:.100} is no method that Calls.Open serves");
        refusal(Code::Unsupported, text)
    })
}

async fn next_response(body: &mut ReadAhead<OutgoingBody>) -> Result<Bytes, Status> {
    let response = body.next_message(usize::MAX).await?;
    response.map(|(_, it)| it).ok_or_else(|| Status::internal("the call has no response"))
}

fn last_reply(id: u64, outcome: Outcome) -> pb::UnaryReply {
    pb::UnaryReply { id, outcome: Some(outcome), has_more: false }
}

/// Groups the calls of a request by their field `after`, and registers their handles for cancels.
fn chains_of(
    calls: Vec<pb::UnaryCall>,
    mut permits: OwnedSemaphorePermit,
    cancels: &mut HashMap<u64, AbortHandle>,
) -> Result<Vec<Vec<Pending>>, Status> {
    let now = Instant::now();
    let mut chains = Vec::<Vec<Pending>>::new();
    for pb::UnaryCall { id, method, request, timeout_ms, after } in calls {
        let (handle, cancelled) = AbortHandle::new_pair();
        if id == 0 || cancels.insert(id, handle).is_some() {
            let text = format!("request refused: the id {id} is 0 or in use");
            return Err(refusal(Code::InvalidArgument, text));
        }
        let call = Pending {
            id,
            method,
            message: with_prefix(&request),
            deadline: (timeout_ms > 0).then(|| now + Duration::from_millis(timeout_ms.into())),
            cancelled,
            permit: permits.split(1).expect("each call has a permit"),
        };
        if after == 0 {
            chains.push(vec![call]);
            continue;
        }
        let is_followed = |chain: &&mut Vec<Pending>| chain.last().is_some_and(|it| it.id == after);
        let Some(chain) = chains.iter_mut().rfind(is_followed) else {
            let text = format!("request refused: call {id} can't follow call {after}");
            return Err(refusal(Code::InvalidArgument, text));
        };
        chain.push(call);
    }
    Ok(chains)
}

/// Whether a failed call may still take effect, so that no call can follow it yet.
fn may_be_repeated(status: &Status) -> bool {
    let Failure { code, happened, retry, .. } = from_status(status);
    (code, happened, retry) != (Code::PreconditionFailed, Happened::No, Retry::Never)
}

fn failure_of(status: &Status) -> pb::Failure {
    failure_message(status).unwrap_or_else(|| encode_failure(&from_status(status)))
}

fn refusal(code: Code, text: String) -> Status {
    to_status(&Failure::new(code, text).with_happened(Happened::No))
}
