//! The records that a lane stores about its replicas, in `Tree::Meta`.
//!
//! A key is `fe`, the shard id and a letter. (State machine records start with the big-endian shard
//! id, so never with `fe`.) The letters are `d`: descriptor, `m`: applied configuration, `f`:
//! initial configuration, `g`: replica tombstone, `w`: a witness's applied position, `s`: last
//! entry of the latest installed snapshot, `r`: key range, if it may differ from the descriptor's,
//! `v`: the replica's configuration in an engine that was lost. Formats: `docs/formats/replica.md`.

mod copy;
mod salvage;

use std::collections::BTreeMap;
use std::fmt::Display;
use std::ops::Bound;

use atoll_api::KeyRange;
use atoll_base::codec::{DecodeError, Reader, Writer, unknown};
use atoll_base::ordkey::{KeyReader, KeyWriter, prefix_end};
use atoll_base::{Epoch, KeyspaceId, LogIndex, ShardId, Term};
use atoll_cluster::Descriptor;
use atoll_cluster::catalog::{Record, RecordKey, ShardRecord};
use atoll_raft::Membership;
use atoll_storage::{Direction, Engine, EngineError, ReadView, Tree, WriteBatch};
use bytes::Bytes;

pub use copy::RecordsCopy;
pub use salvage::{Checkpoint, LostReplica, salvage};
pub(crate) use salvage::{borrowed, damage_by_shard, shard_span, spans_by_shard};

const PREFIX: u8 = 0xfe;
const DESCRIPTOR: u8 = b'd';
const MEMBERSHIP: u8 = b'm';
const INITIAL: u8 = b'f';
const FORMER: u8 = b'v';
const TOMBSTONE: u8 = b'g';
const TOMBSTONE_VERSION: u8 = 1;
const WITNESS: u8 = b'w';
const INSTALLED: u8 = b's';
const RANGE: u8 = b'r';
const LOST_SECTION: u8 = b'l';
const LOST_SECTION_VERSION: u8 = 1;
const RANGE_VERSION: u8 = 1;
const PLACE_VERSION: u8 = 1;

/// Why a replica's records can't be used.
#[derive(Debug, thiserror::Error)]
pub enum RecordsError {
    /// The engine failed.
    #[error("replica records can't be read")]
    Engine(#[from] EngineError),
    /// This build can't decode a record.
    #[error("replica record of shard {shard} can't be read: {reason}")]
    Damaged {
        /// The record's shard.
        shard: ShardId,
        /// The cause.
        reason: String,
    },
}

/// Whether `key` belongs to these records or to the catalog. A node can't run without them.
#[must_use]
pub fn is_essential(tree: Tree, key: &[u8]) -> bool {
    match tree {
        Tree::Meta => key.first() == Some(&PREFIX),
        _ => tree == Tree::Current(KeyspaceId::SYSTEM),
    }
}

fn key(shard: ShardId, letter: u8) -> Vec<u8> {
    KeyWriter::with_capacity(10).u8(PREFIX).u64(shard.0).u8(letter).finish()
}

/// Reads and decodes the record of `shard` under `key`, if there is one.
pub(crate) fn read<T>(
    engine: &dyn Engine,
    shard: ShardId,
    key: &[u8],
    decode: impl FnOnce(Bytes) -> Result<T, DecodeError>,
) -> Result<Option<T>, RecordsError> {
    engine.get(Tree::Meta, key)?.map(decode).transpose().map_err(|error| damaged(shard, &error))
}

pub(crate) fn damaged(shard: ShardId, reason: &dyn Display) -> RecordsError {
    RecordsError::Damaged { shard, reason: reason.to_string() }
}

pub(crate) fn put_descriptor(batch: &mut WriteBatch, descriptor: &Descriptor) {
    let record = ShardRecord { descriptor: descriptor.clone(), unknown: Bytes::new() };
    let value = Record::Shard(record).encode();
    batch.put(Tree::Meta, key(descriptor.shard, DESCRIPTOR), value);
}

pub(crate) fn remove_descriptor(batch: &mut WriteBatch, shard: ShardId) {
    batch.delete(Tree::Meta, key(shard, DESCRIPTOR));
}

pub(crate) fn put_membership(batch: &mut WriteBatch, shard: ShardId, encoded: &Bytes) {
    batch.put(Tree::Meta, key(shard, MEMBERSHIP), encoded.clone());
}

pub(crate) fn remove(batch: &mut WriteBatch, shard: ShardId) {
    batch.delete(Tree::Meta, key(shard, DESCRIPTOR));
    remove_former(batch, shard);
    remove_witness(batch, shard);
    batch.delete(Tree::Meta, key(shard, INSTALLED));
    remove_configurations(batch, shard);
    batch.delete(Tree::Meta, key(shard, RANGE));
}

/// Deletes the configuration that the replica had in an engine that was lost.
pub(crate) fn remove_former(batch: &mut WriteBatch, shard: ShardId) {
    batch.delete(Tree::Meta, key(shard, FORMER));
}

/// Deletes the applied and the initial configuration.
pub(crate) fn remove_configurations(batch: &mut WriteBatch, shard: ShardId) {
    batch.delete(Tree::Meta, key(shard, MEMBERSHIP));
    batch.delete(Tree::Meta, key(shard, INITIAL));
}

/// The key range that a replica holds. It differs from the descriptor's during a split or merge.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Held {
    pub(crate) keyspace: KeyspaceId,
    pub(crate) range: KeyRange,
    /// The epoch of the last applied split, or zero.
    pub(crate) split_at: Epoch,
}

