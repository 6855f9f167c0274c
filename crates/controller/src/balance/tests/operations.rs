//! Operations in the same model, while the balancer runs. Each step has a new planner.

use atoll_base::{Code, Happened, LogIndex};
use atoll_cluster::catalog::check::check_change;
use atoll_cluster::plan::operation::{self, *};
use atoll_cluster::report::waits_for_backup;
use atoll_cluster::{ConfirmedMembers, ReplicaStatus, ResponseBody};

use super::*;
use crate::operation::*;

const WAIT: Duration = Duration::from_secs(60);

impl Model {
    /// Plans until the next change of the catalog. Returns the outcome once there is one.
    pub(super) fn step(
        &mut self,
        planner: &mut OperationPlanner,
        pause: fn(&mut Self),
    ) -> Option<Result<(), Failure>> {
        for _ in 0..100 {
            match planner.next(self.now, &self.catalog) {
                Step::Ask(all) => {
                    all.into_iter().for_each(|it| planner.on_response(it, self.respond(it)))
                }
                Step::Commit(txn) => {
                    check_change(&self.catalog, &txn, &|_| Ok(true)).unwrap();
                    self.apply(|_| Ok(Some(txn)));
                    planner.on_commit(Ok(true));
                    break;
                }
                Step::Wait { .. } => pause(self),
                Step::End(result) => return Some(result),
            }
        }
        None
    }

    fn respond(&mut self, (shard, node, query): Request) -> Response {
        let d = self.catalog.live_shard(shard).unwrap();
        let missed_split = |node: NodeId| {
            self.down.contains(&node.0) && d.parent.is_some_and(|it| self.has_data(node, it))
        };
        let is_settled = self.waiting_for.is_empty()
            && voters(d).all(|node| self.has_data(node, shard) || missed_split(node));
        let node = node.unwrap_or_default();
        Ok(match query {
            _ if self.down.contains(&node.0) => {
                return Err(Failure::new(Code::Unreachable, "down"));
            }
            Query::Members if is_settled => {
                ResponseBody::Members(ConfirmedMembers { epoch: d.epoch, ..Default::default() })
            }
            Query::Status if self.has_data(node, shard) => {
                let state =
                    if d.role_of(node) == Some(Role::Witness) { "witness" } else { "follower" };
                let (shape_epoch, persisted_index) = (d.epoch, LogIndex(u64::MAX));
                ResponseBody::Status(ReplicaStatus {
                    node,
                    shard,
                    state,
                    shape_epoch,
                    persisted_index,
                    epoch: d.epoch,
                    waits_for: Some(self.waiting_for.clone())
                        .filter(|it| waits_for_backup(it))
                        .unwrap_or_default(),
                    ..Default::default()
                })
            }
            Query::Report => ResponseBody::Report(LaneReport { node, ..Default::default() }),
            Query::Leases(_) => ResponseBody::Leases(Vec::new()),
            Query::Retire(..) if d.protocol.is_hashed() && self.is_handing_over => {
                return Err(Failure::new(Code::Overloaded, "handing over"));
            }
            Query::Retire(..) => {
                self.replicas.remove(&(node, shard));
                ResponseBody::Retired
            }
            _ => return Err(Failure::new(Code::NotLeader, "starting")),
        })
    }

    pub(super) fn submit(&mut self, goal: &Goal) -> u64 {
        // A change of members must not depend on the patience of its caller.
        let wait = if let Goal::Members(..) = goal { Duration::ZERO } else { WAIT };
        match operation::submit(&self.catalog, goal, wait).unwrap() {
            Submission::Running(it) => it.id,
            Submission::Record(id, txn) => {
                self.apply(|_| Ok(Some(txn)));
                id
            }
        }
    }

