//! Leader election: timers, pre-votes, votes and leader stickiness.
//!
//! After a randomized timeout without a leader, a replica requests pre-votes, which change no term
//! (thesis 9.6). Only with a quorum of those does it increment its term and request votes. A vote
//! is durable before it is sent, and a candidate's own vote before it counts.
//!
//! A replica in recent contact with a leader grants neither kind of vote (thesis 4.2.3), except
//! during a leadership transfer. Replicas that lost entries cast a weaker vote (`log_loss`).

use std::cmp::Reverse;
use std::time::Duration;

use atoll_base::{EntryKind, LogIndex, NodeId, Term, Time};
use bytes::Bytes;

use crate::config::injected_bug;
use crate::core::{CoreRole, RaftCore, StepContext};
use crate::message::{Body, Message};
use crate::quorum::{self, LogLoss, Tally, VoteDecision};
use crate::state::RecoveryProgress;

/// The first election timeout of a new group's preferred leader. It doubles with each attempt, up
/// to the normal timeout, because the other replicas may not exist yet.
const FIRST_TIMEOUT: Duration = Duration::from_millis(20);

/// Why a replica campaigns.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Cause {
    /// The election timer expired.
    Timeout,
    /// The leader sent `TimeoutNow`.
    Transfer,
}

impl RaftCore {
    pub(crate) fn on_tick(&mut self, t: &mut StepContext<'_>) {
        self.on_forward_timer(t);
        if self.role == CoreRole::Leader {
            self.on_transfer_deadline(t);
            self.send_omitted_messages(t);
            if self.heartbeat_deadline.is_some_and(|d| d <= t.now) {
                self.on_heartbeat_due(t);
            }
        } else if self.election_deadline.is_some_and(|d| d <= t.now) {
            self.pre_campaign(t);
        }
    }

    /// Becomes a follower in `term`. A higher term clears the vote.
    pub(crate) fn become_follower(
        &mut self,
        t: &mut StepContext<'_>,
        term: Term,
        leader: Option<NodeId>,
    ) {
        assert!(term >= self.term, "term {term} after {} (RAFT-7)", self.term);
        if term > self.term {
            self.term = term;
            self.vote = None;
            // These were relative to the log of the last term's leader.
            self.verified = LogIndex::ZERO;
            self.acknowledged = LogIndex::ZERO;
            self.recovery = RecoveryProgress::default();
            self.note_election_step(term, t.now);
        }
        if self.role == CoreRole::Leader {
            self.stop_leading(t, leader);
        }
        self.role = CoreRole::Follower;
        self.interim = false;
        self.votes.clear();
        self.vote_write = None;
        self.quiesced = false;
        self.follow(t, leader);
        self.restart_election_timer(t.now);
    }

    /// Sets the known leader. A change fails the reads that were forwarded to the previous one.
    pub(crate) fn follow(&mut self, t: &mut StepContext<'_>, leader: Option<NodeId>) {
        if leader.is_some() {
            self.election_step = None;
        }
        if self.leader != leader {
            self.leader = leader;
            self.fail_forwarded_reads(t);
        }
    }

    fn stop_leading(&mut self, t: &mut StepContext<'_>, leader: Option<NodeId>) {
        self.fail_reads(t, leader);
        self.wake_all(t);
        self.forget_backups();
        self.progress.clear();
        self.future_witnesses.clear();
        self.proposed.clear();
        self.proposed_bytes = 0;
        self.transfer = None;
        self.heartbeat_deadline = None;
        self.idle_beats = 0;
    }

    /// Leader stickiness: whether a leader may be alive, so that votes must be refused.
    pub(crate) fn is_protected(&self, now: Time) -> bool {
        let min = self.config.election_timeout_min;
        self.role == CoreRole::Leader
            || self.has_quiesced_leader()
            || now < self.protected_until
            || self.last_contact.is_some_and(|at| now < at.after(min))
    }

    pub(crate) fn on_campaign(&mut self, t: &mut StepContext<'_>) {
        let may_begin = matches!(self.role, CoreRole::Follower | CoreRole::PreCandidate);
        if may_begin && self.leader.is_none() && !self.config.primary_backup {
            self.pre_campaign(t);
        }
    }

