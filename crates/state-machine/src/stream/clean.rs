//! Incremental cleanup on each entry: unneeded messages, expired ids, deleted streams, and moves to
//! the dead-letter stream.
//!
//! The work is bounded per entry, never per batch, so that all replicas do the same. The leader
//! proposes an empty entry while work remains, and when a message or id expires.

use atoll_base::{Timestamp, injected_bug};
use atoll_storage::Direction;
use atoll_storage::Tree;
use bytes::Bytes;

use super::consumer::Consumer;
use super::publish::Encoded;
use super::record;
use super::state::StreamState;
use super::stored::read_message;
use super::table::StreamTable;
use crate::error::MachineError;
use crate::keys::{Scope, borrowed};
use crate::lock::Step;
use crate::overlay::Reads;
use crate::stream_op::{Header, NewMessage, Retention, dead_letters_of};

/// Messages that one entry removes, plus one for each that it appended or settled.
const REMOVED_PER_ENTRY: u64 = 64;
/// Messages that one entry moves to dead-letter streams.
const MOVED_PER_ENTRY: usize = 64;
/// Approximate limit on the bytes of those messages.
const MOVED_BYTES_PER_ENTRY: usize = 8 << 20;

impl StreamState {
    /// Whether the first message may be removed, given the stream's `first` offset and `bytes`.
    fn is_removable(&self, first: u64, bytes: u64, stamp: Timestamp, now: Timestamp) -> bool {
        if self.is_deleted {
            return true;
        }
        match self.options.retention {
            Retention::Work => {
                // Without a consumer nothing is settled.
                let floor = self.consumers.values().map(Consumer::floor).min();
                floor.is_some_and(|floor| first < floor)
            }
            Retention::Limits => {
                let count = self.next - first;
                let end = self.options.max_age_ms.map(|age| stamp.0.saturating_add(age));
                bytes > self.options.max_bytes
                    || self.options.max_messages.is_some_and(|max| count > max)
                    || end.is_some_and(|end| end <= now.0)
            }
        }
    }

    /// When the first message or the first id expires, or a delayed message is due.
    fn next_age(&self) -> Option<Timestamp> {
        let message = self.options.max_age_ms.zip(self.oldest);
        let message = message.map(|(age, oldest)| Timestamp(oldest.0.saturating_add(age)));
        let consumers = self.consumers.values().take_while(|_| self.delayed_until.0 > 0);
        let due = consumers.filter_map(Consumer::next_due).min();
        [message, self.ids.next_old(), due].into_iter().flatten().min()
    }
}

impl StreamTable {
    /// Schedules the stream's next expiry. An outdated time may remain; it only causes a check.
    pub(super) fn note_age(&mut self, name: &Bytes) {
        if let Some(at) = self.streams.get(name).and_then(StreamState::next_age) {
            self.ages.insert((at, name.clone()));
        }
    }

    /// Returns the log time by which the leader must propose an entry for cleanup to continue.
    pub(crate) fn next_cleaning(&self) -> Option<Timestamp> {
        if !self.removable.is_empty() || self.has_more_spent {
            return Some(Timestamp(0));
        }
        self.ages.first().map(|(at, _)| *at)
    }

    /// Whether the shard has no streams, not even deleted ones with messages left to remove.
    pub(crate) fn is_empty(&self) -> bool {
        self.streams.is_empty()
    }

    /// Runs the cleanup at the end of an entry.
    pub(crate) fn clean(&mut self, step: &mut Step<'_, '_>) -> Result<(), MachineError> {
        if self.is_empty() {
            return Ok(());
        }
        self.move_spent(step)?;
        let mut budget = REMOVED_PER_ENTRY + std::mem::take(&mut self.handled);
        while let Some((at, _)) = self.ages.first()
            && *at <= step.clock
        {
            let (_, name) = self.ages.pop_first().expect("it was just seen");
            self.removable.insert(name);
        }
        let names: Vec<Bytes> = self.removable.iter().cloned().collect();
        for name in names {
            if budget == 0 {
                break;
            }
            if self.clean_stream(&name, &mut budget, step)? {
                self.removable.remove(&name);
                self.note_age(&name);
            }
        }
        Ok(())
    }

    /// Returns whether nothing is left to remove.
    fn clean_stream(
        &mut self,
        name: &Bytes,
        budget: &mut u64,
        step: &mut Step<'_, '_>,
    ) -> Result<bool, MachineError> {
        self.release_due(name, budget, step)?;
        let Some(stream) = self.streams.get_mut(name) else { return Ok(true) };
        while *budget > 0 {
            let old = match stream.is_deleted {
                true => stream.ids.take_first(),
                false => stream.ids.take_old(step.clock),
            };
            let Some(offset) = old else { break };
            step.overlay.delete(Tree::Meta, step.scope.message_id_key(name, offset));
            *budget -= 1;
        }
        let first = stream.first;
        remove_messages(name, stream, budget, step)?;
        let is_done = *budget > 0;
        if stream.first > first {
            atoll_base::cov_mark!("messages of a stream were removed");
            self.mark_changed(name);
            self.skip_removed(name, step)?;
        }
        if is_done && self.streams.get(name).is_some_and(|stream| stream.is_deleted) {
            self.streams.remove(name);
            self.mark_changed(name);
        }
        Ok(is_done)
    }

