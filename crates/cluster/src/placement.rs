//! Chooses the nodes of a new shard from their current load.
//!
//! Greedy, one shard at a time: the preferred leader is the node with the fewest leaders, the other
//! members those with the fewest replicas. Ties go to the lower other count, then to the lower id.
//! From even loads, replica counts stay within one of each other and leader counts nearly so; the
//! property test of `plan` checks both.
//!
//! Two rules come before load: draining, lost and manually managed nodes are used last, and the
//! replicas of a shard go to different zones.

use std::collections::BTreeMap;

use atoll_base::NodeId;

use crate::catalog::Catalog;
use crate::catalog::balance::{BalanceRecords, NodeMode};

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
    (0..shards).map(|_| place_one(replicas, policies, loads)).collect()
}

fn place_one(
    replicas: usize,
    policies: &BalanceRecords,
    loads: &mut BTreeMap<NodeId, Load>,
) -> Vec<NodeId> {
    let mut nodes: Vec<NodeId> = Vec::new();
    for _ in 0..replicas {
        let best = loads.iter().filter(|(id, _)| !nodes.contains(id)).min_by_key(|(id, load)| {
            let policy = policies.node(**id);
            let is_avoided = policy.mode != NodeMode::Automatic;
            let zone_peers = nodes.iter().filter(|n| policies.share_zone(**n, **id)).count();
            (policy.is_lost, is_avoided, zone_peers, load.replicas, load.leaders)
        });
        nodes.extend(best.map(|(id, _)| *id));
    }
    nodes.sort_by_key(|n| (loads[n].leaders, loads[n].replicas, *n));
    for (place, node) in nodes.iter().enumerate() {
        let load = loads.get_mut(node).expect("the nodes are the keys of the loads");
        load.replicas += 1;
        load.leaders += u64::from(place == 0);
    }
    nodes
}
