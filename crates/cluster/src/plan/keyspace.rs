//! Creating and dropping keyspaces.

use atoll_api::{KeyEnd, TxnOp, TxnStep};
use atoll_base::{
    Code, Epoch, Failure, Incarnation, KeyspaceId, NodeId, Role, ShardId, injected_bug,
};
use bytes::Bytes;

use super::in_sync::{MIN_IN_SYNC_DEFAULT, first_record};
use super::shards::{check_room, check_room_in, count_shards, is_temporary};
use super::spec::{KeyspaceSpec, validate_name};
use super::txn::{change, compare, no_newer_among, no_newer_in};
use super::{delete, join, not_bootstrapped, put, unchanged};
use crate::catalog::balance::{KeyspacePolicy, Table};
use crate::catalog::partitions::Partitions;
use crate::catalog::quota::Quota;
use crate::catalog::region::{RegionPolicy, list};
use crate::catalog::{
    At, Catalog, KeyspaceRecord, NextRecord, Record, RecordKey, ShardRecord, StreamSubjects,
};
use crate::descriptor::{Descriptor, ReplicaMember};
use crate::placement::{self, Rules, regional};

/// Keyspaces that cannot be dropped.
const KEPT: [&str; 2] = ["system", "default"];

/// How to create a keyspace.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct CreatePlan {
    /// The transaction on shard 1.
    pub txn: TxnOp,
    /// The keyspace that it creates.
    pub keyspace: KeyspaceRecord,
    /// Its shards, in key order. Their first members are the preferred leaders.
    pub shards: Vec<Descriptor>,
}

/// Plans a new keyspace.
///
/// # Errors
/// `InvalidArgument` for a specification that cannot be met, `AlreadyExists`, as [`check_room`],
/// and `NoLeader` (retry) while the catalog has no records yet.
pub fn create_keyspace(catalog: &Catalog, spec: &KeyspaceSpec) -> Result<CreatePlan, Failure> {
    create_counted_as(catalog, spec, &spec.name, RegionPolicy::NONE)
}

/// Plans a keyspace whose shards count as those of the keyspace `owner`. They are placed by
/// `policy`, which the caller records.
pub(super) fn create_counted_as(
    catalog: &Catalog,
    spec: &KeyspaceSpec,
    owner: &str,
    policy: &RegionPolicy,
) -> Result<CreatePlan, Failure> {
    validate_name(&spec.name)?;
    if let Some(existing) = catalog.keyspace(&spec.name) {
        return Err(Failure::new(
            Code::AlreadyExists,
            format!("keyspace {} exists already, with id {}", spec.name, existing.record.id),
        ));
    }
    let next = catalog.next_ids().ok_or_else(not_bootstrapped)?;
    // A restore keeps the options in its backup.
    if spec.protocol.is_hashed()
        && spec.options != crate::ShardOptions::default()
        && !spec.name.starts_with("atoll.")
    {
        return Err(spec.refuse("a leaderless keyspace has neither lease reads nor history"));
    }
    let starts = spec.starts()?;
    check_room_in(catalog, owner, starts.len())?;
    let (records, mut loads) = (catalog.balance(), placement::loads(catalog));
    let (replicas, goal) = match policy.is_empty() {
        true => spec.first_replicas_and_goal(loads.len())?,
        false => spec.replicas_on(loads.len()).map(|replicas| (replicas, replicas))?,
    };
    let places = if policy.is_empty() {
        let voters = |nodes: Vec<NodeId>| nodes.into_iter().map(|it| (it, Role::Voter)).collect();
        let places = placement::place(starts.len(), replicas as usize, records, &mut loads);
        places.into_iter().map(voters).collect()
    } else {
        let rules = Rules { records, policy, replicas: replicas as usize, is_explicit: true };
        regional::check(catalog, &rules, (owner, spec.protocol))?;
        regional::place(&rules, starts.len(), &mut loads)
    };
    let keyspace = KeyspaceRecord {
        name: spec.name.clone(),
        id: next.record.keyspace,
        protocol: spec.protocol,
        replicas: goal,
        options: spec.options,
        unknown: Bytes::new(),
    };
    let shards = descriptors(&keyspace, next.record.shard, &starts, places);
    let mut txn = create_txn(next, &keyspace, &shards);
    txn.then.push(enable_auto_split(keyspace.id));
    Ok(CreatePlan { txn, keyspace, shards })
}

/// Plans what plain reads of a leaderless keyspace do with differing concurrent values. It returns
/// `None` if they do that already.
///
/// # Errors
/// `NotFound`; `Unsupported` for a strict keyspace.
pub fn set_last_writer_wins(
    catalog: &Catalog,
    name: &str,
    wins: bool,
) -> Result<Option<TxnOp>, Failure> {
    let at = catalog.require_keyspace(name)?;
    if !at.record.protocol.is_hashed() {
        let text = format!("keyspace {name} is strict, so its keys have no concurrent values");
        return Err(Failure::new(Code::Unsupported, text));
    }
    Ok((at.record.last_writer_wins() != wins).then(|| TxnOp {
        compares: vec![unchanged(&RecordKey::Keyspace(name.to_owned()), Some(at.revision))],
        then: vec![put(&Record::Keyspace(at.record.with_last_writer_wins(wins)))],
        ..TxnOp::default()
    }))
}

