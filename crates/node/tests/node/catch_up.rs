//! Replicas that return: the log that is kept for them, and large snapshots.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use atoll_api::{Command, DeleteOp, KeyEnd, Op};
use atoll_base::{NodeId, Role, ShardId};
use atoll_cluster::catalog::balance::{Move, MoveReason};
use atoll_cluster::catalog::operation::{Goal, MemberGoal};
use atoll_cluster::plan::operation::Submission;
use atoll_cluster::{RequestBody, plan};
use atoll_node::{Input, Limits, Maintenance};
use atoll_replica::PeerBody;

use crate::lanes::{Cluster, DATA, SECOND};
use crate::lost_engine::lose_engine;

const AWAY: NodeId = NodeId(3);
/// Each key is a chunk of a snapshot.
const KEYS: u64 = 60;

fn give_all(cluster: &mut Cluster, input: impl Fn() -> Input) {
    cluster.nodes.values_mut().filter(|it| it.is_up).for_each(|it| it.inputs.push(input()));
    cluster.run(Duration::from_millis(10));
}

fn set_link(cluster: &mut Cluster, node: NodeId, alive: bool) {
    give_all(cluster, || Input::PeerLiveness { node, alive });
}

fn lead_by(cluster: &mut Cluster, node: u64) {
    cluster.change(|it| plan::members::prefer(it, DATA, NodeId(node)));
    cluster.run(2 * SECOND);
    assert_eq!(cluster.leader(DATA), NodeId(node));
}

fn write(cluster: &mut Cluster, keys: u64) {
    (0..keys).for_each(|n| _ = cluster.put(DATA, &format!("key{n}"), &"v".repeat(300)));
}

/// Node 1 leads, and node 3 has missed a few writes.
fn with_dead_node(log_budget: usize) -> Cluster {
    let maintenance = Maintenance { persist_bytes: 1, log_keep_entries: 0, ..Default::default() };
    let limits = Limits { snapshot_chunk_bytes: 300, ..Limits::default() };
    let mut cluster = Cluster::with_limits(3, maintenance, limits);
    give_all(&mut cluster, || Input::LogBudget(log_budget));
    write(&mut cluster, KEYS);
    (1..=3).for_each(|node| set_link(&mut cluster, NodeId(node), true));
    lead_by(&mut cluster, 1);
    cluster.crash(AWAY);
    set_link(&mut cluster, AWAY, false);
    write(&mut cluster, 5);
    cluster
}

fn bring_back(cluster: &mut Cluster) {
    cluster.start(AWAY);
    set_link(cluster, AWAY, true);
    cluster.run(2 * SECOND);
}

/// Delivers the chunks below the number in the returned cell.
fn limit_chunks(cluster: &mut Cluster, chunks: u64) -> Rc<Cell<u64>> {
    let limit = Rc::new(Cell::new(chunks));
    let shared = limit.clone();
    cluster.loses = Box::new(move |from, _, message| {
        let PeerBody::SnapshotChunk { chunk, .. } = message.body else { return false };
        message.shard == DATA && (from != NodeId(1) || chunk >= shared.get())
    });
    limit
}

fn snapshots(cluster: &Cluster, shard: ShardId) -> u64 {
    cluster.nodes[&AWAY].lane.core(shard).expect("a replica").counters().snapshots_installed
}

fn assert_same_state(cluster: &mut Cluster, shard: ShardId) {
    cluster.assert_equal(shard);
    let hash =
        |node| cluster.nodes[&node].lane.check(shard).expect("a state").expect("it is valid");
    assert_eq!(hash(AWAY), hash(NodeId(2)));
}

fn fill_segments(cluster: &mut Cluster, segments: usize) {
    for _ in 0..segments {
        write(cluster, 1);
        let applied = cluster.status(NodeId(1), DATA).applied_index;
        give_all(cluster, || Input::LogPinned { shards: vec![(DATA, applied)], segments });
    }
}

