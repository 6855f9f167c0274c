//! Schedules, which publish a message at given times. The leader works out the times and proposes
//! each step; the shard only checks that the schedule has not changed since.
//!
//! - **SCHEDULE-1** A schedule publishes at most one message for a time. The message is appended in
//!   the entry that marks the time as used.
//! - **SCHEDULE-2** An occurrence is left out only by the schedule's `missed`, `overlap` or pause.
//! - **SCHEDULE-3** The time that a schedule of the index waits for other schedules is no outage, up
//!   to an hour.
//! - **SCHEDULE-4** A paused schedule publishes only when a client runs it.

mod commands;
pub(super) mod compat;
pub(super) mod index;
pub(super) mod read;
pub(super) mod skips;
pub(super) mod state;
