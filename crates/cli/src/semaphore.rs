//! `semaphore`.

use std::time::Duration;

use atoll_client::TryAcquireResult;
use atoll_text::quantity;
use clap::Args;

use super::connect::{DataArgs, Intent};
use super::exit::{Ended, Problem};
use super::lock::show;
use super::output::note;
use super::supervised_command::{SupervisedCommandArgs, unless_interrupted};
use super::text::TextArgs;

/// `atoll semaphore`.
#[derive(Args)]
pub struct SemaphoreArgs {
    #[command(flatten)]
    data: DataArgs,
    #[command(flatten)]
    text: TextArgs,
    /// Semaphore name
    name: String,
    /// Set the total number of permits and exit; 0 blocks new acquisitions
    #[arg(
        long,
        value_name = "PERMITS",
        conflicts_with_all = ["permits", "wait", "attempt", "command"]
    )]
    limit: Option<u64>,
    /// Number of permits to acquire
    #[arg(long, short = 'n', default_value_t = 1)]
    permits: u64,
    /// Maximum time to wait [default: no limit]
    #[arg(long, value_name = "TIME", value_parser = quantity::time)]
    wait: Option<Duration>,
    /// Do not wait; exit with 3 if too few permits are available
    #[arg(long = "try", conflicts_with = "wait")]
    attempt: bool,
    /// Show permits, holders and waiters
    #[arg(long, conflicts_with_all = ["limit", "permits", "wait", "attempt", "command"])]
    show: bool,
    #[command(flatten)]
    supervised: SupervisedCommandArgs,
}

impl SemaphoreArgs {
    pub(crate) async fn run(self) -> Result<Ended, Problem> {
        let intent = if self.show && self.limit.is_none() { Intent::Read } else { Intent::Change };
        let keyspace = self.data.keyspace_to(intent).await?;
        let client = keyspace.client().clone();
        let name = self.text.encoding().decode(&self.name)?;
        let mut semaphore = keyspace.semaphore(name.clone());
        if let Some(limit) = self.limit {
            semaphore.set_limit(limit).await?;
            note!("semaphore {} has {limit} permits", self.name);
            return Ok(Ended::Success);
        }
        if self.show {
            let info = semaphore.info().await?;
            if info.is_none() {
                note!("not found: set its permits with --limit");
                return Ok(Ended::NotFound);
            }
            return show(&keyspace, info.map(|it| (it, name)), self.data.format()).await;
        }
        semaphore = semaphore.ttl(self.supervised.ttl());
        if let Some(wait) = self.wait {
            semaphore = semaphore.wait(wait);
        }
        let acquire = async {
            match self.attempt {
                true => semaphore.try_acquire(self.permits).await,
                false => semaphore.acquire(self.permits).await.map(TryAcquireResult::Held),
            }
        };
        let ended = match unless_interrupted(&client, "waiting for permits", acquire).await? {
            TryAcquireResult::Held(held) => {
                self.supervised.run(&self.name, held, &client, &self.data).await
            }
            TryAcquireResult::Busy(busy) => {
                let (held, waiting) = (busy.held, busy.waiting);
                note!("semaphore {}: {held} holding, {waiting} waiting", self.name);
                Ok(Ended::ConditionsFailed)
            }
        };
        client.close().await;
        ended
    }
}
