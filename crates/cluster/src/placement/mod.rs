//! Chooses the nodes of a new shard from their current load.
//!
//! Greedy, one shard at a time: the preferred leader is the node with the fewest leaders, the other
//! members those with the fewest replicas. Ties go to the lower other count, then to the lower id.
//! From even loads, replica counts stay within one of each other and leader counts nearly so; the
//! property test of `plan` checks both.
//!
//! Two rules come before load: draining, lost and manually managed nodes are used last, and the
//! replicas of a shard go to different zones. A shard of up to three replicas goes to one copyset,
//! unless that would make even counts uneven.
//!
//! A keyspace with a region policy is placed by `regional`. `rules` judges its members, at its
//! creation and at every later change, and [`Placement`] reports where the policy does not hold.

pub(crate) mod regional;
mod report;
mod rules;

use std::collections::BTreeMap;

use atoll_base::NodeId;

pub use self::report::{Placement, PlacementProblem};
pub use self::rules::{Defects, Rules};
pub(crate) use self::rules::{SURVIVAL_MIN, is_usable, usable_nodes};
use crate::catalog::Catalog;
use crate::catalog::balance::{BalanceRecords, NodeMode};
use crate::copysets::{self, CORE, Zone};

/// The load of a node.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct Load {
    /// Replicas, leading or not.
    pub replicas: u64,
    /// Shards whose preferred leader it is.
    pub leaders: u64,
}

/// The load of each node. A shard's preferred leader is its first member.
#[must_use]
pub fn loads(catalog: &Catalog) -> BTreeMap<NodeId, Load> {
    let mut loads: BTreeMap<NodeId, Load> =
        catalog.nodes().map(|n| (n.id, Load::default())).collect();
    for shard in catalog.descriptors().filter(|d| !d.dropped) {
        for (place, member) in shard.members.iter().enumerate() {
            let Some(load) = loads.get_mut(&member.node) else { continue };
            load.replicas += 1;
            load.leaders += u64::from(place == 0);
        }
    }
    loads
}

/// Chooses the members of `shards` new shards with `replicas` copies each and adds them to `loads`.
/// The first member of each is its preferred leader. There must be at least `replicas` nodes.
///
/// # Panics
/// If `loads` has fewer nodes than `replicas`. The caller validates that first.
#[must_use]
pub fn place(
    shards: usize,
    replicas: usize,
    policies: &BalanceRecords,
    loads: &mut BTreeMap<NodeId, Load>,
) -> Vec<Vec<NodeId>> {
    assert!(loads.len() >= replicas, "{replicas} replicas on {} nodes", loads.len());
    let mut zones = copysets::zones(policies, loads.keys().copied());
    let candidate = |(&id, &load): (&NodeId, &Load)| {
        let policy = policies.node(id);
        let is_avoided = policy.mode != NodeMode::Automatic;
        Candidate { id, load, zone: zones[&id], is_lost: policy.is_lost, is_avoided }
    };
    let mut nodes: Vec<Candidate> = loads.iter().map(candidate).collect();
    for node in nodes.iter().filter(|it| it.is_lost || it.is_avoided) {
        zones.remove(&node.id);
    }
    let position = |id: &NodeId| nodes.partition_point(|it| it.id < *id);
    let sets = copysets::divide(policies, &zones);
    let sets = sets.values().filter(|set| sets.len() > 1 && replicas <= CORE.min(set.len()));
    let sets: Vec<Vec<usize>> = sets.map(|set| set.iter().map(position).collect()).collect();
    let places = (0..shards).map(|_| place_one(replicas, &sets, &mut nodes)).collect();
    loads.extend(nodes.iter().map(|it| (it.id, it.load)));
    places
}

struct Candidate {
    id: NodeId,
    load: Load,
    zone: Zone,
    is_lost: bool,
    is_avoided: bool,
}

/// `sets` has the positions in `nodes` of the members of each copyset.
fn place_one(replicas: usize, sets: &[Vec<usize>], nodes: &mut [Candidate]) -> Vec<NodeId> {
    let sum = |chosen: &[usize], of: fn(Load) -> u64| -> u64 {
        chosen.iter().map(|i| of(nodes[*i].load)).sum()
    };
    let within = sets.iter().map(|set| choose(replicas, set.iter().copied(), nodes));
    let within = within.min_by_key(|it| (sum(it, |it| it.replicas), sum(it, |it| it.leaders)));
    let anywhere = choose(replicas, 0..nodes.len(), nodes);
    let counts = || nodes.iter().map(|it| it.load.replicas);
    let is_even = counts().max() <= counts().min().map(|least| least + 1);
    let stays_even = |it: &Vec<_>| sum(it, |it| it.replicas) <= sum(&anywhere, |it| it.replicas);
    let mut chosen = within.filter(|it| !is_even || stays_even(it)).unwrap_or(anywhere);
    chosen.sort_by_key(|i| (nodes[*i].load.leaders, nodes[*i].load.replicas, *i));
    for (place, i) in chosen.iter().enumerate() {
        nodes[*i].load.replicas += 1;
        nodes[*i].load.leaders += u64::from(place == 0);
    }
    chosen.into_iter().map(|i| nodes[i].id).collect()
}

/// The best `replicas` of these positions in `nodes`.
fn choose(
    replicas: usize,
    among: impl Iterator<Item = usize> + Clone,
    nodes: &[Candidate],
) -> Vec<usize> {
    let mut chosen: Vec<usize> = Vec::new();
    for _ in 0..replicas {
        let best = among.clone().filter(|i| !chosen.contains(i)).min_by_key(|i| {
            let Candidate { load, zone, is_lost, is_avoided, .. } = nodes[*i];
            let zone_peers = chosen.iter().filter(|other| nodes[**other].zone == zone).count();
            (is_lost, is_avoided, zone_peers, load.replicas, load.leaders, *i)
        });
        chosen.extend(best);
    }
    chosen
}
