//! Keeps a keyspace in one shard for the gRPC calls that need all their keys in one.
//!
//! The first such call turns off automatic splits and merges of its keyspace. The policy is in the
//! catalog, so it also protects programs that run only now and then.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use atoll_api::{KeyEnd, TxnOp};
use atoll_base::{Failure, KeyspaceId};
use atoll_client::{Client, Keyspace};
use atoll_cluster::plan::can_split;
use atoll_cluster::{Catalog, Descriptor};
use atoll_runtime::backoff;
use atoll_runtime::driver::NodeContext;
use tokio::sync::watch;

const RETRY_PAUSE_MAX: Duration = Duration::from_secs(1);

/// Shared by the services of one node.
#[derive(Clone)]
pub struct SingleShardCalls {
    ctx: Arc<NodeContext>,
    client: Client,
    /// Keyspaces whose policy is still to be changed.
    pending: watch::Sender<BTreeSet<KeyspaceId>>,
}

impl SingleShardCalls {
    /// Creates the state. [`Self::run`] does the background work.
    pub fn new(ctx: Arc<NodeContext>, client: Client) -> Self {
        Self { ctx, client, pending: watch::Sender::default() }
    }

    /// Writes the policies to the catalog. Runs until it is aborted.
    pub async fn run(self) {
        let mut pending = self.pending.subscribe();
        let mut backoff = backoff::up_to(RETRY_PAUSE_MAX);
        while let Ok(ids) = pending.wait_for(|ids| !ids.is_empty()).await.map(|ids| ids.clone()) {
            for id in ids {
                match self.stop_splits(id).await {
                    Ok(()) => {
                        self.pending.send_if_modified(|ids| ids.remove(&id));
                        backoff.reset();
                    }
                    Err(failure) => {
                        tracing::debug!(%failure, "automatic splits are turned off later");
                        tokio::time::sleep(backoff.pause()).await;
                    }
                }
            }
        }
    }

    async fn stop_splits(&self, id: KeyspaceId) -> Result<(), Failure> {
        let catalog = self.client.newest_catalog().await?;
        let name = catalog.keyspace_name(id).filter(|_| catalog.balance().keyspace(id).auto_split);
        let Some(name) = name else { return Ok(()) };
        self.client.balance_keyspace(name, |policy| policy.auto_split = false).await?;
        tracing::warn!(
            "automatic splits and merges of keyspace {name} are now off: a client depends on its \
             shard boundaries; update it, then run atoll cluster balance on --keyspace {name}"
        );
        Ok(())
    }

    fn keep_shards(&self, catalog: &Catalog, shard: &Descriptor) {
        let id = shard.keyspace;
        if catalog.balance().keyspace(id).auto_split && splittable(catalog, shard).is_some() {
            self.pending.send_if_modified(|ids| ids.insert(id));
        }
    }

    /// Notes a gRPC call that needs keys to stay in one shard. If the keyspace has several shards,
    /// or a target of several, its users expect boundaries.
    pub(super) fn on_call(&self, keyspace: &Keyspace) {
        self.ctx.catalog.with(|catalog| {
            if let Some(id) = catalog.keyspace(keyspace.name()).map(|at| at.record.id)
                && let Some(only) = catalog.shard_of(id, b"").filter(|first| first.end.is_none())
                && catalog.balance().keyspace(id).target_shards <= 1
            {
                self.keep_shards(catalog, only);
            }
        });
    }
}

/// The name of the shard's keyspace, if that can split.
fn splittable<'a>(catalog: &'a Catalog, shard: &Descriptor) -> Option<&'a str> {
    let name = catalog.keyspace_name(shard.keyspace)?;
    can_split(name, shard.protocol).then_some(name)
}

/// Whether a split could divide the transaction. Nested ones and streams count as several keys.
pub(super) fn has_several_keys(txn: &TxnOp) -> bool {
    let single = |key, end: &KeyEnd| (*end == KeyEnd::Single).then_some(key);
    let steps = txn.own_steps().map(|it| it.keys().and_then(|(_, key, end)| single(key, end)));
    let mut keys = txn.compares.iter().map(|it| single(&it.key, &it.end)).chain(steps);
    keys.next().is_some_and(|first| first.is_none() || keys.any(|key| key != first))
}
