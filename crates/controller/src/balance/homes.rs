//! Keeps each shard in one copyset, its *home*, and evens out the replicas of copysets.
//!
//! ```text
//!   1 2 3  ─>  1 2 4  ─>  1 5 4  ─>  6 5 4       the first move records the new home
//! ```
//!
//! A shard counts for its new home from the first move on. Nodes are compared only while no shard
//! enters or leaves their copyset.

use std::collections::{BTreeMap, BTreeSet};

use atoll_base::{KeyspaceId, NodeId};
use atoll_cluster::catalog::balance::{Move, MoveReason, Pin};
use atoll_cluster::catalog::rebalance::{CopysetId, Metric, Step};
use atoll_cluster::copysets::CORE;
use atoll_cluster::descriptor::{Descriptor, voters};
use atoll_cluster::plan;

use super::gauge::{Amounts, Gauge};
use super::round::{Action, Round};
use super::view::Counts;

/// A shard that rebalancing may change now.
#[derive(Clone, Copy)]
pub(super) struct Placed<'a> {
    pub(super) shard: &'a Descriptor,
    /// `None` if it has a region policy, or more votes than a copyset is sure to have nodes.
    pub(super) home: Option<CopysetId>,
}

/// A copyset, as it is when all shards are in their homes.
#[derive(Default)]
pub(super) struct Home<'a> {
    replicas: Counts,
    /// The number of nodes that it is worth.
    size: f64,
    pub(super) gauges: [Gauge; 2],
    /// All its nodes can take replicas.
    pub(super) is_open: bool,
    /// The shards that may leave, those with replicas elsewhere last.
    pub(super) shards: BTreeMap<KeyspaceId, Vec<&'a Descriptor>>,
}

/// Where the shards belong.
#[derive(Default)]
pub(super) struct Homes<'a> {
    pub(super) sets: BTreeMap<CopysetId, Home<'a>>,
    pub(super) has_wide_shards: bool,
    on_node: BTreeMap<NodeId, Vec<Placed<'a>>>,
    /// Shards with a replica that can move to their home.
    scattered: Vec<(&'a Descriptor, CopysetId)>,
    changing: BTreeSet<CopysetId>,
}

impl<'a> Homes<'a> {
    /// The shards that have a voter or a permanent learner on the node.
    pub(super) fn on(&self, node: NodeId) -> &[Placed<'a>] {
        self.on_node.get(&node).map_or(&[], Vec::as_slice)
    }

    /// Whether a shard enters or leaves the copyset.
    pub(super) fn is_changing(&self, set: Option<CopysetId>) -> bool {
        set.is_some_and(|set| self.changing.contains(&set))
    }

    fn add(&mut self, set: CopysetId, keyspace: KeyspaceId, replicas: i64, used: Amounts) {
        let Some(home) = self.sets.get_mut(&set) else { return };
        home.replicas.add(keyspace, replicas);
        home.gauges.iter_mut().zip(used).for_each(|(gauge, amount)| gauge.used += amount);
    }
}

impl Home<'_> {
    fn replicas_per_node(&self) -> f64 {
        self.replicas.total as f64 / self.size
    }
}

impl<'a> Round<'a> {
    /// Records the copysets, so that they last when nodes join and leave.
    pub(super) fn record_copysets(&mut self) {
        if self.view.copysets.len() > 1 {
            let txn = plan::balance::record_copysets(self.view.catalog, &self.view.copysets);
            self.actions.extend(txn.map(Action::Commit));
        }
    }

