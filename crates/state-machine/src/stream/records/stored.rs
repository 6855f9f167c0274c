//! Streams in the engine: how they are loaded and written, and how a message is read.

use atoll_api::Message;
use atoll_api::control_op::{ControlId, SavedControl};
use atoll_base::Timestamp;
use atoll_base::codec::DecodeError;
use atoll_storage::engine::is_placeholder;
use atoll_storage::{Direction, Tree};
use bytes::Bytes;

use super::lookup::{Lookup, offset_of};
use super::record::{self, Place};
use crate::error::MachineError;
use crate::keys::{Scope, borrowed};
use crate::overlay::{Overlay, Reads};
use crate::stream::consumers::backlog;
use crate::stream::consumers::consumer::Member;
use crate::stream::consumers::delay::Delay;
use crate::stream::messages::stored_ids;
use crate::stream::state::StreamState;
use crate::stream::table::{StreamTable, text};

impl StreamTable {
    /// Loads a record from the engine. Must be called in key order.
    pub(crate) fn load(&mut self, key: &Bytes, value: Bytes) -> Result<(), DecodeError> {
        let orphan = || DecodeError::Truncated { what: "stream key", offset: 0, needed: 1 };
        let place = record::parse_key(key).ok_or_else(orphan)?;
        if let Place::Stream(name) = place {
            self.streams.insert(name, record::decode_stream(value)?);
            return Ok(());
        }
        let (Place::Stream(name)
        | Place::Consumer(name, _)
        | Place::Worker(name, ..)
        | Place::Open(name, ..)
        | Place::Control(name, ..)
        | Place::MessageId(name, _)) = &place;
        let stream = self.streams.get_mut(name).ok_or_else(orphan)?;
        match place {
            Place::Stream(_) => {}
            Place::Consumer(_, consumer) => {
                let found = record::decode_consumer(value)?;
                let expiry = found.pull.as_ref().and_then(|pull| pull.expiry());
                stream.idle_check = stream.idle_check.into_iter().chain(expiry).min();
                stream.consumers.insert(consumer, found);
            }
            Place::Worker(name, consumer, place) => {
                let found = stream.consumers.get_mut(&consumer).ok_or_else(orphan)?;
                let Member { worker, prefetch, progress, options, .. } =
                    record::decode_member(value)?;
                found.join(worker, prefetch, progress, options, place);
                found.changed_members.clear();
                self.by_lease.entry(worker.lease).or_default().insert((name, consumer, worker));
            }
            Place::Open(_, consumer, offset) => {
                let found = stream.consumers.get_mut(&consumer).ok_or_else(orphan)?;
                record::decode_open(found, offset, value)?;
            }
            Place::Control(_, kind, name) => {
                stream.controls.load(SavedControl { kind, name, record: value })?;
            }
            Place::MessageId(_, offset) => {
                let (at, id) = stored_ids::decode_message_id(value)?;
                stream.ids.compat.insert(&id, offset, at);
            }
        }
        Ok(())
    }

    /// Rebuilds the derived state after all records are loaded.
    pub(crate) fn loaded(&mut self, scope: &Scope, reads: &impl Reads) -> Result<(), MachineError> {
        let names: Vec<Bytes> = self.streams.keys().cloned().collect();
        for name in names {
            let Some(stream) = self.streams.get_mut(&name) else { continue };
            stream.consumers.iter_mut().for_each(|(name, it)| self.usage.update(name, it));
            stream.may_have_retries = stream.consumers.values().any(|it| it.next_due().is_some());
            match stream.read_first_records(Lookup { scope, reads, name: &name }) {
                Err(error) if error.is_table_damage() => stream.assume_cleanup_is_due(),
                read => read?,
            }
            self.with_spent.insert(name.clone());
            self.note_age(&name);
            self.removable.insert(name);
        }
        Ok(())
    }

    /// Writes the changes since the last flush.
    pub(crate) fn flush(&mut self, scope: &Scope, overlay: &mut Overlay<'_>) {
        for key in std::mem::take(&mut self.gone) {
            overlay.delete(Tree::Meta, key);
        }
        for ControlId { stream, kind, name } in std::mem::take(&mut self.changed_controls) {
            let record = self.streams.get(&stream).and_then(|it| it.controls.record(kind, &name));
            overlay.set(Tree::Meta, scope.control_key(&stream, kind, &name), record);
        }
        for name in std::mem::take(&mut self.changed) {
            let Some(stream) = self.streams.get_mut(&name) else {
                overlay.delete(Tree::Meta, scope.stream_key(&name));
                continue;
            };
            overlay.put(Tree::Meta, scope.stream_key(&name), record::encode_stream(stream));
            for (consumer, found) in &mut stream.consumers {
                self.usage.update(consumer, found);
                if found.pull.as_mut().is_none_or(|pull| pull.take_change(found.backlog)) {
                    let key = scope.consumer_key(&name, consumer);
                    overlay.put(Tree::Meta, key, record::encode_consumer(found));
                }
                let changed = std::mem::take(&mut found.changed_open);
                for at in record::open_records(found, changed) {
                    let key = scope.open_key(&name, consumer, at);
                    overlay.set(Tree::Meta, key, record::encode_open(found, at));
                }
                for place in std::mem::take(&mut found.changed_members) {
                    let key = scope.worker_key(&name, consumer, place);
                    let member = found.members().get(&place);
                    overlay.set(Tree::Meta, key, member.map(record::encode_member));
                }
            }
        }
    }
}

