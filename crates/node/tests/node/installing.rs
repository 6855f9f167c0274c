//! Interrupted snapshot transfers and installations.

use std::time::Duration;

use atoll_api::{Command, Op, PutOp};
use atoll_base::{NodeId, ShardId};
use atoll_cluster::plan::{self, KeyspaceSpec};
use atoll_cluster::report::WAITING_FOR_ANOTHER_SNAPSHOT;
use atoll_cluster::{Consistency, RequestBody, ResponseBody};
use atoll_node::{Input, Maintenance};
use atoll_raft::Body;
use atoll_replica::{PeerBody, PeerMessage};
use bytes::Bytes;

use crate::lanes::{Cluster, DATA, SECOND};

/// Several chunks, and more than is installed in one turn.
const KEYS: usize = 24;

/// Compacts logs aggressively.
fn maintenance() -> Maintenance {
    Maintenance {
        persist_bytes: 1,
        persist_interval: Duration::from_millis(1),
        log_keep_entries: 3,
        ..Maintenance::default()
    }
}

/// A cluster in which one node needs a snapshot, but receives only its first `chunks` chunks.
fn behind(chunks: u64) -> (Cluster, NodeId) {
    let mut cluster = Cluster::new(3, maintenance());
    cluster.put(DATA, "old", "seen");
    cluster.run(SECOND);
    let leader = cluster.leader(DATA);
    let away = cluster.nodes.keys().copied().find(|id| *id != leader).expect("a follower");
    cluster.cut.insert(away);
    let value = "v".repeat(100_000);
    for n in 0..KEYS {
        cluster.put(DATA, &format!("new{n}"), &value);
    }
    // Move to a term that the partitioned node has not seen.
    cluster.crash(leader);
    cluster.start(leader);
    cluster.put(DATA, "term", "later");
    cluster.loses = Box::new(move |_, _, message| {
        let PeerBody::SnapshotChunk { chunk, .. } = &message.body else { return false };
        *chunk >= chunks
    });
    cluster.cut.clear();
    (cluster, away)
}

fn stale(cluster: &mut Cluster, node: NodeId, key: &str) -> Option<usize> {
    let key = Bytes::copy_from_slice(key.as_bytes());
    let consistency = Consistency::Stale { max: None };
    match cluster
        .ask(node, DATA, RequestBody::Get { key, at: None, consistency })
        .expect("an answer")
    {
        ResponseBody::Get { kv, .. } => kv.map(|kv| kv.value.len()),
        other => panic!("get answered {other:?}"),
    }
}

fn trouble(cluster: &Cluster, node: NodeId) -> String {
    cluster.nodes[&node].lane.trouble(DATA).unwrap_or_default()
}

#[test]
fn old_state_serves_until_snapshot_is_complete() {
    let (mut cluster, away) = behind(3);
    cluster.run(2 * SECOND);
    assert_eq!(cluster.status(away, DATA).state, "installing");
    assert_eq!(trouble(&cluster, away), "");
    assert_eq!(stale(&mut cluster, away, "old"), Some(4));
    assert_eq!(stale(&mut cluster, away, "new0"), None);

    // The sender crashes. The partial snapshot is discarded without data loss.
    let sender = cluster.leader(DATA);
    cluster.crash(sender);
    cluster.loses = Box::new(|_, _, _| false);
    cluster.put(DATA, "later", "seen");
    cluster.start(sender);
    cluster.run(2 * SECOND);
    cluster.assert_equal(DATA);
    assert_eq!(stale(&mut cluster, away, "new0"), Some(100_000));
}

