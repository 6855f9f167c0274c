//! Removes messages anywhere in a stream with extras: by command, by the limit per subject, and
//! when consumers are done with them.

use std::ops::Range;

use atoll_api::pull_op::{Keep, PullReply};
use atoll_base::{Timestamp, injected_bug};
use bytes::Bytes;

use super::filter_index::FilterIndex;
use super::search::{Effort, check_filters};
use super::subjects::{self, Found, is_selected};
use super::ttl;
use crate::effect::MessageEdit;
use crate::error::MachineError;
use crate::knobs;
use crate::metered::PAIR_BYTES;
use crate::overlay::{INDEX_STEP_BYTES, STEP_BYTES};
use crate::step::Step;
use crate::stop::Stop;
use crate::stream::records::lookup::Lookup;
use crate::stream::records::record;
use crate::stream::records::stored::next_message;
use crate::stream::state::{Restore, StreamState};
use crate::stream::table::StreamTable;

impl StreamState {
    /// Removes a message and settles it in every consumer. The caller must then deliver to workers.
    pub(crate) fn remove(
        &mut self,
        name: &Bytes,
        Found { offset, subject, stored }: Found,
        step: &mut Step<'_, '_>,
    ) -> Result<(), MachineError> {
        step.overlay.delete(step.scope.messages(), record::message_key(name, offset));
        step.effects.push(MessageEdit::Removed.of(name, offset));
        self.unindex_name(name, offset, step)?;
        self.unindex(name, &subject, offset, step)?;
        if let Some((_, key)) = self.expiry_entry(name, offset, &stored, step)? {
            step.overlay.delete(step.scope.messages(), key);
        }
        self.bytes = self.bytes.saturating_sub(stored.len() as u64);
        if offset == self.first {
            let head = match self.count() {
                1 => None,
                _ => next_message(step.scope, &*step.overlay, name, offset + 1)?,
            };
            self.first = head.as_ref().map_or(self.next, |(first, _)| *first);
            self.gaps = self.gaps.saturating_sub(self.first - offset - 1);
            let stamp = head.map(|(_, stored)| record::message_stamp(&stored)).transpose();
            self.oldest = stamp.map_err(|e| step.scope.record("message", e))?;
        } else {
            self.gaps += 1;
            self.gaps_end = self.gaps_end.max(offset + 1);
        }
        atoll_base::work::add(self.consumers.len());
        step.charge(PAIR_BYTES + STEP_BYTES * self.consumers.len() as u64);
        for consumer in self.consumers.values_mut() {
            let lost = consumer.lost;
            consumer.settle_open(name, offset, step)?;
            consumer.skip_to(self.first);
            consumer.lost = lost;
        }
        Ok(())
    }

    /// When a stored message expires by its own time to live, and its key in the index by expiry.
    pub(crate) fn expiry_entry(
        &self,
        name: &Bytes,
        offset: u64,
        stored: &Bytes,
        step: &Step<'_, '_>,
    ) -> Result<Option<(Timestamp, Vec<u8>)>, MachineError> {
        if !self.allows_ttl() {
            return Ok(None);
        }
        ttl::entry_of(name, offset, stored).map_err(|e| step.scope.record("message", e))
    }

    /// Takes a removed message out of the index.
    pub(crate) fn unindex(
        &mut self,
        name: &Bytes,
        subject: &[u8],
        offset: u64,
        step: &mut Step<'_, '_>,
    ) -> Result<(), MachineError> {
        if let Some(extended) = &mut self.extended
            && subjects::remove(name, subject, offset, step)?.is_none()
        {
            extended.subjects = extended.subjects.saturating_sub(1);
        }
        Ok(())
    }

    /// Indexes the message that was just appended, then removes it if nobody wants it, or else the
    /// oldest one of its subject if that is over its limit.
    pub(crate) fn index(
        &mut self,
        name: &Bytes,
        message: Found,
        step: &mut Step<'_, '_>,
    ) -> Result<(), MachineError> {
        let is_unwanted = self.drops_at_once(name, &message.subject, message.offset, step)?;
        let expiry = self.expiry_entry(name, message.offset, &message.stored, step)?;
        let stamp = self.newest.unwrap_or_default();
        let Some(extended) = &mut self.extended else { return Ok(()) };
        extended.next_to_age.get_or_insert((stamp, message.offset));
        if let Some((at, key)) = expiry {
            step.overlay.put(step.scope.messages(), key, Bytes::new());
            let entry = (at, message.offset);
            extended.next_to_expire =
                Some(extended.next_to_expire.map_or(entry, |it| it.min(entry)));
        }
        let summary = subjects::add(name, &message.subject, message.offset, step)?;
        extended.subjects += u64::from(summary.count == 1);
        let follows_consumers = extended.extras.keep != Keep::Limits;
        if follows_consumers && extended.restore == Restore::Loading {
            // The backup may hold settled messages, which must not displace others.
            return Ok(());
        }
        if is_unwanted {
            return self.remove(name, message, step);
        }
        if (1..summary.count).contains(&extended.extras.per_subject_max) {
            // A restore won't repeat this removal.
            extended.edits += u64::from(follows_consumers);
            let oldest = Lookup::of(name, step).message(summary.first)?;
            self.remove(name, oldest, step)?;
        }
        Ok(())
    }

    /// Drops the index of filters and charges for building it again. The build itself can't be
    /// charged, because a replica that has restarted builds it when the others don't.
    pub(crate) fn reset_filter_index(&mut self, step: &Step<'_, '_>) {
        self.filters.take();
        if self.extended.is_some() && !self.is_deleted {
            let pulls = self.consumers.values().filter_map(|it| it.pull.as_ref());
            let filters: usize = pulls.map(|pull| pull.options.filters.len()).sum();
            step.charge(INDEX_STEP_BYTES * (self.consumers.len() + filters) as u64);
        }
    }

