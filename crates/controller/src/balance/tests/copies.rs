//! Commands and the balancer keep the copies of every key (CATALOG-5).

use atoll_cluster::catalog::check::check_change;
use atoll_cluster::plan::operation;
use atoll_cluster::routing::next_member;

use super::operations::members as goal;
use super::*;

/// Five nodes, with the balancer off, and `orders` with two shards on the first three nodes.
fn two_shards(protocol: Protocol) -> (Model, [ShardId; 2]) {
    let mut model = Model::new(3);
    model.apply(|c| balance::update_settings(c, |it| it.enabled = false));
    let mut spec = KeyspaceSpec { protocol, replicas: Some(3), ..KeyspaceSpec::new("orders") };
    spec.shards = Some(2);
    spec.split_keys.extend((!protocol.is_hashed()).then(|| "m".into()));
    let plan = plan::create_keyspace(&model.catalog, &spec).unwrap();
    model.apply(|_| Ok(Some(plan.txn)));
    model.join(4);
    model.join(5);
    model.rounds(4);
    (model, [plan.shards[0].shard, plan.shards[1].shard])
}

impl Model {
    pub(super) fn run(&mut self, goal: &Goal) {
        let id = self.submit(goal);
        assert_eq!(self.operate(id, 30), Some(Ok(())), "{goal}");
    }

    fn shard(&self, id: ShardId) -> Descriptor {
        self.catalog.live_shard(id).unwrap().clone()
    }

    fn with_role(&self, id: ShardId, role: Role) -> Vec<u64> {
        let shard = self.shard(id);
        let nodes = self.members(id).into_iter();
        nodes.filter(|node| shard.role_of(NodeId(*node)) == Some(role)).collect()
    }

    fn start_move(&mut self, id: ShardId, from: u64, to: u64) {
        let (from, to) = (Some(NodeId(from)), Some(NodeId(to)));
        let shard = self.shard(id);
        self.apply(|c| {
            balance::start_move(c, &shard, Move { from, to, reason: MoveReason::Drain })
        });
    }
}

#[test]
fn client_asks_the_source_of_a_move_that_the_descriptor_has_dropped() {
    let (mut model, [id, _]) = two_shards(Protocol::Raft);
    for node in [2, 3] {
        model.run(&goal(node, Some(id), MemberGoal::Remove));
    }
    model.start_move(id, 1, 4);
    let mut swapped = model.shard(id);
    swapped.members.retain(|member| member.node == NodeId(4));
    swapped.members[0].role = Role::Voter;
    let next = |node| next_member(&model.catalog, &swapped, NodeId(node)).map(|it| it.0);
    assert_eq!([4, 1].map(next), [Some(1), Some(4)]);
}

#[test]
fn merge_ends_with_the_larger_set_of_copies() {
    for protocol in [Protocol::Raft, Protocol::PrimaryBackup] {
        for small in [0, 1] {
            let (mut model, shards) = two_shards(protocol);
            for node in [2, 3] {
                model.run(&goal(node, Some(shards[small]), MemberGoal::Remove));
            }
            model.run(&Goal::Merge("orders".into(), "m".into()));
            assert_eq!(model.with_role(shards[0], Role::Voter), [1, 2, 3], "{protocol:?}");
        }
    }
}

#[test]
fn merge_keeps_the_voters_of_one_side_and_the_witness_of_the_other() {
    for with_witness in [0, 1] {
        let (mut model, shards) = two_shards(Protocol::Raft);
        model.run(&goal(4, Some(shards[with_witness]), MemberGoal::Add(Role::Witness)));
        model.run(&goal(3, Some(shards[with_witness]), MemberGoal::Remove));
        model.run(&Goal::Merge("orders".into(), "m".into()));
        assert_eq!(model.with_role(shards[0], Role::Voter), [1, 2, 3]);
        assert_eq!(model.with_role(shards[0], Role::Witness), [4]);
    }
}

#[test]
fn merge_waits_while_its_target_receives_other_replicas() {
    let (mut model, [left, right]) = two_shards(Protocol::Raft);
    model.run(&goal(4, Some(left), MemberGoal::Add(Role::Voter)));
    model.start_move(ShardId::SYSTEM, 3, 4);
    model.start_move(DEFAULT, 3, 4);
    let id = model.submit(&Goal::Merge("orders".into(), "m".into()));
    let record = model.catalog.balance().operation(id).unwrap().clone();
    model.step(&mut OperationPlanner::new(record), |_| ());
    assert_eq!(model.catalog.balance().move_of(right), None);
    assert_eq!(model.operate(id, 30), Some(Ok(())));
}

