//! Shards that split and merge, under faults.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::path::Path;
use std::rc::Rc;

use atoll_api::{Command, KeyEnd, LeaseOp, Op};
use atoll_base::{Code, Epoch, KeyspaceId, LeaseId, NodeId, Revision, ShardId, Time};
use atoll_cluster::plan::KeyspaceSpec;
use atoll_cluster::plan::merge::{self, Step};
use atoll_cluster::{
    CallerId, Consistency, Descriptor, RequestBody, ResponseBody, ShardRequest, WatchSpec, plan,
};
use atoll_node::{Input, Maintenance};
use atoll_raft::Role;
use atoll_replica::PeerBody;
use atoll_state_machine::StateMachine;
use atoll_storage::{Engine, MemDisk, Tree, WriteBatch};
use bytes::{Buf, Bytes};

use crate::lanes::{Cluster, DATA, SECOND};

const CHILD: ShardId = ShardId(3);
const M: Bytes = Bytes::from_static(b"m");

fn with_keys() -> Cluster {
    let mut cluster = Cluster::new(3, Maintenance::default());
    for key in ["a", "l", "m", "z"] {
        cluster.put(DATA, key, "old");
        cluster.put(DATA, key, key);
    }
    cluster.settle(DATA);
    cluster
}

fn split(cluster: &mut Cluster) {
    cluster.change(|c| Ok(plan::split(c, "default", &M)?.map(|plan| plan.txn)));
}

fn check_whole(cluster: &mut Cluster) {
    for (shard, key) in [(DATA, "a"), (DATA, "l"), (CHILD, "m"), (CHILD, "z")] {
        assert_eq!(cluster.get(shard, key).as_deref(), Some(key.as_bytes()), "shard {shard}");
    }
}

#[test]
fn split_shard_serves_both_halves_with_their_history() {
    let mut cluster = with_keys();
    let before = cluster.put(DATA, "z", "z");
    split(&mut cluster);
    check_whole(&mut cluster);
    assert_eq!(cluster.put(CHILD, "z", "new"), before.next(), "the child counts on");
    assert_eq!(cluster.put(DATA, "a", "new"), before.next(), "and so does the parent");
    let consistency = Consistency::Linearizable;
    let read = |key: &'static str, at| RequestBody::Get { key: key.into(), at, consistency };
    match cluster.ask_leader(CHILD, &read("z", Some(before))).unwrap() {
        ResponseBody::Get { kv, .. } => assert_eq!(kv.unwrap().value, "z"),
        other => panic!("{other:?}"),
    }
    let leader = cluster.leader(DATA);
    let refused = cluster.ask(leader, DATA, read("z", None)).unwrap_err();
    assert_eq!(refused.code, Code::StaleEpoch, "{refused}");
    // Neither is changed before the split is finished.
    let wait = plan::members::remove(&cluster.newest, CHILD, NodeId(1)).unwrap_err();
    assert!(wait.message.contains("shard 3 is being split off shard 2"), "{wait}");
    cluster.change(|c| plan::finish_split(c, CHILD));
    cluster.settle(DATA);
    cluster.settle(CHILD);
    cluster.assert_equal(DATA);
    cluster.assert_equal(CHILD);
}

#[test]
fn client_that_missed_a_split_must_refresh() {
    let mut cluster = with_keys();
    let epoch = cluster.settle(DATA).epoch;
    split(&mut cluster);
    check_whole(&mut cluster);
    let (leader, consistency) = (cluster.leader(DATA), Consistency::Linearizable);
    let body = RequestBody::Get { key: "a".into(), at: None, consistency };
    let (origin, id, deadline) = (CallerId(1), u64::MAX, Time::MAX);
    cluster.send(leader, vec![ShardRequest { origin, id, shard: DATA, epoch, deadline, body }]);
    assert_eq!(cluster.answer(id).unwrap_err().code, Code::StaleEpoch);
}

#[test]
fn grant_that_a_split_overtakes_is_refused() {
    let mut cluster = with_keys();
    let leader = cluster.leader(DATA);
    cluster.ask(leader, DATA, RequestBody::DelayWrites { time: SECOND }).unwrap();
    let grant = Op::Lease(LeaseOp::Grant { id: None, ttl_ms: 60_000, lock_delay_ms: 0 });
    let call = cluster.call(leader, DATA, RequestBody::Command(Command::anonymous(grant)));
    split(&mut cluster);
    assert_eq!(cluster.answer(call).unwrap_err().code, Code::StaleEpoch);
}

