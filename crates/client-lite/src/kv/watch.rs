//! Watches: one task per shard, which resumes after failures, feeds a shared bounded channel.
//!
//! Invariants:
//! - CWATCH-1 Per shard, every event from the start revision is delivered once, in revision order.
//! - CWATCH-2 `through` covers only events in the same or an earlier response.
//! - CWATCH-3 Compacted history ends the watch with an error and never causes a gap.
//!
//! A task always asks the node for progress, even if the consumer does not want it: otherwise a
//! watch of keys that seldom change would resume at a revision that was compacted long ago.
//!
//! Keys keep their revisions through splits and merges, so a task follows its keys from shard to
//! shard. A split divides it. After a merge both tasks continue, each under the id of its former
//! shard: they may be at different revisions. A shard's first key never changes, so a revision in a
//! position holds from there to the first key of the next shard that the position names.

use std::collections::BTreeMap;
use std::time::Duration;

use atoll_api::{Event, PartKey};
use atoll_base::{Code, Failure, KeyspaceId, NodeId, Revision, Role, ShardId};
use atoll_client_connection::link::BoxFuture;
use atoll_client_connection::node_connection::{WatchItem, WatchStream};
use atoll_client_connection::observer::{HeldBytes, ends_new_watch, inherited};
use atoll_cluster::call::Call;
use atoll_cluster::{Catalog, Descriptor, Include, RequestBody, WatchEvents, WatchSpec};
use bytes::Bytes;
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::keyspace::Keyspace;
use super::position::WatchPosition;
use crate::rpc::call::Where;
use crate::rpc::keys::Keys;
use crate::rpc::map::Route;

/// Batches queued for the consumer. Further ones wait in the connections' watch buffers.
const BATCHES_QUEUED: usize = 16;
/// Deadline for reconnecting an established watch. Renewed on every attempt, so it never passes.
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(24 * 3600);
/// Each failure in a row adds this much to the backoff, up to the maximum. All watches of a shard
/// without a leader retry until it has one.
const PAUSE_STEP: Duration = Duration::from_millis(10);
const PAUSE_MAX: Duration = Duration::from_millis(500);

/// Configures a [`Watch`].
pub struct WatchBuilder {
    keyspace: Keyspace,
    keys: Keys,
    from: From,
    spec: WatchSpec,
}

#[derive(Clone)]
enum From {
    Now,
    Everywhere(Revision),
    Each(BTreeMap<ShardId, Revision>),
    Position(WatchPosition),
}

/// Keys that are watched from one revision, and the shard id that they are reported under.
type Part = (ShardId, Keys, Option<Revision>);

/// A response in the consumer's queue. Inside a node, it counts against the memory for responses.
type Queued = Result<(WatchResponse, HeldBytes), Failure>;

impl From {
    /// Divides `keys`, which lie in `shards`.
    fn parts(
        &self,
        keys: &Keys,
        shards: &[Descriptor],
        catalog: &Catalog,
    ) -> Result<Vec<Part>, Failure> {
        let each = |from| {
            shards.iter().map(|s| (s.shard, keys.clip(&s.start, s.end.as_ref()), from)).collect()
        };
        let revisions = match self {
            Self::Now => return Ok(each(None)),
            Self::Everywhere(revision) => return Ok(each(Some(*revision))),
            Self::Each(revisions) => revisions,
            Self::Position(position) => position.revisions(),
        };
        let Some(first) = shards.first().filter(|shard| !shard.protocol.is_hashed()) else {
            return Ok(each(None));
        };
        let is_forgotten =
            |id: &&ShardId| catalog.shard(**id).is_none() && catalog.has_dropped_shard(**id);
        if let Some(id) = revisions.keys().find(is_forgotten) {
            // Nothing tells which keys its revision is for (CWATCH-3).
            let text = format!("the position names shard {id}, which was removed long ago");
            return Err(Failure::new(Code::Compacted, text));
        }
        let named = revisions.keys().filter_map(|id| Some(&catalog.shard(*id)?.record.descriptor));
        let named = named.filter(|shard| shard.keyspace == first.keyspace);
        let all = catalog.shards_in(first.keyspace, b"", None).chain(named);
        let all: BTreeMap<(&Bytes, ShardId), &Descriptor> =
            all.map(|shard| ((&shard.start, shard.shard), shard)).collect();
        let ends = all.keys().skip(1).map(|(start, _)| Some(*start)).chain([None]);
        let (mut parts, mut from) = (Vec::new(), None);
        for (shard, end) in all.values().zip(ends) {
            // A shard that was split off since continues with the revision of the keys before it.
            from = revisions.get(&shard.shard).copied().or(shard.parent.and(from));
            let part = keys.clip(&shard.start, end);
            if part.is_empty() {
                continue;
            }
            if let (None, Self::Position(position)) = (from, self) {
                // Starting at the current revision would leave a gap (CWATCH-3).
                let text = format!(
                    "position {position} has no revision of shard {}, which holds keys of the \
                     range: it belongs to another keyspace or range",
                    shard.shard
                );
                return Err(Failure::new(Code::InvalidArgument, text));
            }
            parts.push((shard.shard, part, from));
        }
        Ok(parts)
    }
}