impl StreamState {
    /// Finds out from the tree `Messages` when the cleanup has work.
    fn read_first_records(&mut self, lookup: Lookup<'_>) -> Result<(), MachineError> {
        let Lookup { scope, reads, name } = lookup;
        if self.first < self.next {
            let stamp = record::message_stamp(&read_message(scope, reads, name, self.first)?);
            self.oldest = Some(stamp.map_err(|e| scope.record("message", e))?);
        }
        self.has_dropped_backlogs = backlog::marks(lookup).next().transpose()?.is_some();
        let first_id = lookup.ids_from(0).next().transpose()?;
        if let Some(((offset, _), id)) = &first_id {
            // Reading all ids would delay the start. Later messages likely have similar ones.
            let count = self.next.saturating_sub(*offset);
            self.ids.stored_bytes = count.saturating_mul(stored_ids::stored_bytes(id));
        }
        self.ids.first_stored = first_id.map(|(published, _)| published);
        Ok(())
    }

    /// The cleanup reads each record before it removes it. So it fails, or it does the same as on a
    /// replica that knows the real times.
    fn assume_cleanup_is_due(&mut self) {
        if self.first < self.next {
            self.oldest.get_or_insert(Timestamp(0));
        }
        self.has_dropped_backlogs = true;
        self.ids.first_stored = Some((0, Timestamp(0)));
    }
}

/// Reads an encoded message.
pub(crate) fn read_message(
    scope: &Scope,
    reads: &(impl Reads + ?Sized),
    stream: &Bytes,
    offset: u64,
) -> Result<Bytes, MachineError> {
    let found = reads.get(scope.messages(), &record::message_key(stream, offset));
    found.map_err(|e| scope.engine(e))?.ok_or_else(|| {
        scope.inconsistent(format!("message {offset} of stream {} is missing", text(stream)))
    })
}

/// Reads the first encoded message at `from` or after it, with its offset.
pub(crate) fn next_message(
    scope: &Scope,
    reads: &impl Reads,
    stream: &Bytes,
    from: u64,
) -> Result<Option<(u64, Bytes)>, MachineError> {
    let found = reads.get(scope.messages(), &record::message_key(stream, from));
    if let Some(stored) = found.map_err(|e| scope.engine(e))? {
        return Ok(Some((from, stored)));
    }
    let span = Scope::messages_from(stream, from);
    let pair = reads.scan(scope.messages(), borrowed(&span), Direction::Forward).next();
    let pair = pair.transpose().map_err(|e| scope.engine(e))?;
    Ok(pair.map(|(key, stored)| (offset_of(&key).unwrap_or(from), stored)))
}

/// The offset of the first message that was appended at `since` or later.
pub(crate) fn offset_since(
    scope: &Scope,
    reads: &impl Reads,
    name: &Bytes,
    stream: &StreamState,
    since: Timestamp,
) -> Result<u64, MachineError> {
    // Binary search. Stamps decrease only after messages that are dated too late (`next_stamp`).
    // The search may skip those, but only if a later message was appended before `since`.
    let (mut low, mut high) = (stream.first, stream.next);
    while low < high {
        let middle = low + (high - low) / 2;
        let found = next_message(scope, reads, name, middle)?;
        let stamp = found.map(|(_, stored)| record::message_stamp(&stored)).transpose();
        match stamp.map_err(|e| scope.record("message", e))?.is_some_and(|stamp| stamp < since) {
            true => low = middle + 1,
            false => high = middle,
        }
    }
    Ok(low)
}

/// Decodes a message for a reader. Fails if it is lost.
pub(crate) fn decode_intact(
    scope: &Scope,
    offset: u64,
    stored: Bytes,
) -> Result<Message, MachineError> {
    if is_placeholder(&stored) {
        let what = format!("the message at offset {offset}");
        return Err(MachineError::DamagedValue { shard: scope.shard, what });
    }
    decode(scope, offset, stored).map(|(message, _)| message)
}

/// Decodes a message and its delay, or what is known of them if the message is lost.
pub(crate) fn decode(
    scope: &Scope,
    offset: u64,
    stored: Bytes,
) -> Result<(Message, Delay), MachineError> {
    let decoded = match is_placeholder(&stored) {
        true => record::decode_lost_message(offset, stored),
        false => record::decode_message(offset, stored),
    };
    let (message, sent) = decoded.map_err(|e| scope.record("message", e))?;
    let delay = Delay { sent, length_ms: message.delay_ms };
    Ok((message, delay))
}
