//! CATALOG-5: no write lowers the copies of a key, unless somebody has asked for that.
//!
//! The copies of a shard are its voters, and its votes, which include witnesses. A member does not
//! count while it is *provisional*: an operation is removing it, or would take it back if it failed.
//! So a removal or a cancel never lowers the count, and no other change can rely on that member.
//!
//! | the write | may lower the count |
//! |---|---|
//! | rewrites the record of a move | by the move's source, see [`may_drop_source`] |
//! | changes the record of an operation, splits or merges | not at all |
//! | has no record | by one voter's data, and by any votes |
//!
//! A write without a record is itself the request: the removal by a client that plans by itself, or
//! the undo of votes that the group has never given (BALANCE-5).

use atoll_base::{NodeId, Role, ShardId, injected_bug};

use super::Catalog;
use super::balance::{Move, MoveReason};
use super::operation::{Goal, MemberGoal, Operation, Stage};
use crate::descriptor::{Descriptor, ReplicaMember, voters};

impl Catalog {
    /// Whether a running operation removes the node from the shard, or would if it failed now.
    #[doc(hidden)]
    #[must_use]
    pub fn is_provisional(&self, shard: ShardId, node: NodeId) -> bool {
        self.balance().running().any(|it| it.may_remove(shard, node))
    }

    /// Whether the node is a learner of the shard that no move or operation waits for.
    #[doc(hidden)]
    #[must_use]
    pub fn is_read_replica(&self, shard: ShardId, node: NodeId) -> bool {
        let Some(descriptor) = self.live_shard(shard) else { return false };
        // Each change of a leaderless shard waits for all of its members.
        let waits_for_all = descriptor.protocol.is_hashed();
        let move_waits = |open: Move| waits_for_all || open.to == Some(node);
        let operation_waits = |operation: &Operation| {
            let Goal::Members(own, only, goal) = operation.goal else { return false };
            let adds_it = own == node && matches!(goal, MemberGoal::Add(_) | MemberGoal::Promote);
            (waits_for_all || adds_it) && only.is_none_or(|only| only == shard)
        };
        descriptor.role_of(node) == Some(Role::Learner)
            && !self.balance().move_of(shard).is_some_and(move_waits)
            && !self.balance().running().any(operation_waits)
    }

    /// The members that vote, and still do when the shard's move and its operations have ended.
    #[doc(hidden)]
    #[must_use]
    pub fn lasting_members(&self, shard: &Descriptor) -> Vec<ReplicaMember> {
        let is_replaced =
            |open: &Move| open.to.is_none_or(|to| shard.role_of(to).is_some_and(Role::votes));
        let source = self.balance().move_of(shard.shard).filter(is_replaced).and_then(|it| it.from);
        let lasts = |it: &ReplicaMember| {
            it.role.votes() && Some(it.node) != source && !self.is_provisional(shard.shard, it.node)
        };
        shard.members.iter().copied().filter(lasts).collect()
    }
}

impl Operation {
    /// Whether it removes the node from the shard, or would if it failed now.
    #[doc(hidden)]
    #[must_use]
    pub fn may_remove(&self, shard: ShardId, node: NodeId) -> bool {
        let Goal::Members(own, only, goal) = self.goal else { return false };
        let removes = goal == MemberGoal::Remove
            && only.is_none_or(|only| only == shard)
            && !injected_bug!(RemovalOutlastsMove);
        own == node && (removes || self.stage == Stage::Added && self.shard == shard)
    }
}

/// Compares each new descriptor with those that had its keys before.
pub(super) fn check(before: &Catalog, after: &Catalog) -> Result<(), String> {
    for new in after.changed_descriptors(before).filter(|it| !it.dropped) {
        let overlapping = before.shards_in(new.keyspace, &new.start, new.end.as_deref());
        // The shards of a leaderless keyspace keep their keys, and `shards_in` returns them all.
        let mut earlier: Vec<_> = before.live_shard(new.shard).into_iter().collect();
        if !new.protocol.is_hashed() {
            earlier.extend(overlapping.filter(|old| old.shard != new.shard));
        }
        earlier.into_iter().try_for_each(|old| check_keys([before, after], old, new))?;
    }
    Ok(())
}

/// Judges the keys that `old` has had and `new` has now.
fn check_keys(
    [before, after]: [&Catalog; 2],
    old: &Descriptor,
    new: &Descriptor,
) -> Result<(), String> {
    let counts = |node: NodeId| {
        !before.is_provisional(old.shard, node) && !before.is_provisional(new.shard, node)
    };
    let (had, has) = (Copies::of(old, counts), Copies::of(new, counts));
    if has.covers(had) {
        return Ok(());
    }
    let (id, records) = (new.shard, [before.balance(), after.balance()]);
    let step = records[1].move_of(id);
    let step = step.filter(|_| records[0].moves.revision(id.0) != records[1].moves.revision(id.0));
    let is_asked = match step {
        _ if old.shard != id => false,
        Some(open) => {
            let others = Copies::of(old, |node| counts(node) && Some(node) != open.from);
            has.covers(others) && may_drop_source(before, new, open, has)
        }
        None if !records[1].operations.differences(&records[0].operations).is_empty() => {
            injected_bug!(RemovalOutlastsMove)
        }
        None => voters(old).filter(|node| new.role_of(*node).is_none()).count() <= 1,
    };
    if is_asked {
        return Ok(());
    }
    Err(format!(
        "keys of shard {} would go from {} voters and {} votes to {} and {}, and no command has \
         asked for that",
        old.shard, had.voters, had.votes, has.voters, has.votes
    ))
}

/// Whether a move may leave the shard without its source, and so with the copies `has`.
fn may_drop_source(catalog: &Catalog, shard: &Descriptor, open: Move, has: Copies) -> bool {
    match (open.to, open.reason) {
        _ if injected_bug!(RemovedBeforeReplaced) => true,
        // The target has replaced the source.
        (Some(to), _) => {
            shard.role_of(to) == Some(Role::Voter) && !catalog.is_provisional(shard.shard, to)
        }
        // The balancer takes back what it has added.
        (None, MoveReason::Rollback) => true,
        (None, MoveReason::Merge) => injected_bug!(MergeLowersCopies),
        // The keyspace's goal asks for no more.
        (None, _) => catalog.replicas_wanted(shard.keyspace).is_some_and(|goal| has.votes >= goal),
    }
}

/// What keeps the keys of a shard safe.
#[derive(Clone, Copy)]
struct Copies {
    voters: usize,
    /// Voters and witnesses.
    votes: usize,
}

impl Copies {
    fn of(shard: &Descriptor, counts: impl Fn(NodeId) -> bool) -> Self {
        let voting = shard.members.iter().filter(|it| it.role.votes() && counts(it.node));
        let roles: Vec<Role> = voting.map(|it| it.role).collect();
        Self { voters: roles.iter().filter(|it| **it == Role::Voter).count(), votes: roles.len() }
    }

    fn covers(self, other: Self) -> bool {
        self.voters >= other.voters && self.votes >= other.votes
    }
}
