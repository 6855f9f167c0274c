//! The network between the regions of `atoll dev`: a TCP proxy for each client port and peer port.
//!
//! A node publishes the addresses of its proxies, so every connection passes one. Between two
//! regions, bytes are delayed by half the round trip in each direction; their rate is not limited.
//! While one of the two is isolated, the bytes wait, and both sides see only silence. A caller
//! without a known region is neither delayed nor cut off.

use std::collections::BTreeSet;
use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use atoll_cluster::catalog::region::Region;
use atoll_runtime::spawn::{Scope, spawn};
use bytes::Bytes;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep, sleep_until};

use super::dialer::{Dialer, GREETING_BYTES_MAX};
use super::topology::Topology;

const READ_BYTES: usize = 64 << 10;
/// Reads that may wait in one direction of a connection. Then its sender has to wait.
const READS_DELAYED_MAX: usize = 1024;
const ACCEPT_RETRY: Duration = Duration::from_millis(20);

/// The regions, and which of them are isolated.
pub(super) struct Network {
    pub(super) topology: Topology,
    isolated: watch::Sender<BTreeSet<Region>>,
}

/// One connection to a node.
struct Connection {
    network: Arc<Network>,
    to: Region,
    /// Set once the caller has named itself.
    from: OnceLock<Region>,
}

impl Network {
    pub(super) fn new(topology: Topology) -> Arc<Self> {
        Arc::new(Self { topology, isolated: watch::Sender::default() })
    }

    /// Cuts a region off from all others. Returns false if it already was.
    pub(super) fn isolate(&self, region: &Region) -> bool {
        self.isolated.send_if_modified(|all| all.insert(region.clone()))
    }

    /// Reconnects a region. Returns false if it was not isolated.
    pub(super) fn rejoin(&self, region: &Region) -> bool {
        self.isolated.send_if_modified(|all| all.remove(region))
    }

    pub(super) fn is_isolated(&self, region: &Region) -> bool {
        self.isolated.borrow().contains(region)
    }

    /// Forwards the connections of `listener` to a node's port in `region`, until the process ends.
    pub(super) async fn forward(
        self: Arc<Self>,
        listener: TcpListener,
        port: SocketAddr,
        region: Region,
    ) {
        loop {
            let Ok((caller, _)) = listener.accept().await else {
                sleep(ACCEPT_RETRY).await;
                continue;
            };
            let connection = Connection::new(self.clone(), region.clone());
            // After an error both sockets are closed, which tells both sides.
            spawn(Scope::Isolated, async move {
                let node = TcpStream::connect(port).await?;
                caller.set_nodelay(true)?;
                node.set_nodelay(true)?;
                connection.carry(caller.into_split(), node.into_split()).await
            });
        }
    }
}

impl Connection {
    fn new(network: Arc<Network>, to: Region) -> Self {
        Self { network, to, from: OnceLock::new() }
    }

    async fn carry<R: AsyncRead + Unpin, W: AsyncWrite + Unpin>(
        &self,
        (from_caller, to_caller): (R, W),
        (from_node, to_node): (R, W),
    ) -> io::Result<()> {
        let mut greeting = Some(Vec::new());
        let requests = self.pipe(from_caller, to_node, |bytes| self.identify(&mut greeting, bytes));
        tokio::try_join!(requests, self.pipe(from_node, to_caller, |_| {})).map(drop)
    }

    /// Adds to the caller's first bytes, until they name it or are too many.
    fn identify(&self, greeting: &mut Option<Vec<u8>>, bytes: &[u8]) {
        let Some(known) = greeting else { return };
        known.extend_from_slice(bytes);
        let region = match Dialer::of(known) {
            None if known.len() < GREETING_BYTES_MAX => return,
            None => None,
            Some(Dialer::Node(node)) => self.network.topology.region_of(node),
            Some(Dialer::Client(name)) => self.network.topology.find(&name),
        };
        if let Some(region) = region {
            self.from.get_or_init(|| region.clone());
        }
        *greeting = None;
    }

