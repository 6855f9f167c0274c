//! Saves the keys that have changed since the previous backup.
//!
//! Keys keep their revisions through splits and merges. So where a range of the previous backup
//! overlaps one of this backup, the changes are those between the revisions of the two. A watch
//! names their keys, which are then read from the snapshot in key order. If the keys don't fit into
//! memory, the history is watched again for the rest.

use std::collections::BTreeMap;

use atoll_backup_files::blocks::{BlockWriter, SavedPair};
use atoll_backup_files::error::BackupError;
use atoll_backup_files::manifest::{SavedKeyspace, SavedRange};
use atoll_backup_files::merge::tombstone;
use futures_util::future::try_join_all;

use super::transfer::{Backup, blocking};
use crate::{Bytes, Code, EventKind, Failure, KeyRange, Keys, Keyspace, ReadOptions, Revision};

/// The memory for the changed keys of one range.
const KEYS_BYTES_MAX: usize = 16 << 20;
/// What a key takes in memory besides its bytes.
const KEY_OVERHEAD_BYTES: usize = 80;
/// The number of keys that are read at a time starts low, and follows the size of their values.
const READS_AT_FIRST: u64 = 4;
const READS_MAX: u64 = 128;
const READ_BYTES: u64 = 4 << 20;
const BLOCK_BYTES: u64 = 128 << 10;

/// Keys that were in one shard at each of the two backups, and their revisions then.
pub(super) struct Interval {
    pub(super) keys: KeyRange,
    pub(super) before: Revision,
    pub(super) now: Revision,
}

/// The lowest of the keys that have changed.
struct ChangedKeys {
    keys: BTreeMap<Bytes, LastChange>,
    bytes: usize,
    bytes_max: usize,
    /// The first key that was left out for lack of memory.
    rest: Option<Bytes>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum LastChange {
    Put,
    Delete,
}

impl Interval {
    /// Returns the parts of a range whose revision has changed since the base, in key order.
    pub(super) fn all(previous: &SavedKeyspace, range: &SavedRange) -> Vec<Self> {
        let (keys, now) = (range.keys(), Revision(range.revision));
        let all = SavedRange::overlapping(&previous.ranges, &keys);
        let all = all.map(|(earlier, keys)| Self { keys, before: Revision(earlier.revision), now });
        all.filter(|interval| interval.before != now).collect()
    }

    pub(super) fn keys(&self) -> Keys {
        Keys::new(self.keys.start.clone(), self.keys.end.clone())
    }
}

/// Fills the file of a range, from the first of `keys` on.
pub(super) async fn save(
    transfer: &Backup,
    keyspace: &str,
    intervals: Vec<Interval>,
    (mut writer, keys): (BlockWriter, Keys),
) -> Result<BlockWriter, BackupError> {
    let keyspace = transfer.client.keyspace(keyspace);
    let (mut block, mut bytes, mut count) = (Vec::new(), 0, READS_AT_FIRST);
    for interval in intervals {
        let mut rest = Some(interval.keys().clip(keys.start(), None));
        while let Some(unread) = rest.filter(|keys| !keys.is_empty()) {
            let mut changed = ChangedKeys::find(&keyspace, unread.clone(), &interval).await?;
            while !changed.keys.is_empty() {
                let some = std::iter::from_fn(|| changed.keys.pop_first()).take(count as usize);
                let reads: Vec<_> = some.map(|it| read(&keyspace, it, interval.now)).collect();
                let pairs = try_join_all(reads).await?;
                let largest = pairs.iter().map(|pair| pair.0.cost()).fold(1, u64::max);
                count = (READ_BYTES / largest).clamp(1, READS_MAX.min(2 * count));
                for pair in pairs {
                    bytes += pair.0.cost();
                    block.push(pair);
                    if bytes >= BLOCK_BYTES {
                        let written = blocking(|| writer.write_pairs(std::mem::take(&mut block)))?;
                        transfer.advance(written).await;
                        bytes = 0;
                    }
                }
            }
            rest = changed.rest.map(|start| unread.clip(&start, None));
        }
    }
    if !block.is_empty() {
        transfer.advance(blocking(|| writer.write_pairs(block))?).await;
    }
    Ok(writer)
}

/// An event has no expiry time, so the key is read.
async fn read(
    keyspace: &Keyspace,
    (key, change): (Bytes, LastChange),
    at: Revision,
) -> Result<SavedPair, Failure> {
    if change == LastChange::Delete {
        return Ok(tombstone(key));
    }
    let options = ReadOptions { at: Some(at), ..ReadOptions::default() };
    let (read, time) = keyspace.get_with_expiry(key.clone(), options).await?;
    Ok(read.kv.map_or_else(|| tombstone(key), |pair| (pair, time)))
}

impl ChangedKeys {
    fn new(bytes_max: usize) -> Self {
        Self { keys: BTreeMap::new(), bytes: 0, bytes_max, rest: None }
    }

    async fn find(keyspace: &Keyspace, keys: Keys, interval: &Interval) -> Result<Self, Failure> {
        let watch = keyspace.watch(keys).from(interval.before.next()).keys_only().with_progress();
        let (mut watch, mut changed) = (watch.start().await?, Self::new(KEYS_BYTES_MAX));
        // The shard may be split meanwhile.
        while watch.position().revisions().values().any(|next| *next <= interval.now) {
            // A watch waits for an unavailable shard without end.
            let next = tokio::time::timeout_at(keyspace.deadline(), watch.next()).await;
            let Ok(Some(changes)) = next else {
                let text = format!("no changes of keyspace {} arrived in time", keyspace.name());
                return Err(Failure::new(Code::DeadlineExceeded, text));
            };
            for event in changes?.events.iter().filter(|event| event.revision <= interval.now) {
                let change = match event.kind {
                    EventKind::Put(_) => LastChange::Put,
                    EventKind::Delete => LastChange::Delete,
                };
                changed.insert(&event.key, change);
            }
        }
        Ok(changed)
    }

    fn insert(&mut self, key: &[u8], change: LastChange) {
        if self.rest.as_deref().is_some_and(|rest| key >= rest) {
            return;
        }
        // Copy the key, or it would keep its whole response in memory.
        if self.keys.insert(Bytes::copy_from_slice(key), change).is_none() {
            self.bytes += key.len() + KEY_OVERHEAD_BYTES;
        }
        while self.bytes > self.bytes_max
            && let Some((highest, _)) = self.keys.pop_last()
        {
            self.bytes -= highest.len() + KEY_OVERHEAD_BYTES;
            self.rest = Some(highest);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn passes_with_little_memory_find_the_last_change_of_each_key_once() {
        let change =
            |n: u32| if n.is_multiple_of(3) { LastChange::Delete } else { LastChange::Put };
        let history: Vec<_> =
            (0..500).map(|n| (Bytes::from((n * 37 % 101).to_string()), change(n))).collect();
        let (mut found, mut rest) = (Vec::new(), Some(Bytes::new()));
        while let Some(start) = rest {
            let mut changed = ChangedKeys::new(10 * KEY_OVERHEAD_BYTES);
            for (key, change) in history.iter().filter(|(key, _)| *key >= start) {
                changed.insert(key, *change);
                assert!(changed.keys.len() < 10);
            }
            found.extend(changed.keys);
            rest = changed.rest;
        }
        assert_eq!(found, Vec::from_iter(history.into_iter().collect::<BTreeMap<_, _>>()));
    }
}
