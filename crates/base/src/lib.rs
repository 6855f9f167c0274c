//! Basic types that all other crates share.
//!
//! - [`id`], [`time`], [`rng`]: ids and counters, time, seeded random numbers.
//! - [`mod@codec`], [`ordkey`], [`checksum`]: binary encoding, order-preserving encoding, CRC32C.
//! - [`entry`]: the entry of every replicated log.
//! - [`member`]: the members of a group and their roles.
//! - [`failure`]: the error that clients see.
//! - [`format`](mod@format), [`feature`]: the format that a cluster writes, and its features.
//! - [`secret`]: recognizes a secret in a wrong argument.
//! - [`version_vector`]: the updates that a leaderless replica has.
//! - [`cov_mark`](mod@cov_mark), [`histogram`]: coverage of simulations, latencies of benchmarks.
//! - [`knob`]: the budgets and thresholds that the simulator makes tiny.
//! - [`backoff`]: the pauses between attempts.
//! - [`work`]: counts the work of a lane's turn.
//!
//! Reading order: `id`, `entry`, `failure`, then the rest when needed.

pub mod backoff;
pub mod checksum;
pub mod codec;
pub mod cov_mark;
pub mod entry;
pub mod failure;
pub mod feature;
pub mod format;
pub mod histogram;
pub mod id;
pub mod injected_bug;
pub mod knob;
pub mod member;
pub mod ordkey;
pub mod rng;
pub mod secret;
pub mod time;
pub mod version_vector;
pub mod work;

pub use backoff::Backoff;
pub use entry::{Entry, EntryKind};
pub use failure::{Code, Failure, Happened, Retry};
pub use feature::Feature;
pub use format::ClusterFormat;
pub use histogram::Histogram;
pub use id::{
    ClientId, Epoch, Incarnation, KeyspaceId, LaneId, LeaseId, LogIndex, LogWriteId, NodeId,
    Revision, Sequence, ShardId, Term,
};
pub use member::{InSyncRecord, Member, Role};
pub use ordkey::Direction;
pub use rng::Rng;
pub use time::{Time, Timestamp};
pub use version_vector::{ReplicaId, VersionVector};
