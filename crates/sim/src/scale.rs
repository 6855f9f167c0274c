//! Runs with many nodes and shards, which count what a put costs.
//!
//! The catalog, the placement and the balancer are the product's, with the server's timeouts, on a
//! network without faults. The online checkers run as in any other run, the replicas are compared
//! after each phase, and at the end every acknowledged put is read.

use std::fmt;
use std::time::Duration;

use crate::check::Violation;
use crate::errors;
pub use crate::traffic::Traffic;
use crate::world::large::LargeCluster;

/// Puts per node and second while replicas move. Those phases are long.
const MOVING_RATE: u64 = 1;
/// The time before a measurement, in which groups wake or quiesce.
const WARM_UP: Duration = Duration::from_secs(1);

/// The size of a run.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct ScaleOptions {
    /// Decides delays and the shard of each put.
    pub seed: u64,
    /// Nodes at the end, at least 3.
    pub nodes: usize,
    /// Shards, with three replicas each.
    pub shards: usize,
    /// Node `n` is in zone `n % zones`.
    pub zones: usize,
    /// Puts per node and second.
    pub rate: u64,
    /// The length of a measurement.
    pub duration: Duration,
}

impl ScaleOptions {
    /// Ten zones, and 100 puts per node and second for two seconds.
    #[must_use]
    pub fn new(nodes: usize, shards: usize) -> Self {
        Self { seed: 1, nodes, shards, zones: 10, rate: 100, duration: Duration::from_secs(2) }
    }
}

/// The counts of one phase of a run. It is displayed as a row below [`Measurement::HEADER`].
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Measurement {
    /// What happened.
    pub phase: &'static str,
    /// The nodes that are up at its end.
    pub nodes: usize,
    /// The mean number of nodes that one shares shards with, at its end.
    pub partners: f64,
    /// Its length in virtual time.
    pub duration: Duration,
    /// Acknowledged puts.
    pub puts: u64,
    /// The longest time that one of them took.
    pub latency_max: Duration,
    /// Transactions on the catalog.
    pub catalog_changes: u64,
    /// What all nodes sent and wrote.
    pub traffic: Traffic,
}

impl Measurement {
    /// The names of the columns.
    pub const HEADER: &str = concat!(
        "                                                        |",
        "            per put            |        per node and second\n",
        "phase      nodes partners seconds   puts max ms changes |",
        " messages frames  syncs  bytes | messages keepalives  syncs   bytes",
    );

    /// A count for each acknowledged put; `None` without puts.
    #[must_use]
    pub fn per_put(&self, count: u64) -> Option<f64> {
        (self.puts > 0).then(|| count as f64 / self.puts as f64)
    }

    /// A count for each node and second.
    #[must_use]
    pub fn per_node(&self, count: u64) -> f64 {
        count as f64 / self.nodes as f64 / self.duration.as_secs_f64()
    }
}

impl fmt::Display for Measurement {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { phase, nodes, partners, puts, catalog_changes, .. } = self;
        let (seconds, latency) = (self.duration.as_secs_f64(), self.latency_max.as_millis());
        write!(f, "{phase:10} {nodes:5} {partners:8.1} {seconds:7.1} {puts:6} {latency:6} ")?;
        write!(f, "{catalog_changes:7} |")?;
        let Traffic { messages, frames, bytes, keepalives, syncs } = self.traffic;
        for (count, width, digits) in
            [(messages, 8, 2), (frames, 6, 2), (syncs, 6, 2), (bytes, 6, 0)]
        {
            match self.per_put(count) {
                Some(share) => write!(f, " {share:width$.digits$}")?,
                None => write!(f, " {:>width$}", "-")?,
            }
        }
        let [messages, keepalives, syncs, bytes] =
            [messages, keepalives, syncs, bytes].map(|count| self.per_node(count));
        write!(f, " | {messages:8.1} {keepalives:10.1} {syncs:6.1} {bytes:7.0}")
    }
}

/// Measures a cluster of a fixed size: idle, then under load.
///
/// # Errors
/// The first violation.
pub fn steady(options: &ScaleOptions) -> Result<[Measurement; 2], Violation> {
    errors::kept_during(|| {
        let mut cluster = LargeCluster::start(options, options.nodes)?;
        let idle = measure(&mut cluster, "idle", 0, options)?;
        let load = measure(&mut cluster, "load", options.rate, options)?;
        cluster.verify().map(|()| [idle, load])
    })
}

