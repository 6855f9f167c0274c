//! What a replica does with a damaged value depends on whether others have its shard.

#![allow(clippy::unwrap_used, reason = "test helpers may panic")]

use std::collections::BTreeSet;
use std::ops::Bound::Unbounded;

use atoll_base::injected_bug::{InjectedBug, inject};
use atoll_base::{Code, Direction, Failure, NodeId, ShardId, VersionVector};
use atoll_cluster::plan::{KeyspaceSpec, members};
use atoll_cluster::{
    Consistency, Copies, LeaderlessOp, LeaderlessRequest, Protocol, RequestBody, ResponseBody, plan,
};
use atoll_node::records::salvage;
use atoll_node::{DamagedShards, Input, Maintenance, Output};
use atoll_raft::Role;
use atoll_state_machine::{Command, DeleteOp, KeyEnd, Op, PutOp, Replaces, Reply, Write};
use atoll_storage::{Engine, MemEngine, Tree};
use bytes::Bytes;

use crate::lanes::{Cluster, DATA, SECOND};

const SHARD: ShardId = ShardId(3);
/// A primary-backup keyspace has two replicas at least.
const WITH_ONE_COPY: [Protocol; 2] = [Protocol::Raft, Protocol::Leaderless];

/// A shard with large values under the keys `a` and `b`.
struct Scene {
    cluster: Cluster,
    protocol: Protocol,
    /// The leader, or any replica of a leaderless shard.
    node: NodeId,
}

impl Scene {
    fn new(protocol: Protocol, replicas: u32) -> Self {
        Self::with_maintenance(protocol, replicas, Maintenance::default())
    }

    fn with_maintenance(protocol: Protocol, replicas: u32, maintenance: Maintenance) -> Self {
        let mut cluster = Cluster::new(3, maintenance);
        let (replicas, shards) = (Some(replicas), protocol.is_hashed().then_some(1));
        let spec = KeyspaceSpec { protocol, replicas, shards, ..KeyspaceSpec::new("photos") };
        cluster.change(|catalog| Ok(Some(plan::create_keyspace(catalog, &spec)?.txn)));
        cluster.run(3 * SECOND);
        let node = match protocol {
            Protocol::Leaderless => cluster.descriptor(SHARD).members[0].node,
            _ => cluster.leader(SHARD),
        };
        let mut scene = Self { cluster, protocol, node };
        for key in ["a", "b"] {
            scene.put(key).unwrap();
        }
        scene.cluster.run(SECOND);
        scene
    }

    fn engine(&self) -> MemEngine {
        self.cluster.nodes[&self.node].engine.clone()
    }

    /// Damages the first value, and returns where it is.
    fn damage(&self) -> (Tree, Bytes) {
        let tree = Tree::Current(self.cluster.descriptor(SHARD).keyspace);
        let view = self.engine().view();
        let first = view.scan(tree, (Unbounded, Unbounded), Direction::Forward).next();
        let (key, _) = first.unwrap().unwrap();
        self.engine().damage_value(tree, &key);
        (tree, key)
    }

    /// Whether the node would restart after a read of this value.
    fn can_fetch(&self, tree: Tree, key: &[u8]) -> bool {
        self.engine().get(tree, key).unwrap_or_default();
        let lane = &self.cluster.nodes[&self.node].lane;
        DamagedShards::default().after_turn(lane, &mut Output::default()).is_some()
    }

    fn tell_liveness(&mut self, input: Input) {
        self.cluster.nodes.get_mut(&self.node).unwrap().inputs.push(input);
    }

    /// The other members.
    fn peers(&self) -> Vec<NodeId> {
        let members = self.cluster.descriptor(SHARD).members;
        members.iter().map(|it| it.node).filter(|node| *node != self.node).collect()
    }

    fn ask(&mut self, strict: RequestBody, op: LeaderlessOp) -> Result<ResponseBody, Failure> {
        let request = LeaderlessRequest { op, copies: Copies::One, after: VersionVector::EMPTY };
        let body =
            if self.protocol.is_hashed() { RequestBody::Leaderless(request) } else { strict };
        self.cluster.ask(self.node, SHARD, body)
    }

    fn put(&mut self, key: &'static str) -> Result<ResponseBody, Failure> {
        let value = Bytes::from(vec![7; 2000]);
        let put = PutOp { key: key.into(), value: value.clone(), ..PutOp::default() };
        let write = Write::Put { key: key.into(), value, replaces: Replaces::All };
        self.ask(command(Op::Put(put)), LeaderlessOp::Write(vec![write]))
    }

    fn get(&mut self, key: &'static str) -> Result<(), Code> {
        let consistency = Consistency::Linearizable;
        let get = RequestBody::Get { key: key.into(), at: None, consistency };
        self.ask(get, LeaderlessOp::Versions { key: key.into() }).map(drop).map_err(|it| it.code)
    }

