//! When a delayed message is due, also if the leaders' clocks were wrong.
//!
//! A message is due its delay after it was sent. If the clock shows a time before it was sent,
//! either that clock was ahead or this one is behind. The message then waits its whole delay from
//! now, which is enough in both cases. At the end it is checked again, since a clock that was
//! behind may have jumped forward.

use atoll_base::Timestamp;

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

impl Wait {
    pub(crate) fn due(self) -> Timestamp {
        Timestamp(self.since.0.saturating_add(self.delay.length_ms))
    }

    /// The wait that follows this one, which is over or began after `now`.
    pub(crate) fn next(self, now: Timestamp) -> Option<Self> {
        let is_over = self.due() <= now && self.delay.sent > now;
        self.delay.wait(now).filter(|_| !is_over)
    }
}

impl Delay {
    /// The wait of the message if it begins now; `None` if the message is due.
    pub(crate) fn wait(self, now: Timestamp) -> Option<Wait> {
        Some(Wait { delay: self, since: self.sent.min(now) }).filter(|wait| wait.due() > now)
    }
}
