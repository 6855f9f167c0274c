//! The catalog and the reports together, with the load of each node after all open moves.

use std::collections::{BTreeMap, BTreeSet};

use atoll_base::{KeyspaceId, NodeId, Role, ShardId, injected_bug};
use atoll_cluster::catalog::Catalog;
use atoll_cluster::catalog::balance::{Move, NodeMode, NodePolicy};
use atoll_cluster::catalog::operation::Operation;
use atoll_cluster::catalog::rebalance::{CopysetId, Metric};
use atoll_cluster::catalog::region::Region;
use atoll_cluster::catalog::replica_goal::{BUILT_IN_REPLICAS, ReplicaGoal};
use atoll_cluster::copysets::{self, CORE, Copysets, Zone};
use atoll_cluster::descriptor::{Descriptor, Protocol, ReplicaMember, voters, votes};
use atoll_cluster::placement::{Defects, Rules};
use atoll_cluster::plan::members;
use atoll_cluster::report::{ReplicaReport, Reports, ShardSize, WAITING_FOR_ANOTHER_SNAPSHOT};
use atoll_cluster::routing::first_voter;
use atoll_cluster::usage::{ClusterUsage, NodeUsage};

use super::gauge::{Amounts, BAND, Cost, Gauge};

/// A disk gets a smaller share of the bytes if it has less than this multiple of their mean.
const AMPLE_DISK_FACTOR: u64 = 4;

/// One node.
#[derive(Default)]
pub(super) struct NodeView {
    pub(super) policy: NodePolicy,
    pub(super) zone: Zone,
    /// `None` unless it may get replicas.
    pub(super) copyset: Option<CopysetId>,
    pub(super) gauges: [Gauge; 2],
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
    pub(super) copysets: Copysets,
    /// The zones of the nodes in copysets.
    pub(super) zones: BTreeSet<Zone>,
    /// Whether the reports are complete enough to act on, for each metric.
    pub(super) is_measured: [bool; 2],
    /// Whether any keyspace has a region policy.
    has_policies: bool,
    usage: &'a ClusterUsage,
    leaders: BTreeMap<ShardId, &'a ReplicaReport>,
    resizing: BTreeSet<ShardId>,
    /// The operations that run.
    operations: Vec<&'a Operation>,
}

/// The node that would take over the replica that `from` has of a shard.
#[must_use]
pub fn replacement(
    catalog: &Catalog,
    reports: &Reports,
    shard: &Descriptor,
    from: NodeId,
) -> Option<NodeId> {
    View::new(catalog, reports).targets(shard, Some(from)).next()
}

impl<'a> View<'a> {
    pub(super) fn new(catalog: &'a Catalog, reports: &'a Reports) -> Self {
        Self::with_usage(catalog, reports, ClusterUsage::UNKNOWN)
    }

    pub(super) fn with_usage(
        catalog: &'a Catalog,
        reports: &'a Reports,
        usage: &'a ClusterUsage,
    ) -> Self {
        let node = |(id, zone)| {
            (id, NodeView { policy: catalog.balance().node(id), zone, ..NodeView::default() })
        };
        let zones = copysets::zones(catalog.balance(), catalog.nodes().map(|it| it.id));
        let replicas = reports.values().flat_map(|report| report.replicas.values());
        let mut view = Self {
            catalog,
            reports,
            nodes: zones.into_iter().map(node).collect(),
            copysets: Copysets::new(),
            zones: BTreeSet::new(),
            is_measured: [false; 2],
            has_policies: catalog.balance().placements.iter().any(|(_, it)| !it.is_empty()),
            usage,
            leaders: replicas.filter(|it| it.is_leader).map(|it| (it.shard, it)).collect(),
            resizing: BTreeSet::new(),
            operations: catalog.balance().running().collect(),
        };
        for shard in view.shards() {
            view.count(shard, catalog.balance().move_of(shard.shard), 1);
            if let Some(other) = shard.child {
                view.resizing.extend([shard.shard, other]);
            }
            view.resizing.extend(shard.merge.map(|_| shard.shard));
        }
        view.divide_nodes();
        Metric::ALL.into_iter().for_each(|metric| view.divide_usage(metric));
        view
    }