#[test]
fn followers_do_not_wait_for_the_leader_to_apply_a_split() {
    let mut cluster = with_keys();
    let (leader, catalog_leader) = (cluster.leader(DATA), cluster.leader(ShardId::SYSTEM));
    let txn = Op::Txn(plan::split(&cluster.newest, "default", &M).unwrap().unwrap().txn);
    cluster.call(catalog_leader, ShardId::SYSTEM, RequestBody::Command(Command::anonymous(txn)));
    while cluster.round() {}
    for (id, node) in &cluster.nodes {
        assert_eq!(StateMachine::is_stored(CHILD, &node.engine).unwrap(), *id != leader, "{id}");
    }
    check_whole(&mut cluster);
}

#[test]
fn child_returns_with_its_entries_when_all_nodes_lose_power() {
    let mut cluster = with_keys();
    cluster.keeps_nothing = true;
    split(&mut cluster);
    cluster.put(CHILD, "n", "n");
    let nodes = [1, 2, 3].map(NodeId);
    for node in nodes {
        cluster.crash(node);
    }
    cluster.keeps_nothing = false;
    for node in nodes {
        cluster.start(node);
    }
    check_whole(&mut cluster);
    assert_eq!(cluster.get(CHILD, "n").as_deref(), Some(&b"n"[..]));
}

#[test]
fn member_that_was_away_makes_the_child_from_its_log() {
    let mut cluster = with_keys();
    let leader = cluster.leader(DATA);
    let away = (1..=3).map(NodeId).find(|node| *node != leader).unwrap();
    cluster.cut.insert(away);
    split(&mut cluster);
    cluster.put(CHILD, "n", "n");
    assert_eq!(cluster.status(away, DATA).revision, Revision(9), "it has not heard of the split");
    cluster.cut.remove(&away);
    cluster.run(2 * SECOND);
    cluster.assert_equal(CHILD);
    let status = cluster.status(away, CHILD);
    assert_eq!((status.state, status.first_index.0), ("follower", 2), "it needed no snapshot");
}

const NODES: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];

/// A cluster whose logs are cut early, with `z` in the half that is split off.
fn with_short_logs() -> Cluster {
    let maintenance = Maintenance { log_keep_entries: 0, ..Maintenance::default() };
    let mut cluster = Cluster::new(3, maintenance);
    cluster.put(DATA, "z", "z");
    cluster.settle(DATA);
    cluster
}

/// Finishes the split and cuts it out of the parent's log.
fn compact_split(cluster: &mut Cluster) {
    cluster.change(|c| plan::finish_split(c, CHILD));
    cluster.put(DATA, "a", "a");
    cluster.run(30 * SECOND);
}

/// Node 3 is down, and can get the child only by a snapshot.
fn with_missed_split() -> Cluster {
    let mut cluster = with_short_logs();
    cluster.crash(NodeId(3));
    split(&mut cluster);
    cluster.put(CHILD, "n", "n");
    compact_split(&mut cluster);
    cluster
}

#[track_caller]
fn assert_child_has_no_leader(cluster: &mut Cluster) {
    cluster.run(10 * SECOND);
    assert!(cluster.has_replica(NodeId(3), CHILD));
    assert!(!cluster.nodes.values().any(|node| node.is_up && node.lane.leads(CHILD)));
}

#[test]
fn voter_that_missed_the_split_forms_a_majority() {
    for down in [1, 2].map(NodeId) {
        let mut cluster = with_missed_split();
        // It need not see the child's first descriptor.
        cluster.change(|c| plan::members::prefer(c, CHILD, NodeId(2)));
        cluster.settle(CHILD);
        cluster.crash(down);
        cluster.loses = Box::new(|_, _, message| message.shard == CHILD);
        cluster.start(NodeId(3));
        cluster.run(15 * SECOND);
        assert_eq!(cluster.status(NodeId(3), CHILD).state, "joining");
        cluster.crash(NodeId(3));
        cluster.loses = Box::new(|_, _, _| false);
        cluster.start(NodeId(3));
        cluster.put(CHILD, "z", "new");
        assert_eq!(cluster.get(CHILD, "n"), Some("n".into()));
    }
}

