//! The audit of a shard's watches.

use atoll_cluster::Include;

use super::Watches;
use crate::audit::Audit;

impl Watches {
    pub(crate) fn audit(&self, audit: &mut Audit) {
        let Self {
            hub,
            watchers,
            calls,
            parked,
            held,
            last_id: _,
            progress_watchers,
            progress_at: _,
            caches,
            caches_at: _,
        } = self;
        if let Err(invariant) = hub.check(|id| parked.contains(&id)) {
            audit.require(false, invariant);
        }
        audit.require(hub.len() == watchers.len(), "the hub has exactly the watches");
        audit.require(calls.len() == watchers.len(), "each watch is indexed by its call");
        let are_open = parked.iter().all(|id| watchers.contains_key(id));
        audit.require(are_open, "only open watches wait for credit");
        let with_progress = watchers.iter().filter(|(_, it)| it.progress == Include::Yes);
        let are_counted = with_progress.clone().count() == *progress_watchers;
        audit.require(are_counted, "the watches with progress are counted");
        let of_caches = with_progress.filter(|(_, it)| it.values == Include::No);
        audit.require(of_caches.map(|(id, _)| id).eq(caches), "the watches of caches are listed");
        audit.ends(held.is_empty(), "events that the hub lacks");
        for watcher in watchers.values() {
            audit.waits_without_deadline(watcher.caller.origin, watcher.caller.id);
        }
    }
}
