//! The regions of `atoll dev`: which nodes each has, and the round trips between them.

use std::collections::BTreeMap;
use std::str::FromStr;
use std::time::Duration;

use anyhow::{bail, ensure};
use atoll_base::{Failure, NodeId};
use atoll_cluster::catalog::region::Region;
use atoll_text::quantity;

const NODES_PER_REGION: u16 = 3;
const REGIONS_MAX: usize = 5;
/// The round trip of regions that `--rtt` does not cover.
const ROUND_TRIP_DEFAULT: Duration = Duration::from_millis(100);
/// With longer ones, opening a session takes longer than clients wait.
const ROUND_TRIP_MAX: Duration = Duration::from_millis(500);

/// One value of `--rtt`: `100ms` or `eu-us=60ms`.
#[derive(Clone, Debug)]
pub(super) struct RoundTrip {
    pair: Option<String>,
    time: Duration,
}

/// Regions and their nodes.
#[derive(Debug)]
pub(super) struct Topology {
    regions: Vec<Region>,
    /// The region of each node, from node 1 on.
    nodes: Vec<Region>,
    others: Duration,
    /// Has each pair in both orders.
    pairs: BTreeMap<(Region, Region), Duration>,
}

impl FromStr for RoundTrip {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (pair, time) = text.split_once('=').map_or((None, text), |(a, b)| (Some(a), b));
        let time = quantity::duration(time)
            .map_err(|why| format!("{why}; expected a time or a pair, as in 100ms,eu-us=60ms"))?;
        if time > ROUND_TRIP_MAX {
            return Err(format!("a round trip of {time:?} is above the limit {ROUND_TRIP_MAX:?}"));
        }
        Ok(Self { pair: pair.map(str::to_owned), time })
    }
}

/// Parses one name of `--regions`.
pub(super) fn parse_region(name: &str) -> Result<Region, String> {
    name.parse().map_err(|failure: Failure| failure.message)
}

impl Topology {
    /// Gives each region consecutive nodes. The first regions get those that are left over.
    pub(super) fn new(
        regions: &[Region],
        nodes: Option<u16>,
        round_trips: &[RoundTrip],
    ) -> anyhow::Result<Self> {
        let count = regions.len();
        ensure!(count <= REGIONS_MAX, "--regions has {count} names, the limit is {REGIONS_MAX}");
        if let Some(at) = (0..count).find(|at| regions[..*at].contains(&regions[*at])) {
            bail!("--regions names {} twice", regions[at]);
        }
        let total = nodes.map_or(count * usize::from(NODES_PER_REGION), usize::from);
        ensure!(total >= count, "--nodes {total} is too few for {count} regions: each needs one");
        let mut nodes: Vec<usize> = (0..count).cycle().take(total).collect();
        nodes.sort_unstable();
        let mut this = Self {
            regions: regions.to_vec(),
            nodes: nodes.into_iter().map(|at| regions[at].clone()).collect(),
            others: ROUND_TRIP_DEFAULT,
            pairs: BTreeMap::new(),
        };
        let mut has_default = false;
        for RoundTrip { pair, time } in round_trips {
            let Some(pair) = pair else {
                ensure!(!has_default, "--rtt has two times without a pair of regions");
                (this.others, has_default) = (*time, true);
                continue;
            };
            let (a, b) = this.pair(pair)?;
            this.pairs.insert((b.clone(), a.clone()), *time);
            ensure!(this.pairs.insert((a, b), *time).is_none(), "--rtt names {pair} twice");
        }
        Ok(this)
    }

    /// Names may contain `-`, so each one is tried as the separator.
    fn pair(&self, text: &str) -> anyhow::Result<(Region, Region)> {
        let split = |(at, _)| self.find(&text[..at]).zip(self.find(&text[at + 1..]));
        match text.match_indices('-').find_map(split) {
            Some((a, b)) if a == b => bail!("--rtt {text}: nothing is delayed within a region"),
            Some((a, b)) => Ok((a.clone(), b.clone())),
            None => bail!("--rtt {text} is not a pair A-B of the regions {}", self.names()),
        }
    }

    pub(super) fn find(&self, name: &str) -> Option<&Region> {
        self.regions.iter().find(|it| it.as_str() == name)
    }

    /// The regions, separated by commas.
    pub(super) fn names(&self) -> String {
        self.regions.iter().map(Region::as_str).collect::<Vec<_>>().join(", ")
    }

    pub(super) fn node_count(&self) -> u16 {
        self.nodes.len() as u16
    }

    pub(super) fn region_of(&self, node: NodeId) -> Option<&Region> {
        self.nodes.get(usize::try_from(node.0.checked_sub(1)?).ok()?)
    }

    pub(super) fn round_trip(&self, a: &Region, b: &Region) -> Duration {
        let pair = self.pairs.get(&(a.clone(), b.clone())).copied();
        if a == b { Duration::ZERO } else { pair.unwrap_or(self.others) }
    }

    /// Each pair of regions once, with its round trip.
    pub(super) fn round_trips(&self) -> impl Iterator<Item = (&Region, &Region, Duration)> {
        self.regions.iter().enumerate().flat_map(move |(at, a)| {
            self.regions[at + 1..].iter().map(move |b| (a, b, self.round_trip(a, b)))
        })
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    pub(crate) fn topology(names: &str, nodes: Option<u16>, rtt: &str) -> Result<Topology, String> {
        let regions = names.split(',').map(parse_region).collect::<Result<Vec<_>, _>>()?;
        let times = rtt.split_terminator(',').map(str::parse).collect::<Result<Vec<_>, _>>()?;
        Topology::new(&regions, nodes, &times).map_err(|error| error.to_string())
    }

    #[test]
    fn nodes_and_round_trips_follow_the_flags() {
        let it = topology("eu-west,us,ap", Some(5), "us-eu-west=60ms,80ms").unwrap();
        let nodes = (0..7).map(|id| it.region_of(NodeId(id)).map_or("", Region::as_str));
        assert!(nodes.eq(["", "eu-west", "eu-west", "us", "us", "ap", ""]));
        assert!(it.round_trips().map(|(.., time)| time.as_millis()).eq([60, 80, 80]));
        assert_eq!(topology("eu,us", None, "").unwrap().node_count(), 6);
    }

    #[test]
    fn bad_flags_are_refused_with_the_reason() {
        for (regions, nodes, rtt, reason) in [
            ("eu,eu", None, "", "names eu twice"),
            ("eu,", None, "", "is not the name of a region"),
            ("a,b,c,d,e,f", None, "", "6 names, the limit is 5"),
            ("eu,us", Some(1), "", "--nodes 1 is too few for 2 regions"),
            ("eu,us", None, "fast", "it is not a duration"),
            ("eu,us", None, "2s", "above the limit 500ms"),
            ("eu,us", None, "1ms,2ms", "two times without a pair"),
            ("eu,us", None, "eu-ap=1ms", "not a pair A-B of the regions eu, us"),
            ("eu,us", None, "eu-eu=1ms", "within a region"),
            ("eu,us", None, "eu-us=1ms,us-eu=2ms", "names us-eu twice"),
        ] {
            let text = topology(regions, nodes, rtt).unwrap_err();
            assert!(text.contains(reason), "{text}");
        }
    }
}