/// Starts with nine tenths of the nodes, adds the others, and then loses a zone for good, all under
/// load. Reports each phase when it ends.
///
/// # Errors
/// The first violation, also when the balancer does not finish.
pub fn grow_and_lose_zone(
    options: &ScaleOptions,
    mut report: impl FnMut(Measurement),
) -> Result<(), Violation> {
    errors::kept_during(|| {
        let first = (options.nodes - options.nodes.div_ceil(10)).max(3);
        let mut cluster = LargeCluster::start(options, first)?;
        report(measure(&mut cluster, "idle", 0, options)?);
        report(measure(&mut cluster, "load", options.rate, options)?);
        report(cluster.measure("growth", MOVING_RATE, |it| it.grow(options.nodes))?);
        report(measure(&mut cluster, "load", options.rate, options)?);
        report(measure(&mut cluster, "idle", 0, options)?);
        report(cluster.measure("failover", options.rate, LargeCluster::lose_zone)?);
        report(cluster.measure("repair", MOVING_RATE, LargeCluster::replace_lost)?);
        report(measure(&mut cluster, "load", options.rate, options)?);
        cluster.verify()
    })
}

fn measure(
    cluster: &mut LargeCluster,
    phase: &'static str,
    rate: u64,
    options: &ScaleOptions,
) -> Result<Measurement, Violation> {
    cluster.run_load(rate);
    cluster.run_for(WARM_UP)?;
    cluster.measure(phase, rate, |it| it.run_for(options.duration))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn small(nodes: usize, shards: usize) -> ScaleOptions {
        let duration = Duration::from_secs(1);
        ScaleOptions { zones: 4, rate: 50, duration, ..ScaleOptions::new(nodes, shards) }
    }

    #[test]
    fn cluster_grows_and_survives_the_loss_of_a_zone() {
        let mut phases = Vec::new();
        atoll_base::cov_mark::start();
        assert_eq!(grow_and_lose_zone(&small(12, 48), |it| phases.push(it)), Ok(()));
        let phase = |name| phases.iter().find(|it| it.phase == name).unwrap();
        assert!(phase("growth").catalog_changes > 20, "{}", phase("growth"));
        assert!(phase("repair").catalog_changes > 40, "{}", phase("repair"));
        let reads =
            atoll_base::cov_mark::take()["a leader read the whole catalog to validate a change"];
        assert!(reads < 5, "once for each leader, not {reads} times");
        // It follows an idle phase, so the groups are quiesced.
        let failover = phase("failover");
        assert!(failover.nodes == 9 && failover.duration < Duration::from_secs(1), "{failover}");
    }

    #[test]
    fn messages_per_put_do_not_depend_on_the_nodes() {
        let [three, many] = [3, 18].map(|nodes| {
            let [idle, load] = steady(&small(nodes, 4 * nodes)).unwrap();
            assert_eq!(idle.traffic.messages, 0, "{idle}");
            let expected = 10.0 * idle.partners + 0.5 * (nodes as f64 - 1.0 - idle.partners);
            assert!(idle.per_node(idle.traffic.keepalives) < 1.1 * expected, "{idle}");
            load.per_put(load.traffic.messages).unwrap()
        });
        assert!((many / three - 1.0).abs() < 0.1, "{three} and {many} messages per put");
    }

    #[test]
    fn busy_lane_sends_little_more_than_appends_and_their_replies() {
        let options = ScaleOptions { rate: 700, ..small(3, 96) };
        let [_, load] = steady(&options).unwrap();
        assert!(load.per_put(load.traffic.messages).unwrap() < 4.7, "{load}");
    }

    #[test]
    fn group_that_quiesces_on_a_slow_link_is_caught() {
        let mut cluster = LargeCluster::start(&small(6, 6), 3).unwrap();
        cluster.inject_stale_partners();
        let violation = cluster.measure("growth", 0, |it| it.grow(6)).unwrap_err();
        assert_eq!(violation.checker, "slow links", "{violation}");
    }
}
