//! The commands of pull consumers.
//!
//! A pull consumer has no workers, so nothing is assigned while applying. A client scans for its
//! next messages, which costs no log entry, and claims them with `Take`. That succeeds only at the
//! version that the scan saw, so two clients never both claim a message. A due time is a stamp in
//! the open message, not a timer: scans compare it with the leader's clock, `Take` with the stamp
//! of its entry.
//!
//! ```text
//!   at the cursor ──Take──> sent ──Ack, Term──> settled
//!                           │  ^
//!           wait over, Nak  v  │ Take, while it has deliveries left
//!                            due
//! ```

use std::collections::btree_map::{BTreeMap, Entry};

use atoll_api::pull_op::{
    Acks, Keep, METADATA_BYTES_MAX, PullOp, PullOptions, PullReply, SUBJECT_BYTES_MAX, Sent, Start,
    TAKEN_MAX, VERDICTS_MAX, Verdict, WAITS_MAX,
};
use atoll_api::{Retention, is_dead_letters};
use atoll_base::{Code, Failure, Feature, Timestamp, injected_bug};
use bytes::Bytes;

use super::state::{PullState, REPORTED};
use crate::counters::FormatRules;
use crate::doubts::LEADER_SKEW_MS;
use crate::metered::Meter;
use crate::overlay::INDEX_STEP_BYTES;
use crate::step::Step;
use crate::stop::{Stop, check_count, check_size, refuse};
use crate::stream::consumers::consumer::{Consumer, Open, SentMessage};
use crate::stream::consumers::delay::{Delay, Now};
use crate::stream::jetstream::search::{check_filters, last_search};
use crate::stream::records::lookup::Lookup;
use crate::stream::records::stored::{decode, offset_since, read_message};
use crate::stream::state::StreamState;
use crate::stream::table::{StreamTable, check_length, no_consumer, text, too_many_consumers};
use crate::stream::{PULL_CONSUMERS_MAX, PULL_OPEN_MAX};

impl StreamTable {
    pub(crate) fn pull(
        &mut self,
        name: &Bytes,
        op: PullOp,
        step: &mut Step<'_, '_>,
    ) -> Result<PullReply, Stop> {
        if is_dead_letters(name) {
            let text = format!("stream name {} ends in .dead, which is reserved", text(name));
            return refuse(Code::InvalidArgument, text);
        }
        if let PullOp::PutConsumer { name: consumer, .. }
        | PullOp::Take { consumer, .. }
        | PullOp::TakeDated { consumer, .. }
        | PullOp::Settle { consumer, .. }
        | PullOp::SettleDated { consumer, .. }
        | PullOp::Report { consumer, .. } = &op
        {
            check_length("consumer name", consumer)?;
        }
        let reply = match op {
            PullOp::Configure { options, extras, creates } => {
                match creates {
                    true => self.create_extended(name, options, extras, 1, step)?,
                    false => self.reconfigure(name, options, extras, step.counters.rules)?,
                }
                return Ok(PullReply::Done);
            }
            PullOp::CreateAt { options, extras, first } => {
                self.create_extended(name, options, extras, first, step)?;
                return Ok(PullReply::Done);
            }
            PullOp::AllowTtl => {
                return self.allow_ttl(name, step.counters.rules).map(|()| PullReply::Done);
            }
            PullOp::Publish(all) => return self.publish_each(name, &all, step),
            PullOp::Remove { from, before, filter } => {
                return self.remove_range(name, from..before, filter.as_slice(), step);
            }
            PullOp::PutConsumer { name: consumer, options, start, replaces } => {
                let names = Names { stream: name, consumer: &consumer };
                let stream = self.live_mut(name)?;
                match replaces {
                    None => stream.create_consumer(names, options, start, step)?,
                    Some(version) => stream.update_consumer(names, options, version, step)?,
                }
                stream.note_active(&consumer, Now::of(step));
                PullReply::Done
            }
            PullOp::Take { consumer, version, offsets, cursor } => {
                let names = Names { stream: name, consumer: &consumer };
                let taken = self.live_mut(name)?.take(names, version, &offsets, cursor, step)?;
                self.handled += offsets.len() as u64;
                PullReply::Taken(taken)
            }
            PullOp::TakeDated { consumer, version, messages, cursor } => {
                let offsets = messages.iter().map(|(offset, _)| *offset).collect();
                let take = PullOp::Take { consumer: consumer.clone(), version, offsets, cursor };
                let taken = self.pull(name, take, step)?;
                let found = self.consumer_mut(name, &consumer)?;
                messages.into_iter().for_each(|(offset, stamp)| found.set_stamp(offset, stamp));
                return Ok(taken);
            }
            PullOp::Settle { consumer, verdicts } => {
                let names = Names { stream: name, consumer: &consumer };
                self.live_mut(name)?.settle(names, &verdicts, step)?;
                self.handled += verdicts.len() as u64;
                PullReply::Done
            }
            PullOp::SettleDated { consumer, verdicts } => {
                let names = Names { stream: name, consumer: &consumer };
                let verdicts = self.live(name)?.current_verdicts(names, &verdicts, step)?;
                return self.pull(name, PullOp::Settle { consumer, verdicts }, step);
            }
            PullOp::Report { consumer, reported } => {
                let names = Names { stream: name, consumer: &consumer };
                PullReply::UsedUp(self.live_mut(name)?.report(names, &reported, Now::of(step))?)
            }
        };
        self.removable.insert(name.clone());
        self.with_spent.insert(name.clone());
        step.note_stream_changed(name);
        Ok(reply)
    }

