//! The commands on controls.

use atoll_api::consumer_control::ConsumerLimits;
use atoll_api::control_op::{Advance, ControlId, ControlKind, ControlOp, SavedControl};
use atoll_api::is_dead_letters;
use atoll_api::pull_op::Keep;
use atoll_api::schedule::{Overlap, Schedule};
use atoll_api::unused_times::UnusedTimes;
use atoll_base::{Code, Failure, Timestamp, injected_bug};
use bytes::Bytes;

use super::delivery_limits::{DeliveryLimits, NEVER};
use super::schedule::{ScheduleState, message_for};
use crate::effect::{Effect, StreamEffect};
use crate::error::MachineError;
use crate::kv::{Stop, refuse};
use crate::lock::Step;
use crate::overlay::STEP_BYTES;
use crate::shares::Share;
use crate::stream::consumers::delay::Now;
use crate::stream::jetstream::pull_state::is_selected;
use crate::stream::records::lookup::Lookup;
use crate::stream::state::StreamState;
use crate::stream::table::{StreamTable, check_length, full, text};
use crate::stream::{CONSUMERS_MAX, PULL_CONSUMERS_MAX};

/// The [`Schedule::cost`] of the schedules of one stream, which one response lists.
const STREAM_SCHEDULE_BYTES_MAX: u64 = 2 << 20;
/// Likewise of a shard. A merge may leave it with more.
const SHARD_SCHEDULE_BYTES_MAX: u64 = 16 << 20;

impl StreamTable {
    pub(crate) fn control(
        &mut self,
        (stream, name): (&Bytes, &Bytes),
        op: ControlOp,
        step: &mut Step<'_, '_>,
    ) -> Result<(), Stop> {
        let now = step.clock;
        let consumer = ControlId::new(stream, ControlKind::Consumer, name);
        let schedule = ControlId { kind: ControlKind::Schedule, ..consumer.clone() };
        match op {
            ControlOp::Pause(until) => self.change_limits(&consumer, step, |it| {
                it.pause = Some(until.map_or(NEVER, |until| until.time(now)));
            }),
            ControlOp::Resume => self.change_limits(&consumer, step, |it| it.pause = None),
            ControlOp::Limit(limits) => {
                self.check_limits(&consumer, limits)?;
                self.change_limits(&consumer, step, |it| it.update(limits))
            }
            ControlOp::Wake => self.change_limits(&consumer, step, |_| {}),
            ControlOp::SetSchedule(it) => self.set_schedule(schedule, *it, step),
            ControlOp::DeleteSchedule => {
                self.schedule(&schedule)?;
                self.live_mut(stream)?.controls.schedules.remove(name);
                self.note_control(schedule, step);
                Ok(())
            }
            ControlOp::Advance(advance) => self.advance_schedule(schedule, *advance, step),
        }
    }

    /// Has the control's record written, and the leader look at its time.
    pub(crate) fn note_control(&mut self, id: ControlId, step: &mut Step<'_, '_>) {
        step.effects.push(Effect::Stream(StreamEffect::ControlDue(id.clone())));
        self.changed_controls.insert(id);
    }

    fn check_limits(&self, id: &ControlId, limits: ConsumerLimits) -> Result<(), Stop> {
        limits.check(1)?;
        let stream = self.live(&id.stream)?;
        let is_pull = stream.consumers.get(&id.name).is_some_and(|it| it.pull.is_some());
        if is_pull || stream.keep() != Keep::Limits {
            let (consumer, stream) = (text(&id.name), text(&id.stream));
            let text = format!(
                "consumer {consumer} of {stream} belongs to JetStream's API and has no workers to \
                 limit: set its max_ack_pending"
            );
            return refuse(Code::Unsupported, text);
        }
        Ok(())
    }

