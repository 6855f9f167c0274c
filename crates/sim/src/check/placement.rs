//! Keys keep their copies (`copies`). The balancer limits the moves to a node (BALANCE-3) and
//! terminates (BALANCE-4). Operations end, and leave no pin, mode or replica that their goal does
//! not ask for (OPERATION-2).

use std::collections::{BTreeMap, BTreeSet};

use atoll_base::{InSyncRecord, NodeId, ShardId, cov_mark};
use atoll_cluster::catalog::NodeRecord;
use atoll_cluster::catalog::balance::{NodeMode, Pin};
use atoll_cluster::catalog::operation::{Goal, MemberGoal, Operation};
use atoll_cluster::catalog::replica_goal::ReplicaGoal;
use atoll_cluster::descriptor::votes;
use atoll_cluster::placement::Rules;
use atoll_cluster::plan::operation::unfinished as operations;
use atoll_cluster::report::Reports;
use atoll_cluster::{Catalog, Protocol};
use atoll_controller::balance::{COPIES_PER_NODE_MAX, progress};
use atoll_raft::Role;

use super::Violation;
use super::copies::Floors;
use super::regions::Policies;

/// Checks every transaction of the catalog.
#[derive(Default, Debug)]
pub(crate) struct Placement {
    floors: Floors,
    /// Nodes that an operation has made learners or witnesses of all shards.
    manual: BTreeSet<NodeId>,
    /// Operations that have added their node to the shard in progress.
    adding: BTreeMap<u64, ShardId>,
    /// Operations whose goal has held while they ran.
    reached: BTreeSet<u64>,
    policies: Policies,
}

impl Placement {
    pub(crate) fn observe(&mut self, before: &Catalog, after: &Catalog) -> Result<(), Violation> {
        let is_changed = |it: &&Operation| before.balance().operation(it.id) != Some(*it);
        // OPERATION-1: a step changes the record of its operation.
        // A submission also ends the older operations that it replaces.
        let step = after.balance().operations().filter(is_changed).last();
        let checked = self.floors.observe([before, after], step);
        checked
            .and_then(|()| check_new_moves(before, after))
            .map_err(|what| Violation::new("placement", what))?;
        if after.balance().regions().next().is_some() {
            self.policies.observe(before, after).map_err(|what| Violation::new("regions", what))?;
        }
        let checked = self.check_operations(before, after, step);
        checked.map_err(|what| Violation::new("operations", format!("{what} after {step:?}")))
    }