/// The step that lets a new keyspace split automatically.
pub(super) fn enable_auto_split(keyspace: KeyspaceId) -> TxnStep {
    let (table, id) = (Table::default(), keyspace.0.into());
    let policy = KeyspacePolicy { auto_split: true, target_shards: 0 };
    TxnStep::put(table.key(id), table.encode(id, &policy))
}

fn descriptors(
    keyspace: &KeyspaceRecord,
    first: ShardId,
    starts: &[Bytes],
    places: Vec<Vec<(NodeId, Role)>>,
) -> Vec<Descriptor> {
    let member = |i: usize, (node, role)| {
        let incarnation = Incarnation(first.0 + i as u64);
        ReplicaMember { node, incarnation, role }
    };
    let shard = |(i, nodes): (usize, Vec<(NodeId, Role)>)| Descriptor {
        shard: ShardId(first.0 + i as u64),
        keyspace: keyspace.id,
        start: starts[i].clone(),
        end: starts.get(i + 1).cloned(),
        epoch: Epoch(1),
        members: nodes.into_iter().map(|node| member(i, node)).collect(),
        protocol: keyspace.protocol,
        options: keyspace.options,
        dropped: false,
        parent: None,
        child: None,
        merge: None,
    };
    places.into_iter().enumerate().map(shard).collect()
}

fn create_txn(next: &At<NextRecord>, keyspace: &KeyspaceRecord, shards: &[Descriptor]) -> TxnOp {
    let after = NextRecord {
        keyspace: KeyspaceId(keyspace.id.0 + 1),
        shard: ShardId(next.record.shard.0 + shards.len() as u64),
        unknown: next.record.unknown.clone(),
    };
    let keyspace = Record::Keyspace(keyspace.clone());
    let compares =
        vec![unchanged(&keyspace.key(), None), unchanged(&RecordKey::Next, Some(next.revision))];
    let mut then = vec![put(&Record::Next(after)), put(&keyspace)];
    then.extend(shards.iter().map(|d| {
        put(&Record::Shard(ShardRecord { descriptor: d.clone(), unknown: Bytes::new() }))
    }));
    then.extend(shards.iter().filter_map(|shard| first_record(shard, MIN_IN_SYNC_DEFAULT)));
    TxnOp { compares, then, otherwise: Vec::new() }
}

/// Plans to drop a keyspace: deletes its record and marks its shards as dropped, which makes nodes
/// delete the data.
///
/// # Errors
/// `NotFound`, and `PreconditionFailed` for built-in keyspaces.
pub fn drop_keyspace(catalog: &Catalog, name: &str) -> Result<TxnOp, Failure> {
    if KEPT.contains(&name) {
        return Err(Failure::new(
            Code::PreconditionFailed,
            format!("keyspace {name} cannot be dropped: the cluster itself uses it"),
        ));
    }
    check_no_partitions(catalog, name)?;
    let keyspace = catalog.require_keyspace(name)?;
    let key = RecordKey::Keyspace(name.to_owned());
    let mut txn = TxnOp {
        compares: vec![unchanged(&key, Some(keyspace.revision))],
        then: vec![delete(&key)],
        otherwise: Vec::new(),
    };
    txn.then.extend(catalog.stream_subjects().plan_drop(name));
    if !injected_bug!(DropMissesNewSubjects) {
        txn.compares.push(StreamSubjects::no_newer_in(name, catalog.revision()));
    }
    drop_data(catalog, keyspace.record.id, &mut txn);
    Ok(txn)
}

fn check_no_partitions(catalog: &Catalog, name: &str) -> Result<(), Failure> {
    let Some((parent, stream)) = catalog.stream_in(name) else { return Ok(()) };
    let text = format!(
        "keyspace {name} holds the partitions of stream {} of {parent}, and is deleted with it",
        stream.escape_ascii()
    );
    Err(Failure::new(Code::PreconditionFailed, text))
}

/// Adds the steps that drop a keyspace's shards, partitioned streams and quota.
fn drop_data(catalog: &Catalog, keyspace: KeyspaceId, txn: &mut TxnOp) {
    drop_shards(catalog, keyspace, txn);
    super::quota::write(catalog, keyspace, Quota::default(), txn);
    for record in catalog.partitioned().iter().filter(|it| it.parent == keyspace) {
        drop_hidden(catalog, record, txn);
    }
}

/// Adds the steps that drop the record of a partitioned stream and its hidden keyspace.
pub(super) fn drop_hidden(catalog: &Catalog, record: &Partitions, txn: &mut TxnOp) {
    let key = Partitions::key(record.parent, &record.stream);
    txn.compares.push(compare(key.clone(), Some(record.revision)));
    txn.then.push(TxnStep::delete(key, KeyEnd::Single));
    if let Some(hidden) = catalog.keyspace(&record.keyspace_name()) {
        txn.then.push(delete(&RecordKey::Keyspace(hidden.record.name.clone())));
        drop_shards(catalog, hidden.record.id, txn);
    }
}

