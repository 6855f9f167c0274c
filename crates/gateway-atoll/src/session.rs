//! The client library's session: a bidirectional stream of request and response batches.
//!
//! A frame's requests are split by lane, with one push per lane. All queued responses are sent in
//! one frame when the connection can write. Requests beyond `requests_in_flight_max` are rejected
//! individually as overloaded.
//!
//! A client starts by reading the catalog. A node without a replica of shard 1 forwards that read
//! to the leader, so any node can be a client's only endpoint.
//!
//! A session ends when the client disconnects, or, after the client closed its side or the node
//! stops, when its calls in flight are answered. Its watches end with it.

mod deferred;
mod records;
mod relay;

use std::collections::{BTreeMap, VecDeque};
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use atoll_api::{
    Event, EventKind, IntentReply, KeyValue, LockReply, Message, Record, Reply, StreamReply,
    TxnResult, UserHash,
};
use atoll_base::{Code, Failure, Happened, NodeId, ShardId};
use atoll_client::Client;
use atoll_client::pull::PullReply;
use atoll_cluster::{
    CallerId, Catalog, Consistency, RequestBody, ResponseBody, ShardRequest, ShardResponse,
    StreamQueryResponse,
};
use atoll_gateway::access::grpc::login_of;
use atoll_gateway::access::{Login, SessionAccess, Verdict};
use atoll_gateway::in_flight::InFlightGuard;
use atoll_gateway::response::RpcResult;
use atoll_gateway::streaming::Answers;
use atoll_runtime::diagnostics::{ListedWatch, Requester, Role};
use atoll_runtime::driver::{Batch, NodeContext, WatchCredit, member_of, observe};
use atoll_runtime::mutex::lock;
use atoll_runtime::shares::{
    CallerMemory, GATEWAY_CALLS_MAX, Held, Holder, Pool, Reservation, Resource, ResponseMemory,
};
use atoll_runtime::spawn::{OnPanic, Scope, spawn};
use atoll_transport::call::{decode_call, encode_answer};
use atoll_transport::limits::{MESSAGE_BYTES_MAX, NODE, RELAY_TO, RELAYED_USER};
use atoll_transport::node_token::MEMBER_METADATA;
use atoll_transport::status::to_status;
use atoll_transport::stub::v1::session_server;
use atoll_wire::v1::{Call, ClientFrame, ServerFrame, StageTimes};
use prost::Message as _;
use tokio::sync::{mpsc, watch};
use tokio_stream::Stream;
use tonic::metadata::MetadataValue;
use tonic::{Request, Response, Status, Streaming};

use self::deferred::Deferred;
use self::records::Records;
use super::Services;

/// Limit on response batches per frame.
const GATHER_MAX: usize = 256;
/// Smaller requests are limited by their number alone.
const BUDGETED_BYTES_MIN: usize = 1 << 10;
/// How long calls in flight may take after the caller's rights have changed.
const RIGHTS_CHANGE_GRACE: Duration = Duration::from_secs(2);

/// What the two directions of a session share.
struct Session {
    ctx: Arc<NodeContext>,
    client: Client,
    origin: CallerId,
    in_flight: AtomicUsize,
    in_flight_max: usize,
    /// No more calls will come.
    is_closing: AtomicBool,
    long: Mutex<LongCalls>,
    /// By the ids of calls in flight.
    reservations: Mutex<BTreeMap<u64, Reservation>>,
    response_memory: Arc<CallerMemory>,
    /// The client claims to be a node. That node records the requests, and gets their stages.
    is_member: bool,
    records: Records,
}

/// A session's blocking and streaming calls.
#[derive(Default)]
struct LongCalls {
    watches: BTreeMap<u64, Watched>,
    /// Maps each cancel request in flight to its watch.
    cancels: BTreeMap<u64, u64>,
    /// Calls that may wait for a lock or for messages. They have a separate limit, so that they
    /// cannot block other calls, and a closing session does not wait for them.
    waits: BTreeMap<u64, Option<Held>>,
}

