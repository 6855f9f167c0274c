//! The bulk work: the life of a large keyspace, and a stream at its size limit.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use atoll_base::Rng;
use atoll_client::{Keys, Keyspace, NewMessage, StreamOptions};
use bytes::Bytes;
use tokio::task::JoinSet;

use super::phases::{Amount, Cluster};
use crate::target::SERVERS;
use crate::workload::Workload;

pub(super) const KEYSPACE: &str = "bulk";
/// A request has the adjacent keys of about this many bytes.
const REQUEST_BYTES: u64 = 100_000;
const REQUESTS_IN_FLIGHT: usize = 16;
/// Values are slices of this much random data, which is more than compression looks back.
const POOL_BYTES: u64 = 32 << 20;
pub(super) const TIMEOUT: Duration = Duration::from_secs(120);

/// Keys in groups that one request writes, and their values.
pub(super) struct DataSet {
    pub(super) groups: u64,
    pub(super) keys_per_group: u64,
    value_bytes: u64,
    pool: Bytes,
}

impl DataSet {
    pub(super) fn new(bytes: u64, value_bytes: u64) -> Self {
        let mut rng = Rng::new(1);
        let pool = (0..(POOL_BYTES + value_bytes) / 8).flat_map(|_| rng.next_u64().to_le_bytes());
        let keys_per_group = (REQUEST_BYTES / value_bytes).clamp(1, 100);
        let groups = (bytes / (keys_per_group * value_bytes)).max(2);
        Self { groups, keys_per_group, value_bytes, pool: pool.collect() }
    }

    pub(super) fn amount(&self, groups: usize) -> Amount {
        let items = groups as u64 * self.keys_per_group;
        Amount { items, bytes: items * self.value_bytes, copies: SERVERS as u64 }
    }

    pub(super) fn title(&self, what: &str) -> String {
        let megabytes = self.amount(self.groups as usize).bytes / 1_000_000;
        format!("{megabytes} MB in {what} of {} bytes", self.value_bytes)
    }

    fn shuffled_groups(&self, rng: &mut Rng) -> Vec<u64> {
        let mut groups = Vec::from_iter(0..self.groups);
        groups.sort_by_cached_key(|_| rng.next_u64());
        groups
    }

    fn keys(&self, group: u64) -> impl Iterator<Item = Bytes> {
        (group * self.keys_per_group..(group + 1) * self.keys_per_group).map(Workload::key)
    }

    pub(super) fn value(&self, rng: &mut Rng) -> Bytes {
        let from = rng.below(POOL_BYTES - 8) as usize;
        self.pool.slice(from..from + self.value_bytes as usize)
    }
}

/// Loads in random order, overwrites half, lists, deletes half, adds a node, backs up and restores.
pub(super) async fn keys(mut cluster: Cluster, data: &DataSet) -> Result<()> {
    let keyspace = create_keyspace(&cluster).await?;
    cluster.begin(&data.title("values")).await?;
    let mut rng = Rng::new(2);
    let (all, half) = (data.groups as usize, data.groups as usize / 2);
    for (name, count) in [("load", all), ("overwrite half", half)] {
        let puts = data.shuffled_groups(&mut rng).into_iter().take(count).map(|group| {
            let put = |batch: atoll_client::Batch, key| batch.put(key, data.value(&mut rng));
            data.keys(group).fold(keyspace.batch(), put).commit()
        });
        cluster.measure(name, data.amount(count), run_all(puts)).await?;
    }
    cluster.measure("list", data.amount(all), list(&keyspace, data.amount(all))).await?;
    let deletes = data.shuffled_groups(&mut rng).into_iter().take(half).map(|group| {
        data.keys(group).fold(keyspace.batch(), |batch, key| batch.delete(key)).commit()
    });
    cluster.measure("delete half", data.amount(half), run_all(deletes)).await?;

    let left = data.amount(all - half);
    let one_copy = Amount { copies: 1, ..left };
    // Otherwise the balancer would move replicas to the new node meanwhile.
    cluster.command(&["cluster", "balance", "off"]).await?;
    cluster.atoll.join_node(cluster.folder.path()).await?;
    let copy = cluster.command(&["cluster", "add", "4"]);
    cluster.measure("add a node", one_copy, copy).await?;
    let backup = cluster.folder.path().join("backup");
    let backup = backup.to_str().context("the folder's name is not Unicode")?;
    let create = ["backup", "create", backup, "-k", KEYSPACE];
    cluster.measure("back up", one_copy, cluster.command(&create)).await?;
    cluster.command(&["keyspace", "drop", KEYSPACE, "--yes"]).await?;
    cluster.measure("restore", left, cluster.command(&["backup", "restore", backup])).await?;
    list(&cluster.atoll.library().await?.keyspace(KEYSPACE).with_timeout(TIMEOUT), left).await
}

/// Publishes the data twice to a stream that keeps it once.
pub(super) async fn stream(cluster: Cluster, data: &DataSet) -> Result<()> {
    let stream = create_keyspace(&cluster).await?.stream("events");
    let (amount, mut rng) = (data.amount(data.groups as usize), Rng::new(2));
    stream.create(StreamOptions { max_bytes: amount.bytes, ..StreamOptions::default() }).await?;
    cluster.begin(&data.title("messages")).await?;
    for name in ["fill the stream", "publish at its limit"] {
        let publishes = (0..data.groups).map(|group| {
            let message = |_| NewMessage { body: data.value(&mut rng), ..NewMessage::default() };
            let (stream, messages) = (stream.clone(), data.keys(group).map(message).collect());
            async move { stream.publish_all(messages).await }
        });
        cluster.measure(name, amount, run_all(publishes)).await?;
    }
    Ok(())
}

async fn create_keyspace(cluster: &Cluster) -> Result<Keyspace> {
    cluster.command(&["keyspace", "create", KEYSPACE]).await?;
    // With an undo window the disk would also keep all that is overwritten and deleted.
    cluster.command(&["keyspace", "history", KEYSPACE, "--undo-window", "0s"]).await?;
    Ok(cluster.atoll.library().await?.keyspace(KEYSPACE).with_timeout(TIMEOUT))
}

pub(super) async fn run_all<T: Send + 'static>(
    requests: impl Iterator<Item: Future<Output = Result<T, atoll_client::Failure>> + Send + 'static>,
) -> Result<()> {
    let mut running = JoinSet::new();
    for request in requests {
        if running.len() == REQUESTS_IN_FLIGHT {
            running.join_next().await.transpose()?.transpose()?;
        }
        running.spawn(request);
    }
    running.join_all().await.into_iter().try_for_each(|result| Ok(result.map(drop)?))
}

async fn list(keyspace: &Keyspace, expected: Amount) -> Result<()> {
    let (mut scan, mut bytes) = (keyspace.scan(Keys::all()), 0);
    while let Some(pair) = scan.next().await? {
        bytes += pair.value.len() as u64;
    }
    ensure!(bytes == expected.bytes, "the keyspace has {bytes} bytes, not {}", expected.bytes);
    Ok(())
}
