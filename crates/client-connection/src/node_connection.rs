//! One connection to one node, shared by every task of the client.
//!
//! ```text
//!  caller: slot + queue (one short lock) ──wake──> writer: takes the whole queue ──> link
//!  caller <──oneshot── reader: takes the slots of a whole response batch (one lock) <── link
//! ```
//!
//! Batching needs no timer: calls accumulate while the writer sends the previous batch. Writer and
//! reader share one task, so a connection occupies one thread at a time.
//!
//! Deadlines are enforced by a periodic sweep instead of a timer per call. A call that times out or
//! loses its connection before it was passed to the link fails with `Happened::No`.
//!
//! A watch has no deadline. So a connection with watches probes a node that sends nothing, and tells
//! the watches if that node does not respond, long before the keepalive closes the connection.
//!
//! Invariants:
//! - CONN-1 Every registered call ends exactly once: by its response, its deadline, a disconnect or
//!   cancellation.
//! - CONN-2 A call id is not reused until the slot's generation wraps (2^32 calls), so a late
//!   response finds no slot and is dropped.
//! - CONN-3 Calls wait during a connection attempt, and fail immediately during the backoff.

mod slots;
#[cfg(test)]
mod tests;
mod watch;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use atoll_api::UserHash;
use atoll_api::refusal::Refusal;
use atoll_base::{Backoff, Code, Epoch, Failure, Happened, NodeId, ShardId};
use atoll_cluster::{RequestBody, ResponseBody};
use atoll_transport::budget::{Budget, Holder};
use atoll_transport::rarely_ready;
use futures_util::future::join_all;
use tokio::sync::{Notify, Semaphore, SemaphorePermit, oneshot};
use tokio::task::JoinHandle;
use tokio::time::Instant;

pub use self::watch::{WatchItem, WatchStream};

use self::slots::{Notice, Slot, Slots};
use super::ids::random;
use super::link::{BoxFuture, Call, CallSink, Connection, Link, Reply, USERS_OF_CALLS};
use super::observer::{Attempt, CallMemory, HeldBytes, StageTimes, take_share, user_with_share};
use super::options::Options;

/// Interval between deadline checks, and so the maximum lateness of a timeout.
const SWEEP_INTERVAL: Duration = Duration::from_millis(10);
/// A silent node is probed after one to two of these intervals, and has another one to respond.
const PROBE_INTERVAL: Duration = Duration::from_millis(400);
/// Maximum calls per batch.
const BATCH_MAX: usize = 1024;
/// The longest pause between connection attempts.
const RECONNECT_MAX: Duration = Duration::from_secs(1);

/// A connection to a node that reconnects on demand.
pub struct NodeConnection {
    shared: Arc<Shared>,
    task: JoinHandle<()>,
}

struct Shared {
    address: String,
    /// The node is in this process.
    is_local: bool,
    limits: Options,
    state: Mutex<State>,
    /// Wakes the writer.
    wake: Notify,
    /// Wakes the deadline sweep.
    busy: Notify,
    /// Wakes the probe.
    watch_started: Notify,
    in_flight: Semaphore,
    /// Separate permits for long-running calls, so that they cannot starve the others.
    waiting: Semaphore,
    /// The users of a gateway share those places, so that one of them can't take all.
    waits_of_users: Arc<Budget>,
}

struct State {
    slots: Slots,
    queue: Vec<Call>,
    /// The users of the queued calls that the other node counts against a share.
    users: BTreeMap<u64, UserHash>,
    status: Status,
    /// How long the last successful connection attempt took.
    handshake: Option<Duration>,
    /// Intervals of the probe since the last response.
    silent_intervals: u32,
}

enum Status {
    /// Calls are queued until the attempt ends.
    Connecting,
    Up,
    Down {
        failure: Failure,
        until: Instant,
    },
}

