//! The subscriptions of a node as its peers know them.

use std::sync::Arc;

use super::pattern::Pattern;

/// A subscription of this node.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct SubscriptionId(pub u64);

/// A node has subscriptions to this pattern: at least one with this queue name, or, without a name,
/// at least one outside of queues.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Interest {
    /// The subject pattern.
    pub pattern: Pattern,
    /// The name of the queue group.
    pub queue: Option<Arc<str>>,
}

/// A node added the first subscription of an interest, or removed the last one.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum InterestChange {
    /// The node now wants matching messages.
    Added(Interest),
    /// It no longer does.
    Removed(Interest),
}