fn pressure(cluster: &mut Cluster) -> u8 {
    cluster.run(SECOND / 2);
    let sender = &cluster.nodes[&NodeId(1)];
    sender.catch_up_queue.load(cluster.now, &sender.view).log_pressure
}

#[test]
fn kept_log_spares_snapshots_through_a_new_leader_and_a_split() {
    let mut cluster = with_dead_node(4);
    lead_by(&mut cluster, 2);
    let child = ShardId(3);
    cluster.change(|it| Ok(plan::split(it, "default", &"key3".into())?.map(|plan| plan.txn)));
    cluster.put(child, "z", "first");
    cluster.change(|it| plan::finish_split(it, child));
    fill_segments(&mut cluster, 4);
    cluster.run(60 * SECOND);
    cluster.put(child, "z", "second");
    bring_back(&mut cluster);
    for shard in [DATA, child] {
        assert_same_state(&mut cluster, shard);
        assert_eq!(snapshots(&cluster, shard), 0, "shard {shard}");
    }
    for node in [1, 2].map(NodeId) {
        let status = cluster.status(node, DATA);
        assert_eq!(status.first_index, status.last_index.next(), "node {node} frees its log");
    }
}

#[test]
fn log_of_a_dead_node_is_cut_at_the_budget_and_slows_nobody() {
    let mut cluster = with_dead_node(4);
    fill_segments(&mut cluster, 20);
    assert_eq!(pressure(&mut cluster), 0);
    bring_back(&mut cluster);
    assert_same_state(&mut cluster, DATA);
    assert_eq!(snapshots(&cluster, DATA), 1);
}

#[test]
fn snapshot_is_sent_if_it_is_smaller_than_the_log() {
    let mut cluster = with_dead_node(4);
    cluster.ask(NodeId(1), DATA, RequestBody::Report).expect("the keys are counted");
    let (key, end) = ("x".repeat(4_000).into(), KeyEnd::Single);
    let delete = DeleteOp { key, end, prev_kv: false };
    let command = Command::anonymous(Op::Delete(delete));
    for _ in 0..20 {
        cluster.ask_leader(DATA, &RequestBody::Command(command.clone())).expect("a response");
        cluster.run(SECOND / 4);
    }
    bring_back(&mut cluster);
    assert_same_state(&mut cluster, DATA);
    assert_eq!(snapshots(&cluster, DATA), 1);
}

#[test]
fn former_leader_finishes_its_snapshot_and_the_new_one_has_the_log_after_it() {
    let mut cluster = with_dead_node(0);
    let limit = limit_chunks(&mut cluster, 10);
    bring_back(&mut cluster);
    limit.set(KEYS - 5);
    cluster.run(SECOND);
    write(&mut cluster, 5);
    lead_by(&mut cluster, 2);
    write(&mut cluster, 5);
    limit.set(u64::MAX);
    cluster.run(3 * SECOND);
    assert_same_state(&mut cluster, DATA);
    assert_eq!(snapshots(&cluster, DATA), 1);
    assert!(cluster.nodes.values().all(|it| it.lane.catch_ups().is_empty()));
}

#[test]
fn leader_replaces_its_snapshot_that_a_later_one_has_overtaken() {
    let mut cluster = with_dead_node(0);
    limit_chunks(&mut cluster, 0);
    bring_back(&mut cluster);
    write(&mut cluster, 5);
    cluster.loses = Box::new(|from, _, message| {
        from == NodeId(1) && matches!(message.body, PeerBody::SnapshotChunk { .. })
    });
    lead_by(&mut cluster, 2);
    assert_same_state(&mut cluster, DATA);
    cluster.cut.insert(AWAY);
    lead_by(&mut cluster, 1);
    lose_engine(&mut cluster, AWAY);
    cluster.loses = Box::new(|_, _, _| false);
    cluster.cut.clear();
    cluster.run(3 * SECOND);
    assert_eq!(snapshots(&cluster, DATA), 1);
    assert_same_state(&mut cluster, DATA);
}

