//! Several puts of one key as one command.
//!
//! A client that keeps the order of its puts would otherwise wait for one commit after the other. The
//! series has one command id, so no retry can change that order. A transaction could not take its
//! place: it writes a key only once, and watches must see each value.

use atoll_base::codec::{DecodeError, Reader, Writer, unknown};
use bytes::Bytes;

use crate::command::{PutOp, PutSeries};
use crate::expiry::Expiry;

impl PutSeries {
    /// The most values of a series.
    pub const VALUES_MAX: u64 = 1024;
    /// The most bytes of a series with several values. The key counts once for each value.
    pub const BYTES_MAX: u64 = 1 << 20;

    /// Returns `None` if there is no value. Each put gets the `expiry`.
    #[must_use]
    pub fn new(key: Bytes, mut values: Vec<Bytes>, expiry: Option<Expiry>) -> Option<Self> {
        let last = PutOp { key, value: values.pop()?, ..PutOp::default() };
        Some(Self { earlier_values: values, last, expiry })
    }

    /// Returns the puts in their order.
    pub fn puts(&self) -> impl Iterator<Item = PutOp> {
        self.values().map(|value| PutOp { value: value.clone(), ..self.last.clone() })
    }

    /// Returns the expiry of each put.
    #[must_use]
    pub fn expiry(&self) -> Option<Expiry> {
        self.expiry
    }

    fn values(&self) -> impl Iterator<Item = &Bytes> {
        self.earlier_values.iter().chain([&self.last.value])
    }

    pub(crate) fn encode(&self, w: &mut Writer) {
        w.bytes(&self.last.key).varint(self.earlier_values.len() as u64 + 1);
        for value in self.values() {
            w.bytes(value);
        }
        w.optional(self.expiry, |w, expiry| {
            expiry.encode(w);
            w
        });
    }

    pub(crate) fn decode(r: &mut Reader) -> Result<Self, DecodeError> {
        let key = r.bytes("key")?;
        let values = r.list("values", |r| r.bytes("value"))?;
        let expiry = r.optional("expiry", |r, _| Expiry::decode(r))?;
        Self::new(key, values, expiry).ok_or_else(|| unknown("number of values", 0_u8))
    }
}
