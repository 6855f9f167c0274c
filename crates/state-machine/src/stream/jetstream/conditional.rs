//! Publishes whose messages have conditions and succeed or fail one by one.

use atoll_api::pull_op::{
    CONDITION_SUBJECTS_MAX, Conditional, EXTRA_MESSAGE_BYTES, FILTER_CONDITIONS_MAX, PullReply,
    REJECTED_ID_BYTES_MAX, Rejected, Rollup,
};
use atoll_api::{Appended, NewMessage};
use atoll_base::{Feature, injected_bug};
use atoll_storage::Direction;
use bytes::Bytes;

use super::search::{SearchLimits, check_filters};
use super::subjects::Summary;
use crate::error::MachineError;
use crate::metered::Meter;
use crate::step::Step;
use crate::stop::{Stop, check_count};
use crate::stream::PUBLISH_BYTES_MAX;
use crate::stream::messages::publish::{Amount, Encoded, check_messages, check_space};
use crate::stream::records::lookup::Lookup;
use crate::stream::state::StreamState;
use crate::stream::table::StreamTable;

/// The number and the bytes of the messages that the rollups of one publish remove.
const ROLLED_UP_MAX: Amount = Amount { messages: 10_000, bytes: 64 << 20 };

/// Each message of a publish may search, so only the stream's last message is read before the index.
const CONDITION_SEARCH: SearchLimits =
    SearchLimits { messages: 0, subjects: CONDITION_SUBJECTS_MAX };

impl StreamTable {
    pub(crate) fn publish_each(
        &mut self,
        name: &Bytes,
        all: &[Conditional],
        step: &mut Step<'_, '_>,
    ) -> Result<PullReply, Stop> {
        let rules = step.counters.rules;
        let has_extra = all.len() == 1 && rules.has(Feature::FullSizeMessages);
        let bytes_max = PUBLISH_BYTES_MAX + if has_extra { EXTRA_MESSAGE_BYTES } else { 0 };
        check_messages(all.iter().map(|one| &one.message), bytes_max, step.counters.rules)?;
        let filters = all.iter().filter(|one| one.subject_filter.is_some()).count();
        check_count("conditions on other subjects", filters, FILTER_CONDITIONS_MAX)?;
        let (mut results, mut rollups_left) = (Vec::with_capacity(all.len()), ROLLED_UP_MAX);
        let next = self.live(name)?.next;
        for one in all {
            let (stream, message) = (self.live(name)?, &one.message);
            // A retry of a message that was appended would fail its own conditions.
            if let Some(id) = &message.id
                && let Some(offset) =
                    stream.ids.find(id, Lookup::of(name, step), step.expiry_time)?
            {
                results.push(Ok(Appended { offset, duplicate: true }));
                continue;
            }
            let record = Encoded::published(message, stream, step);
            let bytes = record.bytes.len() as u64;
            if let Some(cause) = stream.rejection(name, one, bytes, rollups_left, step)? {
                // A stream without extras fails the whole command, as it does other publishes.
                if matches!(cause, Rejected::Messages | Rejected::Bytes)
                    && stream.extended.is_none()
                    && stream.next == next
                {
                    check_space(name, stream, Amount { messages: 1, bytes })?;
                }
                results.push(Err(cause));
                continue;
            }
            let offset = self.append(name, record, step)?;
            // A message that no consumer wants is gone already, and must take no others along.
            if one.rollup != Rollup::None
                && (!rules.has(Feature::UnwantedMessagesWithoutEffect)
                    || Lookup::of(name, step).has_message(offset)?)
            {
                let stream = self.live_mut(name)?;
                let before = Amount { messages: stream.count(), bytes: stream.bytes };
                stream.roll_up(name, one, offset, step)?;
                let Amount { messages, bytes } = &mut rollups_left;
                *messages = messages.saturating_sub(before.messages - stream.count());
                *bytes = bytes.saturating_sub(before.bytes - stream.bytes);
            }
            results.push(Ok(Appended { offset, duplicate: false }));
        }
        self.deliver_all(name, step)?;
        let is_silent = rules.has(Feature::SilentStreams) && self.live(name)?.is_silent();
        Ok(match is_silent {
            true => PullReply::PublishedSilently(results),
            false => PullReply::Published(results),
        })
    }
}