/// A request with its target shard and deadline.
pub struct CallSpec {
    /// The target shard.
    pub shard: ShardId,
    /// The shard's epoch as the caller knows it.
    pub epoch: Epoch,
    /// When the caller stops waiting.
    pub deadline: Instant,
    /// The request.
    pub body: RequestBody,
}

impl NodeConnection {
    /// Starts connecting immediately. Must be called within a tokio runtime. `is_local` says
    /// whether the node is in this process.
    pub fn start(address: &str, link: Arc<dyn Link>, is_local: bool, options: &Options) -> Self {
        let (in_flight_max, waiting_max) =
            (options.in_flight_max.max(1), options.waiting_max.max(1));
        let limits = Options { in_flight_max, waiting_max, ..*options };
        let shared = Arc::new(Shared {
            address: address.to_owned(),
            is_local,
            limits,
            state: Mutex::new(State {
                slots: Slots::default(),
                queue: Vec::new(),
                users: BTreeMap::new(),
                status: Status::Connecting,
                handshake: None,
                silent_intervals: 0,
            }),
            wake: Notify::new(),
            busy: Notify::new(),
            watch_started: Notify::new(),
            in_flight: Semaphore::new(in_flight_max),
            waiting: Semaphore::new(waiting_max),
            waits_of_users: Arc::new(Budget::new(waiting_max)),
        });
        let task = tokio::spawn(run(Arc::clone(&shared), link));
        Self { shared, task }
    }

    /// How long it took to connect, which is a few round trips; `None` before the first success.
    pub fn handshake(&self) -> Option<Duration> {
        self.shared.lock().handshake
    }

    /// Sends a request and waits for the response until the deadline.
    ///
    /// Cancel safe: other calls are unaffected, but the outcome of this one is unknown.
    pub fn call(&self, request: CallSpec) -> impl Future<Output = Result<ResponseBody, Failure>> {
        let never = || -> BoxFuture<'static, NodeId> { Box::pin(std::future::pending()) };
        self.send(request, never, false)
    }

