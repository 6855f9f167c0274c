//! Lock queues with local waiters.
//!
//! One watch serves all local waiters of one user in a queue, and counts against that user's share.
//! When a key is deleted, the waiter whose key is now the oldest is notified.
//!
//! A lock is granted at a revision at which the waiter's key exists and no older one does. A
//! lease's keys are deleted at the revision at which it ends, so a waiter whose lease has ended by
//! then is never granted the lock (known failure T27). The oldest key stays the oldest until it is
//! deleted, so it is harmless that this node receives events late.
//!
//! Invariants:
//! - QUEUE-1 The queue is that of the shard at revision `through`.
//! - QUEUE-2 No waiter's key is the oldest, or missing at `through` after its creation: such
//!   waiters have been notified and removed.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use atoll_api::{Event, EventKind, KeyValue};
use atoll_base::{Code, Failure, Revision};
use atoll_client::observer::{for_same_user, user_with_share};
use atoll_client::{Keys, Watch};
use atoll_gateway::etcd::refusal::{refused, stopped};
use atoll_runtime::mutex::lock;
use atoll_runtime::spawn::{Scope, spawn};
use bytes::Bytes;
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout_at};
use tonic::Status;

use super::{CallContext, TIMEOUT};

/// A queue's watch ends after this long without local waiters.
const LINGER: Duration = Duration::from_secs(10);

/// The result of waiting in a queue.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum WaitResult {
    /// The key was the oldest in the queue at this revision.
    First(Revision),
    /// The key was deleted.
    Gone,
}

type Waiter = oneshot::Sender<Result<WaitResult, Status>>;
/// A key's position: its create revision, then the key to order those of one transaction.
type Position = (Revision, Bytes);

/// A queue as one user follows it. Users share no watch, so that none is refused for another's share.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct QueueId {
    name: Bytes,
    user: Option<Arc<str>>,
}

impl QueueId {
    fn of_caller(name: &[u8]) -> Self {
        Self { name: Bytes::copy_from_slice(name), user: user_with_share() }
    }
}

/// One queue.
#[derive(Default)]
struct LockQueue {
    through: Revision,
    keys: BTreeMap<Bytes, Revision>,
    order: BTreeSet<Position>,
    waiters: BTreeMap<Position, Vec<Waiter>>,
    /// A waiter arrived since the last `is_unused`.
    is_used: bool,
}

impl LockQueue {
    fn wait(&mut self, position: Position, waiter: Waiter) {
        self.is_used = true;
        if position.0 <= self.through && !self.order.contains(&position) {
            let _ = waiter.send(Ok(WaitResult::Gone));
            return;
        }
        self.waiters.entry(position).or_default().push(waiter);
        self.settle();
    }

    /// Replaces the queue with its state at `revision`.
    fn begin(&mut self, revision: Revision, queue: Vec<KeyValue>) {
        self.through = revision;
        self.order = queue.iter().map(|kv| (kv.create_revision, kv.key.clone())).collect();
        self.keys = queue.into_iter().map(|kv| (kv.key, kv.create_revision)).collect();
        let order = &self.order;
        let gone = self.waiters.extract_if(.., |s, _| s.0 <= revision && !order.contains(s));
        gone.for_each(|(_, waiters)| notify(Some(waiters), WaitResult::Gone));
        self.settle();
    }

    /// Applies the events up to `through`.
    fn take(&mut self, events: Vec<Event>, through: Revision) {
        for Event { key, kind, .. } in events {
            let now = match kind {
                EventKind::Put(record) => Some(record.create_revision),
                EventKind::Delete => None,
            };
            let before = match now {
                Some(created) => self.keys.insert(key.clone(), created),
                None => self.keys.remove(&key),
            };
            if let Some(created) = before.filter(|_| before != now) {
                let position = (created, key.clone());
                self.order.remove(&position);
                notify(self.waiters.remove(&position), WaitResult::Gone);
            }
            if let Some(created) = now {
                self.order.insert((created, key));
            }
        }
        self.through = self.through.max(through);
        self.settle();
    }

    /// Notifies the waiters with the oldest keys (QUEUE-2).
    fn settle(&mut self) {
        let Some((first, _)) = self.order.first() else { return };
        for position in self.order.iter().take_while(|(created, _)| created == first) {
            notify(self.waiters.remove(position), WaitResult::First(self.through));
        }
    }

