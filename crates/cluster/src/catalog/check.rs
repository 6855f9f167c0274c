//! What the leader of shard 1 checks before it proposes a write of the catalog.
//!
//! [`check_form`] needs only the command. [`check_change`] compares the catalog before and after
//! it, and judges only what changes, so that one bad record does not block all other changes.
//! Records of unknown kinds pass (CATALOG-4).

use std::collections::BTreeSet;

use atoll_api::{Compare, KeyEnd, KeyRange, Op, PutOp, Target, TxnOp, TxnStep};
use atoll_base::{ClusterFormat, Code, Failure, KeyspaceId, NodeId, Revision, Role, injected_bug};

use super::region::{Region, list};
use super::{Catalog, KeyspaceRecord, copies};
use crate::descriptor::Descriptor;
use crate::plan::{can_split, dropped, validate_name};
use crate::{auth, mapreduce};

/// Every record's key begins with one of these.
const PREFIXES: [&str; 9] = [
    "auth/",
    "balance/",
    "in_sync/",
    "keyspace/",
    "meta/",
    "node/",
    "partitions/",
    "shard/",
    "subjects/",
];
/// Puts of these records are valid whatever the other records are.
const INDEPENDENT: [&str; 3] = ["balance/", "in_sync/", "subjects/"];
/// Except for these.
const LOCATIONS: &str = "balance/region/";
/// The prefixes of the keyspaces that jobs, other loaders such as Spark, and restores fill.
pub(crate) const TEMPORARY: [&str; 3] = ["atoll.job.", "atoll.load.", "atoll.restore."];
const USE_COMMANDS: &str =
    "keyspace system holds the catalog; change it with atoll keyspace, cluster, user or role";

type Checked = Result<(), String>;

/// Checks that a command writes only records that decode, and only under a comparison.
///
/// # Errors
/// `PreconditionFailed` naming the key.
pub fn check_form(op: &Op) -> Result<(), Failure> {
    let command = op.describe();
    match command.target {
        _ if !command.is_allowed_in_catalog => Err(refused(USE_COMMANDS.to_owned())),
        Target::Txn(txn) => check_steps(txn).map_err(refused),
        Target::Delete(delete) if !has_records(&delete.key, &delete.end) => Ok(()),
        Target::Put(_) | Target::Delete(_) => Err(refused(USE_COMMANDS.to_owned())),
        // These write no key. The node refuses the parts of cross-shard transactions.
        Target::Shard | Target::Part(_) | Target::Name(_) | Target::Stream(_) => Ok(()),
    }
}

/// The transaction of a command, if it needs [`check_change`].
#[must_use]
pub fn change_of(op: &Op) -> Option<&TxnOp> {
    let is_independent = |step: &TxnStep| match step {
        TxnStep::Put(put) if put.key.starts_with(LOCATIONS.as_bytes()) => false,
        TxnStep::Put(put) => INDEPENDENT.iter().any(|it| put.key.starts_with(it.as_bytes())),
        TxnStep::ExpiringPut(..) | TxnStep::Increment(_) | TxnStep::Delete(_) => false,
        TxnStep::Range(_) | TxnStep::Stream(_) | TxnStep::Txn(_) => true,
    };
    match op.describe().target {
        Target::Txn(txn) if txn.any_step(|step| !is_independent(step)) => Some(txn),
        _ => None,
    }
}

/// Checks the effect of a transaction that has passed [`check_form`]. `holds` evaluates
/// comparisons in the state that `before` was read from.
///
/// # Errors
/// `PreconditionFailed` naming the broken rule, and those of `holds`.
pub fn check_change(
    before: &Catalog,
    txn: &TxnOp,
    holds: &dyn Fn(&[Compare]) -> Result<bool, Failure>,
) -> Result<(), Failure> {
    let mut after = before.clone();
    apply(&mut after, txn, holds)?;
    if before.cluster().is_none() {
        if after.cluster().is_none() && after != *before {
            return Err(crate::plan::not_bootstrapped());
        }
        return Ok(());
    }
    let rules = [check_meta, check_shards, check_keyspaces, check_regions, copies::check];
    rules.iter().try_for_each(|rule| rule(before, &after)).map_err(refused)?;
    after.auth.check_follows(&before.auth).map_err(|why| refused(why.to_owned()))
}

