//! The steps of a move, and the moves that keep data safe: drains, replacements and repairs.
//!
//! ```text
//!   Raft     1 2 3 ─> 1 2 3 4(learner) ─> 1 2 4            ─> node 3 deletes its replica
//!   others   1 2 3 ─> 1 2 3 4(learner) ─> 1 2 3 4 ─> 1 2 4 ─> node 3 deletes its replica
//! ```
//!
//! Raft swaps the two votes in one joint configuration (Raft thesis 4.3). The other protocols
//! change one member at a time. The target of a permanent learner's move is not promoted.

use std::time::Duration;

use atoll_base::{NodeId, Role, cov_mark, injected_bug};
use atoll_cluster::catalog::balance::{Move, MoveReason, Pin};
use atoll_cluster::catalog::check::keeps_copies;
use atoll_cluster::descriptor::{Descriptor, Protocol, ReplicaMember, votes};
use atoll_cluster::plan::balance::{abandon_move, as_step_of_move, finish_move, with_move};
use atoll_cluster::plan::{in_sync, members};
use atoll_cluster::report::WAITING_FOR_RESIZE;

use super::round::{Action, Round};
use super::timers::Condition;

/// A move whose target does not respond for this long is rolled back.
const TARGET_TIMEOUT: Duration = Duration::from_secs(60);
/// A move ends without the deletion of its old replica after this long.
const DELETION_TIMEOUT: Duration = Duration::from_secs(30);