    fn check_operations(
        &mut self,
        before: &Catalog,
        after: &Catalog,
        step: Option<&Operation>,
    ) -> Result<(), String> {
        let reached = after.balance().running().chain(step).filter(|it| holds(&it.goal, after));
        self.reached.extend(reached.map(|it| it.id));
        if step.is_some_and(|it| it.outcome == Some(Ok(())) && !self.reached.contains(&it.id)) {
            return Err("the goal has never held".to_owned());
        }
        let mut pinned = None;
        if let Some(&Operation { id, goal: Goal::Members(node, only, goal), ref outcome, .. }) =
            step
        {
            let role = |catalog: &Catalog, shard| catalog.live_shard(shard)?.role_of(node);
            let is_added = |it: &ShardId| role(before, *it).is_none() && role(after, *it).is_some();
            let is_shard_done =
                step.and_then(|it| it.progress.last()).is_some_and(|it| it.1 == "done");
            match (outcome, only) {
                (None, _) if is_shard_done => _ = self.adding.remove(&id),
                (None, _) => {
                    let added = after.descriptors().map(|d| d.shard).find(is_added);
                    self.adding.extend(added.map(|shard| (id, shard)));
                }
                (Some(Ok(())), Some(shard)) => pinned = Some(shard),
                (Some(Ok(())), None) if matches!(goal, MemberGoal::Add(role) if role != Role::Voter) =>
                {
                    self.manual.insert(node);
                }
                (Some(Ok(())), None) => _ = self.manual.remove(&node),
                (Some(Err(_)), _) => {
                    let shard = self.adding.remove(&id).and_then(|it| after.live_shard(it));
                    match shard.and_then(|it| Some((it.shard, it.protocol, it.role_of(node)?))) {
                        None => {}
                        // Allowed by docs/design/balancing.md: "That replica stays if it votes in a
                        // leaderless shard, or if the shard now needs it."
                        Some((shard, protocol, Role::Voter))
                            if protocol == Protocol::Leaderless
                                || is_needed(after, shard, node) =>
                        {
                            cov_mark!("exempt: a cancelled addition kept its voter");
                        }
                        Some((shard, ..)) => {
                            return Err(format!("node {node} stays in shard {shard}"));
                        }
                    }
                }
            }
        }
        let changed = after.balance().changed_policies(before.balance());
        for shard in changed.into_iter().filter(|it| Some(*it) != pinned) {
            if after.balance().shard(shard).pin > before.balance().shard(shard).pin
                && !inherits_pin(before, after, shard)
            {
                return Err(format!("shard {shard} is pinned"));
            }
        }
        for node in after.nodes().map(|it| it.id).filter(|it| !self.manual.contains(it)) {
            let reserves =
                |it: &Operation| matches!(it.goal, Goal::Members(of, None, _) if of == node);
            let is_manual = after.balance().node(node).mode == NodeMode::Manual;
            if is_manual && !after.balance().running().any(reserves) {
                return Err(format!("node {node} is manual"));
            }
        }
        Ok(())
    }
}

/// Whether the shard has taken keys from a pinned one whose extra votes the balancer could remove.
fn inherits_pin(before: &Catalog, after: &Catalog, shard: ShardId) -> bool {
    let Some(new) = after.live_shard(shard) else { return false };
    let rules = Rules::explicit(before, new.keyspace).filter(|it| !it.policy.is_empty());
    let asked_for = match (before.replica_goal(new.keyspace), rules) {
        (Some(ReplicaGoal::Exactly(count)), _) => count,
        (_, Some(rules)) => rules.replicas,
        (_, None) => return false,
    };
    let mut sources = before.shards_in(new.keyspace, &new.start, new.end.as_deref());
    // Allowed by docs/operations.md: "If the shard has more votes than `set-replicas` or a region policy asks for, a split or merge passes the pin on with the keys."
    after.balance().shard(shard).pin == Pin::Members
        && sources.any(|old| {
            before.balance().shard(old.shard).pin == Pin::Members && votes(old) > asked_for
        })
}

/// BALANCE-3, whoever has started the move.
fn check_new_moves(before: &Catalog, after: &Catalog) -> Result<(), String> {
    let started = after.balance().moves().filter(|(id, _)| before.balance().move_of(*id).is_none());
    for node in started.filter_map(|(_, it)| it.to) {
        let moves = after.balance().moves().filter(|(_, it)| it.to == Some(node));
        let roles = moves.filter_map(|(id, _)| after.live_shard(id)?.role_of(node));
        if roles.filter(|role| *role == Role::Learner).count() > COPIES_PER_NODE_MAX {
            return Err(format!("BALANCE-3: node {node} receives too many replicas"));
        }
    }
    Ok(())
}

/// Whether the catalog has the goal, or no longer has what it is about.
pub(crate) fn holds(goal: &Goal, catalog: &Catalog) -> bool {
    let begins = |name: &str, key: &[u8]| {
        Some(catalog.shard_of(catalog.keyspace(name)?.record.id, key)?.start == key)
    };
    match *goal {
        Goal::Split(ref name, ref key) => begins(name, key) != Some(false),
        Goal::Merge(ref name, ref key) => begins(name, key) != Some(true),
        Goal::Members(node, None, goal) => {
            goal != MemberGoal::Remove || catalog.node(node).is_none()
        }
        Goal::Members(node, Some(id), goal) => catalog.live_shard(id).is_none_or(|it| match goal {
            MemberGoal::Add(Role::Voter) | MemberGoal::Promote => {
                it.role_of(node) == Some(Role::Voter)
            }
            MemberGoal::Add(Role::Witness) => it.role_of(node) == Some(Role::Witness),
            MemberGoal::Add(Role::Learner) => {
                it.role_of(node).is_some_and(|it| it != Role::Witness)
            }
            MemberGoal::Remove => it.role_of(node).is_none(),
            MemberGoal::Lead => it.members[0].node == node,
        }),
    }
}