    fn add_learner(&mut self) -> NodeId {
        let learner = NodeId(self.node.0 % 3 + 1);
        self.cluster.change(|catalog| members::add(catalog, SHARD, learner, Role::Learner));
        self.cluster.run(5 * SECOND);
        learner
    }

    fn assert_equal(&mut self, other: NodeId) {
        self.cluster.run(2 * SECOND);
        let hash = |node| self.cluster.nodes[&node].lane.check(SHARD).unwrap().unwrap();
        assert_eq!(hash(self.node), hash(other));
    }
}

fn command(op: Op) -> RequestBody {
    RequestBody::Command(Command::anonymous(op))
}

#[test]
fn only_copy_overwrites_and_deletes_a_damaged_value() {
    for protocol in WITH_ONE_COPY {
        let mut scene = Scene::new(protocol, 1);
        scene.damage();
        assert_eq!([scene.get("a"), scene.get("b")], [Err(Code::Damaged), Ok(())]);
        scene.put("a").unwrap();
        scene.engine().repair_values();
        scene.damage();
        let (key, end) = (Bytes::from("a"), KeyEnd::ToEnd);
        let delete = DeleteOp { key: key.clone(), end: end.clone(), prev_kv: false };
        let write = Write::Delete { key, end, replaces: Replaces::All };
        scene.ask(command(Op::Delete(delete)), LeaderlessOp::Write(vec![write])).unwrap();
        assert_eq!(scene.get("a"), Ok(()), "{protocol:?}");
    }
}

#[test]
fn value_is_fetched_exactly_if_another_voter_has_it() {
    let alone = WITH_ONE_COPY.map(|protocol| (protocol, 1));
    let replicated = [(Protocol::Raft, 3), (Protocol::PrimaryBackup, 2), (Protocol::Leaderless, 3)];
    for (protocol, replicas) in alone.into_iter().chain(replicated) {
        let scene = Scene::new(protocol, replicas);
        let (tree, key) = scene.damage();
        let is_fetched = scene.can_fetch(tree, &key);
        assert_eq!(is_fetched, replicas > 1, "{protocol:?}");
    }
}

#[test]
fn replica_is_kept_until_another_voter_is_back() {
    for protocol in [Protocol::PrimaryBackup, Protocol::Leaderless] {
        let mut scene = Scene::new(protocol, 2);
        let (tree, key) = scene.damage();
        let peer = scene.peers()[0];
        scene.cluster.crash(peer);
        scene.tell_liveness(Input::PeerLiveness { node: peer, alive: false });
        scene.cluster.run(5 * SECOND);
        assert!(!scene.can_fetch(tree, &key), "{protocol:?}");
        scene.cluster.start(peer);
        scene.tell_liveness(Input::PeerLiveness { node: peer, alive: true });
        scene.cluster.run(10 * SECOND);
        assert!(scene.can_fetch(tree, &key), "{protocol:?}");
    }
}

#[test]
fn value_is_kept_while_a_backup_that_is_behind_has_it() {
    let maintenance = Maintenance { log_keep_entries: 0, ..Maintenance::default() };
    let mut scene = Scene::with_maintenance(Protocol::PrimaryBackup, 2, maintenance);
    let backup = scene.peers()[0];
    scene.cluster.cut.insert(backup);
    scene.cluster.run(10 * SECOND);
    scene.put("c").unwrap();
    scene.cluster.run(20 * SECOND);
    let (tree, key) = scene.damage();
    scene.cluster.cut.clear();
    scene.cluster.run(10 * SECOND);
    assert!(!scene.can_fetch(tree, &key));
    assert_eq!(["a", "b", "c"].map(|key| scene.get(key)), [Err(Code::Damaged), Ok(()), Ok(())]);
    scene.engine().repair_values();
    scene.cluster.run(10 * SECOND);
    scene.assert_equal(backup);
    assert_eq!(scene.get("a"), Ok(()));
}

#[test]
fn node_is_not_rebuilt_while_another_damaged_replica_is_needed() {
    let mut scene = Scene::new(Protocol::Leaderless, 2);
    scene.cluster.put(DATA, "k", &"v".repeat(2000));
    scene.cluster.run(10 * SECOND);
    let peer = scene.peers()[0];
    let (tree, key) = scene.damage();
    let other_tree = Tree::Current(scene.cluster.descriptor(DATA).keyspace);
    scene.engine().damage_value(other_tree, b"k");
    scene.cluster.crash(peer);
    scene.tell_liveness(Input::PeerLiveness { node: peer, alive: false });
    scene.cluster.run(10 * SECOND);
    assert!(scene.can_fetch(other_tree, b"k"));
    scene.engine().get(tree, &key).unwrap_err();
    assert!(!scene.can_fetch(other_tree, b"k"));
}

