//! A local subscription and its subscriber.

use std::any::Any;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use atoll_cluster::auth::Protection;
use atoll_cluster::subjects::{Interest, Message, Pattern, SubscriptionId};
use atoll_transport::outbox::{Appended, Fill};
use bytes::Bytes;

/// A connection of a client that subscribes. Called from the tasks of publishers: must not block.
pub trait Subscriber: Any + Send + Sync {
    /// Puts a message for the subscription `name` into the connection's buffer.
    fn deliver(&self, name: &str, message: &Message<'_>) -> Appended;
    /// Whether its subscription to `pattern` may get the messages of a protected subject.
    fn may_receive(&self, protection: &Protection, pattern: &Pattern) -> bool;
    /// Whether it may get the deliveries of a JetStream consumer of this stream.
    fn may_consume(&self, _keyspace: &str, _stream: &Bytes) -> bool {
        false
    }
    /// Writes the buffer.
    fn flush(&self) -> Fill;
    /// Reports lost messages: `count` dropped at a full buffer, or an unknown number after a peer
    /// connection broke.
    fn lost(&self, name: &str, count: Option<u64>);
}

/// A subscription in the table.
pub struct Subscription {
    id: SubscriptionId,
    subscriber: Arc<dyn Subscriber>,
    name: Box<str>,
    /// What it subscribes to.
    pub interest: Interest,
    delivered: AtomicU64,
    /// The subscription ends after this many messages.
    messages_max: AtomicU64,
}

/// The result of a delivery.
pub(super) enum Delivered {
    /// Buffered. `is_last`: the subscription has reached its message limit.
    Taken { flush_due: bool, is_last: bool },
    /// The subscription, or its connection, has ended.
    Ended,
    /// The buffer is full.
    Full,
}

impl Subscription {
    pub(super) fn new(
        id: SubscriptionId,
        subscriber: Arc<dyn Subscriber>,
        name: &str,
        interest: Interest,
    ) -> Self {
        Self {
            id,
            subscriber,
            name: name.into(),
            interest,
            delivered: AtomicU64::new(0),
            messages_max: AtomicU64::new(u64::MAX),
        }
    }

    /// Its id.
    pub fn id(&self) -> SubscriptionId {
        self.id
    }

    /// The connection that gets its messages.
    pub fn subscriber(&self) -> &Arc<dyn Subscriber> {
        &self.subscriber
    }

    /// Whether it belongs to `subscriber`.
    pub(super) fn is_of(&self, subscriber: &Arc<dyn Subscriber>) -> bool {
        Arc::ptr_eq(&self.subscriber, subscriber)
    }

    /// Limits the total number of messages. Returns whether the limit is already reached.
    pub fn end_after(&self, messages: u64) -> bool {
        self.messages_max.store(messages, Relaxed);
        self.has_ended()
    }

    /// Whether the message limit is reached.
    pub fn has_ended(&self) -> bool {
        self.delivered.load(Relaxed) >= self.messages_max.load(Relaxed)
    }

    /// How many more messages it takes.
    pub fn messages_left(&self) -> u64 {
        self.messages_max.load(Relaxed).saturating_sub(self.delivered.load(Relaxed))
    }

    pub(super) fn deliver(&self, message: &Message<'_>) -> Delivered {
        let count = self.delivered.fetch_add(1, Relaxed);
        let max = self.messages_max.load(Relaxed);
        if count >= max {
            return Delivered::Ended;
        }
        let is_last = count + 1 == max;
        match self.subscriber.deliver(&self.name, message) {
            Appended::First => Delivered::Taken { flush_due: true, is_last },
            Appended::Behind => Delivered::Taken { flush_due: false, is_last },
            Appended::Closed => Delivered::Ended,
            Appended::Full => {
                self.delivered.fetch_sub(1, Relaxed);
                Delivered::Full
            }
        }
    }

    pub(super) fn lost(&self, count: Option<u64>) {
        self.subscriber.lost(&self.name, count);
    }
}
