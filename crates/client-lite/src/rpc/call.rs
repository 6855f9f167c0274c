//! The request loop: locates the shard, sends the request, and waits or refreshes the shard map
//! as the [`Call`] decides.

use std::mem::replace;
use std::pin::pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

use arc_swap::ArcSwap;
use atoll_api::refusal::Refusal;
use atoll_api::{Command, Guard, Op, PartKey, Place, Refused, Reply};
use atoll_base::{
    ClusterFormat, Code, Epoch, Failure, Feature, Happened, KeyspaceId, NodeId, Retry, Rng, ShardId,
};
use atoll_client_connection::ids::{CommandIdGuard, random};
use atoll_client_connection::link::{BoxFuture, RemoteLinks};
use atoll_client_connection::node_connection::{CallSpec, WatchStream};
use atoll_client_connection::options::Options;
use atoll_cluster::call::{Call, Next, Retries};
use atoll_cluster::leaderless::{only_leaderless, unsupported};
use atoll_cluster::retry::Target;
use atoll_cluster::{Descriptor, LeaderlessOp, Protocol, RequestBody, ResponseBody};
use bytes::Bytes;
use tokio::runtime::Handle;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

pub(crate) use atoll_cluster::call::unexpected;

use super::barriers::Barriers;
use super::bulk::{QuotaWaits, is_waiting_for_rate_quotas};
use super::first_attempt::FirstAttempt;
use super::key_order::KeyOrder;
use super::keys::Keys;
use super::map::{KeyspaceRef, Outcome, Route, ShardMap};
use super::overlay::Overlay;
use super::renames::LockKeyspaces;

/// Delay between shard map refreshes while a lookup keeps failing.
const REFRESH_BACKOFF: Duration = Duration::from_millis(20);

/// How long the client in a node that stops goes on looking for leaders on other nodes.
const STOPPING_RETRIES: Duration = Duration::from_secs(1);

/// The advice for a refusal that holds only until a node is back or has caught up.
pub(crate) const RETRY_LATER: Retry = Retry::After(Duration::from_secs(1));

/// State shared by all handles of a client.
pub(crate) struct Inner {
    pub(crate) options: Options,
    pub(crate) links: Arc<Overlay>,
    /// What `links` uses for other processes, unless the program has given links of its own.
    pub(crate) network: RemoteLinks,
    /// The node in whose process this client runs.
    pub(crate) own_node: Option<NodeId>,
    /// When that node first refused a request because it stops.
    stopping_since: OnceLock<Instant>,
    pub(crate) map: ArcSwap<ShardMap>,
    /// Wakes the catalog watcher for a refresh.
    pub(crate) refresh: Notify,
    /// The result of the watcher's last catalog read.
    pub(crate) outcome: watch::Receiver<Outcome>,
    pub(crate) barriers: Barriers,
    pub(crate) key_order: KeyOrder,
    pub(crate) quota_waits: QuotaWaits,
    pub(crate) lock_keyspaces: LockKeyspaces,
    /// The number of refreshes requested so far. A caller waits until the watcher has served its
    /// own.
    refreshes: AtomicU64,
    /// The number of attempts sent so far. Each adds to the budget of `retries`.
    calls: AtomicU64,
    retries: Mutex<Retries>,
    /// The number of unfinished cross-shard transactions.
    pub(crate) transactions: watch::Sender<usize>,
    /// The runtime of the client's tasks. A handle may be dropped on a thread that has none.
    pub(crate) runtime: Handle,
}

