//! Appending messages.

use std::collections::BTreeMap;

use atoll_api::message_ttl::{MessageTtl, raise_ttl};
use atoll_api::pull_op::Extras;
use atoll_api::queue_op::NamedPublish;
use atoll_api::refusal::Refusal;
use atoll_api::stream_op::{DELAY_MS_MAX, JOB_NAME_HEADER, YEAR_MS, check_delay, job_name};
use atoll_api::{Appended, NewMessage, Retention, is_dead_letters, stream_home};
use atoll_base::{Code, Feature, Timestamp};
use bytes::Bytes;

use super::origin::for_all_consumers;
use crate::counters::FormatRules;
use crate::step::Step;
use crate::stop::{Stop, check_size, refuse};
use crate::stream::jetstream::subjects::Found;
use crate::stream::jobs::waiting::{Arrival, WaitingJob};
use crate::stream::records::lookup::Lookup;
use crate::stream::records::record;
use crate::stream::state::StreamState;
use crate::stream::table::{StreamTable, full, full_for, text};
use crate::stream::{MESSAGES_PER_PUBLISH_MAX, PUBLISH_BYTES_MAX};

/// An encoded message, with the fields that the stream's state tracks.
pub(crate) struct Encoded {
    id: Option<Bytes>,
    stamp: Timestamp,
    delay_ms: u64,
    /// Its time to live makes the stream apply those from now on.
    starts_ttls: bool,
    /// The name under which it enters the index. Its first header has it too.
    pub(crate) job_name: Option<Bytes>,
    pub(crate) bytes: Bytes,
}

/// A number of messages, and their encoded bytes.
#[derive(Clone, Copy)]
pub(crate) struct Amount {
    pub(crate) messages: u64,
    pub(crate) bytes: u64,
}

/// A publish that was checked.
#[derive(Default)]
pub(crate) struct Prepared {
    /// For each message.
    pub(crate) appended: Vec<Appended>,
    /// For each message that is no duplicate.
    pub(crate) records: Vec<Encoded>,
    /// The jobs that must be cancelled first.
    pub(crate) replaced: Vec<WaitingJob>,
}

impl Encoded {
    /// The message's delay begins at `sent`, and so does its time to live if the stream allows one.
    pub(crate) fn new(
        message: &NewMessage,
        stamp: Timestamp,
        sent: Timestamp,
        allows_ttl: bool,
    ) -> Self {
        let bytes = record::encode_message(message, stamp, sent, allows_ttl).into();
        Self {
            id: message.id.clone(),
            stamp,
            delay_ms: message.delay_ms,
            starts_ttls: false,
            job_name: None,
            bytes,
        }
    }

    /// Encodes a message that is published in this entry.
    pub(crate) fn published(
        message: &NewMessage,
        stream: &StreamState,
        step: &Step<'_, '_>,
    ) -> Self {
        let (mut message, stamp) = (for_all_consumers(message, step), stream.next_stamp(step));
        // A worker may have copied the headers of its own job. A restore would take this for a name.
        if job_name(&message.headers).is_some() && stream.may_have_names(step) {
            message.to_mut().headers.retain(|(name, _)| name != JOB_NAME_HEADER);
        }
        if step.counters.rules.has(Feature::StreamProtection)
            && MessageTtl::of(&message.headers).is_some()
            && let Some(min) = stream.extras().and_then(Extras::ttl_seconds_min)
        {
            raise_ttl(&mut message.to_mut().headers, min);
            let starts_ttls = !stream.allows_ttl();
            return Self { starts_ttls, ..Self::new(&message, stamp, step.clock, true) };
        }
        Self::new(&message, stamp, step.clock, stream.allows_ttl())
    }

    /// As [`Self::published`], for a named job.
    pub(crate) fn named(
        message: &NewMessage,
        name: &Bytes,
        stream: &StreamState,
        step: &Step<'_, '_>,
    ) -> Self {
        let mut message = for_all_consumers(message, step).into_owned();
        message.headers.retain(|(name, _)| name != JOB_NAME_HEADER);
        message.headers.insert(0, (JOB_NAME_HEADER.into(), name.clone()));
        let encoded = Self::new(&message, stream.next_stamp(step), step.clock, false);
        Self { job_name: Some(name.clone()), ..encoded }
    }

    /// Whether a named job adds more than it replaces. Refuses it then, unless it may.
    fn check_growth(
        &self,
        job: &NamedPublish,
        replaced: &[WaitingJob],
        step: &Step<'_, '_>,
    ) -> Result<bool, Stop> {
        let added =
            record::content_bytes(&self.bytes).map_err(|e| step.scope.record("message", e))?;
        let removed: u64 = replaced.iter().map(|it| it.content_bytes).sum();
        if added > removed && !job.may_grow {
            let name = text(&job.name);
            return Err(full(format!(
                "job {name} has {added} bytes, and may only replace {removed}"
            )));
        }
        Ok(added > removed)
    }
}

