//! Changes of the in-sync records of primary-backup shards.

use atoll_api::{Op, TxnOp, TxnStep};
use atoll_base::{Code, Failure, InSyncRecord, NodeId, Role, ShardId, injected_bug};

use super::{CreatePlan, KeyspaceSpec, delete, put, write};
use crate::catalog::{Catalog, Record, RecordKey};
use crate::descriptor::{Descriptor, Protocol, voters};

/// Unless the user asks for one, an acknowledged write is on two disks.
pub(super) const MIN_IN_SYNC_DEFAULT: u32 = 2;

/// Plans a primary-backup keyspace whose shards serve only with `min_in_sync` replicas in sync.
///
/// # Errors
/// As [`create_keyspace`](super::create_keyspace); `InvalidArgument` for another protocol, and for a
/// minimum that is zero or above the number of replicas.
pub fn create_keyspace(
    catalog: &Catalog,
    spec: &KeyspaceSpec,
    min_in_sync: u32,
) -> Result<CreatePlan, Failure> {
    with_minimum(spec, min_in_sync, || super::create_keyspace(catalog, spec))
}

/// Checks the minimum, and adds it to the plan of a new keyspace.
pub(super) fn with_minimum(
    spec: &KeyspaceSpec,
    min_in_sync: u32,
    plan: impl FnOnce() -> Result<CreatePlan, Failure>,
) -> Result<CreatePlan, Failure> {
    if spec.protocol != Protocol::PrimaryBackup {
        let protocol = spec.protocol.name();
        return Err(
            spec.refuse(format!("min-in-sync needs protocol primary-backup, not {protocol}"))
        );
    }
    let mut plan = plan()?;
    let replicas = plan.shards.first().map_or(0, |shard| voters(shard).count() as u32);
    if !(1..=replicas).contains(&min_in_sync) {
        let why =
            format!("min-in-sync is {min_in_sync}, {replicas} replicas allow 1 to {replicas}");
        return Err(spec.refuse(why));
    }
    set_minimum(&mut plan, min_in_sync);
    Ok(plan)
}

pub(super) fn set_minimum(plan: &mut CreatePlan, min_in_sync: u32) {
    let default = |shard| first_record(shard, MIN_IN_SYNC_DEFAULT);
    let defaults = Vec::from_iter(plan.shards.iter().filter_map(default));
    plan.txn.then.retain(|step| !defaults.contains(step));
    plan.txn.then.extend(plan.shards.iter().filter_map(|it| first_record(it, min_in_sync)));
}

/// Writes the record of a new shard, if it is a primary-backup shard. Nothing is committed yet, so
/// all its voters are in sync.
#[must_use]
pub fn first_record(shard: &Descriptor, min_in_sync: u32) -> Option<TxnStep> {
    let record = InSyncRecord { nodes: voters(shard).collect(), min_in_sync, ..Default::default() };
    (shard.protocol == Protocol::PrimaryBackup).then(|| put(&Record::InSync(shard.shard, record)))
}

/// Writes the record of a shard that is split off. A replica that has not applied the split has no
/// state in the child, and so cannot take over.
pub(super) fn child_record(catalog: &Catalog, child: &Descriptor) -> Option<TxnStep> {
    first_record(child, catalog.in_sync(child.parent?)?.min_in_sync)
}

/// Deletes the record of a shard that is dropped, if it has one.
pub(super) fn delete_record(catalog: &Catalog, shard: ShardId) -> Option<TxnStep> {
    catalog.in_sync(shard).map(|_| delete(&RecordKey::InSync(shard)))
}

/// One transaction for the requests of replicas of different shards. Each is a compare-and-set that
/// succeeds or fails on its own.
#[must_use]
pub fn update(requests: impl IntoIterator<Item = (ShardId, InSyncRecord)>) -> TxnOp {
    let then = requests.into_iter().map(|(shard, record)| TxnStep::Txn(replace(shard, record)));
    TxnOp { then: then.collect(), ..TxnOp::default() }
}

