//! The ordered send queue of one watch stream.
//!
//! The feed, the stream's task and catch-up tasks push; the connection pops when it can send.
//! Queued events of a watch are merged into one response, and a revision is never split. The queue
//! is bounded: tasks wait for space, while the feed, which must not block, evicts the watch and
//! records that it fell behind. The feed does the same when the node has no memory for the events.

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::{Context, Poll, Waker};

use atoll_base::Revision;
use atoll_client::observer::{CallMemory, Fetch, HeldBytes};
use atoll_runtime::mutex::lock;
use atoll_runtime::shares::ResponseMemory;
use atoll_wire::etcd::etcdserverpb as pb;
use bytes::Bytes;
use tokio::sync::Notify;
use tokio_stream::Stream;
use tonic::Status;

use super::super::etcd_store::EtcdStore;

/// Queue capacity.
const WAITING_BYTES_MAX: usize = 2 << 20;
/// Memory overhead per item.
const ITEM_COST: usize = 64;
/// No further revision is added to a response of this size.
const RESPONSE_BYTES: usize = 1 << 20;

/// The client closed the stream.
pub(super) struct StreamClosed;

/// Why the feed could not enqueue events.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Refused {
    Full,
    Closed,
}

/// An encoded event for one watch.
#[derive(Clone)]
pub(super) struct QueuedEvent {
    pub(super) watch: i64,
    pub(super) revision: Revision,
    pub(super) event: Bytes,
}

enum Item {
    Response(Result<pb::WatchResponse, Status>),
    QueuedEvent(QueuedEvent),
}

impl Item {
    fn cost(&self) -> usize {
        match self {
            Self::Response(Ok(answer)) => {
                answer.events.iter().map(Bytes::len).sum::<usize>() + ITEM_COST
            }
            Self::Response(Err(_)) => ITEM_COST,
            Self::QueuedEvent(piece) => piece.event.len() + ITEM_COST,
        }
    }
}

#[derive(Default)]
struct Queue {
    items: VecDeque<Item>,
    bytes: usize,
    /// Counts `bytes` against the memory for responses.
    held: HeldBytes,
    /// Assembled responses that are not yet sent.
    responses: VecDeque<(Result<pb::WatchResponse, Status>, usize)>,
    waker: Option<Waker>,
    is_closed: bool,
    is_ended: bool,
    /// Evicted watches, each with its first undelivered revision.
    behind: Vec<(i64, Revision)>,
}

/// The queue of one stream.
#[derive(Default)]
pub(super) struct Outbox {
    queue: Mutex<Queue>,
    pub(super) memory: CallMemory,
    /// Notified when space is freed or the stream closes.
    capacity_freed: Notify,
    closed: Notify,
    fell_behind: Notify,
}

impl Outbox {
    pub(super) fn new(memory: CallMemory) -> Self {
        Self { memory, ..Self::default() }
    }

    fn put(&self, mut queue: MutexGuard<'_, Queue>, items: impl Iterator<Item = Item>) {
        for item in items {
            queue.bytes += item.cost();
            queue.items.push_back(item);
        }
        queue.held = self.memory.hold(queue.bytes);
        let waker = queue.waker.take();
        drop(queue);
        if let Some(waker) = waker {
            waker.wake();
        }
    }

    /// Enqueues a response, waiting for space.
    pub(super) async fn send(
        &self,
        message: Result<pb::WatchResponse, Status>,
    ) -> Result<(), StreamClosed> {
        self.put_when_free(std::iter::once(Item::Response(message))).await
    }

    /// Waits for space, and takes none of it.
    pub(super) async fn wait_for_capacity(&self) -> Result<(), StreamClosed> {
        self.put_when_free(std::iter::empty()).await
    }

    async fn put_when_free(
        &self,
        mut items: impl Iterator<Item = Item>,
    ) -> Result<(), StreamClosed> {
        loop {
            let capacity_freed = self.capacity_freed.notified();
            let mut capacity_freed = std::pin::pin!(capacity_freed);
            capacity_freed.as_mut().enable();
            match self.try_put(&mut items) {
                Ok(()) => return Ok(()),
                Err(Refused::Closed) => return Err(StreamClosed),
                Err(Refused::Full) => capacity_freed.await,
            }
        }
    }

    /// Enqueues a small response, ignoring the capacity.
    pub(super) fn send_now(&self, message: pb::WatchResponse) {
        self.put(lock(&self.queue), std::iter::once(Item::Response(Ok(message))));
    }

    pub(super) fn has_capacity(&self) -> bool {
        lock(&self.queue).bytes < WAITING_BYTES_MAX
    }

