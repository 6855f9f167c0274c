//! Automatic compaction of etcd's keyspace, by age or by count.
//!
//! Every replica samples its revision, and the leader compacts. So a new leader continues where
//! the old one stopped. A replica that lags samples older revisions, which only retains more.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use atoll_api::{Command, HistoryOp, Op};
use atoll_base::{Revision, ShardId, Time};
use atoll_cluster::{RequestBody, ResponseBody};
use atoll_runtime::config::{NodeConfig, Retention};
use atoll_runtime::driver::{LocalCaller, NodeContext};

/// The longest time between two samples, and the pause after a compaction by count, as in etcd.
const INTERVAL_MAX: Duration = Duration::from_mins(5);
/// How often the number of revisions is checked otherwise.
const COUNT_INTERVAL: Duration = Duration::from_secs(1);
/// Timeout of a request to the local replica.
const TIMEOUT: Duration = Duration::from_secs(7);

/// Runs until it is aborted.
pub(super) async fn run(config: NodeConfig, ctx: Arc<NodeContext>) {
    let Some(retention) = config.etcd_auto_compaction_retention else { return };
    let (interval, pause) = match retention {
        Retention::Age(age) => ((age / 10).min(INTERVAL_MAX), Duration::ZERO),
        Retention::Revisions(_) => (COUNT_INTERVAL, INTERVAL_MAX),
    };
    let (mut caller, mut samples) = (LocalCaller::new(ctx.clone()), Samples::default());
    loop {
        tokio::time::sleep(interval).await;
        let Some(shard) = ctx.catalog.only_shard(&config.etcd_keyspace) else { continue };
        let response = caller.call(shard, RequestBody::Status, TIMEOUT).await;
        let Ok(ResponseBody::Status(status)) = response.body else { continue };
        let revision = match retention {
            Retention::Age(age) => samples.add(shard, ctx.now(), status.revision, age),
            Retention::Revisions(count) => Revision(status.revision.0.saturating_sub(count)),
        };
        if status.leader != Some(ctx.node) || revision <= status.compacted {
            continue;
        }
        let compaction = Op::History(HistoryOp::CompactForEtcd(revision));
        let request = RequestBody::Command(Command::anonymous(compaction));
        match caller.call(shard, request, TIMEOUT).await.body {
            Ok(_) => {
                tracing::debug!(revision = revision.0, "etcd's keyspace compacted");
                tokio::time::sleep(pause).await;
            }
            Err(failure) => tracing::info!(%failure, "automatic compaction failed, will retry"),
        }
    }
}

/// Revisions that one shard had reached at earlier times, oldest first.
#[derive(Default)]
struct Samples {
    shard: Option<ShardId>,
    revisions: VecDeque<(Time, Revision)>,
    /// The newest revision that is old enough.
    due: Revision,
}

impl Samples {
    /// Adds a sample, and returns the newest revision that was reached at least `age` ago.
    fn add(&mut self, shard: ShardId, now: Time, revision: Revision, age: Duration) -> Revision {
        // A restore replaces the shard.
        if self.shard != Some(shard) {
            *self = Self { shard: Some(shard), ..Self::default() };
        }
        self.revisions.push_back((now, revision));
        while let Some((_, old)) = self.revisions.pop_front_if(|(at, _)| now.since(*at) >= age) {
            self.due = self.due.max(old);
        }
        self.due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn revision_is_due_after_its_age_in_the_same_shard() {
        let mut samples = Samples::default();
        let steps = [(2, 0, 5), (2, 9, 7), (2, 10, 8), (2, 11, 8), (2, 20, 9), (3, 40, 20)];
        let due = steps.map(|(shard, seconds, revision)| {
            let now = Time::ZERO.after(Duration::from_secs(seconds));
            samples.add(ShardId(shard), now, Revision(revision), Duration::from_secs(10)).0
        });
        assert_eq!(due, [0, 0, 5, 5, 8, 0]);
    }
}
