//! Plans to record, end and cancel operations.

use std::time::Duration;

use atoll_api::TxnOp;
use atoll_base::{Code, Failure, Happened, NodeId, Role, ShardId, injected_bug};

use super::balance::{update_node, with_pin};
use super::txn::unchanged_shard;
use super::{join, members, merge, set, unchanged};
use crate::catalog::balance::{MoveReason, NodeMode, Pin};
use crate::catalog::operation::{Goal, MemberGoal, Operation, Stage};
use crate::catalog::{Catalog, RecordKey};
use crate::descriptor::{Descriptor, Merge, Protocol};
use crate::placement::Rules;

/// Operations that run at once.
pub const RUNNING_MAX: usize = 32;
/// Records of operations. A new one replaces the one that ended first.
pub const RECORDS_MAX: usize = 64;

/// What submitting a goal needs.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Submission {
    /// Nothing: this operation has the same goal.
    Running(Operation),
    /// This transaction, which records the operation with this id.
    Record(u64, TxnOp),
}

/// Plans to record a goal. It replaces the operations that change the same node in the same shard.
///
/// # Errors
/// `Overloaded` (retry) at [`RUNNING_MAX`], `InvalidArgument` for an empty or oversized key.
pub fn submit(catalog: &Catalog, goal: &Goal, wait: Duration) -> Result<Submission, Failure> {
    if let Goal::Split(_, key) | Goal::Merge(_, key) = goal {
        super::shards::check_key(key)?;
    }
    let (records, table) = (catalog.balance(), &catalog.balance().operations);
    if let Some(same) = records.running().find(|it| it.goal == *goal) {
        return Ok(Submission::Running(same.clone()));
    }
    // Concurrent submissions choose the same id, so only one of them commits.
    let id = table.iter().last().map_or(1, |(id, _)| id.saturating_add(1));
    let (mut new, mut txn) =
        (Operation { id, ..Operation::new(goal.clone(), wait) }, TxnOp::default());
    for old in records.running() {
        let (&Goal::Members(a, only, _), &Goal::Members(b, shard, change)) = (&old.goal, goal)
        else {
            continue;
        };
        if a != b || shard.is_some_and(|shard| shard != only.unwrap_or(old.shard)) {
            continue;
        }
        let mut old = old.clone();
        if shard.is_some() {
            let is_member = catalog.live_shard(old.shard).is_some_and(|it| it.role_of(b).is_some());
            let stage = if is_member { old.stage } else { old.stage.min(Stage::Changed) };
            (new.shard, new.stage) = (old.shard, stage);
        }
        // A replica that is half added stays if the new operation continues with it.
        if shard.is_some() || change == MemberGoal::Promote {
            old.stage = Stage::Unchanged;
        }
        let text = format!("operation {} was replaced by operation {id}: {goal}", old.id);
        join(&mut txn, fail(catalog, old, text));
    }
    if txn.then.is_empty() && records.running().count() >= RUNNING_MAX {
        let text = format!("{RUNNING_MAX} operations are running: see atoll cluster operations");
        return Err(Failure::new(Code::Overloaded, text));
    }
    set(&mut txn, table, id, Some(&new));
    let ended = records.operations().filter(|it| it.outcome.is_some());
    let first = ended.min_by_key(|it| table.revision(it.id));
    if let Some(first) = first.filter(|_| records.operations().count() >= RECORDS_MAX) {
        set(&mut txn, table, first.id, None);
    }
    Ok(Submission::Record(id, txn))
}

/// Plans to cancel an operation; `None` if it has failed or is cancelled already. Shards that are
/// done stay as they are. The balancer undoes a change that waits for a silent node.
///
/// # Errors
/// `NotFound`; `PreconditionFailed` if it is done, or the keys of its shards are reassigned.
pub fn cancel(catalog: &Catalog, id: u64) -> Result<Option<TxnOp>, Failure> {
    let missing = || Failure::new(Code::NotFound, format!("operation {id} does not exist"));
    let operation = catalog.balance().operation(id).ok_or_else(missing)?;
    let is_committed = operation.stage > Stage::Unchanged
        && match &operation.goal {
            Goal::Members(..) => false,
            Goal::Split(..) => true,
            Goal::Merge(..) => merge::cancel(catalog, operation.shard).is_none(),
        };
    let why = match operation.outcome {
        Some(Err(_)) => return Ok(None),
        Some(Ok(())) => "it is done",
        None if is_committed => "it is committed and ends by itself",
        None => {
            let text = format!("operation {id} was cancelled");
            return Ok(Some(fail(catalog, operation.clone(), text)));
        }
    };
    Err(Failure::new(Code::PreconditionFailed, format!("operation {id} can't be cancelled: {why}")))
}

