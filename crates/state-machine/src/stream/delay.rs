//! When a delayed message is due, also if the leaders' clocks were wrong.
//!
//! A message is due its delay after it was sent. If the clock shows a time before it was sent,
//! either that clock was ahead or this one is behind. The message then waits its whole delay from
//! now, which is enough in both cases. At the end it is checked again, since a clock that was
//! behind may have jumped forward.

use atoll_base::Timestamp;

use super::consumer::State;
use crate::counters::FormatRules;

/// The delay of one message.
#[derive(Clone, Copy, Debug)]
pub(super) struct Delay {
    pub(super) sent: Timestamp,
    pub(super) length_ms: u64,
}

impl Delay {
    /// The state of the message if it begins to wait now.
    pub(super) fn start(self, now: Timestamp, rules: FormatRules) -> State {
        let since = self.sent.min(now);
        let due = Timestamp(since.0.saturating_add(self.length_ms));
        match due > now {
            true => State::Delayed { due, since: (rules >= FormatRules::Format3).then_some(since) },
            false => State::Ready,
        }
    }

    /// The state of the message after it has waited until its due time.
    pub(super) fn end(self, now: Timestamp, rules: FormatRules) -> State {
        if self.sent > now { State::Ready } else { self.start(now, rules) }
    }
}
