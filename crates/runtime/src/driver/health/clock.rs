//! The node's clocks.

use std::time::{Instant, SystemTime, UNIX_EPOCH};

use atoll_base::{Time, Timestamp};

/// A monotonic clock that starts with the node, and the wall clock.
#[derive(Clone, Copy, Debug)]
pub struct Clock {
    start: Instant,
}

impl Clock {
    pub(crate) fn new() -> Self {
        Self { start: Instant::now() }
    }

    /// Nanoseconds since the node started.
    pub(crate) fn now(&self) -> Time {
        self.at(Instant::now())
    }

    /// Converts an instant to the node's time.
    pub fn at(&self, instant: Instant) -> Time {
        Time::ZERO.after(instant - self.start)
    }

    /// The inverse of [`Self::at`]; `None` for a time that never comes.
    pub(crate) fn instant(&self, time: Time) -> Option<Instant> {
        self.start.checked_add(time.since(Time::ZERO))
    }

    /// Wall-clock time; zero if the clock is before 1970.
    pub fn wall() -> Timestamp {
        let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        Timestamp(u64::try_from(since.as_millis()).unwrap_or(u64::MAX))
    }
}
