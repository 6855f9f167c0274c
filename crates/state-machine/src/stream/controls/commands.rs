//! The commands on controls.

use atoll_api::StreamReply;
use atoll_api::consumer_control::ConsumerLimits;
use atoll_api::control_op::{ControlId, ControlKind, ControlOp, SavedControl, SavedSchedule};
use atoll_api::pull_op::Keep;
use atoll_base::Code;
use atoll_base::codec::unknown;
use bytes::Bytes;

use super::delivery_limits::{DeliveryLimits, NEVER};
use crate::effect::{Effect, StreamEffect};
use crate::step::Step;
use crate::stop::{Stop, refuse};
use crate::stream::consumers::delay::Now;
use crate::stream::schedules::index::ScheduleIndex;
use crate::stream::table::{StreamTable, check_length, full, invalid_load, text};
use crate::stream::{CONSUMERS_MAX, PULL_CONSUMERS_MAX};

impl StreamTable {
    pub(crate) fn control(
        &mut self,
        stream: &Bytes,
        name: &Bytes,
        op: ControlOp,
        step: &mut Step<'_, '_>,
    ) -> Result<StreamReply, Stop> {
        let now = step.clock;
        let consumer = ControlId::new(stream, ControlKind::Consumer, name);
        let schedule = ControlId { kind: ControlKind::Schedule, ..consumer.clone() };
        let done = match op {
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
            ControlOp::DeleteSchedule => self.delete_schedule(schedule, step),
            ControlOp::PauseSchedule => self.pause_schedule(schedule, step),
            ControlOp::ResumeSchedule => self.resume_schedule(schedule, step),
            ControlOp::RunSchedule => {
                return self.run_schedule(schedule, step).map(StreamReply::Published);
            }
            ControlOp::Advance(advance) => self.advance_schedule(schedule, *advance, step),
            ControlOp::AdvanceBatch(batch) => self.advance_batch(&schedule.stream, &batch, step),
        };
        done.map(|()| StreamReply::Done)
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
                step.note_stream_changed(&id.stream);
                self.note_age(&id.stream);
            }
            Some(_) => {}
            None => self.deliver(&id.stream, &id.name, step)?,
        }
        self.note_control(id.clone(), step);
        Ok(())
    }

    /// Restores a control, unless the stream has it from an earlier run of this load.
    pub(crate) fn load_control(
        &mut self,
        stream: &Bytes,
        SavedControl { kind, name, record }: SavedControl,
        step: &mut Step<'_, '_>,
    ) -> Result<(), Stop> {
        let id = ControlId::new(stream, kind, &name);
        match kind {
            ControlKind::Consumer if self.live(stream)?.controls.consumers.contains_key(&name) => {
                Ok(())
            }
            ControlKind::Consumer => {
                let saved = DeliveryLimits::decode(record).map_err(|e| invalid_load(&id, &e))?;
                self.change_limits(&id, step, |limits| *limits = saved)
            }
            ControlKind::Schedule => {
                let saved = SavedSchedule { name, record, is_paused: false };
                self.load_schedules(stream, vec![saved], step)
            }
            ControlKind::ScheduleIndex => {
                Err(invalid_load(&id, &unknown("kind of control", kind.number())).into())
            }
        }
    }

    /// Removes the controls of a stream that is deleted. The cleanup deletes the records of its index.
    pub(crate) fn delete_controls(&mut self, stream: &Bytes, step: &mut Step<'_, '_>) {
        let Some(found) = self.streams.get_mut(stream) else { return };
        let controls = std::mem::take(&mut found.controls);
        if controls.index.is_some() {
            found.controls.index = Some(Box::new(ScheduleIndex::dropped(stream)));
        }
        for (kind, name) in controls.names() {
            self.note_control(ControlId::new(stream, kind, name), step);
        }
    }
}
