//! Where the writer has copied entries to. A lane knows only the first location of an entry.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard};

use atoll_base::{LogIndex, ShardId};

use super::Location;

type Locations = BTreeMap<ShardId, BTreeMap<LogIndex, Location>>;

/// The newest copy of each entry that is still in its shard's log.
#[derive(Default)]
pub(crate) struct Copies(Mutex<Locations>);

impl Copies {
    pub(crate) fn get(&self, shard: ShardId, index: LogIndex) -> Option<Location> {
        self.lock().get(&shard)?.get(&index).copied()
    }

    pub(crate) fn insert(&self, shard: ShardId, index: LogIndex, at: Location) {
        self.lock().entry(shard).or_default().insert(index, at);
    }

    pub(crate) fn retain(&self, shard: ShardId, keeps: impl Fn(LogIndex) -> bool) {
        let mut all = self.lock();
        let Some(copies) = all.get_mut(&shard) else { return };
        copies.retain(|index, _| keeps(*index));
        if copies.is_empty() {
            all.remove(&shard);
        }
    }

    fn lock(&self) -> MutexGuard<'_, Locations> {
        self.0.lock().expect("no code panics while it holds this lock")
    }
}
