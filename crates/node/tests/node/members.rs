//! Membership changes: join, promotion, removal, retirement and rejoining.

use atoll_api::{Command, Op, PutOp, TxnOp, TxnStep};
use atoll_base::{Code, Epoch, KeyspaceId, LogIndex, NodeId, ShardId, Term, Time};
use atoll_cluster::plan::{self, members};
use atoll_cluster::{CallerId, ConfirmedMembers, RequestBody, ResponseBody, ShardRequest};
use atoll_node::Maintenance;
use atoll_raft::{Body, Role};
use atoll_replica::PeerBody;

use crate::lanes::{Cluster, DATA, SECOND};

const FOUR: NodeId = NodeId(4);

fn add(cluster: &mut Cluster, shard: ShardId, node: NodeId) {
    cluster.settle(shard);
    cluster.change(|c| members::add(c, shard, node, Role::Learner));
    cluster.settle(shard);
    cluster.change(|c| members::promote(c, shard, node));
    cluster.settle(shard);
}

/// Removes `node`, and returns the group's confirmation.
fn remove(cluster: &mut Cluster, shard: ShardId, node: NodeId) -> ConfirmedMembers {
    cluster.settle(shard);
    cluster.change(|c| members::remove(c, shard, node));
    cluster.settle(shard)
}

fn retire(cluster: &mut Cluster, shard: ShardId, node: NodeId, confirmed: ConfirmedMembers) {
    let answer = cluster.ask(node, shard, RequestBody::Retire(confirmed));
    assert!(matches!(answer, Ok(ResponseBody::Retired)), "{answer:?}");
    assert!(!cluster.has_replica(node, shard));
}

fn voters(cluster: &mut Cluster, shard: ShardId) -> Vec<u64> {
    let leader = cluster.leader(shard);
    let status = cluster.status(leader, shard);
    status.members.iter().filter(|m| m.role == Role::Voter).map(|m| m.node.0).collect()
}

fn others(cluster: &mut Cluster, shard: ShardId) -> Vec<NodeId> {
    let leader = cluster.leader(shard);
    (1..=3).map(NodeId).filter(|n| *n != leader).collect()
}

#[test]
fn a_fourth_node_joins_catches_up_and_votes() {
    let mut cluster = Cluster::new(3, Maintenance::default());
    for n in 0..30 {
        cluster.put(DATA, &format!("k{n}"), "v");
    }
    cluster.join(4);
    cluster.settle(DATA);
    cluster.change(|c| members::add(c, DATA, FOUR, Role::Learner));
    cluster.settle(DATA);
    cluster.run(SECOND);
    assert_eq!(cluster.status(FOUR, DATA).state, "learner");
    assert_eq!(voters(&mut cluster, DATA), [1, 2, 3]);
    cluster.change(|c| members::promote(c, DATA, FOUR));
    let epoch = cluster.settle(DATA).epoch;
    assert_eq!(epoch, Epoch(3));
    assert_eq!(voters(&mut cluster, DATA), [1, 2, 3, 4]);
    cluster.put(DATA, "after", "v");
    cluster.assert_equal(DATA);
    // The quorum is three of four, so one node may fail.
    let others = others(&mut cluster, DATA);
    cluster.crash(others[0]);
    cluster.put(DATA, "with three", "v");
    assert_eq!(cluster.get(DATA, "k7").as_deref(), Some(&b"v"[..]));
}

#[test]
fn every_step_can_be_repeated() {
    let mut cluster = Cluster::new(3, Maintenance::default());
    cluster.join(4);
    for _ in 0..3 {
        add(&mut cluster, DATA, FOUR);
    }
    assert_eq!(cluster.descriptor(DATA).epoch, Epoch(3));
    let mut at = ConfirmedMembers::default();
    for _ in 0..3 {
        at = remove(&mut cluster, DATA, FOUR);
    }
    assert_eq!((cluster.descriptor(DATA).epoch, at.epoch), (Epoch(4), Epoch(4)));
    for _ in 0..3 {
        retire(&mut cluster, DATA, FOUR, at);
    }
    add(&mut cluster, DATA, FOUR);
    assert_eq!(cluster.descriptor(DATA).epoch, Epoch(6));
    assert_eq!(voters(&mut cluster, DATA), [1, 2, 3, 4]);
    cluster.put(DATA, "k", "v");
    cluster.assert_equal(DATA);
}

