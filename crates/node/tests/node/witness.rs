//! Groups with a member that votes and holds no data.

use std::sync::mpsc;
use std::time::Duration;

use atoll_base::{Code, LogIndex, NodeId, ShardId};
use atoll_cluster::plan::members;
use atoll_cluster::{Consistency, RequestBody, ResponseBody};
use atoll_node::{Input, Maintenance};
use atoll_raft::{Body, Role};
use atoll_replica::PeerBody;
use bytes::Bytes;

use crate::lanes::{Cluster, DATA, Loses, SECOND};

const WITNESS: NodeId = NodeId(3);
const BOTH: [ShardId; 2] = [ShardId::SYSTEM, DATA];

/// Persists and compacts logs aggressively.
fn short_logs() -> Maintenance {
    Maintenance {
        persist_bytes: 1,
        persist_interval: Duration::from_millis(1),
        log_keep_entries: 3,
        ..Maintenance::default()
    }
}

fn add(cluster: &mut Cluster, shard: ShardId, role: Role) {
    cluster.settle(shard);
    cluster.change(|c| members::add(c, shard, WITNESS, role));
    cluster.settle(shard);
    for _ in 0..100 {
        let wanted = if role == Role::Witness { "witness" } else { "learner" };
        if cluster.status(WITNESS, shard).state == wanted {
            return;
        }
        cluster.run(Duration::from_millis(50));
    }
    panic!("node 3 did not begin: {:?}", cluster.status(WITNESS, shard));
}

/// Two nodes with data, and a third one that is a witness of everything.
fn two_and_a_witness(maintenance: Maintenance) -> Cluster {
    let mut cluster = Cluster::new(2, maintenance);
    for n in 0..10 {
        cluster.put(DATA, &format!("before{n}"), "v");
    }
    cluster.join(3);
    for shard in BOTH {
        // A cluster of two bootstraps with one replica, since two tolerate no failure either.
        for node in [NodeId(1), NodeId(2)] {
            cluster.settle(shard);
            cluster.change(|c| members::add(c, shard, node, Role::Learner));
            cluster.settle(shard);
            cluster.change(|c| members::promote(c, shard, node));
            cluster.settle(shard);
        }
        add(&mut cluster, shard, Role::Witness);
    }
    cluster
}

/// The other one of the two that hold data.
fn other(leader: NodeId) -> NodeId {
    if leader == NodeId(1) { NodeId(2) } else { NodeId(1) }
}

fn revision(cluster: &Cluster, node: NodeId) -> Option<u64> {
    cluster.nodes[&node].lane.revision(DATA).map(|r| r.0)
}

#[test]
fn witness_that_is_down_gets_no_vote() {
    let (mut cluster, witness) = (Cluster::new(3, Maintenance::default()), NodeId(4));
    cluster.join(4);
    cluster.settle(DATA);
    cluster.cut.insert(witness);
    cluster.change(|c| members::add(c, DATA, witness, Role::Witness));
    cluster.run(Duration::from_secs(30));
    assert!(cluster.stuck(DATA).contains("silent: node 4"));
    let leader = cluster.leader(DATA);
    assert_eq!(cluster.status(leader, DATA).members.len(), 3);
    cluster.cut.clear();
    cluster.settle(DATA);
    assert_eq!(cluster.status(witness, DATA).state, "witness");
}

#[test]
fn one_voter_and_witness_stay_available() {
    for maintenance in [Maintenance::default(), short_logs()] {
        let mut cluster = two_and_a_witness(maintenance);
        cluster.put(DATA, "k", "v");
        assert_eq!(revision(&cluster, WITNESS), None, "it holds no data");
        for round in 0..4 {
            let gone = match round % 2 {
                0 => cluster.leader(DATA),
                _ => other(cluster.leader(DATA)),
            };
            cluster.crash(gone);
            let left = other(gone);
            cluster.put(DATA, &format!("without{round}"), "v");
            assert_eq!(cluster.leader(DATA), left);
            assert_eq!(cluster.get(DATA, "k").as_deref(), Some(&b"v"[..]));
            cluster.start(gone);
            cluster.run(2 * SECOND);
            cluster.assert_equal(DATA);
            assert_eq!(revision(&cluster, gone), revision(&cluster, left));
        }
        assert!(cluster.status(WITNESS, DATA).term.0 > 1);
    }
}

