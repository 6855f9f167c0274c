//! Reads, limits and status of leaderless shards.
#![allow(clippy::unwrap_used, reason = "test helpers may panic")]

use std::ops::Bound::Unbounded;

use atoll_api::{Expiry, KeyEnd, Replaces, Write};
use atoll_base::{Code, ShardId, VersionVector};
use atoll_cluster::plan::{self, KeyspaceSpec};
use atoll_cluster::{
    Copies, LeaderlessOp, LeaderlessRequest, LeaderlessResponse, LeaderlessResult, Protocol,
    RequestBody, ResponseBody,
};
use atoll_node::health::{Health, TimeTrust};
use atoll_node::{Input, Limits, Maintenance};
use atoll_replica::PeerBody;
use atoll_state_machine::MachineLimits;
use atoll_storage::{Direction, Engine, Tree};

use crate::lanes::{Cluster, SECOND};

mod unfinished_update;

const SHARD: ShardId = ShardId(3);
const HOUR_MS: u64 = 3_600_000;

/// A leaderless shard with a replica on each node.
fn start(nodes: u32, maintenance: Maintenance) -> Cluster {
    start_with_limits(nodes, maintenance, Limits::default())
}

fn start_with_limits(nodes: u32, maintenance: Maintenance, limits: Limits) -> Cluster {
    let mut cluster = Cluster::with_limits(nodes.into(), maintenance, limits);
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

/// Sends the same writes in several requests of one turn. Returns how many keys each has changed.
fn write_at_once(
    cluster: &mut Cluster,
    writes: &[Write],
    requests: usize,
) -> Vec<Result<u64, Code>> {
    let node = cluster.descriptor(SHARD).members[0].node;
    let op = LeaderlessOp::Write(writes.to_vec());
    let request = LeaderlessRequest { op, copies: Copies::One, after: VersionVector::EMPTY };
    let body = RequestBody::Leaderless(request);
    let calls: Vec<u64> = (0..requests).map(|_| cluster.call(node, SHARD, body.clone())).collect();
    let replaced = |call| match cluster.answer(call) {
        Ok(ResponseBody::Leaderless(LeaderlessResponse {
            result: LeaderlessResult::Written { replaced, .. },
            ..
        })) => Ok(replaced),
        Ok(other) => panic!("{other:?}"),
        Err(failure) => Err(failure.code),
    };
    calls.into_iter().map(replaced).collect()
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

#[test]
fn delete_of_many_values_is_one_update_in_several_turns() {
    let state_machine = MachineLimits { scan_keys_max: 100, ..MachineLimits::default() };
    let limits = Limits { state_machine, ..Limits::default() };
    let mut cluster = start_with_limits(1, Maintenance::default(), limits);
    let node = cluster.descriptor(SHARD).members[0].node;
    let puts: Vec<_> = (0..350).map(|n| Write::put(format!("k{n:03}"), "v")).collect();
    let delete = Write::Delete { key: "k".into(), end: KeyEnd::ToEnd, replaces: Replaces::All };
    assert_eq!(write_at_once(&mut cluster, &puts, 1), [Ok(0)]);
    let with_another_write = [delete.clone(), Write::put("a", "v")];
    assert_eq!(write_at_once(&mut cluster, &with_another_write, 1), [Err(Code::TooLarge)]);
    let (alone, before) = ([delete], cluster.status(node, SHARD).last_index);
    assert_eq!(write_at_once(&mut cluster, &alone, 1), [Ok(350)]);
    assert_eq!(cluster.status(node, SHARD).last_index, before.plus(1));

    // A key counts once, even if it also has a counter or a set.
    let collections = [
        Write::Add { key: "k007".into(), amount: 1 },
        Write::Insert { key: "k008".into(), element: "e".into() },
    ];
    assert_eq!(write_at_once(&mut cluster, &[&puts[..], &collections].concat(), 1), [Ok(0)]);
    assert_eq!(write_at_once(&mut cluster, &alone, 1), [Ok(350)]);

    // These visit more than one turn may, so some of them wait.
    assert_eq!(write_at_once(&mut cluster, &puts, 1), [Ok(0)]);
    let deleted: Result<u64, Code> = write_at_once(&mut cluster, &alone, 400).into_iter().sum();
    assert_eq!(deleted, Ok(350));
}

#[test]
fn long_delete_with_a_context_is_one_update_that_removes_only_what_was_read() {
    let state_machine = MachineLimits { scan_keys_max: 100, ..MachineLimits::default() };
    let limits = Limits { state_machine, ..Limits::default() };
    let mut cluster = start_with_limits(1, Maintenance::default(), limits);
    let node = cluster.descriptor(SHARD).members[0].node;
    let puts: Vec<_> = (0..350).map(|n| Write::put(format!("k{n:03}"), "v")).collect();
    assert_eq!(write_at_once(&mut cluster, &puts, 1), [Ok(0)]);
    let read = ["k349", "k150", "k001"];
    let context =
        read.map(|key| match ask(&mut cluster, LeaderlessOp::Versions { key: key.into() }) {
            Ok(LeaderlessResult::Versions(versions)) => versions[0].id,
            other => panic!("{other:?}"),
        });
    let replaces = Replaces::These(context.into());
    let delete = Write::Delete { key: "k".into(), end: KeyEnd::ToEnd, replaces };
    let before = cluster.status(node, SHARD).last_index;
    assert_eq!(write_at_once(&mut cluster, &[delete], 1), [Ok(3)]);
    assert_eq!(cluster.status(node, SHARD).last_index, before.plus(1));
    assert_eq!(read.map(|key| count_versions(&mut cluster, key)), [Ok(0); 3]);
    assert_eq!(count_versions(&mut cluster, "k002"), Ok(1));
}

#[test]
fn puts_that_are_not_applied_yet_count_against_the_limit_of_versions() {
    let mut cluster = start(1, Maintenance::default());
    let replaces = Replaces::These(Vec::new());
    let puts = vec![Write::Put { key: "k".into(), value: "v".into(), replaces }; 101];
    assert_eq!(write_at_once(&mut cluster, &puts, 1), [Err(Code::TooLarge)]);
    for _ in 0..2 {
        let outcomes = write_at_once(&mut cluster, &puts[..1], 150);
        assert_eq!(outcomes.iter().filter(|it| it.is_ok()).count(), 100);
        assert_eq!(count_versions(&mut cluster, "k"), Ok(100));
        assert_eq!(write_at_once(&mut cluster, &[Write::delete("k")], 1), [Ok(1)]);
    }
}

#[test]
fn no_read_sees_a_part_of_a_long_delete_even_after_a_crash() {
    let state_machine = MachineLimits { scan_keys_max: 100, ..MachineLimits::default() };
    let limits = Limits { state_machine, ..Limits::default() };
    let mut cluster = start_with_limits(1, Maintenance::default(), limits);
    let node = cluster.descriptor(SHARD).members[0].node;
    let engine = cluster.nodes[&node].engine.clone();
    let tree = Tree::Current(cluster.descriptor(SHARD).keyspace);
    let rows = || engine.view().scan_lengths(tree, (Unbounded, Unbounded)).count();
    let puts: Vec<_> = (0..1000).map(|n| Write::put(format!("k{n:03}"), "v")).collect();
    assert_eq!(write_at_once(&mut cluster, &puts, 1), [Ok(0)]);
    let call = |cluster: &mut Cluster, op| {
        let request = LeaderlessRequest { op, copies: Copies::One, after: VersionVector::EMPTY };
        cluster.call(node, SHARD, RequestBody::Leaderless(request))
    };
    let delete = Write::Delete { key: "k".into(), end: KeyEnd::ToEnd, replaces: Replaces::All };
    call(&mut cluster, LeaderlessOp::Write(vec![delete]));
    while rows() == 1000 {
        assert!(cluster.round());
    }
    assert_eq!(rows(), 900);
    let digest = |cluster: &Cluster| cluster.nodes[&node].lane.leaderless_digest(SHARD);
    assert_eq!(digest(&cluster), None);
    let read = call(&mut cluster, LeaderlessOp::Versions { key: "k999".into() });
    cluster.round();
    assert_eq!(cluster.answer(read).unwrap_err().code, Code::Overloaded);
    assert_eq!(rows(), 800);
    engine.persist().unwrap();
    cluster.crash(node);
    cluster.start(node);
    assert_eq!(digest(&cluster), None);
    assert_eq!(count_versions(&mut cluster, "k999"), Ok(0));
    assert_eq!(rows(), 0);
    assert!(digest(&cluster).is_some());
}

#[test]
fn long_delete_reports_a_damaged_row_until_it_is_repaired() {
    let state_machine = MachineLimits { scan_keys_max: 100, ..MachineLimits::default() };
    let limits = Limits { state_machine, ..Limits::default() };
    let mut cluster = start_with_limits(2, Maintenance::default(), limits);
    let [node, peer] = [0, 1].map(|at| cluster.descriptor(SHARD).members[at].node);
    let puts: Vec<_> = (0..150).map(|n| Write::put(format!("k{n:03}"), vec![7; 2000])).collect();
    assert_eq!(write_at_once(&mut cluster, &puts, 1), [Ok(0)]);
    cluster.run(SECOND);

    // The delete is concurrent with this put, so it must read the damaged row.
    cluster.cut.insert(node);
    assert_eq!(write_at_once(&mut cluster, &puts[..1], 1), [Ok(1)]);
    let engine = cluster.nodes[&node].engine.clone();
    let tree = Tree::Current(cluster.descriptor(SHARD).keyspace);
    let (key, _) =
        engine.view().scan_lengths(tree, (Unbounded, Unbounded)).next().unwrap().unwrap();
    engine.damage_value(tree, &key);
    let delete = Write::Delete { key: "k".into(), end: KeyEnd::ToEnd, replaces: Replaces::All };
    let op = LeaderlessOp::Write(vec![delete]);
    let request = LeaderlessRequest { op, copies: Copies::One, after: VersionVector::EMPTY };
    cluster.ask(peer, SHARD, RequestBody::Leaderless(request)).unwrap();
    cluster.loses = Box::new(|_, _, message| matches!(message.body, PeerBody::ValueReply(_)));
    cluster.cut.clear();
    cluster.run(10 * SECOND);
    assert_eq!(count_versions(&mut cluster, "k149"), Err(Code::Damaged));
    assert!(cluster.nodes[&node].rebuild_at.is_some());

    engine.persist().unwrap();
    cluster.crash(node);
    cluster.start(node);
    cluster.run(2 * SECOND);
    assert!(count_versions(&mut cluster, "k149").is_err());

    cluster.loses = Box::new(|_, _, _| false);
    cluster.run(5 * SECOND);
    assert_eq!(["k000", "k149"].map(|key| count_versions(&mut cluster, key)), [Ok(1), Ok(0)]);
    let rows = |node| -> Vec<_> {
        let view = cluster.nodes[&node].engine.view();
        view.scan(tree, (Unbounded, Unbounded), Direction::Forward).map(Result::unwrap).collect()
    };
    assert_eq!(rows(node), rows(peer));
}
