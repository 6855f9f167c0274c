//! Checks the streams in memory against their invariants and against their records in the engine.

use std::collections::{BTreeMap, BTreeSet};

use atoll_api::resource::Resource;
use atoll_base::Feature;
use bytes::Bytes;

use super::lookup::{Lookup, offset_of};
use super::record;
use crate::counters::FormatRules;
use crate::error::MachineError;
use crate::keys::Scope;
use crate::kinds;
use crate::overlay::Reads;
use crate::stream::consumers::backlog;
use crate::stream::consumers::usage::{Usage, UsageTotals};
use crate::stream::jetstream::filter_index::FilterIndex;
use crate::stream::jetstream::{subjects, ttl};
use crate::stream::messages::stored_ids;
use crate::stream::table::{StreamTable, text};

impl StreamTable {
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
            for (offset, at, id) in stream.ids.compat.iter() {
                put(scope.message_id_key(name, offset), stored_ids::encode_message_id(at, id));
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
        let (index, stored): (Vec<_>, Vec<_>) = stored.iter().cloned().partition(|(key, _)| {
            kinds::is_any(key, &[kinds::SUBJECT_SUMMARY, kinds::SUBJECT_ENTRY])
        });
        let (expiring, stored): (Vec<_>, Vec<_>) =
            stored.into_iter().partition(|(key, _)| kinds::is_any(key, &[kinds::EXPIRING_MESSAGE]));
        let mut expiring: BTreeSet<_> = expiring.into_iter().map(|(key, _)| key).collect();
        let (mut count, mut wanted) = (0, Vec::new());
        for (name, stream) in &self.streams {
            let from = record::message_key(name, stream.first);
            let from = stored.partition_point(|(key, _)| key[..] < from[..]);
            let length = usize::try_from(stream.count()).unwrap_or(usize::MAX);
            let own = stored.get(from..from.saturating_add(length)).unwrap_or_default();
            let is_own = |(i, (key, _)): (u64, &(Bytes, Bytes))| {
                let offset = offset_of(key).unwrap_or_default();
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
                let entry = ttl::entry_of(name, offset_of(key).unwrap_or_default(), value);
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
