//! Copies the intact replicas of a damaged engine into a new one.
//!
//! Without this, one flipped byte would cost a node all its replicas, including those that have no
//! other copy, or whose other copy is on a node with damage in a different shard.
//!
//! The caller frees the old files of copied replicas as the copy proceeds, so that it also fits on
//! a disk that is more than half full.

use std::collections::BTreeSet;
use std::ops::Bound;

use atoll_base::ShardId;
use atoll_cluster::Protocol;
use atoll_raft::Role;
use atoll_state_machine::snapshot::{SpanReader, TreeSpan};
use atoll_state_machine::{SnapshotWriter, StateMachine};
use atoll_storage::engine::KeyRange;
use atoll_storage::{Engine, EngineError, Tree, WriteBatch};
use bytes::Bytes;

use super::{INITIAL_EPOCH, PREFIX, RecordsCopy, RecordsError, all_held, descriptor, held};

const BATCH_BYTES: u64 = 1 << 20;
/// Bytes that are copied between two checkpoints, at least.
const CHECKPOINT_BYTES: u64 = 16 << 20;

/// Receives the shards that are durable in the new engine, and the keys that the old one must keep.
pub type Checkpoint<'a> =
    dyn Fn(&BTreeSet<ShardId>, &[(Tree, KeyRange<'_>)]) -> Result<(), EngineError> + 'a;

/// A replica that could not be read. It starts without state.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct LostReplica {
    /// Its shard.
    pub shard: ShardId,
    /// No other node has a copy.
    pub is_last_copy: bool,
}

/// Fills `new` from `old`. `copied` is empty for an empty `new`; after an interruption it is the
/// set of the last checkpoint.
///
/// # Errors
/// When the replica records can't be read, or `new` or `checkpoint` fails.
pub fn salvage(
    old: &dyn Engine,
    new: &dyn Engine,
    mut copied: BTreeSet<ShardId>,
    checkpoint: &Checkpoint<'_>,
) -> Result<Vec<LostReplica>, RecordsError> {
    copy(old, new, vec![span(Tree::Meta, &[PREFIX], &[PREFIX + 1])])?;
    new.write(RecordsCopy::of(new.view().as_ref())?.restore())?;
    let mut replicas = Vec::new();
    for (shard, (keys, _)) in all_held(new)? {
        let described = descriptor(new, shard)?;
        let of_shard = |tree| shard_span(tree, shard);
        let mut spans = match described.as_ref().map(|it| it.protocol) {
            Some(Protocol::Leaderless) => Tree::of_keyspace(keys.keyspace).map(of_shard).to_vec(),
            _ => StateMachine::spans(shard, keys.keyspace, keys.range.clone()),
        };
        spans.retain(|(tree, _)| *tree != Tree::Meta);
        spans.push(of_shard(Tree::Meta));
        replicas.push((shard, keys, described, spans));
    }
    // In key order, since neighbors share tables.
    replicas.sort_by_key(|(shard, keys, ..)| (keys.keyspace, keys.range.start.clone(), *shard));
    let checkpoint = |copied: &BTreeSet<ShardId>| {
        let others = replicas.iter().filter(|(shard, ..)| !copied.contains(shard));
        let kept: Vec<_> = others.flat_map(|(.., spans)| spans).map(borrowed).collect();
        checkpoint(copied, &kept)
    };
    if !copied.is_empty() {
        // The interrupted run may not have freed the space.
        checkpoint(&copied)?;
    }
    let (mut lost, mut bytes) = (Vec::new(), 0);
    for (shard, keys, described, spans) in &replicas {
        let shard = *shard;
        if copied.contains(&shard) {
            continue;
        }
        if SpanReader::new(old.view(), spans.clone()).read(u64::MAX, |_, _, _| {}).is_err() {
            let members = described.iter().flat_map(|it| &it.members);
            let is_last_copy = members.filter(|it| it.role == Role::Voter).count() == 1;
            // An interrupted run may have copied a part.
            clear(new, spans.clone())?;
            lost.push(LostReplica { shard, is_last_copy });
            // A log with a split or merge must not be replayed: that would overwrite the other shard.
            let is_reshaped = held(new, shard)?.is_some();
            let strict = described.as_ref().filter(|it| it.protocol != Protocol::Leaderless);
            if strict.is_some_and(|it| it.epoch > INITIAL_EPOCH || is_reshaped) {
                new.write(SnapshotWriter::new(shard, keys.keyspace, keys.range.clone()).begin())?;
            }
            continue;
        }
        // An interrupted run may have marked it as lost.
        clear(new, vec![shard_span(Tree::Meta, shard)])?;
        bytes += copy(old, new, spans.clone())?;
        copied.insert(shard);
        if bytes >= CHECKPOINT_BYTES {
            new.persist()?;
            checkpoint(&copied)?;
            bytes = 0;
        }
    }
    new.persist()?;
    Ok(lost)
}

fn borrowed((tree, (from, to)): &TreeSpan) -> (Tree, KeyRange<'_>) {
    (*tree, (from.as_ref().map(|key| &key[..]), to.as_ref().map(|key| &key[..])))
}

/// The keys of `tree` that begin with the shard's id.
pub(crate) fn shard_span(tree: Tree, shard: ShardId) -> TreeSpan {
    span(tree, &shard.0.to_be_bytes(), &(shard.0 + 1).to_be_bytes())
}

fn span(tree: Tree, from: &[u8], to: &[u8]) -> TreeSpan {
    let [from, to] = [from, to].map(Bytes::copy_from_slice);
    (tree, (Bound::Included(from), Bound::Excluded(to)))
}

/// Returns the bytes copied.
fn copy(old: &dyn Engine, new: &dyn Engine, spans: Vec<TreeSpan>) -> Result<u64, EngineError> {
    let (mut reader, mut bytes) = (SpanReader::new(old.view(), spans), 0);
    while !reader.is_done() {
        let mut batch = WriteBatch::new();
        reader.read(BATCH_BYTES, |tree, key, value| {
            bytes += (key.len() + value.len()) as u64;
            batch.put(tree, key.clone(), value);
        })?;
        new.write(batch)?;
    }
    Ok(bytes)
}

fn clear(engine: &dyn Engine, spans: Vec<TreeSpan>) -> Result<(), EngineError> {
    let mut reader = SpanReader::new(engine.view(), spans);
    while !reader.is_done() {
        let mut batch = WriteBatch::new();
        reader.read(BATCH_BYTES, |tree, key, _| _ = batch.delete(tree, key.clone()))?;
        engine.write(batch)?;
    }
    Ok(())
}