#[test]
fn voter_that_missed_the_split_and_has_left_the_parent_forms_a_majority() {
    let mut cluster = with_missed_split();
    leave_parent(&mut cluster);
    // The parent loses its majority before node 3 is retired.
    cluster.crash(NodeId(2));
    cluster.start(NodeId(3));
    cluster.run(10 * SECOND);
    cluster.put(CHILD, "z", "new");
    assert_eq!(cluster.get(CHILD, "n"), Some("n".into()));

    cluster.crash(NodeId(3));
    cluster.start(NodeId(2));
    cluster.start(NodeId(3));
    cluster.change(|c| plan::members::add(c, DATA, NodeId(3), Role::Learner));
    cluster.settle(DATA);
    cluster.run(10 * SECOND);
    cluster.assert_equal(DATA);
    cluster.assert_equal(CHILD);
}

/// Node 3 leaves the parent while it is down.
fn leave_parent(cluster: &mut Cluster) {
    cluster.change(|c| plan::members::remove(c, DATA, NodeId(3)));
    cluster.settle(DATA);
}

#[test]
fn voter_that_missed_a_split_does_not_wait_for_the_parents_next_split() {
    let mut cluster = with_missed_split();
    leave_parent(&mut cluster);
    cluster.loses = Box::new(|_, _, message| message.shard == DATA);
    cluster.change(|c| Ok(plan::split(c, "default", &"g".into())?.map(|plan| plan.txn)));
    cluster.crash(NodeId(2));
    cluster.start(NodeId(3));
    cluster.run(10 * SECOND);
    assert_eq!(cluster.get(CHILD, "n"), Some("n".into()));
}

#[test]
fn removed_voter_keeps_its_state_for_an_unfinished_split() {
    let mut cluster = with_keys();
    cluster.loses = Box::new(|_, _, message| message.shard == DATA);
    cluster.change(|c| plan::members::remove(c, DATA, NodeId(3)));
    split(&mut cluster);
    cluster.run(10 * SECOND);
    assert!(cluster.nodes[&NodeId(3)].lane.state_machine(DATA).is_some());
}

#[test]
fn voter_that_missed_a_merge_and_a_split_and_has_left_the_parent_forms_a_majority() {
    let mut cluster = with_keys();
    begin_merge(&mut cluster);
    let commit = next_step(&mut cluster);
    cluster.crash(NodeId(3));
    take(&mut cluster, commit);
    cluster.run(SECOND);
    let finish = next_step(&mut cluster);
    take(&mut cluster, finish);
    let child = ShardId(4);
    cluster.change(|c| Ok(plan::split(c, "default", &"x".into())?.map(|plan| plan.txn)));
    cluster.settle(child);
    cluster.change(|c| plan::finish_split(c, child));
    leave_parent(&mut cluster);
    cluster.crash(NodeId(2));
    cluster.start(NodeId(3));
    cluster.run(10 * SECOND);
    assert_eq!(cluster.get(child, "z"), Some("z".into()));
}

#[test]
fn voter_beside_a_witness_gives_up_a_missed_split_once_another_copy_is_up() {
    let mut cluster = with_short_logs();
    cluster.join(4);
    cluster.change(|c| plan::members::add(c, DATA, NodeId(4), Role::Witness));
    cluster.settle(DATA);
    cluster.crash(NodeId(3));
    split(&mut cluster);
    cluster.put(CHILD, "n", "n");
    compact_split(&mut cluster);
    leave_parent(&mut cluster);
    cluster.crash(NodeId(2));
    cluster.start(NodeId(3));
    cluster.report_up(NodeId(3), NodeId(4));
    assert!(cluster.nodes[&NodeId(3)].lane.state_machine(DATA).is_some());
    cluster.report_up(NodeId(3), NodeId(1));
    assert_eq!(cluster.get(CHILD, "n"), Some("n".into()));
}

