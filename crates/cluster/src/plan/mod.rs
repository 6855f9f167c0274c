//! Catalog changes as data. Each plan is one transaction on shard 1 that compares the records it
//! was computed from, so concurrent planners cannot overwrite each other. The caller plans again
//! when a comparison fails.
//!
//! The functions are pure. Ids and places come from the catalog, a cluster's id from the caller.

pub mod balance;
pub mod bootstrap;
mod change;
pub mod dropped;
pub mod in_sync;
mod kept_members;
mod keyspace;
pub mod members;
pub mod merge;
pub mod operation;
pub mod partitions;
pub mod quota;
pub mod region;
mod replacement;
pub mod schedule;
mod shards;
mod spec;
#[cfg(any(test, feature = "test-catalog"))]
pub mod test_catalog;
#[cfg(test)]
mod tests;
pub mod txn;
pub mod upgrade;

use atoll_base::{Code, Failure, Happened};

pub use bootstrap::{BootstrapNode, bootstrap, bootstrap_with_founding};
pub use change::Change;
pub use kept_members::create_with_copies_of;
pub use keyspace::{
    CreatePlan, create_keyspace, drop_keyspace, rename_keyspaces, rename_with_subjects,
    set_last_writer_wins,
};
pub use replacement::Settings;
pub use shards::{
    SHARDS_OF_CLUSTER_MAX, SplitPlan, check_room, finish_split, split, split_waits_for,
};
pub use spec::{KeyspaceSpec, NAME_BYTES_MAX, SHARDS_MAX, can_split, validate_name};
use txn::{delete, join, put, set, unchanged, write};
pub use upgrade::{upgrade, upgrade_data};

pub(crate) fn not_bootstrapped() -> Failure {
    Failure::new(
        Code::NoLeader,
        "the cluster has no catalog yet: its first records are being written",
    )
    .with_happened(Happened::No)
}
