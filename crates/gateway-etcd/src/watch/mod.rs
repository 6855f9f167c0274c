//! `etcdserverpb.Watch`: any number of watches on one stream.
//!
//! A watch gets live events from the node's shared [`feed`], and history, also after falling
//! behind, from [`catch_up`]. Both go through the stream's [`outbox`]. Requests are processed in
//! order: `created` is queued before the next request is read, and no event follows `canceled`.
//! Progress notifications use the same queue, so they never overtake events (known failure T41).

mod catch_up;
mod feed;
mod outbox;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use atoll_api::KeyEnd;
use atoll_api::refusal::is_beyond_share;
use atoll_base::{Code, Failure, Revision};
use atoll_client::observer::CallMemory;
use atoll_cluster::auth::Action;
use atoll_gateway::access::Login;
use atoll_gateway::access::grpc::login_of;
use atoll_gateway::etcd::refusal::{self, refused};
use atoll_gateway::response::RpcResult;
use atoll_gateway::streaming::Answers;
use atoll_runtime::diagnostics::ListedWatch;
use atoll_runtime::spawn::{OnPanic, Scope, spawn};
use atoll_transport::stub::etcdserverpb::watch_server;
use atoll_wire::etcd::etcdserverpb as pb;
use bytes::Bytes;
use pb::watch_create_request::FilterType;
use pb::watch_request::RequestUnion;
use tokio::sync::watch as signal;
use tokio::task::JoinHandle;
use tokio::time::{Instant, MissedTickBehavior, interval};
use tonic::{Request, Response, Streaming};

pub(super) use self::feed::Feed;

use self::catch_up::{CatchUpWatch, blank, ended, keys, start};
use self::feed::{Filter, WatchParams, WatchProgress};
use self::outbox::{Outbox, Responses, StreamClosed};
use super::{CallContext, Etcd, LEADER_HEADER};

/// Watches of one stream.
const WATCHES_MAX: usize = 100_000;
/// Pending progress requests of one stream. Beyond it, a new one replaces the newest.
const PROGRESS_REQUESTS_MAX: usize = 1024;
/// Interval of the leader check, for streams that require a leader.
const LEADER_CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// Failed leader checks that end such a stream: three seconds, as in etcd.
const NO_LEADER_CHECKS_MAX: u32 = 7;
/// How long a new watch waits for its user's share.
const SHARE_WAIT: Duration = Duration::from_secs(5);
const SHARE_RETRY_PAUSE: Duration = Duration::from_millis(200);
/// The id that stands for all watches of a stream.
const ALL: i64 = -1;

impl watch_server::Watch for Etcd {
    type WatchStream = Answers<pb::WatchResponse>;

    async fn watch(
        &self,
        request: Request<Streaming<pb::WatchRequest>>,
    ) -> RpcResult<Self::WatchStream> {
        let call = self.open(&request).await?;
        let wants_leader =
            request.metadata().as_ref().get(&LEADER_HEADER).is_some_and(|v| v == "true");
        let outbox = Arc::new(Outbox::new(CallMemory::current().watching(call.store.shard)));
        let responses = Responses::new(outbox.clone(), call.store.clone());
        let watches = Watches {
            etcd: self.clone(),
            login: login_of(&request)?,
            keyspace: self.keyspace_name(&request),
            advanced: call.feed.advanced(),
            call: Arc::new(call),
            outbox,
            bytes_max: self.limits.request_bytes_max,
            open: BTreeMap::new(),
            next_id: 0,
            sweep_at: 0,
            share_deadline: None,
            progress_requests: VecDeque::new(),
        };
        spawn(Scope::Isolated, watches.serve(request.into_inner(), wants_leader));
        Ok(Response::new(Box::pin(responses)))
    }
}

/// The first key of a watch's range, and where that ends.
type Keys = (Bytes, KeyEnd);

