//! Copies the intact replicas of a damaged engine into a new one.
//!
//! Without this, one flipped byte would cost a node all its replicas, including those that have no
//! other copy, or whose other copy is on a node with damage in a different shard.

use std::ops::Bound;

use atoll_base::ShardId;
use atoll_cluster::Protocol;
use atoll_state_machine::snapshot::{SpanReader, TreeSpan};
use atoll_state_machine::{SnapshotWriter, StateMachine};
use atoll_storage::{Engine, EngineError, Tree, WriteBatch};
use bytes::Bytes;

use super::{PREFIX, RecordsCopy, RecordsError, all_held, descriptor, held};
use crate::bootstrap::INITIAL_EPOCH;

const BATCH_BYTES: u64 = 1 << 20;

/// Fills the empty engine `new` from `old`. Returns the shards that could not be read; their
/// replicas start without state.
///
/// # Errors
/// When the replica records can't be read or `new` fails. It must then be discarded.
pub fn salvage(old: &dyn Engine, new: &dyn Engine) -> Result<Vec<ShardId>, RecordsError> {
    copy(old, new, vec![span(Tree::Meta, &[PREFIX], &[PREFIX + 1])])?;
    new.write(RecordsCopy::of(new.view().as_ref())?.restore())?;
    let mut lost = Vec::new();
    for (shard, (keys, _)) in all_held(new)? {
        let described = descriptor(new, shard)?;
        let is_leaderless = described.as_ref().is_some_and(|d| d.protocol == Protocol::Leaderless);
        let of_shard = |tree| shard_span(tree, shard);
        let mut spans = match is_leaderless {
            true => Tree::of_keyspace(keys.keyspace).map(of_shard).to_vec(),
            false => StateMachine::spans(shard, keys.keyspace, keys.range.clone()),
        };
        spans.retain(|(tree, _)| *tree != Tree::Meta);
        spans.push(of_shard(Tree::Meta));
        if SpanReader::new(old.view(), spans.clone()).read(u64::MAX, |_, _, _| {}).is_ok() {
            copy(old, new, spans)?;
            continue;
        }
        lost.push(shard);
        // A log with a split or merge must not be replayed: that would overwrite the other shard.
        let is_reshaped = held(new, shard)?.is_some();
        if !is_leaderless && described.is_some_and(|d| d.epoch > INITIAL_EPOCH || is_reshaped) {
            new.write(SnapshotWriter::new(shard, keys.keyspace, keys.range).begin())?;
        }
    }
    new.persist()?;
    Ok(lost)
}

/// The keys of `tree` that begin with the shard's id.
pub(crate) fn shard_span(tree: Tree, shard: ShardId) -> TreeSpan {
    span(tree, &shard.0.to_be_bytes(), &(shard.0 + 1).to_be_bytes())
}

fn span(tree: Tree, from: &[u8], to: &[u8]) -> TreeSpan {
    let [from, to] = [from, to].map(Bytes::copy_from_slice);
    (tree, (Bound::Included(from), Bound::Excluded(to)))
}

fn copy(old: &dyn Engine, new: &dyn Engine, spans: Vec<TreeSpan>) -> Result<(), EngineError> {
    let mut reader = SpanReader::new(old.view(), spans);
    while !reader.is_done() {
        let mut batch = WriteBatch::new();
        reader.read(BATCH_BYTES, |tree, key, value| _ = batch.put(tree, key.clone(), value))?;
        new.write(batch)?;
    }
    Ok(())
}
