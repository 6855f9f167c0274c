//! An only copy goes on serving while its own work needs a damaged table.

use atoll_api::control_op::ControlOp;
use atoll_api::pull_op::PullOp;
use atoll_api::schedule::Schedule;
use atoll_api::{JoinOp, LeaseOp, NewMessage, StreamOp, StreamOptions, Worker};
use atoll_base::LeaseId;
use atoll_cluster::report::WAITING_FOR_DAMAGED_DATA;

use super::*;

fn new_value(key: &'static str) -> PutOp {
    PutOp { key: key.into(), value: "new".into(), ..PutOp::default() }
}

impl Scene {
    fn apply(&mut self, op: Op) {
        self.cluster.ask_leader(SHARD, &command(op)).unwrap();
    }

    fn stored_keys(&self, tree: Tree) -> BTreeSet<Bytes> {
        let view = self.engine().view();
        let pairs = view.scan(tree, (Unbounded, Unbounded), Direction::Forward);
        pairs.map(|pair| pair.unwrap().0).collect()
    }

    /// The shard takes writes and appends few entries of its own, also after a crash.
    fn assert_goes_on(&mut self) {
        for _ in 0..2 {
            let applied = |it: &Self| it.cluster.nodes[&it.node].lane.applied(SHARD).unwrap().0;
            let before = applied(self);
            self.cluster.run(30 * SECOND);
            self.put("b").unwrap();
            assert!(applied(self) - before < 150, "{before} to {}", applied(self));
            assert!(self.engine().table_to_rebuild().is_some(), "no read has met the damage");
            self.cluster.crash(self.node);
            self.cluster.start(self.node);
        }
    }

    /// Creates the stream `s` with three messages.
    fn create_stream(&mut self, options: StreamOptions) {
        self.apply(Op::Stream(StreamOp::Create { stream: "s".into(), options }));
        let messages = vec![NewMessage::default(); 3];
        self.apply(Op::Stream(StreamOp::Publish { stream: "s".into(), messages }));
    }

    fn damage_first_message(&mut self) -> (Tree, Bytes) {
        self.cluster.persist(self.node);
        let tree = Tree::Messages(self.cluster.descriptor(SHARD).keyspace);
        let first = self.stored_keys(tree).pop_first().unwrap();
        self.engine().damage_table(tree, &first);
        (tree, first)
    }

    fn repair(&mut self) {
        self.cluster.run(10 * SECOND);
        self.engine().repair_tables();
        self.cluster.run(30 * SECOND);
    }
}

#[test]
fn other_keys_expire_beside_one_in_a_damaged_table() {
    let mut scene = Scene::new(Protocol::Raft, 1);
    for key in ["c", "d"] {
        scene.apply(Op::ExpiringPut(new_value(key), Expiry::After(2000)));
    }
    scene.damage_table("c");
    scene.assert_goes_on();
    assert!(!scene.has_new_value("d"));
    scene.repair();
    assert!(!scene.has_new_value("c"));
}

#[test]
fn keys_stay_while_the_expiry_index_is_damaged() {
    let mut scene = Scene::new(Protocol::Raft, 1);
    scene.apply(Op::ExpiringPut(new_value("c"), Expiry::After(2000)));
    let tree = Tree::Messages(scene.cluster.descriptor(SHARD).keyspace);
    scene.engine().damage_table(tree, scene.stored_keys(tree).first().unwrap());
    scene.assert_goes_on();
    scene.repair();
    assert!(!scene.has_new_value("c"));
}

#[test]
fn other_leases_end_beside_one_with_a_key_in_a_damaged_table() {
    let mut scene = Scene::new(Protocol::Raft, 1);
    for (id, key) in [(1, "c"), (2, "d")] {
        let id = Some(LeaseId(id));
        scene.apply(Op::Lease(LeaseOp::Grant { id, ttl_ms: 3000, lock_delay_ms: 0 }));
        scene.apply(Op::Put(PutOp { lease: id, ..new_value(key) }));
    }
    scene.damage_table("c");
    scene.assert_goes_on();
    assert!(!scene.has_new_value("d"));
    scene.repair();
    assert!(!scene.has_new_value("c"));
}

#[test]
fn history_stays_while_its_record_of_changes_is_damaged() {
    let mut scene = Scene::new(Protocol::Raft, 1);
    let before = scene.stored_keys(Tree::Meta);
    scene.put("a").unwrap();
    for key in scene.stored_keys(Tree::Meta).difference(&before) {
        scene.engine().damage_table(Tree::Meta, key);
    }
    let revision = (0..3).map(|_| scene.cluster.put(SHARD, "c", "v")).max().unwrap();
    scene.apply(Op::Compact { revision });
    scene.assert_goes_on();
    scene.repair();
    let history = Tree::History(scene.cluster.descriptor(SHARD).keyspace);
    assert!(scene.stored_keys(history).iter().all(|key| !key.starts_with(b"a")));
}

#[test]
fn old_messages_stay_while_one_is_in_a_damaged_table() {
    let mut scene = Scene::new(Protocol::Raft, 1);
    let options = StreamOptions { max_age_ms: Some(2000), ..StreamOptions::default() };
    scene.create_stream(options);
    let tree = Tree::Messages(scene.cluster.descriptor(SHARD).keyspace);
    let second = scene.stored_keys(tree).into_iter().nth(1).unwrap();
    scene.engine().damage_table(tree, &second);
    scene.assert_goes_on();
    scene.repair();
    assert!(!scene.stored_keys(tree).contains(&second));
}

