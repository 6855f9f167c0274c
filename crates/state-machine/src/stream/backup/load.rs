//! Restores streams from a backup. Each step checks everything before it changes anything, and
//! ignores data that is already loaded.

use atoll_api::load_op::NUMBER_MAX;
use atoll_api::pull_load::{ERRORS_MAX, OFFSETS_MAX, PullLoad};
use atoll_api::pull_op::Keep;
use atoll_api::pull_query::PullInfo;
use atoll_api::queue_op::SavedPostponement;
use atoll_api::stream_op::job_name;
use atoll_api::{
    ConsumerPosition, Message, NewMessage, StreamOptions, is_dead_letters, stream_home,
};
use atoll_base::codec::unknown;
use atoll_base::{Code, Feature, injected_bug};
use atoll_storage::Tree;
use bytes::Bytes;

use crate::kv::check_holds;
use crate::step::Step;
use crate::stop::{Stop, check_count, refuse};
use crate::stream::consumers::backlog::Deferred;
use crate::stream::consumers::consumer::{Consumer, Open, State, order_key};
use crate::stream::consumers::delay::Delay;
use crate::stream::jetstream::configure::check_extras;
use crate::stream::messages::origin::redriven_for;
use crate::stream::messages::publish::Encoded;
use crate::stream::pull::commands::Names;
use crate::stream::pull::state::PullState;
use crate::stream::records::stored::{decode, next_message};
use crate::stream::state::{Restore, StreamState};
use crate::stream::table::{StreamTable, check_length, text};
use crate::stream::{
    BLOCKED_MAX, CONSUMERS_MAX, DELAYED_MAX, NAME_BYTES_MAX, OPEN_MAX, PULL_CONSUMERS_MAX,
    PULL_OPEN_MAX,
};

/// The least idle time of a restored consumer: no client can reach it until the restore ends.
const RESTORED_IDLE_MS: u64 = 24 * 3_600_000;

impl StreamTable {
    pub(crate) fn load_stream(
        &mut self,
        name: &Bytes,
        options: StreamOptions,
        first: u64,
        step: &mut Step<'_, '_>,
    ) -> Result<(), Stop> {
        check_length("stream name", &stream_home(name))?;
        check_holds(step.scope, &stream_home(name))?;
        if !(1..=NUMBER_MAX).contains(&first) {
            return invalid(name, &format!("offset {first} is not in 1 to {NUMBER_MAX}"));
        }
        if !self.streams.contains_key(name) {
            self.insert(name.clone(), options, step)?;
            let stream = self.live_mut(name)?;
            (stream.first, stream.next) = (first, first);
            // A backup does not tell whether they were changed.
            stream.has_changed_limits = step.counters.rules.has(Feature::CreateAfterUpdate);
        } else if self.live(name).is_ok_and(|stream| stream.may_have_gaps(step))
            && self.live(name)?.consumers.is_empty()
        {
            self.live_mut(name)?.skip_offsets(first);
        }
        Ok(())
    }

    pub(crate) fn load_messages(
        &mut self,
        name: &Bytes,
        mut messages: Vec<Message>,
        step: &mut Step<'_, '_>,
    ) -> Result<(), Stop> {
        let stream = self.live(name)?;
        let next = stream.next;
        let is_upgraded = step.counters.rules.has(Feature::JetStream);
        match PullLoad::of(&messages).filter(|_| is_upgraded) {
            Some(Ok(load)) => return self.load_addition(name, load, step),
            Some(Err(error)) => return invalid(name, &error.to_string()),
            None => {}
        }
        messages.retain(|message| message.offset >= next);
        if let Some(message) = messages.iter().find(|it| stream.is_too_long(&it.subject)) {
            return invalid(
                name,
                &format!("the subject of message {} is too long", message.offset),
            );
        }
        let offsets = messages.iter().map(|message| message.offset).chain([NUMBER_MAX]);
        let may_skip = stream.may_have_gaps(step) && offsets.is_sorted_by(|a, b| a < b);
        let gap = (next..).zip(&messages).find(|(at, m)| m.offset != *at);
        if let Some((missing, _)) = gap.filter(|_| !may_skip) {
            return invalid(name, &format!("message {missing} is missing"));
        }
        for Message { offset, appended_at, delay_ms, subject, key, headers, body, .. } in messages {
            // Later messages get this cluster's time, and times must not decrease.
            let sent = appended_at.min(step.clock);
            let stream = self.live_mut(name)?;
            let stamp = sent.max(stream.newest.unwrap_or_default());
            stream.skip_offsets(offset);
            if is_upgraded && redriven_for(&headers).is_some() {
                stream.redriven_end = offset + 1;
            }
            let message = NewMessage { subject, key, id: None, headers, body, delay_ms };
            let mut encoded = Encoded::new(&message, stamp, sent, stream.allows_ttl());
            if stream.may_have_names(step) && !is_dead_letters(name) {
                let found = job_name(&message.headers).filter(|it| it.len() <= NAME_BYTES_MAX);
                encoded.job_name = found.cloned();
            }
            self.append(name, encoded, step)?;
        }
        Ok(())
    }

