//! The log thread: group commit, with one write and one fsync for the batches of all lanes.
//!
//! # Invariants
//!
//! * **LOG-1** Nothing is written while an earlier write of the node is not durable.

#[cfg(test)]
mod tests;
mod worker;

use std::sync::Arc;

use atoll_storage::LogWriter;

use super::running::Running;
use crate::driver::node_context::NodeContext;
use worker::Worker;

/// Starts the thread, which runs until the queue is closed and empty.
pub(crate) fn start(writer: LogWriter, ctx: Arc<NodeContext>) -> std::io::Result<Running> {
    let name = format!("log-{}", ctx.node);
    let mut worker = Worker::new(writer, ctx);
    Running::start(name, move || worker.run())
}
