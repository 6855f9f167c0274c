//! Gets and puts of the Rust library in one shard of each replication protocol.

use anyhow::{Result, ensure};
use atoll_base::Rng;
use atoll_client::{Batch, Keyspace};

use super::load::FEW_KEYS;
use super::load::Operation::{self, Get, Put};
use super::programs::Programs;
use super::sample;
use super::table::Table;
use crate::arguments::PlanArgs;
use crate::atoll::Atoll;
use crate::process;
use crate::target::Target;
use crate::workload::Workload;

const COLUMNS: [&str; 3] = ["Raft", "primary-backup", "leaderless"];
/// The protocol of each column, with the flags of its keyspace.
const PROTOCOLS: [(&str, &[&str]); 3] =
    [("raft", &[]), ("primary-backup", &["--replicas=2"]), ("leaderless", &["--shards=1"])];
const ROWS: [(&str, Operation, u64); 4] = [
    ("get, 1 caller", Get, 1),
    ("get, 32 callers", Get, 32),
    ("put, 1 caller", Put, 1),
    ("put, 32 callers", Put, 32),
];

pub(super) async fn measure(programs: &Programs, plan: &PlanArgs) -> Result<Table> {
    let folder = tempfile::tempdir_in(&plan.folder)?;
    let workload = Workload::new(FEW_KEYS, plan.value_bytes);
    let mut atoll = Atoll::new(programs.binary.as_deref())?;
    atoll.start(folder.path()).await?;
    let client = atoll.library().await?;
    let mut keyspaces = Vec::new();
    for (name, flags) in PROTOCOLS {
        let create = ["keyspace", "create", name, "--protocol", name];
        process::run(atoll.cli().args(create).args(flags))?;
        fill(&client.keyspace(name), &workload).await?;
        keyspaces.push(match name {
            "leaderless" => client.keyspace(name).last_writer_wins(),
            _ => client.keyspace(name),
        });
    }
    let caption = format!("Calls per second in runs of {} s", plan.seconds);
    let mut table = Table::new(&COLUMNS, caption, plan);
    let mut seeds = Rng::new(1);
    for (name, operation, callers) in ROWS {
        let run = async |column: usize, length| {
            let caller = |_| {
                let (keyspace, workload) = (keyspaces[column].clone(), workload.clone());
                let mut rng = Rng::new(seeds.next_u64());
                async move || {
                    let key = workload.any_key(&mut rng);
                    match operation {
                        Put => drop(keyspace.put(key, workload.any_value(&mut rng)).await?),
                        _ => ensure!(keyspace.get(key).await?.is_some(), "a key is missing"),
                    }
                    Ok(())
                }
            };
            sample::repeat((0..callers).map(caller), length, atoll.servers()).await.map(Some)
        };
        table.measure(name, run).await;
    }
    Ok(table)
}

async fn fill(keyspace: &Keyspace, workload: &Workload) -> Result<()> {
    let mut rng = Rng::new(0);
    let mut put = |batch: Batch, key| batch.put(Workload::key(key), workload.any_value(&mut rng));
    for first in (0..FEW_KEYS).step_by(1000) {
        (first..first + 1000).fold(keyspace.batch(), &mut put).commit().await?;
    }
    Ok(())
}