/// Whether the leader would accept the copies that a plan leaves (CATALOG-5).
#[must_use]
pub fn keeps_copies(before: &Catalog, plan: &TxnOp) -> bool {
    let mut after = before.clone();
    apply(&mut after, plan, &|_| Ok(true)).is_ok() && copies::check(before, &after).is_ok()
}

fn refused(why: String) -> Failure {
    Failure::new(Code::PreconditionFailed, format!("write of the catalog refused: {why}"))
}

fn has_records(start: &[u8], end: &KeyEnd) -> bool {
    PREFIXES
        .iter()
        .map(|it| it.as_bytes())
        .any(|it| start.starts_with(it) || end.contains(start, it))
}

fn check_steps(txn: &TxnOp) -> Checked {
    let is_compared = !txn.compares.is_empty() || injected_bug!(RecordNotCompared);
    for step in txn.own_steps() {
        let (key, end) = match step {
            TxnStep::Put(put) => (&put.key, &KeyEnd::Single),
            TxnStep::ExpiringPut(put, _) => {
                return Err(format!("record {} would expire", put.key.escape_ascii()));
            }
            TxnStep::Increment(increment) => {
                return Err(format!("record {} is not a number", increment.key.escape_ascii()));
            }
            TxnStep::Delete(delete) => (&delete.key, &delete.end),
            TxnStep::Txn(inner) => {
                check_steps(inner)?;
                continue;
            }
            TxnStep::Range(_) | TxnStep::Stream(_) => continue,
        };
        // Subjects are set without a comparison, and dropped by the prefix of their keyspace.
        let stream = key.strip_prefix(b"subjects/").filter(|name| name.contains(&b'/'));
        let is_allowed = match end {
            KeyEnd::Single => is_compared || stream.is_some(),
            end => is_compared && stream.is_some() && *end == KeyEnd::of_prefix(key),
        };
        if !is_allowed {
            return Err(format!("key {}: {USE_COMMANDS}", key.escape_ascii()));
        }
        if let TxnStep::Put(put) = step {
            check_put(put)?;
        }
    }
    Ok(())
}

fn check_put(put: &PutOp) -> Checked {
    let key = put.key.escape_ascii();
    if put.lease.is_some() {
        return Err(format!("record {key} would be deleted with its lease"));
    }
    if !auth::decodes(&put.key, &put.value) {
        return Err(format!("the value of {key} is not such a record"));
    }
    let decoded = Catalog::new().put(&put.key, &put.value, Revision::ZERO);
    decoded.map(drop).map_err(|error| error.to_string())
}

fn apply(
    catalog: &mut Catalog,
    txn: &TxnOp,
    holds: &dyn Fn(&[Compare]) -> Result<bool, Failure>,
) -> Result<(), Failure> {
    let revision = catalog.revision().next();
    for step in if holds(&txn.compares)? { &txn.then } else { &txn.otherwise } {
        match step {
            TxnStep::Put(put) | TxnStep::ExpiringPut(put, _) => {
                let changed = catalog.put(&put.key, &put.value, revision);
                let changed = changed.map_err(|error| refused(error.to_string()))?;
                // CATALOG-1: a view skips such a record, but the shard would store it.
                if changed.is_empty() && put.key.starts_with(b"shard/") {
                    let key = put.key.escape_ascii();
                    return Err(refused(format!("the epoch of {key} must rise")));
                }
            }
            // A malformed key is no record, and may be deleted.
            TxnStep::Delete(delete) => drop(catalog.delete(&delete.key, revision)),
            TxnStep::Txn(inner) => apply(catalog, inner, holds)?,
            // `check_steps` has refused increments.
            TxnStep::Increment(_) | TxnStep::Range(_) | TxnStep::Stream(_) => {}
        }
    }
    Ok(())
}

fn check_meta(before: &Catalog, after: &Catalog) -> Checked {
    let [old, new] = [before, after].map(|it| it.cluster().map(|cluster| cluster.cluster_id));
    let may_get_id = before.founding().is_some_and(|it| !it.is_id())
        && after.founding().is_some_and(|it| it.is_id());
    if old != new || before.founding() != after.founding() && !may_get_id {
        return Err("meta/cluster keeps the id of the cluster".to_owned());
    }
    let (old, new) = (before.format(), after.format());
    let max = after.nodes().map(|node| node.format()).fold(ClusterFormat::NEWEST, Ord::min);
    // A node of an older build is refused, whatever the catalog says.
    let max = max.max(ClusterFormat::OLDEST);
    if new != old && !(old..=max).contains(&new) {
        return Err(format!("format {new} can't follow {old}: all nodes support up to {max}"));
    }
    let [old, new] = [before, after].map(next_ids);
    if new.0 < old.0 || new.1 < old.1 {
        return Err("the ids in meta/next never go down".to_owned());
    }
    Ok(())
}