#[test]
fn leaderless_expiry_passes_a_damaged_table() {
    for is_in_index in [false, true] {
        let mut scene = Scene::new(Protocol::Leaderless, 1);
        let tree = Tree::Current(scene.cluster.descriptor(SHARD).keyspace);
        let before = scene.stored_keys(tree);
        let put = Write::Put { key: "c".into(), value: "v".into(), replaces: Replaces::All };
        let write = LeaderlessOp::ExpiringWrite(vec![put], Expiry::After(2000));
        scene.ask(RequestBody::Status, write).unwrap();
        let added = &scene.stored_keys(tree) - &before;
        let key = if is_in_index { added.last() } else { added.first() };
        scene.engine().damage_table(tree, key.unwrap());
        scene.cluster.run(10 * SECOND);
        scene.put("b").unwrap();
        scene.repair();
        assert_eq!(scene.stored_keys(tree), before);
    }
}

#[test]
fn shard_loads_without_the_first_message_of_a_stream() {
    let mut scene = Scene::new(Protocol::Raft, 1);
    scene.create_stream(StreamOptions { max_age_ms: Some(3_600_000), ..StreamOptions::default() });
    let (tree, first) = scene.damage_first_message();
    scene.cluster.crash(scene.node);
    scene.cluster.start(scene.node);
    scene.assert_goes_on();
    scene.repair();
    assert!(scene.stored_keys(tree).contains(&first), "it was removed before its time");
}

fn control(op: ControlOp) -> Op {
    Op::Stream(StreamOp::Control { stream: "s".into(), name: "c".into(), op })
}

/// Adds a worker to the consumer `c`, which reads each message for its key.
fn join(scene: &mut Scene) {
    let lease = LeaseId(1);
    scene.apply(Op::Lease(LeaseOp::Grant { id: Some(lease), ttl_ms: 600_000, lock_delay_ms: 0 }));
    scene.apply(Op::Stream(StreamOp::Join(JoinOp {
        stream: "s".into(),
        consumer: "c".into(),
        worker: Worker { lease, number: 1 },
        prefetch: 10,
        from: Some(1),
        by_key: true,
        tries: None,
        hold_ms: None,
        reports: false,
        may_lapse: false,
        is_runner: false,
    })));
}

#[test]
fn shard_goes_on_beside_a_consumer_that_can_not_wake() {
    let mut scene = Scene::new(Protocol::Raft, 1);
    scene.create_stream(StreamOptions::default());
    scene.apply(control(ControlOp::Pause(Some(Expiry::After(2000)))));
    join(&mut scene);
    scene.damage_first_message();
    scene.assert_goes_on();
}

#[test]
fn schedule_waits_while_it_needs_a_damaged_table() {
    let mut scene = Scene::new(Protocol::Raft, 1);
    // A publish reads the index of subjects.
    let (options, extras) = Default::default();
    let op = PullOp::Configure { options, extras, creates: true };
    scene.apply(Op::Stream(StreamOp::Pull { stream: "s".into(), op }));
    let message = NewMessage { subject: "x".into(), ..NewMessage::default() };
    scene.apply(Op::Stream(StreamOp::Publish {
        stream: "s".into(),
        messages: vec![message.clone()],
    }));
    let schedule = Schedule::every(5 * SECOND, message);
    scene.apply(control(ControlOp::SetSchedule(Box::new(schedule))));
    scene.cluster.persist(scene.node);
    let tree = Tree::Messages(scene.cluster.descriptor(SHARD).keyspace);
    let before = scene.stored_keys(tree);
    before.iter().for_each(|key| scene.engine().damage_table(tree, key));
    scene.assert_goes_on();
    scene.engine().repair_tables();
    assert_eq!(scene.stored_keys(tree), before);
    scene.repair();
    assert!(scene.stored_keys(tree).len() > before.len());
}

#[test]
fn split_waits_while_it_needs_a_damaged_table() {
    for is_in_changes in [false, true] {
        let mut scene = Scene::new(Protocol::Raft, 1);
        let index = Tree::Messages(scene.cluster.descriptor(SHARD).keyspace);
        scene.apply(Op::ExpiringPut(new_value("y"), Expiry::After(3_600_000)));
        let before = scene.stored_keys(Tree::Meta);
        scene.apply(Op::Put(new_value("x")));
        let tree = if is_in_changes { Tree::Meta } else { index };
        for key in scene.stored_keys(tree).difference(&before) {
            scene.engine().damage_table(tree, key);
        }
        scene.cluster.change(|it| Ok(plan::split(it, "photos", &"m".into())?.map(|it| it.txn)));
        scene.cluster.run(SECOND);
        assert_eq!(scene.cluster.status(scene.node, SHARD).waits_for, WAITING_FOR_DAMAGED_DATA);
        scene.assert_goes_on();
        scene.repair();
        assert_eq!(scene.cluster.get(ShardId(4), "x").unwrap(), "new");
    }
}