    fn load_addition(
        &mut self,
        name: &Bytes,
        load: PullLoad,
        step: &mut Step<'_, '_>,
    ) -> Result<(), Stop> {
        if let PullLoad::Control(control) = load {
            return self.load_control(name, control, step);
        }
        if let PullLoad::Schedules(all) = load {
            if !step.counters.rules.has(Feature::StoredSchedules) {
                // A replica of an earlier release gives the same reply.
                return invalid(name, &unknown("pull load", PullLoad::SCHEDULES).to_string());
            }
            return self.load_schedules(name, all, step);
        }
        if let PullLoad::Postponed(consumer, jobs) = load {
            return self.load_postponed(name, &consumer, &jobs, step);
        }
        if is_dead_letters(name)
            && !matches!(load, PullLoad::Unacknowledged { .. } | PullLoad::Errors(..))
        {
            return invalid(name, "it holds dead letters");
        }
        let stream = self.live_mut(name)?;
        let restore = match load {
            PullLoad::Extras(extras) if stream.extended.is_none() => {
                check_extras(stream.options, &extras)?;
                if stream.count() > 0 || !stream.consumers.is_empty() {
                    return invalid(name, "its options come after its messages or consumers");
                }
                stream.set_extras(extras);
                Restore::Loading
            }
            PullLoad::End if stream.restore() == Restore::Loading => {
                let sweeps = stream.keep() != Keep::Limits;
                stream.sweep_from = sweeps.then_some(1);
                if sweeps { Restore::Sweeping } else { Restore::Done }
            }
            PullLoad::Consumer(info) => {
                stream.make_pull_consumer(name, info, step)?;
                stream.restore()
            }
            PullLoad::Unacknowledged { consumer, offsets, cursor } => {
                let names = Names { stream: name, consumer: &consumer };
                stream.load_unacknowledged(names, &offsets, cursor, step)?;
                stream.restore()
            }
            PullLoad::Errors(consumer, errors) => {
                check_count("errors", errors.len(), ERRORS_MAX)?;
                let takes_workers = stream.keep() == Keep::Limits;
                let found = stream.consumer_mut(Names { stream: name, consumer: &consumer })?;
                if !takes_workers || found.pull.is_some() || !found.members().is_empty() {
                    return invalid(
                        name,
                        &format!("errors do not fit consumer {}", text(&consumer)),
                    );
                }
                errors.into_iter().try_for_each(|error| found.load_error(name, error, step))?;
                stream.restore()
            }
            PullLoad::Extras(_)
            | PullLoad::End
            | PullLoad::Control(_)
            | PullLoad::Schedules(_)
            | PullLoad::Postponed(..) => {
                return Ok(());
            }
        };
        stream.extended.iter_mut().for_each(|extended| extended.restore = restore);
        self.removable.insert(name.clone());
        Ok(())
    }

    fn load_postponed(
        &mut self,
        name: &Bytes,
        consumer: &Bytes,
        jobs: &[SavedPostponement],
        step: &mut Step<'_, '_>,
    ) -> Result<(), Stop> {
        if !step.counters.rules.has(Feature::PostponedJobs) {
            // A replica of an earlier release gives the same reply.
            return invalid(name, &unknown("pull load", PullLoad::POSTPONED).to_string());
        }
        check_count("postponed jobs", jobs.len(), OFFSETS_MAX)?;
        let stream = self.live_mut(name)?;
        let takes_workers = stream.keep() == Keep::Limits;
        let found = stream.consumer_mut(Names { stream: name, consumer })?;
        if !takes_workers || found.pull.is_some() || !found.members().is_empty() {
            return invalid(name, &format!("the times do not fit consumer {}", text(consumer)));
        }
        jobs.iter().try_for_each(|job| found.load_postponement(name, *job, step))?;
        self.note_due_time(name, consumer, step);
        Ok(())
    }