/// Changes of one shard, in order.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct WatchResponse {
    /// The shard. Keys of a shard that was merged during the watch stay under its id.
    pub shard: ShardId,
    /// The events; empty for a progress notification. A revision is never split across responses.
    pub events: Vec<Event>,
    /// All events up to this revision of the shard were delivered. Resume at the next one.
    pub through: Revision,
}

impl Keyspace {
    /// Prepares a watch on a range of keys.
    #[must_use]
    pub fn watch(&self, keys: Keys) -> WatchBuilder {
        let spec = WatchSpec::new(keys.start().clone(), keys.key_end(), None);
        WatchBuilder { keyspace: self.clone(), keys, from: From::Now, spec }
    }
}

impl WatchBuilder {
    /// Starts at this revision, which must not be compacted. Revisions are per shard; for several
    /// shards, use [`WatchBuilder::from_each`].
    #[must_use]
    pub fn from(mut self, revision: Revision) -> Self {
        self.from = From::Everywhere(revision);
        self
    }

    /// Starts at these revisions, and at the current one for unlisted shards. To continue another
    /// watch, pass each shard's last [`WatchResponse::through`] plus one.
    #[must_use]
    pub fn from_each(mut self, revisions: BTreeMap<ShardId, Revision>) -> Self {
        self.from = From::Each(revisions);
        self
    }

    /// Resumes at the [`Watch::position`] of an earlier watch on the same range. The start fails if
    /// the position does not cover the whole range.
    ///
    /// # Examples
    /// ```no_run
    /// # use atoll_client_lite::{Client, Failure, Keys};
    /// # async fn example(client: Client, kept: &str) -> Result<(), Failure> {
    /// let orders = client.keyspace("orders");
    /// let mut watch = orders.watch(Keys::all()).resume(kept.parse()?).start().await?;
    /// while let Some(changes) = watch.next().await {
    ///     println!("{:?}, next: {}", changes?.events, watch.position());
    /// }
    /// # Ok(())
    /// # }
    /// ```
    #[must_use]
    pub fn resume(mut self, position: WatchPosition) -> Self {
        self.from = From::Position(position);
        self
    }

    /// Includes the previous value in each event.
    #[must_use]
    pub fn with_previous(mut self) -> Self {
        self.spec.previous = Include::Yes;
        self
    }

    /// Omits the values from put events.
    #[must_use]
    pub fn keys_only(mut self) -> Self {
        self.spec.values = Include::No;
        self
    }

    /// Filters out put events.
    #[must_use]
    pub fn no_puts(mut self) -> Self {
        self.spec.puts = Include::No;
        self
    }

    /// Filters out delete events.
    #[must_use]
    pub fn no_deletes(mut self) -> Self {
        self.spec.deletes = Include::No;
        self
    }

    /// Requests periodic progress notifications from idle shards.
    #[must_use]
    pub fn with_progress(mut self) -> Self {
        self.spec.progress = Include::Yes;
        self
    }

    /// Starts the watch. Every write acknowledged after this returns is delivered.
    ///
    /// # Errors
    /// `NotFound` if the keyspace does not exist, `Compacted` if the start revision is compacted,
    /// `InvalidArgument` for a position of other shards, and the last error if the watch is not
    /// established within the handle's timeout.
    ///
    /// # Examples
    /// ```no_run
    /// # use atoll_client_lite::{Client, EventKind, Failure, Keys};
    /// # async fn example(client: Client) -> Result<(), Failure> {
    /// let mut watch = client.keyspace("orders").watch(Keys::prefix("order/")).start().await?;
    /// while let Some(changes) = watch.next().await {
    ///     for event in changes?.events {
    ///         match event.kind {
    ///             EventKind::Put(new) => println!("{:?} = {:?}", event.key, new.value),
    ///             EventKind::Delete => println!("{:?} deleted", event.key),
    ///         }
    ///     }
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub async fn start(self) -> Result<Watch, Failure> {
        let deadline = self.keyspace.deadline();
        loop {
            match self.try_start_boxed(deadline).await {
                // A shard was split meanwhile.
                Err(failure) if failure.code == Code::StaleEpoch && Instant::now() < deadline => {}
                started => return started,
            }
        }
    }

