//! The version of everything that a cluster stores and sends.
//!
//! The catalog names one format for the whole cluster (`meta/cluster`). A build reads all formats
//! up to [`ClusterFormat::NEWEST`] and writes what is new in one only when the cluster has it. So
//! nodes of two builds work together during an upgrade, and it can be undone until
//! `atoll cluster upgrade` raises the format.
//!
//! [`Feature`](crate::Feature) lists what is new in each format.

use std::fmt;

use crate::failure::{Code, Failure};

/// A version of the formats of logs, records, messages and commands.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct ClusterFormat(pub u64);

impl ClusterFormat {
    /// The first one.
    pub const V1: Self = Self(1);
    /// Adds what `docs/formats/README.md` lists for it.
    pub const V2: Self = Self(2);
    /// Adds what `docs/formats/README.md` lists for it.
    pub const V3: Self = Self(3);
    /// Adds what `docs/formats/README.md` lists for it.
    pub const V4: Self = Self(4);
    /// Adds what `docs/formats/README.md` lists for it.
    pub const V5: Self = Self(5);
    /// Adds what `docs/formats/README.md` lists for it.
    pub const V6: Self = Self(6);
    /// Adds what `docs/formats/README.md` lists for it.
    pub const V7: Self = Self(7);
    /// Adds what `docs/formats/README.md` lists for it.
    pub const V8: Self = Self(8);
    /// The oldest. It is assumed of a cluster, node or data folder that has not named its format.
    #[doc(hidden)]
    pub const FIRST: Self = Self::V1;
    /// The newest that this build reads and writes. New clusters begin with it.
    pub const NEWEST: Self = Self::V8;

    /// Checks that a cluster of this format may write what is new in `needed`. `what` names that in
    /// the plural, for the message.
    ///
    /// # Errors
    /// `PreconditionFailed`; the message says how to upgrade.
    pub fn require(self, needed: Self, what: &str) -> Result<(), Failure> {
        if self >= needed {
            return Ok(());
        }
        let text = format!(
            "{what} need cluster format {needed}, this cluster has {self}: run atoll cluster \
             upgrade"
        );
        Err(Failure::new(Code::PreconditionFailed, text))
    }
}

impl fmt::Display for ClusterFormat {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}