    /// Deletes the pull consumers that have been idle for too long, as the budget allows.
    pub(crate) fn expire_consumers(
        &mut self,
        name: &Bytes,
        budget: &mut u64,
        step: &mut Step<'_, '_>,
    ) {
        let now = step.expiry_time;
        let stream = self.streams.get_mut(name);
        let Some(stream) = stream.filter(|it| it.idle_check.is_some_and(|at| at <= now)) else {
            return;
        };
        let (mut expired, mut next) = (Vec::new(), None::<Timestamp>);
        for (consumer, found) in &mut stream.consumers {
            if stream.controls.is_paused(consumer) {
                continue;
            }
            if step.counters.rules.has(Feature::ActiveWhileWaiting)
                && let Some(pull) = &mut found.pull
                && pull.expiry().is_some_and(|at| at <= now)
            {
                pull.note_waits(now, found.backlog.delayed() > 0);
                self.changed.insert(name.clone());
            }
            match found.pull.as_ref().and_then(|pull| pull.expiry()) {
                Some(at) if at <= now && *budget > 0 => {
                    *budget -= 1;
                    expired.push(consumer.clone());
                }
                at => next = next.into_iter().chain(at).min(),
            }
        }
        stream.idle_check = next;
        expired.iter().for_each(|consumer| self.delete_consumer(name, consumer, step));
    }
}

/// The names of a stream and of one of its consumers.
#[derive(Clone, Copy)]
pub(crate) struct Names<'a> {
    pub(crate) stream: &'a Bytes,
    pub(crate) consumer: &'a Bytes,
}

impl StreamState {
    pub(crate) fn pull_consumer(
        &self,
        Names { stream: name, consumer }: Names<'_>,
    ) -> Result<(&Consumer, &PullState), Failure> {
        let found = self.consumers.get(consumer);
        let found = found.and_then(|found| Some((found, found.pull.as_deref()?)));
        found.ok_or_else(|| no_consumer(name, consumer))
    }

    pub(crate) fn consumer_mut(
        &mut self,
        Names { stream: name, consumer }: Names<'_>,
    ) -> Result<&mut Consumer, Failure> {
        self.consumers.get_mut(consumer).ok_or_else(|| no_consumer(name, consumer))
    }

    pub(super) fn pull_mut(&mut self, names: Names<'_>) -> Result<&mut PullState, Failure> {
        let pull = self.consumer_mut(names)?.pull.as_deref_mut();
        pull.ok_or_else(|| no_consumer(names.stream, names.consumer))
    }

    fn check_version(&self, names: Names<'_>, version: u64) -> Result<(), Stop> {
        let present = self.pull_consumer(names)?.1.version;
        if present == version {
            return Ok(());
        }
        let text =
            format!("consumer {} is at version {present}, not {version}", text(names.consumer));
        refuse(Code::PreconditionFailed, text)
    }

