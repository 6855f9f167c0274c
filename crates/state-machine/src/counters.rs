//! The counters of leases and locks. Their record exists only in shards that use them.

use atoll_base::codec::{DecodeError, Reader, Writer, unknown};
use bytes::Bytes;

const VERSION: u8 = 1;
/// The same fields, in a shard with [`StreamRules::Format3`].
const VERSION_UPGRADED: u8 = 2;

/// The cluster format by whose rules a shard applies stream commands. Only a log entry changes it,
/// so replicas of different builds agree.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Debug)]
pub(crate) enum StreamRules {
    #[default]
    Format2,
    Format3,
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
    pub(crate) stream_rules: StreamRules,
}

impl Counters {
    pub(crate) fn next_serial(&mut self) -> u64 {
        self.serial += 1;
        self.serial
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut w = Writer::default();
        w.u8(match self.stream_rules {
            StreamRules::Format2 => VERSION,
            StreamRules::Format3 => VERSION_UPGRADED,
        });
        w.varint(self.serial).varint(self.fence).varint(self.marks);
        w.finish()
    }

    pub(crate) fn decode(bytes: Bytes) -> Result<Self, DecodeError> {
        let mut r = Reader::new(bytes);
        let stream_rules = match r.u8("counters version")? {
            VERSION => StreamRules::Format2,
            VERSION_UPGRADED => StreamRules::Format3,
            other => return Err(unknown("counters version", other)),
        };
        let counters = Self {
            serial: r.varint("serial")?,
            fence: r.varint("fence")?,
            marks: r.varint("marks")?,
            stream_rules,
        };
        r.finish("counters")?;
        Ok(counters)
    }
}
