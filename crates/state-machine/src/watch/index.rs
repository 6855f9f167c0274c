//! Finds the watchers of a key.

use std::collections::{BTreeMap, BTreeSet};

use atoll_api::KeyEnd;
use bytes::Bytes;

/// Identifies a watcher within a hub; chosen by its owner.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct WatchId(pub u64);

/// Watchers by range. Single keys and prefixes, the common cases, are looked up; other ranges are
/// scanned linearly, each distinct one once.
#[derive(PartialEq, Eq, Default, Debug)]
pub struct WatchIndex {
    keys: BTreeMap<Bytes, BTreeSet<WatchId>>,
    prefixes: BTreeMap<Bytes, BTreeSet<WatchId>>,
    /// How many distinct prefixes there are of each length.
    prefix_lengths: BTreeMap<usize, usize>,
    ranges: BTreeMap<(Bytes, KeyEnd), BTreeSet<WatchId>>,
}

impl WatchIndex {
    /// Adds a watcher of a range.
    pub fn insert(&mut self, id: WatchId, start: &Bytes, end: &KeyEnd) {
        if *end == KeyEnd::Single {
            self.keys.entry(start.clone()).or_default().insert(id);
        } else if *end == KeyEnd::of_prefix(start) {
            let watchers = self.prefixes.entry(start.clone()).or_default();
            if watchers.is_empty() {
                *self.prefix_lengths.entry(start.len()).or_default() += 1;
            }
            watchers.insert(id);
        } else {
            self.ranges.entry((start.clone(), end.clone())).or_default().insert(id);
        }
    }

    /// Removes a watcher that was added with this range.
    pub fn remove(&mut self, id: WatchId, start: &Bytes, end: &KeyEnd) {
        if *end == KeyEnd::Single {
            remove_from(&mut self.keys, start, id);
        } else if *end == KeyEnd::of_prefix(start) {
            if remove_from(&mut self.prefixes, start, id) {
                let count = self.prefix_lengths.get_mut(&start.len());
                let count = count.expect("the length of a prefix in the map is counted");
                *count -= 1;
                if *count == 0 {
                    self.prefix_lengths.remove(&start.len());
                }
            }
        } else {
            remove_from(&mut self.ranges, &(start.clone(), end.clone()), id);
        }
    }

    /// Calls `each` for every watcher of `key`. Returns how many watchers, lengths of prefixes and
    /// ranges it has looked at.
    pub fn matching(&self, key: &[u8], mut each: impl FnMut(WatchId)) -> usize {
        let mut visit = |watchers: &BTreeSet<WatchId>| {
            watchers.iter().for_each(|id| each(*id));
            watchers.len()
        };
        let mut steps = self.keys.get(key).map_or(0, &mut visit);
        for length in self.prefix_lengths.keys().take_while(|length| **length <= key.len()) {
            steps += 1 + self.prefixes.get(&key[..*length]).map_or(0, &mut visit);
        }
        for ((start, end), watchers) in &self.ranges {
            if start.as_ref() > key {
                break;
            }
            steps += 1;
            if end.contains(start, key) {
                steps += visit(watchers);
            }
        }
        atoll_base::work::add(steps);
        steps
    }
}

/// Returns whether it removed the last watcher under `key`.
fn remove_from<K: Ord>(map: &mut BTreeMap<K, BTreeSet<WatchId>>, key: &K, id: WatchId) -> bool {
    let Some(watchers) = map.get_mut(key) else { return false };
    watchers.remove(&id);
    if watchers.is_empty() {
        map.remove(key);
        return true;
    }
    false
}
