//! What a replica does with a damaged value depends on whether others have its shard.

#![allow(clippy::unwrap_used, reason = "test helpers may panic")]

mod own_work;
mod replay;
mod rescue;
mod stopped;
mod tables;
mod transactions;

use std::collections::BTreeSet;
use std::ops::Bound::Unbounded;

use atoll_api::{
    Command, CommandId, DeleteOp, Expiry, KeyEnd, Op, PutOp, Replaces, Reply, TxnOp, TxnStep,
    VersionId, Write,
};
use atoll_base::injected_bug::{InjectedBug, inject};
use atoll_base::{
    ClientId, Code, Direction, Failure, NodeId, Sequence, ShardId, Time, VersionVector,
};
use atoll_cluster::plan::{KeyspaceSpec, members};
use atoll_cluster::{
    Consistency, Copies, LeaderlessOp, LeaderlessRequest, LeaderlessResponse, LeaderlessResult,
    Protocol, RequestBody, ResponseBody, plan,
};
use atoll_node::records::salvage;
use atoll_node::{Input, Maintenance};
use atoll_raft::Role;
use atoll_replica::PeerBody;
use atoll_storage::{Engine, MemEngine, Tree};
use bytes::Bytes;

use crate::lanes::{Cluster, DATA, SECOND};

const SHARD: ShardId = ShardId(3);
/// A primary-backup keyspace has two replicas at least.
const WITH_ONE_COPY: [Protocol; 2] = [Protocol::Raft, Protocol::Leaderless];

