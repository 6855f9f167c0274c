//! The steps of splits and merges.

use std::time::Duration;

use atoll_api::TxnOp;
use atoll_base::{Code, Failure, Happened, LeaseId, NodeId, Retry, Role, ShardId};
use atoll_cluster::catalog::balance::MoveReason;
use atoll_cluster::catalog::operation::{Goal, Operation, Stage};
use atoll_cluster::descriptor::{Descriptor, Merge};
use atoll_cluster::placement::Rules;
use atoll_cluster::plan::merge::{self, MemberStep, Step};
use atoll_cluster::plan::{self, balance, members, operation};
use atoll_cluster::report::waits_for_backup;
use atoll_cluster::request::ResponseBody;
use atoll_cluster::{ReplicaStatus, ReportedState};
use bytes::Bytes;

use super::pass::{
    CONNECT_TIMEOUT, Pass, Planned, Query, Stop, check_not_draining, replicas, wait,
};

/// A merge is cancelled if the right shard is not closed on every member after this long.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum lag of a member, in entries. More would stall the split.
const LAG_MAX: u64 = 1000;
/// A merge fails after this many moves: they are undone as fast as it makes them.
const MOVES_MAX: u64 = 20;
/// How long a caller waits for one of them.
const MOVE_WAIT: Duration = Duration::from_secs(600);