/// The watches of one stream.
struct Watches {
    etcd: Etcd,
    login: Login,
    keyspace: String,
    call: Arc<CallContext>,
    outbox: Arc<Outbox>,
    /// Fragment size for clients that accept fragments.
    bytes_max: usize,
    open: BTreeMap<i64, Open>,
    next_id: i64,
    /// The size of `open` at which ended watches are next removed.
    sweep_at: usize,
    /// Until when new watches wait for their share, once one has had to.
    share_deadline: Option<Instant>,
    /// Pending progress requests. Each waits until all watches reach its revision.
    progress_requests: VecDeque<Revision>,
    /// Signals that a watch may have advanced.
    advanced: signal::Receiver<Revision>,
}

struct Open {
    params: WatchParams,
    fragment_bytes_max: Option<usize>,
    /// The catch-up task.
    task: Option<JoinHandle<()>>,
    call: Arc<CallContext>,
    _listed: ListedWatch,
}

impl Open {
    fn catch_up_watch(&self) -> CatchUpWatch {
        CatchUpWatch {
            call: self.call.clone(),
            params: self.params.clone(),
            fragment_bytes_max: self.fragment_bytes_max,
            sent_at: Instant::now(),
        }
    }

    /// Starts the catch-up task. Its panic ends the stream, or the watch would fall silent.
    fn start_task(&mut self, task: impl Future<Output = ()> + Send + 'static) {
        let (outbox, task) = (self.params.outbox.clone(), Box::pin(task));
        self.task = Some(spawn(Scope::Isolated, async move {
            let _guard = OnPanic(|| outbox.end());
            task.await;
        }));
    }

    /// Whether the watch has sent its final response.
    fn is_over(&self) -> bool {
        let is_alone = self.task.as_ref().is_some_and(|task| !task.is_finished());
        // The order matters: an evicted watch is recorded as behind before it leaves the feed.
        !is_alone
            && !self.call.feed.contains(&self.params.position)
            && !self.params.outbox.is_behind(self.params.watch)
    }
}

impl Drop for Open {
    fn drop(&mut self) {
        if let Some(task) = &self.task {
            task.abort();
        }
        self.call.feed.leave(&self.params.position);
    }
}

impl Drop for Watches {
    fn drop(&mut self) {
        self.outbox.end();
    }
}

impl Watches {
    async fn serve(mut self, mut requests: Streaming<pb::WatchRequest>, wants_leader: bool) {
        let mut check = interval(LEADER_CHECK_INTERVAL);
        check.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut leaderless = 0;
        let mut user_changes = self.login.changes();
        let mut is_half_closed = false;
        let outbox = self.outbox.clone();
        let mut cut_off = Box::pin(self.etcd.cut_off(&self.call));
        loop {
            let done = tokio::select! {
                request = requests.message(), if !is_half_closed => match request {
                    Ok(Some(pb::WatchRequest { request_union: Some(request) })) => {
                        self.take(request).await
                    }
                    Ok(Some(pb::WatchRequest { request_union: None })) => Ok(()),
                    // As in etcd, watches outlive the client's side of the stream.
                    Ok(None) => {
                        is_half_closed = true;
                        Ok(())
                    }
                    Err(_) => return,
                },
                _ = self.advanced.changed(), if !self.progress_requests.is_empty() => {
                    self.send_progress().await
                }
                Ok(()) = user_changes.changed() => self.cancel_denied().await,
                behind = outbox.behind() => {
                    self.catch_up(behind);
                    Ok(())
                }
                () = outbox.closed() => return,
                // A stream that requires a leader gets etcd's error for that instead.
                status = &mut cut_off => {
                    let status = if wants_leader { refusal::no_leader() } else { status };
                    return drop(self.outbox.send(Err(status)).await);
                }
                _ = check.tick(), if wants_leader => {
                    leaderless = if self.call.store.has_leader() { 0 } else { leaderless + 1 };
                    if leaderless >= NO_LEADER_CHECKS_MAX {
                        let _ = self.outbox.send(Err(refusal::no_leader())).await;
                        return;
                    }
                    Ok(())
                }
            };
            if done.is_err() {
                return;
            }
        }
    }