    /// Whether a message that any consumer passes may be removed without a delivery.
    fn is_queue(&self) -> bool {
        self.options.retention == Retention::Work || self.keep() == Keep::UntilAcked
    }

    pub(crate) fn check_pull_options(&self, options: &PullOptions) -> Result<(), Stop> {
        check_filters(&options.filters)?;
        check_size("target", options.target.len() as u64, SUBJECT_BYTES_MAX as u64)?;
        check_size("metadata", options.metadata.len() as u64, METADATA_BYTES_MAX as u64)?;
        let (waits, least) = (options.wait_ms.len(), usize::from(options.acks != Acks::None));
        if !(least..=WAITS_MAX).contains(&waits) {
            let text = format!("consumer has {waits} waits, {least} to {WAITS_MAX} are allowed");
            return refuse(Code::InvalidArgument, text);
        }
        if self.is_queue() && options.acks != Acks::Explicit {
            return refuse(Code::InvalidArgument, "a work stream needs explicit acknowledgements");
        }
        if self.options.retention == Retention::Work && !options.filters.is_empty() {
            let text = "a work stream takes filters only if it was created through JetStream";
            return refuse(Code::InvalidArgument, text);
        }
        Ok(())
    }

    fn create_consumer(
        &mut self,
        Names { stream: name, consumer }: Names<'_>,
        options: PullOptions,
        start: Start,
        step: &mut Step<'_, '_>,
    ) -> Result<(), Stop> {
        self.check_pull_options(&options)?;
        if self.consumers.contains_key(consumer) {
            let text = format!("consumer {} of {} already exists", text(consumer), text(name));
            return refuse(Code::PreconditionFailed, text);
        }
        if self.controls.consumers.get(consumer).is_some_and(|it| it.has_limits()) {
            let text =
                format!("consumer {} of {} has limits for workers", text(consumer), text(name));
            return refuse(Code::PreconditionFailed, text);
        }
        let own = self.extras().map(|extras| extras.consumers_max as usize).filter(|max| *max > 0);
        let max = own.unwrap_or(usize::MAX).min(PULL_CONSUMERS_MAX);
        if self.pull_consumers() >= max {
            return Err(too_many_consumers(name, max));
        }
        let cursor = match start {
            Start::Offset(offset) => offset.clamp(self.first, self.next),
            Start::Time(ms) => offset_since(step.scope, &*step.overlay, name, self, Timestamp(ms))?,
            Start::Last => {
                let meter = Meter::new(u64::MAX);
                let reads = meter.on(&*step.overlay);
                let lookup = Lookup { scope: step.scope, reads: &reads, name };
                let found = self.last_match(lookup, &options.filters, last_search());
                step.charge(meter.bytes());
                found?.unwrap_or(self.next)
            }
            Start::New => self.next,
            Start::LastPerSubject => self.check_extended(name).map(|_| self.first)?,
        };
        let last_until = if start == Start::LastPerSubject { self.next } else { 0 };
        if self.is_queue() && cursor.max(last_until) > self.first {
            let text = "a consumer of a work stream begins at its first message";
            return refuse(Code::InvalidArgument, text);
        }
        let version = step.counters.next_serial();
        let mut found = Consumer::new(false, cursor);
        (found.tries, found.owner) = (0, step.creator.clone());
        found.pull =
            Some(Box::new(PullState { options, version, last_until, ..Default::default() }));
        self.consumers.insert(consumer.clone(), found);
        self.reset_filter_index(step);
        if self.keep() == Keep::WhileWanted {
            // After a restore, it would want messages that were removed before it existed.
            self.count_edit();
        }
        Ok(())
    }