impl Pass<'_> {
    pub(super) fn split(&mut self, keyspace: &str, key: &Bytes) -> Planned<TxnOp> {
        let catalog = self.catalog;
        let sides = operation::shards(catalog, &self.operation.goal);
        if let [left, right] = sides[..]
            && left.child == Some(right.shard)
        {
            let missing = plan::split_waits_for(catalog, right, &self.statuses(&replicas(right))?);
            if missing.is_empty() {
                let last = plan::finish_split(catalog, right.shard)?;
                return Ok(self.finish(last));
            }
            let text =
                format!("is split off shard {} and waits for {}", left.shard, list(&missing));
            let late = format!("shard {} {text}; repeat the command to keep waiting", right.shard);
            return Err(Stop::Wait(right.shard, text, Failure::new(Code::DeadlineExceeded, late)));
        }
        if self.operation.stage > Stage::Unchanged {
            return Ok(self.finish(None));
        }
        let Some(mut split) = self.unless_busy(plan::split(catalog, keyspace, key))? else {
            return Ok(self.finish(None));
        };
        match sides.first() {
            Some(whole) if self.memory.is_mergeable => self.check_split_quorum(whole)?,
            Some(whole) => self.check_members(whole, "split")?,
            None => {}
        }
        let policy = balance::child_policy(catalog, &split, self.memory.is_mergeable);
        plan::txn::join(&mut split.txn, policy);
        (self.operation.shard, self.operation.stage) = (split.parent.shard, Stage::Changed);
        Ok(split.txn)
    }

    pub(super) fn merge(&mut self, keyspace: &str, key: &Bytes) -> Planned<TxnOp> {
        let catalog = self.catalog;
        let sides = operation::shards(catalog, &self.operation.goal);
        if let Some(left) = sides.first()
            && let Some(Merge::Waiting { right } | Merge::Absorbing { right, .. }) = left.merge
            && catalog.shard(right).is_some_and(|at| at.record.descriptor.start == key)
        {
            (self.operation.shard, self.operation.stage) = (left.shard, Stage::Changed);
            return self.continue_merge(left);
        }
        if self.operation.stage > Stage::Unchanged {
            // Another planner has ended the merge, or the keyspace is gone.
            let id = self.operation.shard;
            return match sides[..] {
                [left, right] if left == right => Ok(self.finish(None)),
                _ => Err(cancelled(id, "by the leader of the catalog").into()),
            };
        }
        let is_own = |d: &&&Descriptor| {
            catalog.balance().move_of(d.shard).is_some_and(|it| it.reason == MoveReason::Merge)
        };
        if let Some(moving) = sides.iter().find(is_own) {
            self.memory.timers.retain(|what, _| *what == "move");
            let text = "waits for a replica to finish moving (atoll cluster moves)".to_owned();
            return Err(match self.waited("move") < MOVE_WAIT {
                true => Stop::Retry(moving.shard, text),
                false => wait(moving.shard, text),
            });
        }
        let Some([left, right]) = self.unless_busy(merge::neighbors(catalog, keyspace, key))?
        else {
            return Ok(self.finish(None));
        };
        self.check_members(left, "merged")?;
        self.check_members(right, "merged")?;
        self.check_lease_ids(left, right)?;
        let Some(step) = merge::next_move(catalog, left, right) else {
            let txn = merge::begin(catalog, keyspace, key)?;
            (self.operation.shard, self.operation.stage) = (left.shard, Stage::Changed);
            return Ok(txn.unwrap_or_default());
        };
        if self.operation.reports >= MOVES_MAX {
            let text = format!("shard {} has other members after {MOVES_MAX} moves", right.shard);
            return Err(Failure::new(Code::Overloaded, text).into());
        }
        let txn = self.move_for_merge(step)?;
        let other = if step.shard == right { left } else { right };
        let text = format!("moving to the nodes of shard {}", other.shard);
        self.operation.report(step.shard.shard, text);
        Ok(txn)
    }

    fn move_for_merge(&mut self, step: MemberStep<'_>) -> Planned<TxnOp> {
        let MemberStep { shard, change, role } = step;
        let catalog = self.catalog;
        let rules = Rules::explicit(catalog, shard.keyspace);
        if let Some(to) = change.to {
            check_not_draining(catalog, to)?;
            rules.map_or(Ok(()), |rules| rules.check(shard, change.from, (to, role)))?;
            if catalog.is_provisional(shard.shard, to) {
                let text = format!("shard {} waits for an operation on node {to}", shard.shard);
                let late = Failure::new(Code::DeadlineExceeded, text).with_happened(Happened::No);
                return Err(self.retry(shard.shard, late));
            }
            // A move would give the node a vote and data.
            let is_direct = role == Role::Witness || role == Role::Learner && rules.is_none();
            if change.from.is_none() && is_direct {
                return Ok(members::add(catalog, shard.shard, to, role)?.unwrap_or_default());
            }
        }
        Ok(self.start_move(shard, change, role)??.unwrap_or_default())
    }

    /// Commits, finishes or cancels the merge into `left`.
    fn continue_merge(&mut self, left: &Descriptor) -> Planned<TxnOp> {
        let (catalog, id) = (self.catalog, left.shard);
        let is_committed = matches!(left.merge, Some(Merge::Absorbing { .. }));
        let missing = match merge::next(catalog, id, &self.statuses(&merge::replicas(catalog, id))?)
        {
            Step::Change(txn) if is_committed => return Ok(self.finish(Some(txn))),
            Step::Change(txn) => return Ok(txn),
            Step::Done => return Ok(self.finish(None)),
            Step::Wait(missing) => list(&missing),
        };
        let text = format!("waits for {missing}");
        Err(if is_committed {
            let late = format!("the merge into shard {id} is committed and {text}");
            let late = Failure::new(Code::DeadlineExceeded, late).with_happened(Happened::Yes);
            Stop::Wait(id, text, late)
        } else if self.waited("close") < CLOSE_TIMEOUT {
            Stop::Retry(id, text)
        } else {
            cancelled(id, &format!("after waiting {CLOSE_TIMEOUT:?} for {missing}")).into()
        })
    }

    /// Refuses a split or merge that would have to wait.
    fn check_members(&mut self, shard: &Descriptor, verb: &str) -> Planned<()> {
        let id = shard.shard;
        let refusal = |why: String| {
            Failure::new(Code::PreconditionFailed, format!("shard {id} can't be {verb} now: {why}"))
                .with_retry(Retry::After(Duration::from_secs(1)))
        };
        self.check_settled(shard)?;
        let statuses = self.statuses(&replicas(shard))?;
        for node in shard.members.iter().map(|member| member.node) {
            let Err(failure) = self.ask((id, Some(node), Query::Status))?.clone() else { continue };
            let refused = refusal(format!("node {node}: {}", failure.message));
            // Its node lacks the catalog, or the new replica.
            let is_starting = matches!(failure.code, Code::NoLeader | Code::NotLeader);
            let may_wait = is_starting || self.waited("connect") < CONNECT_TIMEOUT;
            return Err(if may_wait { self.retry(id, refused) } else { refused.into() });
        }
        let commit = statuses.iter().map(|it| it.commit_index.0).max().unwrap_or_default();
        for it in statuses {
            let (node, lag) = (it.node, commit.saturating_sub(it.applied_index.0));
            if it.state().is_copying() {
                return Err(refusal(format!("the replica on node {node} is {}", it.state)).into());
            } else if lag > LAG_MAX {
                return Err(refusal(format!("node {node} is {lag} entries behind")).into());
            }
        }
        Ok(())
    }

    /// Waits for the members that commit and finish a split. The others learn of it later.
    fn check_split_quorum(&mut self, shard: &Descriptor) -> Planned<()> {
        self.check_settled(shard)?;
        let statuses = self.statuses(&replicas(shard))?;
        let commit = statuses.iter().map(|it| it.commit_index.0).max().unwrap_or_default();
        let is_current = |it: &ReplicaStatus| {
            matches!(
                it.state(),
                ReportedState::Leader
                    | ReportedState::Follower
                    | ReportedState::Learner
                    | ReportedState::Witness
            ) && commit.saturating_sub(it.applied_index.0) <= LAG_MAX
        };
        let works = |node| statuses.iter().any(|it| it.node == node && is_current(it));
        if !members::can_commit(self.catalog, shard, works) {
            let id = shard.shard;
            let text = format!("shard {id} can't be split now: too few replicas are up to date");
            return Err(self.retry(id, Failure::new(Code::PreconditionFailed, text)));
        }
        if !shard.members.iter().all(|it| works(it.node)) {
            atoll_base::cov_mark!("a split began without one of the replicas");
        }
        Ok(())
    }

    /// Waits for the end of a change of members.
    fn check_settled(&mut self, shard: &Descriptor) -> Planned<()> {
        let id = shard.shard;
        // A new shard would inherit a member that is half added.
        let is_changing = |it: &&Operation| {
            matches!(it.goal, Goal::Members(..)) && it.shard == id && it.stage > Stage::Unchanged
        };
        let other = self.catalog.balance().running().find(is_changing);
        let waiting = match other {
            Some(other) => Some(format!("waits for operation {}: {}", other.id, other.goal)),
            None if self.memory.is_mergeable && self.lacks_only_backup(shard)? => None,
            None => self.confirm(shard)?.err(),
        };
        if let Some(text) = waiting {
            let late = Failure::new(Code::DeadlineExceeded, format!("shard {id} {text}"));
            return Err(self.retry(id, late.with_happened(Happened::No)));
        }
        Ok(())
    }

    /// A primary does not confirm its members while a backup catches up, although they are settled.
    fn lacks_only_backup(&self, shard: &Descriptor) -> Planned<bool> {
        let statuses = self.statuses(&replicas(shard))?;
        Ok(statuses.iter().any(|it| it.epoch == shard.epoch && waits_for_backup(&it.waits_for)))
    }

    /// Clients may choose lease ids. Two leases with the same one would become one lease.
    fn check_lease_ids(&mut self, left: &Descriptor, right: &Descriptor) -> Planned<()> {
        let (left, right) = (left.shard, right.shard);
        let (ours, mut both) = (self.leases(left)?, self.leases(right)?);
        both.retain(|id| ours.binary_search(id).is_ok());
        let responses = self.ask_all(both.iter().map(|id| (right, None, Query::Lease(*id))))?;
        for (id, response) in both.iter().zip(responses) {
            match response {
                Ok(ResponseBody::LeaseCopies(copies)) if !copies.1.before.is_empty() => {}
                Err(failure) if failure.code == Code::NotFound => {}
                Err(failure) => return Err(self.retry(right, failure.clone())),
                Ok(_) => {
                    let why = format!("each has its own lease with id {id}");
                    let text = format!("shards {left} and {right} can't be merged: {why}");
                    return Err(Failure::new(Code::PreconditionFailed, text).into());
                }
            }
        }
        Ok(())
    }

    fn leases(&mut self, shard: ShardId) -> Planned<Vec<LeaseId>> {
        let mut ids = Vec::new();
        loop {
            match self.ask((shard, None, Query::Leases(ids.last().copied())))? {
                Ok(ResponseBody::Leases(page)) if page.last() > ids.last() => ids.extend(page),
                Ok(_) => return Ok(ids),
                Err(failure) => return Err(self.retry(shard, failure.clone())),
            }
        }
    }
}

fn cancelled(left: ShardId, why: &str) -> Failure {
    let text = format!("the merge into shard {left} was cancelled {why}");
    Failure::new(Code::DeadlineExceeded, text).with_happened(Happened::No)
}

fn list(nodes: &[NodeId]) -> String {
    format!("node {}", nodes.iter().map(NodeId::to_string).collect::<Vec<_>>().join(", "))
}
