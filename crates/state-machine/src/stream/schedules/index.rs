//! The schedules of a stream. Only their totals are in memory.
//!
//! Their records are in the tree `Messages`, so a split does not touch them. A schedule has a record
//! of its state and one of its message. The state is too small for a value file, so a schedule whose
//! message is lost can still be set again or deleted.
//!
//! Unless it is paused, a schedule also has an entry in two orders: by its due time, and by the time
//! at which that was planned. The second one finds the plans that a clock makes invalid by going back.

use std::collections::BTreeMap;

use atoll_api::NewMessage;
use atoll_api::control_op::{AdvanceBatch, SavedSchedule};
use atoll_base::codec::{DecodeError, Reader, Writer};
use atoll_base::ordkey::{KeyReader, KeyWriter, successor};
use atoll_storage::Direction;
use atoll_storage::engine::is_placeholder;
use bytes::Bytes;

use super::state::{MessageRecord, ScheduleState};
use crate::error::MachineError;
use crate::metered::PAIR_BYTES;
use crate::shares::User;
use crate::step::Step;
use crate::stop::Stop;
use crate::stream::NAME_BYTES_MAX;
use crate::stream::records::lookup::{Lookup, Results};
use crate::{kinds, knobs};

const VERSION: u8 = 1;
const STATE: u8 = 0;
const MESSAGE: u8 = 1;
/// By due time, and by descending time of the plan.
const ORDERS: [u8; 2] = [2, 3];
const KINDS_END: u8 = 4;

/// A plan stays valid if the clock goes back by less than this.
const CLOCK_SLACK_MS: u64 = 1000;

/// A place in an order: a rank, and the name of a schedule.
type Position = (u64, Bytes);

/// What a stream has in memory of the schedules that are in the engine.
#[derive(Clone, Default, Debug)]
pub struct ScheduleIndex {
    pub(crate) totals: Totals,
    /// No entry of an order is before its start. So scans don't pass the tombstones of past times.
    starts: [Option<Position>; 2],
    /// How long the due schedules have waited only for other schedules (SCHEDULE-3).
    pub queued_ms: u64,
    /// In a deleted stream: the key at which the cleanup continues.
    dropped_from: Option<Bytes>,
}

#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub(crate) struct Totals {
    pub(crate) count: u64,
    paused: u64,
    blocked: u64,
    pub(crate) bytes: u64,
    pub(crate) bytes_by_user: BTreeMap<User, u64>,
}

impl Totals {
    /// Adds or subtracts a schedule.
    fn change(&mut self, state: &ScheduleState, by: fn(u64, u64) -> u64) {
        self.count = by(self.count, 1);
        self.paused = by(self.paused, state.is_paused.into());
        self.blocked = by(self.blocked, state.is_blocked.into());
        self.bytes = by(self.bytes, state.cost());
        if let Some(user) = &state.owner {
            let bytes = by(self.bytes_by_user.remove(user).unwrap_or(0), state.cost());
            if bytes > 0 {
                self.bytes_by_user.insert(user.clone(), bytes);
            }
        }
    }
}

impl ScheduleIndex {
    /// The schedules that are not paused.
    #[must_use]
    pub fn running_count(&self) -> u64 {
        self.totals.count.saturating_sub(self.totals.paused)
    }

    /// The schedules that could not publish at their last step, although the stream had room.
    #[must_use]
    pub fn blocked_count(&self) -> u64 {
        self.totals.blocked
    }

    /// When the leader must propose the next batch, milliseconds since 1970.
    #[must_use]
    pub fn next_due(&self, now: u64) -> Option<u64> {
        let [due, planned] = self.starts.each_ref().map(|it| it.as_ref().map(|(rank, _)| *rank));
        if planned.is_some_and(|rank| rank < due_ends(now)[1]) { Some(now) } else { due }
    }

    /// The names of up to `limit` schedules that need a step.
    pub(crate) fn due_names(
        &self,
        lookup: Lookup<'_>,
        now: u64,
        limit: usize,
    ) -> Result<Vec<Bytes>, MachineError> {
        let mut names = Vec::new();
        for (order, end) in due_ends(now).into_iter().enumerate().rev() {
            for position in self.positions(lookup, order, end).take(limit - names.len()) {
                let (_, name) = position?;
                if !names.contains(&name) {
                    names.push(name);
                }
            }
        }
        Ok(names)
    }

