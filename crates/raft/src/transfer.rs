//! Leadership transfer (thesis 3.10): refuse proposals, bring the target up to date, then make it
//! campaign. Aborted after one election timeout, or later if the disks are slow.
//!
//! Priorities use the same mechanism: the leader transfers to a caught-up voter with a higher
//! priority, so that voter never has to disrupt it. A voter that is a round trip behind counts as
//! caught up.

use std::collections::BTreeSet;

use atoll_base::{LogIndex, NodeId, Role, Time};

use crate::core::{CoreRole, RaftCore, StepContext};
use crate::election::Cause;
use crate::message::Body;
use crate::progress::SendState;
use crate::state::Transfer;

/// After a transfer has timed out, a voter that is behind gets no other for 16 election timeouts.
/// That doubles with each further one, up to 512.
const BACKOFF_DOUBLINGS_MAX: u32 = 6;
/// The election timeouts for which [`RaftCore::is_transfer_paused`] holds.
const PAUSE_TIMEOUTS: u32 = 4;

impl RaftCore {
    /// Whether a leadership transfer is in progress.
    #[must_use]
    pub fn is_transferring(&self) -> bool {
        self.transfer.is_some()
    }

    /// Whether a transfer to `target` has just timed out again. A driver that repeats transfers must
    /// wait for that long, because the leader refuses proposals during each.
    #[must_use]
    pub fn is_transfer_paused(&self, target: NodeId, now: Time) -> bool {
        self.handover.paused.is_some_and(|(node, end)| node == target && now < end)
    }

    /// Ranks these nodes below all others as leaders, whatever their priorities, until the next
    /// call. This is not replicated: give all members the same nodes, and wake a quiesced leader.
    pub fn avoid_as_leaders(&mut self, nodes: BTreeSet<NodeId>) {
        self.avoided = nodes;
    }

    /// The nodes given to [`Self::avoid_as_leaders`].
    #[must_use]
    pub fn avoided_as_leaders(&self) -> &BTreeSet<NodeId> {
        &self.avoided
    }

    /// Leadership moves to the voter for which this is highest.
    pub(crate) fn rank(&self, node: NodeId) -> impl Ord + use<> {
        let priority = self.membership().priority(node);
        (!self.has_slow_disk(node), !self.avoided.contains(&node), priority)
    }

    /// Whether this leader should hand over to `node` once that has caught up.
    pub(crate) fn is_better_leader(&self, node: NodeId) -> bool {
        self.membership().members.get(&node) == Some(&Role::Voter)
            && !self.has_slow_disk(node)
            && self.rank(node) > self.rank(self.config.id)
    }

    pub(crate) fn on_transfer(&mut self, t: &mut StepContext<'_>, target: NodeId) {
        let able = self.membership().members.get(&target) == Some(&Role::Voter)
            && !self.is_out_of_sync(target);
        if self.role != CoreRole::Leader || self.transfer.is_some() || !able {
            return;
        }
        let Some(at) = self.follower(target) else { return };
        self.wake(t);
        let deadline = t.now.after(self.config.election_timeout_min);
        self.transfer = Some(Transfer { target, began: t.now, deadline, sent_timeout_now: false });
        self.counters.transfers += 1;
        self.send_appends(t, at);
        self.transfer_if_ready(t);
    }

    /// Sends `TimeoutNow` once the target has the whole log.
    pub(crate) fn transfer_if_ready(&mut self, t: &mut StepContext<'_>) {
        let Some(transfer) = &mut self.transfer else { return };
        let target = transfer.target;
        let found = self.progress.binary_search_by_key(&target, |(n, _)| *n);
        let ready = found.is_ok_and(|at| self.progress[at].1.matched == self.log.last());
        if ready && !transfer.sent_timeout_now {
            transfer.sent_timeout_now = true;
            self.reads.lose_lease();
            self.send(t, target, Body::TimeoutNow);
        }
    }

