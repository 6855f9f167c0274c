//! JetStream's API as a translation onto the streams of one keyspace: that of the caller's user,
//! which is `default` unless it was given another.
//!
//! ```text
//!  connection --queue--> session --> streams, messages, consumers (API calls), acknowledgements
//!                           '--pull requests--> dispatcher (one per consumer) --> inboxes
//!  subscriptions --binding (push consumers)--------^
//! ```
//!
//! The session checks the right that `description` names for a call, and passes the checked streams
//! to its handler.
//!
//! All durable state is in the stream's shard, so any node serves any request. A dispatcher reads
//! the next messages of its consumer, claims them with a command and then delivers them. Key-value
//! buckets need no code: clients build them from these calls.
//!
//! Invariants:
//! - JETSTREAM-1 A message is delivered only after its claim is committed.
//! - JETSTREAM-2 The requests of a connection take effect in its order. Only a pull request that
//!   waits may begin before earlier acks are committed, so an ack after its
//!   timeout may not prevent the redelivery.
//! - JETSTREAM-3 A delivery counts 0 pending messages exactly if no match follows it. Clients end
//!   their listings of keys there. A message that was overwritten is either delivered, or its
//!   successor is counted.
//! - JETSTREAM-4 A consumer's info reaches a client after the deliveries of this node that it counts.
//! - JETSTREAM-5 A receiver's rights are checked before each claim.
//! - JETSTREAM-6 A message is given up only after streams have stored or refused its advisory.
//! - JETSTREAM-7 An acknowledgement goes to the keyspace of its delivery, even if the user has
//!   another by then.
//! - JETSTREAM-8 A pull request ends once: with its last message, or with a status. That holds
//!   also if its dispatcher or its connection ends first.

mod ack;
mod advisories;
mod binding;
mod call;
mod consumer;
mod consumer_config;
mod consumers;
mod description;
mod direct_get;
mod dispatcher;
mod dispatchers;
mod error;
mod inbox;
mod json;
mod messages;
mod page;
mod pause;
mod queue;
mod receiver;
mod report;
mod session;
mod stream_access;
mod stream_config;
mod streams;

pub(super) use self::binding::bind_subscriptions;
pub use self::description::CALLS;
pub(super) use self::dispatchers::Dispatchers;
pub(super) use self::json::format_time;
pub(super) use self::queue::{Queue, Request, queue};
pub(super) use self::receiver::end_pulls;
pub(super) use self::report::Reporter;
pub(super) use self::session::Session;
