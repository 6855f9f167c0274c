//! The counters of leases and locks, and the shard's rules. Their record is absent while all have
//! their defaults.

use atoll_base::codec::{DecodeError, Reader, Writer, unknown};
use atoll_base::{ClusterFormat, Feature};
use bytes::Bytes;

const VERSION: u8 = 1;
/// The same fields, in a shard with [`FormatRules::Format3`].
const VERSION_FORMAT_3: u8 = 2;
/// Likewise with [`FormatRules::Format4`].
const VERSION_FORMAT_4: u8 = 3;
const VERSION_FORMAT_5: u8 = 4;
const VERSION_FORMAT_6: u8 = 5;
const VERSION_FORMAT_7: u8 = 6;
const VERSION_FORMAT_8: u8 = 7;

/// The cluster format by whose rules a shard applies commands and stores its changes. Only a
/// log entry changes it, so replicas of different builds agree. [`Feature`] lists what the rules of
/// each format add.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Debug)]
pub(crate) enum FormatRules {
    #[default]
    Format2,
    Format3,
    Format4,
    Format5,
    Format6,
    Format7,
    Format8,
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

impl FormatRules {
    /// Returns the oldest rules that have the feature.
    pub(crate) fn first_with(feature: Feature) -> Self {
        let all = [
            Self::Format2,
            Self::Format3,
            Self::Format4,
            Self::Format5,
            Self::Format6,
            Self::Format7,
            Self::Format8,
        ];
        let first = all.into_iter().find(|rules| rules.has(feature));
        first.expect("a format that changes how commands are applied has rules of its own")
    }

    /// Returns whether a shard with these rules applies commands with the feature.
    #[inline]
    pub(crate) fn has(self, feature: Feature) -> bool {
        self.format().has(feature)
    }

    fn format(self) -> ClusterFormat {
        match self {
            Self::Format2 => ClusterFormat::V2,
            Self::Format3 => ClusterFormat::V3,
            Self::Format4 => ClusterFormat::V4,
            Self::Format5 => ClusterFormat::V5,
            Self::Format6 => ClusterFormat::V6,
            Self::Format7 => ClusterFormat::V7,
            Self::Format8 => ClusterFormat::V8,
        }
    }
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
            FormatRules::Format6 => VERSION_FORMAT_6,
            FormatRules::Format7 => VERSION_FORMAT_7,
            FormatRules::Format8 => VERSION_FORMAT_8,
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
            VERSION_FORMAT_6 => FormatRules::Format6,
            VERSION_FORMAT_7 => FormatRules::Format7,
            VERSION_FORMAT_8 => FormatRules::Format8,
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
