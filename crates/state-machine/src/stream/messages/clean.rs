//! Incremental cleanup on each entry: unneeded messages, expired ids, deleted streams, and moves to
//! the dead-letter stream.
//!
//! The work is bounded per entry, never per batch, so that all replicas do the same. The leader
//! proposes an empty entry while work remains, and when a message or id expires.

use atoll_api::Retention;
use atoll_base::{Feature, Timestamp};
use atoll_storage::Direction;
use bytes::Bytes;

use crate::counters::FormatRules;
use crate::error::MachineError;
use crate::keys::{Scope, borrowed};
use crate::knobs;
use crate::metered::PAIR_BYTES;
use crate::overlay::Reads;
use crate::step::Step;
use crate::stream::consumers::backlog::delete_dropped;
use crate::stream::consumers::consumer::{Consumer, State};
use crate::stream::consumers::delay::Now;
use crate::stream::records::lookup::{Lookup, offset_of};
use crate::stream::records::record;
use crate::stream::records::stored::{decode, read_message};
use crate::stream::state::{Restore, StreamState};
use crate::stream::table::StreamTable;

/// What the cleanup's budget is charged when a consumer continues to open messages.
const TAKING_COST: u64 = 32;

/// The messages that a stream has left: the first offset, their number and their bytes.
#[derive(Clone, Copy)]
pub(crate) struct Kept {
    first: u64,
    count: u64,
    bytes: u64,
}

impl StreamState {
    /// Whether the first message may be removed.
    fn is_removable(
        &self,
        Kept { first, count, bytes }: Kept,
        stamp: Timestamp,
        (now, rules): (Timestamp, FormatRules),
    ) -> bool {
        if self.is_deleted {
            return true;
        }
        let end = self.max_age_at_head_ms().map(|age| stamp.0.saturating_add(age));
        let is_too_old = end.is_some_and(|end| end <= now.0);
        match self.options.retention {
            // Without a consumer nothing is settled. Only dead letters can have a maximum age.
            Retention::Work => is_too_old || self.floor().is_some_and(|floor| first < floor),
            Retention::Limits if self.restore() != Restore::Done => false,
            Retention::Limits => {
                let is_too_large = match self.keeps_unread(rules) {
                    true => self.must_make_room(first, bytes),
                    false => bytes > self.options.max_bytes,
                };
                is_too_large
                    || self.options.max_messages.is_some_and(|max| count > max)
                    || is_too_old
            }
        }
    }

    /// Whether a stream that keeps unread messages, and has so many bytes, removes the one at `first`.
    fn must_make_room(&self, first: u64, bytes: u64) -> bool {
        // Room is made early. So the stream stays within its limit, and a restore, which loads
        // messages before consumers, removes none.
        let limit = self.options.max_bytes;
        let is_read = Some(first) < self.floor() || atoll_base::injected_bug!(UnreadMessageRemoved);
        bytes > limit - limit / 64 && is_read
    }

    /// When a message, the first id or a consumer expires, or a delayed message is due.
    fn next_age(&self) -> Option<Timestamp> {
        let message = self.max_age_at_head_ms().zip(self.oldest);
        let message = message.filter(|_| self.restore() == Restore::Done);
        let message = message.map(|(age, oldest)| Timestamp(oldest.0.saturating_add(age)));
        let may_wait = self.delayed_until.0 > 0 || self.may_have_retries;
        let consumers = self.consumers.values().take_while(|_| may_wait);
        let due = consumers.filter_map(Consumer::next_due).min();
        [message, self.next_expiry(), self.ids.next_old(), due, self.idle_check]
            .into_iter()
            .flatten()
            .min()
    }
}

impl StreamTable {
    /// Schedules the stream's next expiry. An outdated time only causes a check.
    pub(crate) fn note_age(&mut self, name: &Bytes) {
        let Some(stream) = self.streams.get_mut(name) else { return };
        let Some(at) = stream.next_age() else { return };
        if let Some(before) = stream.age.replace(at).filter(|before| *before != at) {
            self.ages.remove(&(before, name.clone()));
        }
        self.ages.insert((at, name.clone()));
    }

