//! Plans shard splits.
//!
//! [`split`] shortens the parent's range and adds the child's descriptor. The parent's leader then
//! proposes the split, and every replica creates the child locally. [`finish_split`] clears the
//! parent's `child` field once a quorum has the child on disk. Neither shard changes in between.

use atoll_api::{CHILD_START, TxnOp};
use atoll_base::{Code, Failure, KeyspaceId, NodeId, Retry, ShardId};
use bytes::Bytes;

use super::spec::{SPLIT_KEY_BYTES_MAX, can_split};
use super::txn::change;
use super::{not_bootstrapped, put, unchanged};
use crate::catalog::check::TEMPORARY;
use crate::catalog::{Catalog, NextRecord, Record, RecordKey, ShardRecord};
use crate::descriptor::{Descriptor, Protocol};
use crate::replica_status::ReplicaStatus;

/// The maximum number of shards in a cluster; dropped and merged ones don't count.
pub const SHARDS_OF_CLUSTER_MAX: usize = 10_000;

/// How to split a shard.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SplitPlan {
    /// The transaction on shard 1.
    pub txn: TxnOp,
    /// The parent after the split.
    pub parent: Descriptor,
    /// The new shard.
    pub child: Descriptor,
}

/// Plans a split at `key`; `None` if a shard already begins there.
///
/// # Errors
/// `NotFound` for an unknown keyspace, `InvalidArgument` for an empty or oversized key,
/// `PreconditionFailed` with the cause, `Overloaded` (retry) during a split, merge or move.
pub fn split(catalog: &Catalog, keyspace: &str, key: &Bytes) -> Result<Option<SplitPlan>, Failure> {
    let known = catalog.require_keyspace(keyspace)?;
    check_key(key)?;
    let Some(whole) = catalog.shard_of(known.record.id, key) else {
        let text = format!("no shard of keyspace {keyspace} holds the key at this moment");
        return Err(Failure::new(Code::StaleEpoch, text));
    };
    if whole.start == key {
        return Ok(None);
    }
    check_reshapable(catalog, keyspace, whole)?;
    check_shard_count(catalog)?;
    let next = catalog.next_ids().ok_or_else(not_bootstrapped)?;
    let at = catalog.shard(whole.shard).expect("a shard in order is a shard of the catalog");
    let parent = Descriptor {
        end: Some(key.clone()),
        child: Some(next.record.shard),
        epoch: whole.epoch.next(),
        ..whole.clone()
    };
    let child = parent.child_up_to(whole.end.clone()).expect("it was just named");
    let after = NextRecord { shard: ShardId(child.shard.0 + 1), ..next.record.clone() };
    let mut txn = change(at, Descriptor { epoch: whole.epoch, ..parent.clone() });
    txn.compares.push(unchanged(&RecordKey::Next, Some(next.revision)));
    let record = ShardRecord { descriptor: child.clone(), unknown: Bytes::new() };
    txn.then.extend([put(&Record::Next(after)), put(&Record::Shard(record))]);
    txn.then.extend(super::in_sync::child_record(catalog, &child));
    Ok(Some(SplitPlan { txn, parent, child }))
}

/// Plans to finish the split that created `child`; `None` if it is finished. A quorum of the
/// child's members must have it on disk.
///
/// # Errors
/// `NotFound` for an unknown child.
pub fn finish_split(catalog: &Catalog, child: ShardId) -> Result<Option<TxnOp>, Failure> {
    let parent = catalog.require_shard(child)?.record.descriptor.parent;
    let parent = parent.and_then(|parent| catalog.shard(parent));
    let unfinished = parent.filter(|at| at.record.descriptor.child == Some(child));
    Ok(unfinished.map(|at| change(at, Descriptor { child: None, ..at.record.descriptor.clone() })))
}

/// The members that a split waits for, given the child's statuses; none if it can be finished.
#[must_use]
pub fn split_waits_for(
    catalog: &Catalog,
    child: &Descriptor,
    statuses: &[ReplicaStatus],
) -> Vec<NodeId> {
    // A replica that lost its engine still reports the index at which its log begins.
    let is_done = |it: &ReplicaStatus| it.persisted_index >= CHILD_START && it.state().is_intact();
    quorum_waits_for(catalog, child, statuses, is_done)
}

/// The voting members that are not done, unless a majority is, or the whole in-sync set.
pub(super) fn quorum_waits_for(
    catalog: &Catalog,
    shard: &Descriptor,
    statuses: &[ReplicaStatus],
    is_done: impl Fn(&ReplicaStatus) -> bool,
) -> Vec<NodeId> {
    let voters = shard.members.iter().filter(|m| m.role.votes()).map(|m| m.node);
    let has =
        |node| statuses.iter().any(|s| (s.shard, s.node) == (shard.shard, node) && is_done(s));
    let (done, missing): (Vec<_>, Vec<_>) = voters.partition(|node| has(*node));
    let in_sync = catalog.in_sync(shard.shard);
    let is_set_done = in_sync.is_some_and(|record| record.nodes.iter().all(|node| has(*node)));
    if done.len() > missing.len() || is_set_done { Vec::new() } else { missing }
}

