//! The histogram `atoll_request_duration_seconds`, by API and call.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, NoLabelSet};
use prometheus_client::metrics::MetricType;
use prometheus_client::registry::Unit;

use super::clients::Api;
use crate::mutex::lock;

/// Buckets double from 64 microseconds to 17 seconds. The last one has no bound.
const FIRST_BOUND_BITS: u32 = 6;
const BUCKETS: usize = 20;
/// Connections are spread over several locks, so that threads rarely meet.
const PARTS: usize = 16;

/// The times of all requests.
#[derive(Clone, Default, Debug)]
pub struct Latencies(Arc<[Mutex<Vec<Histogram>>; PARTS]>);

#[derive(Debug)]
struct Histogram {
    api: Api,
    call: &'static str,
    micros: u64,
    counts: [u64; BUCKETS],
}

impl Latencies {
    /// Adds `count` requests that each `took` so long.
    pub(super) fn observe(
        &self,
        connection: u64,
        (api, call): (Api, &'static str),
        took: Duration,
        count: u64,
    ) {
        let mut all = lock(&self.0[connection as usize % PARTS]);
        // Comparing addresses is faster. Equal names at different addresses are added up later.
        let at = all.iter().position(|it| std::ptr::eq(it.call, call) && it.api == api);
        let at = at.unwrap_or_else(|| {
            all.push(Histogram { api, call, micros: 0, counts: [0; BUCKETS] });
            all.len() - 1
        });
        let micros = took.as_micros() as u64;
        let bucket = (micros.saturating_sub(1) >> FIRST_BOUND_BITS).bit_width();
        all[at].micros += micros * count;
        all[at].counts[(bucket as usize).min(BUCKETS - 1)] += count;
    }
}

impl Collector for Latencies {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> std::fmt::Result {
        let mut sums = BTreeMap::<_, (u64, [u64; BUCKETS])>::new();
        for part in self.0.iter() {
            for it in lock(part).iter() {
                let (micros, counts) = sums.entry((it.api, it.call)).or_default();
                *micros += it.micros;
                counts.iter_mut().zip(it.counts).for_each(|(sum, count)| *sum += count);
            }
        }
        let (name, help) = ("request_duration", "Time of clients' requests in this node");
        let mut family =
            encoder.encode_descriptor(name, help, Some(&Unit::Seconds), MetricType::Histogram)?;
        let bound = |at: usize| match at + 1 {
            BUCKETS => f64::INFINITY,
            _ => (1_u64 << FIRST_BOUND_BITS << at) as f64 / 1e6,
        };
        for ((api, call), (micros, counts)) in sums {
            let buckets: Vec<_> = (0..).map(bound).zip(counts).collect();
            let labels = [("api", api.name()), ("call", call)];
            let (sum, count) = (micros as f64 / 1e6, counts.iter().sum());
            family
                .encode_family(&labels)?
                .encode_histogram::<NoLabelSet>(sum, count, &buckets, None)?;
        }
        Ok(())
    }
}