#[test]
fn a_witness_keeps_a_voter_that_lags_from_leading() {
    let mut cluster = two_and_a_witness(Maintenance::default());
    let leader = cluster.leader(DATA);
    let behind = other(leader);
    cluster.cut.insert(behind);
    for n in 0..5 {
        cluster.put(DATA, &format!("acknowledged{n}"), "v");
    }
    // The only copy of the acknowledged data goes down. The others must not elect a leader.
    cluster.crash(leader);
    cluster.cut.clear();
    for restart in [None, Some(WITNESS), Some(behind)] {
        if let Some(node) = restart {
            cluster.crash(node);
            cluster.start(node);
        }
        cluster.run(5 * SECOND);
        for node in [behind, WITNESS] {
            assert_ne!(cluster.status(node, DATA).state, "leader", "node {node}");
        }
        let asked = cluster.ask(behind, DATA, get("k", Consistency::Linearizable));
        assert!(asked.is_err(), "{asked:?}");
    }
    cluster.start(leader);
    for n in 0..5 {
        let value = cluster.get(DATA, &format!("acknowledged{n}"));
        assert_eq!(value.as_deref(), Some(&b"v"[..]));
    }
    cluster.assert_equal(DATA);
}

fn get(key: &str, consistency: Consistency) -> RequestBody {
    let key = Bytes::copy_from_slice(key.as_bytes());
    RequestBody::Get { key, at: None, consistency }
}

#[test]
fn witness_redirects_to_the_leader() {
    let mut cluster = two_and_a_witness(Maintenance::default());
    cluster.put(DATA, "k", "v");
    let leader = cluster.leader(DATA);
    for consistency in [Consistency::Linearizable, Consistency::Stale { max: None }] {
        let failure = cluster.ask(WITNESS, DATA, get("k", consistency)).unwrap_err();
        assert_eq!(failure.code, Code::NotLeader);
        assert_eq!(failure.leader, Some(leader));
        assert!(failure.message.contains("node 3 is a witness of shard 2"), "{failure}");
    }
    let failure = cluster.ask(leader, DATA, RequestBody::Transfer(WITNESS)).unwrap_err();
    assert_eq!(failure.code, Code::InvalidArgument);
    assert!(failure.message.contains("node 3 is a witness of shard 2"), "{failure}");
}

#[test]
fn lagging_witness_resumes_after_log_truncation() {
    let mut cluster = two_and_a_witness(short_logs());
    let leader = cluster.leader(DATA);
    cluster.crash(WITNESS);
    for n in 0..60 {
        cluster.put(DATA, &format!("k{n}"), "v");
    }
    cluster.run(SECOND);
    let gone = cluster.status(leader, DATA).first_index;
    cluster.start(WITNESS);
    cluster.run(2 * SECOND);
    let status = cluster.status(WITNESS, DATA);
    assert_eq!(status.state, "witness");
    assert!(status.last_index >= gone, "{status:?}");
    assert!(status.first_index > LogIndex(20), "its own log is cut too: {status:?}");
    cluster.crash(leader);
    cluster.put(DATA, "after", "v");
    assert_eq!(cluster.get(DATA, "k59").as_deref(), Some(&b"v"[..]));
}

#[test]
fn removed_witness_rejoins_in_any_role() {
    let mut cluster = two_and_a_witness(Maintenance::default());
    for role in [Role::Learner, Role::Witness, Role::Learner] {
        // Only the descriptor changes; the replica is not retired in between.
        cluster.change(|c| members::remove(c, DATA, WITNESS));
        add(&mut cluster, DATA, role);
        cluster.put(DATA, &format!("{role:?}"), "v");
        cluster.run(2 * SECOND);
        let holds = revision(&cluster, WITNESS);
        let leader = cluster.leader(DATA);
        let wanted = if role == Role::Learner { revision(&cluster, leader) } else { None };
        assert_eq!(holds, wanted, "as {role:?}");
    }
    cluster.change(|c| members::promote(c, DATA, WITNESS));
    cluster.settle(DATA);
    let leader = cluster.leader(DATA);
    cluster.crash(leader);
    cluster.put(DATA, "with a voter that was a witness", "v");
    assert_eq!(cluster.get(DATA, "before7").as_deref(), Some(&b"v"[..]));
    cluster.start(leader);
    cluster.assert_equal(DATA);
}

#[test]
fn a_witness_that_is_removed_leaves_nothing_behind() {
    let mut cluster = two_and_a_witness(Maintenance::default());
    cluster.change(|c| members::remove(c, DATA, WITNESS));
    let confirmed = cluster.settle(DATA);
    let answer = cluster.ask(WITNESS, DATA, RequestBody::Retire(confirmed));
    assert!(matches!(answer, Ok(ResponseBody::Retired)), "{answer:?}");
    cluster.crash(WITNESS);
    cluster.start(WITNESS);
    cluster.run(SECOND);
    assert!(!cluster.has_replica(WITNESS, DATA));
    assert_eq!(cluster.status(WITNESS, ShardId::SYSTEM).state, "witness");
    add(&mut cluster, DATA, Role::Witness);
    let gone = cluster.leader(DATA);
    cluster.crash(gone);
    cluster.put(DATA, "k", "v");
}

