//! The *deferred* messages of a consumer: open messages that are in the engine only, so that their
//! number costs no memory and stops no other message.
//!
//! A message is deferred while it waits for its due time, for a retry or for an earlier message of
//! its key, and afterwards until a worker takes it. Its records are in the tree `Messages`, so they
//! move with their stream. It has one record by offset, and an entry in an index for each thing
//! that it waits for.
//!
//! The consumer's record holds the first position of each index. So no scan passes the tombstones
//! of the entries that were removed before.

use atoll_api::{is_dead_letters, stream_home};
use atoll_base::Timestamp;
use atoll_base::codec::{DecodeError, Reader, Writer};
use atoll_base::ordkey::{KeyReader, KeyWriter};
use atoll_storage::Direction;
use atoll_storage::engine::Pair;
use bytes::Bytes;

use super::delay::{Delay, Wait};
use crate::error::MachineError;
use crate::step::Step;
use crate::stream::records::lookup::{Lookup, Results};
use crate::{kinds, knobs};

/// Takes the place of the id in the key that marks the backlog of a deleted consumer.
const DROPPED: u64 = 0;

const HAS_KEY: u8 = 1;
const IS_BLOCKED: u8 = 2;
const IS_DELAYED: u8 = 4;
/// This flag and the following ones are written since format 6.
const WAS_DUE: u8 = 8;
const HAS_FAILURES: u8 = 16;
const IS_SUSPECT: u8 = 32;
const HAS_ERROR: u8 = 64;
/// Since format 7.
const IS_POSTPONED: u8 = 128;

/// The kinds of records of a backlog.
#[derive(Clone, Copy)]
enum Index {
    /// Every message, with its state.
    All,
    /// The messages that only wait for room or for a worker, by the end of their wait.
    Ready,
    /// The delayed messages by due time.
    Due,
    /// The delayed messages by the start of their wait, for a clock that goes back.
    Since,
    /// The blocked messages by key.
    Blocked,
    /// The keys whose first open message is deferred.
    Heads,
}

/// A time, which is 0 in an index by offset, and an offset.
type Position = (Timestamp, u64);

/// An open message that is not in memory.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub(crate) struct Deferred {
    pub(crate) offset: u64,
    /// The ordering key, if the consumer orders by key.
    pub(crate) key: Option<Bytes>,
    /// An earlier message of its key is open.
    pub(crate) is_blocked: bool,
    pub(crate) wait: Option<Wait>,
    /// When its wait has ended; `None` if it takes its turn by its offset, as all do before format 6.
    pub(crate) was_due: Option<Timestamp>,
    pub(crate) failures: u64,
    /// As [`atoll_api::Delivery::is_suspect`].
    pub(crate) is_suspect: bool,
    /// A worker has asked for its wait. It is ignored once the wait is over.
    pub(crate) is_postponed: bool,
    /// Why its last try has failed.
    pub(crate) error: Option<String>,
}

impl Deferred {
    pub(crate) fn is_ready(&self) -> bool {
        !self.is_blocked && self.wait.is_none()
    }

    /// Whether its wait is the backoff after a delivery.
    pub(crate) fn is_retrying(&self) -> bool {
        self.wait.is_some() && !self.is_postponed && (self.failures > 0 || self.is_suspect)
    }

    fn error_bytes(&self) -> u64 {
        self.error.as_ref().map_or(0, String::len) as u64
    }

    /// Its time in the index of ready messages.
    fn ready_at(&self) -> Timestamp {
        self.was_due.unwrap_or_default()
    }

    fn encode(&self) -> Vec<u8> {
        let flag = |is_set: bool, bit: u8| if is_set { bit } else { 0 };
        let mut w = Writer::default();
        w.u8(flag(self.key.is_some(), HAS_KEY)
            | flag(self.is_blocked, IS_BLOCKED)
            | flag(self.wait.is_some(), IS_DELAYED)
            | flag(self.was_due.is_some(), WAS_DUE)
            | flag(self.failures > 0, HAS_FAILURES)
            | flag(self.is_suspect, IS_SUSPECT)
            | flag(self.is_postponed && self.wait.is_some(), IS_POSTPONED)
            | flag(self.error.is_some(), HAS_ERROR));
        if let Some(Wait { delay, since }) = self.wait {
            w.varint(delay.sent.0).varint(delay.length_ms).varint(since.0);
        }
        if let Some(due) = self.was_due {
            w.varint(due.0);
        }
        if self.failures > 0 {
            w.varint(self.failures);
        }
        if let Some(error) = &self.error {
            w.field(error);
        }
        w.raw(self.key.as_deref().unwrap_or_default());
        w.finish()
    }

