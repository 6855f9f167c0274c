//! The benchmark of whole clusters: `cargo run --release -p atoll-bench -- <target>`.
//!
//! Every target is measured the same way. [`plan`] starts three servers, loads data, restarts them
//! and measures each cell of the result table with [`load`], or [`fanout`] for watches. [`target`]
//! is the interface that [`mod@etcd`] and [`mod@atoll`] implement.
//! [`process`] runs the servers and reads their resource use, [`seen`] collects
//! latencies and [`report`] prints them. [`scale`] runs larger clusters, and [`size`] gigabytes of
//! data. [`all`] measures the tables of the performance page, through every library.
//!
//! Servers and load generator share the host, so the generator is kept cheap: one thread, closed
//! loops, few connections. The report shows the CPU use of the generator, the servers and other
//! programs. On a busy host compare CPU time per operation, and only at high rates: at low rates a
//! server's background work dominates it.

mod all;
mod arguments;
mod atoll;
mod etcd;
mod fanout;
mod load;
mod plan;
mod process;
mod report;
mod scale;
mod security;
mod seen;
mod size;
mod target;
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
    /// Measures the tables of docs/performance.md. Run it in the root of the repository.
    All(all::AllArgs),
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
    /// Measures how capacity, idle cost and balance change with the numbers of nodes and shards.
    Scale(scale::ScaleArgs),
    /// Measures bulk work on gigabytes beside a light client, and a load and a list beside etcd.
    Size(size::SizeArgs),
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

// One thread, to leave the CPU to the servers.
#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<()> {
    let cli = Cli::parse();
    std::fs::create_dir_all(&cli.plan.folder)?;
    match &cli.task {
        Task::All(args) => args.run(&cli.plan).await,
        Task::Atoll { binary } => {
            measure(&mut atoll::Atoll::new(binary.as_deref())?, &cli.plan).await
        }
        Task::AtollEtcd { binary } => {
            measure(&mut atoll::AtollEtcd(atoll::Atoll::new(binary.as_deref())?), &cli.plan).await
        }
        Task::Etcd { binary } => measure(&mut etcd::Etcd::new(binary)?, &cli.plan).await,
        Task::Scale(args) => args.run(&cli.plan).await,
        Task::Size(args) => args.run(&cli.plan).await,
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

fn read(path: &Path) -> Result<Report> {
    let text =
        std::fs::read_to_string(path).with_context(|| format!("cannot read {}", path.display()))?;
    serde_json::from_str(&text).with_context(|| format!("{} is no report", path.display()))
}
