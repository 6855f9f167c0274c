//! The steps that add, promote and remove a node, one shard at a time in the order of their ids.
//! That includes shards that are split off meanwhile, and skips those that are merged or dropped.

use std::time::Duration;

use atoll_api::TxnOp;
use atoll_base::{Code, Epoch, Failure, NodeId, Role, ShardId, injected_bug};
use atoll_cluster::call::is_unreachable;
use atoll_cluster::catalog::balance::{Move, MoveReason, NodeMode, Pin};
use atoll_cluster::catalog::operation::{Goal, MemberGoal, Stage};
use atoll_cluster::descriptor::{Descriptor, Protocol, votes};
use atoll_cluster::placement::Rules;
use atoll_cluster::plan::{balance, members, operation};
use atoll_cluster::report::Reports;
use atoll_cluster::request::ResponseBody;
use atoll_cluster::{ConfirmedMembers, ReportedState};

use super::pass::{
    CONNECT_TIMEOUT, NODE_TIMEOUT, Pass, Planned, Query, Stop, check_not_draining, wait,
};
use crate::balance::replacement;

impl Pass<'_> {
    pub(super) fn change_members(
        &mut self,
        node: NodeId,
        only: Option<ShardId>,
        goal: MemberGoal,
    ) -> Planned<TxnOp> {
        let catalog = self.catalog;
        let mut shards = operation::shards(catalog, &self.operation.goal);
        if goal == MemberGoal::Remove && catalog.node(node).is_none() {
            let text = format!("node {node} is not in the cluster: it was removed or never joined");
            return Err(Failure::new(Code::NotFound, text).into());
        }
        if let MemberGoal::Add(_) = goal {
            check_not_draining(catalog, node)?;
        }
        if let Some(id) = only.filter(|_| goal != MemberGoal::Remove) {
            let shard = &catalog.require_shard(id)?.record.descriptor;
            operation::check_regions(catalog, shard, node, goal)?;
        }
        // The balancer must leave the node alone while all its shards change.
        let mode = catalog.balance().node(node).mode;
        let is_balanced = catalog.node(node).is_some();
        let is_reserved = self.operation.was_manual.is_some() || mode == NodeMode::Draining;
        if only.is_none() && is_balanced && !is_reserved {
            let txn = balance::update_node(catalog, node, |it| it.mode = NodeMode::Manual)?;
            self.operation.was_manual = Some(mode == NodeMode::Manual);
            return Ok(txn.unwrap_or_default());
        }
        // A merge may have brought the node back into a shard that was done.
        let is_back = |d: &Descriptor| goal == MemberGoal::Remove && d.role_of(node).is_some();
        let first = self.operation.shard;
        shards.retain(|d| d.shard >= first || is_back(d));
        shards.sort_by_key(|d| d.shard < first);
        let leaves = goal == MemberGoal::Remove && only.is_none();
        for shard in shards {
            if shard.shard != self.operation.shard {
                (self.operation.shard, self.operation.stage) = (shard.shard, Stage::Unchanged);
            }
            if goal == MemberGoal::Remove && !self.may_have_replica(shard, node)? {
                continue;
            }
            if leaves && self.operation.reports == 0 {
                self.check_removal_from_all(node)?;
            }
            if let Some(txn) = self.change_shard(shard, node, goal)? {
                self.operation.report(shard.shard, "updating the catalog");
                if goal == MemberGoal::Lead {
                    return Ok(self.finish(Some(txn)));
                }
                // Without a record, only a pin keeps the balancer from undoing the step.
                let is_pinned = only.is_some() && self.operation.id == 0;
                let pin = if is_pinned { Pin::Members } else { Pin::None };
                return Ok(
                    balance::with_pin(catalog, shard.shard, pin, Some(txn)).unwrap_or_default()
                );
            }
            self.await_shard(shard, node, goal)?;
            self.operation.report(shard.shard, "done");
            if only.is_none() {
                let next = ShardId(shard.shard.0 + 1);
                (self.operation.shard, self.operation.stage) = (next, Stage::Unchanged);
                return Ok(TxnOp::default());
            }
        }
        let last = if leaves { members::forget_node(catalog, node)? } else { None };
        Ok(self.finish(last))
    }

    /// The next change of the descriptor; `None` if it has the goal.
    fn change_shard(
        &mut self,
        shard: &Descriptor,
        node: NodeId,
        goal: MemberGoal,
    ) -> Planned<Option<TxnOp>> {
        let (catalog, id, role) = (self.catalog, shard.shard, shard.role_of(node));
        if self.operation.stage == Stage::Added
            && goal != MemberGoal::Remove
            && catalog.balance().node(node).is_lost
            && self.ask((id, Some(node), Query::Status))?.as_ref().is_err_and(is_unreachable)
        {
            let text = format!("node {node} was lost while it was added to shard {id}");
            return Err(Failure::new(Code::PreconditionFailed, text).into());
        }
        if catalog.balance().move_of(id).is_some() {
            return self.await_move(shard, node, goal).map(Some);
        }
        if matches!(goal, MemberGoal::Add(Role::Learner | Role::Witness))
            && let Some(back) = self.undo_auto_fill(shard, node)?
        {
            self.await_members(shard)?;
            if back.to.is_none() {
                self.check_removal(shard, node)?;
            }
            let planned = self.start_move(shard, back, Role::Voter)?;
            let txn = self.unless_busy(planned)?;
            self.operation.stage = Stage::Changed;
            return Ok(txn);
        }
        let (planned, stage) = match (goal, role) {
            (MemberGoal::Add(_), None) if self.operation.stage == Stage::Added => {
                let text = format!("node {node} was removed from shard {id} while it was added");
                return Err(Failure::new(Code::PreconditionFailed, text).into());
            }
            // A voter catches up as a learner first.
            (MemberGoal::Add(Role::Voter), Some(Role::Learner)) => {
                self.await_members(shard)?;
                (members::promote(catalog, id, node), Stage::Changed)
            }
            (MemberGoal::Add(role), _) => {
                let first = if role == Role::Witness { role } else { Role::Learner };
                (members::add(catalog, id, node, first), Stage::Added)
            }
            (MemberGoal::Promote, _) => (members::promote(catalog, id, node), Stage::Changed),
            (MemberGoal::Remove, None) => return Ok(None),
            (MemberGoal::Remove, _) => (members::remove(catalog, id, node), Stage::Changed),
            (MemberGoal::Lead, _) => (members::prefer(catalog, id, node), Stage::Changed),
        };
        let Some(txn) = self.unless_busy(planned)? else { return Ok(None) };
        let must_confirm = match (shard.protocol, goal) {
            // Without a log that orders them, changes of voters must not overlap. Only a dead voter
            // is removed regardless: the earlier change may wait for it.
            (Protocol::Leaderless, MemberGoal::Remove) if role == Some(Role::Voter) => {
                !self.is_dead(id, node)?
            }
            (Protocol::Leaderless, _) => goal == MemberGoal::Promote,
            // MEMBER-4: replicas cannot derive the initial members from a later descriptor.
            _ => shard.epoch == Epoch(1),
        };
        if must_confirm {
            self.await_members(shard)?;
        }
        match (goal, role) {
            (MemberGoal::Remove, Some(role)) if role.votes() => self.check_removal(shard, node)?,
            (MemberGoal::Add(Role::Witness), _) => self.check_new_witness(id, node)?,
            (MemberGoal::Add(Role::Voter) | MemberGoal::Promote, Some(Role::Learner)) => {
                self.await_learner(id, node)?;
            }
            _ => {}
        }
        self.operation.stage = self.operation.stage.max(stage);
        Ok(Some(txn))
    }

    /// Waits for the end of the shard's move. The removal of its target rolls it back instead: the
    /// move would give up another replica for that node.
    fn await_move(&mut self, shard: &Descriptor, node: NodeId, goal: MemberGoal) -> Planned<TxnOp> {
        if goal == MemberGoal::Remove
            && !injected_bug!(RemovalOutlastsMove)
            && let Some(txn) = balance::abandon_move(self.catalog, shard, node)
        {
            self.operation.stage = self.operation.stage.max(Stage::Changed);
            return Ok(txn);
        }
        let text = "waits for a replica to finish moving (atoll cluster moves)";
        Err(wait(shard.shard, text.to_owned()))
    }

    /// Waits until the group and the node have followed the descriptor.
    fn await_shard(&mut self, shard: &Descriptor, node: NodeId, goal: MemberGoal) -> Planned<()> {
        if goal == MemberGoal::Lead {
            return Ok(());
        }
        let id = shard.shard;
        let members = self.await_members(shard)?;
        if goal == MemberGoal::Remove {
            return self.retire(shard, node, members);
        }
        // The operation is complete only when the witness can use its vote.
        if goal == MemberGoal::Add(Role::Witness) {
            let state = match self.ask((id, Some(node), Query::Status))? {
                Ok(ResponseBody::Status(it)) if it.state() != ReportedState::Witness => {
                    format!("it is {}", it.state)
                }
                Ok(_) => return Ok(()),
                Err(failure) => failure.message.clone(),
            };
            return Err(wait(id, format!("waits for node {node} to start as a witness: {state}")));
        }
        Ok(())
    }

    fn is_dead(&mut self, shard: ShardId, node: NodeId) -> Planned<bool> {
        if self.ask((shard, Some(node), Query::Status))?.is_ok() {
            self.memory.timers.remove("dead");
        }
        Ok(self.waited("dead") >= NODE_TIMEOUT)
    }

    fn await_members(&self, shard: &Descriptor) -> Planned<ConfirmedMembers> {
        self.confirm(shard)?.map_err(|text| wait(shard.shard, text))
    }

    /// The node may still be in the group, or keep its data, when the descriptor no longer lists it.
    fn may_have_replica(&mut self, shard: &Descriptor, node: NodeId) -> Planned<bool> {
        let open = self.catalog.balance().move_of(shard.shard);
        Ok(shard.role_of(node).is_some()
            || self.operation.stage > Stage::Unchanged
            || open.is_some_and(|it| it.from == Some(node))
            || !self.memory.is_down && self.ask((shard.shard, Some(node), Query::Status))?.is_ok())
    }

    /// Has the node delete its replica. Failure is reported only as progress.
    fn retire(
        &mut self,
        shard: &Descriptor,
        node: NodeId,
        members: ConfirmedMembers,
    ) -> Planned<()> {
        let id = shard.shard;
        let response = self.ask((id, Some(node), Query::Retire(members)))?;
        let Err(failure) = response.clone() else {
            self.memory.is_down = false;
            return Ok(());
        };
        let (is_down, Failure { code, message, .. }) = (is_unreachable(&failure), failure);
        let text = format!("waits for node {node} to delete its replica: {message}");
        // It has yet to hear of its removal, or hands over writes that no other replica has.
        if matches!(code, Code::Overloaded | Code::StaleEpoch)
            && shard.protocol == Protocol::Leaderless
        {
            self.memory.is_down = false;
            self.memory.timers.retain(|what, _| !["retire", "down"].contains(what));
            return Err(wait(id, text));
        }
        let limit = match is_down {
            true if self.memory.is_down => Duration::ZERO,
            true => self.operation.wait.clamp(CONNECT_TIMEOUT, NODE_TIMEOUT),
            false => NODE_TIMEOUT,
        };
        if self.waited(if is_down { "down" } else { "retire" }) < limit
            && code != Code::PreconditionFailed
        {
            return Err(Stop::Retry(id, text));
        }
        self.memory.is_down = is_down;
        let remedy = match self.operation.goal {
            Goal::Members(_, None, _) => {
                "keep its data folder until the removal has succeeded".to_owned()
            }
            _ => format!("repeat the command once node {node} is up"),
        };
        let text = format!("node {node} keeps its replica, which is no longer used: {message}");
        self.operation.report(id, format!("{text}; {remedy}"));
        Ok(())
    }

    /// The move that takes back a replica which the balancer gave to a new node before the operator
    /// chose to make that node a witness or learner.
    fn undo_auto_fill(&self, shard: &Descriptor, node: NodeId) -> Planned<Option<Move>> {
        let (catalog, records) = (self.catalog, self.catalog.balance());
        if !records.node(node).is_auto_filled
            || self.operation.stage > Stage::Unchanged
            || records.shard(shard.shard).pin == Pin::Members
            || shard.role_of(node) != Some(Role::Voter)
        {
            return Ok(None);
        }
        let mut reports = Reports::new();
        for id in catalog.nodes().map(|it| it.id).filter(|id| shard.role_of(*id).is_none()) {
            // The lane of this shard tells all that the choice of a node needs.
            match self.ask((shard.shard.max(ShardId(2)), Some(id), Query::Report))? {
                Ok(ResponseBody::Report(lane)) if lane.node == id => {
                    reports.entry(id).or_default().add(lane.clone());
                }
                _ => {}
            }
        }
        let to = replacement(catalog, &reports, shard, node);
        let needs_vote = |it: Rules<'_>| {
            it.policy.survives_region
                && (votes(shard) <= it.replicas
                    || it.weakens(shard, it.after(shard, Some(node), None)))
        };
        if to.is_none() && Rules::explicit(catalog, shard.keyspace).is_some_and(needs_vote) {
            let text = format!(
                "shard {} needs the vote of node {node} to survive the loss of a region: add \
                 another node in its region first",
                shard.shard
            );
            return Err(Failure::new(Code::PreconditionFailed, text).into());
        }
        let is_needed = shard.protocol != Protocol::Raft
            || shard.members.len() < 3
            || members::remove(catalog, shard.shard, node).is_err();
        let back = Move { from: Some(node), to, reason: MoveReason::Rollback };
        Ok((to.is_some() || !is_needed).then_some(back))
    }
}
