//! The quotas of keyspaces: the records `balance/quota/<keyspace id>`. Cluster format 4.

use atoll_base::KeyspaceId;
use atoll_base::codec::{DecodeError, Reader, Writer};

use super::record::Kind;

/// The limits of a keyspace, over all its shards and partitioned streams. The default has none.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
#[non_exhaustive]
pub struct Quota {
    /// Bytes of live data and messages in one replica. History is kept below the same number.
    pub bytes: Option<u64>,
    /// Requests per second. Each step of a transaction and each message counts as one.
    pub rate: Option<u64>,
}

impl Kind for Quota {
    const KIND: &'static str = "quota";

    fn write(&self, w: &mut Writer) {
        w.optional(self.bytes, Writer::varint).optional(self.rate, Writer::varint);
    }

    fn read(r: &mut Reader) -> Result<Self, DecodeError> {
        let bytes = r.optional("byte quota", Reader::varint)?;
        Ok(Self { bytes, rate: r.optional("rate quota", Reader::varint)? })
    }
}

/// The id of the keyspace that a record belongs to.
pub(super) fn keyspace_of(record: u64) -> Option<KeyspaceId> {
    u32::try_from(record).ok().map(KeyspaceId)
}
