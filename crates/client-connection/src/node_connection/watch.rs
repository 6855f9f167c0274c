//! The bounded receive buffer of one watch on one connection.
//!
//! The connection is shared, so a slow consumer must not block it. A watch that exceeds its limit
//! ends with [`WatchItem::Lagging`]. The consumer drains the buffer and restarts the watch after
//! the last event, so no event is lost and memory stays bounded.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use atoll_api::Leadership;
use atoll_base::{Failure, Revision};
use atoll_cluster::call::unexpected;
use atoll_cluster::{ResponseBody, WatchEvents};
use tokio::sync::Notify;

use super::WatchHandle;

/// Fixed cost per batch, which also bounds empty progress notifications.
const BATCH_COST: u64 = 64;

/// An item of a watch stream.
#[derive(Debug)]
pub enum WatchItem {
    /// The watch is established and delivers from this revision.
    Started(Revision),
    /// Events.
    Batch(WatchEvents),
    /// The leader of an observed election.
    Observed(Option<Leadership>),
    /// The buffer overflowed: restart after the last delivered event.
    Lagging,
    /// The requested revision is compacted; this is the oldest available one.
    Compacted(Revision),
    /// The watch failed.
    Ended(Failure),
}

/// The connection fills it, and a [`WatchStream`] empties it.
#[derive(Debug)]
pub(super) struct WatchFeed {
    buffer: Mutex<Buffer>,
    arrived: Notify,
    /// Signals that the node does not respond.
    pub(super) silence: Notify,
    bytes_max: u64,
}

#[derive(Debug, Default)]
struct Buffer {
    items: VecDeque<(WatchItem, u64)>,
    bytes: u64,
}

impl WatchFeed {
    /// A buffer of at most `bytes_max` bytes of events.
    pub(super) fn new(bytes_max: usize) -> Self {
        let (buffer, arrived, silence) = Default::default();
        Self { buffer, arrived, silence, bytes_max: bytes_max as u64 }
    }

    fn lock(&self) -> MutexGuard<'_, Buffer> {
        self.buffer.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Buffers a response. Returns true if the buffer is full; it must then get no more.
    pub(super) fn push(&self, response: Result<ResponseBody, Failure>) -> bool {
        let mut buffer = self.lock();
        let (item, cost) = match response {
            Ok(ResponseBody::WatchStarted { from }) => (WatchItem::Started(from), 0),
            Ok(ResponseBody::Watch(batch)) => {
                let events: u64 = batch.events.iter().map(atoll_api::Event::cost).sum();
                let cost = events + BATCH_COST;
                (WatchItem::Batch(batch), cost)
            }
            Ok(ResponseBody::Observed(leadership)) => {
                let value = leadership.as_ref().map_or(0, |leadership| leadership.value.len());
                (WatchItem::Observed(leadership), value as u64 + BATCH_COST)
            }
            Ok(ResponseBody::WatchCompacted { compacted }) => (WatchItem::Compacted(compacted), 0),
            Ok(other) => (WatchItem::Ended(unexpected("a watch", &other)), 0),
            Err(failure) => (WatchItem::Ended(failure), 0),
        };
        // An empty buffer accepts even a batch that exceeds the limit.
        let full = buffer.bytes > 0 && buffer.bytes + cost > self.bytes_max;
        let (item, cost) = if full { (WatchItem::Lagging, 0) } else { (item, cost) };
        buffer.bytes += cost;
        buffer.items.push_back((item, cost));
        drop(buffer);
        self.arrived.notify_one();
        full
    }
}

/// The consumer's end. Dropping it ends the watch at the node.
pub struct WatchStream {
    pub(super) feed: Arc<WatchFeed>,
    pub(super) _handle: WatchHandle,
}

impl WatchStream {
    /// The next item. [`WatchItem::Lagging`] and [`WatchItem::Ended`] are final.
    ///
    /// Cancel safe: yes.
    pub async fn next(&self) -> WatchItem {
        loop {
            if let Some(item) = self.take() {
                return item;
            }
            self.feed.arrived.notified().await;
        }
    }

    /// Completes when the node has left a probe of the connection unanswered.
    pub async fn silence(&self) {
        self.feed.silence.notified().await;
    }

    fn take(&self) -> Option<WatchItem> {
        let mut buffer = self.feed.lock();
        let (item, cost) = buffer.items.pop_front()?;
        buffer.bytes -= cost;
        Some(item)
    }
}
