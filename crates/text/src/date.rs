//! Parses points in time.

use std::time::{SystemTime, UNIX_EPOCH};

use jiff::civil::{DateTime, date};
use jiff::fmt::temporal::Pieces;

/// Parses a time with its offset from UTC, as in `2030-01-31T12:00:00Z` (RFC 3339).
#[must_use]
pub fn parse_rfc3339(text: &str) -> Option<SystemTime> {
    // A `jiff::Timestamp` ends a day before 9999-12-31, which many tables use for "never".
    const EPOCH: DateTime = date(1970, 1, 1).at(0, 0, 0, 0);
    let pieces = Pieces::parse(text).ok()?;
    let local = pieces.date().to_datetime(pieces.time()?).duration_since(EPOCH);
    let since =
        local - jiff::SignedDuration::from_secs(pieces.to_numeric_offset()?.seconds().into());
    match since.is_negative() {
        true => UNIX_EPOCH.checked_sub(since.unsigned_abs()),
        false => UNIX_EPOCH.checked_add(since.unsigned_abs()),
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn a_point_in_time_needs_an_offset() {
        let at = |seconds| Some(UNIX_EPOCH + Duration::from_secs(seconds));
        assert_eq!(parse_rfc3339("1970-01-01T02:00:05+02:00"), at(5));
        assert_eq!(parse_rfc3339("9999-12-31T23:59:59Z"), at(253_402_300_799));
        assert_eq!(
            parse_rfc3339("1969-12-31T23:59:59Z"),
            UNIX_EPOCH.checked_sub(Duration::from_secs(1))
        );
        assert_eq!(["2030-01-31T12:00:00", "2030-01-31", "soon"].map(parse_rfc3339), [None; 3]);
    }

    #[test]
    fn fuzz_times() {
        atoll_fuzz::check_text(&["2030-01-31T12:00:00.5+01:00"], parse_rfc3339);
    }
}
