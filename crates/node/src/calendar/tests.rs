mod plain_search;

use std::time::Duration;

use atoll_api::NewMessage;

use super::*;

const SECOND: u64 = 1000;
const HOUR: u64 = 3600 * SECOND;
const DAY: u64 = 24 * HOUR;

fn at(text: &str) -> u64 {
    text.parse::<jiff::Timestamp>().unwrap().as_millisecond() as u64
}

fn cron(expression: &str, zone: &str) -> Schedule {
    Schedule::cron(expression, zone, NewMessage::default())
}

fn every(seconds: u64) -> Schedule {
    Schedule::every(Duration::from_secs(seconds), NewMessage::default())
}

/// A schedule, and a leader that takes all steps that are due.
struct Running {
    state: ScheduleState,
    work: usize,
}

impl Running {
    fn since(schedule: Schedule, now: u64) -> Self {
        Self { state: ScheduleState::new(schedule, 1, now), work: 0 }
    }

    /// Takes the step that is due, if there is one, and returns what it has published.
    fn step(&mut self, now: u64) -> Option<Option<Occurrence>> {
        let state = &mut self.state;
        match Calendar::of(&state.schedule.timing).unwrap().plan(state, now, &mut self.work) {
            Plan::Wait(until) => (until <= now).then(|| panic!("it waits for {until} at {now}")),
            Plan::Advance(advance) => {
                state.published += u64::from(advance.occurrence.is_some());
                state.skipped += advance.missed;
                (state.unused, state.advanced_at) = (advance.unused, now);
                Some(advance.occurrence)
            }
        }
    }

    fn occurrences_at(&mut self, now: u64) -> Vec<Occurrence> {
        let steps: Vec<_> = std::iter::from_fn(|| self.step(now)).take(2 * MISSED_MAX).collect();
        assert!(steps.len() < 2 * MISSED_MAX, "the schedule does not come to rest at {now}");
        steps.into_iter().flatten().collect()
    }

    fn dues_at(&mut self, now: u64) -> Vec<u64> {
        self.occurrences_at(now).iter().map(|it| it.due_ms).collect()
    }
}

/// The times that a schedule publishes in the two days from `start`, without an outage.
fn two_days(expression: &str, zone: &str, start: &str) -> Vec<String> {
    let mut running = Running::since(cron(expression, zone), at(start));
    let minutes = (1..=2 * 24 * 60).map(|minute| at(start) + minute * 60 * SECOND);
    let all: Vec<_> = minutes.flat_map(|now| running.occurrences_at(now)).collect();
    assert_eq!(running.state.skipped, 0);
    // After an outage the search goes back, and must find the same times.
    let mut late = Running::since(cron(expression, zone).missed(Missed::All), at(start));
    assert_eq!(late.occurrences_at(at(start) + 2 * DAY), all);
    for occurrence in &all {
        let mut late = Running::since(cron(expression, zone), at(start));
        assert_eq!(late.dues_at(occurrence.due_ms + 20 * SECOND), [occurrence.due_ms]);
    }
    all.into_iter().map(|it| it.time).collect()
}

#[test]
fn daily_time_is_published_once_on_the_days_on_which_the_clocks_change() {
    let spring = two_days("30 2 * * *", "Europe/Berlin", "2027-03-27T12:00Z");
    assert_eq!(spring, ["2027-03-28T03:00:00+02:00", "2027-03-29T02:30:00+02:00"]);
    let autumn = two_days("30 2 * * *", "Europe/Berlin", "2027-10-30T12:00Z");
    assert_eq!(autumn, ["2027-10-31T02:30:00+02:00", "2027-11-01T02:30:00+01:00"]);
    let next_day = two_days("30 23 * * SAT", "America/Nuuk", "2027-03-27T12:00Z");
    assert_eq!(next_day, ["2027-03-28T00:00:00-01:00"]);
    let midnight = two_days("@daily", "America/Santiago", "2027-09-04T12:00Z");
    assert_eq!(midnight, ["2027-09-05T01:00:00-03:00", "2027-09-06T00:00:00-03:00"]);
}

