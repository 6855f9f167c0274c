//! Atoll: three `atoll serve` processes with their defaults, and the client library.

use std::future::{Future, poll_fn};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::process::Command;
use std::task::Poll;

use anyhow::{Context, Result, bail};
use atoll_client::{EventKind, HeldLock, Keys, Keyspace, Revision, TxnResult, when};
use bytes::Bytes;
use tokio::sync::oneshot;

use crate::etcd;
use crate::process::{self, Server};
use crate::target::{self, Route, SERVERS, Swap, Target};

/// Ports of a node: clients, peers, HTTP.
const PORTS: usize = 3;
/// The keyspace that every cluster has.
const KEYSPACE: &str = "default";

/// A cluster of three Atoll processes.
pub(crate) struct Atoll {
    binary: PathBuf,
    version: String,
    /// Of each node.
    ports: Vec<[u16; PORTS]>,
    /// Of each node, or none.
    pub(crate) nats_ports: Vec<u16>,
    /// Further flags of all nodes.
    pub(crate) flags: Vec<String>,
    servers: Vec<Server>,
}

impl Atoll {
    /// A cluster that is not started yet. `binary` defaults to the `atoll` next to this program.
    pub(crate) fn new(binary: Option<&Path>) -> Result<Self> {
        let binary = self::binary(binary)?;
        let output = Command::new(&binary).arg("--version").output().with_context(|| {
            format!(
                "cannot start {}: build it with `cargo build --release --bin atoll`, or name one \
                 by ATOLL_BIN or --binary",
                binary.display()
            )
        })?;
        let version = String::from_utf8_lossy(&output.stdout).trim().to_owned();
        let all = process::free_ports(SERVERS * PORTS)?;
        let (ports, _) = all.as_chunks();
        Ok(Self {
            binary,
            version,
            ports: ports.to_vec(),
            nats_ports: Vec::new(),
            flags: Vec::new(),
            servers: Vec::new(),
        })
    }

    pub(crate) fn client_ports(&self) -> Vec<u16> {
        self.ports.iter().map(|[client, ..]| *client).collect()
    }

    pub(crate) fn http_port(&self, node: usize) -> u16 {
        let [.., http] = self.ports[node];
        http
    }

    /// The command line, connected to this cluster.
    pub(crate) fn cli(&self) -> Command {
        let mut command = Command::new(&self.binary);
        command.env("ATOLL_ENDPOINTS", addresses(&self.client_ports()).join(","));
        command
    }

    /// Starts a fourth node, which joins the cluster.
    pub(crate) async fn join_node(&mut self, folder: &Path) -> Result<()> {
        let (node, ports) = (self.servers.len(), process::free_ports(PORTS)?);
        let [client, peer, http] = ports[..] else { bail!("too few ports") };
        let own = format!("{}=127.0.0.1:{client}/{peer}/{http}", node + 1);
        let mut command = serve(&self.binary, node, [client, peer, http], folder, &own);
        command.arg(format!("--join=127.0.0.1:{}", self.ports[0][0])).args(&self.flags);
        self.servers.push(Server::start(&mut command, &target::log_file(folder, node))?);
        let probe = async || target::probe(connect(&[client]).await?).await;
        target::wait_until_ready(&mut self.servers, probe).await
    }

    /// A client of the whole cluster.
    pub(crate) async fn library(&self) -> Result<atoll_client::Client> {
        Ok(atoll_client::Client::connect(addresses(&self.client_ports())).await?)
    }
}

impl Target for Atoll {
    type Client = Client;

    fn name(&self) -> String {
        self.version.clone()
    }

    fn command(&self, node: usize, folder: &Path) -> Command {
        let list = self.ports.iter().zip(1..);
        let list: Vec<_> =
            list.map(|([c, p, h], id)| format!("{id}=127.0.0.1:{c}/{p}/{h}")).collect();
        let mut command = serve(&self.binary, node, self.ports[node], folder, &list.join(","));
        command.args(self.nats_ports.get(node).map(|it| format!("--nats-listen=127.0.0.1:{it}")));
        command.args(&self.flags);
        command
    }

    async fn probe(&self, node: usize) -> Result<()> {
        let [port, ..] = self.ports[node];
        target::probe(connect(&[port]).await?).await
    }

    async fn leader(&self) -> Result<usize> {
        let client = self.library().await?;
        let keyspace = client.describe_keyspace(KEYSPACE).await?;
        let shard = keyspace.shards.first().context("the keyspace has no shard")?.shard;
        let status = client.cluster_status().await?;
        let leads = status.nodes.iter().position(|node| {
            let mut replicas = node.replicas.iter().flatten();
            replicas.any(|r| r.shard == shard && r.leader == Some(node.node.id))
        });
        leads.context("no node leads")
    }

    fn servers(&self) -> &[Server] {
        &self.servers
    }

    fn servers_mut(&mut self) -> &mut Vec<Server> {
        &mut self.servers
    }

    /// The library sends requests to leaders directly and ignores the route.
    async fn connect(&self, count: usize, _route: Route) -> Result<Vec<Client>> {
        let ports = self.client_ports();
        let mut clients = Vec::with_capacity(count);
        for _ in 0..count {
            clients.push(connect(&ports).await?);
        }
        Ok(clients)
    }
}

/// The same servers, driven through etcd's API.
pub(crate) struct AtollEtcd(pub(crate) Atoll);

impl Target for AtollEtcd {
    type Client = etcd::Client;