    /// Changes the pause or the limits of a consumer, and delivers what they allow afterwards.
    fn change_limits(
        &mut self,
        id: &ControlId,
        step: &mut Step<'_, '_>,
        change: impl FnOnce(&mut DeliveryLimits),
    ) -> Result<(), Stop> {
        check_length("consumer name", &id.name)?;
        let stream = self.live_mut(&id.stream)?;
        let was_paused = stream.controls.is_paused(&id.name);
        let before = stream.controls.consumers.remove(&id.name);
        let is_new = before.is_none() && !stream.consumers.contains_key(&id.name);
        let mut limits = before.unwrap_or_default();
        change(&mut limits);
        limits.pause.take_if(|end| *end <= step.expiry_time);
        if limits.pause.is_some() || limits.has_limits() {
            const MAX: usize = CONSUMERS_MAX + PULL_CONSUMERS_MAX;
            if is_new && stream.controls.consumers.len() >= MAX {
                let name = text(&id.stream);
                return Err(full(format!(
                    "stream {name} has limits for {MAX} consumers, the most"
                )));
            }
            let unreported = stream.consumers.get(&id.name).map_or(0, |it| it.unreported_count());
            limits.before_assignment(unreported, step.expiry_time, step.term);
            stream.controls.consumers.insert(id.name.clone(), limits);
        }
        let is_paused = stream.controls.is_paused(&id.name);
        match stream.consumers.get_mut(&id.name).and_then(|it| it.pull.as_mut()) {
            Some(pull) if is_paused != was_paused => {
                // This ends the scans that wait, and refuses claims from earlier ones.
                pull.version = step.counters.next_serial();
                stream.note_active(&id.name, Now::of(step));
                let stream = id.stream.clone();
                step.effects.push(Effect::Stream(StreamEffect::Changed { stream }));
                self.note_age(&id.stream);
            }
            Some(_) => {}
            None => self.deliver(&id.stream, &id.name, step)?,
        }
        self.note_control(id.clone(), step);
        Ok(())
    }

    pub(super) fn schedule(&self, id: &ControlId) -> Result<&ScheduleState, Failure> {
        self.live(&id.stream)?.controls.schedules.get(&id.name).ok_or_else(|| {
            let text = format!("stream {} has no schedule {}", text(&id.stream), text(&id.name));
            Failure::new(Code::NotFound, text)
        })
    }

