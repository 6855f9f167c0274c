//! Restores streams from a backup. Each step checks everything before it changes anything, and
//! ignores data that is already loaded.

use atoll_base::Code;
use bytes::Bytes;

use super::consumer::{Consumer, Open, State};
use super::publish::Encoded;
use super::stored::read_message;
use super::table::{StreamTable, check_length, text};
use super::{CONSUMERS_MAX, DELAYED_MAX, OPEN_MAX, record};
use crate::kv::{Stop, check_holds, refuse};
use crate::load_op::{ConsumerPosition, NUMBER_MAX};
use crate::lock::Step;
use crate::stream_op::{Message, NewMessage, StreamOptions, stream_home};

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
        }
        Ok(())
    }

    pub(crate) fn load_messages(
        &mut self,
        name: &Bytes,
        mut messages: Vec<Message>,
        step: &mut Step<'_, '_>,
    ) -> Result<(), Stop> {
        let next = self.live(name)?.next;
        messages.retain(|message| message.offset >= next);
        if let Some((missing, _)) = (next..).zip(&messages).find(|(at, m)| m.offset != *at) {
            return invalid(name, &format!("message {missing} is missing"));
        }
        for Message { appended_at, delay_ms, subject, key, headers, body, .. } in messages {
            // Later messages get this cluster's time, and times must not decrease.
            let stamp = appended_at.min(step.clock);
            self.live_mut(name)?.oldest.get_or_insert(stamp);
            let message = NewMessage { subject, key, id: None, headers, body, delay_ms };
            self.append(name, Encoded::new(&message, stamp), step)?;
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
        let mut consumers = Vec::new();
        for position in positions {
            let consumer = consumer_at(name, &position, (stream.first, stream.next), step)?;
            consumers.push((position.name, consumer));
        }
        self.live_mut(name)?.consumers.extend(consumers);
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
    if *cursor > next || !is_ordered || open.len() > OPEN_MAX + DELAYED_MAX {
        let consumer = text(&position.name);
        return invalid(name, &format!("consumer {consumer} does not fit offsets below {next}"));
    }
    let mut consumer = Consumer::new(position.by_key, *cursor);
    (consumer.tries, consumer.hold_ms) = (position.tries, position.hold_ms);
    for &offset in open {
        let mut open = Open { state: State::Ready, failures: 0, key: Bytes::new() };
        if offset >= first {
            let stored = read_message(step.scope, &*step.overlay, name, offset)?;
            let message = record::decode_message(offset, stored);
            let message = message.map_err(|e| step.scope.record("message", e))?;
            if position.by_key {
                open.key = Bytes::copy_from_slice(message.order_key());
            }
            if message.due() > step.clock {
                open.state = State::Delayed { due: message.due() };
            }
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
