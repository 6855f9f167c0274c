//! Bugs in the handling of clocks that jump.

use super::*;

#[test]
fn ttl_that_begins_at_a_disputed_time_is_caught() {
    is_caught_among(&[FaultKind::Sleep], InjectedBug::DisputedTimeUsed, &["true time"]);
}

#[test]
fn read_at_overwritten_dates_is_caught() {
    let script = "clocks_behind_until_a_correction.txt";
    is_caught_by_script(script, InjectedBug::OverwrittenDatesRead, &["true time"]);
}

#[test]
fn read_between_two_jumps_ahead_is_caught() {
    is_caught_by_script(
        "clocks_ahead_twice.txt",
        InjectedBug::EarlierJumpForgotten,
        &["true time"],
    );
}

#[test]
fn read_at_a_leader_that_has_missed_a_jump_is_caught() {
    let script = "leader_misses_a_second_jump.txt";
    is_caught_by_script(script, InjectedBug::EarlierJumpForgotten, &["true time"]);
}

#[test]
fn schedule_that_stops_after_a_wrong_clock_is_caught() {
    let checker = "liveness: the stream with controls";
    is_caught_among(
        &[FaultKind::WrongMajority],
        InjectedBug::ScheduleStopsAfterWrongClock,
        &[checker],
    );
}

#[test]
fn dispute_after_a_small_step_is_caught() {
    // Runs with these faults end with a false alarm.
    let faults = [FaultKind::DiskStall, FaultKind::DiskHang];
    is_caught_among(&faults, InjectedBug::SmallStepDisputed, &["false alarm: clocks"]);
}
