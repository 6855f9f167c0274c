//! Restores streams from a backup. Each step checks everything before it changes anything, and
//! ignores data that is already loaded.

use atoll_api::load_op::NUMBER_MAX;
use atoll_api::{ConsumerPosition, Message, NewMessage, StreamOptions, stream_home};
use atoll_base::Code;
use bytes::Bytes;

use super::consumer::{Consumer, Open, State};
use super::dead_letters::redriven_for;
use super::publish::Encoded;
use super::stored::{decode, next_message};
use super::table::{StreamTable, check_length, text};
use super::{BLOCKED_MAX, CONSUMERS_MAX, DELAYED_MAX, OPEN_MAX};
use crate::counters::StreamRules;
use crate::kv::{Stop, check_holds, refuse};
use crate::lock::Step;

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
        let (next, is_upgraded) = (stream.next, step.counters.stream_rules == StreamRules::Format3);
        messages.retain(|message| message.offset >= next);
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
            let stamp = sent.max(stream.added.newest.unwrap_or_default());
            stream.skip_offsets(offset);
            if is_upgraded && redriven_for(&headers).is_some() {
                stream.added.redriven_end = offset + 1;
            }
            let message = NewMessage { subject, key, id: None, headers, body, delay_ms };
            self.append(name, Encoded::new(&message, stamp, sent), step)?;
        }
        Ok(())
    }

    pub(crate) fn load_consumers(
        &mut self,
        name: &Bytes,
        positions: Vec<ConsumerPosition>,
        step: &mut Step<'_, '_>,
    ) -> Result<(), Stop> {
        let stream = self.live(name)?;
        if !stream.consumers.is_empty() {
            return Ok(());
        }
        if positions.len() > CONSUMERS_MAX {
            let count = positions.len();
            return invalid(name, &format!("{count} consumers, limit is {CONSUMERS_MAX}"));
        }
        // The last messages of a work stream may have been acknowledged and removed.
        let cursors = positions.iter().map(|position| position.cursor);
        let cursors = cursors.filter(|cursor| stream.may_have_gaps(step) && *cursor <= NUMBER_MAX);
        let next = cursors.fold(stream.next, u64::max);
        let mut consumers = Vec::new();
        for position in positions {
            let consumer = consumer_at(name, &position, (stream.first, next), step)?;
            consumers.push((position.name, consumer));
        }
        let stream = self.live_mut(name)?;
        stream.consumers.extend(consumers);
        stream.skip_offsets(next);
        stream.added.sweep_from = Some(1);
        if stream.may_have_gaps(step) {
            self.skip_removed(name, step)?;
        }
        self.note_age(name);
        self.removable.insert(name.clone());
        Ok(())
    }
}

/// A consumer whose unacknowledged messages are ready for delivery, or still delayed.
fn consumer_at(
    name: &Bytes,
    position: &ConsumerPosition,
    (first, next): (u64, u64),
    step: &Step<'_, '_>,
) -> Result<Consumer, Stop> {
    let ConsumerPosition { cursor, unacknowledged: open, .. } = position;
    check_length("consumer name", &position.name)?;
    let is_ordered = open.iter().chain([cursor]).is_sorted_by(|a, b| a < b);
    let rules = step.counters.stream_rules;
    let blocked_max = if rules == StreamRules::Format3 { BLOCKED_MAX } else { 0 };
    if *cursor > next || !is_ordered || open.len() > OPEN_MAX + DELAYED_MAX + blocked_max {
        let consumer = text(&position.name);
        return invalid(name, &format!("consumer {consumer} does not fit offsets below {next}"));
    }
    let mut consumer = Consumer::new(position.by_key, *cursor);
    (consumer.tries, consumer.hold_ms) = (position.tries, position.hold_ms);
    for &offset in open {
        let mut open = Open { state: State::Ready, failures: 0, key: Bytes::new() };
        if offset >= first {
            let found = next_message(step.scope, &*step.overlay, name, offset)?;
            let Some((_, stored)) = found.filter(|(at, _)| *at == offset) else {
                return invalid(name, &format!("message {offset} is missing"));
            };
            let (message, delay) = decode(step.scope, offset, stored)?;
            open = Open::new(&message, position.by_key, delay.start(step.clock, rules));
        }
        consumer.insert(offset, open);
        consumer.changed_open.insert(offset);
    }
    // Messages may have expired since the backup was taken.
    consumer.skip_to(first);
    Ok(consumer)
}

fn invalid<T>(name: &Bytes, cause: &str) -> Result<T, Stop> {
    refuse(Code::InvalidArgument, format!("load of stream {} refused: {cause}", text(name)))
}
