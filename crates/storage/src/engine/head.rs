//! The beginning of a value, which an engine can read without the rest.

use bytes::Bytes;

use super::damage::known_part;
use super::error::EngineError;
use super::tree::Pair;

/// The bytes of a value that its [`Head`] has at least. The header of a key's record fits.
pub const HEAD_BYTES: usize = 49;

/// An iterator over keys with the heads of their values. It ends after an error.
pub type HeadScan<'a> = Box<dyn Iterator<Item = Result<(Bytes, Head), EngineError>> + 'a>;

/// An iterator over keys with the lengths of their values. It ends after an error.
pub type LengthScan<'a> = Box<dyn Iterator<Item = Result<(Bytes, usize), EngineError>> + 'a>;

/// The beginning of a value, and its length.
#[derive(Clone, Debug)]
pub struct Head {
    /// At least the first [`HEAD_BYTES`], and maybe the whole value.
    pub bytes: Bytes,
    /// The length of the whole value.
    pub value_len: usize,
}

impl Head {
    /// The head of what a scan of whole values has found. A damaged value still has its head.
    pub(super) fn of_pair(found: Result<Pair, EngineError>) -> Result<(Bytes, Self), EngineError> {
        match found {
            Ok((key, value)) => Ok((key, Self::whole(value))),
            Err(EngineError::DamagedValue(damaged)) => Ok((damaged.key, damaged.head)),
            Err(error) => Err(error),
        }
    }

    pub(super) fn whole(value: Bytes) -> Self {
        Self { value_len: value.len(), bytes: known_part(value) }
    }
}
