//! `atoll dev`: a local development cluster in one process.

mod console;
mod control;
mod dialer;
mod ports;
mod proxy;
mod suggestion;
mod supervisor;
mod topology;

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, bail};
use atoll_base::NodeId;
use atoll_client::{Client, Options};
use atoll_cluster::catalog::region::Region;
use atoll_runtime::config::{self, Bootstrap, MEMORY_BYTES_MIN, Member, NodeConfig};
use atoll_runtime::driver::NetworkThreads;
use atoll_runtime::spawn::{Scope, spawn};
use atoll_text::{note, show};
use clap::Args;
use tokio::net::TcpListener;
use tokio::sync::watch;

use self::proxy::Network;
use self::supervisor::Supervisor;
use self::topology::{RoundTrip, Topology};
use crate::instance::{Instance, Listeners};
use crate::serve::{StopSignals, start_logging};
use crate::{memory, open_files};

/// Timeout for the first successful request.
const SERVED_TIMEOUT: Duration = Duration::from_secs(15);
/// Threads that serve the connections of several nodes. A single node has those of `atoll serve`.
const NETWORK_THREADS: usize = 2;
const NODES_DEFAULT: u16 = 3;
const PORTS_PER_NODE: u16 = 3;
/// Timeout for the nodes to record their regions.
const REGIONS_TIMEOUT: Duration = Duration::from_secs(60);

/// The flags of `atoll dev`.
#[derive(Args, Clone, Debug)]
#[command(args_conflicts_with_subcommands = true)]
pub struct DevArgs {
    #[command(subcommand)]
    control: Option<control::Control>,
    /// Data folder [default: a temporary one, deleted at the end]
    #[arg(long, value_name = "DIR")]
    data: Option<PathBuf>,
    /// Number of nodes [default: 3, or 3 in each region]
    #[arg(long, value_parser = clap::value_parser!(u16).range(1..=9))]
    nodes: Option<u16>,
    /// Spread the nodes over these regions, and delay what passes between them
    #[arg(long, value_name = "NAME,..", value_delimiter = ',', value_parser = topology::parse_region)]
    regions: Vec<Region>,
    /// Round trips between regions, for all pairs or for one: 100ms,eu-us=60ms [default: 100ms]
    #[arg(long, value_name = "[A-B=]TIME,..", value_delimiter = ',', requires = "regions")]
    rtt: Vec<RoundTrip>,
    /// Client port of the first node. Each node uses three consecutive ports, the console the next
    /// one (with --regions, the one after the third node). 0 picks free ports
    #[arg(long, default_value_t = 7400)]
    port: u16,
    /// NATS port of the first node; the others use the following ports. 0 picks free ports
    /// [default: disabled]
    #[arg(long, value_name = "PORT")]
    nats_port: Option<u16>,
    /// Port of the first node for NATS's monitoring endpoints, such as /jsz; the others use the
    /// following ports. 0 picks free ports [default: disabled]
    #[arg(long, value_name = "PORT", requires = "nats_port")]
    nats_monitor_port: Option<u16>,
    /// Log level: error, warn, info, debug, trace
    #[arg(long, env = "ATOLL_LOG_LEVEL", default_value = "warn")]
    log_level: String,
}

impl DevArgs {
    /// The nodes whose ports come before the console's. With regions it stays where `atoll dev
    /// isolate` looks for it by default.
    fn nodes_before_console(&self) -> u16 {
        self.nodes.filter(|_| self.regions.is_empty()).unwrap_or(NODES_DEFAULT)
    }

    /// The port at an offset from the first; `None` if it is too high.
    fn port(&self, offset: u16) -> Option<u16> {
        if self.port == 0 { Some(0) } else { self.port.checked_add(offset) }
    }
}

