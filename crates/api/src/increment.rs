//! The addition to a number, as a command and as a step of a transaction. Since format 5.

use std::time::Duration;

use atoll_base::codec::{DecodeError, Reader, Writer};
use bytes::Bytes;

/// Adds to the decimal number that is the value of a key. A missing key counts as 0. The key keeps
/// its lease or expiry time.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Increment {
    /// The key.
    pub key: Bytes,
    /// What is added; may be negative.
    pub amount: i64,
    /// A negative amount is refused if the result would be smaller.
    pub min: Option<i64>,
    /// A positive amount is refused if the result would be larger.
    pub max: Option<i64>,
    /// The time to live, milliseconds, of a key that has neither an expiry time nor a lease yet.
    pub ttl_ms: Option<u64>,
}

impl Increment {
    /// An increment without a bound and a time to live.
    pub fn new(key: impl Into<Bytes>, amount: i64) -> Self {
        Self { key: key.into(), amount, min: None, max: None, ttl_ms: None }
    }

    /// Refuses to lower the number below `min`.
    #[must_use]
    pub fn min(self, min: i64) -> Self {
        Self { min: Some(min), ..self }
    }

    /// Refuses to raise the number above `max`.
    #[must_use]
    pub fn max(self, max: i64) -> Self {
        Self { max: Some(max), ..self }
    }

    /// Has the key deleted after `ttl`, unless it expires or has a lease already. So later
    /// increments do not extend its life.
    #[must_use]
    pub fn ttl(self, ttl: Duration) -> Self {
        let ms = u64::try_from(ttl.as_nanos().div_ceil(1_000_000)).unwrap_or(u64::MAX);
        Self { ttl_ms: Some(ms), ..self }
    }

    pub(crate) fn encode(&self, w: &mut Writer) {
        encode_signed(w.bytes(&self.key), self.amount);
        w.optional(self.min, encode_signed).optional(self.max, encode_signed);
        w.optional(self.ttl_ms, Writer::varint);
    }

    pub(crate) fn decode(r: &mut Reader) -> Result<Self, DecodeError> {
        Ok(Self {
            key: r.bytes("key")?,
            amount: decode_signed(r, "amount")?,
            min: r.optional("min", decode_signed)?,
            max: r.optional("max", decode_signed)?,
            ttl_ms: r.optional("time to live", Reader::varint)?,
        })
    }
}

/// Appends a number in zigzag encoding.
pub(crate) fn encode_signed(w: &mut Writer, number: i64) -> &mut Writer {
    w.varint(((number << 1) ^ (number >> 63)) as u64)
}

pub(crate) fn decode_signed(r: &mut Reader, what: &'static str) -> Result<i64, DecodeError> {
    r.varint(what).map(|it| (it >> 1) as i64 ^ -((it & 1) as i64))
}
