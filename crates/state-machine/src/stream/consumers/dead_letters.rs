//! Moves messages to the dead-letter stream, and back.

use atoll_api::refusal::Refusal;
use atoll_api::stream_op::JOB_NAME_HEADER;
use atoll_api::{Appended, Header, Message, NewMessage, Retention, dead_letters_of};
use atoll_base::{Code, Feature, injected_bug};
use atoll_storage::engine::is_placeholder;
use bytes::Bytes;

use super::consumer::State;
use crate::error::MachineError;
use crate::knobs;
use crate::metered::PAIR_BYTES;
use crate::step::Step;
use crate::stop::{Stop, refuse};
use crate::stream::jetstream::subjects::Found;
use crate::stream::messages::clean::remove_messages;
use crate::stream::messages::origin::{
    CONSUMER_HEADER, ERROR_HEADER, FAILURES_HEADER, REDRIVEN_HEADER, STREAM_HEADER, redriven_for,
};
use crate::stream::messages::publish::{AddedBySubject, Amount, Encoded, check_space};
use crate::stream::pull::state::PullState;
use crate::stream::records::lookup::Lookup;
use crate::stream::records::stored::{decode, next_message, read_message};
use crate::stream::state::StreamState;
use crate::stream::table::{StreamTable, full, full_for, text};
use crate::stream::{MESSAGES_PER_PUBLISH_MAX, PUBLISH_BYTES_MAX, PULL_OPEN_MAX};

impl StreamTable {
    /// Moves dead letters below the offset `before` to the end of their stream (STREAM-9).
    pub(crate) fn redrive(
        &mut self,
        name: &Bytes,
        before: u64,
        limit: u64,
        step: &mut Step<'_, '_>,
    ) -> Result<Vec<Appended>, Stop> {
        let (stream, dead) = (self.live(name)?, dead_letters_of(name));
        let Ok(letters) = self.live(&dead) else { return Ok(Vec::new()) };
        let (mut from, mut bytes, mut records) = (letters.first, 0, Vec::new());
        let (mut evicted, mut added) = (Evicted::default(), AddedBySubject::default());
        while (records.len() as u64) < limit.min(MESSAGES_PER_PUBLISH_MAX)
            && bytes < PUBLISH_BYTES_MAX
            && let Some((offset, stored)) = next_message(step.scope, &*step.overlay, &dead, from)?
            && offset < before
        {
            let message = redriven(decode(step.scope, offset, stored)?.0, step);
            let record =
                Encoded::new(&message, stream.next_stamp(step), step.clock, stream.allows_ttl());
            (from, bytes) = (offset + 1, bytes + record.bytes.len() as u64);
            let more = Amount { messages: records.len() as u64 + 1, bytes };
            let fits = check_unused(Lookup::of(&dead, step), letters, offset)
                .and_then(|()| check_space(name, stream, more))
                .and_then(|()| added.add(stream, &message.subject, Lookup::of(name, step)))
                .and_then(|()| evicted.make_room(name, stream, more, step));
            match fits {
                Ok(()) => records.push(record),
                Err(Stop::Refused(_)) if !records.is_empty() => break,
                Err(stop) => return Err(stop),
            }
        }
        let mut count = records.len() as u64;
        remove_messages(&dead, self.live_mut(&dead)?, &mut count, step, |_, _, _| true)?;
        self.skip_removed(&dead, step)?;
        self.removable.insert(dead);
        let mut appended = Vec::new();
        for record in records {
            let offset = self.append(name, record, step)?;
            self.live_mut(name)?.redriven_end = offset + 1;
            appended.push(Appended { offset, duplicate: false });
        }
        self.deliver_all(name, step)?;
        Ok(appended)
    }

    /// Appends one dead letter to its stream. The caller must remove it, and deliver to workers.
    pub(crate) fn append_redriven(
        &mut self,
        name: &Bytes,
        letter: Message,
        step: &mut Step<'_, '_>,
    ) -> Result<u64, Stop> {
        let stream = self.live(name)?;
        let message = redriven(letter, step);
        let record =
            Encoded::new(&message, stream.next_stamp(step), step.clock, stream.allows_ttl());
        let more = Amount { messages: 1, bytes: record.bytes.len() as u64 };
        check_space(name, stream, more)?;
        AddedBySubject::default().add(stream, &message.subject, Lookup::of(name, step))?;
        Evicted::default().make_room(name, stream, more, step)?;
        let offset = self.append(name, record, step)?;
        self.live_mut(name)?.redriven_end = offset + 1;
        Ok(offset)
    }

