//! The client-facing servers: gRPC, HTTP and NATS. They translate requests and hold no state of the
//! store.

pub(crate) mod access;
mod admin;
mod authority;
mod balance;
mod budgeted_body;
mod caught_up;
mod certificates;
mod connection;
pub(crate) mod console;
mod coordination;
mod etcd;
mod expiry;
mod grpc;
pub(crate) mod http;
mod in_flight;
mod in_process_endpoint;
mod jobs;
mod kv;
mod nats;
mod old_clients;
mod register_node;
mod serving;
mod session;
mod streams;
mod subjects;
mod waiting_calls;

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use atoll_client::Client;
use atoll_transport::fatal::supervised;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric};
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::registry::Registry;
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::task::JoinHandle;

pub(crate) use self::grpc::own_client;
pub(crate) use self::in_flight::InFlight;
use crate::config::NodeConfig;
use crate::driver::{NodeContext, deprecated, described};
use crate::tasks::Tasks;

pub(crate) const VERSION: &str = env!("CARGO_PKG_VERSION");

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
        (client, http, nats): (TcpListener, TcpListener, Option<TcpListener>),
        tasks: &mut Tasks,
    ) -> Self {
        let stop = watch::Sender::new(false);
        let flight = InFlight::default();
        let mut servers = Vec::new();
        if let Some(tls) = &config.tls {
            certificates::start_reloading(tls.clone(), &mut registry, tasks);
        }
        let bound = nats.as_ref().and_then(|listener| listener.local_addr().ok());
        let advertised = bound.map(|bound| nats::advertised(config, bound)).unwrap_or_default();
        let announce =
            register_node::announce(config.clone(), advertised, ctx.clone(), own.clone());
        tasks.spawn("node registration", announce);
        let access = access::Access::new(config, ctx.clone(), own.clone(), &mut registry);
        let monitoring =
            http::routes(ctx.clone(), registry).merge(caught_up::routes(ctx, own.clone()));
        let monitoring = access::http::protect_metrics(monitoring, &config.metrics_role);
        let live = console::Live::new(own, SAMPLE_INTERVAL, stop.subscribe());
        let budget = access.ctx.request_budget.clone();
        let limit = axum::middleware::from_fn_with_state(budget, budgeted_body::limit_http);
        let console = console::routes(live).layer(limit);
        let routes = access::http::protect(monitoring.clone().merge(console), access.clone());
        let grpc = grpc::serve(
            config.clone(),
            access.clone(),
            client,
            monitoring,
            flight.clone(),
            stop.subscribe(),
            tasks,
        );
        servers.push(tokio::spawn(supervised("the gRPC server", grpc)));
        let connections_max = config.http_connections_max;
        let http = http::serve(routes, http, config.tls.clone(), connections_max, stop.subscribe());
        servers.push(tokio::spawn(supervised("the HTTP server", http)));
        if let Some(listener) = nats {
            let handshake = nats::Handshake { access, tls: config.tls.clone() };
            let nats = nats::serve(handshake, listener, config.connections_max, stop.subscribe());
            servers.push(tokio::spawn(supervised("the NATS server", nats)));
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

/// Waits until `stop` is set or its sender is dropped.
async fn stopped(mut stop: watch::Receiver<bool>) {
    let _ = stop.wait_for(|stop| *stop).await;
}

/// Registers the metrics that are collected at scrape time.
pub(crate) fn register(registry: &mut Registry, ctx: &Arc<NodeContext>) {
    registry.register_collector(Box::new(NodeCollector { ctx: Arc::downgrade(ctx) }));
}

/// Collects the counters of other components.
#[derive(Debug)]
struct NodeCollector {
    ctx: std::sync::Weak<NodeContext>,
}

impl Collector for NodeCollector {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> Result<(), std::fmt::Error> {
        let Some(ctx) = self.ctx.upgrade() else { return Ok(()) };
        let link = ctx.links.stats().totals();
        let counters = [
            ("link_frames_sent", "Frames sent to peers", link.frames_sent),
            ("link_messages_sent", "Messages sent to peers", link.messages_sent),
            ("link_frames_received", "Frames received from peers", link.frames_received),
            ("link_messages_received", "Messages received from peers", link.messages_received),
            ("link_dropped_full", "Messages dropped at a full queue", link.dropped_full),
            ("link_dropped_down", "Messages dropped without connection", link.dropped_down),
            ("link_dropped_large", "Messages too large to send", link.dropped_too_large),
            ("link_unreadable", "Messages of peers that can't be read", link.unreadable),
            ("link_connects", "Connections opened to peers", link.connects),
        ];
        let subjects = &ctx.subjects.counters;
        let subjects = [
            ("subjects_published", "Messages published by clients", &subjects.published),
            (
                "subjects_refused",
                "Messages with an invalid or forbidden subject",
                &subjects.refused,
            ),
            ("subjects_delivered", "Deliveries to subscriptions here", &subjects.delivered),
            ("subjects_lost", "Deliveries that slow subscribers missed", &subjects.lost),
            ("subjects_stored", "Messages stored in streams", &subjects.stored),
            ("subjects_store_failures", "Messages that streams refused", &subjects.store_failures),
        ]
        .map(|(name, help, counter)| (name, help, counter.load(Ordering::Relaxed)));
        let raft = ctx.raft_counts.sum();
        let raft = described(&raft).into_iter().chain(deprecated(&raft));
        for (name, help, value) in counters.into_iter().chain(subjects).chain(raft) {
            let counter = ConstCounter::new(value);
            counter.encode(encoder.encode_descriptor(
                name,
                help,
                None,
                counter.metric_type(),
            )?)?;
        }
        let gauges = [
            (
                "engine_disk_bytes",
                "Bytes of the engine on disk",
                ctx.engine.disk_bytes().unwrap_or(0),
            ),
            ("engine_memory_bytes", "Bytes of the engine's caches", ctx.engine.memory_bytes()),
            ("process_memory_bytes", "Resident memory", resident_bytes()),
            (
                "subjects_subscriptions",
                "Subscriptions of clients",
                ctx.subjects.subscriptions() as u64,
            ),
            (
                "subjects_buffered_bytes",
                "Bytes queued in large buffers",
                ctx.subjects.buffered().bytes() as u64,
            ),
        ];
        let gauges = gauges.into_iter().chain(crate::tasks::scrub::gauges(&ctx));
        for (name, help, value) in gauges.chain(ctx.replica_stats.gauges()) {
            let gauge = ConstGauge::new(value as i64);
            gauge.encode(encoder.encode_descriptor(name, help, None, gauge.metric_type())?)?;
        }
        ctx.stream_stats.encode(&mut encoder, &ctx.catalog)
    }
}

/// Resident memory of the process; 0 if unknown.
pub(crate) fn resident_bytes() -> u64 {
    let statm = std::fs::read_to_string("/proc/self/statm").unwrap_or_default();
    let pages: u64 = statm.split_whitespace().nth(1).and_then(|n| n.parse().ok()).unwrap_or(0);
    pages * rustix::param::page_size() as u64
}

/// The header `grpc-timeout`.
fn request_timeout<T>(request: &tonic::Request<T>) -> Option<Duration> {
    timeout_in(request.metadata().get(GRPC_TIMEOUT)?.as_bytes())
}

const GRPC_TIMEOUT: &str = "grpc-timeout";

/// Parses a `grpc-timeout` value: digits and a unit.
fn timeout_in(header: &[u8]) -> Option<Duration> {
    let text = std::str::from_utf8(header).ok()?;
    let (digits, unit) = text.split_at_checked(text.len().checked_sub(1)?)?;
    let n: u64 = digits.parse().ok()?;
    Some(match unit {
        "H" => Duration::from_secs(n.saturating_mul(3600)),
        "M" => Duration::from_secs(n.saturating_mul(60)),
        "S" => Duration::from_secs(n),
        "m" => Duration::from_millis(n),
        "u" => Duration::from_micros(n),
        "n" => Duration::from_nanos(n),
        _ => return None,
    })
}
