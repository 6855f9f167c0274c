//! A node's clocks: the monotonic one has a random origin and drifts, the wall clock has a small
//! offset, and faults add an error.

use std::time::Duration;

use atoll_base::{Rng, Time, Timestamp};

/// The wall clock of a node without skew at the simulation's start.
const EPOCH_MS: i64 = 1_700_000_000_000;
/// The largest offset. Two clocks without a fault agree within the tolerance of the nodes.
const OFFSET_MAX_MS: u64 = 700;

/// One node's clocks as a function of virtual time.
#[derive(Clone, Debug)]
pub struct NodeClock {
    /// Virtual time at which the node booted.
    booted: Time,
    /// What the monotonic clock showed then.
    start: u64,
    /// Parts per million that the node's second is too short (or too long).
    drift_ppm: i64,
    /// What the wall clock is off by.
    wall_offset_ms: i64,
    /// What faults add to that.
    wall_error_ms: i64,
    /// How long the machines have slept in all. Virtual time and monotonic clocks stood still.
    slept_ms: i64,
    /// When the wall clock steps ahead after the last sleep, and by how much.
    step: (Time, i64),
    /// Whether other clocks have confirmed the right time to the node since it booted.
    pub(crate) knows_time: bool,
    /// Whether the node has used a wrong time before it could know the right one, since the last inspection.
    pub(crate) was_misled: bool,
    /// How far the time that the node used last was ahead of the true time.
    pub(crate) used_error_ms: i64,
    /// When the node has corrected its time forward by a small step, since the last inspection.
    pub(crate) corrections: Vec<(Time, Duration)>,
    /// Whether the node's time has been behind ever since the last sleep.
    pub(crate) has_missed_sleep: bool,
    /// When the node last found no majority of clocks.
    pub(crate) in_doubt_at: Option<Time>,
}

impl NodeClock {
    /// Exact clocks.
    #[must_use]
    pub fn exact() -> Self {
        Self {
            booted: Time::ZERO,
            start: 0,
            drift_ppm: 0,
            wall_offset_ms: 0,
            wall_error_ms: 0,
            slept_ms: 0,
            step: (Time::ZERO, 0),
            knows_time: false,
            was_misled: false,
            used_error_ms: 0,
            corrections: Vec::new(),
            has_missed_sleep: false,
            in_doubt_at: None,
        }
    }

    /// Clocks with a random start and error: drift up to `drift_ppm_max` each way.
    #[must_use]
    pub fn random(rng: &mut Rng, drift_ppm_max: u64) -> Self {
        let mut signed = |most: u64| rng.below(2 * most + 1) as i64 - most as i64;
        let drift_ppm = signed(drift_ppm_max);
        let wall_offset_ms = signed(OFFSET_MAX_MS);
        Self { start: rng.below(1 << 50), drift_ppm, wall_offset_ms, ..Self::exact() }
    }

    /// The monotonic clock starts again, as after a reboot.
    pub fn reboot(&mut self, now: Time, rng: &mut Rng) {
        self.booted = now;
        // A machine that boots is awake, and has read its hardware clock.
        self.step.0 = self.step.0.min(now);
        self.knows_time = false;
        self.start = rng.below(1 << 50);
    }

    /// The wall clock is set forward or back.
    pub fn jump(&mut self, by_ms: i64) {
        self.wall_error_ms += by_ms;
    }

    /// The wall clock steps to the other side of the true time, as when NTP overcorrects it.
    pub(crate) fn step_within_tolerance(&mut self) {
        self.wall_offset_ms = -self.wall_offset_ms;
    }

    /// The wall clock is wrong by this much from now on, whatever its jumps were.
    pub fn set_error(&mut self, error_ms: i64) {
        self.wall_error_ms = error_ms;
    }

    /// How far faults have set the wall clock ahead.
    #[must_use]
    pub fn error_ms(&self) -> i64 {
        self.wall_error_ms
    }

    /// True time passes without virtual time. The wall clock steps to the right time at `wakes_at`.
    pub fn sleep(&mut self, ms: i64, wakes_at: Time) {
        self.slept_ms += ms;
        self.has_missed_sleep = true;
        self.step = (wakes_at, ms);
    }

    /// When the wall clock steps ahead after the last sleep.
    #[must_use]
    pub fn wakes_at(&self) -> Time {
        self.step.0
    }

    /// The true time at virtual time `now`.
    #[must_use]
    pub fn true_time(&self, now: Time) -> Timestamp {
        Timestamp((EPOCH_MS + self.slept_ms) as u64 + now.0 / 1_000_000)
    }

    /// Whether a clock without a fault may show `wall` at virtual time `now`.
    pub(crate) fn is_right(&self, wall: Timestamp, now: Time) -> bool {
        wall.0.abs_diff(self.true_time(now).0) <= OFFSET_MAX_MS
    }

    /// The node's monotonic clock at virtual time `now`.
    #[must_use]
    pub fn monotonic(&self, now: Time) -> Time {
        let passed = now.0.saturating_sub(self.booted.0);
        let rate = (1_000_000 + self.drift_ppm) as u64;
        // Hours fit into 64 bits, which divide much faster than 128.
        let scaled = match passed.checked_mul(rate) {
            Some(product) => product / 1_000_000,
            None => (u128::from(passed) * u128::from(rate) / 1_000_000) as u64,
        };
        Time(self.start + scaled)
    }

    /// The virtual time at which the node's monotonic clock shows at least `local`.
    #[must_use]
    pub fn virtual_time(&self, local: Time) -> Time {
        if local == Time::MAX {
            return Time::MAX;
        }
        let passed = local.0.saturating_sub(self.start);
        let rate = (1_000_000 + self.drift_ppm) as u64;
        let passed = match passed.checked_mul(1_000_000) {
            Some(product) => product.div_ceil(rate),
            None => (u128::from(passed) * 1_000_000).div_ceil(u128::from(rate)) as u64,
        };
        Time(self.booted.0.saturating_add(passed))
    }

    /// The node's wall clock at virtual time `now`.
    #[must_use]
    pub fn wall(&self, now: Time) -> Timestamp {
        let missed_ms = if now < self.step.0 { self.step.1 } else { 0 };
        let error_ms = self.wall_offset_ms + self.wall_error_ms - missed_ms;
        let ms = self.true_time(now).0 as i64 + error_ms;
        Timestamp(ms.max(0) as u64)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn virtual_time_inverts_the_local_clock() {
        let mut rng = Rng::new(3);
        for _ in 0..1_000 {
            let mut clock = NodeClock::random(&mut rng, 20_000);
            clock.reboot(Time(rng.below(1 << 40)), &mut rng);
            let local = Time(clock.start + rng.below(1 << 40));
            let at = clock.virtual_time(local);
            assert!(clock.monotonic(at) >= local);
            assert!(at == clock.booted || clock.monotonic(Time(at.0 - 1)) < local);
        }
    }

    #[test]
    fn wall_clocks_jump_and_monotonic_clocks_do_not() {
        let mut clock = NodeClock::exact();
        let before = (clock.monotonic(Time(5)), clock.wall(Time(5)));
        clock.jump(-3_600_000);
        assert_eq!(clock.monotonic(Time(5)), before.0);
        assert_eq!(clock.wall(Time(5)).0, before.1.0 - 3_600_000);
    }
}