#[test]
fn removed_leader_takes_writes_while_no_successor_takes_over() {
    let mut cluster = Cluster::new(3, Maintenance::default());
    cluster.settle(DATA);
    let leader = cluster.leader(DATA);
    cluster.loses = Box::new(|_, _, message| {
        let PeerBody::Raft(raft) = &message.body else { return false };
        matches!(raft.body, Body::TimeoutNow)
    });
    cluster.change(|c| members::remove(c, DATA, leader));
    cluster.run(5 * SECOND);
    let put = Op::Put(PutOp { key: "a".into(), ..PutOp::default() });
    let put = RequestBody::Command(Command::anonymous(put));
    let mut taken = 0;
    for _ in 0..100 {
        taken += u32::from(cluster.ask(leader, DATA, put.clone()).is_ok());
        cluster.run(SECOND / 10);
    }
    assert!((50..100).contains(&taken), "the leader took {taken} of 100 writes");
    cluster.loses = Box::new(|_, _, _| false);
    cluster.settle(DATA);
    assert_eq!(cluster.status(leader, DATA).state, "removed");
}

#[test]
fn removed_leader_transfers_leadership_first() {
    for shard in [DATA, ShardId::SYSTEM] {
        let mut cluster = Cluster::new(3, Maintenance::default());
        cluster.put(DATA, "before", "v");
        let leader = cluster.leader(shard);
        let at = remove(&mut cluster, shard, leader);
        let now = cluster.leader(shard);
        assert_ne!(now, leader);
        assert_eq!(cluster.status(leader, shard).state, "removed");
        assert_eq!(voters(&mut cluster, shard).len(), 2);
        cluster.put(DATA, "after", "v");
        retire(&mut cluster, shard, leader, at);
        // Not even a restart with the initial list brings it back.
        cluster.run(SECOND);
        cluster.crash(leader);
        cluster.start(leader);
        cluster.run(3 * SECOND);
        assert!(!cluster.has_replica(leader, shard), "shard {shard}");
        assert_eq!(cluster.get(DATA, "before").as_deref(), Some(&b"v"[..]));
    }
}

#[test]
fn down_node_keeps_data_until_retired() {
    let mut cluster = Cluster::new(3, Maintenance::default());
    cluster.put(DATA, "k", "v");
    let down = others(&mut cluster, DATA)[0];
    cluster.crash(down);
    let at = remove(&mut cluster, DATA, down);
    assert_eq!(voters(&mut cluster, DATA).len(), 2);
    for n in 0..20 {
        cluster.put(DATA, &format!("k{n}"), "v");
    }
    cluster.start(down);
    cluster.run(3 * SECOND);
    assert_eq!(cluster.status(down, DATA).state, "removed");
    retire(&mut cluster, DATA, down, at);
}

/// Known failure T16: a removal during a partition costs neither data nor availability.
#[test]
fn removal_without_majority_names_missing_nodes() {
    let mut cluster = Cluster::new(3, Maintenance::default());
    cluster.put(DATA, "k", "1");
    cluster.settle(DATA);
    let others = others(&mut cluster, DATA);
    cluster.cut.insert(others[0]);
    cluster.run(2 * SECOND);
    cluster.change(|c| members::remove(c, DATA, others[1]));
    let reason = cluster.stuck(DATA);
    assert!(reason.contains(&format!("silent: node {}", others[0])), "{reason}");
    cluster.put(DATA, "k", "2");
    cluster.cut.clear();
    cluster.settle(DATA);
    assert_eq!(voters(&mut cluster, DATA).len(), 2);
    assert_eq!(cluster.get(DATA, "k").as_deref(), Some(&b"2"[..]));
}

#[test]
fn new_leader_does_not_count_a_node_that_never_answered() {
    let mut cluster = Cluster::new(3, Maintenance::default());
    cluster.put(DATA, "k", "1");
    cluster.settle(DATA);
    let (leader, others) = (cluster.leader(DATA), others(&mut cluster, DATA));
    cluster.cut.insert(others[0]);
    cluster.run(2 * SECOND);
    cluster.change(|c| members::remove(c, DATA, others[1]));
    for node in [leader, others[1], leader] {
        cluster.crash(node);
        cluster.start(node);
        cluster.run(5 * SECOND);
        cluster.put(DATA, "k", "2");
    }
    assert_eq!(voters(&mut cluster, DATA), [1, 2, 3]);
}

