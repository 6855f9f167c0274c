//! Recovery of replicas that lost entries they may have acknowledged (known failures T14, T20).
//!
//! Raft's safety assumes that a voter still has every entry it acknowledged. Disk corruption breaks
//! this assumption, and a replica with *log loss* does not even know what it acknowledged. If its
//! term and vote are intact, it still participates while it recovers:
//!
//! - *Acknowledgements carry a log generation.* Each loss increments it, durably before its first
//!   use. When a leader sees a newer generation, it discards the acknowledgements of older ones,
//!   including those in flight. If the generation was lost too, the leader sends the one it knows,
//!   and the replica continues with the next.
//! - *New acknowledgements count.* The replica installs a snapshot of the leader's applied state
//!   and then receives appends as usual. So a group of two, which can't commit without it, makes
//!   progress.
//! - *Its vote covers the term, but not the log.* The vote still prevents a second leader in the
//!   term. But the candidate also needs enough intact voters to intersect every majority
//!   ([`quorum::tally`](crate::quorum::tally)).
//! - *Recovery ends* when its durable log matches the current leader's up to the *recovery target*:
//!   that leader's last index when it learned of the loss. The replica signals this by
//!   acknowledging the target, but only after persisting the end of its recovery, because the
//!   leader may then promote it and depend on its vote.
//!
//! # Safety argument
//! Let `e` be an entry of term `t` that is committed, or will be by acknowledgements in flight, and
//! let `C` win a later term. A majority `Q` acknowledged `e`, and some intact voter `V` in `Q`
//! voted for `C`. If `V` acknowledged `e` in its current generation, it has `e` and compared logs,
//! so `C` has `e`, as in the paper. Otherwise `V` has since recovered under a leader `L` of term
//! `t` or later (terms survive the loss, and messages of earlier terms are ignored). `L` had `e`
//! when it learned of the loss: it either sent `e` itself, or was elected after `t` and has `e` by
//! induction. So `V` has `e` in this case too. RAFT-1 depends only on votes, which are intact.
//!
//! If the vote may be lost as well ([`LogLoss::Votes`]), the replica does not vote during recovery,
//! nor in the term in which it recovers. `rebuild_check` ensures that it did not vote in a later
//! one.
//!
//! The rule can't be weakened: without such a `V`, none of the candidate's voters may have a
//! committed entry. The group then waits for an intact replica to return.

use atoll_base::{LogIndex, NodeId, Role};

use crate::config::injected_bug;
use crate::core::{RaftCore, StepContext};
use crate::message::Body;
use crate::progress::SendState;
use crate::quorum::{LogLoss, VoteDecision};
use crate::state::{RecoveryProgress, StateHealth};

impl RaftCore {
    /// Whether this replica may lack entries that it acknowledged. Until it has them again, it does
    /// not lead, and its votes don't vouch for a candidate's log.
    #[must_use]
    pub fn is_recovering(&self) -> bool {
        self.log_loss != LogLoss::None
    }

    /// What was lost, while [`RaftCore::is_recovering`].
    #[must_use]
    pub fn log_loss(&self) -> LogLoss {
        self.log_loss
    }

    /// How often this replica lost entries that it may have acknowledged.
    #[must_use]
    pub fn log_generation(&self) -> u64 {
        self.log_generation
    }

    /// Whether this replica may campaign: a data voter that is neither recovering nor installing a
    /// snapshot. A voter whose removal is uncommitted still may, because it can be the only one
    /// with the longest log (thesis 4.2.2).
    #[must_use]
    pub fn can_lead(&self) -> bool {
        if self.config.primary_backup {
            return self.can_take_over();
        }
        let id = self.config.id;
        let in_doubt = self.history.index() > self.commit;
        !self.is_recovering()
            && (self.has_state() || self.interim)
            && (self.membership().can_lead(id)
                || in_doubt && self.history.previous().is_some_and(|m| m.can_lead(id)))
    }

    /// Whether the state machine is intact: neither lost nor being replaced.
    pub(crate) fn has_state(&self) -> bool {
        !self.log_is_lost && self.state == StateHealth::Intact
    }

    /// Whether this replica can serve reads: it has its state and is not a witness.
    pub(crate) fn has_data(&self) -> bool {
        self.has_state() && self.membership().role(self.config.id) != Some(Role::Witness)
    }

