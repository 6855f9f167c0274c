//! The metrics of a node. Times are recorded per batch, never per request.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicI64, AtomicU64};
use std::time::Duration;

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::{Metric, Registry, Unit};

/// Counters and stage timings of a node.
///
/// A write passes these stages: `queue` (waiting for its lane), `log_write` and `fsync` (the
/// leader's log) in parallel with `replicate` (until a majority has it), `apply`, `reply`.
#[derive(Clone, Debug)]
pub struct Metrics {
    /// Queueing time of a turn's oldest input.
    pub(crate) queue: Histogram,
    /// Writing one group commit to the log's file.
    pub(crate) log_write: Histogram,
    /// Syncing one group commit.
    pub fsync: Histogram,
    /// From an entry's proposal to the turn in which its leader sees it committed.
    pub(crate) replicate: Histogram,
    /// Applying a turn's committed entries, including the engine batch.
    pub(crate) apply: Histogram,
    /// From a response leaving its lane until it is passed to the network.
    pub reply: Histogram,
    /// One turn: step, apply, serve.
    pub(crate) lane_turn: Histogram,
    /// The most [work](atoll_base::work) that one turn has done.
    lane_turn_work_max: Gauge<u64, AtomicU64>,
    /// Processing a turn's outputs.
    pub(crate) lane_output: Histogram,
    /// From a lane's write to the log thread taking it.
    pub(crate) log_wait: Histogram,
    /// Lanes' writes in one group commit.
    pub(crate) log_group: Histogram,
    /// Bytes written to the log.
    pub(crate) log_bytes: Counter,
    /// Making the engine durable.
    pub engine_persist: Histogram,
    /// Turns of all lanes.
    pub(crate) turns: Counter,
    /// Turns that a network thread ran.
    pub(crate) inline_turns: Counter,
    /// Requests accepted.
    pub(crate) requests: Counter,
    /// Requests rejected on arrival.
    pub(crate) requests_rejected: Counter,
    /// Requests refused by a byte quota, and by a rate quota.
    pub(crate) byte_quota_refusals: Counter,
    pub(crate) rate_quota_refusals: Counter,
    /// Responses sent.
    pub(crate) responses: Counter,
    /// Calls of `Kv.Transact`.
    pub transactions: Counter,
    /// gRPC calls that have left the batched path, by reason.
    pub unbatched_calls: Family<[(&'static str, &'static str); 1], Counter>,
    /// Peer messages dropped at a full lane queue.
    pub(crate) peer_dropped: Counter,
    /// Open sessions and in-process callers.
    pub(crate) callers: Gauge<i64, AtomicI64>,
    /// Shards that this node leads.
    pub(crate) leader_replicas: Gauge<i64, AtomicI64>,
    /// Open moves to this node, and away from it.
    pub(crate) moves_incoming: Gauge<i64, AtomicI64>,
    pub(crate) moves_outgoing: Gauge<i64, AtomicI64>,
    /// Moves to this node that have begun.
    pub(crate) moves: Counter,
    /// Free bytes of the disk.
    pub disk_free: Gauge<u64, AtomicU64>,
    /// Segments of the log in use.
    pub(crate) log_segments: Gauge<i64, AtomicI64>,
    /// Writes of etcd's clients in progress. Its gateway registers this and the next.
    pub etcd_writes_pending: Gauge<i64, AtomicI64>,
    /// Those that timed out or found no leader.
    pub etcd_writes_failed: Counter,
}

/// Registers times from 2 us to 4 s, doubling.
fn times(registry: &mut Registry, name: &str, help: &str) -> Histogram {
    let histogram = Histogram::new((0..22).map(|i| 2e-6 * f64::from(1 << i)));
    registry.register_with_unit(name, help, Unit::Seconds, histogram.clone());
    histogram
}

