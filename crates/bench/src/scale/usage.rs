//! The CPU time and the metrics of clusters while some work runs.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context, Result};
use tokio::time::Instant;

use super::cluster::Cluster;
use crate::process::{self, Server};

/// What one cluster used.
pub(super) struct Usage {
    /// CPU seconds of each node.
    cpu: Vec<f64>,
    /// The increase of each metric, and the seconds between the two readings.
    metrics: (BTreeMap<String, f64>, f64),
    /// How long the work took.
    pub(super) seconds: f64,
    /// The share of all processors that was in use, by any program.
    pub(super) machine_share: f64,
}

impl Usage {
    /// Runs `work`. The CPU time excludes the reading of the metrics.
    pub(super) async fn of<const N: usize>(
        clusters: [&Cluster; N],
        work: impl Future<Output = Result<()>>,
    ) -> Result<[Self; N]> {
        let mut metrics_before = Vec::new();
        for cluster in clusters {
            metrics_before.push((cluster.metrics().await?, Instant::now()));
        }
        let threads = |it: &Cluster| it.servers.iter().map(Server::thread_cpu).collect::<Vec<_>>();
        let (before, machine_before) = (clusters.map(threads), process::machine_cpu()?);
        let start = Instant::now();
        work.await?;
        let (after, seconds) = (clusters.map(threads), start.elapsed().as_secs_f64());
        let processors = std::thread::available_parallelism()?.get() as f64;
        let machine = (process::machine_cpu()? - machine_before).as_secs_f64();
        let mut all = Vec::new();
        for (at, (old, read_at)) in metrics_before.into_iter().enumerate() {
            let mut metrics = clusters[at].metrics().await?;
            metrics.iter_mut().for_each(|(name, value)| *value -= old.get(name).unwrap_or(&0.0));
            all.push(Self {
                cpu: before[at].iter().zip(&after[at]).map(|(old, new)| spent(old, new)).collect(),
                metrics: (metrics, read_at.elapsed().as_secs_f64()),
                seconds,
                machine_share: machine / seconds / processors,
            });
        }
        all.try_into().ok().context("one result for each cluster")
    }

    /// CPU seconds of all nodes.
    pub(super) fn total(&self) -> f64 {
        self.cpu.iter().sum()
    }

    pub(super) fn mean(&self) -> f64 {
        self.total() / self.cpu.len() as f64
    }

    pub(super) fn busiest(&self) -> f64 {
        self.cpu.iter().copied().fold(0.0, f64::max)
    }

    /// The increase of the counter `atoll_NAME_total` in all nodes.
    pub(super) fn count(&self, name: &str) -> f64 {
        self.metrics.0.get(&format!("atoll_{name}_total")).copied().unwrap_or(f64::NAN)
    }

    /// The same per second and node.
    pub(super) fn rate_per_node(&self, name: &str) -> f64 {
        self.count(name) / self.metrics.1 / self.cpu.len() as f64
    }
}

fn spent(old: &BTreeMap<u32, Duration>, new: &BTreeMap<u32, Duration>) -> f64 {
    let of =
        |(id, cpu): (&u32, &Duration)| cpu.saturating_sub(*old.get(id).unwrap_or(&Duration::ZERO));
    new.iter().map(of).sum::<Duration>().as_secs_f64()
}
