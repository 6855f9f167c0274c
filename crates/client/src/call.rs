//! The request loop: locates the shard, sends the request and retries until the deadline.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use arc_swap::ArcSwap;
use atoll_base::{
    ClusterFormat, Code, Epoch, Failure, Happened, KeyspaceId, NodeId, Retry, Rng, ShardId,
};
use atoll_cluster::leaderless::{only_leaderless, unsupported};
use atoll_cluster::retry::{Attempts, Decision, Repeatable, RetryBudget, Target};
use atoll_cluster::{Descriptor, LeaderlessOp, Protocol, RequestBody, ResponseBody, routing};
use atoll_state_machine::{
    AcquireOp, Command, CommandId, Expiry, LockOp, LockReply, Op, PartKey, Reply, Wait,
};
use bytes::Bytes;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use crate::ids::{CommandIds, random};
use crate::keys::Keys;
use crate::link::Connector;
use crate::map::{Outcome, Route, ShardMap, ShardState};
use crate::node_connection::CallSpec;
use crate::options::Options;

/// Delay between shard map refreshes while a lookup keeps failing.
const REFRESH_BACKOFF: Duration = Duration::from_millis(20);

/// How long one attempt waits in a lock's queue before it is resent, in case the leader changed
/// unnoticed.
const LOCK_ATTEMPT_TIMEOUT: Duration = Duration::from_secs(20);

/// The advice for a refusal that holds only until a node is back or has caught up.
pub(crate) const RETRY_LATER: Retry = Retry::After(Duration::from_secs(1));

/// Timeout for one replica of a leaderless shard, after which another is tried.
const REPLICA_TIMEOUT: Duration = Duration::from_secs(2);

/// State shared by all handles of a client.
pub(crate) struct Inner {
    pub(crate) options: Options,
    pub(crate) links: Arc<dyn Connector>,
    pub(crate) map: ArcSwap<ShardMap>,
    /// Wakes the catalog watcher for a refresh.
    pub(crate) refresh: Notify,
    /// The result of the watcher's last catalog read.
    pub(crate) outcome: watch::Receiver<Outcome>,
    refreshes: AtomicU64,
    calls: AtomicU64,
    retries: Mutex<Retries>,
    /// The number of unfinished cross-shard transactions.
    pub(crate) transactions: watch::Sender<usize>,
}

struct Retries {
    budget: RetryBudget,
    rng: Rng,
}

