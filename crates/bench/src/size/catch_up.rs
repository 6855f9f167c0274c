//! A node is dead for the middle third of a load. The writers go on until it has caught up.

use std::cell::Cell;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use atoll_base::Rng;
use atoll_client::{Keys, Keyspace, NodeId};

use super::bulk::{DataSet, KEYSPACE, TIMEOUT, run_all};
use crate::arguments::PlanArgs;
use crate::atoll::Atoll;
use crate::process;
use crate::scale::cluster::http_get;
use crate::target::{SERVERS, Target};

/// The index of the node that dies.
const AWAY: usize = SERVERS - 1;
const POLL: Duration = Duration::from_millis(250);
const CATCH_UP_MAX: Duration = Duration::from_secs(900);
/// A run fails, and does not fill the disk, when it has written twice its size and this much.
const EXTRA_BYTES_MAX: u64 = 2_000_000_000;

#[derive(clap::Args)]
pub(super) struct CatchUpArgs {
    /// The protocols with which a node catches up.
    #[arg(long, value_delimiter = ',', default_value = "raft,primary-backup")]
    #[arg(value_parser = ["raft", "primary-backup"])]
    protocols: Vec<String>,
    /// What it catches up from. For snapshots the nodes run with --wal-keep-bytes=0.
    #[arg(long, value_delimiter = ',', default_value = "log,snapshots")]
    #[arg(value_parser = ["log", "snapshots"])]
    sources: Vec<String>,
}

/// Writes new groups of keys, in random order. A key ends with the seed of its value.
struct Writers<'a> {
    keyspace: Keyspace,
    data: &'a DataSet,
    groups: u64,
}

impl CatchUpArgs {
    /// Prints a row for each protocol and source, each from a new cluster.
    pub(super) async fn run(
        &self,
        new_cluster: impl Fn() -> Result<Atoll>,
        data: &DataSet,
        plan: &PlanArgs,
        memory_bytes_max: u64,
    ) -> Result<()> {
        println!(
            "\n{}; a node is dead for the middle third\n\n\
             | protocol | from | seconds to catch up | writers' MB/s: before, while dead, meanwhile \
             | MB in the end | the node wrote per byte that it lacked \
             | all wrote per byte and copy | peak MiB |\n{}|",
            data.title("values"),
            "|---".repeat(8)
        );
        for protocol in &self.protocols {
            for source in &self.sources {
                let folder = tempfile::tempdir_in(std::path::absolute(&plan.folder)?)?;
                let mut atoll = new_cluster()?;
                if source == "snapshots" {
                    atoll.flags.push("--wal-keep-bytes=0".to_owned());
                }
                atoll.start(folder.path()).await?;
                let keyspace = create_keyspace(&atoll, protocol).await?;
                let mut writers = Writers { keyspace, data, groups: 0 };
                let name = format!("{protocol} | {source}");
                let peak = measure(&name, &mut atoll, folder.path(), &mut writers).await?;
                lead_on_returned_node(&atoll).await?;
                writers.verify().await?;
                ensure!(peak <= memory_bytes_max, "a node has used {} MiB", peak >> 20);
            }
        }
        Ok(())
    }
}

async fn create_keyspace(atoll: &Atoll, protocol: &str) -> Result<Keyspace> {
    let create = ["keyspace", "create", KEYSPACE, "--replicas=3", "--protocol", protocol];
    process::run(atoll.cli().args(create))?;
    await_caught_up(atoll).await?;
    Ok(atoll.library().await?.keyspace(KEYSPACE).with_timeout(TIMEOUT))
}