/// The next ids of a keyspace and of a shard.
fn next_ids(catalog: &Catalog) -> (u32, u64) {
    catalog.next_ids().map_or((0, 0), |at| (at.record.keyspace.0, at.record.shard.0))
}

fn check_shards(before: &Catalog, after: &Catalog) -> Checked {
    let mut concerned = after.shards.differences(&before.shards);
    let is_needed = |id| before.shard(id).is_some_and(|at| !dropped::is_unneeded(before, at));
    if let Some(id) = concerned.iter().find(|id| after.shard(***id).is_none() && is_needed(***id)) {
        return Err(format!("the record of shard {id} can't be deleted"));
    }
    concerned.extend(after.in_sync.differences(&before.in_sync));
    if after.nodes.differences(&before.nodes).into_iter().any(|id| after.node(*id).is_none()) {
        concerned.extend(after.shards.iter().map(|(id, _)| id));
    }
    for (id, at) in concerned.into_iter().filter_map(|id| Some((*id, after.shard(*id)?))) {
        let (old, new) = (before.shard(id), &at.record.descriptor);
        if old != Some(at) {
            let checked = check_shard([before, after], old.map(|at| &at.record.descriptor), new);
            checked.map_err(|why| format!("shard {id} {why}"))?;
        }
        if new.dropped {
            continue;
        }
        if before.in_sync(id).is_some() && after.in_sync(id).is_none() {
            return Err(format!("shard {id} needs its in-sync record"));
        }
        for node in new.members.iter().map(|it| it.node).filter(|it| after.node(*it).is_none()) {
            let is_added = old.is_none_or(|old| old.record.descriptor.role_of(node).is_none());
            if is_added || before.node(node).is_some() {
                return Err(format!("node {node}, a member of shard {id}, would have no record"));
            }
        }
    }
    Ok(())
}

/// The error continues a sentence that begins with the shard.
fn check_shard(
    [before, after]: [&Catalog; 2],
    old: Option<&Descriptor>,
    new: &Descriptor,
) -> Checked {
    let name = after.keyspace_name(new.keyspace);
    let nodes: BTreeSet<_> = new.members.iter().map(|member| member.node).collect();
    let has_data = |old: &Descriptor| {
        old.members.iter().any(|it| it.role != Role::Witness && nodes.contains(&it.node))
    };
    let why = match old {
        None if !(next_ids(before).1..next_ids(after).1).contains(&new.shard.0) => {
            "has an id that is not taken from meta/next"
        }
        None if new.parent.is_none() && new.keyspace.0 < next_ids(before).0 => {
            "is neither split off nor part of a new keyspace"
        }
        Some(old) if new.epoch <= old.epoch => {
            return Err(format!("is at epoch {}, which must rise", old.epoch));
        }
        Some(old) if old.dropped && !new.dropped => "is dropped",
        Some(old) if (old.keyspace, old.protocol) != (new.keyspace, new.protocol) => {
            "keeps its keyspace and protocol"
        }
        // Nodes would delete the data of the whole keyspace.
        _ if new.dropped && new.merged_into().is_none() && name.is_some() => {
            "can be dropped only with its keyspace"
        }
        _ if new.dropped => return Ok(()),
        Some(old) if old.start != new.start => "keeps its first key",
        Some(old) if old.end != new.end && name.is_some_and(|it| !can_split(it, new.protocol)) => {
            "belongs to a keyspace that keeps its shards"
        }
        Some(old) if !has_data(old) => "would lose all members that have its data",
        _ if nodes.len() < new.members.len() => "names a node twice",
        _ if new.members.iter().all(|member| member.role != Role::Voter) => "needs a voter",
        _ => return Ok(()),
    };
    Err(why.to_owned())
}