    /// Takes at most `steps` steps of the operation, and returns its outcome.
    pub(super) fn operate(&mut self, id: u64, steps: usize) -> Option<Result<(), Failure>> {
        for _ in 0..steps {
            let record = self.catalog.balance().operation(id).unwrap().clone();
            if self.step(&mut OperationPlanner::new(record), |it| it.rounds(1)).is_none() {
                self.rounds(1);
            }
        }
        self.catalog.balance().operation(id).unwrap().outcome.clone()
    }

    fn check_nothing_is_left(&mut self, goal: &Goal, is_done: bool) {
        self.settle();
        let (records, context) = (self.catalog.balance(), format!("{goal}: {:?}", self.shards()));
        let Goal::Members(node, only, change) = *goal else {
            assert!(self.shards().iter().all(|d| d.members.len() == 3), "{context}");
            return self.check_nothing_is_left(&members(9, None, MemberGoal::Remove), false);
        };
        let keeps_role = matches!(change, MemberGoal::Add(Role::Learner | Role::Witness));
        let is_manual = is_done && keeps_role && only.is_none();
        assert_eq!(records.node(node).mode == NodeMode::Manual, is_manual, "{context}");
        assert_eq!((unfinished(&self.catalog), self.states()), (vec![], vec![]), "{context}");
        for d in self.shards() {
            let is_pinned = records.shard(d.shard).pin != Pin::None;
            assert_eq!(is_pinned, is_done && only == Some(d.shard), "{context}");
            let may_learn = keeps_role || change == MemberGoal::Promote && !is_done;
            assert!(may_learn || votes(&d) == d.members.len(), "{context}");
            let held = self.replicas.keys().filter(|(_, shard)| *shard == d.shard);
            assert_eq!(held.count(), d.members.len(), "{context}");
        }
    }
}

pub(super) fn members(node: u64, only: Option<ShardId>, goal: MemberGoal) -> Goal {
    Goal::Members(NodeId(node), only, goal)
}

/// Five nodes of which the last is new, and all protocols. The shards of `raft` and
/// `primary-backup` are on different nodes.
fn scene(goal: &Goal) -> Model {
    let mut model = Model::new(4);
    for &protocol in Protocol::ALL {
        let split_keys = if protocol.is_hashed() { vec![] } else { vec!["m".into()] };
        let spec = KeyspaceSpec {
            protocol,
            split_keys,
            shards: protocol.is_hashed().then_some(1),
            replicas: Some(3),
            ..KeyspaceSpec::new(protocol.name())
        };
        model.apply(|c| Ok(Some(plan::create_keyspace(c, &spec)?.txn)));
    }
    model.apply(|c| members::remove(c, ShardId::SYSTEM, NodeId(4)));
    model.settle();
    model.join(5);
    match *goal {
        Goal::Members(_, _, MemberGoal::Promote) => {
            model.apply(|c| members::add(c, DEFAULT, NodeId(5), Role::Learner));
        }
        // The balancer fills the node first.
        Goal::Members(_, None, MemberGoal::Add(Role::Learner)) => model.settle(),
        Goal::Merge(..) => {
            let sides = operation::shards(&model.catalog, goal);
            assert_ne!(model.members(sides[0].shard), model.members(sides[1].shard));
        }
        _ => {}
    }
    model
}

