//! The audit of a lane.

use std::collections::BTreeSet;

use atoll_base::Time;

use super::Lane;
use super::state::{
    AfterPersist, BootstrapReplicas, FullDisks, KeyspaceDrops, Reporting, Retirements,
};
use crate::audit::Audit;

impl Lane {
    /// Checks the invariants of the lane, and lists its requests and its unfinished work. Call it
    /// between two turns. Not for production use: see [`audit`](crate::audit).
    #[must_use]
    pub fn audit(&self) -> Audit {
        let Self {
            turn,
            log: _,
            replicas,
            leaderless,
            undescribed,
            maintenance,
            leaders,
            retirements,
            remnants,
            splits,
            keyspace_drops,
            bootstrap_replicas,
            waiting,
            opening,
            lost: _,
            opened_with_loss: _,
            counted: _,
            full_disks,
            reporting,
            partners,
            has_named_partners: _,
            touched,
            turning: _,
            timers: _,
            in_flight,
            last_ticket: _,
            work_left: _,
            damage_check_at,
        } = self;
        let mut result = Audit { turn_at: turn.now, ..Audit::default() };
        let audit = &mut result;
        self.audit_replicas(audit);
        self.audit_turn(audit);
        leaderless.audit(audit);
        retirements.audit(audit);
        keyspace_drops.audit(audit);
        bootstrap_replicas.audit(audit);
        full_disks.audit(audit);
        reporting.audit(audit);
        maintenance.persisting.iter().chain([&maintenance.next]).for_each(|it| it.audit(audit));
        let is_here = |shard: &_| replicas.contains_key(shard);
        partners.audit(is_here, audit);
        audit.require(leaders.keys().all(is_here), "only the lane's shards have a known leader");
        audit.require(touched.iter().all(is_here), "only the lane's shards have work");
        audit.ends(undescribed.is_empty(), "a log without a replica");
        audit.ends(remnants.is_empty(), "the state of a merged shard");
        audit.ends(splits.0.values().all(|(_, child)| child.is_none()), "a split");
        audit.ends(waiting.is_empty(), "a replica that waits for its keys");
        audit.ends(opening.is_empty(), "a replica that is being opened");
        audit.ends(touched.is_empty(), "work for the next turn");
        audit.ends(in_flight.is_empty(), "log writes");
        audit.ends(damage_check_at.is_none(), "a damaged value");
        result
    }

    fn audit_replicas(&self, audit: &mut Audit) {
        let wanted = self.replicas.iter().filter_map(|(shard, it)| Some((it.timer?, *shard)));
        let are_listed = BTreeSet::from_iter(wanted) == self.timers;
        audit.require(are_listed, "the lane's timers are those of its replicas");
        for (shard, replica) in self.replicas.iter().filter(|(_, it)| !it.is_quarantined()) {
            audit.shard = Some(*shard);
            let is_listed = self.touched.contains(shard);
            audit.require(replica.touched == is_listed, "a replica with work is listed");
            // The timer may be too early, as after the caller of a watch has disconnected.
            // A deadline of zero only asks for a review in the replica's next turn.
            let is_in_time =
                |deadline| deadline == Time::ZERO || replica.timer.is_some_and(|it| it <= deadline);
            let has_timer = replica.touched || replica.next_deadline().is_none_or(is_in_time);
            audit.require(has_timer, "the lane has the next deadline of each replica");
            replica.audit(&self.turn, audit);
        }
        audit.shard = None;
    }

    fn audit_turn(&self, audit: &mut Audit) {
        let turn = &self.turn;
        turn.tasks.audit(audit);
        turn.flows.audit(audit);
        turn.catch_ups.audit(audit);
        for response in turn.answers.iter().chain(&turn.held) {
            audit.waits_without_deadline(response.origin, response.id);
        }
        audit.ends(turn.sink.has_no_write(), "log records for the next turn");
        audit.ends(turn.applied.is_empty(), "engine writes for the next turn");
        audit.ends(turn.disk_full.is_none(), "a full disk");
        audit.ends(turn.peers.values().all(|is_up| *is_up), "a peer that counts as down");
    }
}

impl AfterPersist {
    fn audit(&self, audit: &mut Audit) {
        let Self {
            applied: _,
            installed,
            refusals,
            retired,
            pending_retirements,
            bootstrapped,
            dropped,
            merged,
        } = self;
        refusals.iter().for_each(|it| audit.waits_without_deadline(it.origin, it.id));
        for caller in retired.iter().chain(pending_retirements.iter().map(|it| &it.caller)) {
            audit.waits_without_deadline(caller.origin, caller.id);
        }
        let is_idle = installed.is_empty()
            && bootstrapped.is_empty()
            && dropped.is_empty()
            && merged.is_empty();
        audit.ends(is_idle, "work that waits for the engine to be persisted");
    }
}

impl Retirements {
    fn audit(&self, audit: &mut Audit) {
        let Self { in_progress, gone, durable } = self;
        for caller in in_progress.values().flat_map(|it| &it.callers) {
            audit.waits_without_deadline(caller.origin, caller.id);
        }
        audit.ends(in_progress.is_empty(), "the deletion of a replica");
        audit.ends(gone.values().all(|last| last >= durable), "log writes of a removed replica");
    }
}

impl KeyspaceDrops {
    fn audit(&self, audit: &mut Audit) {
        let Self { logged, in_progress } = self;
        audit.ends(logged.is_empty() && in_progress.is_empty(), "the deletion of a keyspace");
    }
}

impl BootstrapReplicas {
    fn audit(&self, audit: &mut Audit) {
        let Self { waiting, reshaped, removed } = self;
        audit.ends(waiting.is_empty() && reshaped.is_empty() && removed.is_empty(), "a bootstrap");
    }
}

impl FullDisks {
    fn audit(&self, audit: &mut Audit) {
        let Self { announced, update_at } = self;
        audit.require(announced.is_empty() || update_at.is_some(), "full disks have a timer");
        audit.ends(announced.is_empty(), "a node whose disk counts as full");
    }
}

impl Reporting {
    fn audit(&self, audit: &mut Audit) {
        let Self {
            is_disk_low: _,
            queues: _,
            uncounted,
            unmeasured,
            count_at: _,
            written_bytes: _,
        } = self;
        audit.ends(uncounted.is_empty() && unmeasured.is_empty(), "a count of keys");
    }
}
