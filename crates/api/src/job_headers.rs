//! The headers by which a publisher tells runners about a job: see `docs/formats/job-outcomes.md`.
//! Shards store them like any other header.

use std::str::FromStr;
use std::time::Duration;

use atoll_base::backoff::doubled;
use atoll_base::{Code, Failure};
use bytes::Bytes;

use crate::message::{DELAY_MS_MAX, Header, Message, NewMessage};

const TRIES: &str = "atoll-tries";
const BACKOFF: &str = "atoll-backoff";
const KEEP: &str = "atoll-keep";
const JOIN: &str = "atoll-join";
/// The number of jobs that the last job of a join has waited for.
pub const JOIN_JOBS_HEADER: &str = "atoll-join-jobs";
/// The number of those that have died or were cancelled.
pub const JOIN_DEAD_HEADER: &str = "atoll-join-dead";

/// The pause after a job's failure. The default is 1 second, doubled up to an hour.
#[derive(Clone, Copy, PartialEq, Debug)]
pub struct Backoff {
    /// The pause after the first failure. It doubles with each further one.
    pub first: Duration,
    /// The longest pause.
    pub max: Duration,
    /// From 0 to 1: a random part of each pause, up to this one, is left out.
    pub jitter: f64,
}

/// What the last job of a join learns about the others.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Joined {
    /// Their number.
    pub jobs: u64,
    /// How many of them have died or were cancelled.
    pub dead: u64,
}

/// The place of a job in a join.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct JoinMember {
    /// The stream of the join's last job.
    pub last_stream: Bytes,
    /// Tells this join from all others.
    pub run: u128,
    /// The job's number in the join.
    pub number: u64,
}

impl Default for Backoff {
    fn default() -> Self {
        Self { first: Duration::from_secs(1), max: Duration::from_secs(3600), jitter: 0.0 }
    }
}

impl Backoff {
    /// Checks the ranges of the fields.
    ///
    /// # Errors
    /// `InvalidArgument` if `max` is below `first` or above 366 days, or `jitter` is not in 0 to 1.
    pub fn check(&self) -> Result<(), Failure> {
        let Self { first, max, jitter } = *self;
        let text = if max < first || max > Duration::from_millis(DELAY_MS_MAX) {
            format!(
                "the max of a backoff is {max:?}, but must be from its first {first:?} to 366 days"
            )
        } else if !(0.0..=1.0).contains(&jitter) {
            format!("the jitter of a backoff is {jitter}, but must be from 0 to 1")
        } else {
            return Ok(());
        };
        Err(Failure::new(Code::InvalidArgument, text))
    }

    /// The pause of a job that had so many failures before this one. `random` chooses the jitter.
    #[doc(hidden)]
    #[must_use]
    pub fn pause(&self, earlier_failures: u64, random: u32) -> Duration {
        let whole = doubled(self.first, earlier_failures.try_into().unwrap_or(u32::MAX), self.max);
        whole.mul_f64(1.0 - self.jitter * f64::from(random) / f64::from(u32::MAX))
    }
}

impl NewMessage {
    /// Gives the job its own tries, in place of those of the runner. 0 means no limit.
    #[must_use]
    pub fn with_tries(self, tries: u64) -> Self {
        self.with_header(TRIES, tries.to_string())
    }

    /// Gives the job its own backoff, in place of that of the runner. Runners ignore one that fails
    /// [`Backoff::check`].
    #[must_use]
    pub fn with_backoff(self, Backoff { first, max, jitter }: Backoff) -> Self {
        self.with_header(BACKOFF, format!("{},{},{jitter}", first.as_millis(), max.as_millis()))
    }

    #[doc(hidden)]
    #[must_use]
    pub fn with_outcome(self, name: &[u8], keep_ms: u64) -> Self {
        self.with_header(KEEP, [format!("{keep_ms}:").as_bytes(), name].concat())
    }

    #[doc(hidden)]
    #[must_use]
    pub fn in_join(self, JoinMember { last_stream, run, number }: &JoinMember) -> Self {
        self.with_header(JOIN, [format!("{run:032x}/{number}:").as_bytes(), last_stream].concat())
    }

    #[doc(hidden)]
    #[must_use]
    pub fn with_header(mut self, name: &'static str, value: impl Into<Bytes>) -> Self {
        self.headers.retain(|(other, _)| other != name);
        self.headers.push((name.into(), value.into()));
        self
    }
}

impl Message {
    /// The span of its publisher, from the header `traceparent` of W3C Trace Context.
    #[must_use]
    pub fn traceparent(&self) -> Option<&str> {
        text_of(&self.headers, "traceparent")
    }

    /// What it learns about the other jobs, if it is the last job of a join.
    #[must_use]
    pub fn joined(&self) -> Option<Joined> {
        let count = |name| number_of(&self.headers, name);
        Some(Joined { jobs: count(JOIN_JOBS_HEADER)?, dead: count(JOIN_DEAD_HEADER)? })
    }