/// Selects the shard of a request.
#[derive(Clone, Copy)]
pub(crate) enum Where<'a> {
    /// The shard serving this key.
    Key { keyspace: KeyspaceRef<'a>, key: &'a Bytes },
    /// The shard serving this key, by keyspace id.
    Part(&'a PartKey),
    /// The shard that owns this key in the catalog, even while its parent still serves it. For
    /// requests that carry no key: the epoch then guarantees the range.
    Owner(&'a PartKey),
    /// The single shard that holds the whole range.
    Keys { keyspace: KeyspaceRef<'a>, keys: &'a Keys },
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
        (links, network): (Arc<Overlay>, RemoteLinks),
        own_node: Option<NodeId>,
        map: ShardMap,
        outcome: watch::Receiver<Outcome>,
    ) -> Self {
        Self {
            retries: Mutex::new(Retries::new(options.retry, Rng::new(random()))),
            options,
            links,
            network,
            own_node,
            stopping_since: OnceLock::new(),
            map: ArcSwap::from_pointee(map),
            refresh: Notify::new(),
            outcome,
            barriers: Barriers::default(),
            key_order: KeyOrder::default(),
            quota_waits: QuotaWaits::default(),
            lock_keyspaces: LockKeyspaces::default(),
            refreshes: AtomicU64::new(0),
            calls: AtomicU64::new(0),
            transactions: watch::Sender::new(0),
            runtime: Handle::current(),
        }
    }

    /// Runs a call to its end. `body` makes the request of each attempt.
    pub(crate) async fn run(
        &self,
        call: &mut Call,
        dest: Where<'_>,
        mut deadline: Instant,
        body: impl Fn(&Route) -> RequestBody,
    ) -> Result<(ShardId, ResponseBody), Failure> {
        let mut id_guard: Option<CommandIdGuard> = None;
        let (mut user, mut was_refused_here) = (None, false);
        let mut first = FirstAttempt::none();
        // Bulk work, such as an import, waits for rate quotas instead of failing halfway. An
        // earlier request with the same deadline may have used it up in such a wait.
        let is_bulk = is_waiting_for_rate_quotas();
        if is_bulk && deadline <= Instant::now() {
            deadline = Instant::now() + self.options.timeout;
        }
        loop {
            let route =
                self.locate(dest, deadline).await.map_err(|failure| call.on_no_route(failure))?;
            let mut body = body(&route);
            // The user is chosen only before the command has an id, and stays the same for all
            // retries under that id. A shard refuses a user's command in the session of another.
            if id_guard.is_none() {
                user = self.user_of(&route, &body);
            }
            let take_id =
                |pool| Ok(id_guard.insert(route.state.ids.take(pool, user.as_deref())?).id);
            call.on_keyspace(route.keyspace)?;
            if let RequestBody::Command(Command { op: Op::Guarded(op), .. }) = &body {
                self.check_guards(&op.guards).map_err(|Refused(failure, place)| {
                    call.place = place;
                    call.on_no_route(failure)
                })?;
            }
            call.on_route((route.shard, route.protocol), &mut body, take_id)?;
            if route.has_regions
                && !matches!(body, RequestBody::Command(_))
                && let Some(response) = Box::pin(self.read_near(&route, &body, deadline)).await
            {
                return Ok((route.shard, response));
            }
            let timeout = call.attempt_timeout(route.protocol);
            let until = timeout.map_or(deadline, |timeout| deadline.min(Instant::now() + timeout));
            // A leaderless read moves on to the next replica at `until`. Its first attempt stays
            // open meanwhile, or a read that is merely slow would fail although it fits the
            // deadline.
            let may_stay_open =
                route.protocol == Protocol::Leaderless && until < deadline && call.is_read();
            let result = if may_stay_open && !first.is_open() {
                first
                    .start(self.boxed_attempt(user.clone(), route.clone(), body, deadline), until)
                    .await
            } else {
                first.or(pin!(self.attempt_as(user.clone(), &route, body, until))).await
            };
            let (failure, place) = match ResponseBody::split_place(result) {
                (Err(failure), place) => (failure, place),
                (Ok(response), _) => return Ok((route.shard, response)),
            };
            call.place = place;
            // The first such refusal may only mean that the hint at the leader was outdated.
            if self.has_stopped_serving(&failure, &route) && replace(&mut was_refused_here, true) {
                return Err(unknown_if_sent(call.on_no_route(failure)));
            }
            // A gateway's call holds memory that all its clients share, so it does not wait for a
            // quota.
            if atoll_client_connection::observer::is_awaited() {
                call.end_at_quota();
            }
            let now = Instant::now();
            if self.quota_waits.observe(&failure) && is_bulk {
                deadline = deadline.max(now + self.options.timeout);
            }
            let remaining = deadline.saturating_duration_since(now);
            // The attempt's own timeout has passed, which is earlier than the call's deadline.
            let has_timed_out =
                failure.code == Code::DeadlineExceeded && until <= now && until < deadline;
            let next = if has_timed_out {
                call.on_timeout(failure, remaining, &mut self.retries())
            } else {
                call.on_failure(failure, remaining, &mut self.retries())
            };
            if let Some(expired) = id_guard.take_if(|guard| Some(guard.id) == next.expired_id) {
                expired.retire();
            }
            self.follow(next, &route, deadline).await?;
        }
    }

    /// Refuses a guard whose lock has ended because its keyspace was dropped, replaced or renamed.
    /// The client has to check that, since a shard compares only the tokens of one keyspace id.
    pub(crate) fn check_guards(&self, guards: &[Guard]) -> Result<(), Refused> {
        let has_ended = |guard: &Guard| {
            let catalog = &self.map.load().catalog;
            catalog.has_dropped(guard.keyspace) || self.lock_keyspaces.is_renamed(guard, catalog)
        };
        let Some(at) = guards.iter().position(has_ended) else { return Ok(()) };
        let lock = guards[at].lock.escape_ascii();
        let details = &format!("{lock}, its keyspace was renamed, dropped or replaced");
        Err(Refused(Refusal::LockLost { details }.into(), Some(Place::Guard(at))))
    }

    /// Whether a shard has the locks of all these guards, by the client's map.
    pub(crate) fn has_locks_in(&self, shard: ShardId, guards: &[Guard]) -> bool {
        let map = self.map.load();
        let home = |guard: &Guard| map.find_in(guard.keyspace, &guard.lock).ok().map(|it| it.shard);
        guards.iter().all(|guard| home(guard) == Some(shard))
    }

    /// Sends a read or another idempotent request, with retries.
    pub(crate) async fn read(
        &self,
        dest: Where<'_>,
        body: RequestBody,
        deadline: Instant,
    ) -> Result<(ShardId, ResponseBody), Failure> {
        self.run(&mut Call::of(&body), dest, deadline, |_| body.clone()).await
    }

    /// Executes a write exactly once.
    pub(crate) fn command(
        &self,
        dest: Where<'_>,
        op: Op,
        deadline: Instant,
    ) -> impl Future<Output = Result<Applied, Failure>> {
        self.execute(dest, Command::anonymous(op), deadline)
    }

    /// As `command`, under the command's own id if it has one.
    pub(crate) async fn execute(
        &self,
        dest: Where<'_>,
        command: Command,
        deadline: Instant,
    ) -> Result<Applied, Failure> {
        let mut call = Call::command(&command);
        match self.run(&mut call, dest, deadline, |_| RequestBody::Command(command.clone())).await?
        {
            (shard, ResponseBody::Command(reply)) => Ok(Applied { shard, reply }),
            (_, other) => Err(unexpected("a command", &other)),
        }
    }

    /// The user of the gateway's current call. Each user has client ids of its own (SESSION-7). The
    /// catalog's shard records no users.
    pub(crate) fn caller(&self, route: &Route) -> Option<Arc<str>> {
        atoll_client_connection::observer::user_of_commands()
            .filter(|_| route.shard != ShardId::SYSTEM)
    }

    /// The user for whom the shard will apply a command.
    fn user_of(&self, route: &Route, body: &RequestBody) -> Option<Arc<str>> {
        let RequestBody::Command(command) = body else { return None };
        let Op::Owned(owned) = &command.op else { return self.caller(route) };
        self.caller(route).or_else(|| Some(Arc::clone(&owned.user)))
    }

    /// Sends a request once.
    pub(crate) fn attempt(
        &self,
        route: &Route,
        body: RequestBody,
        deadline: Instant,
    ) -> impl Future<Output = Result<ResponseBody, Failure>> {
        self.attempt_as(self.caller(route), route, body, deadline)
    }

    fn boxed_attempt(
        &self,
        user: Option<Arc<str>>,
        route: Route,
        body: RequestBody,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<ResponseBody, Failure>> {
        Box::pin(async move { self.attempt_as(user, &route, body, deadline).await })
    }

    fn boxed_newest_map(&self, deadline: Instant) -> BoxFuture<'_, Result<(), Failure>> {
        Box::pin(async move { self.newest_map(deadline).await.map(drop) })
    }

    async fn attempt_as(
        &self,
        user: Option<Arc<str>>,
        route: &Route,
        mut body: RequestBody,
        deadline: Instant,
    ) -> Result<ResponseBody, Failure> {
        self.calls.fetch_add(1, Ordering::Relaxed);
        let mut map = self.map.load();
        if check_format(&body, map.catalog.format()).is_err() {
            // This refusal is final, and says that nothing has happened. But the map may be older
            // than an upgrade after which an earlier copy was applied, so only the newest map may
            // refuse.
            drop(map);
            self.boxed_newest_map(deadline).await?;
            map = self.map.load();
            check_format(&body, map.catalog.format())?;
        }
        match (&body, route.protocol) {
            (RequestBody::Leaderless(_), Protocol::Raft | Protocol::PrimaryBackup) => {
                return Err(only_leaderless(map.holder(route.shard)));
            }
            (RequestBody::Leaderless(_) | RequestBody::Members(_) | RequestBody::Status, _)
            | (_, Protocol::Raft | Protocol::PrimaryBackup) => {}
            (body, Protocol::Leaderless) => {
                LeaderlessOp::of(body)
                    .map_err(|what| unsupported(map.holder(route.shard), what))?;
            }
        }
        if let RequestBody::Command(command) = &mut body
            && user.is_some()
        {
            command.set_user(user);
        }
        let sessions = Arc::clone(map.node(route.node)?);
        drop(map);
        let request = CallSpec { shard: route.shard, epoch: route.epoch, deadline, body };
        // A leader that is paused keeps its connection open. So a slow call asks the other voters,
        // and ends once another node leads.
        sessions.session().call_leader(request, || Box::pin(self.new_leader(route))).await
    }

    /// Starts a watch or an observation, once.
    pub(crate) fn watch(
        &self,
        route: &Route,
        body: RequestBody,
        deadline: Instant,
    ) -> Result<WatchStream, Failure> {
        let request = CallSpec { shard: route.shard, epoch: route.epoch, deadline, body };
        self.map.load().node(route.node)?.session().watch(request)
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
            // Even such a failure counts only after one refresh, since the map may have been
            // outdated.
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
        let id = || self.map.load().catalog.require_keyspace(name).map(|it| it.record.id);
        if let Ok(id) = id() {
            return Ok(id);
        }
        let any = Bytes::from_static(&[0]);
        self.locate(Where::Key { keyspace: name.into(), key: &any }, deadline).await?;
        id()
    }

    pub(super) fn look_up(&self, dest: Where<'_>) -> Result<Route, Failure> {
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
    ///
    /// Boxed, so that only this crate compiles it.
    pub(crate) fn refresh_map(&self, deadline: Instant) -> BoxFuture<'_, Result<(), Failure>> {
        Box::pin(async move {
            let ticket = self.refreshes.fetch_add(1, Ordering::AcqRel) + 1;
            self.refresh.notify_one();
            let mut outcome = self.outcome.clone();
            let served = outcome.wait_for(|outcome| outcome.served >= ticket);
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
        })
    }

    /// Fails unless the cluster's format has the feature. An older node would refuse its commands as
    /// malformed.
    pub(crate) async fn require_feature(
        &self,
        feature: Feature,
        deadline: Instant,
    ) -> Result<(), Failure> {
        if !self.map.load().catalog.format().has(feature) {
            self.newest_map(deadline).await?;
        }
        self.map.load().catalog.format().require_feature(feature)
    }

    /// As `refresh_map`, but waits until the deadline for an election, a starting node or a
    /// reconnect.
    pub(crate) async fn newest_map(&self, deadline: Instant) -> Result<(), Failure> {
        // At the deadline the last refresh may report only that. The failure before it names the
        // cause.
        let mut cause = None;
        loop {
            let Err(failure) = self.refresh_map(deadline).await else { return Ok(()) };
            let has_never_connected =
                failure.code == Code::Unreachable && self.map.load().catalog.cluster().is_none();
            if failure.retry == Retry::Never || has_never_connected {
                return Err(failure);
            }
            if Instant::now() >= deadline {
                return Err(cause.unwrap_or(failure));
            }
            cause = Some(failure);
            tokio::time::sleep(REFRESH_BACKOFF).await;
        }
    }

    /// For calls that send by themselves, such as watches: returns the failure that ends the call,
    /// or picks the next node and backs off.
    pub(crate) async fn after(
        &self,
        failure: Failure,
        call: &mut Call,
        route: &Route,
        deadline: Instant,
    ) -> Result<(), Failure> {
        let remaining = deadline.saturating_duration_since(Instant::now());
        let next = call.on_failure(failure, remaining, &mut self.retries());
        self.follow(next, route, deadline).await
    }

    /// Whether the node of this client has been refusing requests for a while because it stops. It waits
    /// for the calls of its own client, so their retries would only delay its stop and the next election.
    fn has_stopped_serving(&self, failure: &Failure, route: &Route) -> bool {
        failure.code == Code::ShuttingDown
            && self.own_node == Some(route.node)
            && self.stopping_since.get_or_init(Instant::now).elapsed() >= STOPPING_RETRIES
    }

    fn retries(&self) -> MutexGuard<'_, Retries> {
        let mut retries = self.retries.lock().unwrap_or_else(PoisonError::into_inner);
        retries.observe(self.calls.load(Ordering::Relaxed));
        retries
    }

    /// Prepares the next attempt. Boxed, so that only this crate compiles it.
    fn follow<'a>(
        &'a self,
        next: Next,
        route: &'a Route,
        deadline: Instant,
    ) -> BoxFuture<'a, Result<(), Failure>> {
        Box::pin(async move {
            let Next { target, leader, wait, end, .. } = next;
            let Route { shard, node, .. } = route;
            tracing::trace!(%shard, %node, ?wait, ?target, ?end, "retry");
            // A hint at a leader without a known address is ignored. It would send every attempt to
            // the first voter, even if that is dead.
            let has_address = |node: &NodeId| self.map.load().node(*node).is_ok();
            match target {
                Target::Same => {}
                Target::Node(node) if has_address(&node) => route.state.learn_leader(Some(node)),
                Target::Node(_) | Target::Another => route.state.learn_leader(self.another(route)),
                Target::Refreshed => {
                    if let Some(child) = &route.child {
                        child.leave_parent();
                    }
                    let soon = deadline.min(Instant::now() + Duration::from_secs(1));
                    if self.refresh_map(soon).await.is_err() {
                        // The catalog is unavailable, and only a leader serves a request with an
                        // old epoch. It may have joined in the change that this map lacks, so a
                        // follower's hint comes before the map's other members.
                        route.state.learn_leader(
                            leader.filter(has_address).or_else(|| self.another(route)),
                        );
                    } else if route.state.leader() == Some(route.node) {
                        route.state.learn_leader(None);
                    }
                }
            }
            if !wait.is_zero() {
                tokio::time::sleep(wait).await;
            }
            end.map_or(Ok(()), Err)
        })
    }

    /// The next replica to try, or the one that a concurrent call has already switched to.
    fn another(&self, route: &Route) -> Option<NodeId> {
        let map = self.map.load();
        let current = route.state.leader().filter(|node| map.node(*node).is_ok());
        if current.is_some_and(|leader| leader != route.node) {
            return current;
        }
        let descriptor: &Descriptor = map.shard(route.shard).ok()?;
        match map.proximity().filter(|_| route.protocol.is_hashed()) {
            Some(proximity) => {
                let order = proximity.voters(descriptor, map.on_seed(descriptor));
                let next = order.iter().skip_while(|node| **node != route.node).nth(1);
                next.or(order.first()).copied()
            }
            // The rotation remembers how far it has come. A member that is cut off names its last
            // leader for ever, and would otherwise keep the client from the real one.
            None => route.state.rotation().next(&map.catalog, descriptor, route.node),
        }
    }
}

/// gRPC clients take `ShuttingDown` to mean that the call can be repeated as it is.
fn unknown_if_sent(failure: Failure) -> Failure {
    match failure.happened {
        Happened::No => failure,
        Happened::Maybe | Happened::Yes => Failure::new(Code::Indeterminate, failure.message),
    }
}

/// Refuses a command that a node of the previous release would only report as unknown.
pub(super) fn check_format(body: &RequestBody, format: ClusterFormat) -> Result<(), Failure> {
    let RequestBody::Command(command) = body else { return Ok(()) };
    command.op.describe().check_format(format)
}