/// Registers counts from 1 to 32768, doubling.
fn counts(registry: &mut Registry, name: &str, help: &str) -> Histogram {
    let histogram = Histogram::new((0..16).map(|i| f64::from(1 << i)));
    registry.register(name, help, histogram.clone());
    histogram
}

/// Registers a new counter or gauge.
fn add<M: Metric + Clone + Default>(registry: &mut Registry, name: &str, help: &str) -> M {
    let metric = M::default();
    registry.register(name, help, metric.clone());
    metric
}

impl Metrics {
    /// Creates the metrics and their registry.
    pub(crate) fn new() -> (Self, Registry) {
        let mut registry = Registry::with_prefix("atoll");
        let r = &mut registry;
        let refusals: Family<[(&'static str, &'static str); 1], Counter> =
            add(r, "quota_refusals", "Requests refused by the quota of a keyspace");
        let refusals_by = |quota| refusals.get_or_create(&[("quota", quota)]).clone();
        let this = Self {
            queue: times(r, "stage_queue", "Queueing time of a lane's oldest input"),
            log_write: times(r, "stage_log_write", "Writing one group commit to the log's file"),
            fsync: times(r, "stage_fsync", "Making one group commit durable"),
            replicate: times(r, "stage_replicate", "From proposal to commit, per entry"),
            apply: times(r, "stage_apply", "Applying a turn's committed entries"),
            reply: times(r, "stage_reply", "Queueing time of a frame's oldest response"),
            lane_turn: times(r, "lane_turn", "One turn of a lane: step, apply, serve"),
            lane_turn_work_max: add(r, "lane_turn_work_max", "Most rows and steps of one turn"),
            lane_output: times(r, "lane_output", "Processing a turn's outputs"),
            log_wait: times(r, "log_wait", "Queueing time of a write before the log thread"),
            engine_persist: times(r, "engine_persist", "Making the engine durable"),
            log_group: counts(r, "log_group_writes", "Writes in one group commit"),
            log_bytes: add(r, "log_bytes", "Bytes written to the log"),
            turns: add(r, "turns", "Turns of all lanes"),
            inline_turns: add(r, "inline_turns", "Turns that a network thread ran"),
            requests: add(r, "requests", "Requests accepted"),
            requests_rejected: add(r, "requests_rejected", "Requests rejected on arrival"),
            byte_quota_refusals: refusals_by("bytes"),
            rate_quota_refusals: refusals_by("rate"),
            responses: add(r, "responses", "Responses sent"),
            transactions: add(r, "transactions_coordinated", "Calls of Kv.Transact"),
            unbatched_calls: add(r, "unbatched_calls", "gRPC calls that left the batched path"),
            peer_dropped: add(r, "peer_dropped", "Peer messages dropped at a full lane queue"),
            callers: add(r, "callers", "Open sessions and in-process callers"),
            leader_replicas: add(r, "leader_replicas", "Shards led by this node"),
            moves_incoming: add(r, "moves_incoming", "Replicas that are moving to this node"),
            moves_outgoing: add(r, "moves_outgoing", "Replicas that are moving off this node"),
            moves: add(r, "moves", "Moves of replicas to this node that have begun"),
            disk_free: add(r, "disk_free_bytes", "Free bytes of the disk"),
            log_segments: add(r, "log_segments", "Log segments in use"),
            etcd_writes_pending: Gauge::default(),
            etcd_writes_failed: Counter::default(),
        };
        (this, registry)
    }

    /// Observes the work of a turn that began when its thread had counted `before`.
    pub(crate) fn observe_turn_work(&self, before: u64) {
        let work = atoll_base::work::total().wrapping_sub(before);
        // All lanes share the gauge, so most turns must only read it.
        if work > self.lane_turn_work_max.get() {
            self.lane_turn_work_max.inner().fetch_max(work, Relaxed);
        }
    }
}

/// Observes a duration in seconds.
pub fn observe(histogram: &Histogram, took: Duration) {
    histogram.observe(took.as_secs_f64());
}