impl Round<'_> {
    pub(super) fn continue_moves(&mut self) {
        let catalog = self.view.catalog;
        for (id, open) in catalog.balance().moves() {
            self.taken.insert(id);
            let Some(shard) = catalog.live_shard(id) else { continue };
            let unwanted = open.to.filter(|to| catalog.is_provisional(id, *to));
            if let Some(txn) = unwanted.and_then(|to| abandon_move(catalog, shard, to)) {
                self.actions.push(Action::Commit(txn));
                continue;
            }
            match open.to.filter(|to| self.has_failed(shard, open, *to)) {
                Some(to) => self.roll_back(shard, open, to),
                None if self.view.is_settled(shard) => self.advance(shard, open),
                None => {}
            }
        }
    }

    fn advance(&mut self, shard: &Descriptor, open: Move) {
        let (catalog, id) = (self.view.catalog, shard.shard);
        let from = open.from.filter(|from| shard.role_of(*from).is_some());
        let has_arrived = |to: &NodeId| {
            catalog.balance().moves_learner(id)
                && shard.role_of(*to).is_some()
                && self.view.is_ready(shard, *to)
        };
        let to = open.to.filter(|to| !has_arrived(to)).map(|to| (to, shard.role_of(to)));
        let is_raft = shard.protocol == Protocol::Raft;
        let step = match (from, to) {
            (Some(from), _) if injected_bug!(RemovedBeforeReplaced) => {
                members::remove(catalog, id, from)
            }
            // The operator has removed the target.
            (_, Some((_, None))) => Ok(None),
            // The source stays until the target has its copy, so the shard never has fewer copies.
            (_, Some((to, Some(Role::Learner)))) | (Some(_), Some((to, _)))
                if !self.view.is_ready(shard, to) =>
            {
                return; // BALANCE-1
            }
            (Some(from), Some((to, Some(Role::Learner)))) if is_raft => {
                match open.reason {
                    MoveReason::Drain => {
                        cov_mark!("the balancer moved a replica off a draining node")
                    }
                    MoveReason::Lost => cov_mark!("the balancer replaced a replica of a lost node"),
                    _ => {}
                }
                members::replace(catalog, id, from, to)
            }
            (_, Some((to, Some(Role::Learner)))) => members::promote(catalog, id, to),
            (Some(from), _) if self.view.keeps_quorum(shard, from) => {
                members::remove(catalog, id, from)
            }
            // The shard keeps the vote that the move has added, and the repair takes its turn.
            (Some(from), Some(_)) if !self.needs_repair_beside(shard, from) => return,
            (Some(_), _) => Ok(None),
            _ if open.from.is_some_and(|from| self.awaits_deletion(shard, from)) => return,
            _ => Ok(None),
        };
        let Ok(step) = step else { return };
        // A move ends early if the shard has come to need the source that it was to drop.
        let step = step.map(|txn| as_step_of_move(catalog, id, txn));
        let step = step.filter(|txn| keeps_copies(catalog, txn));
        self.change(shard, step.unwrap_or_else(|| finish_move(catalog, id)));
    }

    /// Whether the move still waits for the old replica to be deleted. A leaderless replica hands
    /// over its last writes first; any other has nothing that its group needs.
    fn awaits_deletion(&mut self, shard: &Descriptor, from: NodeId) -> bool {
        self.view.is_ready(shard, from)
            && (shard.protocol == Protocol::Leaderless
                || self.timers.observe(Condition::Leftover(shard.shard)) < DELETION_TIMEOUT)
    }

    /// Whether the move would wait for its target without end.
    fn has_failed(&self, shard: &Descriptor, open: Move, to: NodeId) -> bool {
        let is_gone = self.view.is_lost(to)
            || self.view.is_draining(to) && !self.view.is_up(to)
            || self.timers.has_lasted(Condition::Down(to), TARGET_TIMEOUT);
        match shard.role_of(to) {
            // The policy has changed since the move began.
            Some(Role::Learner) if !self.is_allowed(shard, to) => true,
            // The shard follows its neighbour, also to a node that the operator manages.
            Some(Role::Learner) if open.reason == MoveReason::Merge => {
                is_gone || self.view.is_draining(to)
            }
            Some(Role::Learner) => is_gone || !self.view.is_automatic(to),
            Some(_) => is_gone,
            None => false,
        }
    }

    fn is_allowed(&self, shard: &Descriptor, node: NodeId) -> bool {
        self.view.rules(shard).is_none_or(|rules| rules.allows(node))
    }

    fn roll_back(&mut self, shard: &Descriptor, open: Move, failed: NodeId) {
        let (catalog, id) = (self.view.catalog, shard.shard);
        if !self.view.is_available(shard) {
            return;
        }
        let has_vote = shard.role_of(failed) != Some(Role::Learner);
        if has_vote && open.from.is_some_and(|from| shard.role_of(from).is_none()) {
            // The votes are swapped: the target is now replaced like any other member. While the
            // group is waiting to swap them, the change is undone instead (BALANCE-5).
            if self.view.is_settled(shard) || shard.protocol != Protocol::Raft {
                self.advance(shard, open);
            }
            return;
        }
        let Ok(Some(txn)) = members::remove(catalog, id, failed) else { return };
        let undo = Move { from: Some(failed), to: None, reason: MoveReason::Rollback };
        let txn = with_move(catalog, id, undo, txn);
        if has_vote && shard.protocol == Protocol::Leaderless {
            // Without a log that orders them, changes of voters must not overlap.
            self.change(shard, txn);
        } else {
            self.actions.push(Action::Commit(txn));
        }
    }

    /// Deletes replicas that their groups have removed, also on nodes that were down at the time.
    pub(super) fn retire_leftovers(&mut self) {
        let catalog = self.view.catalog;
        for (&node, report) in self.view.reports {
            if injected_bug!(LeftoversKept)
                && catalog.balance().moves().all(|(_, it)| it.from != Some(node))
            {
                continue;
            }
            for shard in report.replicas.keys().filter_map(|id| catalog.live_shard(*id)) {
                if shard.role_of(node).is_none() && self.view.is_settled(shard) && !self.is_full() {
                    let (shard, epoch) = (shard.shard, shard.epoch);
                    self.actions.push(Action::Retire { shard, epoch, node });
                }
            }
        }
    }

    /// Moves replicas off lost and draining nodes.
    pub(super) fn evacuate(&mut self) {
        for shard in self.view.shards() {
            let mut leaving: Vec<_> = self.leaving(shard).collect();
            for member in &leaving {
                self.stop_waiting_for(shard, member.node);
            }
            // A member that is down goes first: the majority needs the others.
            leaving.sort_by_key(|m| self.view.is_up(m.node));
            if leaving.is_empty() || !self.is_free(shard) || !self.view.is_settled(shard) {
                continue;
            }
            // With a region policy, one member may have a target while another has none.
            let tried = if self.view.rules(shard).is_some() { leaving.len() } else { 1 };
            if let Some(it) = leaving[..tried].iter().find_map(|m| self.move_off(shard, m)) {
                self.start_move(shard, it);
            }
        }
    }

    /// The members that must move off lost and draining nodes.
    fn leaving<'d>(&self, shard: &'d Descriptor) -> impl Iterator<Item = &'d ReplicaMember> {
        shard.members.iter().filter(|m| {
            self.view.is_leaving(shard, m)
                && (self.settings.enabled || self.view.is_draining(m.node))
        })
    }

    pub(super) fn needs_repair(&self, shard: &Descriptor) -> bool {
        self.leaving(shard).next().is_some()
    }

    fn needs_repair_beside(&self, shard: &Descriptor, node: NodeId) -> bool {
        self.leaving(shard).any(|member| member.node != node)
    }

    /// The move that takes a member off its lost or draining node, if one is possible now.
    fn move_off(&self, shard: &Descriptor, member: &ReplicaMember) -> Option<Move> {
        let (from, is_drain) = (Some(member.node), self.view.is_draining(member.node));
        let is_reader = self.view.is_reader(shard, member.node);
        let is_able =
            |to: &NodeId| (member.role.votes() || is_reader) && (is_drain || self.is_steady(*to));
        let to = self.view.targets(shard, from).find(is_able);
        let reason = if is_drain { MoveReason::Drain } else { MoveReason::Lost };
        let can_go =
            || self.view.is_spare(shard, member.node) && self.view.keeps_quorum(shard, member.node);
        (to.is_some() || (is_drain || is_reader) && can_go()).then_some(Move { from, to, reason })
    }

    /// Unblocks a split or merge that needs a leaving node which is down. No move can start before
    /// its end.
    fn stop_waiting_for(&mut self, shard: &Descriptor, node: NodeId) {
        let (catalog, id) = (self.view.catalog, shard.shard);
        let Some(leader) = self.view.leader(shard) else { return };
        if self.view.is_up(node) || self.is_full() {
            return;
        }
        // The descriptor does not show that a shard has yet to reopen after a cancelled merge.
        if self.view.is_resizing(shard) || leader.waiting_for == WAITING_FOR_RESIZE {
            self.actions.extend(in_sync::evict(catalog, id, node).map(Action::Commit));
        }
    }

    /// Adds replicas to shards that have too few, and removes those beyond an operator's goal. Such
    /// a goal is followed even while the balancer is off.
    pub(super) fn follow_replica_goals(&mut self) {
        for shard in self.view.shards() {
            let wanted = self.view.votes_wanted(shard);
            if votes(shard) == wanted {
                continue;
            }
            let is_exact = self.view.has_exact_goal(shard);
            if !(self.settings.enabled || is_exact)
                || self.view.catalog.balance().shard(shard.shard).pin == Pin::Members
                || !self.is_free(shard)
                || !self.view.is_settled(shard)
            {
                continue;
            }
            let (from, to) = match votes(shard) < wanted {
                true => (None, self.new_replica(shard, wanted)),
                false => (is_exact.then(|| self.surplus_replica(shard)).flatten(), None),
            };
            if from.or(to).is_some() {
                self.start_move(shard, Move { from, to, reason: MoveReason::Repair });
            }
        }
    }

    fn new_replica(&self, shard: &Descriptor, wanted: usize) -> Option<NodeId> {
        // A majority of two is less available than one of one, so the third must be possible too.
        // But a cluster of two nodes must not leave its writes on one disk.
        let is_by_majority = shard.protocol != Protocol::PrimaryBackup;
        let awaits_third = wanted > 2 && self.view.nodes.len() > 2;
        let needed = if votes(shard) == 1 && is_by_majority && awaits_third { 2 } else { 1 };
        let targets = self.view.targets(shard, None).filter(|to| self.is_steady(*to));
        let targets: Vec<NodeId> = targets.take(needed).collect();
        targets.first().copied().filter(|_| targets.len() == needed)
    }

    /// The vote to remove next. One that is not ready or not in sync goes first, so the majority
    /// stays. But a leaderless replica must be ready, since it may have writes that no other has.
    /// A witness goes before a copy of the data.
    fn surplus_replica(&self, shard: &Descriptor) -> Option<NodeId> {
        let (view, catalog) = (&self.view, self.view.catalog);
        let voting = || shard.members.iter().filter(|m| m.role.votes()).map(|m| m.node);
        let is_ready = |node| {
            view.is_ready(shard, node)
                && catalog.in_sync(shard.shard).is_none_or(|it| it.nodes.contains(&node))
        };
        let all_are_ready = voting().all(is_ready);
        let can_go = |node: &NodeId| {
            (all_are_ready || !is_ready(*node) && shard.protocol != Protocol::Leaderless)
                && members::remove(catalog, shard.shard, *node).is_ok()
        };
        voting().filter(can_go).max_by_key(|node| {
            let leads = view.replica(shard, *node).is_some_and(|it| it.is_leader);
            let held = view.nodes.get(node).map(|it| it.replicas.total);
            let peers = view.zone_peers(shard, *node, Some(*node));
            // The best choice may still have defects: four votes can't survive each of three regions.
            let defects = view.rules(shard).map(|it| it.after(shard, Some(*node), None));
            let is_witness = shard.role_of(*node) == Some(Role::Witness);
            let is_full = !view.has_space(*node);
            (std::cmp::Reverse(defects), is_witness, is_full, peers, !leads, held, *node)
        })
    }
}