    /// Carries one direction, until its end has arrived.
    async fn pipe(
        &self,
        mut from: impl AsyncRead + Unpin,
        mut to: impl AsyncWrite + Unpin,
        mut inspect: impl FnMut(&[u8]),
    ) -> io::Result<()> {
        let (queue, mut queued) = mpsc::channel(READS_DELAYED_MAX);
        let read = async move {
            let mut buffer = vec![0; READ_BYTES];
            loop {
                let length = from.read(&mut buffer).await.unwrap_or(0);
                if length == 0 && self.is_cut(&self.network.isolated.borrow()) {
                    // The sender has given up, so what waits must not arrive later.
                    return Err(io::Error::from(io::ErrorKind::ConnectionAborted));
                }
                inspect(&buffer[..length]);
                let bytes = Bytes::copy_from_slice(&buffer[..length]);
                if queue.send((Instant::now() + self.delay(), bytes)).await.is_err() || length == 0
                {
                    return Ok(());
                }
            }
        };
        let write = async {
            let mut isolated = self.network.isolated.subscribe();
            while let Some((due, bytes)) = queued.recv().await {
                if due > Instant::now() {
                    sleep_until(due).await;
                }
                // Cannot fail: `self` owns the sender.
                let _ = isolated.wait_for(|isolated| !self.is_cut(isolated)).await;
                to.write_all(&bytes).await?;
            }
            to.shutdown().await
        };
        tokio::try_join!(read, write).map(drop)
    }

    fn delay(&self) -> Duration {
        let from = self.from.get().unwrap_or(&self.to);
        self.network.topology.round_trip(from, &self.to) / 2
    }

    fn is_cut(&self, isolated: &BTreeSet<Region>) -> bool {
        let from = self.from.get().filter(|from| **from != self.to);
        from.is_some_and(|from| isolated.contains(from) || isolated.contains(&self.to))
    }
}

#[cfg(test)]
mod tests {
    use atoll_transport::limits::REGION;
    use tokio::io::{DuplexStream, duplex, split};
    use tokio::time::timeout;

    use super::super::dialer::tests::greeting;
    use super::super::topology::tests::topology;
    use super::*;

    /// Connects a client of a region to a node in `us` that echoes.
    async fn connect(network: &Arc<Network>, region: &str) -> DuplexStream {
        let ((mut client, caller), (node, server)) = (duplex(1 << 20), duplex(1 << 20));
        let connection = Connection::new(network.clone(), "us".parse().unwrap());
        spawn(Scope::Isolated, async move { connection.carry(split(caller), split(node)).await });
        let (mut requests, mut responses) = split(server);
        spawn(Scope::Isolated, async move { tokio::io::copy(&mut requests, &mut responses).await });
        echo(&mut client, &greeting(&[(REGION, region)])).await;
        client
    }

    /// The milliseconds until the bytes are back; `None` after a second.
    async fn echo(client: &mut DuplexStream, bytes: &[u8]) -> Option<u128> {
        let (start, mut back) = (Instant::now(), vec![0; bytes.len()]);
        client.write_all(bytes).await.unwrap();
        timeout(Duration::from_secs(1), client.read_exact(&mut back)).await.ok()?.unwrap();
        assert!(back == bytes);
        Some(start.elapsed().as_millis())
    }

    #[tokio::test(start_paused = true)]
    async fn bytes_between_regions_are_delayed_and_wait_during_isolation() {
        let network = Network::new(topology("eu,us,ap", None, "100ms,eu-us=60ms").unwrap());
        let eu = "eu".parse().unwrap();
        for (region, time) in [("eu", 60), ("us", 0), ("ap", 100), ("unknown", 0)] {
            let mut client = connect(&network, region).await;
            assert_eq!(echo(&mut client, &vec![7; 4 << 20]).await, Some(time), "{region}");
            network.isolate(&eu);
            assert_eq!(echo(&mut client, b"x").await, (region != "eu").then_some(time));
            network.rejoin(&eu);
            if region == "eu" {
                assert_eq!(client.read_u8().await.unwrap(), b'x');
            }
        }
    }
}
