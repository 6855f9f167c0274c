//! Moves a consumer's open messages between memory and its [backlog](crate::stream::consumers::backlog).
//!
//! Only the first open message of a key enters memory, and only when it is due. Other messages get
//! there by a restore, or by earlier rules (see `compat.rs`).

use atoll_api::{Message, Retention};
use atoll_base::{Feature, injected_bug};
use atoll_storage::engine::hash_128;
use bytes::Bytes;

use super::{Consumer, Open, State};
use crate::counters::FormatRules;
use crate::error::MachineError;
use crate::step::Step;
use crate::stream::consumers::backlog::Deferred;
use crate::stream::consumers::delay::{Delay, Now, Pause};
use crate::stream::records::lookup::Lookup;

/// With [`Feature::OrderKeyDigests`], a longer ordering key is replaced by a digest of this length:
/// its first bytes and a hash. Two keys with the same digest would only wait for each other.
pub(super) const KEY_BYTES_MAX: usize = 64;

/// What a consumer that orders by key keeps of a message's key.
pub(in crate::stream) fn order_key(message: &Message, rules: FormatRules) -> Bytes {
    match rules.has(Feature::OrderKeyDigests) {
        true => digest(message.order_key()),
        // Copy the key, or it would keep the body in memory.
        false => Bytes::copy_from_slice(message.order_key()),
    }
}

pub(super) fn digest(key: &[u8]) -> Bytes {
    if key.len() <= KEY_BYTES_MAX {
        return Bytes::copy_from_slice(key);
    }
    let hash = hash_128(key).to_be_bytes();
    [&key[..KEY_BYTES_MAX - hash.len()], &hash[..]].concat().into()
}

/// Whether a retry that is due waits for the messages that were published before that time. It must
/// not where a limit could remove it meanwhile.
fn orders_retries_by_time(retention: Retention) -> bool {
    retention == Retention::Work
}

impl Consumer {
    /// Opens a message that follows all open ones.
    pub(super) fn open_or_defer(
        &mut self,
        name: &Bytes,
        offset: u64,
        key: Bytes,
        delay: Delay,
        step: &mut Step<'_, '_>,
    ) -> Result<(), MachineError> {
        let is_blocked = self.by_key
            && !injected_bug!(KeyOrderIgnored)
            && (self.keys.contains_key(&key)
                || self.backlog.has_head(Lookup::of(name, step), &key)?);
        let now = Now::of(step);
        let wait = delay.wait(now);
        let has_time = delay.length_ms > 0 && step.counters.rules.has(Feature::DeferredRetries);
        let was_due = (has_time && wait.is_none()).then(|| delay.ended_at(now));
        let key = self.by_key.then_some(key);
        let message = Deferred { offset, key, is_blocked, wait, was_due, ..Deferred::default() };
        self.place(name, message, step);
        Ok(())
    }

    /// Gives a message that has just failed a due time. Returns false if it has no try left, and its
    /// pause only gives the worker time to stop.
    pub(in crate::stream) fn defer_retry(
        &mut self,
        name: &Bytes,
        offset: u64,
        pause: Pause,
        retention: Retention,
        step: &mut Step<'_, '_>,
    ) -> bool {
        let rules = step.counters.rules;
        self.shorten_keys(rules);
        let open = self.open.get(&offset).filter(|_| !self.had_last_try(offset));
        let Some(Open { key, failures, is_suspect, .. }) = open.cloned() else { return false };
        let now = Now::of(step);
        let delay = pause.begin(now, rules);
        if self.keys.get(&key).is_some_and(|same| same.len() > 1) {
            // A restore or earlier rules have put its successors into memory. They would overtake it.
            self.set(offset, delay.start(now));
            return true;
        }
        let error = self.errors.remove(&offset);
        self.settle(offset);
        let wait = delay.wait(now);
        let was_due = (wait.is_none() && orders_retries_by_time(retention)).then_some(now.latest);
        let key = self.by_key.then_some(key);
        let message = Deferred {
            offset,
            key,
            is_blocked: false,
            wait,
            was_due,
            failures,
            is_suspect,
            is_postponed: false,
            error,
        };
        self.backlog.insert(name, &message, step);
        true
    }

