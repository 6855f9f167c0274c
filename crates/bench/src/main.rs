//! The benchmark of whole clusters: `cargo run --release -p atoll-bench -- <target>`.
//!
//! Every target is measured the same way. [`plan`] starts three servers, loads data, restarts them
//! and measures each cell of the result table with [`load`], or [`fanout`] for watches. [`target`]
//! is the interface that [`mod@etcd`] and [`mod@atoll`] implement.
//! [`process`] runs the servers and reads their resource use, [`seen`] collects
//! latencies and [`report`] prints them. [`versus`] compares systems; [`recovery`] kills servers
//! and measures the time to recover; [`scale`] runs larger clusters, [`regions`] distant ones, and
//! [`size`] gigabytes of data. [`all`] runs the measurements of the performance page.
//!
//! Servers and load generator share the host, so the generator is kept cheap: one thread, closed
//! loops, few connections. The report shows the CPU use of the generator, the servers and other
//! programs. On a busy host compare CPU time per operation, and only at high rates: at low rates a
//! server's background work dominates it.

mod all;
mod arguments;
mod atoll;
mod background;
mod comparison;
mod etcd;
mod fanout;
mod import;
mod kubernetes;
mod layouts;
mod load;
mod mapreduce;
mod messages;
mod plan;
mod process;
mod recovery;
mod regions;
mod report;
mod rows;
mod scale;
mod security;
mod seen;
mod size;
mod target;
mod transactions;
mod versus;
mod workload;
mod ycsb;

use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use clap::{Parser, Subcommand};

use crate::report::Report;
use crate::target::Target;
use arguments::PlanArgs;

/// The servers' allocator. The system allocator costs a tenth of the load generator's CPU time.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

#[derive(Parser)]
#[command(about = "Measures clusters of servers on this machine")]
struct Cli {
    #[command(subcommand)]
    task: Task,
    #[command(flatten)]
    plan: PlanArgs,
}

#[derive(Subcommand)]
enum Task {
    /// Measures most of docs/performance.md; takes half an hour.
    All(all::AllArgs),
    /// Measures README's rows of etcd's API, as the medians of several runs.
    Headline(all::HeadlineArgs),
    /// Measures `atoll import` of `--keys` random keys.
    Import {
        /// The atoll binary; defaults to the one next to this program.
        #[arg(long, env = "ATOLL_BIN")]
        binary: Option<PathBuf>,
    },
    /// Measures word count and sort beside DuckDB.
    Jobs {
        /// The atoll binary; defaults to the one next to this program.
        #[arg(long, env = "ATOLL_BIN")]
        binary: Option<PathBuf>,
        /// DuckDB's command line.
        #[arg(long, default_value = "duckdb")]
        peer: PathBuf,
    },
    /// Measures the latency of puts during a backup and during a job.
    Background {
        /// The atoll binary; defaults to the one next to this program.
        #[arg(long, env = "ATOLL_BIN")]
        binary: Option<PathBuf>,
    },
    /// Measures puts and gets by protocol and by number of shards.
    Layouts {
        /// The atoll binary; defaults to the one next to this program.
        #[arg(long, env = "ATOLL_BIN")]
        binary: Option<PathBuf>,
    },
    /// Measures Atoll.
    Atoll {
        /// The atoll binary; defaults to the one next to this program.
        #[arg(long, env = "ATOLL_BIN")]
        binary: Option<PathBuf>,
    },
    /// Measures Atoll through etcd's API, with the same client as etcd.
    AtollEtcd {
        /// The atoll binary; defaults to the one next to this program.
        #[arg(long, env = "ATOLL_BIN")]
        binary: Option<PathBuf>,
    },
    /// Measures etcd.
    Etcd {
        /// The etcd program.
        #[arg(long, env = "ETCD_BIN", default_value = "etcd")]
        binary: PathBuf,
    },
    /// Measures transactions over shards, closures beside etcd's STM, and snapshots.
    Transactions {
        /// The atoll binary; defaults to the one next to this program.
        #[arg(long, env = "ATOLL_BIN")]
        binary: Option<PathBuf>,
        /// The etcd program.
        #[arg(long, env = "ETCD_BIN", default_value = "etcd")]
        peer: PathBuf,
    },
    /// Measures publish-subscribe and streams beside nats-server with JetStream.
    Messages {
        /// The atoll binary; defaults to the one next to this program.
        #[arg(long, env = "ATOLL_BIN")]
        binary: Option<PathBuf>,
        /// The nats-server program, 2.10 or later.
        #[arg(long, env = "NATS_BIN", default_value = "nats-server")]
        peer: PathBuf,
    },
    /// Measures creates and lists through kube-apiserver, on etcd and on Atoll.
    Kubernetes {
        /// The atoll binary; defaults to the one next to this program.
        #[arg(long, env = "ATOLL_BIN")]
        binary: Option<PathBuf>,
        /// The etcd program.
        #[arg(long, env = "ETCD_BIN", default_value = "etcd")]
        peer: PathBuf,
        /// The kube-apiserver program.
        #[arg(long, default_value = "kube-apiserver")]
        apiserver: PathBuf,
    },
    /// Kills servers and measures restart time and write unavailability.
    Recovery {
        /// The system to measure.
        #[arg(value_enum)]
        target: Peer,
    },
    /// Compares etcd and Atoll over etcd's API with a fixed set of loads; ignores `--clients` and
    /// `--operations`.
    Versus {
        /// The etcd binaries, one per version.
        #[arg(long, value_delimiter = ',', default_value = "etcd")]
        peers: Vec<PathBuf>,
        /// The atoll binary; defaults to the one next to this program.
        #[arg(long, env = "ATOLL_BIN")]
        binary: Option<PathBuf>,
    },
    /// Measures how capacity, idle cost and balance change with the numbers of nodes and shards.
    Scale(scale::ScaleArgs),
    /// Measures bulk work on gigabytes beside a light client, and a load and a list beside etcd.
    Size(size::SizeArgs),
    /// Measures latencies, moves, backups and the loss of a region in `atoll dev --regions`.
    Regions(regions::RegionsArgs),
    /// Measures the cost of connections to a running node, and of a permission check.
    Security(security::SecurityArgs),
    /// Shows two JSON reports side by side.
    Compare {
        /// The baseline report.
        base: PathBuf,
        /// The report to compare with it.
        other: PathBuf,
    },
}

