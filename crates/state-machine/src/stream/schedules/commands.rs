//! The commands on schedules.

use atoll_api::control_op::{Advance, AdvanceBatch, ControlId, ControlKind, SavedSchedule};
use atoll_api::schedule::{Occurrence, Overlap, Schedule};
use atoll_api::unused_times::UnusedTimes;
use atoll_api::{Appended, is_dead_letters};
use atoll_base::{Code, Failure, Feature, Timestamp, injected_bug};
use bytes::Bytes;

use super::state::{MessageRecord, ScheduleState, message_for, utc_text};
use super::{compat, index};
use crate::error::MachineError;
use crate::overlay::STEP_BYTES;
use crate::shares::Share;
use crate::step::Step;
use crate::stop::{Stop, refuse};
use crate::stream::jetstream::subjects::is_selected;
use crate::stream::messages::publish::Prepared;
use crate::stream::records::lookup::Lookup;
use crate::stream::state::StreamState;
use crate::stream::table::{StreamTable, check_length, full, invalid_load, text};

impl StreamTable {
    pub(crate) fn find_schedule(
        &self,
        lookup: Lookup<'_>,
        name: &[u8],
    ) -> Result<Option<ScheduleState>, Stop> {
        let controls = &self.live(lookup.name)?.controls;
        match controls.compat.get(name) {
            None if controls.index.is_some() => Ok(index::get(lookup, name)?),
            found => Ok(found.cloned()),
        }
    }

    fn schedule(&self, id: &ControlId, step: &Step<'_, '_>) -> Result<ScheduleState, Stop> {
        self.find_schedule(Lookup::of(&id.stream, step), &id.name)?.ok_or_else(|| {
            let text = format!("stream {} has no schedule {}", text(&id.stream), text(&id.name));
            Stop::Refused(Failure::new(Code::NotFound, text))
        })
    }

    pub(crate) fn set_schedule(
        &mut self,
        id: ControlId,
        schedule: Schedule,
        step: &mut Step<'_, '_>,
    ) -> Result<(), Stop> {
        let now = step.clock.0;
        let before = self.find_schedule(Lookup::of(&id.stream, step), &id.name)?;
        let intact = before.as_ref().filter(|it| it.check_intact(&id.stream, &id.name).is_ok());
        if intact.is_some_and(|it| it.schedule == schedule) {
            return Ok(());
        }
        self.check_schedule(&id, &schedule)?;
        let added = schedule.cost().saturating_sub(before.as_ref().map_or(0, ScheduleState::cost));
        self.check_schedule_bytes(&id, added, step)?;
        let version = step.counters.next_serial();
        let mut state = match before {
            Some(mut state) => {
                if state.schedule.timing != schedule.timing {
                    // The new timing has missed nothing so far.
                    state.unused.pass(now, true, now);
                }
                ScheduleState { schedule, version, ..state }
            }
            None => ScheduleState {
                unused: UnusedTimes::between(step.expiry_time.0, now),
                ..ScheduleState::new(schedule, version, now)
            },
        };
        state.owner.clone_from(&step.creator);
        state.message_record = MessageRecord::Unwritten;
        self.store_unplanned(id, state, step)
    }

    fn check_schedule(&self, id: &ControlId, schedule: &Schedule) -> Result<(), Stop> {
        check_length("schedule name", &id.name)?;
        schedule.check()?;
        if is_dead_letters(&id.stream) {
            let text = format!("{} holds dead letters: it has no schedules", text(&id.stream));
            return refuse(Code::InvalidArgument, text);
        }
        Ok(())
    }

