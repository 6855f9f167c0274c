//! The step of a transaction that adds to a number. Since format 5.

use std::time::Duration;

use atoll_base::Failure;
use atoll_base::codec::{DecodeError, Reader, Writer};
use bytes::Bytes;

use crate::refusal::Refusal;
use crate::reply::TxnResult;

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

    /// Whether a call has failed because an increment would have passed its `min` or `max`.
    #[must_use]
    pub fn is_out_of_bounds(failure: &Failure) -> bool {
        matches!(Refusal::of(failure), Some(Refusal::OutOfBounds { .. }))
    }

    /// The new number, from the result of an increment in a transaction.
    #[must_use]
    pub fn number_in(result: &TxnResult) -> Option<i64> {
        let TxnResult::Range(page) = result else { return None };
        parse(&page.kvs.first()?.value)
    }

    /// The number that follows the key's present value.
    #[doc(hidden)]
    pub fn applied_to(&self, old: Option<&[u8]>) -> Result<i64, Failure> {
        let Some(number) = old.map_or(Some(0), parse) else {
            return Err(Refusal::NotANumber { key: &self.shown_key() }.into());
        };
        let (sum, amount) = (i128::from(number) + i128::from(self.amount), self.amount);
        let bound = match amount.signum() {
            1 => self.max.filter(|max| sum > i128::from(*max)),
            -1 => self.min.filter(|min| sum < i128::from(*min)),
            _ => None,
        };
        if let Some(bound) = bound {
            return Err(
                Refusal::OutOfBounds { key: &self.shown_key(), number, amount, bound }.into()
            );
        }
        i64::try_from(sum)
            .map_err(|_| Refusal::Overflow { key: &self.shown_key(), number, amount }.into())
    }

    /// The key as refusals show it. Those are stored, so a long key is cut.
    pub(crate) fn shown_key(&self) -> String {
        self.key[..self.key.len().min(200)].escape_ascii().to_string()
    }

    pub(crate) fn encode(&self, w: &mut Writer) {
        let signed = |w: &mut Writer, it: i64| _ = w.varint(((it << 1) ^ (it >> 63)) as u64);
        signed(w.bytes(&self.key), self.amount);
        for bound in [self.min, self.max] {
            w.u8(bound.is_some().into());
            bound.into_iter().for_each(|bound| signed(w, bound));
        }
        w.optional(self.ttl_ms, Writer::varint);
    }

    pub(crate) fn decode(r: &mut Reader) -> Result<Self, DecodeError> {
        let signed =
            |r: &mut Reader, what| r.varint(what).map(|it| (it >> 1) as i64 ^ -((it & 1) as i64));
        Ok(Self {
            key: r.bytes("key")?,
            amount: signed(r, "amount")?,
            min: r.optional("min", signed)?,
            max: r.optional("max", signed)?,
            ttl_ms: r.optional("time to live", Reader::varint)?,
        })
    }
}

/// A value that `echo` has written ends in a line break.
fn parse(value: &[u8]) -> Option<i64> {
    std::str::from_utf8(value.trim_ascii()).ok()?.parse().ok()
}