/// Adds the steps that mark a keyspace's shards as dropped.
fn drop_shards(catalog: &Catalog, keyspace: KeyspaceId, txn: &mut TxnOp) {
    for shard in catalog.shards_in(keyspace, b"", None) {
        let at = catalog.shard(shard.shard).expect("a shard in order is a shard of the catalog");
        // With long split keys, the transaction would not fit into a message.
        let dropped = Descriptor { dropped: true, start: Bytes::new(), end: None, ..shard.clone() };
        join(txn, change(at, dropped));
        txn.then.extend(super::in_sync::delete_record(catalog, shard.shard));
    }
}

/// As [`rename_keyspaces`], and the streams keep their subjects.
///
/// # Errors
/// As [`rename_keyspaces`].
pub fn rename_with_subjects(
    catalog: &Catalog,
    names: &[(String, String)],
) -> Result<TxnOp, Failure> {
    let mut txn = rename_keyspaces(catalog, names)?;
    for (from, to) in names {
        catalog.stream_subjects().plan_rename(from, to, catalog.revision(), &mut txn);
    }
    Ok(txn)
}

/// Plans to rename keyspaces, all at once: from the first name of each pair to the second. A
/// keyspace that has that name is dropped, and passes on its quota and its policy for splits.
/// The subjects of streams are stored by the name of their keyspace, and are left to the caller.
///
/// # Errors
/// `NotFound` for a keyspace that does not exist, `InvalidArgument` for a bad name, and
/// `PreconditionFailed` for the cluster's catalog, for a keyspace that may be stored in regions
/// which the replaced one forbids, and as [`check_room`].
pub fn rename_keyspaces(catalog: &Catalog, names: &[(String, String)]) -> Result<TxnOp, Failure> {
    let mut txn = TxnOp::default();
    for (from, to) in names {
        validate_name(to)?;
        if [from, to].contains(&&KEPT[0].to_owned()) {
            let text = format!("keyspace {} can't be renamed or replaced", KEPT[0]);
            return Err(Failure::new(Code::PreconditionFailed, text));
        }
        check_no_partitions(catalog, from).and(check_no_partitions(catalog, to))?;
        let renamed = catalog.require_keyspace(from)?;
        let replaced = catalog.keyspace(to);
        let (old, new) = (RecordKey::Keyspace(from.clone()), RecordKey::Keyspace(to.clone()));
        txn.compares.push(unchanged(&old, Some(renamed.revision)));
        txn.compares.push(unchanged(&new, replaced.map(|at| at.revision)));
        let mut record = KeyspaceRecord { name: to.clone(), ..renamed.record.clone() };
        txn.then.push(delete(&old));
        if replaced.is_some() {
            super::replacement::pass_on(catalog, to, &mut record, &mut txn);
        }
        txn.then.push(put(&Record::Keyspace(record)));
        if let Some(replaced) = replaced {
            check_replacement(catalog, &renamed.record, &replaced.record)?;
            let ids = [renamed.record.id, replaced.record.id].into_iter();
            txn.compares.extend(ids.filter_map(|id| super::txn::unchanged_policy(catalog, id)));
            drop_data(catalog, replaced.record.id, &mut txn);
        }
    }
    // A replaced keyspace may get a quota or a policy for splits meanwhile. One compare of each
    // kind serves all keyspaces, because a restore can fill the transaction.
    let replaced = names.iter().filter_map(|(_, to)| catalog.keyspace(to));
    let ids = replaced.map(|at| u64::from(at.record.id.0));
    if let Some((first, last)) = ids.clone().min().zip(ids.max()) {
        if !injected_bug!(ReplacementMissesNewQuota) {
            txn.compares.push(no_newer_in(catalog, &catalog.balance().quotas));
        }
        // A keyspace that is created meanwhile has a higher id, so its policy does not count.
        txn.compares.push(no_newer_among(catalog, &catalog.balance().keyspaces, first..last + 1));
    }
    let is_published = |name: &str| is_temporary(name) && names.iter().any(|it| it.0 == name);
    let replaced: Vec<&str> = names.iter().map(|(_, to)| to.as_str()).collect();
    check_room(catalog, count_shards(catalog, is_published), &replaced)?;
    Ok(txn)
}

/// Replacing a keyspace must not lift its restriction to some regions unnoticed.
fn check_replacement(
    catalog: &Catalog,
    new: &KeyspaceRecord,
    old: &KeyspaceRecord,
) -> Result<(), Failure> {
    let policy = |it: &KeyspaceRecord| catalog.region_policy(it.id).unwrap_or(RegionPolicy::NONE);
    if policy(new).is_within(policy(old)) {
        return Ok(());
    }
    let (new, name, only) = (&new.name, &old.name, list(&policy(old).only));
    let text = format!(
        "keyspace {name} is stored only in {only}, so {new} needs --only {only} to replace it"
    );
    Err(Failure::new(Code::PreconditionFailed, text))
}
