//! Deduplication of published messages by id.

use std::collections::BTreeMap;

use atoll_base::Timestamp;
use bytes::Bytes;

/// The deduplication window, in milliseconds of log time.
const KNOWN_FOR_MS: u64 = 120_000;
/// Maximum ids per stream.
const IDS_MAX: usize = 100_000;

/// The ids of one stream, with the offsets of their messages.
#[derive(Default, Debug)]
pub(super) struct MessageIds {
    offsets: BTreeMap<Bytes, u64>,
    by_offset: BTreeMap<u64, (Timestamp, Bytes)>,
}

impl MessageIds {
    /// The offset of the message that has this id, unless the id has expired.
    pub(super) fn find(&self, id: &Bytes, now: Timestamp) -> Option<u64> {
        let offset = *self.offsets.get(id)?;
        let (at, _) = self.by_offset.get(&offset)?;
        (!is_old(*at, now)).then_some(offset)
    }

    pub(super) fn insert(&mut self, id: Bytes, offset: u64, at: Timestamp) {
        self.offsets.insert(id.clone(), offset);
        self.by_offset.insert(offset, (at, id));
    }

    /// Drops the oldest id if it has expired or there are too many. Returns its offset.
    pub(super) fn take_old(&mut self, now: Timestamp) -> Option<u64> {
        let (offset, (at, _)) = self.by_offset.first_key_value()?;
        let offset = *offset;
        (is_old(*at, now) || self.by_offset.len() > IDS_MAX).then(|| self.remove(offset))
    }

    /// Drops the first id. Returns its offset.
    pub(super) fn take_first(&mut self) -> Option<u64> {
        let offset = *self.by_offset.first_key_value()?.0;
        Some(self.remove(offset))
    }

    fn remove(&mut self, offset: u64) -> u64 {
        if let Some((_, id)) = self.by_offset.remove(&offset)
            && self.offsets.get(&id) == Some(&offset)
        {
            // A later message may have reused an expired id.
            self.offsets.remove(&id);
        }
        offset
    }

    /// When the oldest id expires.
    pub(super) fn next_old(&self) -> Option<Timestamp> {
        let (_, (at, _)) = self.by_offset.first_key_value()?;
        Some(Timestamp(at.0.saturating_add(KNOWN_FOR_MS)))
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (u64, Timestamp, &Bytes)> {
        self.by_offset.iter().map(|(offset, (at, id))| (*offset, *at, id))
    }
}

fn is_old(at: Timestamp, now: Timestamp) -> bool {
    now.0 >= at.0.saturating_add(KNOWN_FOR_MS)
}
