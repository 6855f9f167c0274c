//! Nodes that lose their engine keep their votes, and gain none.

#![allow(clippy::unwrap_used, reason = "test helpers may panic")]

use crate::lanes::{Cluster, DATA, SECOND};
use atoll_api::{Command, Op, PutOp, Write};
use atoll_base::{Code, NodeId, ShardId, VersionVector};
use atoll_cluster::plan::{KeyspaceSpec, members};
use atoll_cluster::{Copies, LeaderlessOp, LeaderlessRequest, Protocol, RequestBody, plan};
use atoll_node::Maintenance;
use atoll_node::records::RecordsCopy;
use atoll_raft::Role;
use atoll_storage::{Engine, MemEngine};

const ONE: NodeId = NodeId(1);
const TWO: NodeId = NodeId(2);
const THREE: NodeId = NodeId(3);
const FOUR: NodeId = NodeId(4);

fn cluster(log_keep_entries: u64) -> Cluster {
    let persist_interval = SECOND;
    Cluster::new(3, Maintenance { log_keep_entries, persist_interval, ..Maintenance::default() })
}

/// Restarts a node with an engine that has only the copy of its replica records.
pub(crate) fn lose_engine(cluster: &mut Cluster, id: NodeId) {
    cluster.crash(id);
    let engine = &mut cluster.nodes.get_mut(&id).unwrap().engine;
    let copy = RecordsCopy::of(engine.view().as_ref()).unwrap();
    *engine = MemEngine::default();
    engine.write(copy.restore()).unwrap();
    cluster.start(id);
}

fn assert_rebuilt(cluster: &mut Cluster, shard: ShardId) {
    cluster.run(10 * SECOND);
    let hashes = [ONE, TWO, THREE].map(|id| cluster.nodes[&id].lane.check(shard).unwrap().unwrap());
    assert_eq!(hashes, [hashes[0]; 3]);
}

/// Returns a leaderless shard with one write, its only voter, and its learner.
fn leaderless_shard_with_learner(cluster: &mut Cluster) -> (ShardId, NodeId, NodeId) {
    let (protocol, shard) = (Protocol::Leaderless, ShardId(3));
    let spec =
        KeyspaceSpec { protocol, replicas: Some(1), shards: Some(1), ..KeyspaceSpec::new("carts") };
    cluster.change(|catalog| Ok(Some(plan::create_keyspace(catalog, &spec)?.txn)));
    cluster.run(3 * SECOND);
    let voter = cluster.descriptor(shard).members[0].node;
    let op = LeaderlessOp::Write(vec![Write::Add { key: "a".into(), amount: 1 }]);
    let write = LeaderlessRequest { op, copies: Copies::Quorum, after: VersionVector::EMPTY };
    cluster.ask(voter, shard, RequestBody::Leaderless(write)).unwrap();
    cluster.run(3 * SECOND);
    let learner = if voter == ONE { TWO } else { ONE };
    cluster.change(|catalog| members::add(catalog, shard, learner, Role::Learner));
    cluster.run(3 * SECOND);
    (shard, voter, learner)
}

#[test]
fn only_leaderless_voter_does_not_serve_without_its_data() {
    let mut cluster = cluster(0);
    let (shard, voter, _) = leaderless_shard_with_learner(&mut cluster);
    lose_engine(&mut cluster, voter);
    cluster.run(3 * SECOND);
    assert_eq!(cluster.status(voter, shard).state, "quarantined");
}

#[test]
fn only_leaderless_voter_does_not_take_its_empty_log_for_all_data() {
    let mut cluster = cluster(0);
    let (shard, first, second) = leaderless_shard_with_learner(&mut cluster);
    assert_eq!(cluster.status(second, shard).last_index.0, 0, "it got a snapshot");
    cluster.change(|catalog| members::promote(catalog, shard, second));
    cluster.run(3 * SECOND);
    cluster.change(|catalog| members::remove(catalog, shard, first));
    cluster.run(3 * SECOND);
    lose_engine(&mut cluster, second);
    cluster.run(3 * SECOND);
    assert_eq!(cluster.status(second, shard).state, "quarantined");
}

