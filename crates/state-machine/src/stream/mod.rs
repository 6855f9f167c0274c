//! Streams: durable messages, and consumers that distribute them among workers.
//!
//! A *stream* is a sequence of messages, each with an *offset* from 1. A *consumer* is a named
//! cursor over it with the messages that are not acknowledged yet. *Workers* take messages for a
//! consumer; each belongs to a lease. Assigning a message to a worker is a *delivery*, and has a
//! token. A message below the cursor is *open* until it is *settled*: acknowledged or
//! dead-lettered.
//!
//! ```text
//!              first                      cursor              next
//!   removed  │  1 2 3 . 5 . . 8 . 10 . 12  │  not delivered yet  │
//!                 open messages; a dot is settled
//!
//!   ready ──> held by a worker ──ack──> settled
//!     ^            │ nak, end of the lease, held for too long
//!     └─ backoff ──┤
//!                  └── no tries left: spent ──> appended to the dead-letter stream, settled
//! ```
//!
//! | where | its job |
//! |---|---|
//! | `apply.rs`, `table.rs`, `state.rs` | The way of a command to its stream, and what a stream has in memory. Begin here. |
//! | `messages/` | Appends, deduplicates, reads and removes messages. `clean.rs` runs after each entry. |
//! | `consumers/` | Assigns messages to workers, and handles delays, retries and dead letters. |
//! | `controls/` | Pauses a consumer, or limits its rate and its messages in progress. |
//! | `schedules/` | Publishes a message at given times. |
//! | `jobs/` | Lists, names, cancels and reruns single messages of a work stream. |
//! | `txn/` | Runs the steps of a transaction that publish, cancel or acknowledge. |
//! | `jetstream/` | Adds what JetStream's streams need: an index by subject, conditions, times to live. |
//! | `pull/` | Has JetStream's consumers, which have no workers, and its queries. |
//! | `records/` | Encodes, loads, writes and checks the records in the engine. |
//! | `backup/` | Reads streams for a backup, and loads them in a restore. |
//! | `health.rs` | Tells metrics and health checks whether a queue makes progress. |
//!
//! Messages are assigned to workers while applying the command that makes them deliverable. So a
//! delivery costs no log entry of its own, every leader knows all of them, and a worker that
//! reconnects resumes from its last token. Message traffic adds no revision: it would displace the
//! history that watches need.
//!
//! Holds (acknowledgement timeouts) are durations here and deadlines on the leader, as with leases.
//! Message ages, the two-minute deduplication window, delays and backoffs use the stamp of the entry,
//! which may go back. A delayed message becomes ready with the first entry after its due time.
//!
//! An open message that waits for its due time, for a retry or for its key is *deferred*: it is in the
//! engine only (see `consumers/backlog.rs`).
//!
//! A consumer may be paused or have limits, and a stream may have schedules (see `controls/mod.rs`).
//!
//! For JetStream's API, a *pull consumer* has no workers (see `pull/commands.rs`), and a stream may have
//! *extras*: further options, an index by subject, removal of any message, and a time to live per
//! message (see `jetstream/expire.rs`).
//!
//! A shard keeps the rules of an earlier format until an entry switches them (`rule_upgrades.rs`). Those
//! rules must not change, since released builds apply them too. What only they need is in the files
//! named `compat.rs`, unless it is a short branch on a [`Feature`](atoll_base::Feature).
//!
//! - **STREAM-1** A published message has one offset, which is never used again. A duplicate id
//!   returns the offset of its first message.
//! - **STREAM-2** A work stream keeps a message until each of its consumers has settled it.
//! - **STREAM-3** A message has one delivery per consumer at a time; an older token is refused.
//! - **STREAM-4** A message is settled once: acknowledged or appended to the dead-letter stream.
//!   Then it is never delivered again.
//! - **STREAM-5** With ordering by key, only the first open message of a key is delivered.
//! - **STREAM-6** No deliverable message waits while a worker is below its prefetch limit and
//!   not busy, unless a pause or a limit holds it back.
//! - **STREAM-7** The workers of a lease that ended hold nothing. All of them leave before their
//!   messages are reassigned.
//! - **STREAM-8** A work stream removes a message that all of its consumers have settled.
//! - **STREAM-9** A redrive moves a dead letter back in one entry. While the consumer at which it
//!   failed exists, no other one gets it.
//! - **STREAM-10** A pull consumer delivers a message again only after its wait or a nak, and never
//!   once it is settled. Each delivery has the next sequence number.
//! - **STREAM-11** The index of a stream with extras lists exactly its messages.
//! - **STREAM-12** A stream that keeps messages for its consumers removes none that its `Keep`
//!   still needs, except by a limit or a command.
//! - **STREAM-13** A delivery to a worker that reports fails only if its program has received it,
//!   or has asked for it as a suspect (see `consumers/progress.rs`).
//! - **STREAM-14** An open message is either in memory or deferred. The indexes of a backlog list
//!   exactly its messages.
//! - **STREAM-18** A job whose cancel has succeeded is never delivered afterwards. A cancel removes
//!   no other job, and none that a worker has.
//! - **STREAM-19** The index of names lists only stored messages, each under its name.
//! - **STREAM-20** A name cancels or replaces exactly its jobs that wait. A job keeps another one out
//!   only if every consumer will get it after that command.
//! - **STREAM-21** The tries and the hold of a delivery are those of its own worker. The shard neither
//!   times a runner's delivery nor makes it a dead letter, unless the runner rejects it.