    /// Whether a new message of this subject and offset is removed as soon as it is appended.
    pub(super) fn drops_at_once(
        &self,
        name: &Bytes,
        subject: &Bytes,
        offset: u64,
        step: &Step<'_, '_>,
    ) -> Result<bool, MachineError> {
        Ok(self.keep() == Keep::WhileWanted && self.is_unwanted(name, subject, offset, step)?)
    }

    /// Whether the consumers are done with a message, by the stream's [`Keep`] (STREAM-12).
    fn is_unwanted(
        &self,
        name: &Bytes,
        subject: &Bytes,
        offset: u64,
        step: &Step<'_, '_>,
    ) -> Result<bool, MachineError> {
        if self.keeps_all(step) {
            return Ok(false);
        }
        let count_step = || {
            atoll_base::work::add(1);
            step.charge(INDEX_STEP_BYTES);
        };
        let filters = self.filters.get_or_init(|| FilterIndex::of(&self.consumers));
        let matching = filters.matching(subject, count_step).inspect(|_| count_step());
        let lookup = Lookup::of(name, step);
        let mut settled = matching.map(|it| self.consumers[it].is_settled(lookup, offset));
        match self.keep() {
            Keep::Limits => Ok(false),
            Keep::UntilAcked => settled.find(|it| !matches!(it, Ok(false))).unwrap_or(Ok(false)),
            Keep::WhileWanted if injected_bug!(InterestEndsAtFirstAck) => {
                settled.reduce(|a, b| Ok(a? || b?)).unwrap_or(Ok(true))
            }
            Keep::WhileWanted => settled.find(|it| !matches!(it, Ok(true))).unwrap_or(Ok(true)),
        }
    }

    /// Applies retention to a message that a pull consumer has just settled.
    pub(crate) fn release(
        &mut self,
        name: &Bytes,
        offset: u64,
        step: &mut Step<'_, '_>,
    ) -> Result<(), MachineError> {
        if self.keep() == Keep::Limits {
            return self.remove_if_settled(name, offset, step);
        }
        let message = Lookup::of(name, step).message(offset)?;
        if self.is_unwanted(name, &message.subject, offset, step)? {
            self.remove(name, message, step)
        } else {
            Ok(())
        }
    }

    /// Whether a message is over a limit per subject that was lowered.
    fn is_surplus(&self, lookup: Lookup<'_>, message: &Found) -> Result<bool, MachineError> {
        let extras = self.extras().filter(|extras| extras.keep == Keep::Limits);
        let Some(extras) = extras else { return Ok(false) };
        let summary = lookup.summary(&message.subject)?;
        Ok(summary.is_some_and(|summary| {
            summary.first == message.offset && (1..summary.count).contains(&extras.per_subject_max)
        }))
    }
}

impl StreamTable {
    /// Applies [`PullOp::Remove`](atoll_api::pull_op::PullOp::Remove).
    pub(crate) fn remove_range(
        &mut self,
        name: &Bytes,
        range: Range<u64>,
        filters: &[Bytes],
        step: &mut Step<'_, '_>,
    ) -> Result<PullReply, Stop> {
        check_filters(filters)?;
        let stream = self.live_mut(name)?;
        stream.check_extended(name)?;
        let (mut effort, mut resume, mut all) =
            (Effort::new(knobs::removed_per_command()), range.end, Vec::new());
        for found in stream.candidates(Lookup::of(name, step), filters, range) {
            let found = found?;
            if !effort.admits(&found) {
                resume = found.offset;
                break;
            }
            all.extend(is_selected(filters, &found.subject).then_some(found));
        }
        let count = all.len() as u64;
        all.into_iter().try_for_each(|found| stream.remove(name, found, step))?;
        if count > 0 {
            stream.count_edit();
            self.removable.insert(name.clone());
            self.deliver_all(name, step)?;
        }
        Ok(PullReply::Removed { count, resume })
    }

    /// Continues the sweep of a stream with extras, as far as the budget allows. It follows the
    /// deletion of a consumer, a lower limit per subject, or a restore. Returns whether the
    /// stream has a sweep, after which it needs another cleanup.
    pub(crate) fn sweep_extended(
        &mut self,
        name: &Bytes,
        budget: &mut u64,
        step: &mut Step<'_, '_>,
    ) -> Result<bool, MachineError> {
        let stream = self.streams.get_mut(name).filter(|stream| {
            let is_loaded = stream.extended.is_some() && stream.restore() != Restore::Loading;
            is_loaded && !stream.is_deleted && stream.sweep_from.is_some()
        });
        let Some(stream) = stream else { return Ok(false) };
        let count = stream.count();
        while let Some(from) = stream.sweep_from.filter(|_| *budget > 0) {
            let lookup = Lookup::of(name, step);
            let found = stream.candidates(lookup, &[], from..u64::MAX).next().transpose()?;
            stream.sweep_from = found.as_ref().map(|found| found.offset + 1);
            *budget -= 1;
            if let Some(found) = found
                && (stream.is_unwanted(name, &found.subject, found.offset, step)?
                    || stream.is_surplus(lookup, &found)?)
            {
                stream.remove(name, found, step)?;
            }
        }
        if let (None, Some(extended)) = (stream.sweep_from, &mut stream.extended)
            && extended.restore == Restore::Sweeping
        {
            extended.restore = Restore::Done;
        }
        self.changed.insert(name.clone());
        if stream.count() < count {
            self.deliver_all(name, step)?;
        }
        Ok(true)
    }
}
