//! Shards with members whose disks are full.
//!
//! A full node says so to the other members of its shards, and leadership moves to one with space.
//! When too few have space to commit, the shard takes only commands that free some. A delete moves
//! values into the history, so the leader then drops the history after each.

use std::collections::BTreeSet;
use std::time::Duration;

use atoll_api::{Description, Op, Space, Target};
use atoll_base::{Code, Failure, NodeId, ShardId};
use atoll_raft::Role;
use atoll_replica::{PeerBody, PeerMessage};

use crate::lane::Lane;
use crate::strict::replica::Replica;
use crate::turn::TurnContext;

const ANNOUNCE_INTERVAL: Duration = Duration::from_secs(1);
/// A node counts as full for this long after it has said so.
const ANNOUNCEMENT_LIFE: Duration = Duration::from_secs(3);

impl Lane {
    pub(crate) fn update_full_disks(&mut self) {
        let (me, now, disks) = (self.turn.config.node, self.turn.now, &mut self.full_disks);
        let is_full = self.turn.disk_full.is_some();
        if is_full {
            disks.on_announcement(me, now);
        }
        if disks.update_at.is_none_or(|at| at > now) {
            return;
        }
        disks.announced.retain(|_, at| now.since(*at) < ANNOUNCEMENT_LIFE);
        let full: BTreeSet<NodeId> = disks.announced.keys().copied().collect();
        disks.update_at = (!full.is_empty()).then(|| now.after(ANNOUNCE_INTERVAL));
        for shard in self.replicas.keys().copied().collect::<Vec<_>>() {
            self.guarded(shard, |replica, turn| {
                let members: BTreeSet<_> =
                    replica.descriptor.members.iter().map(|m| m.node).collect();
                for node in members.iter().filter(|node| is_full && **node != me) {
                    let epoch = replica.descriptor.epoch;
                    turn.sink.send(*node, PeerMessage { shard, epoch, body: PeerBody::DiskFull });
                }
                replica.full_members = &members & &full;
                replica.follow_faults(turn);
            });
        }
    }
}

impl Replica {
    /// Why the members with space can't commit new data, if they can't.
    fn lack_of_space(&self, turn: &TurnContext) -> Option<Failure> {
        let (core, full) = (self.group.core(), &self.full_members);
        let is_full = |node: &NodeId| match *node == turn.config.node {
            true => turn.disk_full.is_some(),
            false => full.contains(node),
        };
        let voters =
            || core.membership().members.iter().filter(|(_, role)| **role != Role::Learner);
        let (first_full, _) = voters().find(|(node, _)| is_full(node))?;
        let is_up = |node: &NodeId| turn.peers.get(node) != Some(&false);
        let with_space = voters().filter(|(node, _)| is_up(node) && !is_full(node)).count();
        let needed = core.in_sync().map_or(voters().count() / 2 + 1, |it| it.min_in_sync as usize);
        (with_space < needed.max(1)).then(|| {
            let text = format!(
                "disk of node {first_full} is nearly full: shard {} needs {needed} replicas with \
                 space beyond disk_reserve_bytes, and has {with_space}",
                self.shard()
            );
            Failure::new(Code::DiskFull, text)
        })
    }

    /// Refuses a command that adds data while this node or the shard lacks space.
    pub(crate) fn check_space(
        &self,
        command: &Description<'_>,
        turn: &TurnContext,
    ) -> Result<(), Failure> {
        // The catalog is small, and drops, drains and failovers need it.
        let is_catalog =
            self.shard() == ShardId::SYSTEM && !matches!(command.target, Target::Stream(_));
        if !self.has_full_member(turn) || is_catalog || command.space != Space::Grows {
            return Ok(());
        }
        turn.disk_full.clone().or_else(|| self.lack_of_space(turn)).map_or(Ok(()), Err)
    }

    pub(crate) fn has_full_member(&self, turn: &TurnContext) -> bool {
        turn.disk_full.is_some() || !self.full_members.is_empty()
    }

    /// Notes a command that is about to be proposed.
    pub(crate) fn note_delete(&mut self, op: &Op, turn: &TurnContext) {
        let deletes = || match op.describe() {
            // Such a transaction only checks a guard.
            Description { target: Target::Txn(txn) | Target::Part(txn), .. }
                if txn.compares.is_empty() && txn.then.is_empty() =>
            {
                false
            }
            Description { space, .. } => space == Space::DeletesKeys,
        };
        if self.has_full_member(turn)
            && deletes()
            && self.shard() != ShardId::SYSTEM
            && self.lack_of_space(turn).is_some()
        {
            self.deleting_since = self.deleting_since.or(Some(self.revision()));
        }
    }

    /// Proposes what frees the space of deleted keys. Called after the turn's proposals.
    pub(crate) fn free_space(&mut self, turn: &mut TurnContext) {
        if !self.leads() || !self.has_full_member(turn) {
            self.deleting_since = None;
            return;
        }
        self.deleting_since = self.deleting_since.filter(|_| self.lack_of_space(turn).is_some());
        if self.state_machine().is_none_or(|it| it.is_closed()) {
            return;
        }
        // Holds that only the previous leader knew don't count: after a restart, deletes would
        // fill the disk further for a minute.
        let holds = self.timers.history.check(self.shard(), self.revision().next(), turn.now);
        if self.deleting_since.is_some_and(|before| self.revision() > before)
            && holds.is_ok()
            && self.propose_cleanup(Op::DropHistory, turn)
        {
            // A delete over several shards may still be prepared here.
            let may_delete = self.state_machine().is_some_and(|it| it.has_unsettled());
            self.deleting_since = may_delete.then(|| self.revision());
        }
    }
}
