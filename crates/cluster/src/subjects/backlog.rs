//! The bounded backlog of a subscriber, and its count of dropped messages.

use std::collections::{BTreeMap, VecDeque};

use atoll_base::injected_bug;

/// An item that a subscription receives.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Received<M> {
    /// A message.
    Message(M),
    /// Messages were lost here; the count if it is known.
    Lost(Option<u64>),
}

/// Messages for the subscriptions of one connection, in order, bounded in bytes. What does not fit
/// is counted, and reported where it is missing (SUBJECT-4).
#[derive(Debug)]
pub struct Backlog<M> {
    items: VecDeque<Item<M>>,
    bytes: usize,
    /// Messages that each subscription lost after its last queued item.
    lost: BTreeMap<u64, Option<u64>>,
}

#[derive(Debug)]
struct Item<M> {
    subscription: u64,
    bytes: usize,
    received: Received<M>,
}

impl<M> Default for Backlog<M> {
    fn default() -> Self {
        Self { items: VecDeque::new(), bytes: 0, lost: BTreeMap::new() }
    }
}

impl<M> Backlog<M> {
    /// Adds a message of so many bytes.
    pub fn push(&mut self, subscription: u64, bytes: usize, message: M) {
        if let Some(count) = self.lost.remove(&subscription) {
            self.add(subscription, 0, Received::Lost(count));
        }
        self.add(subscription, bytes, Received::Message(message));
    }

    fn add(&mut self, subscription: u64, bytes: usize, received: Received<M>) {
        self.bytes += bytes;
        self.items.push_back(Item { subscription, bytes, received });
    }

    /// Records lost messages, with their count if it is known.
    pub fn lose(&mut self, subscription: u64, count: Option<u64>) {
        if !injected_bug!(LossNotCounted) {
            let lost = self.lost.entry(subscription).or_insert(Some(0));
            *lost = lost.zip(count).map(|(lost, count)| lost.saturating_add(count));
        }
    }

    /// Drops a subscription's undelivered items.
    pub fn end(&mut self, subscription: u64) {
        self.lost.remove(&subscription);
        let bytes = &mut self.bytes;
        self.items.retain(|item| {
            let stays = item.subscription != subscription;
            *bytes -= if stays { 0 } else { item.bytes };
            stays
        });
    }

    /// The next item and its subscription.
    pub fn pop(&mut self) -> Option<(u64, Received<M>)> {
        if let Some(item) = self.items.pop_front() {
            self.bytes -= item.bytes;
            return Some((item.subscription, item.received));
        }
        let (subscription, count) = self.lost.pop_first()?;
        Some((subscription, Received::Lost(count)))
    }

    /// Bytes of the queued messages.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.bytes
    }
}
