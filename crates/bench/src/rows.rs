//! Runs closed loops of any operation and prints one row for each load.

use std::time::Duration;

use anyhow::{Context, Result};
use atoll_base::Histogram;
use tokio::task::{JoinSet, LocalSet};
use tokio::time::{Instant, MissedTickBehavior, interval, sleep_until, timeout_at};

use crate::arguments::PlanArgs;
use crate::comparison::Figures;
use crate::process::Server;

/// How long the last operations of a row may take.
const STALL_TIMEOUT: Duration = Duration::from_secs(30);

/// Prints the heading and runs the measurement on one thread.
pub(crate) async fn run<T>(measurement: impl Future<Output = Result<T>>) -> Result<T> {
    println!("{:13}{:40}per second   p50 us   p99 us  server CPU us", "system", "load");
    LocalSet::new().run_until(measurement).await
}

/// What one call of a client did.
pub(crate) enum Did {
    /// One operation, whose latency counts.
    One,
    /// So many operations of a pipeline.
    Many(u64),
    /// Nothing is left to do.
    Finish,
}

/// One measured load.
pub(crate) struct Row {
    pub(crate) load: String,
    pub(crate) count: u64,
    pub(crate) figures: Figures,
}

/// The rows of one system.
#[derive(Clone, Copy)]
pub(crate) struct Rows<'a> {
    system: &'a str,
    servers: &'a [Server],
    length: Duration,
    pub(crate) warmup: Duration,
    /// The least time from one call of a client to its next.
    pub(crate) pace: Option<Duration>,
}

impl<'a> Rows<'a> {
    pub(crate) fn new(system: &'a str, servers: &'a [Server], plan: &PlanArgs) -> Self {
        Self { system, servers, length: plan.seconds(), warmup: plan.warmup(), pace: None }
    }

    pub(crate) fn lasting(self, length: Duration) -> Self {
        Self { length, ..self }
    }

    /// Calls each client in a loop. Counts the operations after the warm-up.
    pub(crate) async fn measure<F: AsyncFnMut() -> Result<Did> + 'static>(
        self,
        load: &str,
        clients: impl IntoIterator<Item = F>,
    ) -> Result<Row> {
        let start = Instant::now() + self.warmup;
        let end = start + self.length;
        let mut loops = JoinSet::new();
        for client in clients {
            loops.spawn_local(repeat(client, start..end, self.pace));
        }
        sleep_until(start).await;
        let cpu = || self.servers.iter().map(Server::cpu).sum::<Result<Duration>>();
        let (cpu_before, mut count, mut latencies) = (cpu()?, 0, Histogram::default());
        let name = || format!("{}: {load}", self.system);
        let ended = timeout_at(end + STALL_TIMEOUT, loops.join_all()).await.with_context(name)?;
        let seconds = start.elapsed().min(self.length).as_secs_f64();
        for one in ended {
            let (done, seen) = one.with_context(name)?;
            count += done;
            latencies.merge(&seen);
        }
        let [p50, p99] = [500, 990].map(|permille| match latencies.total() {
            0 => "-".to_owned(),
            _ => latencies.quantile(permille).as_micros().to_string(),
        });
        let cost = (cpu()? - cpu_before).as_secs_f64() * 1e6 / count as f64;
        let (system, rate) = (self.system, count as f64 / seconds);
        println!("{system:13}{load:40}{rate:10.0}{p50:>9}{p99:>9}{cost:15.2}");
        let p99_us = (latencies.total() > 0).then(|| latencies.quantile(990).as_micros() as u64);
        let figures = Figures { per_second: rate, p99_us, cpu_us: Some(cost) };
        Ok(Row { load: load.to_owned(), count, figures })
    }
}

async fn repeat(
    mut client: impl AsyncFnMut() -> Result<Did>,
    counted: std::ops::Range<Instant>,
    pace: Option<Duration>,
) -> Result<(u64, Histogram)> {
    let (mut count, mut latencies, mut ticks) = (0, Histogram::default(), pace.map(interval));
    while Instant::now() < counted.end {
        if let Some(ticks) = &mut ticks {
            ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
            ticks.tick().await;
        }
        let began = Instant::now();
        match client().await? {
            Did::Finish => break,
            _ if !counted.contains(&Instant::now()) => {}
            Did::Many(done) => count += done,
            Did::One => {
                count += 1;
                latencies.record(began.elapsed());
            }
        }
    }
    Ok((count, latencies))
}
