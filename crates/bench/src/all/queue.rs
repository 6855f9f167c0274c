//! The job queue from Node, beside BullMQ on Redis. Each has one server, which syncs every write.

use std::path::Path;
use std::process::Command;

use anyhow::{Result, bail};
use tokio::net::TcpStream;

use super::driver::Driver;
use super::load::Load;
use super::load::Operation::{self, AddJob, FinishJob, UpdateAccount};
use super::programs::{self, Programs, node_driver};
use super::table::Table;
use crate::arguments::PlanArgs;
use crate::process::{self, Server};
use crate::{atoll, target};

const ACCOUNTS: u64 = 1000;
/// The text in a job, which then has about 150 bytes.
const NOTE_BYTES: usize = 100;

const ROWS: [(&str, Operation, u64); 7] = [
    ("add a job, one at a time", AddJob, 1),
    ("finish a job, one at a time", FinishJob, 1),
    ("update an account, one at a time", UpdateAccount, 1),
    ("add a job, 32 at once", AddJob, 32),
    ("finish a job, 32 at once", FinishJob, 32),
    ("finish a job, 256 at once", FinishJob, 256),
    ("update an account, 32 at once", UpdateAccount, 32),
];

pub(super) async fn measure(programs: &Programs, plan: &PlanArgs) -> Result<Table> {
    let version = programs::version(&programs.redis)?;
    let folder = tempfile::tempdir_in(&plan.folder)?;
    let (node, node_port) = start_atoll(programs, folder.path()).await?;
    let (redis, redis_port) = start_redis(programs, folder.path()).await?;
    let mut columns = [
        (Driver::new(node_driver("atoll", node_port)), &node),
        (Driver::new(node_driver("bullmq", redis_port)), &redis),
    ];
    let caption =
        format!("Jobs per second in runs of about {} s, beside Redis {version}", plan.seconds);
    let mut table = Table::new(&["Atoll", "BullMQ"], caption, plan).with_ratio_of("Atoll");
    for (name, operation, callers) in ROWS {
        let load = Load { operation, callers, keys: ACCOUNTS, value_bytes: NOTE_BYTES };
        let run = async |column: usize, length| {
            let (driver, servers) = &mut columns[column];
            driver.run(load, length, servers).await.map(Some)
        };
        table.measure(name, run).await;
    }
    Ok(table)
}

async fn start_atoll(programs: &Programs, folder: &Path) -> Result<(Vec<Server>, u16)> {
    let [client, peer, http] = process::free_ports(3)?[..] else { bail!("too few ports") };
    let binary = atoll::binary(programs.binary.as_deref())?;
    let bootstrap = format!("1=127.0.0.1:{client}/{peer}/{http}");
    let command = atoll::serve(&binary, 0, [client, peer, http], folder, &bootstrap);
    let probe = async || target::probe(atoll::connect(&[client]).await?).await;
    Ok((target::start_all(vec![command], folder, probe).await?, client))
}

async fn start_redis(programs: &Programs, folder: &Path) -> Result<(Vec<Server>, u16)> {
    let port = process::free_ports(1)?[0];
    let mut command = Command::new(&programs.redis);
    command.args(["--bind", "127.0.0.1", "--port", &port.to_string(), "--dir"]).arg(folder);
    command.args(["--appendonly", "yes", "--appendfsync", "always"]);
    let probe = async || Ok(TcpStream::connect(("127.0.0.1", port)).await.map(drop)?);
    Ok((target::start_all(vec![command], folder, probe).await?, port))
}