/// A witness that is being rebuilt can't elect a leader, so it must not have a vote yet.
#[test]
fn voter_with_an_old_descriptor_gives_up_its_data_before_it_votes_as_a_witness() {
    let mut cluster = Cluster::new(3, Maintenance::default());
    cluster.settle(DATA);
    cluster.loses = keeps_old_catalog(|_| true);
    cluster.change(|c| members::remove(c, DATA, WITNESS));
    cluster.settle(DATA);
    cluster.change(|c| members::add(c, DATA, WITNESS, Role::Witness));
    assert_rebuilt_without_a_vote(&mut cluster);
}

/// The probe for its removal has reached it as a data replica.
#[test]
fn voter_that_returns_at_once_gives_up_its_data_before_it_votes_as_a_witness() {
    let mut cluster = Cluster::new(3, Maintenance::default());
    cluster.settle(DATA);
    // The removal begins only after both descriptors.
    cluster.loses = Box::new(|_, to, message| {
        matches!(&message.body, PeerBody::Raft(raft) if matches!(raft.body, Body::Append { .. }))
            && (to == WITNESS || message.shard == DATA)
    });
    cluster.change(|c| members::remove(c, DATA, WITNESS));
    cluster.change(|c| members::add(c, DATA, WITNESS, Role::Witness));
    assert_rebuilt_without_a_vote(&mut cluster);
}

/// Keeps new descriptors from node 3, and also these messages of the data shard.
fn keeps_old_catalog(is_lost: fn(&Body) -> bool) -> Loses {
    Box::new(move |_, to, message| match &message.body {
        PeerBody::Raft(raft) if to == WITNESS && message.shard == DATA => is_lost(&raft.body),
        PeerBody::Raft(raft) => to == WITNESS && matches!(raft.body, Body::Append { .. }),
        _ => false,
    })
}

fn assert_rebuilt_without_a_vote(cluster: &mut Cluster) {
    cluster.loses = keeps_old_catalog(|body| matches!(body, Body::Snapshot { .. }));
    cluster.run(5 * SECOND);
    let leader = cluster.leader(DATA);
    let core = |node| cluster.nodes[&node].lane.core(DATA).expect("the node has a replica");
    assert!(core(WITNESS).is_recovering());
    assert!(!core(leader).membership().is_voter(WITNESS), "it votes while it is rebuilt");

    cluster.loses = Box::new(|_, _, _| false);
    cluster.settle(DATA);
    assert_eq!(cluster.status(WITNESS, DATA).state, "witness");
    cluster.crash(leader);
    cluster.put(DATA, "k", "v");
}

/// A node fetches the catalog from others only while its own replica reports no leader.
#[test]
fn catalog_voter_that_missed_its_return_as_a_witness_reports_no_leader() {
    miss_return_as_a_witness(false);
}

/// After a restart, the node's catalog may be older than the descriptor that its replica has stored.
#[test]
fn catalog_voter_that_knows_only_of_its_removal_reports_no_leader() {
    miss_return_as_a_witness(true);
}

fn miss_return_as_a_witness(knows_of_removal: bool) {
    let shard = ShardId::SYSTEM;
    let mut cluster = Cluster::new(3, Maintenance::default());
    cluster.settle(shard);
    cluster.cut.insert(WITNESS);
    cluster.change(|c| members::remove(c, shard, WITNESS));
    cluster.settle(shard);
    if knows_of_removal {
        cluster.describe(WITNESS, vec![cluster.descriptor(shard)]);
    }
    cluster.change(|c| members::add(c, shard, WITNESS, Role::Witness));

    // Only a heartbeat reaches the node, so its log does not tell it of either change.
    let (sender, heartbeats) = mpsc::channel();
    cluster.loses = Box::new(move |from, to, message| {
        if let PeerBody::Raft(raft) = &message.body
            && matches!(raft.body, Body::Heartbeat { .. })
            && (to, message.shard) == (WITNESS, shard)
        {
            sender
                .send(Input::Peer { from, messages: vec![message.clone()] })
                .expect("the test listens");
        }
        false
    });
    cluster.run(2 * SECOND);
    let heartbeat = heartbeats.try_iter().last().expect("the leader sends heartbeats");
    cluster.nodes.get_mut(&WITNESS).expect("the node exists").inputs.push(heartbeat);
    let status = cluster.status(WITNESS, shard);
    assert_eq!(status.leader, Some(cluster.leader(shard)));
    assert_eq!(cluster.nodes[&WITNESS].lane.leader(shard), None);
}