    pub(crate) fn ballot(&self, granted: bool) -> VoteDecision {
        let has_loss = self.is_recovering() && !injected_bug!(self.config, VoteIgnoresLogLoss);
        match (granted, has_loss) {
            (false, _) => VoteDecision::Refused,
            (true, false) => VoteDecision::Granted,
            (true, true) => VoteDecision::GrantedTermOnly,
        }
    }

    /// Marks the log as lost, starts a new log generation and steps down.
    pub(crate) fn become_damaged(&mut self, t: &mut StepContext<'_>, lost: LogLoss) {
        self.log_loss = self.log_loss.max(lost).max(LogLoss::Entries);
        if self.log_is_lost {
            return;
        }
        self.log_is_lost = true;
        self.begin_log_generation();
        self.become_follower(t, self.term, None);
    }

    /// Takes the commit index of a heartbeat, which is at most what this replica has acknowledged
    /// in this term. If it can't have acknowledged that much, its disk has lost its latest writes.
    pub(crate) fn check_acknowledged(&mut self, commit: LogIndex) {
        self.recovery.counted = self.recovery.counted.max(commit);
        let possible = if self.term > self.stored_term { self.verified } else { self.log.last() };
        if commit > possible {
            self.on_acknowledgement_forgotten();
        }
    }

    /// Starts a recovery that keeps the state and the rest of the log. Without a new generation,
    /// the leader would never send the missing entries again.
    pub(crate) fn on_acknowledgement_forgotten(&mut self) {
        // During a recovery, the leader may still count the acknowledgements from before the loss.
        // That ends with its recovery target. After a restart, the disk may then have lost more.
        // A heartbeat that the target has overtaken only costs one needless recovery.
        let is_new_loss = !self.is_recovering()
            || self.recovery.recovery_target.is_some()
                && self.log_generation == self.stored_generation;
        if is_new_loss && !atoll_base::injected_bug!(LostWritesUnnoticed) {
            atoll_base::cov_mark!("a follower had forgotten an acknowledgement");
            self.log_loss = LogLoss::Votes;
            self.begin_log_generation();
        }
    }

    fn begin_log_generation(&mut self) {
        self.counters.log_corruptions += 1;
        self.recovery = RecoveryProgress::default();
        self.log_generation += 1;
        self.verified = LogIndex::ZERO;
        self.acknowledged = LogIndex::ZERO;
    }

    /// Whether this replica reports a loss to a leader that is up and has not accepted it yet.
    #[must_use]
    pub fn is_reporting_loss(&self) -> bool {
        self.awaits_recovery_target() && self.leader.is_some_and(|it| !self.down.contains(&it))
    }

    fn awaits_recovery_target(&self) -> bool {
        self.is_recovering() && self.recovery.recovery_target.is_none()
    }

    pub(crate) fn on_recover_to(
        &mut self,
        t: &mut StepContext<'_>,
        from: NodeId,
        log_generation: u64,
        to: LogIndex,
    ) {
        if !self.accept_leader(t, from) {
            return;
        }
        if to == LogIndex::ZERO {
            self.resync_generation(t, from, log_generation);
        } else if log_generation == self.log_generation && self.recovery.recovery_target.is_none() {
            // Every target for this generation is valid, and the first is the lowest.
            self.recovery.recovery_target = Some(to);
            // Earlier heartbeats may have counted an earlier generation.
            self.recovery.counted = LogIndex::ZERO;
            self.maybe_finish_recovery(t);
            self.send_withheld_acks(t);
        }
    }

    /// Handles the leader's report that it knows generation `known`. If that is newer, or is
    /// current but has acknowledged entries although the log is still lost, the counter was lost
    /// too. The replica then continues after `known`.
    fn resync_generation(&mut self, t: &mut StepContext<'_>, leader: NodeId, known: u64) {
        if known > self.log_generation || known == self.log_generation && self.log_is_lost {
            atoll_base::cov_mark!("a replica lost its log generation");
            self.log_generation = known + 1;
            self.recovery.recovery_target = None;
            if !self.report_loss(t, leader) && !self.is_recovering() {
                self.acknowledge(t, leader);
            }
        }
    }

    /// Ends the recovery once the target is matched and durable.
    pub(crate) fn maybe_finish_recovery(&mut self, t: &mut StepContext<'_>) {
        if !self.is_recovering() || self.log_is_lost {
            return;
        }
        let has = self.verified.min(self.durable());
        if self.recovery.recovery_target.is_some_and(|to| has >= to)
            || injected_bug!(self.config, RecoveredTooEarly)
        {
            atoll_base::cov_mark!("a replica recovered from log loss");
            if self.log_loss == LogLoss::Votes {
                // It may have voted in this term. A vote for itself refuses every candidate.
                self.vote.get_or_insert(self.config.id);
            }
            self.log_loss = LogLoss::None;
            self.send_withheld_acks(t);
        }
    }