    pub(crate) fn load_consumers(
        &mut self,
        name: &Bytes,
        mut positions: Vec<ConsumerPosition>,
        step: &mut Step<'_, '_>,
    ) -> Result<(), Stop> {
        let stream = self.live(name)?;
        if !stream.consumers.is_empty() {
            positions.retain(|position| stream.awaits(position));
            if positions.is_empty() || !step.counters.rules.has(Feature::StepwiseConsumerLoads) {
                return Ok(());
            }
        }
        let is_upgraded = step.counters.rules.has(Feature::JetStream);
        let limit = CONSUMERS_MAX + if is_upgraded { PULL_CONSUMERS_MAX } else { 0 };
        if positions.len() > limit {
            let count = positions.len();
            return invalid(name, &format!("{count} consumers, limit is {limit}"));
        }
        // The last messages of a work stream may have been acknowledged and removed.
        let cursors = positions.iter().map(|position| position.cursor);
        let cursors = cursors.filter(|cursor| stream.may_have_gaps(step) && *cursor <= NUMBER_MAX);
        let next = cursors.fold(stream.next, u64::max);
        let mut consumers = Vec::new();
        for position in positions {
            let consumer = consumer_at(name, &position, stream, next, step)?;
            consumers.push((position.name, consumer));
        }
        consumers.iter().for_each(|(replaced, _)| self.delete_consumer(name, replaced, step));
        let stream = self.live_mut(name)?;
        stream.consumers.extend(consumers);
        step.note_stream_changed(name);
        stream.reset_filter_index(step);
        stream.skip_offsets(next);
        stream.sweep_from = Some(1);
        if stream.may_have_gaps(step) {
            self.skip_removed(name, step)?;
        }
        self.note_age(name);
        self.removable.insert(name.clone());
        Ok(())
    }
}

impl StreamState {
    /// Whether an earlier command of this restore has created the position's consumer, and left its
    /// unacknowledged messages to this one.
    fn awaits(&self, position: &ConsumerPosition) -> bool {
        let is_unused = |it: &Consumer| {
            let has_open = !it.open().is_empty() || it.backlog.count() > 0;
            !has_open && it.members().is_empty() && it.pull.is_none()
        };
        !position.unacknowledged.is_empty()
            && self.consumers.get(&position.name).is_some_and(is_unused)
    }

    /// Applies [`PullLoad::Unacknowledged`].
    fn load_unacknowledged(
        &mut self,
        Names { stream: name, consumer }: Names<'_>,
        offsets: &[u64],
        cursor: u64,
        step: &mut Step<'_, '_>,
    ) -> Result<(), Stop> {
        check_count("offsets", offsets.len(), OFFSETS_MAX)?;
        let is_ordered = offsets.iter().chain([&cursor]).is_sorted_by(|a, b| a < b);
        let pulls_defer = step.counters.rules.has(Feature::DeferredPullMessages);
        let found = self.consumers.get(consumer);
        if pulls_defer && found.is_some_and(|it| it.pull.is_some()) {
            // An earlier run of this load has completed the consumer.
            return Ok(());
        }
        // A consumer of a stream that takes no workers becomes a pull consumer after this.
        let may_defer = self.keep() == Keep::Limits || pulls_defer;
        let found = found.filter(|it| it.pull.is_none() && may_defer);
        let found = found.filter(|it| it.members().is_empty() && is_ordered && cursor <= self.next);
        let Some(&Consumer { cursor: from, by_key, .. }) = found else {
            return invalid(name, &format!("the offsets do not fit consumer {}", text(consumer)));
        };
        let mut opened = Vec::new();
        for &offset in offsets.iter().filter(|offset| **offset >= from) {
            let message = self.unacknowledged(name, offset, by_key, step)?;
            opened.extend(message.map(|message| (offset, message)));
        }
        let found = self.consumer_mut(Names { stream: name, consumer })?;
        found.shorten_keys(step.counters.rules);
        for (offset, (key, delay)) in opened {
            found.cursor = offset;
            found.open_next(name, key, delay, step)?;
        }
        found.cursor = from.max(cursor);
        if self.removes_settled(step) {
            self.sweep_again_from(from);
        }
        Ok(())
    }

    /// The ordering key and the delay of a message that a backup lists as unacknowledged; `None` if
    /// the backup has rightly left it out.
    fn unacknowledged(
        &self,
        name: &Bytes,
        offset: u64,
        by_key: bool,
        step: &Step<'_, '_>,
    ) -> Result<Option<(Bytes, Delay)>, Stop> {
        let found = next_message(step.scope, &*step.overlay, name, offset)?;
        let Some((_, stored)) = found.filter(|(at, _)| *at == offset) else {
            if self.extended.is_some() {
                // A limit per subject had yet to remove it when the backup was taken.
                return Ok(None);
            }
            return invalid(name, &format!("message {offset} is missing"));
        };
        let (message, delay) = decode(step.scope, offset, stored)?;
        let key = if by_key { order_key(&message, step.counters.rules) } else { Bytes::new() };
        Ok(Some((key, delay)))
    }

