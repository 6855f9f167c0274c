//! Wrong clocks and sleeping machines, and the checks that they spoil no time.

use std::time::Duration;

use atoll_base::{NodeId, cov_mark};
use atoll_state_machine::{TIME_AHEAD_MAX_MS, knobs};

use super::{LIVENESS_BOUND, Phase, SimNode, World};
use crate::check::{Violation, require};
use crate::faults::Fault;

/// How far a shard's time may be ahead while clocks are good, or can be found out.
const AHEAD_MAX_MS: u64 = 5_000;
/// Nodes may take two clocks for the same if faults have set them at most this far apart.
const ALIKE_MS: u64 = 6_000;
/// After the last change of a clock: a transition, then the wait of a single node for its correction
/// or the rest of a period in doubt, and a margin.
const RECOVERY_MAX: Duration = Duration::from_secs(140);
/// A step of a correction with so many changes is not tiny.
const REDATED_CHANGES_MIN: usize = 100;

impl World {
    /// Whether the fault can begin beside the present state of the clocks.
    pub(super) fn can_set_clocks(&self, fault: &Fault) -> bool {
        let is_lasting = self.has_lasting_wrong_clock();
        let now = self.fabric.now();
        let is_waking = self.nodes.iter().any(|it| now < it.clock.wakes_at());
        let is_busy = is_waking || self.record.time.is_majority_wrong;
        match fault {
            Fault::WrongClock { .. } => !is_lasting,
            Fault::WrongMajority { .. } => !is_lasting && !is_busy,
            Fault::Sleep { .. } => !is_busy,
            _ => true,
        }
    }

    /// Makes the clock of one node wrong and all others right, or gives all the same error.
    pub(super) fn set_clocks(&mut self, node: Option<NodeId>, by_ms: i64) {
        let mut has_changed = false;
        for it in &mut self.nodes {
            let error_ms = if node.is_none_or(|node| node == it.id) { by_ms } else { 0 };
            has_changed |= it.clock.error_ms() != error_ms;
            it.clock.set_error(error_ms);
        }
        if has_changed {
            self.on_clocks_changed();
        }
    }

    /// Makes the clocks of a random majority wrong, and all others right.
    pub(super) fn set_most_clocks(&mut self, by_ms: i64) {
        let count = self.nodes.len();
        let right = self.rng.below(count.div_ceil(2) as u64) as usize;
        let first = self.rng.below(count as u64) as usize;
        for place in 0..count {
            let error_ms = if place < right { 0 } else { by_ms };
            self.nodes[(first + place) % count].clock.set_error(error_ms);
        }
        self.on_clocks_changed();
    }

    /// Lets true time pass. The nodes wake at once or within `spread`. A node that is late either
    /// still sleeps, or runs with its old time until its clock is set.
    pub(super) fn sleep(&mut self, ms: i64, spread: Duration) {
        let now = self.fabric.now();
        let spread = if self.rng.chance(1, 3) { Duration::ZERO } else { spread };
        let runs_early = self.rng.chance(1, 2);
        let first = self.rng.below(self.nodes.len() as u64) as usize;
        for (place, node) in self.nodes.iter_mut().enumerate() {
            let percent = if place == first { 0 } else { self.rng.below(101) as u32 };
            let wakes_at = now.after(spread * percent / 100);
            node.clock.sleep(ms, wakes_at);
            if !runs_early {
                node.paused_until = node.paused_until.max(wakes_at);
            }
        }
        self.record.time.on_sleep(now, ms.unsigned_abs());
        self.note_unheard_sleep();
    }

    /// Tells the checkers what kind of error the clocks have now.
    pub(super) fn on_clocks_changed(&mut self) {
        let errors: Vec<_> = self.nodes.iter().map(|it| it.clock.error_ms()).collect();
        let is_shared = |error: &i64| {
            errors.len() == 1
                || errors.iter().filter(|it| it.abs_diff(*error) <= ALIKE_MS).count() > 1
        };
        let shared = errors.iter().copied().filter(|error| *error != 0).find(is_shared);
        let small = errors.iter().map(|it| it.unsigned_abs()).filter(|it| *it <= ALIKE_MS).max();
        self.record.time.on_clocks_set(self.fabric.now(), shared, small.unwrap_or(0));
        self.note_wrong_wake();
    }

    /// Notes whether wrong clocks keep a node from learning the time after the last sleep.
    fn note_wrong_wake(&mut self) {
        let now = self.fabric.now();
        let time = &mut self.record.time;
        for node in &mut self.nodes {
            node.clock.has_missed_sleep &= node.reading(now).time.0 + ALIKE_MS < time.at(now);
            if node.clock.has_missed_sleep && (time.is_majority_wrong || node.clock.error_ms() < 0)
            {
                time.woke_wrong_until_ms = time.at(now) + ALIKE_MS;
            }
        }
    }

