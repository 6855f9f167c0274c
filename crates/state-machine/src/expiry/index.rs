//! The index of keys by expiry time, on disk.
//!
//! One index per shard would have to be rewritten by every split and merge. So it is divided by
//! key into *partitions* of a few thousand entries, which are stored under their first key, as the
//! messages of a stream are under its name. A split divides one partition, a merge none.
//!
//! ```text
//!   Meta       (shard, EXPIRY, start)  ->  earliest time, size      also in memory
//!   Messages   (start, 2, time, key)   ->  nothing
//! ```
//!
//! The entry of a key is in the last partition that starts at or before the key.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use atoll_base::codec::{DecodeError, Reader, Writer};
use atoll_base::ordkey::{KeyReader, KeyWriter};
use atoll_base::{Timestamp, injected_bug};
use atoll_storage::{Direction, Tree};
use bytes::Bytes;

use crate::error::MachineError;
use crate::keys::{self, Scope};
use crate::overlay::{Overlay, Reads};
use crate::{kinds, knobs};

const VERSION: u8 = 1;

/// A time and the key that expires at it.
type Entry = (Timestamp, Bytes);

/// The partitions of one shard.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub(crate) struct ExpiryIndex {
    by_start: BTreeMap<Bytes, Partition>,
    by_time: BTreeSet<(Timestamp, Bytes)>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Partition {
    /// No entry is earlier. Scans begin here, after the engine's tombstones of expired entries.
    earliest: Timestamp,
    /// The cost of all entries; an empty partition is removed.
    bytes: u64,
}

impl ExpiryIndex {
    pub(crate) fn load(scope: &Scope, reads: &impl Reads) -> Result<Self, MachineError> {
        let mut index = Self::default();
        for pair in scope.records(reads, keys::EXPIRY..keys::EXPIRY + 1) {
            let (key, value) = pair?;
            let partition = Partition::decode(value).map_err(|e| scope.record("expiry", e))?;
            let start = Bytes::copy_from_slice(&key[9..]);
            index.by_time.insert((partition.earliest, start.clone()));
            index.by_start.insert(start, partition);
        }
        Ok(index)
    }

    pub(crate) fn earliest(&self) -> Option<Timestamp> {
        self.by_time.first().map(|(time, _)| *time)
    }

    /// Records that the time of `key` changes from `before` to `after`.
    pub(crate) fn update(
        &mut self,
        key: &[u8],
        before: Option<Timestamp>,
        after: Option<Timestamp>,
        scope: &Scope,
        overlay: &mut Overlay<'_>,
    ) -> Result<(), MachineError> {
        if before == after {
            return Ok(());
        }
        let first = || (scope.range.start.clone(), Partition::EMPTY);
        let (start, mut partition) = self.partition_of(key).unwrap_or_else(first);
        if let Some(time) = before {
            overlay.delete(scope.messages(), entry_key(&start, time, key));
            partition.bytes = partition.bytes.saturating_sub(cost(&start, key));
        }
        if let Some(time) = after {
            overlay.put(scope.messages(), entry_key(&start, time, key), Bytes::new());
            partition.add(&start, time, key);
        }
        self.store(start.clone(), partition, scope, overlay);
        if after.is_some() && partition.bytes > knobs::expiry_partition_bytes_max() {
            let mut all: Vec<Entry> =
                partition.entries(&start, scope, overlay).collect::<Result<_, _>>()?;
            all.sort_unstable_by(|a, b| a.1.cmp(&b.1));
            if let Some((_, middle)) = all.get(all.len() / 2) {
                self.divide(middle, scope, overlay)?;
            }
        }
        Ok(())
    }

    /// Moves the entries of the keys from `at` on out of the partition that starts before it.
    pub(crate) fn divide(
        &mut self,
        at: &[u8],
        scope: &Scope,
        overlay: &mut Overlay<'_>,
    ) -> Result<(), MachineError> {
        let found = self.partition_of(at).filter(|_| !injected_bug!(ExpiryNotSplit));
        let Some((start, partition)) = found.filter(|(start, _)| start != at) else {
            return Ok(());
        };
        let all: Vec<Entry> =
            partition.entries(&start, scope, overlay).collect::<Result<_, _>>()?;
        let (mut left, mut right) = (Partition::EMPTY, Partition::EMPTY);
        for (time, key) in all {
            if key[..] < *at {
                left.add(&start, time, &key);
            } else {
                right.add(at, time, &key);
                overlay.delete(scope.messages(), entry_key(&start, time, &key));
                overlay.put(scope.messages(), entry_key(at, time, &key), Bytes::new());
            }
        }
        self.store(start, left, scope, overlay);
        self.store(Bytes::copy_from_slice(at), right, scope, overlay);
        Ok(())
    }

