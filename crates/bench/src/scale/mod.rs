//! How capacity, idle cost and balance change with the numbers of nodes and shards.
//!
//! All nodes share this machine, so throughput cannot grow with their number. Capacity is derived
//! instead: every cluster gets the same rate per node, and its capacity is its calls per CPU second
//! of its busiest node. A cluster of three runs beside it in the same seconds. docs/scaling.md says
//! what this method cannot show.

pub(crate) mod cluster;
mod load;
mod plot;
mod usage;

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Result;
use atoll_client::NodeId;
use bytes::Bytes;
use tokio::time::{Instant, sleep};

use self::cluster::{Cluster, Shard};
use self::load::{Call, Load};
use self::plot::Series;
use self::usage::Usage;
use crate::arguments::PlanArgs;

const KEYSPACE: &str = "load";
const SHARDS_PER_NODE: u64 = 8;
const TICK: Duration = Duration::from_millis(100);
/// The runs of which the median is reported.
const REPEATS: usize = 3;
/// How long the balancer gets to correct a skew.
const PATIENCE: Duration = Duration::from_secs(60);
/// On a machine that is busier, nodes wait for a processor, and form larger batches meanwhile.
const MACHINE_SHARE_MAX: f64 = 0.85;

#[derive(clap::Args)]
pub(crate) struct ScaleArgs {
    /// What to measure.
    #[arg(value_enum, default_values = ["nodes", "shards", "load", "bytes", "catalog"])]
    parts: Vec<Part>,
    /// The sizes of the clusters.
    #[arg(long, value_delimiter = ',', default_value = "6,12,24",
          value_parser = clap::value_parser!(u16).range(3..=200))]
    nodes: Vec<u16>,
    /// Calls per second and node.
    #[arg(long, value_delimiter = ',', default_value = "640,1280",
          value_parser = clap::value_parser!(u64).range(80..=100_000))]
    rates: Vec<u64>,
    /// A file for the plot of the speed-up, as SVG.
    #[arg(long)]
    plot: Option<PathBuf>,
    /// The atoll binary; defaults to the one next to this program.
    #[arg(long, env = "ATOLL_BIN")]
    binary: Option<PathBuf>,
}

#[derive(Clone, Copy, clap::ValueEnum)]
enum Part {
    /// Speed-up and idle cost by the number of nodes.
    Nodes,
    /// CPU per put by the number of shards in use.
    Shards,
    /// All puts go to the shards that one node leads.
    Load,
    /// All data is in the shards that one node leads.
    Bytes,
    /// CPU per change of the catalog by the number of shards.
    Catalog,
}

impl ScaleArgs {
    pub(crate) async fn run(&self, plan: &PlanArgs) -> Result<()> {
        let binary = crate::atoll::binary(self.binary.as_deref())?;
        let value = Bytes::from(vec![b'v'; plan.value_bytes]);
        let bench = Bench { args: self, plan, binary: &binary, value };
        for part in &self.parts {
            match part {
                Part::Nodes => bench.nodes().await?,
                Part::Shards => bench.shards().await?,
                Part::Load => bench.skewed_load().await?,
                Part::Bytes => bench.skewed_bytes().await?,
                Part::Catalog => bench.catalog().await?,
            }
        }
        Ok(())
    }
}

struct Bench<'a> {
    args: &'a ScaleArgs,
    plan: &'a PlanArgs,
    binary: &'a Path,
    value: Bytes,
}

