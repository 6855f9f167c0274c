//! The maintenance thread: persists the engine on request and checks free disk space.

use std::sync::Arc;
use std::time::{Duration, Instant};

use atoll_node::Input;
use atoll_storage::EngineError;
use atoll_transport::fatal::{AbortOnPanic, abort};

use super::running::Running;
use crate::driver::metrics::node_metrics::observe;
use crate::driver::node_context::NodeContext;
use crate::driver::queues::mailbox::Taken;
use crate::driver::queues::work::MaintenanceJob;

/// Interval of the free-space check.
const DISK_CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// Starts the thread; it persists a last time when its queue is closed.
pub(crate) fn start(ctx: Arc<NodeContext>) -> std::io::Result<Running> {
    let name = format!("maintenance-{}", ctx.node);
    Running::start(name, move || run(&ctx))
}

fn run(ctx: &NodeContext) {
    let _guard = AbortOnPanic("the maintenance thread");
    let mut jobs = Vec::new();
    let mut checked: Option<Instant> = None;
    loop {
        if checked.is_none_or(|at| at.elapsed() >= DISK_CHECK_INTERVAL) {
            checked = Some(Instant::now());
            ctx.check_disk_space();
            ctx.reclaim_disk_space();
        }
        match ctx.maintenance.take(&mut jobs, Some(DISK_CHECK_INTERVAL)) {
            Taken::Items(_) => work(ctx, &mut jobs),
            Taken::TimedOut | Taken::Nudged => {}
            Taken::Closed => break,
        }
    }
    persist(ctx);
}

fn work(ctx: &NodeContext, jobs: &mut Vec<MaintenanceJob>) {
    let mut waiting = Vec::new();
    for job in jobs.drain(..) {
        match job {
            MaintenanceJob::Persist { lane, request } => waiting.push((lane, request)),
            MaintenanceJob::Drop(keyspace) => match ctx.engine.drop_keyspace(keyspace) {
                Ok(()) => {
                    tracing::info!(keyspace = keyspace.0, "a dropped keyspace was deleted")
                }
                Err(error) => {
                    tracing::error!(keyspace = keyspace.0, %error,
                        "a dropped keyspace could not be deleted, its space stays in use");
                }
            },
        }
    }
    if !waiting.is_empty() && persist(ctx) {
        for (lane, request) in waiting {
            ctx.lanes.mailbox(lane).push(Input::Persisted { request });
        }
    }
}

/// Persists the engine, with retries. Returns false if the node stops first.
fn persist(ctx: &NodeContext) -> bool {
    let mut reported = false;
    loop {
        let began = Instant::now();
        match ctx.engine.persist() {
            Ok(()) => {
                observe(&ctx.metrics.engine_persist, began.elapsed());
                return true;
            }
            Err(error @ EngineError::DiskFull { .. }) => {
                if !reported {
                    tracing::error!(%error, "the engine can't be persisted, the log stays \
                    uncut");
                }
                reported = true;
                if ctx.is_stopping() {
                    return false;
                }
                ctx.check_disk_space();
                ctx.reclaim_disk_space();
                std::thread::sleep(DISK_CHECK_INTERVAL);
            }
            Err(error) => abort(&format!(
                "the engine can't be persisted: {error}; start the node again, the log has \
                what the engine lacks"
            )),
        }
    }
}