impl StreamState {
    pub(crate) fn may_have_names(&self, step: &Step<'_, '_>) -> bool {
        self.options.retention == Retention::Work && step.counters.rules.has(Feature::NamedJobs)
    }
}

impl StreamTable {
    pub(crate) fn publish(
        &mut self,
        name: &Bytes,
        messages: &[NewMessage],
        step: &mut Step<'_, '_>,
    ) -> Result<Vec<Appended>, Stop> {
        let Prepared { appended, records, .. } = self.prepare(name, messages, &[], step)?;
        for record in records {
            self.append(name, record, step)?;
        }
        self.deliver_all(name, step)?;
        Ok(appended)
    }

    /// Validates and encodes a publish and computes its offsets, without changing the stream. `named`
    /// has the job of each message that has a name, and may end early.
    pub(crate) fn prepare(
        &self,
        name: &Bytes,
        messages: &[NewMessage],
        named: &[Option<&NamedPublish>],
        step: &Step<'_, '_>,
    ) -> Result<Prepared, Stop> {
        if is_dead_letters(name) {
            let home = stream_home(name);
            let text = format!("only consumers of {} add to {}", text(&home), text(name));
            return refuse(Code::InvalidArgument, text);
        }
        check_messages(messages.iter(), PUBLISH_BYTES_MAX, step.counters.rules)?;
        let stream = self.live(name)?;
        let mut next = stream.next;
        let mut fresh: BTreeMap<&Bytes, u64> = BTreeMap::new();
        let mut all =
            Prepared { appended: Vec::with_capacity(messages.len()), ..Prepared::default() };
        let mut grows = false;
        for (index, message) in messages.iter().enumerate() {
            let known = match &message.id {
                Some(id) => stream
                    .ids
                    .find(id, Lookup::of(name, step), step.expiry_time)?
                    .or(fresh.get(id).copied()),
                None => None,
            };
            if let Some(offset) = known {
                atoll_base::cov_mark!("a message was published twice and appended once");
                all.appended.push(Appended { offset, duplicate: true });
                continue;
            }
            let record = match named.get(index).copied().flatten() {
                None => {
                    grows = true;
                    Encoded::published(message, stream, step)
                }
                Some(job) => match stream.arrival(name, job, step)? {
                    Arrival::KeptOut(offset) => {
                        all.appended.push(Appended { offset, duplicate: true });
                        continue;
                    }
                    Arrival::Replaces(jobs) => {
                        let record = Encoded::named(message, &job.name, stream, step);
                        grows |= record.check_growth(job, &jobs, step)?;
                        all.replaced.extend(jobs);
                        record
                    }
                },
            };
            if let Some(id) = &message.id {
                fresh.insert(id, next);
            }
            all.appended.push(Appended { offset: next, duplicate: false });
            all.records.push(record);
            next += 1;
        }
        if grows {
            let bytes = all.records.iter().map(|record| record.bytes.len() as u64).sum();
            let added = Amount { messages: all.records.len() as u64, bytes };
            check_space_without(&all.replaced, name, stream, added)?;
            check_unread(name, stream, added, step.counters.rules)?;
        }
        if stream.extended.is_some() {
            let fresh = messages.iter().zip(&all.appended).filter(|(_, it)| !it.duplicate);
            check_extras(stream, fresh.map(|(message, _)| message), Lookup::of(name, step))?;
        }
        Ok(all)
    }

    /// Appends one encoded message. The caller must then deliver to workers.
    pub(crate) fn append(
        &mut self,
        name: &Bytes,
        message: Encoded,
        step: &mut Step<'_, '_>,
    ) -> Result<u64, Stop> {
        let Encoded { id, stamp, delay_ms, starts_ttls, job_name, bytes: record } = message;
        let clock = step.clock;
        if starts_ttls {
            self.allow_ttl(name, step.counters.rules)?;
        }
        let stream = self.live_mut(name)?;
        let offset = stream.next;
        stream.next += 1;
        stream.bytes += record.len() as u64;
        if delay_ms > 0 {
            let due = Timestamp(clock.0.saturating_add(delay_ms));
            stream.delayed_until = stream.delayed_until.max(due);
        }
        stream.oldest.get_or_insert(stamp);
        if step.counters.rules.has(Feature::NewestMessageStamps) {
            stream.newest = Some(stamp);
        }
        let indexed = stream.extended.as_ref().map(|_| record.clone());
        step.overlay.put(step.scope.messages(), record::message_key(name, offset), record);
        if let Some(stored) = indexed {
            let subject = record::message_subject(&stored);
            let subject = subject.map_err(|e| step.scope.record("message", e))?;
            stream.index(name, Found { offset, subject, stored }, step)?;
        }
        if let Some(job_name) = job_name {
            stream.index_name(name, &job_name, offset, step)?;
        }
        if let Some(id) = id {
            let added = stream.ids.add(name, &id, offset, step);
            self.handled += added;
        }
        self.handled += 1;
        self.note_age(name);
        self.removable.insert(name.clone());
        Ok(offset)
    }
}

