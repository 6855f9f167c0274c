//! Watches: every change of a range of keys, in order, each once, from any revision that is kept.
//!
//! Nothing is copied per watcher. Recent events are stored once, in a ring bounded by bytes; older
//! ones come from the change records in the engine, back to the compact revision. The ring copies
//! previous values only while a watcher requests them; a later watcher that needs them reads the
//! engine. A watcher is a cursor into this history:
//!
//! ```text
//!   compact            ring's first        through
//!      |  change records    |    ring         |
//!      v--------------------v-----------------v
//!            ^ behind: reads the engine   ^ near: reads the ring     (none) synced: waits
//! ```
//!
//! A synced watcher costs nothing until an event of its range arrives: [`WatchHub::feed`] finds the
//! watchers of a key by exact key, by prefix, and only for other ranges by a linear scan, then
//! points their cursors at it and queues them. When many events meet many watchers, it sorts the
//! keys and looks up each watcher's range in them. [`WatchHub::poll`] delivers a bounded batch and
//! queues the watcher again, at the end, if more is left.
//!
//! - **WATCH-1** A watcher gets every event that matches its range and filters from its start
//!   revision on, in revision order, exactly once.
//! - **WATCH-2** A revision is delivered whole, except in marked fragments if the watcher asked for
//!   them.
//! - **WATCH-3** A batch's `through` covers only events in it or in earlier batches (known failure
//!   T41).
//! - **WATCH-4** No event below the start is delivered, even if the start was in the future (T42).
//! - **WATCH-5** A watch that needs compacted events ends with the compact revision; no event is
//!   silently skipped.
//! - **WATCH-6** A slow watcher costs one cursor, however far behind it is (T43).
//!
//! The hub is not replicated state: it may be dropped and recreated at any revision.

mod hub;
mod index;
mod ring;

pub use hub::{Poll, PollLimits, WatchBatch, WatchEnd, WatchHub, WatchLimits, WatchRequest};
pub use index::{WatchId, WatchIndex};