    fn check_schedule_bytes(
        &self,
        id: &ControlId,
        added: u64,
        step: &Step<'_, '_>,
    ) -> Result<(), Stop> {
        let (stream_limit, limit) = match step.counters.rules.has(Feature::StoredSchedules) {
            true => (u64::MAX, step.limits.schedule_bytes_max),
            false => (compat::STREAM_BYTES_MAX, compat::SHARD_BYTES_MAX),
        };
        let controls = &self.live(&id.stream)?.controls;
        let visited: usize =
            self.streams.values().map(|it| 1 + it.controls.compat.names().len()).sum();
        step.charge(STEP_BYTES * visited as u64);
        let in_shard = self.streams.values().map(|it| it.controls.schedule_bytes()).sum();
        for (place, bytes, limit) in [
            ("stream", controls.schedule_bytes(), stream_limit),
            ("all streams in the shard of", in_shard, limit),
        ] {
            if added > 0 && bytes + added > limit {
                return Err(full(format!(
                    "the schedules of {place} {} would have {} bytes, limit is {limit}: each counts \
                     its message and 1 KiB",
                    text(&id.stream),
                    bytes + added
                )));
            }
        }
        let Some(user) = &step.creator else { return Ok(()) };
        let of_user = self.streams.values().map(|it| it.controls.schedule_bytes_of(user)).sum();
        let share = Share { what: "bytes of schedules", of_user, of_all: in_shard, limit };
        Ok(share.check(added, user, step.scope.shard)?)
    }

    pub(crate) fn delete_schedule(
        &mut self,
        id: ControlId,
        step: &mut Step<'_, '_>,
    ) -> Result<(), Stop> {
        self.schedule(&id, step)?;
        self.store_schedule(id, None, step)
    }

    pub(crate) fn pause_schedule(
        &mut self,
        id: ControlId,
        step: &mut Step<'_, '_>,
    ) -> Result<(), Stop> {
        let mut state = self.schedule(&id, step)?;
        state.is_paused = true;
        state.version = step.counters.next_serial();
        self.store_unplanned(id, state, step)
    }

    pub(crate) fn resume_schedule(
        &mut self,
        id: ControlId,
        step: &mut Step<'_, '_>,
    ) -> Result<(), Stop> {
        let mut state = self.schedule(&id, step)?;
        if !state.is_paused {
            return Ok(());
        }
        // After a jump of the clocks, either time may be the true one.
        for Timestamp(now) in [step.expiry_time, step.clock] {
            state.unused.pass(now, true, now);
        }
        state.is_paused = false;
        state.due = step.expiry_time.0;
        state.version = step.counters.next_serial();
        self.store_unplanned(id, state, step)
    }

    /// Keeps the schedule's version, since the steps that the leader has planned stay valid.
    pub(crate) fn run_schedule(
        &mut self,
        id: ControlId,
        step: &mut Step<'_, '_>,
    ) -> Result<Vec<Appended>, Stop> {
        let mut state = self.schedule(&id, step)?;
        if self.overlaps(&id, &state, step)? {
            let text = format!(
                "schedule {} allows no overlap, and its last message is unacknowledged",
                text(&id.name)
            );
            return refuse(Code::PreconditionFailed, text);
        }
        let now = step.expiry_time.0;
        let occurrence = Occurrence::new(now, utc_text(now));
        let appended = self.append_occurrence(&id, &mut state, occurrence, step)?;
        self.deliver_all(&id.stream, step)?;
        self.store_unplanned(id, state, step)?;
        Ok(appended)
    }

    pub(crate) fn advance_schedule(
        &mut self,
        id: ControlId,
        advance: Advance,
        step: &mut Step<'_, '_>,
    ) -> Result<(), Stop> {
        let mut state = self.schedule(&id, step)?;
        if is_outdated(&advance, &state) {
            let text = format!("schedule {} is not at version {}", text(&id.name), advance.version);
            return refuse(Code::PreconditionFailed, text);
        }
        let published = state.published;
        self.take_step(&id, &mut state, advance, step)?;
        if state.published != published {
            self.deliver_all(&id.stream, step)?;
        }
        state.version = step.counters.next_serial();
        self.store_unplanned(id, state, step)
    }

