//! What a stream keeps in memory of the ids of its messages; see `deduplication`.

use std::collections::BTreeMap;

use atoll_base::Timestamp;
use bytes::Bytes;

/// The default deduplication window, in milliseconds of log time.
const KNOWN_FOR_MS: u64 = 120_000;
/// Maximum ids per stream in memory.
const IDS_MAX: usize = 100_000;

/// The offset of a message with an id, and when it was published.
pub(crate) type Published = (u64, Timestamp);

/// The ids of one stream, with the offsets of their messages.
#[derive(Clone, Default, Debug)]
pub(crate) struct MessageIds {
    /// The deduplication window, unless it is the default.
    pub(crate) window_ms: Option<u64>,
    pub(crate) offsets: BTreeMap<Bytes, u64>,
    pub(crate) by_offset: BTreeMap<u64, (Timestamp, Bytes)>,
    /// The first of the ids that are only in the engine.
    pub(crate) first_stored: Option<Published>,
    /// The bytes of those ids, for quotas. It is estimated when the stream is loaded, so replicas
    /// differ and no command may read it.
    pub(crate) stored_bytes: u64,
}

impl MessageIds {
    pub(crate) fn expiry(&self, at: Timestamp) -> Timestamp {
        Timestamp(at.0.saturating_add(self.window_ms.unwrap_or(KNOWN_FOR_MS)))
    }

    pub(crate) fn insert(&mut self, id: &[u8], offset: u64, at: Timestamp) {
        // A copy, or the id would keep its message in memory.
        let id = Bytes::copy_from_slice(id);
        self.offsets.insert(id.clone(), offset);
        self.by_offset.insert(offset, (at, id));
    }

    /// Drops the oldest id if it has expired or there are too many. Returns its offset.
    pub(crate) fn take_old(&mut self, now: Timestamp) -> Option<u64> {
        let (offset, (at, _)) = self.by_offset.first_key_value()?;
        let offset = *offset;
        (now >= self.expiry(*at) || self.by_offset.len() > IDS_MAX).then(|| self.remove(offset))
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
    pub(crate) fn next_old(&self) -> Option<Timestamp> {
        let in_memory = self.by_offset.first_key_value().map(|(_, (at, _))| *at);
        in_memory
            .into_iter()
            .chain(self.first_stored.map(|(_, at)| at))
            .min()
            .map(|at| self.expiry(at))
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (u64, Timestamp, &Bytes)> {
        self.by_offset.iter().map(|(offset, (at, id))| (*offset, *at, id))
    }
}