    /// Becomes a pre-candidate and requests pre-votes.
    fn pre_campaign(&mut self, t: &mut StepContext<'_>) {
        if !self.can_lead() {
            self.election_deadline = None;
            return;
        }
        if self.config.primary_backup {
            return self.on_takeover_timer(t);
        }
        if self.vote_write.is_some() {
            // Its last campaign still waits for the disk. Each further one would raise its term, and
            // so depose the leader that the others elect meanwhile.
            return self.restart_election_timer(t.now);
        }
        // A vote needs two syncs in a row. If those take longer than the timeout, each election
        // would begin before the last one has ended, and none would succeed.
        if self.is_election_waiting_for_disks(t.now) {
            atoll_base::cov_mark!("an election got more time for slow disks");
            return self.restart_election_timer(t.now);
        }
        self.counters.pre_campaigns += 1;
        if injected_bug!(self.config, NoPreVote) {
            return self.campaign(t, Cause::Timeout);
        }
        self.enter(t, CoreRole::PreCandidate);
        self.votes.insert(self.config.id, VoteDecision::Granted);
        self.send_pre_votes(t, self.other_voters());
        self.count_pre_votes(t);
    }

    /// Takes the role of a candidate or pre-candidate, without a leader or votes.
    pub(crate) fn enter(&mut self, t: &mut StepContext<'_>, role: CoreRole) {
        self.role = role;
        self.quiesced = false;
        self.votes.clear();
        self.follow(t, None);
        self.restart_election_timer(t.now);
    }

    /// Asks `nodes` whether they would vote for this replica in the next term.
    pub(crate) fn send_pre_votes(
        &self,
        t: &mut StepContext<'_>,
        nodes: impl IntoIterator<Item = NodeId>,
    ) {
        let last_index = self.log.last();
        let last_term = self.log.last_term();
        for to in nodes {
            let message = self.message(to, Body::PreVote { last_index, last_term });
            t.out.messages.push(Message { term: self.term.next(), ..message });
        }
    }

    fn count_pre_votes(&mut self, t: &mut StepContext<'_>) {
        if self.config.primary_backup {
            return self.count_objections(t);
        }
        match quorum::tally(self.membership(), |n| self.votes.get(&n).copied()) {
            Tally::Won => self.campaign(t, Cause::Timeout),
            Tally::Lost => self.become_follower(t, self.term, None),
            Tally::Pending => {}
        }
    }

    /// Becomes a candidate in the next term and requests votes.
    pub(crate) fn campaign(&mut self, t: &mut StepContext<'_>, cause: Cause) {
        self.counters.campaigns += 1;
        self.term = self.term.next();
        self.vote = Some(self.config.id);
        self.verified = LogIndex::ZERO;
        self.acknowledged = LogIndex::ZERO;
        self.enter(t, CoreRole::Candidate);
        // Send the requests only when the vote and the entries that they advertise are durable.
        // Otherwise a restarted candidate could win with votes for a log that it has lost.
        self.vote_write = Some(self.open_write(t).id);
        let transfer = cause == Cause::Transfer;
        let last_index = self.log.last();
        let last_term = self.log.last_term();
        for to in self.other_voters() {
            self.send_after(t, to, Body::Vote { last_index, last_term, transfer });
        }
    }

    /// Counts the candidate's own vote once it is durable.
    pub(crate) fn own_vote_written(&mut self, t: &mut StepContext<'_>, write: u64) {
        if self.vote_write.is_some_and(|vote_write| vote_write <= write) {
            self.vote_write = None;
            self.note_election_step(self.term, t.now);
            self.votes.insert(self.config.id, VoteDecision::Granted);
            self.count_votes(t);
        }
    }

