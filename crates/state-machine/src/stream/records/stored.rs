//! Streams in the engine: how they are loaded, written and checked.

use std::collections::{BTreeMap, BTreeSet};

use atoll_api::Message;
use atoll_api::control_op::{ControlId, SavedControl};
use atoll_api::resource::Resource;
use atoll_base::codec::DecodeError;
use atoll_base::{Feature, Timestamp};
use atoll_storage::engine::is_placeholder;
use atoll_storage::{Direction, Tree};
use bytes::Bytes;

use super::record::{self, Place};
use crate::counters::FormatRules;
use crate::error::MachineError;
use crate::keys::{Scope, borrowed};
use crate::overlay::{Overlay, Reads};
use crate::stream::consumers::backlog;
use crate::stream::consumers::delay::Delay;
use crate::stream::consumers::usage::{Usage, UsageTotals};
use crate::stream::jetstream::filter_index::FilterIndex;
use crate::stream::jetstream::subjects::Lookup;
use crate::stream::jetstream::{subjects, ttl};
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
                let member @ (worker, ..) = record::decode_member(value)?;
                found.join(member, place);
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
                let (at, id) = record::decode_message_id(value)?;
                stream.ids.insert(&id, offset, at);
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

    /// Checks the stream invariants and returns the records that the engine should hold.
    pub(crate) fn inspect(
        &self,
        scope: &Scope,
        rules: FormatRules,
        locked: &BTreeMap<Resource, u32>,
    ) -> Result<BTreeMap<Bytes, Bytes>, String> {
        let (mut all, mut usage) = (BTreeMap::new(), UsageTotals::default());
        let mut put = |key: Vec<u8>, value: Vec<u8>| {
            all.insert(Bytes::from(key), Bytes::from(value));
        };
        for (name, stream) in &self.streams {
            put(scope.stream_key(name), record::encode_stream(stream));
            if stream.filters.get().is_some_and(|it| *it != FilterIndex::of(&stream.consumers)) {
                return Err(format!("{} has an outdated index of filters", text(name)));
            }
            for control in stream.controls.records() {
                put(scope.control_key(name, control.kind, &control.name), control.record.into());
            }
            for (offset, at, id) in stream.ids.iter() {
                put(scope.message_id_key(name, offset), record::encode_message_id(at, id));
            }
            for (consumer, found) in &stream.consumers {
                usage.replace_part(
                    found.owner.as_ref(),
                    Usage::default(),
                    Usage::of(consumer, found),
                );
                let mut valid = found.validate(stream.first, stream.next);
                let continues =
                    rules.has(Feature::BoundedAssignment) && self.removable.contains(name);
                let unopened = found.wants_more(stream.next, rules) && !continues;
                let is_free = |it: &u64| !locked.contains_key(&Resource::Job(name.clone(), *it));
                if let Some(offset) =
                    found.assignable().find(is_free).or(unopened.then_some(found.cursor))
                    && !stream.controls.holds_back(consumer, found)
                {
                    valid =
                        Err(format!("message {offset} waits though a worker is free (STREAM-6)"));
                }
                valid.map_err(|what| format!("{} of {}: {what}", text(consumer), text(name)))?;
                put(scope.consumer_key(name, consumer), record::encode_consumer(found));
                for at in record::open_records(found, found.open().keys().copied()) {
                    put(
                        scope.open_key(name, consumer, at),
                        record::encode_open(found, at).unwrap_or_default(),
                    );
                }
                for (place, member) in found.members() {
                    put(scope.worker_key(name, consumer, *place), record::encode_member(member));
                }
            }
        }
        if usage != self.usage {
            return Err(format!("the consumers have {usage:?}, but {:?} is counted", self.usage));
        }
        Ok(all)
    }

    /// Checks that the `stored` records of ids are those of the streams' queues.
    pub(crate) fn check_ids(
        &self,
        scope: &Scope,
        reads: &impl Reads,
        stored: &[(Bytes, Bytes)],
    ) -> Result<(), MachineError> {
        let mut wanted = Vec::new();
        for (name, stream) in &self.streams {
            let lookup = Lookup { scope, reads, name };
            if lookup.ids_from(0).next().transpose()?.map(|(first, _)| first)
                != stream.ids.first_stored
            {
                return Err(scope.inconsistent(format!("{} has another first id", text(name))));
            }
            wanted.extend(lookup.expected_ids()?);
        }
        let what =
            format!("{} records of ids expected, {} others stored", wanted.len(), stored.len());
        if wanted == stored { Ok(()) } else { Err(scope.inconsistent(what)) }
    }

    /// Checks that the `stored` records of backlogs are those of the consumers, and those that the
    /// cleanup has yet to delete (STREAM-14).
    pub(crate) fn check_backlogs(
        &self,
        scope: &Scope,
        reads: &impl Reads,
        stored: &[(Bytes, Bytes)],
    ) -> Result<(), MachineError> {
        let mut wanted = Vec::new();
        for (name, stream) in &self.streams {
            let lookup = Lookup { scope, reads, name };
            for consumer in stream.consumers.values() {
                wanted.extend(consumer.backlog.expected(lookup)?);
            }
            for mark in backlog::marks(lookup).filter(|_| stream.has_dropped_backlogs) {
                let (key, from) = mark?;
                for record in backlog::dropped_records(lookup, &key, &from) {
                    wanted.push(record?);
                }
                wanted.push((key, from));
            }
        }
        wanted.sort_unstable();
        let (expected, found) = (wanted.len(), stored.len());
        let what =
            format!("{expected} records of backlogs expected, {found} others stored (STREAM-14)");
        if wanted == stored { Ok(()) } else { Err(scope.inconsistent(what)) }
    }

    /// Checks that the stored messages are exactly those in the streams' offset ranges, and that
    /// the indexes list them (STREAM-11).
    pub(crate) fn check_messages(&self, stored: &[(Bytes, Bytes)]) -> Result<(), String> {
        let (index, stored): (Vec<_>, Vec<_>) =
            stored.iter().cloned().partition(|(key, _)| subjects::is_index_key(key));
        let (expiring, stored): (Vec<_>, Vec<_>) =
            stored.into_iter().partition(|(key, _)| ttl::is_entry_key(key));
        let mut expiring: BTreeSet<_> = expiring.into_iter().map(|(key, _)| key).collect();
        let (mut count, mut wanted) = (0, Vec::new());
        for (name, stream) in &self.streams {
            let from = record::message_key(name, stream.first);
            let from = stored.partition_point(|(key, _)| key[..] < from[..]);
            let length = usize::try_from(stream.count()).unwrap_or(usize::MAX);
            let own = stored.get(from..from.saturating_add(length)).unwrap_or_default();
            let is_own = |(i, (key, _)): (u64, &(Bytes, Bytes))| {
                let offset = record::offset_of(key).unwrap_or_default();
                let end = if i == 0 { stream.first + 1 } else { stream.next };
                offset < end && key[..] == record::message_key(name, offset)[..]
            };
            let bytes: u64 = own.iter().map(|(_, value)| value.len() as u64).sum();
            if own.len() != length || !(0..).zip(own).all(is_own) || bytes != stream.bytes {
                let (first, next, totals) = (stream.first, stream.next, stream.bytes);
                let name = text(name);
                return Err(format!(
                    "{name} has {first}..{next} of {totals} bytes, stored {bytes}"
                ));
            }
            count += length;
            // Messages from before the stream allowed a time to live have no entry.
            for (key, value) in own.iter().filter(|_| stream.allows_ttl()) {
                let entry = ttl::entry_of(name, record::offset_of(key).unwrap_or_default(), value);
                if let Some((_, key)) = entry.map_err(|e| e.to_string())? {
                    expiring.remove(&key[..]);
                }
            }
            if let Some(extended) = &stream.extended {
                let (entries, found) = subjects::expected(name, own).map_err(|e| e.to_string())?;
                if found != extended.subjects {
                    let (name, counted) = (text(name), extended.subjects);
                    return Err(format!("{name} counts {counted} subjects, and has {found}"));
                }
                wanted.extend(entries);
            }
        }
        if !expiring.is_empty() {
            return Err(format!(
                "{} entries of the index by expiry have no message",
                expiring.len()
            ));
        }
        wanted.sort_unstable();
        if index != wanted {
            let (stored, wanted) = (index.len(), wanted.len());
            return Err(format!("{wanted} index records expected, {stored} others stored"));
        }
        match count == stored.len() {
            true => Ok(()),
            false => Err(format!("{} messages stored, {count} belong to streams", stored.len())),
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
    Ok(pair.map(|(key, stored)| (record::offset_of(&key).unwrap_or(from), stored)))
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
