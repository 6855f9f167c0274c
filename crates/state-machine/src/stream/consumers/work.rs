//! Commands of consumers and workers: join, report, leave, acknowledge and fail.

use std::collections::BTreeSet;

use atoll_api::control_op::{ControlId, ControlKind};
use atoll_api::pull_op::Keep;
use atoll_api::refusal::Refusal;
use atoll_api::{
    DeliveryId, JoinOp, Retention, StreamOptions, StreamReply, Token, Worker, WorkerReport,
    WorkerState, dead_letters_of, is_dead_letters,
};
use atoll_base::{Code, Feature, LeaseId};
use bytes::Bytes;

use super::consumer::{Consumer, Failed, Given, State, Taken, WorkerOptions, order_key};
use super::delay::Delay;
use super::progress::Progress;
use super::usage::Usage;
use crate::effect::{Effect, StreamEffect};
use crate::error::MachineError;
use crate::metered::PAIR_BYTES;
use crate::overlay::INDEX_STEP_BYTES;
use crate::step::Step;
use crate::stop::{Stop, refuse};
use crate::stream::messages::origin::redriven_for;
use crate::stream::records::stored::{decode, next_message, read_message};
use crate::stream::state::StreamState;
use crate::stream::table::{StreamTable, check_length, full, not_joined, text, too_many_consumers};
use crate::stream::{CONSUMERS_MAX, OPEN_MAX, TRIES_DEFAULT, WORKERS_MAX};

impl StreamTable {
    pub(crate) fn delete_consumer(
        &mut self,
        name: &Bytes,
        consumer: &Bytes,
        step: &mut Step<'_, '_>,
    ) {
        self.changed.insert(name.clone());
        let Some(stream) = self.streams.get_mut(name) else { return };
        if stream.controls.consumers.remove(consumer).is_some() {
            self.changed_controls.insert(ControlId::new(name, ControlKind::Consumer, consumer));
        }
        let Some(gone) = stream.consumers.remove(consumer) else { return };
        self.usage.replace_part(gone.owner.as_ref(), gone.counted, Usage::default());
        stream.reset_filter_index(step);
        if gone.backlog.count() > 0 {
            gone.backlog.mark_dropped(name, step);
            stream.has_dropped_backlogs = true;
        }
        if stream.extended.is_none() {
            stream.sweep_from = Some(1);
        } else if stream.keep() == Keep::WhileWanted {
            stream.sweep_again_from(gone.floor());
        }
        if stream.keep() != Keep::Limits {
            // A restore can no longer tell which messages this consumer had settled.
            stream.count_edit();
        }
        step.note_stream_changed(name);
        self.gone.extend(step.scope.open_keys(name, consumer, &gone));
        let places = gone.members().keys().chain(&gone.changed_members);
        self.gone.extend(places.map(|place| step.scope.worker_key(name, consumer, *place)));
        self.gone.push(step.scope.consumer_key(name, consumer));
        for member in gone.members().values() {
            self.forget_worker(name, consumer, member.worker, step);
        }
    }

    /// Records that a worker left.
    pub(crate) fn forget_worker(
        &mut self,
        stream: &Bytes,
        consumer: &Bytes,
        worker: Worker,
        step: &mut Step<'_, '_>,
    ) {
        let (stream, consumer) = (stream.clone(), consumer.clone());
        if let Some(all) = self.by_lease.get_mut(&worker.lease)
            && !atoll_base::injected_bug!(LeftWorkerStaysIndexed)
        {
            all.remove(&(stream.clone(), consumer.clone(), worker));
            if all.is_empty() {
                self.by_lease.remove(&worker.lease);
            }
        }
        step.effects.push(Effect::Stream(StreamEffect::Left { stream, consumer, worker }));
    }

