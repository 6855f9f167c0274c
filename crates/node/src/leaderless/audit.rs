//! The audit of a lane's leaderless replicas.

use std::collections::BTreeSet;

use super::replica::Replica;
use super::state::{Incoming, Requests, Snapshots};
use super::{LeaderlessReplicas, Phase};
use crate::audit::Audit;

impl LeaderlessReplicas {
    pub(crate) fn audit(&self, audit: &mut Audit) {
        let Self { replicas, touched, timers, partners } = self;
        let are_here = touched.iter().all(|shard| replicas.contains_key(shard));
        audit.require(are_here, "only leaderless replicas of the lane have work");
        let wanted = replicas.iter().filter_map(|(shard, it)| Some((it.timer?, *shard)));
        audit.require(BTreeSet::from_iter(wanted) == *timers, "each leaderless timer is listed");
        partners.audit(|shard| replicas.contains_key(shard), audit);
        for (shard, replica) in replicas {
            audit.shard = Some(*shard);
            replica.audit(audit);
        }
        audit.shard = None;
    }
}

impl Replica {
    fn audit(&self, audit: &mut Audit) {
        self.retire_requests.iter().for_each(|it| audit.waits_without_deadline(it.origin, it.id));
        audit.ends(self.handover_until.is_none(), "a handover before a rebuild");
        let Phase::Running(running) = &self.phase else {
            return audit.ends(false, "a leaderless replica that does not run");
        };
        running.requests.audit(audit);
        running.snapshots.audit(audit);
    }
}

impl Requests {
    fn audit(&self, audit: &mut Audit) {
        let Self { waiting, appended, poll_at: _, visits: _, pending_versions } = self;
        waiting.iter().for_each(|(caller, _)| audit.waits(&caller.request));
        for request in appended.iter().map(|it| it.caller.request) {
            audit.waits_without_deadline(request.origin, request.id);
        }
        let are_needed = pending_versions.is_empty() || !appended.is_empty();
        audit.require(are_needed, "versions are pending only until their update is applied");
    }
}

impl Snapshots {
    fn audit(&self, audit: &mut Audit) {
        let Self {
            incoming,
            outgoing,
            // One for each peer. A hold that has ended is dropped with the next cut of the log.
            log_holds: _,
            timeouts: _,
            write_at: _,
            handled_bytes: _,
            report_at: _,
        } = self;
        audit.ends(matches!(incoming, Incoming::Idle), "an incoming snapshot");
        audit.ends(outgoing.is_empty(), "an outgoing snapshot");
    }
}