/// A system whose recovery is measured.
#[derive(Clone, Copy, clap::ValueEnum)]
enum Peer {
    /// The binary in `ATOLL_BIN`, or the `atoll` next to this program.
    Atoll,
    /// The binary in `ETCD_BIN`, or `etcd`.
    Etcd,
}

// One thread, to leave the CPU to the servers.
#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<()> {
    let cli = Cli::parse();
    std::fs::create_dir_all(&cli.plan.folder)?;
    match &cli.task {
        Task::All(args) => args.run(&cli.plan).await,
        Task::Headline(args) => args.run(&cli.plan).await,
        Task::Import { binary } => import::measure(binary.as_deref(), &cli.plan).await,
        Task::Jobs { binary, peer } => {
            let text = mapreduce::Text::generate(&cli.plan.folder)?;
            println!(
                "{}",
                comparison::table(&mapreduce::measure(binary.as_deref(), peer, &text)?)?
            );
            Ok(())
        }
        Task::Background { binary } => {
            let text = mapreduce::Text::generate(&cli.plan.folder)?;
            rows::run(background::measure(binary.as_deref(), &text, &cli.plan)).await
        }
        Task::Layouts { binary } => rows::run(layouts::measure(binary.as_deref(), &cli.plan)).await,
        Task::Atoll { binary } => {
            measure(&mut atoll::Atoll::new(binary.as_deref())?, &cli.plan).await
        }
        Task::AtollEtcd { binary } => {
            measure(&mut atoll::AtollEtcd(atoll::Atoll::new(binary.as_deref())?), &cli.plan).await
        }
        Task::Etcd { binary } => measure(&mut etcd::Etcd::new(binary)?, &cli.plan).await,
        Task::Transactions { binary, peer } => {
            rows::run(transactions::measure(binary.as_deref(), peer, &cli.plan)).await
        }
        Task::Messages { binary, peer } => {
            rows::run(messages::measure(binary.as_deref(), peer, &cli.plan)).await.map(drop)
        }
        Task::Kubernetes { binary, peer, apiserver } => {
            rows::run(kubernetes::measure(apiserver, binary.as_deref(), peer, &cli.plan)).await
        }
        Task::Recovery { target: Peer::Atoll } => {
            let binary = std::env::var_os("ATOLL_BIN").map(PathBuf::from);
            recover(&mut atoll::Atoll::new(binary.as_deref())?, &cli.plan).await
        }
        Task::Recovery { target: Peer::Etcd } => {
            let binary = std::env::var_os("ETCD_BIN").unwrap_or_else(|| "etcd".into());
            recover(&mut etcd::Etcd::new(Path::new(&binary))?, &cli.plan).await
        }
        Task::Versus { peers, binary } => {
            let reports = versus::measure(peers, binary.as_deref(), &cli.plan).await?;
            println!("{}", versus::table(&reports));
            if let Some(path) = &cli.plan.json {
                std::fs::write(path, serde_json::to_string_pretty(&reports)?)?;
            }
            Ok(())
        }
        Task::Scale(args) => args.run(&cli.plan).await,
        Task::Size(args) => args.run(&cli.plan).await,
        Task::Regions(args) => args.run(&cli.plan).await,
        Task::Security(args) => args.run().await,
        Task::Compare { base, other } => {
            println!("{}", read(base)?.comparison(&read(other)?));
            Ok(())
        }
    }
}

async fn measure(target: &mut impl Target, plan: &PlanArgs) -> Result<()> {
    let report = plan::measure(target, &plan.cells(), plan).await?;
    println!("{}", report.table());
    let json = serde_json::to_string_pretty(&report)?;
    match &plan.json {
        Some(path) => std::fs::write(path, json)?,
        None => println!("{json}"),
    }
    Ok(())
}

async fn recover(target: &mut impl Target, plan: &PlanArgs) -> Result<()> {
    println!("{}", recovery::measure(target, plan).await?);
    Ok(())
}

fn read(path: &Path) -> Result<Report> {
    let text =
        std::fs::read_to_string(path).with_context(|| format!("cannot read {}", path.display()))?;
    serde_json::from_str(&text).with_context(|| format!("{} is no report", path.display()))
}
