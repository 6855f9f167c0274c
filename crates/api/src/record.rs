//! The encoding of a key's version. `Current` and `History` share it, so a superseded version moves
//! without re-encoding.

use atoll_base::codec::{DecodeError, Reader, Writer, unknown};
use atoll_base::{LeaseId, Revision, Timestamp};
use bytes::Bytes;

/// A key and its value as readers see them.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct KeyValue {
    /// The key.
    pub key: Bytes,
    /// The value; empty in keys-only reads.
    pub value: Bytes,
    /// The revision of the key's creation.
    pub create_revision: Revision,
    /// The revision of this version.
    pub mod_revision: Revision,
    /// Changes since creation, 1 at creation.
    pub version: u64,
    /// The lease that it is attached to.
    pub lease: Option<LeaseId>,
}

impl KeyValue {
    /// Bytes that this pair counts against limits.
    #[must_use]
    pub fn cost(&self) -> u64 {
        (self.key.len() + self.value.len()) as u64 + 32
    }
}

/// One version of a key without its key.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Record {
    /// The revision of this version.
    pub mod_revision: Revision,
    /// The revision of the key's creation.
    pub create_revision: Revision,
    /// Changes since creation, 1 at creation.
    pub version: u64,
    /// The lease that it is attached to.
    pub lease: Option<LeaseId>,
    /// The value.
    pub value: Bytes,
}

/// High nibble: the format's version. Low nibble: flags.
const VERSION: u8 = 0x10;
const WITH_LEASE: u8 = 1;
const TOMBSTONE: u8 = 2;
/// Since format 3.
const WITH_EXPIRY: u8 = 4;

/// The `History` record of a delete.
pub const TOMBSTONE_BYTES: &[u8] = &[VERSION | TOMBSTONE];

impl Record {
    /// Appends the record's bytes.
    #[doc(hidden)]
    pub fn encode(&self, out: Vec<u8>) -> Vec<u8> {
        self.encode_expiring(None, out)
    }

    /// The expiry time in the bytes of a record.
    #[doc(hidden)]
    pub fn expires_at(bytes: &[u8]) -> Option<Timestamp> {
        let (_, rest) = bytes.split_first().filter(|(head, _)| *head & WITH_EXPIRY != 0)?;
        rest.first_chunk().map(|time| Timestamp(u64::from_le_bytes(*time)))
    }

    /// Appends the bytes of a record that may expire.
    #[doc(hidden)]
    pub fn encode_expiring(&self, expires_at: Option<Timestamp>, out: Vec<u8>) -> Vec<u8> {
        let mut w = Writer::onto(out);
        let head = VERSION | if self.lease.is_some() { WITH_LEASE } else { 0 };
        match expires_at {
            Some(time) => w.u8(head | WITH_EXPIRY).u64_fixed(time.0),
            None => w.u8(head),
        };
        w.varint(self.mod_revision.0);
        w.varint(self.mod_revision.0 - self.create_revision.0);
        w.varint(self.version);
        if let Some(lease) = self.lease {
            w.varint(lease.0);
        }
        w.raw(&self.value);
        w.finish()
    }

    /// `None` for a tombstone. The value shares `bytes`.
    #[doc(hidden)]
    pub fn decode(bytes: Bytes) -> Result<Option<Self>, DecodeError> {
        let mut r = Reader::new(bytes);
        let head = r.u8("record head")?;
        if head == VERSION | TOMBSTONE {
            r.finish("tombstone")?;
            return Ok(None);
        }
        if head & !(WITH_LEASE | WITH_EXPIRY) != VERSION {
            return Err(unknown("record head", head));
        }
        if head & WITH_EXPIRY != 0 {
            r.u64_fixed("expiry time")?;
        }
        let mod_revision = r.varint("mod revision")?;
        let age = r.varint("create revision")?;
        let create = mod_revision.checked_sub(age).ok_or(DecodeError::Unknown {
            what: "create revision",
            offset: 1,
            value: age,
        })?;
        let version = r.varint("version")?;
        let lease = match head & WITH_LEASE {
            0 => None,
            _ => Some(LeaseId(r.varint("lease")?)),
        };
        Ok(Some(Self {
            mod_revision: Revision(mod_revision),
            create_revision: Revision(create),
            version,
            lease,
            value: r.rest(),
        }))
    }

    /// Combines this version with its key.
    #[must_use]
    pub fn with_key(self, key: Bytes) -> KeyValue {
        KeyValue {
            key,
            value: self.value,
            create_revision: self.create_revision,
            mod_revision: self.mod_revision,
            version: self.version,
            lease: self.lease,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// An engine may return only this much of a record to a read that needs no value.
    #[test]
    fn longest_header_has_49_bytes() {
        let (version, lease) = (u64::MAX, Some(LeaseId(u64::MAX)));
        let (mod_revision, create_revision) = (Revision(u64::MAX), Revision(1));
        let record = Record { mod_revision, create_revision, version, lease, value: Bytes::new() };
        assert_eq!(record.encode_expiring(Some(Timestamp(1)), Vec::new()).len(), 49);
    }

    #[test]
    fn fuzz_record() {
        atoll_fuzz::check(Record::decode);
    }
}