    /// Appends spent messages to the dead-letter stream and settles them, in one entry (STREAM-4).
    /// If that stream is full, they stay spent.
    pub(crate) fn move_spent(&mut self, step: &mut Step<'_, '_>) -> Result<(), MachineError> {
        self.has_more_spent = false;
        let (mut count, mut bytes) = (0, 0);
        let names: Vec<Bytes> = self.with_spent.iter().cloned().collect();
        for name in names {
            let dead = dead_letters_of(&name);
            while let Some((consumer, offset, failures)) = self.next_spent(&name, step) {
                let is_pull = self.streams[&name].consumers[&consumer].pull.is_some();
                // A worker with unlimited tries may have joined before it could reject a job.
                if is_pull || step.counters.rules.has(Feature::RejectedJobs) {
                    // If the shard has too many streams, the message stays.
                    let _ = self.create_dead_letters(&name, step);
                }
                let Ok(target) = self.live(&dead) else { break };
                if target.bytes >= target.options.max_bytes {
                    atoll_base::cov_mark!("a dead-letter stream was full");
                    break;
                }
                if count >= knobs::dead_letters_per_entry()
                    || bytes >= knobs::dead_letter_bytes_per_entry()
                {
                    self.has_more_spent = true;
                    return Ok(());
                }
                let mut letter = dead_letter(&name, &consumer, offset, failures, step)?;
                if let Some(error) = self.streams[&name].consumers[&consumer].errors.get(&offset) {
                    letter.headers.push((ERROR_HEADER.into(), error.clone().into()));
                }
                let letter = Encoded::new(&letter, target.next_stamp(step), step.clock, false);
                count += 1;
                bytes += letter.bytes.len();
                if !injected_bug!(DeadLetterDropped) {
                    self.append(&dead, letter, step)
                        .map_err(|stop| stop.after_check(step.scope))?;
                }
                if let Ok(stream) = self.live_mut(&name)
                    && let Some(found) = stream.consumers.get_mut(&consumer)
                {
                    found.settle_open(&name, offset, step)?;
                    match is_pull {
                        true => stream.release(&name, offset, step)?,
                        false => stream.remove_if_finished(&name, &consumer, offset, step)?,
                    }
                }
                self.removable.insert(name.clone());
                match is_pull {
                    true => step.note_stream_changed(&name),
                    false => self.deliver(&name, &consumer, step)?,
                }
                self.deliver_all(&dead, step)?;
            }
            if self.next_spent(&name, step).is_none() {
                self.with_spent.remove(&name);
            }
        }
        Ok(())
    }

    /// The first spent message of a stream: its consumer, offset and failures. A pull consumer
    /// keeps the messages without deliveries left, as nats-server does, until it has too many.
    fn next_spent(&self, name: &Bytes, step: &Step<'_, '_>) -> Option<(Bytes, u64, u64)> {
        let stream = self.streams.get(name)?;
        let has_surplus = |pull: &&PullState| {
            pull.exhausted.len() > PULL_OPEN_MAX
                && step.counters.rules.has(Feature::KeptUsedUpMessages)
                && stream.follows_consumers()
        };
        stream.consumers.iter().find_map(|(consumer, found)| {
            let surplus =
                found.pull.as_deref().filter(has_surplus).and_then(|it| it.exhausted.first());
            let spent = found.spent().iter().find(|it| !step.is_being_cancelled(name, **it));
            let offset = *spent.or(surplus.map(|(_, offset)| offset))?;
            Some((consumer.clone(), offset, found.open().get(&offset)?.failures))
        })
    }
}

impl StreamState {
    /// Removes a message that `consumer` has just settled, if no other consumer needs it. A message
    /// that was redriven for `consumer` goes at once. If it stayed, the other consumers would get
    /// it after `consumer` is deleted.
    pub(crate) fn remove_if_finished(
        &mut self,
        name: &Bytes,
        consumer: &Bytes,
        offset: u64,
        step: &mut Step<'_, '_>,
    ) -> Result<(), MachineError> {
        if self.consumers.values().any(|it| it.cursor <= offset)
            && let Some((target, found)) = self.read_redriven(name, offset, step)?
            && target == *consumer
        {
            if !self.removes_settled(step) {
                let others = self.consumers.values_mut().filter(|it| it.pull.is_none());
                others.filter(|it| it.cursor == offset).for_each(|it| it.cursor += 1);
                return Ok(());
            }
            // Another consumer may have opened it while none had the target's name.
            for other in self.consumers.values().filter(|it| it.cursor > offset) {
                if !other.is_settled(Lookup::of(name, step), offset)? {
                    return Ok(());
                }
            }
            self.remove(name, found, step)?;
            return Ok(());
        }
        self.remove_if_settled(name, offset, step)
    }

