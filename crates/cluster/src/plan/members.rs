//! Plans single-step changes of a shard's members, and the addition and removal of nodes.
//!
//! A descriptor is the desired membership, and the shard's leader reconfigures its group to match.
//! The caller waits for that (`RequestBody::Members`) before the next step, so a group is at most
//! one step behind the catalog. Each function returns `None` if its step is done already, so a
//! repeated command resumes.

use atoll_api::{Compare, TxnOp};
use atoll_base::member::{Member, VOTERS_MAX};
use atoll_base::{Code, Failure, Feature, Incarnation, NodeId, Role, ShardId, injected_bug};

use super::txn::{change, set};
use super::{delete, join, unchanged, write};
use crate::auth::AuthMode;
use crate::catalog::balance::{Admission, NodeMode};
use crate::catalog::{At, Catalog, NodeRecord, Record, RecordKey, ShardRecord};
use crate::descriptor::{Descriptor, Protocol, ReplicaMember, votes};
use crate::placement::Rules;

/// Plans to give `node` a replica: a learner, which becomes a voter by [`promote`], or a witness,
/// which votes and holds no data. A node that has a replica already keeps its role.
///
/// # Errors
/// `NotFound` for an unknown shard or node, `InvalidArgument` for the role voter,
/// `PreconditionFailed` for a change between witness and data replica, for too many votes or
/// witnesses, or for a region in which the keyspace must not be stored.
pub fn add(
    catalog: &Catalog,
    shard: ShardId,
    node: NodeId,
    role: Role,
) -> Result<Option<TxnOp>, Failure> {
    if role == Role::Voter {
        let text =
            format!("node {node} can't begin as a voter of shard {shard}: add it, then promote it");
        return Err(Failure::new(Code::InvalidArgument, text));
    }
    let at = shard_of(catalog, shard)?;
    if role == Role::Witness && at.record.descriptor.protocol == Protocol::Leaderless {
        let text = format!("shard {shard} is leaderless: witnesses need --protocol raft");
        return Err(Failure::new(Code::Unsupported, text));
    }
    let record = node_of(catalog, node)?;
    if let Some(member) = at.record.descriptor.members.iter().find(|m| m.node == node) {
        let (is, becomes) = (member.role == Role::Witness, role == Role::Witness);
        let what = match (is, becomes) {
            (true, false) => "is a witness of",
            (false, true) => "holds data of",
            _ => return Ok(None),
        };
        let text = format!("node {node} {what} shard {shard}: remove it first");
        return Err(Failure::new(Code::PreconditionFailed, text));
    }
    check_format(catalog, &record.record)?;
    let mut descriptor = at.record.descriptor.clone();
    let policy = check_region(catalog, &descriptor, node)?;
    let incarnation = record.record.incarnation;
    descriptor.members.push(ReplicaMember { node, incarnation, role });
    super::in_sync::check_members(catalog, &descriptor)?;
    check_votes(&descriptor)?;
    // Conflicts with a concurrent removal of the node.
    let node_key = RecordKey::Node(node);
    let mut txn = change(at, descriptor);
    txn.compares.push(unchanged(&node_key, Some(record.revision)));
    txn.compares.extend(policy);
    Ok(Some(txn))
}

/// Plans to let a learner vote. The group makes it a voter once it has caught up.
///
/// # Errors
/// `NotFound` for an unknown shard, `PreconditionFailed` if the node is not a learner or there
/// would be too many votes.
pub fn promote(catalog: &Catalog, shard: ShardId, node: NodeId) -> Result<Option<TxnOp>, Failure> {
    let at = shard_of(catalog, shard)?;
    let mut descriptor = at.record.descriptor.clone();
    let found = descriptor.members.iter_mut().find(|m| m.node == node);
    let refuse = |text: String| Err(Failure::new(Code::PreconditionFailed, text));
    match found {
        Some(member) if member.role == Role::Voter => return Ok(None),
        Some(member) if member.role == Role::Learner => member.role = Role::Voter,
        Some(_) => {
            return refuse(format!(
                "node {node} is a witness of shard {shard}: it votes already and has no data"
            ));
        }
        None => {
            return refuse(format!("node {node} has no replica of shard {shard}: add it first"));
        }
    }
    check_votes(&descriptor)?;
    Ok(Some(change(at, descriptor)))
}