    fn set_schedule(
        &mut self,
        id: ControlId,
        schedule: Schedule,
        step: &mut Step<'_, '_>,
    ) -> Result<(), Stop> {
        let (now, before) = (step.clock.0, self.live(&id.stream)?.controls.schedules.get(&id.name));
        if before.is_some_and(|it| it.schedule == schedule) {
            return Ok(());
        }
        self.check_schedule(&id, &schedule)?;
        self.check_schedule_bytes(&id, &schedule, step)?;
        let version = step.counters.next_serial();
        let state = match before.cloned() {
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
        let state = ScheduleState { owner: step.creator.clone(), ..state };
        // Its record keeps nothing of the log entry in memory.
        let state = ScheduleState::decode(&state.encode());
        self.store_schedule(id, state.map_err(|e| step.scope.record("schedule", e))?, step)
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
        schedule: &Schedule,
        step: &Step<'_, '_>,
    ) -> Result<(), Stop> {
        let controls = &self.live(&id.stream)?.controls;
        let before = controls.schedules.get(&id.name).map_or(0, |it| it.schedule.cost());
        let added = schedule.cost().saturating_sub(before);
        let schedules: usize = self.streams.values().map(|it| it.controls.schedules.len()).sum();
        step.charge(STEP_BYTES * schedules as u64);
        let in_shard = self.streams.values().map(|it| it.controls.schedule_bytes()).sum();
        for (place, bytes, limit) in [
            ("stream", controls.schedule_bytes(), STREAM_SCHEDULE_BYTES_MAX),
            ("all streams in the shard of", in_shard, SHARD_SCHEDULE_BYTES_MAX),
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
        let all = self.streams.values().flat_map(|it| it.controls.schedules.values());
        let of_user = all.filter(|it| it.owner == step.creator).map(|it| it.schedule.cost()).sum();
        let (what, limit) = ("bytes of schedules", SHARD_SCHEDULE_BYTES_MAX);
        Ok(Share { what, of_user, of_all: in_shard, limit }.check(added, user, step.scope.shard)?)
    }

    fn store_schedule(
        &mut self,
        id: ControlId,
        state: ScheduleState,
        step: &mut Step<'_, '_>,
    ) -> Result<(), Stop> {
        self.live_mut(&id.stream)?.controls.schedules.insert(id.name.clone(), state);
        self.note_control(id, step);
        Ok(())
    }

    fn advance_schedule(
        &mut self,
        id: ControlId,
        Advance { version, occurrence, missed, unused }: Advance,
        step: &mut Step<'_, '_>,
    ) -> Result<(), Stop> {
        let mut state = self.schedule(&id)?.clone();
        if state.version != version && !injected_bug!(OccurrenceRepeated) {
            let text = format!("schedule {} is not at version {version}", text(&id.name));
            return refuse(Code::PreconditionFailed, text);
        }
        let overlaps = state.schedule.overlap == Overlap::Skip
            && self.live(&id.stream)?.is_unacknowledged(
                &state,
                Lookup::of(&id.stream, step),
                step.clock,
            )?;
        let skipped = missed.saturating_add(u64::from(overlaps && occurrence.is_some()));
        match occurrence {
            Some(_) if overlaps => state.skipped = state.skipped.saturating_add(1),
            Some(occurrence) => {
                let message = message_for(&id.name, &state.schedule, &occurrence.time);
                let appended = self.publish(&id.stream, &[message], step)?;
                state.last = appended.first().map(|it| (occurrence, it.offset));
                state.published = state.published.saturating_add(1);
            }
            None => {}
        }
        state.skipped = state.skipped.saturating_add(missed);
        self.live_mut(&id.stream)?.skips.add(&id.name, skipped, step.expiry_time);
        state.advanced_at = step.expiry_time.0;
        (state.unused, state.version) = (unused, step.counters.next_serial());
        self.store_schedule(id, state, step)
    }

    /// Restores a control, unless the stream has it from an earlier run of this load.
    pub(crate) fn load_control(
        &mut self,
        stream: &Bytes,
        SavedControl { kind, name, record }: SavedControl,
        step: &mut Step<'_, '_>,
    ) -> Result<(), Stop> {
        let id = ControlId::new(stream, kind, &name);
        if self.live(stream)?.controls.record(kind, &name).is_some() {
            return Ok(());
        }
        let invalid = |error| {
            let text = format!("load of {} of {} refused: {error}", text(&name), text(stream));
            Failure::new(Code::InvalidArgument, text)
        };
        if kind == ControlKind::Consumer {
            let saved = DeliveryLimits::decode(record).map_err(invalid)?;
            return self.change_limits(&id, step, |limits| *limits = saved);
        }
        let mut state = ScheduleState::decode(&record).map_err(invalid)?;
        self.check_schedule(&id, &state.schedule)?;
        (state.version, state.owner) = (step.counters.next_serial(), None);
        self.store_schedule(id, state, step)
    }

    /// Removes the controls of a stream that is deleted.
    pub(crate) fn delete_controls(&mut self, stream: &Bytes, step: &mut Step<'_, '_>) {
        let Some(found) = self.streams.get_mut(stream) else { return };
        for (kind, name) in std::mem::take(&mut found.controls).names() {
            self.note_control(ControlId::new(stream, kind, name), step);
        }
    }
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
            let is_used_up = pull.zip(consumer.sent(offset)).is_some_and(|(pull, (due, ..))| {
                due <= pull.time(now) && pull.exhausted.contains(&(due, offset))
            });
            if is_for_it && !is_used_up && !consumer.is_settled(lookup, offset)? {
                return Ok(true);
            }
        }
        Ok(self.consumers.is_empty() && self.follows_consumers())
    }
}
