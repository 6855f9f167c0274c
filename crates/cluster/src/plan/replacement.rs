//! What a keyspace passes on to the one that replaces it: each setting that differs from the
//! default, and the copies and witnesses of its keys. The new keyspace keeps its own value of the
//! other settings.
//!
//! [`Settings::of`] names every field of the catalog that can describe a keyspace. So a new setting
//! does not compile until it is passed on, or listed there as something else.

use std::collections::BTreeMap;

use atoll_api::{TxnOp, TxnStep};
use atoll_base::{Failure, InSyncRecord, Incarnation, KeyspaceId, NodeId, Role, injected_bug};

use super::{CreatePlan, KeyspaceSpec, can_split, put, quota, region, set};
use crate::catalog::balance::{BalanceRecords, KeyspacePolicy, NodeMode};
use crate::catalog::quota::Quota;
use crate::catalog::region::RegionPolicy;
use crate::catalog::replica_goal::{BUILT_IN_REPLICAS, ReplicaGoal};
use crate::catalog::{Catalog, KeyspaceRecord, Record, ShardRecord};
use crate::descriptor::{Descriptor, Protocol, ReplicaMember, ShardOptions, voters, votes};

impl Catalog {
    /// The replicas that a backup or a replacement of a keyspace keeps: its goal, or what its
    /// shards have if an operator has added members to them all.
    #[must_use]
    pub fn replicas_to_keep(&self, keyspace: KeyspaceId) -> Option<u32> {
        let count = match self.replica_goal(keyspace)? {
            ReplicaGoal::Exactly(count) => Some(count),
            ReplicaGoal::AtLeast(_) | ReplicaGoal::BuiltIn(_) => {
                let fewest = self.shards_in(keyspace, b"", None).map(votes).min();
                self.replicas_wanted(keyspace).max(fewest)
            }
        };
        count.map(|count| count as u32)
    }
}

/// The settings of a keyspace in the catalog; `None` for one that has its default. The limits of
/// history are in the shards: see [`atoll_api::ShardHistory::settings`].
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct Settings {
    /// The replication protocol.
    pub protocol: Option<Protocol>,
    /// The number of replicas.
    pub replicas: Option<u32>,
    /// The minimum of in-sync replicas. With primary-backup it is always set, as `replicas` is.
    pub min_in_sync: Option<u32>,
    /// Whether reads use a leader lease.
    pub lease_reads: Option<bool>,
    /// The revisions of history that it was created with.
    pub history_revisions: Option<u64>,
    /// Where it is stored.
    pub regions: Option<RegionPolicy>,
    /// How it splits.
    pub splits: Option<KeyspacePolicy>,
    /// Its quota.
    pub quota: Option<Quota>,
}

impl Settings {
    /// The settings of the keyspace `name`; none if it does not exist.
    #[must_use]
    pub fn of(catalog: &Catalog, name: &str) -> Self {
        let Some(at) = catalog.keyspace(name) else { return Self::default() };
        let KeyspaceRecord { name: _, id, protocol, replicas, options, unknown: _ } = at.record;
        let ShardOptions { lease_reads, history_revisions } = options;
        let BalanceRecords {
            keyspaces,
            placements,
            quotas,
            // These describe the cluster, its nodes or single shards. A schedule names keyspaces.
            settings: _,
            nodes: _,
            shards: _,
            moves: _,
            operations: _,
            limits: _,
            copysets: _,
            steps: _,
            regions: _,
            cleaned: _,
            schedules: _,
        } = catalog.balance();
        // Added members can make a number that no new keyspace may have.
        let kept = catalog.replicas_to_keep(id).unwrap_or(replicas).min(protocol.replicas_max());
        let is_even = protocol == Protocol::Raft && kept.is_multiple_of(2);
        let kept = kept.saturating_sub(u32::from(is_even));
        let is_goal_chosen = match catalog.replica_goal(id) {
            Some(ReplicaGoal::Exactly(_)) => true,
            Some(ReplicaGoal::AtLeast(count)) => count != BUILT_IN_REPLICAS,
            Some(ReplicaGoal::BuiltIn(_)) | None => false,
        };
        // Primary-backup has another default, so its number and its minimum always go with it.
        let has_chosen_replicas = is_goal_chosen
            || kept as usize > BUILT_IN_REPLICAS
            || protocol == Protocol::PrimaryBackup;
        let in_sync = catalog.shards_in(id, b"", None).filter_map(|it| catalog.in_sync(it.shard));
        let splits = keyspaces.get(id.0.into()).copied();
        Self {
            protocol: Some(protocol).filter(|it| *it != Protocol::Raft),
            replicas: has_chosen_replicas.then_some(kept),
            min_in_sync: in_sync.map(|it| it.min_in_sync).max(),
            lease_reads: lease_reads.then_some(true),
            history_revisions: Some(history_revisions).filter(|it| *it != 0),
            regions: placements.get(id.0.into()).filter(|it| !it.is_empty()).cloned(),
            splits: splits.filter(|it| !it.auto_split || it.target_shards != 0),
            quota: quotas.get(id.0.into()).copied().filter(|it| *it != Quota::default()),
        }
    }

    /// The settings that the keyspace `name` passes on to a leaderless or a strict keyspace. Data
    /// and programs of one kind don't fit the other, so the other kind keeps its own protocol,
    /// replicas and shard options.
    #[must_use]
    pub fn passed_on(catalog: &Catalog, name: &str, to_leaderless: bool) -> Self {
        let all = Self::of(catalog, name);
        if all.protocol.is_some_and(Protocol::is_hashed) == to_leaderless {
            return all;
        }
        Self { regions: all.regions, splits: all.splits, quota: all.quota, ..Self::default() }
    }

    /// Puts the settings with which a keyspace is created into its specification. Returns its
    /// minimum of in-sync replicas and its region policy.
    #[must_use]
    pub fn apply_to(self, spec: &mut KeyspaceSpec) -> (Option<u32>, Option<RegionPolicy>) {
        let Self {
            protocol,
            replicas,
            min_in_sync,
            lease_reads,
            history_revisions,
            regions,
            // The rename passes these on.
            splits: _,
            quota: _,
        } = self;
        spec.protocol = protocol.unwrap_or(spec.protocol);
        spec.replicas = replicas.or(spec.replicas);
        spec.options.lease_reads = lease_reads.unwrap_or(spec.options.lease_reads);
        spec.options.history_revisions =
            history_revisions.unwrap_or(spec.options.history_revisions);
        (min_in_sync, regions)
    }
}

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

/// Passes on the settings of the keyspace `name` that can change at any time. The caller writes
/// the record `new`.
pub(super) fn pass_on(catalog: &Catalog, name: &str, new: &mut KeyspaceRecord, txn: &mut TxnOp) {
    // Unless the number is marked as the operator's, `default` would grow to three replicas.
    let goal = catalog.keyspace(name).and_then(|at| catalog.replica_goal(at.record.id));
    if goal == Some(ReplicaGoal::Exactly(new.replicas as usize)) {
        *new = new.with_exact_replicas(new.replicas);
    }
    let Settings { splits, quota, .. } = Settings::of(catalog, name);
    if let Some(quota) = quota {
        quota::write(catalog, new.id, quota, txn);
    }
    if let Some(splits) = splits.filter(|_| can_split(name, new.protocol)) {
        set(txn, &catalog.balance().keyspaces, new.id.0.into(), Some(&splits));
    }
}