/// A watch or observation. Its call is in flight until it is established; later events do not count
/// as responses.
struct Watched {
    shard: ShardId,
    is_established: bool,
    _share: Option<Held>,
    _listed: Option<ListedWatch>,
}

impl Drop for Session {
    fn drop(&mut self) {
        self.ctx.detach(self.origin);
    }
}

impl session_server::Session for Services {
    type OpenStream = Answers<ServerFrame>;

    async fn open(&self, request: Request<Streaming<ClientFrame>>) -> RpcResult<Self::OpenStream> {
        if self.ctx.is_stopping() {
            let text = format!("session refused: node {} is stopping", self.ctx.node);
            return Err(to_status(&Failure::new(Code::ShuttingDown, text)));
        }
        let mut login = login_of(&request)?;
        let member = request.metadata().get(MEMBER_METADATA).and_then(|it| it.to_str().ok());
        let nodes = [member.map_or(self.ctx.node, |it| member_of(it).2), self.ctx.node];
        let relay_to = request.metadata().get(RELAY_TO).cloned();
        // A client may reach this node under another address than the catalog has.
        if let Some(to) = relay_to.clone().filter(|to| *to != self.ctx.node.0.to_string()) {
            let relayed = Box::pin(self.relay(to, login, nodes, request.into_inner())).await;
            return relayed.map_err(|failure| to_status(&failure));
        }
        let relayed_user = request.metadata().get_bin(RELAYED_USER).cloned();
        if let Some(name) = &relayed_user {
            let name = name.to_bytes().unwrap_or_default();
            login = login.relayed(&String::from_utf8_lossy(&name)).map_err(|it| to_status(&it))?;
        }
        let attached = self.ctx.attach();
        let session = Arc::new(Session {
            ctx: self.ctx.clone(),
            client: self.client.clone(),
            origin: attached.origin,
            in_flight: AtomicUsize::new(0),
            in_flight_max: self.requests_in_flight_max,
            is_closing: AtomicBool::new(false),
            long: Mutex::default(),
            reservations: Mutex::default(),
            response_memory: attached.memory,
            is_member: relayed_user.is_none() && request.metadata().contains_key(MEMBER_METADATA),
            records: Records::default(),
        });
        let (frames, ctx, origin) = (request.into_inner(), self.ctx.clone(), attached.origin);
        let reads = read_requests(
            session.clone(),
            login,
            nodes,
            frames,
            attached.sender,
            self.stop.clone(),
        );
        spawn(Scope::Isolated, async move {
            tokio::select! {
                biased;
                () = ctx.isolation.separated(nodes) => ctx.detach(origin),
                () = reads => {}
            }
        });
        let mut opened = Response::new(Box::pin(ServerFrames {
            session,
            _flight_guard: self.flight.begin(),
            answers: attached.answers,
            batches: Vec::new(),
            waiting: VecDeque::new(),
            memory: Vec::new(),
            stages: BTreeMap::new(),
            message_bytes_max: self.message_bytes_max,
        }) as Self::OpenStream);
        opened.metadata_mut().insert(NODE, self.ctx.node.0.into());
        if let Some(to) = relay_to {
            opened.metadata_mut().insert(RELAY_TO, to);
        }
        if let Some(name) = relayed_user {
            opened.metadata_mut().insert_bin(RELAYED_USER, name);
        }
        opened
            .metadata_mut()
            .insert(MESSAGE_BYTES_MAX, MetadataValue::from(self.message_bytes_max));
        Ok(opened)
    }
}

