//! Copies the intact replicas of a damaged engine into a new one.
//!
//! Without this, one flipped byte would cost a node all its replicas, including those that have no
//! other copy, or whose other copy is on a node with damage in a different shard.
//!
//! The caller frees the old files of copied replicas as the copy proceeds, so that it also fits on
//! a disk that is more than half full.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use atoll_base::ShardId;
use atoll_cluster::{Descriptor, Protocol};
use atoll_raft::{Member, Role};
use atoll_state_machine::snapshot::{SpanReader, TreeSpan};
use atoll_state_machine::{SnapshotWriter, StateMachine};
use atoll_storage::engine::{DamagedValue, KeyRange, is_empty_range};
use atoll_storage::{Engine, EngineError, Tree, WriteBatch};
use bytes::Bytes;

use super::{
    Held, INITIAL_EPOCH, PREFIX, RecordsCopy, RecordsError, all_held, descriptor, held, initial,
    membership,
};
use crate::knobs;

const READ_ATTEMPTS: u32 = 3;

/// Receives the shards that are durable in the new engine, the keys that the old one must keep, and
/// the keys that it has ceased to need since the last call.
pub type Checkpoint<'a> = dyn Fn(
        &BTreeSet<ShardId>,
        &[(Tree, KeyRange<'_>)],
        &[(Tree, KeyRange<'_>)],
    ) -> Result<(), EngineError>
    + 'a;

/// A replica of an engine.
struct StoredReplica {
    shard: ShardId,
    keys: Held,
    descriptor: Option<Descriptor>,
    /// Where the engine has its state.
    spans: Vec<TreeSpan>,
}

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
/// set of the last checkpoint. The only copy of a shard is moved even if some values are damaged.
/// `pause` is called before a replica is read again after an I/O error.
///
/// # Errors
/// When the replica records can't be read, or `new` or `checkpoint` fails.
pub fn salvage(
    old: &dyn Engine,
    new: &dyn Engine,
    mut copied: BTreeSet<ShardId>,
    pause: &dyn Fn(),
    checkpoint: &Checkpoint<'_>,
) -> Result<Vec<LostReplica>, RecordsError> {
    copy(SpanReader::new(old.view(), vec![span(Tree::Meta, &[PREFIX], &[PREFIX + 1])]), new)?;
    new.write(RecordsCopy::of(new.view().as_ref())?.restore())?;
    let mut replicas = stored_replicas(new)?;
    // In key order, since neighbors share tables.
    replicas.sort_by_key(|it| (it.keys.keyspace, it.keys.range.start.clone(), it.shard));
    let mut freed = BTreeSet::new();
    let mut checkpoint = |copied: &BTreeSet<ShardId>| {
        let others = replicas.iter().filter(|it| !copied.contains(&it.shard));
        let kept: Vec<_> = others.flat_map(|it| &it.spans).map(borrowed).collect();
        let is_new = |it: &&StoredReplica| copied.contains(&it.shard) && freed.insert(it.shard);
        let moved = replicas.iter().filter(is_new).flat_map(|it| &it.spans).map(borrowed);
        let moved: Vec<_> = moved.filter(|it| !kept.iter().any(|kept| overlap(it, kept))).collect();
        checkpoint(copied, &kept, &moved)
    };
    if !copied.is_empty() {
        // The interrupted run may not have freed the space.
        checkpoint(&copied)?;
    }
    let (mut lost, mut bytes) = (Vec::new(), 0);
    for replica in &replicas {
        if copied.contains(&replica.shard) {
            continue;
        }
        if !replica.is_readable(old, pause)? {
            lost.push(replica.mark_as_lost(new)?);
            continue;
        }
        // An interrupted run may have marked it as lost.
        clear(new, vec![shard_span(Tree::Meta, replica.shard)])?;
        bytes += copy(replica.reader(old)?, new)?;
        copied.insert(replica.shard);
        if bytes >= knobs::salvage_checkpoint_bytes() {
            new.persist()?;
            checkpoint(&copied)?;
            bytes = 0;
        }
    }
    new.persist()?;
    Ok(lost)
}

/// Groups values by the shards that store them.
pub(crate) fn damage_by_shard(
    engine: &dyn Engine,
    values: Vec<DamagedValue>,
) -> Result<BTreeMap<ShardId, Vec<DamagedValue>>, RecordsError> {
    let replicas = if values.is_empty() { Vec::new() } else { stored_replicas(engine)? };
    let mut by_shard = BTreeMap::<_, Vec<_>>::new();
    for value in values {
        if let Some(replica) = replicas.iter().find(|it| it.stores(&value)) {
            by_shard.entry(replica.shard).or_default().push(value);
        }
    }
    Ok(by_shard)
}

/// Where the engine has the state of each replica.
pub(crate) fn spans_by_shard(
    engine: &dyn Engine,
) -> Result<impl Iterator<Item = (ShardId, Vec<TreeSpan>)>, RecordsError> {
    Ok(stored_replicas(engine)?.into_iter().map(|it| (it.shard, it.spans)))
}

fn stored_replicas(engine: &dyn Engine) -> Result<Vec<StoredReplica>, RecordsError> {
    let mut replicas = Vec::new();
    for (shard, (keys, _)) in all_held(engine)? {
        let descriptor = descriptor(engine, shard)?;
        let of_shard = |tree| shard_span(tree, shard);
        let mut spans = match descriptor.as_ref().map(|it| it.protocol) {
            Some(Protocol::Leaderless) => Tree::of_keyspace(keys.keyspace).map(of_shard).to_vec(),
            _ => StateMachine::spans(shard, keys.keyspace, keys.range.clone()),
        };
        spans.retain(|(tree, _)| *tree != Tree::Meta);
        spans.push(of_shard(Tree::Meta));
        replicas.push(StoredReplica { shard, keys, descriptor, spans });
    }
    Ok(replicas)
}

impl StoredReplica {
    fn stores(&self, value: &DamagedValue) -> bool {
        let key = Bound::Included(&value.key[..]);
        self.spans.iter().any(|span| overlap(&borrowed(span), &(value.tree, (key, key))))
    }

    /// The members of its applied configuration. A descriptor may name a voter that has no data yet.
    fn members(&self, engine: &dyn Engine) -> Result<Vec<Member>, RecordsError> {
        let applied = membership(engine, self.shard)?.or(initial(engine, self.shard)?);
        let Some(applied) = applied.filter(|it| !it.members.is_empty()) else {
            let described = self.descriptor.iter().flat_map(|it| &it.members);
            return Ok(described.map(|it| Member { node: it.node, role: it.role }).collect());
        };
        let members = applied.outgoing.unwrap_or(applied.members);
        Ok(members.into_iter().map(|(node, role)| Member { node, role }).collect())
    }

    /// Reads all of its state. An I/O error that lasts counts as damage.
    fn is_readable(&self, old: &dyn Engine, pause: &dyn Fn()) -> Result<bool, RecordsError> {
        for _ in 0..READ_ATTEMPTS {
            match self.reader(old)?.read(u64::MAX, |_, _, _| {}) {
                Ok(_) => return Ok(true),
                Err(error) if error.is_io_error() => pause(),
                Err(error) if error.is_damage() => break,
                Err(error) => return Err(error.into()),
            }
        }
        Ok(false)
    }

    /// Reads its state from the damaged engine (DAMAGE-6).
    fn reader(&self, old: &dyn Engine) -> Result<SpanReader, RecordsError> {
        let mut reader = SpanReader::new(old.view(), self.spans.clone());
        let has_data = |role: &Role| *role != Role::Witness;
        let described = self.descriptor.iter().flat_map(|it| &it.members).map(|it| it.role);
        let applied = self.members(old)?.into_iter().map(|it| it.role);
        if described.filter(has_data).count() == 1 && applied.filter(has_data).count() == 1 {
            reader.give_up_damaged_values();
        }
        Ok(reader)
    }

    fn mark_as_lost(&self, new: &dyn Engine) -> Result<LostReplica, RecordsError> {
        let Self { shard, keys, descriptor, spans } = self;
        let members = descriptor.iter().flat_map(|it| &it.members);
        let described = members.filter(|it| it.role == Role::Voter).count();
        let applied = self.members(new)?.iter().filter(|it| it.role == Role::Voter).count();
        let is_last_copy = described == 1 || applied == 1;
        // An interrupted run may have copied a part.
        clear(new, spans.clone())?;
        // A log with a split or merge must not be replayed: that would overwrite the other shard.
        let is_reshaped = held(new, *shard)?.is_some();
        let strict = descriptor.as_ref().filter(|it| it.protocol != Protocol::Leaderless);
        if strict.is_some_and(|it| it.epoch > INITIAL_EPOCH || is_reshaped) {
            new.write(SnapshotWriter::new(*shard, keys.keyspace, keys.range.clone()).begin())?;
        }
        Ok(LostReplica { shard: *shard, is_last_copy })
    }
}

fn overlap((tree, one): &(Tree, KeyRange<'_>), (other_tree, other): &(Tree, KeyRange<'_>)) -> bool {
    tree == other_tree && !is_empty_range(&(one.0, other.1)) && !is_empty_range(&(other.0, one.1))
}

pub(crate) fn borrowed((tree, (from, to)): &TreeSpan) -> (Tree, KeyRange<'_>) {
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
fn copy(mut reader: SpanReader, new: &dyn Engine) -> Result<u64, EngineError> {
    let mut bytes = 0;
    while !reader.is_done() {
        let mut batch = WriteBatch::new();
        reader.read(knobs::salvage_batch_bytes(), |tree, key, value| {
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
        reader.read(knobs::salvage_batch_bytes(), |tree, key, _| {
            _ = batch.delete(tree, key.clone())
        })?;
        engine.write(batch)?;
    }
    Ok(())
}
