//! Plans the regions of nodes and the region policies of keyspaces.

use atoll_api::TxnOp;
use atoll_base::{Code, Failure, KeyspaceId, NodeId, Role, ShardId};

use super::keyspace::create_counted_as;
use super::spec::check_replicas;
use crate::catalog::{KeyspaceRecord, Record};
use crate::placement;

use super::{CreatePlan, KeyspaceSpec, in_sync, set, unchanged};
use crate::catalog::balance::{Pin, ShardPolicy};
use crate::catalog::check::check_relocation;
use crate::catalog::region::{Region, RegionPolicy};
use crate::catalog::{Catalog, RecordKey};
use crate::descriptor::{Protocol, votes};
use crate::placement::{Rules, SURVIVAL_MIN, regional};

/// Plans to record the region of a node; `None` if it is recorded.
///
/// # Errors
/// `NotFound`; `InvalidArgument` if the node has replicas and another region.
pub fn set_region(
    catalog: &Catalog,
    id: NodeId,
    region: Option<&Region>,
) -> Result<Option<TxnOp>, Failure> {
    if catalog.node(id).is_none() {
        return Err(Failure::new(Code::NotFound, format!("node {id} is not in the cluster")));
    }
    if catalog.balance().region(id) == region {
        return Ok(None);
    }
    check_relocation(catalog, id, region)
        .map_err(|why| Failure::new(Code::InvalidArgument, why))?;
    let mut txn = TxnOp::default();
    set(&mut txn, &catalog.balance().regions, id.0, region);
    Ok(Some(txn))
}

/// Plans a keyspace together with its policy. To survive a region, it has by default three replicas
/// and, with primary-backup, a majority of them in sync.
///
/// # Errors
/// As [`in_sync::create_keyspace`]; `InvalidArgument` for a policy that contradicts itself or the
/// keyspace, `PreconditionFailed` naming the nodes that the cluster lacks.
pub fn create_keyspace(
    catalog: &Catalog,
    spec: &KeyspaceSpec,
    mut min_in_sync: Option<u32>,
    policy: &RegionPolicy,
) -> Result<CreatePlan, Failure> {
    let mut spec = spec.clone();
    if policy.survives_region {
        let replicas = *spec.replicas.get_or_insert(SURVIVAL_MIN as u32);
        if spec.protocol == Protocol::PrimaryBackup {
            let min = *min_in_sync.get_or_insert(replicas.div_ceil(2));
            check_in_sync(&spec.name, replicas, min)?;
        }
    }
    let plan = || create_counted_as(catalog, &spec, &spec.name, policy);
    let mut plan = min_in_sync.map_or_else(plan, |min| in_sync::with_minimum(&spec, min, plan))?;
    if !policy.is_empty() {
        set(&mut plan.txn, &catalog.balance().placements, plan.keyspace.id.0.into(), Some(policy));
    }
    Ok(plan)
}

/// Plans to give a keyspace a policy and to unpin its shards, which the balancer then moves. `None`
/// if nothing changes.
///
/// # Errors
/// `NotFound`; otherwise as [`create_keyspace`].
pub fn place(
    catalog: &Catalog,
    name: &str,
    policy: &RegionPolicy,
) -> Result<Option<TxnOp>, Failure> {
    let (at, records) = (catalog.require_keyspace(name)?, catalog.balance());
    let (id, mut txn) = (at.record.id, TxnOp::default());
    let old = records.placements.get(id.0.into());
    if old.is_none() && policy.is_empty() {
        return Ok(None);
    }
    // The same policy is accepted while nodes are missing, so that a caller can wait for it again.
    if old != Some(policy) {
        check(catalog, name, policy)?;
        set(&mut txn, &records.placements, id.0.into(), Some(policy));
    }
    unpin_shards(catalog, id, &mut txn);
    txn.compares.push(unchanged(&RecordKey::Keyspace(name.to_owned()), Some(at.revision)));
    Ok((!txn.then.is_empty()).then_some(txn))
}

/// Sets the number of replicas of a keyspace, and unpins its shards. The balancer then adds or
/// removes replicas. `None` if there is nothing to change.
///
/// # Errors
/// `NotFound`; `InvalidArgument` for a number that the protocol, the cluster, the minimum of
/// in-sync replicas or the region policy does not allow.
pub fn set_replicas(
    catalog: &Catalog,
    name: &str,
    replicas: u32,
) -> Result<Option<TxnOp>, Failure> {
    let at = catalog.require_keyspace(name)?;
    let KeyspaceRecord { id, protocol, .. } = at.record;
    let refuse = |why: String| {
        let text = format!("the replicas of keyspace {name} cannot be set: {why}");
        Failure::new(Code::InvalidArgument, text)
    };
    if id == KeyspaceId::SYSTEM {
        return Err(refuse(
            "change the members of shard 1 with atoll cluster add and remove".into(),
        ));
    }
    if name.starts_with("atoll.") {
        return Err(refuse(
            "Atoll manages it, and partitions follow their stream's keyspace".into(),
        ));
    }
    check_replicas(protocol, replicas, placement::loads(catalog).len()).map_err(refuse)?;
    let in_sync = catalog.shards_in(id, b"", None).filter_map(|it| catalog.in_sync(it.shard));
    let min_in_sync = in_sync.map(|it| it.min_in_sync).max();
    if let Some(min) = min_in_sync.filter(|min| *min > replicas) {
        return Err(refuse(format!("{replicas} replicas requested, min-in-sync is {min}")));
    }
    if let Some(policy) = catalog.region_policy(id) {
        check_policy(catalog, (name, protocol), (replicas as usize, min_in_sync), policy)?;
    }
    let (record, mut txn) = (at.record.with_exact_replicas(replicas), TxnOp::default());
    if record != at.record {
        txn.then.push(super::txn::put(&Record::Keyspace(record)));
    }
    unpin_shards(catalog, id, &mut txn);
    txn.compares.push(unchanged(&RecordKey::Keyspace(name.to_owned()), Some(at.revision)));
    txn.compares.extend(super::txn::unchanged_policy(catalog, id));
    Ok((!txn.then.is_empty()).then_some(txn))
}