/// REGION-1, whatever planned the write and from whichever revision.
fn check_regions(before: &Catalog, after: &Catalog) -> Checked {
    let moved = after.balance.regions.differences(&before.balance.regions);
    for node in moved.into_iter().map(NodeId) {
        check_relocation(before, node, after.balance.region(node))?;
    }
    for new in after.changed_descriptors(before).filter(|it| !it.dropped) {
        let Some(policy) = after.region_policy(new.keyspace) else { continue };
        // A split copies nothing to another node.
        let old = before.live_shard(new.shard).or_else(|| before.live_shard(new.parent?));
        let is_added = |node: &NodeId| old.is_none_or(|old| old.role_of(*node).is_none());
        let mut added = new.members.iter().map(|member| member.node).filter(is_added);
        let outside = added.find(|node| !policy.allows(after.balance.region(*node)));
        if let Some(node) = outside.filter(|_| !injected_bug!(RepairIgnoresOnly)) {
            let (shard, only) = (new.shard, list(&policy.only));
            return Err(format!("shard {shard} is stored only in {only}, node {node} is outside"));
        }
    }
    Ok(())
}

fn check_keyspaces(before: &Catalog, after: &Catalog) -> Checked {
    if before.keyspace("system") != after.keyspace("system") {
        return Err("keyspace system can't be changed".to_owned());
    }
    let mut concerned = BTreeSet::new();
    for name in after.keyspaces.differences(&before.keyspaces) {
        if let Some(at) = after.keyspace(name) {
            let checked = check_keyspace([before, after], &at.record);
            checked.map_err(|why| format!("keyspace {name}: {why}"))?;
        }
        concerned
            .extend([before, after].iter().filter_map(|it| Some(it.keyspace(name)?.record.id)));
    }
    let changed: Vec<_> = after.changed_shards(before).collect();
    let [old, new] = [before, after]
        .map(|it| changed.iter().filter_map(|id| it.live_shard(*id)).collect::<Vec<_>>());
    concerned.extend(old.iter().chain(&new).map(|shard| shard.keyspace));
    for id in &concerned {
        let all = || covered_keys(*id, after.descriptors());
        let (holds, rule) = match [before, after].map(|it| it.keyspaces().any(|it| it.id == *id)) {
            [true, false] => (all().is_empty(), "be dropped with its record"),
            [false, true] => (all() == [KeyRange::ALL], "hold each key once"),
            // The other shards keep their keys.
            _ => {
                let [old, new] = [&old, &new].map(|it| covered_keys(*id, it.iter().copied()));
                (old == new, "hold each key once")
            }
        };
        if !holds {
            let name = after.keyspace_name(*id).or(before.keyspace_name(*id));
            let name = name.map_or(id.to_string(), str::to_owned);
            return Err(format!("the shards of keyspace {name} must {rule}"));
        }
    }
    Ok(())
}

fn check_keyspace([before, after]: [&Catalog; 2], record: &KeyspaceRecord) -> Checked {
    let KeyspaceRecord { name, id, protocol, .. } = record;
    validate_name(name).map_err(|failure| failure.message)?;
    let shards = || after.shards_in(*id, b"", None);
    let is_new = id.0 >= next_ids(before).0;
    let is_internal = TEMPORARY.iter().any(|prefix| name.starts_with(prefix))
        || after.partitioned.in_keyspace(*id).is_some_and(|it| it.keyspace_name() == *name)
        || name == mapreduce::KEYSPACE && !protocol.is_hashed() && shards().count() == 1;
    let why = if name.starts_with("atoll.") && !(is_new && is_internal) {
        // Backups leave such keyspaces out.
        "names that begin with \"atoll.\" are reserved"
    } else if id.0 >= next_ids(after).0 {
        "its id is not taken from meta/next"
    } else if after.keyspaces().any(|other| other.id == *id && other.name != *name) {
        "another keyspace has its id"
    } else if shards().any(|shard| shard.protocol != *protocol) {
        "its shards have another protocol"
    } else {
        return Ok(());
    };
    Err(why.to_owned())
}