#[test]
fn every_operation_ends_or_is_cancelled_at_every_step() {
    use MemberGoal::{Add, Promote, Remove};
    let changes = [Add(Role::Voter), Add(Role::Learner), Add(Role::Witness), Promote, Remove];
    let goals = changes.into_iter().flat_map(|it| {
        [None, Some(DEFAULT)].map(|only| members(if it == Remove { 2 } else { 5 }, only, it))
    });
    let resizes = ["raft", "primary-backup"].into_iter().flat_map(|name| {
        [Goal::Split(name.to_owned(), "f".into()), Goal::Merge(name.to_owned(), "m".into())]
    });
    for goal in goals.chain(resizes) {
        let Model { catalog, present, replicas, .. } = scene(&goal);
        for steps in 0..100 {
            let (catalog, present, replicas) = (catalog.clone(), present.clone(), replicas.clone());
            let mut model = Model { catalog, present, replicas, ..Model::default() };
            let id = model.submit(&goal);
            let outcome = model.operate(id, steps);
            let cancel = operation::cancel(&model.catalog, id);
            let is_done = cancel.is_err();
            model.apply(|_| Ok(cancel.unwrap_or_default()));
            assert_eq!(model.operate(id, 9).unwrap().is_ok(), is_done, "{goal} after {steps}");
            let shards = operation::shards(&model.catalog, &goal);
            let is_reached = match goal {
                Goal::Members(node, _, change) => shards.iter().all(|d| match change {
                    Add(role) => d.role_of(node) == Some(role),
                    Promote => d.shard != DEFAULT || d.role_of(node) == Some(Role::Voter),
                    _ => d.role_of(node).is_none(),
                }),
                Goal::Split(..) => shards[0] != shards[1],
                Goal::Merge(..) => shards[0] == shards[1],
            };
            assert!(is_reached || !is_done, "{goal}: {shards:?}");
            model.check_nothing_is_left(&goal, is_done);
            if let Some(result) = outcome {
                assert_eq!(result, Ok(()), "{goal}");
                break;
            }
            assert!(steps < 99, "{goal} does not end");
        }
    }
}

#[test]
fn later_goal_replaces_one_that_waits_for_a_dead_node() {
    let (add, remove) =
        (members(5, None, MemberGoal::Add(Role::Voter)), members(5, None, MemberGoal::Remove));
    let mut model = scene(&add);
    model.down.insert(5);
    let first = model.submit(&add);
    assert_eq!((model.operate(first, 3), model.submit(&add)), (None, first));
    let second = model.submit(&remove);
    assert_eq!(model.operate(second, 9), Some(Ok(())));
    assert!(model.operate(first, 0).unwrap().unwrap_err().message.contains("replaced"));
    model.check_nothing_is_left(&remove, true);
}

#[test]
fn leaderless_voter_is_removed_after_the_last_change_unless_it_is_dead() {
    let mut model = scene(&members(5, None, MemberGoal::Remove));
    let shard = model.shards().into_iter().find(|d| d.protocol.is_hashed()).unwrap();
    let (id, old) = (shard.shard, shard.members[0].node.0);
    model.apply(|c| balance::update_settings(c, |it| it.enabled = false));
    model.down.insert(5);
    model.apply(|c| members::add(c, id, NodeId(5), Role::Learner));
    model.apply(|c| members::promote(c, id, NodeId(5)));
    let first = model.submit(&members(old, Some(id), MemberGoal::Remove));
    assert_eq!((model.operate(first, 1), model.members(id).len()), (None, 4));
    let second = model.submit(&members(5, Some(id), MemberGoal::Remove));
    assert_eq!([second, first].map(|it| model.operate(it, 3)), [Some(Ok(())), Some(Ok(()))]);
}

#[test]
fn removal_waits_for_a_split_and_for_the_last_writes_of_the_node() {
    let goal = members(3, None, MemberGoal::Remove);
    let mut model = scene(&goal);
    let split = plan::split(&model.catalog, "default", &"m".into()).unwrap().unwrap();
    model.apply(|_| Ok(Some(split.txn)));
    let id = model.submit(&goal);
    assert_eq!(model.operate(id, 5), None);
    model.apply(|c| plan::finish_split(c, split.child.shard));
    model.is_handing_over = true;
    assert_eq!(model.operate(id, 20), None);
    model.is_handing_over = false;
    assert_eq!(model.operate(id, 20), Some(Ok(())));
}

#[test]
fn addition_of_a_lost_node_is_taken_back() {
    let goal = members(5, None, MemberGoal::Add(Role::Voter));
    let mut model = scene(&goal);
    model.apply(|c| balance::update_settings(c, |it| it.enabled = false));
    model.down.insert(5);
    let id = model.submit(&goal);
    assert!(model.operate(id, 12).unwrap().unwrap_err().message.contains("was lost"));
    assert!(model.shards().iter().all(|d| d.role_of(NodeId(5)).is_none()));
    model.check_nothing_is_left(&goal, false);
}

