//! Keys keep their copies, unless a command has asked for fewer (CATALOG-5, BALANCE-1).
//!
//! Each range of keys has a floor: the most voters and votes that its group has confirmed. The
//! floor follows the keys through splits, merges and restores. The checker does not use the
//! product's rule.

use std::collections::{BTreeMap, BTreeSet};

use atoll_base::{NodeId, ShardId, cov_mark};
use atoll_cluster::catalog::balance::{Move, MoveReason};
use atoll_cluster::catalog::operation::{Goal, MemberGoal, Operation};
use atoll_cluster::{Catalog, Descriptor, ReplicaMember};
use atoll_raft::Role;

use crate::shape::SCRATCH;

/// The keyspace that the operator creates to replace the scratch keyspace, as a restore does.
pub(crate) const RESTORED: &str = "atoll.restore.scratch";

/// Checks every transaction of the catalog.
#[derive(Default, Debug)]
pub(crate) struct Floors {
    /// The floor of the keys that each shard holds now.
    floors: BTreeMap<ShardId, Copies>,
    /// Votes that are in a descriptor, and that the group may not have given yet.
    unconfirmed: BTreeSet<(ShardId, NodeId)>,
    /// Removals whose node has been the target of an unfinished move of this shard. They ask for
    /// the end of that move, and not for fewer copies.
    removals_of_targets: BTreeSet<(u64, ShardId)>,
}

#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
struct Copies {
    voters: usize,
    /// Voters and witnesses.
    votes: usize,
}

impl Copies {
    fn of(shard: &Descriptor, counts: impl Fn(NodeId) -> bool) -> Self {
        let members = || shard.members.iter().filter(|it| counts(it.node));
        let voters = members().filter(|it| it.role == Role::Voter).count();
        Self { voters, votes: members().filter(|it| it.role.votes()).count() }
    }

    fn each(self, other: Self, choose: fn(usize, usize) -> usize) -> Self {
        Self { voters: choose(self.voters, other.voters), votes: choose(self.votes, other.votes) }
    }
}

impl Floors {
    /// `step` is the operation whose record the transaction has changed.
    pub(crate) fn observe(
        &mut self,
        [before, after]: [&Catalog; 2],
        step: Option<&Operation>,
    ) -> Result<(), String> {
        self.note_removals_of_targets(after);
        let mut changed = Vec::new();
        for new in after.changed_descriptors(before).filter(|it| !it.dropped) {
            changed.push((new, self.check_keys([before, after], new)?));
        }
        for (new, floor) in changed {
            self.floors.insert(new.shard, floor);
            self.raise_floor(after, new.shard);
        }
        for (shard, node) in confirmed([before, after], step) {
            self.unconfirmed.remove(&(shard, node));
            self.raise_floor(after, shard);
        }
        Ok(())
    }

    fn note_removals_of_targets(&mut self, catalog: &Catalog) {
        for (id, open) in catalog.balance().moves() {
            let Some((shard, to)) = catalog.live_shard(id).zip(open.to) else { continue };
            let has_source = open.from.is_some_and(|from| shard.role_of(from).is_some());
            if has_source || shard.role_of(to) == Some(Role::Learner) {
                self.removals_of_targets.extend(removals(catalog, id, to).map(|it| (it, id)));
            }
        }
    }

    /// Returns the floor of the keys of a new descriptor.
    fn check_keys(
        &mut self,
        [before, after]: [&Catalog; 2],
        new: &Descriptor,
    ) -> Result<Copies, String> {
        let (id, old) = (new.shard, before.live_shard(new.shard));
        if old.is_none() && after.keyspace_name(new.keyspace) == Some(RESTORED) {
            self.check_restored(before, new)?;
        }
        let floors = with_keys_of(before, new).filter_map(|it| self.floors.get(&it.shard));
        let mut floor = floors.fold(Copies::default(), |all, it| all.each(*it, Ord::max));
        if let Some(old) = old {
            let added = voting(new).filter(|it| old.role_of(it.node) != Some(it.role));
            self.unconfirmed.extend(added.map(|it| (id, it.node)));
            let mut gone = voting(old).filter(|it| new.role_of(it.node).is_none());
            if gone.any(|it| self.is_asked([before, after], new, it.node)) {
                floor = floor.each(self.lasting(before, new), Ord::min);
            }
        }
        let has = Copies::of(new, |_| true);
        if has.each(floor, Ord::max) != has {
            let (what, now, earlier) = match has.voters < floor.voters {
                true => ("copies", has.voters, floor.voters),
                false => ("votes", has.votes, floor.votes),
            };
            return Err(format!(
                "CATALOG-5: keys have {now} {what}, and had {earlier}; they are in shard {id}"
            ));
        }
        Ok(floor)
    }

