//! Routing for publish-subscribe. Nothing is stored, and delivery is at most once.
//!
//! ```text
//!  client --publish--> Table of its node --+--> subscriptions of this node
//!                                          +--> one copy per peer with a matching subscription,
//!                                               which delivers to its own subscriptions only
//! ```
//!
//! Every node sends each peer the patterns of its subscriptions ([`Interest`]), on the
//! connection that also carries messages to that peer. So a subscription and a request sent after
//! it arrive in this order, and the response finds its way back.
//!
//! Invariants:
//! - **SUBJECT-1** A message goes only to subscriptions whose pattern matches, each at most once.
//! - **SUBJECT-2** Messages of one connection reach a subscriber in the order of their publishing.
//! - **SUBJECT-3** Of the subscriptions with one queue name, one in the cluster gets a message.
//! - **SUBJECT-4** While links are up, a slow subscriber learns how many messages it lost.
//! - **SUBJECT-5** After a flush, what any node publishes arrives or counts as lost.
//! - **SUBJECT-6** Buffers are bounded, each one and all of a node together.

mod backlog;
mod interest;
mod matches;
mod message;
mod pattern;
mod table;
mod tree;

pub use backlog::{Backlog, Received};
pub use interest::{Interest, InterestChange, SubscriptionId};
pub use matches::{Deliver, Matches, Taken};
pub use message::{Headers, HeadersError, MESSAGE_BYTES_MAX, Message};
pub use pattern::{ADVISORY_PREFIX, Pattern, SUBJECT_BYTES_MAX, SubjectError, check_subject};
pub use table::{ConnectionNumber, Gap, Table};

#[cfg(test)]
mod tests;
