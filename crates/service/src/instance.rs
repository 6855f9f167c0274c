//! A complete node: listeners, driver and gateways.

#[cfg(test)]
mod tests;

use std::net::{Ipv4Addr, SocketAddr, SocketAddrV6};
use std::sync::Arc;
use std::time::Duration;

use atoll_gateway::peer_port::PeerPort;
use atoll_gateway::site::VERSION;
use atoll_runtime::config::NodeConfig;
use atoll_runtime::diagnostics::Kind;
use atoll_runtime::driver::{Node, NodeContext, StartError};
use tokio::net::{TcpListener, TcpSocket};

use crate::gateway::{self, Gateways, NatsListeners};
use crate::tasks::Tasks;
use crate::tasks::event_file::EventFile;

/// Why a node can't run.
#[derive(Debug, thiserror::Error)]
pub(crate) enum InstanceError {
    #[error("can't listen on {address} (setting {name}): {source}")]
    Listen { name: &'static str, address: String, source: std::io::Error },
    #[error(transparent)]
    Start(#[from] StartError),
    #[error("the node's internal client can't be started: {0}")]
    Client(atoll_base::Failure),
}

/// Connections that wait to be accepted, as for `TcpListener::bind`.
const BACKLOG: u32 = 128;

/// Binds an address. `[::]` stands for all addresses of both versions of IP, on any host.
async fn listen(address: &str) -> std::io::Result<TcpListener> {
    let Some(any) = address.parse::<SocketAddrV6>().ok().filter(|it| it.ip().is_unspecified())
    else {
        return TcpListener::bind(address).await;
    };
    let Ok(socket) = TcpSocket::new_v6() else {
        // The kernel has no IPv6.
        return TcpListener::bind((Ipv4Addr::UNSPECIFIED, any.port())).await;
    };
    rustix::net::sockopt::set_ipv6_v6only(&socket, false)?;
    socket.set_reuseaddr(true)?;
    socket.bind(any.into())?;
    socket.listen(BACKLOG)
}

/// A node's bound sockets.
pub(crate) struct Listeners {
    pub(crate) client: TcpListener,
    pub(crate) peer: TcpListener,
    pub(crate) http: TcpListener,
    /// `None` if NATS is disabled.
    pub(crate) nats: Option<TcpListener>,
    /// `None` if NATS's monitoring endpoints are disabled.
    pub(crate) nats_monitor: Option<TcpListener>,
}

impl Listeners {
    /// Binds the addresses of the settings.
    pub(crate) async fn bind(config: &NodeConfig) -> Result<Self, InstanceError> {
        let bind = async |name, address: &String| {
            listen(address).await.map_err(|source| InstanceError::Listen {
                name,
                address: address.clone(),
                source,
            })
        };
        Ok(Self {
            client: bind("listen", &config.listen).await?,
            peer: bind("peer_listen", &config.peer_listen).await?,
            http: bind("http_listen", &config.http_listen).await?,
            nats: match config.nats_listen.is_empty() {
                true => None,
                false => Some(bind("nats_listen", &config.nats_listen).await?),
            },
            nats_monitor: match config.nats_monitor_listen.is_empty() {
                true => None,
                false => Some(bind("nats_monitor_listen", &config.nats_monitor_listen).await?),
            },
        })
    }

    pub(crate) fn addresses(&self) -> Addresses {
        let address = |l: &TcpListener| l.local_addr().expect("a bound listener has an address");
        Addresses {
            client: address(&self.client),
            peer: address(&self.peer),
            http: address(&self.http),
            nats: self.nats.as_ref().map(address),
            nats_monitor: self.nats_monitor.as_ref().map(address),
        }
    }
}

/// The listen addresses of a running node.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Addresses {
    pub(crate) client: SocketAddr,
    pub(crate) peer: SocketAddr,
    pub(crate) http: SocketAddr,
    pub(crate) nats: Option<SocketAddr>,
    pub(crate) nats_monitor: Option<SocketAddr>,
}

/// A node that runs and serves. Dropping it without `stop` leaves its threads running.
pub(crate) struct Instance {
    node: Node,
    addresses: Addresses,
    gateways: Gateways,
    tasks: Tasks,
    events: Arc<EventFile>,
    shutdown_timeout: Duration,
}

impl Instance {
    /// Starts a node, in the order given in the driver's module docs.
    pub(crate) async fn start(
        config: &NodeConfig,
        listeners: Listeners,
    ) -> Result<Self, InstanceError> {
        let addresses = listeners.addresses();
        let peer_port = PeerPort::default();
        let (node, mut registry) =
            Node::start(config, (listeners.peer, peer_port.routes())).await?;
        crate::gateway::metrics::register(&mut registry, node.ctx());
        let ctx = node.ctx().clone();
        let Listeners { client, http, nats, nats_monitor, .. } = listeners;
        let nats = nats.map(|clients| NatsListeners { clients, monitor: nats_monitor });
        let own = gateway::own_client(config, &ctx).map_err(InstanceError::Client)?;
        let mut tasks = Tasks::start(config, &ctx, &own);
        let events = EventFile::open(&config.data, &ctx.diagnostics);
        let started = format!("node {} started, version {VERSION}", ctx.node);
        ctx.diagnostics.events.add(Kind::Node, &started);
        tasks.spawn("the writer of events", events.clone().run());
        let ports = ((client, peer_port), http, nats);
        let gateways = Gateways::start(config, ctx, own, registry, ports, &mut tasks);
        let shutdown_timeout = config.shutdown_timeout;
        Ok(Self { node, addresses, gateways, tasks, events, shutdown_timeout })
    }

    pub(crate) fn addresses(&self) -> Addresses {
        self.addresses
    }

    pub(crate) fn ctx(&self) -> &Arc<NodeContext> {
        self.node.ctx()
    }

    /// Waits for an error that requires stopping the node, and returns it.
    pub(crate) async fn wait_fatal_error(&self) -> String {
        self.node.ctx().wait_fatal_error().await
    }

    /// Stops the node, in the order given in the driver's module docs.
    pub(crate) async fn stop(self) {
        self.node.transfer_leaderships().await;
        let timeout = self.shutdown_timeout;
        self.stop_within(timeout).await;
    }

    /// Stops the node without transferring leaderships; to its peers this looks like a crash.
    pub(crate) async fn stop_without_transfer(self) {
        // The other nodes elect no leader while this one waits for its calls.
        self.stop_within(Duration::from_secs(1)).await;
    }

    /// Waits up to `timeout` for the calls in flight.
    async fn stop_within(self, timeout: Duration) {
        self.node.withdraw();
        self.gateways.stop(timeout).await;
        self.tasks.stop().await;
        let (ctx, events) = (self.node.ctx().clone(), self.events);
        ctx.diagnostics.events.add(Kind::Node, &format!("node {} stopped", ctx.node));
        let closed = tokio::task::spawn_blocking(move || {
            events.close();
            ctx.diagnostics.shut_down();
        });
        let _ = closed.await;
        self.node.stop().await;
    }
}