    pub(crate) fn join(
        &mut self,
        join: JoinOp,
        step: &mut Step<'_, '_>,
    ) -> Result<StreamReply, Stop> {
        let JoinOp { stream: name, consumer, worker, prefetch, from, by_key, tries, .. } = join;
        check_length("consumer name", &consumer)?;
        step.leases.check_exists(worker.lease)?;
        if prefetch == 0 || prefetch > OPEN_MAX as u64 {
            let text = format!("prefetch is {prefetch}, 1 to {OPEN_MAX} are allowed");
            return refuse(Code::InvalidArgument, text);
        }
        let is_new = self.check_join(&name, &consumer, worker, by_key)?;
        let stream = self.live(&name)?;
        // Without another consumer that needs them, a work stream would remove the earlier jobs.
        if stream.options.retention == Retention::Work
            && stream.consumers.is_empty()
            && stream.bytes > 0
            && from > Some(stream.first)
            && step.counters.rules.has(Feature::UnreadMessagesKept)
        {
            let text = format!(
                "the first consumer of a work stream can't start after offset {}, which would remove \
                 the earlier jobs: give no start, or cancel those jobs",
                stream.first
            );
            return refuse(Code::PreconditionFailed, text);
        }
        // A dead-letter stream has no dead-letter stream of its own.
        let tries = if is_dead_letters(&name) { Some(0) } else { tries };
        // Before format 8, an option that is left out is that of the previous join.
        let has_own_options = step.counters.rules.has(Feature::WorkerOptions);
        let before = self.live(&name)?.consumers.get(&consumer).filter(|_| !has_own_options);
        let tries = tries.or(before.map(|it| it.tries)).unwrap_or(TRIES_DEFAULT);
        let hold_ms = join.hold_ms.or(before.map(|it| it.hold_ms)).unwrap_or(0);
        if tries > 0 {
            // This is the last step that can fail.
            self.create_dead_letters(&name, step)?;
        } else if step.counters.rules.has(Feature::RejectedJobs) {
            // The worker may reject a job, and readers expect dead letters in all partitions or none.
            let _ = self.create_dead_letters(&name, step);
        }
        if is_new {
            let stream = self.live_mut(&name)?;
            let start = match stream.options.retention {
                Retention::Work => stream.first,
                Retention::Limits => stream.next,
            };
            let cursor = from.unwrap_or(start).clamp(stream.first, stream.next);
            let mut new = Consumer::new(by_key, cursor);
            new.owner.clone_from(&step.creator);
            stream.consumers.insert(consumer.clone(), new);
            stream.reset_filter_index(step);
            step.note_stream_changed(&name);
            self.removable.insert(name.clone());
        }
        let place = step.counters.next_serial();
        let found = self.consumer_mut(&name, &consumer)?;
        // Workers that have joined before format 8 go by these, and keep them.
        if !has_own_options || found.members().values().all(|it| it.options.is_some()) {
            (found.tries, found.hold_ms) = (tries, hold_ms);
        }
        // With more tries, the pause after a last try becomes a retry, which the cleanup defers.
        let has_old_retry = found.old_retry(step.counters.rules).is_some();
        let mut progress =
            if join.reports { Progress::default() } else { Progress::WITHOUT_REPORTS };
        progress.silence.may_lapse = join.reports && join.may_lapse;
        let options = WorkerOptions { tries, hold_ms, is_runner: join.is_runner };
        found.join(worker, prefetch, progress, has_own_options.then_some(options), place);
        if has_old_retry {
            self.removable.insert(name.clone());
        }
        self.by_lease.entry(worker.lease).or_default().insert((
            name.clone(),
            consumer.clone(),
            worker,
        ));
        self.deliver(&name, &consumer, step)?;
        let cursor = self.consumer_mut(&name, &consumer)?.cursor;
        Ok(StreamReply::Joined { cursor })
    }

    /// Validates a join. Returns whether it creates the consumer.
    fn check_join(
        &self,
        name: &Bytes,
        consumer: &Bytes,
        worker: Worker,
        by_key: bool,
    ) -> Result<bool, Stop> {
        let stream = self.live(name)?;
        let found = stream.consumers.get(consumer);
        if stream.keep() != Keep::Limits || found.is_some_and(|found| found.pull.is_some()) {
            let (consumer, name) = (text(consumer), text(name));
            let text = format!("consumer {consumer} of {name} takes no workers: use JetStream");
            return refuse(Code::PreconditionFailed, text);
        }
        let Some(found) = found else {
            if stream.consumers.len() - stream.pull_consumers() >= CONSUMERS_MAX {
                return Err(too_many_consumers(name, CONSUMERS_MAX));
            }
            return Ok(true);
        };
        if by_key && !found.by_key {
            let text = format!(
                "consumer {} of {} keeps no order by key, which can't be changed: delete it first",
                text(consumer),
                text(name)
            );
            return refuse(Code::PreconditionFailed, text);
        }
        if found.members().len() >= WORKERS_MAX && found.member(worker).is_none() {
            let consumer = text(consumer);
            let text = format!("consumer {consumer} has {WORKERS_MAX} workers, which is the limit");
            return Err(full(text));
        }
        Ok(false)
    }