    /// Delivers delayed messages that are due, as many as the budget allows.
    fn release_due(
        &mut self,
        name: &Bytes,
        budget: &mut u64,
        step: &mut Step<'_, '_>,
    ) -> Result<(), MachineError> {
        let Some(stream) = self.streams.get_mut(name) else { return Ok(()) };
        let mut changed = Vec::new();
        for (consumer, found) in &mut stream.consumers {
            let before = *budget;
            while *budget > 0 && found.release_due(step.clock) {
                *budget -= 1;
            }
            if *budget < before {
                changed.push(consumer.clone());
            }
        }
        changed.iter().try_for_each(|consumer| self.deliver(name, consumer, step))
    }

    /// Advances consumers past removed messages.
    fn skip_removed(&mut self, name: &Bytes, step: &mut Step<'_, '_>) -> Result<(), MachineError> {
        let Some(stream) = self.streams.get_mut(name) else { return Ok(()) };
        let first = stream.first;
        let mut behind = Vec::new();
        for (consumer, found) in &mut stream.consumers {
            if found.skip_to(first) {
                behind.push(consumer.clone());
            }
        }
        behind.iter().try_for_each(|consumer| self.deliver(name, consumer, step))
    }

    /// Appends spent messages to the dead-letter stream and settles them, in one entry (STREAM-4).
    /// If that stream is full, they stay spent.
    fn move_spent(&mut self, step: &mut Step<'_, '_>) -> Result<(), MachineError> {
        self.has_more_spent = false;
        let (mut count, mut bytes) = (0, 0);
        let names: Vec<Bytes> = self.with_spent.iter().cloned().collect();
        for name in names {
            let dead = dead_letters_of(&name);
            while let Some((consumer, offset, failures)) = self.next_spent(&name) {
                let Ok(target) = self.live(&dead) else { break };
                if target.bytes >= target.options.max_bytes {
                    atoll_base::cov_mark!("a dead-letter stream was full");
                    break;
                }
                if count >= MOVED_PER_ENTRY || bytes >= MOVED_BYTES_PER_ENTRY {
                    self.has_more_spent = true;
                    return Ok(());
                }
                let letter = dead_letter(&name, &consumer, (offset, failures), step)?;
                count += 1;
                bytes += letter.bytes.len();
                if !injected_bug!(DeadLetterDropped) {
                    let appended = self.append(&dead, letter, step);
                    appended.map_err(|e| step.scope.inconsistent(e.to_string()))?;
                }
                if let Ok(stream) = self.live_mut(&name)
                    && let Some(found) = stream.consumers.get_mut(&consumer)
                {
                    found.settle(offset);
                }
                self.removable.insert(name.clone());
                self.deliver(&name, &consumer, step)?;
                self.deliver_all(&dead, step)?;
            }
            if self.next_spent(&name).is_none() {
                self.with_spent.remove(&name);
            }
        }
        Ok(())
    }

    /// The first spent message of a stream: its consumer, offset and failures.
    fn next_spent(&self, name: &Bytes) -> Option<(Bytes, u64, u64)> {
        let consumers = &self.streams.get(name)?.consumers;
        consumers.iter().find_map(|(consumer, found)| {
            let offset = *found.spent().first()?;
            Some((consumer.clone(), offset, found.open().get(&offset)?.failures))
        })
    }
}

/// Removes messages from the head, as retention and the budget allow.
fn remove_messages(
    name: &Bytes,
    stream: &mut StreamState,
    budget: &mut u64,
    step: &mut Step<'_, '_>,
) -> Result<(), MachineError> {
    let now = step.clock;
    let Some(mut oldest) = stream.oldest else { return Ok(()) };
    let (mut first, mut bytes) = (stream.first, stream.bytes);
    if !stream.is_removable(first, bytes, oldest, now) {
        return Ok(());
    }
    let scope = step.scope;
    let span = Scope::messages_from(name, first);
    let mut removed = Vec::new();
    let mut is_empty = true;
    for pair in step.overlay.scan(scope.messages(), borrowed(&span), Direction::Forward) {
        let (key, value) = pair.map_err(|e| scope.engine(e))?;
        oldest = record::message_stamp(&value).map_err(|e| scope.record("message", e))?;
        if *budget == 0 || !stream.is_removable(first, bytes, oldest, now) {
            is_empty = false;
            break;
        }
        first += 1;
        bytes = bytes.saturating_sub(value.len() as u64);
        *budget -= 1;
        removed.push(key);
    }
    (stream.first, stream.bytes) = (first, bytes);
    stream.oldest = (!is_empty).then_some(oldest);
    for key in removed {
        step.overlay.delete(scope.messages(), key);
    }
    Ok(())
}

/// Encodes a spent message for the dead-letter stream, with headers that name its origin.
fn dead_letter(
    stream: &Bytes,
    consumer: &Bytes,
    (offset, failures): (u64, u64),
    step: &Step<'_, '_>,
) -> Result<Encoded, MachineError> {
    let stored = read_message(step.scope, &*step.overlay, stream, offset)?;
    let message = record::decode_message(offset, stored);
    let message = message.map_err(|e| step.scope.record("message", e))?;
    let header = |name: &'static str, value: Bytes| -> Header { (Bytes::from(name), value) };
    let mut headers = message.headers;
    headers.extend([
        header("atoll-stream", stream.clone()),
        header("atoll-consumer", consumer.clone()),
        header("atoll-offset", Bytes::from(offset.to_string())),
        header("atoll-failures", Bytes::from(failures.to_string())),
    ]);
    let (subject, key, body) = (message.subject, message.key, message.body);
    let letter = NewMessage { subject, key, id: None, headers, body, delay_ms: 0 };
    Ok(Encoded::new(&letter, step.clock))
}