#[test]
fn change_that_needs_a_dead_node_is_refused_before_the_descriptor_changes() {
    for (dead, goal, reason) in [
        (3, members(2, None, MemberGoal::Remove), "but node 3 does not answer"),
        (4, members(4, None, MemberGoal::Add(Role::Witness)), "can't get node 4 as a witness"),
    ] {
        let mut model = Model::new(3);
        model.apply(|c| balance::update_settings(c, |it| it.enabled = false));
        model.join(4);
        model.down.insert(dead);
        let (before, id) = (model.shards(), model.submit(&goal));
        let refusal = model.operate(id, 3).unwrap().unwrap_err();
        assert!(refusal.message.contains(reason), "{refusal}");
        assert_eq!((refusal.code, model.shards()), (Code::PreconditionFailed, before));
    }
}

#[test]
fn removal_that_waits_for_a_dead_node_is_undone_by_a_cancel_and_by_a_repair() {
    let cancel: fn(&mut Model, u64) = |model, id| model.apply(|c| operation::cancel(c, id));
    let repair: fn(&mut Model, u64) = |model, _| model.drain(3);
    for (end, expected) in [(cancel, [1, 2, 3]), (repair, [1, 2, 4])] {
        let mut model = Model::new(3);
        model.apply(|c| balance::update_settings(c, |it| it.enabled = false));
        model.join(4);
        let id = model.submit(&members(2, Some(DEFAULT), MemberGoal::Remove));
        let record = model.catalog.balance().operation(id).unwrap().clone();
        model.step(&mut OperationPlanner::new(record), |_| ());
        // The node dies before the group follows the descriptor.
        model.down.insert(3);
        model.waiting_for = with_silent_nodes("a majority".to_owned(), [NodeId(3)]);
        model.rounds(9);
        assert_eq!(model.members(DEFAULT), [1, 3].into());
        end(&mut model, id);
        assert!(model.operate(id, 4).unwrap().is_err());
        model.rounds(2);
        model.waiting_for.clear();
        model.settle();
        assert_eq!(model.members(DEFAULT), expected.into());
    }
}

#[test]
fn cancelled_promotion_keeps_the_voter_of_the_addition_that_it_has_replaced() {
    let mut model = Model::new(3);
    model.apply(|c| balance::update_settings(c, |it| it.enabled = false));
    model.join(4);
    let mut id = 0;
    for goal in [MemberGoal::Add(Role::Voter), MemberGoal::Promote] {
        id = model.submit(&members(4, Some(DEFAULT), goal));
        assert_eq!(model.operate(id, 1), None);
    }
    model.apply(|c| operation::cancel(c, id));
    assert_eq!(model.catalog.live_shard(DEFAULT).unwrap().role_of(NodeId(4)), Some(Role::Voter));
}

#[test]
fn cancelled_addition_takes_back_a_node_that_is_still_in_sync_after_its_removal() {
    let mut model = Model::new(3);
    model.apply(|c| balance::update_settings(c, |it| it.enabled = false));
    model.create("a", Protocol::PrimaryBackup, 1);
    let shard = model.shards().pop().unwrap();
    let (id, node) = (shard.shard, shard.members[0].node);
    model.apply(|c| members::remove(c, id, node));
    // The other replica fails before the group has followed the removal.
    let mut in_sync = model.catalog.in_sync(id).unwrap().clone();
    in_sync.nodes = [node].into();
    let TxnStep::Txn(shrink) = plan::in_sync::update([(id, in_sync)]).then.remove(0) else {
        panic!("each update is a transaction");
    };
    model.apply(|_| Ok(Some(shrink)));
    let addition = model.submit(&members(node.0, Some(id), MemberGoal::Add(Role::Voter)));
    let record = model.catalog.balance().operation(addition).unwrap().clone();
    model.step(&mut OperationPlanner::new(record), |_| ());
    assert_eq!(model.catalog.live_shard(id).unwrap().role_of(node), Some(Role::Learner));
    model.apply(|c| operation::cancel(c, addition));
    assert_eq!(model.catalog.live_shard(id).unwrap().role_of(node), None);
}

