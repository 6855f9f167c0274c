//! Simulates the limiters of three nodes under one rate quota.
//!
//! In each phase the nodes get other loads, and one may be cut off. At first reports get lost and
//! nodes restart. Then the shares settle, and the admitted requests are counted: together they use
//! the rate and no more, and each node gets its load or at least an equal share (QUOTA-2).

mod bytes;

use atoll_base::injected_bug::{InjectedBug, inject};
use atoll_base::{Epoch, Rng, ShardId, Time};
use atoll_cluster::quota::{Limiter, QuotaReport};
use atoll_cluster::{CallerId, Catalog, ShardRequest, plan};

use super::catalog::{NODES, new_catalog_with};
use super::keys::pick;
use super::requests::random_sample;
use crate::check::Violation;

const TICKS_PER_SECOND: u64 = 100;
/// Nodes report twice a second.
const TICKS_PER_ROUND: u64 = 50;
/// The seconds of each part of a phase: with faults, for settling, and for counting.
const PART_SECONDS: u64 = 4;

/// Runs a seed, with an injected bug if the build has them.
///
/// # Errors
/// The first violation.
pub fn run_quotas(seed: u64, injected_bug: Option<InjectedBug>) -> Result<(), Violation> {
    inject(injected_bug);
    let mut rng = Rng::new(seed);
    let limit = rng.range(100, 300);
    let catalog =
        new_catalog_with(|it| plan::quota::update(it, "default", |it| it.rate = Some(limit)));
    let nodes = NODES.map(|_| Node::start(&catalog, Time::ZERO));
    let mut world = World { catalog, nodes, limit, ticks: 0 };
    let result = (0..2).try_for_each(|_| world.run_phase(&mut rng));
    let result = result.map_err(|what| format!("at a rate of {limit}, {what}"));
    let result = result.and_then(|()| bytes::run(&mut rng));
    inject(None);
    result.map_err(|what| Violation::new("quotas", what))
}

struct World {
    catalog: Catalog,
    nodes: [Node; 3],
    limit: u64,
    ticks: u64,
}

#[derive(Default)]
struct Node {
    limiter: Limiter,
    report: QuotaReport,
    /// The cost of the requests that it is yet to get, times [`TICKS_PER_SECOND`].
    due: i64,
}

impl World {
    fn run_phase(&mut self, rng: &mut Rng) -> Result<(), String> {
        let limit = self.limit;
        let loads = NODES.map(|_| pick(rng, &[0, limit / 5, limit / 2, 2 * limit]));
        let cut_off = rng.chance(1, 3).then(|| rng.below(3) as usize);
        let mut admitted = [0; 3];
        for tick in 0..3 * PART_SECONDS * TICKS_PER_SECOND {
            self.ticks += 1;
            let now = Time::from_millis(self.ticks * 1000 / TICKS_PER_SECOND);
            let part = tick / (PART_SECONDS * TICKS_PER_SECOND);
            for at in 0..NODES.len() {
                let cost = self.nodes[at].serve(rng, loads[at], now)?;
                admitted[at] += if part == 2 { cost } else { 0 };
                if !(self.ticks + 17 * at as u64).is_multiple_of(TICKS_PER_ROUND) {
                    continue;
                }
                let is_linked =
                    |other: &usize| *other != at && ![Some(at), Some(*other)].contains(&cut_off);
                let heard =
                    (0..NODES.len()).filter(is_linked).filter(|_| part > 0 || rng.chance(2, 3));
                let others =
                    Vec::from_iter(heard.map(|it| (NODES[it], self.nodes[it].report.clone())));
                let node = &mut self.nodes[at];
                node.report = node.limiter.report(&[], now);
                node.limiter.on_reports(&node.report, &others);
                if part == 0 && rng.chance(1, 10) {
                    *node = Node::start(&self.catalog, now);
                }
            }
        }
        let rates = admitted.map(|cost| cost / PART_SECONDS);
        let linked = || (0..NODES.len()).filter(|at| Some(*at) != cut_off);
        let total: u64 = linked().map(|at| rates[at]).sum();
        let wanted = limit.min(linked().map(|at| loads[at]).sum());
        // Allowed by docs/design/quotas.md: "Deletes and revocations of leases get another tenth
        // of the rate"
        let is_within =
            |rate: u64, share: u64| rate <= share + share / 10 + share / 4 / PART_SECONDS + 5;
        let is_near = |rate: u64, share: u64| rate + 5 >= share - share / 10;
        let is_right = is_within(total, limit)
            && is_near(total, wanted)
            && cut_off.is_none_or(|at| is_within(rates[at], limit / 3))
            && (0..NODES.len()).all(|at| is_near(rates[at], loads[at].min(limit / 3)));
        let text = || format!("the nodes admit {rates:?} of {loads:?}, with {cut_off:?} cut off");
        if is_right { Ok(()) } else { Err(text()) }
    }
}

impl Node {
    fn start(catalog: &Catalog, now: Time) -> Self {
        let mut node = Self::default();
        node.limiter.on_catalog(catalog, now);
        node
    }

    /// Gets the requests of one tick, and returns the cost of those that it admits.
    fn serve(&mut self, rng: &mut Rng, load: u64, now: Time) -> Result<u64, String> {
        let mut admitted = 0;
        self.due += load as i64;
        while self.due > 0 {
            let sample = random_sample(rng, "a".into());
            let (origin, shard, epoch, body) = (CallerId(1), ShardId(2), Epoch(1), sample.body);
            let request = ShardRequest { origin, id: 1, shard, epoch, deadline: now, body };
            self.due -= (sample.rules.cost * TICKS_PER_SECOND) as i64;
            match self.limiter.admit(&request, now) {
                Ok(()) => admitted += sample.rules.cost,
                Err(_) if sample.rules.cost > 0 => {}
                Err(failure) => return Err(format!("QUOTA-3: {request:?} gets {failure}")),
            }
        }
        Ok(admitted)
    }
}