    #[doc(hidden)]
    #[must_use]
    pub fn own_tries(&self) -> Option<u64> {
        number_of(&self.headers, TRIES)
    }

    #[doc(hidden)]
    #[must_use]
    pub fn own_backoff(&self) -> Option<Backoff> {
        let (first, rest) = text_of(&self.headers, BACKOFF)?.split_once(',')?;
        let (max, jitter) = rest.split_once(',')?;
        let millis = |text: &str| text.parse().ok().map(Duration::from_millis);
        let jitter = jitter.parse().ok()?;
        Some(Backoff { first: millis(first)?, max: millis(max)?, jitter })
            .filter(|it| it.check().is_ok())
    }

    /// The name under which its outcome is stored, and for how long.
    #[doc(hidden)]
    #[must_use]
    pub fn outcome(&self) -> Option<(Bytes, Duration)> {
        let (keep_ms, name) = split_at_colon(value_of(&self.headers, KEEP)?)?;
        Some((name, Duration::from_millis(keep_ms.parse().ok().filter(|it| *it > 0)?)))
    }

    #[doc(hidden)]
    #[must_use]
    pub fn join_member(&self) -> Option<JoinMember> {
        let (place, last_stream) = split_at_colon(value_of(&self.headers, JOIN)?)?;
        let (run, number) = place.split_once('/')?;
        let run = u128::from_str_radix(run, 16).ok()?;
        Some(JoinMember { last_stream, run, number: number.parse().ok()? })
    }
}

/// The beginning of the keys that hold the outcome of a name.
#[must_use]
pub fn outcome_prefix(stream: &[u8], name: &[u8]) -> Bytes {
    [stream, b".outcome/", name, b"/"].concat().into()
}

/// The beginning of the keys of all joins whose last job goes to this stream.
#[must_use]
pub fn join_prefix(last_stream: &[u8]) -> Bytes {
    [last_stream, b".join/"].concat().into()
}

fn value_of<'a>(headers: &'a [Header], name: &str) -> Option<&'a Bytes> {
    headers.iter().rfind(|(other, _)| other == name).map(|(_, value)| value)
}

fn text_of<'a>(headers: &'a [Header], name: &str) -> Option<&'a str> {
    str::from_utf8(value_of(headers, name)?).ok()
}

fn number_of<T: FromStr>(headers: &[Header], name: &str) -> Option<T> {
    text_of(headers, name)?.parse().ok()
}

/// What follows the colon is a name, which may be any bytes.
fn split_at_colon(value: &Bytes) -> Option<(&str, Bytes)> {
    let at = value.iter().position(|it| *it == b':')?;
    Some((str::from_utf8(&value[..at]).ok()?, value.slice(at + 1..)))
}

#[cfg(test)]
mod tests {
    use atoll_base::Timestamp;

    use super::*;

    fn stored(NewMessage { subject, key, headers, body, delay_ms, .. }: NewMessage) -> Message {
        Message { offset: 1, appended_at: Timestamp(0), delay_ms, subject, key, headers, body }
    }

    #[test]
    fn headers_have_golden_texts() {
        let backoff = Backoff { jitter: 0.5, ..Backoff::default() };
        let member = JoinMember { last_stream: "a:b".into(), run: 171, number: 7 };
        let message = NewMessage::default().with_tries(9).with_tries(2).with_backoff(backoff);
        let message = stored(message.with_outcome(b"x:y", 5).in_join(&member));
        let values = Vec::from_iter(message.headers.iter().map(|(_, value)| value));
        assert_eq!(values, ["2", "1000,3600000,0.5", "5:x:y", &format!("{:0>32}/7:a:b", "ab")]);
        assert_eq!((message.own_tries(), message.own_backoff()), (Some(2), Some(backoff)));
        assert_eq!(message.outcome(), Some(("x:y".into(), Duration::from_millis(5))));
        assert_eq!(message.join_member(), Some(member));
    }

    #[test]
    fn malformed_backoff_counts_as_absent() {
        for text in ["", "1,2", "2,1,0", "1,2,NaN", "1,2,-1", "1,99999999999999999,0"] {
            let message = stored(NewMessage::default().with_header(BACKOFF, text));
            assert_eq!(message.own_backoff(), None, "{text}");
        }
    }

    #[test]
    fn pause_doubles_up_to_its_max_and_jitter_shortens_it() {
        let backoff = Backoff { max: Duration::from_secs(6), jitter: 0.5, ..Backoff::default() };
        assert_eq!(
            [0, 1, 2, 3, u64::MAX].map(|it| backoff.pause(it, 0).as_secs()),
            [1, 2, 4, 6, 6]
        );
        assert_eq!(backoff.pause(2, u32::MAX).as_secs(), 2);
    }
}