/// The ranges of the live shards of a keyspace among `shards`, with adjacent ones joined.
fn covered_keys<'a>(
    keyspace: KeyspaceId,
    shards: impl Iterator<Item = &'a Descriptor>,
) -> Vec<KeyRange> {
    let mut shards: Vec<_> = shards.filter(|it| it.keyspace == keyspace && !it.dropped).collect();
    shards.sort_by(|a, b| a.start.cmp(&b.start));
    let mut ranges: Vec<KeyRange> = Vec::new();
    for range in shards.into_iter().map(Descriptor::range) {
        match ranges.last_mut() {
            Some(last) if last.end.as_ref() == Some(&range.start) && !range.is_empty() => {
                last.end = range.end
            }
            _ => ranges.push(range),
        }
    }
    ranges
}

/// Refuses another region for a node that has one and holds replicas.
pub(crate) fn check_relocation(
    catalog: &Catalog,
    id: NodeId,
    new: Option<&Region>,
) -> Result<(), String> {
    let Some(old) = catalog.balance().region(id).filter(|old| Some(*old) != new) else {
        return Ok(());
    };
    let is_member = catalog.descriptors().any(|it| !it.dropped && it.role_of(id).is_some());
    if !is_member && catalog.balance().moves().all(|(_, it)| it.from != Some(id)) {
        return Ok(());
    }
    let new = new.map_or("no region".to_owned(), |new| format!("region {new}"));
    Err(format!(
        "node {id} has replicas in region {old} and can't change to {new}: start it with --region \
         {old}, or drain it first (atoll cluster drain {id})"
    ))
}

#[cfg(test)]
mod tests {
    use atoll_api::DeleteOp;
    use atoll_base::{Epoch, NodeId, ShardId};

    use super::*;
    use crate::plan::test_catalog::{carry_out, cluster};
    use crate::plan::{self, KeyspaceSpec, members};

    fn refusal(catalog: &Catalog, txn: TxnOp) -> String {
        let checked = check_form(&Op::Txn(txn.clone()));
        checked.and_then(|()| check_change(catalog, &txn, &|_| Ok(true))).unwrap_err().message
    }

    #[test]
    fn invalid_descriptors_are_refused() {
        type Edit = fn(&mut Descriptor);
        let (mut catalog, mut present) = cluster(3);
        let last = catalog.live_shard(ShardId(2)).unwrap().members[2].node;
        let txn = members::prefer(&catalog, ShardId(2), last).unwrap().unwrap();
        assert!(carry_out(&mut catalog, &txn, &mut present));
        let cases: [(Edit, &str); 11] = [
            (|it| it.epoch = Epoch(0), "must rise"),
            (|it| it.epoch = Epoch(1), "must rise"),
            (|it| it.end = Some("m".into()), "hold each key once"),
            (|it| it.start = "m".into(), "keeps its first key"),
            (|it| it.dropped = true, "only with its keyspace"),
            (|it| it.keyspace = KeyspaceId::SYSTEM, "keeps its keyspace"),
            (|it| it.shard = ShardId(9), "meta/next"),
            (|it| it.members.clear(), "lose all members"),
            (|it| it.members[0].node = NodeId(9), "would have no record"),
            (|it| it.members[0] = it.members[1], "twice"),
            (|it| it.members.iter_mut().for_each(|m| m.role = Role::Learner), "needs a voter"),
        ];
        for (edit, expected) in cases {
            let at = catalog.shard(ShardId(2)).unwrap();
            let mut descriptor = at.record.descriptor.clone();
            edit(&mut descriptor);
            let text = refusal(&catalog, plan::txn::change(at, descriptor));
            assert!(text.contains(expected), "{expected}: {text}");
        }
    }

    #[test]
    fn needed_records_cannot_be_deleted_or_overwritten() {
        let (mut catalog, mut present) = cluster(3);
        let spec =
            KeyspaceSpec { protocol: crate::Protocol::PrimaryBackup, ..KeyspaceSpec::new("a") };
        let create = plan::create_keyspace(&catalog, &spec).unwrap().txn;
        assert!(carry_out(&mut catalog, &create, &mut present));
        for key in present.into_keys().filter(|key| !key.starts_with(b"balance/")) {
            let delete = DeleteOp { key: key.clone(), end: KeyEnd::Single, prev_kv: false };
            let put = PutOp { key, value: "x".into(), ..PutOp::default() };
            for step in [TxnStep::Delete(delete), TxnStep::Put(put)] {
                let text = refusal(&catalog, TxnOp { then: vec![step], ..create.clone() });
                assert!(!text.contains(USE_COMMANDS), "{text}");
            }
        }
    }
}
