//! Moves replicas and leaders until the region policies hold.
//!
//! Each step lowers the `Defects` of its shard, and no rebalancing step raises them (BALANCE-4).
//! Like a drain, a policy is an order of the operator, so it is followed with balancing off.

use std::cmp::Reverse;

use atoll_base::{NodeId, Role, ShardId, cov_mark};
use atoll_cluster::catalog::Catalog;
use atoll_cluster::catalog::balance::{Move, MoveReason, Pin};
use atoll_cluster::descriptor::{Descriptor, Protocol, ReplicaMember, voters};
use atoll_cluster::placement::{Defects, Rules};
use atoll_cluster::plan::members;
use atoll_cluster::report::Reports;
use atoll_cluster::routing::first_voter;

use super::round::Round;
use super::view::View;

/// The replicas on draining nodes for which their region policy allows none of the nodes `up`.
#[must_use]
pub fn waiting_drains(catalog: &Catalog, up: &[NodeId]) -> Vec<(NodeId, ShardId)> {
    let reports: Reports = up.iter().map(|node| (*node, Default::default())).collect();
    let view = View::new(catalog, &reports);
    let mut waiting = Vec::new();
    for shard in view.shards().filter(|d| catalog.region_policy(d.keyspace).is_some()) {
        let waits = |node: &NodeId| {
            view.is_draining(*node)
                && catalog.balance().move_of(shard.shard).is_none()
                && !view.is_spare(shard, *node)
                && view.targets(shard, Some(*node)).next().is_none()
        };
        waiting
            .extend(shard.members.iter().map(|m| m.node).filter(waits).map(|it| (it, shard.shard)));
    }
    waiting
}

impl Round<'_> {
    pub(super) fn follow_policies(&mut self) {
        for shard in self.view.shards() {
            let rules = self.view.rules(shard);
            let Some(rules) = rules.filter(|it| it.is_explicit || self.settings.enabled) else {
                continue;
            };
            if !self.is_free(shard) || !self.view.is_settled(shard) {
                continue;
            }
            if let Some((from, to)) = self.view.home_leader(&rules, shard) {
                if self.transfers_left > 0 && self.transfer_leader(shard, from, to) {
                    cov_mark!("the balancer gave a shard a leader in its home");
                }
            } else if let Some((it, role)) = self.view.correction(&rules, shard)
                && self.view.awaited_voter(shard, it, role).is_none()
                && it.to.is_none_or(|to| self.is_steady(to))
                && self.start_move_as(shard, it, role)
            {
                cov_mark!("the balancer moved a replica for a region policy");
            }
        }
    }
}

impl View<'_> {
    /// The preferred leader and a voter in the home that should replace it: because it is outside
    /// the home, or because it is down and a voter outside the home has taken over.
    pub(super) fn home_leader(
        &self,
        rules: &Rules<'_>,
        shard: &Descriptor,
    ) -> Option<(NodeId, NodeId)> {
        let first = first_voter(shard).filter(|_| shard.protocol != Protocol::Leaderless)?;
        let leads = |node: NodeId| self.replica(shard, node).is_some_and(|it| it.is_leader);
        let is_led_away = || voters(shard).any(|node| !rules.is_home(node) && leads(node));
        if rules.is_home(first) && (self.is_ready(shard, first) || !is_led_away()) {
            return None;
        }
        let able = voters(shard).filter(|node| rules.is_home(*node) && self.is_ready(shard, *node));
        Some((first, able.min_by_key(|node| self.nodes.get(node).map(|it| it.leaders.total))?))
    }

    /// The move that brings the shard closest to its policy, and the role that it concerns.
    pub(super) fn correction(&self, rules: &Rules<'_>, shard: &Descriptor) -> Option<(Move, Role)> {
        let (now, reason) = (rules.now(shard), MoveReason::Zone);
        let is_pinned = rules.records.shard(shard.shard).pin == Pin::Members;
        // Learners follow when the voters are in place. A pin yields only to `only`.
        let urgent = |it: Defects| match is_pinned {
            true => Defects { outside: it.outside, ..Defects::default() },
            false => Defects { unread: 0, ..it },
        };
        let members = shard.members.iter().filter(|_| urgent(now) != Defects::default());
        // Nobody asked for the catalog's default: it leaves the operator's nodes alone, and gives up
        // a vote only when it is certain that no node could take it.
        let members = members.filter(|m| rules.is_explicit || self.is_automatic(m.node));
        let may_shrink = || rules.is_explicit || self.nodes.keys().all(|id| self.has_space(*id));
        let steps = members.flat_map(|m| self.ways_out(shard, m).map(move |to| (m, to)));
        let steps = steps.filter(|(_, to)| to.is_some() || may_shrink());
        let ranked = steps.map(|(m, to)| {
            let after = rules.after(shard, Some(m.node), to.map(|to| (to, m.role)));
            let held = self.nodes.get(&m.node).map(|it| it.replicas.total);
            let is_first = first_voter(shard) == Some(m.node);
            ((after, to.is_none(), self.is_up(m.node), is_first, Reverse(held)), m, to)
        });
        let best = ranked.filter(|it| urgent(it.0.0) < urgent(now)).min_by_key(|it| it.0);
        if let Some((_, member, to)) = best {
            return Some((Move { from: Some(member.node), to, reason }, member.role));
        }
        let adds = now.unread > 0 && !is_pinned;
        let to = adds.then(|| self.targets_as(shard, None, Role::Learner).next()).flatten();
        let surplus =
            shard.members.iter().map(|m| m.node).filter(|it| rules.is_surplus(shard, *it));
        let from = surplus.min_by_key(|node| self.is_ready(shard, *node)).filter(|_| to.is_none());
        from.or(to).map(|_| (Move { from, to, reason }, Role::Learner))
    }

    /// A voter that stays and is not ready. No other vote moves meanwhile.
    pub(super) fn awaited_voter(&self, shard: &Descriptor, it: Move, role: Role) -> Option<NodeId> {
        let mut staying = voters(shard).filter(|node| role.votes() && Some(*node) != it.from);
        staying.find(|node| !self.is_ready(shard, *node))
    }

    /// The best target of a member that votes, and `None` if the shard can do without the member.
    fn ways_out(
        &self,
        shard: &Descriptor,
        member: &ReplicaMember,
    ) -> impl Iterator<Item = Option<NodeId>> + use<> {
        let target = member.role.votes().then(|| self.targets(shard, Some(member.node)).next());
        let is_spare = self.is_spare(shard, member.node)
            && members::remove(self.catalog, shard.shard, member.node).is_ok();
        target.filter(Option::is_some).into_iter().chain(is_spare.then_some(None))
    }
}
