//! Streams with extras and pull consumers: examples, a model, and their bytes.
#![allow(clippy::unwrap_used, reason = "a test may panic")]

mod delays;
mod examples;
mod exhausted;
mod format_4;
mod format_6;
mod golden;
mod model;
mod protection;
pub(crate) mod shard;
mod ttl;
