//! The delayed messages of a pull consumer.
//!
//! By the rules of format 6, a consumer that reaches a delayed message defers it to its
//! [backlog](crate::stream::consumers::backlog), where it takes no memory and does not count as
//! pending. The cleanup ends its wait, a scan then offers it, and `Take` opens it. By earlier rules,
//! the message is open and pending while it waits.

use atoll_base::{Feature, Timestamp};
use bytes::Bytes;

use super::commands::Names;
use super::read::Selection;
use crate::error::MachineError;
use crate::knobs;
use crate::metered::PAIR_BYTES;
use crate::step::Step;
use crate::stop::Stop;
use crate::stream::consumers::backlog::Deferred;
use crate::stream::consumers::consumer::{Consumer, Open, State};
use crate::stream::consumers::delay::{Delay, Now};
use crate::stream::jetstream::search::Effort;
use crate::stream::records::lookup::Lookup;
use crate::stream::records::stored::{decode, read_message};
use crate::stream::state::StreamState;

/// How often a delay is checked that is over by only one of the possible times.
const DISPUTED_DELAY_POLL_MS: u64 = 5000;

impl StreamState {
    /// Moves the cursor past a message and opens it. Returns false if it was removed, or is deferred.
    pub(super) fn open_at(
        &mut self,
        names: Names<'_>,
        offset: u64,
        step: &mut Step<'_, '_>,
    ) -> Result<bool, Stop> {
        let lookup = Lookup::of(names.stream, step);
        if offset < self.gaps_end && !lookup.has_message(offset)? {
            return Ok(false);
        }
        let due = self.delayed_to(names.stream, offset, Delay::start, step)?;
        if due.is_some() && step.counters.rules.has(Feature::DeferredPullMessages) {
            let found = self.consumer_mut(names)?;
            found.cursor = offset + 1;
            found.defer_undelivered(names.stream, offset, step)?;
            return Ok(false);
        }
        let due = due.unwrap_or(step.clock);
        let pull = self.pull_mut(names)?;
        let (due, sequence) = (pull.time(due), pull.sequence + 1);
        let found = self.consumer_mut(names)?;
        found.cursor = offset + 1;
        found.replace(offset, Open::sent(due, sequence, 0));
        Ok(true)
    }

    /// When the delay of a message ends; `None` if it is over. `check` is [`Delay::start`] if the message is
    /// being opened, and [`Delay::end`] if it has waited.
    pub(super) fn delayed_to(
        &self,
        name: &Bytes,
        offset: u64,
        check: fn(Delay, Now) -> State,
        step: &Step<'_, '_>,
    ) -> Result<Option<Timestamp>, Stop> {
        if self.delayed_until <= step.expiry_time {
            return Ok(None);
        }
        let stored = Lookup::of(name, step).message(offset)?.stored;

        let state = check(decode(step.scope, offset, stored)?.1, Now::of(step));
        let State::Delayed { due, .. } = state else { return Ok(None) };
        // A pull consumer waits by the stamps of entries, which may be past the end already.
        let left_ms = (due.0 - step.expiry_time.0).min(DISPUTED_DELAY_POLL_MS);
        Ok(Some(due.max(Timestamp(step.clock.0.saturating_add(left_ms)))))
    }

    /// Opens a deferred message if its wait is over. Returns whether it did.
    pub(super) fn recall(
        &mut self,
        names: Names<'_>,
        offset: u64,
        step: &mut Step<'_, '_>,
    ) -> Result<bool, Stop> {
        let (found, pull) = self.pull_consumer(names)?;
        let deferred = found.backlog.get(Lookup::of(names.stream, step), offset)?;
        if !deferred.is_some_and(|it| it.is_ready()) {
            return Ok(false);
        }
        let open = Open::sent(pull.time(step.clock), pull.sequence + 1, 0);
        let found = self.consumer_mut(names)?;
        found.backlog.take(names.stream, offset, step)?;
        found.replace(offset, open);
        Ok(true)
    }

    /// If the message at `last` is deferred, also defers the delayed messages at the cursor.
    /// Otherwise a client that asks for one message at a time would need a command for each of them.
    pub(super) fn defer_following(
        &mut self,
        names: Names<'_>,
        last: u64,
        step: &mut Step<'_, '_>,
    ) -> Result<(), Stop> {
        let lookup = Lookup::of(names.stream, step);
        let (consumer, pull) = self.pull_consumer(names)?;
        if consumer.backlog.get(lookup, last)?.is_none() {
            return Ok(());
        }
        let selection = Selection::of(names.consumer, pull);
        let (mut effort, mut cursor, mut delayed) =
            (Effort::new(knobs::passed_per_take()), self.next, Vec::new());
        for found in self.candidates(lookup, &pull.options.filters, consumer.cursor..self.next) {
            let found = found?;
            step.charge(PAIR_BYTES + found.stored.len() as u64);
            let is_selected = self.selects(lookup, &selection, &found)?;
            let (_, delay) = decode(step.scope, found.offset, found.stored.clone())?;
            let wait = delay.wait(Now::of(step));
            if !effort.admits(&found) || is_selected && wait.is_none() {
                cursor = found.offset;
                break;
            }
            if is_selected {
                delayed.push(Deferred { offset: found.offset, wait, ..Deferred::default() });
            }
        }
        let consumer = self.consumer_mut(names)?;
        consumer.cursor = cursor;
        delayed.iter().for_each(|message| consumer.backlog.insert(names.stream, message, step));
        Ok(())
    }
}

impl Consumer {
    /// Defers one open message of a pull consumer that waits for its first delivery, as after an
    /// upgrade or a restore. Returns whether there was one.
    pub(crate) fn defer_delayed(
        &mut self,
        name: &Bytes,
        step: &mut Step<'_, '_>,
    ) -> Result<bool, MachineError> {
        let defers = step.counters.rules.has(Feature::DeferredPullMessages);
        let Some(pull) = self.pull.as_ref().filter(|_| defers) else { return Ok(false) };
        let last = pull.undelivered.last().filter(|(due, _)| *due > pull.time(step.clock));
        let Some(&(_, offset)) = last else { return Ok(false) };
        self.settle(offset);
        self.defer_undelivered(name, offset, step)?;
        Ok(true)
    }

    /// Adds a message to the backlog that is not in memory, and has had no delivery.
    fn defer_undelivered(
        &mut self,
        name: &Bytes,
        offset: u64,
        step: &mut Step<'_, '_>,
    ) -> Result<(), MachineError> {
        let stored = read_message(step.scope, &*step.overlay, name, offset)?;
        step.charge(stored.len() as u64);
        let wait = decode(step.scope, offset, stored)?.1.wait(Now::of(step));
        self.backlog.insert(name, &Deferred { offset, wait, ..Deferred::default() }, step);
        Ok(())
    }
}