    pub(crate) fn create_dead_letters(
        &mut self,
        name: &Bytes,
        step: &mut Step<'_, '_>,
    ) -> Result<(), Stop> {
        let dead = dead_letters_of(name);
        if is_dead_letters(name) || self.streams.contains_key(&dead) {
            return Ok(());
        }
        let max_bytes = self.live(name)?.options.max_bytes;
        let retention = Retention::Work;
        let options = StreamOptions { retention, max_bytes, max_age_ms: None, max_messages: None };
        self.insert(dead, options, step)
    }

    pub(crate) fn leave(
        &mut self,
        stream: &Bytes,
        consumer: &Bytes,
        worker: Worker,
        step: &mut Step<'_, '_>,
    ) -> Result<(), Stop> {
        let left = self.consumer_mut(stream, consumer)?.leave(worker);
        let left = left.ok_or_else(|| not_joined(stream, consumer, worker))?;
        if let Some(limits) = self.live_mut(stream)?.controls.consumers.get_mut(consumer) {
            limits.give_back(left.unreported_count());
        }
        self.forget_worker(stream, consumer, worker, step);
        Ok(self.deliver(stream, consumer, step)?)
    }

    pub(crate) fn report(
        &mut self,
        report: &WorkerReport,
        step: &mut Step<'_, '_>,
    ) -> Result<(), Stop> {
        let WorkerReport { stream, consumer, worker, state, .. } = report;
        let found = self.consumer_mut(stream, consumer)?;
        let member = found.member(*worker).ok_or_else(|| not_joined(stream, consumer, *worker))?;
        if let WorkerState::Reserving(token) = state {
            let is_held = member.held.contains_key(token);
            if !is_held || !self.reserve(report, *token, step)? {
                let text = format!("no message of {} is held with token {token}", text(stream));
                return refuse(Code::PreconditionFailed, text);
            }
        }
        let found = self.consumer_mut(stream, consumer)?;
        let (started, hold_ms) = (found.report(report), found.hold_of(*worker));
        if step.counters.rules.has(Feature::WorkerOptions) {
            started.iter().for_each(|(_, offset)| found.note_start(*offset, step.clock));
        }
        if *state == WorkerState::Crashed {
            self.crash(stream, consumer, *worker, step);
        } else if hold_ms > 0 {
            for (token, offset) in started {
                let (stream, consumer) = (stream.clone(), consumer.clone());
                let delivery = DeliveryId { stream, consumer, offset, token };
                step.effects.push(Effect::Stream(StreamEffect::Held { delivery, hold_ms }));
            }
        }
        Ok(self.deliver(stream, consumer, step)?)
    }

    /// Returns whether the consumer's rate lets a worker keep the delivery that it reserves. A worker
    /// forgets a delivery whose reservation is refused, so that refusal also takes the delivery back.
    fn reserve(
        &mut self,
        report: &WorkerReport,
        token: Token,
        step: &mut Step<'_, '_>,
    ) -> Result<bool, Stop> {
        let stream = self.live_mut(&report.stream)?;
        if step.counters.rules.has(Feature::LapsedDeliveries)
            && let Some(limits) = stream.controls.consumers.get_mut(&report.consumer)
            && limits.rate.is_some()
            && let Some(found) = stream.consumers.get_mut(&report.consumer)
            && !found.reserve(report, token, limits, step)
        {
            self.deliver(&report.stream, &report.consumer, step)?;
            return Ok(false);
        }
        Ok(true)
    }