#[test]
fn log_is_held_for_a_snapshot_within_its_budget() {
    let (mut cluster, away) = behind(3);
    cluster.run(2 * SECOND);
    let leader = cluster.leader(DATA);
    let held = cluster.status(leader, DATA).first_index;
    for segments in 1..=25 {
        cluster.put(DATA, "more", "writes");
        let pins = vec![(DATA, cluster.nodes[&leader].lane.applied(DATA).expect("a replica"))];
        cluster
            .nodes
            .get_mut(&leader)
            .expect("a node")
            .inputs
            .push(Input::LogPinned { shards: pins, segments: usize::MAX });
        cluster.run(Duration::from_millis(10));
        let Ok(ResponseBody::Report(report)) = cluster.ask(leader, DATA, RequestBody::Report)
        else {
            panic!("there is no report");
        };
        let is_reported =
            report.replicas.iter().any(|it| it.waiting_for == WAITING_FOR_ANOTHER_SNAPSHOT);
        let is_cut = cluster.status(leader, DATA).first_index.0 > held.0 + 5;
        assert_eq!((is_cut, is_reported), (segments == 25, segments == 25), "{segments}");
    }
    cluster.loses = Box::new(|_, _, _| false);
    cluster.run(10 * SECOND);
    assert_eq!(stale(&mut cluster, away, "more"), Some(6));
}

#[test]
fn interrupted_install_resumes_without_sender() {
    let (mut cluster, away) = behind(u64::MAX);
    while !trouble(&cluster, away).contains("is being installed") {
        if !cluster.round() {
            cluster.now = cluster.now.after(Duration::from_millis(1));
        }
    }
    cluster.persist(away);
    cluster.crash(away);
    cluster.cut.insert(away);
    cluster.start(away);
    assert!(trouble(&cluster, away).contains("not finished"), "{}", trouble(&cluster, away));
    cluster.run(SECOND);
    assert_eq!(trouble(&cluster, away), "");
    assert_eq!(stale(&mut cluster, away, "new0"), Some(100_000));
    cluster.cut.clear();
    cluster.assert_equal(DATA);
}

#[test]
fn snapshot_without_log_start_is_no_loss() {
    let (mut cluster, away) = behind(u64::MAX);
    cluster.stalled.insert(away);
    let old = cluster.nodes[&away].lane.revision(DATA);
    while cluster.nodes[&away].lane.revision(DATA).is_none_or(|now| Some(now) == old) {
        cluster.run(Duration::from_micros(100));
    }
    cluster.crash(away);
    cluster.stalled.clear();
    cluster.cut.insert(away);
    cluster.start(away);
    assert_eq!(trouble(&cluster, away), "");
    assert_eq!(stale(&mut cluster, away, "new0"), Some(100_000));

    // It still votes: the group has a quorum without the third node.
    let leader = cluster.leader(DATA);
    let other =
        cluster.nodes.keys().copied().find(|id| ![leader, away].contains(id)).expect("a third");
    cluster.crash(other);
    cluster.cut.clear();
    cluster.put(DATA, "later", "seen");
    cluster.start(other);
    for shard in [ShardId::SYSTEM, DATA] {
        cluster.assert_equal(shard);
    }
}

#[test]
fn snapshot_before_first_entry_is_no_loss() {
    let mut cluster = Cluster::new(3, maintenance());
    let away = NodeId(3);
    // One initial member logs nothing for the new shard, while its peers compact their logs.
    cluster.stalled.insert(away);
    cluster.loses =
        Box::new(move |from, to, message| message.shard > DATA && (from == away || to == away));
    let mut spec = KeyspaceSpec::new("orders");
    (spec.replicas, spec.shards) = (Some(3), Some(1));
    cluster.change(|catalog| match catalog.keyspace("orders") {
        Some(_) => Ok(None),
        None => plan::create_keyspace(catalog, &spec).map(|planned| Some(planned.txn)),
    });
    let keyspace = cluster.newest.keyspace("orders").expect("it was made").record.id;
    let mut shards = cluster.newest.descriptors();
    let descriptor = shards.find(|d| d.keyspace == keyspace).expect("it has a shard").clone();
    drop(shards);
    let shard = descriptor.shard;
    cluster.describe(away, vec![descriptor]);
    cluster.run(SECOND);
    for n in 0..KEYS {
        cluster.put(shard, &format!("new{n}"), "seen");
    }
    cluster.loses = Box::new(|_, _, _| false);
    let leader = cluster.leader(shard);
    let newest = cluster.nodes[&leader].lane.revision(shard);
    while cluster.nodes[&away].lane.revision(shard) < newest {
        cluster.run(Duration::from_micros(100));
    }
    cluster.persist(away);
    cluster.crash(away);
    cluster.stalled.clear();
    cluster.cut.insert(away);
    cluster.start(away);
    assert_eq!(cluster.nodes[&away].lane.trouble(shard), None);

    // It votes: the group has a quorum without the third node.
    let leader = cluster.leader(shard);
    let other =
        cluster.nodes.keys().copied().find(|id| ![leader, away].contains(id)).expect("a third");
    cluster.crash(other);
    cluster.cut.clear();
    cluster.put(shard, "later", "seen");
    cluster.start(other);
    cluster.assert_equal(shard);
}

