//! Checks the hub's index and queue against its watchers.

use super::WatchHub;
use crate::watch::index::{WatchId, WatchIndex};

impl WatchHub {
    /// Checks the invariants of the hub. `is_held_back` tells whether the owner has taken a watcher
    /// from the queue, and will poll it later.
    ///
    /// # Errors
    /// The invariant that does not hold.
    pub fn check(&self, is_held_back: impl Fn(WatchId) -> bool) -> Result<(), &'static str> {
        let Self { on_damage: _, limits, through: _, ring, watchers, index, queue, want_previous } =
            self;
        let mut rebuilt = WatchIndex::default();
        for (id, watcher) in watchers {
            rebuilt.insert(*id, &watcher.request.start, &watcher.request.end);
            if watcher.next.is_some() && !queue.contains(id) && !is_held_back(*id) {
                return Err("a watcher that is behind is queued");
            }
        }
        if rebuilt != *index {
            return Err("the index has exactly the watchers");
        }
        if watchers.values().filter(|it| it.request.prev_kv).count() != *want_previous {
            return Err("the watchers of previous values are counted");
        }
        if ring.bytes() > limits.ring_bytes_max {
            return Err("the recent events are within their limit");
        }
        Ok(())
    }
}
