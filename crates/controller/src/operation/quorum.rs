//! Keeps a change of voters out of the descriptor while it needs a node that does not work.
//!
//! The leader of a group makes no such change either (MEMBER-3). But a descriptor that it can't
//! follow keeps every other change of the shard waiting, and a leaderless shard has no leader.

use atoll_base::{Code, Failure, NodeId, Role, ShardId};
use atoll_cluster::call::is_unreachable;
use atoll_cluster::descriptor::Descriptor;
use atoll_cluster::plan::members::{self, quorum};
use atoll_cluster::report::WAITING_FOR_DISK;
use atoll_cluster::request::ResponseBody;

use super::pass::{CONNECT_TIMEOUT, NODE_TIMEOUT, Pass, Planned, Query, Response, Stop, wait};

impl Pass<'_> {
    /// Stops the removal of a node that any of its shards would refuse. A shard that is being moved,
    /// split or merged can be judged only afterwards.
    pub(super) fn check_removal_from_all(&mut self, node: NodeId) -> Planned<()> {
        let catalog = self.catalog;
        let mut shards = Vec::new();
        for shard in catalog.descriptors().filter(|it| !it.dropped) {
            let votes = shard.role_of(node).is_some_and(Role::votes);
            if !votes || catalog.balance().move_of(shard.shard).is_some() {
                continue;
            }
            match members::remove(catalog, shard.shard, node) {
                Ok(_) => shards.push(shard),
                Err(busy) if busy.code == Code::Overloaded => {}
                Err(refusal) => return Err(refusal.into()),
            }
        }
        // One round of requests serves all checks.
        self.ask_all(shards.iter().flat_map(|shard| {
            other_voters(shard, node).map(|voter| (shard.shard, Some(voter), Query::Status))
        }))?;
        for shard in shards {
            self.check_removal(shard, node)?;
        }
        self.memory.timers.remove("quorum");
        Ok(())
    }

    /// Stops the removal of a voter without which the shard would not serve any more.
    pub(super) fn check_removal(&mut self, shard: &Descriptor, node: NodeId) -> Planned<()> {
        let id = shard.shard;
        let remaining: Vec<NodeId> = other_voters(shard, node).collect();
        let responses = self.ask_all(remaining.iter().map(|it| (id, Some(*it), Query::Status)))?;
        let faults = remaining.iter().zip(responses).filter_map(|(node, it)| fault(*node, it));
        let faults: Vec<String> = faults.collect();
        let (count, working) = (remaining.len(), remaining.len() - faults.len());
        let needed = quorum(self.catalog, shard, count);
        // A shard loses nothing with a replica that does not work.
        if working >= needed || fault(node, self.ask((id, Some(node), Query::Status))?).is_some() {
            return Ok(());
        }
        let text = format!(
            "would stop without node {node}: {needed} of its {count} other voters must work, but {}",
            faults.join(", and ")
        );
        Err(self.refuse(id, text))
    }

    /// Stops the addition of a witness whose node does not work.
    pub(super) fn check_new_witness(&mut self, shard: ShardId, node: NodeId) -> Planned<()> {
        // Requests for shard 1 may be forwarded.
        match self.ask((shard.max(ShardId(2)), Some(node), Query::Report))? {
            Ok(_) => Ok(()),
            Err(failure) => {
                let text = format!("can't get node {node} as a witness: {}", failure.message);
                Err(self.refuse(shard, text))
            }
        }
    }

    /// Waits until a learner works, so that it can be promoted.
    pub(super) fn await_learner(&self, shard: ShardId, node: NodeId) -> Planned<()> {
        match fault(node, self.ask((shard, Some(node), Query::Status))?) {
            Some(fault) => Err(wait(shard, format!("waits for node {node} to catch up: {fault}"))),
            None => Ok(()),
        }
    }

    /// Fails an operation that has changed nothing, after a wait for a node that restarts. One that is
    /// half done waits until it is cancelled.
    fn refuse(&mut self, shard: ShardId, text: String) -> Stop {
        if self.operation.reports > 0 {
            return wait(shard, text);
        }
        if self.waited("quorum") < self.operation.wait.clamp(CONNECT_TIMEOUT, NODE_TIMEOUT) {
            return Stop::Retry(shard, text);
        }
        atoll_base::cov_mark!("a change that needs a missing node was refused");
        let text = format!("shard {shard} {text}; nothing was changed");
        Stop::Fail(Failure::new(Code::PreconditionFailed, text))
    }
}

fn other_voters(shard: &Descriptor, node: NodeId) -> impl Iterator<Item = NodeId> + Clone {
    shard.members.iter().filter(move |m| m.role.votes() && m.node != node).map(|m| m.node)
}

/// Why the replica with this status can't acknowledge entries, if it can't.
fn fault(node: NodeId, status: &Response) -> Option<String> {
    match status {
        Ok(ResponseBody::Status(it)) if it.waits_for == WAITING_FOR_DISK => {
            Some(format!("the disk of node {node} hangs"))
        }
        Ok(ResponseBody::Status(it)) => {
            let is_unusable = !it.state().is_intact();
            is_unusable.then(|| format!("the replica on node {node} is {}", it.state))
        }
        Err(failure) if is_unreachable(failure) => Some(format!("node {node} does not answer")),
        Err(failure) => Some(format!("node {node} answers: {}", failure.message)),
        Ok(_) => None,
    }
}