#[test]
fn snapshot_from_before_a_split_is_replaced_although_its_first_chunk_is_pulled() {
    let mut cluster = with_short_logs();
    cluster.crash(NodeId(3));
    cluster.put(DATA, "a", "a");
    cluster.run(30 * SECOND);
    let pulled = Rc::new(RefCell::new(BTreeSet::new()));
    let seen = pulled.clone();
    // To the leader, node 3 looks like a replica that refuses the snapshot's range.
    cluster.loses = Box::new(move |_, _, message| {
        if let PeerBody::SnapshotPull { index, .. } = message.body
            && message.shard == DATA
        {
            seen.borrow_mut().insert(index);
        }
        matches!(message.body, PeerBody::SnapshotChunk { .. }) && message.shard == DATA
    });
    cluster.start(NodeId(3));
    cluster.run(2 * SECOND);
    assert_eq!(pulled.borrow().len(), 1);
    split(&mut cluster);
    cluster.run(3 * SECOND);
    assert_eq!(pulled.borrow().len(), 2, "only a new snapshot has the shard's present range");
}

#[test]
fn empty_child_does_not_block_its_parents_snapshot() {
    let mut cluster = with_missed_split();
    // The second split can commit only after node 3 has a snapshot with the keys of both halves.
    cluster.loses = Box::new(|_, _, message| message.shard == CHILD);
    cluster.change(|c| Ok(plan::split(c, "default", &"x".into())?.map(|plan| plan.txn)));
    cluster.run(30 * SECOND);
    cluster.crash(NodeId(2));
    cluster.start(NodeId(3));
    cluster.run(5 * SECOND);
    cluster.loses = Box::new(|_, _, _| false);
    assert_eq!(cluster.get(ShardId(4), "z").unwrap(), "z");
}

#[test]
fn child_survives_a_missed_split_and_a_damaged_log() {
    let mut cluster = with_missed_split();
    let leader = cluster.leader(CHILD);
    let damage = Input::Damaged { shard: CHILD, reason: "injected".to_owned() };
    cluster.nodes.get_mut(&leader).unwrap().inputs.push(damage);
    cluster.run(SECOND);
    cluster.start(NodeId(3));
    assert_eq!(cluster.get(CHILD, "n"), Some("n".into()));
    cluster.assert_equal(CHILD);
}

#[test]
fn member_that_was_added_again_does_not_vote_without_state() {
    let mut cluster = with_missed_split();
    // The catalog replaces node 3, whose id may now belong to a new disk; the group is behind.
    cluster.loses = Box::new(|_, _, message| message.shard == CHILD);
    cluster.run(5 * SECOND);
    cluster.change(|c| plan::members::remove(c, CHILD, NodeId(3)));
    cluster.change(|c| plan::members::add(c, CHILD, NodeId(3), Role::Learner));
    cluster.crash(NodeId(1));
    cluster.loses = Box::new(|_, _, _| false);
    cluster.start(NodeId(3));
    assert_child_has_no_leader(&mut cluster);
}

/// Only nodes 1 and 3 log the child's key `n`. Node 3 loses power before it persists the split.
fn with_unpersisted_child() -> Cluster {
    let mut cluster = with_short_logs();
    cluster.run(30 * SECOND);
    cluster.keeps_nothing = true;
    cluster.loses = Box::new(|_, to, message| message.shard == CHILD && to == NodeId(2));
    split(&mut cluster);
    cluster.put(CHILD, "n", "n");
    // Later records show that the logs of the other shards have no gap.
    cluster.put(DATA, "a", "a");
    cluster.join(4);
    cluster.crash(NodeId(4));
    NODES.into_iter().for_each(|node| cluster.crash(node));
    cluster.keeps_nothing = false;
    cluster.start(NodeId(1));
    cluster.start(NodeId(2));
    cluster.run(5 * SECOND);
    cluster
}

/// Node 3 must not elect node 2, which lacks `n`. All three recover when node 1 returns.
fn check_child_waits_for_node_1(cluster: &mut Cluster) {
    cluster.crash(NodeId(1));
    cluster.loses = Box::new(|_, _, _| false);
    cluster.start(NodeId(3));
    assert_child_has_no_leader(cluster);
    cluster.start(NodeId(1));
    assert_eq!(cluster.get(CHILD, "n").expect("it was acknowledged"), "n");
    cluster.assert_equal(CHILD);
    assert_eq!(cluster.status(NodeId(3), CHILD).members.len(), 3);
}

