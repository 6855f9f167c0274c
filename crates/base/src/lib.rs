//! The ground floor: words that every other crate speaks.
//!
//! Nothing here decides anything. [`id`] names things, [`time`] measures them, [`rng`] rolls seeded
//! dice, [`codec`] and [`ordkey`] turn values into bytes (the second one keeps their order),
//! [`checksum`] guards bytes, [`entry`] is the unit of every replicated log, and [`failure`] is the
//! one shape in which every refusal leaves the system. [`format`](mod@format) says which version of the formats
//! a cluster writes, [`version_vector`] which updates a replica has where none leads. [`cov_mark`](mod@cov_mark)
//! lets simulations see rare branches.
//!
//! Reading order: `id`, `entry`, `failure`, then the rest when needed.

pub mod checksum;
pub mod codec;
pub mod cov_mark;
pub mod entry;
pub mod failure;
pub mod format;
pub mod histogram;
pub mod id;
pub mod injected_bug;
pub mod ordkey;
pub mod rng;
pub mod time;
pub mod version_vector;

pub use entry::{Entry, EntryKind};
pub use failure::{Code, Failure, Happened, Retry};
pub use format::ClusterFormat;
pub use histogram::Histogram;
pub use id::{
    ClientId, Epoch, Incarnation, KeyspaceId, LaneId, LeaseId, LogIndex, LogWriteId, NodeId,
    Revision, Sequence, ShardId, Term,
};
pub use rng::Rng;
pub use time::{Time, Timestamp};
pub use version_vector::{ReplicaId, VersionVector};