impl Held {
    /// The descriptor's range.
    pub(crate) fn described(descriptor: &Descriptor) -> Self {
        Self { keyspace: descriptor.keyspace, range: descriptor.range(), split_at: Epoch::ZERO }
    }

    /// An empty range, for a witness: it can't apply splits or merges, and needs no keys.
    pub(crate) fn emptied(&self) -> Self {
        let start = self.range.start.clone();
        Self { range: KeyRange { end: Some(start.clone()), start }, ..*self }
    }

    fn encode(&self) -> Bytes {
        let mut w = Writer::default();
        w.u8(RANGE_VERSION).varint(u64::from(self.keyspace.0)).bytes(&self.range.start);
        match &self.range.end {
            None => w.u8(0),
            Some(end) => w.u8(1).bytes(end),
        };
        w.varint(self.split_at.0);
        Bytes::from(w.finish())
    }

    fn decode(bytes: Bytes) -> Result<Self, DecodeError> {
        let mut r = Reader::new(bytes);
        r.version(RANGE_VERSION, "range version")?;
        let keyspace = r.varint("range keyspace")?;
        let keyspace = u32::try_from(keyspace).map_err(|_| unknown("range keyspace", keyspace))?;
        let start = r.bytes("range start")?;
        let end = match r.u8("range end")? {
            0 => None,
            _ => Some(r.bytes("range end")?),
        };
        let (range, split_at) = (KeyRange { start, end }, Epoch(r.varint("range epoch")?));
        Ok(Self { keyspace: KeyspaceId(keyspace), range, split_at })
    }
}

pub(crate) fn put_held(batch: &mut WriteBatch, shard: ShardId, held: &Held) {
    batch.put(Tree::Meta, key(shard, RANGE), held.encode());
}

/// The recorded range of `shard`, if any.
pub(crate) fn held(engine: &dyn Engine, shard: ShardId) -> Result<Option<Held>, RecordsError> {
    read(engine, shard, &key(shard, RANGE), Held::decode)
}

/// Releases the range of `shard` after its keys are deleted.
pub(crate) fn remove_held(batch: &mut WriteBatch, shard: ShardId) {
    batch.delete(Tree::Meta, key(shard, RANGE));
}

/// The range of each local replica, and whether it has a descriptor. A replica that is being
/// deleted counts until its keys are deleted.
pub(crate) fn all_held(
    engine: &dyn Engine,
) -> Result<BTreeMap<ShardId, (Held, bool)>, RecordsError> {
    let mut all = BTreeMap::new();
    // One view: other lanes pass keys from shard to shard.
    let view = engine.view();
    each(view.as_ref(), DESCRIPTOR, |shard, value| {
        all.insert(shard, (Held::described(&decode_descriptor(shard, &value)?), true));
        Ok(())
    })?;
    each(view.as_ref(), RANGE, |shard, value| {
        let held = Held::decode(value).map_err(|error| damaged(shard, &error))?;
        let is_described = all.contains_key(&shard);
        all.insert(shard, (held, is_described));
        Ok(())
    })?;
    Ok(all)
}