#[test]
fn stalled_keyspace_takes_no_writes_while_others_do() {
    for protocol in WITH_ONE_COPY {
        let mut scene = Scene::new(protocol, 1);
        scene.engine().stall_keyspace(scene.cluster.descriptor(SHARD).keyspace);
        assert_eq!(scene.put("c").unwrap_err().code, Code::Damaged);
        assert_eq!(scene.get("a"), Ok(()));
        scene.cluster.put(DATA, "k", "v");
    }
}

#[test]
fn injected_bugs_are_noticed() {
    let tests = [
        (
            InjectedBug::DamagedValueStopsReplica,
            only_copy_overwrites_and_deletes_a_damaged_value as fn(),
        ),
        (InjectedBug::DamagedValueNotFetched, value_is_fetched_exactly_if_another_voter_has_it),
    ];
    for (bug, test) in tests {
        inject(Some(bug));
        // Only a build with the feature `injected-bugs` has them.
        let is_injected = atoll_base::injected_bug::is_injected(bug);
        let has_failed = std::panic::catch_unwind(test).is_err();
        inject(None);
        assert_eq!(has_failed, is_injected, "{bug:?}");
    }
}

#[test]
fn new_replica_of_the_only_copy_has_lost_the_same_value() {
    let mut scene = Scene::new(Protocol::Raft, 1);
    let (tree, key) = scene.damage();
    let learner = scene.add_learner();
    assert!(!scene.can_fetch(tree, &key));
    scene.assert_equal(learner);
    assert_eq!(scene.get("a"), Err(Code::Damaged));
    scene.put("a").unwrap();
    assert_eq!(scene.get("a"), Ok(()));
    scene.assert_equal(learner);
}

#[test]
fn only_copy_fills_two_new_replicas_at_once() {
    let mut scene = Scene::new(Protocol::Raft, 1);
    scene.damage();
    let other = NodeId((scene.node.0 + 1) % 3 + 1);
    scene.cluster.change(|catalog| members::add(catalog, SHARD, other, Role::Learner));
    for learner in [scene.add_learner(), other] {
        scene.assert_equal(learner);
    }
}

#[test]
fn value_is_kept_while_a_silent_learner_may_have_it() {
    let mut scene = Scene::new(Protocol::Raft, 1);
    let intact = scene.add_learner();
    scene.cluster.crash(intact);
    scene.cluster.crash(scene.node);
    scene.cluster.start(scene.node);
    scene.cluster.run(2 * SECOND);
    scene.damage();
    let new = NodeId(intact.0 % 3 + 1);
    scene.cluster.change(|catalog| members::add(catalog, SHARD, new, Role::Learner));
    scene.cluster.run(5 * SECOND);
    scene.engine().repair_values();
    assert_eq!(scene.get("a"), Ok(()));
}

#[test]
fn voter_beside_an_intact_learner_waits_until_it_can_read() {
    let mut scene = Scene::new(Protocol::Raft, 1);
    let learner = scene.add_learner();
    scene.damage();
    assert!(scene.put("a").is_err(), "only the learner can apply it");
    scene.engine().repair_values();
    scene.put("b").unwrap();
    scene.assert_equal(learner);
}

#[test]
fn rebuild_keeps_the_only_copy_without_its_damaged_value() {
    for (replicas, lost_shards) in [(1, vec![]), (3, vec![SHARD])] {
        let scene = Scene::new(Protocol::Raft, replicas);
        let (tree, _) = scene.damage();
        let new = MemEngine::new();
        let lost =
            salvage(&scene.engine(), &new, BTreeSet::new(), &|| {}, &|_, _, _| Ok(())).unwrap();
        assert_eq!(Vec::from_iter(lost.iter().map(|it| it.shard)), lost_shards);
        assert_eq!(new.get(tree, b"b").unwrap().is_some(), replicas == 1);
    }
}

#[test]
fn compaction_removes_the_values_of_a_large_last_delete_without_another_write() {
    let mut cluster = Cluster::new(3, Maintenance::default());
    for number in 0..12 {
        cluster.put(DATA, &format!("k{number}"), &"x".repeat(100_000));
    }
    let delete = DeleteOp { key: "k".into(), end: KeyEnd::ToEnd, prev_kv: false };
    let deleted = cluster.ask_leader(DATA, &command(Op::Delete(delete))).unwrap();
    let ResponseBody::Command(Reply::Delete { revision, .. }) = deleted else {
        panic!("{deleted:?}")
    };
    cluster.run(SECOND);
    let compacted = cluster.ask_leader(DATA, &command(Op::Compact { revision })).unwrap();
    let ResponseBody::Command(reply) = compacted else { panic!("{compacted:?}") };
    assert_eq!(reply, Reply::Compact { revision: revision.next(), compacted: revision.next() });
    cluster.run(2 * SECOND);
    let history = Tree::History(cluster.descriptor(DATA).keyspace);
    for node in cluster.nodes.values() {
        let view = node.engine.view();
        assert_eq!(view.scan(history, (Unbounded, Unbounded), Direction::Forward).count(), 0);
    }
}
