//! The regions of a run: where nodes and clients are, and the policies that the operator sets.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use atoll_api::TxnOp;
use atoll_base::{NodeId, Rng, ShardId, Time};
use atoll_cluster::Catalog;
use atoll_cluster::catalog::region::{Region, RegionPolicy};
use atoll_cluster::plan::region::{place, set_region};

use crate::faults::{Fault, FaultKind, Planned};
use crate::network::{Distances, Place};
use crate::shape::{LEADERLESS, SCRATCH, Shape};

const REGIONS_SEED: u64 = 0x51ee_b11f_0000_0035;

/// What a script expects of a run during some time.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Expected {
    /// A node of the region leads the shard.
    LedIn(ShardId, Region),
    /// No replica of the shard begins a new term.
    KeepsTerm(ShardId),
    /// The shard applies a write in every second.
    Serves(ShardId),
    /// The policies of all keyspaces hold, that of the catalog too.
    PoliciesHold,
    /// No client of the keyspace that splits and merges waits longer for a result or an event.
    Progress(Duration),
}

/// Empty in a run without regions.
#[derive(Clone, Default, Debug)]
pub(crate) struct Regions {
    pub(crate) nodes: BTreeMap<NodeId, Region>,
    pub(crate) round_trips: Vec<(Region, Region, Duration)>,
    /// The region of the clients that read and write; otherwise they take turns.
    pub(crate) clients: Option<Region>,
    /// The policy of the operator's keyspaces and of `default`, from each time on.
    pub(crate) policies: Vec<(Time, RegionPolicy)>,
    pub(crate) expected: Vec<(Range<Time>, Expected)>,
    /// The times at which a region is cut off, in a run without a script.
    pub(crate) cuts: Vec<Planned>,
}

impl Regions {
    /// Draws two or three regions and random policies, of which some are impossible.
    pub(crate) fn random(seed: u64, shape: &Shape) -> Self {
        let (mut rng, mut this) = (Rng::new(seed ^ REGIONS_SEED), Self::default());
        let names = &["eu", "us", "ap"][..if rng.chance(1, 4) { 2 } else { 3 }];
        let all: Vec<Region> = names.iter().map(|it| it.parse().expect("a valid name")).collect();
        let any = |rng: &mut Rng| rng.pick(&all).expect("not empty").clone();
        let time = |rng: &mut Rng| {
            Time::ZERO.after(Duration::from_millis(rng.below(shape.duration.as_millis() as u64)))
        };
        // Each region gets a node, and the first one half of the others.
        for i in 0..shape.all_nodes() {
            let region = all.get(i).cloned().or_else(|| rng.chance(1, 2).then(|| any(&mut rng)));
            this.nodes.insert(NodeId(i as u64 + 1), region.unwrap_or_else(|| all[0].clone()));
        }
        for (i, a) in all.iter().enumerate() {
            let trips = all[..i].iter().map(|b| (b, Duration::from_millis(rng.range(1, 20))));
            this.round_trips.extend(trips.map(|(b, time)| (a.clone(), b.clone(), time)));
        }
        for from in [Time::ZERO, time(&mut rng), time(&mut rng)] {
            let mut policy = RegionPolicy::default();
            policy.survives_region = rng.chance(1, 3);
            let home = if policy.survives_region { any(&mut rng) } else { all[0].clone() };
            policy.home = rng.chance(1, 2).then_some(home);
            policy.read_in.extend(rng.chance(1, 2).then(|| any(&mut rng)));
            if !policy.survives_region && rng.chance(1, 2) {
                policy.only = policy.read_in.iter().chain(&all[..1]).cloned().collect();
            }
            this.policies.push((from, policy));
        }
        this.policies.sort_by_key(|(from, _)| *from);
        let (from, fault) = (time(&mut rng), this.cut(&any(&mut rng)));
        let until = from.after(Duration::from_millis(rng.range(500, 4_000)));
        let (until, kind) = (until.min(Time::ZERO.after(shape.duration)), FaultKind::Partition);
        this.cuts.push(Planned { from, until, kind, fault, trigger: None });
        this
    }

    /// The positions of the region's nodes.
    pub(crate) fn indexes(&self, region: &Region) -> Vec<usize> {
        let nodes = self.nodes.iter().filter(|(_, it)| *it == region);
        nodes.map(|(node, _)| node.0 as usize - 1).collect()
    }

    /// The fault that cuts a region off from the other nodes.
    pub(crate) fn cut(&self, region: &Region) -> Fault {
        Fault::Partition { side: self.indexes(region).into_iter().map(|i| 1 << i).sum() }
    }

    /// Locates the nodes and the first `clients`. The operator and the checkers are near all nodes.
    pub(crate) fn distances(&self, clients: u32) -> Distances {
        let mut distances = Distances::default();
        for (node, region) in &self.nodes {
            distances.locate(Place::Node(*node), region.clone());
        }
        for (client, region) in (0..clients).zip(self.nodes.values().cycle()) {
            distances
                .locate(Place::Client(client), self.clients.as_ref().unwrap_or(region).clone());
        }
        self.round_trips.iter().for_each(|(a, b, time)| distances.connect(a, b, *time));
        distances
    }

    /// The policy that is due.
    pub(crate) fn policy(&self, now: Time) -> &RegionPolicy {
        let due = self.policies.iter().rfind(|(from, _)| *from <= now);
        due.map_or(RegionPolicy::NONE, |(_, policy)| policy)
    }

    /// The next record of a region or of a policy that is due and possible.
    pub(crate) fn next_change(&self, catalog: &Catalog, now: Time) -> Option<TxnOp> {
        let regions = self.nodes.iter().map(|(node, it)| set_region(catalog, *node, Some(it)));
        let policies = ["default", SCRATCH, LEADERLESS].into_iter().filter_map(|name| {
            let mut policy = self.policy(now).clone();
            policy.read_in.retain(|_| name != LEADERLESS);
            let old = catalog.region_policy(catalog.keyspace(name)?.record.id);
            (*old.unwrap_or(RegionPolicy::NONE) != policy).then(|| place(catalog, name, &policy))
        });
        regions.chain(policies).flatten().flatten().next()
    }
}