    /// Refuses a token that is not that of the current delivery (STREAM-3).
    pub(crate) fn check_held(&self, delivery: &DeliveryId) -> Result<(), Stop> {
        let DeliveryId { stream, consumer, offset, token } = delivery;
        let found = self.live(stream)?.consumers.get(consumer);
        if found.is_some_and(|found| found.is_held(*offset, *token)) {
            return Ok(());
        }
        atoll_base::cov_mark!("an acknowledgement with an old token was refused");
        let stream = &text(stream).to_string();
        Err(Stop::Refused(Refusal::MessageLost { offset: *offset, stream, token: token.0 }.into()))
    }

    pub(crate) fn ack(
        &mut self,
        delivery: &DeliveryId,
        step: &mut Step<'_, '_>,
    ) -> Result<(), Stop> {
        self.check_held(delivery)?;
        let consumer = self.end_hold(delivery, step)?;
        consumer.acknowledged += 1;
        consumer.settle_open(&delivery.stream, delivery.offset, step)?;
        let stream = self.live_mut(&delivery.stream)?;
        stream.remove_if_finished(&delivery.stream, &delivery.consumer, delivery.offset, step)?;
        self.handled += 1;
        self.removable.insert(delivery.stream.clone());
        Ok(self.deliver(&delivery.stream, &delivery.consumer, step)?)
    }

    /// Ends a delivery with the failure that `count` records.
    pub(crate) fn fail(
        &mut self,
        delivery: &DeliveryId,
        reason: &str,
        step: &mut Step<'_, '_>,
        count: impl FnOnce(&mut Consumer) -> Failed,
    ) -> Result<(), Stop> {
        self.check_held(delivery)?;
        let consumer = self.end_hold(delivery, step)?;
        let holder = consumer.holder(delivery.offset).and_then(|it| consumer.member(it));
        consumer.use_tries_of(delivery.offset, holder.and_then(|it| it.options));
        let failed = count(consumer);
        consumer.note_error(delivery.offset, reason);
        self.note_failed(&delivery.stream, &delivery.consumer, failed, step);
        Ok(self.deliver(&delivery.stream, &delivery.consumer, step)?)
    }

    /// Stops the timer of a delivery, and returns its consumer.
    pub(super) fn end_hold(
        &mut self,
        delivery: &DeliveryId,
        step: &mut Step<'_, '_>,
    ) -> Result<&mut Consumer, Stop> {
        let consumer = self.consumer_mut(&delivery.stream, &delivery.consumer)?;
        if consumer.holder(delivery.offset).map_or(consumer.hold_ms, |it| consumer.hold_of(it)) > 0
        {
            let over = StreamEffect::HoldEnded { delivery: delivery.clone() };
            step.effects.push(Effect::Stream(over));
        }
        Ok(consumer)
    }

    /// Has the leader wake the consumer, which has given an open message a due time.
    pub(crate) fn note_due_time(
        &mut self,
        stream: &Bytes,
        consumer: &Bytes,
        step: &mut Step<'_, '_>,
    ) {
        if let Some(state) = self.streams.get_mut(stream) {
            state.may_have_retries = true;
        }
        self.note_age(stream);
        let id = ControlId::new(stream, ControlKind::Consumer, consumer);
        step.effects.push(Effect::Stream(StreamEffect::ControlDue(id)));
    }

    fn note_failed(
        &mut self,
        stream: &Bytes,
        consumer: &Bytes,
        failed: Failed,
        step: &mut Step<'_, '_>,
    ) {
        match failed {
            Failed::Spent => drop(self.with_spent.insert(stream.clone())),
            Failed::Retrying { offset, token, pause } => {
                if step.counters.rules.has(Feature::DeferredRetries)
                    && let Some(state) = self.streams.get_mut(stream)
                    && let Some(found) = state.consumers.get_mut(consumer)
                    && found.defer_retry(stream, offset, pause, state.options.retention, step)
                {
                    return self.note_due_time(stream, consumer, step);
                }
                let (stream, consumer) = (stream.clone(), consumer.clone());
                let delivery = DeliveryId { stream, consumer, offset, token };
                let pause_ms = pause.ms();
                step.effects.push(Effect::Stream(StreamEffect::Retrying { delivery, pause_ms }));
            }
        }
    }

