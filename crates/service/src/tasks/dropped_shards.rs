//! Removes the last traces of dropped and merged shards: their records in the catalog
//! (`plan::dropped`), and then this node's replica tombstones.

use std::sync::Arc;
use std::time::Duration;

use atoll_base::{Revision, ShardId};
use atoll_client::Client;
use atoll_cluster::plan::dropped;
use atoll_cluster::{Catalog, Descriptor, ReportedState, RequestBody, ResponseBody};
use atoll_node::records;
use atoll_runtime::driver::NodeContext;

/// The time from a change of the catalog to a pass, and between the attempts of a pass.
const PAUSE: Duration = Duration::from_secs(5);

pub(super) async fn run(ctx: Arc<NodeContext>, client: Client) {
    let mut changes = ctx.catalog.readiness();
    loop {
        let catalog = ctx.catalog.with(Catalog::clone);
        // The lanes have this long to delete the logs of the shards that are dropped in `catalog`.
        tokio::time::sleep(PAUSE).await;
        match pass(&ctx, &client, catalog).await {
            // Every catalog change wakes this wait.
            Ok(()) if changes.changed().await.is_err() => return,
            Ok(()) => {}
            Err(error) => tracing::debug!(%error, "dropped shards were not cleaned up"),
        }
    }
}

async fn pass(ctx: &Arc<NodeContext>, client: &Client, catalog: Catalog) -> anyhow::Result<()> {
    if let Some((through, shards)) = dropped::to_confirm(&catalog, ctx.node) {
        check_catalog_replica(ctx, client, through).await?;
        let own = ctx.clone();
        tokio::task::spawn_blocking(move || persist_deletion(&own, &shards)).await??;
        client.change_catalog(|it| dropped::confirm(it, ctx.node, through)).await?;
    }
    if ctx.catalog.readiness().borrow().leads_system && dropped::delete_records(&catalog).is_some()
    {
        client.change_catalog(dropped::delete_records).await?;
    }
    let engine = ctx.engine.clone();
    let is_forgotten = move |id| catalog.shard(id).is_none() && catalog.has_dropped_shard(id);
    Ok(tokio::task::spawn_blocking(move || records::delete_tombstones(&*engine, is_forgotten))
        .await??)
}

/// The node's view may be ahead of its replica of the catalog. After a restart such a replica would
/// describe the dropped shards again, with no tombstone to block them.
async fn check_catalog_replica(
    ctx: &NodeContext,
    client: &Client,
    through: Revision,
) -> anyhow::Result<()> {
    if records::has_remains(&*ctx.engine, ShardId::SYSTEM)? {
        let status = client.ask_node(ctx.node, ShardId::SYSTEM, RequestBody::Status, PAUSE).await?;
        let is_current = matches!(status, ResponseBody::Status(it)
            if it.revision >= through || it.state() == ReportedState::Witness);
        anyhow::ensure!(is_current, "the local replica of the catalog is behind");
    }
    Ok(())
}

/// Checks that the lanes have deleted `shards`, and makes that durable.
fn persist_deletion(ctx: &NodeContext, shards: &[Descriptor]) -> anyhow::Result<()> {
    for Descriptor { shard, .. } in shards {
        anyhow::ensure!(!records::has_remains(&*ctx.engine, *shard)?, "shard {shard} is left");
    }
    for shard in shards.iter().filter(|it| it.merged_into().is_none()) {
        ctx.engine.drop_keyspace(shard.keyspace)?;
    }
    Ok(ctx.engine.persist()?)
}
