//! The catalog and the reports together, with the load of each node after all open moves.

use std::collections::{BTreeMap, BTreeSet};

use atoll_base::{KeyspaceId, NodeId, Role, ShardId};

use super::report::{ReplicaReport, Reports, ShardSize};
use crate::catalog::Catalog;
use crate::catalog::balance::{Move, NodeMode, NodePolicy};
use crate::descriptor::{Descriptor, Protocol, voters, votes};
use crate::routing::first_voter;

/// The keyspaces that a cluster begins with, and their votes once it has enough nodes.
const BUILT_IN: [KeyspaceId; 2] = [KeyspaceId::SYSTEM, KeyspaceId::DEFAULT];
const BUILT_IN_VOTES: usize = 3;

/// One node.
#[derive(Default)]
pub(super) struct NodeView {
    pub(super) policy: NodePolicy,
    pub(super) replicas: Counts,
    pub(super) leaders: Counts,
    /// Replicas that are being copied to it.
    pub(super) copies: usize,
    has_witness: bool,
    has_learner: bool,
}

/// A count in total and by keyspace.
#[derive(Default)]
pub(super) struct Counts {
    pub(super) total: i64,
    keyspaces: BTreeMap<KeyspaceId, i64>,
}

impl Counts {
    pub(super) fn add(&mut self, keyspace: KeyspaceId, count: i64) {
        self.total += count;
        *self.keyspaces.entry(keyspace).or_default() += count;
    }

    pub(super) fn of(&self, keyspace: KeyspaceId) -> i64 {
        self.keyspaces.get(&keyspace).copied().unwrap_or(0)
    }
}

impl NodeView {
    /// Whether the balancer may place data on it. A node with only witnesses or learners was given
    /// that role by the operator.
    pub(super) fn is_automatic(&self) -> bool {
        let has_other_role = self.replicas.total == 0 && (self.has_witness || self.has_learner);
        self.policy.mode == NodeMode::Automatic && !has_other_role
    }
}

pub(super) struct View<'a> {
    pub(super) catalog: &'a Catalog,
    pub(super) reports: &'a Reports,
    pub(super) nodes: BTreeMap<NodeId, NodeView>,
    leaders: BTreeMap<ShardId, &'a ReplicaReport>,
    resizing: BTreeSet<ShardId>,
}

/// The node that would take over the replica that `from` has of a shard.
#[must_use]
pub fn replacement(
    catalog: &Catalog,
    reports: &Reports,
    shard: &Descriptor,
    from: NodeId,
) -> Option<NodeId> {
    View::new(catalog, reports).targets(shard, Some(from)).first().copied()
}

impl<'a> View<'a> {
    pub(super) fn new(catalog: &'a Catalog, reports: &'a Reports) -> Self {
        let node = |id| NodeView { policy: catalog.balance().node(id), ..NodeView::default() };
        let replicas = reports.values().flat_map(|report| report.replicas.values());
        let mut view = Self {
            catalog,
            reports,
            nodes: catalog.nodes().map(|it| (it.id, node(it.id))).collect(),
            leaders: replicas.filter(|it| it.is_leader).map(|it| (it.shard, it)).collect(),
            resizing: BTreeSet::new(),
        };
        for shard in view.shards() {
            view.count(shard, catalog.balance().move_of(shard.shard), 1);
            if let Some(other) = shard.child {
                view.resizing.extend([shard.shard, other]);
            }
            view.resizing.extend(shard.merge.map(|_| shard.shard));
        }
        view
    }

    /// Adds a shard, as it is after `open`, to the loads; with a `sign` of -1, subtracts it.
    pub(super) fn count(&mut self, shard: &Descriptor, open: Option<Move>, sign: i64) {
        let (from, to) = open.map_or((None, None), |it| (it.from, it.to));
        let role_of = |node: Option<NodeId>| shard.role_of(node?);
        let is_witness = [role_of(from), role_of(to)].contains(&Some(Role::Witness));
        let stays = shard.members.iter().filter(|m| ![from, to].contains(&Some(m.node)));
        let arrives = to.map(|to| (to, if is_witness { Role::Witness } else { Role::Voter }));
        let leader = first_voter(shard).filter(|_| shard.protocol != Protocol::Leaderless);
        let leader = if leader.is_some() && leader == from { to } else { leader };
        for (id, role) in stays.map(|m| (m.node, m.role)).chain(arrives) {
            let Some(node) = self.nodes.get_mut(&id) else { continue };
            match role {
                Role::Voter => node.replicas.add(shard.keyspace, sign),
                Role::Witness => node.has_witness = true,
                Role::Learner => node.has_learner = true,
            }
            if leader == Some(id) {
                node.leaders.add(shard.keyspace, sign);
            }
            // Only Raft promotes a learner after the copy; the others may do so before.
            let is_copied = shard.protocol == Protocol::Raft && role_of(to) == Some(Role::Voter);
            node.copies += usize::from(to == Some(id) && !is_copied);
        }
    }

    pub(super) fn shards(&self) -> impl Iterator<Item = &'a Descriptor> + use<'a> {
        self.catalog.descriptors().filter(|d| !d.dropped)
    }

