//! Keeps the log for a replica that lags, until it has caught up (REGION-5).
//!
//! Without these entries it would need a snapshot, and during writes another one after that.
//! All shards of a node share the segments of its log, so the limits count those.
//!
//! * **CATCH-UP-3** Writers are slowed down before the log outgrows its limit, but only for a replica
//!   that makes progress, and not for read replicas alone.

use std::collections::VecDeque;
use std::time::Duration;

use atoll_base::{LogIndex, Time, injected_bug};

use crate::knobs;

/// A receiver that shows no progress for this long has failed.
pub(crate) const IDLE_MAX: Duration = Duration::from_secs(30);
/// The slowest installation that is waited for, in bytes per second.
const INSTALL_RATE_MIN: u64 = 2 << 20;

/// How long a receiver may be silent after it has fetched this many bytes.
pub(crate) fn silence_max(fetched_bytes: u64) -> Duration {
    IDLE_MAX + Duration::from_secs(fetched_bytes / INSTALL_RATE_MIN)
}

/// The entries that one receiver needs.
pub(crate) struct LogHold {
    first: LogIndex,
    /// The receiver counts as failed from then on, unless it makes progress.
    pub(crate) until: Time,
    /// For each segment that is kept, the last index in it or before it.
    segments: VecDeque<LogIndex>,
    /// How many further segments the receiver has passed.
    released: usize,
    pub(crate) is_over_budget: bool,
}

impl LogHold {
    /// Holds the entries after a snapshot's last one.
    pub(crate) fn after(index: LogIndex, until: Time) -> Self {
        let (first, segments) = (index.next(), VecDeque::new());
        Self { first, until, segments, released: 0, is_over_budget: false }
    }

    /// The first entry to keep; `None` if the budget has run out.
    pub(crate) fn first(&self) -> Option<LogIndex> {
        (!self.is_over_budget && !injected_bug!(LogNotHeld)).then_some(self.first)
    }

    /// The receiver has all entries before `first`.
    pub(crate) fn advance(&mut self, first: LogIndex, now: Time) {
        if first > self.first {
            (self.first, self.until) = (first, now.after(IDLE_MAX));
            let before = self.segments.len();
            self.segments.retain(|last| *last >= first);
            self.released += before - self.segments.len();
        }
    }

    /// The receiver is still expected.
    pub(crate) fn renew(&mut self, now: Time) {
        self.until = self.until.max(now.after(IDLE_MAX));
    }

    /// How many segments it keeps from being recycled.
    pub(crate) fn segments(&self) -> usize {
        if self.is_over_budget { 0 } else { self.segments.len() }
    }

    /// Whether a log that begins at `first` lacks some of the entries.
    pub(crate) fn is_cut(&self, first: LogIndex) -> bool {
        first > self.first
    }

    /// How much writers must be slowed down, in percent. Segments that the receiver has passed count
    /// by half. Otherwise writers would settle at its speed, and it would never reach them.
    pub(crate) fn pressure(&self, budget: usize) -> u8 {
        let (used, half) = (self.segments.len() + self.released / 2, knobs::extra_segments() / 2);
        let percent = (used.saturating_sub(budget + half) * 100 / half).min(100) as u8;
        if self.is_over_budget { 0 } else { percent }
    }

    /// The segments that it may keep on a node with this budget.
    pub(crate) fn segments_max(&self, budget: usize, now: Time) -> usize {
        if now < self.until { budget + knobs::extra_segments() } else { budget }
    }

    /// The log has a new segment, and the entries through this index keep old ones.
    pub(crate) fn on_pinned(&mut self, through: LogIndex) {
        if through >= self.first && !self.is_over_budget {
            self.segments.push_back(through);
        }
    }

    /// The log has only so many old segments: it recycles those of a quiet shard all the same (WAL-8).
    pub(crate) fn on_old_segments(&mut self, old_segments: usize) {
        self.segments.drain(..self.segments.len().saturating_sub(old_segments));
    }

    /// Returns whether the hold ends, because it keeps more segments than these.
    pub(crate) fn limit_to(&mut self, segments_max: usize) -> bool {
        let ends = self.segments() > segments_max;
        self.is_over_budget |= ends;
        ends
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn writers_are_slowed_down_until_the_receiver_is_twice_as_fast() {
        let mut hold = LogHold::after(LogIndex(0), Time::ZERO);
        (1..=20).for_each(|through| hold.on_pinned(LogIndex(through)));
        assert_eq!([8, 2, 0].map(|budget| hold.pressure(budget)), [0, 50, 66]);
        (21..=23).for_each(|through| hold.on_pinned(LogIndex(through)));
        hold.advance(LogIndex(7), Time::ZERO);
        assert_eq!(hold.pressure(2), 50);
    }

    #[test]
    fn only_segments_that_the_receiver_needs_count() {
        let mut hold = LogHold::after(LogIndex(10), Time::ZERO);
        [10, 20, 30].into_iter().for_each(|through| hold.on_pinned(LogIndex(through)));
        hold.advance(LogIndex(21), Time::ZERO);
        hold.on_pinned(LogIndex(30));
        assert_eq!((hold.limit_to(2), hold.first()), (false, Some(LogIndex(21))));
        hold.on_pinned(LogIndex(30));
        assert_eq!((hold.limit_to(2), hold.limit_to(2), hold.first()), (true, false, None));
    }
}
