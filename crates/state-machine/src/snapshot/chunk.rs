//! The encoding of snapshot chunks.

use atoll_api::KeyRange;
use atoll_base::checksum::crc32c;
use atoll_base::codec::{DecodeError, Reader, Writer, unknown};
use atoll_base::{KeyspaceId, ShardId};
use bytes::Bytes;

const VERSION: u8 = 1;
const HEAD: u8 = 0;
const PAIRS: u8 = 1;
const END: u8 = 2;

/// One piece of a snapshot.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Chunk {
    /// The shard.
    pub shard: ShardId,
    /// The chunk number, from 0.
    pub number: u64,
    pub(super) body: Body,
}

/// The snapshot's metadata, in chunk 0.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SnapshotHead {
    /// The keyspace that the data belongs to.
    pub keyspace: KeyspaceId,
    /// The keys that the shard holds.
    pub range: KeyRange,
    /// The state machine's counters, as they are stored.
    pub(super) state: Bytes,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum Body {
    Head(SnapshotHead),
    Pairs(Vec<(Part, Bytes, Bytes)>),
    End { pairs: u64, checksum: u32 },
}

/// The tree of a pair. `Meta` has two parts: the tags below and above the install marker.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
#[repr(u8)]
pub(super) enum Part {
    Meta = 0,
    Current = 1,
    History = 2,
    Coordination = 3,
    Messages = 4,
}

impl Chunk {
    /// Whether it is the last one.
    #[must_use]
    pub fn is_last(&self) -> bool {
        matches!(self.body, Body::End { .. })
    }

    /// Returns the snapshot's metadata, if this is chunk 0.
    #[must_use]
    pub fn head(&self) -> Option<&SnapshotHead> {
        match &self.body {
            Body::Head(head) => Some(head),
            _ => None,
        }
    }

    /// The chunk's bytes, checksum included.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let mut w = Writer::default();
        w.u8(VERSION).varint(self.shard.0).varint(self.number);
        match &self.body {
            Body::Head(head) => {
                w.u8(HEAD).varint(u64::from(head.keyspace.0)).bytes(&head.range.start);
                w.optional(head.range.end.as_deref(), Writer::bytes).bytes(&head.state);
            }
            Body::Pairs(pairs) => {
                w.u8(PAIRS);
                for (part, key, value) in pairs {
                    w.u8(*part as u8).bytes(key).bytes(value);
                }
            }
            Body::End { pairs, checksum } => {
                w.u8(END).varint(*pairs).u32_fixed(*checksum);
            }
        }
        let mut bytes = w.finish();
        bytes.extend_from_slice(&crc32c(&bytes).to_le_bytes());
        Bytes::from(bytes)
    }

    /// Reads a chunk; its pairs share `bytes`.
    ///
    /// # Errors
    /// If the checksum does not match, or the encoding is malformed or unknown.
    pub fn decode(bytes: &Bytes) -> Result<Self, DecodeError> {
        let what = "chunk checksum";
        let cut = bytes.len().checked_sub(4).ok_or(DecodeError::Truncated {
            what,
            offset: 0,
            needed: 4 - bytes.len().min(4),
        })?;
        let totals = Reader::new(bytes.slice(cut..)).u32_fixed(what)?;
        if crc32c(&bytes[..cut]) != totals {
            return Err(unknown(what, totals));
        }
        let mut r = Reader::new(bytes.slice(..cut));
        r.version(VERSION, "chunk version")?;
        let shard = ShardId(r.varint("chunk shard")?);
        let number = r.varint("chunk number")?;
        let body = match r.u8("chunk kind")? {
            HEAD => Body::Head(decode_head(&mut r)?),
            PAIRS => Body::Pairs(decode_pairs(&mut r)?),
            END => Body::End {
                pairs: r.varint("chunk pairs")?,
                checksum: r.u32_fixed("snapshot checksum")?,
            },
            other => return Err(unknown("chunk kind", other)),
        };
        r.finish("chunk")?;
        Ok(Self { shard, number, body })
    }
}

fn decode_head(r: &mut Reader) -> Result<SnapshotHead, DecodeError> {
    let keyspace = KeyspaceId(r.varint_u32("chunk keyspace")?);
    let start = r.bytes("chunk range")?;
    let end = r.optional("chunk range", Reader::bytes)?;
    let state = r.bytes("chunk state")?;
    Ok(SnapshotHead { keyspace, range: KeyRange { start, end }, state })
}

fn decode_pairs(r: &mut Reader) -> Result<Vec<(Part, Bytes, Bytes)>, DecodeError> {
    let parts = [Part::Meta, Part::Current, Part::History, Part::Coordination, Part::Messages];
    let mut pairs = Vec::new();
    while r.remaining() > 0 {
        let part = r.one_of("chunk tree", &parts)?;
        pairs.push((part, r.bytes("chunk key")?, r.bytes("chunk value")?));
    }
    Ok(pairs)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fuzz_chunk() {
        atoll_fuzz::check(|body| {
            Chunk::decode(&[&body[..], &crc32c(&body).to_le_bytes()].concat().into())
        });
    }
}