/// Reads requests until the client closes its side or the node ends the session.
async fn read_requests(
    session: Arc<Session>,
    login: Login,
    nodes: [NodeId; 2],
    mut frames: Streaming<ClientFrame>,
    refusals: mpsc::Sender<Batch>,
    mut stop: watch::Receiver<bool>,
) {
    let _guard = OnPanic(|| session.ctx.detach(session.origin));
    let mut user_changes = login.changes();
    let mut access = SessionAccess::new(login);
    let mut deferred = Deferred::new(session.clone(), refusals.clone());
    loop {
        let frame = tokio::select! {
            Ok(()) = user_changes.changed() => Ok(Some(ClientFrame::default())),
            frame = frames.message() => frame,
            _ = stop.wait_for(|stop| *stop) => break,
            () = refusals.closed() => return,
        };
        let Ok(Some(frame)) = frame else { break };
        // A task that never has to wait for a frame would not notice an isolation otherwise.
        if session.ctx.isolation.separates(nodes) {
            return session.ctx.detach(session.origin);
        }
        if !access.refresh() {
            let (ctx, origin) = (Arc::downgrade(&session.ctx), session.origin);
            spawn(Scope::Isolated, async move {
                tokio::time::sleep(RIGHTS_CHANGE_GRACE).await;
                ctx.upgrade().inspect(|ctx| ctx.detach(origin));
            });
            break;
        }
        let Some(calls) = decode_calls(frame) else { break };
        let Taken { refused, to_defer } = session.take(calls, &access);
        for (request, verdict) in to_defer {
            deferred.start(&access, request, verdict);
        }
        if !refused.is_empty() && refusals.send(Batch::now(refused)).await.is_err() {
            return;
        }
    }
    session.is_closing.store(true, Ordering::SeqCst);
    if session.in_flight.load(Ordering::SeqCst) == 0 {
        // No further response will close the response stream, so close it here.
        session.ctx.detach(session.origin);
    }
}

/// Returns the calls of a frame with their sizes; `None` if one is malformed.
fn decode_calls(frame: ClientFrame) -> Option<Vec<(Call, usize)>> {
    // Calls are large, so growing the vector would copy a lot.
    let mut calls = Vec::with_capacity(frame.calls.len().min(1024));
    for call in frame.calls {
        let bytes = call.len();
        calls.push((Call::decode(call).ok()?, bytes));
    }
    Some(calls)
}

/// Runs a barrier, or forwards a request to the leader of the catalog or to all copies of a lease.
async fn forward(session: Arc<Session>, request: ShardRequest, answers: mpsc::Sender<Batch>) {
    let ShardRequest { origin, id, shard, deadline, .. } = request;
    if let RequestBody::Barrier { range } = request.body {
        let left = deadline.since(session.ctx.now());
        let body = session.client.run_barrier(shard, range, left).await;
        return drop(
            answers.send(Batch::now(vec![ShardResponse { origin, id, body, place: None }])).await,
        );
    }
    if let Some(body) = session.ctx.catalog.with(|it| read_view(it, &request.body)).map(Ok) {
        return drop(
            answers.send(Batch::now(vec![ShardResponse { origin, id, body, place: None }])).await,
        );
    }
    let left = deadline.since(session.ctx.now());
    let asked = tokio::time::timeout(left, session.client.ask_leader(shard, request.body)).await;
    let body = asked.unwrap_or_else(|_| {
        let text = format!("shard {shard} did not respond to a forwarded request in time");
        Err(Failure::new(Code::DeadlineExceeded, text).with_happened(Happened::No))
    });
    // Fails only if the session has ended.
    let _ = answers.send(Batch::now(vec![ShardResponse { origin, id, body, place: None }])).await;
}

/// Serves a client's first read of the catalog from this node's view, since all replicas of shard 1
/// may be in regions that can't be reached (REGION-4).
fn read_view(catalog: &Catalog, body: &RequestBody) -> Option<ResponseBody> {
    let RequestBody::Range { query, consistency: Consistency::Stale { max: None }, .. } = body
    else {
        return None;
    };
    let page = catalog.balance().regions().next().and_then(|_| catalog.page(query))?;
    Some(ResponseBody::Range { newest: page.revision, page, staleness: Duration::MAX })
}