    /// Whether there were no waiters since the last call.
    fn is_unused(&mut self) -> bool {
        self.waiters.retain(|_, waiters| waiters.iter().any(|w| !w.is_closed()));
        !std::mem::take(&mut self.is_used) && self.waiters.is_empty()
    }
}

fn notify(waiters: Option<Vec<Waiter>>, wait_result: WaitResult) {
    // A cancelled waiter deletes its own key.
    waiters.into_iter().flatten().for_each(|w| drop(w.send(Ok(wait_result))));
}

/// The queues of a store that this node follows.
#[derive(Default)]
pub(super) struct LockQueues {
    all: Mutex<BTreeMap<QueueId, LockQueue>>,
}

impl LockQueues {
    /// Whether the queue is being followed for the calling user.
    pub(super) fn is_followed(&self, name: &[u8]) -> bool {
        let id = QueueId::of_caller(name);
        lock(&self.all).contains_key(&id)
    }

    fn with<T>(&self, id: &QueueId, change: impl FnOnce(&mut LockQueue) -> T) -> Option<T> {
        lock(&self.all).get_mut(id).map(change)
    }
}

/// Waits until the key is the oldest in the queue `name`, or deleted.
pub(super) async fn wait_result(
    call: &CallContext,
    name: &Bytes,
    position: Position,
) -> Result<WaitResult, Status> {
    let (waiter, receiver) = oneshot::channel();
    let id = QueueId::of_caller(name);
    {
        let mut all = lock(&call.lock_queues.all);
        let state = all.entry(id).or_insert_with_key(|id| {
            let following = follow(call.clone().with_timeout(TIMEOUT), id.clone());
            spawn(Scope::Shared("the watch of an etcd lock queue"), for_same_user(following));
            LockQueue::default()
        });
        state.wait(position, waiter);
    }
    receiver.await.unwrap_or_else(|_| Err(stopped()))
}

/// Watches a queue while it has local waiters.
async fn follow(call: CallContext, id: QueueId) {
    let ended = watch_queue(&call, &id).await;
    let Err(status) = ended else { return };
    let state = lock(&call.lock_queues.all).remove(&id);
    let waiters = state.into_iter().flat_map(|state| state.waiters.into_values()).flatten();
    waiters.for_each(|w| drop(w.send(Err(status.clone()))));
}

async fn watch_queue(call: &CallContext, id: &QueueId) -> Result<(), Status> {
    loop {
        let (revision, queue) = call.queue(&id.name).await?;
        if call.lock_queues.with(id, |state| state.begin(revision, queue)).is_none() {
            return Ok(());
        }
        let watch = call.keyspace.watch(Keys::prefix(prefix(&id.name))).from(revision.next());
        let ended = match call.start_watch(watch).await {
            Ok(watch) => apply_events(call, id, watch).await,
            Err(failure) => Err(failure),
        };
        match ended {
            Ok(()) => return Ok(()),
            // The history is compacted. Reloading the queue is enough.
            Err(failure) if failure.code == Code::Compacted && !call.is_replaced() => {}
            Err(failure) => return Err(refused(&failure)),
        }
    }
}

/// Applies the watch's events until the queue is unused.
async fn apply_events(call: &CallContext, id: &QueueId, mut watch: Watch) -> Result<(), Failure> {
    let mut check_at = Instant::now() + LINGER;
    loop {
        let Ok(next) = timeout_at(check_at, watch.next()).await else {
            check_at = Instant::now() + LINGER;
            let mut all = lock(&call.lock_queues.all);
            if all.get_mut(id).is_none_or(LockQueue::is_unused) {
                all.remove(id);
                return Ok(());
            }
            continue;
        };
        let ended = || Failure::new(Code::Internal, "the watch of a queue ended");
        let changes = next.ok_or_else(ended)??;
        call.store.observe_revision(changes.through);
        call.lock_queues.with(id, |state| state.take(changes.events, changes.through));
    }
}

/// The first key of the queue for `name`.
pub(super) fn prefix(name: &[u8]) -> Bytes {
    [name, b"/"].concat().into()
}

#[cfg(test)]
mod tests {
    use atoll_api::Record;

    use super::*;

    fn position(created: u64, key: &'static str) -> Position {
        (Revision(created), Bytes::from(key))
    }

    fn pair((created, key): Position) -> KeyValue {
        KeyValue { key, create_revision: created, mod_revision: created, ..KeyValue::default() }
    }

