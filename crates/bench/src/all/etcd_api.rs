//! The same client of etcd's API on Atoll and on etcd.

use std::time::Duration;

use anyhow::{Result, bail};

use super::load::FEW_KEYS;
use super::programs::Programs;
use super::sample::{CpuPerCall, Sample};
use super::table::Table;
use crate::arguments::PlanArgs;
use crate::atoll::{Atoll, AtollEtcd};
use crate::etcd::Etcd;
use crate::load::Operation::{self, Cas, Get, Lock, Put, Range, Watch};
use crate::target::{Route, Target};
use crate::workload::Workload;
use crate::{load, plan};

/// The first calls of a run are not counted, because its connections are new.
const SETUP_SECONDS: f64 = 0.05;
/// The same for clients that must first open their watches, or join the queue of the lock.
const LONG_SETUP_SECONDS: f64 = 0.7;

/// The name, the operation, the number of clients, and the servers that they use.
type Row = (&'static str, Operation, usize, Route);

const ROWS: [Row; 10] = [
    ("get, 1 client on the leader", Get, 1, Route::Leader),
    ("get, 64 clients on the leader", Get, 64, Route::Leader),
    ("get, 64 clients", Get, 64, Route::All),
    ("range of 100 keys, 64 clients", Range, 64, Route::All),
    ("put, 1 client on the leader", Put, 1, Route::Leader),
    ("put, 64 clients on the leader", Put, 64, Route::Leader),
    ("put, 64 clients", Put, 64, Route::All),
    ("compare-and-swap, 64 clients", Cas, 64, Route::All),
    ("events of 250 watches", Watch, 250, Route::All),
    ("one lock, 64 clients", Lock, 64, Route::All),
];

pub(super) async fn measure(programs: &Programs, plan: &PlanArgs) -> Result<Table> {
    let folder = tempfile::tempdir_in(&plan.folder)?;
    let workload = Workload::new(FEW_KEYS, plan.value_bytes);
    let mut etcd = Etcd::new(&programs.etcd)?;
    let mut atoll = AtollEtcd(Atoll::new(programs.binary.as_deref())?);
    load::start_filled(&mut atoll, folder.path(), &workload, plan).await?;
    load::start_filled(&mut etcd, folder.path(), &workload, plan).await?;
    let caption = format!("Calls per second in runs of {} s, beside {}", plan.seconds, etcd.name());
    let mut table = Table::new(&["Atoll", "etcd"], caption, plan).with_ratio_of("Atoll");
    for row @ (name, operation, ..) in ROWS {
        let mut plan = plan.clone();
        plan.warmup =
            if matches!(operation, Watch | Lock) { LONG_SETUP_SECONDS } else { SETUP_SECONDS };
        let run = async |column, length: Duration| {
            plan.seconds = length.as_secs_f64();
            match column {
                0 => run(&atoll, row, &workload, &plan).await.map(Some),
                _ => run(&etcd, row, &workload, &plan).await.map(Some),
            }
        };
        table.measure(name, run).await;
    }
    Ok(table)
}

async fn run(
    target: &impl Target,
    (_, operation, clients, route): Row,
    workload: &Workload,
    plan: &PlanArgs,
) -> Result<Sample> {
    let connections = target.connect(plan.connections, route).await?;
    let cell = plan::cell(target, &connections, operation, clients, workload, plan).await?;
    if let Some(error) = cell.first_error {
        bail!("{error}");
    }
    let cpu = CpuPerCall { client_us: cell.load_cpu_us, servers_us: cell.server_cpu_us };
    Ok(Sample { per_second: cell.per_second, cpu: Some(cpu) })
}
