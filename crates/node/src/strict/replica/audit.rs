//! The audit of one replica.

use super::{Replica, ReplicaState};
use crate::audit::Audit;
use crate::strict::state::{Lagging, Members, Reshaping};
use crate::turn::TurnContext;

impl Replica {
    pub(crate) fn audit(&self, turn: &TurnContext, audit: &mut Audit) {
        let Self {
            descriptor,
            held,
            reshaping,
            first_campaigns,
            group,
            condition: _,
            task,
            writes,
            reads,
            size: _,
            load: _,
            watches,
            reservations,
            leader_contact: _,
            timers,
            key_expiry: _,
            retention: _,
            unfinished,
            outgoing,
            log_holds,
            lagging,
            incoming,
            catalog_changed: _,
            catalog: _,
            in_sync_writes,
            partners_version: _,
            commits_awaited: _,
            applied,
            persisted: _,
            commit,
            written_lately: _,
            written_at: _,
            apply_at: _,
            read_retry_at: _,
            paused_through: _,
            skipped: _,
            peer_epoch: _,
            known_term: _,
            led: _,
            transfer,
            members,
            full_members,
            unrecorded: _,
            is_uninitialized: _,
            sweep_at: _,
            timer: _,
            touched: _,
            pinned_through: _,
            upgrade_proposed: _,
            deleting_since: _,
        } = self;
        let leading = self.state_machine().filter(|_| self.leads());
        writes.audit(audit);
        reads.audit(group.core(), audit);
        watches.audit(audit);
        reservations.audit(audit);
        timers.audit(leading, turn.engine.as_ref(), audit);
        reshaping.audit(audit);
        lagging.audit(audit);
        members.audit(audit);
        transfer.iter().for_each(|(caller, _)| audit.waits(caller));
        self.audit_role(turn, audit);
        audit.require(self.leads() || in_sync_writes.is_empty(), "only a leader writes records");
        group.core().unfinished_work().for_each(|work| audit.ends(false, work));
        audit.ends(applied == commit, "committed entries");
        audit.ends(held.range.is_empty() || held.range == descriptor.range(), "a change of keys");
        audit.ends(first_campaigns.is_none(), "the first campaigns");
        audit.ends(task.is_none(), "a task");
        audit.ends(unfinished.next_deadline().is_none(), "unsettled transactions");
        audit.ends(outgoing.is_empty(), "an outgoing snapshot");
        audit.ends(incoming.is_none(), "an incoming snapshot");
        audit.ends(log_holds.is_empty(), "a hold on the log");
        audit.ends(full_members.is_empty(), "a member whose disk counts as full");
    }

    /// What only a leader, or only a replica with data, may have.
    fn audit_role(&self, turn: &TurnContext, audit: &mut Audit) {
        let core = self.group.core();
        let leads = core.is_leader() && !core.is_interim();
        audit.require(self.led == leads.then(|| core.term()), "it knows whether its core leads");
        let has_requests = self.writes.len() > 0
            || self.reservations.next_deadline().is_some()
            || self.reads.queues.next_deadline().is_some();
        audit.require(leads || !has_requests, "only a leader has writes, reservations and queues");
        let is_witness = matches!(self.condition, ReplicaState::Witness);
        audit.require(!is_witness || self.watches.is_empty(), "a witness has no watches");
        let fits_role = self.role_mismatch(turn.config.node).is_none();
        audit.require(fits_role, "its state fits its role (WITNESS-1)");
        let waits = self.writes.len() + self.reads.len() + self.timers.waiting() > 0;
        audit.require(!waits || self.sweep_at.is_some(), "the deadlines of requests have a timer");
        if let Some(state_machine) = self.state_machine() {
            audit.require(state_machine.applied() == self.applied, "it knows its applied index");
            audit.require(*state_machine.key_range() == self.held.range, "it knows its keys");
            audit.ends(!state_machine.must_collect(), "compacted history");
            audit.ends(!state_machine.is_closed(), "a merge");
        }
    }
}

impl Reshaping {
    fn audit(&self, audit: &mut Audit) {
        let Self {
            discarding,
            ordered_child: _,
            proposed: _,
            moving: _,
            move_again_at: _,
            apply_at: _,
            draining_since: _,
            retry_at,
            wanted: _,
            suspect_through: _,
        } = self;
        audit.ends(discarding.is_none(), "state from before a split");
        audit.ends(retry_at.is_none(), "a split or merge to retry");
    }
}

impl Lagging {
    fn audit(&self, audit: &mut Audit) {
        let Self {
            review_at: _,
            has_timer,
            recent_commit: _,
            marked_until: _,
            snapshots_wanted,
            has_segments: _,
            has_caught_up: _,
            defers_replay: _,
            ignores_offers_until: _,
        } = self;
        audit.ends(!has_timer, "a review of members that lag");
        audit.ends(snapshots_wanted.is_empty(), "a snapshot that waits for its turn");
    }
}

impl Members {
    fn audit(&self, audit: &mut Audit) {
        let Self { is_settled: _, waits_for, callers, probe: _ } = self;
        audit.ends(waits_for.is_empty(), "a change of members");
        callers.iter().for_each(|caller| audit.waits(caller));
    }
}