    /// Whether the shard was asked to go on without the vote of `node`.
    fn is_asked(&self, [before, after]: [&Catalog; 2], new: &Descriptor, node: NodeId) -> bool {
        let id = new.shard;
        if removals(before, id, node).any(|it| !self.removals_of_targets.contains(&(it, id))) {
            return true;
        }
        let is_removal = |it: &Move| it.from == Some(node) && it.to.is_none();
        let Some(open) = after.balance().move_of(id).filter(is_removal) else { return false };
        let changes_role = |it: &Operation| match it.goal {
            Goal::Members(of, _, MemberGoal::Add(role)) => of == node && role != Role::Voter,
            _ => false,
        };
        let staying = Copies::of(new, |it| removals(before, id, it).next().is_none());
        let has_goal = after.replicas_wanted(new.keyspace).is_some_and(|it| staying.votes >= it);
        match open.reason {
            // Allowed by docs/design/membership.md: "a node that the balancer has filled becomes a
            // learner or a witness"
            MoveReason::Rollback if before.balance().running().any(changes_role) => {
                cov_mark!("exempt: a filled node became a learner or witness");
                true
            }
            // Allowed by docs/design/membership.md: "the shard keeps as many votes as its keyspace's
            // goal"
            MoveReason::Drain | MoveReason::Repair | MoveReason::Zone if has_goal => {
                cov_mark!("exempt: a shard gave up a vote beyond its goal");
                true
            }
            _ => false,
        }
    }

    /// The copies that the group has confirmed, and that no operation is removing.
    fn lasting(&self, catalog: &Catalog, shard: &Descriptor) -> Copies {
        Copies::of(shard, |node| self.lasts(catalog, shard.shard, node))
    }

    fn lasts(&self, catalog: &Catalog, shard: ShardId, node: NodeId) -> bool {
        !self.unconfirmed.contains(&(shard, node))
            && removals(catalog, shard, node).next().is_none()
    }

    fn raise_floor(&mut self, catalog: &Catalog, id: ShardId) {
        let shard = catalog.live_shard(id).filter(|_| catalog.balance().move_of(id).is_none());
        let Some(shard) = shard else { return };
        let lasting = self.lasting(catalog, shard);
        self.floors.entry(id).and_modify(|floor| *floor = floor.each(lasting, Ord::max));
    }

    /// Compares a restored shard with the shards whose keys it will replace.
    fn check_restored(&self, catalog: &Catalog, new: &Descriptor) -> Result<(), String> {
        let Some(replaced) = catalog.keyspace(SCRATCH).map(|at| at.record.id) else {
            return Ok(());
        };
        let policy = catalog.region_policy(replaced);
        // Lost nodes, and those that the policy forbids, hold no copy that a new shard could keep.
        let is_usable = |node: NodeId| {
            !catalog.balance().node(node).is_lost
                && policy.is_none_or(|it| it.allows(catalog.balance().region(node)))
        };
        let all: Vec<_> = catalog.shards_in(replaced, &new.start, new.end.as_deref()).collect();
        let has = Copies::of(new, |_| true);
        for old in &all {
            let source = catalog.balance().move_of(old.shard).and_then(|it| it.from);
            let counts = |node| self.lasts(catalog, old.shard, node) && Some(node) != source;
            let had = Copies::of(old, |node| counts(node) && is_usable(node));
            let is_whole = old.members.iter().all(|it| counts(it.node) && is_usable(it.node));
            let witnesses = old.members.iter().filter(|it| it.role == Role::Witness);
            let mut witnesses = witnesses.filter(|_| is_whole && all.len() == 1);
            let gets_data = witnesses.any(|it| new.role_of(it.node) != Some(Role::Witness));
            if has.voters < had.voters || gets_data {
                return Err(format!("CATALOG-5: {:?} replaces {:?}", new.members, old.members));
            }
        }
        Ok(())
    }
}

fn voting(shard: &Descriptor) -> impl Iterator<Item = &ReplicaMember> {
    shard.members.iter().filter(|it| it.role.votes())
}

/// The shards of `catalog` that hold keys of `shard`.
fn with_keys_of<'a>(
    catalog: &'a Catalog,
    shard: &'a Descriptor,
) -> impl Iterator<Item = &'a Descriptor> {
    let all = catalog.shards_in(shard.keyspace, &shard.start, shard.end.as_deref());
    all.filter(|it| !shard.protocol.is_hashed() || it.shard == shard.shard)
}

/// The ids of the running operations that remove the node from the shard.
fn removals(catalog: &Catalog, shard: ShardId, node: NodeId) -> impl Iterator<Item = u64> {
    catalog.balance().running().filter_map(move |it| match it.goal {
        Goal::Members(of, only, MemberGoal::Remove) if of == node => {
            only.is_none_or(|only| only == shard).then_some(it.id)
        }
        _ => None,
    })
}

/// The members whose move or operation has ended in this transaction, after their group confirmed
/// them.
fn confirmed([before, after]: [&Catalog; 2], step: Option<&Operation>) -> Vec<(ShardId, NodeId)> {
    let ended = before.balance().moves().filter(|(id, _)| after.balance().move_of(*id).is_none());
    let mut all: Vec<_> = ended.filter_map(|(id, it)| Some((id, it.to?))).collect();
    if let Some(step) = step
        && let Goal::Members(node, _, MemberGoal::Add(_) | MemberGoal::Promote) = step.goal
        && before.balance().operation(step.id).is_some_and(|it| it.reports < step.reports)
        && let Some((shard, _)) = step.progress.last().filter(|it| it.1 == "done")
    {
        all.push((*shard, node));
    }
    all
}
