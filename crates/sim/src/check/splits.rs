//! A split is finished only when a majority of the child's voters has persisted the child, or
//! with primary-backup its whole in-sync set: no other member can become its primary.
//!
//! Source: invariant SHARD-3 (`atoll_node`, module `split`). Afterwards the parent's log may be
//! compacted, so a member that loses power may be unable to recreate the child from it.

use atoll_api::{TxnOp, TxnStep};
use atoll_base::{NodeId, cov_mark};
use atoll_cluster::catalog::Record;
use atoll_cluster::{Catalog, Descriptor};
use atoll_raft::Role;
use atoll_state_machine::StateMachine;
use atoll_storage::MemEngine;

use super::{Violation, require};

/// The child of the split that a transaction on `catalog` finishes, if it does.
pub(crate) fn finished_by(txn: &TxnOp, catalog: &Catalog) -> Option<Descriptor> {
    txn.then.iter().find_map(|step| {
        let TxnStep::Put(put) = step else { return None };
        let Record::Shard(record) = Record::decode(&put.key, &put.value).ok()?? else {
            return None;
        };
        let new = record.descriptor;
        let old = catalog.live_shard(new.shard).filter(|old| old.epoch.next() == new.epoch)?;
        catalog.live_shard(old.child.filter(|_| new.child.is_none())?).cloned()
    })
}

/// As [`check`], but it suffices that each node of the child's in-sync set has it.
pub(crate) fn check_in<'a>(
    catalog: &Catalog,
    child: &Descriptor,
    engine_of: impl Fn(NodeId) -> &'a MemEngine,
) -> Result<(), Violation> {
    let is_persisted = |node: &NodeId| {
        // The set has a learner while the shard needs it to reach its minimum. That learner must
        // have the child on disk like a voter, and then the child survives with any member of the set.
        child.role_of(*node).is_some() && is_on_disk(child, engine_of(*node))
    };
    let by_majority = check(child, &engine_of);
    match catalog.in_sync(child.shard).filter(|_| by_majority.is_err()) {
        // Allowed by docs/design/sharding.md: "In a primary-backup shard the in-sync set is enough
        // for step 5"
        Some(set) if !set.nodes.is_empty() && set.nodes.iter().all(is_persisted) => {
            cov_mark!("exempt: a split was finished by its in-sync set");
            Ok(())
        }
        _ => by_majority,
    }
}

/// Checks the members' engines when the split that created `child` is about to be finished.
///
/// # Errors
/// When a power loss could take the child from half of its voters. Witnesses have no state to lose.
pub fn check<'a>(
    child: &Descriptor,
    engine_of: impl Fn(NodeId) -> &'a MemEngine,
) -> Result<(), Violation> {
    let is_persisted = |node| is_on_disk(child, engine_of(node));
    let voters = child.members.iter().filter(|member| member.role.votes());
    let (done, missing): (Vec<_>, Vec<_>) = voters
        .copied()
        .partition(|member| member.role == Role::Witness || is_persisted(member.node));
    require(done.len() > missing.len(), "splits", || {
        format!("SHARD-3: shard {} is split off, but not on disk at {missing:?}", child.shard)
    })
}

/// Whether the shard would survive a power loss.
pub(crate) fn is_on_disk(shard: &Descriptor, engine: &MemEngine) -> bool {
    StateMachine::is_stored(shard.shard, &engine.persisted_copy())
        .expect("reads from memory don't fail")
}