/// The requests of a frame that were not submitted to a lane.
struct Taken {
    refused: Vec<ShardResponse>,
    to_defer: Vec<(ShardRequest, Verdict)>,
}

impl Session {
    /// Submits a frame's requests to their lanes. Returns those that are rejected, must be
    /// forwarded, or need a lease check.
    fn take(&self, calls: Vec<(Call, usize)>, access: &SessionAccess) -> Taken {
        let mut refused = Vec::new();
        let mut to_defer = Vec::new();
        let refuse = |id, failure| ShardResponse {
            origin: self.origin,
            id,
            body: Err(failure),
            place: None,
        };
        let began = Instant::now();
        let now = self.ctx.clock.at(began);
        // The user of a session is unknown while the node is starting.
        if let Some(known) = access.requester() {
            self.response_memory.recipient.get_or_init(|| known.recipient());
        }
        let requester = access.requester().filter(|it| !self.is_member || it.role != Role::Node);
        let mut requests = Vec::with_capacity(calls.len());
        for (call, bytes) in calls {
            let (id, named_user) = (call.id, call.user);
            let admitted = decode_call(call, self.origin, now).and_then(|mut request| {
                let verdict = access.check(&mut request)?;
                if bytes >= BUDGETED_BYTES_MIN && !request.body.may_wait() {
                    let keyspace = || self.ctx.diagnostics.keyspace_of(request.shard);
                    let budget = &self.ctx.request_budget;
                    let caller = access.requester().map_or(Holder::Rest, |it| it.holder);
                    let reservation = budget.reserve(Pool::Sessions, bytes, caller, keyspace)?;
                    lock(&self.reservations).insert(id, reservation);
                }
                let take_share = || self.take_share(&request, access, named_user.map(UserHash));
                self.admit(&request, requester, take_share)?;
                requester.inspect(|it| self.records.begin(it, &request, began));
                access.set_owner(&mut request);
                Ok((request, verdict))
            });
            match admitted {
                Ok((request, Verdict::Allowed)) if !self.must_forward(&request) => {
                    requests.push(request)
                }
                Ok(deferred) => to_defer.push(deferred),
                Err(failure) => {
                    // Sending the rejection decrements the count, like any response.
                    self.in_flight.fetch_add(1, Ordering::SeqCst);
                    refused.push(refuse(id, failure));
                }
            }
        }
        if requests.is_empty() {
            return Taken { refused, to_defer };
        }
        let ids: Vec<u64> = requests.iter().map(|r| r.id).collect();
        if let Err(failure) = self.ctx.submit(requests) {
            refused.extend(ids.into_iter().map(|id| refuse(id, failure.clone())));
        }
        Taken { refused, to_defer }
    }

    /// A catalog read on a node without its replica, or a barrier.
    fn must_forward(&self, request: &ShardRequest) -> bool {
        request.shard == ShardId::SYSTEM
            && matches!(
                request.body,
                RequestBody::Range { .. }
                    | RequestBody::ExpiringRange { .. }
                    | RequestBody::Get { .. }
            )
            && !self.ctx.catalog.is_member()
            || matches!(request.body, RequestBody::Barrier { .. })
    }

    /// Counts a request against its limit, or rejects it.
    fn admit(
        &self,
        request: &ShardRequest,
        requester: Option<&Arc<Requester>>,
        take_share: impl FnOnce() -> Result<Option<Held>, Failure>,
    ) -> Result<(), Failure> {
        let (id, shard) = (request.id, request.shard);
        if request.body.may_wait() {
            let mut long = lock(&self.long);
            // Another node waits for all of its users, and one of them must not use up its session.
            let of_node = if self.is_member && requester.is_none() { GATEWAY_CALLS_MAX } else { 0 };
            let limit = self.in_flight_max.max(of_node);
            if long.waits.len() >= limit {
                return Err(self.too_many(limit, "calls waiting for locks, messages and turns"));
            }
            long.waits.insert(id, take_share()?);
            return Ok(());
        }
        if self.in_flight.load(Ordering::SeqCst) >= self.in_flight_max {
            return Err(self.too_many(self.in_flight_max, "calls in flight"));
        }
        if request.body.is_watch() {
            let _share = take_share()?;
            // The catalog's watch is not the application's.
            let listed = requester.filter(|_| shard != ShardId::SYSTEM);
            let _listed = listed.map(|it| it.connection.list_watch());
            let watched = Watched { shard, is_established: false, _share, _listed };
            lock(&self.long).watches.insert(id, watched);
        }
        self.in_flight.fetch_add(1, Ordering::SeqCst);
        if let RequestBody::CancelWatch { watch } = request.body {
            lock(&self.long).cancels.insert(id, watch);
        }
        Ok(())
    }

