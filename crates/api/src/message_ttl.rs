//! The time to live of a single message, which JetStream's clients give in a header. As a header it
//! is part of backups. Since format 5.
//!
//! The state machine reads it, so the meaning of a text must never change.

use crate::stream_op::Header;

/// The header with a message's time to live.
pub const TTL_HEADER: &str = "Nats-TTL";

const NANOS_PER_SECOND: u128 = 1_000_000_000;
/// The units of Go's durations, in nanoseconds.
const UNITS: [(&str, u128); 8] = [
    ("ns", 1),
    ("us", 1000),
    ("\u{b5}s", 1000),
    ("\u{3bc}s", 1000),
    ("ms", 1_000_000),
    ("s", NANOS_PER_SECOND),
    ("m", 60 * NANOS_PER_SECOND),
    ("h", 3600 * NANOS_PER_SECOND),
];

/// How long a message is kept at most.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum MessageTtl {
    /// So many seconds from its stamp, at least 1.
    Seconds(u64),
    /// Not even the stream's maximum age removes it.
    Never,
}

impl MessageTtl {
    /// Parses `never`, a number of seconds, or a duration as Go writes it, such as `1h2m0.5s`.
    /// Fractions of a second are dropped. Returns `None` for other texts, and below one second.
    #[must_use]
    pub fn parse(text: &[u8]) -> Option<Self> {
        let text = str::from_utf8(text).ok()?;
        if text.eq_ignore_ascii_case("never") {
            return Some(Self::Never);
        }
        let seconds = text.parse().ok().or_else(|| Some(nanos(text)? / NANOS_PER_SECOND))?;
        u64::try_from(seconds).ok().filter(|seconds| *seconds > 0).map(Self::Seconds)
    }

    /// The time to live that a message's headers give.
    #[must_use]
    pub fn of(headers: &[Header]) -> Option<Self> {
        Self::parse(&headers.iter().find(|header| is_ttl_header(header))?.1)
    }
}

/// Whether a header gives a time to live, which may be invalid.
#[must_use]
pub fn is_ttl_header((name, value): &Header) -> bool {
    name.eq_ignore_ascii_case(TTL_HEADER.as_bytes()) && !value.is_empty()
}

/// Raises a shorter time to live to so many seconds.
pub fn raise_ttl(headers: &mut [Header], min: u64) {
    if let Some((_, value)) = headers.iter_mut().find(|it| is_ttl_header(it))
        && matches!(MessageTtl::parse(value), Some(MessageTtl::Seconds(seconds)) if seconds < min)
    {
        *value = min.to_string().into();
    }
}

/// Writes whole seconds as Go does, for example `1m0s`.
#[must_use]
pub fn format_seconds(seconds: u64) -> String {
    match (seconds / 3600, seconds / 60 % 60, seconds % 60) {
        (0, 0, seconds) => format!("{seconds}s"),
        (0, minutes, seconds) => format!("{minutes}m{seconds}s"),
        (hours, minutes, seconds) => format!("{hours}h{minutes}m{seconds}s"),
    }
}

/// Parses a sequence of decimal numbers with units.
fn nanos(text: &str) -> Option<u128> {
    let is_numeric = |c: char| c.is_ascii_digit() || c == '.';
    let (mut rest, mut total) = (text.trim_prefix('+'), 0_u128);
    while !rest.is_empty() {
        let (number, after) = rest.split_at(rest.find(|c| !is_numeric(c))?);
        let (unit, after) = after.split_at(after.find(is_numeric).unwrap_or(after.len()));
        let (_, unit) = UNITS.iter().find(|(name, _)| *name == unit)?;
        let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
        let digits: u128 = [whole, fraction].concat().parse().ok()?;
        let scale = 10_u128.checked_pow(fraction.len().try_into().ok()?)?;
        total = total.checked_add(digits.checked_mul(*unit)? / scale)?;
        rest = after;
    }
    Some(total)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ttls_are_seconds_or_durations_of_go() {
        let parse = |text: &str| MessageTtl::parse(text.as_bytes());
        for (text, seconds) in
            [("5", 5), ("1.9s", 1), ("2500ms", 2), (".5h", 1800), ("1h1m1s", 3661)]
        {
            assert_eq!(parse(text), Some(MessageTtl::Seconds(seconds)), "{text}");
            assert_eq!(parse(&format_seconds(seconds)), parse(text));
        }
        assert_eq!(parse("Never"), Some(MessageTtl::Never));
        for text in ["", "0", "-1", "-1s", "999ms", "1.5", "s", "1d", "1s5", "1..2s"] {
            assert_eq!(parse(text), None, "{text}");
        }
    }

    #[test]
    fn fuzz_message_ttl() {
        atoll_fuzz::check_from(["1h2m0.5s", "never", "60"], |text| MessageTtl::parse(&text));
    }
}
