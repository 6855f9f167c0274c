//! The request loop: locates the shard, sends the request and retries until the deadline.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use arc_swap::ArcSwap;
use atoll_base::{Code, Epoch, Failure, Happened, KeyspaceId, NodeId, Retry, Rng, ShardId};
use atoll_cluster::leaderless::{only_leaderless, unsupported};
use atoll_cluster::retry::{Attempts, Decision, Repeatable, RetryBudget, Target};
use atoll_cluster::{Descriptor, LeaderlessOp, Protocol, RequestBody, ResponseBody, routing};
use atoll_state_machine::{
    AcquireOp, Command, CommandId, LockOp, LockReply, Op, PartKey, Reply, Wait,
};
use bytes::Bytes;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use crate::ids::{CommandIds, random};
use crate::keys::Keys;
use crate::link::Connector;
use crate::map::{Outcome, Place, ShardMap, ShardState};
use crate::node_connection::Ask;
use crate::options::Options;

/// Delay between shard map refreshes while a lookup keeps failing.
const LOOK_AGAIN: Duration = Duration::from_millis(20);

/// How long one attempt waits in a lock's queue before it is resent, in case the leader changed
/// unnoticed.
const WAIT_AT_ONCE: Duration = Duration::from_secs(20);

/// How long the catalog may be without a leader before that is an error.
const ELECTION_MAX: Duration = Duration::from_secs(3);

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
    asked: AtomicU64,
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
            asked: AtomicU64::new(0),
            calls: AtomicU64::new(0),
            retries: Mutex::new(Retries { budget: RetryBudget::new(), rng: Rng::new(random()) }),
            transactions: watch::Sender::new(0),
        }
    }

    /// Sends a read or another idempotent request, with retries.
    pub(crate) async fn read(
        &self,
        whom: Where<'_>,
        body: RequestBody,
        deadline: Instant,
    ) -> Result<(ShardId, ResponseBody), Failure> {
        let mut attempts = Attempts::NONE;
        loop {
            let place = self.locate(whom, deadline).await?;
            match self.attempt(&place, body.clone(), deadline).await {
                Ok(answer) => return Ok((place.shard, answer)),
                Err(failure) => {
                    self.after(failure, &mut attempts, &place, deadline).await?;
                }
            }
        }
    }

    /// Executes a write exactly once.
    pub(crate) async fn command(
        &self,
        whom: Where<'_>,
        op: Op,
        deadline: Instant,
    ) -> Result<Applied, Failure> {
        self.command_or(whom, op, deadline, |_| false).await
    }

    /// As `command`, but does not retry an error matching `is_final` if no attempt had an effect.
    pub(crate) async fn command_or(
        &self,
        whom: Where<'_>,
        op: Op,
        deadline: Instant,
        is_final: impl Fn(&Failure) -> bool,
    ) -> Result<Applied, Failure> {
        let mut attempts = Attempts::NONE;
        let mut named: Option<Named> = None;
        let mut is_renamed = false;
        loop {
            let place = self.locate(whom, deadline).await;
            let place = place.map_err(|failure| parted(failure, attempts))?;
            let id = match &named {
                Some(named) => named.id,
                None => named.insert(Named::new(&place)?).id,
            };
            let body = RequestBody::Command(Command { id: Some(id), op: op.clone() });
            let failure = match self.attempt(&place, body, deadline).await {
                Ok(ResponseBody::Command(Reply::Failed(failure))) => failure,
                Ok(ResponseBody::Command(reply)) => {
                    return Ok(Applied { shard: place.shard, reply });
                }
                Ok(other) => return Err(unexpected("a command", &other)),
                Err(failure) => failure,
            };
            if failure.code == Code::SessionExpired {
                let name = named.take().expect("an id was sent");
                name.state.ids.retire(name.id);
                if !attempts.uncertain && !std::mem::replace(&mut is_renamed, true) {
                    // No attempt had an effect, so a retry with a new id is safe.
                    attempts.failed += 1;
                    continue;
                }
                return Err(failure);
            }
            if is_final(&failure) && failure.happened == Happened::No && !attempts.uncertain {
                return Err(failure);
            }
            self.after(failure, &mut attempts, &place, deadline).await?;
        }
    }

    /// Requests a lock. All attempts carry the same lock request id, which keeps the queue position
    /// across nodes and connections. Returns when the lock is granted or denied, or at the
    /// deadline; in that case the request may still be queued.
    pub(crate) async fn acquire(
        &self,
        whom: Where<'_>,
        op: &AcquireOp,
        wait_ends: Instant,
        deadline: Instant,
    ) -> Result<LockReply, Failure> {
        let mut attempts = Attempts::NONE;
        let mut named: Option<Named> = None;
        loop {
            let place = self.locate(whom, deadline).await?;
            let id = match &named {
                Some(named) => named.id,
                None => named.insert(Named::for_wait(&place)?).id,
            };
            let mut op = op.clone();
            if let Wait::For(_) = op.wait {
                let left = wait_ends.saturating_duration_since(Instant::now()).as_millis();
                op.wait = Wait::For(u64::try_from(left).unwrap_or(u64::MAX).max(1));
            }
            let body =
                RequestBody::Command(Command { id: Some(id), op: Op::Lock(LockOp::Acquire(op)) });
            let until = deadline.min(Instant::now() + WAIT_AT_ONCE);
            let failure = match self.attempt(&place, body, until).await {
                Ok(ResponseBody::Command(Reply::Lock(reply))) => return Ok(reply),
                Ok(other) => return Err(unexpected("a request for a lock", &other)),
                Err(failure) => failure,
            };
            match failure.code {
                // Session and request number identify the waiter, so the command id may change.
                Code::SessionExpired => {
                    let name = named.take().expect("an id was sent");
                    name.state.wait_ids.retire(name.id);
                    self.after(again(failure), &mut attempts, &place, deadline).await?;
                }
                // Only this attempt timed out; the request keeps its queue position.
                Code::DeadlineExceeded if until <= Instant::now() && until < deadline => {
                    attempts = Attempts::NONE;
                }
                Code::DeadlineExceeded if failure.happened == Happened::No => return Err(failure),
                _ => self.after(failure, &mut attempts, &place, deadline).await?,
            }
        }
    }

    pub(crate) async fn attempt(
        &self,
        place: &Place,
        body: RequestBody,
        deadline: Instant,
    ) -> Result<ResponseBody, Failure> {
        self.calls.fetch_add(1, Ordering::Relaxed);
        let map = self.map.load();
        let mut deadline = deadline;
        if place.protocol == Protocol::Leaderless {
            let is_repeatable = match &body {
                RequestBody::Leaderless(request) => request.op.is_repeatable(),
                RequestBody::Members(_) | RequestBody::Status => true,
                body => LeaderlessOp::of(body)
                    .map_err(|what| unsupported(map.holder(place.shard), what))?
                    .is_repeatable(),
            };
            if is_repeatable {
                // Time out early, since any other replica can serve the request.
                deadline = deadline.min(Instant::now() + REPLICA_TIMEOUT);
            }
        } else if let RequestBody::Leaderless(_) = body {
            return Err(only_leaderless(map.holder(place.shard)));
        }
        let sessions = Arc::clone(map.node(place.node)?);
        drop(map);
        let ask = Ask { shard: place.shard, epoch: place.epoch, deadline, body };
        sessions.session().call(ask).await
    }

    /// Sends a request to one node's replica, without retries.
    pub(crate) async fn ask_once(
        &self,
        shard: ShardId,
        node: NodeId,
        body: RequestBody,
        deadline: Instant,
    ) -> Result<ResponseBody, Failure> {
        let sessions = Arc::clone(self.map.load().node(node)?);
        sessions.session().call(Ask { shard, epoch: Epoch::ZERO, deadline, body }).await
    }

    /// Finds the shard and the node to contact. Refreshes the shard map on a miss.
    pub(crate) async fn locate(
        &self,
        whom: Where<'_>,
        deadline: Instant,
    ) -> Result<Place, Failure> {
        let mut asked = 0_u32;
        loop {
            let failure = match self.look_up(whom) {
                Ok(place) => return Ok(place),
                Err(failure) => failure,
            };
            // Retrying cannot help if the range was split or the shard was merged away.
            let is_parted = matches!(whom, Where::Keys { .. } | Where::Shard(_))
                && failure.code == Code::StaleEpoch;
            let patient = failure.code != Code::NotFound && !is_parted;
            if asked > 0 && !patient {
                return Err(failure);
            }
            match self.refresh_map(deadline).await {
                Err(failure) if failure.code == Code::DeadlineExceeded => return Err(failure),
                // The catalog is unavailable; the watcher keeps retrying.
                Err(_) => tokio::time::sleep(LOOK_AGAIN).await,
                Ok(()) if asked > 0 => tokio::time::sleep(LOOK_AGAIN).await,
                Ok(()) => asked += 1,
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

    fn look_up(&self, whom: Where<'_>) -> Result<Place, Failure> {
        let map = self.map.load();
        match whom {
            Where::Key { keyspace, key } => map.place_of_keys(map.find(keyspace, key)?),
            Where::Part(part) => map.place_of_keys(map.find_in(part.keyspace, &part.key)?),
            Where::Owner(part) => map.place(map.find_in(part.keyspace, &part.key)?),
            Where::Keys { keyspace, keys } => {
                let end = keys.end().map(|end| &end[..]);
                match &map.find_range(keyspace, keys.start(), end)?[..] {
                    [one] => map.place_of_keys(one),
                    shards => {
                        let text = format!("the keys lie in {} shards now", shards.len());
                        Err(Failure::new(Code::StaleEpoch, text))
                    }
                }
            }
            Where::Shard(shard) => map.place(map.shard(shard)?),
        }
    }

    /// The number of refreshes requested so far.
    pub(crate) fn refreshes_asked(&self) -> u64 {
        self.asked.load(Ordering::Acquire)
    }

    /// Waits until the watcher has read the latest catalog, at most until the deadline.
    pub(crate) async fn refresh_map(&self, deadline: Instant) -> Result<(), Failure> {
        let ticket = self.asked.fetch_add(1, Ordering::AcqRel) + 1;
        self.refresh.notify_one();
        let mut outcome = self.outcome.clone();
        let served = outcome.wait_for(|o| o.served >= ticket);
        let late = || {
            let text = "deadline passed while the shard map was fetched";
            Failure::new(Code::DeadlineExceeded, text).with_happened(Happened::No)
        };
        let served = tokio::time::timeout_at(deadline, served).await.map_err(|_| late())?;
        match served {
            Ok(outcome) => outcome.failure.clone().map_or(Ok(()), Err),
            Err(_) => Err(Failure::new(Code::ShuttingDown, "the client was closed")),
        }
    }

    /// As `refresh_map`, but retries while the catalog elects a leader or the client reconnects.
    pub(crate) async fn newest_map(&self, deadline: Instant) -> Result<(), Failure> {
        let patience = deadline.min(Instant::now() + ELECTION_MAX);
        let was_connected = self.map.load().catalog.cluster().is_some();
        let is_transient = |code| {
            matches!(code, Code::NoLeader | Code::NotLeader)
                || (code == Code::Unreachable && was_connected)
        };
        loop {
            match self.refresh_map(deadline).await {
                Err(failure) if is_transient(failure.code) && Instant::now() < patience => {
                    tokio::time::sleep(LOOK_AGAIN).await;
                }
                other => return other,
            }
        }
    }

    /// Applies the retry policy: returns the error, or picks the next node and backs off.
    pub(crate) async fn after(
        &self,
        failure: Failure,
        attempts: &mut Attempts,
        place: &Place,
        deadline: Instant,
    ) -> Result<(), Failure> {
        if failure.code == Code::StaleEpoch
            && let Some(child) = &place.child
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
        let (shard, node) = (place.shard, place.node);
        tracing::trace!(%shard, %node, ?wait, ?target, %failure, "retry");
        match target {
            Target::Same => {}
            Target::Node(node) => place.state.learn_leader(Some(node)),
            Target::Another => place.state.learn_leader(self.another(place)),
            Target::Refreshed => {
                place.state.learn_leader(None);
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
    pub(crate) fn another(&self, place: &Place) -> Option<NodeId> {
        let current = place.state.leader();
        if current.is_some_and(|leader| leader != place.node) {
            return current;
        }
        let map = self.map.load();
        let descriptor: &Descriptor = map.shard(place.shard).ok()?;
        routing::next_member(descriptor, place.node)
    }
}

/// Converts a routing error to `Indeterminate` if the command's keys were split across shards after
/// an attempt with unknown outcome.
fn parted(failure: Failure, attempts: Attempts) -> Failure {
    match failure.code {
        Code::StaleEpoch if attempts.uncertain => {
            let text = format!("{}, and an earlier attempt got no response", failure.message);
            Failure::new(Code::Indeterminate, text)
        }
        _ => failure,
    }
}

/// Marks a failure as immediately retryable.
fn again(failure: Failure) -> Failure {
    Failure { retry: Retry::Now, ..failure }
}

/// A command id in use. Dropping it acknowledges the id, also when the call is cancelled.
pub(crate) struct Named {
    pub(crate) id: CommandId,
    state: Arc<ShardState>,
    ids: fn(&ShardState) -> &CommandIds,
}

impl Named {
    pub(crate) fn new(place: &Place) -> Result<Self, Failure> {
        Self::from(place, |state| &state.ids)
    }

    /// Stops using this client id, whose session has expired on the shard.
    pub(crate) fn retire(&self) {
        (self.ids)(&self.state).retire(self.id);
    }

    fn for_wait(place: &Place) -> Result<Self, Failure> {
        Self::from(place, |state| &state.wait_ids)
    }

    fn from(place: &Place, ids: fn(&ShardState) -> &CommandIds) -> Result<Self, Failure> {
        let id = ids(&place.state).take()?;
        Ok(Self { id, state: Arc::clone(&place.state), ids })
    }
}

impl Drop for Named {
    fn drop(&mut self) {
        (self.ids)(&self.state).acknowledge(self.id);
    }
}

/// The error for a response of the wrong type.
pub(crate) fn unexpected(request: &str, answer: &ResponseBody) -> Failure {
    Failure::new(Code::Internal, format!("unexpected response to {request}: {answer:?}"))
}