#[test]
fn removal_of_the_target_rolls_a_move_back() {
    for &protocol in Protocol::ALL {
        // Raft swaps the votes in one step, so its target never votes beside the source.
        for has_vote in [false, protocol != Protocol::Raft] {
            for is_balancer_first in [false, true] {
                let (mut model, [id, _]) = two_shards(protocol);
                model.start_move(id, 3, 4);
                if has_vote {
                    model.apply(|c| members::promote(c, id, NodeId(4)));
                }
                let removal = model.submit(&goal(4, Some(id), MemberGoal::Remove));
                model.rounds(if is_balancer_first { 6 } else { 0 });
                assert_eq!(model.operate(removal, 30), Some(Ok(())));
                model.settle();
                assert_eq!(model.with_role(id, Role::Voter), [1, 2, 3], "{protocol:?}");
                assert_eq!(model.members(id).len(), 3);
            }
        }
    }
}

#[test]
fn step_that_was_planned_before_the_removal_of_its_target_is_refused() {
    let (mut model, [id, _]) = two_shards(Protocol::Raft);
    model.start_move(id, 3, 4);
    let swap = members::replace(&model.catalog, id, NodeId(3), NodeId(4)).unwrap().unwrap();
    let swap = balance::as_step_of_move(&model.catalog, id, swap);
    assert_eq!(check_change(&model.catalog, &swap, &|_| Ok(true)), Ok(()));
    model.submit(&goal(4, Some(id), MemberGoal::Remove));
    let refusal = check_change(&model.catalog, &swap, &|_| Ok(true)).unwrap_err();
    assert!(refusal.message.contains("from 3 voters and 3 votes to 2 and 2"), "{refusal}");
}

#[test]
fn drain_does_not_count_a_voter_that_is_being_removed() {
    let (mut model, [id, _]) = two_shards(Protocol::Raft);
    model.run(&goal(4, Some(id), MemberGoal::Add(Role::Voter)));
    model.disk_low.insert(5);
    let removal = model.submit(&goal(4, Some(id), MemberGoal::Remove));
    model.drain(3);
    model.rounds(9);
    assert_eq!(model.operate(removal, 30), Some(Ok(())));
    assert_eq!(model.with_role(id, Role::Voter), [1, 2, 3]);
}

#[test]
fn exact_goal_removes_a_witness_before_a_copy() {
    let (mut model, shards) = two_shards(Protocol::Raft);
    model.run(&goal(4, Some(shards[0]), MemberGoal::Add(Role::Witness)));
    model.apply(|c| plan::region::set_replicas(c, "orders", 3));
    model.settle();
    assert_eq!(model.members(shards[0]), [1, 2, 3].into());
}

#[test]
fn rule_accepts_only_what_was_asked_for() {
    let (mut model, [id, _]) = two_shards(Protocol::Raft);
    let drop_three = |model: &Model, reason| {
        let it = Move { from: Some(NodeId(3)), to: None, reason };
        let txn = balance::start_move(&model.catalog, &model.shard(id), it).unwrap().unwrap();
        keeps_copies(&model.catalog, &txn)
    };
    assert!(!drop_three(&model, MoveReason::Drain));
    // A client that plans by itself removes one member at a time.
    let one = members::remove(&model.catalog, id, NodeId(3)).unwrap().unwrap();
    assert!(keeps_copies(&model.catalog, &one));
    let mut shrunk = model.shard(id);
    shrunk.members.truncate(1);
    let two = plan::txn::change(model.catalog.shard(id).unwrap(), shrunk);
    assert!(!keeps_copies(&model.catalog, &two));
    // The step of an operation on another node.
    let other = model.submit(&goal(2, Some(id), MemberGoal::Remove));
    let record = model.catalog.balance().operation(other).unwrap();
    assert!(!keeps_copies(&model.catalog, &operation::with_record(&model.catalog, record, one)));
    model.apply(|c| operation::cancel(c, other));

    model.run(&goal(4, Some(id), MemberGoal::Add(Role::Voter)));
    assert!(drop_three(&model, MoveReason::Drain));
    assert!(!drop_three(&model, MoveReason::Merge));
}

