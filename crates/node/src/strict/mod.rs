//! A replica of a strict shard, replicated by Raft or by primary-backup.
//!
//! `replica` has the state and the turn; the other modules add one feature each.

mod apply;
mod barrier;
pub(crate) mod catalog_writes;
mod catch_up;
mod compat;
pub(crate) mod damage;
pub(crate) mod delay;
pub(crate) mod deliveries;
mod faults;
pub(crate) mod history;
pub(crate) mod history_limits;
pub(crate) mod key_expiry;
mod key_queues;
mod large_entries;
mod leader_contact;
pub(crate) mod leader_timers;
pub(crate) mod lock_waiters;
mod member_probe;
pub(crate) mod members;
mod missed_split;
mod paged_reads;
mod pauses;
pub(crate) mod quiesce;
pub(crate) mod reads;
pub(crate) mod replica;
mod request_checks;
pub(crate) mod requests;
mod reservations;
pub(crate) mod reshape;
mod retention;
mod schedule_batch;
mod schedules;
pub(crate) mod skipped_work;
pub(crate) mod snapshot;
pub(crate) mod state;
mod status;
mod stream_controls;
pub(crate) mod stream_counts;
mod time_correction;
mod timers;
pub(crate) mod unsettled;
pub(crate) mod usage;
pub(crate) mod watches;
pub(crate) mod witness;
pub(crate) mod writes;
