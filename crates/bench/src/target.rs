//! The interface of a system under test: three servers that can be started and stopped, and
//! clients.

use std::ops::Range;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Result, bail};
use bytes::Bytes;
use tokio::sync::oneshot;

use crate::process::{self, Server};

/// Servers of a cluster.
pub(crate) const SERVERS: usize = 3;
/// How long servers may take to become ready.
const START_MAX: Duration = Duration::from_secs(60);
/// The poll interval for starting servers.
const START_POLL: Duration = Duration::from_millis(50);

/// Which servers the clients connect to.
#[derive(
    Clone, Copy, PartialEq, Eq, Debug, clap::ValueEnum, serde::Serialize, serde::Deserialize,
)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Route {
    /// All of them, round-robin.
    All,
    /// The leader only.
    Leader,
}

/// A cluster of three servers on this machine.
pub(crate) trait Target {
    /// The system's client.
    type Client: Client;

    /// Name and version, for the report.
    fn name(&self) -> String;

    /// The command that runs a server on data below `folder`.
    fn command(&self, server: usize, folder: &Path) -> Command;

    /// Checks that a server serves a linearizable read.
    async fn probe(&self, server: usize) -> Result<()>;

    /// Starts the servers on data below `folder` and waits until they answer; also after a
    /// [`stop`](Self::stop), on the same data.
    async fn start(&mut self, folder: &Path) -> Result<()> {
        let commands = (0..SERVERS).map(|server| self.command(server, folder)).collect();
        let probe = async || {
            for server in 0..SERVERS {
                self.probe(server).await?;
            }
            Ok(())
        };
        *self.servers_mut() = start_all(commands, folder, probe).await?;
        Ok(())
    }

    /// Stops the servers gracefully.
    async fn stop(&mut self) -> Result<()> {
        process::stop_all(std::mem::take(self.servers_mut())).await
    }

    /// Which server leads.
    async fn leader(&self) -> Result<usize>;

    /// Ends a server as `kill -9` does.
    fn kill(&mut self, server: usize) -> Result<()> {
        self.servers_mut()[server].kill()
    }

    /// Restarts a killed server and waits until it serves requests.
    async fn restart(&mut self, server: usize, folder: &Path) -> Result<()> {
        let mut revived =
            Server::start(&mut self.command(server, folder), &log_file(folder, server))?;
        wait_until_ready(std::slice::from_mut(&mut revived), async || self.probe(server).await)
            .await?;
        self.servers_mut()[server] = revived;
        Ok(())
    }

    /// The running servers, for their resource use.
    fn servers(&self) -> &[Server];

    fn servers_mut(&mut self) -> &mut Vec<Server>;

    /// Opens connections: one client for each, to be cloned as often as is wanted.
    async fn connect(&self, count: usize, route: Route) -> Result<Vec<Self::Client>>;
}

/// One connection. Clones share it.
pub(crate) trait Client: Clone + 'static {
    /// Writes a key; returns when that is durable on a majority.
    async fn put(&mut self, key: Bytes, value: Bytes) -> Result<()>;

    /// Writes several keys at once, for filling.
    async fn put_all(&mut self, pairs: Vec<(Bytes, Bytes)>) -> Result<()>;

    /// Reads a key, linearizable; whether it was there.
    async fn get(&mut self, key: Bytes) -> Result<bool>;

    /// Reads a range of keys, linearizable; how many it held.
    async fn range(&mut self, keys: Range<Bytes>) -> Result<usize>;

    /// Reads the first `count` keys from `from` on, as a listing without an end, linearizable; how
    /// many came.
    async fn page(&mut self, from: Bytes, count: u64) -> Result<usize>;

    /// Writes a key if `expected` is the revision of its last change; 0 for a key that never was.
    async fn cas(&mut self, key: Bytes, expected: u64, value: Bytes) -> Result<Swap>;

    /// A lock that is held.
    type Held;

    /// A client that takes locks for itself, on the same connection.
    async fn contender(&mut self) -> Result<Self>;

    /// Acquires a lock.
    async fn lock(&mut self, name: &'static str) -> Result<Self::Held>;

    /// Releases a lock.
    async fn unlock(&mut self, held: Self::Held) -> Result<()>;

    /// Releases a contender's locks and cancels its waits.
    async fn leave(&mut self) -> Result<()>;

    /// Watches a key `count` times on one stream until dropped. Signals `created` when all watches
    /// are created, and calls `seen` with the value of every event.
    async fn watch(
        &mut self,
        key: Bytes,
        count: usize,
        created: oneshot::Sender<()>,
        seen: impl FnMut(&[u8]),
    ) -> Result<()>;
}

/// The result of a compare-and-swap.
#[derive(Debug)]
pub(crate) struct Swap {
    /// Whether the key is written.
    pub(crate) is_done: bool,
    /// The revision of the key's last change.
    pub(crate) revision: u64,
}

/// How watches are spread over streams.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Streams {
    /// Each has one of its own.
    Own,
    /// Those of a connection share one.
    Shared,
}

/// Starts a server per command, with its log in `folder`, and waits until they are ready. Fails
/// when a server exits or on timeout.
pub(crate) async fn start_all(
    commands: Vec<Command>,
    folder: &Path,
    ask: impl AsyncFn() -> Result<()>,
) -> Result<Vec<Server>> {
    let mut servers = Vec::new();
    for (number, mut command) in commands.into_iter().enumerate() {
        servers.push(Server::start(&mut command, &log_file(folder, number))?);
    }
    wait_until_ready(&mut servers, ask).await?;
    Ok(servers)
}

/// Where a server's output goes.
pub(crate) fn log_file(folder: &Path, server: usize) -> PathBuf {
    folder.join(format!("server-{server}.log"))
}

/// Polls until the probe succeeds; fails when a server exits or on timeout.
pub(crate) async fn wait_until_ready<T>(
    servers: &mut [Server],
    ask: impl AsyncFn() -> Result<T>,
) -> Result<T> {
    let deadline = Instant::now() + START_MAX;
    loop {
        for server in &mut *servers {
            server.check()?;
        }
        let error = match ask().await {
            Ok(value) => return Ok(value),
            Err(error) => error,
        };
        if Instant::now() > deadline {
            bail!("the servers did not answer within {} s: {error:#}", START_MAX.as_secs());
        }
        tokio::time::sleep(START_POLL).await;
    }
}

/// Checks that a read succeeds.
pub(crate) async fn probe(mut client: impl Client) -> Result<()> {
    client.get(Bytes::from_static(b"probe")).await?;
    Ok(())
}
