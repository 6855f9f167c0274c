//! Judges the members of a shard by the region policy of its keyspace.
//!
//! - REGION-1 No member is added outside `only`. The catalog's leader enforces it (`catalog::check`).
//! - REGION-2 A finished move never weakens a survival goal that held. It does not hold while a
//!   voter is lost, so repairs may use any region that `only` allows.

use std::collections::{BTreeMap, BTreeSet};

use atoll_base::{Code, Failure, KeyspaceId, NodeId, Role, injected_bug};

use crate::catalog::Catalog;
use crate::catalog::balance::{BalanceRecords, NodeMode, Pin};
use crate::catalog::region::{Region, RegionPolicy, list};
use crate::descriptor::{Descriptor, votes};

/// The fewest regions, and votes, with which a majority survives the loss of a region.
pub(crate) const SURVIVAL_MIN: usize = 3;

/// The policy of the catalog unless it is given another one.
static SURVIVAL: RegionPolicy = RegionPolicy {
    home: None,
    only: BTreeSet::new(),
    survives_region: true,
    read_in: BTreeSet::new(),
};

/// How far a set of members is from its policy, in order of priority. All zero if it holds.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Debug)]
pub struct Defects {
    /// Members outside `only`.
    pub outside: usize,
    /// The votes that regions with half of them or more would have to give up, if no other region
    /// got them; and the votes of nodes without a region.
    pub exposed: usize,
    /// Votes outside the home. With a survival goal, 1 if no voter is in the home.
    pub away: usize,
    /// Regions of `read_in` without the data.
    pub unread: usize,
}

/// The policy of one keyspace, with the regions of the nodes.
#[derive(Clone, Copy)]
pub struct Rules<'a> {
    /// The records with the regions of the nodes.
    pub records: &'a BalanceRecords,
    /// The keyspace's policy.
    pub policy: &'a RegionPolicy,
    /// The votes that a shard should have at least.
    pub replicas: usize,
    /// False for the catalog's default, which only guides the balancer and refuses nothing.
    pub is_explicit: bool,
}

impl<'a> Rules<'a> {
    /// `None` if the keyspace has never had a policy.
    pub fn of(catalog: &'a Catalog, keyspace: KeyspaceId) -> Option<Self> {
        let (records, owner) = (catalog.balance(), catalog.owner(keyspace));
        let recorded = records.placements.get(owner.0.into());
        let is_default = keyspace == KeyspaceId::SYSTEM
            && recorded.is_none_or(RegionPolicy::is_empty)
            && usable_nodes(catalog).len() >= SURVIVAL_MIN
            // Nodes get their regions one by one.
            && catalog.nodes().all(|it| records.region(it.id).is_some() || !is_usable(records, it.id));
        let policy = if is_default { &SURVIVAL } else { recorded? };
        let replicas = catalog.replicas_wanted(keyspace)?;
        Some(Self { records, policy, replicas, is_explicit: !is_default })
    }

    /// As [`Self::of`], without the catalog's default.
    pub fn explicit(catalog: &'a Catalog, keyspace: KeyspaceId) -> Option<Self> {
        Self::of(catalog, keyspace).filter(|it| it.is_explicit)
    }

    /// Whether the policy allows a replica on this node.
    pub fn allows(&self, node: NodeId) -> bool {
        self.policy.allows(self.records.region(node))
    }

    /// True for all nodes if there is no home.
    pub fn is_home(&self, node: NodeId) -> bool {
        self.policy.home.as_ref().is_none_or(|home| self.records.region(node) == Some(home))
    }

    /// Whether the member is a learner that the balancer manages: neither the operator's, nor the
    /// target of a move.
    pub fn is_reader(&self, shard: &Descriptor, node: NodeId) -> bool {
        self.is_explicit
            && shard.role_of(node) == Some(Role::Learner)
            && self.records.node(node).mode != NodeMode::Manual
            && self.records.shard(shard.shard).pin != Pin::Members
            && self.records.move_of(shard.shard).is_none_or(|open| open.to != Some(node))
    }

    /// Whether the member is such a learner, and the policy does not need it.
    pub fn is_surplus(&self, shard: &Descriptor, node: NodeId) -> bool {
        self.is_reader(shard, node)
            && self.after(shard, Some(node), None).unread == self.now(shard).unread
    }