    /// As `call`. If the response is slow, the call also ends when `new_leader` names a node.
    /// A refusal keeps its place, as in [`ResponseBody::join_place`].
    pub fn call_leader<'a>(
        &self,
        request: CallSpec,
        new_leader: impl Fn() -> BoxFuture<'a, NodeId>,
    ) -> impl Future<Output = Result<ResponseBody, Failure>> {
        self.send(request, new_leader, true)
    }

    /// As `call_leader`, for requests that reach the node in this order, up to the first one that
    /// is lost. Returns `None` without sending any if the connection is down or has no room.
    pub async fn call_in_order<'a>(
        &self,
        requests: Vec<CallSpec>,
        new_leader: impl Fn() -> BoxFuture<'a, NodeId>,
    ) -> Option<Vec<Result<ResponseBody, Failure>>> {
        let _permits = self.shared.in_flight.try_acquire_many(requests.len() as u32).ok()?;
        let queued = self.shared.enqueue_all(requests).ok()?;
        let responses = queued.into_iter().map(|(id, rx)| self.response(id, rx, &new_leader));
        let responses = join_all(responses).await.into_iter();
        Some(responses.map(|(response, _)| ResponseBody::split_place(response).0).collect())
    }

    /// Each further `async fn` that passes the request on would add a copy of it to every call.
    async fn send<'a>(
        &self,
        request: CallSpec,
        new_leader: impl Fn() -> BoxFuture<'a, NodeId>,
        keeps_place: bool,
    ) -> Result<ResponseBody, Failure> {
        let mut attempt = Attempt::begin(request.shard, &request.body);
        let may_wait = request.body.may_wait();
        let _permit = match self.admit(&request, may_wait).await {
            Ok(permit) => permit,
            Err(failure) => return attempt.end(Err(failure), StageTimes::default()),
        };
        let (tx, rx) = oneshot::channel();
        let slot = Slot::Call { deadline: request.deadline, sent: false, slow_at: None, tx };
        let queued = if may_wait {
            self.shared.enqueue_with_share(request, slot).map(|(id, share)| {
                attempt.keep(share);
                id
            })
        } else {
            self.shared.enqueue(request, slot, None)
        };
        let (response, stages) = match queued {
            Ok(id) => self.response(id, rx, new_leader).await,
            Err(failure) => (Err(failure), StageTimes::default()),
        };
        let (response, place) = ResponseBody::split_place(response);
        ResponseBody::join_place(attempt.end(response, stages), place.filter(|_| keeps_place))
    }

    /// Waits for the end of a queued call.
    async fn response<'a>(
        &self,
        id: u64,
        rx: oneshot::Receiver<Notice>,
        new_leader: impl Fn() -> BoxFuture<'a, NodeId>,
    ) -> (Result<ResponseBody, Failure>, StageTimes) {
        let abandon = Abandon { shared: &self.shared, id };
        let mut notice = rx.await;
        while let Ok(Notice::Slow(mut rx)) = notice {
            notice = tokio::select! {
                notice = &mut rx => notice,
                leader = new_leader() => {
                    self.shared.redirect(id, leader);
                    rx.await
                }
            };
        }
        std::mem::forget(abandon); // the slot is free already
        match notice {
            Ok(Notice::Response(response, stages)) => (response, stages),
            _ => (Err(self.shared.closed(Happened::Maybe)), StageTimes::default()),
        }
    }

    /// Starts a watch or an election observation. The first item reports its start or an error.
    pub fn watch(&self, request: CallSpec) -> Result<WatchStream, Failure> {
        let shard = request.shard;
        let memory = CallMemory::current().watching(shard);
        let feed = Arc::new(watch::WatchFeed::new(self.shared.limits.watch_bytes_max, memory));
        let slot = Slot::Watch { feed: Arc::clone(&feed), shard };
        let (id, _share) = self.shared.enqueue_with_share(request, slot)?;
        self.shared.watch_started.notify_one();
        let _handle = WatchHandle { shared: Arc::clone(&self.shared), id, shard, _share };
        Ok(WatchStream { feed, _handle })
    }

    async fn admit(
        &self,
        request: &CallSpec,
        may_wait: bool,
    ) -> Result<SemaphorePermit<'_>, Failure> {
        let limits = &self.shared.limits;
        let (permits, max) = match may_wait {
            true => (&self.shared.waiting, limits.waiting_max),
            false => (&self.shared.in_flight, limits.in_flight_max),
        };
        if let Ok(permit) = permits.try_acquire() {
            return Ok(permit);
        }
        let full = || {
            let address = &self.shared.address;
            Failure::new(
                Code::DeadlineExceeded,
                format!(
                    "deadline passed before the call to {address} was sent: {max} others are in \
                     flight"
                ),
            )
            .with_happened(Happened::No)
        };
        let permit = tokio::time::timeout_at(request.deadline, permits.acquire()).await;
        permit.map_err(|_| full())?.map_err(|_| self.shared.closed(Happened::No))
    }
}

impl Drop for NodeConnection {
    fn drop(&mut self) {
        self.task.abort();
        let closed = self.shared.closed(Happened::No);
        self.shared.fail_all(&closed);
    }
}

/// Takes a place for a user's call that waits on another node.
fn take_place(places: &Arc<Budget>, user: &str) -> Result<HeldBytes, Failure> {
    let place = places.take(Holder::user(Some(user)), None, 1).map_err(|share| {
        let details = &format!("user {user} has {} calls for one other node waiting", share.own);
        Failure::from(Refusal::WaitShare { details })
    })?;
    Ok(HeldBytes::new(place))
}

/// Frees a call's slot when its caller stops waiting.
struct Abandon<'a> {
    shared: &'a Shared,
    id: u64,
}

impl Drop for Abandon<'_> {
    fn drop(&mut self) {
        self.shared.lock().slots.remove(self.id);
    }
}

/// Cancels a watch when dropped.
pub(crate) struct WatchHandle {
    shared: Arc<Shared>,
    id: u64,
    shard: ShardId,
    _share: HeldBytes,
}