#[test]
fn only_a_receiver_that_makes_progress_slows_writers() {
    let mut cluster = with_dead_node(0);
    let limit = limit_chunks(&mut cluster, 10);
    bring_back(&mut cluster);
    fill_segments(&mut cluster, 18);
    assert_eq!(pressure(&mut cluster), 50);
    cluster.run(6 * SECOND);
    assert_eq!(pressure(&mut cluster), 0);
    limit.set(20);
    cluster.run(2 * SECOND);
    assert_eq!(pressure(&mut cluster), 50);
    cluster.crash(AWAY);
    set_link(&mut cluster, AWAY, false);
    assert_eq!(pressure(&mut cluster), 0);
}

#[test]
fn learner_slows_writers_only_while_a_move_or_an_operation_waits_for_it() {
    let mut cluster = with_dead_node(0);
    let learner = NodeId(4);
    cluster.join(learner.0);
    limit_chunks(&mut cluster, 10);
    let shard = cluster.descriptor(DATA);
    let addition = Move { from: None, to: Some(learner), reason: MoveReason::Zone };
    cluster.change(|it| plan::balance::start_move_as(it, &shard, addition, Role::Learner));
    set_link(&mut cluster, learner, true);
    cluster.run(2 * SECOND);
    fill_segments(&mut cluster, 18);
    assert_eq!(pressure(&mut cluster), 50);

    cluster.change(|it| Ok(Some(plan::balance::finish_move(it, DATA))));
    assert_eq!(pressure(&mut cluster), 0);

    let promotion = Goal::Members(learner, None, MemberGoal::Promote);
    cluster.change(|it| match plan::operation::submit(it, &promotion, SECOND)? {
        Submission::Record(_, txn) => Ok(Some(txn)),
        Submission::Running(_) => Ok(None),
    });
    assert_eq!(pressure(&mut cluster), 50);
}

#[test]
fn power_loss_during_a_large_snapshot_costs_another_one_and_no_vote() {
    let mut cluster = with_dead_node(0);
    limit_chunks(&mut cluster, 40);
    bring_back(&mut cluster);
    assert!(cluster.nodes[&AWAY].lane.state_machine(DATA).is_none(), "it installs as it fetches");
    cluster.persist(AWAY);
    [AWAY, NodeId(1)].into_iter().for_each(|node| cluster.crash(node));
    cluster.loses = Box::new(|_, _, _| false);
    cluster.start(AWAY);
    write(&mut cluster, 1);
    assert_same_state(&mut cluster, DATA);
}

#[test]
fn old_state_stays_while_the_sender_has_the_only_other_copy() {
    let mut cluster = with_dead_node(0);
    let limit = limit_chunks(&mut cluster, 10);
    bring_back(&mut cluster);
    cluster.crash(NodeId(2));
    set_link(&mut cluster, NodeId(2), false);
    cluster.run(SECOND);
    limit.set(40);
    cluster.run(2 * SECOND);
    assert_eq!(cluster.status(AWAY, DATA).state, "installing");
    assert!(cluster.nodes[&AWAY].lane.state_machine(DATA).is_some());
}

#[test]
fn snapshot_is_urgent_once_the_quorum_needs_it() {
    let mut cluster = with_dead_node(0);
    limit_chunks(&mut cluster, 10);
    bring_back(&mut cluster);
    let delays = |it: &Cluster| {
        let sender = &it.nodes[&NodeId(1)];
        sender.catch_up_queue.delays_writers(it.now, &sender.view)
    };
    assert!(!delays(&cluster));
    cluster.crash(NodeId(2));
    set_link(&mut cluster, NodeId(2), false);
    cluster.run(SECOND);
    assert!(delays(&cluster));
}

#[test]
fn replica_that_fetches_a_snapshot_is_refused_as_leader() {
    let mut cluster = with_dead_node(0);
    limit_chunks(&mut cluster, 10);
    bring_back(&mut cluster);
    let refusal = cluster.ask(NodeId(1), DATA, RequestBody::Transfer(AWAY)).unwrap_err();
    assert_eq!(refusal.message, "node 3 is copying shard 2 and can't take it over yet");
}