/// Known failure T15: a replica is deleted only after its removal is committed.
#[test]
fn retire_is_refused_for_a_possible_voter() {
    let mut cluster = Cluster::new(3, Maintenance::default());
    cluster.join(4);
    add(&mut cluster, DATA, FOUR);
    let confirmed = cluster.settle(DATA);
    let order = RequestBody::Retire(confirmed);
    let failure = cluster.ask(FOUR, DATA, order).unwrap_err();
    assert_eq!(failure.code, Code::PreconditionFailed, "a member: {failure}");
    let later = RequestBody::Retire(ConfirmedMembers { epoch: Epoch(99), ..confirmed });
    let failure = cluster.ask(FOUR, DATA, later).unwrap_err();
    assert_eq!(failure.code, Code::StaleEpoch, "it knows of no such epoch: {failure}");
    // The node is removed and added again before the retire request arrives.
    let confirmed = remove(&mut cluster, DATA, FOUR);
    add(&mut cluster, DATA, FOUR);
    let failure = cluster.ask(FOUR, DATA, RequestBody::Retire(confirmed)).unwrap_err();
    assert_eq!(failure.code, Code::PreconditionFailed, "a member again: {failure}");
    cluster.put(DATA, "k", "v");
    cluster.assert_equal(DATA);
}

#[test]
fn learner_whose_addition_was_never_committed_retires() {
    let mut cluster = Cluster::new(3, Maintenance::default());
    cluster.join(4);
    cluster.put(DATA, "k", "v");
    cluster.settle(DATA);
    let leader = cluster.leader(DATA);
    let followers = others(&mut cluster, DATA);
    // Only the leader and the learner get the configuration that adds it.
    cluster.loses = Box::new(move |_, to, message| {
        let is_append =
            matches!(&message.body, PeerBody::Raft(it) if matches!(it.body, Body::Append { .. }));
        is_append && message.shard == DATA && followers.contains(&to)
    });
    cluster.change(|c| members::add(c, DATA, FOUR, Role::Learner));
    cluster.run(SECOND);
    assert!(cluster.status(FOUR, DATA).members.iter().any(|it| it.node == FOUR));
    cluster.change(|c| members::remove(c, DATA, FOUR));
    cluster.run(SECOND);
    cluster.loses = Box::new(move |from, _, message| message.shard == DATA && from == leader);
    cluster.run(5 * SECOND);
    let confirmed = cluster.settle(DATA);
    let without_term = RequestBody::Retire(ConfirmedMembers { term: Term::ZERO, ..confirmed });
    assert_eq!(cluster.ask(FOUR, DATA, without_term).unwrap_err().code, Code::PreconditionFailed);
    retire(&mut cluster, DATA, FOUR, confirmed);
}

#[test]
fn uninitialized_replicas_elect_no_leader() {
    let mut cluster = Cluster::new(1, Maintenance::default());
    cluster.put(DATA, "k", "v");
    cluster.join(2);
    cluster.join(3);
    cluster.settle(DATA);
    cluster.cut.extend([NodeId(2), NodeId(3)]);
    cluster.change(|c| members::add(c, DATA, NodeId(2), Role::Learner));
    cluster.change(|c| members::add(c, DATA, NodeId(3), Role::Learner));
    cluster.change(|c| members::promote(c, DATA, NodeId(2)));
    cluster.change(|c| members::promote(c, DATA, NodeId(3)));
    // Node 1 crashes before it sends them any data. Their descriptor lists them as voters.
    cluster.crash(NodeId(1));
    cluster.cut.clear();
    cluster.run(5 * SECOND);
    for node in [NodeId(2), NodeId(3)] {
        if cluster.has_replica(node, DATA) {
            assert_eq!(cluster.status(node, DATA).state, "joining");
        }
    }
    cluster.start(NodeId(1));
    cluster.settle(DATA);
    assert_eq!(voters(&mut cluster, DATA), [1, 2, 3]);
    assert_eq!(cluster.get(DATA, "k").as_deref(), Some(&b"v"[..]));
}