    /// Returns the log time by which the leader must propose an entry for cleanup to continue.
    pub(crate) fn next_cleaning(&self) -> Option<Timestamp> {
        // Without streams no cleanup runs, so none would remove what a deleted stream has left here.
        if self.streams.is_empty() {
            return None;
        }
        if !self.removable.is_empty() || self.has_more_spent {
            return Some(Timestamp(0));
        }
        self.ages.first().map(|(at, _)| *at)
    }

    /// The time of the last entry. It stays 0 by the rules of format 2.
    pub(crate) fn clock(&self) -> Now {
        self.now
    }

    pub(crate) fn has_max_age(&self, name: &Bytes) -> bool {
        self.live(name).is_ok_and(|stream| stream.options.max_age_ms.is_some())
    }

    /// Has the next cleanup look at every stream.
    pub(crate) fn check_all(&mut self) {
        self.removable.extend(self.streams.keys().cloned());
        self.with_spent.extend(self.streams.keys().cloned());
    }

    /// Resets what is counted per entry, such as the budget of consumers.
    pub(crate) fn begin_entry(&mut self) {
        (self.passed, self.is_touched) = (0, false);
    }

    /// Runs the cleanup at the end of an entry.
    pub(crate) fn clean(&mut self, step: &mut Step<'_, '_>) -> Result<(), MachineError> {
        if self.streams.is_empty() {
            return Ok(());
        }
        if step.counters.rules.has(Feature::EntryTime) {
            let now = Now::of(step);
            let before = std::mem::replace(&mut self.now, now);
            // Delays may have to restart. A replica that has just started checks all streams, so the
            // others must not miss any.
            if now.earliest < before.earliest || now.latest < before.latest {
                self.check_all();
            }
        }
        self.move_spent(step)?;
        let mut budget = knobs::removed_per_entry() + std::mem::take(&mut self.handled);
        while let Some((at, _)) = self.ages.first()
            && *at <= step.expiry_time
        {
            let (_, name) = self.ages.pop_first().expect("it was just seen");
            self.removable.insert(name);
        }
        let names: Vec<Bytes> = self.removable.iter().cloned().collect();
        // Long sweeps have their own budget, so that they hold up no limit of another stream.
        let mut sweep_budget = knobs::removed_per_entry();
        let mut deferred_budget = knobs::deferred_per_entry();
        for name in names {
            if budget == 0 {
                break;
            }
            if let Some(stream) = self.streams.get_mut(&name).filter(|it| it.has_dropped_backlogs) {
                stream.has_dropped_backlogs = delete_dropped(&name, &mut sweep_budget, step)?;
            }
            let is_clean = self.clean_stream(&name, &mut budget, &mut deferred_budget, step)?;
            if !self.sweep_extended(&name, &mut sweep_budget, step)? && is_clean {
                self.removable.remove(&name);
                self.note_age(&name);
            }
        }
        Ok(())
    }

    /// Deletes consumers of a stream that is deleted. Those with workers always go at once.
    pub(crate) fn delete_consumers(&mut self, name: &Bytes, step: &mut Step<'_, '_>) {
        let Some(stream) = self.streams.get(name) else { return };
        let has_budget = step.counters.rules.has(Feature::WorkBudgets);
        let mut open = 0;
        let mut deleted = Vec::new();
        for (consumer, found) in &stream.consumers {
            if !has_budget || found.pull.is_none() || open < knobs::dropped_open_max() {
                open += found.open().len();
                deleted.push(consumer.clone());
            }
        }
        atoll_base::work::add(open);
        step.charge(PAIR_BYTES * (open + deleted.len()) as u64);
        deleted.iter().for_each(|consumer| self.delete_consumer(name, consumer, step));
    }

