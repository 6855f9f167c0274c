//! The requests of the last five minutes, as the plots show them.
//!
//! Each node keeps only its own counts, in memory, and a sample has the sums of the nodes that
//! respond. The count of a past interval falls only when a node is lost, so the plot keeps the
//! highest one that it has seen.

use std::collections::BTreeMap;

use atoll_client::Traffic;
use atoll_cluster::usage::TRAFFIC_INTERVAL_SECONDS;
use serde_json::{Value, json};

/// The intervals that the plots show: five minutes.
const POINTS: u64 = 60;

/// Counts of requests, by interval and the upper bound of their microseconds.
#[derive(Default)]
pub(super) struct Plot(BTreeMap<(u64, u64), u64>);

impl Plot {
    /// Adds a sample that was taken in the interval `current`.
    pub(super) fn add(&mut self, sample: &[Traffic], current: u64) {
        for it in sample {
            let count = self.0.entry((it.interval, it.micros)).or_default();
            *count = it.requests.max(*count);
        }
        let shown = current.saturating_sub(POINTS)..=current;
        self.0.retain(|(interval, _), _| shown.contains(interval));
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Requests per second and their 99th percentile, for each interval before `current`.
    pub(super) fn to_json(&self, current: u64) -> Value {
        let point = |interval: u64| {
            let counts = || self.0.range((interval, 0)..=(interval, u64::MAX));
            let total = counts().fold(0.0, |sum, (_, count)| sum + *count as f64);
            let mut faster = 0.0;
            let p99 = counts().find(|(_, count)| {
                faster += **count as f64;
                faster >= 0.99 * total
            });
            let rate = total / TRAFFIC_INTERVAL_SECONDS as f64;
            let p99_ms = p99.map(|((_, micros), _)| *micros as f64 / 1000.0);
            json!({ "requests": rate, "p99_ms": p99_ms })
        };
        (current.saturating_sub(POINTS)..current).map(point).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plot_has_the_rate_and_p99_of_each_finished_interval() {
        let counts = [(98, 500, 985), (98, 2_000, 10), (98, 90_000, 5), (100, 500, 1)];
        let mut plot = Plot::default();
        plot.add(&counts.map(|(at, micros, n)| Traffic::new(at, micros, n)), 100);
        let points = plot.to_json(100);
        assert_eq!(points[58], json!({ "requests": 200.0, "p99_ms": 2.0 }));
        assert_eq!((&points[59]["p99_ms"], &points[60]), (&Value::Null, &Value::Null));
    }

    #[test]
    fn counts_of_a_lost_node_stay_until_they_are_old() {
        let mut plot = Plot::default();
        plot.add(&[Traffic::new(99, 500, 100)], 100);
        plot.add(&[Traffic::new(99, 500, 1), Traffic::new(9999, 500, 1)], 100);
        assert_eq!(plot.to_json(100)[59]["requests"], 20.0);
        plot.add(&[], 160);
        assert!(plot.is_empty());
    }
}
