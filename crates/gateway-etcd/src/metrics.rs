//! The metrics that etcd's alerts read, under etcd's names. Those that Atoll does not measure are
//! absent, and so are those of Raft on a node without a replica of the default store.

use std::sync::{Arc, Weak};

use atoll_gateway::etcd::handled::HandledCalls;
use atoll_runtime::config::NodeConfig;
use atoll_runtime::driver::NodeContext;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric};
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::registry::Registry;

/// Returns them in a registry without a prefix.
pub fn registry(config: &NodeConfig, ctx: &Arc<NodeContext>, handled: HandledCalls) -> Registry {
    let (mut registry, metrics) = (Registry::default(), &ctx.metrics);
    registry.register(
        "etcd_disk_wal_fsync_duration_seconds",
        "Making one group commit durable",
        metrics.fsync.clone(),
    );
    registry.register(
        "etcd_disk_backend_commit_duration_seconds",
        "Making the engine durable",
        metrics.engine_persist.clone(),
    );
    registry.register(
        "etcd_server_proposals_pending",
        "Writes of etcd's clients in progress",
        metrics.etcd_writes_pending.clone(),
    );
    registry.register(
        "etcd_server_proposals_failed",
        "Writes of etcd's clients that timed out or found no leader",
        metrics.etcd_writes_failed.clone(),
    );
    let (ctx, keyspace) = (Arc::downgrade(ctx), config.etcd_keyspace.clone());
    registry.register_collector(Box::new(EtcdCollector { ctx, keyspace, handled }));
    registry
}

/// The metrics that are collected at scrape time.
#[derive(Debug)]
struct EtcdCollector {
    ctx: Weak<NodeContext>,
    keyspace: String,
    handled: HandledCalls,
}

impl Collector for EtcdCollector {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> std::fmt::Result {
        let Some(ctx) = self.ctx.upgrade() else { return Ok(()) };
        let size = ctx.engine.disk_bytes().unwrap_or(0);
        let free = if ctx.disk_full.is_full() { 0 } else { ctx.metrics.disk_free.get() };
        let mut gauges = vec![
            ("etcd_mvcc_db_total_size_in_bytes", "Bytes of the engine on disk", size),
            ("etcd_server_quota_backend_bytes", "The engine's bytes and free space", size + free),
        ];
        let shard = ctx.catalog.only_shard(&self.keyspace);
        if let Some((shard, replica)) = shard.and_then(|it| Some((it, ctx.replica_stats.of(it)?))) {
            let (has_leader, leads) = (replica.leader.is_some(), replica.leader == Some(ctx.node));
            gauges.extend([
                ("etcd_server_has_leader", "1 if the replica knows a leader", has_leader.into()),
                ("etcd_server_is_leader", "1 if the replica is the leader", leads.into()),
                // etcd has these two as gauges.
                ("etcd_server_proposals_committed_total", "Commit index", replica.committed.0),
                ("etcd_server_proposals_applied_total", "Applied index", replica.applied.0),
            ]);
            let (name, help) = ("etcd_server_leader_changes_seen", "Leader changes seen");
            encode(
                &mut encoder,
                name,
                help,
                &ConstCounter::new(ctx.catalog.leader_changes(shard)),
            )?;
        }
        for (name, help, value) in gauges {
            encode(&mut encoder, name, help, &ConstGauge::new(value as i64))?;
        }
        self.handled.encode(&mut encoder)
    }
}

fn encode(
    encoder: &mut DescriptorEncoder<'_>,
    name: &str,
    help: &str,
    metric: &impl EncodeMetric,
) -> std::fmt::Result {
    metric.encode(encoder.encode_descriptor(name, help, None, metric.metric_type())?)
}
