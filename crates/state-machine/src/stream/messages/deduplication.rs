//! Deduplication of published messages by id.
//!
//! By the rules of format 4 ids are in the engine (`stored_ids`). Earlier rules keep them in memory
//! too (`ids`), up to a limit. A shard that changes its rules has both kinds for one window.

use atoll_base::{Feature, Timestamp};
use atoll_storage::Tree;
use bytes::Bytes;

use super::ids::MessageIds;
use super::stored_ids;
use crate::error::MachineError;
use crate::step::Step;
use crate::stream::records::lookup::Lookup;
use crate::stream::records::record::encode_message_id;

impl MessageIds {
    /// The offset of the message that has this id, unless the id has expired.
    pub(crate) fn find(
        &self,
        id: &Bytes,
        lookup: Lookup<'_>,
        now: Timestamp,
    ) -> Result<Option<u64>, MachineError> {
        let stored = self.first_stored.map_or(Ok(None), |_| lookup.published_with(id))?;
        let in_memory = self.offsets.get(id).and_then(|it| Some((*it, self.by_offset.get(it)?.0)));
        Ok(stored.or(in_memory).filter(|(_, at)| now < self.expiry(*at)).map(|(offset, _)| offset))
    }

    /// The id of the stream's last message, which has `offset`, unless the id has expired.
    pub(crate) fn of_last(
        &self,
        offset: u64,
        lookup: Lookup<'_>,
        now: Timestamp,
    ) -> Result<Option<Bytes>, MachineError> {
        let stored = lookup.ids_from(offset).next().transpose()?.map(|((_, at), id)| (at, id));
        let found = stored.or_else(|| self.by_offset.get(&offset).cloned());
        Ok(found.filter(|(at, _)| now < self.expiry(*at)).map(|(_, id)| id))
    }

    /// Records the id of the message that was just appended.
    pub(crate) fn add(&mut self, name: &Bytes, id: &[u8], offset: u64, step: &mut Step<'_, '_>) {
        if step.counters.rules.has(Feature::StoredMessageIds) {
            self.first_stored.get_or_insert((offset, step.clock));
            self.stored_bytes += stored_ids::stored_bytes(id);
            return stored_ids::put(name, id, (offset, step.clock), step);
        }
        let key = step.scope.message_id_key(name, offset);
        step.overlay.put(Tree::Meta, key, encode_message_id(step.clock, id));
        self.insert(id, offset, step.clock);
    }

    /// Deletes the ids that have expired at `now`, as the budget allows.
    pub(crate) fn delete_old(
        &mut self,
        name: &Bytes,
        now: Timestamp,
        budget: &mut u64,
        step: &mut Step<'_, '_>,
    ) -> Result<(), MachineError> {
        while *budget > 0
            && let Some(offset) = self.take_old(now)
        {
            step.overlay.delete(Tree::Meta, step.scope.message_id_key(name, offset));
            *budget -= 1;
        }
        if let Some((from, _)) = self.first_stored.filter(|(_, at)| now >= self.expiry(*at)) {
            let mut bytes = self.stored_bytes;
            self.first_stored = stored_ids::delete_while(name, from, step, |id, at| {
                let is_old = *budget > 0 && now >= self.expiry(at);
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