    /// Returns whether nothing is left to remove.
    fn clean_stream(
        &mut self,
        name: &Bytes,
        budget: &mut u64,
        deferred_budget: &mut u64,
        step: &mut Step<'_, '_>,
    ) -> Result<bool, MachineError> {
        if self.streams.get(name).is_some_and(|it| it.is_deleted && !it.consumers.is_empty()) {
            self.delete_consumers(name, step);
            *budget = 0;
            return Ok(false);
        }
        if self.delete_dropped_schedules(name, budget, step)? {
            return Ok(false);
        }
        self.expire_consumers(name, budget, step);
        self.expire_messages(name, budget, step)?;
        let has_advanced_all = self.advance_consumers(name, budget, deferred_budget, step)?;
        let Some(stream) = self.streams.get_mut(name) else { return Ok(true) };
        let expired_at = if stream.is_deleted { Timestamp(u64::MAX) } else { step.expiry_time };
        stream.ids.delete_old(name, expired_at, budget, step)?;
        let (first, now) = (stream.first, (step.expiry_time, step.counters.rules));
        let is_removable =
            |stream: &StreamState, head, stamp| stream.is_removable(head, stamp, now);
        remove_messages(name, stream, budget, step, is_removable)?;
        if stream.removes_settled(step) && stream.sweep_from.is_some() {
            stream.sweep(name, budget, step)?;
            self.changed.insert(name.clone());
        }
        if stream.first > first {
            atoll_base::cov_mark!("messages of a stream were removed");
            self.changed.insert(name.clone());
            self.skip_removed(name, step)?;
        }
        let is_done = *budget > 0 && has_advanced_all && !self.has_more_to_do(name, step);
        if is_done && self.streams.get(name).is_some_and(|stream| stream.is_deleted) {
            self.streams.remove(name);
            self.changed.insert(name.clone());
        }
        Ok(is_done)
    }

    /// Whether a consumer has more messages to open, has just skipped the first one, or was deleted
    /// and has records left.
    fn has_more_to_do(&self, name: &Bytes, step: &Step<'_, '_>) -> bool {
        let rules = step.counters.rules;
        let stream = self.streams.get(name).filter(|_| rules.has(Feature::BoundedAssignment));
        stream.is_some_and(|stream| {
            let wants_more = |(name, found): (&Bytes, &Consumer)| {
                found.wants_more(stream.next, rules) && !stream.controls.holds_back(name, found)
            };
            stream.consumers.iter().any(wants_more)
                || stream.has_dropped_backlogs
                || stream.keeps_unread(rules) && stream.must_make_room(stream.first, stream.bytes)
                || stream.removes_settled(step) && stream.floor() > Some(stream.first)
        })
    }

    /// Delivers delayed messages that are due and opens further ones, as the budgets allow. Returns
    /// whether the budget for deferred messages was enough.
    fn advance_consumers(
        &mut self,
        name: &Bytes,
        budget: &mut u64,
        deferred_budget: &mut u64,
        step: &mut Step<'_, '_>,
    ) -> Result<bool, MachineError> {
        let Some(stream) = self.streams.get_mut(name) else { return Ok(true) };
        let (now, rules) = (Now::of(step), step.counters.rules);
        let end = |offset, step: &Step<'_, '_>| {
            if !rules.has(Feature::EntryTime) {
                return Ok(State::Ready);
            }
            let stored = read_message(step.scope, &*step.overlay, name, offset)?;
            decode(step.scope, offset, stored).map(|(_, delay)| delay.end(now))
        };
        let retention = stream.options.retention;
        let (mut changed, mut was_enough) = (Vec::new(), true);
        for (consumer, found) in &mut stream.consumers {
            let before = *budget;
            stream.may_have_retries |= found.old_retry(rules).is_some();
            while *budget > 0 && found.advance_delay(now, |offset| end(offset, step))? {
                *budget -= 1;
            }
            let (allowed, mut advanced) = (knobs::deferred_per_consumer().min(*deferred_budget), 0);
            while advanced < allowed
                && (found.advance_deferred(name, retention, step)?
                    || found.defer_delayed(name, step)?
                    || found.defer_old_retry(name, retention, step))
            {
                advanced += 1;
            }
            if let Some(pull) = found.pull.as_mut().filter(|_| advanced > 0) {
                pull.note_waits(step.expiry_time, true);
                self.changed.insert(name.clone());
                step.note_stream_changed(name);
            }
            *deferred_budget -= advanced;
            let may_defer = rules.has(Feature::DeferredPullMessages)
                && found.pull.as_ref().is_some_and(|pull| !pull.undelivered.is_empty())
                || found.old_retry(rules).is_some();
            was_enough &= advanced < allowed || found.backlog.count() == 0 && !may_defer;
            if rules.has(Feature::BoundedAssignment)
                && found.wants_more(stream.next, rules)
                && !stream.controls.holds_back(consumer, found)
            {
                *budget = budget.saturating_sub(TAKING_COST);
            }
            if *budget < before || advanced > 0 {
                changed.push(consumer.clone());
            }
        }
        changed.iter().try_for_each(|consumer| self.deliver(name, consumer, step))?;
        Ok(was_enough)
    }

