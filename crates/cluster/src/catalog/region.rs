//! Regions in the catalog: sets of nodes on one fast network. Cluster format 3.

use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use atoll_base::codec::{DecodeError, Reader, Writer};
use atoll_base::{Code, Failure};

use super::record::Kind;

const NAME_BYTES_MAX: usize = 64;

/// The name of a region: 1 to 64 of `A-Z a-z 0-9 . _ -`. Cheap to clone.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Region(Arc<str>);

impl Region {
    /// The name.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl FromStr for Region {
    type Err = Failure;

    fn from_str(name: &str) -> Result<Self, Failure> {
        let is_allowed = |c: char| c.is_ascii_alphanumeric() || "._-".contains(c);
        if (1..=NAME_BYTES_MAX).contains(&name.len()) && name.chars().all(is_allowed) {
            return Ok(Self(name.into()));
        }
        let text = format!(
            "{name:?} is not the name of a region: use 1 to {NAME_BYTES_MAX} of A-Z a-z 0-9 . _ -"
        );
        Err(Failure::new(Code::InvalidArgument, text))
    }
}

impl fmt::Display for Region {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&self.0)
    }
}

/// The record of a node's region.
impl Kind for Region {
    const KIND: &'static str = "region";

    fn write(&self, w: &mut Writer) {
        w.bytes(self.0.as_bytes());
    }

    fn read(r: &mut Reader) -> Result<Self, DecodeError> {
        Ok(Self(String::from_utf8_lossy(&r.bytes("region")?).into()))
    }
}
