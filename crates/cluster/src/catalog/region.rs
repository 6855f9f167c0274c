//! Regions in the catalog: sets of nodes on one fast network, and the policies that place
//! keyspaces in them. Cluster format 3.

use std::collections::BTreeSet;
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

/// In which regions a keyspace is stored. The default has no restriction.
///
/// # Examples
/// ```
/// # use atoll_cluster::catalog::region::RegionPolicy;
/// let mut policy = RegionPolicy::default();
/// policy.home = Some("eu".parse()?);
/// policy.read_in.insert("us".parse()?);
/// assert_eq!(policy.to_string(), "home eu, read in us");
/// # Ok::<(), atoll_base::Failure>(())
/// ```
#[derive(Clone, PartialEq, Eq, Default, Debug)]
#[non_exhaustive]
pub struct RegionPolicy {
    /// The region of the leaders. Unless the keyspace survives a region, also of all voters.
    pub home: Option<Region>,
    /// No replica is stored outside of these regions; empty: no restriction.
    pub only: BTreeSet<Region>,
    /// No region has half of a shard's votes.
    pub survives_region: bool,
    /// Each shard has a replica in each of these regions: a learner, unless a voter is there.
    pub read_in: BTreeSet<Region>,
}

impl RegionPolicy {
    /// The policy that asks for nothing.
    pub const NONE: &'static Self = &Self {
        home: None,
        only: BTreeSet::new(),
        survives_region: false,
        read_in: BTreeSet::new(),
    };

    /// Whether it asks for nothing.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self == Self::NONE
    }

    /// Whether a node in `region` may store the keyspace.
    #[must_use]
    pub fn allows(&self, region: Option<&Region>) -> bool {
        self.only.is_empty() || region.is_some_and(|it| self.only.contains(it))
    }

    /// Whether it allows no region that `other` forbids.
    #[must_use]
    pub fn is_within(&self, other: &Self) -> bool {
        other.only.is_empty() || !self.only.is_empty() && self.only.is_subset(&other.only)
    }
}

/// The names with commas between them, as the command line takes them.
#[must_use]
pub fn list(regions: &BTreeSet<Region>) -> String {
    regions.iter().map(Region::as_str).collect::<Vec<_>>().join(",")
}

impl fmt::Display for RegionPolicy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let named = |what, all: &BTreeSet<_>| all.first().map(|_| format!("{what} {}", list(all)));
        let parts = [
            self.home.as_ref().map(|home| format!("home {home}")),
            named("only", &self.only),
            self.survives_region.then(|| "survives a region".to_owned()),
            named("read in", &self.read_in),
            self.is_empty().then(|| "anywhere".to_owned()),
        ];
        f.pad(&parts.into_iter().flatten().collect::<Vec<_>>().join(", "))
    }
}

impl Kind for RegionPolicy {
    const KIND: &'static str = "placement";

    fn write(&self, w: &mut Writer) {
        w.u8(self.home.is_some().into());
        self.home.iter().for_each(|home| home.write(w));
        w.list(&self.only, Region::write);
        w.u8(self.survives_region.into());
        w.list(&self.read_in, Region::write);
    }

    fn read(r: &mut Reader) -> Result<Self, DecodeError> {
        Ok(Self {
            home: r.bool("has a home")?.then(|| Region::read(r)).transpose()?,
            only: r.list("allowed regions", Region::read)?.into_iter().collect(),
            survives_region: r.bool("survives a region")?,
            read_in: r.list("regions that read", Region::read)?.into_iter().collect(),
        })
    }
}
