//! The counters of leases and locks, and the shard's rules. Their record is absent while all have
//! their defaults.

use atoll_base::codec::{DecodeError, Reader, Writer, unknown};
use bytes::Bytes;

const VERSION: u8 = 1;
/// The same fields, in a shard with [`FormatRules::Format3`].
const VERSION_FORMAT_3: u8 = 2;
/// Likewise with [`FormatRules::Format4`].
const VERSION_FORMAT_4: u8 = 3;
const VERSION_FORMAT_5: u8 = 4;

/// The cluster format by whose rules a shard applies commands and stores its changes. Only a
/// log entry changes it, so replicas of different builds agree.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Debug)]
pub(crate) enum FormatRules {
    #[default]
    Format2,
    Format3,
    /// Adds the budgets of commands and entries (`kv::budget`).
    Format4,
    /// Adds the changes of size to the spans of history (`kv::undo_window`).
    Format5,
}

/// Monotonic counters, and the number of stored fencing tokens.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub(crate) struct Counters {
    /// The last serial number assigned, such as a lease's birth, a queue place or a delay number.
    pub(crate) serial: u64,
    /// The last fencing token issued for any lock of the shard.
    pub(crate) fence: u64,
    /// The number of tokens stored for guards on other shards' locks.
    pub(crate) marks: u64,
    pub(crate) rules: FormatRules,
}

impl Counters {
    pub(crate) fn next_serial(&mut self) -> u64 {
        self.serial += 1;
        self.serial
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut w = Writer::default();
        w.u8(match self.rules {
            FormatRules::Format2 => VERSION,
            FormatRules::Format3 => VERSION_FORMAT_3,
            FormatRules::Format4 => VERSION_FORMAT_4,
            FormatRules::Format5 => VERSION_FORMAT_5,
        });
        w.varint(self.serial).varint(self.fence).varint(self.marks);
        w.finish()
    }

    pub(crate) fn decode(bytes: Bytes) -> Result<Self, DecodeError> {
        let mut r = Reader::new(bytes);
        let rules = match r.u8("counters version")? {
            VERSION => FormatRules::Format2,
            VERSION_FORMAT_3 => FormatRules::Format3,
            VERSION_FORMAT_4 => FormatRules::Format4,
            VERSION_FORMAT_5 => FormatRules::Format5,
            other => return Err(unknown("counters version", other)),
        };
        let counters = Self {
            serial: r.varint("serial")?,
            fence: r.varint("fence")?,
            marks: r.varint("marks")?,
            rules,
        };
        r.finish("counters")?;
        Ok(counters)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fuzz_counters() {
        atoll_fuzz::check(Counters::decode);
    }
}
