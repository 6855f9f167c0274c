//! Bootstrap: the leader of shard 1 writes the first records of an empty catalog.

use std::sync::Arc;
use std::time::Duration;

use atoll_api::{Command, Op};
use atoll_base::ShardId;
use atoll_cluster::RequestBody;
use atoll_cluster::plan::{BootstrapNode, bootstrap_with_founding};

use crate::backoff;
use crate::driver::node_context::{LocalCaller, NodeContext};

/// Timeout of one attempt.
const TIMEOUT: Duration = Duration::from_secs(5);
/// The longest pause between attempts.
const PAUSE: Duration = Duration::from_millis(100);

/// Writes the initial records if this node leads shard 1 before the cluster is bootstrapped. The
/// write requires that no cluster record exists, so concurrent attempts are safe.
pub(crate) async fn bootstrap_catalog(ctx: Arc<NodeContext>, nodes: Vec<BootstrapNode>) {
    if nodes.is_empty() {
        return;
    }
    let mut readiness = ctx.catalog.readiness();
    let mut backoff = backoff::up_to(PAUSE);
    loop {
        let ready = match readiness.wait_for(|r| r.is_bootstrapped || r.leads_system).await {
            Ok(ready) => *ready,
            Err(_) => return,
        };
        if ready.is_bootstrapped || ctx.is_stopping() {
            return;
        }
        let op = match bootstrap_with_founding(ctx.cluster, super::founding::draw(), &nodes) {
            Ok(op) => op,
            Err(failure) => {
                tracing::error!(%failure, "can't bootstrap the cluster from this member list");
                return;
            }
        };
        let mut caller = LocalCaller::new(ctx.clone());
        let body = RequestBody::Command(Command::anonymous(Op::Txn(op)));
        match caller.call(ShardId::SYSTEM, body, TIMEOUT).await.body {
            Ok(_) => {
                tracing::info!(cluster = format!("{:016x}", ctx.cluster), "cluster bootstrapped");
                return;
            }
            Err(failure) => {
                tracing::debug!(%failure, "bootstrap failed, will retry");
                tokio::time::sleep(backoff.pause()).await;
            }
        }
    }
}
