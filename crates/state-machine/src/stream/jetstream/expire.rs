//! Removes the expired messages of a stream that allows a time to live per message, and appends
//! markers for the subjects that this leaves empty (NATS ADR-43).
//!
//! Such a stream applies its maximum age here too, and not only at its head: a message with the
//! time to live `never` outlives that age.

use atoll_api::NewMessage;
use atoll_api::message_ttl::{MessageTtl, TTL_HEADER, format_seconds};
use atoll_base::Timestamp;
use atoll_storage::Direction;
use bytes::Bytes;

use super::subjects::Found;
use super::ttl;
use crate::error::MachineError;
use crate::step::Step;
use crate::stream::messages::publish::{Amount, Encoded, check_space};
use crate::stream::records::lookup::Lookup;
use crate::stream::records::record;
use crate::stream::records::stored::decode;
use crate::stream::state::{Restore, StreamState};
use crate::stream::table::StreamTable;

/// The header that makes a message a marker.
const REASON_HEADER: &str = "Nats-Marker-Reason";

impl StreamTable {
    /// Postpones expiry in the streams with markers to which an intent publishes, since a marker
    /// would take the offset that the intent has reported. Resumes it in the others.
    pub(crate) fn postpone_expiry(
        &mut self,
        has_intents: bool,
        is_tail_locked: impl Fn(&Bytes) -> bool,
    ) {
        if !std::mem::take(&mut self.has_postponed_expiry) && !has_intents {
            return;
        }
        for (name, stream) in &mut self.streams {
            let has_markers = stream.extras().is_some_and(|it| it.marker_ttl_seconds > 0);
            let is_postponed = has_markers && is_tail_locked(name);
            if std::mem::replace(&mut stream.is_expiry_postponed, is_postponed) && !is_postponed {
                self.removable.insert(name.clone());
            }
            self.has_postponed_expiry |= is_postponed;
        }
    }

    /// Removes expired messages, as the budget allows.
    pub(crate) fn expire_messages(
        &mut self,
        name: &Bytes,
        budget: &mut u64,
        step: &mut Step<'_, '_>,
    ) -> Result<(), MachineError> {
        if let Some(stream) = self.streams.get_mut(name).filter(|it| it.keeps_all(step))
            && let Some(extended) = &mut stream.extended
        {
            // No message is due any more, so the leader proposes no further cleanup either.
            extended.next_to_age = None;
            extended.next_to_expire = None;
        }
        // What the markers add must not reach the budget of the next entry, which a restart resets.
        let (before, handled) = (*budget, self.handled);
        while *budget > 0
            && let Some(stream) = self.streams.get_mut(name)
            && let Some(found) = stream.next_expired(Lookup::of(name, step), step.expiry_time)?
        {
            *budget -= 1;
            if let Some(marker) = stream.expire(name, found, step)? {
                self.append(name, marker, step).map_err(|stop| stop.after_check(step.scope))?;
            }
        }
        self.handled = handled;
        if *budget < before {
            self.changed.insert(name.clone());
            self.deliver_all(name, step)?;
        }
        Ok(())
    }
}

impl StreamState {
    /// No message expires before this time.
    pub(crate) fn next_expiry(&self) -> Option<Timestamp> {
        let extended = self.extended.as_ref().filter(|_| self.is_expiring())?;
        let aged = self.options.max_age_ms.zip(extended.next_to_age);
        let aged = aged.map(|(age, (stamp, _))| Timestamp(stamp.0.saturating_add(age)));
        aged.into_iter().chain(extended.next_to_expire.map(|(at, _)| at)).min()
    }

    fn is_expiring(&self) -> bool {
        self.allows_ttl()
            && !self.is_deleted
            && !self.is_expiry_postponed
            && self.restore() == Restore::Done
    }

    /// A message whose time to live is over, or else the next one that has the maximum age.
    fn next_expired(
        &mut self,
        lookup: Lookup<'_>,
        now: Timestamp,
    ) -> Result<Option<Found>, MachineError> {
        let (is_expiring, max_age_ms) = (self.is_expiring(), self.options.max_age_ms);
        let Some(extended) = self.extended.as_mut().filter(|_| is_expiring) else {
            return Ok(None);
        };
        let is_over = |(at, _): &(Timestamp, u64)| *at <= now;
        if let Some(from) = extended.next_to_expire.filter(is_over) {
            extended.next_to_expire = ttl::first_from(lookup, from)?;
            while let Some((at, offset)) = extended.next_to_expire.filter(is_over) {
                if lookup.has_message(offset)? {
                    return lookup.message(offset).map(Some);
                }
                // The entry of a lost message stays when that is removed.
                extended.next_to_expire = ttl::first_from(lookup, (at, offset + 1))?;
            }
        }
        let is_old = |(stamp, _): &(Timestamp, u64)| {
            max_age_ms.is_some_and(|age| stamp.0.saturating_add(age) <= now.0)
        };
        let Some((_, from)) = extended.next_to_age.filter(is_old) else { return Ok(None) };
        let range = from.max(extended.aged_until).max(self.first)..self.next;
        let found = lookup.messages(range, Direction::Forward).next().transpose()?;
        extended.next_to_age = None;
        let Some(found) = found else { return Ok(None) };
        let stamp = record::message_stamp(&found.stored);
        let next = (stamp.map_err(|e| lookup.scope.record("message", e))?, found.offset);
        extended.next_to_age = Some(next);
        if !is_old(&next) {
            return Ok(None);
        }
        extended.aged_until = found.offset + 1;
        Ok(Some(found))
    }

    /// Removes a message unless it never expires. Returns the marker that takes its place.
    fn expire(
        &mut self,
        name: &Bytes,
        found: Found,
        step: &mut Step<'_, '_>,
    ) -> Result<Option<Encoded>, MachineError> {
        let (message, _) = decode(step.scope, found.offset, found.stored.clone())?;
        if MessageTtl::of(&message.headers) == Some(MessageTtl::Never) {
            return Ok(None);
        }
        self.remove(name, found, step)?;
        // A restore would let the message displace another one of its subject.
        self.count_edit();
        let ttl = self.extras().map_or(0, |extras| extras.marker_ttl_seconds);
        let is_marker = message.headers.iter().any(|(name, value)| {
            name == REASON_HEADER || name == "KV-Operation" && value == "PURGE"
        });
        if ttl == 0 || is_marker || Lookup::of(name, step).summary(&message.subject)?.is_some() {
            return Ok(None);
        }
        let headers = vec![
            (REASON_HEADER.into(), "MaxAge".into()),
            (TTL_HEADER.into(), format_seconds(ttl).into()),
            ("Nats-Rollup".into(), "sub".into()),
        ];
        let marker = NewMessage { subject: message.subject, headers, ..NewMessage::default() };
        let marker = Encoded::new(&marker, self.next_stamp(step), step.clock, self.allows_ttl());
        // In a stream that refuses messages when it is full, a marker must not displace one.
        let added = Amount { messages: 1, bytes: marker.bytes.len() as u64 };
        Ok(check_space(name, self, added).is_ok().then_some(marker))
    }
}