impl StreamState {
    /// Why a message of so many encoded bytes can't be appended, if there is a reason.
    fn rejection(
        &self,
        name: &Bytes,
        one: &Conditional,
        bytes: u64,
        rollups_left: Amount,
        step: &Step<'_, '_>,
    ) -> Result<Option<Rejected>, MachineError> {
        if self.extras().is_some_and(|extras| extras.is_sealed) {
            return Ok(Some(Rejected::Sealed));
        }
        if self.is_too_long(&one.message.subject) {
            return Ok(Some(Rejected::TooLarge));
        }
        let (lookup, extras) = (Lookup::of(name, step), self.extras());
        let needs_summary = one.last_of_subject.is_some()
            || one.rollup == Rollup::Subject
            || extras.is_some_and(|extras| extras.per_subject_max > 0);
        let summary = match extras {
            Some(_) if needs_summary => lookup.summary(&one.message.subject)?,
            _ => None,
        };
        let last_of_subject = match one.last_of_subject.and(extras) {
            Some(_) => self.last_for_condition(name, one, summary, step)?,
            None => None,
        };
        let last_id = match one.last_id {
            Some(_) => {
                self.ids.of_last(self.next - 1, lookup, step.expiry_time)?.unwrap_or_default()
            }
            None => Bytes::new(),
        };
        Ok(Some(if one.last.is_some_and(|last| last != self.next - 1) {
            Rejected::Last(self.next - 1)
        } else if one.last_of_subject.is_some() && last_of_subject.is_none() {
            Rejected::Unsupported
        } else if let Some(last) = last_of_subject.filter(|it| Some(*it) != one.last_of_subject) {
            Rejected::Last(last)
        } else if one.last_id.as_ref().is_some_and(|id| *id != last_id) {
            let id = last_id;
            Rejected::LastId(Bytes::copy_from_slice(&id[..id.len().min(REJECTED_ID_BYTES_MAX)]))
        } else if one.rollup != Rollup::None && !extras.is_some_and(|it| it.allows_rollup) {
            Rejected::Rollup
        } else if !self.can_roll_up(lookup, one, summary, rollups_left)? {
            Rejected::Unsupported
        } else if self.is_too_large(&one.message) {
            Rejected::TooLarge
        } else {
            let frees_subject = one.rollup != Rollup::None
                && step.counters.rules.has(Feature::RollupsOfFullSubjects);
            let lack = self.lack_of_space(lookup, summary, frees_subject, bytes)?;
            let needs_no_space = lack.is_some()
                && step.counters.rules.has(Feature::UnwantedMessagesWithoutEffect)
                && self.drops_at_once(name, &one.message.subject, self.next, step)?;
            return Ok(lack.filter(|_| !needs_no_space));
        }))
    }

    /// The offset with which `last_of_subject` is compared; `None` if its filter is beyond a limit.
    /// `summary` is that of the message's own subject.
    fn last_for_condition(
        &self,
        name: &Bytes,
        one: &Conditional,
        summary: Option<Summary>,
        step: &Step<'_, '_>,
    ) -> Result<Option<u64>, MachineError> {
        let meter = Meter::new(u64::MAX);
        let reads = meter.on(&*step.overlay);
        let lookup = Lookup { scope: step.scope, reads: &reads, name };
        let search = || -> Result<Option<u64>, Stop> {
            let filters = one.subject_filter.as_slice();
            check_filters(filters)?;
            let last = match filters {
                [] => summary.map(|it| it.last),
                _ => self.last_match(lookup, filters, CONDITION_SEARCH)?,
            };
            if !step.counters.rules.has(Feature::ConditionsAfterExpiry) {
                return Ok(last);
            }
            let filter = one.subject_filter.as_ref().unwrap_or(&one.message.subject);
            Ok(self.last_unexpired(lookup, filter, last, step.expiry_time)?)
        };
        let found = search();
        step.charge(meter.bytes());
        match found {
            Ok(last) => Ok(Some(last.unwrap_or(0))),
            Err(Stop::Refused(_)) => Ok(None),
            Err(Stop::Broken(error)) => Err(error),
        }
    }

