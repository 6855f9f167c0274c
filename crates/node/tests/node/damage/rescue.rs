//! What a backup from the data folder gets of a damaged only copy.

use std::sync::Arc;

use atoll_api::KeyEnd;
use atoll_node::offline::{OfflineCluster, Stored};
use atoll_state_machine::versions::ListQuery;
use atoll_storage::{LogOptions, LogWriter, Recovered, WriteBatch};

use super::*;

impl Scene {
    fn recovered_log(&self) -> Recovered {
        let disk = Arc::new(self.cluster.nodes[&self.node].disk.clone());
        let options = LogOptions {
            segment_bytes: 1 << 20,
            record_bytes_max: 512 << 10,
            ..LogOptions::default()
        };
        LogWriter::open(disk, "log".as_ref(), options).unwrap().1
    }
}

fn rescued_value(offline: &OfflineCluster, key: &str) -> Option<Bytes> {
    let Stored { state, engine } = &offline.strict[&SHARD];
    state.get(&**engine, &Bytes::from(key.to_owned()), None).unwrap().map(|kv| kv.value)
}

#[test]
fn only_copy_that_a_rebuild_has_left_behind_is_read() {
    let mut scene = Scene::new(Protocol::Raft, 1);
    scene.cluster.persist(scene.node);
    scene.cluster.crash(scene.node);
    scene.damage_table("a");
    let lost =
        salvage(&scene.engine(), &MemEngine::new(), BTreeSet::new(), &|| {}, &|_, _, _| Ok(()));
    let shards: Vec<_> =
        lost.unwrap().iter().filter(|it| it.is_last_copy).map(|it| it.shard).collect();
    let mut offline = OfflineCluster::default();
    offline
        .add_set_aside(scene.node, Arc::new(scene.engine()), scene.recovered_log(), &shards)
        .unwrap();
    assert_eq!(Vec::from_iter(offline.strict.keys()), [&SHARD]);
    assert!(rescued_value(&offline, "b").is_some());
}

#[test]
fn log_is_read_beyond_a_write_that_needs_a_damaged_table() {
    let mut scene = replay::without_persists();
    for key in ["c", "a", "d"] {
        scene.put(key).unwrap();
    }
    scene.cluster.crash(scene.node);
    scene.damage_table("a");
    let mut offline = OfflineCluster::default();
    offline.add(scene.node, Arc::new(scene.engine()), scene.recovered_log()).unwrap();
    assert!(["c", "d"].iter().all(|key| rescued_value(&offline, key).is_some()));
    assert_eq!(offline.lost_writes.len(), 1);
}

#[test]
fn leaderless_log_is_read_beyond_an_update_that_needs_a_damaged_table() {
    let mut scene = Scene::new(Protocol::Leaderless, 1);
    scene.cluster.persist(scene.node);
    scene.cluster.keeps_nothing = true;
    for key in ["a", "d"] {
        scene.put(key).unwrap();
    }
    scene.cluster.crash(scene.node);
    let tree = Tree::Current(scene.cluster.descriptor(SHARD).keyspace);
    scene.engine().damage_table(tree, &[&SHARD.0.to_be_bytes()[..], b"\0a"].concat());
    let mut offline = OfflineCluster::default();
    offline.add(scene.node, Arc::new(scene.engine()), scene.recovered_log()).unwrap();
    offline.merge_damaged_replicas();
    let Stored { state, engine } = &offline.leaderless[&SHARD];
    assert_eq!(state.get(&**engine, b"d").unwrap().versions().len(), 1);
    assert_eq!(offline.lost_writes.len(), 1);
}

#[test]
fn damaged_counter_does_not_end_the_list() {
    let mut scene = Scene::new(Protocol::Leaderless, 1);
    let tree = Tree::Current(scene.cluster.descriptor(SHARD).keyspace);
    scene.cluster.persist(scene.node);
    scene.cluster.crash(scene.node);
    let row = [&SHARD.0.to_be_bytes()[..], b"\x01hits"].concat();
    let mut batch = WriteBatch::new();
    batch.put(tree, row.clone(), vec![1; 2000]);
    scene.engine().write(batch).unwrap();
    scene.engine().damage_value(tree, &row);
    let mut offline = OfflineCluster::default();
    offline.add(scene.node, Arc::new(scene.engine()), scene.recovered_log()).unwrap();
    assert!(offline.merge_damaged_replicas().concat().contains("\"hits\" is damaged"));
    let Stored { state, engine } = &offline.leaderless[&SHARD];
    let all = ListQuery { start: Bytes::new(), end: KeyEnd::ToEnd, cursor: Bytes::new() };
    state.counters(&*engine.view(), &all).unwrap();
}

#[test]
fn write_that_needs_a_damaged_value_is_named() {
    let mut scene = replay::without_persists();
    scene.cluster.ask_leader(SHARD, &replay::conditional_put()).unwrap();
    scene.put("d").unwrap();
    scene.cluster.crash(scene.node);
    scene.damage();
    let mut offline = OfflineCluster::default();
    offline.add(scene.node, Arc::new(scene.engine()), scene.recovered_log()).unwrap();
    assert!(rescued_value(&offline, "d").is_some());
    assert_eq!(offline.lost_writes.len(), 1);
}