    /// Enqueues all events or none. A revision's events must be passed together.
    pub(super) fn deliver(
        &self,
        pieces: &mut dyn Iterator<Item = QueuedEvent>,
    ) -> Result<(), Refused> {
        if !ResponseMemory::is_scarce() {
            return self.try_put(pieces.map(Item::QueuedEvent));
        }
        let items: Vec<Item> = pieces.map(Item::QueuedEvent).collect();
        // With the queue, because small events add up.
        let bytes = lock(&self.queue).bytes + items.iter().map(Item::cost).sum::<usize>();
        if !self.memory.has_room(bytes, Fetch::Pushed) {
            return Err(Refused::Full);
        }
        self.try_put(items.into_iter())
    }

    /// Takes and enqueues all items if there is space.
    fn try_put(&self, items: impl Iterator<Item = Item>) -> Result<(), Refused> {
        let queue = lock(&self.queue);
        if queue.is_closed {
            return Err(Refused::Closed);
        }
        if queue.bytes >= WAITING_BYTES_MAX {
            return Err(Refused::Full);
        }
        self.put(queue, items);
        Ok(())
    }

    /// Records that a watch was evicted; `next` is its first undelivered revision.
    pub(super) fn note_behind(&self, watch: i64, next: Revision) {
        lock(&self.queue).behind.push((watch, next));
        self.fell_behind.notify_one();
    }

    /// Whether a watch was evicted and `behind` has not returned it yet.
    pub(super) fn is_behind(&self, watch: i64) -> bool {
        lock(&self.queue).behind.iter().any(|(id, _)| *id == watch)
    }

    /// Waits for evicted watches and returns them.
    pub(super) async fn behind(&self) -> Vec<(i64, Revision)> {
        loop {
            let behind = std::mem::take(&mut lock(&self.queue).behind);
            if !behind.is_empty() {
                return behind;
            }
            self.fell_behind.notified().await;
        }
    }

    /// Waits until the client closes the stream.
    pub(super) async fn closed(&self) {
        while !lock(&self.queue).is_closed {
            self.closed.notified().await;
        }
    }

    /// Ends the stream after the queued items.
    pub(super) fn end(&self) {
        let mut queue = lock(&self.queue);
        queue.is_ended = true;
        self.put(queue, std::iter::empty());
    }
}

/// The stream that the connection reads.
pub(super) struct Responses {
    outbox: Arc<Outbox>,
    store: Arc<EtcdStore>,
}

impl Responses {
    pub(super) fn new(outbox: Arc<Outbox>, store: Arc<EtcdStore>) -> Self {
        Self { outbox, store }
    }
}

impl Stream for Responses {
    type Item = Result<pb::WatchResponse, Status>;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let mut queue = lock(&self.outbox.queue);
        if queue.responses.is_empty() {
            queue.assemble(&self.store);
        }
        let Some((answer, cost)) = queue.responses.pop_front() else {
            if queue.is_ended {
                return Poll::Ready(None);
            }
            queue.waker = Some(context.waker().clone());
            return Poll::Pending;
        };
        let was_full = queue.bytes >= WAITING_BYTES_MAX;
        queue.bytes = queue.bytes.saturating_sub(cost);
        queue.held = self.outbox.memory.hold(queue.bytes);
        let has_capacity = queue.bytes < WAITING_BYTES_MAX;
        drop(queue);
        if was_full && has_capacity {
            self.outbox.capacity_freed.notify_waiters();
        }
        Poll::Ready(Some(answer))
    }
}

impl Drop for Responses {
    fn drop(&mut self) {
        lock(&self.outbox.queue).is_closed = true;
        self.outbox.capacity_freed.notify_waiters();
        self.outbox.closed.notify_one();
    }
}

impl Queue {
    /// Builds responses, merging each watch's events between two other responses.
    fn assemble(&mut self, store: &EtcdStore) {
        let mut pieces: Vec<QueuedEvent> = Vec::new();
        while let Some(item) = self.items.pop_front() {
            let cost = item.cost();
            match item {
                Item::QueuedEvent(piece) => pieces.push(piece),
                Item::Response(message) => {
                    self.gather(&mut pieces, store);
                    self.responses.push_back((message, cost));
                }
            }
        }
        self.gather(&mut pieces, store);
    }

    fn gather(&mut self, pieces: &mut Vec<QueuedEvent>, store: &EtcdStore) {
        // Stable: a watch's changes stay in order.
        pieces.sort_by_key(|piece| piece.watch);
        let mut rest = pieces.drain(..).peekable();
        while let Some(piece) = rest.next() {
            let watch_id = piece.watch;
            let mut revision = piece.revision;
            let mut cost = piece.event.len() + ITEM_COST;
            let mut events = vec![piece.event];
            while let Some(more) = rest.next_if(|more| {
                more.watch == watch_id && (cost < RESPONSE_BYTES || more.revision == revision)
            }) {
                revision = more.revision;
                cost += more.event.len() + ITEM_COST;
                events.push(more.event);
            }
            let header = Some(store.header(revision));
            let answer = pb::WatchResponse { header, watch_id, events, ..Default::default() };
            self.responses.push_back((Ok(answer), cost));
        }
    }
}
