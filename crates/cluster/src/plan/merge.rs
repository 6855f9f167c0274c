//! Two neighboring shards with the same members become one.
//!
//! ```text
//!              left                    right
//!   begin      Waiting                 Closing            the right shard stops serving
//!   commit     Absorbing, both ranges  Merged, dropped    when every member has that on disk
//!   finish     -                                          when a quorum has absorbed it
//! ```
//!
//! [`next`] derives each step from the catalog and the replicas' statuses, so any caller can
//! continue a merge. Before the commit it can be cancelled.

use atoll_api::TxnOp;
use atoll_base::{Code, Failure, LogIndex, NodeId, Role, ShardId, injected_bug};

use super::balance::{inherited_pin, with_pin};
use super::shards::{check_reshapable, quorum_waits_for};
use super::txn::{change, join};
use crate::catalog::Catalog;
use crate::catalog::balance::{Move, MoveReason};
use crate::descriptor::{Descriptor, Merge, ReplicaMember};
use crate::placement::Rules;
use crate::replica_status::{ReplicaStatus, ReportedState};

/// What a merge needs next.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Step {
    /// This transaction on the catalog.
    Change(TxnOp),
    /// Progress of these nodes.
    Wait(Vec<NodeId>),
    /// Nothing: it is finished or was cancelled.
    Done,
}

/// The two shards that meet at `key`; `None` if no shard begins there.
///
/// # Errors
/// `NotFound` for an unknown keyspace, `InvalidArgument` for the empty key, `PreconditionFailed`
/// for a keyspace that keeps its shards, `Overloaded` (retry) during another split or merge.
pub fn neighbors<'a>(
    catalog: &'a Catalog,
    keyspace: &str,
    key: &[u8],
) -> Result<Option<[&'a Descriptor; 2]>, Failure> {
    let id = catalog.require_keyspace(keyspace)?.record.id;
    let Some(left) = catalog.shard_before(id, key) else {
        let text = "shards can't be merged at the empty key: the first one begins there";
        return Err(Failure::new(Code::InvalidArgument, text));
    };
    check_reshapable(catalog, keyspace, left)?;
    let meets = |right: &&Descriptor| right.start == key && left.end.as_deref() == Some(key);
    let Some(right) = catalog.shard_of(id, key).filter(meets) else { return Ok(None) };
    check_reshapable(catalog, keyspace, right)?;
    Ok(Some([left, right]))
}

/// Plans to begin the merge of the shards that meet at `key`; `None` if no shard begins there.
///
/// # Errors
/// As [`neighbors`]; `PreconditionFailed` if their members differ.
pub fn begin(catalog: &Catalog, keyspace: &str, key: &[u8]) -> Result<Option<TxnOp>, Failure> {
    let Some([left, right]) = neighbors(catalog, keyspace, key)? else { return Ok(None) };
    let differing = only_in(left, right).chain(only_in(right, left));
    // A node with two roles is the cause: moves resolve all other differences.
    let is_in_one =
        |it: &&ReplicaMember| left.role_of(it.node).and(right.role_of(it.node)).is_none();
    if let Some(member) = differing.min_by_key(is_in_one) {
        let text = format!(
            "shards {} and {} can't be merged: node {} does not have the same role in both",
            left.shard, right.shard, member.node
        );
        return Err(Failure::new(Code::PreconditionFailed, text));
    }
    let waiting = with(left, Some(Merge::Waiting { right: right.shard }));
    Ok(Some(write(catalog, [waiting, with(right, Some(Merge::Closing { left: left.shard }))])))
}

/// A change that brings the members of two neighbors closer together.
#[derive(Clone, Copy, Debug)]
pub struct MemberStep<'a> {
    /// The shard that changes.
    pub shard: &'a Descriptor,
    /// The change.
    pub change: Move,
    /// The role that it concerns.
    pub role: Role,
}

/// The next change before two shards can merge. `right` moves to the nodes of `left`. If it then has
/// further voters or witnesses, `left` gets them too, so that no key loses a copy (CATALOG-5).
/// Witnesses stay a minority after each change.
pub fn next_move<'a>(
    catalog: &Catalog,
    left: &'a Descriptor,
    right: &'a Descriptor,
) -> Option<MemberStep<'a>> {
    if let Some((change, role)) =
        Rules::explicit(catalog, left.keyspace).and_then(|it| swap(&it, left, right))
    {
        return Some(MemberStep { shard: right, change, role });
    }
    // No move changes a role, so `begin` refuses these shards. A move could cost `right` a vote.
    if right.members.iter().any(|m| left.role_of(m.node).is_some_and(|role| role != m.role)) {
        return None;
    }
    [Role::Voter, Role::Witness, Role::Learner].into_iter().find_map(|role| {
        let find = |shard, other| only_in(shard, other).find(|m| m.role == role).map(|m| m.node);
        let (shard, from, to) = match (find(right, left), find(left, right)) {
            (None, None) => return None,
            (_, Some(to)) if role == Role::Learner => (right, None, Some(to)),
            (from, Some(to)) => (right, from, Some(to)),
            (Some(from), None) if role == Role::Learner || injected_bug!(MergeLowersCopies) => {
                (right, Some(from), None)
            }
            (Some(surplus), None) => (left, None, Some(surplus)),
        };
        Some(MemberStep { shard, change: Move { from, to, reason: MoveReason::Merge }, role })
    })
}