/// The compare-and-sets of a command that has only those of an [`update`].
#[must_use]
pub fn requests_of(op: &Op) -> Option<&[TxnStep]> {
    let Op::Txn(txn) = op else { return None };
    let is_record =
        |it: &TxnStep| matches!(it, TxnStep::Put(it) if it.key.starts_with(b"in_sync/"));
    let is_request = |it: &TxnStep| matches!(it, TxnStep::Txn(it) if it.then.iter().any(is_record));
    (!txn.then.is_empty() && txn.then.iter().all(is_request)).then_some(&txn.then)
}

/// Plans to make the replica on `from` the only one in sync, and so to lose the committed entries
/// that it lacks.
///
/// # Errors
/// `NotFound` for a shard that is not one of the keyspace, `Unsupported` for another protocol,
/// `PreconditionFailed` when `from` has no replica.
pub fn recover(
    catalog: &Catalog,
    keyspace: &str,
    shard: ShardId,
    from: NodeId,
) -> Result<TxnOp, Failure> {
    let found = catalog.shard(shard).map(|at| &at.record.descriptor);
    let found = found.filter(|d| !d.dropped && catalog.keyspace_name(d.keyspace) == Some(keyspace));
    let Some(descriptor) = found else {
        let text = format!("keyspace {keyspace} has no shard {shard}");
        return Err(Failure::new(Code::NotFound, text));
    };
    let Some(old) = catalog.in_sync(shard) else {
        let protocol = descriptor.protocol.name();
        let text = format!("recover needs protocol primary-backup, {keyspace} has {protocol}");
        return Err(Failure::new(Code::Unsupported, text));
    };
    if descriptor.members.iter().all(|member| member.node != from) {
        let text = format!("node {from} has no replica of shard {shard}");
        return Err(Failure::new(Code::PreconditionFailed, text));
    }
    if matches!(descriptor.merge, Some(crate::Merge::Closing { .. })) {
        // A recovery would change the state that the merge relies on.
        let text = format!("shard {shard} is being merged: retry when that has been cancelled");
        return Err(Failure::new(Code::Overloaded, text));
    }
    let (term, nodes) = (old.term.after_recovery(), [from].into());
    Ok(replace(shard, InSyncRecord { term, primary: None, nodes, request: 0, ..*old }))
}

/// Plans to take the backup on `node` out of an in-sync set that its primary must not shrink.
///
/// The remaining replicas have all committed entries, so nothing is lost. They commit their log,
/// but accept no request until the set has its minimum again. The new term makes the primary step
/// down, so that it does not acknowledge its pending writes.
#[must_use]
pub fn evict(catalog: &Catalog, shard: ShardId, node: NodeId) -> Option<TxnOp> {
    let old = catalog.in_sync(shard)?;
    let mut nodes = old.nodes.clone();
    let is_kept = nodes.len() <= old.min_in_sync as usize && old.primary? != node;
    (is_kept && nodes.remove(&node)).then(|| {
        let term = old.term.next();
        replace(shard, InSyncRecord { term, primary: None, nodes, request: 0, ..*old })
    })
}

/// Refuses new members of a primary-backup shard with which it could not serve.
pub(super) fn check_members(catalog: &Catalog, target: &Descriptor) -> Result<(), Failure> {
    let shard = target.shard;
    let Some(record) = catalog.in_sync(shard) else { return Ok(()) };
    let (count, min) = (voters(target).count(), record.min_in_sync as usize);
    let keeps_one = target.members.iter().any(|member| record.nodes.contains(&member.node));
    let held = catalog.shard(shard).map_or(&[][..], |at| &at.record.descriptor.members);
    let last = held.iter().map(|member| member.node).find(|node| record.nodes.contains(node));
    let text = if target.members.iter().any(|member| member.role == Role::Witness) {
        format!("shard {shard} is primary-backup: witnesses need protocol raft")
    } else if count < min {
        format!(
            "shard {shard} would have {count} replicas, min-in-sync is {min}: add another first"
        )
    } else if let Some(node) = last.filter(|_| !keeps_one) {
        format!("node {node} cannot be removed: it has the only in-sync replica of shard {shard}")
    } else {
        return Ok(());
    };
    Err(Failure::new(Code::PreconditionFailed, text))
}

fn replace(shard: ShardId, record: InSyncRecord) -> TxnOp {
    let revision = Some(record.revision);
    let mut txn = write(&Record::InSync(shard, record), revision);
    if injected_bug!(RecordNotCompared) {
        txn.compares.clear();
    }
    txn
}
