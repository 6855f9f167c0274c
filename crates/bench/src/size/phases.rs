//! A cluster with a light client, and one row of costs for each phase of bulk work on it.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use tempfile::TempDir;

use super::light_client::LightClient;
use crate::arguments::PlanArgs;
use crate::atoll::Atoll;
use crate::process::{self, Server};
use crate::target::Target;

const IDLE_TIME: Duration = Duration::from_secs(5);
/// An engine begins to remove garbage after this long.
const GARBAGE_DELAY: Duration = Duration::from_secs(4);

/// Running nodes. They are killed, and their data is removed, when this is dropped.
pub(super) struct Cluster {
    light_client: LightClient,
    pub(super) atoll: Atoll,
    pub(super) folder: TempDir,
    memory_bytes_max: u64,
}

/// What a phase works on.
#[derive(Clone, Copy)]
pub(super) struct Amount {
    pub(super) items: u64,
    pub(super) bytes: u64,
    /// How many copies of these bytes it stores.
    pub(super) copies: u64,
}

/// What the nodes have used so far.
struct Usage {
    cpu: Duration,
    read_bytes: u64,
    written_bytes: u64,
}

pub(super) async fn start(
    mut atoll: Atoll,
    plan: &PlanArgs,
    memory_bytes_max: u64,
) -> Result<Cluster> {
    let folder = tempfile::tempdir_in(std::path::absolute(&plan.folder)?)?;
    atoll.start(folder.path()).await?;
    let light_client = LightClient::start(atoll.client_ports()[0]);
    Ok(Cluster { light_client, atoll, folder, memory_bytes_max })
}

impl Cluster {
    /// Prints the heading, and the latencies of the light client while nothing else runs.
    pub(super) async fn begin(&self, title: &str) -> Result<()> {
        process::await_quiet_disk().await?;
        self.light_client.take_calls()?;
        tokio::time::sleep(IDLE_TIME).await;
        let idle = self.light_client.take_calls()?.latencies.quantile(990);
        println!(
            "\n{title}; the light client's p99 is {:.1} ms when idle\n\n\
             | phase | seconds | CPU us per item | KB read per item | written per byte and copy \
             | light p99 ms | longest ms | peak MiB so far | MB in the engine |\n{}|",
            milliseconds(idle),
            "|---".repeat(9)
        );
        Ok(())
    }

    /// Runs a command of the command line.
    pub(super) async fn command(&self, arguments: &[&str]) -> Result<()> {
        let mut command = self.atoll.cli();
        command.args(arguments);
        tokio::task::spawn_blocking(move || process::run(&mut command)).await?
    }

    /// Runs `work` and prints its row. All figures but the seconds and the p99 include the
    /// compactions that follow. Fails if the light client has failed, or a node has used too much memory.
    pub(super) async fn measure(
        &self,
        name: &str,
        amount: Amount,
        work: impl Future<Output = Result<()>>,
    ) -> Result<()> {
        self.light_client.take_calls()?;
        let (before, began) = (self.usage()?, Instant::now());
        work.await.with_context(|| format!("{name} has failed"))?;
        let (seconds, during) = (began.elapsed().as_secs_f64(), self.light_client.take_calls()?);
        tokio::time::sleep(GARBAGE_DELAY).await;
        process::await_quiet_disk().await?;
        let (after, later) = (self.usage()?, self.light_client.take_calls()?);
        let peaks = self.atoll.servers().iter().map(Server::peak_memory_bytes);
        let peak = peaks.collect::<Result<Vec<u64>>>()?.into_iter().max().unwrap_or(0);
        let (items, bytes) = (amount.items as f64, (amount.copies * amount.bytes) as f64);
        println!(
            "| {name} | {seconds:.1} | {:.1} | {:.1} | {:.1} | {:.1} | {:.0} | {} | {} |",
            (after.cpu - before.cpu).as_secs_f64() * 1e6 / items,
            (after.read_bytes - before.read_bytes) as f64 / 1e3 / items,
            (after.written_bytes - before.written_bytes) as f64 / bytes,
            milliseconds(during.latencies.quantile(990)),
            milliseconds(during.longest.max(later.longest)),
            peak >> 20,
            process::disk_bytes(&self.folder.path().join("n0/engine"))? / 1_000_000,
        );
        ensure!(peak <= self.memory_bytes_max, "a node has used {} MiB", peak >> 20);
        Ok(())
    }

    fn usage(&self) -> Result<Usage> {
        let servers = self.atoll.servers();
        Ok(Usage {
            cpu: servers.iter().map(Server::cpu).sum::<Result<_>>()?,
            read_bytes: servers.iter().map(Server::read_bytes).sum::<Result<_>>()?,
            written_bytes: process::written_bytes()?,
        })
    }
}

fn milliseconds(time: Duration) -> f64 {
    time.as_secs_f64() * 1e3
}
