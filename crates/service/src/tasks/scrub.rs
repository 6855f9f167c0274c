//! The scrub: the node that leads shard 1 checks the cluster at a low rate, once per interval.

use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use atoll_client::{CheckOutcome, CheckReport, Client};
use atoll_runtime::config::NodeConfig;
use atoll_runtime::driver::NodeContext;

/// The longest wait for the first scrub, and for the next one after problems were left.
const RETRY_INTERVAL: Duration = Duration::from_secs(3600);
/// How often the time of the last check is read; `cluster check` changes it too.
const POLL_INTERVAL: Duration = Duration::from_secs(30);

/// Runs until it is aborted.
pub(super) async fn run(config: NodeConfig, ctx: Arc<NodeContext>, client: Client) {
    let mut readiness = ctx.catalog.readiness();
    while !config.scrub_interval.is_zero() && readiness.wait_for(|r| r.leads_system).await.is_ok() {
        tokio::select! {
            () = run_when_due(&config, &ctx, &client) => {}
            _ = async { readiness.wait_for(|r| !r.leads_system).await.is_ok() } => {}
        }
    }
}

async fn run_when_due(config: &NodeConfig, ctx: &NodeContext, client: &Client) {
    let (interval, last) =
        (config.scrub_interval, || ctx.catalog.with(|c| c.last_check().cloned()));
    let retry = interval.min(RETRY_INTERVAL);
    // The previous leader may have interrupted its scrub by restarting itself.
    let mut resumes = last().is_some_and(|it| it.with(CheckOutcome::Damaged).next().is_some());
    let mut pause = if last().is_some() { POLL_INTERVAL } else { retry };
    loop {
        tokio::time::sleep(std::mem::replace(&mut pause, POLL_INTERVAL).min(interval)).await;
        let is_due = last().is_none_or(|it| match it.is_healthy() {
            true => age(&it) >= interval,
            false => age(&it) >= retry || resumes,
        });
        resumes = false;
        if is_due {
            match client.check_cluster().keep_available().rate(config.scrub_rate).run().await {
                Ok(report) => {
                    report.findings.iter().for_each(|finding| tracing::warn!("scrub: {finding}"));
                    tracing::info!(shards = report.shards, bytes = report.bytes, "scrub finished");
                }
                Err(failure) => tracing::warn!(%failure, "scrub failed, will retry"),
            }
            // Also if the result could not be recorded.
            pause = retry;
        }
    }
}

/// A time in the future counts as well, so that one wrong clock does not suspend the scrub.
fn age(report: &CheckReport) -> Duration {
    UNIX_EPOCH.elapsed().unwrap_or_default().abs_diff(Duration::from_secs(report.finished_at))
}

/// Name, help text and value of each gauge.
pub(crate) fn gauges(ctx: &NodeContext) -> [(&'static str, &'static str, u64); 4] {
    let last = ctx.catalog.with(|catalog| catalog.last_check().cloned());
    let count = |outcome| last.as_ref().map_or(0, |it| it.with(outcome).count() as u64);
    let age = last.as_ref().map_or(ctx.now().since(atoll_base::Time::ZERO), age);
    [
        ("scrub_damaged", "Damage that the last check left", count(CheckOutcome::Damaged)),
        ("scrub_repaired", "Damage that the last check repaired", count(CheckOutcome::Repaired)),
        ("scrub_unchecked", "What the last check could not read", count(CheckOutcome::Unchecked)),
        ("scrub_age_seconds", "Time since the last check, or since the start", age.as_secs()),
    ]
}
