//! The times at which a schedule is due, and which of them it publishes.
//!
//! The rules of time zones are part of the binary, so nothing here reads a file. Times are
//! milliseconds since 1970.

mod cron_search;
mod dialects;

use std::ops::{Range, RangeInclusive};

use atoll_api::control_op::Advance;
use atoll_api::schedule::{Missed, Occurrence, Schedule, Timing};
use atoll_api::unused_times::UnusedTimes;
use atoll_base::{Code, Failure, injected_bug};
use atoll_state_machine::stream::ScheduleState;
use croner::Cron;
use croner::parser::{CronParser, Seconds, Year};
use jiff::tz::{TimeZone, TimeZoneDatabase};

use crate::knobs;

/// The missed occurrences that [`Missed::All`] publishes after an outage.
pub(crate) const MISSED_MAX: usize = 1000;
/// The occurrences of a cron expression that count as skipped after an outage. Each takes a search.
const COUNTED_MAX: usize = 100;
/// The most time between two steps of a schedule that publishes what it has missed.
const CATCH_UP_GAP_MS: u64 = 10_000;

/// The parsed timing of a schedule.
pub(crate) enum Calendar {
    Every(u64),
    Cron(Box<Cron>, TimeZone),
}

/// What a schedule does next.
#[derive(PartialEq, Eq, Debug)]
pub(crate) enum Plan {
    /// Nothing before this time.
    Wait(u64),
    Advance(Advance),
}

impl Calendar {
    pub(crate) fn of(timing: &Timing) -> Result<Self, Failure> {
        let (expression, zone) = match timing {
            Timing::Every(ms) => return Ok(Self::Every((*ms).max(1))),
            Timing::Cron { expression, time_zone } => (expression, time_zone),
            _ => return Err(invalid("the timing of the schedule is not known".to_owned())),
        };
        let parser = CronParser::builder().seconds(Seconds::Optional).year(Year::Disallowed);
        let cron = parser.sloppy_ranges(true).build().parse(expression).map_err(|error| {
            let error = match expression.split_whitespace().count() {
                count @ (0..5 | 7..) => format!("its number of fields is {count}"),
                _ => error.to_string().trim_end_matches('.').to_owned(),
            };
            invalid(format!(
                "cron expression {expression:?} is refused: {error}; write MINUTE HOUR DAY MONTH \
                 WEEKDAY, as in \"0 9 * * MON-FRI\""
            ))
        })?;
        let found = TimeZoneDatabase::bundled().get(zone).ok().filter(|it| !it.is_unknown());
        let zone = found.ok_or_else(|| {
            invalid(format!(
                "time zone {zone:?} is not known: use a name such as Europe/Berlin or UTC"
            ))
        })?;
        Ok(Self::Cron(Box::new(cron), zone))
    }

    /// Checks a schedule before it is set.
    pub(crate) fn check(schedule: &Schedule, now: u64) -> Result<(), Failure> {
        schedule.check()?;
        let first = match Self::of(&schedule.timing)? {
            Self::Cron(cron, _) if !cron_search::matches_a_date(&cron) => None,
            calendar => calendar.first_from(now),
        };
        match (first, &schedule.timing) {
            (None, Timing::Cron { expression, .. }) => {
                Err(invalid(format!("cron expression {expression:?} matches no date")))
            }
            (_, Timing::Cron { expression, .. })
                if let Some(why) = dialects::ambiguity(expression) =>
            {
                Err(invalid(format!("cron expression {expression:?} is ambiguous: {why}")))
            }
            (_, Timing::Cron { expression, .. }) => check_steps(expression),
            _ => Ok(()),
        }
    }

    /// The first occurrence at `time` or after it.
    pub(crate) fn first_from(&self, time: u64) -> Option<u64> {
        match self {
            Self::Every(ms) => time.checked_next_multiple_of(*ms),
            Self::Cron(cron, zone) => {
                let found = cron_search::first_from(cron, zone, time.div_ceil(1000) as i64)?;
                u64::try_from(found * 1000).ok()
            }
        }
    }

    /// The last occurrence before `time`.
    fn last_before(&self, time: u64) -> Option<u64> {
        let latest = time.checked_sub(1)?;
        match self {
            Self::Every(ms) => Some(latest - latest % ms),
            Self::Cron(cron, zone) => {
                let found = cron_search::last_until(cron, zone, (latest / 1000) as i64)?;
                u64::try_from(found * 1000).ok()
            }
        }
    }

    fn occurrence(&self, due_ms: u64) -> Occurrence {
        let at = instant(due_ms).unwrap_or(jiff::Timestamp::MAX);
        let offset = match self {
            Self::Every(_) => jiff::tz::Offset::UTC,
            Self::Cron(_, zone) => zone.to_offset(at),
        };
        Occurrence::new(due_ms, at.display_with_offset(offset).to_string())
    }

