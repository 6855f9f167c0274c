//! Plans the steps of the due schedules in a stream's index.

use std::time::Duration;

use atoll_api::control_op::{Advance, AdvanceBatch, ScheduleStep};
use atoll_state_machine::StateMachine;
use atoll_state_machine::stream::{Obstacle, ScheduleIndex, ScheduleState};
use atoll_storage::ReadView;
use bytes::Bytes;

use super::schedules::waits_for_clocks;
use crate::calendar::{Calendar, Plan};
use crate::knobs;
use crate::turn::TurnContext;

/// What a step counts, so an entry has at most 250.
const WORK_PER_STEP: usize = 8;
/// So many bytes of a message count 1, so an entry appends about 1 MiB at most.
const BYTES_PER_WORK: u64 = 512;
/// A longer wait for other schedules is an outage. Otherwise an overload would never show.
const QUEUED_MS_MAX: u64 = 3_600_000;
/// A schedule is planned again after this time, since an upgrade may change its time zone's rules.
const PLAN_VALID_MS: u64 = 25 * 3_600_000;
/// When a schedule that must wait is tried again.
const RETRY_MS: u64 = 500;
/// Each try is a write. So a blocked schedule waits this much longer for each other blocked one.
const RETRY_MS_PER_BLOCKED: u64 = 10;

/// Plans one batch.
pub(super) struct BatchPlanner<'a> {
    pub(super) stream: &'a Bytes,
    pub(super) index: &'a ScheduleIndex,
    pub(super) state_machine: &'a StateMachine,
    pub(super) view: &'a dyn ReadView,
    pub(super) turn: &'a TurnContext,
}

impl BatchPlanner<'_> {
    /// Plans steps until `work` reaches that of a turn. The stream has `waited` for this batch.
    /// Returns `None` if a lack of room or damage allows no step. A batch without steps only finds
    /// the next due time.
    pub(super) fn plan(&self, waited: Duration, work: &mut usize) -> Option<AdvanceBatch> {
        let now = self.turn.expiry_time().0;
        // Rounding down would lose most of the time if batches are quick.
        let waited_ms = waited.as_micros().div_ceil(1000) as u64;
        let queued_ms = self.index.queued_ms.saturating_add(waited_ms).min(QUEUED_MS_MAX);
        let limit = knobs::schedule_work_per_turn().saturating_sub(*work).div_ceil(WORK_PER_STEP);
        let names = self.state_machine.due_schedules(self.view, self.stream, now, limit).ok()?;
        let mut steps = Vec::new();
        let mut used = *work;
        for name in &names {
            let found = self.state_machine.read_schedule(self.view, self.stream, name);
            let Ok(Some(mut state)) = found else { continue };
            used += WORK_PER_STEP + (state.schedule.message.cost() / BYTES_PER_WORK) as usize;
            // SCHEDULE-3
            state.schedule.grace_ms = state.schedule.grace_ms.saturating_add(queued_ms);
            let Some(step) = self.step(name, &state, &mut used) else { break };
            steps.push(step);
            if used >= knobs::schedule_work_per_turn() {
                break;
            }
        }
        // Reading the names was work even if no step follows.
        *work = used.max(*work + WORK_PER_STEP + names.len());
        (names.is_empty() || !steps.is_empty()).then_some(AdvanceBatch { now, queued_ms, steps })
    }

    /// Returns `None` if the stream has no room for the schedule's message.
    fn step(&self, name: &Bytes, state: &ScheduleState, work: &mut usize) -> Option<ScheduleStep> {
        let now = self.turn.expiry_time().0;
        let wait_until = |due: u64| ScheduleStep {
            name: name.clone(),
            advance: Advance {
                version: state.version,
                occurrence: None,
                missed: 0,
                unused: state.unused.clone(),
            },
            due: due.min(now.saturating_add(PLAN_VALID_MS)),
            is_blocked: false,
        };
        let retry_ms = RETRY_MS + RETRY_MS_PER_BLOCKED * self.index.blocked_count();
        let blocked =
            || ScheduleStep { is_blocked: true, ..wait_until(now.saturating_add(retry_ms)) };
        let Ok(calendar) = Calendar::of(&state.schedule.timing) else { return Some(blocked()) };
        if waits_for_clocks(state, self.turn) {
            return Some(wait_until(now.saturating_add(RETRY_MS)));
        }
        let advance = match calendar.plan(state, now, work) {
            Plan::Wait(until) => return Some(wait_until(until)),
            Plan::Advance(advance) => advance,
        };
        match self.state_machine.check_occurrence(self.view, self.stream, name, state) {
            Ok(()) => {
                let next = calendar.first_from(advance.unused.current(now).start);
                Some(ScheduleStep { advance, ..wait_until(next.unwrap_or(u64::MAX)) })
            }
            Err(Obstacle::Message(_)) => Some(blocked()),
            Err(Obstacle::Stream(_)) => None,
        }
    }
}
