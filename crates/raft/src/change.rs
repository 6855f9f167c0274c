//! Membership changes (thesis 4).
//!
//! Any change of voters takes two entries: the joint configuration and, once that is committed, the
//! new configuration alone. The leader appends the second entry itself, also if its predecessor
//! appended the first. Learners and priorities don't affect quorums, so changing only those takes
//! one entry.
//!
//! Only one change runs at a time, and none before the leader has committed an entry of its own
//! term (known failure R10). A leader that removes itself leads until the change is committed.

use std::collections::BTreeSet;

use atoll_base::{EntryKind, NodeId, Time};

use crate::config::injected_bug;
use crate::core::{CoreRole, RaftCore, StepContext};
use crate::membership::Membership;
use crate::message::Body;
use crate::output::ProposalOutcome;

impl RaftCore {
    /// Makes a leader send the log of a witness to these nodes, which count for no quorum, until the
    /// next call or the end of its term. A witness can't be a learner: this lets it catch up before
    /// it gets its vote. A node must not be given here while it is added in another role.
    pub fn prepare_witnesses(&mut self, now: Time, nodes: BTreeSet<NodeId>) {
        if self.role == CoreRole::Leader && nodes != self.future_witnesses {
            self.future_witnesses = nodes;
            self.sync_progress(now);
        }
    }

    /// Changes [`Config::uncommitted_bytes_max`](crate::Config::uncommitted_bytes_max), for an entry
    /// that a change of members needs while the group can't commit.
    pub fn limit_uncommitted_bytes(&mut self, max: usize) {
        self.config.uncommitted_bytes_max = max;
    }

    pub(crate) fn on_change(&mut self, t: &mut StepContext<'_>, target: Membership) {
        t.out.proposal = Some(self.change(t, target));
    }

    fn change(&mut self, t: &mut StepContext<'_>, target: Membership) -> ProposalOutcome {
        if self.role != CoreRole::Leader {
            return ProposalOutcome::NotLeader { leader: self.leader };
        }
        let current = self.membership();
        let settled = self.commit >= self.history.index() && !current.is_joint();
        // In primary-backup mode the members define no quorum, and a commit may need a new member.
        let committed = self.commit >= self.term_start || self.config.primary_backup;
        let refused = !(settled || self.in_sync_shortage().is_some())
            || !(committed || injected_bug!(self.config, ChangeBeforeCommit))
            || self.transfer.is_some()
            || self.interim
            || target.check_target(current).is_err();
        if refused || self.config.primary_backup && !self.release_dropped(t, &target) {
            atoll_base::cov_mark!("a change of members was refused");
            return ProposalOutcome::Refused;
        }
        let current = self.membership();
        let is_one_step = self.config.primary_backup || target.has_same_voters(current);
        let next = if is_one_step || injected_bug!(self.config, NoJoint) {
            target
        } else {
            Membership { outgoing: Some(current.members.clone()), ..target }
        };
        self.wake(t);
        let first = self.log.last().next();
        self.append_membership(t, next);
        self.counters.membership_changes += 1;
        ProposalOutcome::Appended { term: self.term, first }
    }

    fn append_membership(&mut self, t: &mut StepContext<'_>, membership: Membership) {
        let index = self.log.last().next();
        let payload = membership.encode();
        // It takes effect at once (RAFT-9): the new members receive and commit this very entry.
        let (kind, carried) = (EntryKind::Membership, vec![(index, membership)]);
        self.append_own(t, kind, vec![payload], carried);
        if self.role != CoreRole::Leader {
            return;
        }
        self.sync_progress(t.now);
        for at in 0..self.progress.len() {
            self.send_appends(t, at);
        }
        // Reads may have waited for a voter that is gone, and a sole voter gets no more responses.
        self.confirm_reads(t);
        self.maybe_commit(t);
    }

    /// Completes a change once its latest configuration is committed.
    pub(crate) fn on_membership_commit(&mut self, t: &mut StepContext<'_>) {
        if self.history.index() > self.commit || self.commit < self.term_start {
            return;
        }
        let current = self.membership();
        if current.is_joint() {
            atoll_base::cov_mark!("a joint configuration was left");
            let left = Membership { outgoing: None, ..current.clone() };
            return self.append_membership(t, left);
        }
        self.step_down_if_removed(t);
    }

    /// Steps down after this leader's removal is committed, but only when a voter with state can
    /// take over. Otherwise the group might never elect a leader again.
    pub(crate) fn step_down_if_removed(&mut self, t: &mut StepContext<'_>) {
        let membership = self.membership();
        let settled = self.history.index() <= self.commit && !membership.is_joint();
        if !settled || membership.can_lead(self.config.id) || self.config.primary_backup {
            return;
        }
        let furthest = self.able_successors().map(|(node, p)| (p.matched, *node)).max();
        let Some((_, node)) = furthest else { return };
        atoll_base::cov_mark!("a leader that is no voter any more resigned");
        // Send the commit index first, so that the followers know the change is complete.
        self.heartbeat(t);
        self.send(t, node, Body::TimeoutNow);
        self.become_follower(t, self.term, None);
    }
}
