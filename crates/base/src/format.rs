//! The version of everything that a cluster stores and sends.
//!
//! The catalog names one format for the whole cluster (`meta/cluster`). A build runs in the format of
//! the previous release, [`ClusterFormat::OLDEST`], and in its own, [`ClusterFormat::NEWEST`]. It writes
//! what is new only when the cluster has that format. So nodes of two builds work together during an
//! upgrade, and it can be undone until `atoll cluster upgrade` raises the format. Stored data of
//! all formats is read.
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
    /// The format of a record that names none.
    #[doc(hidden)]
    pub const FIRST: Self = Self::V1;
    /// The oldest in which this build runs: that of the previous release.
    pub const OLDEST: Self = Self::V7;
    /// The newest that this build reads and writes. New clusters begin with it.
    pub const NEWEST: Self = Self::V8;

    /// Checks that this build can work with a cluster of this format.
    ///
    /// # Errors
    /// `Unsupported` below [`ClusterFormat::OLDEST`].
    #[doc(hidden)]
    pub fn check_supported(self) -> Result<(), Failure> {
        if self >= Self::OLDEST {
            return Ok(());
        }
        let text = format!(
            "the cluster has format {self}, and this version of Atoll needs format {} or later: \
             upgrade the cluster, or use the version that its nodes run. An upgrade with \
             --upgrade-data takes effect when a majority of the nodes runs",
            Self::OLDEST
        );
        Err(Failure::new(Code::Unsupported, text))
    }
}

impl fmt::Display for ClusterFormat {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}