    /// Removes a worker and fails the deliveries that its program had.
    fn crash(&mut self, stream: &Bytes, consumer: &Bytes, worker: Worker, step: &mut Step<'_, '_>) {
        let Ok(found) = self.consumer_mut(stream, consumer) else { return };
        let Some(failed) = found.crash(worker, step.counters.rules) else { return };
        for failed in failed {
            atoll_base::cov_mark!("a worker's lease ended while it had messages");
            self.note_failed(stream, consumer, failed, step);
        }
        self.forget_worker(stream, consumer, worker, step);
    }

    /// Removes the workers of a lease as crashed, then delivers to others (STREAM-7).
    pub(crate) fn lease_ended(
        &mut self,
        lease: LeaseId,
        step: &mut Step<'_, '_>,
    ) -> Result<(), MachineError> {
        let all = self.by_lease.remove(&lease).unwrap_or_default();
        for (stream, consumer, worker) in &all {
            self.crash(stream, consumer, *worker, step);
        }
        let consumers: BTreeSet<_> =
            all.iter().map(|(stream, consumer, _)| (stream, consumer)).collect();
        for (stream, consumer) in consumers {
            self.deliver(stream, consumer, step)?;
        }
        Ok(())
    }

    /// Notifies readers of appended messages and delivers them to workers.
    pub(crate) fn deliver_all(
        &mut self,
        name: &Bytes,
        step: &mut Step<'_, '_>,
    ) -> Result<(), MachineError> {
        let Some(stream) = self.streams.get(name) else { return Ok(()) };
        let consumers = stream.consumers.iter().filter(|(_, found)| found.pull.is_none());
        let consumers: Vec<Bytes> = consumers.map(|(consumer, _)| consumer.clone()).collect();
        step.note_stream_changed(name);
        consumers.iter().try_for_each(|consumer| self.deliver(name, consumer, step))
    }

    /// Delivers messages to a consumer's workers, up to their prefetch limits.
    pub(crate) fn deliver(
        &mut self,
        name: &Bytes,
        consumer: &Bytes,
        step: &mut Step<'_, '_>,
    ) -> Result<(), MachineError> {
        let Some(given) = self.assign(name, consumer, step)? else { return Ok(()) };
        step.charge(INDEX_STEP_BYTES * given.len() as u64);
        let mut workers = BTreeSet::new();
        for Given { offset, token, worker, is_started, hold_ms } in given {
            workers.insert(worker);
            if hold_ms > 0 && is_started {
                let (stream, consumer) = (name.clone(), consumer.clone());
                let delivery = DeliveryId { stream, consumer, offset, token };
                step.effects.push(Effect::Stream(StreamEffect::Held { delivery, hold_ms }));
            }
        }
        for worker in workers {
            let (stream, consumer) = (name.clone(), consumer.clone());
            let delivered = StreamEffect::Delivered { stream, consumer, worker };
            step.effects.push(Effect::Stream(delivered));
        }
        self.changed.insert(name.clone());
        Ok(())
    }