#[test]
fn a_cluster_moves_to_other_machines_under_load() {
    let maintenance = Maintenance {
        persist_bytes: 1,
        persist_interval: std::time::Duration::from_millis(1),
        log_keep_entries: 3,
        ..Maintenance::default()
    };
    let mut cluster = Cluster::new(3, maintenance);
    let mut written = 0;
    let mut load = |cluster: &mut Cluster| {
        for _ in 0..20 {
            cluster.put(DATA, &format!("k{written}"), "v");
            written += 1;
        }
        written
    };
    for node in 4..=6 {
        cluster.join(node);
        for shard in [ShardId::SYSTEM, DATA] {
            load(&mut cluster);
            add(&mut cluster, shard, NodeId(node));
        }
    }
    for node in 1..=3 {
        for shard in [DATA, ShardId::SYSTEM] {
            load(&mut cluster);
            let at = remove(&mut cluster, shard, NodeId(node));
            cluster.run(SECOND);
            retire(&mut cluster, shard, NodeId(node), at);
        }
        cluster.change(|c| members::forget_node(c, NodeId(node)));
        cluster.crash(NodeId(node));
    }
    let written = load(&mut cluster);
    for shard in [ShardId::SYSTEM, DATA] {
        assert_eq!(voters(&mut cluster, shard), [4, 5, 6]);
        cluster.assert_equal(shard);
    }
    for n in 0..written {
        assert!(cluster.get(DATA, &format!("k{n}")).is_some(), "k{n}");
    }
    // The first three nodes restart with their bootstrap list, and must not bootstrap again.
    (1..=3).for_each(|n| cluster.start(NodeId(n)));
    cluster.run(5 * SECOND);
    (1..=3).for_each(|n| assert!(!cluster.has_replica(NodeId(n), ShardId::SYSTEM), "node {n}"));
}

#[test]
fn preferred_leader_follows_the_descriptor() {
    let mut cluster = Cluster::new(3, Maintenance::default());
    cluster.put(DATA, "k", "v");
    for node in [2, 3, 1] {
        cluster.settle(DATA);
        cluster.change(|c| members::prefer(c, DATA, NodeId(node)));
        cluster.settle(DATA);
        let leader = cluster.leader(DATA);
        if leader != NodeId(node) {
            cluster.ask_leader(DATA, &RequestBody::Transfer(NodeId(node))).unwrap();
        }
        cluster.run(10 * SECOND);
        assert_eq!(cluster.leader(DATA), NodeId(node));
    }
}

#[test]
fn retired_replica_is_never_bootstrapped_again() {
    let mut cluster = Cluster::new(3, Maintenance::default());
    cluster.put(DATA, "k", "v");
    // The engines persist the initial descriptor, but none of the following changes.
    cluster.run(11 * SECOND);
    cluster.join(4);
    add(&mut cluster, DATA, FOUR);
    let node = others(&mut cluster, DATA)[0];
    let confirmed = remove(&mut cluster, DATA, node);
    for rounds in 1..8 {
        cluster.call(node, DATA, RequestBody::Retire(confirmed));
        for _ in 0..rounds {
            cluster.round();
        }
        cluster.crash(node);
        cluster.start(node);
        if cluster.has_replica(node, DATA) {
            let status = cluster.status(node, DATA);
            assert!(status.last_index > LogIndex(0), "after {rounds} rounds: {status:?}");
        }
    }
    cluster.run(SECOND);
    retire(&mut cluster, DATA, node, confirmed);
}

#[test]
fn retirement_is_acknowledged_only_when_durable() {
    let mut cluster = Cluster::new(3, Maintenance::default());
    cluster.put(DATA, "k", "v");
    cluster.join(4);
    add(&mut cluster, DATA, FOUR);
    let node = others(&mut cluster, DATA)[0];
    let confirmed = remove(&mut cluster, DATA, node);
    cluster.run(SECOND);
    cluster.stalled.insert(node);
    let call = cluster.call(node, DATA, RequestBody::Retire(confirmed));
    cluster.run(20 * SECOND);
    assert!(cluster.take_answers().iter().all(|answer| answer.id != call));
    // After a power loss the replica is still in the log.
    cluster.crash(node);
    cluster.stalled.clear();
    cluster.start(node);
    assert!(cluster.has_replica(node, DATA));
    cluster.run(SECOND);
    retire(&mut cluster, DATA, node, confirmed);
}