    /// Counts a watch or a waiting call against the share of its user. Only a node may name that user.
    fn take_share(
        &self,
        request: &ShardRequest,
        access: &SessionAccess,
        named_user: Option<UserHash>,
    ) -> Result<Option<Held>, Failure> {
        let Some(requester) = access.requester() else { return Ok(None) };
        let (resource, weight) = Resource::of_request(request.shard, &request.body);
        match named_user.filter(|_| requester.role == Role::Node) {
            Some(user) => self.ctx.diagnostics.items.take(user, None, resource, weight).map(Some),
            None => requester.take_share(resource, weight),
        }
    }

    /// Tracks watches as responses are sent. Sent events return credits, so a slow reader delays
    /// only its own watch. Returns whether the response completes a call in flight.
    fn on_response(&self, answer: &ShardResponse, credits: &mut Vec<WatchCredit>) -> bool {
        let credit = |shard| WatchCredit { origin: self.origin, watch: answer.id, shard };
        match &answer.body {
            Ok(ResponseBody::Watch(_)) => {
                credits.extend(lock(&self.long).watches.get(&answer.id).map(|w| credit(w.shard)));
                false
            }
            Ok(ResponseBody::WatchStarted { .. }) => {
                if let Some(watched) = lock(&self.long).watches.get_mut(&answer.id) {
                    watched.is_established = true;
                }
                true
            }
            // The first event also establishes the observation.
            Ok(ResponseBody::Observed(_)) => {
                let mut long = lock(&self.long);
                let Some(watched) = long.watches.get_mut(&answer.id) else { return false };
                credits.push(credit(watched.shard));
                !std::mem::replace(&mut watched.is_established, true)
            }
            // Removed only now: the watch may send a final error before the cancel reaches it.
            Ok(ResponseBody::WatchCancelled) => {
                let mut long = lock(&self.long);
                if let Some(watch) = long.cancels.remove(&answer.id) {
                    long.watches.remove(&watch);
                }
                true
            }
            Ok(
                ResponseBody::Command(Reply::Lock(_))
                | ResponseBody::Stream(_)
                | ResponseBody::Get { .. }
                | ResponseBody::Queued,
            ) => lock(&self.long).waits.remove(&answer.id).is_none(),
            // There was no memory for a batch. The shard keeps the watch, and may send further
            // batches, until the client cancels it and resumes with another one.
            Err(failure) if failure.code == Code::Overloaded && self.is_watching(answer.id) => {
                false
            }
            Ok(ResponseBody::WatchCompacted { .. }) | Err(_) => {
                let mut long = lock(&self.long);
                long.cancels.remove(&answer.id);
                let waited = long.waits.remove(&answer.id).is_some();
                !waited && !long.watches.remove(&answer.id).is_some_and(|w| w.is_established)
            }
            Ok(_) => true,
        }
    }

    fn is_watching(&self, call: u64) -> bool {
        lock(&self.long).watches.get(&call).is_some_and(|it| it.is_established)
    }

    fn too_many(&self, limit: usize, what: &str) -> Failure {
        let name =
            if limit == self.in_flight_max { "requests_in_flight_max" } else { "for a node" };
        let text = format!("call refused: the session has {limit} {what}, the limit {name}");
        Failure::new(Code::Overloaded, text)
    }
}

