//! Runs the measurements of `docs/performance.md`, one after the other.

use std::path::{Path, PathBuf};

use anyhow::Result;

use crate::arguments::PlanArgs;
use crate::atoll::{Atoll, AtollEtcd};
use crate::comparison::{self, Comparison};
use crate::etcd::Etcd;
use crate::load::Operation::{self, *};
use crate::regions::RegionsArgs;
use crate::report::Report;
use crate::target::Route;
use crate::{
    background, import, kubernetes, layouts, mapreduce, messages, plan, recovery, rows,
    transactions,
};

/// Operations with their numbers of clients.
type Cells = [(Operation, usize)];

const ON_ALL_NODES: &Cells = &[
    (Put, 1),
    (Put, 64),
    (Put, 1000),
    (Get, 1),
    (Get, 64),
    (Get, 1000),
    (Range, 64),
    (Cas, 64),
    (Watch, 1000),
    (Lock, 64),
];
const HEADLINE: &Cells = &[(Put, 1), (Put, 64), (Get, 1), (Get, 64), (Range, 64)];
const WITH_OWN_CONNECTIONS: &Cells = &[(Put, 64), (Put, 1000), (Get, 64), (Get, 1000)];
const PUTS_AND_GETS: &Cells = &[(Put, 1), (Put, 64), (Put, 1000), (Get, 1), (Get, 64), (Get, 1000)];
/// In the order that YCSB recommends: the workloads that insert come last.
const YCSB: &Cells =
    &[(YcsbA, 64), (YcsbB, 64), (YcsbC, 64), (YcsbF, 64), (YcsbD, 64), (YcsbE, 64)];

/// A new leader of Atoll counts its keys, which takes about 14 s for a million.
const YCSB_SETTLE_SECONDS: u64 = 20;
/// The caches are empty after the restart.
const YCSB_WARMUP_SECONDS: f64 = 5.0;

#[derive(clap::Args)]
pub(crate) struct AllArgs {
    /// The atoll binary; defaults to the one next to this program.
    #[arg(long, env = "ATOLL_BIN")]
    binary: Option<PathBuf>,
    /// The etcd program.
    #[arg(long, env = "ETCD_BIN", default_value = "etcd")]
    etcd: PathBuf,
    /// The nats-server program, 2.10 or later.
    #[arg(long, env = "NATS_BIN", default_value = "nats-server")]
    nats: PathBuf,
    /// DuckDB's command line.
    #[arg(long, default_value = "duckdb")]
    duckdb: PathBuf,
    /// The kube-apiserver program; without it Kubernetes is left out.
    #[arg(long)]
    apiserver: Option<PathBuf>,
    /// How often the comparisons are repeated, except for YCSB.
    #[arg(long, default_value_t = 3)]
    runs: u32,
    /// Keys of YCSB, import, backup and recovery.
    #[arg(long, default_value_t = 1_000_000)]
    many_keys: u64,
    /// A file for the plot of the comparisons, as SVG.
    #[arg(long)]
    plot: Option<PathBuf>,
}

#[derive(clap::Args)]
pub(crate) struct HeadlineArgs {
    /// The atoll binary; defaults to the one next to this program.
    #[arg(long, env = "ATOLL_BIN")]
    binary: Option<PathBuf>,
    /// The etcd program.
    #[arg(long, env = "ETCD_BIN", default_value = "etcd")]
    etcd: PathBuf,
    /// The systems take turns, and each run has a new cluster.
    #[arg(long, default_value_t = 5)]
    runs: u32,
}

impl HeadlineArgs {
    pub(crate) async fn run(&self, plan: &PlanArgs) -> Result<()> {
        let mut all = Vec::new();
        for _ in 0..self.runs {
            let theirs = plan::measure(&mut Etcd::new(&self.etcd)?, HEADLINE, plan).await?;
            let mut atoll = AtollEtcd(Atoll::new(self.binary.as_deref())?);
            all.extend(compare(&plan::measure(&mut atoll, HEADLINE, plan).await?, &theirs, ""));
        }
        println!("The medians:\n{}", comparison::table(&comparison::medians(&all))?);
        println!("The runs with the median ratio:\n{}", comparison::table(&all)?);
        Ok(())
    }
}