/// Overwrites the child's log records, including the headers that name their shard.
fn erase_child_records(disk: &MemDisk) {
    let path = Path::new("log/0000000000000001.seg");
    let bytes = disk.contents(path).expect("the log has one segment");
    let mut at = 64;
    while let len @ 1.. = (&bytes[at..]).get_u32_le().next_multiple_of(8) as usize {
        if (&bytes[at + 24..]).get_u64_le() == CHILD.0 {
            disk.overwrite(path, at as u64, &vec![0xee; len]).expect("it was just read");
        }
        at += len;
    }
}

#[test]
fn child_without_state_passes_on_its_log() {
    let mut cluster = with_unpersisted_child();
    compact_split(&mut cluster);
    cluster.crash(NodeId(1));
    cluster.loses = Box::new(|_, _, _| false);
    cluster.start(NodeId(3));
    cluster.run(10 * SECOND);
    assert_eq!(cluster.get(CHILD, "n"), Some("n".into()));
}

#[test]
fn child_without_state_or_configuration_refuses_a_shorter_log() {
    let mut cluster = with_unpersisted_child();
    compact_split(&mut cluster);
    // Only the first descriptor has the initial configuration.
    cluster.change(|c| merge::begin(c, "default", &M));
    cluster.change(|c| Ok(merge::cancel(c, DATA)));
    cluster.run(30 * SECOND);
    check_child_waits_for_node_1(&mut cluster);
}

#[test]
fn child_without_state_does_not_vote_after_a_lost_section() {
    let mut cluster = with_unpersisted_child();
    compact_split(&mut cluster);
    erase_child_records(&cluster.nodes[&NodeId(3)].disk);
    check_child_waits_for_node_1(&mut cluster);
}

#[test]
fn replayed_child_does_not_vote_after_a_lost_section() {
    let mut cluster = with_unpersisted_child();
    erase_child_records(&cluster.nodes[&NodeId(3)].disk);
    check_child_waits_for_node_1(&mut cluster);
}

/// Splits, and closes the child for a merge.
fn begin_merge(cluster: &mut Cluster) {
    split(cluster);
    cluster.settle(CHILD);
    cluster.change(|c| plan::finish_split(c, CHILD));
    cluster.change(|c| merge::begin(c, "default", &M));
    cluster.run(SECOND);
}

fn next_step(cluster: &mut Cluster) -> Step {
    next_step_into(cluster, DATA)
}

fn next_step_into(cluster: &mut Cluster, left: ShardId) -> Step {
    let mut replicas = merge::replicas(&cluster.newest, left);
    replicas.retain(|(_, node)| cluster.nodes[node].is_up);
    let statuses: Vec<_> =
        replicas.iter().map(|(shard, node)| cluster.status(*node, *shard)).collect();
    merge::next(&cluster.newest, left, &statuses)
}

fn take(cluster: &mut Cluster, step: Step) {
    let Step::Change(txn) = step else { panic!("{step:?}") };
    cluster.change(|_| Ok(Some(txn.clone())));
    cluster.settle(DATA);
}

fn check_merged(cluster: &mut Cluster, nodes: &[u64]) {
    assert_eq!(cluster.get(DATA, "z").as_deref(), Some(&b"z"[..]));
    cluster.run(5 * SECOND);
    let hash = |node: &u64| {
        cluster.nodes[&NodeId(*node)].lane.check(DATA).expect("it has state").expect("it is sound")
    };
    assert!(nodes.iter().all(|node| hash(node) == hash(&nodes[0])));
    assert!((1..=3).all(|node| !cluster.has_replica(NodeId(node), CHILD)));
}

#[test]
fn merge_is_applied_again_when_all_nodes_lose_power() {
    let mut cluster = with_keys();
    begin_merge(&mut cluster);
    let commit = next_step(&mut cluster);
    cluster.keeps_nothing = true;
    take(&mut cluster, commit);
    cluster.put(DATA, "n", "n");
    assert!(matches!(next_step(&mut cluster), Step::Wait(_)));
    cluster.keeps_nothing = false;
    for node in [1, 2, 3].map(NodeId) {
        cluster.crash(node);
        cluster.start(node);
    }
    check_merged(&mut cluster, &[1, 2, 3]);
    assert_eq!(cluster.get(DATA, "n").as_deref(), Some(&b"n"[..]));
}

