//! The flags that all measurements share.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::Result;

use crate::{load, target};

/// What is measured, for how long.
#[derive(clap::Args, Clone)]
pub(crate) struct PlanArgs {
    /// Numbers of clients, each a closed loop.
    #[arg(long, global = true, value_delimiter = ',', default_value = "1,16,64,256,1000")]
    clients: Vec<usize>,
    /// A fixed total rate in operations per second, to compare latencies at equal load. Not for
    /// locks and watches.
    #[arg(long, global = true, value_parser = parse_rate)]
    pub(crate) rate: Option<f64>,
    /// Operations to measure.
    #[arg(long, global = true, value_delimiter = ',', default_value = "put,get,range")]
    operations: Vec<load::Operation>,
    /// Seconds that one cell of the table is measured; with `all`, each of its five runs.
    #[arg(long, global = true, default_value_t = 2.0)]
    pub(crate) seconds: f64,
    /// Seconds of load before the measurement begins.
    #[arg(long, global = true, default_value_t = 1.0)]
    pub(crate) warmup: f64,
    /// Seconds without load after the servers' restart, for their work at startup.
    #[arg(long, global = true, default_value_t = 0)]
    pub(crate) settle: u64,
    /// Keys to load first; with `all`, those of the table `many-keys`. Keys have 16 bytes.
    #[arg(long, global = true, default_value_t = 1_000_000)]
    pub(crate) keys: u64,
    /// Bytes of a value.
    #[arg(long, global = true, default_value_t = 256)]
    pub(crate) value_bytes: usize,
    /// Connections, shared by the clients.
    #[arg(long, global = true, default_value_t = 16)]
    pub(crate) connections: usize,
    /// Gives each client of the measured operations a connection of its own.
    #[arg(long, global = true)]
    pub(crate) own_connections: bool,
    /// Which servers the clients connect to.
    #[arg(long, global = true, value_enum, default_value_t = target::Route::All)]
    pub(crate) route: target::Route,
    /// Also counts the servers' system calls. This needs `perf` and the right to trace, and slows
    /// the servers down a little.
    #[arg(long, global = true)]
    pub(crate) system_calls: bool,
    /// The folder below which the servers keep their data, on the disk that is to be measured.
    #[arg(long, global = true, default_value = "target")]
    pub(crate) folder: PathBuf,
    /// A file for the report as JSON; without it the JSON follows the table.
    #[arg(long, global = true)]
    pub(crate) json: Option<PathBuf>,
}

impl PlanArgs {
    /// Every operation at every number of clients.
    pub(crate) fn cells(&self) -> Vec<(load::Operation, usize)> {
        let of = |operation| self.clients.iter().map(move |clients| (operation, *clients));
        self.operations.iter().copied().flat_map(of).collect()
    }

    pub(crate) fn seconds(&self) -> Duration {
        Duration::from_secs_f64(self.seconds)
    }

    pub(crate) fn warmup(&self) -> Duration {
        Duration::from_secs_f64(self.warmup)
    }
}

fn parse_rate(text: &str) -> Result<f64, String> {
    match text.parse() {
        Ok(rate) if (1.0..=1e7).contains(&rate) => Ok(rate),
        _ => Err("from 1 to 10,000,000 operations per second".to_owned()),
    }
}