/// What the leader of shard 1 runs: the recorded operations, and the splits and merges that were
/// begun without a record.
#[must_use]
pub fn unfinished(catalog: &Catalog) -> Vec<Operation> {
    let mut all: Vec<Operation> = catalog.balance().running().cloned().collect();
    for left in catalog.resizing_shards() {
        let Some(name) = catalog.keyspace_name(left.keyspace) else { continue };
        let (goal, right): (fn(_, _) -> Goal, _) = match (left.child, left.merge) {
            (Some(child), _) => (Goal::Split, child),
            (_, Some(Merge::Waiting { right } | Merge::Absorbing { right, .. })) => {
                (Goal::Merge, right)
            }
            _ => continue,
        };
        let Some(right) = catalog.shard(right) else { continue };
        let goal = goal(name.to_owned(), right.record.descriptor.start.clone());
        if all.iter().all(|it| it.goal != goal) {
            let (shard, stage) = (left.shard, Stage::Changed);
            all.push(Operation { shard, stage, ..Operation::new(goal, Duration::MAX) });
        }
    }
    all
}

/// The shards that a goal concerns. Those of a split or merge are on both sides of its key. A goal
/// for all shards leaves out those whose region policy is against it.
#[must_use]
pub fn shards<'a>(catalog: &'a Catalog, goal: &Goal) -> Vec<&'a Descriptor> {
    match *goal {
        Goal::Members(_, Some(id), _) => catalog.live_shard(id).into_iter().collect(),
        Goal::Members(node, None, goal) => {
            let applies = |d: &&Descriptor| match goal {
                MemberGoal::Add(Role::Witness) => d.protocol == Protocol::Raft,
                MemberGoal::Promote => d.role_of(node).is_some_and(|role| role != Role::Witness),
                _ => true,
            };
            let is_allowed = |d: &&Descriptor| check_regions(catalog, d, node, goal).is_ok();
            catalog
                .descriptors()
                .filter(|d| !d.dropped)
                .filter(applies)
                .filter(is_allowed)
                .collect()
        }
        Goal::Split(ref name, ref key) | Goal::Merge(ref name, ref key) => {
            let id = catalog.keyspace(name).map(|at| at.record.id);
            let sides = id.map(|id| [catalog.shard_before(id, key), catalog.shard_of(id, key)]);
            sides.into_iter().flatten().flatten().collect()
        }
    }
}

/// Refuses a role that the region policy of the shard is against.
pub fn check_regions(
    catalog: &Catalog,
    shard: &Descriptor,
    node: NodeId,
    goal: MemberGoal,
) -> Result<(), Failure> {
    let role = match goal {
        MemberGoal::Add(role) => role,
        MemberGoal::Promote => Role::Voter,
        MemberGoal::Remove | MemberGoal::Lead => return Ok(()),
    };
    let rules = Rules::explicit(catalog, shard.keyspace);
    // A member that votes keeps its role.
    let rules = rules.filter(|_| !shard.role_of(node).is_some_and(Role::votes));
    rules.map_or(Ok(()), |rules| rules.check(shard, None, (node, role)))
}

/// The shards that the balancer moves only off draining and lost nodes: those that operations work
/// on, and those to whose nodes a neighbour is moving for a merge.
pub fn shards_in_use(catalog: &Catalog) -> impl Iterator<Item = ShardId> {
    let used = catalog.balance().running().flat_map(|it| match it.goal {
        Goal::Members(_, only, _) => vec![only.unwrap_or(it.shard)],
        _ => shards(catalog, &it.goal).iter().map(|d| d.shard).collect(),
    });
    let moves = catalog.balance().moves().filter(|(_, it)| it.reason == MoveReason::Merge);
    let right = moves.filter_map(|(id, _)| catalog.live_shard(id));
    used.chain(right.filter_map(|d| Some(catalog.shard_before(d.keyspace, &d.start)?.shard)))
}