/// Runs the cluster until Ctrl-C or SIGTERM. `context` has the name and the endpoints of the
/// context that client commands use without flags.
///
/// # Errors
/// When a node can't start.
pub fn run(args: &DevArgs, context: Option<(String, Vec<String>)>) -> anyhow::Result<ExitCode> {
    if let Some(control) = &args.control {
        return control.run();
    }
    let network = match args.regions.is_empty() {
        true => None,
        false => Some(Network::new(Topology::new(&args.regions, args.nodes, &args.rtt)?)),
    };
    let temporary = match &args.data {
        Some(_) => None,
        None => Some(tempfile::Builder::new().prefix("atoll-dev-").tempdir()?),
    };
    let folder = args.data.as_deref().or(temporary.as_ref().map(tempfile::TempDir::path));
    let folder = folder.context("there is a data folder")?;
    let defaults = defaults(&args.log_level)?;
    start_logging(&defaults)?;
    let threads = if args.nodes == Some(1) { defaults.network_threads() } else { NETWORK_THREADS };
    NetworkThreads::run(threads, async {
        let mut signals = StopSignals::listen()?;
        let nodes = start_all(args, network.as_ref(), folder).await?;
        let ready = tokio::select! {
            _ = signals.first() => None,
            failed = wait_ready(&nodes) => Some(failed),
        };
        let nodes = Supervisor::new(nodes, network);
        let failure = match ready {
            None => None,
            Some(Some(why)) => Some(why),
            Some(None) => {
                wait_served(&nodes).await;
                let (stop_console, stopped) = watch::channel(false);
                let console = start_console(args, &nodes, stopped).await;
                print_addresses(&nodes, console, folder, temporary.is_some());
                let clients: Vec<_> = nodes.addresses().map(|(_, at)| at.client).collect();
                suggestion::print(&clients, console, context);
                show!("Ctrl-C stops it");
                let failure = tokio::select! {
                    _ = signals.first() => None,
                    why = nodes.failure() => Some(why),
                };
                stop_console.send_replace(true);
                failure
            }
        };
        show!("stopping");
        nodes.stop_all().await;
        failure.map_or(Ok(ExitCode::SUCCESS), |why| bail!(why))
    })?
}

/// Serves the console on the port after the nodes' ports, and returns its address. If that port is
/// in use, the cluster runs without a console.
async fn start_console(
    args: &DevArgs,
    nodes: &Arc<Supervisor>,
    stop: watch::Receiver<bool>,
) -> Option<SocketAddr> {
    let port = args.port(args.nodes_before_console() * PORTS_PER_NODE)?;
    let bound = TcpListener::bind(("127.0.0.1", port)).await;
    let warn = |error: &_| note!("no console: can't listen on 127.0.0.1:{port}: {error}");
    let listener = bound.inspect_err(warn).ok()?;
    let address = listener.local_addr().ok();
    spawn(
        Scope::Shared("the console of the cluster"),
        console::serve(nodes.clone(), listener, stop),
    );
    address
}

/// Default settings with smaller sizes, since several nodes share this host.
fn defaults(log: &str) -> anyhow::Result<NodeConfig> {
    let command = config::matches_of(clap::Command::new("dev").no_binary_name(true));
    let flags = command.try_get_matches_from([
        "--node-id=1",
        "--data=.",
        "--lanes=1",
        "--wal-segment-bytes=32MiB",
        "--disk-reserve-bytes=64MiB",
        "--engine-cache-bytes=64MiB",
        "--engine-write-buffer-bytes=16MiB",
        "--election-timeout=500ms",
        "--heartbeat-interval=50ms",
        "--backup-buckets=*",
        "--backup-folders=/",
        "--job-buckets=*",
        "--job-folders=/",
        "--job-programs",
        "--job-slots=1",
        &format!("--log-level={log}"),
    ])?;
    Ok(config::load_flags(&flags)?)
}

