//! Divides the nodes into *copysets*: disjoint sets that each hold whole shards.
//!
//! ```text
//!   zone a   1   4   7 10       A shard of up to three replicas is in one column. So a node
//!   zone b   2   5   8          exchanges messages with two others, however large the cluster
//!   zone c   3   6   9          is, and two failures meet in a shard only within a column.
//! ```
//!
//! A copyset has a core of three nodes, in as many zones as the cluster allows. Nodes that are left
//! over join one as extras, until they can complete a core. The division starts from the recorded
//! one, so a node that joins or leaves changes few copysets.
//!
//! This is the smallest scatter width of Cidon et al., Copysets (2013).

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use atoll_base::NodeId;

use crate::catalog::balance::BalanceRecords;
use crate::catalog::rebalance::CopysetId;

/// The nodes of a core, and the most votes of a shard that belongs to a copyset.
pub const CORE: usize = 3;

/// A zone, named by its first node. A node without a zone is one of its own.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Debug)]
pub struct Zone(NodeId);

/// The zone of each node. Zones of different regions differ, whatever their names.
pub fn zones(
    records: &BalanceRecords,
    nodes: impl Iterator<Item = NodeId>,
) -> BTreeMap<NodeId, Zone> {
    let mut named = BTreeMap::new();
    let zone = |id| match records.node(id).zone {
        name if name.is_empty() => (id, Zone(id)),
        name => (id, *named.entry((records.region(id), name)).or_insert(Zone(id))),
    };
    nodes.map(zone).collect()
}

/// The nodes of each copyset.
pub type Copysets = BTreeMap<CopysetId, Vec<NodeId>>;

/// Divides the nodes that may get replicas, which `zones` lists.
pub fn divide(records: &BalanceRecords, zones: &BTreeMap<NodeId, Zone>) -> Copysets {
    let recorded = |id: NodeId| records.copysets.get(id.0).copied();
    let spread = zones.values().collect::<BTreeSet<_>>().len().min(CORE);
    let mut pool = Pool { zones, spread, nodes: BTreeSet::new() };
    let mut cores = Copysets::new();
    for &id in zones.keys() {
        match recorded(id).map(|set| cores.entry(set).or_default()) {
            Some(core) if pool.fits(core, id) => core.push(id),
            core => _ = pool.nodes.insert((core.is_some(), id)),
        }
    }
    let mut cores: Vec<_> = cores.into_iter().collect();
    cores.sort_by_key(|(_, core)| Reverse(core.len()));
    let mut sets: Copysets =
        cores.into_iter().filter_map(|(set, core)| Some((set, pool.complete(core)?))).collect();
    let mut last = records.copysets.iter().map(|(_, set)| set.0).max().unwrap_or(0);
    while let Some(core) = pool.complete(Vec::new()) {
        last = last.wrapping_add(1);
        sets.insert(CopysetId(last), core);
    }
    let (stay, join): (Vec<_>, Vec<_>) = (pool.nodes.iter().map(|(_, id)| (*id, recorded(*id))))
        .partition(|(_, set)| set.is_some_and(|set| sets.contains_key(&set)));
    for (id, set) in stay.into_iter().chain(join) {
        // Two extras go together: they may be what is left of a core, and share its shards.
        let best = sets.iter().min_by_key(|(_, nodes)| (nodes.len() != CORE + 1, nodes.len()));
        let set = set.filter(|set| sets.contains_key(set)).or(best.map(|(set, _)| *set));
        sets.entry(set.unwrap_or_default()).or_default().push(id);
    }
    sets
}

/// The nodes outside of cores.
struct Pool<'a> {
    zones: &'a BTreeMap<NodeId, Zone>,
    /// The zones that a core must have.
    spread: usize,
    /// With whether they are extras, which are taken last because they hold data.
    nodes: BTreeSet<(bool, NodeId)>,
}

impl Pool<'_> {
    /// Whether the core can still get enough zones with this node.
    fn fits(&self, core: &[NodeId], node: NodeId) -> bool {
        let zones: BTreeSet<Zone> = core.iter().chain([&node]).map(|id| self.zones[id]).collect();
        core.len() < CORE && zones.len() + (CORE - core.len() - 1) >= self.spread
    }

    /// Fills a core, from the zones with the most nodes left. If that fails, takes its nodes.
    fn complete(&mut self, mut core: Vec<NodeId>) -> Option<Vec<NodeId>> {
        while core.len() < CORE {
            let mut left = BTreeMap::<Zone, usize>::new();
            self.nodes.iter().for_each(|(_, id)| *left.entry(self.zones[id]).or_default() += 1);
            let fitting = self.nodes.iter().filter(|(_, id)| self.fits(&core, *id));
            let Some(&best) = fitting.min_by_key(|(_, id)| Reverse(left[&self.zones[id]])) else {
                self.nodes.extend(core.into_iter().map(|id| (false, id)));
                return None;
            };
            self.nodes.remove(&best);
            core.push(best.1);
        }
        Some(core)
    }
}
