//! A long delete whose log entry is lost between two of its steps.

use std::sync::Arc;

use atoll_base::{Incarnation, KeyspaceId, NodeId, ReplicaId};
use atoll_node::offline::{OfflineCluster, Stored};
use atoll_replica::leaderless::Update;
use atoll_state_machine::VersionStore;
use atoll_state_machine::versions::{Lifecycle, VersionState, read_writes};
use atoll_storage::{LogOptions, LogWriter, MemDisk, MemEngine, WriteBatch};
use bytes::Bytes;

use super::*;

const RECORD_KEY: &[u8] = b"\0\0\0\0\0\0\0\x03\x41";

/// Three replicas with 1,000 rows, of which a step deletes 100.
fn filled() -> (Cluster, [NodeId; 3]) {
    let state_machine = MachineLimits { scan_keys_max: 100, ..MachineLimits::default() };
    let limits = Limits { state_machine, ..Limits::default() };
    let mut cluster = start_with_limits(3, Maintenance::default(), limits);
    let puts: Vec<_> = (0..1000).map(|n| Write::put(format!("k{n:03}"), "v")).collect();
    assert_eq!(write_at_once(&mut cluster, &puts, 1), [Ok(0)]);
    cluster.run(SECOND);
    let nodes = [0, 1, 2].map(|at| cluster.descriptor(SHARD).members[at].node);
    (cluster, nodes)
}

fn rows(cluster: &Cluster, node: NodeId) -> usize {
    let tree = Tree::Current(cluster.descriptor(SHARD).keyspace);
    cluster.nodes[&node].engine.view().scan_lengths(tree, (Unbounded, Unbounded)).count()
}

fn has_record(cluster: &Cluster, node: NodeId) -> bool {
    cluster.nodes[&node].engine.get(Tree::Meta, RECORD_KEY).unwrap().is_some()
}

fn delete_all() -> Write {
    Write::Delete { key: "k".into(), end: KeyEnd::ToEnd, replaces: Replaces::All }
}

fn begin_delete(cluster: &mut Cluster, origin: NodeId) {
    let op = LeaderlessOp::Write(vec![delete_all()]);
    let request = LeaderlessRequest { op, copies: Copies::One, after: VersionVector::EMPTY };
    cluster.call(origin, SHARD, RequestBody::Leaderless(request));
}

fn crash_after_steps(cluster: &mut Cluster, node: NodeId, rows_left: usize) {
    while rows(cluster, node) > rows_left {
        assert!(cluster.round());
    }
    cluster.nodes[&node].engine.persist().unwrap();
    cluster.crash(node);
    assert!(rows(cluster, node) > 0);
}

fn restart_and_compare(cluster: &mut Cluster, nodes: [NodeId; 3], rows_left: usize) {
    cluster.start(nodes[0]);
    cluster.cut.clear();
    cluster.run(20 * SECOND);
    assert_eq!(nodes.map(|node| rows(cluster, node)), [rows_left; 3]);
    let digests = nodes.map(|node| cluster.nodes[&node].lane.leaderless_digest(SHARD).unwrap());
    assert!(digests.iter().all(|it| *it == digests[0]), "{digests:?}");
    for node in nodes {
        assert_eq!(cluster.status(node, SHARD).state, "leaderless");
        assert!(!has_record(cluster, node));
    }
}

#[test]
fn delete_is_completed_without_the_log() {
    for (origin, unsent_puts) in [(0, 0), (0, 1), (1, 0)] {
        let (mut cluster, nodes) = filled();
        if origin == 0 {
            cluster.cut.insert(nodes[0]);
        }
        write_at_once(&mut cluster, &[Write::put("a", "v")], unsent_puts);
        begin_delete(&mut cluster, nodes[origin]);
        crash_after_steps(&mut cluster, nodes[0], 999);
        cluster.nodes.get_mut(&nodes[0]).unwrap().disk = MemDisk::new(9);
        restart_and_compare(&mut cluster, nodes, unsent_puts);
    }
}

#[test]
fn delete_is_completed_if_the_log_ends_just_before_it() {
    let (mut cluster, nodes) = filled();
    cluster.cut.insert(nodes[0]);
    let older = cluster.nodes[&nodes[0]].disk.fork(1);
    begin_delete(&mut cluster, nodes[0]);
    crash_after_steps(&mut cluster, nodes[0], 999);
    cluster.nodes.get_mut(&nodes[0]).unwrap().disk = older;
    restart_and_compare(&mut cluster, nodes, 0);
}

#[test]
fn record_is_removed_after_a_replay_with_or_without_steps() {
    for rows_left in [900, 100] {
        let (mut cluster, nodes) = filled();
        begin_delete(&mut cluster, nodes[0]);
        crash_after_steps(&mut cluster, nodes[0], rows_left);
        assert!(has_record(&cluster, nodes[0]));
        restart_and_compare(&mut cluster, nodes, 0);
    }
}

#[test]
fn offline_replay_completes_the_delete_with_or_without_the_log() {
    for has_log in [true, false] {
        let (mut cluster, [node, ..]) = filled();
        begin_delete(&mut cluster, node);
        crash_after_steps(&mut cluster, node, 999);
        let disk = if has_log { cluster.nodes[&node].disk.clone() } else { MemDisk::new(9) };
        let options = LogOptions {
            segment_bytes: 1 << 20,
            record_bytes_max: 512 << 10,
            ..LogOptions::default()
        };
        let (_, log) = LogWriter::open(Arc::new(disk), "log".as_ref(), options).unwrap();
        let mut offline = OfflineCluster::default();
        offline.add(node, Arc::new(cluster.nodes[&node].engine.clone()), log).unwrap();
        let Stored { state, engine } = &offline.leaderless[&SHARD];
        assert!(state.get(&**engine, b"k999").unwrap().versions().is_empty());
    }
}

#[test]
fn record_has_the_documented_bytes() {
    let origin = ReplicaId { node: NodeId(3), incarnation: Incarnation(9) };
    let state = VersionState::new(origin, Lifecycle::Ready);
    let store = VersionStore::new(SHARD, KeyspaceId::DEFAULT, MachineLimits::default(), state);
    let body = Bytes::from_static(b"\x08\x02\x01k\x02");
    let (stamp, writes) = read_writes(body.clone()).unwrap();
    assert_eq!((stamp, &writes[0].write), (8, &delete_all()));
    let mut before = VersionVector::EMPTY;
    before.advance(origin, 4);
    let (engine, mut batch) = (MemEngine::new(), WriteBatch::new());
    store.set_unfinished_update(
        &mut batch,
        Some(Update { origin, number: 5, before, body }.encode()),
    );
    engine.write(batch).unwrap();
    let value = engine.get(Tree::Meta, RECORD_KEY).unwrap().unwrap();
    assert_eq!(value[..], [1, 3, 9, 5, 1, 3, 9, 4, 8, 2, 1, b'k', 2]);
}
