//! Catalog changes as data. Each plan is one transaction on shard 1 that compares the records it
//! was computed from, so concurrent planners cannot overwrite each other. The caller plans again
//! when a comparison fails.
//!
//! The functions are pure. Ids and places come from the catalog, a cluster's id from the caller.

pub mod balance;
mod bootstrap;
mod change;
pub mod in_sync;
mod keyspace;
pub mod members;
pub mod merge;
pub(crate) mod operation;
mod shards;
mod spec;
#[cfg(test)]
pub(crate) mod tests;
mod upgrade;

use atoll_base::{Code, Failure, Happened, Revision};
use atoll_state_machine::{Compare, CompareTarget, DeleteOp, KeyEnd, PutOp, Relation, TxnStep};

pub use bootstrap::{BootstrapNode, bootstrap, bootstrap_with_founding};
pub use change::Change;
pub use keyspace::{CreatePlan, create_keyspace, drop_keyspace, rename_keyspaces};
pub use shards::{
    SHARDS_OF_CLUSTER_MAX, SplitPlan, can_split, finish_split, split, split_waits_for,
};
pub use spec::{KeyspaceSpec, NAME_BYTES_MAX, SHARDS_MAX, validate_name};
pub use upgrade::{add_founding, upgrade};

use crate::catalog::{Record, RecordKey};

/// Holds while the record is as it was at `revision`; with `None`, while there is no such record.
fn unchanged(key: &RecordKey, revision: Option<Revision>) -> Compare {
    let target = match revision {
        Some(revision) => CompareTarget::Mod(revision),
        None => CompareTarget::Version(0),
    };
    Compare { key: key.to_bytes(), end: KeyEnd::Single, target, relation: Relation::Equal }
}

fn put(record: &Record) -> TxnStep {
    let (key, value) = (record.key().to_bytes(), record.encode());
    TxnStep::Put(PutOp { key, value, ..PutOp::default() })
}

fn delete(key: &RecordKey) -> TxnStep {
    TxnStep::Delete(DeleteOp { key: key.to_bytes(), end: KeyEnd::Single, prev_kv: false })
}

pub(crate) fn not_bootstrapped() -> Failure {
    Failure::new(
        Code::NoLeader,
        "the cluster has no catalog yet: its first records are being written",
    )
    .with_happened(Happened::No)
}
