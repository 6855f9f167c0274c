//! Changes of the balancer's records. Each function returns `None` when nothing changes.

use std::time::Duration;

use atoll_api::{Compare, CompareTarget, KeyEnd, Relation, TxnOp};
use atoll_base::{Code, Failure, KeyspaceId, NodeId, Role, ShardId, cov_mark};
use bytes::Bytes;

use super::txn::{compare, puts, unchanged, unchanged_shard};
use super::{SHARDS_MAX, SplitPlan, members, set};
use crate::catalog::balance::{
    BalanceSettings, KeyspacePolicy, Kind, Move, MoveReason, MoveRecord, NodePolicy, Pin,
    ShardPolicy, Table,
};
use crate::catalog::rebalance::{Limits, Step};
use crate::catalog::replica_goal::ReplicaGoal;
use crate::catalog::{Catalog, RecordKey};
use crate::copysets::Copysets;
use crate::descriptor::{Descriptor, votes};
use crate::knobs;
use crate::placement::Rules;

const SPLIT_SIZE_MIN: u64 = 64 << 10;
const MOVE_RATE_MIN: u64 = 256 << 10;
const REBALANCE_AFTER_MIN: Duration = Duration::from_millis(100);
const REPLACE_AFTER_MIN: Duration = Duration::from_secs(1);

type Planned = Result<Option<TxnOp>, Failure>;

/// Plans to change the settings.
///
/// # Errors
/// `InvalidArgument` naming a value and its limit.
pub fn update_settings(catalog: &Catalog, change: impl FnOnce(&mut BalanceSettings)) -> Planned {
    let mut new = catalog.balance().settings();
    change(&mut new);
    let refusal = if new.split_size < SPLIT_SIZE_MIN {
        format!("split size is {} bytes, minimum {SPLIT_SIZE_MIN}", new.split_size)
    } else if new.split_load == 0 {
        "split load is 0 requests per second, minimum 1".to_owned()
    } else if new.replace_after < REPLACE_AFTER_MIN {
        format!("replace-after is {:?}, minimum {REPLACE_AFTER_MIN:?}", new.replace_after)
    } else if (1..MOVE_RATE_MIN).contains(&new.move_rate) {
        let rate = new.move_rate;
        format!("move rate is {rate} bytes per second, minimum {MOVE_RATE_MIN}, or 0 for no limit")
    } else if new.rebalance_after < REBALANCE_AFTER_MIN {
        format!("rebalance-after is {:?}, minimum {REBALANCE_AFTER_MIN:?}", new.rebalance_after)
    } else {
        let records = catalog.balance();
        let mut txn = update(&records.settings, 0, |it| *it = new.with(Limits::default()));
        if new.limits() != records.settings().limits() {
            set(txn.get_or_insert_default(), &records.limits, 0, Some(&new.limits()));
        }
        return Ok(txn);
    };
    Err(Failure::new(Code::InvalidArgument, refusal))
}

/// Plans to change the policy of a node.
///
/// # Errors
/// `NotFound`.
pub fn update_node(catalog: &Catalog, id: NodeId, change: impl FnOnce(&mut NodePolicy)) -> Planned {
    if catalog.node(id).is_none() {
        return Err(Failure::new(Code::NotFound, format!("node {id} is not in the cluster")));
    }
    Ok(update(&catalog.balance().nodes, id.0, change))
}

/// Plans the policy of a hidden keyspace, for the transaction that gives it its name. If that
/// replaces a keyspace with a policy of its own, the rename passes that one on instead.
#[must_use]
pub fn restore_keyspace(
    catalog: &Catalog,
    (hidden, name): (&str, &str),
    policy: KeyspacePolicy,
) -> Option<TxnOp> {
    let keyspace = &catalog.keyspace(hidden)?.record;
    if !super::can_split(name, keyspace.protocol)
        || super::Settings::of(catalog, name).splits.is_some()
    {
        return None;
    }
    let policy = KeyspacePolicy { target_shards: policy.target_shards.min(SHARDS_MAX), ..policy };
    update(&catalog.balance().keyspaces, keyspace.id.0.into(), |it| *it = policy)
}

