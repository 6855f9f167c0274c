//! Undoes changes of members that wait for silent nodes (BALANCE-5).
//!
//! A node may fail after a descriptor has changed, and before the group has followed it. The leader
//! then rightly waits (MEMBER-3), but no other change of the shard can begin.

use std::time::Duration;

use atoll_base::{NodeId, injected_bug};
use atoll_cluster::descriptor::Descriptor;
use atoll_cluster::plan::operation;
use atoll_cluster::report::has_silent_nodes;

use super::round::{Action, Round};
use super::timers::Condition;

/// A change that is still wanted waits this long for a node that restarts.
const BLOCKED_TIMEOUT: Duration = Duration::from_secs(5);

impl Round<'_> {
    pub(super) fn undo_blocked_changes(&mut self) {
        let reports = self.view.reports.iter();
        let replicas =
            reports.flat_map(|(node, it)| it.replicas.values().map(move |it| (node, it)));
        for (&leader, report) in replicas {
            if report.is_leader
                && has_silent_nodes(&report.waiting_for)
                && let Some(shard) = self.view.catalog.live_shard(report.shard)
                && report.epoch == shard.epoch
                && !self.may_be_replaced(leader, shard)
                && !injected_bug!(BlockedChangeKept)
                && self.give_up_change(shard)
            {
                let (shard, epoch) = (shard.shard, shard.epoch);
                // The target of a move becomes a learner again, and then counts (BALANCE-3).
                let target = self.view.catalog.balance().move_of(shard).and_then(|it| it.to);
                if let Some(target) = target.and_then(|to| self.view.nodes.get_mut(&to)) {
                    target.copies += 1;
                }
                self.actions.push(Action::Undo { shard, epoch, leader });
            }
        }
    }

    /// A replaced leader that is cut off finds all other nodes silent, although its successor may have
    /// made the change. A primary below its min-in-sync never steps down, but the catalog names its
    /// successor. A Raft leader steps down soon.
    fn may_be_replaced(&self, leader: NodeId, shard: &Descriptor) -> bool {
        if let Some(primary) = self.view.catalog.in_sync(shard.shard).and_then(|it| it.primary) {
            return primary != leader;
        }
        let mut reports = self.view.reports.values().filter_map(|it| it.replicas.get(&shard.shard));
        reports
            .any(|it| it.is_leader && it.epoch == shard.epoch && !has_silent_nodes(&it.waiting_for))
    }

    /// Returns whether to undo the change now. An operation that is in the way of a repair ends first.
    fn give_up_change(&mut self, shard: &Descriptor) -> bool {
        let (catalog, id) = (self.view.catalog, shard.shard);
        let has_waited = self.timers.observe(Condition::Blocked(id)) >= BLOCKED_TIMEOUT;
        if self.is_full() {
            return false;
        }
        // The move continues from the members that the group has.
        if catalog.balance().move_of(id).is_some() {
            return has_waited;
        }
        let is_in_the_way = has_waited && self.needs_repair(shard);
        match operation::changing_members(catalog, id) {
            Some(owner) if is_in_the_way => {
                let text = format!(
                    "operation {} was ended: it waited for a silent node, and kept shard {id} from \
                     moving off a lost or draining node",
                    owner.id
                );
                self.actions.push(Action::Commit(operation::fail(catalog, owner.clone(), text)));
                false
            }
            Some(_) => false,
            None => true,
        }
    }
}