    /// The steps before a refused one keep their effect.
    pub(crate) fn advance_batch(
        &mut self,
        stream: &Bytes,
        batch: &AdvanceBatch,
        step: &mut Step<'_, '_>,
    ) -> Result<(), Stop> {
        let next = self.live(stream)?.next;
        let result = self.take_steps(stream, batch, step);
        if matches!(result, Err(Stop::Broken(_))) {
            return result;
        }
        if self.live(stream)?.next > next {
            self.deliver_all(stream, step)?;
        }
        let Some(index) = &mut self.live_mut(stream)?.controls.index else { return result };
        if index.end_batch(batch, Lookup::of(stream, step))? {
            self.note_control(ControlId::of_index(stream), step);
        } else {
            // A batch without an effect must not start the timer, or it would be repeated at once.
            self.changed_controls.insert(ControlId::of_index(stream));
        }
        result
    }

    fn take_steps(
        &mut self,
        stream: &Bytes,
        batch: &AdvanceBatch,
        step: &mut Step<'_, '_>,
    ) -> Result<(), Stop> {
        for planned in &batch.steps {
            let advance = &planned.advance;
            let found = self.find_schedule(Lookup::of(stream, step), &planned.name)?;
            let Some(mut state) = found.filter(|it| !is_outdated(advance, it)) else { continue };
            let id = ControlId::new(stream, ControlKind::Schedule, &planned.name);
            if advance.occurrence.is_some() || advance.missed > 0 {
                self.take_step(&id, &mut state, advance.clone(), step)?;
                state.version = step.counters.next_serial();
            }
            state.due = planned.due;
            state.planned_at = batch.now;
            state.is_blocked = planned.is_blocked;
            self.store_schedule(id, Some(&state), step)?;
        }
        Ok(())
    }

    /// The caller must then deliver to workers, and store the state with a new version.
    fn take_step(
        &mut self,
        id: &ControlId,
        state: &mut ScheduleState,
        Advance { occurrence, missed, unused, .. }: Advance,
        step: &mut Step<'_, '_>,
    ) -> Result<(), Stop> {
        let overlaps = self.overlaps(id, state, step)?;
        let skipped = missed.saturating_add(u64::from(overlaps && occurrence.is_some()));
        if let Some(occurrence) = occurrence.filter(|_| !overlaps) {
            self.append_occurrence(id, state, occurrence, step)?;
        }
        self.live_mut(&id.stream)?.skips.add(&id.name, skipped, step.expiry_time);
        state.skipped = state.skipped.saturating_add(skipped);
        state.advanced_at = step.expiry_time.0;
        state.unused = unused;
        Ok(())
    }

    fn overlaps(
        &self,
        id: &ControlId,
        state: &ScheduleState,
        step: &Step<'_, '_>,
    ) -> Result<bool, Stop> {
        let lookup = Lookup::of(&id.stream, step);
        Ok(state.schedule.overlap == Overlap::Skip
            && self.live(&id.stream)?.is_unacknowledged(state, lookup, step.clock)?)
    }

    fn append_occurrence(
        &mut self,
        id: &ControlId,
        state: &mut ScheduleState,
        occurrence: Occurrence,
        step: &mut Step<'_, '_>,
    ) -> Result<Vec<Appended>, Stop> {
        state.check_intact(&id.stream, &id.name)?;
        let message = message_for(&id.name, &state.schedule, &occurrence.time);
        let Prepared { appended, records, .. } = self.prepare(&id.stream, &[message], &[], step)?;
        for record in records {
            self.append(&id.stream, record, step)?;
        }
        state.last = appended.first().map(|it| (occurrence, it.offset));
        state.published = state.published.saturating_add(1);
        Ok(appended)
    }