    /// The entries of an order whose ranks are below `end`.
    fn positions<'a>(&self, lookup: Lookup<'a>, order: usize, end: u64) -> Results<'a, Position> {
        let Some((rank, name)) = &self.starts[order] else { return Box::new(std::iter::empty()) };
        let span =
            [entry_key(lookup.name, order, *rank, name), entry_key(lookup.name, order, end, &[])];
        let skipped = prefix(lookup.name, ORDERS[order]).finish().len();
        Box::new(lookup.scan(span, Direction::Forward).map(move |pair| {
            let (key, _) = pair?;
            let mut r = KeyReader::new(key.get(skipped..).unwrap_or_default());
            let rank =
                r.u64().ok_or_else(|| lookup.scope.inconsistent("malformed key of a schedule"))?;
            Ok((rank, Bytes::copy_from_slice(r.tail())))
        }))
    }

    /// Stores a schedule, or deletes it.
    pub(crate) fn replace(
        &mut self,
        stream: &Bytes,
        name: &Bytes,
        state: Option<&ScheduleState>,
        step: &mut Step<'_, '_>,
    ) -> Result<(), MachineError> {
        let tree = step.scope.messages();
        step.charge(4 * PAIR_BYTES + state.map_or(0, ScheduleState::cost));
        let before = read_state(Lookup::of(stream, step), name)?;
        if let Some(before) = &before {
            self.totals.change(before, u64::saturating_sub);
            for (order, rank) in ranks(before) {
                step.overlay.delete(tree, entry_key(stream, order, rank, name));
            }
        }
        step.overlay.set(tree, prefix(stream, STATE).tail(name), state.map(encode_state));
        if state.is_none_or(|it| it.message_record == MessageRecord::Unwritten) {
            step.overlay.set(tree, prefix(stream, MESSAGE).tail(name), state.map(encode_message));
        }
        let Some(state) = state else { return Ok(()) };
        self.totals.change(state, u64::saturating_add);
        for (order, rank) in ranks(state) {
            step.overlay.put(tree, entry_key(stream, order, rank, name), Bytes::new());
            let position = (rank, Bytes::copy_from_slice(name));
            if self.starts[order].as_ref().is_none_or(|start| position < *start) {
                self.starts[order] = Some(position);
            }
        }
        Ok(())
    }

    /// Moves the starts to the first entries. Returns whether that has changed one.
    pub(crate) fn end_batch(
        &mut self,
        batch: &AdvanceBatch,
        lookup: Lookup<'_>,
    ) -> Result<bool, MachineError> {
        let first = |order| self.positions(lookup, order, u64::MAX).next().transpose();
        let starts = [first(0)?, first(1)?];
        let lag = starts[0].as_ref().map_or(0, |(due, _)| batch.now.saturating_sub(*due));
        let has_moved = starts != self.starts;
        self.starts = starts;
        self.queued_ms = batch.queued_ms.min(lag);
        Ok(has_moved)
    }

    /// The index of a stream that has just been deleted.
    pub(crate) fn dropped(stream: &Bytes) -> Self {
        Self { dropped_from: Some(prefix(stream, STATE).finish().into()), ..Self::default() }
    }

    /// Deletes records of a deleted stream, as the budget allows. Returns whether any are left.
    pub(crate) fn delete_dropped(
        &mut self,
        stream: &Bytes,
        budget: &mut u64,
        step: &mut Step<'_, '_>,
    ) -> Result<bool, MachineError> {
        let limit = (*budget * knobs::control_records_per_unit()) as usize;
        let keys = self.dropped_keys(Lookup::of(stream, step)).take(limit + 1);
        let mut keys = keys.collect::<Result<Vec<_>, _>>()?;
        self.dropped_from = keys.get(limit).map(|key| Bytes::copy_from_slice(key));
        keys.truncate(limit);
        *budget -= keys.len() as u64 / knobs::control_records_per_unit();
        for key in keys {
            step.overlay.delete(step.scope.messages(), key);
        }
        Ok(self.dropped_from.is_some())
    }

    fn dropped_keys<'a>(&self, lookup: Lookup<'a>) -> Results<'a, Bytes> {
        let Some(from) = &self.dropped_from else { return Box::new(std::iter::empty()) };
        let span = [from.to_vec(), prefix(lookup.name, KINDS_END).finish()];
        Box::new(lookup.scan(span, Direction::Forward).map(|pair| pair.map(|(key, _)| key)))
    }

    /// Checks the totals and the orders against the schedules. Returns the number of records.
    pub(crate) fn check(&self, lookup: Lookup<'_>) -> Result<usize, MachineError> {
        if self.dropped_from.is_some() {
            return self.dropped_keys(lookup).try_fold(0, |count, key| key.map(|_| count + 1));
        }
        let mut totals = Totals::default();
        let mut orders = [Vec::new(), Vec::new()];
        for found in list(lookup, &[]) {
            let (name, state) = found?;
            totals.change(&state, u64::saturating_add);
            for (order, rank) in ranks(&state) {
                orders[order].push((rank, name.clone()));
            }
        }
        for (order, mut wanted) in orders.into_iter().enumerate() {
            wanted.sort_unstable();
            let stored = self.positions(lookup, order, u64::MAX).collect::<Result<Vec<_>, _>>()?;
            if stored != wanted || totals != self.totals {
                let text = format!("schedules with {totals:?} don't match their index {self:?}");
                return Err(lookup.scope.inconsistent(text));
            }
        }
        Ok(2 * (totals.count + self.running_count()) as usize)
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        let Totals { count, paused, blocked, bytes, bytes_by_user } = &self.totals;
        let users: Vec<_> =
            bytes_by_user.iter().map(|(user, it)| (user.to_string(), *it)).collect();
        let mut w = Writer::default();
        w.u8(VERSION).field(count).field(paused).field(blocked).field(bytes).field(&users);
        w.field(&self.starts[0]).field(&self.starts[1]);
        w.varint(self.queued_ms).field(&self.dropped_from);
        w.finish()
    }

    pub(crate) fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        // Copy the bytes, or the names would keep a block of the engine in memory.
        let mut r = Reader::new(Bytes::copy_from_slice(bytes));
        r.version(VERSION, "version of an index of schedules")?;
        let (count, paused, blocked) = r.field("numbers of schedules")?;
        let bytes = r.varint("bytes of schedules")?;
        let users: Vec<(String, u64)> = r.field("owners of schedules")?;
        let bytes_by_user = users.into_iter().map(|(user, it)| (User::from(user), it)).collect();
        let index = Self {
            totals: Totals { count, paused, blocked, bytes, bytes_by_user },
            starts: [r.field("first due time")?, r.field("last plan")?],
            queued_ms: r.varint("time in the queue")?,
            dropped_from: r.field("key of the cleanup")?,
        };
        r.finish("index of schedules").map(|()| index)
    }
}