    pub(crate) fn on_transfer_deadline(&mut self, t: &mut StepContext<'_>) {
        let allowed = self.config.election_timeout_min.saturating_add(self.disk_wait());
        if let Some(transfer) = &mut self.transfer
            && transfer.deadline <= t.now
            && t.now.since(transfer.began) < allowed
        {
            transfer.deadline = t.now.after(self.config.heartbeat_interval);
        }
        if let Some(Transfer { target, sent_timeout_now, .. }) =
            self.transfer.take_if(|it| it.deadline <= t.now)
        {
            atoll_base::cov_mark!("a transfer of leadership took too long");
            self.counters.transfers_timed_out += 1;
            let is_repeated = !self.handover.failed.insert(target);
            self.handover.declined_by = (is_repeated && sent_timeout_now).then_some(target);
            let pause_end = t.now.after(self.config.election_timeout_min * PAUSE_TIMEOUTS);
            self.handover.paused = is_repeated.then_some((target, pause_end));
            // Each attempt refuses proposals for an election timeout.
            self.handover.failures = (self.handover.failures + 1).min(BACKOFF_DOUBLINGS_MAX);
            let pause = self.config.election_timeout_min * (8 << self.handover.failures);
            self.handover.strict_until = t.now.after(pause);
        }
    }

    pub(crate) fn on_timeout_now(&mut self, t: &mut StepContext<'_>, from: NodeId) {
        if self.role != CoreRole::Follower || self.leader != Some(from) {
            return;
        }
        if self.config.primary_backup {
            self.on_transfer_request(t);
        } else if self.can_lead() {
            atoll_base::cov_mark!("a transfer target campaigned");
            self.campaign(t, Cause::Transfer);
        }
    }

    /// Transfers leadership to the caught-up voter with the highest rank above the leader's.
    pub(crate) fn transfer_by_priority(&mut self, t: &mut StepContext<'_>) {
        let membership = self.membership();
        // A leader whose disk hangs may never commit again.
        let is_urgent = self.has_slow_disk(self.config.id);
        let is_settled = !membership.is_joint() && self.commit >= self.term_start;
        if membership.priorities.is_empty() && self.avoided.is_empty() && !is_urgent
            || self.transfer.is_some()
            || t.now < self.handover.after
            || !is_settled && !is_urgent
        {
            return;
        }
        let recent_commit = self.recent_commit(t.now);
        let has_failed =
            |node| t.now < self.handover.strict_until && self.handover.failed.contains(node);
        let has_fault = is_urgent || self.avoided.contains(&self.config.id);
        let skipped =
            self.handover.declined_by.as_ref().filter(|node| !has_fault && has_failed(*node));
        let recent = self.config.heartbeat_interval * 2;
        let ready = self.progress.iter().filter(|(node, p)| {
            self.is_better_leader(*node)
                && Some(node) != skipped
                && p.state == SendState::Replicate
                && p.recovery_target.is_none()
                && !self.is_out_of_sync(*node)
                && p.matched >= if has_failed(node) { self.commit } else { recent_commit }
                && t.now < p.last_contact.after(recent)
        });
        let best = ready.max_by_key(|(node, _)| self.rank(*node)).map(|(node, _)| *node);
        if let Some(target) = best {
            atoll_base::cov_mark!("leadership went to the preferred leader");
            let pause = self.config.election_timeout_min * if is_urgent { 2 } else { 4 };
            self.handover.after = t.now.after(pause);
            self.on_transfer(t, target);
        }
    }

    /// The commit index of a recent heartbeat. Under continuous writes a distant follower never has
    /// the current one. One that has this one can catch up before the deadline of a transfer.
    fn recent_commit(&mut self, now: Time) -> LogIndex {
        let age_max = self.config.election_timeout_min / 2;
        self.handover.mark.take_if(|(at, _)| now.since(*at) > age_max);
        self.handover.mark.get_or_insert((now, self.commit)).1
    }
}
