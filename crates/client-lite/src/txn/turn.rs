//! The reads of a transaction on keys where transactions take turns (`atoll_cluster::key_queue`).

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use atoll_api::{KeyValue, PartKey};
use atoll_base::{Failure, Happened, KeyspaceId, Revision};
use atoll_cluster::auth::{Action, Check};
use atoll_cluster::key_queue::{QueueStep, TURN_MAX, TxnGet};
use atoll_cluster::{Consistency, RequestBody, ResponseBody};
use bytes::Bytes;
use tokio::time::Instant;

use crate::kv::keyspace::Keyspace;
use crate::rpc::call::{Inner, Where, unexpected};

/// The keys that an attempt has read and written, with the revisions that it has read.
pub(super) type Replaced = BTreeMap<(KeyspaceId, Bytes), Revision>;

/// Adds up the time that transactions wait for their turn. Others are working then, so that time does not
/// count against the hold of a job, and is no sign that a transaction starves.
#[derive(Default)]
pub(crate) struct QueuedTime(Mutex<(Duration, Option<Instant>)>);

/// The place of one attempt in the queue of a key.
pub(super) struct Turn {
    inner: Arc<Inner>,
    /// The number and the start of the transaction.
    txn: (u64, Instant),
    /// The deadline of the transaction. That of a job has none.
    end: Option<Instant>,
    queued: Arc<QueuedTime>,
    /// Of the previous attempt.
    conflicted: Replaced,
    /// Lets one read wait at a time.
    waiting: tokio::sync::Mutex<()>,
    place: Mutex<Place>,
    slowest_read: Mutex<Duration>,
}

enum Place {
    None,
    Waits(PartKey),
    HasTurn(PartKey),
    Ended,
}

/// Leaves the queue when it is dropped, as it is when the transaction is cancelled.
pub(super) struct TurnGuard(pub(super) Arc<Turn>);

struct Waiting<'a>(&'a QueuedTime);

impl QueuedTime {
    /// Includes a wait that has not ended.
    pub(crate) fn total(&self) -> Duration {
        let (ended, since) = *lock(&self.0);
        ended + since.map_or(Duration::ZERO, |it| it.elapsed())
    }

    fn begin(&self) -> Waiting<'_> {
        lock(&self.0).1.get_or_insert_with(Instant::now);
        Waiting(self)
    }
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        let (ended, since) = &mut *lock(&self.0.0);
        *ended += since.take().map_or(Duration::ZERO, |it| it.elapsed());
    }
}

impl Turn {
    pub(super) fn new(
        inner: &Arc<Inner>,
        txn: (u64, Instant),
        end: Option<Instant>,
        queued: &Arc<QueuedTime>,
        conflicted: Replaced,
    ) -> Self {
        let (inner, queued, place) =
            (Arc::clone(inner), Arc::clone(queued), Mutex::new(Place::None));
        let (waiting, slowest_read) = Default::default();
        Self { inner, txn, end, queued, conflicted, waiting, place, slowest_read }
    }

    /// A get, with its wait for the turn, or a page of a scan has ended.
    pub(super) fn on_read(&self, began: Instant) {
        let mut slowest = lock(&self.slowest_read);
        *slowest = began.elapsed().max(*slowest);
    }

    pub(super) fn slowest_read(&self) -> Duration {
        *lock(&self.slowest_read)
    }

    /// Reads a key, in the transaction's turn if the key has a queue. `deadline` returns that of each
    /// request.
    pub(super) async fn get(
        &self,
        part: &PartKey,
        deadline: impl Fn() -> Instant,
    ) -> Result<Option<KeyValue>, Failure> {
        let conflicted_at = self.conflicted.get(&(part.keyspace, part.key.clone())).copied();
        let read = self.request(part, QueueStep::Read { conflicted_at });
        let began = Instant::now();
        let found = match self.send(part, read, deadline()).await? {
            Some(found) => found,
            None => Box::pin(self.wait(part, deadline)).await?,
        };
        self.on_read(began);
        Ok(found)
    }