/// The operation that has changed the members in the shard's descriptor, and waits for the group.
pub fn changing_members(catalog: &Catalog, shard: ShardId) -> Option<&Operation> {
    catalog.balance().running().find(|it| {
        matches!(it.goal, Goal::Members(..)) && it.shard == shard && it.stage > Stage::Unchanged
    })
}

/// Plans the last step of an operation. A failed one takes back what it has begun in its current
/// shard. A node that has become a learner or witness stays manual.
pub fn end(catalog: &Catalog, it: &mut Operation, outcome: Result<(), Failure>) -> TxnOp {
    let (is_done, is_begun) = (outcome.is_ok(), it.stage > Stage::Unchanged);
    it.outcome = Some(outcome.map_err(|failure| with_earlier_steps(it, failure)));
    let Goal::Members(node, only, goal) = it.goal else {
        let is_undone = matches!(it.goal, Goal::Merge(..)) && is_begun && !is_done;
        return merge::cancel(catalog, it.shard).filter(|_| is_undone).unwrap_or_default();
    };
    let mut txn = match (only, catalog.live_shard(it.shard)) {
        (Some(shard), _) if is_done && (is_begun || goal != MemberGoal::Remove) => {
            // The balancer must not undo the change.
            let pin = if goal == MemberGoal::Lead { Pin::Leader } else { Pin::Members };
            with_pin(catalog, shard, pin, None)
        }
        // Changes of the voters of a leaderless shard must not overlap.
        (_, Some(d)) if d.protocol.is_hashed() && d.role_of(node) == Some(Role::Voter) => None,
        // A promotion has this stage if it has replaced an addition. It is not taken back.
        (_, Some(d)) if goal == MemberGoal::Promote && d.role_of(node) == Some(Role::Voter) => None,
        _ if !is_done && it.stage == Stage::Added && !injected_bug!(CancelledMemberKept) => {
            Some(take_back(catalog, it.shard, node))
        }
        _ => None,
    }
    .unwrap_or_default();
    if let Some(was_manual) = it.was_manual {
        let is_manual = match goal {
            _ if !is_done => was_manual,
            MemberGoal::Add(role) => role != Role::Voter,
            _ => false,
        };
        let release = update_node(catalog, node, |policy| {
            if policy.mode == NodeMode::Manual && !is_manual {
                policy.mode = NodeMode::Automatic;
            }
            policy.is_auto_filled &= !is_done;
        });
        join(&mut txn, release.ok().flatten().unwrap_or_default());
    }
    txn
}

/// A change of members reports each step that changes a shard. Its failure takes back at most the
/// last shard's steps, and not even those if the shard needs the new vote.
fn with_earlier_steps(operation: &Operation, failure: Failure) -> Failure {
    let changes_members = matches!(operation.goal, Goal::Members(..));
    if changes_members && operation.reports > 0 && failure.happened == Happened::No {
        return failure.with_happened(Happened::Maybe);
    }
    failure
}

/// Removes a node that was half added, unless the shard needs its vote. A plan that keeps the node
/// holds only while its reason does.
fn take_back(catalog: &Catalog, shard: ShardId, node: NodeId) -> TxnOp {
    members::remove(catalog, shard, node).ok().flatten().unwrap_or_else(|| {
        let mut txn = unchanged_shard(catalog, shard);
        let in_sync = catalog.in_sync(shard).map(|it| it.revision);
        txn.compares.push(unchanged(&RecordKey::InSync(shard), in_sync));
        txn
    })
}

/// Adds the new state of an operation to its step, if it has a record.
pub fn with_record(catalog: &Catalog, operation: &Operation, mut txn: TxnOp) -> TxnOp {
    if operation.id != 0 {
        set(&mut txn, &catalog.balance().operations, operation.id, Some(operation));
    }
    txn
}

/// Plans to end an operation with this reason.
pub fn fail(catalog: &Catalog, mut operation: Operation, text: String) -> TxnOp {
    let txn = end(catalog, &mut operation, Err(Failure::new(Code::PreconditionFailed, text)));
    with_record(catalog, &operation, txn)
}