fn raft(message: &PeerMessage) -> Option<&Body> {
    match &message.body {
        PeerBody::Raft(message) => Some(&message.body),
        _ => None,
    }
}

#[test]
fn snapshot_may_end_before_the_commit_index() {
    let mut cluster = Cluster::new(3, Maintenance::default());
    cluster.put(DATA, "old", "seen");
    cluster.run(SECOND);
    let leader = cluster.leader(DATA);
    let mut others = cluster.nodes.keys().copied().filter(|id| *id != leader);
    let (next, damaged) = (others.next().expect("a second"), others.next().expect("a third"));
    drop(others);
    // The next leader has the last entry, but does not learn that it is committed.
    cluster.loses = Box::new(move |_, to, message| {
        to == next && message.shard == DATA && matches!(raft(message), Some(Body::Heartbeat { .. }))
    });
    cluster.put(DATA, "new", "seen");
    cluster.run(Duration::from_millis(10));
    let known = cluster.nodes[&damaged].lane.applied(DATA);
    assert!(cluster.nodes[&next].lane.applied(DATA) < known);
    cluster.crash(leader);
    cluster.start(leader);
    // And can't commit in its term before the third node is rebuilt.
    cluster.loses = Box::new(move |from, _, message| {
        let body = raft(message).filter(|_| from == leader && message.shard == DATA);
        matches!(body, Some(Body::AppendReply { .. } | Body::PreVote { .. }))
    });
    let reason = "a bit turned over".to_owned();
    let damage = Input::Damaged { shard: DATA, reason };
    cluster.nodes.get_mut(&damaged).expect("it is there").inputs.push(damage);
    cluster.run(5 * SECOND);
    assert_eq!(cluster.leader(DATA), next);
    assert_eq!(trouble(&cluster, damaged), "");
    assert!(cluster.nodes[&damaged].lane.applied(DATA) > known);
    assert_eq!(cluster.nodes[&damaged].lane.counters().log_corruptions, 1);
}

#[test]
fn conflicting_log_is_replaced_after_a_power_loss() {
    let maintenance = Maintenance { log_keep_entries: 0, ..Maintenance::default() };
    let mut cluster = Cluster::new(3, maintenance);
    cluster.settle(DATA);
    cluster.run(SECOND);
    let old = cluster.leader(DATA);
    cluster.cut.insert(old);
    for _ in 0..20 {
        let put = Op::Put(PutOp { key: "uncommitted".into(), ..PutOp::default() });
        cluster.call(old, DATA, RequestBody::Command(Command::anonymous(put)));
        while cluster.round() {}
    }
    cluster.put(DATA, "k", "v");
    cluster.run(30 * SECOND);
    // The engine persists the snapshot, but the log's new start is never written.
    cluster.stalled.insert(old);
    cluster.cut.clear();
    cluster.run(5 * SECOND);
    let leader = cluster.leader(DATA);
    let end = cluster.status(leader, DATA).applied_index;
    cluster.crash(old);
    cluster.stalled.clear();
    cluster.cut.insert(old);
    cluster.start(old);
    let status = cluster.status(old, DATA);
    assert_eq!((status.applied_index, status.last_index), (end, end));
    cluster.cut.clear();
    cluster.put(DATA, "k", "w");
    cluster.assert_equal(DATA);
}
