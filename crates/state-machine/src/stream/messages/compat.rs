//! The ids of messages before format 4. They are in memory, up to a limit, and in the tree `Meta`.
//!
//! A shard that changes its rules keeps these ids until they expire. This module can go once no
//! supported log has a publish under such rules.

use std::collections::BTreeMap;

use atoll_base::Timestamp;
use atoll_storage::Tree;
use bytes::Bytes;

use super::stored_ids::{Published, encode_message_id};
use crate::step::Step;

/// Beyond this number, the oldest ids of a stream are forgotten early.
const IDS_MAX: usize = 100_000;

/// The ids of one stream.
#[derive(Clone, Default, Debug)]
pub(crate) struct IdsInMemory {
    offsets: BTreeMap<Bytes, u64>,
    by_offset: BTreeMap<u64, (Timestamp, Bytes)>,
}

impl IdsInMemory {
    /// The last message with this id, which may have expired.
    pub(super) fn published_with(&self, id: &Bytes) -> Option<Published> {
        let offset = *self.offsets.get(id)?;
        Some((offset, self.by_offset.get(&offset)?.0))
    }

    /// When the message at this offset was published, and its id.
    pub(super) fn at(&self, offset: u64) -> Option<(Timestamp, Bytes)> {
        self.by_offset.get(&offset).cloned()
    }

    /// The offset, the stamp and the id of each message, oldest first.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (u64, Timestamp, &Bytes)> {
        self.by_offset.iter().map(|(offset, (at, id))| (*offset, *at, id))
    }

    pub(super) fn add(&mut self, name: &Bytes, id: &[u8], offset: u64, step: &mut Step<'_, '_>) {
        let key = step.scope.message_id_key(name, offset);
        step.overlay.put(Tree::Meta, key, encode_message_id(step.clock, id));
        self.insert(id, offset, step.clock);
    }

    /// Adds an id whose record is written already.
    pub(crate) fn insert(&mut self, id: &[u8], offset: u64, at: Timestamp) {
        // A copy, or the id would keep its message in memory.
        let id = Bytes::copy_from_slice(id);
        self.offsets.insert(id.clone(), offset);
        self.by_offset.insert(offset, (at, id));
    }

    /// Deletes the ids that have expired or are too many, as the budget allows.
    pub(super) fn delete_old(
        &mut self,
        name: &Bytes,
        has_expired: impl Fn(Timestamp) -> bool,
        budget: &mut u64,
        step: &mut Step<'_, '_>,
    ) {
        while *budget > 0
            && let Some((&offset, (at, id))) = self.by_offset.first_key_value()
            && (has_expired(*at) || self.by_offset.len() > IDS_MAX)
        {
            // A later message may have reused an expired id.
            if self.offsets.get(id) == Some(&offset) {
                self.offsets.remove(id);
            }
            self.by_offset.remove(&offset);
            step.overlay.delete(Tree::Meta, step.scope.message_id_key(name, offset));
            *budget -= 1;
        }
    }
}
