//! What a table holds in place of a value that is in a value file.
//!
//! The library has one kind of value, so a reference is recognized by its prefix and its length. No
//! record of over 57 bytes begins with the prefix: it is neither a version, nor a varint, nor an escaped
//! string (ENGINE-7). The format is in `docs/formats/engine.md`.

use atoll_base::codec::{DecodeError, Reader, Writer};
use bytes::Bytes;

use super::error::EngineError;
use super::head::HEAD_BYTES;

const PREFIX: &[u8; 8] = b"\x80\0ATOLLV";

/// The place of a value.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Reference {
    /// The number of the value file.
    pub(super) file: u64,
    pub(super) offset: u64,
    /// The length in the file. It is less than `len` if the value is compressed.
    pub(super) stored_len: u32,
    pub(super) len: u32,
    /// The CRC32C of the bytes in the file.
    pub(super) checksum: u32,
    /// A copy of the value's first bytes.
    pub(super) head: Bytes,
    /// The CRC32C of a compressed value before its compression. Formats before 8 don't store it.
    pub(super) uncompressed_checksum: Option<u32>,
}

impl Reference {
    /// Whether a table's value is a reference.
    pub(super) fn is_reference(stored: &[u8]) -> bool {
        // A shorter record may be a number that a client has chosen.
        stored.len() > PREFIX.len() + HEAD_BYTES && stored.starts_with(PREFIX)
    }

    pub(super) fn is_compressed(&self) -> bool {
        self.stored_len != self.len
    }

    /// The CRC32C of the value as a read returns it, if that is known.
    pub(super) fn value_checksum(&self) -> Option<u32> {
        if self.is_compressed() { self.uncompressed_checksum } else { Some(self.checksum) }
    }

    pub(super) fn encode(&self) -> Bytes {
        let mut w = Writer::with_capacity(HEAD_BYTES + 36);
        w.raw(PREFIX).varint(self.file).varint(self.offset);
        w.varint(self.stored_len.into()).varint(self.len.into()).u32_fixed(self.checksum);
        w.raw(&self.head);
        if let Some(checksum) = self.uncompressed_checksum {
            w.u32_fixed(checksum);
        }
        w.finish().into()
    }

    /// The reference that a table's value is; `None` if it is the value itself.
    pub(super) fn of(stored: &Bytes) -> Result<Option<Self>, EngineError> {
        let decoded =
            Self::is_reference(stored).then(|| Self::decode(stored.slice(PREFIX.len()..)));
        decoded
            .transpose()
            .map_err(|error| EngineError::Damaged { during: "read", reason: error.to_string() })
    }

    fn decode(bytes: Bytes) -> Result<Self, DecodeError> {
        let mut r = Reader::new(bytes);
        Ok(Self {
            file: r.varint("number of a value file")?,
            offset: r.varint("offset of a value")?,
            stored_len: r.varint_u32("stored length of a value")?,
            len: r.varint_u32("length of a value")?,
            checksum: r.u32_fixed("checksum of a value")?,
            head: r.raw(HEAD_BYTES, "head of a value")?,
            uncompressed_checksum: (r.remaining() > 0)
                .then(|| r.u32_fixed("checksum of an uncompressed value"))
                .transpose()?,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reference_has_golden_bytes() {
        let head = Bytes::from_static(&[9; HEAD_BYTES]);
        let start = b"\x80\0ATOLLV\x03\x80\x01\x05\xe8\x07\x07\0\0\0";
        for (uncompressed_checksum, end) in [(None, &b""[..]), (Some(6), b"\x06\0\0\0")] {
            let reference = Reference {
                file: 3,
                offset: 128,
                stored_len: 5,
                len: 1000,
                checksum: 7,
                head: head.clone(),
                uncompressed_checksum,
            };
            let bytes = Bytes::from([&start[..], &head, end].concat());
            assert_eq!(reference.encode(), bytes);
            assert_eq!(Reference::of(&bytes).unwrap(), Some(reference));
        }
    }

    #[test]
    fn fuzz_reference() {
        atoll_fuzz::check_from([[1; 8 + HEAD_BYTES]], Reference::decode);
    }
}