    /// Restores schedules, except those that the stream has from an earlier run of this load.
    pub(crate) fn load_schedules(
        &mut self,
        stream: &Bytes,
        all: Vec<SavedSchedule>,
        step: &mut Step<'_, '_>,
    ) -> Result<(), Stop> {
        let mut checked = Vec::new();
        for SavedSchedule { name, record, is_paused } in all {
            if self.find_schedule(Lookup::of(stream, step), &name)?.is_none() {
                let id = ControlId::new(stream, ControlKind::Schedule, &name);
                let state = ScheduleState::decode(&record).map_err(|e| invalid_load(&id, &e))?;
                self.check_schedule(&id, &state.schedule)?;
                checked.push((id, ScheduleState { owner: None, is_paused, ..state }));
            }
        }
        for (id, mut state) in checked {
            state.version = step.counters.next_serial();
            self.store_unplanned(id, state, step)?;
        }
        Ok(())
    }

    /// Stores a schedule as due, so that the leader works out its next time.
    fn store_unplanned(
        &mut self,
        id: ControlId,
        mut state: ScheduleState,
        step: &mut Step<'_, '_>,
    ) -> Result<(), Stop> {
        state.due = state.due.min(step.expiry_time.0);
        state.planned_at = step.expiry_time.0;
        state.is_blocked = false;
        self.store_schedule(id, Some(&state), step)
    }

    /// Stores a schedule where the shard's rules keep it, or deletes it.
    fn store_schedule(
        &mut self,
        id: ControlId,
        state: Option<&ScheduleState>,
        step: &mut Step<'_, '_>,
    ) -> Result<(), Stop> {
        let controls = &mut self.live_mut(&id.stream)?.controls;
        let mut changes_memory = controls.compat.remove(&id.name);
        if step.counters.rules.has(Feature::StoredSchedules) {
            controls.index.get_or_insert_default().replace(&id.stream, &id.name, state, step)?;
            controls.index.take_if(|it| it.totals.count == 0);
            self.note_control(ControlId::of_index(&id.stream), step);
        } else if let Some(state) = state {
            let inserted = controls.compat.insert(id.name.clone(), &state.encode());
            inserted.map_err(|e| step.scope.record("schedule", e))?;
            changes_memory = true;
        }
        if changes_memory {
            self.note_control(id, step);
        }
        Ok(())
    }

    /// Deletes schedules if the stream is deleted, as the budget allows. Returns whether any are left.
    pub(crate) fn delete_dropped_schedules(
        &mut self,
        name: &Bytes,
        budget: &mut u64,
        step: &mut Step<'_, '_>,
    ) -> Result<bool, MachineError> {
        let Some(stream) = self.streams.get_mut(name).filter(|it| it.is_deleted) else {
            return Ok(false);
        };
        let Some(index) = &mut stream.controls.index else { return Ok(false) };
        let has_more = index.delete_dropped(name, budget, step)?;
        if !has_more {
            stream.controls.index = None;
        }
        self.changed_controls.insert(ControlId::of_index(name));
        Ok(has_more)
    }
}

/// Whether the schedule has changed since the leader planned the step (SCHEDULE-1, SCHEDULE-4).
fn is_outdated(advance: &Advance, state: &ScheduleState) -> bool {
    state.is_paused || (state.version != advance.version && !injected_bug!(OccurrenceRepeated))
}

impl StreamState {
    /// Whether the stream keeps the schedule's last message for a consumer, present or future.
    fn is_unacknowledged(
        &self,
        state: &ScheduleState,
        lookup: Lookup<'_>,
        now: Timestamp,
    ) -> Result<bool, MachineError> {
        let Some((_, offset)) = state.last else { return Ok(false) };
        if !lookup.has_message(offset)? {
            return Ok(false);
        }
        let subject = &state.schedule.message.subject;
        for consumer in self.consumers.values() {
            let pull = consumer.pull.as_ref();
            let is_for_it = pull.is_none_or(|it| is_selected(&it.options.filters, subject));
            let is_used_up = pull.zip(consumer.sent(offset)).is_some_and(|(pull, sent)| {
                sent.due <= pull.time(now) && pull.exhausted.contains(&(sent.due, offset))
            });
            if is_for_it && !is_used_up && !consumer.is_settled(lookup, offset)? {
                return Ok(true);
            }
        }
        Ok(self.consumers.is_empty() && self.follows_consumers())
    }
}
