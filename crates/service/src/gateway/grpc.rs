//! The gRPC server of clients: sessions, health and reflection on one port.

mod reflection;

use std::sync::Arc;
use std::time::Duration;

use atoll_client::link::LocalLink;
use atoll_client::{Client, Options};
use atoll_gateway::access::Access;
use atoll_gateway::etcd::handled::HandledCalls;
use atoll_gateway::in_flight::InFlight;
use atoll_gateway::peer_port::PeerPort;
use atoll_gateway::service::Service;
use atoll_gateway::site::Site;
use atoll_gateway_atoll::Services;
use atoll_gateway_etcd::Etcd;
use atoll_runtime::config::NodeConfig;
use atoll_runtime::driver::{InProcessEndpoint, NodeContext};
use atoll_runtime::mapreduce::results_folder;
use atoll_runtime::shares::GATEWAY_CALLS_MAX;
use atoll_transport::limits::WireLimits;
use atoll_transport::{AcceptLimits, AcceptedProtocols, Callers, accept};
use tokio::net::TcpListener;
use tokio::sync::watch;
use tonic::service::Routes;
use tonic_health::ServingStatus;
use tonic_health::server::HealthReporter;

use crate::tasks::Tasks;

/// Service names for gRPC health checks. The empty name means the whole node.
const SERVICES: [&str; 9] = [
    "",
    "atoll.v1.Kv",
    "atoll.v1.Session",
    "atoll.v1.Coordination",
    "atoll.v1.Subjects",
    "atoll.v1.Snapshots",
    "atoll.v1.Streams",
    "atoll.v1.Admin",
    "atoll.v1.Calls",
];

/// Starts the tasks of the services. The future serves until `stop`, then
/// finishes the calls in flight.
pub(super) fn serve(
    config: NodeConfig,
    access: Arc<Access>,
    (listener, peer_port): (TcpListener, PeerPort),
    (monitoring, site, handled): (axum::Router, Arc<Site>, HandledCalls),
    flight: InFlight,
    stop: watch::Receiver<bool>,
    tasks: &mut Tasks,
) -> impl Future<Output = ()> + use<> {
    let (ctx, client) = (access.ctx.clone(), access.client.clone());
    let limits = wire_limits(&config);
    let (reporter, health) = tonic_health::server::health_reporter();
    let single_shard =
        atoll_gateway_atoll::single_shard::SingleShardCalls::new(ctx.clone(), client.clone());
    let atoll = Arc::new(Services {
        ctx: ctx.clone(),
        client: client.clone(),
        single_shard: single_shard.clone(),
        requests_in_flight_max: config.requests_in_flight_max,
        message_bytes_max: config.message_bytes_max,
        job_buckets: config.job_buckets.clone(),
        job_folders: config.job_folders.clone(),
        job_results: results_folder(&config.data),
        settings: config.texts.clone(),
        site,
        late_reports: Default::default(),
        flight: flight.clone(),
        stop: stop.clone(),
    });
    tasks.spawn("access control", access.clone().run());
    tasks.spawn("the task that stops splits", single_shard.run());
    let etcd = Etcd::new(&config, ctx.clone(), client, stop.clone());
    let site = atoll_gateway_etcd::http::routes(ctx.clone(), monitoring);
    let clients = ctx.health.clients.clone();
    tasks.spawn("the health reporter", report_health(ctx, reporter, stop.clone()));
    let mut services = etcd.services();
    services.extend(atoll.grpc_services());
    services.push(atoll_gateway::calls::service(stop.clone()));
    let router = Routes::new(health).into_axum_router().merge(reflection::routes()).merge(site);
    let routes = router.fallback(atoll_gateway_etcd::http::not_found).into();
    let service = Service::new(services, routes, flight, handled, access, etcd.json_bytes_max());
    let service = Arc::new(service);
    peer_port.open(&service);
    let tls = config.tls.clone().map(|tls| (tls, Callers::Clients));
    let incoming = accept(listener, accept_limits(&config), tls, clients);
    atoll_gateway::serving::serve(limits, Box::pin(incoming), service, stop)
}

fn wire_limits(config: &NodeConfig) -> WireLimits {
    WireLimits {
        message_bytes_max: config.message_bytes_max,
        // Idle clients get few pings, and a dead one is detected within a minute.
        keepalive_interval: Duration::from_secs(30),
        keepalive_timeout: Duration::from_secs(20),
        ..WireLimits::default()
    }
}

fn accept_limits(config: &NodeConfig) -> AcceptLimits {
    AcceptLimits {
        connections_max: config.connections_max,
        spoken: AcceptedProtocols::Http2AndGet,
        ..AcceptLimits::default()
    }
}

/// The node's internal client: calls this node in process and the others over the network.
pub(crate) fn own_client(
    config: &NodeConfig,
    ctx: &Arc<NodeContext>,
) -> Result<Client, atoll_base::Failure> {
    let link = Arc::new(LocalLink::new(Arc::new(InProcessEndpoint::new(ctx.clone()))));
    let members = &config.bootstrap.members;
    let (own, others): (Vec<_>, Vec<_>) = members.iter().partition(|m| m.node == config.node_id);
    let others = others.iter().map(|m| &m.client).chain(&config.join);
    let options = Options { waiting_max: GATEWAY_CALLS_MAX, ..Options::default() };
    let mut builder = ctx.client_builder(config).options(options).addresses(others);
    for member in own {
        builder = builder.local(&member.client, link.clone());
    }
    builder.start()
}

/// Keeps the gRPC health service consistent with `/ready`.
async fn report_health(
    ctx: Arc<NodeContext>,
    reporter: HealthReporter,
    stop: watch::Receiver<bool>,
) {
    let mut readiness = ctx.catalog.readiness();
    loop {
        let ready = *readiness.borrow_and_update();
        let serves = ready.is_ready() && ctx.disabling_fault().is_none() && !*stop.borrow();
        let status = if serves { ServingStatus::Serving } else { ServingStatus::NotServing };
        for service in SERVICES {
            reporter.set_service_status(service, status).await;
        }
        if readiness.changed().await.is_err() {
            return;
        }
    }
}