    fn update_consumer(
        &mut self,
        names: Names<'_>,
        options: PullOptions,
        version: u64,
        step: &mut Step<'_, '_>,
    ) -> Result<(), Stop> {
        self.check_version(names, version)?;
        self.check_pull_options(&options)?;
        let before = &self.pull_consumer(names)?.1.options;
        if before.acks != options.acks {
            return refuse(Code::InvalidArgument, "the kind of acknowledgement can't be changed");
        }
        if self.follows_consumers() && before.filters != options.filters {
            let text = "filters can't be changed in a stream that removes acknowledged messages";
            return refuse(Code::InvalidArgument, text);
        }
        let pull = self.pull_mut(names)?;
        (pull.options, pull.version) = (options, step.counters.next_serial());
        self.reset_filter_index(step);
        let found = self.consumer_mut(names)?;
        step.charge(INDEX_STEP_BYTES * found.open().len() as u64);
        found.index_sent();
        Ok(())
    }

    /// Records a command of a pull consumer.
    pub(crate) fn note_active(&mut self, consumer: &Bytes, now: Now) {
        let Some(found) = self.consumers.get_mut(consumer) else { return };
        let Some(pull) = &mut found.pull else { return };
        let jump_ms = pull.note_active(now);
        self.idle_check = self.idle_check.into_iter().chain(pull.expiry()).min();
        if jump_ms <= LEADER_SKEW_MS {
            return;
        }
        // A delay ends at a time of the clock, which may be right. `send` checks each one again.
        let present = pull.time(now.latest);
        let delayed = found.open().keys().filter_map(|offset| match found.sent(*offset)? {
            SentMessage { due, sequence, deliveries: 0 } if due > present => {
                Some((*offset, due, sequence))
            }
            _ => None,
        });
        for (offset, due, sequence) in delayed.collect::<Vec<_>>() {
            let due = Timestamp(due.0.saturating_sub(jump_ms)).max(present);
            found.replace(offset, Open::sent(due, sequence, 0));
        }
    }

    /// How many more messages a consumer may open.
    pub(crate) fn room(
        &self,
        found: &Consumer,
        pull: &PullState,
        now: Timestamp,
        rules: FormatRules,
    ) -> usize {
        let pending = pull.pending(now);
        // A message without deliveries left takes room only in a stream that keeps it for its
        // consumers. In other streams, `Take` and `Report` settle it after its last wait.
        let open = if self.follows_consumers() { found.open().len() } else { pending };
        let max = usize::try_from(pull.options.pending_max).ok().filter(|max| *max > 0);
        let below_max = max.map_or(usize::MAX, |max| max.saturating_sub(pending));
        // Only a full dead-letter stream lets exhausted messages reach the second limit.
        let room = match rules.has(Feature::KeptUsedUpMessages) {
            true => {
                PULL_OPEN_MAX.saturating_sub(pending).min((3 * PULL_OPEN_MAX).saturating_sub(open))
            }
            false => PULL_OPEN_MAX.saturating_sub(open),
        };
        below_max.min(room)
    }

    /// Leaves out the verdicts that [`PullOp::SettleDated`] ignores.
    fn current_verdicts(
        &self,
        names: Names<'_>,
        verdicts: &[(u64, Verdict, u64)],
        step: &Step<'_, '_>,
    ) -> Result<Vec<(u64, Verdict)>, Stop> {
        check_count("verdicts", verdicts.len(), VERDICTS_MAX)?;
        let (found, _) = self.pull_consumer(names)?;
        let mut current = Vec::with_capacity(verdicts.len());
        let mut stamps = BTreeMap::new();
        for &(offset, verdict, time) in verdicts {
            // An ack may also settle earlier messages, whose stamps are not later.
            if time > 0
                && let Some((&at, open)) = found.open().range(..=offset).next_back()
            {
                let stamp = match stamps.entry(at) {
                    _ if open.stamp > 0 => open.stamp,
                    Entry::Occupied(known) => *known.get(),
                    Entry::Vacant(unknown) => {
                        let stored = read_message(step.scope, &*step.overlay, names.stream, at)?;
                        step.charge(stored.len() as u64);
                        *unknown.insert(decode(step.scope, at, stored)?.0.appended_at.0)
                    }
                };
                let newest = self.newest.map_or(u64::MAX, |it| it.0);
                let latest = if at == offset { stamp } else { newest };
                if !(stamp..=latest).contains(&time) && !injected_bug!(LateAckSettlesNewMessage) {
                    continue;
                }
            }
            current.push((offset, verdict));
        }
        Ok(current)
    }