    fn decode(offset: u64, bytes: Bytes) -> Result<Self, DecodeError> {
        let mut r = Reader::new(bytes);
        let flags = r.u8("state of a deferred message")?;
        let mut wait = None;
        if flags & IS_DELAYED != 0 {
            let sent = Timestamp(r.varint("start of a delay")?);
            let delay = Delay { sent, length_ms: r.varint("message delay")? };
            wait = Some(Wait { delay, since: Timestamp(r.varint("start of a wait")?) });
        }
        let was_due = (flags & WAS_DUE != 0).then(|| r.varint("end of a wait")).transpose()?;
        let failures = (flags & HAS_FAILURES != 0).then(|| r.varint("failures")).transpose()?;
        let error = (flags & HAS_ERROR != 0).then(|| r.string("last error")).transpose()?;
        // Copy the key, or it would keep a block of the engine in memory.
        let key = (flags & HAS_KEY != 0).then(|| Bytes::copy_from_slice(&r.rest()));
        Ok(Self {
            offset,
            key,
            is_blocked: flags & IS_BLOCKED != 0,
            wait,
            was_due: was_due.map(Timestamp),
            failures: failures.unwrap_or(0),
            is_suspect: flags & IS_SUSPECT != 0,
            is_postponed: flags & IS_POSTPONED != 0,
            error,
        })
    }
}

/// The number of entries of an index, and the first one.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
struct Queue {
    count: u64,
    first: Option<Position>,
}

impl Queue {
    fn add(&mut self, position: Position) {
        self.count += 1;
        self.first = Some(self.first.map_or(position, |first| first.min(position)));
    }

    /// `next` finds the position that follows the removed one.
    fn remove(
        &mut self,
        position: Position,
        next: impl FnOnce() -> Result<Option<Position>, MachineError>,
    ) -> Result<(), MachineError> {
        self.count = self.count.saturating_sub(1);
        if self.first == Some(position) {
            self.first = if self.count == 0 { None } else { next()? };
        }
        Ok(())
    }

    fn encode(self, w: &mut Writer) {
        w.varint(self.count).optional(self.first, |w, (at, offset)| w.varint(at.0).varint(offset));
    }

    fn decode(r: &mut Reader) -> Result<Self, DecodeError> {
        let position =
            |r: &mut Reader, what: &'static str| Ok((Timestamp(r.varint(what)?), r.varint(what)?));
        let count = r.varint("deferred messages")?;
        Ok(Self { count, first: r.optional("first deferred message", position)? })
    }
}

/// What a consumer keeps in memory of its deferred messages.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub(crate) struct Backlog {
    /// A serial number of the shard; 0 until the first message is deferred. It is part of the keys,
    /// so that a new consumer of the same name never finds the records of a deleted one.
    id: u64,
    all: Queue,
    ready: Queue,
    delayed: Queue,
    blocked: u64,
    /// The delayed messages that wait for a retry.
    retrying: u64,
    /// The bytes of the last errors of all messages.
    pub(crate) error_bytes: u64,
    /// No wait began after this time.
    since_max: Timestamp,
}

impl Backlog {
    pub(crate) fn count(&self) -> u64 {
        self.all.count
    }

    pub(crate) fn delayed(&self) -> u64 {
        self.delayed.count
    }

    pub(crate) fn retrying(&self) -> u64 {
        self.retrying
    }

    pub(crate) fn first(&self) -> Option<u64> {
        self.all.first.map(|(_, offset)| offset)
    }

    /// The first ready message, if it has no time and so takes its turn by its offset.
    pub(crate) fn first_ready(&self) -> Option<u64> {
        self.ready.first.filter(|(at, _)| at.0 == 0).map(|(_, offset)| offset)
    }

    /// The first ready message, if it takes its turn by the time at which it was due.
    pub(crate) fn first_overdue(&self) -> Option<Position> {
        self.ready.first.filter(|(at, _)| at.0 > 0)
    }