#[test]
fn records_are_bounded_and_keep_the_reason() {
    let mut model = Model::new(3);
    let unknown = |node: usize| members(node as u64 + 9, None, MemberGoal::Add(Role::Voter));
    for node in 0..2 * RECORDS_MAX {
        let id = model.submit(&unknown(node));
        assert_eq!(model.operate(id, 1).unwrap().unwrap_err().code, Code::NotFound);
    }
    (0..RUNNING_MAX).for_each(|node| assert!(model.submit(&unknown(node)) > 0));
    let refusal = operation::submit(&model.catalog, &unknown(99), WAIT).unwrap_err();
    let records = model.catalog.balance().operations().count();
    assert_eq!((refusal.code, records), (Code::Overloaded, RECORDS_MAX));
}

/// Five nodes, of which only `nodes` hold the last shard.
fn with_last_shard_on(nodes: &[u64]) -> Model {
    let mut model = Model::new(5);
    model.apply(|c| balance::update_settings(c, |it| it.enabled = false));
    let spec = KeyspaceSpec { replicas: Some(5), ..KeyspaceSpec::new("last") };
    model.apply(|c| Ok(Some(plan::create_keyspace(c, &spec)?.txn)));
    for node in (1..=5).filter(|it| !nodes.contains(it)) {
        model.apply(|c| members::remove(c, ShardId(3), NodeId(node)));
    }
    model.rounds(4);
    model
}

#[test]
fn removal_that_the_last_shard_refuses_changes_no_shard() {
    for (nodes, reason) in [(&[2][..], "leave shard 3"), (&[1, 2, 5], "shard 3 would stop")] {
        let mut model = with_last_shard_on(nodes);
        model.down.insert(5);
        let before = model.shards();
        let id = model.submit(&members(2, None, MemberGoal::Remove));
        let refusal = model.operate(id, 9).unwrap().unwrap_err();
        assert!(refusal.message.contains(reason), "{refusal}");
        assert_eq!((refusal.happened, model.shards()), (Happened::No, before));
    }
}

#[test]
fn removal_that_ends_half_done_says_so_and_advises_to_keep_the_folder() {
    for is_cancelled in [false, true] {
        let mut model = with_last_shard_on(&[1, 2]);
        model.down.insert(2);
        let id = model.submit(&members(2, None, MemberGoal::Remove));
        assert_eq!(model.operate(id, 3), None);
        model.apply(|c| match is_cancelled {
            true => operation::cancel(c, id),
            false => members::remove(c, ShardId(3), NodeId(1)),
        });
        assert_eq!(model.operate(id, 9).unwrap().unwrap_err().happened, Happened::Maybe);
        let progress = &model.catalog.balance().operation(id).unwrap().progress;
        assert!(progress.iter().any(|it| it.1.contains("keep its data folder")), "{progress:?}");
    }
}

#[test]
fn addition_or_promotion_that_ends_half_done_says_so() {
    for goal in [MemberGoal::Add(Role::Voter), MemberGoal::Promote] {
        for (steps, happened) in [(1, Happened::No), (3, Happened::Maybe)] {
            let mut model = with_last_shard_on(&[1, 2, 3]);
            model.join(6);
            for shard in [1, 2].map(ShardId) {
                model.apply(|c| members::add(c, shard, NodeId(6), Role::Learner));
            }
            let before = model.shards();
            let id = model.submit(&members(6, None, goal));
            assert_eq!(model.operate(id, steps), None);
            model.apply(|c| operation::cancel(c, id));
            assert_eq!(model.operate(id, 0).unwrap().unwrap_err().happened, happened);
            assert_eq!(model.shards() == before, happened == Happened::No);
        }
    }
}
