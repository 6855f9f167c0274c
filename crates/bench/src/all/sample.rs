//! One run of one load: its rate and its CPU time.

use std::time::{Duration, Instant};

use anyhow::Result;
use tokio::task::JoinSet;

use crate::process::{self, Server};

/// The result of one run.
#[derive(Clone, Copy)]
pub(super) struct Sample {
    pub(super) per_second: f64,
    /// Absent if the load has no client and no servers.
    pub(super) cpu: Option<CpuPerCall>,
}

#[derive(Clone, Copy)]
pub(super) struct CpuPerCall {
    pub(super) client_us: f64,
    /// Of all servers together.
    pub(super) servers_us: f64,
}

/// What a client reports about a run.
#[derive(serde::Deserialize)]
pub(super) struct Totals {
    calls: u64,
    seconds: f64,
    cpu_seconds: f64,
}

/// The clocks at the beginning of a run.
pub(super) struct Stopwatch<'a> {
    servers: &'a [Server],
    began: Instant,
    own_cpu: Duration,
    servers_cpu: Duration,
}

impl<'a> Stopwatch<'a> {
    pub(super) fn start(servers: &'a [Server]) -> Result<Self> {
        let servers_cpu = cpu_of(servers)?;
        Ok(Self {
            servers,
            began: Instant::now(),
            own_cpu: process::own_thread_cpu()?,
            servers_cpu,
        })
    }

    pub(super) fn elapsed(&self) -> Duration {
        self.began.elapsed()
    }

    /// Ends a run whose client is this thread.
    pub(super) fn stop(self, calls: u64) -> Result<Sample> {
        let seconds = self.elapsed().as_secs_f64();
        let cpu_seconds = (process::own_thread_cpu()? - self.own_cpu).as_secs_f64();
        self.stop_with(&Totals { calls, seconds, cpu_seconds })
    }

    /// Ends a run whose client has timed itself.
    pub(super) fn stop_with(self, totals: &Totals) -> Result<Sample> {
        let calls = totals.calls as f64;
        let servers_seconds = (cpu_of(self.servers)? - self.servers_cpu).as_secs_f64();
        let cpu = CpuPerCall {
            client_us: totals.cpu_seconds * 1e6 / calls,
            servers_us: servers_seconds * 1e6 / calls,
        };
        Ok(Sample { per_second: calls / totals.seconds, cpu: Some(cpu) })
    }
}

/// Each caller begins calls for `length`, one at a time. The run ends with the last response.
pub(super) async fn repeat(
    callers: impl IntoIterator<Item = impl AsyncFnMut() -> Result<()> + 'static>,
    length: Duration,
    servers: &[Server],
) -> Result<Sample> {
    let stopwatch = Stopwatch::start(servers)?;
    let end = stopwatch.began + length;
    let mut tasks = JoinSet::new();
    for mut call in callers {
        tasks.spawn_local(async move {
            let mut calls = 0;
            while Instant::now() < end {
                call().await?;
                calls += 1;
            }
            anyhow::Ok(calls)
        });
    }
    let mut calls = 0;
    while let Some(ended) = tasks.join_next().await {
        calls += ended??;
    }
    stopwatch.stop(calls)
}

fn cpu_of(servers: &[Server]) -> Result<Duration> {
    servers.iter().map(Server::cpu).sum()
}
