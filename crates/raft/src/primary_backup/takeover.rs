//! How an in-sync replica becomes the primary.
//!
//! Every replica in the record has all committed entries, so logs are not compared and no votes are
//! counted: the first compare-and-set wins. The pre-vote only keeps a backup with a bad link from
//! deposing a primary that the others still reach.

use std::time::Duration;

use atoll_base::{NodeId, Term, Time, cov_mark, injected_bug};

use crate::core::{CoreRole, RaftCore, StepContext};
use crate::quorum::VoteDecision;

/// Election timeouts of silence before a takeover, at least. A primary removes a silent backup
/// sooner, so it stays the primary when only the link between the two fails.
const TAKEOVER_TIMEOUTS: u32 = 3;

impl RaftCore {
    /// PRIMARY-1: a replica that lost entries is in the record without having them.
    pub(crate) fn can_take_over(&self) -> bool {
        !self.is_out_of_sync(self.config.id)
            && self.has_state()
            && (!self.is_recovering() || injected_bug!(DamagedTakesOver))
    }

    /// The time until the next step of a takeover.
    pub(crate) fn takeover_timeout(&mut self) -> Duration {
        let (id, min) = (self.config.id, self.config.election_timeout_min);
        if self.role != CoreRole::Follower {
            return self.config.heartbeat_interval;
        }
        let jitter = Duration::from_nanos(self.rng.below(min.as_nanos() as u64));
        let record = &self.primary_backup.record;
        let is_preferred = self.membership().priority(id) > 0 || record.nodes.len() == 1;
        // A new primary may learn of its appointment only after two syncs of its disk.
        let awaited = record.primary.filter(|it| !self.has_hanging_disk(*it));
        let sync_time = awaited.map(|it| self.sync_time(it).min(self.failure_timeout()));
        let silence = min * TAKEOVER_TIMEOUTS + sync_time.unwrap_or_default() * 2 + jitter;
        match record.primary {
            _ if self.leader.is_some() => silence,
            Some(primary) if primary == id => Duration::ZERO,
            None if is_preferred => Duration::ZERO,
            _ => silence,
        }
    }

    /// The connection to the primary broke. If the primary lives, it removes this backup first.
    pub(crate) fn on_primary_down(&mut self, now: Time) {
        self.quiesced = false;
        let soon = now.after(self.config.heartbeat_interval * 2 + self.campaign_delay());
        self.election_deadline = Some(self.election_deadline.map_or(soon, |at| at.min(soon)));
    }

    pub(crate) fn on_takeover_timer(&mut self, t: &mut StepContext<'_>) {
        if self.primary_backup.appointed.take() == Some(self.term)
            && self.role == CoreRole::Candidate
        {
            return self.become_leader(t);
        }
        let has_rival = self.primary_backup.record.primary.is_some_and(|it| it != self.config.id);
        if self.role != CoreRole::Follower || !has_rival {
            return self.request_takeover(t);
        }
        if self.awaits_new_primary(t.now) {
            return self.restart_election_timer(t.now);
        }
        self.counters.pre_campaigns += 1;
        self.enter(t, CoreRole::PreCandidate);
        self.send_pre_votes(t, self.others_in_sync());
        self.count_objections(t);
    }

    /// Whether the record may still be on its way to the new primary, because all disks are slow.
    fn awaits_new_primary(&self, now: Time) -> bool {
        let works = |node| !self.down.contains(&node) && !self.has_hanging_disk(node);
        self.is_election_waiting_for_disks(now)
            && self.primary_backup.record.primary.is_some_and(works)
    }

    /// Whether this replica is the primary or still reaches it.
    pub(crate) fn objects_to_takeover(&self, now: Time) -> bool {
        self.leader.is_some_and(|leader| !self.down.contains(&leader)) && self.is_protected(now)
    }

    /// One refusal ends the attempt. Replicas that do not respond before the timer do not count.
    pub(crate) fn count_objections(&mut self, t: &mut StepContext<'_>) {
        if self.votes.values().any(|vote| *vote == VoteDecision::Refused) {
            cov_mark!("a takeover was refused to protect the primary");
            return self.become_follower(t, self.term, None);
        }
        let is_done = |node| self.votes.contains_key(&node) || self.down.contains(&node);
        if self.others_in_sync().all(is_done) {
            self.request_takeover(t);
        }
    }

    /// The primary asks this backup to take over, and has given up its read lease.
    pub(crate) fn on_transfer_request(&mut self, t: &mut StepContext<'_>) {
        let deadline =
            t.now.after(self.config.election_timeout_min.saturating_add(self.disk_wait()));
        self.primary_backup.transfer = Some((self.term, deadline));
        self.resume_takeover(t);
    }

    /// Continues a transfer, which may have arrived before the record that allows it.
    pub(super) fn resume_takeover(&mut self, t: &mut StepContext<'_>) {
        if self.is_transfer_target(t.now) && self.can_lead() {
            self.request_takeover(t);
        } else if self.role != CoreRole::Follower {
            self.become_follower(t, self.term, None);
        } else if self.leader.is_none() {
            self.restart_election_timer(t.now);
        }
    }

    fn is_transfer_target(&self, now: Time) -> bool {
        self.primary_backup.transfer.is_some_and(|(term, end)| term == self.term && now < end)
    }

    fn request_takeover(&mut self, t: &mut StepContext<'_>) {
        self.enter(t, CoreRole::Candidate);
        let state = &self.primary_backup;
        let mut nodes = state.record.nodes.clone();
        let other_backups = nodes.len().saturating_sub(2);
        if let Some(old) = state.record.primary.filter(|it| *it != self.config.id)
            && nodes.len() > state.record.min_in_sync as usize
            && (!self.is_transfer_target(t.now) || self.is_too_slow(old, other_backups))
        {
            cov_mark!("a backup requested to replace its primary");
            nodes.remove(&old);
        }
        // A transfer must not repeat the request of an earlier takeover, which drops the primary.
        if let Some(pending) = state.pending.as_ref().filter(|it| it.record.term > self.term)
            && pending.record.nodes.is_superset(&nodes)
        {
            t.out.in_sync = Some(pending.record.clone());
            return;
        }
        self.counters.campaigns += 1;
        self.request_record(t, self.term.max(state.record.term).next(), nodes);
    }

    pub(super) fn become_primary(&mut self, t: &mut StepContext<'_>, term: Term) {
        // Every lease of an earlier primary began before this replica last responded to it.
        let is_given_up =
            self.primary_backup.transfer.take().is_some_and(|(of, _)| of.next() == term);
        let waits = self.config.lease_reads && !is_given_up && !injected_bug!(LeaseNotAwaited);
        let lease_end = self.last_contact.map(|at| at.after(self.config.election_timeout_min));
        let lease_end = lease_end.unwrap_or(Time::ZERO).max(self.protected_until);
        self.become_follower(t, term, None);
        (self.role, self.vote) = (CoreRole::Candidate, Some(self.config.id));
        if waits && t.now < lease_end {
            // Not even timers may start: the old primary still confirms keepalives.
            cov_mark!("a new primary waited for the old one's read lease");
            self.primary_backup.appointed = Some(term);
            self.election_deadline = Some(lease_end);
        } else {
            self.become_leader(t);
        }
    }

    fn others_in_sync(&self) -> impl Iterator<Item = NodeId> {
        self.primary_backup.record.nodes.iter().copied().filter(|node| *node != self.config.id)
    }
}
