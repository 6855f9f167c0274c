//! Metrics of the streams in shards that this node leads. Lanes report them with their Raft
//! counters.

use std::collections::BTreeMap;
use std::sync::Mutex;

use atoll_api::ConsumerInfo;
use atoll_base::{LaneId, Timestamp};
use atoll_node::StreamReport;
use atoll_state_machine::stream::ConsumerHealth;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::gauge::ConstGauge;

use crate::driver::catalog::CatalogView;
use crate::mutex::lock;

/// Limit on reported streams, since each adds lines to every scrape.
const STREAMS_MAX: usize = 1000;

/// The last report of each lane.
#[derive(Debug, Default)]
pub struct StreamStats {
    lanes: Mutex<BTreeMap<LaneId, Vec<StreamReport>>>,
}

type Labels = Vec<(&'static str, String)>;

impl StreamStats {
    /// Stores a lane's report.
    pub(crate) fn report(&self, lane: LaneId, streams: Vec<StreamReport>) {
        lock(&self.lanes).insert(lane, streams);
    }

    /// The streams that are reported. Thousands of buckets must not displace a queue.
    fn reported(&self) -> Vec<StreamReport> {
        let lanes = lock(&self.lanes);
        let mut all = Vec::from_iter(lanes.values().flatten());
        all.sort_by_key(|it| (it.dead_letters == 0, it.info.consumers.is_empty()));
        all.into_iter().take(STREAMS_MAX).cloned().collect()
    }

    /// Writes the metrics. The catalog names the keyspaces.
    pub fn encode(
        &self,
        encoder: &mut DescriptorEncoder<'_>,
        catalog: &CatalogView,
        Timestamp(now): Timestamp,
    ) -> Result<(), std::fmt::Error> {
        let all = self.reported();
        if all.is_empty() {
            return Ok(());
        }
        let labels = |stream: &StreamReport| -> Labels {
            let keyspace = catalog.with(|c| c.keyspace_name(stream.keyspace).map(str::to_owned));
            vec![("keyspace", keyspace.unwrap_or_default()), ("stream", text(&stream.name))]
        };
        type OfStream = fn(&StreamReport, u64) -> u64;
        let of_streams: [(_, _, OfStream); 7] = [
            ("stream_messages", "Retained messages", |s, _| s.messages),
            ("stream_bytes", "Bytes of retained messages", |s, _| s.info.bytes),
            ("stream_oldest_seconds", "Age of the oldest message", |s, now| {
                seconds_since(s.info.oldest, now)
            }),
            ("stream_schedules_blocked", "Schedules that have no room to publish", |s, _| {
                s.blocked_schedules
            }),
            ("stream_schedule_skips", "Occurrences that schedules have left out", |s, _| {
                s.skipped_occurrences
            }),
            ("stream_dead_letters", "Messages that have used up their tries", |s, _| {
                s.dead_letters
            }),
            ("stream_stalled_seconds", "Longest time without progress of a consumer", |s, _| {
                s.stalled_seconds
            }),
        ];
        for (name, help, value) in of_streams {
            let values = all.iter().map(|stream| (labels(stream), value(stream, now)));
            family(encoder, (name, help), values)?;
        }
        type OfConsumer = fn(&ConsumerInfo, &StreamReport) -> u64;
        let of_consumers: [(_, _, OfConsumer); 6] = [
            ("stream_waiting", "Messages waiting for delivery", |c, _| c.waiting),
            ("stream_held", "Messages delivered and not yet acknowledged", |c, _| c.held),
            ("stream_workers", "Workers of a consumer", |c, _| c.workers),
            ("stream_failures", "Failed deliveries of a consumer", |c, _| c.failures),
            ("stream_lost", "Messages removed before they were acknowledged", |c, _| c.lost),
            ("stream_paused", "1 if a consumer is paused", |c, s| {
                s.paused.binary_search(&c.name).is_ok().into()
            }),
        ];
        for (name, help, value) in of_consumers {
            let labels = &labels;
            // A gap in the series is better than a wrong value.
            let known = all.iter().filter(|it| it.is_counted || name != "stream_waiting");
            let values = known.flat_map(|stream| {
                stream.info.consumers.iter().map(move |consumer| {
                    let mut labels = labels(stream);
                    labels.push(("consumer", text(&consumer.name)));
                    (labels, value(consumer, stream))
                })
            });
            family(encoder, (name, help), values)?;
        }
        type OfHealth = fn(&ConsumerHealth, u64) -> u64;
        let of_health: [(_, _, OfHealth); 3] = [
            ("stream_finished", "Messages that a consumer has acknowledged", |it, _| {
                it.acknowledged
            }),
            ("stream_oldest_due_seconds", "Wait of the oldest due message", |it, now| {
                seconds_since(it.due_since, now)
            }),
            ("stream_oldest_held_seconds", "Time of the longest job in progress", |it, now| {
                seconds_since(it.held_since, now)
            }),
        ];
        for (name, help, value) in of_health {
            let labels = &labels;
            let values = all.iter().flat_map(|stream| {
                stream.info.consumers.iter().zip(&stream.health).map(move |(consumer, health)| {
                    let mut labels = labels(stream);
                    labels.push(("consumer", text(&consumer.name)));
                    (labels, value(health, now))
                })
            });
            family(encoder, (name, help), values)?;
        }
        Ok(())
    }
}

fn seconds_since(time: Option<Timestamp>, now_ms: u64) -> u64 {
    time.map_or(0, |at| now_ms.saturating_sub(at.0) / 1000)
}

fn text(name: &[u8]) -> String {
    name.escape_ascii().to_string()
}

/// Encodes the samples of one metric.
pub fn family(
    encoder: &mut DescriptorEncoder<'_>,
    (name, help): (&str, &str),
    values: impl Iterator<Item = (Labels, u64)>,
) -> Result<(), std::fmt::Error> {
    let mut family = encoder.encode_descriptor(name, help, None, MetricType::Gauge)?;
    for (labels, value) in values {
        let value = i64::try_from(value).unwrap_or(i64::MAX);
        ConstGauge::new(value).encode(family.encode_family(&labels)?)?;
    }
    Ok(())
}