    fn divide_nodes(&mut self) {
        let able = self.nodes.iter().filter(|(id, it)| it.is_automatic() && !self.is_lost(**id));
        let zones: BTreeMap<NodeId, Zone> = able.map(|(id, it)| (*id, it.zone)).collect();
        self.copysets = copysets::divide(self.catalog.balance(), &zones);
        for (set, id) in
            self.copysets.iter().flat_map(|(set, all)| all.iter().map(move |id| (set, id)))
        {
            self.nodes.entry(*id).and_modify(|node| node.copyset = Some(*set));
        }
        self.zones = zones.into_values().collect();
    }

    /// Divides the usage, and notes whether it is complete.
    fn divide_usage(&mut self, metric: Metric) {
        let ids: Vec<NodeId> = self.copysets.values().flatten().copied().collect();
        let mut peers = BTreeMap::<_, Vec<NodeId>>::new();
        ids.iter().for_each(|id| peers.entry(self.compared_in(*id)).or_default().push(*id));
        peers.values().for_each(|ids| self.share_usage(metric, ids));
        let uncounted = self.shards().filter(|d| metric == Metric::Bytes && !self.is_counted(d));
        let partial: BTreeSet<NodeId> = uncounted.flat_map(voters).collect();
        for id in &partial {
            self.nodes.entry(*id).and_modify(|it| it.gauges[metric as usize].is_partial = true);
        }
        self.is_measured[metric as usize] = partial.is_empty()
            && ids.iter().all(|id| self.usage.nodes.contains_key(id) || !self.is_up(*id));
    }

