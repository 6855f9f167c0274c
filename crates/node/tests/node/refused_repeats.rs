//! The repeat of a write that takes effect gets no final refusal, for a lack of space, a limit or the format.
#![allow(clippy::unwrap_used, reason = "test helpers may panic")]

use atoll_api::increment::Increment;
use atoll_api::{Command, CommandId, Op, PutOp, Reply, TxnOp, TxnStep};
use atoll_base::{
    ClientId, ClusterFormat, Code, Epoch, Failure, Happened, NodeId, Sequence, ShardId, Time,
};
use atoll_cluster::{CallerId, RequestBody, ResponseBody, ShardRequest, plan};
use atoll_node::{Input, Maintenance};
use bytes::Bytes;

use crate::lanes::{Cluster, DATA, SECOND};

const CALL: u64 = 1 << 40;

fn first_id(client: u64) -> CommandId {
    let (client, sequence) = (ClientId(client), Sequence(1));
    CommandId { client, sequence, first_unacknowledged: sequence, checksum: None }
}

/// The only command of a client.
fn increment(client: u64) -> RequestBody {
    RequestBody::Command(Command { id: Some(first_id(client)), op: Increment::new("n", 1).into() })
}

fn send_at_quota(cluster: &mut Cluster, node: NodeId, shard: ShardId, client: u64) {
    let (origin, body) = (CallerId(2), increment(client));
    let request =
        ShardRequest { origin, id: CALL, shard, epoch: Epoch::ZERO, deadline: Time::MAX, body };
    let refused = Box::new((request, Failure::new(Code::DiskFull, "no space")));
    cluster.nodes.get_mut(&node).unwrap().inputs.push(Input::RefusedUnlessRepeated(refused));
}

fn assert_counted_once(cluster: &mut Cluster, shard: ShardId) {
    let leader = cluster.leader(shard);
    send_at_quota(cluster, leader, shard, 1);
    let response = cluster.answer(CALL).unwrap();
    assert!(
        matches!(response, ResponseBody::Command(Reply::Incremented { number: 1, .. })),
        "{response:?}"
    );
}

#[test]
fn only_the_repeat_of_a_write_in_flight_is_retried() {
    for rounds in [0, 1] {
        let mut cluster = Cluster::new(3, Maintenance::default());
        cluster.put(DATA, "a", "1");
        let leader = cluster.leader(DATA);
        let first = cluster.call(leader, DATA, increment(1));
        // A round proposes the queued command.
        for _ in 0..rounds {
            cluster.round();
        }
        for client in [1, 2] {
            send_at_quota(&mut cluster, leader, DATA, client);
        }
        for expected in [(Code::Overloaded, Happened::Maybe), (Code::DiskFull, Happened::No)] {
            let failure = cluster.answer(CALL).unwrap_err();
            assert_eq!((failure.code, failure.happened), expected, "after {rounds} rounds");
        }
        cluster.answer(first).unwrap();
        assert_counted_once(&mut cluster, DATA);
    }
}

#[test]
fn new_leader_applies_its_log_before_it_refuses() {
    let mut cluster = Cluster::new(3, Maintenance::default());
    cluster.put(DATA, "a", "1");
    let old = cluster.leader(DATA);
    let before = cluster.nodes[&old].lane.applied(DATA);
    cluster.call(old, DATA, increment(1));
    while cluster.nodes[&old].lane.applied(DATA) == before {
        assert!(cluster.round());
    }
    // No node has persisted its engine, so all must apply the entry again.
    let nodes = [1, 2, 3].map(NodeId);
    for node in nodes {
        cluster.crash(node);
    }
    for node in nodes {
        cluster.start(node);
    }
    let end = cluster.now.after(60 * SECOND);
    let leader = loop {
        assert!(cluster.now < end, "nobody leads");
        let leads = |it: &NodeId| cluster.nodes[it].lane.leader(DATA) == Some(*it);
        if let Some(leader) = nodes.into_iter().find(leads) {
            break leader;
        }
        if !cluster.round() {
            cluster.now = cluster.now.after(SECOND / 1000);
        }
    };
    send_at_quota(&mut cluster, leader, DATA, 1);
    assert_eq!(cluster.answer(CALL).unwrap_err().code, Code::Overloaded);
    cluster.run(SECOND);
    assert_counted_once(&mut cluster, DATA);
}