/// Selects the shard of a request.
#[derive(Clone, Copy)]
pub(crate) enum Where<'a> {
    /// The shard serving this key, by keyspace name.
    Key { keyspace: &'a str, key: &'a Bytes },
    /// The shard serving this key, by keyspace id.
    Part(&'a PartKey),
    /// The shard that owns this key in the catalog, even while its parent still serves it. For
    /// requests that carry no key: the epoch then guarantees the range.
    Owner(&'a PartKey),
    /// The single shard that holds the whole range.
    Keys { keyspace: &'a str, keys: &'a Keys },
    /// A shard by id.
    Shard(ShardId),
}

/// The reply to a command and the shard that applied it.
pub(crate) struct Applied {
    pub(crate) shard: ShardId,
    pub(crate) reply: Reply,
}

impl Inner {
    pub(crate) fn new(
        options: Options,
        links: Arc<dyn Connector>,
        seeds: Vec<String>,
        outcome: watch::Receiver<Outcome>,
    ) -> Self {
        Self {
            options,
            links,
            map: ArcSwap::from_pointee(ShardMap::new(seeds)),
            refresh: Notify::new(),
            outcome,
            refreshes: AtomicU64::new(0),
            calls: AtomicU64::new(0),
            retries: Mutex::new(Retries { budget: RetryBudget::new(), rng: Rng::new(random()) }),
            transactions: watch::Sender::new(0),
        }
    }

    /// Sends a read or another idempotent request, with retries.
    pub(crate) async fn read(
        &self,
        dest: Where<'_>,
        body: RequestBody,
        deadline: Instant,
    ) -> Result<(ShardId, ResponseBody), Failure> {
        let mut attempts = Attempts::NONE;
        loop {
            let route = self.locate(dest, deadline).await?;
            match self.attempt(&route, body.clone(), deadline).await {
                Ok(response) => return Ok((route.shard, response)),
                Err(failure) => {
                    self.after(failure, &mut attempts, &route, deadline).await?;
                }
            }
        }
    }

    /// Executes a write exactly once.
    pub(crate) async fn command(
        &self,
        dest: Where<'_>,
        op: Op,
        deadline: Instant,
    ) -> Result<Applied, Failure> {
        self.command_or(dest, op, deadline, |_| false).await
    }

    /// As `command`, but does not retry an error matching `is_final` if no attempt had an effect.
    pub(crate) async fn command_or(
        &self,
        dest: Where<'_>,
        op: Op,
        deadline: Instant,
        is_final: impl Fn(&Failure) -> bool,
    ) -> Result<Applied, Failure> {
        let mut attempts = Attempts::NONE;
        let mut id_guard: Option<CommandIdGuard> = None;
        let mut has_new_id = false;
        loop {
            let route = self.locate(dest, deadline).await;
            let route = route.map_err(|failure| routing_error(failure, attempts))?;
            let id = match &id_guard {
                Some(id_guard) => id_guard.id,
                None => id_guard.insert(CommandIdGuard::new(&route)?).id,
            };
            let body = RequestBody::Command(Command { id: Some(id), op: op.clone() });
            let failure = match self.attempt(&route, body, deadline).await {
                Ok(ResponseBody::Command(Reply::Failed(failure))) => failure,
                Ok(ResponseBody::Command(reply)) => {
                    return Ok(Applied { shard: route.shard, reply });
                }
                Ok(other) => return Err(unexpected("a command", &other)),
                Err(failure) => failure,
            };
            if failure.code == Code::SessionExpired {
                let name = id_guard.take().expect("an id was sent");
                name.state.ids.retire(name.id);
                if !attempts.uncertain && !std::mem::replace(&mut has_new_id, true) {
                    // No attempt had an effect, so a retry with a new id is safe.
                    attempts.failed += 1;
                    continue;
                }
                return Err(failure);
            }
            if is_final(&failure) && failure.happened == Happened::No && !attempts.uncertain {
                return Err(failure);
            }
            self.after(failure, &mut attempts, &route, deadline).await?;
        }
    }

    /// Requests a lock. All attempts carry the same lock request id, which keeps the queue position
    /// across nodes and connections. Returns when the lock is granted or denied, or at the
    /// deadline; in that case the request may still be queued.
    pub(crate) async fn acquire(
        &self,
        dest: Where<'_>,
        op: &AcquireOp,
        wait_ends: Instant,
        deadline: Instant,
    ) -> Result<LockReply, Failure> {
        let mut attempts = Attempts::NONE;
        let mut id_guard: Option<CommandIdGuard> = None;
        loop {
            let route = self.locate(dest, deadline).await?;
            let id = match &id_guard {
                Some(id_guard) => id_guard.id,
                None => id_guard.insert(CommandIdGuard::for_wait(&route)?).id,
            };
            let mut op = op.clone();
            if let Wait::For(_) = op.wait {
                let left = wait_ends.saturating_duration_since(Instant::now()).as_millis();
                op.wait = Wait::For(u64::try_from(left).unwrap_or(u64::MAX).max(1));
            }
            let body =
                RequestBody::Command(Command { id: Some(id), op: Op::Lock(LockOp::Acquire(op)) });
            let until = deadline.min(Instant::now() + LOCK_ATTEMPT_TIMEOUT);
            let failure = match self.attempt(&route, body, until).await {
                Ok(ResponseBody::Command(Reply::Lock(reply))) => return Ok(reply),
                Ok(other) => return Err(unexpected("a request for a lock", &other)),
                Err(failure) => failure,
            };
            match failure.code {
                // Session and request number identify the waiter, so the command id may change.
                Code::SessionExpired => {
                    let name = id_guard.take().expect("an id was sent");
                    name.state.wait_ids.retire(name.id);
                    self.after(retry_now(failure), &mut attempts, &route, deadline).await?;
                }
                // Only this attempt timed out; the request keeps its queue position.
                Code::DeadlineExceeded if until <= Instant::now() && until < deadline => {
                    attempts = Attempts::NONE;
                }
                Code::DeadlineExceeded if failure.happened == Happened::No => return Err(failure),
                _ => self.after(failure, &mut attempts, &route, deadline).await?,
            }
        }
    }

    pub(crate) async fn attempt(
        &self,
        route: &Route,
        body: RequestBody,
        deadline: Instant,
    ) -> Result<ResponseBody, Failure> {
        self.calls.fetch_add(1, Ordering::Relaxed);
        let map = self.map.load();
        if body.has_expiry() {
            // A node of an older build would ignore the TTL.
            map.catalog.format().require(ClusterFormat::V3, Expiry::FEATURE)?;
        }
        let mut deadline = deadline;
        if route.protocol == Protocol::Leaderless {
            let is_repeatable = match &body {
                RequestBody::Leaderless(request) => request.op.is_repeatable(),
                RequestBody::Members(_) | RequestBody::Status => true,
                body => LeaderlessOp::of(body)
                    .map_err(|what| unsupported(map.holder(route.shard), what))?
                    .is_repeatable(),
            };
            if is_repeatable {
                // Time out early, since any other replica can serve the request.
                deadline = deadline.min(Instant::now() + REPLICA_TIMEOUT);
            }
        } else if let RequestBody::Leaderless(_) = body {
            return Err(only_leaderless(map.holder(route.shard)));
        }
        let sessions = Arc::clone(map.node(route.node)?);
        drop(map);
        let request = CallSpec { shard: route.shard, epoch: route.epoch, deadline, body };
        sessions.session().call_leader(request, || Box::pin(self.new_leader(route))).await
    }

    /// Sends a request to one node's replica, without retries.
    pub(crate) async fn call_node(
        &self,
        shard: ShardId,
        node: NodeId,
        body: RequestBody,
        deadline: Instant,
    ) -> Result<ResponseBody, Failure> {
        let sessions = Arc::clone(self.map.load().node(node)?);
        sessions.session().call(CallSpec { shard, epoch: Epoch::ZERO, deadline, body }).await
    }

    /// Finds the shard and the node to contact. Refreshes the shard map on a miss.
    pub(crate) async fn locate(
        &self,
        dest: Where<'_>,
        deadline: Instant,
    ) -> Result<Route, Failure> {
        let mut refreshes = 0_u32;
        loop {
            let failure = match self.look_up(dest) {
                Ok(route) => return Ok(route),
                Err(failure) => failure,
            };
            // Retrying cannot help if the range was split or the shard was merged away.
            let is_resharded = matches!(dest, Where::Keys { .. } | Where::Shard(_))
                && failure.code == Code::StaleEpoch;
            let is_retryable = failure.code != Code::NotFound && !is_resharded;
            if refreshes > 0 && !is_retryable {
                return Err(failure);
            }
            match self.refresh_map(deadline).await {
                Err(failure) if Instant::now() >= deadline => return Err(failure),
                // The catalog is unavailable; the watcher keeps retrying.
                Err(_) => tokio::time::sleep(REFRESH_BACKOFF).await,
                Ok(()) if refreshes > 0 => tokio::time::sleep(REFRESH_BACKOFF).await,
                Ok(()) => refreshes += 1,
            }
        }
    }

    /// Resolves a keyspace name to its id.
    pub(crate) async fn keyspace_id(
        &self,
        name: &str,
        deadline: Instant,
    ) -> Result<KeyspaceId, Failure> {
        let id = |inner: &Self| inner.map.load().catalog.keyspace(name).map(|it| it.record.id);
        if let Some(id) = id(self) {
            return Ok(id);
        }
        let any = Bytes::from_static(&[0]);
        self.locate(Where::Key { keyspace: name, key: &any }, deadline).await?;
        id(self)
            .ok_or_else(|| Failure::new(Code::NotFound, format!("keyspace {name} does not exist")))
    }

    fn look_up(&self, dest: Where<'_>) -> Result<Route, Failure> {
        let map = self.map.load();
        match dest {
            Where::Key { keyspace, key } => map.route_for_keys(map.find(keyspace, key)?),
            Where::Part(part) => map.route_for_keys(map.find_in(part.keyspace, &part.key)?),
            Where::Owner(part) => map.route(map.find_in(part.keyspace, &part.key)?),
            Where::Keys { keyspace, keys } => {
                let end = keys.end().map(|end| &end[..]);
                match &map.find_range(keyspace, keys.start(), end)?[..] {
                    [one] => map.route_for_keys(one),
                    shards => {
                        let text = format!("the keys lie in {} shards now", shards.len());
                        Err(Failure::new(Code::StaleEpoch, text))
                    }
                }
            }
            Where::Shard(shard) => map.route(map.shard(shard)?),
        }
    }

    /// The number of refreshes requested so far.
    pub(crate) fn refreshes_requested(&self) -> u64 {
        self.refreshes.load(Ordering::Acquire)
    }

    /// Waits until the watcher has read the latest catalog, at most until the deadline.
    pub(crate) async fn refresh_map(&self, deadline: Instant) -> Result<(), Failure> {
        let ticket = self.refreshes.fetch_add(1, Ordering::AcqRel) + 1;
        self.refresh.notify_one();
        let mut outcome = self.outcome.clone();
        let served = outcome.wait_for(|o| o.served >= ticket);
        let late = || {
            let text = "deadline passed while the shard map was fetched";
            Failure::new(Code::DeadlineExceeded, text).with_happened(Happened::No)
        };
        let served = tokio::time::timeout_at(deadline, served).await.map_err(|_| late())?;
        match served {
            Ok(outcome) => outcome
                .failure
                .clone()
                .map_or(Ok(()), |failure| Err(failure.with_happened(Happened::No))),
            Err(_) => Err(Failure::new(Code::ShuttingDown, "the client was closed")),
        }
    }

    /// As `refresh_map`, but waits until the deadline for an election, a starting node or a
    /// reconnect.
    pub(crate) async fn newest_map(&self, deadline: Instant) -> Result<(), Failure> {
        let mut cause = None;
        loop {
            let Err(failure) = self.refresh_map(deadline).await else { return Ok(()) };
            let is_unknown =
                failure.code == Code::Unreachable && self.map.load().catalog.cluster().is_none();
            if failure.retry == Retry::Never || is_unknown {
                return Err(failure);
            }
            if Instant::now() >= deadline {
                return Err(cause.unwrap_or(failure));
            }
            cause = Some(failure);
            tokio::time::sleep(REFRESH_BACKOFF).await;
        }
    }

    /// Applies the retry policy: returns the error, or picks the next node and backs off.
    pub(crate) async fn after(
        &self,
        failure: Failure,
        attempts: &mut Attempts,
        route: &Route,
        deadline: Instant,
    ) -> Result<(), Failure> {
        if failure.code == Code::StaleEpoch
            && let Some(child) = &route.child
        {
            child.leave_parent();
        }
        let remaining = deadline.saturating_duration_since(Instant::now());
        let decision = {
            let mut retries = self.retries.lock().unwrap_or_else(PoisonError::into_inner);
            let Retries { budget, rng } = &mut *retries;
            budget.observe(self.calls.load(Ordering::Relaxed));
            let policy = self.options.retry;
            policy.decide(failure.clone(), attempts, Repeatable::Always, remaining, budget, rng)
        };
        let (wait, target) = match decision {
            Decision::GiveUp(failure) => return Err(failure),
            Decision::Retry { wait, target } => (wait, target),
        };
        let (shard, node) = (route.shard, route.node);
        tracing::trace!(%shard, %node, ?wait, ?target, %failure, "retry");
        match target {
            Target::Same => {}
            Target::Node(node) => route.state.learn_leader(Some(node)),
            Target::Another => route.state.learn_leader(self.another(route)),
            Target::Refreshed => {
                route.state.learn_leader(None);
                let soon = deadline.min(Instant::now() + Duration::from_secs(1));
                // A failed refresh is not fatal: the retry may still succeed.
                let _ = self.refresh_map(soon).await;
            }
        }
        if !wait.is_zero() {
            tokio::time::sleep(wait).await;
        }
        Ok(())
    }

    /// The next replica to try, or the one that a concurrent call has already switched to.
    pub(crate) fn another(&self, route: &Route) -> Option<NodeId> {
        let current = route.state.leader();
        if current.is_some_and(|leader| leader != route.node) {
            return current;
        }
        let map = self.map.load();
        let descriptor: &Descriptor = map.shard(route.shard).ok()?;
        routing::next_member(descriptor, route.node)
    }
}

/// Converts a routing error to `Indeterminate` if the command's keys were split across shards after
/// an attempt with unknown outcome.
fn routing_error(failure: Failure, attempts: Attempts) -> Failure {
    match failure.code {
        Code::StaleEpoch if attempts.uncertain => {
            let text = format!("{}, and an earlier attempt got no response", failure.message);
            Failure::new(Code::Indeterminate, text)
        }
        _ => failure,
    }
}

/// Marks a failure as immediately retryable.
fn retry_now(failure: Failure) -> Failure {
    Failure { retry: Retry::Now, ..failure }
}

/// A command id in use. Dropping it acknowledges the id, also when the call is cancelled.
pub(crate) struct CommandIdGuard {
    pub(crate) id: CommandId,
    state: Arc<ShardState>,
    ids: fn(&ShardState) -> &CommandIds,
}

impl CommandIdGuard {
    pub(crate) fn new(route: &Route) -> Result<Self, Failure> {
        Self::for_user(route, None)
    }

    pub(crate) fn for_user(route: &Route, user: Option<&str>) -> Result<Self, Failure> {
        Self::from(route, user, |state| &state.ids)
    }

    /// Stops using this client id, whose session has expired on the shard.
    pub(crate) fn retire(&self) {
        (self.ids)(&self.state).retire(self.id);
    }

    fn for_wait(route: &Route) -> Result<Self, Failure> {
        Self::from(route, None, |state| &state.wait_ids)
    }

    fn from(
        route: &Route,
        user: Option<&str>,
        ids: fn(&ShardState) -> &CommandIds,
    ) -> Result<Self, Failure> {
        let id = ids(&route.state).take(user)?;
        Ok(Self { id, state: Arc::clone(&route.state), ids })
    }
}

impl Drop for CommandIdGuard {
    fn drop(&mut self) {
        (self.ids)(&self.state).acknowledge(self.id);
    }
}

/// The error for a response of the wrong type.
pub(crate) fn unexpected(request: &str, response: &ResponseBody) -> Failure {
    Failure::new(Code::Internal, format!("unexpected response to {request}: {response:?}"))
}