/// Creates a keyspace as a restore of a backup of `orders` with these replicas does.
fn restore(model: &mut Model, protocol: Protocol, replicas: u32) -> [ShardId; 2] {
    let name = "atoll.restore.0";
    let mut spec = KeyspaceSpec { protocol, replicas: Some(replicas), ..KeyspaceSpec::new(name) };
    spec.shards = Some(2);
    spec.split_keys.extend((!protocol.is_hashed()).then(|| "m".into()));
    let policy = atoll_cluster::catalog::region::RegionPolicy::NONE;
    let kept = plan::create_with_copies_of(&model.catalog, "orders", &spec, None, policy).unwrap();
    let txn = kept.unwrap_or_else(|| plan::create_keyspace(&model.catalog, &spec).unwrap().txn);
    assert_eq!(check_change(&model.catalog, &txn, &|_| Ok(true)), Ok(()));
    model.apply(|_| Ok(Some(txn)));
    model.apply(|c| plan::rename_keyspaces(c, &[(name.into(), "orders".into())]).map(Some));
    let shards = model.shards();
    [shards[2].shard, shards[3].shard]
}

#[test]
fn restore_keeps_a_witness() {
    let (mut model, [left, _]) = two_shards(Protocol::Raft);
    model.run(&goal(4, Some(left), MemberGoal::Add(Role::Witness)));
    model.run(&goal(3, Some(left), MemberGoal::Remove));
    let [left, right] = restore(&mut model, Protocol::Raft, 3);
    assert_eq!(model.with_role(left, Role::Voter), [1, 2]);
    assert_eq!(model.with_role(left, Role::Witness), [4]);
    assert_eq!(model.with_role(right, Role::Voter).len(), 3);

    model.apply(|c| plan::partitions::create(c, ("orders", &"s".into()), 2, None));
    let partition = model.shards().last().unwrap().shard;
    assert_eq!(model.with_role(partition, Role::Witness), [4]);

    // Another node stands in for a lost one.
    model.node(2, |it| it.is_lost = true);
    let [left, _] = restore(&mut model, Protocol::Raft, 3);
    assert_eq!(model.with_role(left, Role::Witness), [4]);
    let voters = model.with_role(left, Role::Voter);
    assert!(voters.len() == 2 && !voters.contains(&2), "{voters:?}");
}

#[test]
fn restore_of_a_smaller_backup_keeps_the_copies_and_the_goal() {
    for (protocol, saved) in
        [(Protocol::Raft, 1), (Protocol::PrimaryBackup, 2), (Protocol::Leaderless, 1)]
    {
        let (mut model, [_, right]) = two_shards(protocol);
        model.run(&goal(4, Some(right), MemberGoal::Add(Role::Voter)));
        let [left, right] = restore(&mut model, protocol, saved);
        assert_eq!(model.with_role(left, Role::Voter), [1, 2, 3]);
        assert_eq!(model.with_role(right, Role::Voter), [1, 2, 3, 4]);
        assert_eq!(model.catalog.replicas_wanted(model.shard(left).keyspace), Some(3));
        assert!(model.catalog.in_sync(right).is_none_or(|it| it.nodes.len() == 4));
    }
}

#[test]
fn copies_that_a_pin_protects_outlast_a_merge_and_a_split() {
    let (mut model, [left, right]) = two_shards(Protocol::Raft);
    model.apply(|c| plan::region::set_replicas(c, "orders", 3));
    for node in [4, 5] {
        model.run(&goal(node, Some(right), MemberGoal::Add(Role::Voter)));
    }
    let keyspace = model.shard(left).keyspace;
    for resize in [Goal::Merge, Goal::Split] {
        model.run(&resize("orders".to_owned(), "m".into()));
        model.settle();
        let shard = model.catalog.shard_of(keyspace, b"z").unwrap().shard;
        assert_eq!(model.with_role(shard, Role::Voter), [1, 2, 3, 4, 5]);
    }
    model.apply(|c| Ok(balance::unpin(c)));
    model.settle();
    assert_eq!(model.members(left).len(), 3);
}