fn unpin_shards(catalog: &Catalog, keyspace: KeyspaceId, txn: &mut TxnOp) {
    let records = catalog.balance();
    let shards =
        catalog.descriptors().filter(|d| !d.dropped && catalog.owner(d.keyspace) == keyspace);
    for shard in shards.map(|d| d.shard).filter(|it| records.shard(*it).pin != Pin::None) {
        let unpinned = ShardPolicy { pin: Pin::None, ..records.shard(shard) };
        set(txn, &records.shards, shard.0, Some(&unpinned));
    }
}

/// Checks that the cluster could place a new keyspace, which the error calls `name`.
///
/// # Errors
/// Those of [`create_keyspace`] that concern the policy.
pub fn check_new(
    catalog: &Catalog,
    (name, spec): (&str, &KeyspaceSpec),
    min_in_sync: Option<u32>,
    policy: &RegionPolicy,
) -> Result<(), Failure> {
    let replicas = spec.replicas_on(catalog.nodes().count())? as usize;
    check_policy(catalog, (name, spec.protocol), (replicas, min_in_sync), policy)
}

/// Checks that an existing keyspace can have the policy.
fn check(catalog: &Catalog, name: &str, policy: &RegionPolicy) -> Result<(), Failure> {
    let keyspace = &catalog.require_keyspace(name)?.record;
    let refuse = |text: String| Err(Failure::new(Code::InvalidArgument, text));
    if let Some((parent, _)) = catalog.stream_in(name) {
        return refuse(format!("keyspace {name} holds partitions and has the policy of {parent}"));
    }
    if keyspace.id == KeyspaceId::SYSTEM && policy.only.len() + policy.read_in.len() > 0 {
        let why = "every node has a copy of the catalog";
        return refuse(format!("keyspace {name} takes only --home and --survive: {why}"));
    }
    if policy.is_empty() {
        return Ok(());
    }
    if let Some((shard, node)) = witness_in_home(catalog, keyspace.id, policy) {
        let text = format!(
            "{name} can't be led in its home, where shard {shard} has only a witness: remove node \
             {node} from it first"
        );
        return Err(Failure::new(Code::PreconditionFailed, text));
    }
    let first = catalog.shards_in(keyspace.id, b"", None).next();
    let wanted = catalog.replicas_wanted(keyspace.id).unwrap_or_default();
    // A keyspace that waits for more nodes is judged as it is.
    let replicas = first.filter(|_| catalog.nodes().count() < wanted).map_or(wanted, votes);
    let min_in_sync = first.and_then(|it| catalog.in_sync(it.shard)).map(|set| set.min_in_sync);
    check_policy(catalog, (name, keyspace.protocol), (replicas, min_in_sync), policy)
}

/// A witness that has the home's share of the votes, so that no voter could move there.
fn witness_in_home(
    catalog: &Catalog,
    keyspace: KeyspaceId,
    policy: &RegionPolicy,
) -> Option<(ShardId, NodeId)> {
    let home = policy.home.as_ref().filter(|_| policy.survives_region)?;
    let mut shards =
        catalog.descriptors().filter(|d| !d.dropped && catalog.owner(d.keyspace) == keyspace);
    shards.find_map(|shard| {
        let in_home = |role| {
            let mut members = shard.members.iter().filter(|m| m.role == role).map(|m| m.node);
            members.find(|node| catalog.balance().region(*node) == Some(home))
        };
        Some(shard.shard).zip(in_home(Role::Witness)).filter(|_| in_home(Role::Voter).is_none())
    })
}

fn check_policy(
    catalog: &Catalog,
    (name, protocol): (&str, Protocol),
    (replicas, min_in_sync): (usize, Option<u32>),
    policy: &RegionPolicy,
) -> Result<(), Failure> {
    let rules = Rules { records: catalog.balance(), policy, replicas, is_explicit: true };
    regional::check(catalog, &rules, (name, protocol))?;
    let min_in_sync = min_in_sync.filter(|_| policy.survives_region);
    min_in_sync.map_or(Ok(()), |min| check_in_sync(name, replicas as u32, min))
}

/// The in-sync set must reach beyond any region, and be possible without any.
fn check_in_sync(name: &str, replicas: u32, min_in_sync: u32) -> Result<(), Failure> {
    let in_region = replicas.saturating_sub(1) / 2;
    let (least, most) = (in_region + 1, replicas - in_region);
    if in_region == 0 || (least..=most).contains(&min_in_sync) {
        return Ok(());
    }
    let text = format!(
        "{name} needs min-in-sync {least} to survive a region with {replicas} replicas, and has \
         {min_in_sync}"
    );
    Err(Failure::new(Code::InvalidArgument, text))
}
