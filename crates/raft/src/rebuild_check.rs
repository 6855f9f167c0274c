//! A leader rebuilds a replica that lost its term and vote only after proving that no later term
//! exists.
//!
//! The replica may have voted or acknowledged entries in a term that this leader has missed.
//! Rebuilt in the old term, it could vote a second time, and would help this leader to commit
//! against the winner. The proof must begin after the loss was reported:
//!
//! - For a voter, *every* other voter responds to a heartbeat in this term. A majority is not
//!   enough: the candidate that holds the lost vote may be the only replica that knows its term.
//! - For a member whose vote has not counted so far, a quorum does.
//! - In a primary-backup group, a compare-and-set of the in-sync record succeeds.

use atoll_base::{NodeId, Time};

use crate::core::{RaftCore, StepContext};
use crate::progress::RebuildCheck;
use crate::quorum::LogLoss;

impl RaftCore {
    /// Whether the follower at `at`, which reports a loss, may be rebuilt now. It repeats the
    /// report with every heartbeat.
    pub(crate) fn may_rebuild(
        &mut self,
        t: &mut StepContext<'_>,
        at: usize,
        lost: LogLoss,
    ) -> bool {
        if lost != LogLoss::Votes && !self.config.primary_backup {
            return true;
        }
        // A report after a pause may be a second loss that also reset the generation.
        let pause_max = self.config.election_timeout_min * 2;
        let (node, progress) = (self.progress[at].0, &self.progress[at].1);
        let known = progress.rebuild_check.filter(|it| {
            it.log_generation == progress.log_generation && t.now < it.reported_at.after(pause_max)
        });
        let mut check = known.unwrap_or_else(|| self.start_rebuild_check(t.now, at));
        check.reported_at = t.now;
        if !check.has_passed {
            self.progress[at].1.recovery_target = Some(self.log.last());
            check.has_passed = self.is_proved(node, &check);
        }
        self.progress[at].1.rebuild_check = Some(check);
        if known.is_none() && !check.has_passed {
            self.heartbeat(t);
        }
        // A snapshot from before a forced recovery would be discarded again.
        let applied = self.log.term(self.applied).unwrap_or_default();
        check.has_passed && applied.recoveries() == self.term.recoveries()
    }

    /// Whether a follower waits for this primary's next compare-and-set.
    pub(crate) fn has_unconfirmed_loss(&self) -> bool {
        let mut checks = self.progress.iter().filter_map(|(_, progress)| progress.rebuild_check);
        checks.any(|check| check.first > self.primary_backup.succeeded)
    }

    fn start_rebuild_check(&mut self, now: Time, at: usize) -> RebuildCheck {
        let (node, progress) = &self.progress[at];
        let first = match self.config.primary_backup {
            true => self.primary_backup.requests + 1,
            false => self.reads.next_round(),
        };
        let was_absent = self.history.at(self.term_start).is_some_and(|it| !it.contains(*node));
        RebuildCheck {
            log_generation: progress.log_generation,
            first,
            is_new_voter: was_absent && progress.round == 0 && progress.rebuild_check.is_none(),
            reported_at: now,
            has_passed: false,
        }
    }

    fn is_proved(&self, node: NodeId, check: &RebuildCheck) -> bool {
        if self.config.primary_backup {
            return self.primary_backup.succeeded >= check.first;
        }
        let membership = self.membership();
        let mut others =
            self.progress.iter().filter(|(n, _)| *n != node && membership.is_voter(*n));
        // A voter that lost its own term is no candidate, and does not respond to heartbeats.
        let all_responded = others.all(|(_, progress)| {
            progress.round >= check.first
                || progress.rebuild_check.is_some() && progress.recovery_target.is_some()
        });
        let never_counted = check.is_new_voter || !membership.is_voter(node);
        all_responded || never_counted && self.is_quorum_of(|it| it.round >= check.first)
    }
}