/// Plans to remove `node` from the group.
///
/// # Errors
/// `NotFound` for an unknown shard. For a member that votes, `PreconditionFailed` unless the
/// remaining voters with data outnumber the witnesses.
pub fn remove(catalog: &Catalog, shard: ShardId, node: NodeId) -> Result<Option<TxnOp>, Failure> {
    let at = shard_of(catalog, shard)?;
    let mut descriptor = at.record.descriptor.clone();
    let before = descriptor.members.len();
    descriptor.members.retain(|m| m.node != node);
    if descriptor.members.len() == before {
        return Ok(None);
    }
    // The voters stay as they are. If the node is in sync because its group has yet to follow an
    // earlier removal, the group keeps it for as long as it needs it.
    if at.record.descriptor.role_of(node) == Some(Role::Learner) {
        return Ok(Some(change(at, descriptor)));
    }
    if !descriptor.members.iter().any(|m| m.role == Role::Voter) {
        let text = format!(
            "node {node} can't leave shard {shard}: it holds the last vote with data, \
             add another first. If the node is down, start it or drop the keyspace"
        );
        return Err(Failure::new(Code::PreconditionFailed, text));
    }
    check_witnesses(&descriptor)?;
    super::in_sync::check_members(catalog, &descriptor)?;
    Ok(Some(change(at, descriptor)))
}

/// Plans to give `to` the role and the place of `from` in one step, which only Raft can follow.
pub fn replace(
    catalog: &Catalog,
    shard: ShardId,
    from: NodeId,
    to: NodeId,
) -> Result<Option<TxnOp>, Failure> {
    let (at, node) = (shard_of(catalog, shard)?, node_of(catalog, to)?);
    check_format(catalog, &node.record)?;
    let mut descriptor = at.record.descriptor.clone();
    let policy = check_region(catalog, &descriptor, to)?;
    descriptor.members.retain(|m| m.node != to);
    let Some(old) = descriptor.members.iter_mut().find(|m| m.node == from) else { return Ok(None) };
    (old.node, old.incarnation) = (to, node.record.incarnation);
    let mut txn = change(at, descriptor);
    txn.compares.push(unchanged(&RecordKey::Node(to), Some(node.revision)));
    txn.compares.extend(policy);
    Ok(Some(txn))
}

/// Plans to give the descriptor the members that its group has, which undoes a change that the group
/// has not made. Members that return come last, so none is the preferred leader.
pub fn restore(
    catalog: &Catalog,
    shard: ShardId,
    group: &[Member],
) -> Result<Option<TxnOp>, Failure> {
    let at = shard_of(catalog, shard)?;
    let old = &at.record.descriptor;
    let role_of = |node| group.iter().find(|it| it.node == node).map(|it| it.role);
    let kept =
        old.members.iter().filter_map(|m| Some(ReplicaMember { role: role_of(m.node)?, ..*m }));
    let mut descriptor = Descriptor { members: kept.collect(), ..old.clone() };
    let mut compares = Vec::new();
    for &Member { node, role } in group.iter().filter(|it| old.role_of(it.node).is_none()) {
        let Ok(known) = node_of(catalog, node) else { continue };
        descriptor.members.push(ReplicaMember {
            node,
            incarnation: known.record.incarnation,
            role,
        });
        // Conflicts with a concurrent removal of the node.
        compares.push(unchanged(&RecordKey::Node(node), Some(known.revision)));
    }
    if descriptor == *old {
        return Ok(None);
    }
    let mut txn = change(at, descriptor);
    txn.compares.extend(compares);
    Ok(Some(txn))
}

/// How many of this number of voters must work for the shard to serve.
pub fn quorum(catalog: &Catalog, shard: &Descriptor, voters: usize) -> usize {
    match shard.protocol {
        Protocol::PrimaryBackup => {
            catalog.in_sync(shard.shard).map_or(1, |record| record.min_in_sync.max(1) as usize)
        }
        _ => voters / 2 + 1,
    }
}

/// Whether the members that work can commit an entry: a majority, or the whole in-sync set.
pub fn can_commit(catalog: &Catalog, shard: &Descriptor, works: impl Fn(NodeId) -> bool) -> bool {
    if let Some(set) = catalog.in_sync(shard.shard) {
        let count = set.nodes.len();
        return count >= quorum(catalog, shard, count) && set.nodes.iter().all(|it| works(*it));
    }
    let voters = shard.members.iter().filter(|it| it.role.votes());
    voters.clone().filter(|it| works(it.node)).count() > voters.count() / 2
}

