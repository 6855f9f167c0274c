//! After a workload is undone and its history has gone, a node stores a few records per replica.

use std::collections::BTreeMap;
use std::ops::Bound;

use atoll_base::{KeyspaceId, ShardId};
use atoll_cluster::Catalog;
use atoll_storage::{Direction, Engine, Tree};

/// The state, limits, counters and shape of a shard, the lists of its history, its last change, and
/// the settings of the workloads' semaphores.
const RECORDS_PER_REPLICA: usize = 12;
/// The tags of the records that have a limit of their own, and go later than a run ends: sessions
/// after an hour, and fencing marks when there are thousands (`docs/formats/commands.md`).
const BOUNDED_TAGS: [u8; 7] = [3, 4, 12, 13, 27, 29, 32];

/// Describes what `engine` holds beyond the constant size of its `replicas`. Each has one key.
pub(crate) fn excess(
    engine: &dyn Engine,
    catalog: &Catalog,
    replicas: &BTreeMap<ShardId, KeyspaceId>,
) -> Option<String> {
    let view = engine.view();
    let keys = |tree| {
        let pairs = view.scan(tree, (Bound::Unbounded, Bound::Unbounded), Direction::Forward);
        pairs.map(|pair| pair.expect("an engine in memory can be read").0)
    };
    let is_emptied = |keyspace| {
        let record = catalog.keyspaces().find(|it| it.id == keyspace);
        keyspace != KeyspaceId::SYSTEM && record.is_none_or(|it| !it.protocol.is_hashed())
    };
    for id in
        (1..catalog.next_ids()?.record.keyspace.0).map(KeyspaceId).filter(|it| is_emptied(*it))
    {
        let shards = replicas.values().filter(|it| **it == id).count();
        for (tree, max) in
            [(Tree::Current(id), shards), (Tree::History(id), shards), (Tree::Messages(id), 0)]
        {
            if let Some(key) = keys(tree).nth(max) {
                return Some(format!("more than {max} records in {tree:?}, such as {key:?}"));
            }
        }
    }
    let mut tags: BTreeMap<ShardId, Vec<u8>> = BTreeMap::new();
    for key in keys(Tree::Meta) {
        // The records of the node begin with other bytes than zero.
        if let Some((shard @ [0, ..], [tag, ..])) = key.split_first_chunk::<8>() {
            tags.entry(ShardId(u64::from_be_bytes(*shard))).or_default().push(*tag);
        }
    }
    tags.into_iter().find_map(|(shard, mut tags)| {
        let keyspace = catalog.live_shard(shard).map(|it| it.keyspace);
        let is_held = replicas.contains_key(&shard);
        let max = if is_held { RECORDS_PER_REPLICA } else { 0 };
        if is_held && tags.len() > max {
            // Allowed by docs/design/bounds.md: "after an hour without use"
            atoll_base::cov_mark!("exempt: sessions and fencing marks outlast a run");
            tags.retain(|tag| !BOUNDED_TAGS.contains(tag));
        }
        (keyspace.is_none_or(is_emptied) && tags.len() > max)
            .then(|| format!("more than {max} records of shard {shard}, with the tags {tags:?}"))
    })
}
