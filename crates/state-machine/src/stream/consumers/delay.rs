//! When a delayed message is due, also if the leaders' clocks were wrong.
//!
//! A message is due its delay after it was sent. If the clock shows a time before it was sent,
//! either that clock was ahead or this one is behind. The message then waits its whole delay from
//! now, which is enough in both cases. At the end it is checked again, since a clock that was
//! behind may have jumped forward.

use atoll_base::{Feature, Timestamp};

use crate::counters::FormatRules;
use crate::step::Step;

/// The present time, as an interval. Its ends differ only after the clocks have jumped, while it is
/// unknown which time is right. A wait begins at the latest time and ends by the earliest, so that
/// it is never too short.
#[derive(Clone, Copy, Default, Debug)]
pub struct Now {
    /// The earliest that the true time may be.
    pub earliest: Timestamp,
    /// The stamp of the entry, or the leader's clock in a query.
    pub latest: Timestamp,
}

/// The delay of one message.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub(crate) struct Delay {
    pub(crate) sent: Timestamp,
    pub(crate) length_ms: u64,
}

/// The wait of a deferred message for its due time.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Wait {
    pub(crate) delay: Delay,
    pub(crate) since: Timestamp,
}

/// The milliseconds between a failure and the next try.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Pause {
    /// The default. It may end early if the clocks jump, since an early retry does no harm.
    Backoff(u64),
    /// A worker has asked for it, so it never ends early.
    Named(u64),
}

impl Pause {
    pub(crate) fn ms(self) -> u64 {
        let (Self::Backoff(ms) | Self::Named(ms)) = self;
        ms
    }

    /// The delay of the message if the pause begins now.
    pub(crate) fn begin(self, now: Now, rules: FormatRules) -> Delay {
        let is_early = matches!(self, Self::Backoff(_)) && rules.has(Feature::EarlyBackoffs);
        Delay { sent: if is_early { now.earliest } else { now.latest }, length_ms: self.ms() }
    }
}

impl Wait {
    pub(crate) fn due(self) -> Timestamp {
        Timestamp(self.since.0.saturating_add(self.delay.length_ms))
    }

    /// Checks a wait that is over, or that began after `now` because the clock has gone back.
    /// Returns the new wait, or `None` if the message is due.
    pub(crate) fn next(self, now: Now) -> Option<Self> {
        let is_over = self.due() <= now.earliest && self.delay.sent > now.latest;
        self.delay.wait(now).filter(|_| !is_over)
    }
}

impl Delay {
    /// The earliest time of an entry at which the message is due; `None` if it has no delay.
    pub(crate) fn due(self) -> Option<Timestamp> {
        (self.length_ms > 0).then(|| Timestamp(self.sent.0.saturating_add(self.length_ms)))
    }

    /// When the delay has ended, if it is over at `now`.
    pub(crate) fn ended_at(self, now: Now) -> Timestamp {
        Timestamp(self.sent.0.saturating_add(self.length_ms)).min(now.latest)
    }

    /// The wait of the message if it begins now; `None` if the message is due.
    pub(crate) fn wait(self, now: Now) -> Option<Wait> {
        let wait = Wait { delay: self, since: self.sent.min(now.latest) };
        (self.length_ms > 0 && wait.due() > now.earliest).then_some(wait)
    }
}

impl Now {
    pub(crate) fn of(step: &Step<'_, '_>) -> Self {
        Self { earliest: step.expiry_time, latest: step.clock }
    }
}