/// Finds a local replica other than `shard` whose range overlaps `wanted`.
pub(crate) fn holder(
    engine: &dyn Engine,
    shard: ShardId,
    wanted: &Held,
) -> Result<Option<ShardId>, RecordsError> {
    let meets = |other: &Held| {
        other.keyspace == wanted.keyspace && other.range.intersection(&wanted.range).is_some()
    };
    let all = all_held(engine)?;
    Ok(all.into_iter().find(|(id, (held, _))| *id != shard && meets(held)).map(|(id, _)| id))
}

/// Stores the initial configuration, which may be in no log entry or later descriptor.
pub(crate) fn put_initial(batch: &mut WriteBatch, shard: ShardId, initial: &Membership) {
    batch.put(Tree::Meta, key(shard, INITIAL), initial.encode());
}

/// Whether a descriptor of `shard` is stored.
pub(crate) fn is_described(engine: &dyn Engine, shard: ShardId) -> Result<bool, EngineError> {
    Ok(engine.get(Tree::Meta, &key(shard, DESCRIPTOR))?.is_some())
}

/// Marks the replica as a witness and stores its last applied entry.
pub(crate) fn put_witness(batch: &mut WriteBatch, shard: ShardId, index: LogIndex, term: Term) {
    put_place(batch, key(shard, WITNESS), index, term);
}

pub(crate) fn remove_witness(batch: &mut WriteBatch, shard: ShardId) {
    batch.delete(Tree::Meta, key(shard, WITNESS));
}

/// The last applied entry of a witness; `None` for other replicas.
pub(crate) fn witness(
    engine: &dyn Engine,
    shard: ShardId,
) -> Result<Option<(LogIndex, Term)>, RecordsError> {
    place(engine, shard, WITNESS)
}

/// Records the last entry of an installed snapshot. The log must restart after it.
pub(crate) fn put_installed(batch: &mut WriteBatch, shard: ShardId, index: LogIndex, term: Term) {
    put_place(batch, key(shard, INSTALLED), index, term);
}

/// The last entry of the latest installed snapshot, if any.
pub(crate) fn installed(
    engine: &dyn Engine,
    shard: ShardId,
) -> Result<Option<(LogIndex, Term)>, RecordsError> {
    place(engine, shard, INSTALLED)
}

fn put_place(batch: &mut WriteBatch, key: Vec<u8>, index: LogIndex, term: Term) {
    let mut w = Writer::with_capacity(20);
    w.u8(PLACE_VERSION).varint(index.0).varint(term.0);
    batch.put(Tree::Meta, key, Bytes::from(w.finish()));
}

/// Reads the log position recorded under `letter`.
fn place(
    engine: &dyn Engine,
    shard: ShardId,
    letter: u8,
) -> Result<Option<(LogIndex, Term)>, RecordsError> {
    read(engine, shard, &key(shard, letter), |bytes| {
        let mut r = Reader::new(bytes);
        r.version(PLACE_VERSION, "version of a log position")?;
        let index = LogIndex(r.varint("index of a log position")?);
        Ok((index, Term(r.varint("term of a log position")?)))
    })
}

/// Calls `take` for every record under `letter`.
fn each(
    view: &dyn ReadView,
    letter: u8,
    mut take: impl FnMut(ShardId, Bytes) -> Result<(), RecordsError>,
) -> Result<(), RecordsError> {
    let end = prefix_end(&[PREFIX]).expect("fe is not the last byte");
    let range = (Bound::Included(&[PREFIX][..]), Bound::Excluded(end.as_slice()));
    for pair in view.scan(Tree::Meta, range, Direction::Forward) {
        let (name, value) = pair?;
        let mut reader = KeyReader::new(&name);
        let (_, shard, found) = (reader.u8(), reader.u64(), reader.u8());
        if found == Some(letter) {
            take(ShardId(shard.unwrap_or(0)), value)?;
        }
    }
    Ok(())
}

