//! Reads and status of leaderless shards.
#![allow(clippy::unwrap_used, reason = "test helpers may panic")]

use atoll_base::{Code, ShardId, VersionVector};
use atoll_cluster::plan::{self, KeyspaceSpec};
use atoll_cluster::{
    Copies, LeaderlessOp, LeaderlessRequest, LeaderlessResult, Protocol, RequestBody, ResponseBody,
};
use atoll_node::health::{Health, TimeTrust};
use atoll_node::{Input, Maintenance};
use atoll_state_machine::{Expiry, Replaces, Write};

use crate::lanes::{Cluster, SECOND};

const SHARD: ShardId = ShardId(3);
const HOUR_MS: u64 = 3_600_000;

/// A leaderless shard with a replica on each node.
fn start(nodes: u32, maintenance: Maintenance) -> Cluster {
    let mut cluster = Cluster::new(nodes.into(), maintenance);
    let protocol = Protocol::Leaderless;
    let spec = KeyspaceSpec {
        protocol,
        replicas: Some(nodes),
        shards: Some(1),
        ..KeyspaceSpec::new("carts")
    };
    cluster.change(|catalog| Ok(Some(plan::create_keyspace(catalog, &spec)?.txn)));
    cluster.run(3 * SECOND);
    cluster
}

fn ask(cluster: &mut Cluster, op: LeaderlessOp) -> Result<LeaderlessResult, Code> {
    let node = cluster.descriptor(SHARD).members[0].node;
    let request = LeaderlessRequest { op, copies: Copies::One, after: VersionVector::EMPTY };
    match cluster.ask(node, SHARD, RequestBody::Leaderless(request)) {
        Ok(ResponseBody::Leaderless(response)) => Ok(response.result),
        Ok(other) => panic!("{other:?}"),
        Err(failure) => Err(failure.code),
    }
}

fn count_versions(cluster: &mut Cluster, key: &'static str) -> Result<usize, Code> {
    match ask(cluster, LeaderlessOp::Versions { key: key.into() })? {
        LeaderlessResult::Versions(versions) => Ok(versions.len()),
        other => panic!("{other:?}"),
    }
}

fn set_trust(cluster: &mut Cluster, time: TimeTrust) {
    for node in cluster.nodes.values_mut() {
        node.inputs.push(Input::Health(Health { time, ..Health::default() }));
    }
}

#[test]
fn node_that_has_heard_no_clock_hides_no_value_by_its_own() {
    let mut cluster = start(1, Maintenance::default());
    for (key, ttl_ms) in [("short", HOUR_MS), ("long", 3 * HOUR_MS)] {
        let put = Write::Put { key: key.into(), value: "v".into(), replaces: Replaces::All };
        ask(&mut cluster, LeaderlessOp::ExpiringWrite(vec![put], Expiry::After(ttl_ms))).unwrap();
    }
    set_trust(&mut cluster, TimeTrust::Pending);
    cluster.clock_ahead_ms = 2 * HOUR_MS;
    assert_eq!(count_versions(&mut cluster, "short"), Err(Code::Overloaded));
    assert_eq!(count_versions(&mut cluster, "long"), Ok(1));

    // The other clocks show that the node's own was ahead.
    set_trust(&mut cluster, TimeTrust::Confirmed);
    cluster.clock_ahead_ms = 0;
    assert_eq!(count_versions(&mut cluster, "short"), Ok(1));
}

#[test]
fn replica_that_waits_for_a_snapshot_says_so() {
    let maintenance = Maintenance { persist_bytes: 1, log_keep_entries: 0, ..Default::default() };
    let mut cluster = start(3, maintenance);
    let away = cluster.descriptor(SHARD).members[2].node;
    cluster.crash(away);
    let put = Write::Put { key: "k".into(), value: "v".into(), replaces: Replaces::All };
    ask(&mut cluster, LeaderlessOp::Write(vec![put])).unwrap();
    cluster.run(3 * SECOND);
    cluster.loses = Box::new(|_, _, it| it.shard == SHARD && it.chunk_bytes().is_some());
    cluster.start(away);
    cluster.run(3 * SECOND);
    assert_eq!(cluster.status(away, SHARD).state, "installing");
    assert!(cluster.nodes[&away].lane.catch_ups().iter().any(|it| it.node == away));
    cluster.loses = Box::new(|_, _, _| false);
    cluster.run(20 * SECOND);
    assert_eq!(cluster.status(away, SHARD).state, "leaderless");
}