impl Bench<'_> {
    /// A cluster that has grown from three nodes to `nodes` with its keyspace.
    async fn grown(&self, nodes: usize) -> Result<(Cluster, Vec<Shard>)> {
        let mut cluster = Cluster::start(self.binary, &self.plan.folder).await?;
        cluster.create(KEYSPACE, SHARDS_PER_NODE * nodes as u64).await?;
        cluster.grow(nodes).await?;
        let shards = cluster.settle(KEYSPACE).await?;
        Ok((cluster, shards))
    }

    fn load<'a>(&'a self, on: &Cluster, shards: &'a [Shard], call: Call, calls: u64) -> Load<'a> {
        Load { keyspace: on.client.keyspace(KEYSPACE), shards, call, value: &self.value, calls }
    }

    fn ticks(&self, tick: Duration) -> u32 {
        (self.plan.seconds().div_duration_f64(tick) as u32).max(1)
    }

    async fn nodes(&self) -> Result<()> {
        let (three, shards) = self.grown(3).await?;
        three.fill(KEYSPACE, &shards, &self.value).await?;
        let cells = [(Call::Put, "puts"), (Call::Get, "gets")].into_iter();
        let cells = cells.flat_map(|call| self.args.rates.iter().map(move |rate| (call, *rate)));
        let name = |((_, name), rate)| format!("{name}, {rate}/s per node");
        let mut series: Vec<_> =
            cells.clone().map(|cell| Series { name: name(cell), points: Vec::new() }).collect();
        for nodes in self.args.nodes.iter().copied().map(usize::from) {
            let start = Instant::now();
            let (cluster, shards) = self.grown(nodes).await?;
            let (seconds, partners) = (start.elapsed().as_secs(), cluster::partners(&shards));
            println!("{nodes} nodes: balanced in {seconds} s, {partners:.1} partners per node");
            let pause = async {
                sleep(self.plan.seconds()).await;
                Ok(())
            };
            let idle = Usage::of([&cluster, &three], pause).await?;
            let [frames, frames_3] = idle.each_ref().map(|it| it.rate_per_node(FRAMES));
            let [cpu, cpu_3] = idle.each_ref().map(|it| 100.0 * it.mean() / it.seconds);
            println!(
                "  idle node: {frames:.0} frames/s, {cpu:.2} % of a core \
                 (of three: {frames_3:.0}, {cpu_3:.2} %)"
            );
            cluster.fill(KEYSPACE, &shards, &self.value).await?;
            for (((call, _), rate), line) in cells.clone().zip(&mut series) {
                print!("  {}: ", line.name);
                let gain = self.speed_up([&cluster, &three], call, rate).await?;
                line.points.extend(gain.map(|gain| (nodes, gain)));
            }
        }
        if let Some(path) = &self.args.plot {
            std::fs::write(path, plot::svg(&series)?)?;
        }
        Ok(())
    }

    /// Prints and returns the capacity of the first cluster as a multiple of the second's;
    /// `None` if the machine was saturated.
    async fn speed_up(
        &self,
        clusters: [&Cluster; 2],
        call: Call,
        rate: u64,
    ) -> Result<Option<f64>> {
        let calls = (rate as f64 * TICK.as_secs_f64()) as u64 / SHARDS_PER_NODE;
        let (ticks, mut runs) = (self.ticks(TICK), Vec::new());
        for _ in 0..REPEATS {
            let shards = [clusters[0].shards(KEYSPACE).await?, clusters[1].shards(KEYSPACE).await?];
            let loads = [0, 1].map(|at| self.load(clusters[at], &shards[at], call, calls));
            let usage = Usage::of(clusters, load::run(&loads, TICK, ticks)).await?;
            let counts = loads.map(|load| load.count(ticks));
            let [capacity, base] = [0, 1].map(|at| counts[at] / usage[at].busiest());
            runs.push((capacity / base, (usage, counts)));
        }
        let (gain, range, ([usage, three], [count, count_3])) = median(runs);
        println!(
            "{gain:.2} times three nodes ({range}); per call {:.0} us (three: {:.0}), \
             {:.2} messages, {:.2} frames; busiest node {:.2} times the mean{}",
            1e6 * usage.total() / count,
            1e6 * three.total() / count_3,
            usage.count("link_messages_sent") / count,
            usage.count(FRAMES) / count,
            usage.busiest() / usage.mean(),
            doubt(&usage),
        );
        Ok((usage.machine_share <= MACHINE_SHARE_MAX).then_some(gain))
    }

    /// Two clusters of three get the same rate in the same seconds, on 192 shards and on 3.
    async fn shards(&self) -> Result<()> {
        const COUNTS: [u64; 2] = [192, 3];
        let start = || Cluster::start(self.binary, &self.plan.folder);
        let (clusters, mut shards) = ([start().await?, start().await?], Vec::new());
        for (cluster, count) in clusters.iter().zip(COUNTS) {
            cluster.create(KEYSPACE, count).await?;
            shards.push(cluster.settle(KEYSPACE).await?);
        }
        for tick in [50, 15].map(Duration::from_millis) {
            let (ticks, mut runs) = (self.ticks(tick), Vec::new());
            let load =
                |at: usize| self.load(&clusters[at], &shards[at], Call::Put, 192 / COUNTS[at]);
            let loads = [0, 1].map(load);
            for _ in 0..REPEATS {
                let usage = Usage::of(clusters.each_ref(), load::run(&loads, tick, ticks)).await?;
                runs.push((usage[0].total() / usage[1].total(), usage));
            }
            let ((ratio, range, [many, few]), count) = (median(runs), loads[0].count(ticks));
            println!(
                "CPU per put at {:.0}/s, 192 shards against 3: {ratio:.2} ({range}); \
                 {:.0} and {:.0} us, {:.2} and {:.2} messages{}",
                count / many.seconds,
                1e6 * many.total() / count,
                1e6 * few.total() / count,
                many.count("link_messages_sent") / count,
                few.count("link_messages_sent") / count,
                doubt(&many),
            );
        }
        Ok(())
    }

    /// Six nodes, and the positions of the shards that node 2 leads.
    async fn skewed(&self) -> Result<(Cluster, Vec<usize>)> {
        let (cluster, shards) = self.grown(6).await?;
        let chosen = (0..shards.len()).filter(|at| shards[*at].leader == Some(NodeId(2)));
        Ok((cluster, chosen.collect()))
    }

    async fn skewed_load(&self) -> Result<()> {
        let ((cluster, hot), start) = (self.skewed().await?, Instant::now());
        print!("all puts in {} shards of one node; busiest node against the mean:", hot.len());
        while start.elapsed() < PATIENCE {
            let (shards, ticks) = (select(&cluster, &hot).await?, self.ticks(TICK));
            let loads = [self.load(&cluster, &shards, Call::Put, 48)];
            let [usage] = Usage::of([&cluster], load::run(&loads, TICK, ticks)).await?;
            print!(" {:.2} ({} s)", usage.busiest() / usage.mean(), start.elapsed().as_secs());
        }
        println!();
        Ok(())
    }

    async fn skewed_bytes(&self) -> Result<()> {
        let (cluster, full) = self.skewed().await?;
        let shards = select(&cluster, &full).await?;
        print!("all data in {} shards of one node; fullest node against the mean:", full.len());
        let (start, mut shown) = (Instant::now(), skew(&shards, cluster.servers.len()));
        print!(" {shown:.2} (0 s)");
        cluster.fill(KEYSPACE, &shards, &incompressible(32 << 10)).await?;
        while start.elapsed() < PATIENCE {
            sleep(Duration::from_secs(1)).await;
            let now = skew(&select(&cluster, &full).await?, cluster.servers.len());
            if std::mem::replace(&mut shown, now) != now {
                print!(" {now:.2} ({} s)", start.elapsed().as_secs());
            }
        }
        println!();
        Ok(())
    }

    async fn catalog(&self) -> Result<()> {
        const CHANGES: u32 = 100;
        let mut cluster = Cluster::start(self.binary, &self.plan.folder).await?;
        cluster.grow(6).await?;
        let mut costs = Vec::new();
        for keyspaces in [0, 16] {
            for number in 0..keyspaces {
                cluster.create(&format!("k{number}"), 256).await?;
            }
            cluster.settle("default").await?;
            // New shards quiesce.
            sleep(Duration::from_secs(10)).await;
            let changes = async {
                for number in 0..CHANGES {
                    let after = Duration::from_secs((3600 + number).into());
                    cluster.client.balance(|settings| settings.merge_after = after).await?;
                    sleep(TICK).await;
                }
                Ok(())
            };
            let [usage] = Usage::of([&cluster], changes).await?;
            costs.push(1e3 * usage.total() / f64::from(CHANGES));
        }
        let (few, many) = (costs[0], costs[1]);
        let ratio = many / few;
        println!("catalog change, 4,096 shards against 2: {ratio:.2}; {many:.1} and {few:.1} ms");
        Ok(())
    }
}

