//! A copy of the replica records that must outlive the engine, for the driver to keep beside it.
//!
//! The log of a node that lost its engine still has its votes, but does not show which replicas
//! were deleted, which lost their log, and who votes in a group whose log is compacted. The log
//! of a leaderless replica does not show its epoch, so the copy has its whole descriptor. Otherwise
//! a catalog that lags could take the replica back to an epoch in which it is a quorum by itself
//! (LEADERLESS-7).
//!
//! * **RECORDS-1** A persist is reported to the lanes only when a copy from after its request is
//!   durable. Logs are compacted and dropped only after such a report, so the copy covers them.

use std::collections::BTreeMap;

use atoll_base::checksum::crc32c;
use atoll_base::codec::{DecodeError, Reader, Writer, unknown};
use atoll_base::{ShardId, injected_bug};
use atoll_cluster::Protocol;
use atoll_raft::Membership;
use atoll_storage::engine::EngineOp;
use atoll_storage::{ReadView, Tree, WriteBatch};
use bytes::Bytes;

use super::{
    DESCRIPTOR, FORMER, INITIAL, LOST_SECTION, MEMBERSHIP, PREFIX, RecordsError, TOMBSTONE,
    decode_descriptor, each, key,
};

const VERSION: u8 = 1;
/// The records that a copy is made from.
const SOURCES: [u8; 6] = [TOMBSTONE, LOST_SECTION, DESCRIPTOR, FORMER, INITIAL, MEMBERSHIP];

/// The first records of an engine that replaces a lost one.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct RecordsCopy {
    has_peers: bool,
    records: BTreeMap<(ShardId, u8), Bytes>,
}

impl RecordsCopy {
    /// Copies the records of `view`.
    ///
    /// # Errors
    /// When they can't be read.
    pub fn of(view: &dyn ReadView) -> Result<Self, RecordsError> {
        let mut copy = Self::default();
        for letter in SOURCES {
            each(view, letter, |shard, value| copy.add(shard, letter, value))?;
        }
        Ok(copy)
    }

    fn add(&mut self, shard: ShardId, letter: u8, value: Bytes) -> Result<(), RecordsError> {
        if matches!(letter, TOMBSTONE | LOST_SECTION) {
            self.records.insert((shard, letter), value);
            return Ok(());
        }
        let kept = self.records.entry((shard, FORMER)).or_default();
        if letter == DESCRIPTOR {
            let descriptor = decode_descriptor(shard, &value)?;
            self.has_peers |= descriptor.members.len() > 1;
            if descriptor.protocol == Protocol::Leaderless && !injected_bug!(EpochForgotten) {
                self.records.insert((shard, letter), value);
            }
        } else if let Ok(new) = Membership::decode(&value) {
            self.has_peers |= new.members.len() > 1;
            // A replayed log passes through configurations that are older than the restored one.
            if !Membership::decode(kept).is_ok_and(|kept| kept.epoch > new.epoch) {
                *kept = value;
            }
        }
        Ok(())
    }

    /// Whether `batch` may outdate a copy.
    #[must_use]
    pub fn is_changed_by(batch: &WriteBatch) -> bool {
        batch.ops().iter().any(|op| match op {
            EngineOp::Put { tree: Tree::Meta, key, .. }
            | EngineOp::Delete { tree: Tree::Meta, key } => {
                matches!(&key[..], [PREFIX, .., letter] if SOURCES.contains(letter))
            }
            _ => false,
        })
    }

    /// Whether a shard of this node has other members.
    #[must_use]
    pub fn has_peers(&self) -> bool {
        self.has_peers
    }

    /// The writes that put the records into a new engine.
    #[must_use]
    pub fn restore(&self) -> WriteBatch {
        let mut batch = WriteBatch::new();
        for ((shard, letter), value) in &self.records {
            batch.put(Tree::Meta, key(*shard, *letter), value.clone());
        }
        batch
    }

    /// Encodes the copy as `docs/formats/replica.md` describes.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let mut w = Writer::default();
        w.u8(VERSION).u8(self.has_peers.into());
        for ((shard, letter), value) in &self.records {
            w.varint(shard.0).u8(*letter).bytes(value);
        }
        let body = w.finish();
        [&crc32c(&body).to_le_bytes()[..], &body].concat()
    }

    /// Decodes a copy.
    ///
    /// # Errors
    /// When it is damaged or has an unknown version.
    pub fn decode(bytes: &Bytes) -> Result<Self, DecodeError> {
        let mut r = Reader::new(bytes.clone());
        let (checksum, version) = (r.u32_fixed("checksum")?, r.u8("version")?);
        if checksum != crc32c(&bytes[4..]) {
            return Err(unknown("checksum", checksum));
        }
        if version != VERSION {
            return Err(DecodeError::Unknown { what: "version", offset: 4, value: version.into() });
        }
        let mut copy = Self { has_peers: r.u8("flag for peers")? != 0, ..Self::default() };
        while r.remaining() > 0 {
            let name = (ShardId(r.varint("shard")?), r.u8("letter")?);
            copy.records.insert(name, r.bytes("record")?);
        }
        Ok(copy)
    }
}

#[cfg(test)]
mod tests {
    use atoll_base::Epoch;
    use atoll_storage::{Engine, MemEngine};

    use super::*;

    #[test]
    fn copy_has_the_documented_bytes_and_detects_damage() {
        let (engine, mut batch) = (MemEngine::default(), WriteBatch::new());
        crate::records::put_replica_tombstone(&mut batch, ShardId(7), Epoch(3));
        assert!(RecordsCopy::is_changed_by(&batch));
        engine.write(batch).unwrap();
        crate::records::persist_lost_section(&engine).unwrap();
        let copy = RecordsCopy::of(engine.view().as_ref()).unwrap();
        let bytes = copy.encode();
        assert_eq!(bytes[4..], [1, 0, 0, b'l', 1, 1, 7, b'g', 2, 1, 3]);
        assert_eq!(RecordsCopy::decode(&bytes.clone().into()), Ok(copy));
        for at in 0..bytes.len() {
            let mut flipped = bytes.clone();
            flipped[at] ^= 1;
            assert!(RecordsCopy::decode(&flipped.into()).is_err());
            assert!(RecordsCopy::decode(&Bytes::copy_from_slice(&bytes[..at])).is_err());
        }
    }

    #[test]
    fn fuzz_records_copy() {
        atoll_fuzz::check(|body| {
            RecordsCopy::decode(&[&crc32c(&body).to_le_bytes(), &body[..]].concat().into())
        });
    }
}