/// The response stream of a session.
struct ServerFrames {
    session: Arc<Session>,
    _flight_guard: InFlightGuard,
    answers: mpsc::Receiver<Batch>,
    batches: Vec<Batch>,
    /// Responses that did not fit into the previous frame.
    waiting: VecDeque<ShardResponse>,
    /// Counts `waiting`.
    memory: Vec<ResponseMemory>,
    /// The times of responses in `waiting`, if the client is a node.
    stages: BTreeMap<u64, StageTimes>,
    message_bytes_max: usize,
}

impl Stream for ServerFrames {
    type Item = Result<ServerFrame, Status>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let this = &mut *self;
        if this.waiting.is_empty() {
            let is_closing = this.session.is_closing.load(Ordering::SeqCst);
            if is_closing && this.session.in_flight.load(Ordering::SeqCst) == 0 {
                return Poll::Ready(None);
            }
            let got = ready!(this.answers.poll_recv_many(cx, &mut this.batches, GATHER_MAX));
            if got == 0 {
                return Poll::Ready(None);
            }
            let now = Instant::now();
            // The first one has waited longest.
            if let Some(first) = this.batches.first() {
                observe(&this.session.ctx.metrics.reply, now - first.left_at);
            }
            for batch in this.batches.drain(..) {
                this.session.records.finish(&batch, now);
                if this.session.is_member {
                    this.stages.extend(batch.stages.into_iter().map(|it| (it.id, it)));
                }
                this.waiting.extend(batch.answers);
                this.memory.push(batch.memory);
            }
            let mut reservations = lock(&this.session.reservations);
            for answer in &this.waiting {
                reservations.remove(&answer.id);
            }
        }
        Poll::Ready(Some(Ok(this.next_frame())))
    }
}

impl ServerFrames {
    /// Builds a frame from as many queued responses as fit.
    fn next_frame(&mut self) -> ServerFrame {
        let mut answers = Vec::with_capacity(self.waiting.len());
        let frame_bytes_max = self.message_bytes_max - self.message_bytes_max / 8;
        let (mut bytes, mut done) = (0, 0);
        let (mut credits, mut stages) = (Vec::new(), Vec::new());
        while let Some(answer) = self.waiting.front() {
            let size = response_bytes(answer);
            if bytes + size > frame_bytes_max && !answers.is_empty() {
                break;
            }
            let Some(mut answer) = self.waiting.pop_front() else { break };
            if size > frame_bytes_max
                && let Err(failure) = self.check_exact_size(&answer)
            {
                answer.body = Err(failure);
            }
            bytes += size;
            done += usize::from(self.session.on_response(&answer, &mut credits));
            stages.extend(self.stages.remove(&answer.id));
            answers.push(encode_answer(answer));
        }
        if self.waiting.is_empty() {
            self.memory.clear();
        }
        self.session.in_flight.fetch_sub(done, Ordering::SeqCst);
        self.session.ctx.credit(credits);
        ServerFrame { answers, stages }
    }

    /// Checks a response that gets a frame of its own. Its estimate would refuse results that the
    /// shard has allowed, after their transaction was applied.
    fn check_exact_size(&self, answer: &ShardResponse) -> Result<(), Failure> {
        const FRAME_OVERHEAD_BYTES: usize = 256;
        let size = encode_answer(answer.clone()).encoded_len() + FRAME_OVERHEAD_BYTES;
        let limit = self.message_bytes_max;
        if size <= limit {
            return Ok(());
        }
        let happened = match answer.body {
            Ok(ResponseBody::Command(_)) => Happened::Yes,
            _ => Happened::No,
        };
        let text = format!("the response has {size} bytes, limit {limit} (message_bytes_max)");
        Err(Failure::new(Code::TooLarge, text).with_happened(happened))
    }
}