/// Describes an operation or move that has not ended.
pub(crate) fn in_progress(catalog: &Catalog) -> Option<String> {
    let operation = operations(catalog).pop().map(|it| format!("{it:?} does not end"));
    operation.or(catalog.balance().moves().next().map(|it| format!("{it:?} does not end")))
}

/// The same, or a node whose replicas don't match the catalog, or a drained one that has some, or a
/// possible move that a region policy asks for.
pub(crate) fn unfinished(catalog: &Catalog, reports: &Reports) -> Option<String> {
    let mismatch = |node: &NodeRecord| {
        let node = node.id;
        let named = catalog.descriptors().filter(|d| !d.dropped && d.role_of(node).is_some());
        let named: Vec<_> = named.map(|d| d.shard).collect();
        let may_hold = catalog.balance().node(node).mode != NodeMode::Draining;
        let held = reports.get(&node).map(|it| it.replicas.keys().copied().collect());
        let is_final = held.as_ref() == Some(&named) && (may_hold || named.is_empty());
        (!is_final).then(|| format!("node {node} has {held:?} and is a member of {named:?}"))
    };
    let queued = || {
        let all = catalog.balance().regions().next().map(|_| progress(catalog, reports))?;
        all.into_iter().find(|it| it.state == "queued").map(|it| format!("{it:?} does not start"))
    };
    in_progress(catalog).or_else(|| catalog.nodes().find_map(mismatch)).or_else(queued)
}

/// Whether a voter is the only in-sync replica, or the others are too few for `min_in_sync` or to
/// outnumber the witnesses.
fn is_needed(catalog: &Catalog, shard: ShardId, node: NodeId) -> bool {
    let members = catalog.live_shard(shard).map_or(&[][..], |it| &it.members);
    let others = |role| members.iter().filter(|it| it.node != node && it.role == role).count();
    let voters = others(Role::Voter);
    let is_in_sync_set_short =
        |it: &InSyncRecord| it.nodes == [node].into() || voters < it.min_in_sync as usize;
    voters <= others(Role::Witness) || catalog.in_sync(shard).is_some_and(is_in_sync_set_short)
}

#[cfg(test)]
mod tests {
    use atoll_api::{TxnOp, TxnStep};
    use atoll_cluster::plan::{self, BootstrapNode, balance};

    use super::*;

    fn apply(before: &Catalog, txn: Option<TxnOp>) -> Catalog {
        let mut after = before.clone();
        for step in txn.unwrap().then {
            let TxnStep::Put(put) = step else { continue };
            after.put(&put.key, &put.value, before.revision().next()).unwrap();
        }
        after
    }

    #[test]
    fn pin_or_mode_without_an_operation_is_caught() {
        let id = NodeId(1);
        let [client_address, peer_address, http_address] = ["a:1", "a:2", ""].map(str::to_owned);
        let node = BootstrapNode { id, client_address, peer_address, http_address };
        let before = apply(&Catalog::new(), plan::bootstrap(7, &[node]).ok());
        assert_eq!(Placement::default().observe(&before, &before), Ok(()));
        let pin = balance::with_pin(&before, ShardId(2), Pin::Members, None);
        let mode = balance::update_node(&before, id, |it| it.mode = NodeMode::Manual).unwrap();
        for txn in [pin, mode] {
            let found = Placement::default().observe(&before, &apply(&before, txn));
            assert_eq!(found.unwrap_err().checker, "operations");
        }
    }
}
