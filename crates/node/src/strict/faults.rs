//! Keeps the leadership of a shard away from nodes with a fault (HEALTH-1).

use std::collections::BTreeSet;

use atoll_base::NodeId;
use atoll_raft::{Input, Role};
use atoll_replica::{DiskState, NodeFaults};

use super::replica::Replica;
use crate::turn::TurnContext;

impl Replica {
    /// Tells the core which nodes should not lead, and wakes the group if that concerns it.
    pub(crate) fn follow_faults(&mut self, turn: &mut TurnContext) {
        let nodes_with = |has: fn(&NodeFaults) -> bool| {
            turn.health.faults.iter().filter(move |(_, it)| has(it)).map(|(node, _)| *node)
        };
        let mut slow: BTreeSet<NodeId> = nodes_with(|it| it.disk != DiskState::Healthy).collect();
        let mut avoided = self.full_members.clone();
        avoided.extend(nodes_with(|it| it.has_wrong_clock || it.is_out_of_connections));
        let core = self.group.core();
        if self.read_retry_at.is_some() {
            avoided.insert(core.id());
        }
        // A leader that is being removed hands over to any voter that stays, also to one with a
        // fault. That one must not hand back, or the removal would never end.
        let is_leaving = |node: &NodeId| self.descriptor.role_of(*node) != Some(Role::Voter);
        for nodes in [&mut slow, &mut avoided] {
            if nodes.contains(&core.id()) && !turn.is_disk_hanging() {
                let voters = core.membership().nodes().into_iter();
                nodes.extend(voters.filter(|it| core.membership().can_lead(*it) && is_leaving(it)));
            }
        }
        let must_wake = match core.is_leader() {
            true => {
                let changed = slow.symmetric_difference(core.slow_disks());
                let mut changed =
                    changed.chain(avoided.symmetric_difference(core.avoided_as_leaders()));
                changed.any(|node| core.membership().contains(*node))
            }
            // The disk may also hold up the leader's lane, which then can't hand over.
            false => core.leader().is_some_and(|leader| slow.contains(&leader)),
        };
        self.group.set_slow_disks(slow);
        self.group.set_sync_times(turn.health.sync_times.clone());
        self.group.set_catalog_voters(turn.catalog_voters.clone());
        self.group.avoid_as_leaders(avoided);
        if must_wake {
            self.step(Input::Wake, turn);
        }
    }

    /// What keeps `node` from leading, if anything does.
    pub(crate) fn fault_of(&self, node: NodeId, turn: &TurnContext) -> Option<&'static str> {
        let NodeFaults { disk, has_wrong_clock, is_out_of_connections } = turn.health.of(node);
        match disk {
            DiskState::Hanging => Some("a disk that hangs"),
            DiskState::Slow => Some("a slow disk"),
            DiskState::Healthy if self.full_members.contains(&node) => Some("a full disk"),
            DiskState::Healthy if has_wrong_clock => Some("a wrong clock"),
            DiskState::Healthy => is_out_of_connections.then_some("no connection left for clients"),
        }
    }
}