#[test]
fn merge_does_not_wait_for_the_periodic_persist_of_a_new_replica() {
    let persist_interval = 3600 * SECOND;
    let mut cluster = Cluster::new(3, Maintenance { persist_interval, ..Maintenance::default() });
    let (left, late) = (ShardId(DATA.0 + 1), NodeId(3));
    cluster.loses = Box::new(move |_, to, message| message.shard == left && to == late);
    let spec = KeyspaceSpec { split_keys: vec![M], ..KeyspaceSpec::new("orders") };
    cluster.change(|c| Ok(Some(plan::create_keyspace(c, &spec)?.txn)));
    cluster.settle(left);
    cluster.change(|c| merge::begin(c, "orders", &M));
    cluster.run(SECOND);
    assert_eq!(next_step_into(&mut cluster, left), Step::Wait(vec![late]));

    cluster.loses = Box::new(|_, _, _| false);
    cluster.run(2 * SECOND);
    assert!(matches!(next_step_into(&mut cluster, left), Step::Change(_)));
}

#[test]
fn member_that_missed_a_merge_gets_a_wider_snapshot() {
    let mut cluster =
        Cluster::new(3, Maintenance { log_keep_entries: 0, ..Maintenance::default() });
    cluster.put(DATA, "z", "z");
    cluster.put(DATA, "n", "old");
    begin_merge(&mut cluster);
    let commit = next_step(&mut cluster);
    cluster.crash(NodeId(3));
    take(&mut cluster, commit);
    cluster.put(DATA, "n", "new");
    cluster.run(60 * SECOND);
    cluster.start(NodeId(3));
    check_merged(&mut cluster, &[1, 2, 3]);
}

#[test]
fn member_that_lacks_the_merged_state_gets_a_snapshot() {
    let mut cluster = with_keys();
    begin_merge(&mut cluster);
    let commit = next_step(&mut cluster);
    cluster.crash(NodeId(3));
    // Its log has the entry of the merge, but the records of the child are gone.
    let (from, to) = (CHILD.0.to_be_bytes(), (CHILD.0 + 1).to_be_bytes());
    let mut erase = WriteBatch::new();
    erase.delete_range(Tree::Meta, from.to_vec(), Some(Bytes::copy_from_slice(&to)));
    cluster.nodes[&NodeId(3)].engine.write(erase).unwrap();
    take(&mut cluster, commit);
    cluster.start(NodeId(3));
    check_merged(&mut cluster, &[1, 2, 3]);
}

#[test]
fn replica_waits_for_keys_that_another_has_got_in_the_same_turn() {
    let mut cluster = with_keys();
    let (keyspace, template) = (KeyspaceId(9), cluster.descriptor(DATA));
    let first = Descriptor { shard: ShardId(50), keyspace, epoch: Epoch(1), ..template };
    let second = Descriptor { shard: ShardId(51), epoch: Epoch(2), ..first.clone() };
    cluster.describe(NodeId(1), vec![first, second]);
    cluster.run(SECOND);
    assert!(cluster.has_replica(NodeId(1), ShardId(50)));
    assert!(!cluster.has_replica(NodeId(1), ShardId(51)), "SHARD-1");
}

#[test]
fn deletion_that_a_power_loss_has_interrupted_is_finished() {
    let mut cluster = with_keys();
    // The descriptor and the log of shard 50 are gone. The record of its range, which is all of
    // keyspace 9, stays until its keys are deleted (docs/formats/replica.md).
    let range_key = [&[0xfe][..], &50_u64.to_be_bytes(), b"r"].concat();
    let tree = Tree::Current(KeyspaceId(9));
    let mut left = WriteBatch::new();
    left.put(Tree::Meta, range_key.clone(), vec![1, 9, 0, 0, 0]).put(tree, "k", "v");
    let engine = cluster.nodes[&NodeId(3)].engine.clone();
    engine.write(left).unwrap();
    cluster.persist(NodeId(3));
    cluster.crash(NodeId(3));
    cluster.start(NodeId(3));
    cluster.run(SECOND);
    assert_eq!(engine.get(tree, b"k").unwrap(), None);
    assert_eq!(engine.get(Tree::Meta, &range_key).unwrap(), None);
}