/// The descriptors of all replicas that this node has.
///
/// # Errors
/// [`RecordsError`] if they can't be read.
pub fn descriptors(engine: &dyn Engine) -> Result<Vec<Descriptor>, RecordsError> {
    let mut found = Vec::new();
    each(engine.view().as_ref(), DESCRIPTOR, |shard, value| {
        found.push(decode_descriptor(shard, &value)?);
        Ok(())
    })?;
    Ok(found)
}

/// The descriptor of this node's replica of `shard`, or of its remnant after a merge.
pub(crate) fn descriptor(
    engine: &dyn Engine,
    shard: ShardId,
) -> Result<Option<Descriptor>, RecordsError> {
    let value = engine.get(Tree::Meta, &key(shard, DESCRIPTOR))?;
    value.map(|value| decode_descriptor(shard, &value)).transpose()
}

fn decode_descriptor(shard: ShardId, value: &Bytes) -> Result<Descriptor, RecordsError> {
    match Record::decode(&RecordKey::Shard(shard).to_bytes(), value) {
        Ok(Some(Record::Shard(record))) => Ok(record.descriptor),
        Ok(_) => Err(damaged(shard, &"it is of another kind")),
        Err(error) => Err(damaged(shard, &error)),
    }
}

/// The last applied configuration of `shard`, if any.
pub(crate) fn membership(
    engine: &dyn Engine,
    shard: ShardId,
) -> Result<Option<Membership>, RecordsError> {
    read_membership(engine, shard, MEMBERSHIP)
}

/// The initial configuration of `shard`, if this node was in it.
pub(crate) fn initial(
    engine: &dyn Engine,
    shard: ShardId,
) -> Result<Option<Membership>, RecordsError> {
    read_membership(engine, shard, INITIAL)
}

/// If a lost engine had a replica of `shard`: its configuration there, which may be empty.
pub(crate) fn former(
    engine: &dyn Engine,
    shard: ShardId,
) -> Result<Option<Membership>, RecordsError> {
    match engine.get(Tree::Meta, &key(shard, FORMER))? {
        Some(bytes) if bytes.is_empty() => Ok(Some(Membership::default())),
        _ => read_membership(engine, shard, FORMER),
    }
}

fn read_membership(
    engine: &dyn Engine,
    shard: ShardId,
    letter: u8,
) -> Result<Option<Membership>, RecordsError> {
    let Some(bytes) = engine.get(Tree::Meta, &key(shard, letter))? else { return Ok(None) };
    Membership::decode(&bytes).map(Some).map_err(|error| damaged(shard, &error))
}

/// Prevents descriptors up to `epoch` from recreating the replica.
pub(crate) fn put_replica_tombstone(batch: &mut WriteBatch, shard: ShardId, epoch: Epoch) {
    let mut w = Writer::with_capacity(8);
    w.u8(TOMBSTONE_VERSION).varint(epoch.0);
    batch.put(Tree::Meta, key(shard, TOMBSTONE), Bytes::from(w.finish()));
}

pub(crate) fn remove_replica_tombstone(batch: &mut WriteBatch, shard: ShardId) {
    batch.delete(Tree::Meta, key(shard, TOMBSTONE));
}

/// Whether this node has a replica of `shard`, or has yet to delete what is left of one.
///
/// # Errors
/// [`RecordsError`] if the records can't be read.
pub fn has_remains(engine: &dyn Engine, shard: ShardId) -> Result<bool, RecordsError> {
    Ok(is_described(engine, shard)? || held(engine, shard)?.is_some())
}

/// Deletes the replica tombstones of the shards of which no descriptor can arrive any more.
///
/// # Errors
/// [`RecordsError`] if the engine fails.
pub fn delete_tombstones(
    engine: &dyn Engine,
    is_forgotten: impl Fn(ShardId) -> bool,
) -> Result<(), RecordsError> {
    let mut batch = WriteBatch::new();
    each(engine.view().as_ref(), TOMBSTONE, |shard, _| {
        if is_forgotten(shard) {
            remove_replica_tombstone(&mut batch, shard);
        }
        Ok(())
    })?;
    if batch.is_empty() { Ok(()) } else { Ok(engine.write(batch)?) }
}