/// A shard with large values under the keys `a` and `b`. At first its replicas can fetch no single values.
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
        cluster.loses = Box::new(|_, _, message| matches!(message.body, PeerBody::ValueReply(_)));
        let (replicas, shards) = (Some(replicas), protocol.is_hashed().then_some(1));
        let spec = KeyspaceSpec { protocol, replicas, shards, ..KeyspaceSpec::new("photos") };
        cluster.change(|catalog| {
            let plan = match protocol {
                // A primary must go on while its only backup is away.
                Protocol::PrimaryBackup => plan::in_sync::create_keyspace(catalog, &spec, 1),
                _ => plan::create_keyspace(catalog, &spec),
            };
            Ok(Some(plan?.txn))
        });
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
        self.damage_nth(0)
    }

    fn damage_nth(&self, place: usize) -> (Tree, Bytes) {
        let tree = Tree::Current(self.cluster.descriptor(SHARD).keyspace);
        let view = self.engine().view();
        let found = view.scan(tree, (Unbounded, Unbounded), Direction::Forward).nth(place);
        let (key, _) = found.unwrap().unwrap();
        self.engine().damage_value(tree, &key);
        (tree, key)
    }

    /// Whether the node would restart after a read of this value.
    fn restarts(&mut self, tree: Tree, key: &[u8]) -> bool {
        self.read(tree, key);
        self.cluster.run(10 * SECOND);
        self.take_rebuild().is_some()
    }

    /// Reads a value as a turn of the lane does.
    fn read(&mut self, tree: Tree, key: &[u8]) {
        self.engine().get(tree, key).unwrap_or_default();
        self.cluster.call(self.node, SHARD, RequestBody::Status);
    }

    fn take_rebuild(&mut self) -> Option<Time> {
        self.cluster.nodes.get_mut(&self.node).unwrap().rebuild_at.take()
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
        self.put_bytes(key, 2000)
    }

    fn put_bytes(&mut self, key: &'static str, bytes: usize) -> Result<ResponseBody, Failure> {
        let value = Bytes::from(vec![7; bytes]);
        let put = PutOp { key: key.into(), value: value.clone(), ..PutOp::default() };
        let write = Write::Put { key: key.into(), value, replaces: Replaces::All };
        self.ask(command(Op::Put(put)), LeaderlessOp::Write(vec![write]))
    }

    fn get(&mut self, key: &'static str) -> Result<(), Code> {
        let consistency = Consistency::Linearizable;
        let get = RequestBody::Get { key: key.into(), at: None, consistency };
        self.ask(get, LeaderlessOp::Versions { key: key.into() }).map(drop).map_err(|it| it.code)
    }

    fn versions(&mut self, key: &'static str) -> Vec<VersionId> {
        match self.ask(RequestBody::Status, LeaderlessOp::Versions { key: key.into() }) {
            Ok(ResponseBody::Leaderless(LeaderlessResponse {
                result: LeaderlessResult::Versions(versions),
                ..
            })) => versions.iter().map(|version| version.id).collect(),
            other => panic!("{other:?}"),
        }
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
fn replica_is_rebuilt_exactly_if_it_has_another_voter() {
    let alone = WITH_ONE_COPY.map(|protocol| (protocol, 1));
    let replicated = [(Protocol::Raft, 3), (Protocol::PrimaryBackup, 2), (Protocol::Leaderless, 3)];
    for (protocol, replicas) in alone.into_iter().chain(replicated) {
        let mut scene = Scene::new(protocol, replicas);
        let (tree, key) = scene.damage();
        let is_rebuilt = scene.restarts(tree, &key);
        assert_eq!(is_rebuilt, replicas > 1, "{protocol:?}");
    }
}

#[test]
fn replicas_with_different_damage_repair_each_other() {
    for (protocol, replicas) in
        [(Protocol::Raft, 3), (Protocol::PrimaryBackup, 2), (Protocol::Leaderless, 3)]
    {
        let mut scene = Scene::new(protocol, replicas);
        scene.cluster.loses = Box::new(|_, _, _| false);
        let peers = scene.peers();
        scene.cluster.cut.extend(peers.get(1));
        let mut damaged = Vec::new();
        for (place, node) in [scene.node, peers[0]].into_iter().enumerate() {
            scene.node = node;
            damaged.push((node, scene.damage_nth(place)));
        }
        for (node, (tree, key)) in damaged {
            scene.node = node;
            assert!(!scene.restarts(tree, &key), "{protocol:?}");
            assert!(scene.engine().get(tree, &key).unwrap().is_some());
        }
    }
}

#[test]
fn value_without_a_checksum_is_repaired_by_a_rebuild() {
    for protocol in [Protocol::Raft, Protocol::PrimaryBackup, Protocol::Leaderless] {
        let mut scene = Scene::new(protocol, 3);
        scene.cluster.loses = Box::new(|_, _, message| {
            assert!(!matches!(message.body, PeerBody::ValueRequest { .. }), "a useless request");
            false
        });
        scene.engine().forget_checksums();
        let (tree, key) = scene.damage();
        assert!(scene.restarts(tree, &key), "{protocol:?}");
    }
}

#[test]
fn write_gets_the_damaged_value_from_the_history_of_a_peer() {
    let mut scene = Scene::new(Protocol::Raft, 1);
    let learner = scene.add_learner();
    scene.damage();
    scene.put("a").unwrap_err();
    scene.cluster.loses = Box::new(|_, _, _| false);
    scene.put("b").unwrap();
    scene.assert_equal(learner);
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
        assert!(!scene.restarts(tree, &key), "{protocol:?}");
        scene.cluster.start(peer);
        scene.tell_liveness(Input::PeerLiveness { node: peer, alive: true });
        scene.cluster.run(10 * SECOND);
        assert!(scene.restarts(tree, &key), "{protocol:?}");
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
    // In a new term the primary does not know how far the backup has come.
    scene.cluster.crash(scene.node);
    scene.cluster.start(scene.node);
    scene.cluster.run(10 * SECOND);
    let (tree, key) = scene.damage();
    scene.cluster.cut.clear();
    scene.cluster.run(10 * SECOND);
    assert!(!scene.restarts(tree, &key));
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
    scene.engine().get(tree, &key).unwrap_err();
    assert!(!scene.restarts(other_tree, b"k"));
}

/// A shard whose other voter is down, with several pages of data on each side of the key `b`.
/// Returns the peer, and the tree of the damaged key `k` in a shard that can be rebuilt.
fn without_source(protocol: Protocol) -> (Scene, NodeId, Tree) {
    let mut scene = Scene::new(protocol, 2);
    for key in ["a1", "a2", "c1", "c2"] {
        scene.put_bytes(key, 300_000).unwrap();
    }
    scene.cluster.put(DATA, "k", &"v".repeat(2000));
    scene.cluster.run(10 * SECOND);
    let peer = scene.peers()[0];
    scene.cluster.crash(peer);
    scene.tell_liveness(Input::PeerLiveness { node: peer, alive: false });
    scene.cluster.run(10 * SECOND);
    let tree = Tree::Current(scene.cluster.descriptor(DATA).keyspace);
    scene.engine().damage_value(tree, b"k");
    (scene, peer, tree)
}

#[test]
fn rebuild_waits_for_the_source_of_a_replica_whose_damage_no_read_has_met() {
    for protocol in [Protocol::PrimaryBackup, Protocol::Leaderless] {
        let (mut scene, peer, tree) = without_source(protocol);
        scene.damage_nth(3);
        assert!(!scene.restarts(tree, b"k"), "{protocol:?}");
        scene.cluster.start(peer);
        scene.tell_liveness(Input::PeerLiveness { node: peer, alive: true });
        scene.cluster.run(10 * SECOND);
        assert!(scene.restarts(tree, b"k"), "{protocol:?}");
    }
}

#[test]
fn intact_replica_without_a_source_holds_up_no_rebuild() {
    for protocol in [Protocol::PrimaryBackup, Protocol::Leaderless] {
        let (mut scene, _, tree) = without_source(protocol);
        assert!(scene.restarts(tree, b"k"), "{protocol:?}");
    }
}

#[test]
fn rebuild_waits_for_an_only_copy_whose_new_member_is_down() {
    let mut scene = Scene::new(Protocol::Raft, 1);
    scene.cluster.put(DATA, "k", &"v".repeat(2000));
    let learner = NodeId(scene.node.0 % 3 + 1);
    scene.cluster.crash(learner);
    scene.tell_liveness(Input::PeerLiveness { node: learner, alive: false });
    scene.cluster.run(10 * SECOND);
    scene.add_learner();
    scene.damage();
    let tree = Tree::Current(scene.cluster.descriptor(DATA).keyspace);
    scene.engine().damage_value(tree, b"k");
    assert!(!scene.restarts(tree, b"k"));
}

#[test]
fn search_for_damage_goes_on_after_a_value_is_repaired() {
    let (mut scene, _, tree) = without_source(Protocol::Leaderless);
    scene.damage_nth(3);
    assert!(!scene.restarts(tree, b"k"));
    scene.put("b").unwrap();
    scene.damage();
    assert!(!scene.restarts(tree, b"k"));
    scene.put("a").unwrap();
    assert!(scene.restarts(tree, b"k"));
}

#[test]
fn replicas_that_meet_damage_together_do_not_restart_together() {
    for protocol in [Protocol::PrimaryBackup, Protocol::Leaderless] {
        let mut scene = Scene::new(protocol, 2);
        scene.cluster.run(10 * SECOND);
        let nodes = [scene.node, scene.peers()[0]];
        for node in nodes {
            scene.node = node;
            let (tree, key) = scene.damage();
            scene.read(tree, &key);
        }
        scene.cluster.run(10 * SECOND);
        let [first, second] = nodes.map(|node| scene.cluster.nodes[&node].rebuild_at.unwrap());
        assert!(first.max(second).since(first.min(second)) >= SECOND / 2, "{protocol:?}");
    }
}

#[test]
fn damage_that_is_overwritten_causes_no_rebuild() {
    let mut scene = Scene::new(Protocol::Leaderless, 2);
    let peer = scene.peers()[0];
    scene.cluster.crash(peer);
    scene.tell_liveness(Input::PeerLiveness { node: peer, alive: false });
    let (tree, key) = scene.damage();
    assert!(!scene.restarts(tree, &key));
    scene.put("a").unwrap();
    scene.cluster.run(2 * SECOND);
    scene.cluster.start(peer);
    scene.tell_liveness(Input::PeerLiveness { node: peer, alive: true });
    assert!(!scene.restarts(tree, &key));
}

#[test]
fn expiry_of_a_damaged_row_holds_up_no_write() {
    let mut scene = Scene::new(Protocol::Leaderless, 2);
    let peer = scene.peers()[0];
    scene.cluster.crash(peer);
    scene.tell_liveness(Input::PeerLiveness { node: peer, alive: false });
    let put = Write::Put { key: "a".into(), value: vec![7; 2000].into(), replaces: Replaces::All };
    let expiring = LeaderlessOp::ExpiringWrite(vec![put], Expiry::After(2000));
    scene.ask(RequestBody::Status, expiring).unwrap();
    scene.damage();
    scene.cluster.run(10 * SECOND);
    scene.put("b").unwrap();
}

#[test]
fn leader_that_waits_for_a_value_hands_over() {
    for protocol in [Protocol::Raft, Protocol::PrimaryBackup] {
        let mut scene = Scene::new(protocol, 3);
        scene.damage();
        scene.put("a").unwrap_err();
        scene.cluster.run(2 * SECOND);
        scene.node = scene.cluster.leader(SHARD);
        let term = scene.cluster.status(scene.node, SHARD).term;
        scene.cluster.run(10 * SECOND);
        assert_eq!(scene.cluster.status(scene.node, SHARD).term, term, "it does not hand back");
        assert_eq!(scene.get("a"), Ok(()), "{protocol:?}");
    }
}

#[test]
fn leaderless_replica_sends_writers_away_before_its_rebuild() {
    let mut scene = Scene::new(Protocol::Leaderless, 3);
    let (tree, key) = scene.damage();
    assert!(scene.restarts(tree, &key));
    assert_eq!(scene.get("b"), Ok(()));
    assert_eq!(scene.put("b").unwrap_err().code, Code::NotLeader);
}

#[test]
fn leaderless_replica_does_not_skip_the_delete_of_a_damaged_version() {
    let mut scene = Scene::new(Protocol::Leaderless, 2);
    let damaged = scene.node;
    let replaces = Replaces::These(scene.versions("a"));
    scene.damage();
    scene.node = scene.peers()[0];
    let delete = Write::Delete { key: "a".into(), end: KeyEnd::Single, replaces };
    scene.ask(RequestBody::Status, LeaderlessOp::Write(vec![delete])).unwrap();
    scene.cluster.run(2 * SECOND);
    scene.node = damaged;
    scene.engine().repair_values();
    scene.cluster.run(2 * SECOND);
    assert_eq!(scene.versions("a"), []);
}

#[test]
fn damaged_row_can_be_overwritten_while_both_sides_need_a_snapshot() {
    let maintenance = Maintenance { log_keep_entries: 0, ..Maintenance::default() };
    let mut scene = Scene::with_maintenance(Protocol::Leaderless, 2, maintenance);
    let sides = [(scene.peers()[0], "c"), (scene.node, "d")];
    scene.cluster.cut.insert(scene.node);
    for (node, key) in sides.repeat(3) {
        scene.node = node;
        scene.put(key).unwrap();
        scene.cluster.run(20 * SECOND);
    }
    let (tree, key) = scene.damage();
    scene.cluster.cut.clear();
    assert!(!scene.restarts(tree, &key));
    scene.put("a").unwrap();
    scene.cluster.run(60 * SECOND);
    for (node, _) in sides {
        scene.node = node;
        assert_eq!(["a", "b", "c", "d"].map(|key| scene.versions(key).len()), [1; 4]);
    }
}

/// A put with an id, so that it can be retried.
fn numbered_put(key: &'static str, sequence: u64) -> RequestBody {
    let id = CommandId {
        client: ClientId(9),
        sequence: Sequence(sequence),
        first_unacknowledged: Sequence(1),
        checksum: None,
    };
    let op = Op::Put(PutOp { key: key.into(), value: "new".into(), ..PutOp::default() });
    RequestBody::Command(Command { id: Some(id), op })
}

impl Scene {
    fn damage_table(&self, key: &str) {
        let tree = Tree::Current(self.cluster.descriptor(SHARD).keyspace);
        self.engine().damage_table(tree, key.as_bytes());
    }

    fn has_new_value(&mut self, key: &str) -> bool {
        self.cluster.get(SHARD, key).is_some_and(|value| value == "new")
    }
}

#[test]
fn damaged_table_of_the_only_copy_costs_only_the_commands_that_read_it() {
    let mut scene = Scene::new(Protocol::Raft, 1);
    scene.damage_table("a");
    let put = |key: &'static str| {
        TxnStep::Put(PutOp { key: key.into(), value: "new".into(), ..PutOp::default() })
    };
    let txn = TxnOp { then: vec![put("e"), put("a")], ..TxnOp::default() };
    let one_entry =
        [numbered_put("c", 1), numbered_put("a", 2), command(Op::Txn(txn)), numbered_put("d", 3)];
    let calls = one_entry.map(|body| scene.cluster.call(scene.node, SHARD, body));
    let codes = calls.map(|call| scene.cluster.answer(call).err().map(|it| it.code));
    assert_eq!(codes, [None, Some(Code::Damaged), Some(Code::Damaged), None]);
    scene.engine().repair_tables();
    scene.cluster.crash(scene.node);
    scene.cluster.start(scene.node);
    let retried = scene.cluster.ask_leader(SHARD, &numbered_put("a", 2));
    assert_eq!(retried.unwrap_err().code, Code::Damaged);
    let written = ["a", "c", "d", "e"].map(|key| scene.has_new_value(key));
    assert_eq!(written, [false, true, true, false]);
}

#[test]
fn only_copy_goes_on_after_a_crash_that_follows_a_refusal() {
    let mut scene = Scene::new(Protocol::Raft, 1);
    scene.damage_table("a");
    scene.cluster.ask_leader(SHARD, &numbered_put("a", 1)).unwrap_err();
    scene.cluster.keeps_nothing = true;
    scene.cluster.ask_leader(SHARD, &numbered_put("c", 2)).unwrap();
    scene.cluster.crash(scene.node);
    scene.cluster.start(scene.node);
    assert!(scene.has_new_value("c"));
}

#[test]
fn write_to_a_damaged_table_is_not_refused_beside_another_replica() {
    let mut scene = Scene::new(Protocol::Raft, 1);
    let learner = scene.add_learner();
    scene.damage_table("a");
    assert_eq!(scene.put("a").unwrap_err().code, Code::DeadlineExceeded);
    scene.engine().repair_tables();
    scene.assert_equal(learner);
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
        (InjectedBug::DamagedValueNotFetched, replica_is_rebuilt_exactly_if_it_has_another_voter),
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
    assert!(!scene.restarts(tree, &key));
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