#[test]
fn each_of_several_fixed_times_is_published_once_when_the_clocks_change() {
    for line in ["30 2,14 * * *", "30 2-14/12 * * *", "0 30 2,14 * * ?"] {
        let spring = two_days(line, "Europe/Berlin", "2027-03-27T18:00Z");
        assert_eq!(spring[..2], ["2027-03-28T03:00:00+02:00", "2027-03-28T14:30:00+02:00"]);
        let autumn = two_days(line, "Europe/Berlin", "2027-10-30T18:00Z");
        assert_eq!(autumn[..2], ["2027-10-31T02:30:00+02:00", "2027-10-31T14:30:00+01:00"]);
    }
}

#[test]
fn hourly_time_is_published_in_each_hour_that_passes() {
    for start in ["2027-03-13T12:00Z", "2027-11-06T12:00Z"] {
        let all = two_days("15 * * * *", "America/New_York", start);
        let dues: Vec<_> = all.iter().map(|time| at(time)).collect();
        assert_eq!(dues, Vec::from_iter((0..48).map(|it| at(start) + HOUR / 4 + it * HOUR)));
    }
}

#[test]
fn search_by_periods_finds_the_times_of_the_search_by_seconds() {
    let zones = ["Europe/Berlin", "America/Santiago", "Australia/Lord_Howe", "Antarctica/Troll"];
    let lines =
        ["30 2 * * *", "@daily", "15 * * * *", "*/20 2 25-31 3,10 *", "0 1 29 2 *", "0 3 * * *"];
    for (name, line) in zones.into_iter().flat_map(|zone| lines.map(|line| (zone, line))) {
        let calendar = Calendar::of(&cron(line, name).timing).unwrap();
        let Calendar::Cron(cron, zone) = &calendar else { unreachable!() };
        for change in zone.following(instant(at("2027-01-01T00:00Z")).unwrap()).take(2) {
            for seconds in [-900_000, -3600, -600, -1, 0, 1, 600, 3600, 7200, 900_000] {
                let time = (change.timestamp().as_second() + seconds) as u64 * SECOND;
                let zoned = |time| instant(time).unwrap().to_zoned_datetime(zone.clone());
                let next = cron.find_next_occurrence(&zoned(time - SECOND), false).unwrap();
                let last = cron.find_previous_occurrence(&zoned(time), true).unwrap();
                let expected = [next, last].map(|it| Some(it.timestamp().as_millisecond() as u64));
                let found = [calendar.first_from(time), calendar.last_before(time + 1)];
                assert_eq!(found, expected, "{line} at {}", zoned(time));
            }
        }
    }
}

#[test]
fn bad_schedule_is_refused_with_its_cause() {
    let now = at("2027-01-01T00:00Z");
    for (schedule, cause) in [
        (cron("0 9 * *", "UTC"), "cron expression \"0 9 * *\" is refused"),
        (cron("0 25 * * *", "UTC"), "is refused"),
        (cron("", "UTC"), "is refused"),
        (cron("@reboot", "UTC"), "cron expression \"@reboot\""),
        (cron("0 0 0 1 1 * 2030", "UTC"), "is refused"),
        (cron("*/90 * * * *", "UTC"), "a step of 90 minutes, 60 is the most"),
        (cron("0 0 30 2 *", "UTC"), "matches no date"),
        (cron("0 0 1 * +MON#2", "UTC"), "matches no date"),
        (cron("* * 2 * 3 SUN#L", "Europe/Berlin"), "matches no date"),
        (cron("0 9 * * *", "Europe/Berln"), "time zone \"Europe/Berln\" is not known"),
        (every(0), "interval is 0 ms"),
        (every(1).grace(Duration::ZERO), "grace period is 0 ms"),
    ] {
        let failure = Calendar::check(&schedule, now).unwrap_err();
        assert!(
            failure.code == Code::InvalidArgument && failure.message.contains(cause),
            "{failure}"
        );
    }
    for good in [
        "0 9 * * mon-fri",
        " 0\t9 * * 7\n",
        "*/5 * * * * *",
        "0/15 * * * ?",
        "0 0 29 2 *",
        "0 0 L * *",
    ] {
        assert_eq!(Calendar::check(&cron(good, "europe/berlin"), now), Ok(()), "{good}");
    }
}

#[test]
fn fuzz_cron_expression() {
    let now = at("2027-01-01T00:00Z");
    atoll_fuzz::check_text(&["0 9 1-15/2 JAN,DEC MON-FRI", "*/5 0 0 LW * 5#2"], |text| {
        Calendar::check(&cron(text, "Asia/Kolkata"), now)
    });
}