impl Drop for WatchHandle {
    fn drop(&mut self) {
        let mut state = self.shared.lock();
        if state.slots.remove(self.id).is_some() {
            state.cancel_watch(self.id, self.shard);
            drop(state);
            self.shared.wake.notify_one();
        }
    }
}

impl State {
    /// Fails during the backoff (CONN-3).
    fn connect_if_down(&mut self) -> Result<(), Failure> {
        if let Status::Down { failure, until } = &self.status {
            if Instant::now() < *until {
                return Err(failure.clone());
            }
            self.status = Status::Connecting;
        }
        Ok(())
    }

    fn cancel_watch(&mut self, watch: u64, shard: ShardId) {
        self.send_unattended(shard, RequestBody::CancelWatch { watch });
    }

    /// Queues a request whose response is ignored.
    fn send_unattended(&mut self, shard: ShardId, body: RequestBody) {
        let id = self.slots.unattended();
        let deadline = Instant::now() + Duration::from_secs(10);
        self.queue.push(Call { id, shard, epoch: Epoch::ZERO, deadline, body });
    }
}

impl Shared {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Queues a watch or a waiting call. If a gateway makes it for a user, it counts against that
    /// user's share on the node that has the replica.
    fn enqueue_with_share(
        &self,
        request: CallSpec,
        slot: Slot,
    ) -> Result<(u64, HeldBytes), Failure> {
        if self.is_local {
            let share = take_share(request.shard, &request.body)?;
            return Ok((self.enqueue(request, slot, None)?, share));
        }
        let name = user_with_share();
        let share = match &name {
            Some(name) if request.body.may_wait() => take_place(&self.waits_of_users, name)?,
            _ => HeldBytes::default(),
        };
        Ok((self.enqueue(request, slot, name.as_deref().map(UserHash::of))?, share))
    }

    fn enqueue(
        &self,
        mut request: CallSpec,
        slot: Slot,
        user: Option<UserHash>,
    ) -> Result<u64, Failure> {
        request.body.replace_reader(|| user_with_share().as_deref().map(UserHash::of));
        let mut state = self.lock();
        state.connect_if_down()?;
        let id = state.slots.insert(slot);
        if let Some(user) = user {
            state.users.insert(id, user);
        }
        let wake = state.queue.is_empty();
        let first = state.slots.calls() == 1;
        let CallSpec { shard, epoch, deadline, body } = request;
        state.queue.push(Call { id, shard, epoch, deadline, body });
        drop(state);
        if wake {
            self.wake.notify_one();
        }
        if first {
            self.busy.notify_one();
        }
        Ok(id)
    }

    /// Queues calls under one lock, so that no disconnect comes between them.
    fn enqueue_all(
        &self,
        requests: Vec<CallSpec>,
    ) -> Result<Vec<(u64, oneshot::Receiver<Notice>)>, Failure> {
        let mut state = self.lock();
        state.connect_if_down()?;
        let mut queued = Vec::with_capacity(requests.len());
        for CallSpec { shard, epoch, deadline, body } in requests {
            let (tx, rx) = oneshot::channel();
            let id = state.slots.insert(Slot::Call { deadline, sent: false, slow_at: None, tx });
            state.queue.push(Call { id, shard, epoch, deadline, body });
            queued.push((id, rx));
        }
        drop(state);
        self.wake.notify_one();
        self.busy.notify_one();
        Ok(queued)
    }

    /// Moves queued calls to `batch` and marks them as sent. Returns the users of those that have one.
    fn take_queue(&self, batch: &mut Vec<Call>) -> Option<BTreeMap<u64, UserHash>> {
        let mut state = self.lock();
        let count = state.queue.len().min(BATCH_MAX);
        if count == state.queue.len() && batch.is_empty() {
            std::mem::swap(&mut state.queue, batch);
        } else {
            batch.extend(state.queue.drain(..count));
        }
        let users = (!state.users.is_empty())
            .then(|| batch.iter().filter_map(|call| state.users.remove_entry(&call.id)).collect());
        // Skip calls that were cancelled or timed out: they have no slot.
        batch.retain(|call| state.slots.mark_sent(call.id));
        users
    }

