//! Finds the occurrences of a cron expression in a time zone, with bounded work.
//!
//! `croner` would walk second by second through each hour that the clocks skip. So it searches only
//! local times, and this module maps them to the periods in which the zone's offset is constant. All
//! times are seconds since 1970.

use croner::{Cron, CronDateTime as _};
use jiff::Timestamp;
use jiff::civil::DateTime;
use jiff::tz::{Offset, TimeZone};

const DAY: i64 = 24 * 3600;
/// The periods that one search visits. It needs two for each year whose matches the clocks skip.
const PERIODS_MAX: usize = 64;

/// The time between two changes of a zone's offset.
struct Period {
    start: i64,
    end: i64,
    offset: i64,
    /// Its first local time. A job with a fixed time of day continues where the period before has
    /// ended: it gets the times that the clocks skip, and not those that they repeat.
    local_start: i64,
}

/// Whether any day matches. A search for February 30 would go on until the year 5000.
pub(super) fn matches_a_date(cron: &Cron) -> bool {
    // Within 28 years, each date falls on each weekday.
    (0..28 * 366).filter_map(|day| date_time(day * DAY)).any(|date| {
        let (year, month, day) = (i32::from(date.year()), date.month() as u32, date.day() as u32);
        cron.pattern.month_match(month).unwrap_or(false)
            && cron.pattern.day_match(year, month, day, date.civil_weekday()).unwrap_or(false)
    })
}

/// The first occurrence at `time` or after it.
pub(super) fn first_from(cron: &Cron, zone: &TimeZone, mut time: i64) -> Option<i64> {
    for _ in 0..PERIODS_MAX {
        let Period { start, end, offset, local_start } = period_at(cron, zone, time)?;
        let from = if time == start { local_start } else { local_start.max(time + offset) };
        let found = seconds(cron.find_next_occurrence(&date_time(from)?, true).ok()?)? - offset;
        if found < end {
            return Some(found.max(start));
        }
        // Repeated times may match right after the change. Otherwise nothing does until near `found`.
        time = if end - time < DAY { end } else { end.max(found - DAY) };
    }
    None
}

/// The last occurrence at `time` or before it.
pub(super) fn last_until(cron: &Cron, zone: &TimeZone, mut time: i64) -> Option<i64> {
    for _ in 0..PERIODS_MAX {
        let Period { start, offset, local_start, .. } = period_at(cron, zone, time)?;
        let local = seconds(cron.find_previous_occurrence(&date_time(time + offset)?, true).ok()?)?;
        let found = local - offset;
        if local >= local_start {
            return Some(found.max(start));
        }
        time = if time - start < DAY { start - 1 } else { (start - 1).min(found + DAY) };
    }
    None
}

fn period_at(cron: &Cron, zone: &TimeZone, time: i64) -> Option<Period> {
    let at = |time| Timestamp::from_second(time).ok();
    let offset_at = |time| Some(i64::from(zone.to_offset(at(time)?).seconds()));
    let start = zone.preceding(at(time + 1)?).next().map_or(0, |it| it.timestamp().as_second());
    let end = zone.following(at(time)?).next().map_or(i64::MAX, |it| it.timestamp().as_second());
    let is_fixed = has_fixed_times(cron);
    let local_start = start + offset_at(start - i64::from(is_fixed))?;
    Some(Period { start, end, offset: offset_at(time)?, local_start })
}

/// Whether the expression lists its times of day, as opposed to repeating at an interval. As in
/// Vixie cron, lists and ranges do, with or without a step. A list of all hours means hourly.
fn has_fixed_times(cron: &Cron) -> bool {
    // `0/15` is another way to write `*/15`.
    let is_interval =
        |part: &str| part.contains('*') || (part.contains('/') && !part.contains('-'));
    let time_fields = cron.pattern.as_str().split_whitespace().rev().skip(3);
    let has_interval = time_fields.flat_map(|field| field.split(',')).any(is_interval);
    let is_hourly = (0..24).all(|hour| cron.pattern.hour_match(hour).unwrap_or(false));
    !has_interval && !is_hourly
}

fn date_time(local: i64) -> Option<DateTime> {
    Some(Offset::UTC.to_datetime(Timestamp::from_second(local).ok()?))
}

fn seconds(local: DateTime) -> Option<i64> {
    Some(Offset::UTC.to_timestamp(local).ok()?.as_second())
}