/// A slight overestimate of the response's encoded size.
fn response_bytes(answer: &ShardResponse) -> usize {
    let one = |kv: &KeyValue| kv.key.len() + kv.value.len() + 64;
    let some = |kv: &Option<KeyValue>| kv.as_ref().map_or(0, one);
    let many = |kvs: &[KeyValue]| kvs.iter().map(one).sum::<usize>();
    64 + match &answer.body {
        Ok(ResponseBody::Command(reply)) => match reply {
            Reply::Put { previous, .. } => some(previous),
            Reply::Incremented { key, .. } => key.len(),
            Reply::Delete { previous, .. } => many(previous),
            Reply::Txn { results, .. }
            | Reply::Intent(
                IntentReply::Prepared { results, .. } | IntentReply::Committed { results, .. },
            ) => results.iter().map(result_bytes).sum(),
            Reply::Intent(IntentReply::Outcome(Some(record))) => {
                record.intents.iter().map(|part| part.key.len() + 16).sum()
            }
            Reply::Compact { .. }
            | Reply::Swept(_)
            | Reply::Queue(_)
            | Reply::Done
            | Reply::SessionsExpired { .. }
            | Reply::Reshaped { .. }
            | Reply::CommittedOnce { .. }
            | Reply::Failed(_)
            | Reply::FailedAt(..) => 256,
            Reply::Lock(LockReply::Busy(busy)) => 256 + busy.holders.len() * 64,
            Reply::Lease(_) | Reply::Lock(_) | Reply::Intent(_) => 256,
            Reply::Stream(StreamReply::Published(all)) => 64 + all.len() * 32,
            Reply::Stream(_) | Reply::Pull(PullReply::Done | PullReply::Removed { .. }) => 64,
            Reply::Pull(PullReply::Published(all) | PullReply::PublishedSilently(all)) => {
                64 + all.len() * 72
            }
            Reply::Pull(PullReply::UsedUp(all)) => 64 + all.len() * 16,
            Reply::Pull(PullReply::Taken(all)) => 64 + all.len() * 24,
        },
        Ok(ResponseBody::KeptAlive(kept)) => kept.len() * 24,
        Ok(ResponseBody::LeaseCopies(copies)) => copies.1.response_bytes(&copies.0),
        Ok(ResponseBody::Leases(leases)) => leases.len() * 10,
        Ok(ResponseBody::Lease(status) | ResponseBody::OwnedLease(status, _)) => {
            status.keys.iter().map(|key| key.len() + 16).sum::<usize>() + 64
        }
        Ok(ResponseBody::Lock(Some(info))) => {
            let value = info.leadership.as_ref().map_or(0, |leader| leader.value.len());
            256 + value + info.busy.holders.len() * 64
        }
        Ok(ResponseBody::Locks(locks)) => locks.iter().map(|lock| lock.name.len() + 2560).sum(),
        Ok(ResponseBody::Observed(Some(leader))) => leader.value.len() + 128,

        Ok(ResponseBody::Get { kv, .. }) => some(kv),
        Ok(ResponseBody::Range { page, .. } | ResponseBody::ExpiringRange { page, .. }) => {
            many(&page.kvs) + 1024
        }
        Ok(ResponseBody::Leaderless(response)) => response.result.cost(),
        Ok(ResponseBody::Watch(batch)) => batch.events.iter().map(event_bytes).sum(),
        Ok(ResponseBody::Stream(answer)) => stream_bytes(answer),
        Ok(ResponseBody::StreamView(page)) => 1024 + page.cost() as usize,
        Ok(body @ (ResponseBody::Barrier(_) | ResponseBody::Paused(_))) => {
            1024 + body.size() as usize
        }
        Ok(_) => 1024,
        Err(failure) => failure.message.len() + 64,
    }
}

