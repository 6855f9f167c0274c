//! A cluster that starts with three processes and grows.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use atoll_client::{Client, KeyspaceSpec, NodeId, Options};
use atoll_cluster::ReportedState;
use bytes::Bytes;
use tempfile::TempDir;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep};

use crate::process::{self, Server};
use crate::target::{self, SERVERS};

pub(super) const KEYS_PER_SHARD: u64 = 1000;
/// The balancer has finished when no shard has changed for this long.
const SETTLED_AFTER: Duration = Duration::from_secs(5);
const SETTLE_TIMEOUT: Duration = Duration::from_secs(300);

/// Nodes with one lane each, and a client.
pub(super) struct Cluster {
    pub(super) client: Client,
    /// In the order of the node ids, which start at 1.
    pub(super) servers: Vec<Server>,
    /// Of each node: clients, peers, HTTP.
    ports: Vec<[u16; 3]>,
    binary: PathBuf,
    folder: TempDir,
}

/// Where a shard is.
#[derive(Clone, PartialEq, Eq)]
pub(super) struct Shard {
    /// The number of its first key.
    pub(super) first_key: u64,
    pub(super) leader: Option<NodeId>,
    pub(super) nodes: Vec<NodeId>,
}

pub(super) fn key(number: u64) -> Bytes {
    format!("bench-{number:010}").into()
}

impl Cluster {
    /// Starts three nodes.
    pub(super) async fn start(binary: &Path, folder: &Path) -> Result<Self> {
        let ports = process::free_ports(SERVERS * 3)?.as_chunks::<3>().0.to_vec();
        let options = Options { timeout: Duration::from_secs(60), ..Options::default() };
        let seeds = ports.iter().map(|[port, ..]| format!("127.0.0.1:{port}"));
        let client = Client::builder().addresses(seeds).options(options).start()?;
        let (binary, folder) = (binary.to_owned(), tempfile::tempdir_in(folder)?);
        let mut cluster = Self { client, servers: Vec::new(), ports, binary, folder };
        cluster.start_servers().await?;
        cluster.client.balance(|settings| settings.join_delay = Duration::from_secs(1)).await?;
        Ok(cluster)
    }

    /// Adds nodes until there are `count`.
    pub(super) async fn grow(&mut self, count: usize) -> Result<()> {
        self.ports.extend(process::free_ports((count - self.ports.len()) * 3)?.as_chunks::<3>().0);
        self.start_servers().await
    }

    async fn start_servers(&mut self) -> Result<()> {
        for node in self.servers.len()..self.ports.len() {
            let log = target::log_file(self.folder.path(), node);
            self.servers.push(Server::start(&mut self.command(node), &log)?);
        }
        let ports = &self.ports;
        target::wait_until_ready(&mut self.servers, async || {
            for [.., http] in ports {
                http_get(*http, "/ready").await?;
            }
            Ok(())
        })
        .await
    }

    fn command(&self, node: usize) -> Command {
        let is_founder = node < SERVERS;
        let listed = if is_founder { 0..SERVERS } else { node..node + 1 };
        let entry = |at: usize| {
            let [client, peer, http] = self.ports[at];
            format!("{}=127.0.0.1:{client}/{peer}/{http}", at + 1)
        };
        let list = listed.map(entry).collect::<Vec<_>>().join(",");
        let mut command =
            crate::atoll::serve(&self.binary, node, self.ports[node], self.folder.path(), &list);
        command.args(["--lanes=1", "--worker-threads=1", "--wal-segment-bytes=32MiB"]);
        command.args((!is_founder).then(|| format!("--join=127.0.0.1:{}", self.ports[0][0])));
        command
    }

    /// Creates a keyspace with [`KEYS_PER_SHARD`] possible keys in each shard.
    pub(super) async fn create(&self, name: &str, shards: u64) -> Result<()> {
        let mut spec = KeyspaceSpec::new(name);
        spec.split_keys = (1..shards).map(|at| key(at * KEYS_PER_SHARD)).collect();
        self.client.create_keyspace(&spec).await?;
        Ok(())
    }