    /// Turns a restored consumer into a pull consumer. Its open messages are due at once, unless
    /// they are delayed, and have all their deliveries left. Those beyond its limit of pending
    /// messages wait in its backlog.
    fn make_pull_consumer(
        &mut self,
        stream: &Bytes,
        info: PullInfo,
        step: &mut Step<'_, '_>,
    ) -> Result<(), Stop> {
        let PullInfo { name, mut options, sequence, last_until, floor, .. } = info;
        self.check_pull_options(&options)?;
        let has_index = self.extended.is_some();
        let defers = step.counters.rules.has(Feature::DeferredPullMessages);
        // A consumer that is gone has expired since an earlier run of this load.
        let found = self.consumers.get_mut(&name).filter(|found| found.pull.is_none());
        let Some(found) = found else { return Ok(()) };
        if sequence.max(floor.0) > NUMBER_MAX
            || (last_until > 0 && !has_index)
            || found.by_key
            || found.backlog.count() > 0 && !defers
            || !found.members().is_empty()
        {
            let text = format!("load refused: {} can't be a pull consumer", text(&name));
            return refuse(Code::InvalidArgument, text);
        }
        if options.idle_ms > 0 {
            options.idle_ms = options.idle_ms.max(RESTORED_IDLE_MS);
        }
        let pending_max = usize::try_from(options.pending_max).ok().filter(|max| *max > 0);
        let open_max = pending_max.unwrap_or(usize::MAX).min(PULL_OPEN_MAX);
        let version = step.counters.next_serial();
        let pull = PullState {
            options,
            active_at: step.clock,
            earlier_ms: step.clock.0 - step.expiry_time.0,
            version,
            sequence,
            last_until,
            is_changed: true,
            ..PullState::default()
        };
        self.idle_check = self.idle_check.into_iter().chain(pull.expiry()).min();
        // A pull consumer stores its open messages under other keys.
        for key in step.scope.open_keys(stream, &name, found) {
            step.overlay.delete(Tree::Meta, key);
        }
        found.pull = Some(Box::new(pull));
        let open: Vec<_> =
            found.open().iter().map(|(offset, open)| (*offset, open.state)).collect();
        let mut ready = 0;
        for (offset, state) in open {
            let due = if let State::Delayed { due, .. } = state { Some(due) } else { None };
            found.replace(offset, Open::sent(due.unwrap_or(step.clock), floor.0 + 1, 0));
            ready += usize::from(due.is_none());
            if defers && due.is_none() && ready > open_max {
                found.settle(offset);
                found.backlog.insert(stream, &Deferred { offset, ..Deferred::default() }, step);
            }
        }
        Ok(())
    }
}

/// A consumer whose unacknowledged messages are ready for delivery, or still delayed.
fn consumer_at(
    name: &Bytes,
    position: &ConsumerPosition,
    stream: &StreamState,
    next: u64,
    step: &Step<'_, '_>,
) -> Result<Consumer, Stop> {
    let ConsumerPosition { cursor, unacknowledged: open, .. } = position;
    check_length("consumer name", &position.name)?;
    let is_ordered = open.iter().chain([cursor]).is_sorted_by(|a, b| a < b);
    let rules = step.counters.rules;
    let blocked_max = if rules.has(Feature::BlockedMessageLimit) { BLOCKED_MAX } else { 0 };
    if *cursor > next || !is_ordered || open.len() > OPEN_MAX + DELAYED_MAX + blocked_max {
        let consumer = text(&position.name);
        return invalid(name, &format!("consumer {consumer} does not fit offsets below {next}"));
    }
    let mut consumer = Consumer::new(position.by_key, *cursor);
    (consumer.tries, consumer.hold_ms) = (position.tries, position.hold_ms);
    for &offset in open.iter().skip(usize::from(injected_bug!(RestoreSkipsOpenMessage))) {
        let mut open = Open::without_key(State::Ready);
        if offset >= stream.first {
            let found = stream.unacknowledged(name, offset, position.by_key, step)?;
            let Some((key, delay)) = found else { continue };
            open = Open { key, ..Open::without_key(delay.start_by_any_rules(step)) };
        }
        consumer.insert(offset, open);
        consumer.changed_open.insert(offset);
    }
    // Messages may have expired since the backup was taken.
    consumer.skip_to(stream.first);
    Ok(consumer)
}

fn invalid<T>(name: &Bytes, cause: &str) -> Result<T, Stop> {
    refuse(Code::InvalidArgument, format!("load of stream {} refused: {cause}", text(name)))
}