/// The settings of the node at this position.
fn configure(args: &DevArgs, i: u16, folder: &Path) -> anyhow::Result<NodeConfig> {
    let first = i * PORTS_PER_NODE + u16::from(i >= args.nodes_before_console());
    let address = |offset| args.port(first + offset).map(|port| format!("127.0.0.1:{port}"));
    let (Some(listen), Some(peer_listen), Some(http_listen)) = (address(0), address(1), address(2))
    else {
        bail!("port {} is too high for {} nodes of three ports each", args.port, i + 1);
    };
    let mut config = defaults(&args.log_level)?;
    config.nats_listen = optional_address("--nats-port", args.nats_port, i)?;
    config.nats_monitor_listen =
        optional_address("--nats-monitor-port", args.nats_monitor_port, i)?;
    config.node_id = NodeId(u64::from(i) + 1);
    // The console reaches the nodes as one of them, so even a single node needs its peer port.
    config.insecure_listen = true;
    // All nodes stop and start together.
    config.upgrade_data = true;
    config.data = folder.join(format!("node-{}", config.node_id));
    (config.listen, config.peer_listen, config.http_listen) = (listen, peer_listen, http_listen);
    Ok(config)
}

/// The address of the node at this position, given the port of the first node; empty without one.
fn optional_address(flag: &str, first: Option<u16>, i: u16) -> anyhow::Result<String> {
    let port = match first {
        None => return Ok(String::new()),
        Some(0) => 0,
        Some(first) => first
            .checked_add(i)
            .with_context(|| format!("{flag} {first} is too high for {} nodes", i + 1))?,
    };
    Ok(format!("127.0.0.1:{port}"))
}

/// Puts a node into its region: proxies take over its client port and its peer port.
async fn place_in_region(
    network: &Arc<Network>,
    config: &mut NodeConfig,
    listeners: &mut Listeners,
) -> anyhow::Result<()> {
    let region = network.topology.region_of(config.node_id).context("each node has a region")?;
    for listener in [&mut listeners.client, &mut listeners.peer] {
        let public = std::mem::replace(listener, TcpListener::bind(ports::free()?).await?);
        spawn(
            Scope::Shared("a proxy between regions"),
            network.clone().forward(public, listener.local_addr()?, region.clone()),
        );
    }
    config.region = Some(region.clone());
    // Each connection takes three files here.
    config.connections_max = config.connections_max.min(500);
    // An election takes two round trips.
    let longest = network.topology.round_trips().map(|(.., time)| time).max();
    config.election_timeout = config.election_timeout.max(4 * longest.unwrap_or_default());
    Ok(())
}

/// Binds all ports first, since the bootstrap list contains them.
async fn start_all(
    args: &DevArgs,
    network: Option<&Arc<Network>>,
    folder: &Path,
) -> anyhow::Result<Vec<(NodeConfig, Instance)>> {
    let count = network.map(|it| it.topology.node_count()).or(args.nodes).unwrap_or(NODES_DEFAULT);
    let open_files = open_files::raise_limit();
    let mut bound = Vec::new();
    let mut members = Vec::new();
    for i in 0..count {
        let mut config = configure(args, i, folder)?;
        ports::choose(&mut config)?;
        let listeners = Listeners::bind(&config)
            .await
            .map_err(|error| anyhow::anyhow!("{error}; choose other ports with --port"))?;
        members.push(Member {
            node: config.node_id,
            client: listeners.client.local_addr()?.to_string(),
            peer: listeners.peer.local_addr()?.to_string(),
            http: listeners.http.local_addr()?.to_string(),
            has_default_ports: false,
        });
        bound.push((config, listeners));
    }
    let mut nodes = Vec::new();
    for (mut config, mut listeners) in bound {
        if let Some(network) = network {
            place_in_region(network, &mut config, &mut listeners).await?;
        }
        open_files::fit(&mut config, open_files, u64::from(count));
        let memory_bytes = (memory::of(&config) / u64::from(count)).max(MEMORY_BYTES_MIN);
        memory::fit(&mut config, memory_bytes)?;
        atoll_transport::memory::set(memory_bytes);
        config.bootstrap = Bootstrap { members: members.clone() };
        "dev".clone_into(&mut config.cluster_name);
        let id = config.node_id;
        let node = Instance::start(&config, listeners).await;
        let node = node.with_context(|| format!("node {id} can't start"))?;
        nodes.push((config, node));
    }
    Ok(nodes)
}