/// The exchange of a voter, or else of a permanent learner, that suits the region policy best.
fn swap(rules: &Rules<'_>, left: &Descriptor, right: &Descriptor) -> Option<(Move, Role)> {
    let reason = MoveReason::Merge;
    [Role::Voter, Role::Learner].into_iter().find_map(|role| {
        let sources = only_in(right, left).filter(|m| m.role == role);
        let pairs = sources.flat_map(|from| only_in(left, right).map(move |to| (from.node, to)));
        let pairs = pairs.filter(|(_, to)| {
            let is_promoted = role == Role::Voter && rules.is_reader(right, to.node);
            to.role == role && (right.role_of(to.node).is_none() || is_promoted)
        });
        let (from, to) = pairs
            .min_by_key(|(from, to)| rules.after(right, Some(*from), Some((to.node, role))))?;
        Some((Move { from: Some(from), to: Some(to.node), reason }, role))
    })
}

/// The members of `shard` that `other` does not have in the same role.
fn only_in<'a>(
    shard: &'a Descriptor,
    other: &'a Descriptor,
) -> impl Iterator<Item = &'a ReplicaMember> {
    shard.members.iter().filter(|member| other.role_of(member.node) != Some(member.role))
}

/// The left shards of all merges in progress.
pub fn unfinished(catalog: &Catalog) -> impl Iterator<Item = &Descriptor> {
    let live = catalog.descriptors().filter(|shard| !shard.dropped);
    live.filter(|shard| {
        matches!(shard.merge, Some(Merge::Waiting { .. } | Merge::Absorbing { .. }))
    })
}

/// The replicas whose statuses [`next`] needs.
#[must_use]
pub fn replicas(catalog: &Catalog, left: ShardId) -> Vec<(ShardId, NodeId)> {
    let right = closing(catalog, left).map(|[_, right]| right);
    let shards = catalog.live_shard(left).into_iter().chain(right);
    shards.flat_map(|shard| shard.members.iter().map(|m| (shard.shard, m.node))).collect()
}

/// The next step of the merge into `left`.
#[must_use]
pub fn next(catalog: &Catalog, left: ShardId, statuses: &[ReplicaStatus]) -> Step {
    if let Some([left, right]) = closing(catalog, left) {
        return commit(catalog, [left, right], statuses);
    }
    let is_absorbing = |left: &&Descriptor| matches!(left.merge, Some(Merge::Absorbing { .. }));
    let Some(left) = catalog.live_shard(left).filter(is_absorbing) else { return Step::Done };
    // Witnesses are a minority, so a majority includes a replica with data.
    let is_done =
        |s: &ReplicaStatus| s.shape_epoch >= left.epoch || s.state() == ReportedState::Witness;
    match quorum_waits_for(catalog, left, statuses, is_done) {
        missing if missing.is_empty() => Step::Change(write(catalog, [with(left, None)])),
        missing => Step::Wait(missing),
    }
}

/// Plans to cancel the merge into `left`; `None` if there is none, or it is committed.
#[must_use]
pub fn cancel(catalog: &Catalog, left: ShardId) -> Option<TxnOp> {
    Some(write(catalog, closing(catalog, left)?.map(|shard| with(shard, None))))
}

/// The right shard's log ends with the commit, so every member must have its final state on disk,
/// and a replica of the left shard to take it over.
fn commit(catalog: &Catalog, [left, right]: [&Descriptor; 2], statuses: &[ReplicaStatus]) -> Step {
    let is_ready = |node: NodeId| {
        let of = |shard| statuses.iter().find(|s| (s.shard, s.node) == (shard, node));
        of(right.shard).is_some_and(|status| status.shape_epoch == right.epoch)
            && of(left.shard).is_some_and(|status| status.persisted_index > LogIndex::ZERO)
    };
    let with_data = right.members.iter().filter(|m| m.role != Role::Witness).map(|m| m.node);
    let missing: Vec<NodeId> = with_data.filter(|node| !is_ready(*node)).collect();
    if !missing.is_empty() {
        return Step::Wait(missing);
    }
    let pin = with_pin(catalog, left.shard, inherited_pin(catalog, right), None);
    let absorbing = Some(Merge::Absorbing { right: right.shard, closed_at: right.epoch });
    let merged = Some(Merge::Merged { left: left.shard, absorbed_at: left.epoch.next() });
    let left = Descriptor { end: right.end.clone(), ..with(left, absorbing) };
    let mut txn = write(catalog, [Descriptor { dropped: true, ..with(right, merged) }, left]);
    txn.then.extend(super::in_sync::delete_record(catalog, right.shard));
    join(&mut txn, pin.unwrap_or_default());
    Step::Change(txn)
}

fn closing(catalog: &Catalog, left: ShardId) -> Option<[&Descriptor; 2]> {
    let left = catalog.live_shard(left)?;
    let Some(Merge::Waiting { right }) = left.merge else { return None };
    let right = catalog.live_shard(right)?;
    (right.merge == Some(Merge::Closing { left: left.shard })).then_some([left, right])
}

fn with(shard: &Descriptor, merge: Option<Merge>) -> Descriptor {
    Descriptor { merge, ..shard.clone() }
}

/// Writes these descriptors at their next epochs.
fn write<const N: usize>(catalog: &Catalog, shards: [Descriptor; N]) -> TxnOp {
    let mut txn = TxnOp::default();
    for shard in shards {
        join(&mut txn, change(catalog.shard(shard.shard).expect("it is from this catalog"), shard));
    }
    txn
}