    fn name(&self) -> String {
        format!("{} (etcd's API)", self.0.version)
    }

    fn command(&self, node: usize, folder: &Path) -> Command {
        self.0.command(node, folder)
    }

    async fn probe(&self, node: usize) -> Result<()> {
        target::probe(etcd::Client::connect(self.0.client_ports()[node]).await?).await
    }

    async fn leader(&self) -> Result<usize> {
        etcd::leader(&self.0.client_ports()).await
    }

    fn servers(&self) -> &[Server] {
        self.0.servers()
    }

    fn servers_mut(&mut self) -> &mut Vec<Server> {
        self.0.servers_mut()
    }

    async fn connect(&self, count: usize, route: Route) -> Result<Vec<etcd::Client>> {
        etcd::connect(&self.0.client_ports(), count, route).await
    }
}

/// The binary that was named, or else the `atoll` next to this program.
pub(crate) fn binary(named: Option<&Path>) -> Result<PathBuf> {
    Ok(match named {
        Some(binary) => binary.to_owned(),
        None => std::env::current_exe()?.with_file_name("atoll"),
    })
}

/// The command that runs the node with this index on data below `folder`.
pub(crate) fn serve(
    binary: &Path,
    node: usize,
    [client, peer, http]: [u16; PORTS],
    folder: &Path,
    bootstrap: &str,
) -> Command {
    let mut command = Command::new(binary);
    command
        .arg("serve")
        .arg(format!("--node-id={}", node + 1))
        .arg(format!("--data={}", folder.join(format!("n{node}")).display()))
        .arg(format!("--listen=127.0.0.1:{client}"))
        .arg(format!("--peer-listen=127.0.0.1:{peer}"))
        .arg(format!("--http-listen=127.0.0.1:{http}"))
        .arg(format!("--bootstrap={bootstrap}"))
        .arg("--log-level=warn");
    command
}

fn addresses(ports: &[u16]) -> Vec<String> {
    ports.iter().map(|port| format!("127.0.0.1:{port}")).collect()
}

pub(crate) async fn connect(ports: &[u16]) -> Result<Client> {
    let client = atoll_client::Client::connect(addresses(ports)).await?;
    Ok(Client { keyspace: client.keyspace(KEYSPACE) })
}

/// One instance of the client library.
#[derive(Clone)]
pub(crate) struct Client {
    keyspace: Keyspace,
}

impl target::Client for Client {
    async fn put(&mut self, key: Bytes, value: Bytes) -> Result<()> {
        self.keyspace.put(key, value).await?;
        Ok(())
    }

    async fn put_all(&mut self, pairs: Vec<(Bytes, Bytes)>) -> Result<()> {
        let batch = self.keyspace.batch().shard_by_shard();
        pairs.into_iter().fold(batch, |batch, (key, value)| batch.put(key, value)).commit().await?;
        Ok(())
    }

    async fn get(&mut self, key: Bytes) -> Result<bool> {
        Ok(self.keyspace.get(key).await?.is_some())
    }

    async fn range(&mut self, keys: Range<Bytes>) -> Result<usize> {
        Ok(self.keyspace.scan(Keys::between(keys.start, keys.end)).collect().await?.len())
    }

    async fn page(&mut self, from: Bytes, count: u64) -> Result<usize> {
        Ok(self.keyspace.scan(Keys::from(from)).limit(count).collect().await?.len())
    }

    async fn cas(&mut self, key: Bytes, expected: u64, value: Bytes) -> Result<Swap> {
        let unchanged = when::unchanged_since(key.clone(), Revision(expected));
        let txn = self.keyspace.txn().when(unchanged).put(key.clone(), value);
        let done = txn.otherwise().get(key).commit().await?;
        let revision = match done.results.into_iter().next() {
            Some(TxnResult::Range(page)) => page.kvs.first().map_or(0, |kv| kv.mod_revision.0),
            _ => done.revision.0,
        };
        Ok(Swap { is_done: done.succeeded, revision })
    }

    type Held = HeldLock;

    async fn contender(&mut self) -> Result<Self> {
        Ok(self.clone())
    }

    async fn lock(&mut self, name: &'static str) -> Result<HeldLock> {
        Ok(self.keyspace.lock(name).acquire().await?)
    }

    async fn unlock(&mut self, held: HeldLock) -> Result<()> {
        Ok(held.release().await?)
    }

    async fn leave(&mut self) -> Result<()> {
        // The library cancels abandoned waits and releases dropped locks itself.
        Ok(())
    }

    async fn watch(
        &mut self,
        key: Bytes,
        count: usize,
        created: oneshot::Sender<()>,
        mut seen: impl FnMut(&[u8]),
    ) -> Result<()> {
        let mut watches = Vec::with_capacity(count);
        for _ in 0..count {
            watches.push(self.keyspace.watch(Keys::one(key.clone())).start().await?);
        }
        let _ = created.send(());
        loop {
            // Takes from the first watch that has an event; the order does not matter.
            let next = poll_fn(|context| {
                let ready =
                    watches.iter_mut().find_map(|watch| match pin!(watch.next()).poll(context) {
                        Poll::Ready(next) => Some(next),
                        Poll::Pending => None,
                    });
                ready.map_or(Poll::Pending, Poll::Ready)
            });
            let changes = next.await.context("a watch ended")??;
            for event in changes.events {
                if let EventKind::Put(record) = event.kind {
                    seen(&record.value);
                }
            }
        }
    }
}