    fn deliver(&self, replies: &mut Vec<Reply>) {
        let mut done = Vec::with_capacity(replies.len());
        let (mut cancelled, mut stages) = (false, Vec::new());
        let mut state = self.lock();
        state.silent_intervals = 0;
        for (id, body) in replies.drain(..) {
            if let Ok(ResponseBody::Stages([queue_us, disk_us, apply_us])) = body {
                stages.push(StageTimes { id, queue_us, disk_us, apply_us });
                continue;
            }
            match state.slots.get_mut(id) {
                None => {}
                Some(Slot::Watch { feed, shard }) => {
                    let shard = *shard;
                    if feed.push(body) {
                        state.slots.remove(id);
                        state.cancel_watch(id, shard);
                        cancelled = true;
                    }
                }
                Some(Slot::Call { .. }) => {
                    done.extend(state.slots.remove(id).map(|s| (id, s, body)))
                }
            }
        }
        drop(state);
        stages.sort_unstable_by_key(|it| it.id);
        for (id, slot, body) in done {
            let found = stages.binary_search_by_key(&id, |it| it.id);
            slot.finish_with(body, found.map(|at| stages[at]).unwrap_or_default());
        }
        if cancelled {
            self.wake.notify_one();
        }
    }

    /// Counts one interval of the probe. Returns false if there is no watch to probe for.
    fn probe(&self) -> bool {
        let mut state = self.lock();
        let Some((_, shard)) = state.slots.watches().next() else { return false };
        state.silent_intervals = state.silent_intervals.saturating_add(1);
        match state.silent_intervals {
            1 => {}
            2 => {
                state.send_unattended(shard, RequestBody::Status);
                self.wake.notify_one();
            }
            _ => state.slots.watches().for_each(|(feed, _)| feed.silence.notify_one()),
        }
        true
    }

    /// Ends a call, unless it has ended, because another node leads its shard.
    fn redirect(&self, id: u64, leader: NodeId) {
        let Some(slot) = self.lock().slots.remove(id) else { return };
        let text = format!("node at {} does not respond, and node {leader} leads", self.address);
        let failure = Failure::new(Code::NotLeader, text).with_happened(slot.happened());
        slot.finish(Err(failure.with_leader(Some(leader))));
    }

    /// Ends the calls whose deadline has passed.
    fn sweep(&self, now: Instant) {
        let mut state = self.lock();
        let ended = state.slots.take_overdue(now);
        state.slots.notify_slow(now);
        drop(state);
        for slot in ended {
            let happened = slot.happened();
            let address = &self.address;
            let text = match happened {
                Happened::No => format!("deadline passed before the call to {address} was sent"),
                _ => format!("deadline passed while waiting for a response from {address}"),
            };
            slot.finish(Err(Failure::new(Code::DeadlineExceeded, text).with_happened(happened)));
        }
    }

    /// Fails all calls and watches: sent calls with `Indeterminate`, the rest with `failure`.
    fn fail_all(&self, failure: &Failure) {
        let mut state = self.lock();
        state.queue.clear();
        state.users.clear();
        let ended = state.slots.take_all();
        drop(state);
        for slot in ended {
            let failure = match slot.happened() {
                Happened::No => failure.clone(),
                happened => {
                    Failure::new(Code::Indeterminate, &*failure.message).with_happened(happened)
                }
            };
            slot.finish(Err(failure));
        }
    }

    fn closed(&self, happened: Happened) -> Failure {
        let text = format!("the connection to {} is closed", self.address);
        Failure::new(Code::Unreachable, text).with_happened(happened)
    }