/// Refuses messages that exceed the limits that extras add.
pub(crate) fn check_extras<'m>(
    stream: &StreamState,
    messages: impl Iterator<Item = &'m NewMessage>,
    lookup: Lookup<'_>,
) -> Result<(), Stop> {
    let (name, mut added) = (text(lookup.name), AddedBySubject::default());
    for message in messages {
        if stream.is_too_large(message) {
            return refuse(Code::TooLarge, format!("message or subject is too large for {name}"));
        }
        if stream.extras().is_some_and(|extras| extras.discard_new_per_subject) {
            added.add(stream, &message.subject, lookup)?;
        }
    }
    Ok(())
}

/// The number of messages that a command will append, by subject.
#[derive(Default)]
pub(crate) struct AddedBySubject(BTreeMap<Bytes, u64>);

impl AddedBySubject {
    /// Counts a message. Refuses it if it would displace another one of its subject.
    pub(crate) fn add(
        &mut self,
        stream: &StreamState,
        subject: &Bytes,
        lookup: Lookup<'_>,
    ) -> Result<(), Stop> {
        let name = text(lookup.name);
        if stream.is_too_long(subject) {
            return refuse(Code::TooLarge, format!("subject is too long for {name}"));
        }
        let limit = stream.extras().map(|extras| extras.per_subject_max);
        let Some(limit @ 1..) = limit else { return Ok(()) };
        let added = self.0.entry(subject.clone()).or_default();
        *added += 1;
        if lookup.summary(subject)?.map_or(0, |summary| summary.count) + *added > limit {
            let subject = text(subject);
            return Err(full(format!("subject {subject} of {name} is full: limit {limit}")));
        }
        Ok(())
    }
}

pub(crate) fn check_messages<'m>(
    messages: impl ExactSizeIterator<Item = &'m NewMessage> + Clone,
    bytes_max: u64,
    rules: FormatRules,
) -> Result<(), Stop> {
    let count = messages.len() as u64;
    if count == 0 || count > MESSAGES_PER_PUBLISH_MAX {
        let text =
            format!("publish has {count} messages, 1 to {MESSAGES_PER_PUBLISH_MAX} are allowed");
        return refuse(Code::InvalidArgument, text);
    }
    let delay_max = if rules.has(Feature::LongDelays) { DELAY_MS_MAX } else { YEAR_MS };
    messages
        .clone()
        .try_for_each(|it| check_delay("message has a delay", it.delay_ms, delay_max))?;
    let what = if count == 1 { "message" } else { "publish" };
    Ok(check_size(what, messages.map(NewMessage::cost).sum(), bytes_max)?)
}

/// Refuses messages that don't fit into a stream that keeps its old ones, or that alone exceed the
/// size limit. A sealed stream has no space.
pub(crate) fn check_space(name: &Bytes, stream: &StreamState, added: Amount) -> Result<(), Stop> {
    check_space_without(&[], name, stream, added)
}

fn check_space_without(
    replaced: &[WaitingJob],
    name: &Bytes,
    stream: &StreamState,
    Amount { messages: more, bytes }: Amount,
) -> Result<(), Stop> {
    if more > 0 && stream.extras().is_some_and(|extras| extras.is_sealed) {
        return refuse(Code::PreconditionFailed, format!("stream {} is sealed", text(name)));
    }
    let limit = stream.options.max_bytes;
    if bytes > limit {
        let text = format!("{bytes} bytes do not fit into {}, its limit is {limit}", text(name));
        return refuse(Code::TooLarge, text);
    }
    if !stream.refuses_when_full() || more == 0 {
        return Ok(());
    }
    let kept_bytes = stream.bytes.saturating_sub(replaced.iter().map(|it| it.bytes).sum());
    let kept = stream.count().saturating_sub(replaced.len() as u64);
    let (count, unit, limit) = match stream.options.max_messages {
        _ if kept_bytes + bytes > limit => (stream.bytes, "bytes", limit),
        Some(limit) if kept + more > limit => (stream.count(), "messages", limit),
        _ => return Ok(()),
    };
    let stream = &text(name).to_string();
    Err(full_for(Refusal::StreamFull { stream, count, unit, limit }))
}

/// Refuses messages for which the default limit would remove one that a consumer lacks.
pub(crate) fn check_unread(
    name: &Bytes,
    stream: &StreamState,
    added: Amount,
    rules: FormatRules,
) -> Result<(), Stop> {
    let limit = stream.options.max_bytes;
    if added.messages == 0 || stream.bytes + added.bytes <= limit || !stream.keeps_unread(rules) {
        return Ok(());
    }
    let behind = stream.consumers.iter().filter(|(_, it)| it.floor() <= stream.first);
    // A refusal is recognized by its text, in which only the first name may have spaces.
    let names = behind.map(|(name, _)| text(name).to_string().replace(' ', "\\x20"));
    let consumers = &Vec::from_iter(names).join(",");
    if consumers.is_empty() {
        // The cleanup is making room.
        return Ok(());
    }
    let stream = &text(name).to_string();
    Err(full_for(Refusal::StreamUnread { stream, limit, consumers }))
}