    pub(crate) fn on_pre_vote(
        &mut self,
        t: &mut StepContext<'_>,
        from: NodeId,
        term: Term,
        last_index: LogIndex,
        last_term: Term,
    ) {
        let is_term_open = term > self.term || (self.leader.is_none() && self.vote.is_none());
        // A replica that may have forgotten a vote gives none, so it promises none either.
        let could_vote = is_term_open && self.log_loss != LogLoss::Votes;
        let granted = match self.config.primary_backup {
            true => !self.objects_to_takeover(t.now),
            false => {
                could_vote && !self.is_protected(t.now) && self.is_up_to_date(last_index, last_term)
            }
        };
        let ballot = self.ballot(granted);
        let mut message = self.message(from, Body::PreVoteReply { ballot });
        if granted {
            // A grant names the term that was asked for. A refusal keeps this replica's term, from
            // which a sender that is behind learns it.
            message.term = term;
        } else if !is_term_open || self.is_protected(t.now) {
            atoll_base::cov_mark!("a pre-vote was refused to protect the leader or a vote");
        } else {
            atoll_base::cov_mark!("a pre-vote was refused to a log that is behind");
            self.on_candidate_behind();
        }
        if granted && !self.config.primary_backup {
            // The grant waits for the pending writes, because a replica whose disk hangs could not
            // vote. Its pre-vote would let a candidate that can't win raise the term again and
            // again, and so keep the others from campaigning.
            self.send_message_after(t, message);
            // Only the first request for a term counts as progress of the election. Its sender may
            // never receive a response, and would then repeat it for ever.
            if self.election_step.is_none_or(|(noted_term, _)| noted_term < term) {
                self.note_election_step(term, t.now);
            }
        } else {
            t.out.messages.push(message);
        }
        if granted && self.yields_to(from) {
            self.become_follower(t, self.term, None);
        }
    }

    /// Two pre-candidates whose requests cross would both campaign, and split the vote. Between
    /// regions that is common, so the one with the lower rank or else the larger id gives up.
    fn yields_to(&self, other: NodeId) -> bool {
        let rank = |node| (self.rank(node), Reverse(node));
        self.role == CoreRole::PreCandidate
            && !self.config.primary_backup
            && rank(other) > rank(self.config.id)
    }

    pub(crate) fn on_pre_vote_reply(
        &mut self,
        t: &mut StepContext<'_>,
        from: NodeId,
        term: Term,
        ballot: VoteDecision,
    ) {
        // A grant carries the next term, and a refusal the voter's own. Other terms belong to
        // earlier campaigns.
        let expected = if ballot.is_yes() { self.term.next() } else { self.term };
        if self.role == CoreRole::PreCandidate && term == expected {
            self.votes.entry(from).or_insert(ballot);
            self.count_pre_votes(t);
        }
    }

    pub(crate) fn on_vote(
        &mut self,
        t: &mut StepContext<'_>,
        from: NodeId,
        last_index: LogIndex,
        last_term: Term,
    ) {
        // A replica votes for one candidate in a term. Any two majorities share a replica, so two
        // candidates can't both win the term.
        let unbound = self.vote.is_none() && self.leader.is_none();
        let bound = self.vote.is_some_and(|v| v != from);
        let free =
            unbound || self.vote == Some(from) || injected_bug!(self.config, VoteTwice) && bound;
        let knows = self.log_loss != LogLoss::Votes;
        let granted = free && knows && self.is_up_to_date(last_index, last_term);
        let ballot = self.ballot(granted);
        if !granted {
            atoll_base::cov_mark!("a vote was refused");
            return self.send(t, from, Body::VoteReply { ballot });
        }
        if !self.has_state() {
            atoll_base::cov_mark!("a replica without state voted");
        }
        self.vote = Some(from);
        self.note_election_step(self.term, t.now);
        self.restart_election_timer(t.now);
        if injected_bug!(self.config, VoteBeforeDurable) {
            return self.send(t, from, Body::VoteReply { ballot });
        }
        self.send_after(t, from, Body::VoteReply { ballot });
    }

    pub(crate) fn on_vote_reply(
        &mut self,
        t: &mut StepContext<'_>,
        from: NodeId,
        ballot: VoteDecision,
    ) {
        if self.role == CoreRole::Candidate && !self.config.primary_backup {
            self.votes.entry(from).or_insert(ballot);
            self.count_votes(t);
        }
    }

