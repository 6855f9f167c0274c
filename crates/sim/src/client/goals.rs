//! Chooses the operator's random operations.
//!
//! No group shrinks below its initial size, which damage to logs relies on. The exceptions are runs
//! with half failures, and the leaderless shard of a run that concentrates on it.

use atoll_base::{NodeId, Rng, ShardId};
use atoll_cluster::catalog::operation::{Goal, MemberGoal};
use atoll_cluster::{Catalog, Descriptor, Protocol};
use atoll_raft::Role;

use super::ClientContext;
use super::range_user::{SCRATCH, USERS, key_of};
use crate::mix::Focus;

/// What a choice depends on.
pub(super) struct Goals<'a, 'b> {
    pub(super) catalog: &'a Catalog,
    pub(super) ctx: &'a ClientContext<'b>,
    pub(super) rng: &'a mut Rng,
}

impl Goals<'_, '_> {
    /// Changes the shard `first`, if there is one.
    pub(super) fn choose(&mut self, first: Option<ShardId>) -> Option<Goal> {
        let (catalog, shell) = (self.catalog, self.ctx.shell);
        let mut shards: Vec<_> = catalog.descriptors().filter(|d| !d.dropped).collect();
        let goal = match self.rng.below(12) {
            _ if shell.mix.focus == Focus::Leaderless => {
                shards.retain(|d| d.protocol == Protocol::Leaderless);
                self.of_shard(shards.first()?)
                    .filter(|_| catalog.balance().running().count() == 0)?
            }
            _ if first.is_some() => self.of_shard(catalog.live_shard(first?)?)?,
            0 => self.of_node(&shards)?,
            1 | 2 => self.of_range()?,
            // The balancer merges only what it has split itself.
            4.. if shell.shape.reshapes && !shell.mix.balances => self.of_range()?,
            _ => {
                let shard = *self.rng.pick(&shards)?;
                self.of_shard(shard)?
            }
        };
        if shell.mix.has_half_failures {
            return Some(goal);
        }
        // Whether a removal leaves enough voters depends on the operations that run beside it.
        let removes = |it: &Goal| matches!(it, Goal::Members(.., MemberGoal::Remove));
        let conflicts =
            |other: &Goal| removes(&goal) || removes(other) && matches!(goal, Goal::Merge(..));
        (!catalog.balance().running().any(|it| conflicts(&it.goal))).then_some(goal)
    }

    fn of_range(&mut self) -> Option<Goal> {
        let key = key_of(self.rng.range(1, u64::from(USERS)) as u8);
        let shard = self.catalog.shard_of(self.catalog.keyspace(SCRATCH)?.record.id, &key)?;
        let last = self.catalog.shards_in(shard.keyspace, b"", None).last()?;
        Some(match key {
            _ if shard.start == key => Goal::Merge(SCRATCH.to_owned(), key),
            // The balancer splits at other keys too.
            _ if last.start != shard.start && self.rng.chance(1, 4) => {
                Goal::Merge(SCRATCH.to_owned(), last.start.clone())
            }
            _ => Goal::Split(SCRATCH.to_owned(), key),
        })
    }

    /// A change of a node in all shards.
    fn of_node(&mut self, shards: &[&Descriptor]) -> Option<Goal> {
        let nodes: Vec<NodeId> = self.catalog.nodes().map(|it| it.id).collect();
        let node = *self.rng.pick(&nodes)?;
        let shell = self.ctx.shell;
        let is_spare = (nodes.len() > shell.shape.nodes || shell.mix.has_half_failures)
            && shards.iter().all(|it| self.may_remove(it, node));
        let goal = match self.rng.below(4) {
            0..2 if is_spare => MemberGoal::Remove,
            0 => MemberGoal::Promote,
            1 if shards.iter().all(|it| it.role_of(node).is_none()) => {
                MemberGoal::Add(Role::Learner)
            }
            _ => MemberGoal::Add(Role::Voter),
        };
        Some(Goal::Members(node, None, goal))
    }

    fn of_shard(&mut self, shard: &Descriptor) -> Option<Goal> {
        let shape = &self.ctx.shell.shape;
        let mut any = |role| {
            let nodes =
                self.catalog.nodes().map(|it| it.id).filter(|it| shard.role_of(*it) == role);
            self.rng.pick(&nodes.collect::<Vec<_>>()).copied()
        };
        let [voter, learner, witness, stranger] =
            [Some(Role::Voter), Some(Role::Learner), Some(Role::Witness), None].map(&mut any);
        let is_scratch = self.catalog.keyspace_name(shard.keyspace) == Some(SCRATCH);
        let has_leader = shard.protocol != Protocol::Leaderless;
        let takes_witness = has_leader && !shape.damages_logs && (!is_scratch || shape.reshapes);
        let is_moving = self.catalog.balance().move_of(shard.shard).is_some();
        let (node, goal) = match (learner, self.rng.below(9)) {
            (Some(node), 0..6) => (node, MemberGoal::Promote),
            // The removal waits for the move, which makes this learner replace a voter. The voters
            // that are then left would not survive a damaged log.
            (Some(_), _) if is_moving && shape.damages_logs => return None,
            (Some(node), _) => (node, MemberGoal::Remove),
            (None, 0..4) if self.may_remove(shard, voter?) => (voter?, MemberGoal::Remove),
            (None, 4) if has_leader => (voter?, MemberGoal::Lead),
            (None, 5..7) if takes_witness => match witness {
                Some(node) => (node, MemberGoal::Remove),
                None => (stranger?, MemberGoal::Add(Role::Witness)),
            },
            (None, n) if n % 2 == 0 => (stranger?, MemberGoal::Add(Role::Voter)),
            (None, _) => (stranger?, MemberGoal::Add(Role::Learner)),
        };
        Some(Goal::Members(node, Some(shard.shard), goal))
    }

    fn may_remove(&self, shard: &Descriptor, node: NodeId) -> bool {
        let (catalog, shell) = (self.catalog, self.ctx.shell);
        let founding = shell.founding.iter().find(|it| it.shard == shard.shard);
        let keyspace = catalog.keyspace_name(shard.keyspace).and_then(|it| catalog.keyspace(it));
        let voters_min = match (founding, shell.mix.focus) {
            // A replica that is rebuilt needs the remaining copies.
            (_, Focus::Leaderless) if self.ctx.record.rebuilt.is_some_and(|it| it != node) => {
                usize::MAX
            }
            (_, Focus::Leaderless) => 1,
            _ if shell.mix.has_half_failures => return true,
            (Some(founding), _) => founding.members.len(),
            (None, _) => keyspace.map_or(usize::MAX, |it| it.record.replicas as usize),
        };
        let others = shard.members.iter().filter(|m| m.role == Role::Voter && m.node != node);
        others.count() >= voters_min && catalog.balance().move_of(shard.shard).is_none()
    }
}