    /// Writes all keys of some shards.
    pub(super) async fn fill(&self, name: &str, shards: &[Shard], value: &Bytes) -> Result<()> {
        let keyspace = self.client.keyspace(name);
        for shard in shards {
            let numbers: Vec<u64> = (shard.first_key..).take(KEYS_PER_SHARD as usize).collect();
            for numbers in numbers.chunks(((256 << 10) / value.len().max(1)).clamp(1, 100)) {
                let puts = numbers.iter().map(|number| key(*number));
                puts.fold(keyspace.batch(), |all, key| all.put(key, value.clone()))
                    .commit()
                    .await?;
            }
        }
        Ok(())
    }

    /// The shards of a keyspace, in key order.
    pub(super) async fn shards(&self, name: &str) -> Result<Vec<Shard>> {
        let status = self.client.cluster_status().await?;
        let replicas = status.nodes.iter().flat_map(|node| node.replicas.iter().flatten());
        let leaders: BTreeMap<_, _> = replicas
            .filter(|it| it.state() == ReportedState::Leader)
            .map(|it| (it.shard, it.node))
            .collect();
        let shards = self.client.describe_keyspace(name).await?.shards.into_iter().zip(0..);
        let shards = shards.map(|(shard, at)| Shard {
            first_key: at * KEYS_PER_SHARD,
            leader: leaders.get(&shard.shard).copied(),
            nodes: shard.members.iter().map(|member| member.node).collect(),
        });
        Ok(shards.collect())
    }

    /// Waits until the balancer has finished with a keyspace, and returns its shards.
    pub(super) async fn settle(&self, name: &str) -> Result<Vec<Shard>> {
        let (start, mut changed, mut seen) = (Instant::now(), Instant::now(), Vec::new());
        while changed.elapsed() < SETTLED_AFTER {
            ensure!(start.elapsed() < SETTLE_TIMEOUT, "shards still move after {SETTLE_TIMEOUT:?}");
            sleep(Duration::from_secs(1)).await;
            let shards = self.shards(name).await?;
            let is_moving = !self.client.moves().await?.is_empty();
            if is_moving || shards != seen || shards.iter().any(|it| it.leader.is_none()) {
                (changed, seen) = (Instant::now(), shards);
            }
        }
        Ok(seen)
    }

    /// The sums over all nodes of the metrics without labels.
    pub(super) async fn metrics(&self) -> Result<BTreeMap<String, f64>> {
        let mut sums = BTreeMap::new();
        for [.., http] in &self.ports {
            let text = http_get(*http, "/metrics").await?;
            for (name, value) in text.lines().filter_map(|line| line.split_once(' ')) {
                if let Ok(value) = value.parse::<f64>() {
                    *sums.entry(name.to_owned()).or_default() += value;
                }
            }
        }
        Ok(sums)
    }
}

/// With how many other nodes a node shares these shards, on average.
pub(super) fn partners(shards: &[Shard]) -> f64 {
    let mut partners = BTreeMap::<_, BTreeSet<NodeId>>::new();
    for shard in shards {
        for node in &shard.nodes {
            partners.entry(node).or_default().extend(shard.nodes.iter().filter(|it| *it != node));
        }
    }
    partners.values().map(BTreeSet::len).sum::<usize>() as f64 / partners.len() as f64
}

pub(crate) async fn http_get(port: u16, path: &str) -> Result<String> {
    let (mut stream, mut text) = (TcpStream::connect(("127.0.0.1", port)).await?, String::new());
    stream.write_all(format!("GET {path} HTTP/1.0\r\nhost: 127.0.0.1\r\n\r\n").as_bytes()).await?;
    stream.read_to_string(&mut text).await?;
    let (head, body) = text.split_once("\r\n\r\n").context("the response is not HTTP")?;
    ensure!(head.split(' ').nth(1) == Some("200"), "{path}: {body}");
    Ok(body.to_owned())
}