/// Plans to change the policy of a keyspace.
///
/// # Errors
/// `NotFound`, `InvalidArgument` for too many shards, `PreconditionFailed` for a keyspace that
/// keeps its shards.
pub fn update_keyspace(
    catalog: &Catalog,
    name: &str,
    change: impl FnOnce(&mut KeyspacePolicy),
) -> Planned {
    let at = catalog.require_keyspace(name)?;
    let keyspace = &at.record;
    if !super::can_split(name, keyspace.protocol) {
        let text = format!("keyspace {name} keeps its shards");
        return Err(Failure::new(Code::PreconditionFailed, text));
    }
    let mut new = catalog.balance().keyspace(keyspace.id);
    change(&mut new);
    if new.target_shards > SHARDS_MAX {
        let text = format!("{} shards requested, limit {SHARDS_MAX}", new.target_shards);
        return Err(Failure::new(Code::InvalidArgument, text));
    }
    let table = &catalog.balance().keyspaces;
    let mut planned = update(table, keyspace.id.0.into(), |it| *it = new);
    if let Some(txn) = &mut planned {
        // After a replacement, the name stands for a keyspace with another id.
        txn.compares.push(unchanged(&RecordKey::Keyspace(name.to_owned()), Some(at.revision)));
    }
    Ok(planned)
}

/// Plans the policy of the shard that a split creates. The balancer merges only what it has split off.
#[must_use]
pub fn child_policy(catalog: &Catalog, split: &SplitPlan, is_mergeable: bool) -> TxnOp {
    let policy = ShardPolicy { pin: inherited_pin(catalog, &split.parent), is_mergeable };
    let mut txn = TxnOp::default();
    if policy != ShardPolicy::default() {
        set(&mut txn, &catalog.balance().shards, split.child.shard.0, Some(&policy));
    }
    txn
}

/// The pin that follows the keys of `shard` through a split or merge: one without which the balancer
/// would remove copies (CATALOG-5). Any other pin stays behind, so that a growing keyspace spreads.
pub(super) fn inherited_pin(catalog: &Catalog, shard: &Descriptor) -> Pin {
    let has_spare_votes = match catalog.replica_goal(shard.keyspace) {
        Some(ReplicaGoal::Exactly(count)) => votes(shard) > count,
        _ => Rules::explicit(catalog, shard.keyspace)
            .is_some_and(|it| !it.policy.is_empty() && votes(shard) > it.replicas),
    };
    match catalog.balance().shard(shard.shard).pin {
        Pin::Members if has_spare_votes => Pin::Members,
        _ => Pin::None,
    }
}

/// Adds a pin to an operator's change of a shard, so that the balancer does not undo it.
#[must_use]
pub fn with_pin(catalog: &Catalog, shard: ShardId, pin: Pin, txn: Option<TxnOp>) -> Option<TxnOp> {
    let old = catalog.balance().shard(shard);
    if old.pin >= pin {
        return txn;
    }
    let mut txn = txn.unwrap_or_default();
    set(&mut txn, &catalog.balance().shards, shard.0, Some(&ShardPolicy { pin, ..old }));
    Some(txn)
}

/// Plans to remove a batch of pins.
#[must_use]
pub fn unpin(catalog: &Catalog) -> Option<TxnOp> {
    let (table, mut txn) = (&catalog.balance().shards, TxnOp::default());
    for (id, old) in
        table.iter().filter(|(_, it)| it.pin != Pin::None).take(knobs::balancer_records_per_txn())
    {
        set(&mut txn, table, id, Some(&ShardPolicy { pin: Pin::None, ..*old }));
    }
    (!txn.then.is_empty()).then_some(txn)
}

/// Plans the first step of a move, together with its record.
///
/// # Errors
/// As the functions of [`members`].
pub fn start_move(catalog: &Catalog, shard: &Descriptor, it: Move) -> Planned {
    start_move_as(catalog, shard, it, shard.role_after(it.from))
}

