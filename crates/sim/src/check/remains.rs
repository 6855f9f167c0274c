//! At rest, a node stores nothing of a shard of which it has no replica, except for a tombstone.
//!
//! Source: the keys in `docs/formats/replica.md`, and `atoll_node::lane::retire`.

use std::collections::BTreeSet;
use std::ops::Bound;

use atoll_base::{KeyspaceId, ShardId};
use atoll_cluster::Catalog;
use atoll_node::Lane;
use atoll_storage::{Direction, Engine, Tree};

/// The first byte of a replica's records, and of the chunks of a snapshot that it has staged.
const REPLICA: u8 = 0xfe;
const STAGED: u8 = 0xfd;
/// The last byte of the key of a replica's tombstone.
const TOMBSTONE: u8 = b'g';

/// Describes something in `engine` that belongs to no replica of the `lanes`.
pub(crate) fn in_engine(engine: &dyn Engine, catalog: &Catalog, lanes: &[&Lane]) -> Option<String> {
    let view = engine.view();
    let keys = |tree| {
        let pairs = view.scan(tree, (Bound::Unbounded, Bound::Unbounded), Direction::Forward);
        pairs.map(|pair| pair.expect("an engine in memory can be read").0)
    };
    let shards = shards_of(lanes);
    let is_left = |key: &[u8]| {
        let shard = |bytes: &[u8]| bytes.first_chunk().map(|it| ShardId(u64::from_be_bytes(*it)));
        // The records of the node itself have the shard 0.
        let is_foreign = |it: ShardId| it != ShardId(0) && !shards.contains(&it);
        match key {
            [STAGED, ..] => true,
            [REPLICA, .., TOMBSTONE] => false,
            [REPLICA, rest @ ..] => shard(rest).is_some_and(is_foreign),
            _ => shard(key).is_some_and(is_foreign),
        }
    };
    if let Some(key) = keys(Tree::Meta).find(|key| is_left(key)) {
        return Some(format!("the record {key:?}"));
    }
    // Without an operator the catalog is empty, and no replica ever leaves.
    let keyspaces = (1..catalog.next_ids()?.record.keyspace.0).map(KeyspaceId);
    let ranges = Vec::from_iter(lanes.iter().flat_map(|lane| lane.ranges()));
    keyspaces.into_iter().find_map(|id| {
        let mut live = shards.iter().filter_map(|shard| catalog.live_shard(*shard));
        let leaderless = live.any(|it| it.keyspace == id && it.protocol.is_hashed());
        let own = Vec::from_iter(ranges.iter().filter(|(_, keyspace, _)| *keyspace == id));
        if leaderless {
            None
        } else if own.is_empty() {
            let first = |tree| keys(tree).next().map(|key| format!("{key:?} in {tree:?}"));
            Tree::of_keyspace(id).into_iter().find_map(first)
        } else {
            let is_held = |key: &[u8]| own.iter().any(|(.., range)| range.contains(key));
            let key = keys(Tree::Current(id)).find(|key| !is_held(key))?;
            Some(format!("the key {key:?} of keyspace {id}"))
        }
    })
}

/// The shards of which the `lanes` have a replica, of any protocol.
pub(crate) fn shards_of(lanes: &[&Lane]) -> BTreeSet<ShardId> {
    lanes.iter().flat_map(|lane| lane.statuses()).map(|status| status.shard).collect()
}
