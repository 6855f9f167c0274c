//! A single value that can't be read, and the placeholder that may be stored in its place.
//!
//! A table has the key, the length and the head of each value in a value file. So damage in such a
//! file costs only the values that it hits, and a replica can still overwrite or delete their keys.
//!
//! A *placeholder* records that a value is lost. It has the length of that value, so it counts the
//! same against every limit. The engine never makes one by itself, since the error may pass or
//! another replica may have the value. The format is in `docs/formats/engine.md`.

use atoll_base::checksum::crc32c;
use bytes::Bytes;

use super::head::{HEAD_BYTES, Head};
use super::tree::Tree;

/// The most damaged values that an engine remembers.
pub const DAMAGED_VALUES_MAX: usize = 256;

/// No record of over 57 bytes begins with it, as with the prefix of a reference (ENGINE-7).
const PREFIX: &[u8; 8] = b"\x80\0ATOLLX";
const HEAD_END: usize = PREFIX.len() + HEAD_BYTES;

/// A value that can't be read. Its key and all other values are intact.
#[derive(Clone, Debug)]
pub struct DamagedValue {
    /// The tree of its key.
    pub tree: Tree,
    /// Its key.
    pub key: Bytes,
    /// What is left of it.
    pub head: Head,
    /// The CRC32C of its uncompressed bytes. A placeholder has none, and neither has a value that was
    /// compressed before format 8. The checksum of its compressed bytes would not help to recognize
    /// a copy, because each version of the compressor may produce other bytes.
    pub checksum: Option<u32>,
    /// Whether a placeholder is stored for it, so that its loss is permanent.
    pub is_placeholder: bool,
    /// The file and the error.
    pub reason: String,
}

impl DamagedValue {
    /// The value that a placeholder stands for; `None` if `stored` is no placeholder.
    pub(super) fn of_placeholder(tree: Tree, key: &[u8], stored: &Bytes) -> Option<Self> {
        is_placeholder(stored).then(|| Self {
            tree,
            key: Bytes::copy_from_slice(key),
            head: Head::whole(stored.clone()),
            checksum: None,
            is_placeholder: true,
            reason: "it was lost with the only copy of its shard".to_owned(),
        })
    }

    /// Whether `copy` is known to have the bytes that this value had.
    #[must_use]
    pub fn is_same_as(&self, copy: &[u8]) -> bool {
        copy.len() == self.head.value_len
            && copy.starts_with(&self.head.bytes)
            && self.checksum == Some(crc32c(copy))
    }

    /// The placeholder for this value. It is the same on every replica.
    #[must_use]
    pub fn placeholder(&self) -> Bytes {
        let mut bytes = [&PREFIX[..], &self.head.bytes[..HEAD_BYTES]].concat();
        bytes.resize(self.head.value_len, 0);
        bytes.into()
    }
}

/// Whether a stored value is a placeholder.
#[must_use]
#[inline]
pub fn is_placeholder(stored: &[u8]) -> bool {
    stored.len() > HEAD_END && stored.starts_with(PREFIX)
}

/// The head of the lost value if `stored` is a placeholder, and otherwise all of `stored`.
#[must_use]
#[inline]
pub fn known_part(stored: Bytes) -> Bytes {
    if is_placeholder(&stored) { stored.slice(PREFIX.len()..HEAD_END) } else { stored }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn placeholder_has_golden_bytes() {
        let head = Head { bytes: Bytes::from_static(&[9; HEAD_BYTES]), value_len: 60 };
        let value = DamagedValue {
            tree: Tree::Meta,
            key: "k".into(),
            head,
            checksum: None,
            is_placeholder: false,
            reason: String::new(),
        };
        let placeholder = value.placeholder();
        assert_eq!(placeholder, [&b"\x80\0ATOLLX"[..], &[9; HEAD_BYTES], &[0; 3]].concat());
        assert_eq!(known_part(placeholder), value.head.bytes);
    }
}