    async fn take(&mut self, request: RequestUnion) -> Result<(), StreamClosed> {
        match request {
            RequestUnion::CreateRequest(request) => self.create(request).await,
            RequestUnion::CancelRequest(pb::WatchCancelRequest { watch_id }) => {
                let Some(mut open) = self.open.remove(&watch_id) else { return Ok(()) };
                if let Some(task) = open.task.take() {
                    task.abort();
                    // Wait for the task, so that no event follows `canceled`.
                    let _ = task.await;
                }
                drop(open);
                let canceled = pb::WatchResponse { canceled: true, ..blank(&self.call, watch_id) };
                self.send(canceled).await?;
                self.send_progress().await
            }
            RequestUnion::ProgressRequest(pb::WatchProgressRequest {}) => {
                // If the store is unavailable, send nothing; the client retries.
                if let Ok(now) = self.call.revision_now().await {
                    self.call.store.observe_revision(now);
                    self.progress_requests.truncate(PROGRESS_REQUESTS_MAX - 1);
                    self.progress_requests.push_back(now);
                }
                self.send_progress().await
            }
        }
    }

    /// Checks the permission for a watch; the error is its `cancel_reason`, worded as by grpc-go.
    fn check(&self, start: &[u8], end: &KeyEnd) -> Result<(), String> {
        let call = "/etcdserverpb.Watch/Watch";
        self.login.check_keys(call, Action::Read, &self.keyspace, start, end).map_err(|failure| {
            let status = refused(&failure);
            format!("rpc error: code = {:?} desc = {}", status.code(), status.message())
        })
    }

    /// Cancels the watches that the caller may no longer have.
    async fn cancel_denied(&mut self) -> Result<(), StreamClosed> {
        let reason = |open: &Open| self.check(&open.params.start, &open.params.end).err();
        let denied: BTreeMap<i64, String> =
            self.open.iter().filter_map(|(id, open)| Some((*id, reason(open)?))).collect();
        self.open.retain(|id, _| !denied.contains_key(id));
        for (watch_id, cancel_reason) in denied {
            let blank = blank(&self.call, watch_id);
            self.send(pb::WatchResponse { canceled: true, cancel_reason, ..blank }).await?;
        }
        self.send_progress().await
    }

    /// Responds to the progress requests whose revision all watches have reached.
    async fn send_progress(&mut self) -> Result<(), StreamClosed> {
        while let Some(wanted) = self.progress_requests.front().copied() {
            self.open.retain(|_, open| !open.is_over());
            let is_behind =
                |open: &Open| !open.call.feed.has_delivered(&open.params.position, wanted);
            if self.open.values().any(is_behind) {
                return Ok(());
            }
            self.progress_requests.pop_front();
            let header = self.call.header(wanted);
            self.send(pb::WatchResponse { header, watch_id: ALL, ..Default::default() }).await?;
        }
        Ok(())
    }

    async fn send(&self, response: pb::WatchResponse) -> Result<(), StreamClosed> {
        self.outbox.send(Ok(response)).await
    }

    /// Starts catch-up tasks for evicted watches.
    fn catch_up(&mut self, behind: Vec<(i64, Revision)>) {
        for (id, next) in behind {
            if let Some(open) = self.open.get_mut(&id) {
                open.start_task(open.catch_up_watch().resume(next));
            }
        }
    }

    async fn create(&mut self, request: pb::WatchCreateRequest) -> Result<(), StreamClosed> {
        // A sweep for every new watch would take quadratic time.
        if self.open.len() >= self.sweep_at {
            self.open.retain(|_, open| !open.is_over());
            self.sweep_at = (2 * self.open.len()).min(WATCHES_MAX);
        } else if self.open.get(&request.watch_id).is_some_and(Open::is_over) {
            self.open.remove(&request.watch_id);
        }
        let (id, keys) = match self.number(&request) {
            Ok(known) => known,
            Err(reason) => return self.refuse(ALL, reason).await,
        };
        if self.call.is_replaced() {
            // The stream outlives a restore, and its new watches are those of the new store.
            match self.etcd.find(&self.keyspace).await {
                Ok(call) => (self.advanced, self.call) = (call.feed.advanced(), Arc::new(call)),
                Err(failure) => return self.not_started(id, &failure).await,
            }
        }
        let created = pb::WatchResponse { created: true, ..blank(&self.call, id) };
        let mut open = self.opened(id, keys, &request);
        let from = (request.start_revision != 0)
            .then(|| Revision(u64::try_from(request.start_revision).unwrap_or(1)));
        let store = &self.call.store;
        if let Err(failure) = store.check_revision(from) {
            return self.not_started(id, &failure).await;
        }
        let is_shared = open.fragment_bytes_max.is_none()
            && (from.is_some() || Feed::ensure(&self.call).await.is_ok())
            && self.call.feed.subscribe(&open.params, (from, store.newest()), created.clone());
        if !is_shared {
            let watch = match self.start_alone(&open.params, from).await {
                Ok(watch) => watch,
                Err(failure) => return self.not_started(id, &failure).await,
            };
            self.send(created).await?;
            let from = watch.from().values().next().copied().unwrap_or_default();
            open.params.position.advance(from.prev());
            let task = open.catch_up_watch().run(watch);
            open.start_task(task);
        }
        self.open.insert(id, open);
        Ok(())
    }