    pub(super) fn homes(&self) -> Homes<'a> {
        let (view, records) = (&self.view, self.view.catalog.balance());
        let sets = view.copysets.iter().map(|(id, nodes)| (*id, self.empty_home(nodes)));
        let mut homes = Homes { sets: sets.collect(), ..Homes::default() };
        for shard in view.shards() {
            let is_fixed = records.shard(shard.shard).pin != Pin::None
                || view.stays_in_place(shard, self.etcd_keyspace);
            let (home, open) =
                (view.home(shard).filter(|_| !is_fixed), records.move_of(shard.shard));
            for node in view.final_voters(shard) {
                // Shards without a home move by the counts of nodes, and must not affect these.
                let replicas = i64::from(is_fixed || home.is_some());
                let Some(set) = home.or(view.copyset(node)) else { continue };
                homes.add(set, shard.keyspace, replicas, view.moved_by(shard, node));
            }
            let sets = || shard.members.iter().filter_map(|m| view.copyset(m.node));
            let scattered_from = home.filter(|home| sets().any(|set| set != *home));
            if open.is_some() && scattered_from.is_some() {
                homes.changing.extend(sets().chain(home));
            }
            if is_fixed || !self.is_free(shard) || !view.is_healthy(shard) {
                continue;
            }
            homes.has_wide_shards |= home.is_none();
            let readers =
                shard.members.iter().map(|m| m.node).filter(|it| view.is_reader(shard, *it));
            for node in voters(shard).chain(readers) {
                homes.on_node.entry(node).or_default().push(Placed { shard, home });
            }
            if let Some(home) = scattered_from.filter(|it| self.next_move(shard, *it).is_some()) {
                homes.changing.extend(sets().chain([home]));
                homes.scattered.push((shard, home));
                continue;
            }
            if let Some(home) = home.and_then(|it| homes.sets.get_mut(&it)) {
                home.shards.entry(shard.keyspace).or_default().push(shard);
            }
        }
        for &(shard, home) in &homes.scattered {
            let Some(home) = homes.sets.get_mut(&home) else { continue };
            home.shards.entry(shard.keyspace).or_default().push(shard);
        }
        homes
    }

    fn empty_home(&self, nodes: &[NodeId]) -> Home<'a> {
        let view = &self.view;
        // A zone, or else a node, holds at most a third of the replicas. So the largest two may
        // have more to offer than can be used.
        let usable = |of: &dyn Fn(NodeId) -> f64| {
            let mut parts = BTreeMap::new();
            for &id in nodes {
                let part = (view.nodes[&id].zone, (view.zones.len() < CORE).then_some(id));
                *parts.entry(part).or_insert(0.0) += of(id);
            }
            let mut parts: Vec<f64> = parts.into_values().collect();
            parts.sort_by(|a, b| b.total_cmp(a));
            let without = |n: usize| parts[n..].iter().sum::<f64>() * 3.0 / (3 - n) as f64;
            (0..CORE.min(parts.len())).map(without).fold(f64::MAX, f64::min)
        };
        let size = usable(&|_| 1.0);
        let gauge = |metric| Gauge {
            used: 0,
            fair: usable(&|id| view.gauge(id, metric).fair),
            floor: usable(&|id| view.gauge(id, metric).floor),
            is_hot: nodes.iter().any(|id| view.gauge(*id, metric).is_hot),
            is_partial: nodes.iter().any(|id| view.gauge(*id, metric).is_partial),
        };
        let is_open = nodes.iter().all(|id| self.is_steady(*id) && view.has_space(*id));
        Home { size, is_open, gauges: Metric::ALL.map(gauge), ..Home::default() }
    }

    /// Moves replicas to the homes of their shards, for shards with or without a recorded step.
    pub(super) fn gather(&mut self, homes: &Homes<'a>, is_due: fn(Option<Step>) -> bool) {
        for &(shard, home) in &homes.scattered {
            let step = self.step_of(shard);
            if is_due(step)
                && self.is_free(shard)
                && self.has_receiver(home)
                && let Some((from, to)) = self.next_move(shard, home)
            {
                // After the second move most replicas are in the home, which then needs no record.
                let step = step.filter(|it| it.cause.is_some());
                let step = step.map(|it| Step { from, to, has_moved: true, transfers: 0, ..it });
                self.start_step(shard, (from, to), step);
            }
        }
    }

    /// A replica outside of `home`, and the node there that should take it.
    fn next_move(&self, shard: &Descriptor, home: CopysetId) -> Option<(NodeId, NodeId)> {
        let view = &self.view;
        let outside = voters(shard).filter(|id| view.copyset(*id).is_some_and(|set| set != home));
        let targets = view.copysets.get(&home)?;
        let moves = outside.flat_map(|from| targets.iter().map(move |to| (from, *to)));
        let moves =
            moves.filter(|&(from, to)| self.is_steady(to) && view.can_move(shard, from, to));
        moves.min_by_key(|(_, to)| (!self.can_receive(*to), view.nodes[to].replicas.total))
    }

    pub(super) fn has_receiver(&self, set: CopysetId) -> bool {
        !self.is_full() && self.view.copysets[&set].iter().any(|node| self.can_receive(*node))
    }

    /// Starts the first move of a shard to a new home. Returns whether it did.
    pub(super) fn change_home(
        &mut self,
        homes: &mut Homes<'a>,
        shard: &'a Descriptor,
        (old, new): (CopysetId, CopysetId),
        cause: Option<Metric>,
    ) -> bool {
        let Some((from, to)) = self.next_move(shard, new) else { return false };
        let percent = cause.map_or(0, |it| homes.sets[&old].gauges[it as usize].percent());
        let (replicas, used) = (voters(shard).count() as i64, self.view.total_cost(shard));
        let step = Step { cause, percent, from, to, has_moved: true, transfers: 0 };
        let step = (cause.is_some() || replicas > 1).then_some(step);
        if !self.can_receive(to) || !self.start_step(shard, (from, to), step) {
            return false;
        }
        homes.add(old, shard.keyspace, -replicas, used.map(|amount| -amount));
        homes.add(new, shard.keyspace, replicas, used);
        homes.changing.extend([old, new]);
        true
    }

    /// Starts a move and replaces the record of the shard's last step. Returns whether it did.
    pub(super) fn start_step(
        &mut self,
        shard: &Descriptor,
        (from, to): (NodeId, NodeId),
        step: Option<Step>,
    ) -> bool {
        let it = Move { from: Some(from), to: Some(to), reason: MoveReason::Rebalance };
        let has_started = self.start_move(shard, it);
        if has_started {
            self.record_step(shard, step);
        }
        has_started
    }

    pub(super) fn even_out_copysets(&mut self, homes: &mut Homes<'a>) {
        let replicas: i64 = homes.sets.values().map(|it| it.replicas.total).sum();
        let mean = replicas as f64 / homes.sets.values().map(|it| it.size).sum::<f64>();
        let mut order: Vec<CopysetId> = homes.sets.keys().copied().collect();
        loop {
            let fill = |set: &CopysetId| homes.sets[set].replicas_per_node();
            order.sort_by(|a, b| fill(a).total_cmp(&fill(b)));
            let started = self.actions.len();
            for &new in &order {
                let target = &homes.sets[&new];
                // A copyset that is being relieved gets no other work meanwhile.
                let is_busy = Metric::ALL.into_iter().zip(target.gauges).any(|(metric, gauge)| {
                    gauge.is_hot && self.hotspots.stepped_at.contains_key(&(metric, new))
                });
                let can_take = target.is_open && !is_busy && self.has_receiver(new);
                if !can_take || target.replicas_per_node() >= mean {
                    continue;
                }
                let fill = |set: &CopysetId| homes.sets[set].replicas_per_node();
                let mut sources: Vec<_> = order.iter().filter(|it| fill(it) > fill(&new)).collect();
                sources.sort_by(|a, b| fill(b).total_cmp(&fill(a)));
                let next = |old: &CopysetId| Some((self.next_shard(homes, *old, new)?, *old));
                if let Some((shard, old)) = sources.into_iter().find_map(next) {
                    self.change_home(homes, shard, (old, new), None);
                }
            }
            if self.actions.len() == started {
                return;
            }
        }
    }

    /// A shard of the keyspace that the two copysets share least evenly.
    fn next_shard(
        &self,
        homes: &Homes<'a>,
        old: CopysetId,
        new: CopysetId,
    ) -> Option<&'a Descriptor> {
        let (from, to) = (&homes.sets[&old], &homes.sets[&new]);
        // By how much the sum of the squares falls when `moved` replicas go from `a` to `b`.
        let gain = |a: i64, b: i64, moved: i64| {
            (2 * a - moved) as f64 * to.size - (2 * b + moved) as f64 * from.size
        };
        let gains = |id, moved| {
            let in_keyspace = gain(from.replicas.of(id), to.replicas.of(id), moved);
            (gain(from.replicas.total, to.replicas.total, moved), in_keyspace)
        };
        let helps = |d: &Descriptor| gains(d.keyspace, voters(d).count() as i64) > (0.0, 0.0);
        let keyspaces = from.shards.iter().filter(|(_, all)| all.last().is_some_and(|d| helps(d)));
        let mut keyspaces: Vec<_> = keyspaces.map(|(id, all)| (gains(*id, 0).1, all)).collect();
        keyspaces.sort_by(|a, b| b.0.total_cmp(&a.0));
        keyspaces.into_iter().flat_map(|(_, shards)| shards.iter().rev().copied()).find(|d| {
            let (cost, gauges) = (self.view.total_cost(d), to.gauges.iter().zip(&from.gauges));
            self.is_free(d)
                && helps(d)
                && self.view.is_counted(d)
                && self.step_of(d).is_none()
                && gauges.zip(cost).all(|((to, from), amount)| to.has_room(amount, from))
                && self.next_move(d, new).is_some()
        })
    }

    /// Whether a replica may move without leaving its home or a zone of its own.
    pub(super) fn may_move(&self, it: &Placed<'_>, from: NodeId, to: NodeId) -> bool {
        let is_home = |node| it.home.is_none_or(|home| self.view.copyset(node) == Some(home));
        is_home(from)
            && is_home(to)
            && self.is_free(it.shard)
            && self.view.can_move(it.shard, from, to)
    }
}