/// Reads a schedule with its message.
pub(crate) fn get(lookup: Lookup<'_>, name: &[u8]) -> Result<Option<ScheduleState>, MachineError> {
    read_state(lookup, name)?.map(|state| with_message(lookup, name, state)).transpose()
}

/// The schedules whose names follow `after`.
pub(crate) fn list<'a>(lookup: Lookup<'a>, after: &[u8]) -> Results<'a, (Bytes, ScheduleState)> {
    let after = &after[..after.len().min(NAME_BYTES_MAX)];
    let from = prefix(lookup.name, STATE).tail(&successor(after));
    let end = prefix(lookup.name, STATE + 1).finish();
    let skipped = end.len();
    Box::new(lookup.scan([from, end], Direction::Forward).map(move |pair| {
        let (key, record) = pair?;
        let name = Bytes::copy_from_slice(key.get(skipped..).unwrap_or_default());
        let state = decode_state(record).map_err(|e| lookup.scope.record("schedule", e))?;
        with_message(lookup, &name, state).map(|state| (name, state))
    }))
}

/// The schedules whose names follow `after`, as a backup saves them: without their owners.
pub(crate) fn saved<'a>(
    lookup: Lookup<'a>,
    after: &[u8],
) -> impl Iterator<Item = Result<SavedSchedule, Stop>> + use<'a> {
    list(lookup, after).map(move |found| {
        let (name, mut state) = found?;
        state.check_intact(lookup.name, &name)?;
        state.owner = None;
        Ok(SavedSchedule { name, record: state.encode().into(), is_paused: state.is_paused })
    })
}

fn prefix(stream: &[u8], kind: u8) -> KeyWriter {
    KeyWriter::with_capacity(stream.len() + 48).string(stream).u8(kinds::SCHEDULE).u8(kind)
}

fn entry_key(stream: &[u8], order: usize, rank: u64, name: &[u8]) -> Vec<u8> {
    prefix(stream, ORDERS[order]).u64(rank).tail(name)
}

/// The orders in which a schedule has an entry, with its ranks. No rank is `u64::MAX`, where scans end.
fn ranks(state: &ScheduleState) -> impl Iterator<Item = (usize, u64)> {
    let ranks = [state.due, u64::MAX - state.planned_at].map(|rank| rank.min(u64::MAX - 1));
    ranks.into_iter().enumerate().filter(move |_| !state.is_paused)
}