#[test]
fn repeat_that_missed_a_split_is_sent_to_the_new_shard() {
    let mut cluster = Cluster::new(3, Maintenance::default());
    cluster.put(DATA, "a", "1");
    cluster.settle(DATA);
    let (key, child) = (Bytes::from_static(b"m"), ShardId(3));
    cluster.change(|it| Ok(plan::split(it, "default", &key)?.map(|plan| plan.txn)));
    cluster.ask_leader(child, &increment(1)).unwrap();
    let leader = cluster.leader(DATA);
    send_at_quota(&mut cluster, leader, DATA, 1);
    assert_eq!(cluster.answer(CALL).unwrap_err().code, Code::StaleEpoch);
    assert_counted_once(&mut cluster, child);
}

#[test]
fn replaced_leader_does_not_refuse_what_its_successor_has_applied() {
    let mut cluster = Cluster::new(3, Maintenance::default());
    cluster.put(DATA, "a", "1");
    let old = cluster.leader(DATA);
    // Its process is paused, so it still takes itself for the leader.
    cluster.cut.insert(old);
    cluster.nodes.get_mut(&old).unwrap().is_up = false;
    cluster.ask_leader(DATA, &increment(1)).unwrap();
    cluster.nodes.get_mut(&old).unwrap().is_up = true;
    send_at_quota(&mut cluster, old, DATA, 1);
    assert_eq!(cluster.answer(CALL).unwrap_err().code, Code::NotLeader);
    assert_counted_once(&mut cluster, DATA);
}

#[test]
fn replaced_leader_that_missed_an_upgrade_does_not_refuse_an_applied_write() {
    let mut cluster = Cluster::new(3, Maintenance::default());
    cluster.format_max = ClusterFormat::OLDEST;
    let increment = |client| {
        let then = vec![TxnStep::Increment(Increment::new("n", 1))];
        let op = Op::EtcdRangeTxn(TxnOp { then, ..TxnOp::default() });
        RequestBody::Command(Command { id: Some(first_id(client)), op })
    };
    for node in (1..=3).map(NodeId) {
        cluster.crash(node);
        cluster.start(node);
    }
    cluster.put(DATA, "a", "1");
    let refusal = cluster.ask_leader(DATA, &increment(1)).unwrap_err();
    assert_eq!((refusal.code, refusal.happened), (Code::PreconditionFailed, Happened::No));

    // The leader is paused while the others are upgraded.
    let old = cluster.leader(DATA);
    cluster.cut.insert(old);
    cluster.misses_format.insert(old);
    cluster.format_max = ClusterFormat::NEWEST;
    for node in cluster.nodes.values_mut() {
        node.is_up = node.id != old;
        node.inputs.push(Input::Format(ClusterFormat::NEWEST));
    }
    let first = cluster.ask_leader(DATA, &increment(1)).unwrap();
    cluster.nodes.get_mut(&old).unwrap().is_up = true;
    let repeat = cluster.call(old, DATA, increment(1));
    assert_eq!(cluster.answer(repeat).unwrap_err().code, Code::NotLeader);
    let repeated = cluster.ask_leader(DATA, &increment(1)).unwrap();
    assert_eq!(format!("{repeated:?}"), format!("{first:?}"));
}

#[test]
fn lowered_limit_refuses_only_a_write_that_was_not_applied() {
    let put = |client| {
        let op = Op::Put(PutOp { key: "k".into(), value: "ten bytes.".into(), ..PutOp::default() });
        RequestBody::Command(Command { id: Some(first_id(client)), op })
    };
    let mut cluster = Cluster::new(1, Maintenance::default());
    cluster.ask_leader(DATA, &put(1)).unwrap();
    cluster.limits.value_bytes_max = 5;
    cluster.crash(NodeId(1));
    cluster.start(NodeId(1));
    cluster.run(3 * SECOND);
    let repeat = cluster.ask_leader(DATA, &put(1)).unwrap();
    assert!(matches!(repeat, ResponseBody::Command(Reply::Put { .. })), "{repeat:?}");
    assert_eq!(cluster.ask_leader(DATA, &put(2)).unwrap_err().code, Code::TooLarge);
}
