//! The times at which a schedule is due, and which of them it publishes.
//!
//! The rules of time zones are part of the binary, so nothing here reads a file. Times are
//! milliseconds since 1970.

use atoll_base::{Code, Failure, injected_bug};
use atoll_state_machine::control_op::Advance;
use atoll_state_machine::schedule::{Missed, Occurrence, Schedule, Timing};
use atoll_state_machine::unused_times::UnusedTimes;
use croner::Cron;
use croner::parser::{CronParser, Seconds, Year};
use jiff::tz::{TimeZone, TimeZoneDatabase};

/// The missed occurrences that are looked at after an outage.
pub(crate) const MISSED_MAX: usize = 1000;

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
        match (Self::of(&schedule.timing)?.first_from(now), &schedule.timing) {
            (None, Timing::Cron { expression, .. }) => {
                Err(invalid(format!("cron expression {expression:?} matches no date")))
            }
            _ => Ok(()),
        }
    }

    /// The first occurrence at `time` or after it.
    fn first_from(&self, time: u64) -> Option<u64> {
        match self {
            Self::Every(ms) => time.checked_next_multiple_of(*ms),
            Self::Cron(cron, zone) => {
                let start =
                    instant(time.checked_next_multiple_of(1000)?)?.to_zoned_datetime(zone.clone());
                let found = cron.find_next_occurrence(&start, true).ok()?;
                u64::try_from(found.timestamp().as_millisecond()).ok().filter(|it| *it >= time)
            }
        }
    }

    /// The last occurrence before `time`.
    fn last_before(&self, time: u64) -> Option<u64> {
        let latest = time.checked_sub(1)?;
        match self {
            Self::Every(ms) => Some(latest - latest % ms),
            Self::Cron(cron, zone) => {
                let start = instant(latest - latest % 1000)?.to_zoned_datetime(zone.clone());
                let found = cron.find_previous_occurrence(&start, true).ok()?;
                u64::try_from(found.timestamp().as_millisecond()).ok().filter(|it| *it < time)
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

    /// Decides the next step of a schedule at this version (SCHEDULE-2). `work` counts the missed
    /// occurrences that it looks at.
    pub(crate) fn plan(
        &self,
        schedule: &Schedule,
        (unused, version): (&UnusedTimes, u64),
        now: u64,
        work: &mut usize,
    ) -> Plan {
        let in_time_from = now.saturating_sub(schedule.grace_ms);
        // Before it was set, a schedule has missed nothing.
        let start = Some(unused.current(now).start).filter(|it| *it > 0).unwrap_or(in_time_from);
        let first = match self.first_from(start) {
            Some(first) if first <= now => first,
            later => return Plan::Wait(later.unwrap_or(u64::MAX)),
        };
        let (due, is_published, missed) =
            if first >= in_time_from && !injected_bug!(LateOccurrenceLost) {
                (first, true, 0)
            } else {
                self.after_outage(schedule, first..=now, work)
            };
        let mut unused = unused.clone();
        unused.pass(due, due > first || !is_published || unused.current(now).start == 0, now);
        let occurrence = is_published.then(|| self.occurrence(due));
        Plan::Advance(Advance { version, occurrence, missed, unused })
    }

    /// Returns the occurrence at which the schedule continues, whether that is published, and how
    /// many are left out. `overdue` begins with an occurrence, and ends now.
    fn after_outage(
        &self,
        schedule: &Schedule,
        overdue: std::ops::RangeInclusive<u64>,
        work: &mut usize,
    ) -> (u64, bool, u64) {
        let (first, now) = overdue.into_inner();
        let kept = if schedule.missed == Missed::All { MISSED_MAX } else { 1 };
        let earlier = std::iter::successors(self.last_before(now + 1), |it| self.last_before(*it));
        let mut newest_first: Vec<u64> =
            earlier.take_while(|due| *due > first).take(kept + MISSED_MAX - 1).collect();
        newest_first.push(first);
        *work += newest_first.len();
        let is_late = |due: &u64| now - due > schedule.grace_ms;
        let place = match schedule.missed {
            // All that are late are skipped, and the others follow.
            Missed::Skip => newest_first.iter().position(is_late).unwrap_or(0),
            _ => kept.min(newest_first.len()) - 1,
        };
        let is_published = schedule.missed != Missed::Skip;
        let missed = newest_first.len() - place - usize::from(is_published);
        (newest_first[place], is_published, missed.min(MISSED_MAX) as u64)
    }
}

fn instant(time: u64) -> Option<jiff::Timestamp> {
    jiff::Timestamp::from_millisecond(i64::try_from(time).ok()?).ok()
}

fn invalid(text: String) -> Failure {
    Failure::new(Code::InvalidArgument, text)
}

#[cfg(test)]
mod tests;
