//! A verdict that changes only for a lasting reason.

use std::time::Duration;

use atoll_base::Time;

/// For how long another value must be observed.
const DELAY: Duration = Duration::from_secs(1);

/// A value that ignores brief changes.
#[derive(Debug)]
pub(super) struct Steady<T> {
    value: T,
    /// The other value of the last observations, and the time of the first one.
    next: Option<(T, Time)>,
}

impl<T: Copy + PartialEq> Steady<T> {
    pub(super) fn new(value: T) -> Self {
        Self { value, next: None }
    }

    pub(super) fn get(&self) -> T {
        self.value
    }

    /// Takes an observation, and returns the steady value.
    pub(super) fn follow(&mut self, now: Time, observed: T) -> T {
        let since = self.next.filter(|(next, _)| *next == observed).map_or(now, |(_, since)| since);
        if now.since(since) >= DELAY {
            self.value = observed;
        }
        self.next = (observed != self.value).then_some((observed, since));
        self.value
    }
}