/// Plans to prefer `node` as the leader: it becomes the first member.
///
/// # Errors
/// `NotFound` for an unknown shard, `PreconditionFailed` if the node is not a voter, or outside
/// the home of the keyspace.
pub fn prefer(catalog: &Catalog, shard: ShardId, node: NodeId) -> Result<Option<TxnOp>, Failure> {
    let at = shard_of(catalog, shard)?;
    let mut descriptor = at.record.descriptor.clone();
    if descriptor.protocol == Protocol::Leaderless {
        return Err(crate::leaderless::unsupported(format!("shard {shard}"), "leaders"));
    }
    let place = descriptor.members.iter().position(|m| m.node == node);
    let role = place.map(|place| descriptor.members[place].role);
    let (Some(place), Some(Role::Voter)) = (place, role) else {
        let why = match role {
            Some(Role::Witness) => "is a witness",
            Some(_) => "is a learner",
            None => "is not a member",
        };
        let text = format!("node {node} can't lead shard {shard}: it {why}");
        return Err(Failure::new(Code::PreconditionFailed, text));
    };
    if place == 0 {
        return Ok(None);
    }
    if let Some(rules) = Rules::explicit(catalog, descriptor.keyspace)
        && let Some(home) = rules.policy.home.as_ref().filter(|_| !rules.is_home(node))
    {
        return Err(rules.refuse(&descriptor, node, format!("it is led in {home}")));
    }
    descriptor.members[..=place].rotate_right(1);
    Ok(Some(change(at, descriptor)))
}

/// Plans to delete the record of a node without replicas. Comparing `meta/next` makes it conflict
/// with the concurrent placement of new shards.
///
/// # Errors
/// `PreconditionFailed` while it is a member of a shard.
pub fn forget_node(catalog: &Catalog, node: NodeId) -> Result<Option<TxnOp>, Failure> {
    let Ok(at) = node_of(catalog, node) else { return Ok(None) };
    let holds = |d: &&Descriptor| !d.dropped && d.members.iter().any(|m| m.node == node);
    if let Some(held) = catalog.descriptors().find(holds) {
        let text = format!("node {node} can't be removed: it is a member of shard {}", held.shard);
        return Err(Failure::new(Code::PreconditionFailed, text));
    }
    let key = RecordKey::Node(node);
    let next = catalog.next_ids().map(|n| n.revision);
    let compares = vec![unchanged(&key, Some(at.revision)), unchanged(&RecordKey::Next, next)];
    Ok(Some(TxnOp { compares, then: vec![delete(&key)], otherwise: Vec::new() }))
}

/// Plans to record the addresses of a new or moved node. It may take the addresses of a draining or
/// lost node, which then has no client address.
///
/// # Errors
/// `InvalidArgument` for node 0, `AlreadyExists` where another node has one of its addresses, or
/// another data folder has its id.
pub fn put_node(catalog: &Catalog, record: &NodeRecord) -> Result<Option<TxnOp>, Failure> {
    if record.id.0 == 0 {
        return Err(Failure::new(Code::InvalidArgument, "node ids begin at 1, this is node 0"));
    }
    // A record without a founding id does not say which folder it is from.
    if record.founding().is_id() && catalog.has_other_folder(record.id, record.join_revision()) {
        let text =
            format!("node {} refused: another data folder has joined with its id", record.id);
        return Err(Failure::new(Code::AlreadyExists, text));
    }
    let mut txn = take_addresses(catalog, record)?;
    let known = node_of(catalog, record.id).ok();
    let mut new = record.clone();
    if let Some(at) = known {
        new.incarnation = new.incarnation.max(at.record.incarnation);
        new.unknown.clone_from(&at.record.unknown);
        if new.format() != record.format() {
            new = new.with_format(record.format());
        }
        if record.founding().is_id() {
            new = new.with_founding(record.founding()).with_nats_address(&record.nats_address());
        }
        if new == at.record {
            return Ok(None);
        }
    }
    join(&mut txn, write(&Record::Node(new), known.map(|at| at.revision)));
    let admissions = &catalog.balance().admissions;
    if admissions.get(record.id.0).is_some() {
        // Else another node could take the id after this one is removed.
        set(&mut txn, admissions, record.id.0, None);
    }
    Ok(Some(txn))
}

/// Plans the write whose revision becomes the join revision of a new data folder (FOUND-4). It
/// changes no value. Two folders that only read the catalog could see the same revision.
///
/// # Errors
/// `AlreadyExists` if a node has the id.
pub fn begin_join(catalog: &Catalog, node: NodeId) -> Result<TxnOp, Failure> {
    if catalog.node(node).is_some() {
        let text = format!("node {node} is in the cluster already");
        return Err(Failure::new(Code::AlreadyExists, text));
    }
    let no_catalog = || Failure::new(Code::NoLeader, "the cluster is not bootstrapped yet");
    let next = catalog.next_ids().ok_or_else(no_catalog)?;
    let mut txn = write(&Record::Next(next.record.clone()), Some(next.revision));
    txn.compares.push(unchanged(&RecordKey::Node(node), None));
    if injected_bug!(JoinOnlyReads) {
        txn.then.clear();
    }
    Ok(txn)
}