/// Prints a row, and returns the most memory that a node has had.
async fn measure(
    name: &str,
    atoll: &mut Atoll,
    folder: &Path,
    writers: &mut Writers<'_>,
) -> Result<u64> {
    let data = writers.data;
    let written_before = process::written_bytes()?;
    let rate_before = writers.write_while(|group| group < data.groups / 3).await?;
    let bytes_before = writers.bytes();
    let mut peak = atoll.servers()[AWAY].peak_memory_bytes()?;
    atoll.kill(AWAY)?;
    let rate_dead = writers.write_while(|group| group < data.groups * 2 / 3).await?;

    let is_behind = Cell::new(true);
    let catch_up = async {
        let began = Instant::now();
        atoll.restart(AWAY, folder).await?;
        await_caught_up(atoll).await?;
        is_behind.set(false);
        anyhow::Ok(began.elapsed().as_secs_f64())
    };
    let write = async {
        let groups_max = 2 * data.groups + EXTRA_BYTES_MAX / data.amount(1).bytes;
        let rate = writers.write_while(|group| is_behind.get() && group < groups_max).await?;
        ensure!(!is_behind.get(), "the node is still behind at {} bytes", writers.bytes());
        Ok(rate)
    };
    let (seconds, rate_meanwhile) = tokio::try_join!(catch_up, write)?;
    writers.write_while(|group| group < data.groups).await?;

    for server in atoll.servers() {
        peak = peak.max(server.peak_memory_bytes()?);
    }
    let bytes = writers.bytes();
    println!(
        "| {name} | {seconds:.1} | {rate_before:.0}, {rate_dead:.0}, {rate_meanwhile:.0} \
         | {} | {:.1} | {:.1} | {} |",
        bytes / 1_000_000,
        atoll.servers()[AWAY].written_bytes()? as f64 / (bytes - bytes_before) as f64,
        (process::written_bytes()? - written_before) as f64 / (SERVERS as u64 * bytes) as f64,
        peak >> 20,
    );
    Ok(peak)
}

async fn await_caught_up(atoll: &Atoll) -> Result<()> {
    let began = Instant::now();
    while let Err(error) = http_get(atoll.http_port(AWAY), "/caught-up").await {
        ensure!(began.elapsed() < CATCH_UP_MAX, "the node has not caught up: {error}");
        tokio::time::sleep(POLL).await;
    }
    Ok(())
}

/// Makes reads come from the copy of the node that was dead.
async fn lead_on_returned_node(atoll: &Atoll) -> Result<()> {
    process::run(atoll.cli().args(["cluster", "balance", "off"]))?;
    await_caught_up(atoll).await?;
    let client = atoll.library().await?;
    let began = Instant::now();
    for shard in client.describe_keyspace(KEYSPACE).await?.shards {
        // A split may still be under way.
        while let Err(failure) = client.transfer_leader(shard.shard, NodeId(AWAY as u64 + 1)).await
        {
            ensure!(began.elapsed() < TIMEOUT, "the node does not take over: {failure}");
            tokio::time::sleep(POLL).await;
        }
    }
    Ok(())
}

impl Writers<'_> {
    fn bytes(&self) -> u64 {
        self.data.amount(self.groups as usize).bytes
    }

    /// Returns the rate in MB per second.
    async fn write_while(&mut self, goes_on: impl Fn(u64) -> bool) -> Result<f64> {
        let began = Instant::now();
        let bytes_before = self.bytes();
        let count = self.data.keys_per_group;
        let puts = (self.groups..).take_while(|group| goes_on(*group)).map(|group| {
            self.groups += 1;
            let place = Rng::new(group).next_u64() as u32;
            let mut batch = self.keyspace.batch();
            for seed in group * count..(group + 1) * count {
                let value = self.data.value(&mut Rng::new(seed));
                batch = batch.put(format!("{place:08x}/{seed}"), value);
            }
            batch.commit()
        });
        run_all(puts).await?;
        Ok((self.bytes() - bytes_before) as f64 / 1e6 / began.elapsed().as_secs_f64())
    }

    async fn verify(&self) -> Result<()> {
        let mut scan = self.keyspace.scan(Keys::all());
        let mut bytes = 0;
        while let Some(pair) = scan.next().await? {
            let key = std::str::from_utf8(&pair.key)?;
            let (_, seed) = key.split_once('/').context("a key has no seed")?;
            let expected = self.data.value(&mut Rng::new(seed.parse()?));
            ensure!(pair.value == expected, "{key} has a wrong value");
            bytes += pair.value.len() as u64;
        }
        ensure!(bytes == self.bytes(), "the keyspace has {bytes} bytes, not {}", self.bytes());
        Ok(())
    }
}