    async fn wait(
        &self,
        part: &PartKey,
        deadline: impl Fn() -> Instant,
    ) -> Result<Option<KeyValue>, Failure> {
        let only_waiter = self.waiting.lock().await;
        if self.take_place(part) {
            let (_waiting, since) = (self.queued.begin(), Instant::now());
            while matches!(*lock(&self.place), Place::Waits(_)) && !self.is_late(since) {
                let wait = self.request(part, QueueStep::Wait { age: self.txn.1.elapsed() });
                if let Some(found) = self.send(part, wait, deadline()).await? {
                    self.on_turn(part);
                    return Ok(found);
                }
            }
        }
        drop(only_waiter);
        // A transaction that has a turn waits for no other, since two could wait for each other.
        let (key, consistency) = (part.key.clone(), Consistency::Linearizable);
        let get = RequestBody::Get { key, at: None, consistency };
        let found = self.send(part, get, deadline()).await?;
        found.ok_or_else(|| unexpected("a get", &ResponseBody::Queued))
    }

    /// A turn that begins at the last moment would be wasted, and so would all after it.
    fn is_late(&self, waits_since: Instant) -> bool {
        self.end.is_some_and(|end| Instant::now() + TURN_MAX.min(waits_since.elapsed() / 4) > end)
    }

    fn on_turn(&self, part: &PartKey) {
        let mut place = lock(&self.place);
        if matches!(*place, Place::Waits(_)) {
            *place = Place::HasTurn(part.clone());
        }
    }

    fn take_place(&self, part: &PartKey) -> bool {
        let mut place = lock(&self.place);
        let is_free = matches!(*place, Place::None);
        if is_free {
            *place = Place::Waits(part.clone());
        }
        is_free
    }

    fn request(&self, part: &PartKey, step: QueueStep) -> RequestBody {
        RequestBody::TxnGet(Box::new(TxnGet { key: part.key.clone(), txn: self.txn.0, step }))
    }

    /// Returns `None` if it is not the transaction's turn.
    async fn send(
        &self,
        part: &PartKey,
        body: RequestBody,
        deadline: Instant,
    ) -> Result<Option<Option<KeyValue>>, Failure> {
        let response = self.inner.read(Where::Part(part), body, deadline).await;
        // A wait changes no data, whatever has become of its request.
        match response.map_err(|failure| failure.with_happened(Happened::No))?.1 {
            ResponseBody::Get { kv, .. } => Ok(Some(kv)),
            ResponseBody::Queued => Ok(None),
            other => Err(unexpected("a get", &other)),
        }
    }
}

impl TurnGuard {
    /// Notes the keys that the attempt has committed. The write of a key has ended the turn on it.
    pub(super) fn on_committed(self, written: &Replaced) {
        let mut place = lock(&self.0.place);
        if matches!(&*place, Place::HasTurn(it) if written.contains_key(&(it.keyspace, it.key.clone())))
        {
            *place = Place::Ended;
        }
    }
}

impl Drop for TurnGuard {
    fn drop(&mut self) {
        let place = std::mem::replace(&mut *lock(&self.0.place), Place::Ended);
        let (Place::Waits(part) | Place::HasTurn(part)) = place else { return };
        let turn = Arc::clone(&self.0);
        // If this fails, the turn runs out.
        let leave = async move {
            let body = turn.request(&part, QueueStep::Leave);
            turn.send(&part, body, Instant::now() + TURN_MAX).await
        };
        self.0.inner.runtime.spawn(leave);
    }
}

impl Keyspace {
    /// For gateways: one step of a read that a transaction of `user` makes.
    ///
    /// # Errors
    /// As [`Keyspace::get`].
    #[doc(hidden)]
    pub async fn get_for_txn(&self, get: TxnGet, user: &str) -> Result<ResponseBody, Failure> {
        let has_queues = self.inner().has_queues(self.id().await?, &get.key);
        // A user who may only read a key must not hold up its writers.
        let may_queue = get.step == QueueStep::Read { conflicted_at: None }
            || self.inner().rights_of(user).is_none_or(|rights| {
                Check { rights: &rights, keyspace: self.name() }
                    .key(Action::Write, &get.key)
                    .is_ok()
            });
        let key = get.key.clone();
        let body =
            if has_queues && may_queue { RequestBody::TxnGet(Box::new(get)) } else { get.plain() };
        let dest = Where::Key { keyspace: self.target(), key: &key };
        Ok(self.inner().read(dest, body, self.deadline()).await?.1)
    }
}

impl Inner {
    /// Whether transactions may take turns on the key. The catalog and leaderless shards have no queues.
    pub(super) fn has_queues(&self, keyspace: KeyspaceId, key: &Bytes) -> bool {
        keyspace != KeyspaceId::SYSTEM && self.map.load().find_strict(keyspace, key).is_ok()
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