/// Plans to let a node join without a certificate, or to take that back.
///
/// # Errors
/// `AlreadyExists` for a node of the cluster.
pub fn admit(catalog: &Catalog, id: NodeId, may_join: bool) -> Result<Option<TxnOp>, Failure> {
    catalog.format().require_feature(Feature::Admissions)?;
    if catalog.node(id).is_some() {
        return Err(Failure::new(
            Code::AlreadyExists,
            format!("node {id} is in the cluster already"),
        ));
    }
    let (admissions, mut txn) = (&catalog.balance().admissions, TxnOp::default());
    set(&mut txn, admissions, id.0, may_join.then_some(&Admission));
    Ok((admissions.get(id.0).is_some() != may_join).then_some(txn))
}

/// Returns whether a node without a certificate needs the consent of `root` to join.
#[must_use]
pub fn needs_admission(catalog: &Catalog) -> bool {
    catalog.auth().mode == AuthMode::On && catalog.format().has(Feature::Admissions)
}

/// Clears the client address of nodes that `record` replaces. Their peer address may remain,
/// because peers check the node id when they connect.
fn take_addresses(catalog: &Catalog, record: &NodeRecord) -> Result<TxnOp, Failure> {
    let mut txn = TxnOp::default();
    for other in catalog.nodes().filter(|n| n.id != record.id && !n.client_address.is_empty()) {
        let (id, taken) = (other.id, [&other.client_address, &other.peer_address]);
        let wanted = [&record.client_address, &record.peer_address];
        let Some(address) = wanted.into_iter().find(|it| taken.contains(it)) else { continue };
        let policy = catalog.balance().node(id);
        if policy.mode != NodeMode::Draining && !policy.is_lost {
            let text = format!(
                "node {} refused: node {id} is at {address}; to replace it, run atoll cluster \
                 drain {id}",
                record.id
            );
            return Err(Failure::new(Code::AlreadyExists, text));
        }
        let (client_address, http_address) = (String::new(), String::new());
        let cleared = Record::Node(NodeRecord { client_address, http_address, ..other.clone() });
        join(&mut txn, write(&cleared, catalog.node_at(id).map(|at| at.revision)));
    }
    Ok(txn)
}

/// Refuses a node whose build can't read the cluster format. An initial member that has never
/// started is assumed to have the bootstrap build.
fn check_format(catalog: &Catalog, node: &NodeRecord) -> Result<(), Failure> {
    let (needed, has) = (catalog.format(), node.format());
    if has >= needed || node.incarnation == Incarnation::ZERO {
        return Ok(());
    }
    let text = format!(
        "node {} can't hold data: its build supports cluster format {has}, this cluster has \
         {needed}: start the node with a newer one",
        node.id
    );
    Err(Failure::new(Code::PreconditionFailed, text))
}

/// Refuses a node outside the keyspace's `only` (REGION-1). Returns the comparison that ties the
/// change to that policy.
fn check_region(
    catalog: &Catalog,
    shard: &Descriptor,
    node: NodeId,
) -> Result<Option<Compare>, Failure> {
    let rules = Rules::explicit(catalog, shard.keyspace);
    if let Some(rules) = rules.filter(|_| !injected_bug!(RepairIgnoresOnly)) {
        rules.check_allowed(shard, node)?;
    }
    Ok(super::txn::unchanged_policy(catalog, shard.keyspace))
}

fn shard_of(catalog: &Catalog, shard: ShardId) -> Result<&At<ShardRecord>, Failure> {
    let at = catalog.require_shard(shard)?;
    super::shards::check_no_split(catalog, &at.record.descriptor)?;
    Ok(at)
}

fn node_of(catalog: &Catalog, node: NodeId) -> Result<&At<NodeRecord>, Failure> {
    catalog.node_at(node).ok_or_else(|| {
        let text = format!("node {node} is not known to the cluster: start it with --join first");
        Failure::new(Code::NotFound, text)
    })
}

fn check_votes(descriptor: &Descriptor) -> Result<(), Failure> {
    let votes = votes(descriptor);
    if votes <= VOTERS_MAX {
        return check_witnesses(descriptor);
    }
    let shard = descriptor.shard;
    let text = format!("shard {shard} would have {votes} votes, limit {VOTERS_MAX}");
    Err(Failure::new(Code::PreconditionFailed, text))
}

/// Requires fewer witnesses than voters with data. Otherwise a majority could contain a single copy
/// of the data, and one voter with a witness is less available than one alone.
fn check_witnesses(descriptor: &Descriptor) -> Result<(), Failure> {
    let count = |role| descriptor.members.iter().filter(|m| m.role == role).count();
    let (witnesses, voters) = (count(Role::Witness), count(Role::Voter));
    if witnesses == 0 || witnesses < voters {
        return Ok(());
    }
    let shard = descriptor.shard;
    let text = format!(
        "shard {shard} would have witnesses: {witnesses}, voters with data: {voters}; \
         there must be more voters than witnesses"
    );
    Err(Failure::new(Code::PreconditionFailed, text))
}