    /// Starts a watch outside the shared feed. It waits a while for the user's share: after a restart
    /// many watches resume at once, and each needs it only until it has caught up.
    ///
    /// The stream does nothing else meanwhile, so all its watches share one deadline.
    async fn start_alone(
        &mut self,
        params: &WatchParams,
        from: Option<Revision>,
    ) -> Result<atoll_client::Watch, Failure> {
        self.share_deadline.take_if(|end| end.elapsed() > SHARE_WAIT);
        let end = *self.share_deadline.get_or_insert_with(|| Instant::now() + SHARE_WAIT);
        loop {
            match start(&self.call, params, from).await {
                Err(failure) if is_beyond_share(&failure) && Instant::now() < end => {
                    tokio::time::sleep(SHARE_RETRY_PAUSE).await;
                }
                result => return result.inspect(|_| self.share_deadline = None),
            }
        }
    }

    fn opened(&self, watch: i64, keys: Keys, request: &pb::WatchCreateRequest) -> Open {
        let mut filter = Filter {
            previous: request.prev_kv,
            progress: request.progress_notify,
            ..Filter::default()
        };
        for one in request.filters() {
            match one {
                FilterType::Noput => filter.no_put = true,
                FilterType::Nodelete => filter.no_delete = true,
            }
        }
        let (start, end) = keys;
        let (outbox, position) = (self.outbox.clone(), Arc::<WatchProgress>::default());
        Open {
            params: WatchParams { watch, start, end, filter, outbox, position },
            fragment_bytes_max: request.fragment.then_some(self.bytes_max),
            task: None,
            call: self.call.clone(),
            _listed: self.login.remote().connection.list_watch(),
        }
    }

    /// Validates a new watch and returns its id and key range.
    fn number(&mut self, request: &pb::WatchCreateRequest) -> Result<(i64, Keys), String> {
        let keys = keys(request)?;
        self.check(&keys.0, &keys.1)?;
        if self.open.len() >= WATCHES_MAX {
            return Err(format!("the stream has {WATCHES_MAX} watches, which is the limit"));
        }
        if request.watch_id != 0 {
            return match self.open.contains_key(&request.watch_id) {
                true => Err("mvcc: duplicate watch ID provided on the WatchStream".to_owned()),
                false => Ok((request.watch_id, keys)),
            };
        }
        while self.open.contains_key(&self.next_id) {
            self.next_id += 1;
        }
        self.next_id += 1;
        Ok((self.next_id - 1, keys))
    }

    async fn refuse(&self, watch_id: i64, cancel_reason: String) -> Result<(), StreamClosed> {
        let blank = blank(&self.call, watch_id);
        self.send(pb::WatchResponse { created: true, canceled: true, cancel_reason, ..blank }).await
    }

    /// As in etcd, a watch on a compacted revision is created and then cancelled.
    async fn not_started(&self, watch_id: i64, failure: &Failure) -> Result<(), StreamClosed> {
        if is_beyond_share(failure) {
            // etcd's "too many requests" would not name the user and its count.
            return self.refuse(watch_id, failure.message.clone()).await;
        }
        if failure.code != Code::Compacted {
            return self.refuse(watch_id, refused(failure).message().to_owned()).await;
        }
        self.send(pb::WatchResponse { created: true, ..blank(&self.call, watch_id) }).await?;
        self.send(ended(&self.call, watch_id, failure).await).await
    }
}