    /// The consumer for which a message was redriven, if it exists, and the message. Since format 6.
    fn read_redriven(
        &self,
        name: &Bytes,
        offset: u64,
        step: &Step<'_, '_>,
    ) -> Result<Option<(Bytes, Found)>, MachineError> {
        if offset >= self.redriven_end || !step.counters.rules.has(Feature::QueuedJobs) {
            return Ok(None);
        }
        let next = next_message(step.scope, &*step.overlay, name, offset)?;
        let Some((_, stored)) = next.filter(|(at, it)| *at == offset && !is_placeholder(it)) else {
            return Ok(None);
        };
        step.charge(PAIR_BYTES + stored.len() as u64);
        let (Message { subject, headers, .. }, _) = decode(step.scope, offset, stored.clone())?;
        let target = redriven_for(&headers).filter(|it| self.consumers.contains_key(*it));
        Ok(target.map(|it| (it.clone(), Found { offset, subject, stored })))
    }
}

/// Refuses to redrive a letter that consumers of the dead-letter stream have, or have settled.
fn check_unused(lookup: Lookup<'_>, letters: &StreamState, offset: u64) -> Result<(), Stop> {
    let (name, consumers) = (lookup.name, &letters.consumers);
    for (consumer, found) in consumers {
        if found.open().get(&offset).is_some_and(|open| matches!(open.state, State::Held { .. })) {
            let (name, consumer) = (text(name), text(consumer));
            let text = format!("a worker of consumer {consumer} has message {offset} of {name}");
            return refuse(Code::PreconditionFailed, text);
        }
    }
    if !consumers.is_empty() && letters.is_settled_by_all(lookup, offset)? {
        return Err(full(format!("{} is removing acknowledged messages: try again", text(name))));
    }
    Ok(())
}

/// The oldest messages that a stream with limits will remove because of a redrive.
#[derive(Default)]
struct Evicted {
    /// The offset after the last of them.
    end: u64,
    count: u64,
    bytes: u64,
}

impl Evicted {
    /// Counts the oldest messages that have to go so that the added ones fit. Refuses if one of
    /// them is not settled, such as a message that was just redriven.
    fn make_room(
        &mut self,
        name: &Bytes,
        stream: &StreamState,
        Amount { messages: more, bytes }: Amount,
        step: &Step<'_, '_>,
    ) -> Result<(), Stop> {
        let (options, floor) = (stream.options, stream.floor().unwrap_or(stream.first));
        let is_over = |count: u64, bytes: u64| {
            bytes > options.max_bytes || options.max_messages.is_some_and(|max| count > max)
        };
        while options.retention == Retention::Limits
            && is_over(stream.count() + more - self.count, stream.bytes + bytes - self.bytes)
        {
            let from = self.end.max(stream.first);
            let found = next_message(step.scope, &*step.overlay, name, from)?;
            let (offset, stored) = found.unwrap_or((stream.next, Bytes::new()));
            step.charge(PAIR_BYTES + stored.len() as u64);
            // A stream that is over its limits already is left to the cleanup.
            if offset >= floor || is_over(stream.count(), stream.bytes) {
                let stream = &text(name).to_string();
                return Err(full_for(Refusal::StreamBlocked { stream, offset }));
            }
            self.bytes += stored.len() as u64;
            (self.end, self.count) = (offset + 1, self.count + 1);
        }
        Ok(())
    }
}

/// A spent message with headers that name its origin.
fn dead_letter(
    stream: &Bytes,
    consumer: &Bytes,
    offset: u64,
    failures: u64,
    step: &Step<'_, '_>,
) -> Result<NewMessage, MachineError> {
    let stored = read_message(step.scope, &*step.overlay, stream, offset)?;
    let (message, _) = decode(step.scope, offset, stored)?;
    let header = |name: &'static str, value: Bytes| -> Header { (Bytes::from(name), value) };
    let mut headers = message.headers;
    headers.extend([
        header(STREAM_HEADER, stream.clone()),
        header(CONSUMER_HEADER, consumer.clone()),
        header("atoll-offset", Bytes::from(offset.to_string())),
        header(FAILURES_HEADER, Bytes::from(failures.to_string())),
    ]);
    let (subject, key, body) = (message.subject, message.key, message.body);
    Ok(NewMessage { subject, key, id: None, headers, body, delay_ms: 0 })
}

/// A dead letter without the headers that name its origin, addressed to its consumer. It has no name,
/// since any number of dead letters may share one.
fn redriven(letter: Message, step: &Step<'_, '_>) -> NewMessage {
    let Message { subject, key, mut headers, body, .. } = letter;
    let own = headers.iter().rposition(|(name, _)| name == STREAM_HEADER);
    let origin = headers.split_off(own.unwrap_or(headers.len()));
    headers.retain(|(name, _)| name != REDRIVEN_HEADER);
    if step.counters.rules.has(Feature::NamedJobs) {
        headers.retain(|(name, _)| name != JOB_NAME_HEADER);
    }
    let consumer = origin.into_iter().find(|(name, _)| name == CONSUMER_HEADER);
    headers.extend(consumer.map(|(_, consumer)| (Bytes::from(REDRIVEN_HEADER), consumer)));
    NewMessage { subject, key, id: None, headers, body, delay_ms: 0 }
}