#[test]
fn leaderless_replica_keeps_its_epoch() {
    let mut cluster = cluster(0);
    let (shard, voter, learner) = leaderless_shard_with_learner(&mut cluster);
    let old = cluster.descriptor(shard);
    cluster.change(|catalog| members::promote(catalog, shard, learner));
    cluster.run(3 * SECOND);
    cluster.cut.insert(voter);
    lose_engine(&mut cluster, voter);
    cluster.describe(voter, vec![old.clone()]);
    cluster.run(3 * SECOND);
    let status = cluster.status(voter, shard);
    assert_eq!((status.epoch, status.state), (old.epoch.next(), "rebuilding"));
    cluster.cut.clear();
    cluster.run(10 * SECOND);
    let digests = [voter, learner].map(|id| cluster.nodes[&id].lane.leaderless_digest(shard));
    assert_eq!(cluster.status(voter, shard).state, "leaderless");
    assert_eq!(digests[0], digests[1]);
}

#[test]
fn two_empty_engines_are_rebuilt_from_the_third() {
    let mut cluster = cluster(0);
    cluster.put(DATA, "a", "1");
    cluster.run(3 * SECOND);
    for id in [ONE, TWO, THREE] {
        cluster.crash(id);
        if id != ONE {
            cluster.nodes.get_mut(&id).unwrap().engine = MemEngine::default();
        }
        cluster.start(id);
    }
    assert_rebuilt(&mut cluster, DATA);
    assert_rebuilt(&mut cluster, ShardId::SYSTEM);
    assert_eq!(cluster.get(DATA, "a").unwrap(), "1");
}

#[test]
fn intact_node_first_gets_the_entries_that_it_missed() {
    let mut cluster = cluster(5);
    for _ in 0..40 {
        cluster.put(DATA, "a", "old");
    }
    cluster.run(3 * SECOND);
    cluster.crash(ONE);
    cluster.put(DATA, "a", "new");
    lose_engine(&mut cluster, TWO);
    lose_engine(&mut cluster, THREE);
    cluster.start(ONE);
    assert_rebuilt(&mut cluster, DATA);
    assert_eq!(cluster.get(DATA, "a").unwrap(), "new");
}

#[test]
fn replayed_split_meets_the_compacted_log_of_its_child() {
    let (mut cluster, child) = (cluster(20), ShardId(3));
    let first = cluster.descriptor(DATA);
    cluster.settle(DATA);
    cluster.change(|catalog| Ok(plan::split(catalog, "default", &"m".into())?.map(|it| it.txn)));
    for _ in 0..100 {
        cluster.put(child, "z", "1");
    }
    cluster.change(|catalog| plan::finish_split(catalog, child));
    cluster.run(3 * SECOND);
    cluster.crash(ONE);
    cluster.start(ONE);
    for id in [TWO, THREE] {
        lose_engine(&mut cluster, id);
        cluster.describe(id, vec![first.clone()]);
    }
    assert_rebuilt(&mut cluster, child);
    assert_rebuilt(&mut cluster, DATA);
    assert_eq!(cluster.get(child, "z").unwrap(), "1");
}

#[test]
fn removed_initial_member_does_not_return_with_an_empty_log() {
    let mut cluster = cluster(1000);
    let first = cluster.descriptor(DATA);
    for shard in [DATA, ShardId::SYSTEM] {
        cluster.settle(shard);
        cluster.change(|catalog| plan::members::remove(catalog, shard, THREE));
        let confirmed = cluster.settle(shard);
        cluster.ask(THREE, shard, RequestBody::Retire(confirmed)).unwrap();
    }
    cluster.cut.insert(THREE);
    lose_engine(&mut cluster, THREE);
    cluster.describe(THREE, vec![first]);
    cluster.run(SECOND);
    assert!(!cluster.has_replica(THREE, DATA));
    assert!(!cluster.has_replica(THREE, ShardId::SYSTEM));
}

