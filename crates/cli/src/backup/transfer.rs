//! State shared by the tasks of a backup or restore: folder, progress bar and rate limit.

use std::path::PathBuf;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use atoll_client::Client;
use indicatif::{ProgressBar, ProgressFinish, ProgressStyle};
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::exit::Problem;

/// Shards that are read or filled at a time.
pub(super) const SHARDS_AT_ONCE: usize = 4;

#[derive(Clone)]
pub(super) struct Transfer {
    pub(super) client: Client,
    pub(super) folder: PathBuf,
    pub(super) bar: ProgressBar,
    /// Bytes per second.
    rate_limit: Option<u64>,
    /// When the rate limit allows the next block.
    next_block_at: Arc<Mutex<Instant>>,
}

impl Transfer {
    pub(super) fn new(client: Client, folder: PathBuf, rate_limit: Option<u64>) -> Self {
        let bar = ProgressBar::no_length().with_finish(ProgressFinish::AndClear);
        bar.set_style(style("{msg}  {bytes}  {bytes_per_sec}"));
        let rate_limit = rate_limit.filter(|limit| *limit > 0);
        let next_block_at = Arc::new(Mutex::new(Instant::now()));
        Self { client, folder, bar, rate_limit, next_block_at }
    }

    /// Sets the total size, so that the progress bar shows a percentage.
    pub(super) fn expect_bytes(&self, bytes: u64) {
        self.bar.set_length(bytes);
        self.bar.set_style(style("{msg}  {percent} %  {bytes}  {bytes_per_sec}  {eta} left"));
    }

    /// Counts a transferred block, and waits as long as the rate limit requires.
    pub(super) async fn advance(&self, bytes: u64) {
        self.bar.inc(bytes);
        let Some(limit) = self.rate_limit else { return };
        let cost = Duration::from_secs_f64(bytes as f64 / limit as f64);
        let until = {
            let mut next = self.next_block_at.lock().unwrap_or_else(PoisonError::into_inner);
            *next = (*next + cost).max(Instant::now());
            *next
        };
        tokio::time::sleep_until(until).await;
    }
}

fn style(template: &str) -> ProgressStyle {
    ProgressStyle::with_template(template).expect("the template is constant")
}

/// Runs `limit` tasks at a time and returns their results in order. An error stops the others.
pub(super) async fn concurrently<T: Send + 'static>(
    limit: usize,
    tasks: Vec<impl Future<Output = Result<T, Problem>> + Send + 'static>,
) -> Result<Vec<T>, Problem> {
    let (mut waiting, mut running) = (tasks.into_iter().enumerate(), JoinSet::new());
    let mut results = Vec::new();
    loop {
        for (number, task) in waiting.by_ref().take(limit - running.len()) {
            running.spawn(async move { task.await.map(|result| (number, result)) });
        }
        let Some(ended) = running.join_next().await else { break };
        results.push(ended.map_err(|error| Problem::local("a task", &error))??);
    }
    results.sort_by_key(|(number, _)| *number);
    Ok(results.into_iter().map(|(_, result)| result).collect())
}
