//! How many shards of a lane are written at the same time.

use std::time::Duration;

use atoll_base::Time;

use crate::knobs;

/// Counts the shards that propose in the current heartbeat interval and in the one before.
#[derive(Default)]
pub(crate) struct Activity {
    /// The number of the current interval.
    interval: u64,
    current: usize,
    previous: usize,
    /// See `Lane::assume_busy`.
    pub(crate) is_assumed_busy: bool,
}

impl Activity {
    /// Counts a proposal of a shard, whose last one was in the interval `counted_in`. Returns
    /// whether the lane is busy.
    pub(crate) fn on_proposal(
        &mut self,
        counted_in: &mut Option<u64>,
        now: Time,
        length: Duration,
    ) -> bool {
        let interval = now.0 / length.as_nanos() as u64;
        if interval != self.interval {
            let previous = if interval == self.interval + 1 { self.current } else { 0 };
            *self = Self { interval, current: 0, previous, ..*self };
        }
        self.current += usize::from(counted_in.replace(interval) != Some(interval));
        self.current.max(self.previous) >= knobs::busy_shards() || self.is_assumed_busy
    }
}