/// As [`start_move`], for a target that gets `role`.
pub fn start_move_as(catalog: &Catalog, shard: &Descriptor, it: Move, role: Role) -> Planned {
    let id = shard.shard;
    let is_reader =
        |to| Rules::of(catalog, shard.keyspace).is_some_and(|it| it.is_reader(shard, to));
    let step = match (it.from, it.to) {
        // A witness has nothing to copy.
        (Some(from), Some(to)) if shard.role_of(from) == Some(Role::Witness) => {
            members::replace(catalog, id, from, to)?
        }
        // A permanent learner has its copy.
        (_, Some(to)) if role == Role::Voter && is_reader(to) => Some(unchanged_shard(catalog, id)),
        (_, Some(to)) => members::add(catalog, id, to, Role::Learner)?,
        (Some(from), None) => members::remove(catalog, id, from)?,
        (None, None) => None,
    };
    let Some(mut txn) = step else { return Ok(None) };
    if let Some(to) = it.to {
        // The target's policy is compared either way: a drain and this step exclude each other.
        let nodes = &catalog.balance().nodes;
        if nodes.get(to.0).is_some_and(|it| it.is_auto_filled)
            || catalog.descriptors().any(|d| !d.dropped && d.role_of(to).is_some())
        {
            txn.compares.push(compare(nodes.key(to.0), nodes.revision(to.0)));
        } else {
            let policy = NodePolicy { is_auto_filled: true, ..catalog.balance().node(to) };
            set(&mut txn, nodes, to.0, Some(&policy));
        }
    }
    let record = MoveRecord { it, is_for_learner: role == Role::Learner && it.to.is_some() };
    set(&mut txn, &catalog.balance().moves, id.0, Some(&record));
    Ok(Some(txn))
}

/// Adds the record of a move to a change of the shard.
pub fn with_move(catalog: &Catalog, shard: ShardId, it: Move, mut txn: TxnOp) -> TxnOp {
    let record = MoveRecord { it, is_for_learner: false };
    set(&mut txn, &catalog.balance().moves, shard.0, Some(&record));
    txn
}

/// Marks a change as a step of the shard's open move, by writing the move's record again. The
/// leader of the catalog then judges the change by that move (CATALOG-5).
pub fn as_step_of_move(catalog: &Catalog, shard: ShardId, mut txn: TxnOp) -> TxnOp {
    let moves = &catalog.balance().moves;
    set(&mut txn, moves, shard.0, moves.get(shard.0));
    txn
}

/// Plans to roll back the shard's move, if `target` is its target and has not replaced the source
/// yet. A learner leaves at once. The rollback removes a voter when the shard can do without it.
pub fn abandon_move(catalog: &Catalog, shard: &Descriptor, target: NodeId) -> Option<TxnOp> {
    let id = shard.shard;
    let open = catalog.balance().move_of(id).filter(|it| it.to == Some(target))?;
    let has_source = open.from.is_some_and(|from| shard.role_of(from).is_some());
    let txn = match shard.role_of(target)? {
        Role::Learner => members::remove(catalog, id, target).ok()??,
        Role::Voter if has_source => unchanged_shard(catalog, id),
        Role::Voter | Role::Witness => return None,
    };
    cov_mark!("a move was rolled back for the removal of its target");
    let undo = Move { from: Some(target), to: None, reason: MoveReason::Rollback };
    Some(with_move(catalog, id, undo, txn))
}

/// How many moves are copying a replica to the node.
pub fn copies_to(catalog: &Catalog, node: NodeId) -> usize {
    let moves = catalog.balance().moves().filter(|(_, it)| it.to == Some(node));
    let shards = moves.filter_map(|(id, _)| catalog.live_shard(id));
    shards.filter(|shard| shard.role_of(node) == Some(Role::Learner)).count()
}

/// Makes the start of a move to `target` fail if another move starts first, and makes the later
/// start of a move to `target` fail if it was planned before. So [`copies_to`] is right for
/// planners that run side by side.
pub fn exclude_other_moves(catalog: &Catalog, target: NodeId, txn: &mut TxnOp) {
    const MOVES: &[u8] = b"balance/move/";
    txn.compares.push(Compare {
        key: Bytes::from_static(MOVES),
        end: KeyEnd::of_prefix(MOVES),
        target: CompareTarget::Mod(catalog.revision().next()),
        relation: Relation::Less,
    });
    // Each start compares the record of its target.
    let nodes = &catalog.balance().nodes;
    if !txn.then.iter().any(|step| puts(step, &nodes.key(target.0))) {
        set(txn, nodes, target.0, Some(&catalog.balance().node(target)));
    }
}