#[test]
fn replica_that_returns_within_its_deletion_does_not_replay_its_log_with_a_later_range() {
    let mut cluster = Cluster::new(3, Maintenance::default());
    let then = vec![TxnStep::put("a", "1"), TxnStep::put("z", "1")];
    let both = Command::anonymous(Op::Txn(TxnOp { then, ..TxnOp::default() }));
    cluster.ask_leader(DATA, &RequestBody::Command(both)).unwrap();
    cluster.settle(DATA);
    cluster.change(|it| Ok(plan::split(it, "default", &"m".into())?.map(|plan| plan.txn)));
    cluster.settle(ShardId(3));
    cluster.change(|it| plan::finish_split(it, ShardId(3)));
    let node = others(&mut cluster, DATA)[0];
    let confirmed = remove(&mut cluster, DATA, node);
    cluster.run(SECOND);
    // The engine stores the deletion, but the log does not.
    cluster.stalled.insert(node);
    cluster.call(node, DATA, RequestBody::Retire(confirmed));
    cluster.run(SECOND);
    cluster.persist(node);
    cluster.crash(node);
    cluster.stalled.clear();
    cluster.start(node);
    cluster.run(SECOND);
    add(&mut cluster, DATA, node);
    let leader = cluster.leader(DATA);
    cluster.ask(leader, DATA, RequestBody::Transfer(node)).unwrap();
    assert_eq!(cluster.get(DATA, "a").as_deref(), Some(&b"1"[..]));
    cluster.assert_equal(DATA);
}

#[test]
fn retire_before_descriptor_leaves_no_state() {
    let mut cluster = Cluster::new(3, Maintenance::default());
    cluster.join(4);
    let mut confirmed = cluster.settle(DATA);
    confirmed.epoch.0 += 2;
    let answer = cluster.ask(FOUR, DATA, RequestBody::Retire(confirmed));
    assert!(matches!(answer, Ok(ResponseBody::Retired)), "{answer:?}");
    cluster.change(|c| members::add(c, DATA, FOUR, Role::Learner));
    cluster.run(SECOND);
    assert!(!cluster.has_replica(FOUR, DATA), "the order was given for a later description");
}

#[test]
fn old_retire_does_not_weaken_a_tombstone() {
    for is_at_once in [false, true] {
        let mut cluster = Cluster::new(3, Maintenance::default());
        cluster.join(4);
        add(&mut cluster, DATA, FOUR);
        let member = cluster.descriptor(DATA);
        let confirmed = remove(&mut cluster, DATA, FOUR);
        cluster.run(SECOND);
        let order = cluster.call(FOUR, DATA, RequestBody::Retire(confirmed));
        if !is_at_once {
            cluster.answer(order).unwrap();
        }
        let old = RequestBody::Retire(ConfirmedMembers { epoch: Epoch(1), ..confirmed });
        assert!(matches!(cluster.ask(FOUR, DATA, old), Ok(ResponseBody::Retired)));
        cluster.crash(FOUR);
        cluster.start(FOUR);
        cluster.describe(FOUR, vec![member]);
        cluster.run(SECOND);
        assert!(!cluster.has_replica(FOUR, DATA), "at once: {is_at_once}");
    }
}

#[test]
fn leader_with_old_descriptor_keeps_removed_member_out() {
    let mut cluster = Cluster::new(3, Maintenance::default());
    cluster.join(4);
    add(&mut cluster, DATA, FOUR);
    let catalog_leader = cluster.leader(ShardId::SYSTEM);
    let behind = others(&mut cluster, DATA).into_iter().find(|n| *n != catalog_leader).unwrap();
    // It receives the catalog's heartbeats, but no changes.
    cluster.loses = Box::new(move |_, to, message| {
        let atoll_replica::PeerBody::Raft(raft) = &message.body else { return false };
        let is_append = matches!(raft.body, atoll_raft::Body::Append { .. });
        to == behind && message.shard == ShardId::SYSTEM && is_append
    });
    let removed = remove(&mut cluster, DATA, FOUR);
    cluster.ask_leader(DATA, &RequestBody::Transfer(behind)).unwrap();
    cluster.run(SECOND / 10);
    let status = cluster.status(behind, DATA);
    assert_eq!((status.state, status.epoch.next()), ("leader", removed.epoch));
    assert!(status.members.iter().all(|m| m.node != FOUR), "{status:?}");
    cluster.loses = Box::new(|_, _, _| false);
    cluster.run(SECOND);
    assert_eq!(cluster.settle(DATA).index, removed.index, "no configuration followed the removal");
    retire(&mut cluster, DATA, FOUR, removed);
}

