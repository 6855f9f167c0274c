//! Measures the rates and the stored bytes of a replica. Nothing here is replicated or persisted.

use std::ops::Bound;
use std::time::Duration;

use atoll_base::{ShardId, Time};
use atoll_cluster::usage::ReplicaUsage;
use atoll_state_machine::snapshot::TreeSpan;
use atoll_storage::engine::borrowed;
use atoll_storage::{Direction, Engine};

use crate::knobs;

/// Besides [`knobs::count_bytes`], a lane counts this many times what it has written, up to a limit
/// per step. Otherwise a count would never reach the end of a shard that is being loaded, and the
/// shard would not split.
pub(crate) const COUNT_PER_WRITTEN: u64 = 4;
pub(crate) const COUNT_BYTES_MAX: u64 = 16 << 20;
pub(crate) const COUNT_PAUSE: Duration = Duration::from_millis(10);
/// The fixed cost of a page and of a key, charged against `knobs::count_bytes`.
pub(crate) const PAGE_COST: u64 = 4 << 10;
pub(crate) const KEY_COST: u64 = 64;

/// The time constant of the moving averages, in milliseconds.
const AVERAGE_MS: u128 = 4_000;

/// Counts since the last measurement, and their exponential moving averages.
#[derive(Default)]
pub(crate) struct Meter {
    pub(crate) reads: u64,
    pub(crate) local_reads: u64,
    pub(crate) writes: u64,
    pub(crate) written_bytes: u64,
    /// The rates of the four counts above, in thousandths per second.
    rates: [u64; 4],
    measured_at: Option<Time>,
}

impl Meter {
    /// Adds the counts to the averages. The first call only starts the clock.
    pub(crate) fn measure(&mut self, shard: ShardId, now: Time) -> ReplicaUsage {
        let counts = [self.reads, self.local_reads, self.writes, self.written_bytes];
        let mut rates = self.rates;
        if let Some(at) = self.measured_at {
            for (rate, count) in rates.iter_mut().zip(counts) {
                let sum = u128::from(*rate) * AVERAGE_MS + u128::from(count) * 1_000_000;
                *rate = (sum / (AVERAGE_MS + now.since(at).as_millis())) as u64;
            }
        }
        *self = Self { rates, measured_at: Some(now), ..Self::default() };
        let mut usage = ReplicaUsage::default();
        usage.shard = shard;
        [usage.reads, usage.local_reads, usage.writes, usage.written_bytes] =
            rates.map(|rate| rate.saturating_add(500) / 1000);
        usage
    }
}

/// A count of the bytes in a span of the engine, page by page. It holds no read view.
pub(crate) struct SpanCount {
    /// What is not counted yet; `None` when all is.
    left: Option<TreeSpan>,
    pub(crate) bytes: u64,
}

impl SpanCount {
    pub(crate) fn new(span: Option<TreeSpan>) -> Self {
        Self { left: span, bytes: 0 }
    }

    pub(crate) fn is_done(&self) -> bool {
        self.left.is_none()
    }

    /// Counts one more page and returns its cost; `None` at the end, or if it can't be read.
    pub(crate) fn count_page(&mut self, engine: &dyn Engine) -> Option<u64> {
        let ((tree, span), view) = (self.left.take()?, engine.view());
        let mut cost = PAGE_COST;
        for pair in view.scan_heads(tree, borrowed(&span), Direction::Forward) {
            let (key, head) = pair.ok()?;
            self.bytes += (key.len() + head.value_len) as u64;
            cost += (key.len() + head.bytes.len()) as u64 + KEY_COST;
            if cost >= knobs::count_bytes() {
                self.left = Some((tree, (Bound::Excluded(key), span.1.clone())));
                break;
            }
        }
        Some(cost)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rate_does_not_depend_on_how_often_it_is_read() {
        for step_ms in [50, 2_000] {
            let mut meter = Meter::default();
            let mut after = |seconds: std::ops::Range<u64>, per_second: u64| {
                let times = (seconds.start * 1000..seconds.end * 1000).step_by(step_ms as usize);
                let rates = times.map(|ms| {
                    meter.writes += per_second * step_ms / 1000;
                    meter.measure(ShardId(2), Time::from_millis(ms)).writes
                });
                rates.fold(0, |_, last| last)
            };
            assert!((970..=1000).contains(&after(0..20, 1000)));
            assert_eq!(after(20..80, 0), 0);
        }
    }
}
