//! The state machine of a shard: applies the commands that its replicas have committed.
//!
//! A [`StateMachine`] is a function of its log: it takes entries in order, through an
//! [`ApplyBatch`], and produces replies, watch events, effects for the leader and one
//! [`WriteBatch`](atoll_storage::WriteBatch) for the engine. It owns no thread, clock or file; the
//! lane that owns the replica drives it.
//!
//! Invariants, named by asserts, checks and tests:
//! - **APPLY-1** The same log gives the same bytes in the engine and the same replies, regardless
//!   of batch boundaries, restarts and snapshots.
//! - **APPLY-2** A command that changes keys adds one revision, and a series of puts one for each
//!   put. Any other command adds none, except `Op::DropHistory`. A refused one changes nothing but
//!   its client's session.
//! - **APPLY-3** A command that carries an id takes effect at most once; a retry gets the first
//!   reply, byte for byte, or an error that the reply is no longer kept.
//! - **APPLY-4** Every change from the compact revision on can be replayed, in revision order, with
//!   its previous value.
//! - **APPLY-5** All state is bounded by [`MachineLimits`].
//! - **APPLY-6** The applied index is in the same engine batch as the entries' writes.
//!
//! Reading order: [`atoll_api`] (input and output), [`state_machine`] and [`apply`] (the loop),
//! `step` and `stop` (the context and the refusal of a command), `keys` and `kinds` (where the
//! records are), `kv` (the data model), `session` (exactly once), [`watch`], [`snapshot`]; `lease`
//! and `lock`, and `locks_and_leases` for their effect on keys; `intent` for transactions over
//! several shards; [`stream`]; `shape`, split and merge. [`versions`] is separate: the storage of
//! leaderless shards.

pub mod apply;
mod check;
mod compares;
mod counters;
mod damage;
mod doubts;
mod durations;
mod effect;
mod error;
mod estimate;
mod expiry;
mod intent;
mod keys;
mod kinds;
pub mod knobs;
mod kv;
mod lease;

mod limits;
mod load;
mod lock;
mod locks_and_leases;
mod metered;
mod overlay;
mod own_work;
mod owners;
mod recovery;
mod reload_check;
mod rule_upgrades;
mod session;
mod shape;
mod shares;
mod size_change;
pub mod snapshot;
mod state;
pub mod state_machine;
mod step;
mod stop;
pub mod stream;
pub mod versions;
pub mod watch;

// Released paths. The crates of this workspace import from `atoll_api`.
#[doc(hidden)]
pub use atoll_api::*;

pub use apply::{Applied, ApplyBatch};
pub use compares::ComparesView;
pub use damage::OnDamage;
pub use doubts::TIME_AHEAD_MAX_MS;
pub use effect::{Effect, LeaveReason, MessageEdit, StreamEffect};
pub use error::MachineError;
pub use intent::INTENT_BYTES_MAX;
pub use kv::{KeySize, replacement_bytes};
pub use lease::Lease;
pub use limits::MachineLimits;
pub use own_work::OwnWork;
pub use session::ARCHIVE_SWEEP_INTERVAL;
pub use shape::AppliedSplit;
pub use snapshot::{Chunk, SnapshotHead, SnapshotReader, SnapshotWriter};
pub use state_machine::StateMachine;
pub use versions::{Row, UpdatePlace, VersionBatch, VersionStore};
pub use watch::{
    Poll, PollLimits, WatchBatch, WatchEnd, WatchHub, WatchId, WatchLimits, WatchRequest,
};

#[cfg(test)]
mod tests {
    mod released_logs;
}