/// The epoch at which this node left the group of `shard`.
pub(crate) fn replica_tombstone(
    engine: &dyn Engine,
    shard: ShardId,
) -> Result<Option<Epoch>, RecordsError> {
    read(engine, shard, &key(shard, TOMBSTONE), |bytes| {
        let mut r = Reader::new(bytes);
        r.version(TOMBSTONE_VERSION, "tombstone version")?;
        r.varint("tombstone epoch").map(Epoch)
    })
}

/// Records durably that this node's log has lost a section of unknown shards. The log itself
/// reports that only until it recycles the segment.
pub(crate) fn persist_lost_section(engine: &dyn Engine) -> Result<(), RecordsError> {
    if !has_lost_section(engine)? {
        let mut batch = WriteBatch::new();
        batch.put(Tree::Meta, key(ShardId(0), LOST_SECTION), vec![LOST_SECTION_VERSION]);
        engine.write(batch)?;
        engine.persist()?;
    }
    Ok(())
}

/// Records durably that the whole log is lost, so that every replica here counts as having lost its
/// votes. Call it before a new log is created.
///
/// # Errors
/// When the engine fails.
pub fn persist_lost_log(engine: &dyn Engine) -> Result<(), RecordsError> {
    engine.write(RecordsCopy::of(engine.view().as_ref())?.restore())?;
    persist_lost_section(engine)?;
    Ok(engine.persist()?)
}

/// Whether this node's log has ever lost a section of unknown shards.
pub(crate) fn has_lost_section(engine: &dyn Engine) -> Result<bool, RecordsError> {
    Ok(engine.get(Tree::Meta, &key(ShardId(0), LOST_SECTION))?.is_some())
}

/// Deletes the shard's metadata. The keyspace's trees are dropped separately.
pub(crate) fn erase_shard_records(shard: ShardId, batch: &mut WriteBatch) {
    let (from, to) = (shard.0.to_be_bytes(), (shard.0 + 1).to_be_bytes());
    batch.delete_range(Tree::Meta, from.to_vec(), Some(Bytes::copy_from_slice(&to)));
}

/// The epoch of a shard's first descriptor.
pub(crate) const INITIAL_EPOCH: Epoch = Epoch(1);

#[cfg(test)]
mod tests {
    use atoll_storage::MemEngine;

    use super::*;

    #[test]
    fn lost_section_record_is_durable_and_has_the_documented_bytes() {
        let engine = MemEngine::default();
        persist_lost_section(&engine).unwrap();
        engine.crash_to_persisted();
        let name = [0xfe, 0, 0, 0, 0, 0, 0, 0, 0, b'l'];
        assert_eq!(engine.get(Tree::Meta, &name).unwrap().unwrap()[..], [1]);
    }

    #[test]
    fn a_witness_record_has_the_documented_bytes() {
        let engine = MemEngine::default();
        let shard = ShardId(7);
        let mut batch = WriteBatch::new();
        put_witness(&mut batch, shard, LogIndex(300), Term(5));
        engine.write(batch).expect("in-memory write");
        let name = [0xfe, 0, 0, 0, 0, 0, 0, 0, 7, b'w'];
        let bytes = engine.get(Tree::Meta, &name).expect("in-memory read").expect("it is there");
        assert_eq!(bytes[..], [1, 0xac, 0x02, 5]);
        let read = witness(&engine, shard).expect("it can be read");
        assert_eq!(read, Some((LogIndex(300), Term(5))));
        let mut batch = WriteBatch::new();
        remove(&mut batch, shard);
        engine.write(batch).expect("in-memory write");
        assert_eq!(witness(&engine, shard).expect("it can be read"), None);
    }

    #[test]
    fn fuzz_replica_records() {
        atoll_fuzz::check(Held::decode);
        let (engine, shard) = (MemEngine::default(), ShardId(2));
        let store = |letter, bytes| {
            let mut batch = WriteBatch::new();
            batch.put(Tree::Meta, key(shard, letter), bytes);
            engine.write(batch).unwrap();
        };
        atoll_fuzz::check(|bytes| {
            store(WITNESS, bytes);
            witness(&engine, shard)
        });
        atoll_fuzz::check(|bytes| {
            store(TOMBSTONE, bytes);
            replica_tombstone(&engine, shard)
        });
    }
}
