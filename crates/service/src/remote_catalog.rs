//! Follows the catalog as a client while this node has no current replica of shard 1.
//!
//! This applies to joining, removed and partitioned nodes. The local replica and this client update
//! the same view, whose revision never decreases.

use std::sync::Arc;
use std::time::Duration;

use atoll_client::Client;
use atoll_runtime::config::NodeConfig;
use atoll_runtime::driver::{NodeContext, Readiness};

/// How long the local replica of shard 1 may lack a leader before other nodes are used.
const NO_LEADER_TIMEOUT: Duration = Duration::from_secs(2);
/// How often shard 1's leader is asked for its revision, since the watched node may be stale.
const REFRESH_INTERVAL: Duration = Duration::from_secs(5);
/// The node is not ready while that leader does not respond in this time.
const REFRESH_TIMEOUT: Duration = Duration::from_secs(4);
/// The pause before it is asked again then.
const RETRY_PAUSE: Duration = Duration::from_millis(250);

/// Runs until it is aborted.
pub(crate) async fn follow(config: NodeConfig, ctx: Arc<NodeContext>) {
    // The catalog would create replicas, which must not vote before the bootstrap check passes.
    ctx.bootstrap_check_passed().await;
    let mut readiness = ctx.catalog.readiness();
    loop {
        if readiness.wait_for(|r| !has_current_replica(r)).await.is_err() {
            return;
        }
        let has_no_catalog = !readiness.borrow().is_bootstrapped && config.is_joining();
        if !has_no_catalog {
            let recovered = readiness.wait_for(has_current_replica);
            if tokio::time::timeout(NO_LEADER_TIMEOUT, recovered).await.is_ok() {
                continue;
            }
        }
        let Some(client) = others(&config, &ctx) else {
            tokio::time::sleep(NO_LEADER_TIMEOUT).await;
            continue;
        };
        tracing::info!("following the catalog through other nodes");
        tokio::select! {
            () = feed(&client, &ctx) => {}
            () = confirm(&client, &ctx) => {}
            heard = readiness.wait_for(has_current_replica) => {
                if heard.is_err() {
                    return;
                }
            }
        }
        ctx.catalog.set_followed(false);
    }
}

/// Whether a local replica of shard 1 supplies the catalog and would detect losing its leader.
fn has_current_replica(readiness: &Readiness) -> bool {
    readiness.has_leader && readiness.is_member
}

/// A client of the other nodes, if any are known.
fn others(config: &NodeConfig, ctx: &NodeContext) -> Option<Client> {
    let own = config.bootstrap.member(config.node_id);
    let initial_members = config.bootstrap.members.iter().map(|m| m.client.clone());
    let mut addresses: Vec<String> = config.join.iter().cloned().chain(initial_members).collect();
    addresses.extend(ctx.catalog.with(|c| {
        let others = c.reachable_nodes().filter(|n| n.id != config.node_id);
        others.map(|n| n.client_address.clone()).collect::<Vec<_>>()
    }));
    addresses.retain(|a| own.is_none_or(|own| own.client != *a));
    addresses.sort_unstable();
    addresses.dedup();
    if addresses.is_empty() {
        return None;
    }
    match ctx.client_builder(config).addresses(&addresses).start() {
        Ok(client) => Some(client),
        Err(failure) => {
            tracing::error!(%failure, ?addresses, "can't connect to the other nodes");
            None
        }
    }
}

/// Applies each newer catalog to the node's view.
async fn feed(client: &Client, ctx: &NodeContext) {
    let mut known = atoll_base::Revision::ZERO;
    loop {
        known = known.max(ctx.catalog.with(|c| c.revision()));
        let catalog = client.newer_catalog(known).await;
        known = catalog.revision();
        ctx.adopt(catalog);
    }
}

/// Keeps the node ready for as long as it reaches the catalog's leader.
async fn confirm(client: &Client, ctx: &NodeContext) {
    let mut has_failed = false;
    loop {
        let newest = tokio::time::timeout(REFRESH_TIMEOUT, client.newest_catalog()).await;
        let catalog = newest.ok().and_then(Result::ok);
        let catalog = catalog.filter(|it| it.admits(ctx.node, ctx.founding()));
        let is_followed = catalog.map(|catalog| ctx.adopt(catalog)).is_some();
        if !std::mem::replace(&mut has_failed, !is_followed) && !is_followed {
            tracing::warn!("the catalog's leader can't be reached, so this node is not ready");
        }
        ctx.catalog.set_followed(is_followed);
        tokio::time::sleep(if is_followed { REFRESH_INTERVAL } else { RETRY_PAUSE }).await;
    }
}