    /// Boxed, so that only this crate compiles it.
    fn try_start_boxed(&self, deadline: Instant) -> BoxFuture<'_, Result<Watch, Failure>> {
        Box::pin(self.try_start(deadline))
    }

    async fn try_start(&self, deadline: Instant) -> Result<Watch, Failure> {
        let shards = self.keyspace.shards(&self.keys, deadline).await?;
        let (sender, receiver) = mpsc::channel(BATCHES_QUEUED);
        let mut tasks = JoinSet::new();
        let mut starting = Vec::new();
        let catalog = self.keyspace.client().catalog();
        for (shard, part, from) in self.from.parts(&self.keys, &shards, &catalog)? {
            let (start, end) = (part.start().clone(), part.key_end());
            let (on_started, started) = oneshot::channel();
            let task = ShardWatch {
                keyspace: self.keyspace.clone(),
                id: shards[0].keyspace,
                shard,
                keys: part,
                spec: WatchSpec { start, end, from, progress: Include::Yes, ..self.spec.clone() },
                sender: sender.clone(),
                on_started: Some(on_started),
                deadline,
            };
            tasks.spawn(inherited(task.run()));
            starting.push((shard, started));
        }
        let mut from = BTreeMap::new();
        for (shard, started) in starting {
            let ended = |_| Err(Failure::new(Code::Internal, "a watch ended before it started"));
            from.insert(shard, started.await.unwrap_or_else(ended)?);
        }
        let position = from.iter().map(|(shard, revision)| (*shard, *revision)).collect();
        let held = HeldBytes::default();
        Ok(Watch { receiver, held, from, position, progress: self.spec.progress, _tasks: tasks })
    }
}

/// A running watch. Dropping it cancels it.
pub struct Watch {
    receiver: mpsc::Receiver<Queued>,
    /// Counts the last response until the consumer asks for the next.
    held: HeldBytes,
    from: BTreeMap<ShardId, Revision>,
    position: WatchPosition,
    /// Whether the consumer wants progress notifications.
    progress: Include,
    _tasks: JoinSet<()>,
}

impl Watch {
    /// Returns the next events, ordered within each shard but not across shards. Returns `None`
    /// once every shard has reported an error.
    ///
    /// The watch survives leader changes, reconnects, nodes that are cut off, and a slow consumer.
    /// An error is final for its shard: `Compacted` (it fell behind the retained history, or
    /// another keyspace has taken the name) or `NotFound` (keyspace dropped or renamed).
    ///
    /// Cancel safe: yes.
    pub async fn next(&mut self) -> Option<Result<WatchResponse, Failure>> {
        crate::rpc::yielding::yield_if_due().await;
        loop {
            self.held = HeldBytes::default();
            let (changes, held) = match self.receiver.recv().await? {
                Ok(queued) => queued,
                Err(failure) => return Some(Err(failure)),
            };
            self.held = held;
            // The first response of a shard that was split off tells `from_each` where to resume.
            let is_known = self.position.revisions().contains_key(&changes.shard);
            self.position.advance(changes.shard, changes.through.next());
            if !changes.events.is_empty() || self.progress == Include::Yes || !is_known {
                return Some(Ok(changes));
            }
        }
    }

    /// The position after all events returned by [`Watch::next`]. A watch on the same range resumes
    /// there without a gap.
    #[must_use]
    pub fn position(&self) -> &WatchPosition {
        &self.position
    }

    /// The start revision of each shard.
    #[must_use]
    pub fn from(&self) -> &BTreeMap<ShardId, Revision> {
        &self.from
    }
}

struct ShardWatch {
    keyspace: Keyspace,
    id: KeyspaceId,
    /// The id that its changes are reported under.
    shard: ShardId,
    keys: Keys,
    /// `from` is always the next revision to deliver, once it is known.
    spec: WatchSpec,
    sender: mpsc::Sender<Queued>,
    /// Reports the result of the first start; `None` afterwards.
    on_started: Option<oneshot::Sender<Result<Revision, Failure>>>,
    deadline: Instant,
}

