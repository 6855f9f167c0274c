//! The audit of a shard's pending reads.

use std::collections::BTreeSet;

use atoll_raft::RaftCore;

use super::Reads;
use crate::audit::Audit;

impl Reads {
    pub(crate) fn audit(&self, core: &RaftCore, audit: &mut Audit) {
        let Self {
            queued,
            queued_after: _,
            asked,
            confirmed,
            locked,
            locked_since: _,
            context: _,
            count,
            wants_refresh: _,
            complete_at: _,
            paged: _,
            queues,
        } = self;
        let groups = asked.values().chain(confirmed.iter().map(|(_, group)| group));
        let reads = groups.flat_map(|group| &group.reads).chain(queued).chain(locked);
        audit.require(reads.clone().count() == *count, "the reads are counted");
        reads.for_each(|(caller, _)| audit.waits(caller));
        let in_core = BTreeSet::from_iter(core.pending_reads().map(|context| context.0));
        let are_known = asked.keys().all(|context| in_core.contains(context));
        audit.require(are_known, "the core has each read that awaits its confirmation");
        audit.ends(asked.is_empty() && confirmed.is_empty(), "batches of reads");
        queues.audit(audit);
    }
}
