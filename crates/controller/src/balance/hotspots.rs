//! Evens out bytes and load.
//!
//! ```text
//!   1.15 times the mean   a node above this, and above the floor, for `rebalance_after` is hot
//!   1.10                  steps for counts fill a node up to here; a copyset above it sheds shards
//!   1.05                  a hot node sheds until here
//! ```
//!
//! The usage of a node is calculated from its shards, so it reflects a step as soon as that is
//! planned. A step leaves its target at least 5 % below what its source had, so it is never worth
//! undoing, and one hot key stays where it is.
//!
//! - SCALE-1 With constant reports, planning ends and no step is undone.
//! - SCALE-2 Wrong or missing reports never cost a replica or break a placement policy.

use std::collections::BTreeSet;

use atoll_base::{NodeId, cov_mark};
use atoll_cluster::catalog::rebalance::{CopysetId, Metric, Step};
use atoll_cluster::descriptor::{Descriptor, Protocol, voters};
use atoll_cluster::plan;
use atoll_cluster::routing::first_voter;

use super::gauge::{Amounts, BAND, Gauge, ROOM};
use super::homes::{Home, Homes};
use super::round::{Action, Round};
use super::timers::Condition;

/// A hot node sheds until it has this multiple of the mean.
const COOLED: f64 = 1.05;
/// The most that a target may have after a step, as a part of what the source had.
const MARGIN: f64 = 0.95;
/// A shard rests for this multiple of `rebalance_after`: five minutes by default.
pub(super) const REST_FACTOR: u32 = 15;
/// Leader transfers of a shard between two rests or moves.
const TRANSFERS_PER_REST_MAX: u8 = 2;
/// How many of the least used nodes or copysets are tried as targets of a move.
const TARGETS_MAX: usize = 8;

impl<'a> Round<'a> {
    /// Deletes the records of steps after which their shards have rested.
    pub(super) fn end_rests(&mut self) {
        let records = self.view.catalog.balance();
        let rest = self.settings.rebalance_after.saturating_mul(REST_FACTOR);
        let mut ended = Vec::new();
        for (shard, _, revision) in records.steps() {
            if records.move_of(shard).is_none()
                && self.timers.observe(Condition::Resting(shard, revision)) >= rest
            {
                ended.push(shard);
            }
        }
        let txn = plan::balance::delete_steps(self.view.catalog, &ended);
        self.actions.extend(txn.map(Action::Commit));
    }

    /// Marks the hot nodes. In a copyset that a step has just changed, a node that is left above
    /// the band in the same metric does not wait again.
    pub(super) fn find_hotspots(&mut self) {
        let after = self.settings.rebalance_after;
        self.hotspots.stepped_at.retain(|_, at| self.now.since(*at) <= after);
        let mut hot = BTreeSet::new();
        for (&id, node) in &mut self.view.nodes {
            let Some(set) = node.copyset else { continue };
            for (metric, gauge) in Metric::ALL.into_iter().zip(&mut node.gauges) {
                let is_stepping = self.hotspots.stepped_at.contains_key(&(metric, set));
                gauge.is_hot = if gauge.is_above(BAND) {
                    self.timers.observe(Condition::Above(metric, id)) >= after || is_stepping
                } else {
                    let was_hot = self.hotspots.nodes.contains(&(metric, id));
                    was_hot && is_stepping && gauge.is_above(COOLED)
                };
                hot.extend(gauge.is_hot.then_some((metric, id)));
            }
        }
        self.hotspots.nodes = hot;
    }

    /// Gives shards of copysets that have too much as a whole a new home.
    pub(super) fn relieve_copysets(&mut self, homes: &mut Homes<'a>, metric: Metric) {
        let gauge = |set: &CopysetId| homes.sets[set].gauges[metric as usize];
        let mut sets: Vec<CopysetId> = homes.sets.keys().copied().collect();
        let mean = sets.iter().map(|it| gauge(it).ratio()).sum::<f64>() / sets.len() as f64;
        sets.retain(|set| self.view.is_measured[metric as usize] && gauge(set).is_hot);
        sets.sort_by(|a, b| gauge(b).ratio().total_cmp(&gauge(a).ratio()));
        for old in sets {
            self.relieve_copyset(homes, metric, old, mean);
        }
    }

