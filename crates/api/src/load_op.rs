//! The `load` command and its bytes: see `docs/formats/commands.md`. Backup files hold the same
//! encoding.

use atoll_base::codec;
use atoll_base::codec::{DecodeError, Reader, Writer, unknown};
use atoll_base::{LeaseId, Revision};
use bytes::Bytes;

use crate::record::KeyValue;
use crate::stream_op::{ConsumerInfo, Message, StreamOptions};

const PAIRS: u8 = 1;
const STREAM: u8 = 2;
const MESSAGES: u8 = 3;
const CONSUMERS: u8 = 4;

/// Revisions, versions and offsets that are loaded leave space to grow in a signed 64-bit integer.
pub const NUMBER_MAX: u64 = 1 << 62;
/// The unacknowledged offsets of one [`ConsumerPosition`] that a shard loads.
pub const UNACKNOWLEDGED_MAX: usize = 151_024;

/// Bulk-loads data into a shard that has had no other write. Repeating it is harmless.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct LoadOp {
    /// Becomes the shard's revision, its compact revision and the minimum of its fencing tokens.
    pub revision: Revision,
    /// The data of one `load` command.
    pub data: LoadData,
}

/// Gives keys that were loaded their lease, and leaves their revisions as they are. Repeating it is
/// harmless.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct LoadLeaseOp {
    /// The revision of the load.
    pub revision: Revision,
    /// The lease is granted unless it exists.
    pub id: LeaseId,
    /// Its TTL, which begins with the grant.
    pub ttl_ms: u64,
    /// Those that are missing, expire, have a lease or were written after the load are skipped.
    pub keys: Vec<Bytes>,
}

/// The data of one `load` command.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum LoadData {
    /// Pairs with their own revisions and versions. Leases are not loaded.
    Pairs(Vec<KeyValue>),
    /// An empty stream. For a work stream that is being loaded, `first` is the next offset.
    Stream {
        /// Its name.
        stream: Bytes,
        /// Its retention options.
        options: StreamOptions,
        /// The offset of its first message.
        first: u64,
    },
    /// Messages with their own offsets and times. Those below the next offset are ignored.
    Messages {
        /// The stream.
        stream: Bytes,
        /// In the order of their offsets.
        messages: Vec<Message>,
    },
    /// All consumers of a stream, after its messages. They are loaded together because a work
    /// stream removes the messages that all its existing consumers have acknowledged. From cluster
    /// format 4 on, a further `Consumers` replaces the position of a consumer that has no
    /// unacknowledged messages.
    Consumers {
        /// The stream.
        stream: Bytes,
        /// Its consumers.
        consumers: Vec<ConsumerPosition>,
    },
}

/// A consumer without its workers.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ConsumerPosition {
    /// Its name.
    pub name: Bytes,
    /// As [`ConsumerInfo::by_key`].
    pub by_key: bool,
    /// As [`ConsumerInfo::tries`].
    pub tries: u64,
    /// As [`ConsumerInfo::hold_ms`].
    pub hold_ms: u64,
    /// As [`ConsumerInfo::cursor`].
    pub cursor: u64,
    /// As [`ConsumerInfo::unacknowledged`].
    pub unacknowledged: Vec<u64>,
}

impl From<ConsumerInfo> for ConsumerPosition {
    fn from(info: ConsumerInfo) -> Self {
        let ConsumerInfo { name, by_key, tries, hold_ms, cursor, unacknowledged, .. } = info;
        Self { name, by_key, tries, hold_ms, cursor, unacknowledged }
    }
}

impl LoadLeaseOp {
    pub(crate) fn encode(&self, w: &mut Writer) {
        w.varint(self.revision.0).varint(self.id.0).varint(self.ttl_ms);
        w.list(&self.keys, |key, w| _ = w.bytes(key));
    }

    pub(crate) fn decode(r: &mut Reader) -> Result<Self, DecodeError> {
        Ok(Self {
            revision: Revision(r.varint("load revision")?),
            id: LeaseId(r.varint("lease id")?),
            ttl_ms: r.varint("lease ttl")?,
            keys: r.list("keys", |r| r.bytes("key"))?,
        })
    }
}

impl LoadData {
    /// The encoded form.
    #[must_use]
    pub fn to_bytes(&self) -> Bytes {
        let mut w = Writer::default();
        self.encode(&mut w);
        w.finish().into()
    }

    /// Decodes the output of [`LoadData::to_bytes`].
    ///
    /// # Errors
    /// If the encoding is malformed.
    pub fn from_bytes(bytes: Bytes) -> Result<Self, DecodeError> {
        let mut r = Reader::new(bytes);
        let data = Self::decode(&mut r)?;
        r.finish("load").map(|()| data)
    }

    fn encode(&self, w: &mut Writer) {
        match self {
            Self::Pairs(pairs) => {
                w.u8(PAIRS).varint(pairs.len() as u64);
                for pair in pairs {
                    w.bytes(&pair.key).bytes(&pair.value).varint(pair.create_revision.0);
                    w.varint(pair.mod_revision.0).varint(pair.version);
                }
            }
            Self::Stream { stream, options, first } => {
                options.encode(w.u8(STREAM).bytes(stream).varint(*first));
            }
            Self::Messages { stream, messages } => {
                w.u8(MESSAGES).bytes(stream).field(messages);
            }
            Self::Consumers { stream, consumers } => {
                w.u8(CONSUMERS).bytes(stream).field(consumers);
            }
        }
    }

    fn decode(r: &mut Reader) -> Result<Self, DecodeError> {
        Ok(match r.u8("load kind")? {
            PAIRS => Self::Pairs(r.list("pairs", decode_pair)?),
            STREAM => Self::Stream {
                stream: r.bytes("stream")?,
                first: r.varint("first offset")?,
                options: StreamOptions::decode(r)?,
            },
            MESSAGES => {
                Self::Messages { stream: r.bytes("stream")?, messages: r.field("messages")? }
            }
            CONSUMERS => {
                Self::Consumers { stream: r.bytes("stream")?, consumers: r.field("consumers")? }
            }
            kind => return Err(unknown("load kind", kind)),
        })
    }
}

fn decode_pair(r: &mut Reader) -> Result<KeyValue, DecodeError> {
    Ok(KeyValue {
        key: r.bytes("key")?,
        value: r.bytes("value")?,
        create_revision: Revision(r.varint("create revision")?),
        mod_revision: Revision(r.varint("mod revision")?),
        version: r.varint("version")?,
        lease: None,
    })
}

codec! { struct LoadOp { revision, data } }
codec! { struct ConsumerPosition { name, by_key, tries, hold_ms, cursor, unacknowledged } }
codec!(handwritten LoadData);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fuzz_load_data() {
        atoll_fuzz::check(LoadData::from_bytes);
    }
}
