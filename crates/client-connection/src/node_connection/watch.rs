//! The bounded receive buffer of one watch on one connection.
//!
//! The connection is shared, so a slow consumer must not block it. A watch that exceeds its limit
//! ends with [`WatchItem::Lagging`]. The consumer drains the buffer and restarts the watch after
//! the last event, so no event is lost and memory stays bounded. The watch of a gateway's call
//! ends in the same way when its node has no memory for a batch.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use atoll_api::Leadership;
use atoll_base::{Failure, Revision};
use atoll_cluster::call::unexpected;
use atoll_cluster::{ResponseBody, WatchEvents};
use tokio::sync::Notify;

use super::WatchHandle;
use crate::observer::{CallMemory, Fetch, HeldBytes};

/// Fixed cost per batch, which also bounds empty progress notifications.
const BATCH_COST: u64 = 64;
/// A gateway's buffer has at most so many bytes that its node does not count.
const UNCOUNTED_BYTES_MAX: u64 = 32 << 10;
/// A node does not count fewer bytes.
const COUNTED_BYTES_MIN: usize = 1 << 10;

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
    memory: CallMemory,
}

#[derive(Debug, Default)]
struct Buffer {
    items: VecDeque<(WatchItem, u64, HeldBytes)>,
    bytes: u64,
    /// Counts the item that was taken last.
    taken: HeldBytes,
    /// Admits the next batch.
    reserved: Option<HeldBytes>,
    /// The size of the batch for which the node had no memory.
    refused_bytes: Option<usize>,
}

impl WatchFeed {
    /// A buffer of at most `bytes_max` bytes of events.
    pub(super) fn new(bytes_max: usize, memory: CallMemory) -> Self {
        let (buffer, arrived, silence) = Default::default();
        Self { buffer, arrived, silence, bytes_max: bytes_max as u64, memory }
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
        let held = self.admit(&mut buffer, &item, cost);
        let full = held.is_none();
        let (item, cost) = if full { (WatchItem::Lagging, 0) } else { (item, cost) };
        buffer.bytes += cost;
        buffer.items.push_back((item, cost, held.unwrap_or_default()));
        drop(buffer);
        self.arrived.notify_one();
        full
    }

    /// Counts an item, unless the buffer or the node has no room for it.
    fn admit(&self, buffer: &mut Buffer, item: &WatchItem, cost: u64) -> Option<HeldBytes> {
        // An empty buffer accepts even a batch that exceeds the limit.
        if buffer.bytes > 0 && buffer.bytes + cost > self.bytes_max {
            return None;
        }
        let is_long = self.memory.is_limited() && buffer.bytes >= UNCOUNTED_BYTES_MAX;
        let bytes = match item {
            WatchItem::Batch(_) if is_long => COUNTED_BYTES_MIN.max(cost as usize),
            WatchItem::Batch(_) => cost as usize,
            // An observer continues with the newest leader.
            WatchItem::Observed(_) if is_long => return None,
            _ => return Some(HeldBytes::default()),
        };
        let reserved = buffer.reserved.take();
        if reserved.is_none() && !self.memory.has_room(bytes, Fetch::Ahead) {
            buffer.refused_bytes = Some(bytes);
            return None;
        }
        Some(self.memory.hold(bytes))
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

    /// Returns what counts the last item, for a consumer that queues it. Otherwise the item counts
    /// until the next call of [`Self::next`].
    pub fn take_held(&self) -> HeldBytes {
        std::mem::take(&mut self.feed.lock().taken)
    }

    /// After [`WatchItem::Lagging`]: if the node had no memory for a batch, waits until it has.
    pub async fn reserve_refused(&self) -> Option<HeldBytes> {
        let bytes = self.feed.lock().refused_bytes?;
        Some(self.feed.memory.reserve(bytes).await)
    }

    /// Admits the next batch in exchange for a reservation. The stream drops a reservation that
    /// comes after a batch, since no other batch may follow.
    pub fn use_reservation(&self, reserved: Option<HeldBytes>) {
        let mut buffer = self.feed.lock();
        if buffer.bytes == 0 && buffer.refused_bytes.is_none() {
            buffer.reserved = reserved;
        }
    }

    fn take(&self) -> Option<WatchItem> {
        let mut buffer = self.feed.lock();
        buffer.taken = HeldBytes::default();
        let (item, cost, held) = buffer.items.pop_front()?;
        buffer.taken = held;
        buffer.bytes -= cost;
        Some(item)
    }
}
