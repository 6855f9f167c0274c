//! The beginning of a value, which an engine can read without the rest.

use bytes::Bytes;

use super::error::EngineError;

/// The bytes of a value that its [`Head`] has at least. The header of a key's record fits.
pub const HEAD_BYTES: usize = 49;

/// An iterator over keys with the heads of their values. It ends after an error.
pub type HeadScan<'a> = Box<dyn Iterator<Item = Result<(Bytes, Head), EngineError>> + 'a>;

/// The beginning of a value, and its length.
#[derive(Debug)]
pub struct Head {
    /// At least the first [`HEAD_BYTES`], and maybe the whole value.
    pub bytes: Bytes,
    /// The length of the whole value.
    pub value_len: usize,
}

impl Head {
    pub(super) fn whole(value: Bytes) -> Self {
        Self { value_len: value.len(), bytes: value }
    }
}