    pub(crate) fn has_ready(&self) -> bool {
        self.ready.count > 0
    }

    pub(crate) fn ready_count(&self) -> u64 {
        self.ready.count
    }

    /// The time of the first ready message, which is 0 if it takes its turn by its offset.
    pub(crate) fn ready_since(&self) -> Option<Timestamp> {
        self.ready.first.map(|(at, _)| at)
    }

    /// The offsets of the ready messages, in the order of their turns.
    pub(crate) fn ready_offsets<'a>(
        &self,
        lookup: Lookup<'a>,
    ) -> impl Iterator<Item = Result<u64, MachineError>> + use<'a> {
        let pairs = self.ready.first.map(|first| self.scan_index(lookup, Index::Ready, first));
        pairs.into_iter().flatten().map(|pair| Ok(last_number(&pair?.0).unwrap_or_default()))
    }

    /// The due time and the offset of the delayed message that is due first.
    pub(crate) fn first_due(&self) -> Option<Position> {
        self.delayed.first
    }

    pub(crate) fn insert(&mut self, name: &Bytes, message: &Deferred, step: &mut Step<'_, '_>) {
        if self.id == 0 {
            self.id = step.counters.next_serial();
        }
        for (key, value) in self.records(name, message) {
            step.overlay.put(step.scope.messages(), key, value);
        }
        self.count_in(message);
    }

    fn count_in(&mut self, message: &Deferred) {
        self.all.add((Timestamp(0), message.offset));
        self.blocked += u64::from(message.is_blocked);
        self.error_bytes += message.error_bytes();
        self.retrying += u64::from(message.is_retrying());
        if message.is_ready() {
            self.ready.add((message.ready_at(), message.offset));
        }
        if let Some(wait) = message.wait {
            self.delayed.add((wait.due(), message.offset));
            self.since_max = self.since_max.max(wait.since);
        }
    }

    /// Removes the message at this offset, if it is deferred.
    pub(crate) fn remove(
        &mut self,
        name: &Bytes,
        offset: u64,
        step: &mut Step<'_, '_>,
    ) -> Result<Option<Deferred>, MachineError> {
        let Some(message) = self.get(Lookup::of(name, step), offset)? else { return Ok(None) };
        for (key, _) in self.records(name, &message) {
            step.overlay.delete(step.scope.messages(), key);
        }
        let (before, lookup) = (*self, Lookup::of(name, step));
        let remove = |queue: &mut Queue, index, at| {
            queue.remove((at, offset), || before.first_from(lookup, index, (at, offset)))
        };
        remove(&mut self.all, Index::All, Timestamp(0))?;
        if message.is_ready() {
            remove(&mut self.ready, Index::Ready, message.ready_at())?;
        }
        if let Some(wait) = message.wait {
            remove(&mut self.delayed, Index::Due, wait.due())?;
        }
        self.blocked = self.blocked.saturating_sub(message.is_blocked.into());
        self.error_bytes = self.error_bytes.saturating_sub(message.error_bytes());
        self.retrying = self.retrying.saturating_sub(message.is_retrying().into());
        if self.count() == 0 {
            *self = Self::default();
        }
        Ok(Some(message))
    }

    /// Removes a message that an index lists.
    pub(crate) fn take(
        &mut self,
        name: &Bytes,
        offset: u64,
        step: &mut Step<'_, '_>,
    ) -> Result<Deferred, MachineError> {
        let message = self.remove(name, offset, step)?;
        message.ok_or_else(|| step.scope.inconsistent(format!("message {offset} is not deferred")))
    }

    pub(crate) fn get(
        &self,
        lookup: Lookup<'_>,
        offset: u64,
    ) -> Result<Option<Deferred>, MachineError> {
        if self.first().is_none_or(|first| offset < first) {
            return Ok(None);
        }
        let found = lookup.get(&self.entry_key(lookup.name, Index::All, (Timestamp(0), offset)))?;
        let message = found.map(|bytes| Deferred::decode(offset, bytes)).transpose();
        message.map_err(|e| lookup.scope.record("deferred message", e))
    }

    /// Whether the first open message of a key is deferred.
    pub(crate) fn has_head(&self, lookup: Lookup<'_>, key: &[u8]) -> Result<bool, MachineError> {
        if self.count() <= self.blocked {
            return Ok(false);
        }
        Ok(lookup.get(&self.key(lookup.name, Index::Heads).tail(key))?.is_some())
    }

    /// The first blocked message of a key after `offset`.
    pub(crate) fn next_blocked(
        &self,
        lookup: Lookup<'_>,
        key: &[u8],
        offset: u64,
    ) -> Result<Option<u64>, MachineError> {
        if self.blocked == 0 {
            return Ok(None);
        }
        let keys = [offset, u64::MAX].map(|it| self.blocked_key(lookup.name, key, it));
        let first = lookup.scan(keys, Direction::Forward).next().transpose()?;
        Ok(first.and_then(|(key, _)| last_number(&key)))
    }

    /// Finds a message whose wait began after `now`, which means that the clock has gone back. The
    /// caller must restart its wait.
    pub(crate) fn next_from_the_future(
        &mut self,
        lookup: Lookup<'_>,
        now: Timestamp,
    ) -> Result<Option<u64>, MachineError> {
        if self.since_max <= now {
            return Ok(None);
        }
        let keys = [now, self.since_max];
        let keys = keys.map(|at| self.entry_key(lookup.name, Index::Since, (at, u64::MAX)));
        let last = lookup.scan(keys, Direction::Backward).next().transpose()?;
        let last = last.and_then(|(key, _)| position_of(&key));
        self.since_max = last.map_or(now, |(since, _)| since);
        Ok(last.map(|(_, offset)| offset))
    }

    /// The offsets of the deferred messages from `from` on.
    pub(crate) fn offsets<'a>(
        &self,
        lookup: Lookup<'a>,
        from: u64,
    ) -> impl Iterator<Item = Result<u64, MachineError>> + use<'a> {
        self.scan_from(lookup, from).map(|pair| Ok(last_number(&pair?.0).unwrap_or_default()))
    }

    /// The deferred messages from `from` on.
    pub(crate) fn messages<'a>(
        &self,
        lookup: Lookup<'a>,
        from: u64,
    ) -> impl Iterator<Item = Result<Deferred, MachineError>> + use<'a> {
        let scope = lookup.scope;
        self.scan_from(lookup, from).map(move |pair| {
            let (key, value) = pair?;
            let message = Deferred::decode(last_number(&key).unwrap_or_default(), value);
            message.map_err(|e| scope.record("deferred message", e))
        })
    }

    fn scan_from<'a>(&self, lookup: Lookup<'a>, from: u64) -> Results<'a, Pair> {
        let from = self.first().map_or(u64::MAX, |first| first.max(from));
        let keys = [from, u64::MAX];
        let keys =
            keys.map(|offset| self.entry_key(lookup.name, Index::All, (Timestamp(0), offset)));
        lookup.scan(keys, Direction::Forward)
    }

    fn scan_index<'a>(
        &self,
        lookup: Lookup<'a>,
        index: Index,
        from: Position,
    ) -> Results<'a, Pair> {
        let keys = [from, (Timestamp(u64::MAX), u64::MAX)];
        let keys = keys.map(|position| self.entry_key(lookup.name, index, position));
        lookup.scan(keys, Direction::Forward)
    }

    fn first_from(
        &self,
        lookup: Lookup<'_>,
        index: Index,
        from: Position,
    ) -> Result<Option<Position>, MachineError> {
        let first = self.scan_index(lookup, index, from).next().transpose()?;
        Ok(first.and_then(|(key, _)| position_of(&key)))
    }

    /// The keys and values of all records of a message.
    fn records(&self, name: &Bytes, message: &Deferred) -> Vec<(Vec<u8>, Vec<u8>)> {
        let entry = |index, at| self.entry_key(name, index, (at, message.offset));
        let mut entries = Vec::new();
        if message.is_ready() {
            entries.push(entry(Index::Ready, message.ready_at()));
        }
        if let Some(wait) = message.wait {
            entries.extend([entry(Index::Due, wait.due()), entry(Index::Since, wait.since)]);
        }
        entries.extend(message.key.as_ref().map(|key| match message.is_blocked {
            true => self.blocked_key(name, key, message.offset),
            false => self.key(name, Index::Heads).tail(key),
        }));
        let entries = entries.into_iter().map(|key| (key, Vec::new()));
        entries.chain([(entry(Index::All, Timestamp(0)), message.encode())]).collect()
    }

    fn key(&self, name: &Bytes, index: Index) -> KeyWriter {
        prefix(name, self.id).u8(index as u8)
    }

    fn entry_key(&self, name: &Bytes, index: Index, (at, offset): Position) -> Vec<u8> {
        self.key(name, index).u64(at.0).u64(offset).finish()
    }

    fn blocked_key(&self, name: &Bytes, key: &[u8], offset: u64) -> Vec<u8> {
        self.key(name, Index::Blocked).string(key).u64(offset).finish()
    }

    pub(crate) fn encode(&self, w: &mut Writer) {
        w.varint(self.id).varint(self.blocked).varint(self.since_max.0);
        [self.all, self.ready, self.delayed].into_iter().for_each(|queue| queue.encode(w));
        if self.retrying > 0 || self.error_bytes > 0 {
            w.varint(self.retrying);
        }
        if self.error_bytes > 0 {
            w.varint(self.error_bytes);
        }
    }

    /// Reads the end of a consumer's record.
    pub(crate) fn decode(r: &mut Reader) -> Result<Self, DecodeError> {
        Ok(Self {
            id: r.varint("id of a backlog")?,
            blocked: r.varint("blocked messages")?,
            since_max: Timestamp(r.varint("start of the last wait")?),
            all: Queue::decode(r)?,
            ready: Queue::decode(r)?,
            delayed: Queue::decode(r)?,
            retrying: if r.remaining() > 0 { r.varint("retrying messages")? } else { 0 },
            error_bytes: if r.remaining() > 0 { r.varint("bytes of errors")? } else { 0 },
        })
    }

    /// Leaves the records to [`delete_dropped`].
    pub(crate) fn mark_dropped(&self, name: &Bytes, step: &mut Step<'_, '_>) {
        let mark = prefix(name, DROPPED).u64(self.id).finish();
        step.overlay.put(step.scope.messages(), mark, prefix(name, self.id).finish());
    }

    /// Checks the counts against the stored messages. Returns the records that they should have.
    pub(crate) fn expected(&self, lookup: Lookup<'_>) -> Result<Vec<Pair>, MachineError> {
        let mut counted = Self { id: self.id, since_max: self.since_max, ..Self::default() };
        let mut all = Vec::new();
        for offset in self.offsets(lookup, 0) {
            let Some(message) = self.get(lookup, offset?)? else { continue };
            counted.count_in(&message);
            all.extend(self.records(lookup.name, &message));
        }
        if counted != *self {
            return Err(lookup.scope.inconsistent(format!("{self:?} has stored {counted:?}")));
        }
        Ok(all.into_iter().map(|(key, value)| (key.into(), value.into())).collect())
    }
}