    /// Judges any set of members, also an incomplete one.
    pub(crate) fn judge(&self, members: impl Iterator<Item = (NodeId, Role)>) -> Defects {
        let (mut defects, mut has_home_voter) = (Defects::default(), false);
        let mut votes = BTreeMap::<Option<&Region>, usize>::new();
        let mut unread: Vec<&Region> = self.policy.read_in.iter().collect();
        for (node, role) in members {
            let region = self.records.region(node);
            defects.outside += usize::from(!self.allows(node));
            defects.away += usize::from(role.votes() && !self.is_home(node));
            has_home_voter |= role == Role::Voter && self.is_home(node);
            *votes.entry(region).or_default() += usize::from(role.votes());
            unread.retain(|it| role == Role::Witness || Some(*it) != region);
        }
        defects.unread = unread.len();
        if self.policy.survives_region && !injected_bug!(SurvivalIgnored) {
            let total = votes.values().sum::<usize>().max(self.replicas);
            let excess = |(region, count): (Option<&Region>, usize)| match region {
                Some(_) => (2 * count + 1).saturating_sub(total),
                None => count,
            };
            defects.exposed = votes.into_iter().map(excess).sum();
            defects.away = usize::from(!has_home_voter);
        }
        defects
    }

    /// How the shard's current members violate the policy.
    pub fn now(&self, shard: &Descriptor) -> Defects {
        self.after(shard, None, None)
    }

    /// Judges the members after `from` has left and `to` has got its role.
    pub fn after(
        &self,
        shard: &Descriptor,
        from: Option<NodeId>,
        to: Option<(NodeId, Role)>,
    ) -> Defects {
        let changed = [from, to.map(|(node, _)| node)];
        let staying = shard.members.iter().filter(|m| !changed.contains(&Some(m.node)));
        self.judge(staying.map(|m| (m.node, m.role)).chain(to))
    }

    /// Whether members with these defects would break REGION-2.
    pub fn weakens(&self, shard: &Descriptor, after: Defects) -> bool {
        self.is_explicit
            && after.exposed > 0
            && votes(shard) >= self.replicas
            && self.now(shard).exposed == 0
    }

    /// Refuses a node outside `only`.
    pub(crate) fn check_allowed(&self, shard: &Descriptor, node: NodeId) -> Result<(), Failure> {
        if self.allows(node) {
            return Ok(());
        }
        Err(self.refuse(shard, node, format!("it is stored only in {}", list(&self.policy.only))))
    }

    /// Refuses a command that would take the members further from the policy.
    pub fn check(
        &self,
        shard: &Descriptor,
        from: Option<NodeId>,
        (node, role): (NodeId, Role),
    ) -> Result<(), Failure> {
        let (now, after) = (self.now(shard), self.after(shard, from, Some((node, role))));
        let why = match &self.policy.home {
            _ if after.outside > now.outside => return self.check_allowed(shard, node),
            _ if after.exposed > now.exposed => "it would not survive a region".to_owned(),
            Some(home) if after.away > now.away => format!("its voters are in {home}"),
            _ => return Ok(()),
        };
        Err(self.refuse(shard, node, why))
    }

    /// `why` is about the shard.
    pub(crate) fn refuse(&self, shard: &Descriptor, node: NodeId, why: String) -> Failure {
        let place = self.records.region(node).map_or("no region", Region::as_str);
        let text = format!(
            "shard {} refuses node {node} in {place}: {why}; atoll keyspace place changes that",
            shard.shard
        );
        Failure::new(Code::PreconditionFailed, text)
    }
}

/// The nodes of each region that the balancer may give replicas to.
pub(crate) fn usable_nodes(catalog: &Catalog) -> BTreeMap<&Region, usize> {
    let (records, mut counts) = (catalog.balance(), BTreeMap::new());
    // The record of a region outlasts that of its node.
    let counts_in = |node: NodeId| catalog.node(node).is_some() && is_usable(records, node);
    for (_, region) in records.regions().filter(|(node, _)| counts_in(*node)) {
        *counts.entry(region).or_default() += 1;
    }
    counts
}

pub(crate) fn is_usable(records: &BalanceRecords, node: NodeId) -> bool {
    records.nodes.get(node.0).is_none_or(|it| it.mode == NodeMode::Automatic && !it.is_lost)
}