const FRAMES: &str = "link_frames_received";

/// The run with the median figure, and the range of the figures.
fn median<T>(mut runs: Vec<(f64, T)>) -> (f64, String, T) {
    runs.sort_by(|a, b| a.0.total_cmp(&b.0));
    let range = format!("{:.2} to {:.2}", runs[0].0, runs[runs.len() - 1].0);
    let (figure, run) = runs.swap_remove(runs.len() / 2);
    (figure, range, run)
}

/// Why a figure is not to be trusted, if there is a reason.
fn doubt(usage: &Usage) -> &'static str {
    if usage.machine_share > MACHINE_SHARE_MAX {
        "; INVALID: the machine was saturated"
    } else if usage.count("raft_campaigns") > 0.0 {
        "; leaders changed"
    } else {
        ""
    }
}

async fn select(cluster: &Cluster, positions: &[usize]) -> Result<Vec<Shard>> {
    let shards = cluster.shards(KEYSPACE).await?;
    Ok(positions.iter().map(|at| shards[*at].clone()).collect())
}

/// The most replicas of these shards on one node, against the mean.
fn skew(shards: &[Shard], nodes: usize) -> f64 {
    let replicas = || shards.iter().flat_map(|shard| &shard.nodes);
    let most = replicas().map(|node| replicas().filter(|it| *it == node).count()).max();
    (most.unwrap_or(0) * nodes) as f64 / replicas().count() as f64
}

fn incompressible(length: usize) -> Bytes {
    let mut rng = atoll_base::Rng::new(1);
    (0..length).map(|_| rng.below(256) as u8).collect()
}