    /// Puts a message into memory if it is ready and its turn has come, and defers it otherwise.
    fn place(&mut self, name: &Bytes, message: Deferred, step: &mut Step<'_, '_>) {
        let is_next = message.was_due.is_none()
            && self.backlog.first_ready().is_none_or(|first| message.offset < first);
        let has_room = self.pull.is_none() && self.has_room(step.counters.rules);
        if message.is_ready() && is_next && has_room {
            self.hold_in_memory(message);
        } else {
            self.backlog.insert(name, &message, step);
        }
    }

    pub(super) fn hold_in_memory(&mut self, message: Deferred) {
        let Deferred { offset, key, failures, is_suspect, error, .. } = message;
        self.errors.extend(error.map(|text| (offset, text)));
        self.changed_open.insert(offset);
        let key = key.unwrap_or_default();
        self.insert(offset, Open { key, failures, is_suspect, ..Open::without_key(State::Ready) });
    }

    /// Settles a message if it is open, wherever it is. The next one of its key may follow.
    pub(in crate::stream) fn settle_open(
        &mut self,
        name: &Bytes,
        offset: u64,
        step: &mut Step<'_, '_>,
    ) -> Result<(), MachineError> {
        let freed = match self.open.get(&offset).map(|open| open.key.clone()) {
            Some(key) => {
                self.settle(offset);
                Some(key).filter(|key| self.by_key && !self.keys.contains_key(key))
            }
            None => {
                let removed = self.backlog.remove(name, offset, step)?;
                removed.filter(|message| !message.is_blocked).and_then(|message| message.key)
            }
        };
        if let Some(key) = freed
            && let Some(next) = self.backlog.next_blocked(Lookup::of(name, step), &key, offset)?
        {
            let message = self.backlog.take(name, next, step)?;
            self.place(name, Deferred { is_blocked: false, ..message }, step);
        }
        Ok(())
    }

    /// As [`Consumer::has_settled`], for any consumer.
    pub(in crate::stream) fn is_settled(
        &self,
        lookup: Lookup<'_>,
        offset: u64,
    ) -> Result<bool, MachineError> {
        Ok(self.has_settled(offset) && self.backlog.get(lookup, offset)?.is_none())
    }

    /// As [`Consumer::skip_to`], for any consumer.
    pub(in crate::stream) fn skip_removed(
        &mut self,
        name: &Bytes,
        first: u64,
        step: &mut Step<'_, '_>,
    ) -> Result<bool, MachineError> {
        let lost = self.lost;
        while self.backlog.count() > 0
            && let Some(offset) = self.first_open().filter(|offset| *offset < first)
        {
            self.settle_open(name, offset, step)?;
            if self.first_open() == Some(offset) {
                return Err(step.scope.inconsistent(format!("message {offset} is not deferred")));
            }
            self.lost += 1;
        }
        Ok(self.skip_to(first) || self.lost > lost)
    }

    /// Ends the wait of one deferred message that is due, or restarts one that began after the
    /// present time. Returns whether the backlog has changed.
    pub(in crate::stream) fn advance_deferred(
        &mut self,
        name: &Bytes,
        retention: Retention,
        step: &mut Step<'_, '_>,
    ) -> Result<bool, MachineError> {
        let (before, now) = (self.backlog, Now::of(step));
        let offset = match self.backlog.first_due().filter(|(due, _)| *due <= now.earliest) {
            Some((_, offset)) => Some(offset),
            None => self.backlog.next_from_the_future(Lookup::of(name, step), now.latest)?,
        };
        let Some(offset) = offset else { return Ok(self.backlog != before) };
        let message = self.backlog.take(name, offset, step)?;
        let wait = message.wait.and_then(|wait| wait.next(now));
        let has_time = wait.is_none()
            && step.counters.rules.has(Feature::DeferredRetries)
            && (!message.is_retrying() || orders_retries_by_time(retention));
        let was_due = message.wait.filter(|_| has_time).map(|it| it.delay.ended_at(now));
        self.place(name, Deferred { wait, was_due, ..message }, step);
        Ok(true)
    }
}
