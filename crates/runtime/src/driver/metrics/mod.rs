//! What the node, its replicas and its streams report to `/metrics`.

pub(super) mod counts;
pub(super) mod node_metrics;
pub(super) mod replica_stats;
pub(super) mod stream_stats;
