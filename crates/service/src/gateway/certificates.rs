//! Renewal of a node's certificates without a restart.

use std::time::SystemTime;

use atoll_transport::Tls;
use atoll_transport::tls::RELOAD_INTERVAL;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;

use crate::tasks::Tasks;

/// Starts a task that reads the files again at intervals, until the node stops.
pub(super) fn start_reloading(tls: Tls, registry: &mut Registry, tasks: &mut Tasks) {
    let remaining = Gauge::<i64>::default();
    let help = "Time until tls.crt or its authority expires";
    registry.register("tls_expires_seconds", help, remaining.clone());
    tasks.spawn("the certificate reloader", async move {
        loop {
            let left = tls.expires_at().and_then(|at| at.duration_since(SystemTime::now()).ok());
            remaining.set(left.unwrap_or_default().as_secs() as i64);
            tokio::time::sleep(RELOAD_INTERVAL).await;
            let tls = tls.clone();
            let _ = tokio::task::spawn_blocking(move || tls.reload()).await;
        }
    });
}