    /// The region within which the usage of a node is compared. Policies make regions uneven, so
    /// all nodes are compared only while no keyspace has one.
    pub(super) fn compared_in(&self, node: NodeId) -> Option<&'a Region> {
        self.catalog.balance().region(node).filter(|_| self.has_policies)
    }

    /// Gives each of these nodes its share of their usage: by its disk, or by its lanes.
    fn share_usage(&mut self, metric: Metric, ids: &[NodeId]) {
        let (usage, settings) = (self.usage, self.catalog.balance().settings());
        let used: i64 = ids.iter().map(|id| self.gauge(*id, metric).used).sum();
        // Disks count as equal while an even share fills little of them.
        let ample = (used as u64 / ids.len().max(1) as u64).saturating_mul(AMPLE_DISK_FACTOR);
        let reported = |id: &NodeId| {
            let of =
                |it: &NodeUsage| [it.capacity_bytes.min(ample), it.lanes.into()][metric as usize];
            usage.nodes.get(id).map(of).filter(|it| *it > 0).map(|it| it as f64)
        };
        let known: Vec<f64> = ids.iter().filter_map(reported).collect();
        let typical = (known.iter().sum::<f64>() / known.len().max(1) as f64).max(1.0);
        let weight = |id: &NodeId| reported(id).unwrap_or(typical);
        let mean = used as f64 / ids.iter().map(weight).sum::<f64>();
        for id in ids {
            let Some(node) = self.nodes.get_mut(id) else { continue };
            let gauge = &mut node.gauges[metric as usize];
            gauge.fair = mean * weight(id);
            gauge.floor = match metric {
                Metric::Bytes => settings.rebalance_size as f64,
                Metric::Load => settings.rebalance_load as f64 * weight(id),
            };
        }
    }

    /// False while the bytes of the shard are unknown and will be known soon.
    pub(super) fn is_counted(&self, shard: &Descriptor) -> bool {
        self.usage.nodes.is_empty()
            || self.usage.shards.get(&shard.shard).is_some_and(|it| it.bytes.is_some())
            || !self.is_available(shard)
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
        let cost = self.cost(shard).replica;
        let has_readers = Rules::explicit(self.catalog, shard.keyspace).is_some();
        leader.into_iter().for_each(|id| self.count_leader(shard, id, sign));
        for (id, role) in stays.map(|m| (m.node, m.role)).chain(arrives) {
            let Some(node) = self.nodes.get_mut(&id) else { continue };
            match role {
                Role::Witness => node.has_witness = true,
                Role::Learner if !has_readers => node.has_learner = true,
                Role::Voter | Role::Learner => {
                    node.replicas.add(shard.keyspace, sign);
                    node.gauges.iter_mut().zip(cost).for_each(|(it, cost)| it.used += sign * cost);
                }
            }
            // Only Raft promotes a learner after the copy; the others may do so before.
            let is_copied = shard.protocol == Protocol::Raft && role_of(to) == Some(Role::Voter);
            node.copies += usize::from(to == Some(id) && !is_copied);
        }
    }

    pub(super) fn count_leader(&mut self, shard: &Descriptor, id: NodeId, sign: i64) {
        let cost = self.cost(shard).leader;
        let Some(node) = self.nodes.get_mut(&id) else { return };
        node.leaders.add(shard.keyspace, sign);
        node.gauges.iter_mut().zip(cost).for_each(|(it, cost)| it.used += sign * cost);
    }

    pub(super) fn cost(&self, shard: &Descriptor) -> Cost {
        self.usage.shards.get(&shard.shard).map_or_else(Cost::default, |it| Cost {
            replica: [it.bytes.unwrap_or(0) as i64, it.replica_load as i64],
            leader: [0, it.leader_load as i64],
        })
    }

    /// The usage of a voter after the open move. Leadership moves with a replica.
    pub(super) fn moved_by(&self, shard: &Descriptor, node: NodeId) -> Amounts {
        let (Cost { replica, leader }, first) = (self.cost(shard), first_voter(shard));
        let open = self.catalog.balance().move_of(shard.shard).filter(|it| it.from == first);
        let leads = i64::from(open.map_or(first, |it| it.to) == Some(node));
        [0, 1].map(|i| replica[i] + leads * leader[i])
    }

    /// The usage of all voters.
    pub(super) fn total_cost(&self, shard: &Descriptor) -> Amounts {
        let (Cost { replica, leader }, count) = (self.cost(shard), voters(shard).count() as i64);
        [0, 1].map(|i| count * replica[i] + leader[i])
    }

    pub(super) fn gauge(&self, node: NodeId, metric: Metric) -> Gauge {
        self.nodes.get(&node).map_or_else(Gauge::default, |it| it.gauges[metric as usize])
    }

    /// Whether the shard has over half of a node's share of the load, and overloads its leader.
    pub(super) fn is_oversized(&self, shard: &Descriptor) -> bool {
        first_voter(shard).is_some_and(|id| {
            let (gauge, own) = (self.gauge(id, Metric::Load), self.moved_by(shard, id));
            self.is_measured[Metric::Load as usize]
                && gauge.is_above(BAND)
                && own[Metric::Load as usize] as f64 > gauge.fair / 2.0
        })
    }

    pub(super) fn copyset(&self, node: NodeId) -> Option<CopysetId> {
        self.nodes.get(&node)?.copyset
    }

    /// The voters after the open move.
    pub(super) fn final_voters(&self, shard: &Descriptor) -> Vec<NodeId> {
        let open = self.catalog.balance().move_of(shard.shard);
        let (from, to) = open.map_or((None, None), |it| (it.from, it.to));
        let to = to.filter(|to| {
            shard.role_of(*to) != Some(Role::Witness)
                && !self.catalog.balance().moves_learner(shard.shard)
        });
        voters(shard).filter(|id| ![from, to].contains(&Some(*id))).chain(to).collect()
    }

    /// The copyset that the shard's last step led to, or else the one with most of its voters.
    /// Copysets ignore regions, so a shard with a policy has none.
    pub(super) fn home(&self, shard: &Descriptor) -> Option<CopysetId> {
        if self.rules(shard).is_some_and(|it| !it.policy.is_empty()) {
            return None;
        }
        let nodes = self.final_voters(shard);
        let step = self.catalog.balance().steps.get(shard.shard.0);
        let chosen = step.filter(|it| nodes.contains(&it.to)).and_then(|it| self.copyset(it.to));
        let sets = || nodes.iter().filter_map(|id| self.copyset(*id));
        let most = || sets().max_by_key(|set| (sets().filter(|it| it == set).count(), *set));
        chosen.or_else(most).filter(|_| nodes.len() <= CORE)
    }

    /// The catalog and etcd's keyspace move only for safety. Neither does the only replica of
    /// `default` move to a second node: a client would then need both nodes.
    pub(super) fn stays_in_place(&self, shard: &Descriptor, etcd_keyspace: &str) -> bool {
        let name = self.catalog.keyspace_name(shard.keyspace);
        shard.shard == ShardId::SYSTEM
            || name == Some(etcd_keyspace)
            || name == Some("default") && votes(shard) == 1
    }

    pub(super) fn shards(&self) -> impl Iterator<Item = &'a Descriptor> + use<'a> {
        self.catalog.descriptors().filter(|d| !d.dropped)
    }

    pub(super) fn rules(&self, shard: &Descriptor) -> Option<Rules<'a>> {
        Rules::of(self.catalog, shard.keyspace)
    }

    /// Whether the member is a permanent learner of the shard's region policy.
    pub(super) fn is_reader(&self, shard: &Descriptor, node: NodeId) -> bool {
        shard.role_of(node) == Some(Role::Learner)
            && self.rules(shard).is_some_and(|it| it.is_reader(shard, node))
    }

    /// Whether the member must leave its node, which is draining or lost.
    pub(super) fn is_leaving(&self, shard: &Descriptor, member: &ReplicaMember) -> bool {
        let is_replaced = || member.role.votes() || self.is_reader(shard, member.node);
        self.is_draining(member.node) || self.is_lost(member.node) && is_replaced()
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

    /// As [`Catalog::is_provisional`]. Such a node is the target of no move.
    pub(super) fn is_provisional(&self, shard: &Descriptor, node: NodeId) -> bool {
        self.operations.iter().any(|it| it.may_remove(shard.shard, node))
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

    /// Whether the members that work are enough to serve without `node` (MEMBER-3).
    pub(super) fn keeps_quorum(&self, shard: &Descriptor, node: NodeId) -> bool {
        let voters = shard.members.iter().filter(|m| m.role.votes()).map(|m| m.node);
        let remaining: Vec<NodeId> = voters.filter(|it| *it != node).collect();
        let working = remaining.iter().filter(|it| self.is_ready(shard, **it)).count();
        !self.is_ready(shard, node)
            || !shard.role_of(node).is_some_and(Role::votes)
            || working >= members::quorum(self.catalog, shard, remaining.len())
    }

    /// Whether the group reports no unfinished change.
    pub(super) fn is_settled(&self, shard: &Descriptor) -> bool {
        let is_read_replica =
            |it: &ReplicaMember| self.catalog.is_read_replica(shard.shard, it.node);
        let is_done = |leader: &ReplicaReport| match leader.waiting_for.as_str() {
            // A read replica behind a slow link gets one snapshot after the other.
            WAITING_FOR_ANOTHER_SNAPSHOT => shard.members.iter().any(is_read_replica),
            other => other.is_empty(),
        };
        self.is_available(shard) && self.leader(shard).is_none_or(is_done)
    }

    /// Whether all members work, as changes that are not urgent require.
    pub(super) fn is_healthy(&self, shard: &Descriptor) -> bool {
        self.is_settled(shard) && shard.members.iter().all(|m| self.is_ready(shard, m.node))
    }

    /// How many votes the shard should have at least.
    pub(super) fn votes_wanted(&self, shard: &Descriptor) -> usize {
        match self.catalog.replica_goal(shard.keyspace) {
            None => votes(shard),
            Some(ReplicaGoal::Exactly(count) | ReplicaGoal::AtLeast(count)) => count,
            Some(ReplicaGoal::BuiltIn(first)) => {
                let nodes = self.nodes.values().filter(|it| it.is_automatic()).count();
                first.max(nodes).min(BUILT_IN_REPLICAS)
            }
        }
    }

    /// As [`Self::votes_wanted`], but a built-in keyspace does not shrink with the cluster.
    pub(super) fn votes_needed(&self, shard: &Descriptor) -> usize {
        match self.catalog.replica_goal(shard.keyspace) {
            Some(ReplicaGoal::BuiltIn(_)) => BUILT_IN_REPLICAS,
            _ => self.votes_wanted(shard),
        }
    }

    /// Whether an operator has set the number of the shard's replicas.
    pub(super) fn has_exact_goal(&self, shard: &Descriptor) -> bool {
        matches!(self.catalog.replica_goal(shard.keyspace), Some(ReplicaGoal::Exactly(_)))
    }

    /// Whether the shard can lose this member without a replacement.
    pub(super) fn is_spare(&self, shard: &Descriptor, node: NodeId) -> bool {
        let needed = self.votes_needed(shard);
        let is_needed = |it: Rules<'_>| it.weakens(shard, it.after(shard, Some(node), None));
        shard.role_of(node) == Some(Role::Learner)
            || votes(shard) > needed && !self.rules(shard).is_some_and(is_needed)
    }

    /// How many votes of the shard, other than that of `without`, are in the zone of `node`.
    pub(super) fn zone_peers(
        &self,
        shard: &Descriptor,
        node: NodeId,
        without: Option<NodeId>,
    ) -> usize {
        self.nodes.get(&node).map_or(0, |it| self.votes_in(shard, it.zone, without))
    }

    /// The fewest zone peers that a new replica could have in a copyset.
    pub(super) fn zone_peers_min(&self, shard: &Descriptor, without: Option<NodeId>) -> usize {
        // One of any zones beyond the number of members has none.
        let zones = self.zones.iter().take(shard.members.len() + 1);
        zones.map(|zone| self.votes_in(shard, *zone, without)).min().unwrap_or(0)
    }

    fn votes_in(&self, shard: &Descriptor, zone: Zone, without: Option<NodeId>) -> usize {
        let others = shard.members.iter().filter(|m| m.role.votes() && Some(m.node) != without);
        others.filter(|m| self.nodes.get(&m.node).is_some_and(|it| it.zone == zone)).count()
    }

    pub(super) fn has_space(&self, node: NodeId) -> bool {
        self.reports.get(&node).is_some_and(|it| !it.is_disk_low)
    }

    /// Whether the node is up, has space, and has nothing of the shard.
    pub(super) fn can_hold(&self, shard: &Descriptor, node: NodeId) -> bool {
        shard.role_of(node).is_none() && self.has_space(node) && self.replica(shard, node).is_none()
    }

    /// Whether `to` can hold the replica of `from`, with no more votes of the shard in its zone,
    /// and at no cost to the region policy.
    pub(super) fn can_move(&self, shard: &Descriptor, from: NodeId, to: NodeId) -> bool {
        self.can_hold(shard, to)
            && self.zone_peers(shard, to, Some(from)) <= self.zone_peers(shard, from, Some(from))
            && self.keeps_regions(shard, from, to)
    }

    /// Whether a move leaves the shard as close to its region policy as it is, and keeps the number
    /// of voters in its home.
    pub(super) fn keeps_regions(&self, shard: &Descriptor, from: NodeId, to: NodeId) -> bool {
        self.rules(shard).is_none_or(|rules| {
            let after = rules.after(shard, Some(from), Some((to, shard.role_after(Some(from)))));
            rules.allows(to)
                && rules.is_home(from) == rules.is_home(to)
                && after == rules.now(shard)
        })
    }

    /// Whether the region policy lets the node lead the shard.
    pub(super) fn may_lead(&self, shard: &Descriptor, node: NodeId) -> bool {
        shard.role_of(node) == Some(Role::Voter)
            && self.rules(shard).is_none_or(|rules| rules.is_home(node))
    }

    /// The nodes that can take the place of `from`, best first: by region, by zone, then those of
    /// the shard's home, then by their replicas. Nodes outside the home are ranked only if they are
    /// read.
    pub(super) fn targets(
        &self,
        shard: &Descriptor,
        from: Option<NodeId>,
    ) -> impl Iterator<Item = NodeId> {
        self.targets_as(shard, from, shard.role_after(from))
    }

    /// As [`Self::targets`], for a replica with this role.
    pub(super) fn targets_as(
        &self,
        shard: &Descriptor,
        from: Option<NodeId>,
        role: Role,
    ) -> impl Iterator<Item = NodeId> {
        let (is_witness, rules) = (role == Role::Witness, self.rules(shard));
        let home = self.home(shard).filter(|_| !is_witness);
        let rank = move |id: &NodeId| {
            let node = &self.nodes[id];
            let fits =
                node.is_automatic() || is_witness && node.has_witness && !self.is_draining(*id);
            let is_promoted =
                || role == Role::Voter && self.is_up(*id) && self.is_reader(shard, *id);
            let is_able = fits && (self.can_hold(shard, *id) || is_promoted());
            if !is_able || self.is_provisional(shard, *id) {
                return None;
            }
            let region = match &rules {
                Some(rules) => self.region_rank(rules, shard, from, (*id, role))?,
                None => Default::default(),
            };
            let is_away = home.is_none() || node.copyset != home;
            let counts = (node.replicas.total, node.replicas.of(shard.keyspace));
            Some((region, self.zone_peers(shard, *id, from), is_away, counts, *id))
        };
        let peers_min = self.zone_peers_min(shard, from);
        let near = home.iter().flat_map(|home| &self.copysets[home]).filter_map(rank);
        let near: BTreeSet<_> = near.filter(|it| it.1 == peers_min).collect();
        let far = std::iter::once_with(move || {
            let others = self.nodes.keys().filter_map(rank).filter(|it| it.1 != peers_min || it.2);
            others.collect::<BTreeSet<_>>()
        });
        near.into_iter().chain(far.flatten()).map(|(.., id)| id)
    }

    /// How well a target suits the region policy, and whether it changes the shares of regions;
    /// `None` if the policy forbids it.
    fn region_rank(
        &self,
        rules: &Rules<'_>,
        shard: &Descriptor,
        from: Option<NodeId>,
        (to, role): (NodeId, Role),
    ) -> Option<(Defects, bool)> {
        let is_repair = from.is_some_and(|from| self.is_lost(from));
        let after = rules.after(shard, from, Some((to, role)));
        let is_useful =
            role != Role::Learner || after.unread < rules.after(shard, from, None).unread;
        let is_allowed = rules.allows(to) || is_repair && injected_bug!(RepairIgnoresOnly);
        let keeps_shares = rules.policy.survives_region || rules.policy.home.is_some();
        let keeps_shares = keeps_shares && !injected_bug!(SurvivalIgnored);
        let region = |node| rules.records.region(node).filter(|_| keeps_shares);
        (is_allowed && is_useful && (is_repair || !rules.weakens(shard, after)))
            .then(|| (after, from.is_some_and(|from| region(from) != region(to))))
    }
}
