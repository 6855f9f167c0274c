//! What each keyspace stores, summed from the measurements that nodes keep for the balancer.

use std::collections::BTreeMap;
use std::time::Duration;

use atoll_base::{Failure, KeyspaceId, ShardId};
use atoll_cluster::catalog::quota::Quota;
use atoll_cluster::quota::{QuotaRequest, QuotaResponse, Readable};
use atoll_cluster::usage::{ClusterUsage, StoredSize};
use atoll_cluster::{Catalog, Protocol, RequestBody, ResponseBody};
use futures_util::future::select_ok;
use tokio::time::Instant;

use super::STATUS_TIMEOUT;
use crate::client::Client;
use crate::rpc::call::unexpected;

/// How long a call waits for shards that are being counted.
const COUNT_TIMEOUT: Duration = Duration::from_secs(3);
const COUNT_PAUSE: Duration = Duration::from_millis(100);

/// One keyspace, with its partitioned streams.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct KeyspaceUsage {
    /// Its name.
    pub name: String,
    /// Its replication protocol.
    pub protocol: Protocol,
    /// What one replica of each shard stores.
    pub size: StoredSize,
    /// Reads and writes per second that its shards serve, averaged over the last seconds.
    pub rate: u64,
    /// Its limits.
    pub quota: Quota,
    /// The shards that `size` lacks, because they are being counted or have no leader.
    pub unmeasured_shards: u64,
}

impl Client {
    /// Returns the usage of the keyspaces in which the user may read any key, the largest first.
    /// Waits up to three seconds for shards that are being counted.
    ///
    /// # Errors
    /// The failure of a node if none responds.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(client: atoll_client_lite::Client) -> Result<(), atoll_client_lite::Failure> {
    /// for keyspace in client.keyspace_usage().await? {
    ///     println!("{}: {} bytes", keyspace.name, keyspace.size.total_bytes());
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub async fn keyspace_usage(&self) -> Result<Vec<KeyspaceUsage>, Failure> {
        self.usage_within(&self.readable().await?).await
    }

    /// As [`Client::keyspace_usage`], for a gateway that knows what its caller may read.
    #[doc(hidden)]
    pub async fn usage_within(&self, readable: &Readable) -> Result<Vec<KeyspaceUsage>, Failure> {
        let deadline = Instant::now() + COUNT_TIMEOUT;
        loop {
            let usage = self.usage().await?;
            let mut all = by_keyspace(&self.catalog(), &usage);
            all.retain(|it| readable.iter().any(|(name, _)| *name == it.name));
            if all.iter().all(|it| it.unmeasured_shards == 0) || Instant::now() >= deadline {
                return Ok(all);
            }
            tokio::time::sleep(COUNT_PAUSE).await;
        }
    }

    /// The keys that this client may read, as the first node to respond sees them.
    #[doc(hidden)]
    pub async fn readable(&self) -> Result<Readable, Failure> {
        self.ready().await?;
        let body = RequestBody::Quota(QuotaRequest::Readable);
        let ask = |node| self.ask_node(node, ShardId::SYSTEM, body.clone(), STATUS_TIMEOUT);
        let asked: Vec<_> = self.known_nodes().iter().map(|it| Box::pin(ask(it.id))).collect();
        if asked.is_empty() {
            return Ok(Vec::new());
        }
        match select_ok(asked).await?.0 {
            ResponseBody::Quota(QuotaResponse::Readable(readable)) => Ok(readable),
            other => Err(unexpected("a request for permissions", &other)),
        }
    }
}

/// The largest keyspace comes first.
#[must_use]
pub fn by_keyspace(catalog: &Catalog, usage: &ClusterUsage) -> Vec<KeyspaceUsage> {
    let mut shards = BTreeMap::<KeyspaceId, Vec<_>>::new();
    for it in catalog.descriptors().filter(|it| !it.dropped) {
        let measured = usage.shards.get(&it.shard).copied().unwrap_or_default();
        shards.entry(catalog.owner(it.keyspace)).or_default().push(measured);
    }
    let all = catalog.keyspaces().filter_map(|record| {
        let shards = shards.get(&record.id)?;
        Some(KeyspaceUsage {
            name: record.name.clone(),
            protocol: record.protocol,
            size: shards.iter().filter_map(|it| it.size).sum(),
            rate: shards.iter().map(|it| it.reads + it.writes).sum(),
            quota: catalog.balance().quota(record.id),
            unmeasured_shards: shards.iter().filter(|it| it.size.is_none()).count() as u64,
        })
    });
    let mut all: Vec<_> = all.collect();
    all.sort_by_key(|it| std::cmp::Reverse(it.size.total_bytes()));
    all
}