    /// The unused occurrences from `start` on, or from the present range's start if that is later.
    fn unused_from(&self, unused: &UnusedTimes, start: u64, now: u64) -> impl Iterator<Item = u64> {
        unused.from(now).flat_map(move |range| {
            let first = self.first_from(range.start.max(start));
            let all = std::iter::successors(first, |due| self.first_from(due.checked_add(1)?));
            all.take_while(move |due| *due < range.end)
        })
    }

    /// The occurrences after `now`.
    pub(crate) fn upcoming(
        &self,
        unused: &UnusedTimes,
        now: u64,
    ) -> impl Iterator<Item = Occurrence> {
        self.unused_from(unused, now.saturating_add(1), now).map(|due| self.occurrence(due))
    }

    /// Decides the next step of a schedule (SCHEDULE-2). `work` counts the missed occurrences that it
    /// looks at.
    pub(crate) fn plan(&self, state: &ScheduleState, now: u64, work: &mut usize) -> Plan {
        let ScheduleState { schedule, unused, version, .. } = state;
        let in_time_from = now.saturating_sub(schedule.grace_ms);
        // Before it was set, a schedule has missed nothing.
        let start = Some(unused.current(now).start).filter(|it| *it > 0);
        let first = match self.first_from(start.unwrap_or(in_time_from)) {
            Some(first) if first <= now => first,
            later => return Plan::Wait(later.unwrap_or(u64::MAX)),
        };
        // Then an earlier step has left out what the policy does not keep.
        let is_catching_up = schedule.missed == Missed::All
            && (now.saturating_sub(CATCH_UP_GAP_MS)..=now).contains(&state.advanced_at)
            && !state
                .published
                .wrapping_add(state.skipped)
                .is_multiple_of(knobs::schedule_catch_up_steps());
        let is_outage = first < in_time_from && !is_catching_up;
        let due = match is_outage || injected_bug!(LateOccurrenceLost) {
            true => self.oldest_kept(schedule.missed, first..=now, work),
            false => first,
        };
        let is_published = schedule.missed != Missed::Skip || due >= in_time_from;
        let missed = self.count(first..due, work) + u64::from(!is_published);
        let (mut unused, jumps) = (unused.clone(), missed > 0 || start.is_none());
        unused.pass(due, jumps, now);
        let occurrence = is_published.then(|| self.occurrence(due));
        Plan::Advance(Advance { version: *version, occurrence, missed, unused })
    }

    /// The occurrence at which a schedule continues after an outage. `overdue` begins with an
    /// occurrence.
    fn oldest_kept(&self, missed: Missed, overdue: RangeInclusive<u64>, work: &mut usize) -> u64 {
        let (first, now) = overdue.into_inner();
        let kept = if missed == Missed::All { MISSED_MAX } else { 1 };
        let earlier = std::iter::successors(self.last_before(now + 1), |it| self.last_before(*it));
        let kept = earlier.take_while(|due| *due >= first).take(kept);
        kept.inspect(|_| *work += 1).last().unwrap_or(first)
    }

    /// Counts the occurrences in a range that begins with one.
    fn count(&self, times: Range<u64>, work: &mut usize) -> u64 {
        if let Self::Every(ms) = self {
            return (times.end - times.start) / ms;
        }
        let all = std::iter::successors(Some(times.start), |due| self.first_from(due + 1));
        let count = all.take_while(|due| *due < times.end).take(COUNTED_MAX).count();
        *work += count;
        count as u64
    }
}

/// Refuses a step such as `*/90` for minutes, which cron takes as once an hour.
fn check_steps(expression: &str) -> Result<(), Failure> {
    let units = [
        (7, "weekdays"),
        (12, "months"),
        (31, "days"),
        (24, "hours"),
        (60, "minutes"),
        (60, "seconds"),
    ];
    for (field, (most, unit)) in expression.split_whitespace().rev().zip(units) {
        let mut steps = field.split(',').filter_map(|it| it.split_once('/')?.1.parse::<u64>().ok());
        if let Some(step) = steps.find(|step| *step > most) {
            return Err(invalid(format!(
                "cron expression {expression:?} has a step of {step} {unit}, {most} is the most: \
                 use an interval instead"
            )));
        }
    }
    Ok(())
}

fn instant(time: u64) -> Option<jiff::Timestamp> {
    jiff::Timestamp::from_millisecond(i64::try_from(time).ok()?).ok()
}

fn invalid(text: String) -> Failure {
    Failure::new(Code::InvalidArgument, text)
}

#[cfg(test)]
mod tests;