    fn put((created, key): Position, revision: u64) -> Event {
        let revision = Revision(revision);
        let record = Record {
            mod_revision: revision,
            create_revision: created,
            version: 1,
            lease: None,
            value: Bytes::new(),
        };
        Event { revision, key, kind: EventKind::Put(record), previous: None }
    }

    fn delete(key: &'static str, revision: u64) -> Event {
        let revision = Revision(revision);
        Event { revision, key: key.into(), kind: EventKind::Delete, previous: None }
    }

    type ResultReceiver = oneshot::Receiver<Result<WaitResult, Status>>;

    fn wait(state: &mut LockQueue, position: Position) -> ResultReceiver {
        let (waiter, receiver) = oneshot::channel();
        state.wait(position, waiter);
        receiver
    }

    /// The waiter's result, if it has one.
    fn received(receiver: &mut ResultReceiver) -> Option<WaitResult> {
        receiver.try_recv().ok().map(|wait_result| wait_result.expect("no failure"))
    }

    #[test]
    fn oldest_key_is_granted_next() {
        let mut state = LockQueue::default();
        let mut second = wait(&mut state, position(7, "a"));
        state.begin(Revision(6), vec![pair(position(5, "b"))]);
        assert_eq!(received(&mut second), None, "it is not yet known to be in the queue");
        state.take(vec![put(position(7, "a"), 7)], Revision(7));
        // The holder changes its value and keeps its position.
        state.take(vec![put(position(5, "b"), 8)], Revision(8));
        let mut first = wait(&mut state, position(5, "b"));
        assert_eq!(received(&mut first), Some(WaitResult::First(Revision(8))));
        assert_eq!(received(&mut second), None);
        state.take(vec![delete("b", 9)], Revision(9));
        assert_eq!(received(&mut second), Some(WaitResult::First(Revision(9))));
        // A retry gets the same result.
        assert_eq!(
            received(&mut wait(&mut state, position(7, "a"))),
            Some(WaitResult::First(Revision(9)))
        );
    }

    #[test]
    fn deleted_key_is_never_granted() {
        let mut state = LockQueue::default();
        let mut lost = wait(&mut state, position(4, "lost"));
        state.begin(Revision(6), vec![pair(position(5, "b"))]);
        assert_eq!(received(&mut lost), Some(WaitResult::Gone));
        assert_eq!(received(&mut wait(&mut state, position(6, "c"))), Some(WaitResult::Gone));
        let mut waiter = wait(&mut state, position(8, "d"));
        // Both keys expire in one revision, and the waiter's is recreated immediately.
        let events = vec![put(position(8, "d"), 8), delete("b", 9), delete("d", 9)];
        state.take(events, Revision(9));
        state.take(vec![put(position(10, "d"), 10)], Revision(10));
        assert_eq!(received(&mut waiter), Some(WaitResult::Gone));
        assert_eq!(
            received(&mut wait(&mut state, position(10, "d"))),
            Some(WaitResult::First(Revision(10)))
        );
    }

    #[test]
    fn reloaded_queue_reports_missed_changes() {
        let mut state = LockQueue::default();
        state.begin(Revision(9), [5, 6, 7].map(|n| pair(position(n, KEYS[n as usize]))).to_vec());
        let mut waiting = [6, 7].map(|n| wait(&mut state, position(n, KEYS[n as usize])));
        state.begin(Revision(20), vec![pair(position(7, KEYS[7]))]);
        let [sixth, seventh] = &mut waiting;
        assert_eq!(received(sixth), Some(WaitResult::Gone));
        assert_eq!(received(seventh), Some(WaitResult::First(Revision(20))));
    }

    const KEYS: [&str; 8] = ["0", "1", "2", "3", "4", "5", "6", "7"];

    #[test]
    fn keys_of_one_transaction_are_first_together() {
        let mut state = LockQueue::default();
        state.begin(Revision(5), vec![pair(position(5, "a")), pair(position(5, "b"))]);
        for key in ["a", "b"] {
            let receiver = received(&mut wait(&mut state, position(5, key)));
            assert_eq!(receiver, Some(WaitResult::First(Revision(5))));
        }
    }

    #[test]
    fn queue_without_recent_waiters_is_unused() {
        let mut state = LockQueue::default();
        state.begin(Revision(5), vec![pair(position(5, "a"))]);
        let waiter = wait(&mut state, position(6, "b"));
        assert!(!state.is_unused());
        assert!(!state.is_unused(), "a waiter remains");
        drop(waiter);
        assert!(state.is_unused());
    }
}