    /// Advances consumers past removed messages.
    pub(crate) fn skip_removed(
        &mut self,
        name: &Bytes,
        step: &mut Step<'_, '_>,
    ) -> Result<(), MachineError> {
        let Some(stream) = self.streams.get_mut(name) else { return Ok(()) };
        let first = stream.first;
        let (mut behind, mut wakes_scans) = (Vec::new(), false);
        for (consumer, found) in &mut stream.consumers {
            let (lost, has_gaps_ahead) = (found.lost, found.cursor < stream.gaps_end);
            match (found.skip_removed(name, first, step)?, &found.pull) {
                (true, None) => behind.push(consumer.clone()),
                (is_behind, _) => wakes_scans |= is_behind,
            }
            if stream.options.retention == Retention::Work || has_gaps_ahead {
                // It skipped gaps, or dead letters that were redriven.
                found.lost = lost;
            }
        }
        if wakes_scans {
            step.note_stream_changed(name);
        }
        behind.iter().try_for_each(|consumer| self.deliver(name, consumer, step))
    }
}

/// Removes messages from the head, as the budget allows and while `is_removable` holds for the
/// messages that are left and the stamp of the first one.
pub(crate) fn remove_messages(
    name: &Bytes,
    stream: &mut StreamState,
    budget: &mut u64,
    step: &mut Step<'_, '_>,
    is_removable: impl Fn(&StreamState, Kept, Timestamp) -> bool,
) -> Result<(), MachineError> {
    let Some(mut oldest) = stream.oldest else { return Ok(()) };
    let (mut first, mut bytes) = (stream.first, stream.bytes);
    if !is_removable(stream, Kept { first, count: stream.count(), bytes }, oldest) {
        return Ok(());
    }
    let scope = step.scope;
    let span = Scope::messages_from(name, first);
    let (mut removed, mut indexed) = (Vec::new(), Vec::new());
    let mut removed_entries = Vec::new();
    let mut is_empty = true;
    for pair in step.overlay.scan(scope.messages(), borrowed(&span), Direction::Forward) {
        let (key, value) = pair.map_err(|e| scope.engine(e))?;
        oldest = record::message_stamp(&value).map_err(|e| scope.record("message", e))?;
        first = offset_of(&key).unwrap_or(first);
        let count = stream.count().saturating_sub(removed.len() as u64);
        if *budget == 0 || !is_removable(stream, Kept { first, count, bytes }, oldest) {
            is_empty = false;
            break;
        }
        bytes = bytes.saturating_sub(value.len() as u64);
        *budget -= 1;
        removed.push(key);
        if stream.extended.is_some() {
            let subject = Lookup::of(name, step).subject(first, &value)?;
            let expiry = stream.expiry_entry(name, first, &value, step)?;
            removed_entries.extend(expiry.map(|(_, key)| Bytes::from(key)));
            indexed.push((subject.to_vec(), first));
        }
    }
    let first = if is_empty { stream.next } else { first };
    let gaps = (first - stream.first).saturating_sub(removed.len() as u64);
    stream.gaps = stream.gaps.saturating_sub(gaps);
    (stream.first, stream.bytes) = (first, bytes);
    stream.oldest = (!is_empty).then_some(oldest);
    for offset in removed.iter().filter_map(|key| offset_of(key)) {
        stream.unindex_name(name, offset, step)?;
    }
    for key in removed.into_iter().chain(removed_entries) {
        step.overlay.delete(scope.messages(), key);
    }
    indexed.iter().try_for_each(|(subject, offset)| stream.unindex(name, subject, *offset, step))
}
