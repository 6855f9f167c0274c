//! Reads the keys of a strict keyspace from the files of a chain, as its last link saw them.
//!
//! All files are in key order, so they are merged with one block of each link in memory. The ranges
//! of the full backup divide the work, because then its large files are read only once.

use std::collections::VecDeque;
use std::time::Duration;

use atoll_api::{KeyRange, KeyValue};
use bytes::Bytes;

use super::blocks::{BlockReader, SavedPair};
use super::folder::Folder;
use super::manifest::{KeyCounts, SavedKeyspace, SavedRange};
use crate::error::BackupError;

/// The size at which a merged block ends.
const BLOCK_BYTES: u64 = 256 << 10;

/// A range of the full backup, with the changes of later links.
pub struct Part {
    /// The keys of the range.
    pub keys: KeyRange,
    /// For each link, the oldest first, its ranges that have some of the keys.
    ranges: Vec<Vec<SavedRange>>,
}

/// Reads the pairs of a [`Part`] in key order.
pub struct PartReader {
    folder: Folder,
    keys: KeyRange,
    layers: Vec<Layer>,
}

/// The unread pairs of one link.
#[derive(Default)]
struct Layer {
    ranges: VecDeque<SavedRange>,
    blocks: Option<BlockReader>,
    /// The end of the part, if the range of the open file reaches beyond it.
    stop_at: Option<Bytes>,
    pairs: VecDeque<SavedPair>,
    /// How long before the last link this one was taken.
    age: Duration,
    bytes_read: u64,
}

/// How an incremental backup saves that a key was deleted: no key that exists has version 0.
pub fn tombstone(key: Bytes) -> SavedPair {
    (KeyValue { key, ..KeyValue::default() }, None)
}

impl SavedKeyspace {
    /// Divides its keys, after the chain was followed.
    pub fn parts(&self) -> Vec<Part> {
        let mut links = self.earlier.iter().rev().chain([&self.ranges]);
        let full = links.next().into_iter().flatten();
        let part = |range: &SavedRange| {
            let keys = range.keys();
            let ranges_in = |ranges: &Vec<SavedRange>| {
                SavedRange::overlapping(ranges, &keys).map(|(it, _)| it.clone()).collect()
            };
            let ranges = [vec![range.clone()]].into_iter().chain(links.clone().map(ranges_in));
            Part { ranges: ranges.collect(), keys }
        };
        full.map(part).collect()
    }

    /// Checks all files of its keys, and counts the keys that are left after the changes.
    pub(super) fn count_merged(&mut self, folder: &Folder) -> Result<(), BackupError> {
        let (mut keys, mut expiring) = (0, 0);
        for part in self.parts() {
            let mut reader = part.open(folder);
            while let Some(pairs) = reader.next_pairs()? {
                keys += pairs.len() as u64;
                expiring += pairs.iter().filter(|(_, time)| time.is_some()).count() as u64;
            }
        }
        self.merged = Some(KeyCounts { keys, expiring });
        Ok(())
    }
}

impl Part {
    /// Whether one of its files has a key that expires.
    pub fn may_expire(&self) -> bool {
        self.ranges.iter().flatten().any(|range| range.file.summary.expiring > 0)
    }

    /// Returns a reader of the merged keys.
    pub fn open(self, folder: &Folder) -> PartReader {
        let layer = |ranges: Vec<SavedRange>| Layer { ranges: ranges.into(), ..Layer::default() };
        let layers = self.ranges.into_iter().map(layer).collect();
        PartReader { folder: folder.clone(), keys: self.keys, layers }
    }
}

impl PartReader {
    /// The next pairs; `None` after the last one.
    pub fn next_pairs(&mut self) -> Result<Option<Vec<SavedPair>>, BackupError> {
        if let [only] = &mut self.layers[..] {
            only.fill(&self.folder, &KeyRange::ALL)?;
            return Ok((!only.pairs.is_empty()).then(|| only.pairs.drain(..).collect()));
        }
        let (mut pairs, mut bytes) = (Vec::new(), 0);
        while bytes < BLOCK_BYTES
            && let Some(pair) = self.next_newest()?
        {
            if pair.0.version > 0 {
                bytes += pair.0.cost();
                pairs.push(pair);
            }
        }
        Ok((!pairs.is_empty()).then_some(pairs))
    }

    /// The unpacked size of the blocks that were read since the last call.
    pub fn take_bytes_read(&mut self) -> u64 {
        self.layers.iter_mut().map(|layer| std::mem::take(&mut layer.bytes_read)).sum()
    }

    /// The lowest key, from the newest link that has it.
    fn next_newest(&mut self) -> Result<Option<SavedPair>, BackupError> {
        for layer in &mut self.layers {
            layer.fill(&self.folder, &self.keys)?;
        }
        let firsts = self.layers.iter().filter_map(|layer| layer.pairs.front());
        let Some(key) = firsts.map(|(pair, _)| &pair.key).min().cloned() else { return Ok(None) };
        let mut newest = None;
        for layer in &mut self.layers {
            newest = layer.pairs.pop_front_if(|(pair, _)| pair.key == key).or(newest);
        }
        Ok(newest)
    }
}

impl Layer {
    /// Reads blocks until it has a pair in `keys`, or has passed them. Only the end of a file shows
    /// that it is the right one, so the last part that overlaps its range reads all of it.
    fn fill(&mut self, folder: &Folder, keys: &KeyRange) -> Result<(), BackupError> {
        while self.pairs.is_empty() {
            let Some(blocks) = &mut self.blocks else {
                let Some(range) = self.ranges.pop_front() else { break };
                self.stop_at = keys.end.clone().filter(|end| range.keys().contains(end));
                let file = range.file;
                self.age = file.origin.as_ref().map_or(Duration::ZERO, |origin| origin.age);
                self.blocks = Some(file.open(folder)?);
                continue;
            };
            let Some(pairs) = blocks.next_pairs()? else {
                self.blocks = None;
                continue;
            };
            self.bytes_read += blocks.block_bytes();
            if pairs.last().zip(self.stop_at.as_ref()).is_some_and(|(last, end)| last.0.key >= *end)
            {
                self.blocks = None;
            }
            for (pair, time) in pairs.into_iter().filter(|(pair, _)| keys.contains(&pair.key)) {
                // Renewing a lease changes no key, but the end of the lease would have deleted it.
                let renewed = pair.lease.and(time).and_then(|time| time.checked_add(self.age));
                self.pairs.push_back((pair, renewed.or(time)));
            }
        }
        Ok(())
    }
}
