//! New keyspaces that take the voters and witnesses of an existing one: its replacement, and the
//! partitions of its streams.

use std::collections::BTreeMap;

use atoll_api::{TxnOp, TxnStep};
use atoll_base::{Failure, InSyncRecord, Incarnation, NodeId, Role, injected_bug};

use super::{CreatePlan, KeyspaceSpec, put, region};
use crate::catalog::balance::NodeMode;
use crate::catalog::region::RegionPolicy;
use crate::catalog::{Catalog, Record, ShardRecord};
use crate::descriptor::{Descriptor, Protocol, ReplicaMember, voters, votes};

/// Plans a keyspace that will replace the keyspace `name`, if its keys would otherwise lose copies
/// or give data to a witness (CATALOG-5). `None` if the plan of any new keyspace is as good.
///
/// # Errors
/// As [`region::create_keyspace`].
pub fn create_with_copies_of(
    catalog: &Catalog,
    name: &str,
    spec: &KeyspaceSpec,
    min_in_sync: Option<u32>,
    policy: &RegionPolicy,
) -> Result<Option<TxnOp>, Failure> {
    let mut plan = region::create_keyspace(catalog, spec, min_in_sync, policy)?;
    // Protocols need different numbers of replicas to survive the same failures.
    let Some(old) = catalog.keyspace(name).filter(|at| at.record.protocol == spec.protocol) else {
        return Ok(None);
    };
    let old = old.record.id;
    let usual = plan.shards.clone();
    let all_old: Vec<_> = catalog.shards_in(old, b"", None).collect();
    for shard in &mut plan.shards {
        let same_keys: Vec<_> = match shard.protocol.is_hashed() {
            true => all_old.iter().copied().filter(|it| overlap(it, shard)).collect(),
            false => catalog.shards_in(old, &shard.start, shard.end.as_deref()).collect(),
        };
        let models = same_keys.into_iter().map(|it| catalog.lasting_members(it));
        let model = models.max_by_key(|it| (count(it, Role::Voter), it.len())).unwrap_or_default();
        if count(&model, Role::Witness) > 0 || model.len() > votes(shard) {
            take_members(catalog, policy, shard, &model);
        }
    }
    if plan.shards == usual || injected_bug!(WitnessRestoredAsVoter) {
        return Ok(None);
    }
    // With a smaller goal, a drain would not replace the copies that were kept.
    let fewest = plan.shards.iter().map(votes).min().unwrap_or(0);
    let goal = catalog.replicas_wanted(old).unwrap_or(0).min(fewest) as u32;
    if spec.protocol != Protocol::Raft || !goal.is_multiple_of(2) {
        plan.keyspace.replicas = plan.keyspace.replicas.max(goal);
    }
    Ok(Some(with_changed_records(plan)))
}

/// Gives the shards of a new keyspace the witnesses of `model`, with its voters.
pub(super) fn with_witnesses_of(
    catalog: &Catalog,
    model: &Descriptor,
    mut plan: CreatePlan,
) -> TxnOp {
    let members = catalog.lasting_members(model);
    if count(&members, Role::Witness) == 0 {
        return plan.txn;
    }
    let policy = catalog.region_policy(model.keyspace).unwrap_or(RegionPolicy::NONE);
    plan.shards.iter_mut().for_each(|shard| take_members(catalog, policy, shard, &members));
    with_changed_records(plan)
}

/// Gives a new shard the members `model`. Other nodes stand in for those that are lost or that the
/// policy forbids. The shard keeps its own members if it would have too few voters.
fn take_members(
    catalog: &Catalog,
    policy: &RegionPolicy,
    shard: &mut Descriptor,
    model: &[ReplicaMember],
) {
    let records = catalog.balance();
    let is_usable =
        |node: &NodeId| !records.node(*node).is_lost && policy.allows(records.region(*node));
    let incarnation = Incarnation(shard.shard.0);
    let kept = model.iter().filter(|it| is_usable(&it.node));
    let mut members: Vec<_> = kept.map(|it| ReplicaMember { incarnation, ..*it }).collect();
    let is_automatic = |node: &NodeId| records.node(*node).mode == NodeMode::Automatic;
    let others = voters(shard).chain(catalog.nodes().map(|it| it.id));
    for node in others.filter(is_usable).filter(is_automatic) {
        let is_short = members.len() < model.len().max(votes(shard));
        if is_short && members.iter().all(|it| it.node != node) {
            members.push(ReplicaMember { node, incarnation, role: Role::Voter });
        }
    }
    let witnesses = count(&members, Role::Witness);
    let is_enough = witnesses > 0 || members.len() > votes(shard);
    if !is_enough || count(&members, Role::Voter) <= witnesses {
        return;
    }
    // The first member is the preferred leader.
    let leader = voters(shard).next();
    members.sort_by_key(|it| (it.role != Role::Voter, Some(it.node) != leader));
    let is_new = |it: &ReplicaMember| members.iter().all(|member| member.node != it.node);
    let readers = shard.members.iter().filter(|it| it.role == Role::Learner && is_new(it));
    let readers: Vec<_> = readers.copied().collect();
    shard.members = [members, readers].concat();
}

/// The transaction of a plan whose keyspace and descriptors were changed afterwards.
fn with_changed_records(plan: CreatePlan) -> TxnOp {
    let CreatePlan { mut txn, keyspace, shards } = plan;
    let shards: BTreeMap<_, _> = shards.into_iter().map(|it| (it.shard, it)).collect();
    for step in &mut txn.then {
        let TxnStep::Put(old) = step else { continue };
        let record = match Record::decode(&old.key, &old.value) {
            Ok(Some(Record::Keyspace(_))) => Record::Keyspace(keyspace.clone()),
            Ok(Some(Record::Shard(it))) => {
                let descriptor = shards[&it.descriptor.shard].clone();
                Record::Shard(ShardRecord { descriptor, ..it })
            }
            Ok(Some(Record::InSync(id, it))) => {
                Record::InSync(id, InSyncRecord { nodes: voters(&shards[&id]).collect(), ..it })
            }
            _ => continue,
        };
        *step = put(&record);
    }
    txn
}

fn count(members: &[ReplicaMember], role: Role) -> usize {
    members.iter().filter(|it| it.role == role).count()
}

fn overlap(a: &Descriptor, b: &Descriptor) -> bool {
    let begins_before_end_of =
        |it: &Descriptor, other: &Descriptor| other.end.as_ref().is_none_or(|end| it.start < end);
    begins_before_end_of(a, b) && begins_before_end_of(b, a)
}