/// Makes a change of a shard replace the record of its last step.
pub fn set_step(catalog: &Catalog, shard: ShardId, step: Option<Step>, txn: &mut TxnOp) {
    let steps = &catalog.balance().steps;
    if step.as_ref() != steps.get(shard.0) {
        set(txn, steps, shard.0, step.as_ref());
    }
}

/// Plans to delete the records of the last steps of a batch of these shards.
pub fn delete_steps(catalog: &Catalog, shards: &[ShardId]) -> Option<TxnOp> {
    let mut txn = TxnOp::default();
    shards
        .iter()
        .take(knobs::balancer_records_per_txn())
        .for_each(|shard| set_step(catalog, *shard, None, &mut txn));
    (!txn.then.is_empty()).then_some(txn)
}

/// Plans to record a batch of the copysets that have changed, each of them whole.
pub fn record_copysets(catalog: &Catalog, copysets: &Copysets) -> Option<TxnOp> {
    let (table, mut txn) = (&catalog.balance().copysets, TxnOp::default());
    for (id, nodes) in copysets {
        if txn.then.len() < knobs::balancer_records_per_txn() {
            let changed = nodes.iter().filter(|node| table.get(node.0) != Some(id));
            changed
                .take(knobs::balancer_records_per_txn())
                .for_each(|node| set(&mut txn, table, node.0, Some(id)));
        }
    }
    (!txn.then.is_empty()).then_some(txn)
}

/// Plans to delete the record of a move, unless the shard has changed.
pub fn finish_move(catalog: &Catalog, shard: ShardId) -> TxnOp {
    let mut txn = unchanged_shard(catalog, shard);
    set(&mut txn, &catalog.balance().moves, shard.0, None);
    txn
}

/// Plans to delete a batch of records whose node, keyspace or shard no longer exists.
pub fn delete_orphans(catalog: &Catalog) -> Option<TxnOp> {
    fn sweep<T: Kind>(txn: &mut TxnOp, table: &Table<T>, exists: impl Fn(u64) -> bool) {
        for (id, _) in
            table.iter().filter(|(id, _)| !exists(*id)).take(knobs::balancer_records_per_txn())
        {
            set(txn, table, id, None);
        }
    }
    let (records, mut txn) = (catalog.balance(), TxnOp::default());
    let is_live = |id| catalog.live_shard(ShardId(id)).is_some();
    sweep(&mut txn, &records.nodes, |id| catalog.node(NodeId(id)).is_some());
    let has_name = |id| catalog.keyspace_name(KeyspaceId(id as u32)).is_some();
    sweep(&mut txn, &records.keyspaces, has_name);
    sweep(&mut txn, &records.shards, is_live);
    sweep(&mut txn, &records.moves, is_live);
    if txn.then.is_empty() {
        sweep(&mut txn, &records.copysets, |id| catalog.node(NodeId(id)).is_some());
        sweep(&mut txn, &records.steps, is_live);
        sweep(&mut txn, &records.regions, |id| catalog.node(NodeId(id)).is_some());
        sweep(&mut txn, &records.placements, has_name);
        sweep(&mut txn, &records.cleaned, |id| catalog.node(NodeId(id)).is_some());
    }
    (!txn.then.is_empty()).then_some(txn)
}

fn update<T: Kind + Default>(
    table: &Table<T>,
    id: u64,
    change: impl FnOnce(&mut T),
) -> Option<TxnOp> {
    let old = table.get(id).cloned().unwrap_or_default();
    let mut new = old.clone();
    change(&mut new);
    if new == old {
        return None;
    }
    let mut txn = TxnOp::default();
    set(&mut txn, table, id, Some(&new));
    Some(txn)
}
