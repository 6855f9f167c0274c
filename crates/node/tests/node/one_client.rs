//! The messages and turns that a client causes which sends one request after the other.

#![allow(clippy::unwrap_used, reason = "test helpers may panic")]

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use atoll_api::{Command, Op, PutOp};
use atoll_base::NodeId;
use atoll_cluster::{Consistency, RequestBody};
use atoll_node::{Input, Maintenance};
use atoll_raft::OMITTED_MESSAGE_DELAY;

use crate::lanes::{Cluster, DATA, SECOND};

fn put() -> RequestBody {
    let put = PutOp { key: "k".into(), value: "v".into(), ..PutOp::default() };
    RequestBody::Command(Command::anonymous(Op::Put(put)))
}

fn get() -> RequestBody {
    RequestBody::Get { key: "k".into(), at: None, consistency: Consistency::Linearizable }
}

struct Scene {
    cluster: Cluster,
    leader: NodeId,
    /// The receiver of each message of the shard.
    sent: Rc<RefCell<Vec<NodeId>>>,
}

impl Scene {
    fn new() -> Self {
        let mut cluster = Cluster::new(3, Maintenance::default());
        cluster.put(DATA, "k", "v");
        cluster.run(SECOND);
        let leader = cluster.leader(DATA);
        let sent = Rc::<RefCell<Vec<NodeId>>>::default();
        let seen = sent.clone();
        cluster.loses = Box::new(move |_, to, message| {
            seen.borrow_mut().extend((message.shard == DATA).then_some(to));
            false
        });
        Self { cluster, leader, sent }
    }

    /// Sends a request to the leader. Returns whether it succeeded before any time has passed.
    fn request(&mut self, body: RequestBody) -> bool {
        self.sent.take();
        self.cluster.call(self.leader, DATA, body);
        while self.cluster.round() {}
        self.is_answered()
    }

    fn is_answered(&mut self) -> bool {
        self.cluster.take_answers().iter().any(|it| it.body.is_ok())
    }

    fn messages_of(&mut self, body: RequestBody) -> usize {
        assert!(self.request(body));
        self.sent.borrow().len()
    }

    fn wait_for_omitted_messages(&mut self) {
        self.cluster.run(OMITTED_MESSAGE_DELAY + Duration::from_micros(1));
    }

    fn have_all_applied(&self) -> bool {
        let applied = |id: &NodeId| self.cluster.nodes[id].lane.applied(DATA);
        self.cluster.nodes.keys().all(|id| applied(id) == applied(&self.leader))
    }
}

#[test]
fn put_in_a_series_takes_four_messages_and_the_last_commit_follows_soon() {
    let mut scene = Scene::new();
    assert_eq!(scene.messages_of(put()), 6);
    assert!(scene.have_all_applied(), "the commit of a single put is sent at once");
    assert_eq!([(); 3].map(|()| scene.messages_of(put())), [4; 3]);
    assert!(!scene.have_all_applied());
    scene.wait_for_omitted_messages();
    assert!(scene.have_all_applied());
}

#[test]
fn get_in_a_series_asks_one_follower_and_the_other_when_that_is_silent() {
    let mut scene = Scene::new();
    assert_eq!(scene.messages_of(get()), 4);
    let counts: Vec<usize> = (0..32).map(|_| scene.messages_of(get())).collect();
    assert_eq!(counts.iter().filter(|count| **count == 2).count(), 30, "{counts:?}");
    while scene.messages_of(get()) != 4 {}
    assert_eq!(scene.messages_of(get()), 2);
    let asked = scene.sent.borrow()[0];
    scene.cluster.cut.insert(asked);
    assert!(!scene.request(get()), "a leader alone confirms no read");
    scene.wait_for_omitted_messages();
    assert!(scene.is_answered());
    assert!((0..20).all(|_| scene.request(get())), "later reads don't wait for the silent one");
}

#[test]
fn leader_awaits_its_log_only_once_a_follower_has_acknowledged() {
    let Scene { mut cluster, leader, .. } = Scene::new();
    cluster.call(leader, DATA, put());
    cluster.round();
    let written = cluster.nodes.get_mut(&leader).unwrap().inputs.pop().unwrap();
    assert!(matches!(written, Input::Written { .. }));
    cluster.round();
    assert!(cluster.nodes.values().all(|node| !node.lane.awaits_log()));
    while cluster.round() {}
    assert!(cluster.take_answers().is_empty() && cluster.nodes[&leader].lane.awaits_log());
    cluster.nodes.get_mut(&leader).unwrap().inputs.push(written);
    cluster.round();
    assert_eq!(cluster.take_answers().len(), 1);
}

#[test]
fn turns_of_a_lone_request_allocate_little() {
    let mut scene = Scene::new();
    let counts = [put, get].map(|body| {
        let count = |_| {
            scene.cluster.allocations = 0;
            assert!(scene.request(body()));
            scene.cluster.allocations
        };
        (0..10).map(count).skip(3).min().unwrap()
    });
    assert!(counts[0] <= 90 && counts[1] <= 9, "a put and a get on three nodes: {counts:?}");
}
