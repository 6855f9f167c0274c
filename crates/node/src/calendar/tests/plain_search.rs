//! Compares the times of generated cron lines with a search that looks at every minute. That search
//! uses neither `croner` nor a zone's list of changes. Times are minutes since 1970.

use std::collections::BTreeSet;

use atoll_base::Rng;
use jiff::tz::{Offset, TimeZone, TimeZoneDatabase};

use super::{Calendar, DAY, at, cron, instant};

const MINUTE_MS: u64 = 60_000;
const DAY_MINUTES: u64 = 24 * 60;

/// A field of a line, and the values that it means.
struct Field {
    text: String,
    values: Vec<u64>,
    is_interval: bool,
}

impl Field {
    fn any(min: u64, max: u64) -> Self {
        Self { text: "*".to_owned(), values: (min..=max).collect(), is_interval: true }
    }

    /// Most fields include the value `near`.
    fn generate(rng: &mut Rng, min: u64, max: u64, near: u64) -> Self {
        let other = min + rng.below(max - min + 1);
        let low = near.min(other).min(max - 1);
        let high = near.max(other).max(low + 1);
        let step = 2 + rng.below(4) as usize;
        let (text, values, is_interval) = match rng.below(10) {
            0 => return Self::any(min, max),
            1 => (format!("*/{step}"), (min..=max).step_by(step).collect(), true),
            2 => (format!("{low}/{step}"), (low..=max).step_by(step).collect(), true),
            3 => (format!("{min}-{max}"), (min..=max).collect(), false),
            4 => (format!("{low}-{high}"), (low..=high).collect(), false),
            5 => (format!("{low}-{high}/{step}"), (low..=high).step_by(step).collect(), false),
            6 | 7 => (format!("{low},{high}"), vec![low, high], false),
            _ => (near.to_string(), vec![near], false),
        };
        Self { text, values, is_interval }
    }
}

struct Line {
    minute: Field,
    hour: Field,
    day: Field,
    weekday: Field,
}

impl Line {
    /// A line that is likely to match the local time `near`.
    fn generate(rng: &mut Rng, near: u64) -> Self {
        let mut line = Self {
            minute: Field::generate(rng, 0, 59, near % 60),
            hour: Field::generate(rng, 0, 23, near / 60 % 24),
            day: Field::any(1, 31),
            weekday: Field::any(0, 6),
        };
        if rng.chance(1, 4) {
            line.day = Field::generate(rng, 1, 31, day_of(near));
        }
        if rng.chance(1, 4) {
            line.weekday = Field::generate(rng, 0, 6, weekday_of(near));
        }
        line
    }

    fn text(&self) -> String {
        format!("{} {} {} * {}", self.minute.text, self.hour.text, self.day.text, self.weekday.text)
    }

    fn matches(&self, local: u64) -> bool {
        let has_day = || self.day.text == "*" || self.day.values.contains(&day_of(local));
        let has_weekday = || self.weekday.values.contains(&weekday_of(local));
        let has_date = || match self.day.text == "*" || self.weekday.text == "*" {
            true => has_weekday() && has_day(),
            false => has_weekday() || has_day(),
        };
        self.hour.values.contains(&(local / 60 % 24))
            && self.minute.values.contains(&(local % 60))
            && has_date()
    }

    /// `clock` has each minute with its local time. A fixed time is due when the clock first reaches
    /// or passes it.
    fn occurrences(&self, clock: &[(u64, u64)]) -> Vec<u64> {
        let is_fixed =
            !self.minute.is_interval && !self.hour.is_interval && self.hour.values.len() < 24;
        let mut unreached = clock[0].1;
        let mut found = Vec::new();
        for &(time, local) in clock {
            let from = if is_fixed { unreached } else { local };
            if (from..=local).any(|it| self.matches(it)) {
                found.push(time);
            }
            unreached = unreached.max(local + 1);
        }
        found
    }
}

fn day_of(local: u64) -> u64 {
    Offset::UTC.to_datetime(instant(local * MINUTE_MS).unwrap()).day() as u64
}

fn weekday_of(local: u64) -> u64 {
    // 1970 began on a Thursday.
    (local / DAY_MINUTES + 4) % 7
}

fn local_time(zone: &TimeZone, time: u64) -> u64 {
    let offset = zone.to_offset(instant(time * MINUTE_MS).unwrap());
    time.saturating_add_signed(i64::from(offset.seconds()) / 60)
}

/// Searches in both directions, from the ends of `clock` and from around its middle.
fn compare(line: &Line, zone: &str, clock: &[(u64, u64)], rng: &mut Rng) {
    let text = line.text();
    let calendar = Calendar::of(&cron(&text, zone).timing).unwrap();
    let expected = Vec::from_iter(line.occurrences(clock).iter().map(|it| it * MINUTE_MS));
    let [start, middle, end] =
        [0, clock.len() / 2, clock.len() - 1].map(|it| clock[it].0 * MINUTE_MS);
    let near = middle - 90 * MINUTE_MS + rng.below(180 * MINUTE_MS);
    for time in [start, middle, middle + 1, near, end] {
        let (before, after) = expected.split_at(expected.partition_point(|it| *it < time));
        let next = calendar.first_from(time).filter(|it| *it <= end);
        assert_eq!(next.as_ref(), after.first(), "{text} in {zone} from {time}");
        let last = calendar.last_before(time).filter(|it| *it >= start);
        assert_eq!(last.as_ref(), before.last(), "{text} in {zone} before {time}");
    }
}

#[test]
fn times_are_those_of_a_search_by_minutes_in_all_zones() {
    let database = TimeZoneDatabase::bundled();
    let names = BTreeSet::from_iter(database.available().map(|it| it.as_str().to_owned()));
    assert!(names.len() > 400, "{names:?}");
    let mut rng = Rng::new(1);
    let mut kinds = BTreeSet::new();
    for name in &names {
        let zone = database.get(name).unwrap();
        let from = at("2027-01-01T00:00Z") + rng.below(3650) * DAY;
        let changes = zone.following(instant(from).unwrap()).take(2);
        let mut times = Vec::from_iter(changes.map(|it| it.timestamp().as_second() as u64 / 60));
        if times.is_empty() {
            times.push(from / MINUTE_MS);
        }
        for time in times {
            let before = local_time(&zone, time - 1) + 1;
            let after = local_time(&zone, time);
            // Most zones change their clocks alike, so only the first of a kind gets a long check.
            let is_new =
                before != after && kinds.insert([before, after].map(|it| it % DAY_MINUTES));
            let (reach, lines) = if is_new { (2 * DAY_MINUTES, 30) } else { (130, 1) };
            let minutes = time - reach..=time + reach;
            let clock = Vec::from_iter(minutes.map(|it| (it, local_time(&zone, it))));
            for _ in 0..lines {
                let near = before.min(after) - 10 + rng.below(80);
                compare(&Line::generate(&mut rng, near), name, &clock, &mut rng);
            }
        }
    }
}