    /// `mean` is the mean ratio of copysets.
    fn relieve_copyset(
        &mut self,
        homes: &mut Homes<'a>,
        metric: Metric,
        old: CopysetId,
        mean: f64,
    ) {
        let i = metric as usize;
        let shards = homes.sets[&old].shards.values().flatten().copied();
        let shards = shards.filter(|d| self.is_free(d) && !self.is_resting(d));
        let mut shards: Vec<_> = shards.map(|d| (self.view.total_cost(d), d)).collect();
        shards.sort_by_key(|(amounts, _)| amounts[i]);
        while homes.sets[&old].gauges[i].is_above(ROOM * mean) {
            let is_able = |(set, home): &(&CopysetId, &Home<'_>)| {
                home.is_open && home.gauges[i].ratio() < mean && self.has_receiver(**set)
            };
            let mut targets: Vec<_> = homes.sets.iter().filter(is_able).collect();
            targets.sort_by(|a, b| a.1.gauges[i].ratio().total_cmp(&b.1.gauges[i].ratio()));
            let targets: Vec<_> = targets.iter().take(TARGETS_MAX).map(|(new, _)| **new).collect();
            let next = targets.iter().find_map(|new| {
                let gauges = (&homes.sets[&old].gauges, &homes.sets[new].gauges);
                Some((best_shard(metric, gauges, &shards)?, *new))
            });
            let exchange = || {
                let new = *targets.first().filter(|_| metric == Metric::Load)?;
                Some((self.make_room(homes, (old, new), &shards)?, new))
            };
            let Some((at, new)) = next.or_else(exchange) else { return };
            if self.change_home(homes, shards.remove(at).1, (old, new), Some(metric)) {
                mark_step(metric);
            }
        }
    }

    /// If only its bytes keep `new` from taking a busy shard, sends a quiet one the other way.
    /// Returns the position of the busy one.
    fn make_room(
        &mut self,
        homes: &mut Homes<'a>,
        (old, new): (CopysetId, CopysetId),
        shards: &[(Amounts, &Descriptor)],
    ) -> Option<usize> {
        let (from, to) = (&homes.sets[&old], &homes.sets[&new]);
        let ([from_bytes, _], [to_bytes, to_load]) = (from.gauges, to.gauges);
        let at = best_shard(Metric::Load, (&from.gauges, &[Gauge::default(), to_load]), shards)?;
        let [busy_bytes, busy_load] = shards[at].0;
        let able = to.shards.values().flatten().filter(|d| self.is_free(d) && !self.is_resting(d));
        let quiet = able.map(|d| (self.view.total_cost(d), *d)).filter(|&([bytes, load], _)| {
            load <= busy_load / 2
                && !to_bytes.plus(busy_bytes - bytes).is_above(BAND)
                && !from_bytes.plus(bytes - busy_bytes).is_above(BAND)
        });
        let (_, quiet) = quiet.min_by_key(|([_, load], _)| *load)?;
        (from.is_open && self.change_home(homes, quiet, (new, old), None)).then_some(at)
    }

    /// Takes leaders and then replicas off hot nodes.
    pub(super) fn relieve_nodes(&mut self, homes: &Homes<'a>, metric: Metric) {
        let mut nodes = self.by_usage(metric);
        nodes.retain(|id| self.view.gauge(*id, metric).is_hot);
        for from in nodes.into_iter().rev() {
            while self.view.is_measured[metric as usize]
                && self.view.gauge(from, metric).is_above(COOLED)
                && (self.shed_leader(homes, metric, from) || self.shed_replica(homes, metric, from))
            {
                mark_step(metric);
            }
        }
    }

    fn shed_leader(&mut self, homes: &Homes<'a>, metric: Metric, from: NodeId) -> bool {
        let (view, source) = (&self.view, &self.view.nodes[&from]);
        // The last transfer is kept for when the usage of the nodes is final.
        let transfers_max = TRANSFERS_PER_REST_MAX - u8::from(homes.is_changing(source.copyset));
        let may_lead = |shard, to| {
            let is_undone = |it: Step| it.transfers > 0 && it.from == to;
            let is_barred = |it: Step| it.transfers >= transfers_max || is_undone(it);
            view.is_automatic(to)
                && view.may_lead(shard, to)
                && view.compared_in(to) == view.compared_in(from)
                // The step names the shard's home.
                && view.home(shard).is_none_or(|home| view.copyset(to) == Some(home))
                && self.is_steady(to)
                && !self.step_of(shard).is_some_and(is_barred)
        };
        let led = homes.on(from).iter().map(|it| it.shard).filter(|d| {
            d.protocol != Protocol::Leaderless && first_voter(d) == Some(from) && self.is_free(d)
        });
        let steps = led.flat_map(|d| voters(d).map(move |to| (d, to)));
        let steps = steps.filter(|&(d, to)| may_lead(d, to)).filter_map(|(d, to)| {
            let gauges = (&source.gauges, &view.nodes[&to].gauges);
            Some((result(metric, gauges, view.cost(d).leader, homes.on(from).len())?, (d, to)))
        });
        let Some((shard, to)) = best(steps).filter(|_| self.transfers_left > 0) else {
            return false;
        };
        let (percent, last) = (view.gauge(from, metric).percent(), self.step_of(shard));
        let has_moved = last.is_some_and(|it| it.has_moved);
        let transfers = last.map_or(0, |it| it.transfers) + 1;
        let has_started = self.transfer_leader(shard, from, to);
        if has_started {
            let step = Step { cause: Some(metric), percent, from, to, has_moved, transfers };
            self.record_step(shard, Some(step));
        }
        has_started
    }