/// Waits until every node is ready, or returns a fatal error.
async fn wait_ready(nodes: &[(NodeConfig, Instance)]) -> Option<String> {
    for (_, node) in nodes {
        let mut readiness = node.ctx().catalog.readiness();
        tokio::select! {
            _ = readiness.wait_for(|r| r.is_ready()) => {}
            why = node.wait_fatal_error() => return Some(why),
        }
    }
    // These links open last, and a message that is published before is lost.
    for (_, node) in nodes {
        let mut linked = node.ctx().subjects.linked.subscribe();
        let all = linked.wait_for(|linked| linked.len() + 1 >= nodes.len());
        let _ = tokio::time::timeout(SERVED_TIMEOUT, all).await;
    }
    wait_regions(nodes).await
}

/// Waits until every node knows the regions of all, which a keyspace with a policy needs.
async fn wait_regions(nodes: &[(NodeConfig, Instance)]) -> Option<String> {
    let deadline = tokio::time::Instant::now() + REGIONS_TIMEOUT;
    for (_, node) in nodes {
        let mut readiness = node.ctx().catalog.readiness();
        while let Some((id, region)) = node.ctx().catalog.with(|catalog| {
            let wanted = nodes.iter().filter_map(|(it, _)| Some((it.node_id, it.region.as_ref()?)));
            let mut members = wanted.filter(|(id, _)| catalog.node(*id).is_some());
            members.find(|(id, region)| catalog.balance().region(*id) != Some(region))
        }) {
            tokio::select! {
                _ = readiness.changed() => {}
                why = node.wait_fatal_error() => return Some(why),
                () = tokio::time::sleep_until(deadline) => return Some(format!(
                    "node {id} is not in region {region} after {REGIONS_TIMEOUT:?}: its data \
                     folder has other regions "
                )),
            }
        }
    }
    None
}

/// Waits until a request succeeds: data shards elect their leaders after the catalog's shard.
async fn wait_served(nodes: &Supervisor) {
    let addresses = nodes.addresses().map(|(_, at)| at.client.to_string());
    let options = Options { timeout: SERVED_TIMEOUT, ..Options::default() };
    let served = async {
        let client = Client::builder().addresses(addresses).options(options).connect().await?;
        let mut catalog = client.catalog();
        while !nodes.addresses().all(|(node, at)| {
            catalog.node(node).is_none_or(|known| known.client_address == at.client.to_string())
        }) {
            catalog = client.newer_catalog(catalog.revision()).await;
        }
        client.keyspace("default").get("any").await
    };
    match tokio::time::timeout(SERVED_TIMEOUT, served).await {
        Ok(Ok(_)) => {}
        Ok(Err(failure)) => note!("the cluster does not serve requests yet: {failure}"),
        Err(_) => note!("the cluster does not serve requests after {SERVED_TIMEOUT:?}"),
    }
}

fn print_addresses(
    nodes: &Supervisor,
    console: Option<SocketAddr>,
    folder: &Path,
    is_temporary: bool,
) {
    let topology = nodes.network().map(|network| &network.topology);
    show!("a cluster of {} is up", nodes.addresses().count());
    for (node, at) in nodes.addresses() {
        let nats = at.nats.map_or(String::new(), |nats| format!(", nats://{nats}"));
        let region = topology.and_then(|it| it.region_of(node));
        let region = region.map_or(String::new(), |region| format!(" in {region}"));
        show!("  node {node}{region}: clients {}, http://{}{nats}", at.client, at.http);
        if let Some(address) = at.nats_monitor {
            show!("    NATS monitoring: http://{address}");
        }
    }
    for (a, b, time) in topology.into_iter().flat_map(Topology::round_trips) {
        show!("  round trip {a}-{b}: {} ms", time.as_millis());
    }
    if let Some(address) = console {
        show!("console: http://{address}");
    }
    let fate = if is_temporary { " (deleted on exit; --data DIR keeps it)" } else { "" };
    show!("data: {}{fate}", folder.display());
}
