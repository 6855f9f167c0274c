//! What a backup from the data folder gets of a damaged only copy.

use std::sync::Arc;

use atoll_node::offline::{OfflineCluster, Stored};
use atoll_storage::{LogOptions, LogWriter, Recovered};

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