fn stream_bytes(answer: &StreamQueryResponse) -> usize {
    let message = |message: &Message| {
        let headers = message.headers.iter().map(|(name, value)| name.len() + value.len() + 32);
        let parts = message.subject.len() + message.key.len() + message.body.len();
        96 + parts + headers.sum::<usize>()
    };
    1024 + match answer {
        StreamQueryResponse::Messages { page, .. } => page.messages.iter().map(message).sum(),
        StreamQueryResponse::Deliveries(all) => {
            all.iter().map(|one| message(&one.message) + 32).sum()
        }
        StreamQueryResponse::Info(status) => {
            let consumers = status.info.consumers.iter();
            consumers.map(|one| one.name.len() + 192 + one.unacknowledged.len() * 8).sum()
        }
        StreamQueryResponse::Jobs(found) => found.cost() as usize,
        StreamQueryResponse::Birth(_) => 0,
        StreamQueryResponse::Job(found) => found.job.as_ref().map_or(0, |it| it.cost() as usize),
        StreamQueryResponse::Held(held) => 8 * held.tokens.len(),
        StreamQueryResponse::Controls(controls) => controls.cost() as usize,
        StreamQueryResponse::Pull(response) => response.cost() as usize,
        StreamQueryResponse::Names(names) => {
            names.iter().map(|name| name.len() + 16).sum::<usize>()
        }
    }
}

fn result_bytes(result: &TxnResult) -> usize {
    let one = |kv: &KeyValue| kv.key.len() + kv.value.len() + 64;
    32 + match result {
        TxnResult::Put { previous } => previous.as_ref().map_or(0, one),
        TxnResult::Delete { previous, .. } => previous.iter().map(one).sum(),
        TxnResult::Range(page) => page.kvs.iter().map(one).sum::<usize>() + 1024,
        TxnResult::Stream(_) => 64,
        TxnResult::Txn { results, .. } => results.iter().map(result_bytes).sum(),
    }
}

/// A tighter estimate, since a revision may have very many small events that must fit in one
/// message.
fn event_bytes(event: &Event) -> usize {
    const FRAME: usize = 16;
    let number = |n: u64| 1 + ((n | 1).bit_width() as usize).div_ceil(7);
    let pair = |record: &Record| {
        let Record { mod_revision, create_revision, version, lease, value } = record;
        let lease = lease.unwrap_or_default().0;
        let numbers = [mod_revision.0, create_revision.0, *version, lease].map(number);
        FRAME + event.key.len() + value.len() + numbers.iter().sum::<usize>()
    };
    let now = match &event.kind {
        EventKind::Put(record) => pair(record),
        EventKind::Delete => FRAME + event.key.len() + number(event.revision.0),
    };
    8 + now + event.previous.as_ref().map_or(0, pair)
}

#[cfg(test)]
mod tests {
    use atoll_base::{LeaseId, Revision};
    use atoll_cluster::WatchEvents;
    use bytes::Bytes;

    use super::*;

    fn watch_response(event: Event) -> ShardResponse {
        let through = event.revision;
        let events = vec![event; 1000];
        let body = Ok(ResponseBody::Watch(WatchEvents { events, through }));
        ShardResponse { origin: CallerId(1), id: 7, body, place: None }
    }

    #[test]
    fn event_size_estimate_is_a_close_bound() {
        for (length, number) in [(1, 1), (10, 100_000), (300, u64::MAX >> 1), (70_000, 1 << 40)] {
            let revision = Revision(number);
            let record = Record {
                mod_revision: revision,
                create_revision: revision,
                version: number,
                lease: Some(LeaseId(number)),
                value: vec![7; length].into(),
            };
            let key = Bytes::from(vec![b'k'; length.min(16 << 10)]);
            for kind in [EventKind::Delete, EventKind::Put(record.clone())] {
                let previous = Some(record.clone());
                let answer = watch_response(Event { revision, key: key.clone(), kind, previous });
                let (weight, bytes) =
                    (response_bytes(&answer), encode_answer(answer).encoded_len());
                assert!(bytes <= weight, "{weight} for {bytes}");
                assert!(weight <= bytes * 3 + 64, "{weight} for {bytes}");
            }
        }
    }
}