/// Deletes the records of deleted consumers, as the budget allows. Returns whether some are left.
pub(crate) fn delete_dropped(
    name: &Bytes,
    budget: &mut u64,
    step: &mut Step<'_, '_>,
) -> Result<bool, MachineError> {
    loop {
        let lookup = Lookup::of(name, step);
        let Some((mark, from)) = marks(lookup).next().transpose()? else { return Ok(false) };
        if *budget == 0 {
            return Ok(true);
        }
        let limit = *budget as usize * knobs::backlog_records_per_unit();
        let records = dropped_records(lookup, &mark, &from).take(limit + 1);
        let mut records = records.collect::<Result<Vec<_>, _>>()?;
        let resume = records.get(limit).map(|(key, _)| key.to_vec());
        records.truncate(limit);
        *budget -= records.len().div_ceil(knobs::backlog_records_per_unit()).max(1) as u64;
        for (key, _) in records {
            step.overlay.delete(step.scope.messages(), key);
        }
        step.overlay.set(step.scope.messages(), mark.to_vec(), resume);
    }
}

/// The marks of a stream's dropped backlogs. The value of each is the first key that is left.
pub(crate) fn marks(lookup: Lookup<'_>) -> impl Iterator<Item = Result<Pair, MachineError>> {
    let keys = [DROPPED, DROPPED + 1].map(|id| prefix(lookup.name, id).finish());
    lookup.scan(keys, Direction::Forward)
}