/// The reason why a watch stream on one connection ended.
enum End {
    /// The buffer overflowed, or the local replica can take over: restart after the last event.
    /// Inside a node, memory may be reserved for the next batch.
    Again(Option<HeldBytes>),
    /// The node rejected the watch, or the connection failed.
    Failed(Failure),
    /// The node serves the watch, but had no memory for a batch.
    NoMemory(Failure),
    /// The [`Watch`] was dropped.
    Dropped,
}

impl ShardWatch {
    /// Boxed, because a split makes `run` recursive.
    fn run_boxed(self) -> BoxFuture<'static, ()> {
        Box::pin(self.run())
    }

    async fn run(mut self) {
        let keyspace = self.keyspace.bound_to(self.id);
        if let Err(failure) = keyspace.unless_renamed(Box::pin(self.follow())).await {
            match self.on_started.take() {
                Some(on_started) => drop(on_started.send(Err(failure))),
                None => drop(self.sender.send(Err(self.if_replaced(failure))).await),
            }
        }
    }

    /// A keyspace that has replaced the watched one has other keys and none of its history. So the
    /// consumer must read them again, as after a compaction.
    fn if_replaced(&self, failure: Failure) -> Failure {
        let (map, name) = (self.keyspace.inner().map.load(), self.keyspace.name());
        let is_replaced = map.catalog.keyspace(name).is_some_and(|at| at.record.id != self.id);
        if failure.code != Code::NotFound || !is_replaced {
            return failure;
        }
        let text = format!("keyspace {name} was replaced, so the history of the watch is gone");
        Failure::new(Code::Compacted, text)
    }

    async fn follow(&mut self) -> Result<(), Failure> {
        let (mut call, mut pause) = (Call::read(), Duration::ZERO);
        let mut has_failed_locally = false;
        let mut reserved = None;
        loop {
            let deadline = self.deadline();
            let parts = self.divided();
            if parts.len() > 1 {
                drop(reserved);
                return self.follow_parts(parts).await;
            }
            let first = PartKey { keyspace: self.id, key: self.keys.start().clone() };
            let dest = Where::Part(&first);
            let mut route = self.keyspace.inner().locate(dest, deadline).await?;
            let local = self.local_replica(route.shard).filter(|_| !has_failed_locally);
            let before = self.spec.from;
            // Only the leader knows the current revision.
            route.node = before.and(local).unwrap_or(route.node);
            let body = RequestBody::Watch(self.spec.clone());
            let end = match self.keyspace.inner().watch(&route, body, deadline) {
                Ok(stream) => {
                    stream.use_reservation(reserved.take());
                    self.drain(stream, &route, local, deadline).await
                }
                Err(failure) => End::Failed(failure),
            };
            if self.spec.from != before {
                (call, pause) = (Call::read(), Duration::ZERO);
            }
            if matches!(end, End::Failed(_)) {
                has_failed_locally = local == Some(route.node);
            }
            match end {
                End::Dropped => return Ok(()),
                End::Again(memory) => reserved = memory,
                End::Failed(failure) if self.on_started.is_some() && ends_new_watch(&failure) => {
                    return Err(failure);
                }
                End::Failed(failure) | End::NoMemory(failure) => {
                    // The stream may have started, and then outlived `deadline`.
                    let inner = self.keyspace.inner();
                    inner.after(failure, &mut call, &route, self.deadline()).await?;
                    if self.on_started.is_none() {
                        tokio::time::sleep(pause).await;
                        pause = PAUSE_MAX.min(pause + PAUSE_STEP);
                    }
                }
            }
        }
    }

    /// The node that this client runs in, if it has the shard's data. The watches of its gateways
    /// then depend on no other node than the leader.
    fn local_replica(&self, shard: ShardId) -> Option<NodeId> {
        let inner = self.keyspace.inner();
        let node = inner.own_node?;
        (inner.map.load().shard(shard).ok()?.role_of(node)? != Role::Witness).then_some(node)
    }

    /// The caller's deadline until the watch has started, and afterwards that of a reconnect.
    fn deadline(&self) -> Instant {
        match self.on_started {
            Some(_) => self.deadline,
            None => Instant::now() + RECONNECT_TIMEOUT,
        }
    }

    /// Its keys, by the shards that hold them now.
    fn divided(&self) -> Vec<(ShardId, Keys)> {
        let map = self.keyspace.inner().map.load();
        let (start, end) = (self.keys.start(), self.keys.end().map(|end| &end[..]));
        let shards = map.catalog.shards_in(self.id, start, end).filter(|s| !s.protocol.is_hashed());
        shards.map(|s| (s.shard, self.keys.clip(&s.start, s.end.as_ref()))).collect()
    }

    /// Continues with one task per shard, from the next undelivered revision.
    async fn follow_parts(&mut self, mut parts: Vec<(ShardId, Keys)>) -> Result<(), Failure> {
        let (None, Some(from)) = (&self.on_started, self.spec.from) else {
            let text = format!("shard {} was split while a watch started", self.shard);
            return Err(Failure::new(Code::StaleEpoch, text));
        };
        parts[0].0 = self.shard;
        // The position must name the new shards before any part advances.
        for (shard, _) in &parts[1..] {
            let start = WatchResponse { shard: *shard, events: Vec::new(), through: from.prev() };
            if self.sender.send(Ok((start, HeldBytes::default()))).await.is_err() {
                return Ok(());
            }
        }
        let mut tasks = JoinSet::new();
        for (shard, keys) in parts {
            let (start, end) = (keys.start().clone(), keys.key_end());
            let part = ShardWatch {
                keyspace: self.keyspace.clone(),
                shard,
                keys,
                spec: WatchSpec { start, end, ..self.spec.clone() },
                sender: self.sender.clone(),
                on_started: None,
                ..*self
            };
            tasks.spawn(inherited(part.run_boxed()));
        }
        while tasks.join_next().await.is_some() {}
        Ok(())
    }

    async fn drain(
        &mut self,
        stream: WatchStream,
        route: &Route,
        local: Option<NodeId>,
        deadline: Instant,
    ) -> End {
        let mut has_started = false;
        loop {
            let next = self.keyspace.inner().next_item(&stream, route);
            let item = match self.on_started {
                None => next.await,
                Some(_) => match tokio::time::timeout_at(deadline, next).await {
                    Ok(item) => item,
                    Err(_) => {
                        let text = format!(
                            "deadline passed before the watch of shard {} started",
                            self.shard
                        );
                        return End::Failed(Failure::new(Code::DeadlineExceeded, text));
                    }
                },
            };
            match item {
                WatchItem::Started(from) => {
                    has_started = true;
                    let from = *self.spec.from.get_or_insert(from);
                    if let Some(on_started) = self.on_started.take() {
                        let _ = on_started.send(Ok(from));
                    }
                    if local.is_some_and(|node| node != route.node) {
                        return End::Again(None);
                    }
                }
                WatchItem::Batch(batch) => {
                    if self.deliver(batch, stream.take_held()).await.is_err() {
                        return End::Dropped;
                    }
                }
                WatchItem::Lagging => return End::Again(stream.reserve_refused().await),
                WatchItem::Compacted(oldest) if Some(oldest) <= self.spec.from => {
                    let text = "the watched keys have moved to another shard";
                    return End::Failed(Failure::new(Code::StaleEpoch, text));
                }
                WatchItem::Compacted(oldest) => {
                    let from = self.spec.from.unwrap_or_default();
                    let shard = self.shard;
                    let text = format!(
                        "watch of shard {shard} needs revision {from}, the oldest kept is {oldest}"
                    );
                    return End::Failed(Failure::new(Code::Compacted, text));
                }
                WatchItem::Observed(_) => {
                    let text = format!("a watch of shard {} got an election event", self.shard);
                    return End::Failed(Failure::new(Code::Internal, text));
                }
                WatchItem::Ended(failure) if has_started && failure.code == Code::Overloaded => {
                    return End::NoMemory(failure);
                }
                WatchItem::Ended(failure) => return End::Failed(failure),
            }
        }
    }

    /// Sends a batch to the consumer and advances the resume revision.
    async fn deliver(&mut self, batch: WatchEvents, held: HeldBytes) -> Result<(), Dropped> {
        let WatchEvents { mut events, through } = batch;
        let next = self.spec.from.unwrap_or_default();
        events.retain(|e| e.revision >= next); // CWATCH-1, even if a node resends events
        if events.is_empty() && through < next {
            return Ok(());
        }
        let changes = WatchResponse { shard: self.shard, events, through };
        self.sender.send(Ok((changes, held))).await.map_err(|_| Dropped)?;
        self.spec.from = Some(next.max(through.next()));
        Ok(())
    }
}

struct Dropped;
