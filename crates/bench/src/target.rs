//! The interface of a system under test: three servers that can be started and stopped, and
//! clients.

use std::future::Future;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Result, bail};
use bytes::Bytes;
use tokio::sync::oneshot;

use crate::process::Server;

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

    /// Starts the servers on data below `folder` and waits until they answer; also after a
    /// [`stop`](Self::stop), on the same data.
    fn start(&mut self, folder: &Path) -> impl Future<Output = Result<()>>;

    /// Stops the servers gracefully.
    fn stop(&mut self) -> impl Future<Output = Result<()>>;

    /// Which server leads.
    fn leader(&self) -> impl Future<Output = Result<usize>>;

    /// Ends a server as `kill -9` does.
    fn kill(&mut self, server: usize) -> Result<()>;

    /// Restarts a killed server and waits until it serves requests.
    fn restart(&mut self, server: usize, folder: &Path) -> impl Future<Output = Result<()>>;

    /// The running servers, for their resource use.
    fn servers(&self) -> &[Server];

    /// Opens connections: one client for each, to be cloned as often as is wanted.
    fn connect(
        &self,
        count: usize,
        route: Route,
    ) -> impl Future<Output = Result<Vec<Self::Client>>>;
}

/// One connection. Clones share it.
pub(crate) trait Client: Clone + 'static {
    /// Writes a key; returns when that is durable on a majority.
    fn put(&mut self, key: Bytes, value: Bytes) -> impl Future<Output = Result<()>>;

    /// Writes several keys at once, for filling.
    fn put_all(&mut self, pairs: Vec<(Bytes, Bytes)>) -> impl Future<Output = Result<()>>;

    /// Reads a key, linearizable; whether it was there.
    fn get(&mut self, key: Bytes) -> impl Future<Output = Result<bool>>;

    /// Reads a range of keys, linearizable; how many it held.
    fn range(&mut self, keys: Range<Bytes>) -> impl Future<Output = Result<usize>>;

    /// Reads the first `count` keys from `from` on, as a listing without an end, linearizable; how
    /// many came.
    fn page(&mut self, from: Bytes, count: u64) -> impl Future<Output = Result<usize>>;

    /// Writes a key if `expected` is the revision of its last change; 0 for a key that never was.
    fn cas(
        &mut self,
        key: Bytes,
        expected: u64,
        value: Bytes,
    ) -> impl Future<Output = Result<Swap>>;

    /// A lock that is held.
    type Held;

    /// A client that takes locks for itself, on the same connection.
    fn contender(&mut self) -> impl Future<Output = Result<Self>>;

    /// Acquires a lock.
    fn lock(&mut self, name: &'static str) -> impl Future<Output = Result<Self::Held>>;

    /// Releases a lock.
    fn unlock(&mut self, held: Self::Held) -> impl Future<Output = Result<()>>;

    /// Releases a contender's locks and cancels its waits.
    fn leave(&mut self) -> impl Future<Output = Result<()>>;

    /// Watches a key `count` times on one stream until dropped. Signals `created` when all watches
    /// are created, and calls `seen` with the value of every event.
    fn watch(
        &mut self,
        key: Bytes,
        count: usize,
        created: oneshot::Sender<()>,
        seen: impl FnMut(&[u8]),
    ) -> impl Future<Output = Result<()>>;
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
pub(crate) async fn wait_until_ready(
    servers: &mut [Server],
    ask: impl AsyncFn() -> Result<()>,
) -> Result<()> {
    let deadline = Instant::now() + START_MAX;
    loop {
        for server in &mut *servers {
            server.check()?;
        }
        let Err(error) = ask().await else { return Ok(()) };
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
