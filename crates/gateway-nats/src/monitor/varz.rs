//! `/varz`: the node and the totals of its NATS port. It reads no shard, so it also works on a node
//! that is cut off.

use atoll_base::Failure;
use atoll_cluster::auth::AuthMode;
use atoll_cluster::subjects::MESSAGE_BYTES_MAX;
use atoll_gateway::access::Login;
use atoll_gateway::site::resident_bytes;
use atoll_runtime::driver::Clock;
use serde::Serialize;
use serde_json::{Value, json};

use super::query::Query;
use super::state::{Monitor, encode, uptime};
use crate::info::server_name;
use crate::jetstream::format_time;
use crate::parser::LINE_BYTES_MAX;
use crate::port_state::Totals;
use crate::version;

#[derive(Serialize)]
struct Varz {
    #[serde(flatten)]
    server: Value,
    #[serde(flatten)]
    load: Option<Load>,
}

/// The numbers that tell what all users do.
#[derive(Serialize)]
struct Load {
    #[serde(flatten)]
    totals: Totals,
    subscriptions: usize,
    #[serde(skip_serializing_if = "Option::is_none")]
    mem: Option<u64>,
}

pub(super) fn read(monitor: &Monitor, login: &Login, query: Query) -> Result<Vec<u8>, Failure> {
    query.finish()?;
    let load = login.sees_metrics(&monitor.config.metrics_role).then(|| Load {
        totals: monitor.port.totals(),
        subscriptions: monitor.ctx().subjects.subscriptions(),
        mem: Some(resident_bytes()).filter(|bytes| *bytes > 0),
    });
    encode(&Varz { server: describe(monitor), load })
}

fn describe(monitor: &Monitor) -> Value {
    let ctx = monitor.ctx();
    let now = Clock::wall();
    let mut server = json!({
        "server_id": monitor.server_id(),
        "server_name": server_name(ctx.node),
        "version": version::ANNOUNCED,
        "proto": 1,
        "auth_required": monitor.access.mode() != AuthMode::Off,
        "tls_required": monitor.config.tls.as_ref().is_some_and(|it| !it.allows_plain()),
        "max_connections": monitor.config.connections_max,
        "max_control_line": LINE_BYTES_MAX,
        "max_payload": MESSAGE_BYTES_MAX,
        "cluster": { "name": monitor.config.cluster_name },
        "start": format_time(Some(monitor.started_at)),
        "now": format_time(Some(now)),
        "uptime": uptime(monitor.started_at, now),
    });
    if let Some(address) = monitor.nats_address {
        server["host"] = address.ip().to_string().into();
        server["port"] = address.port().into();
    }
    if let Ok(cores) = std::thread::available_parallelism() {
        server["cores"] = cores.get().into();
    }
    let mut meta = monitor.meta_cluster();
    meta["cluster_size"] = ctx.catalog.with(|it| it.nodes().count()).into();
    let stats = json!({ "api": { "level": version::API_LEVEL } });
    server["jetstream"] = json!({ "meta": meta, "stats": stats });
    server
}