impl AllArgs {
    pub(crate) async fn run(&self, plan: &PlanArgs) -> Result<()> {
        let binary = self.binary.as_deref();
        let text = mapreduce::Text::generate(&plan.folder)?;
        let many = plan.with_keys(self.many_keys);
        let mut all = Vec::new();
        for _ in 0..self.runs {
            all.extend(self.beside_etcd(plan).await?);
            all.extend(rows::run(messages::measure(binary, &self.nats, plan)).await?);
            all.extend(mapreduce::measure(binary, &self.duckdb, &text)?);
        }
        let mut ycsb = many.clone();
        (ycsb.settle, ycsb.warmup) = (YCSB_SETTLE_SECONDS, YCSB_WARMUP_SECONDS);
        let theirs = plan::measure(&mut Etcd::new(&self.etcd)?, YCSB, &ycsb).await?;
        let ours = plan::measure(&mut AtollEtcd(Atoll::new(binary)?), YCSB, &ycsb).await?;
        all.extend(compare(&ours, &theirs, ""));
        println!("{}\n{}\n{}", theirs.table(), ours.table(), comparison::table(&all)?);
        if let Some(path) = &self.plot {
            std::fs::write(path, comparison::svg(&all)?)?;
        }
        import::measure(binary, &many).await?;
        rows::run(background::measure(binary, &text, &many)).await?;
        rows::run(layouts::measure(binary, plan)).await?;
        rows::run(transactions::measure(binary, &self.etcd, plan)).await?;
        println!("{}", recovery::measure(&mut Etcd::new(&self.etcd)?, &many).await?);
        println!("{}", recovery::measure(&mut Atoll::new(binary)?, &many).await?);
        if let Some(apiserver) = &self.apiserver {
            rows::run(kubernetes::measure(apiserver, binary, &self.etcd, plan)).await?;
        }
        RegionsArgs::with_defaults(binary.map(Path::to_owned)).run(plan).await
    }

    async fn beside_etcd(&self, plan: &PlanArgs) -> Result<Vec<Comparison>> {
        let atoll = || Atoll::new(self.binary.as_deref());
        let mut on_all_nodes = plan.clone();
        on_all_nodes.route = Route::All;
        let (mut own_connections, mut on_leader) = (on_all_nodes.clone(), plan.clone());
        own_connections.own_connections = true;
        on_leader.route = Route::Leader;
        let mut all = Vec::new();
        for (plan, cells, remark) in [
            (&on_all_nodes, ON_ALL_NODES, ""),
            (&own_connections, WITH_OWN_CONNECTIONS, ", a connection each"),
            (&on_leader, PUTS_AND_GETS, ", on the leader"),
        ] {
            let theirs = plan::measure(&mut Etcd::new(&self.etcd)?, cells, plan).await?;
            let ours = plan::measure(&mut AtollEtcd(atoll()?), cells, plan).await?;
            all.extend(compare(&ours, &theirs, remark));
            if plan.route == Route::Leader {
                let ours = plan::measure(&mut atoll()?, cells, plan).await?;
                all.extend(compare(&ours, &theirs, ", Rust library"));
            }
        }
        Ok(all)
    }
}

fn compare(ours: &Report, theirs: &Report, remark: &str) -> Vec<Comparison> {
    print!("{}{}", ours.warnings(), theirs.warnings());
    let pairs = ours.cells.iter().zip(&theirs.cells);
    let all = pairs.map(|(ours, theirs)| Comparison {
        load: format!("{} x{}{remark}", ours.operation, ours.clients),
        peer: "etcd",
        ours: ours.figures(),
        theirs: theirs.figures(),
    });
    all.collect()
}
