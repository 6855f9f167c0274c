//! The rules of a client's near cache, without IO.
//!
//! An entry is the response to a linearizable read. A watch on each range of keys removes entries
//! that change. Silence of a watch proves nothing, so the client also *checks*: it requests the
//! range's revision, and once the watch has reached it, the entries contain every write that was
//! acknowledged before the check was sent. Only the client's own clock is used.
//!
//! Revisions of a key only grow, also through splits and merges, so the cache knows no shards.
//!
//! * **CACHE-1** A get contains every write acknowledged `max_age` before it began.
//! * **CACHE-2** A linearizable get contains every write acknowledged before it began.
//! * **CACHE-3** A get returns nothing older than an earlier get or write of that key through the
//!   same cache.

use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Included, Unbounded};
use std::sync::atomic::{AtomicBool, Ordering};

use atoll_api::{KeyRange, KeyValue};
use atoll_base::{Revision, Time, injected_bug};
use bytes::Bytes;

/// Larger values are not stored.
pub const VALUE_BYTES_MAX: usize = 64 << 10;
/// The approximate size of an entry without its key and value.
const ENTRY_OVERHEAD_BYTES: usize = 256;

/// The entries of a near cache, and how current they are.
#[derive(Debug, Default)]
pub struct Cache {
    entries: BTreeMap<Bytes, Entry>,
    /// The watched ranges, by their first key.
    ranges: BTreeMap<Bytes, Watched>,
    in_flight: BTreeMap<Bytes, InFlight>,
    /// Eviction continues after this key (the CLOCK algorithm).
    hand: Bytes,
    bytes_max: usize,
    usage: CacheUsage,
}

/// The size and removal counters of a cache.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct CacheUsage {
    /// Bytes of its entries.
    pub bytes: usize,
    /// Entries removed because they changed or their watch ended.
    pub invalidated: u64,
    /// Entries removed for lack of memory.
    pub evicted: u64,
}

/// An entry that was found.
#[derive(Clone, Copy, Debug)]
pub struct Found<'a> {
    /// `None`: the key does not exist.
    pub kv: Option<&'a KeyValue>,
    /// It contains every write that was acknowledged before this time.
    pub current_at: Time,
}

/// What a request does with its key.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Access {
    /// A linearizable read.
    Read,
    /// A put or delete.
    Write,
}

#[derive(Debug)]
struct Entry {
    kv: Option<KeyValue>,
    /// The revision that was read, and when the read was sent.
    revision: Revision,
    read_at: Time,
    is_referenced: AtomicBool,
}

#[derive(Debug)]
struct Watched {
    keys: KeyRange,
    /// The watch delivers the events after this revision, and has done so up to `through`.
    after: Revision,
    through: Revision,
    /// The check that the watch has not reached yet.
    check: Option<(Time, Revision)>,
    confirmed_at: Time,
}

#[derive(Debug, Default)]
struct InFlight {
    requests: usize,
    writes: usize,
    /// The newest event or response of the key while these requests were in flight.
    newest: Revision,
}

impl Cache {
    /// An empty cache whose entries take at most so many bytes.
    #[must_use]
    pub fn new(bytes_max: usize) -> Self {
        Self { bytes_max, ..Self::default() }
    }