    fn go_up(&self, handshake: Duration) {
        let mut state = self.lock();
        (state.status, state.handshake) = (Status::Up, Some(handshake));
    }

    fn go_down(&self, failure: Failure, pause: Duration) {
        let message = format!("node at {} is unreachable: {}", self.address, failure.message);
        let failure = match failure.code {
            Code::Unauthenticated => failure,
            _ => Failure::new(Code::Unreachable, message),
        };
        let until = Instant::now() + pause;
        self.lock().status = Status::Down { failure: failure.clone(), until };
        self.fail_all(&failure);
    }

    /// Waits until a call needs the connection again.
    async fn needed(&self) {
        while matches!(self.lock().status, Status::Down { .. }) {
            self.wake.notified().await;
        }
    }
}

async fn run(shared: Arc<Shared>, link: Arc<dyn Link>) {
    let mut backoff = Backoff::new(Duration::from_millis(20), RECONNECT_MAX, random());
    loop {
        let began = Instant::now();
        let failure = match connect(&shared, &*link).await {
            Ok(connection) => {
                backoff.reset();
                shared.go_up(began.elapsed());
                tracing::debug!(address = %shared.address, "connected");
                serve(&shared, connection).await
            }
            Err(failure) => failure,
        };
        tracing::debug!(address = %shared.address, %failure, "disconnected");
        shared.go_down(failure, backoff.pause());
        shared.needed().await;
    }
}

async fn connect(shared: &Shared, link: &dyn Link) -> Result<Connection, Failure> {
    let limit = shared.limits.connect_timeout;
    tokio::select! {
        connected = tokio::time::timeout(limit, link.connect()) => connected.unwrap_or_else(|_| {
            Err(Failure::new(Code::Unreachable, format!("no connection within {limit:?}")))
        }),
        never = sweep_while_busy(shared) => Err(never),
    }
}

/// Writes and reads until one of the two fails.
async fn serve(shared: &Shared, connection: Connection) -> Failure {
    let Connection { mut calls, mut answers } = connection;
    let read = async {
        let mut replies = Vec::new();
        loop {
            match answers.receive(&mut replies).await {
                Ok(()) => shared.deliver(&mut replies),
                Err(failure) => return failure,
            }
        }
    };
    tokio::select! {
        failure = read => failure,
        failure = write(shared, &mut *calls) => failure,
        never = rarely_ready(sweep_while_busy(shared)) => never,
        never = rarely_ready(probe_while_watching(shared)) => never,
    }
}

/// Never returns.
async fn probe_while_watching(shared: &Shared) -> Failure {
    loop {
        tokio::time::sleep(PROBE_INTERVAL).await;
        if !shared.probe() {
            shared.watch_started.notified().await;
        }
    }
}

async fn write(shared: &Shared, calls: &mut dyn CallSink) -> Failure {
    let (mut batch, mut refused) = (Vec::new(), Vec::new());
    let mut was_alone = false;
    loop {
        let users = shared.take_queue(&mut batch);
        if batch.is_empty() {
            shared.wake.notified().await;
            // Lets callers that are ready to run add to the batch, at the cost of a system call.
            if !was_alone || shared.lock().slots.calls() > 1 {
                tokio::task::yield_now().await;
            }
            continue;
        }
        was_alone = shared.lock().slots.calls() <= 1;
        let sending = calls.send(&mut batch, &mut refused);
        let sent = match users {
            Some(users) => USERS_OF_CALLS.scope(users, sending).await,
            None => sending.await,
        };
        if let Err(failure) = sent {
            return failure;
        }
        batch.clear();
        if !refused.is_empty() {
            shared.deliver(&mut refused);
        }
    }
}

/// Enforces deadlines while calls are pending. Never returns.
async fn sweep_while_busy(shared: &Shared) -> Failure {
    loop {
        if shared.lock().slots.calls() == 0 {
            shared.busy.notified().await;
        }
        tokio::time::sleep(SWEEP_INTERVAL).await;
        shared.sweep(Instant::now());
    }
}