/// The records that are left of a dropped backlog.
pub(crate) fn dropped_records<'a>(
    lookup: Lookup<'a>,
    mark: &[u8],
    from: &Bytes,
) -> impl Iterator<Item = Result<Pair, MachineError>> + use<'a> {
    let end = prefix(lookup.name, last_number(mark).unwrap_or(DROPPED)).u8(u8::MAX).finish();
    lookup.scan([from.to_vec(), end], Direction::Forward)
}

fn prefix(name: &Bytes, id: u64) -> KeyWriter {
    let key = KeyWriter::with_capacity(name.len() + 32).string(&stream_home(name));
    key.u8(kinds::BACKLOG).u8(is_dead_letters(name).into()).u64(id)
}

fn position_of(key: &[u8]) -> Option<Position> {
    let mut r = KeyReader::new(key.last_chunk::<16>()?);
    Some((Timestamp(r.u64()?), r.u64()?))
}

/// The number at the end of a key.
fn last_number(key: &[u8]) -> Option<u64> {
    position_of(key).map(|(_, number)| number)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn records_have_golden_bytes() {
        let delay = Delay { sent: Timestamp(4), length_ms: 6 };
        let wait = Some(Wait { delay, since: Timestamp(3) });
        let message = Deferred {
            offset: 2,
            key: Some("k".into()),
            is_blocked: true,
            wait,
            ..Deferred::default()
        };
        let mut backlog = Backlog { id: 1, ..Backlog::default() };
        let key =
            |rest: &[&[u8]]| [b"s\0\x01\x08\x01\0\0\0\0\0\0\0\x01", &rest.concat()[..]].concat();
        let [zero, two, three, nine] = [0, 2, 3, 9].map(u64::to_be_bytes);
        let records = [
            (key(&[&[2], &nine, &two]), vec![]),
            (key(&[&[3], &three, &two]), vec![]),
            (key(&[b"\x04k\0\x01", &two]), vec![]),
            (key(&[&[0], &zero, &two]), b"\x07\x04\x06\x03k".to_vec()),
        ];
        assert_eq!(backlog.records(&"s.dead".into(), &message), records);
        let ready = Deferred { is_blocked: false, wait: None, ..message.clone() };
        let entries = [(key(&[&[1], &zero, &two]), vec![]), (key(&[b"\x05k"]), vec![])];
        assert_eq!(backlog.records(&"s.dead".into(), &ready)[..2], entries);

        backlog.count_in(&message);
        let mut w = Writer::default();
        backlog.encode(&mut w);
        assert_eq!(w.finish(), [1, 1, 3, 1, 1, 0, 2, 0, 0, 1, 1, 9, 2]);
    }

    #[test]
    fn retries_have_golden_bytes() {
        let failed = Deferred { offset: 2, failures: 3, is_suspect: true, ..Deferred::default() };
        let due = Deferred { was_due: Some(Timestamp(9)), ..failed.clone() };
        assert_eq!(due.encode(), [56, 9, 3]);
        let due = Deferred { error: Some("e".into()), ..due };
        assert_eq!(due.encode(), b"\x78\x09\x03\x01e");
        assert_eq!(Deferred::decode(2, due.encode().into()), Ok(due));

        let delay = Delay { sent: Timestamp(3), length_ms: 6 };
        let mut backlog = Backlog::default();
        backlog.count_in(&Deferred { wait: Some(Wait { delay, since: delay.sent }), ..failed });
        let mut w = Writer::default();
        backlog.encode(&mut w);
        assert_eq!(w.finish(), [0, 0, 3, 1, 1, 0, 2, 0, 0, 1, 1, 9, 2, 1]);
    }

    #[test]
    fn postponed_job_has_golden_bytes() {
        let delay = Delay { sent: Timestamp(3), length_ms: 6 };
        let wait = Some(Wait { delay, since: delay.sent });
        let job = Deferred { wait, failures: 1, is_postponed: true, ..Deferred::default() };
        assert_eq!(job.encode(), [148, 3, 6, 3, 1]);
        assert_eq!(Deferred::decode(0, job.encode().into()), Ok(job));
    }

    #[test]
    fn fuzz_backlog() {
        atoll_fuzz::check(|bytes| Deferred::decode(1, bytes));
        atoll_fuzz::check(|bytes| Backlog::decode(&mut Reader::new(bytes)));
    }
}