    fn shed_replica(&mut self, homes: &Homes<'a>, metric: Metric, from: NodeId) -> bool {
        let (view, source) = (&self.view, &self.view.nodes[&from]);
        if homes.is_changing(source.copyset) {
            return false;
        }
        let able = self.by_usage(metric).into_iter().filter(|to| {
            !homes.is_changing(view.copyset(*to))
                && view.compared_in(*to) == view.compared_in(from)
                && self.is_steady(*to)
                && view.gauge(*to, metric).ratio() < COOLED
        });
        let is_near =
            |(i, to): &(usize, NodeId)| *i < TARGETS_MAX || view.copyset(*to) == source.copyset;
        let targets: Vec<NodeId> = able.enumerate().filter(is_near).map(|(_, to)| to).collect();
        let shards = homes.on(from).iter().filter(|it| !self.is_resting(it.shard));
        let steps = shards.flat_map(|it| targets.iter().map(move |to| (it, *to)));
        let steps = steps.filter(|&(it, to)| self.can_receive(to) && self.may_move(it, from, to));
        let steps = steps.filter_map(|(it, to)| {
            let (gauges, amounts) =
                ((&source.gauges, &view.nodes[&to].gauges), view.moved_by(it.shard, from));
            Some((result(metric, gauges, amounts, homes.on(from).len())?, (it.shard, to)))
        });
        let Some((shard, to)) = best(steps) else { return false };
        let percent = view.gauge(from, metric).percent();
        let step = Step { cause: Some(metric), percent, from, to, has_moved: true, transfers: 0 };
        self.start_step(shard, (from, to), Some(step))
    }

    /// The nodes of all copysets, the least used first.
    fn by_usage(&self, metric: Metric) -> Vec<NodeId> {
        let ratio = |id: &NodeId| self.view.gauge(*id, metric).ratio();
        let mut nodes: Vec<NodeId> = self.view.copysets.values().flatten().copied().collect();
        nodes.sort_by(|a, b| ratio(a).total_cmp(&ratio(b)));
        nodes
    }

    fn is_resting(&self, shard: &Descriptor) -> bool {
        self.step_of(shard).is_some_and(|it| it.has_moved)
    }
}

fn mark_step(metric: Metric) {
    match metric {
        Metric::Bytes => cov_mark!("the balancer relieved a full node"),
        Metric::Load => cov_mark!("the balancer relieved a busy node"),
    }
}

/// The position of the shard whose move makes two copysets most even. `shards` are sorted by the
/// metric.
fn best_shard(
    metric: Metric,
    gauges: (&[Gauge; 2], &[Gauge; 2]),
    shards: &[(Amounts, &Descriptor)],
) -> Option<usize> {
    let i = metric as usize;
    let is_short =
        |amount: i64| gauges.0[i].plus(-amount).ratio() >= gauges.1[i].plus(amount).ratio();
    let even = shards.partition_point(|(amounts, _)| is_short(amounts[i]));
    let step = |at: usize| Some((result(metric, gauges, shards[at].0, shards.len())?, at));
    best((0..even).rev().find_map(step).into_iter().chain((even..shards.len()).find_map(step)))
}

/// The larger ratio of source and target after a step, if the step is worth taking. The source has
/// `count` shards.
fn result(
    metric: Metric,
    (from, to): (&[Gauge; 2], &[Gauge; 2]),
    amounts: Amounts,
    count: usize,
) -> Option<f64> {
    let (i, bytes) = (metric as usize, Metric::Bytes as usize);
    let (source, target) = (from[i].plus(-amounts[i]), to[i].plus(amounts[i]));
    // At least a hundredth of what the source has, or half of its average shard.
    let matters = amounts[i] > 0 && amounts[i] >= from[i].used / (2 * count as i64).max(100);
    let overfills = metric == Metric::Load
        && amounts[bytes] > 0
        && to[bytes].plus(amounts[bytes]).is_above(BAND);
    (matters && !overfills && target.ratio() <= MARGIN * from[i].ratio())
        .then(|| source.ratio().max(target.ratio()))
}

/// The first step with the lowest result.
fn best<T>(steps: impl Iterator<Item = (f64, T)>) -> Option<T> {
    steps.min_by(|a, b| a.0.total_cmp(&b.0)).map(|(_, step)| step)
}