    /// Advances a consumer's cursor and assigns messages. Returns them.
    fn assign(
        &mut self,
        name: &Bytes,
        consumer: &Bytes,
        step: &mut Step<'_, '_>,
    ) -> Result<Option<Vec<Given>>, MachineError> {
        let Some(stream) = self.streams.get_mut(name) else { return Ok(None) };
        let StreamState { gaps_end, redriven_end, next: end, .. } = *stream;
        let mut others = BTreeSet::new();
        if stream.consumers.get(consumer).is_some_and(|found| found.cursor < redriven_end) {
            others.extend(stream.consumers.keys().filter(|other| *other != consumer).cloned());
        }
        let Some(found) = stream.consumers.get_mut(consumer) else { return Ok(None) };
        let (scope, rules) = (step.scope, step.counters.rules);
        let (by_key, now) = (found.by_key, step.expiry_time);
        let has_delays = stream.delayed_until > now;
        let needs_times = rules.has(Feature::DeferredRetries)
            && (stream.delayed_until.0 > 0 || found.backlog.has_ready());
        let (mut skipped, cursor) = (Vec::new(), found.cursor);
        let take = |offset: u64, step: &Step<'_, '_>| {
            let overlay = &*step.overlay;
            let stored = if offset < gaps_end {
                match next_message(scope, overlay, name, offset)? {
                    Some((at, stored)) if at == offset => stored,
                    later => return Ok(Taken::SkipTo(later.map_or(end, |(at, _)| at))),
                }
            } else if by_key || has_delays || needs_times || offset < redriven_end {
                read_message(scope, overlay, name, offset)?
            } else {
                return Ok(Taken::Message(Bytes::new(), Delay::default()));
            };
            step.charge(PAIR_BYTES + stored.len() as u64);
            let (message, delay) = decode(scope, offset, stored)?;
            let target = redriven_for(&message.headers).filter(|_| offset < redriven_end);
            if target.is_some_and(|target| others.contains(target)) {
                skipped.push(offset);
                return Ok(Taken::SkipTo(offset + 1));
            }
            let key = if by_key { order_key(&message, rules) } else { Bytes::new() };
            Ok::<_, MachineError>(Taken::Message(key, delay))
        };
        let mut limits = stream.controls.consumers.get_mut(consumer);
        let allowance = limits.as_mut().map_or(i64::MAX, |limits| {
            if limits.rate.is_some() {
                limits.before_assignment(found.unreported_count(), now, step.term);
                found.await_reports(limits, step);
            }
            limits.allowance(found.held_count())
        });
        let given = found.deliver(name, end, &mut self.passed, allowance, step, take)?;
        let has_rate = limits.as_ref().is_some_and(|limits| limits.rate.is_some());
        if let Some(limits) = limits.filter(|_| has_rate) {
            let started = given.iter().filter(|it| it.is_started).count() as u64;
            limits.after_assignment(found.unreported_count(), started, now);
            found.await_reports(limits, step);
        }
        if stream.controls.is_over_limit(consumer, found) {
            step.effects.extend(requests_to_give_back(name, consumer, found));
        }
        let wants_more =
            found.wants_more(end, rules) && !stream.controls.holds_back(consumer, found);
        let has_skipped = cursor < gaps_end.max(redriven_end);
        if rules.has(Feature::BoundedAssignment) && (has_skipped || wants_more) {
            self.removable.insert(name.clone());
        }
        let has_backlog = found.backlog.count() > 0;
        skipped.into_iter().try_for_each(|offset| stream.remove_if_settled(name, offset, step))?;
        if has_delays || has_backlog {
            self.note_age(name);
        }
        if has_rate {
            self.note_control(ControlId::new(name, ControlKind::Consumer, consumer), step);
        }
        Ok(Some(given))
    }

    /// The timers that a new leader must start, as the effects that start them.
    pub(crate) fn timed(&self) -> Vec<Effect> {
        let mut all = Vec::new();
        for (stream, found) in &self.streams {
            let controls =
                found.controls.names().map(|(kind, it)| ControlId::new(stream, kind, it));
            all.extend(controls.map(StreamEffect::ControlDue));
            for (consumer, found) in &found.consumers {
                let running_hold = |token, place| {
                    let member =
                        found.members().get(&place).filter(|it| token <= it.progress.started);
                    member.map(|it| found.hold_of(it.worker)).filter(|hold_ms| *hold_ms > 0)
                };
                for (offset, open) in found.open() {
                    let delivery = |token| {
                        let (stream, consumer) = (stream.clone(), consumer.clone());
                        DeliveryId { stream, consumer, offset: *offset, token }
                    };
                    all.extend(match open.state {
                        State::Retrying { token, pause_ms } => {
                            Some(StreamEffect::Retrying { delivery: delivery(token), pause_ms })
                        }
                        State::Held { token, place } => running_hold(token, place).map(|hold_ms| {
                            StreamEffect::Held { delivery: delivery(token), hold_ms }
                        }),
                        _ => None,
                    });
                }
            }
        }
        all.into_iter().map(Effect::Stream).collect()
    }
}

/// The effects that ask the workers of a consumer for the messages that wait at them.
fn requests_to_give_back(
    stream: &Bytes,
    name: &Bytes,
    consumer: &Consumer,
) -> impl Iterator<Item = Effect> {
    consumer.members().values().filter(|it| it.may_give_back()).map(move |it| {
        Effect::Stream(StreamEffect::OverLimit {
            stream: stream.clone(),
            consumer: name.clone(),
            worker: it.worker,
        })
    })
}
