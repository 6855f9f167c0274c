//! The metrics of a node. They are recorded per batch, never per request.

use std::sync::atomic::{AtomicI64, AtomicU64};
use std::time::Duration;

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::Registry;

/// Counters and stage timings of a node.
///
/// A write passes these stages: `queue` (waiting for its lane), `log_write` and `fsync` (the
/// leader's log) in parallel with `replicate` (until a majority has it), `apply`, `reply`.
#[derive(Clone, Debug)]
pub(crate) struct Metrics {
    /// Queueing time of a turn's oldest input.
    pub(crate) queue: Histogram,
    /// Writing one group commit to the log's file.
    pub(crate) log_write: Histogram,
    /// Syncing one group commit.
    pub(crate) fsync: Histogram,
    /// From an entry's proposal to the turn in which its leader sees it committed.
    pub(crate) replicate: Histogram,
    /// Applying a turn's committed entries, including the engine batch.
    pub(crate) apply: Histogram,
    /// From a response leaving its lane until it is passed to the network.
    pub(crate) reply: Histogram,
    /// One turn: step, apply, serve.
    pub(crate) lane_turn: Histogram,
    /// Processing a turn's outputs.
    pub(crate) lane_output: Histogram,
    /// From a lane's write to the log thread taking it.
    pub(crate) log_wait: Histogram,
    /// Lanes' writes in one group commit.
    pub(crate) log_group: Histogram,
    /// Bytes written to the log.
    pub(crate) log_bytes: Counter,
    /// Making the engine durable.
    pub(crate) engine_persist: Histogram,
    /// Turns of all lanes.
    pub(crate) turns: Counter,
    /// Requests accepted.
    pub(crate) requests: Counter,
    /// Requests rejected on arrival.
    pub(crate) requests_rejected: Counter,
    /// Responses sent.
    pub(crate) responses: Counter,
    /// Peer messages dropped at a full lane queue.
    pub(crate) peer_dropped: Counter,
    /// Open sessions and in-process callers.
    pub(crate) callers: Gauge<i64, AtomicI64>,
    /// Shards that this node leads.
    pub(crate) leader_replicas: Gauge<i64, AtomicI64>,
    /// Free bytes of the disk.
    pub(crate) disk_free: Gauge<u64, AtomicU64>,
    /// Segments of the log in use.
    pub(crate) log_segments: Gauge<i64, AtomicI64>,
}

/// Times from 2 us to 4 s, doubling.
fn times() -> Histogram {
    Histogram::new((0..22).map(|i| 2e-6 * f64::from(1 << i)))
}

/// Counts from 1 to 32768, doubling.
fn counts() -> Histogram {
    Histogram::new((0..16).map(|i| f64::from(1 << i)))
}

impl Metrics {
    /// Creates the metrics and their registry.
    pub(crate) fn new() -> (Self, Registry) {
        let this = Self {
            queue: times(),
            log_write: times(),
            fsync: times(),
            replicate: times(),
            apply: times(),
            reply: times(),
            lane_turn: times(),
            lane_output: times(),
            log_wait: times(),
            log_group: counts(),
            log_bytes: Counter::default(),
            engine_persist: times(),
            turns: Counter::default(),
            requests: Counter::default(),
            requests_rejected: Counter::default(),
            responses: Counter::default(),
            peer_dropped: Counter::default(),
            callers: Gauge::default(),
            leader_replicas: Gauge::default(),
            disk_free: Gauge::default(),
            log_segments: Gauge::default(),
        };
        let mut r = Registry::with_prefix("atoll");
        let seconds = [
            ("stage_queue", "Queueing time of a lane's oldest input", &this.queue),
            ("stage_log_write", "Writing one group commit to the log's file", &this.log_write),
            ("stage_fsync", "Making one group commit durable", &this.fsync),
            ("stage_replicate", "From proposal to commit, per entry", &this.replicate),
            ("stage_apply", "Applying a turn's committed entries", &this.apply),
            ("stage_reply", "Queueing time of a frame's oldest response", &this.reply),
            ("lane_turn", "One turn of a lane: step, apply, serve", &this.lane_turn),
            ("lane_output", "Processing a turn's outputs", &this.lane_output),
            ("log_wait", "Queueing time of a write before the log thread", &this.log_wait),
            ("engine_persist", "Making the engine durable", &this.engine_persist),
        ];
        for (name, help, metric) in seconds {
            let unit = prometheus_client::registry::Unit::Seconds;
            r.register_with_unit(name, help, unit, metric.clone());
        }
        r.register("log_group_writes", "Writes in one group commit", this.log_group.clone());
        let counters = [
            ("log_bytes", "Bytes written to the log", &this.log_bytes),
            ("turns", "Turns of all lanes", &this.turns),
            ("requests", "Requests accepted", &this.requests),
            ("requests_rejected", "Requests rejected on arrival", &this.requests_rejected),
            ("responses", "Responses sent", &this.responses),
            // Deprecated names.
            ("calls", "Requests accepted", &this.requests),
            ("calls_refused", "Requests rejected on arrival", &this.requests_rejected),
            ("answers", "Responses sent", &this.responses),
            ("peer_dropped", "Peer messages dropped at a full lane queue", &this.peer_dropped),
        ];
        for (name, help, metric) in counters {
            r.register(name, help, metric.clone());
        }
        for name in ["callers", "origins"] {
            r.register(name, "Open sessions and in-process callers", this.callers.clone());
        }
        for name in ["leader_replicas", "leading"] {
            r.register(name, "Shards led by this node", this.leader_replicas.clone());
        }
        r.register("disk_free_bytes", "Free bytes of the disk", this.disk_free.clone());
        r.register("log_segments", "Log segments in use", this.log_segments.clone());
        (this, r)
    }
}

/// Observes a duration in seconds.
pub(crate) fn observe(histogram: &Histogram, took: Duration) {
    histogram.observe(took.as_secs_f64());
}
