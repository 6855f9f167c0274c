//! What a node reports about itself through each API.

use std::sync::Arc;

use atoll_runtime::driver::NodeContext;
use prometheus_client::encoding::text::{encode_eof, encode_registry};
use prometheus_client::registry::Registry;

use crate::access::http::SeesStreams;

/// The version of this build.
pub const VERSION: &str = env!("CARGO_PKG_VERSION");

/// What a node reports about itself.
pub struct Site {
    /// The node.
    pub ctx: Arc<NodeContext>,
    /// Atoll's metrics, and those with etcd's names.
    registries: [Registry; 2],
    /// The metrics that name streams and consumers.
    streams: Registry,
}

impl Site {
    /// Takes the registries that `/metrics` shows.
    pub fn new(ctx: Arc<NodeContext>, registries: [Registry; 2], streams: Registry) -> Arc<Self> {
        Arc::new(Self { ctx, registries, streams })
    }

    /// Returns the metrics in the format of OpenMetrics.
    pub async fn metrics(
        &self,
        SeesStreams(sees_streams): SeesStreams,
    ) -> Result<String, std::fmt::Error> {
        let mut text = String::new();
        self.ctx.raft_counts.gather(&self.ctx.lanes).await;
        let mut shown = self.registries.iter().chain(sees_streams.then_some(&self.streams));
        shown.try_for_each(|it| encode_registry(&mut text, it))?;
        encode_eof(&mut text)?;
        Ok(text)
    }
}

/// Resident memory of the process; 0 if unknown.
pub fn resident_bytes() -> u64 {
    let statm = std::fs::read_to_string("/proc/self/statm").unwrap_or_default();
    let pages: u64 = statm.split_whitespace().nth(1).and_then(|n| n.parse().ok()).unwrap_or(0);
    pages * rustix::param::page_size() as u64
}