mod apply;
mod backup;
mod consumers;
mod controls;
mod health;
mod jetstream;
mod jobs;
mod messages;
mod pull;
mod records;
mod schedules;
mod state;
mod table;
mod txn;

pub use atoll_api::load_op::UNACKNOWLEDGED_MAX;
pub use atoll_api::stream_op::{
    DELAY_MS_MAX, MESSAGE_KEY_BYTES_MAX, MESSAGES_PER_PUBLISH_MAX, NAME_BYTES_MAX,
    PUBLISH_BYTES_MAX, TRIES_DEFAULT, YEAR_MS,
};

pub use backup::view::StreamView;
pub use consumers::delay::Now;
pub use health::{ConsumerHealth, DueSearch, PendingWork};
pub use jobs::unopened::UnopenedIndex;
pub use messages::read::PageSize;
pub use pull::read::NewSubjects;
pub(crate) use records::record::parse_message_key;
pub use schedules::index::ScheduleIndex;
pub use schedules::read::Obstacle;
pub use schedules::skips::Skips;
pub use schedules::state::ScheduleState;
pub(crate) use table::StreamTable;

/// Streams of one shard, dead-letter streams included.
pub const STREAMS_MAX: usize = 12_000;
/// The limit of streams in a shard whose rules lack [`Feature::ManyStreams`](atoll_base::Feature::ManyStreams).
const FEW_STREAMS_MAX: usize = 1000;
/// Consumers with workers of one stream.
pub const CONSUMERS_MAX: usize = 100;
/// Pull consumers of one stream.
pub const PULL_CONSUMERS_MAX: usize = 1000;
/// Messages of one pull consumer that wait for a verdict. By the rules of format 4 it keeps as many
/// again that have used up their deliveries, and makes older ones dead letters.
pub const PULL_OPEN_MAX: usize = 50_000;
// A restore takes the most open messages that a pull consumer can have.
const _: () = assert!(3 * PULL_OPEN_MAX <= OPEN_MAX + DELAYED_MAX + BLOCKED_MAX);
const _: () = assert!(UNACKNOWLEDGED_MAX == OPEN_MAX + DELAYED_MAX + BLOCKED_MAX);
/// Workers of one consumer.
pub const WORKERS_MAX: usize = 1000;
/// Open messages that one consumer has in progress.
pub const OPEN_MAX: usize = 1024;
/// Jobs of one name in a stream. There are several only if workers had the earlier ones.
pub const JOBS_PER_NAME_MAX: usize = 1000;
/// Delayed messages of one consumer that are not due, before format 5. They don't count against
/// [`OPEN_MAX`]. At this limit the consumer opens no further messages until one is due.
pub const DELAYED_MAX: usize = 50_000;
/// Open messages of one consumer that wait for an earlier one of their key, before format 5. They
/// don't count against [`OPEN_MAX`]. At this limit the consumer opens no further messages until one
/// is settled.
pub const BLOCKED_MAX: usize = 100_000;