    /// Claims messages (STREAM-10).
    fn take(
        &mut self,
        names: Names<'_>,
        version: u64,
        offsets: &[u64],
        cursor: u64,
        step: &mut Step<'_, '_>,
    ) -> Result<Vec<Option<Sent>>, Stop> {
        check_count("offsets", offsets.len(), TAKEN_MAX)?;
        if !offsets.is_empty() || cursor > 0 {
            self.check_version(names, version)?;
        }
        if !offsets.is_empty() && self.controls.is_paused(names.consumer) {
            let text = format!("consumer {} is paused", text(names.consumer));
            return refuse(Code::PreconditionFailed, text);
        }
        self.note_active(names.consumer, Now::of(step));
        let now = step.clock;
        let (found, pull) = self.pull_consumer(names)?;
        let mut room = self.room(found, pull, now, step.counters.rules);
        let (cursor_before, sequence_before) = (found.cursor, pull.sequence);
        let skips_until = self.redriven_end.max(pull.last_until);
        // Otherwise a subject that is overwritten without pause would never be delivered.
        let sends_removed = step.counters.rules.has(Feature::RemovedMessageDeliveries)
            && pull.options.acks == Acks::None
            && self.delayed_until <= step.expiry_time;
        if !self.follows_consumers() {
            // Messages without deliveries left stay until a gateway has reported them, up to a
            // limit. The oldest beyond it are settled here.
            let keeps_used_up = step.counters.rules.has(Feature::KeptUsedUpMessages);
            let kept = if keeps_used_up { PULL_OPEN_MAX } else { 0 };
            let count = pull.exhausted.len().saturating_sub(kept).min(TAKEN_MAX);
            let over = pull.exhausted.iter().take_while(|(due, _)| *due <= pull.time(now));
            let over: Vec<u64> = over.take(count).map(|(_, offset)| *offset).collect();
            let found = self.consumer_mut(names)?;
            over.into_iter().for_each(|offset| found.settle(offset));
        }
        let (mut taken, mut end) = (Vec::with_capacity(offsets.len()), cursor.min(self.next));
        for &offset in offsets {
            if (self.consumer_mut(names)?.cursor..self.next).contains(&offset) {
                if room == 0 {
                    end = end.min(offset);
                } else if offset >= self.gaps_end
                    && self.delayed_until <= step.expiry_time
                    && let Some(sent) = self.consumer_mut(names)?.send_new(offset, now)
                {
                    room -= 1;
                    taken.push(Some(sent));
                    continue;
                } else if self.open_at(names, offset, step)? {
                    room -= 1;
                }
            } else if room > 0 && self.recall(names, offset, step)? {
                room -= 1;
            }
            taken.push(match self.send(names, offset, step)? {
                None if sends_removed => self.send_removed(names, offset, step)?,
                sent => sent,
            });
        }
        let found = self.consumer_mut(names)?;
        found.cursor = found.cursor.max(end);
        if let Some(&last) = offsets.last().filter(|last| **last >= cursor_before) {
            self.defer_following(names, last, step)?;
        }
        let cursor = self.consumer_mut(names)?.cursor;
        let pull = self.pull_mut(names)?;
        if cursor != cursor_before || pull.sequence != sequence_before {
            pull.version = step.counters.next_serial();
        }
        if pull.sequence > sequence_before && step.counters.rules.has(Feature::ConsumerActivity) {
            pull.activity.delivered_at = Some(now);
        }
        if self.follows_consumers() && cursor_before < skips_until.min(cursor) {
            // It has passed messages for which no acknowledgement will come.
            self.sweep_again_from(cursor_before);
        }
        Ok(taken)
    }