#[test]
fn replica_that_is_removed_while_it_waits_for_its_keys_is_never_created() {
    for is_removed in [false, true] {
        let mut cluster = Cluster::new(3, Maintenance::default());
        let (node, template) = (NodeId(1), cluster.descriptor(DATA));
        let describe = |cluster: &mut Cluster, shard, epoch, is_member: bool| {
            let mut it = template.clone();
            (it.shard, it.keyspace, it.epoch) = (shard, KeyspaceId(9), Epoch(epoch));
            it.members.retain(|member| is_member || member.node != node);
            cluster.describe(node, vec![it]);
        };
        let (holder, waiter) = (ShardId(50), ShardId(51));
        describe(&mut cluster, holder, 2, true);
        describe(&mut cluster, waiter, 3, true);
        assert!(cluster.has_replica(node, holder) && !cluster.has_replica(node, waiter));
        describe(&mut cluster, waiter, 4, !is_removed);
        describe(&mut cluster, holder, 3, false);
        let retire =
            RequestBody::Retire(ConfirmedMembers { epoch: Epoch(3), ..Default::default() });
        cluster.ask(node, holder, retire).unwrap();
        describe(&mut cluster, holder, 3, false);
        assert_eq!(cluster.has_replica(node, waiter), !is_removed);
    }
}

/// After `StaleEpoch`, a client with the newest map would ask the same node for ever.
#[test]
fn node_that_is_behind_or_cut_off_sends_the_client_to_another() {
    let mut cluster = Cluster::new(3, Maintenance::default());
    cluster.join(4);
    add(&mut cluster, DATA, FOUR);
    let leader = cluster.leader(DATA);
    let follower = others(&mut cluster, DATA)[0];
    cluster.run(SECOND);
    let refusal = |cluster: &mut Cluster, node, epoch| {
        let (origin, id, deadline) = (CallerId(1), u64::MAX, Time::ZERO);
        let body = RequestBody::History;
        cluster.send(node, vec![ShardRequest { origin, id, shard: DATA, epoch, deadline, body }]);
        let failure = cluster.answer(id).unwrap_err();
        (failure.code, failure.leader)
    };
    assert_eq!(refusal(&mut cluster, follower, Epoch(99)), (Code::NotLeader, Some(leader)));
    assert_eq!(refusal(&mut cluster, leader, Epoch(99)), (Code::NoLeader, None));
    assert_eq!(refusal(&mut cluster, follower, Epoch(1)), (Code::StaleEpoch, Some(leader)));
    cluster.cut.insert(follower);
    cluster.run(5 * SECOND);
    assert_eq!(refusal(&mut cluster, follower, Epoch(1)), (Code::NoLeader, None));
}

/// Without the catalog, neither the client nor the leader can learn of the change that it has missed.
#[test]
fn leader_serves_a_client_that_knows_other_members() {
    let mut cluster = Cluster::new(3, Maintenance::default());
    cluster.join(4);
    add(&mut cluster, DATA, FOUR);
    let leader = cluster.leader(DATA);
    let mut refusal = |epoch, body| {
        let (origin, id, deadline) = (CallerId(2), 1 << 32, Time::MAX);
        cluster.send(leader, vec![ShardRequest { origin, id, shard: DATA, epoch, deadline, body }]);
        cluster.answer(id).err().map(|failure| failure.code)
    };
    let put = Op::Put(PutOp { key: "a".into(), ..PutOp::default() });
    let put = RequestBody::Command(Command::anonymous(put));
    for epoch in [Epoch(1), Epoch(99)] {
        assert_eq!(refusal(epoch, put.clone()), None, "at epoch {epoch}");
    }
    // A request without keys relies on the range, which a newer descriptor may have changed.
    assert_eq!(refusal(Epoch(1), RequestBody::History), None);
    assert_eq!(refusal(Epoch(99), RequestBody::History), Some(Code::NoLeader));
}
