//! A short delay of new writes, so that a snapshot of several shards finds a moment without any.

use std::time::Duration;

use atoll_base::{Code, Failure, Retry, Time};
use atoll_cluster::request::WRITES_DELAYED_MAX;

/// Writes are delayed for at most `1 / SHARE` of the time.
const SHARE: u32 = 5;

/// A rate-limited delay of new writes.
#[derive(Default)]
pub(crate) struct WriteDelay {
    until: Option<Time>,
    began_at: Time,
    /// The earliest start of the next delay.
    free_at: Time,
}

impl WriteDelay {
    pub(crate) fn is_on(&self, now: Time) -> bool {
        self.until.is_some_and(|until| until > now)
    }

    /// The end of the delay, until `end_old` clears it.
    pub(crate) fn until(&self) -> Option<Time> {
        self.until
    }

    /// Clears an expired delay.
    pub(crate) fn end_old(&mut self, now: Time) {
        self.until.take_if(|until| *until <= now);
    }

    /// Begins a delay, or ends it with a time of zero.
    pub(crate) fn set(&mut self, time: Duration, now: Time) -> Result<(), Failure> {
        if time.is_zero() {
            if let Some(until) = self.until.as_mut().filter(|until| **until > now) {
                // Only the time that was used counts against the share.
                self.free_at = self.began_at.after(now.since(self.began_at) * SHARE);
                *until = now;
            }
            return Ok(());
        }
        if time > WRITES_DELAYED_MAX {
            let text = format!("writes are delayed by {time:?}, limit {WRITES_DELAYED_MAX:?}");
            return Err(Failure::new(Code::InvalidArgument, text));
        }
        if self.is_on(now) {
            return Ok(());
        }
        if now < self.free_at {
            let failure = Failure::new(Code::Overloaded, "writes were delayed a moment ago");
            return Err(failure.with_retry(Retry::After(self.free_at.since(now))));
        }
        (self.began_at, self.until) = (now, Some(now.after(time)));
        self.free_at = now.after(time * SHARE);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delays_are_short_and_seldom() {
        let (at, ms) = (Time::from_millis, Duration::from_millis);
        let mut delay = WriteDelay::default();
        assert!(delay.set(ms(2001), at(0)).is_err());
        delay.set(ms(20), at(0)).unwrap();
        assert!(delay.is_on(at(19)) && !delay.is_on(at(20)));
        assert_eq!(delay.set(ms(20), at(99)).unwrap_err().code, Code::Overloaded);
        delay.set(ms(2000), at(100)).unwrap();
        delay.set(Duration::ZERO, at(101)).unwrap();
        assert!(!delay.is_on(at(101)));
        assert_eq!(delay.set(ms(20), at(102)).unwrap_err().retry, Retry::After(ms(3)));
        delay.set(ms(20), at(105)).unwrap();
    }
}
