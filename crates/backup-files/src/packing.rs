//! Compresses and encrypts the content of a block.
//!
//! Each block is packed alone, so a file can be continued and holds no state while it is idle. Its
//! counts stay readable, so that a file can be checked without the private key.

use atoll_base::codec::{DecodeError, Reader, Writer};
use bytes::Bytes;

use super::encryption::{Identity, Recipient, decrypt, encrypt};
use crate::error::BackupError;

/// A block holds one page of a scan: a value of each shard at least, if it is leaderless.
pub(super) const BLOCK_BYTES_MAX: u32 = 1 << 30;
const COMPRESSED: u8 = 0xfd;
const ENCRYPTED: u8 = 0xfc;
/// LZ4 can't compress by more than this factor.
const RATIO_MAX: u64 = 255;

/// What a block holds.
#[derive(Clone, Copy, Default)]
pub(super) struct Counts {
    pub(super) keys: u64,
    pub(super) expiring: u64,
    /// The length of the content before packing; 0 in a block that is not packed.
    pub(super) unpacked_bytes: u64,
}

/// The content of a packed block.
pub(super) struct Packed {
    pub(super) counts: Counts,
    pub(super) is_encrypted: bool,
    payload: Bytes,
}

/// Compresses `content`, and encrypts it if there are recipients.
pub(super) fn pack(
    content: &[u8],
    counts: Counts,
    recipients: &[Recipient],
) -> Result<Vec<u8>, BackupError> {
    let compressed = lz4_flex::block::compress(content);
    let (kind, payload) = match recipients {
        [] => (COMPRESSED, compressed),
        _ => (ENCRYPTED, encrypt(recipients, &compressed)?),
    };
    let mut w = Writer::with_capacity(payload.len() + 32);
    w.u8(kind).varint(counts.keys).varint(counts.expiring).varint(counts.unpacked_bytes);
    w.raw(&payload);
    Ok(w.finish())
}

impl Packed {
    /// `None` for content that is not packed.
    pub(super) fn decode(content: &Bytes) -> Result<Option<Self>, DecodeError> {
        let Some(kind @ (COMPRESSED | ENCRYPTED)) = content.first().copied() else {
            return Ok(None);
        };
        let mut r = Reader::new(content.slice(1..));
        let counts = Counts {
            keys: r.varint_u32("keys")?.into(),
            expiring: r.varint_u32("expiring keys")?.into(),
            unpacked_bytes: r.varint_u32("unpacked length")?.into(),
        };
        Ok(Some(Self { counts, is_encrypted: kind == ENCRYPTED, payload: r.rest() }))
    }

    /// The error completes a sentence about the block.
    pub(super) fn unpack(self, identities: &[Identity]) -> Result<Bytes, &'static str> {
        let compressed = match self.is_encrypted {
            true => decrypt(identities, &self.payload).ok_or("cannot be decrypted")?.into(),
            false => self.payload,
        };
        let length = self.counts.unpacked_bytes;
        let is_possible =
            length <= (compressed.len() as u64 * RATIO_MAX).min(BLOCK_BYTES_MAX.into());
        let content =
            is_possible.then(|| lz4_flex::block::decompress(&compressed, length as usize));
        let content = content.and_then(Result::ok).filter(|it| it.len() as u64 == length);
        content.map(Bytes::from).ok_or("cannot be decompressed")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn compressed_block_keeps_its_bytes() {
        let counts = Counts { keys: 2, expiring: 1, unpacked_bytes: 3 };
        assert_eq!(pack(b"abc", counts, &[]).unwrap(), b"\xfd\x02\x01\x03\x30abc");
    }

    #[test]
    fn fuzz_packed_block() {
        let sample = pack(&[7; 99], Counts { unpacked_bytes: 99, ..Counts::default() }, &[]);
        atoll_fuzz::check_from([sample.unwrap()], |content| {
            Packed::decode(&content).ok().flatten().ok_or("is not packed")?.unpack(&[])
        });
    }
}