    /// The entry of a key. The caller decides whether it is current enough.
    #[must_use]
    pub fn get(&self, key: &[u8]) -> Option<Found<'_>> {
        let entry = self.entries.get(key)?;
        if !entry.is_referenced.load(Ordering::Relaxed) {
            entry.is_referenced.store(true, Ordering::Relaxed);
        }
        let current_at = self.range_of(key)?.confirmed_at.max(entry.read_at);
        Some(Found { kv: entry.kv.as_ref(), current_at })
    }

    /// A request is about to be sent. [`Cache::end`] must follow, whatever its outcome.
    pub fn begin(&mut self, key: &Bytes, access: Access) {
        let in_flight = self.in_flight.entry(key.clone()).or_default();
        in_flight.requests += 1;
        in_flight.writes += usize::from(access == Access::Write);
        if access == Access::Write && !injected_bug!(CacheOwnWriteIgnored) {
            self.usage.invalidated += u64::from(self.remove(key));
        }
    }

    /// The response to a read that was sent at `sent`.
    pub fn on_read(&mut self, key: &[u8], sent: Time, revision: Revision, kv: Option<&KeyValue>) {
        let Some(in_flight) = self.in_flight.get_mut(key) else { return };
        if revision < in_flight.newest && !injected_bug!(CacheEventOvertaken) {
            // The newer event or response has also removed any older entry.
            return;
        }
        in_flight.newest = revision;
        let is_written = in_flight.writes > 0;
        self.remove(key);
        let is_watched = self.range_of(key).is_some_and(|range| range.after <= revision);
        let is_large = kv.is_some_and(|kv| kv.value.len() > VALUE_BYTES_MAX);
        if is_written || !is_watched || is_large || !self.reserve(cost(key, kv)) {
            return;
        }
        // Slices would keep the network's whole buffer alive.
        let key = Bytes::copy_from_slice(key);
        let kv = kv.map(|kv| KeyValue {
            key: key.clone(),
            value: Bytes::copy_from_slice(&kv.value),
            ..*kv
        });
        let is_referenced = AtomicBool::new(false);
        self.entries.insert(key, Entry { kv, revision, read_at: sent, is_referenced });
    }

    /// The response to a write.
    pub fn on_written(&mut self, key: &[u8], revision: Revision) {
        if !injected_bug!(CacheOwnWriteIgnored) {
            self.on_event(key, revision);
        }
    }

    /// A request is over.
    pub fn end(&mut self, key: &[u8], access: Access) {
        let Some(in_flight) = self.in_flight.get_mut(key) else { return };
        in_flight.requests -= 1;
        in_flight.writes -= usize::from(access == Access::Write);
        if in_flight.requests == 0 {
            self.in_flight.remove(key);
        }
    }

    /// A watch of keys that no other one covers delivers from this revision on.
    pub fn open(&mut self, keys: KeyRange, from: Revision) {
        let (start, after) = (keys.start.clone(), from.prev());
        let range = Watched { keys, after, through: after, check: None, confirmed_at: Time::ZERO };
        self.ranges.insert(start, range);
    }

    /// The watch of the range that begins at `start` can't be resumed.
    pub fn close(&mut self, start: &Bytes) {
        let Some(range) = self.ranges.remove(start) else { return };
        let bounds = (Included(range.keys.start), range.keys.end.map_or(Unbounded, Excluded));
        for (key, entry) in self.entries.extract_if(bounds, |_, _| true) {
            self.usage.bytes -= cost(&key, entry.kv.as_ref());
            self.usage.invalidated += 1;
        }
    }

    /// A key was changed at this revision.
    pub fn on_event(&mut self, key: &[u8], revision: Revision) {
        if let Some(in_flight) = self.in_flight.get_mut(key) {
            in_flight.newest = in_flight.newest.max(revision);
        }
        if self.entries.get(key).is_some_and(|entry| entry.revision < revision) {
            self.usage.invalidated += u64::from(self.remove(key));
        }
    }

    /// The range's watch has delivered all events up to `through`. If that confirms a check,
    /// returns when it was sent.
    pub fn on_progress(&mut self, start: &Bytes, through: Revision) -> Option<Time> {
        let range = self.ranges.get_mut(start)?;
        range.through = range.through.max(through);
        range.confirm()
    }

    /// The response to a check of the range. Returns `sent` if the check is confirmed already.
    pub fn on_check(&mut self, start: &Bytes, sent: Time, revision: Revision) -> Option<Time> {
        let range = self.ranges.get_mut(start)?;
        range.check = Some((sent, revision));
        range.confirm()
    }

    /// The size and removal counters.
    #[must_use]
    pub fn usage(&self) -> CacheUsage {
        self.usage
    }

    fn range_of(&self, key: &[u8]) -> Option<&Watched> {
        let (_, range) = self.ranges.range::<[u8], _>((Unbounded, Included(key))).next_back()?;
        range.keys.end.as_ref().is_none_or(|end| *key < end[..]).then_some(range)
    }

    fn remove(&mut self, key: &[u8]) -> bool {
        let Some(entry) = self.entries.remove(key) else { return false };
        self.usage.bytes -= cost(key, entry.kv.as_ref());
        true
    }

    /// Evicts entries until so many bytes are free, and takes them. False when they never fit.
    fn reserve(&mut self, bytes: usize) -> bool {
        let Some(rest) = self.bytes_max.checked_sub(bytes) else { return false };
        while self.usage.bytes > rest {
            let ahead = self.entries.range::<[u8], _>((Excluded(&self.hand[..]), Unbounded));
            let mut rounds = ahead.chain(&self.entries).chain(&self.entries);
            let victim =
                rounds.find(|(_, entry)| !entry.is_referenced.swap(false, Ordering::Relaxed));
            let Some(key) = victim.map(|(key, _)| key.clone()) else { return false };
            self.usage.evicted += u64::from(self.remove(&key));
            self.hand = key;
        }
        self.usage.bytes += bytes;
        true
    }
}

impl Watched {
    fn confirm(&mut self) -> Option<Time> {
        let is_reached = |revision| revision <= self.through || injected_bug!(CacheWatchLagIgnored);
        let (sent, _) = self.check.take_if(|check| is_reached(check.1))?;
        self.confirmed_at = self.confirmed_at.max(sent);
        Some(sent)
    }
}

fn cost(key: &[u8], kv: Option<&KeyValue>) -> usize {
    key.len() + kv.map_or(0, |kv| kv.value.len()) + ENTRY_OVERHEAD_BYTES
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(cache: &mut Cache, key: &Bytes, value_bytes: usize) {
        let kv = KeyValue { value: vec![0; value_bytes].into(), ..KeyValue::default() };
        cache.begin(key, Access::Read);
        cache.on_read(key, Time(1), Revision(1), Some(&kv));
        cache.end(key, Access::Read);
    }

    #[test]
    fn full_cache_evicts_unused_entries() {
        let mut cache = Cache::new(100_000);
        cache.open(KeyRange::ALL, Revision(2));
        read(&mut cache, &"5-hot".into(), 1000);
        for n in 0..1000 {
            assert!(cache.get(b"5-hot").is_some());
            read(&mut cache, &n.to_string().into(), 1000);
            assert!(cache.usage().bytes <= 100_000);
        }
        assert_eq!(cache.usage().evicted as usize + cache.entries.len(), 1001);
        read(&mut cache, &"5-hot".into(), VALUE_BYTES_MAX + 1);
        assert!(cache.get(b"5-hot").is_none());
        cache.close(&Bytes::new());
        assert_eq!((cache.usage().bytes, cache.in_flight.len()), (0, 0));
    }
}
