//! Keeps the log after a snapshot until its receiver has caught up (REGION-5).
//!
//! Without these entries the receiver would need another snapshot, and during writes another one.
//! All shards of a node share the segments of its log, so the budget counts those.

use std::collections::VecDeque;
use std::time::Duration;

use atoll_base::{LogIndex, Time, injected_bug};

/// The segments that a hold may keep, beyond the eight after which other entries are cut.
pub(crate) const SEGMENTS_HELD_MAX: usize = 24;
/// A receiver that shows no progress for this long has failed.
const IDLE_MAX: Duration = Duration::from_secs(30);
/// The slowest installation that is waited for, in bytes per second.
const INSTALL_RATE_MIN: u64 = 2 << 20;

/// How long a receiver may be silent after it has fetched this many bytes.
pub(crate) fn silence_max(fetched_bytes: u64) -> Duration {
    IDLE_MAX + Duration::from_secs(fetched_bytes / INSTALL_RATE_MIN)
}

/// The entries that one receiver needs.
pub(crate) struct LogHold {
    first: LogIndex,
    /// The hold ends then, unless the receiver makes progress.
    pub(crate) until: Time,
    /// For each segment that is kept, the last index in it or before it.
    segments: VecDeque<LogIndex>,
    pub(crate) is_over_budget: bool,
}

impl LogHold {
    /// Holds the entries after a snapshot's last one.
    pub(crate) fn after(index: LogIndex, until: Time) -> Self {
        Self { first: index.next(), until, segments: VecDeque::new(), is_over_budget: false }
    }

    /// The first entry to keep; `None` if the budget has run out.
    pub(crate) fn first(&self) -> Option<LogIndex> {
        (!self.is_over_budget && !injected_bug!(LogNotHeld)).then_some(self.first)
    }

    /// The receiver has all entries before `first`.
    pub(crate) fn advance(&mut self, first: LogIndex, now: Time) {
        if first > self.first {
            (self.first, self.until) = (first, now.after(IDLE_MAX));
            self.segments.retain(|last| *last >= first);
        }
    }

    /// The log begins at `first` now, for a limit of its own. Returns whether that ends the hold.
    pub(crate) fn on_cut(&mut self, first: LogIndex) -> bool {
        first > self.first && !std::mem::replace(&mut self.is_over_budget, true)
    }

    /// The log has a new segment, and the entries through this index keep old ones. Returns whether
    /// the budget runs out by that.
    pub(crate) fn on_pinned(&mut self, through: LogIndex, segments_max: usize) -> bool {
        if through < self.first || self.is_over_budget {
            return false;
        }
        self.segments.push_back(through);
        self.is_over_budget = self.segments.len() > segments_max;
        self.is_over_budget
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cut_into_held_entries_ends_the_hold_once() {
        let mut hold = LogHold::after(LogIndex(10), Time::ZERO);
        assert_eq!([11, 12, 13].map(|first| hold.on_cut(LogIndex(first))), [false, true, false]);
        assert_eq!(hold.first(), None);
    }

    #[test]
    fn only_segments_that_the_receiver_needs_count() {
        let mut hold = LogHold::after(LogIndex(10), Time::ZERO);
        assert!(![10, 20, 30].iter().any(|through| hold.on_pinned(LogIndex(*through), 2)));
        hold.advance(LogIndex(21), Time::ZERO);
        assert!(!hold.on_pinned(LogIndex(30), 2));
        assert_eq!(hold.first(), Some(LogIndex(21)));
        assert!(hold.on_pinned(LogIndex(30), 2));
        assert_eq!(hold.first(), None);
    }
}
