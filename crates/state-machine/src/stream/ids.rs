//! Deduplication of published messages by id.

use std::collections::BTreeMap;

use atoll_base::Timestamp;
use bytes::Bytes;

/// The default deduplication window, in milliseconds of log time.
const KNOWN_FOR_MS: u64 = 120_000;
/// Maximum ids per stream.
const IDS_MAX: usize = 100_000;

/// The ids of one stream, with the offsets of their messages.
#[derive(Default, Debug)]
pub(super) struct MessageIds {
    /// The deduplication window, unless it is the default.
    pub(super) window_ms: Option<u64>,
    offsets: BTreeMap<Bytes, u64>,
    by_offset: BTreeMap<u64, (Timestamp, Bytes)>,
}

impl MessageIds {
    /// The offset of the message that has this id, unless the id has expired.
    pub(super) fn find(&self, id: &Bytes, now: Timestamp) -> Option<u64> {
        let offset = *self.offsets.get(id)?;
        let (at, _) = self.by_offset.get(&offset)?;
        (now < self.expiry(*at)).then_some(offset)
    }

    /// The id of the message at `offset`, unless it has expired.
    pub(super) fn of(&self, offset: u64, now: Timestamp) -> Option<&Bytes> {
        self.by_offset.get(&offset).filter(|(at, _)| now < self.expiry(*at)).map(|(_, id)| id)
    }

    fn expiry(&self, at: Timestamp) -> Timestamp {
        Timestamp(at.0.saturating_add(self.window_ms.unwrap_or(KNOWN_FOR_MS)))
    }

    pub(super) fn insert(&mut self, id: Bytes, offset: u64, at: Timestamp) {
        self.offsets.insert(id.clone(), offset);
        self.by_offset.insert(offset, (at, id));
    }

    /// Drops the oldest id if it has expired or there are too many. Returns its offset.
    pub(super) fn take_old(&mut self, now: Timestamp) -> Option<u64> {
        let (offset, (at, _)) = self.by_offset.first_key_value()?;
        let offset = *offset;
        (now >= self.expiry(*at) || self.by_offset.len() > IDS_MAX).then(|| self.remove(offset))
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
        Some(self.expiry(*at))
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (u64, Timestamp, &Bytes)> {
        self.by_offset.iter().map(|(offset, (at, id))| (*offset, *at, id))
    }
}
