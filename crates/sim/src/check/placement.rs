//! The balancer keeps the votes of every shard (BALANCE-1), limits copies (BALANCE-3) and
//! terminates (BALANCE-4).

use std::collections::BTreeMap;

use atoll_base::ShardId;
use atoll_cluster::Catalog;
use atoll_cluster::balance::{COPIES_PER_NODE_MAX, NodeMode, Reports};
use atoll_raft::Role;

/// Checks successive states of a catalog that only the balancer changes.
#[derive(Default, Debug)]
pub(crate) struct Placement {
    /// The votes that each shard must keep.
    votes_min: BTreeMap<ShardId, usize>,
}

impl Placement {
    pub(crate) fn observe(&mut self, catalog: &Catalog) -> Result<(), String> {
        for d in catalog.descriptors() {
            let votes = d.members.iter().filter(|m| m.role.votes()).count();
            let min = *self.votes_min.entry(d.shard).or_insert(votes.min(3));
            if votes < min {
                return Err(format!("BALANCE-1: shard {} has {votes} of {min} votes", d.shard));
            }
        }
        for node in catalog.nodes().map(|node| node.id) {
            let copies = catalog.descriptors().filter(|d| d.role_of(node) == Some(Role::Learner));
            if copies.count() > COPIES_PER_NODE_MAX {
                return Err(format!("BALANCE-3: node {node} receives too many replicas"));
            }
        }
        Ok(())
    }

    /// Whether all moves are done, replicas match the catalog, and drained nodes are empty.
    pub(crate) fn is_final(catalog: &Catalog, reports: &Reports) -> bool {
        let is_as_described = |node| {
            let named = catalog.descriptors().filter(|d| d.role_of(node).is_some());
            let may_hold = catalog.balance().node(node).mode != NodeMode::Draining;
            reports.get(&node).is_some_and(|report| {
                let held = &report.replicas;
                named.map(|d| &d.shard).eq(held.keys()) && (may_hold || held.is_empty())
            })
        };
        catalog.balance().moves().next().is_none() && catalog.nodes().all(|n| is_as_described(n.id))
    }
}