/// For each order, the first rank that needs no step at this time.
fn due_ends(now: u64) -> [u64; 2] {
    [now.saturating_add(1), u64::MAX - now.saturating_add(CLOCK_SLACK_MS)]
}

fn read(lookup: Lookup<'_>, kind: u8, name: &[u8]) -> Result<Option<Bytes>, MachineError> {
    if name.len() > NAME_BYTES_MAX {
        return Ok(None);
    }
    lookup.get(&prefix(lookup.name, kind).tail(name))
}

/// Reads a schedule without its message.
fn read_state(lookup: Lookup<'_>, name: &[u8]) -> Result<Option<ScheduleState>, MachineError> {
    let state = read(lookup, STATE, name)?.map(decode_state).transpose();
    state.map_err(|e| lookup.scope.record("schedule", e))
}

fn with_message(
    lookup: Lookup<'_>,
    name: &[u8],
    mut state: ScheduleState,
) -> Result<ScheduleState, MachineError> {
    match read(lookup, MESSAGE, name)?.filter(|it| !is_placeholder(it)).map(decode_message) {
        Some(message) => {
            state.schedule.message = message.map_err(|e| lookup.scope.record("schedule", e))?;
        }
        None => state.message_record = MessageRecord::Lost(state.cost()),
    }
    Ok(state)
}

fn encode_state(state: &ScheduleState) -> Vec<u8> {
    let mut without_message = state.clone();
    without_message.schedule.message = NewMessage::default();
    let mut w = Writer::default();
    w.u8(VERSION).bytes(&without_message.encode()).varint(state.cost());
    w.field(&state.is_paused).field(&state.is_blocked).varint(state.due).varint(state.planned_at);
    w.finish()
}

fn decode_state(record: Bytes) -> Result<ScheduleState, DecodeError> {
    let mut r = Reader::new(record);
    r.version(VERSION, "version of a schedule's state")?;
    let mut state = ScheduleState::decode(&r.bytes("schedule")?)?;
    state.message_record = MessageRecord::Intact(r.varint("cost")?);
    state.is_paused = r.bool("pause")?;
    state.is_blocked = r.bool("blocked")?;
    state.due = r.varint("due time")?;
    state.planned_at = r.varint("time of the plan")?;
    r.finish("state of a schedule").map(|()| state)
}

fn encode_message(state: &ScheduleState) -> Vec<u8> {
    let mut w = Writer::default();
    w.u8(VERSION).field(&state.schedule.message);
    w.finish()
}

fn decode_message(record: Bytes) -> Result<NewMessage, DecodeError> {
    let mut r = Reader::new(record);
    r.version(VERSION, "version of a schedule's message")?;
    let message: NewMessage = r.field("message")?;
    r.finish("message of a schedule").map(|()| message)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use atoll_api::schedule::Schedule;

    use super::*;

    #[test]
    fn fuzz_records_of_the_index() {
        atoll_fuzz::check(|bytes| ScheduleIndex::decode(&bytes));
        let schedule = Schedule::every(Duration::from_secs(1), NewMessage::default());
        atoll_fuzz::check_from([encode_state(&ScheduleState::new(schedule, 1, 0))], decode_state);
        atoll_fuzz::check(decode_message);
    }

    #[test]
    fn records_of_the_index_have_golden_bytes() {
        let bytes = [1, 4, 3, 2, 9, 1, 1, b'u', 8, 1, 7, 1, b'a', 0, 6, 0];
        let index = ScheduleIndex::decode(&bytes).unwrap();
        assert_eq!([index.running_count(), index.blocked_count(), index.queued_ms], [1, 2, 6]);
        assert_eq!(index.next_due(0), Some(7));
        assert_eq!(index.encode(), bytes);
        assert!(entry_key(b"s", 1, 7, b"a").ends_with(&[18, 3, 0, 0, 0, 0, 0, 0, 0, 7, b'a']));

        let schedule = Schedule::every(Duration::from_secs(1), NewMessage::default());
        let mut state = ScheduleState::new(schedule, 1, 0);
        state.is_paused = true;
        state.due = 7;
        let inner = state.encode();
        let wanted = [&[1, inner.len() as u8][..], &inner[..], &[0x80, 8, 1, 0, 7, 0][..]].concat();
        assert_eq!(encode_state(&state), wanted);
    }
}
