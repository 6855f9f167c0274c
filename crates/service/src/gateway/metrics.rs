//! What a node reports about itself when it is asked.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use atoll_gateway::site::resident_bytes;
use atoll_runtime::driver::{NodeContext, described};
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric};
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::registry::Registry;

/// Registers the metrics that are collected at scrape time.
pub(crate) fn register(registry: &mut Registry, ctx: &Arc<NodeContext>) {
    registry.register_collector(Box::new(NodeCollector { ctx: Arc::downgrade(ctx) }));
    registry.register_collector(Box::new(ctx.diagnostics.latencies.clone()));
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
        let snapshot_bytes = ctx.snapshots.sent_bytes.load(Ordering::Relaxed);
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
            ("snapshot_sent_bytes", "Bytes of snapshots sent", snapshot_bytes),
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
        let raft = described(&raft);
        for (name, help, value) in counters.into_iter().chain(subjects).chain(raft) {
            let counter = ConstCounter::new(value);
            counter.encode(encoder.encode_descriptor(
                name,
                help,
                None,
                counter.metric_type(),
            )?)?;
        }
        let delayed = ctx.snapshots.waiting() as u64;
        let gauges = [
            (
                "engine_disk_bytes",
                "Bytes of the engine on disk",
                ctx.engine.disk_bytes().unwrap_or(0),
            ),
            ("engine_tables", "Table files of the engine", ctx.engine.table_count()),
            (
                "catalog_shard_records",
                "Records of shards in the catalog, also of dropped ones",
                ctx.catalog.with(|catalog| catalog.descriptors().count() as u64),
            ),
            (
                "engine_memory_bytes",
                "Bytes of the engine's caches, buffers and indexes",
                ctx.engine.memory_bytes(),
            ),
            (
                "engine_backlog_percent",
                "How far flushes and compactions lag; heavy writers are slowed down accordingly",
                ctx.engine_backlog().into(),
            ),
            ("process_memory_bytes", "Resident memory", resident_bytes()),
            ("snapshots_delayed", "Snapshots that wait for the move rate", delayed),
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
        crate::tasks::backups::encode_gauges(&mut encoder, &ctx)
    }
}

/// Returns the metrics of streams and consumers.
pub(super) fn of_streams(ctx: &Arc<NodeContext>) -> Registry {
    let mut registry = Registry::with_prefix("atoll");
    registry.register_collector(Box::new(StreamCollector(Arc::downgrade(ctx))));
    registry
}

#[derive(Debug)]
struct StreamCollector(std::sync::Weak<NodeContext>);

impl Collector for StreamCollector {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> Result<(), std::fmt::Error> {
        let Some(ctx) = self.0.upgrade() else { return Ok(()) };
        ctx.stream_stats.encode(&mut encoder, &ctx.catalog, ctx.health.time())
    }
}