    /// Returns entries up to the time `now`; `limit` bounds them and the partitions that are read.
    pub(super) fn due(
        &mut self,
        now: Timestamp,
        limit: usize,
        scope: &Scope,
        overlay: &mut Overlay<'_>,
    ) -> Result<Vec<Entry>, MachineError> {
        let (mut due, mut outdated) = (Vec::new(), Vec::new());
        for (_, start) in self.by_time.iter().take_while(|(time, _)| *time <= now) {
            let before = due.len();
            let left = limit.saturating_sub(before + outdated.len());
            if left == 0 {
                break;
            }
            for entry in self.by_start[start].entries(start, scope, overlay).take(left) {
                match entry? {
                    (time, _) if time > now => break,
                    entry => due.push(entry),
                }
            }
            if due.len() == before {
                outdated.push(start.clone());
            }
        }
        self.refresh(&outdated, scope, overlay)?;
        Ok(due)
    }

    /// Raises the earliest time of the partitions of these keys to that of their first entry.
    pub(super) fn refresh(
        &mut self,
        keys: &[Bytes],
        scope: &Scope,
        overlay: &mut Overlay<'_>,
    ) -> Result<(), MachineError> {
        let found: BTreeMap<_, _> = keys.iter().filter_map(|key| self.partition_of(key)).collect();
        for (start, partition) in found {
            let first = partition.entries(&start, scope, overlay).next().transpose()?;
            let (earliest, _) = first
                .ok_or_else(|| scope.inconsistent("partition of the expiry index is empty"))?;
            self.store(start, Partition { earliest, ..partition }, scope, overlay);
        }
        Ok(())
    }

    /// Whether the index with these stored entries has exactly the keys of `wanted` (EXPIRY-2).
    pub(crate) fn matches(&self, stored: &[(Bytes, Bytes)], wanted: &[Entry]) -> bool {
        let (mut entries, mut sizes) = (BTreeSet::new(), BTreeMap::<Bytes, u64>::new());
        for (time, key) in wanted {
            let found = self.partition_of(key).filter(|(_, it)| it.earliest <= *time);
            let Some((start, _)) = found else { return false };
            entries.insert(entry_key(&start, *time, key));
            *sizes.entry(start.clone()).or_default() += cost(&start, key);
        }
        stored.iter().map(|(key, _)| key).eq(&entries)
            && self.by_start.iter().map(|(start, it)| (start, &it.bytes)).eq(&sizes)
    }

    fn partition_of(&self, key: &[u8]) -> Option<(Bytes, Partition)> {
        let mut before = self.by_start.range::<[u8], _>((Bound::Unbounded, Bound::Included(key)));
        before.next_back().map(|(start, partition)| (start.clone(), *partition))
    }

    fn store(&mut self, start: Bytes, new: Partition, scope: &Scope, overlay: &mut Overlay<'_>) {
        if let Some(old) = self.by_start.remove(&start) {
            self.by_time.remove(&(old.earliest, start.clone()));
        }
        let key = scope.meta(keys::EXPIRY).tail(&start);
        if new.bytes == 0 {
            return overlay.delete(Tree::Meta, key);
        }
        overlay.put(Tree::Meta, key, new.encode());
        self.by_time.insert((new.earliest, start.clone()));
        self.by_start.insert(start, new);
    }
}

impl Partition {
    const EMPTY: Self = Self { earliest: Timestamp(u64::MAX), bytes: 0 };

    fn add(&mut self, start: &[u8], time: Timestamp, key: &[u8]) {
        self.earliest = self.earliest.min(time);
        self.bytes += cost(start, key);
    }

    /// Its entries, earliest first.
    fn entries<'a>(
        self,
        start: &[u8],
        scope: &'a Scope,
        reads: &'a dyn Reads,
    ) -> impl Iterator<Item = Result<Entry, MachineError>> + use<'a> {
        let [from, to] = [self.earliest, Timestamp(u64::MAX)].map(|at| entry_key(start, at, &[]));
        let (span, head) = ((Bound::Included(&from[..]), Bound::Excluded(&to[..])), from.len());
        reads.scan(scope.messages(), span, Direction::Forward).map(move |pair| {
            let (entry, _) = pair.map_err(|e| scope.engine(e))?;
            let time = KeyReader::new(&entry[head - 8..]).u64();
            let time =
                time.ok_or_else(|| scope.inconsistent("expiry entry has a malformed key"))?;
            Ok((Timestamp(time), entry.slice(head..)))
        })
    }

    fn encode(self) -> Vec<u8> {
        let mut w = Writer::with_capacity(12);
        w.u8(VERSION).varint(self.earliest.0).varint(self.bytes);
        w.finish()
    }

    fn decode(bytes: Bytes) -> Result<Self, DecodeError> {
        let mut r = Reader::new(bytes);
        r.version(VERSION, "partition version")?;
        let (earliest, bytes) = (Timestamp(r.varint("earliest")?), r.varint("partition size")?);
        r.finish("partition").map(|()| Self { earliest, bytes })
    }
}

fn entry_key(start: &[u8], time: Timestamp, key: &[u8]) -> Vec<u8> {
    let writer = KeyWriter::with_capacity(start.len() + key.len() + 12);
    writer.string(start).u8(kinds::EXPIRING_KEY).u64(time.0).tail(key)
}

fn cost(start: &[u8], key: &[u8]) -> u64 {
    (start.len() + key.len() + 32) as u64
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fuzz_expiry_partition() {
        atoll_fuzz::check(Partition::decode);
    }
}