    /// Whether the message's rollup removes no more than so many messages and bytes.
    fn can_roll_up(
        &self,
        lookup: Lookup<'_>,
        one: &Conditional,
        summary: Option<Summary>,
        Amount { messages: count, mut bytes }: Amount,
    ) -> Result<bool, MachineError> {
        match (one.rollup, summary) {
            (Rollup::All, _) => return Ok(self.count() <= count && self.bytes <= bytes),
            (Rollup::Subject, Some(summary)) if summary.count > count => return Ok(false),
            (Rollup::Subject, Some(Summary { first, last, .. })) if self.bytes > bytes => {
                for found in lookup.messages_of(&one.message.subject, first..last + 1) {
                    let Some(left) = bytes.checked_sub(found?.stored.len() as u64) else {
                        return Ok(false);
                    };
                    bytes = left;
                }
            }
            _ => {}
        }
        Ok(true)
    }

    /// The limit that refuses a message of `bytes`, whose subject has this summary.
    fn lack_of_space(
        &self,
        lookup: Lookup<'_>,
        summary: Option<Summary>,
        frees_subject: bool,
        bytes: u64,
    ) -> Result<Option<Rejected>, MachineError> {
        let (max, extras) = (self.options, self.extras());
        let replaced = summary.filter(|summary| {
            extras.is_some_and(|extras| (1..=summary.count).contains(&extras.per_subject_max))
        });
        let refuses_new = extras.is_some_and(|extras| extras.discard_new_per_subject);
        if replaced.is_some() && refuses_new && !frees_subject {
            return Ok(Some(Rejected::PerSubject));
        }
        if !self.refuses_when_full() {
            return Ok((bytes > max.max_bytes).then_some(Rejected::Bytes));
        }
        if replaced.is_none() && max.max_messages.is_some_and(|max| self.count() >= max) {
            return Ok(Some(Rejected::Messages));
        }
        let mut total = self.bytes + bytes;
        if let Some(summary) = replaced.filter(|_| total > max.max_bytes) {
            total = total.saturating_sub(lookup.message(summary.first)?.stored.len() as u64);
        }
        Ok((total > max.max_bytes).then_some(Rejected::Bytes))
    }

    /// Removes the messages that the one at `offset` rolls up.
    fn roll_up(
        &mut self,
        name: &Bytes,
        Conditional { message: NewMessage { subject, .. }, rollup, .. }: &Conditional,
        offset: u64,
        step: &mut Step<'_, '_>,
    ) -> Result<(), MachineError> {
        let (lookup, range) = (Lookup::of(name, step), self.first..offset);
        let rollup = if injected_bug!(RollupIgnoresSubject) { &Rollup::All } else { rollup };
        let offsets: Vec<u64> = match rollup {
            Rollup::All => {
                let all = lookup.messages(range, Direction::Forward);
                all.map(|found| found.map(|found| found.offset)).collect::<Result<_, _>>()?
            }
            _ => lookup.offsets(subject, range, Direction::Forward).collect::<Result<_, _>>()?,
        };
        for offset in &offsets {
            let found = Lookup::of(name, step).message(*offset)?;
            self.remove(name, found, step)?;
        }
        if !offsets.is_empty() {
            self.count_edit();
        }
        Ok(())
    }
}