#[test]
fn witness_votes_after_split_and_merge() {
    let mut cluster = with_keys();
    let witness = NodeId(3);
    cluster.change(|c| plan::members::remove(c, DATA, witness));
    let confirmed = cluster.settle(DATA);
    cluster.ask(witness, DATA, RequestBody::Retire(confirmed)).unwrap();
    cluster.change(|c| plan::members::add(c, DATA, witness, Role::Witness));
    cluster.settle(DATA);
    cluster.run(2 * SECOND);

    cluster.crash(NodeId(2));
    begin_merge(&mut cluster);
    assert_eq!(cluster.status(witness, CHILD).state, "witness");
    cluster.start(NodeId(2));
    cluster.run(5 * SECOND);
    let commit = next_step(&mut cluster);
    take(&mut cluster, commit);
    check_merged(&mut cluster, &[1, 2]);
    cluster.crash(NodeId(1));
    cluster.put(DATA, "z", "with the witness");
}

#[test]
fn watch_credit_for_a_closed_or_missing_shard_has_no_response() {
    let mut cluster = with_keys();
    begin_merge(&mut cluster);
    cluster.take_answers();
    for shard in [CHILD, ShardId(99)] {
        cluster.call(NodeId(1), shard, RequestBody::WatchCredit { watch: 1 });
    }
    cluster.run(SECOND);
    assert!(cluster.take_answers().is_empty());
}

#[test]
fn lagging_child_starts_with_the_range_of_its_split() {
    let (mut cluster, late) = (with_keys(), NodeId(3));
    cluster.loses = Box::new(move |_, to, message| message.shard == DATA && to == late);
    split(&mut cluster);
    cluster.put(CHILD, "z", "new");
    cluster.change(|c| plan::finish_split(c, CHILD));
    cluster.change(|c| Ok(plan::split(c, "default", &"x".into())?.map(|plan| plan.txn)));
    cluster.settle(CHILD);
    cluster.loses = Box::new(|_, _, _| false);
    // The child's newest descriptor reaches the lane before the one from the split entry.
    for _ in 0..1000 {
        let newest = Input::Catalog(vec![cluster.descriptor(CHILD)]);
        cluster.nodes.get_mut(&late).unwrap().inputs.insert(0, newest);
        cluster.now = cluster.now.after(SECOND / 1000);
        cluster.round();
    }
    cluster.assert_equal(CHILD);
    let hashes = NODES.map(|node| cluster.nodes[&node].lane.check(CHILD).unwrap().unwrap());
    assert_eq!(hashes, [hashes[0]; 3]);
}

/// Without the catalog the leader can't learn that epoch, and a refused lease would expire.
#[test]
fn leader_renews_its_leases_and_starts_watches_for_a_client_of_a_newer_epoch() {
    let mut cluster = with_keys();
    split(&mut cluster);
    cluster.settle(DATA);
    let grant = LeaseOp::Grant { id: Some(LeaseId(7)), ttl_ms: 60_000, lock_delay_ms: 0 };
    cluster.ask_leader(DATA, &RequestBody::Command(Command::anonymous(Op::Lease(grant)))).unwrap();
    let leader = cluster.leader(DATA);
    let mut refusal = |body| {
        let (origin, id, epoch, deadline) = (CallerId(2), 1 << 32, Epoch(99), Time::MAX);
        cluster.send(leader, vec![ShardRequest { origin, id, shard: DATA, epoch, deadline, body }]);
        cluster.answer(id).err().map(|failure| failure.code)
    };
    let renew = |id| RequestBody::KeepAlive { leases: vec![LeaseId(id)] };
    assert_eq!(refusal(renew(7)), None);
    assert_eq!(refusal(renew(8)), Some(Code::NoLeader), "a merge may bring that lease");
    assert_eq!(refusal(RequestBody::Lock { lock: "a".into() }), None);
    let watch = |key| RequestBody::Watch(WatchSpec::new(key, KeyEnd::Single, None));
    assert_eq!(refusal(watch(M)), Some(Code::StaleEpoch));
    assert_eq!(refusal(watch("a".into())), None);
}
