//! The client-facing servers: gRPC, HTTP and NATS. They translate requests and hold no state of the
//! store.

mod caught_up;
mod certificates;
pub(crate) mod console;
mod grpc;
mod health_metrics;
pub(crate) mod http;
pub(crate) mod metrics;
mod nats_listeners;
mod serving;

use std::sync::Arc;
use std::time::Duration;

use atoll_client::Client;
use atoll_gateway::etcd::handled::HandledCalls;
use atoll_gateway::in_flight::InFlight;
use atoll_gateway::peer_port::PeerPort;
use atoll_gateway::site::Site;
use atoll_runtime::config::NodeConfig;
use atoll_runtime::diagnostics::Background;
use atoll_runtime::driver::NodeContext;
use atoll_runtime::spawn::{Scope, spawn};
use prometheus_client::registry::Registry;
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::task::JoinHandle;

pub(crate) use self::grpc::own_client;
pub(crate) use self::nats_listeners::NatsListeners;

use crate::tasks::Tasks;

/// The servers of one node.
pub(crate) struct Gateways {
    servers: Vec<JoinHandle<()>>,
    flight: InFlight,
    stop: watch::Sender<bool>,
}

/// Time for connections to send their last responses and close, once no call is in flight.
const DISCONNECT_GRACE: Duration = Duration::from_millis(400);

/// Refresh interval of the console.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);

impl Gateways {
    /// Starts the servers of all ports for clients.
    pub(crate) fn start(
        config: &NodeConfig,
        ctx: Arc<NodeContext>,
        own: Client,
        mut registry: Registry,
        (client, http, nats): ((TcpListener, PeerPort), TcpListener, Option<NatsListeners>),
        tasks: &mut Tasks,
    ) -> Self {
        let stop = watch::Sender::new(false);
        let flight = InFlight::default();
        let mut servers = Vec::new();
        if let Some(tls) = &config.tls {
            certificates::start_reloading(tls.clone(), &mut registry, tasks);
        }
        let bound = nats.as_ref().and_then(|it| it.clients.local_addr().ok());
        let advertised =
            bound.map(|bound| atoll_gateway_nats::advertised(config, bound)).unwrap_or_default();
        let announce = crate::tasks::register_node::announce(
            config.clone(),
            advertised,
            ctx.clone(),
            own.clone(),
        );
        tasks.spawn("node registration", Background::run(&ctx.diagnostics, announce));
        let access =
            atoll_gateway::access::Access::new(config, ctx.clone(), own.clone(), &mut registry);
        health_metrics::start(&ctx, own.clone(), &mut registry, tasks);
        let handled = HandledCalls::default();
        let registries =
            [registry, atoll_gateway_etcd::metrics::registry(config, &ctx, handled.clone())];
        let site = Site::new(ctx.clone(), registries, metrics::of_streams(&ctx));
        let monitoring = http::routes(site.clone())
            .merge(caught_up::routes(ctx, own.clone()))
            .merge(serving::routes(access.clone()));
        let monitoring =
            atoll_gateway::access::http::protect_metrics(monitoring, &config.metrics_role);
        let live = console::Live::new(own, SAMPLE_INTERVAL, stop.subscribe());
        let budget = access.ctx.request_budget.clone();
        let limit = axum::middleware::from_fn_with_state(budget, http::limit_http);
        let console = console::routes(live).layer(limit);
        let routes =
            atoll_gateway::access::http::protect(monitoring.clone().merge(console), access.clone());
        let grpc = grpc::serve(
            config.clone(),
            access.clone(),
            client,
            (monitoring, site, handled),
            flight.clone(),
            stop.subscribe(),
            tasks,
        );
        servers.push(spawn(Scope::Shared("the gRPC server"), grpc));
        let connections_max = config.http_connections_max;
        let http = http::serve(routes, http, config.tls.clone(), connections_max, stop.subscribe());
        servers.push(spawn(Scope::Shared("the HTTP server"), http));
        if let Some(listeners) = nats {
            servers.extend(listeners.serve(config, access, &stop));
        }
        Self { servers, flight, stop }
    }

    /// Signals shutdown and waits up to `timeout` for calls in flight. Does not wait for idle
    /// clients beyond `DISCONNECT_GRACE`.
    pub(crate) async fn stop(self, timeout: Duration) {
        self.stop.send_replace(true);
        let mut servers = self.servers;
        let ended = async {
            for server in &mut servers {
                let _ = server.await;
            }
        };
        let answered = async {
            self.flight.is_over().await;
            tokio::time::sleep(DISCONNECT_GRACE).await;
        };
        tokio::select! {
            () = ended => {}
            () = answered => {}
            () = tokio::time::sleep(timeout) => {
                tracing::warn!(?timeout, "shutdown_timeout expired with requests in flight");
            }
        }
        servers.iter().for_each(JoinHandle::abort);
    }
}