    pub(super) fn is_up(&self, node: NodeId) -> bool {
        self.reports.contains_key(&node)
    }

    pub(super) fn is_draining(&self, node: NodeId) -> bool {
        self.nodes.get(&node).is_some_and(|it| it.policy.mode == NodeMode::Draining)
    }

    pub(super) fn is_lost(&self, node: NodeId) -> bool {
        !self.is_up(node) && self.nodes.get(&node).is_some_and(|it| it.policy.is_lost)
    }

    pub(super) fn is_automatic(&self, node: NodeId) -> bool {
        self.nodes.get(&node).is_some_and(NodeView::is_automatic)
    }

    /// Whether the shard is in a split or a merge.
    pub(super) fn is_resizing(&self, shard: &Descriptor) -> bool {
        self.resizing.contains(&shard.shard)
    }

    pub(super) fn replica(&self, shard: &Descriptor, node: NodeId) -> Option<&'a ReplicaReport> {
        self.reports.get(&node)?.replicas.get(&shard.shard)
    }

    pub(super) fn is_ready(&self, shard: &Descriptor, node: NodeId) -> bool {
        self.replica(shard, node).is_some_and(|it| it.is_ready)
    }

    pub(super) fn leader(&self, shard: &Descriptor) -> Option<&'a ReplicaReport> {
        self.leaders.get(&shard.shard).copied()
    }

    /// The size of the range that the catalog names.
    pub(super) fn size(&self, shard: &Descriptor) -> Option<ShardSize> {
        let current = |it: &&ReplicaReport| it.epoch == shard.epoch && !self.is_resizing(shard);
        self.leader(shard).filter(current)?.size
    }

    /// Whether the group can change its members.
    pub(super) fn is_available(&self, shard: &Descriptor) -> bool {
        if shard.protocol != Protocol::Leaderless {
            return self.leader(shard).is_some();
        }
        voters(shard).filter(|node| self.is_ready(shard, *node)).count() * 2 > voters(shard).count()
    }

    /// Whether the group reports no unfinished change.
    pub(super) fn is_settled(&self, shard: &Descriptor) -> bool {
        self.is_available(shard) && self.leader(shard).is_none_or(|it| it.waiting_for.is_empty())
    }

    /// Whether all members work, as changes that are not urgent require.
    pub(super) fn is_healthy(&self, shard: &Descriptor) -> bool {
        self.is_settled(shard) && shard.members.iter().all(|m| self.is_ready(shard, m.node))
    }

    /// How many votes the shard should have at least.
    pub(super) fn votes_wanted(&self, shard: &Descriptor) -> usize {
        let name = self.catalog.keyspace_name(shard.keyspace);
        let keyspace = name.and_then(|name| self.catalog.keyspace(name));
        let configured = keyspace.map_or(votes(shard), |it| it.record.replicas as usize);
        if !BUILT_IN.contains(&shard.keyspace) {
            return configured;
        }
        match self.nodes.values().filter(|it| it.is_automatic()).count() {
            BUILT_IN_VOTES.. => BUILT_IN_VOTES,
            _ => configured.min(BUILT_IN_VOTES),
        }
    }

    /// Whether the shard can lose this member without a replacement.
    pub(super) fn is_spare(&self, shard: &Descriptor, node: NodeId) -> bool {
        let needed = if BUILT_IN.contains(&shard.keyspace) {
            BUILT_IN_VOTES
        } else {
            self.votes_wanted(shard)
        };
        shard.role_of(node) == Some(Role::Learner) || votes(shard) > needed
    }

    /// How many votes of the shard, other than that of `without`, are in the zone of `node`.
    pub(super) fn zone_peers(
        &self,
        shard: &Descriptor,
        node: NodeId,
        without: Option<NodeId>,
    ) -> usize {
        let others = shard.members.iter().filter(|m| m.role.votes() && Some(m.node) != without);
        others.filter(|m| self.catalog.balance().share_zone(m.node, node)).count()
    }

    /// Whether the node is up, has space, and has nothing of the shard.
    pub(super) fn can_hold(&self, shard: &Descriptor, node: NodeId) -> bool {
        self.reports.get(&node).is_some_and(|it| !it.is_disk_low)
            && shard.role_of(node).is_none()
            && self.replica(shard, node).is_none()
    }

    /// The nodes that can take the place of `from`, best first.
    pub(super) fn targets(&self, shard: &Descriptor, from: Option<NodeId>) -> Vec<NodeId> {
        let is_witness = from.and_then(|from| shard.role_of(from)) == Some(Role::Witness);
        let fits = |id: NodeId, node: &NodeView| {
            node.is_automatic() || is_witness && node.has_witness && !self.is_draining(id)
        };
        let able =
            self.nodes.iter().filter(|(id, it)| fits(**id, it) && self.can_hold(shard, **id));
        let mut ranked: Vec<_> = able
            .map(|(id, NodeView { replicas, .. })| {
                (
                    self.zone_peers(shard, *id, from),
                    replicas.total,
                    replicas.of(shard.keyspace),
                    *id,
                )
            })
            .collect();
        ranked.sort_unstable();
        ranked.into_iter().map(|(.., id)| id).collect()
    }
}