    /// Notes whether a node has started with a wrong time, and for how long that time is in use.
    fn note_misled_nodes(&mut self) {
        let now = self.fabric.now();
        let time = &mut self.record.time;
        for node in &mut self.nodes {
            let was_misled = std::mem::take(&mut node.clock.was_misled);
            time.is_unknown |= was_misled;
            if was_misled || time.is_unknown && node.running.is_some() && !node.has_right_time(now)
            {
                time.misled_until_ms = time.at(now) + ALIKE_MS;
            }
        }
    }

    /// Judges what the clients have found since the last inspection, and the times of the shards.
    pub(super) fn check_times(&mut self) -> Result<(), Violation> {
        let now = self.fabric.now();
        self.note_unheard_sleep();
        self.note_wrong_wake();
        self.note_misled_nodes();
        let time = &mut self.record.time;
        time.has_restarts = self.crashes > 0;
        self.nodes.iter_mut().for_each(|it| it.note_doubt(now));
        self.nodes.iter_mut().for_each(|it| time.corrections.append(&mut it.clock.corrections));
        time.in_doubt_at = self.nodes.iter().filter_map(|it| it.clock.in_doubt_at).max();
        time.judge()?;
        self.allow_for_recovery();
        let Some(ahead) = self.shard_ahead(AHEAD_MAX_MS) else { return Ok(()) };
        // HEALTH-3: one wrong clock moves the time of no shard ahead.
        require(self.record.time.has_jumped(), "time", || ahead)?;
        // Allowed by docs/design/clocks.md: "A majority that is ahead dates changes in the future"
        cov_mark!("exempt: a majority of clocks dated a shard in the future");
        Ok(())
    }

    /// Describes a shard whose time a leader has yet to correct.
    pub(super) fn uncorrected_shard(&self) -> Option<String> {
        self.shard_ahead(TIME_AHEAD_MAX_MS + AHEAD_MAX_MS)
    }

    /// Describes a write with a TTL that has yet to succeed beside the lasting wrong clock.
    pub(super) fn missing_ttl_write(&self) -> Option<String> {
        let has_user = self.shell.mix.time_user_seed.is_some();
        let is_tried = self.has_lasting_wrong_clock() && has_user;
        if !is_tried || self.record.time.ttl_written_at >= self.healed {
            return None;
        }
        // Clients outrun a correction with tiny steps. It must end once they have stopped.
        if knobs::redated_changes_per_step() < REDATED_CHANGES_MIN
            && self.record.time.has_jumped()
            && self.uncorrected_shard().is_some()
        {
            // Allowed by docs/design/clocks.md: "durations then wait until that shard is"
            cov_mark!("exempt: a TTL waited for a correction with tiny steps");
            return None;
        }
        Some("no write with a TTL succeeds beside one wrong clock".to_owned())
    }

    fn has_lasting_wrong_clock(&self) -> bool {
        self.lasting.as_ref().is_some_and(|it| matches!(it.fault, Fault::WrongClock { .. }))
    }

    /// Notes whether a node runs after a sleep that it can't know of.
    fn note_unheard_sleep(&mut self) {
        let now = self.fabric.now();
        let slept_ms = self.record.time.unheard_sleep_ms;
        let is_unaware = |it: &SimNode| {
            let has_heard = it.reading(now).dispute.later_ms.abs_diff(slept_ms) <= ALIKE_MS
                || it.reading(now).time.0 + ALIKE_MS >= it.clock.true_time(now).0;
            now.max(it.paused_until) < it.clock.wakes_at() && !has_heard
        };
        if !self.nodes.iter().any(is_unaware) {
            self.record.time.unheard_sleep_ms = 0;
        }
    }

    /// Gives the end of the run more time while it waits for the nodes to accept a time.
    fn allow_for_recovery(&mut self) {
        let now = self.fabric.now();
        let is_waiting = std::mem::take(&mut self.record.time.is_awaited);
        let time = &self.record.time;
        if matches!(self.phase, Phase::Finishing | Phase::Closing)
            && time.has_jumped()
            && now < time.changed_at.after(RECOVERY_MAX)
            && (is_waiting || self.uncorrected_shard().is_some())
        {
            // Allowed by docs/design/clocks.md: "A transition lasts a minute"
            cov_mark!("exempt: the end of a run waited for the nodes to accept a time");
            self.phase_ends = now.after(LIVENESS_BOUND);
        }
    }

    fn shard_ahead(&self, most_ms: u64) -> Option<String> {
        let truth = self.record.time.at(self.fabric.now());
        self.nodes.iter().flat_map(SimNode::lanes).find_map(|lane| {
            lane.conditions().find_map(|(shard, ..)| {
                let ahead = lane.state_machine(shard)?.time().0.saturating_sub(truth);
                (ahead > most_ms).then(|| format!("the time of shard {shard} is {ahead} ms ahead"))
            })
        })
    }
}
