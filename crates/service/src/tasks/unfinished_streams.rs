//! Completes partitioned streams whose creation was interrupted, and removes those that have lost a
//! keyspace. Every member of the catalog's shard does so; the steps are idempotent.

use std::sync::Arc;
use std::time::Duration;

use atoll_client::{Client, ShardId};
use atoll_cluster::Catalog;
use atoll_cluster::catalog::partitions::Partitions;
use atoll_cluster::plan::partitions::is_orphan;
use atoll_runtime::driver::NodeContext;

/// How long a stream is left to its creator.
const DELAY: Duration = Duration::from_secs(2);

pub(super) async fn run(ctx: Arc<NodeContext>, client: Client) {
    let unfinished = |catalog: &Catalog| -> Vec<Partitions> {
        let system = catalog.live_shard(ShardId::SYSTEM);
        let is_member = system.is_some_and(|it| it.role_of(ctx.node).is_some());
        let all = catalog.partitioned().iter().filter(|_| is_member);
        all.filter(|it| it.pending.is_some() || is_orphan(catalog, it)).cloned().collect()
    };
    let mut changes = ctx.catalog.readiness();
    loop {
        let before = ctx.catalog.with(unfinished);
        if before.is_empty() {
            // Every catalog change wakes this wait.
            let Ok(()) = changes.changed().await else { return };
            continue;
        }
        tokio::time::sleep(DELAY).await;
        for record in ctx.catalog.with(unfinished).iter().filter(|it| before.contains(it)) {
            if let Err(failure) = client.finish_stream(record).await {
                tracing::debug!(%failure, "a partitioned stream was not finished");
            }
        }
    }
}