    /// Counts a delivery of an open message, if it is due.
    fn send(
        &mut self,
        names: Names<'_>,
        offset: u64,
        step: &mut Step<'_, '_>,
    ) -> Result<Option<Sent>, Stop> {
        let (found, pull) = self.pull_consumer(names)?;
        let Some(SentMessage { due, sequence: first_sequence, deliveries }) = found.sent(offset)
        else {
            return Ok(None);
        };
        if due > pull.time(step.clock) || !pull.waiting.contains(&(due, offset)) {
            return Ok(None);
        }
        // The clock may have gone back and forward again during a delay.
        if deliveries == 0
            && let Some(end) = self.delayed_to(names.stream, offset, Delay::end, step)?
        {
            let open = Open::sent(pull.time(end), first_sequence, 0);
            self.consumer_mut(names)?.replace(offset, open);
            return Ok(None);
        }
        let sent = Sent { sequence: pull.sequence + 1, deliveries: deliveries + 1 };
        let (acks, due) = (pull.options.acks, pull.due_after(sent.deliveries, step.clock));
        self.pull_mut(names)?.sequence = sent.sequence;
        let found = self.consumer_mut(names)?;
        if acks == Acks::None {
            found.settle(offset);
            self.release(names.stream, offset, step)?;
        } else {
            found.replace(offset, Open::sent(due, first_sequence, sent.deliveries));
        }
        Ok(Some(sent))
    }

    /// Counts a delivery of a message, if it has been removed since the scan that returned it.
    fn send_removed(
        &mut self,
        names: Names<'_>,
        offset: u64,
        step: &mut Step<'_, '_>,
    ) -> Result<Option<Sent>, Stop> {
        if offset >= self.next || Lookup::of(names.stream, step).has_message(offset)? {
            return Ok(None);
        }
        let pull = self.pull_mut(names)?;
        pull.sequence += 1;
        Ok(Some(Sent { sequence: pull.sequence, deliveries: 1 }))
    }

    /// Applies verdicts. They need no token, so one that comes after a redelivery counts.
    fn settle(
        &mut self,
        names: Names<'_>,
        verdicts: &[(u64, Verdict)],
        step: &mut Step<'_, '_>,
    ) -> Result<(), Stop> {
        check_count("verdicts", verdicts.len(), VERDICTS_MAX)?;
        self.note_active(names.consumer, Now::of(step));
        let (found, pull) = self.pull_consumer(names)?;
        let acked = verdicts.iter().filter(|(at, it)| *it == Verdict::Ack && *at < found.cursor);
        let last =
            acked.map(|(offset, _)| *offset).max().filter(|_| pull.options.acks == Acks::All);
        let earlier = found.open().range(..last.unwrap_or(0));
        let earlier: Vec<_> = earlier.map(|(offset, _)| (*offset, Verdict::Ack)).collect();
        step.charge(INDEX_STEP_BYTES * earlier.len() as u64);
        for (i, &(offset, verdict)) in verdicts.iter().chain(&earlier).enumerate() {
            let (found, pull) = self.pull_consumer(names)?;
            // A delayed message is open before its first delivery.
            let Some(SentMessage { sequence, deliveries: deliveries @ 1.., .. }) =
                found.sent(offset)
            else {
                continue;
            };
            let due = match verdict {
                Verdict::Ack | Verdict::Term => {
                    self.consumer_mut(names)?.settle(offset);
                    if step.counters.rules.has(Feature::ConsumerActivity)
                        && !atoll_base::injected_bug!(AckTimeNotRecorded)
                    {
                        self.pull_mut(names)?.activity.acked_at = Some(step.clock);
                    }
                    if i < VERDICTS_MAX {
                        self.release(names.stream, offset, step)?;
                    } else if self.follows_consumers() {
                        self.sweep_again_from(offset);
                    }
                    continue;
                }
                // Another wait would end with a second report.
                _ if step.counters.rules.has(Feature::UsedUpReports)
                    && pull.exhausted.contains(&(REPORTED, offset)) =>
                {
                    continue;
                }
                Verdict::Nak { delay_ms } => {
                    pull.time(Timestamp(step.clock.0.saturating_add(delay_ms)))
                }
                Verdict::Progress => pull.due_after(deliveries, step.clock),
            };
            self.consumer_mut(names)?.replace(offset, Open::sent(due, sequence, deliveries));
            // As in nats-server, so that its tools don't take a long job for a stuck consumer.
            if step.counters.rules.has(Feature::ProgressAsActivity)
                && verdict != (Verdict::Nak { delay_ms: 0 })
            {
                self.pull_mut(names)?.activity.delivered_at = Some(step.clock);
            }
        }
        Ok(())
    }
}