#[test]
fn replica_whose_log_was_lost_with_the_engine_does_not_vote() {
    let mut cluster = cluster(1000);
    let first = cluster.descriptor(DATA);
    cluster.crash(ONE);
    cluster.put(DATA, "a", "1");
    cluster.crash(TWO);
    let node = cluster.nodes.get_mut(&THREE).unwrap();
    node.disk = atoll_storage::MemDisk::new(3);
    let mut lost_section = atoll_storage::WriteBatch::new();
    lost_section.put(atoll_storage::Tree::Meta, &b"\xfe\0\0\0\0\0\0\0\0l"[..], vec![1]);
    node.engine.write(lost_section).unwrap();
    cluster.persist(THREE);
    lose_engine(&mut cluster, THREE);
    cluster.describe(THREE, vec![first]);
    cluster.start(ONE);
    cluster.run(5 * SECOND);
    assert_eq!(cluster.status(ONE, DATA).leader, None);
    cluster.start(TWO);
    assert_rebuilt(&mut cluster, DATA);
    assert_eq!(cluster.get(DATA, "a").unwrap(), "1");
}

#[test]
fn write_that_the_engine_refuses_is_not_acknowledged_and_returns_from_the_log() {
    let mut cluster = Cluster::new(1, Maintenance::default());
    cluster.put(DATA, "key", "old");
    let node = cluster.leader(DATA);
    cluster.nodes[&node].engine.fill_disk();
    let put = Op::Put(PutOp { key: "key".into(), value: "new".into(), ..PutOp::default() });
    let answer = cluster.ask(node, DATA, RequestBody::Command(Command::anonymous(put)));
    assert_eq!(answer.unwrap_err().code, Code::Indeterminate);
    assert!(cluster.nodes[&node].lane.trouble(DATA).unwrap().contains("engine write failed"));
    cluster.nodes[&node].engine.free_disk();
    cluster.crash(node);
    cluster.start(node);
    assert_eq!(cluster.get(DATA, "key"), Some("new".into()));
}

/// The copy of its records still has its members, but its log is deleted.
#[test]
fn removed_replica_that_loses_its_engine_while_it_is_deleted_returns_without_a_vote() {
    let mut cluster = cluster(1000);
    cluster.join(4);
    cluster.settle(DATA);
    cluster.run(3 * SECOND);
    // Node 1 misses a write, and the replacement of node 3 by node 4.
    cluster.crash(ONE);
    cluster.put(DATA, "a", "1");
    cluster.change(|catalog| members::add(catalog, DATA, FOUR, Role::Learner));
    cluster.settle(DATA);
    cluster.change(|catalog| members::promote(catalog, DATA, FOUR));
    cluster.settle(DATA);
    cluster.change(|catalog| members::remove(catalog, DATA, THREE));
    let confirmed = cluster.settle(DATA);
    cluster.run(SECOND);

    // The log drops the shard once the tombstone is in the copy. The engine is lost before the
    // next copy, which would no longer have the replica's records.
    let retire = cluster.call(THREE, DATA, RequestBody::Retire(confirmed));
    let copy_now =
        |cluster: &Cluster| RecordsCopy::of(cluster.nodes[&THREE].engine.view().as_ref()).unwrap();
    let before = copy_now(&cluster);
    while copy_now(&cluster) == before {
        assert!(cluster.round());
    }
    let copy = copy_now(&cluster);
    cluster.answer(retire).unwrap();
    cluster.crash(THREE);
    cluster.nodes.get_mut(&THREE).unwrap().engine = MemEngine::default();
    cluster.nodes[&THREE].engine.write(copy.restore()).unwrap();
    cluster.start(THREE);
    cluster.run(5 * SECOND);

    // Node 3 is added again, but hears only from node 1, which still takes it for a voter.
    cluster.loses =
        Box::new(|from, to, message| message.shard == DATA && to == THREE && from != ONE);
    cluster.change(|catalog| members::add(catalog, DATA, THREE, Role::Learner));
    cluster.run(SECOND);
    assert!(cluster.has_replica(THREE, DATA));
    cluster.crash(TWO);
    cluster.crash(FOUR);
    cluster.start(ONE);
    cluster.run(5 * SECOND);
    assert_eq!(cluster.status(ONE, DATA).leader, None, "node 1 lacks a committed write");

    cluster.loses = Box::new(|_, _, _| false);
    cluster.start(TWO);
    cluster.start(FOUR);
    assert_rebuilt(&mut cluster, DATA);
    assert_eq!(cluster.get(DATA, "a").unwrap(), "1");
}