    /// True when acknowledging `matched` would report recovery as complete before that is durably
    /// true.
    pub(crate) fn must_withhold_ack(&self, matched: LogIndex) -> bool {
        self.is_recovering() && self.recovery.recovery_target.is_none_or(|to| matched >= to)
    }

    fn send_withheld_acks(&mut self, t: &mut StepContext<'_>) {
        self.report_installed(t);
        self.acknowledge_written(t);
    }

    /// Reports a lost log or state to the leader; repeated with every heartbeat. Returns `true` if
    /// the replica must not respond to the heartbeat itself.
    pub(crate) fn report_loss(&mut self, t: &mut StepContext<'_>, leader: NodeId) -> bool {
        if self.log_is_lost || self.awaits_recovery_target() {
            let (log_generation, log_is_lost) = (self.log_generation, self.log_is_lost);
            let vote_is_lost = self.log_loss == LogLoss::Votes;
            self.send_after(
                t,
                leader,
                Body::EntriesLost { log_generation, log_is_lost, vote_is_lost },
            );
        }
        if self.state == StateHealth::Lost && !self.log_is_lost {
            let (index, installed, log_generation) = (LogIndex::ZERO, true, self.log_generation);
            self.send(t, leader, Body::SnapshotReply { index, installed, log_generation });
        }
        // Without its term it cannot confirm a leader that has not passed the rebuild check.
        let is_unchecked =
            self.log_loss == LogLoss::Votes && self.recovery.recovery_target.is_none();
        self.log_is_lost || self.state == StateHealth::Lost || is_unchecked
    }

    /// Handles a message while the log is lost: only votes and the rebuild are processed.
    pub(crate) fn on_message_without_log(
        &mut self,
        t: &mut StepContext<'_>,
        from: NodeId,
        body: Body,
    ) {
        match body {
            Body::Snapshot { index, term, membership } => {
                self.on_snapshot(t, from, index, term, membership);
            }
            Body::Append { .. } | Body::Heartbeat { .. } | Body::Quiesce { .. }
                if self.accept_leader(t, from) =>
            {
                self.report_loss(t, from);
            }
            Body::RecoverTo { log_generation, to } => {
                self.on_recover_to(t, from, log_generation, to)
            }
            Body::Vote { last_index, last_term, .. } => {
                self.on_vote(t, from, last_index, last_term);
            }
            _ => {}
        }
    }

    /// Sends the known generation to a follower that used an outdated one. Either its message was
    /// delayed, or it lost the counter.
    pub(crate) fn send_generation(&mut self, t: &mut StepContext<'_>, to: NodeId, known: u64) {
        if !atoll_base::injected_bug!(LivesNotTold) {
            self.send(t, to, Body::RecoverTo { log_generation: known, to: LogIndex::ZERO });
        }
    }

    /// Handles a follower's report of log loss: sends the recovery target, then a snapshot or
    /// appends.
    pub(crate) fn on_entries_lost(
        &mut self,
        t: &mut StepContext<'_>,
        from: NodeId,
        log_generation: u64,
        log_is_lost: bool,
        lost: LogLoss,
    ) {
        let Some(at) = self.follower(from) else { return };
        let last = self.log.last();
        let progress = &mut self.progress[at].1;
        progress.last_contact = t.now;
        let known = progress.log_generation;
        if log_generation < known
            || log_generation == known && log_is_lost && progress.matched > LogIndex::ZERO
        {
            return self.send_generation(t, from, known);
        }
        atoll_base::cov_mark!("a follower reported lost entries");
        progress.observe_generation(log_generation, last);
        if !self.may_rebuild(t, at, lost) {
            return;
        }
        self.progress[at].1.recovery_target.get_or_insert(last);
        self.send(t, from, Body::RecoverTo { log_generation, to: last });
        let progress = &mut self.progress[at].1;
        if !log_is_lost {
            return self.send_appends(t, at);
        }
        progress.clear_stateless();
        // The follower repeats its report often: offer at most one snapshot per heartbeat.
        let waits = progress.state == SendState::Probe { waiting: true };
        if progress.state != SendState::Snapshot && (!waits || t.now >= progress.probe_at) {
            self.want_snapshot(t, at);
        }
    }
}
