//! The records of the ids of published messages. They are in the engine only, so their number costs
//! no memory, and they move with their stream.
//!
//! An id has two records in the tree `Messages`: one in a queue by offset, from which it expires,
//! and one in an index by id.

use std::ops::Bound;

use atoll_base::Timestamp;
use atoll_base::codec::{DecodeError, Reader, Writer};
use atoll_base::ordkey::KeyWriter;
use atoll_storage::engine::{Pair, hash_128};
use bytes::Bytes;

use crate::error::MachineError;
use crate::kinds;
use crate::step::Step;
use crate::stream::records::lookup::{Lookup, offset_of};

/// A longer id is indexed by this much of it and a hash of all of it.
const ID_BYTES_MAX: usize = 48;

/// The offset of a message with an id, and when it was published.
pub(crate) type Published = (u64, Timestamp);

/// About the bytes of an id's two records.
pub(crate) fn stored_bytes(id: &[u8]) -> u64 {
    id.len() as u64 + 64
}

fn index_key(stream: &[u8], id: &[u8]) -> Vec<u8> {
    let mut key = KeyWriter::with_capacity(stream.len() + 72)
        .string(stream)
        .u8(kinds::ID_INDEX)
        .tail(&id[..id.len().min(ID_BYTES_MAX)]);
    if id.len() > ID_BYTES_MAX {
        key.extend(hash_128(id).to_be_bytes());
    }
    key
}

fn queue_key(stream: &[u8], offset: u64) -> Vec<u8> {
    KeyWriter::with_capacity(stream.len() + 12)
        .string(stream)
        .u8(kinds::ID_QUEUE)
        .u64(offset)
        .finish()
}

pub(crate) fn encode_message_id(at: Timestamp, id: &[u8]) -> Vec<u8> {
    let mut w = Writer::default();
    w.varint(at.0).raw(id);
    w.finish()
}

pub(crate) fn decode_message_id(bytes: Bytes) -> Result<(Timestamp, Bytes), DecodeError> {
    let mut r = Reader::new(bytes);
    Ok((Timestamp(r.varint("stamp of an id")?), r.rest()))
}

fn encode_published((offset, at): Published) -> Vec<u8> {
    let mut w = Writer::with_capacity(16);
    w.varint(offset).varint(at.0);
    w.finish()
}

fn decode_published(bytes: Bytes) -> Result<Published, DecodeError> {
    let mut r = Reader::new(bytes);
    let published = (r.varint("offset of an id")?, Timestamp(r.varint("stamp of an id")?));
    r.finish("id").map(|()| published)
}

pub(crate) fn put(name: &Bytes, id: &[u8], (offset, at): Published, step: &mut Step<'_, '_>) {
    step.overlay.put(step.scope.messages(), queue_key(name, offset), encode_message_id(at, id));
    step.overlay.put(step.scope.messages(), index_key(name, id), encode_published((offset, at)));
}

/// Deletes ids from offset `from` on, while `take` accepts them with their stamps. Returns the first
/// one that stays.
pub(crate) fn delete_while(
    name: &Bytes,
    from: u64,
    step: &mut Step<'_, '_>,
    mut take: impl FnMut(&[u8], Timestamp) -> bool,
) -> Result<Option<Published>, MachineError> {
    let (lookup, mut keys, mut first_kept) = (Lookup::of(name, step), Vec::new(), None);
    for found in lookup.ids_from(from) {
        let (published, id) = found?;
        if !take(&id, published.1) {
            first_kept = Some(published);
            break;
        }
        keys.push(queue_key(name, published.0));
        // A later message may have reused an expired id.
        if lookup.published_with(&id)? == Some(published) {
            keys.push(index_key(name, &id));
        }
    }
    keys.into_iter().for_each(|key| step.overlay.delete(step.scope.messages(), key));
    Ok(first_kept)
}

impl<'a> Lookup<'a> {
    /// The last message with this id, which may have expired.
    pub(crate) fn published_with(self, id: &[u8]) -> Result<Option<Published>, MachineError> {
        let found = self.get(&index_key(self.name, id))?;
        found.map(decode_published).transpose().map_err(|e| self.scope.record("id", e))
    }

    /// The ids of the messages from `offset` on.
    pub(crate) fn ids_from(
        self,
        offset: u64,
    ) -> impl Iterator<Item = Result<(Published, Bytes), MachineError>> + 'a {
        let [from, to] =
            [offset, u64::MAX].map(|it| Bound::Included(queue_key(self.name, it).into()));
        self.scope.scan(self.reads, self.scope.messages(), &(from, to)).map(move |pair| {
            let (key, value) = pair?;
            let (at, id) = decode_message_id(value).map_err(|e| self.scope.record("id", e))?;
            Ok(((offset_of(&key).unwrap_or(offset), at), id))
        })
    }

    /// The records that the ids in the queue should have.
    pub(crate) fn expected_ids(self) -> Result<Vec<Pair>, MachineError> {
        let mut records = std::collections::BTreeMap::new();
        for found in self.ids_from(0) {
            let ((offset, at), id) = found?;
            records.insert(queue_key(self.name, offset), encode_message_id(at, &id));
            records.insert(index_key(self.name, &id), encode_published((offset, at)));
        }
        Ok(records.into_iter().map(|(key, value)| (key.into(), value.into())).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_have_golden_bytes() {
        assert_eq!(index_key(b"s", b"id"), b"s\0\x01\x05id");
        assert_eq!(queue_key(b"s", 2), b"s\0\x01\x06\0\0\0\0\0\0\0\x02");
        let [one, other] =
            [b"1", b"2"].map(|end| index_key(b"s", &[&[7; 99_999][..], end].concat()));
        assert!(one != other && one.len() == 4 + ID_BYTES_MAX + 16);
    }

    #[test]
    fn fuzz_published() {
        atoll_fuzz::check(decode_message_id);
        atoll_fuzz::check(decode_published);
    }
}
