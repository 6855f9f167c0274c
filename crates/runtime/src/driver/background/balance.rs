//! A node's part in balancing: it publishes its zone, region and disk space, paces its snapshots,
//! and runs the balancer and the operations while it leads shard 1.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use atoll_api::Op;
use atoll_base::Code;
use atoll_client::{Balancer, Client};
use atoll_cluster::Catalog;
use atoll_cluster::plan::balance::update_node;
use atoll_cluster::plan::region::set_region;
use atoll_node::Input;

use crate::backoff;
use crate::config::NodeConfig;
use crate::driver::node_context::NodeContext;

/// The pause between two checks of the disk.
const INTERVAL: Duration = Duration::from_secs(5);
const RETRY_PAUSE_MAX: Duration = Duration::from_secs(1);

/// Runs until it is aborted.
pub async fn balance(config: NodeConfig, ctx: Arc<NodeContext>, client: Client) {
    tokio::join!(
        publish_location(&config, &ctx, &client),
        watch_disk(&ctx),
        follow_moves(&ctx),
        ctx.snapshots.run(|to, chunk| ctx.links.send(to, vec![chunk])),
        run_while_leading(&config, &ctx, &client),
    );
}

async fn run_while_leading(config: &NodeConfig, ctx: &NodeContext, client: &Client) {
    let mut readiness = ctx.catalog.readiness();
    while readiness.wait_for(|r| r.leads_system).await.is_ok() {
        tokio::select! {
            () = Balancer::new(client.clone(), &config.etcd_keyspace).run() => {}
            _ = async { readiness.wait_for(|r| !r.leads_system).await.is_ok() } => {}
        }
    }
}

/// Keeps the catalog's records of this node's region and zone equal to its settings. Stops the node
/// if it has replicas in another region.
async fn publish_location(config: &NodeConfig, ctx: &NodeContext, client: &Client) {
    let mut readiness = ctx.catalog.readiness();
    let plan = |catalog: &Catalog| {
        let region = match set_region(catalog, ctx.node, config.region.as_ref()) {
            Err(conflict) if conflict.code == Code::InvalidArgument => return Err(conflict),
            // Refused until the catalog has this node and the format of the record.
            planned => planned.ok().flatten(),
        };
        let zone = update_node(catalog, ctx.node, |it| it.zone.clone_from(&config.zone));
        Ok(region.into_iter().chain(zone.ok().flatten()).reduce(|mut both, zone| {
            both.compares.extend(zone.compares);
            both.then.extend(zone.then);
            both
        }))
    };
    let mut backoff = backoff::up_to(RETRY_PAUSE_MAX);
    loop {
        match ctx.catalog.with(plan) {
            Ok(None) if readiness.changed().await.is_err() => return,
            Ok(None) => continue,
            Ok(Some(txn)) => {
                if let Err(failure) = client.keyspace("system").apply(Op::Txn(txn)).await {
                    tracing::debug!(%failure, "can't publish the zone or region, will retry");
                }
            }
            // This node's view may be from before its drain.
            Err(_) => {
                if let Ok(Err(conflict)) = client.newest_catalog().await.map(|it| plan(&it)) {
                    ctx.fatal_error.send_replace(Some(conflict.message));
                    return;
                }
            }
        }
        tokio::time::sleep(backoff.pause()).await;
    }
}

/// Keeps the move rate and the metrics of moves equal to the catalog.
async fn follow_moves(ctx: &NodeContext) {
    let (mut readiness, mut incoming) = (ctx.catalog.readiness(), BTreeSet::new());
    loop {
        let (rate, moves): (u64, Vec<_>) =
            ctx.catalog.with(|c| (c.balance().settings().move_rate, c.balance().moves().collect()));
        ctx.snapshots.rate.store(rate, Relaxed);
        let arriving = moves.iter().filter(|(_, it)| it.to == Some(ctx.node));
        let before = std::mem::replace(&mut incoming, arriving.map(|(shard, _)| *shard).collect());
        let outgoing = moves.iter().filter(|(_, it)| it.from == Some(ctx.node)).count();
        ctx.metrics.moves.inc_by(incoming.difference(&before).count() as u64);
        ctx.metrics.moves_incoming.set(incoming.len() as i64);
        ctx.metrics.moves_outgoing.set(outgoing as i64);
        if readiness.changed().await.is_err() {
            return;
        }
    }
}

/// Notifies the lanes while less than a fifth of the space that this node can use is free, and
/// tells them how much of the log they may keep for replicas that lag.
async fn watch_disk(ctx: &NodeContext) {
    let (mut was_low, mut last_budget) = (false, None);
    loop {
        tokio::time::sleep(INTERVAL).await;
        let (free, used) = (ctx.metrics.disk_free.get(), ctx.disk_used_bytes());
        ctx.disk_capacity.store(free.saturating_add(used), Relaxed);
        let is_low = free < used / 4;
        if std::mem::replace(&mut was_low, is_low) != is_low {
            ctx.lanes.broadcast(|| Input::DiskLow(is_low));
        }
        let budget = ctx.log_budget();
        if last_budget.replace(budget) != Some(budget) {
            ctx.lanes.broadcast(|| Input::LogBudget(budget));
        }
    }
}