#[test]
fn short_delay_loses_nothing_and_an_outage_follows_the_policy() {
    let start = at("2027-01-01T00:00Z");
    let after = |seconds: &[u64]| Vec::from_iter(seconds.iter().map(|it| start + it * SECOND));
    for (missed, expected, left_out) in [
        (Missed::One, after(&[36]), 6),
        (Missed::All, after(&[12, 16, 20, 24, 28, 32, 36]), 0),
        (Missed::Skip, after(&[36]), 6),
    ] {
        let mut running = Running::since(every(4).missed(missed), start);
        assert_eq!(running.dues_at(start + 11 * SECOND), after(&[4, 8]));
        assert_eq!(running.dues_at(start + 37 * SECOND), expected, "{missed:?}");
        assert_eq!(running.state.skipped, left_out, "{missed:?}");
        assert_eq!(running.dues_at(start + 40 * SECOND), after(&[40]));
    }
    let mut running = Running::since(every(3600).missed(Missed::Skip), start);
    assert_eq!(
        (running.dues_at(start + 3 * HOUR + 11 * SECOND), running.state.skipped),
        (vec![], 3)
    );
}

#[test]
fn long_outage_takes_little_work() {
    let start = at("2027-01-01T00:00Z");
    for (missed, count) in [(Missed::One, 1), (Missed::Skip, 1), (Missed::All, MISSED_MAX)] {
        let with_long_grace = every(1).grace(Duration::from_secs(1800));
        for schedule in [with_long_grace, cron("* * * * * *", "Europe/Berlin")] {
            let mut running = Running::since(schedule.missed(missed), start);
            let dues = running.dues_at(start + DAY);
            assert_eq!((dues.len(), dues.last()), (count, Some(&(start + DAY))), "{missed:?}");
            assert!(running.work <= 7 * count + COUNTED_MAX, "{missed:?}: {}", running.work);
        }
    }
}

#[test]
fn schedule_of_a_slow_stream_stays_a_bounded_number_behind() {
    let start = at("2027-01-01T00:00Z");
    let mut running = Running::since(every(1).missed(Missed::All), start);
    (1..=2000).for_each(|step| _ = running.step(start + step * 5 * SECOND));
    assert_eq!(running.dues_at(start + 10_000 * SECOND).len() / MISSED_MAX, 1);
}

#[test]
fn clock_that_was_ahead_neither_stops_a_schedule_nor_repeats_a_time() {
    let start = at("2027-01-01T00:00:01Z");
    for missed in [Missed::One, Missed::Skip] {
        let mut running = Running::since(cron("@daily", "UTC").missed(missed), start);
        let day = |number: u64| start - SECOND + number * DAY;
        assert_eq!(running.dues_at(start + DAY), [day(1)]);
        assert_eq!(running.dues_at(start + 4 * DAY), [day(4)]);
        let later: Vec<_> =
            (1..=5).flat_map(|number| running.dues_at(start + number * DAY)).collect();
        assert_eq!(later, [day(2), day(3), day(5)], "{missed:?}");
    }
    let mut set_in_the_future = Running::since(every(3600).missed(Missed::All), start + 3650 * DAY);
    assert_eq!(set_in_the_future.dues_at(start + HOUR / 2), [0_u64; 0]);
    assert_eq!(set_in_the_future.dues_at(start + HOUR), [start - SECOND + HOUR]);
}

#[test]
fn no_clock_makes_a_schedule_repeat_a_time() {
    for seed in 0..200 {
        let mut rng = atoll_base::Rng::new(seed);
        let missed = [Missed::One, Missed::Skip][seed as usize % 2];
        let (mut now, mut seen) = (1000 * DAY, std::collections::BTreeSet::new());
        let mut running = Running::since(every(rng.range(1, 100)).missed(missed), now);
        for _ in 0..200 {
            let jump = rng.below([5 * SECOND, 100 * SECOND, HOUR][rng.clone().below(3) as usize]);
            now = if rng.chance(1, 3) { now - jump } else { now + jump };
            for due in running.dues_at(now) {
                assert!(due <= now && seen.insert(due), "seed {seed}: {due} at {now}");
            }
        }
    }
}