/// Refuses a shard that is part of an unfinished split or merge.
pub(super) fn check_no_split(catalog: &Catalog, shard: &Descriptor) -> Result<(), Failure> {
    if shard.merge.is_some() {
        return Err(busy(format!("shard {} is being merged", shard.shard)));
    }
    let parent = shard.parent.and_then(|parent| catalog.shard(parent));
    let parent = parent.map(|at| &at.record.descriptor).filter(|d| d.child == Some(shard.shard));
    let (from, to) = match (shard.child, parent) {
        (Some(child), _) => (shard.shard, child),
        (None, Some(parent)) => (parent.shard, shard.shard),
        (None, None) => return Ok(()),
    };
    Err(busy(format!("shard {to} is being split off shard {from}")))
}

fn busy(why: String) -> Failure {
    let retry = Retry::After(std::time::Duration::from_millis(100));
    Failure::new(Code::Overloaded, why + ": wait until that is finished").with_retry(retry)
}

pub(super) fn check_key(key: &Bytes) -> Result<(), Failure> {
    let text = match key.len() {
        0 => "a shard can't be split at the empty key: the first one begins there".to_owned(),
        length if length > SPLIT_KEY_BYTES_MAX => {
            format!("a split key has {length} bytes, limit {SPLIT_KEY_BYTES_MAX}")
        }
        _ => return Ok(()),
    };
    Err(Failure::new(Code::InvalidArgument, text))
}

/// Refuses a shard whose range can't change, temporarily or permanently.
pub(super) fn check_reshapable(
    catalog: &Catalog,
    name: &str,
    shard: &Descriptor,
) -> Result<(), Failure> {
    let refuse = |text: String| Err(Failure::new(Code::PreconditionFailed, text));
    if !can_split(name, Protocol::Raft) {
        return refuse(format!("keyspace {name} keeps its shards"));
    }
    if shard.protocol == Protocol::Leaderless {
        let protocol = shard.protocol.name();
        return refuse(format!("keyspace {name} is {protocol} and keeps its shards"));
    }
    // The new shard would inherit a learner without a move record.
    if catalog.balance().move_of(shard.shard).is_some() {
        return Err(busy(format!("a replica of shard {} is being moved", shard.shard)));
    }
    check_no_split(catalog, shard)
}

fn check_shard_count(catalog: &Catalog) -> Result<(), Failure> {
    let shards = catalog.descriptors().filter(|d| !d.dropped).count();
    if shards >= SHARDS_OF_CLUSTER_MAX {
        let text = format!("the cluster has {shards} shards, limit {SHARDS_OF_CLUSTER_MAX}");
        return Err(Failure::new(Code::PreconditionFailed, text));
    }
    Ok(())
}

/// Checks that the cluster has room for `added` shards after it has dropped the keyspaces
/// `replaced`.
///
/// The keyspaces that jobs and restores fill count only once they have their names, so a restore
/// can replace keyspaces in a full cluster.
///
/// # Errors
/// `PreconditionFailed` naming the limit.
pub fn check_room(catalog: &Catalog, added: usize, replaced: &[&str]) -> Result<(), Failure> {
    let freed = count_shards(catalog, |name| replaced.contains(&name));
    let kept = count_shards(catalog, |name| !is_temporary(name) && !replaced.contains(&name));
    if added <= freed { Ok(()) } else { check_total(kept + added, "") }
}

/// As [`check_room`] for a new keyspace. Temporary ones have the same limit among themselves.
pub(super) fn check_room_in(catalog: &Catalog, name: &str, added: usize) -> Result<(), Failure> {
    if !is_temporary(name) {
        return check_room(catalog, added, &[]);
    }
    check_total(count_shards(catalog, is_temporary) + added, " for unfinished jobs and restores")
}

pub(super) fn is_temporary(keyspace: &str) -> bool {
    TEMPORARY.iter().any(|prefix| keyspace.starts_with(prefix))
}

/// The live shards of some keyspaces, with the partitions of their streams.
pub(super) fn count_shards(catalog: &Catalog, is_counted: impl Fn(&str) -> bool) -> usize {
    let name = |id: KeyspaceId| {
        catalog.keyspace_name(catalog.partitioned().in_keyspace(id).map_or(id, |it| it.parent))
    };
    let counted = catalog.keyspaces().filter(|it| name(it.id).is_some_and(&is_counted));
    counted.map(|it| catalog.shards_in(it.id, b"", None).count()).sum()
}

fn check_total(shards: usize, which: &str) -> Result<(), Failure> {
    if shards <= SHARDS_OF_CLUSTER_MAX {
        return Ok(());
    }
    let text =
        format!("the cluster would have {shards} shards{which}, limit {SHARDS_OF_CLUSTER_MAX}");
    Err(Failure::new(Code::PreconditionFailed, text))
}
