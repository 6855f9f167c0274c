//! Chooses the operator's random operations.
//!
//! In a script, and in a run that damages logs, no group shrinks below its initial size. The
//! exception is the leaderless shard of a run that concentrates on it.

use atoll_base::{NodeId, Rng, ShardId, cov_mark};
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
    /// Whether a script has chosen the faults, for groups of their initial size.
    pub(super) is_scripted: bool,
}

impl Goals<'_, '_> {
    /// Changes the shard `first`, if there is one.
    pub(super) fn choose(&mut self, first: Option<ShardId>) -> Option<Goal> {
        let (catalog, shell) = (self.catalog, self.ctx.shell);
        let mut shards: Vec<_> = catalog.descriptors().filter(|d| !d.dropped).collect();
        match self.rng.below(12) {
            _ if shell.mix.focus == Focus::Leaderless => {
                shards.retain(|d| d.protocol == Protocol::Leaderless);
                self.of_shard(shards.first()?)
            }
            _ if first.is_some() => self.of_shard(catalog.live_shard(first?)?),
            0 => self.of_node(&shards),
            8.. if shell.mix.has_returns => {
                let shard = *self.rng.pick(&shards)?;
                let node = self.rng.pick(&shard.members)?.node;
                Some(Goal::Members(node, Some(shard.shard), MemberGoal::Remove))
            }
            1 | 2 => self.of_range(),
            // The balancer merges only what it has split itself.
            4.. if shell.shape.reshapes && !shell.mix.balances => self.of_range(),
            _ => {
                let moving = catalog.balance().moves().filter_map(|(id, _)| catalog.live_shard(id));
                let moving: Vec<_> = moving.collect();
                let meets_move = !moving.is_empty() && self.rng.chance(1, 3);
                let shard = *self.rng.pick(if meets_move { &moving } else { &shards })?;
                self.of_shard(shard)
            }
        }
    }

    /// Adds a node that has left a shard to it again, in any role.
    pub(super) fn of_return(&mut self, (shard, node): (ShardId, NodeId)) -> Option<Goal> {
        let descriptor = self.catalog.live_shard(shard).filter(|it| it.role_of(node).is_none())?;
        let role = match self.rng.below(4) {
            0 | 1 if descriptor.protocol != Protocol::Leaderless => Role::Witness,
            0..3 => Role::Learner,
            _ => Role::Voter,
        };
        Some(Goal::Members(node, Some(shard), MemberGoal::Add(role)))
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
        // A node that the balancer has filled loses its votes to become a learner or witness.
        let may_change_role = shards.iter().all(|it| self.may_remove(it, node));
        let goal = match self.rng.below(5) {
            0..2 if is_spare => MemberGoal::Remove,
            0 => MemberGoal::Promote,
            1 if may_change_role => MemberGoal::Add(Role::Learner),
            2 if may_change_role && shell.mix.has_half_failures => MemberGoal::Add(Role::Witness),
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
        let has_leader = shard.protocol != Protocol::Leaderless;
        // A witness counts as one of the copies that damage relies on.
        let takes_witness = has_leader && !shape.damages_logs;
        let (node, goal) = match (learner, self.rng.below(9)) {
            (Some(node), 0..5) => (node, MemberGoal::Promote),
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
            _ if !shell.shape.damages_logs && !self.is_scripted => return true,
            (Some(founding), _) => founding.members.len(),
            (None, _) => keyspace.map_or(usize::MAX, |it| it.record.replicas as usize),
        };
        let lasting = catalog.lasting_members(shard).into_iter();
        let others = lasting.filter(|m| m.role == Role::Voter && m.node != node);
        if others.count() >= voters_min {
            return true;
        }
        // Allowed by docs/simulator.md: "In a script, the operator shrinks no group below its initial size"
        if !self.is_scripted {
            // Allowed by docs/simulator.md: "Logs are damaged on no more nodes than a group tolerates."
            cov_mark!("exempt: the operator kept a voter that damage relies on");
        }
        false
    }
}
