//! Deduplicates published messages by their ids (STREAM-1).
//!
//! The ids are in the engine (`stored_ids`). A stream only remembers which one expires next.

use atoll_api::is_dead_letters;
use atoll_base::{Feature, Timestamp};
use bytes::Bytes;

use super::compat::IdsInMemory;
use super::stored_ids::{self, Published};
use crate::error::MachineError;
use crate::step::Step;
use crate::stream::records::lookup::Lookup;

/// The default deduplication window, in milliseconds of log time.
const KNOWN_FOR_MS: u64 = 120_000;

/// What a stream keeps in memory of the ids of its messages.
#[derive(Clone, Default, Debug)]
pub(crate) struct MessageIds {
    /// The deduplication window, unless it is the default.
    pub(crate) window_ms: Option<u64>,
    /// The oldest id in the engine.
    pub(crate) first_stored: Option<Published>,
    /// The bytes of the ids in the engine, for quotas. It is estimated when the stream is loaded, so
    /// replicas differ and no command may read it.
    pub(crate) stored_bytes: u64,
    pub(crate) compat: IdsInMemory,
}

impl MessageIds {
    /// The offset of the message that has this id, unless the id has expired.
    pub(crate) fn find(
        &self,
        id: &Bytes,
        lookup: Lookup<'_>,
        now: Timestamp,
    ) -> Result<Option<u64>, MachineError> {
        let stored = self.first_stored.map_or(Ok(None), |_| lookup.published_with(id))?;
        let found = stored.or_else(|| self.compat.published_with(id));
        Ok(found.filter(|(_, at)| now < expiry(*at, self.window_ms)).map(|(offset, _)| offset))
    }

    /// The id of the stream's last message, which has `offset`, unless the id has expired.
    pub(crate) fn of_last(
        &self,
        offset: u64,
        lookup: Lookup<'_>,
        now: Timestamp,
    ) -> Result<Option<Bytes>, MachineError> {
        let stored = lookup.ids_from(offset).next().transpose()?.map(|((_, at), id)| (at, id));
        let found = stored.or_else(|| self.compat.at(offset));
        Ok(found.filter(|(at, _)| now < expiry(*at, self.window_ms)).map(|(_, id)| id))
    }

    /// When the oldest id expires.
    pub(crate) fn next_old(&self) -> Option<Timestamp> {
        let in_memory = self.compat.iter().next().map(|(_, at, _)| at);
        let oldest = self.first_stored.map(|(_, at)| at).into_iter().chain(in_memory).min();
        oldest.map(|at| expiry(at, self.window_ms))
    }

    /// Records the id of the message that was just appended. Returns what that adds to the budget of
    /// the cleanup, so that ids are deleted as quickly as they come.
    pub(crate) fn add(
        &mut self,
        name: &Bytes,
        id: &[u8],
        offset: u64,
        step: &mut Step<'_, '_>,
    ) -> u64 {
        if !step.counters.rules.has(Feature::StoredMessageIds) {
            self.compat.add(name, id, offset, step);
            return 0;
        }
        if is_dead_letters(name) {
            return 0;
        }
        self.first_stored.get_or_insert((offset, step.clock));
        self.stored_bytes += stored_ids::stored_bytes(id);
        stored_ids::put(name, id, (offset, step.clock), step);
        1
    }

    /// Deletes the ids that have expired at `now`, as the budget allows.
    pub(crate) fn delete_old(
        &mut self,
        name: &Bytes,
        now: Timestamp,
        budget: &mut u64,
        step: &mut Step<'_, '_>,
    ) -> Result<(), MachineError> {
        let window_ms = self.window_ms;
        let has_expired = |at| now >= expiry(at, window_ms);
        self.compat.delete_old(name, has_expired, budget, step);
        if let Some((from, _)) = self.first_stored.filter(|(_, at)| has_expired(*at)) {
            let mut bytes = self.stored_bytes;
            self.first_stored = stored_ids::delete_while(name, from, step, |id, at| {
                let is_old = *budget > 0 && has_expired(at);
                *budget -= u64::from(is_old);
                if is_old {
                    bytes = bytes.saturating_sub(stored_ids::stored_bytes(id));
                }
                is_old
            })?;
            self.stored_bytes = self.first_stored.map_or(0, |_| bytes);
        }
        Ok(())
    }
}

fn expiry(published: Timestamp, window_ms: Option<u64>) -> Timestamp {
    Timestamp(published.0.saturating_add(window_ms.unwrap_or(KNOWN_FOR_MS)))
}
