//! Writes the in-sync records that this node's primary-backup replicas request.
//!
//! Replicas learn the outcome from the catalog and repeat a request until they do, so a failed
//! write is not retried here.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use atoll_api::Op;
use atoll_base::{Code, Retry, ShardId};
use atoll_client::{Client, InSyncRecord};
use atoll_cluster::plan::in_sync;
use tokio::sync::Notify;

use crate::config::NodeConfig;
use crate::driver::node_context::NodeContext;
use crate::mutex::lock;

/// Records in one transaction.
const BATCH_MAX: u64 = 64;
/// What one record adds to a transaction: a nested transaction, a comparison and a put.
const OPS_PER_RECORD: u64 = 3;

/// The newest request of each shard.
#[derive(Default)]
pub(crate) struct InSyncRequests {
    waiting: Mutex<BTreeMap<ShardId, InSyncRecord>>,
    arrived: Notify,
}

impl InSyncRequests {
    pub(crate) fn push(&self, requests: Vec<(ShardId, InSyncRecord)>) {
        lock(&self.waiting).extend(requests);
        self.arrived.notify_one();
    }

    async fn take(&self) -> Vec<(ShardId, InSyncRecord)> {
        self.arrived.notified().await;
        let mut waiting = lock(&self.waiting);
        std::mem::take(&mut *waiting).into_iter().collect()
    }
}

/// Runs until it is aborted.
pub async fn write_in_sync(config: NodeConfig, ctx: Arc<NodeContext>, client: Client) {
    let batch = (config.txn_ops_max / OPS_PER_RECORD).clamp(1, BATCH_MAX) as usize;
    let system = client.keyspace("system").with_timeout(config.election_timeout * 4);
    loop {
        for requests in ctx.in_sync.take().await.chunks(batch) {
            match system.apply(Op::Txn(in_sync::update(requests.to_vec()))).await {
                Ok(_) => {}
                // The catalog has these requests in its log already.
                Err(it) if it.code == Code::Overloaded && it.retry == Retry::Never => {}
                Err(failure) => {
                    tracing::warn!(%failure, shards = requests.len(), "in-sync records not written");
                    break;
                }
            }
        }
    }
}