    fn count_votes(&mut self, t: &mut StepContext<'_>) {
        match quorum::tally(self.membership(), |n| self.votes.get(&n).copied()) {
            Tally::Won => self.become_leader(t),
            Tally::Lost => {
                atoll_base::cov_mark!("an election was lost by its votes");
                self.become_follower(t, self.term, None);
            }
            Tally::Pending => {}
        }
    }

    /// Whether a candidate's log is at least as up-to-date as this one (paper 5.4.1). A recovering
    /// replica can't compare, and votes `GrantedTermOnly`.
    fn is_up_to_date(&self, last_index: LogIndex, last_term: Term) -> bool {
        injected_bug!(self.config, VoteForStaleLog)
            || self.is_recovering()
            || (last_term, last_index) >= (self.log.last_term(), self.log.last())
    }

    pub(crate) fn become_leader(&mut self, t: &mut StepContext<'_>) {
        assert_eq!(self.role, CoreRole::Candidate, "only a candidate is elected");
        self.counters.elections_won += 1;
        self.role = CoreRole::Leader;
        self.votes.clear();
        self.election_deadline = None;
        self.follow(t, Some(self.config.id));
        let last = self.log.last();
        self.sync_progress(t.now);
        self.term_start = last.next();
        self.reads.begin_term();
        self.coalescing.deferred = None;
        self.handover.after = t.now.after(self.config.election_timeout_min);
        self.handover.failed.clear();
        self.handover.failures = 0;
        self.handover.paused = None;
        self.heartbeat_deadline = Some(self.next_heartbeat(t.now));
        // Entries of earlier terms commit only through an entry of this term (thesis 3.6.2).
        self.append_own(t, EntryKind::Empty, vec![Bytes::new()], Vec::new());
    }

    fn other_voters(&self) -> Vec<NodeId> {
        let membership = self.membership();
        let mut nodes = membership.nodes();
        nodes.retain(|n| *n != self.config.id && membership.is_voter(*n));
        nodes
    }

    pub(crate) fn restart_election_timer(&mut self, now: Time) {
        self.timeout = self.election_timeout() + self.campaign_delay();
        self.election_deadline = self.can_lead().then(|| now.after(self.timeout));
    }

    /// A replica with a slow disk lets the others campaign first.
    pub(crate) fn campaign_delay(&self) -> Duration {
        match self.has_slow_disk(self.config.id) && self.role == CoreRole::Follower {
            true => self.config.election_timeout_min * 2,
            false => Duration::ZERO,
        }
    }

    /// Runs the election timer if and only if this replica may campaign.
    pub(crate) fn keep_election_timer(&mut self, now: Time) {
        let wanted = self.role != CoreRole::Leader && !self.quiesced && self.can_lead();
        if !wanted {
            self.election_deadline = None;
        } else if self.election_deadline.is_none() {
            self.restart_election_timer(now);
        }
    }

    /// Draws a timeout from `min..2 * min`. If priorities differ, the highest draws from the lower
    /// half and the rest from the upper. In term 0 the highest starts even earlier, since there is
    /// no leader to disrupt.
    fn election_timeout(&mut self) -> Duration {
        if self.config.primary_backup {
            return self.takeover_timeout();
        }
        let min = self.config.election_timeout_min;
        let half = min.as_nanos() as u64 / 2;
        let membership = self.membership();
        let mine = membership.priority(self.config.id);
        let priorities = || {
            let voters = membership.members.iter().filter(|(_, role)| role.votes());
            voters.map(|(node, _)| membership.priority(*node))
        };
        let highest = priorities().max().unwrap_or(0);
        let lowest = priorities().min().unwrap_or(0);
        let is_preferred = highest != lowest && mine == highest;
        let (from, to) = if highest == lowest {
            (0, 2 * half)
        } else if is_preferred {
            (0, half)
        } else {
            (half, 2 * half)
        };
        let drawn = min + Duration::from_nanos(self.rng.range(from, to));
        let starts_early = self.term == Term::ZERO && is_preferred;
        if !starts_early {
            return drawn;
        }
        let doublings = self.counters.pre_campaigns.min(10) as u32;
        drawn.min(FIRST_TIMEOUT * 2_u32.pow(doublings))
    }
}
