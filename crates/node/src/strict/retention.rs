//! What a leader proposes so that its shard does not grow with age: compaction of history beyond
//! its limits, and the entries that collect it. It also reports fencing marks for a sweep.

use std::time::Duration;

use atoll_api::{BatchWriter, HistoryOp, Op};
use atoll_base::{Failure, Feature, LogIndex, Revision, Time, Timestamp, injected_bug};
use atoll_state_machine::{OwnWork, StateMachine};

use super::history_limits::HistoryPolicy;
use super::replica::{Replica, ReplicaState};
use crate::knobs;
use crate::turn::{TurnContext, wake_for};

/// How soon a leader looks again at history that is too old but could not be compacted.
const AGE_PAUSE: Duration = Duration::from_millis(250);

impl Replica {
    /// Called after each turn's apply.
    pub(crate) fn run_retention(&mut self, turn: &mut TurnContext) {
        self.retention.wake_at = None;
        let is_open = self.state_machine().is_some_and(|it| !it.is_closed());
        if self.leads() && is_open {
            let holds_end = self.follow_holds(turn);
            let dates = self.check_dates(turn);
            let paused_until = self.skipped.paused_until(OwnWork::History, turn.now);
            // Any entry would make a barrier fail.
            let paused_until = paused_until.max(self.writes.pauses.until());
            let history_expiry = paused_until.or_else(|| self.trim_history(turn));
            let (marks, correction) = (self.report_marks(turn), self.correct_time(turn));
            self.retention.wake_at =
                Time::earliest([holds_end, dates, history_expiry, marks, correction]);
            if paused_until.is_none() {
                self.collect_history(turn);
            }
        } else if is_open {
            self.correct_time(turn);
        }
    }

    /// Tells later leaders of a hold that is about to be granted. Returns the entry to wait for.
    pub(crate) fn announce_hold(&mut self, turn: &mut TurnContext) -> Result<LogIndex, Failure> {
        let noted = self.note_holds(true, turn);
        // A backup must begin even if the log takes no more entries.
        if turn.disk_full.is_some() || turn.check_not_stalled(&self.descriptor).is_err() {
            return Ok(LogIndex::ZERO);
        }
        let entry = noted.map(|()| self.retention.holds_noted)?;
        Ok(entry.filter(|_| self.is_pending(entry)).map_or(LogIndex::ZERO, |(_, index)| index))
    }

    /// Keeps the log's note on holds true. Returns when the next hold ends.
    fn follow_holds(&mut self, turn: &mut TurnContext) -> Option<Time> {
        let state_machine = self.state_machine()?;
        if !state_machine.may_have_holds() && Some(state_machine.applied_term()) == self.led() {
            self.timers.history.rule_out_unknown();
        }
        let next_end = self.timers.history.next_end(turn.now);
        // A merge that is in the log brings the holds of the other shard.
        let has_none = next_end.is_none() && !self.is_pending(self.reshaping.proposed);
        // A rejected proposal is repeated in a later turn.
        if self.timers.history.has_known(turn.now) {
            let _ = self.note_holds(true, turn);
        } else if has_none && self.state_machine()?.may_have_holds() && !self.reads.awaits_hold() {
            let _ = self.note_holds(false, turn);
        }
        next_end
    }

    fn note_holds(&mut self, has_holds: bool, turn: &mut TurnContext) -> Result<(), Failure> {
        let Some(state_machine) = self.state_machine() else { return Ok(()) };
        let has_rules = state_machine.rules_to_propose(Feature::HoldNotes.format()).is_none();
        // Unapplied entries of an earlier leader may take the note back.
        let is_current = Some(state_machine.applied_term()) == self.led();
        let is_noted = match self.is_pending(self.retention.holds_noted) {
            true => self.retention.has_noted_holds,
            false => has_rules && is_current && state_machine.may_have_holds(),
        };
        if is_noted != has_holds {
            let entry = self.propose_op(Op::History(HistoryOp::NoteHolds(has_holds)), turn)?;
            (self.retention.holds_noted, self.retention.has_noted_holds) = (Some(entry), has_holds);
        }
        Ok(())
    }

    /// Compacts the history that exceeds its limits. Returns when more may be too old.
    fn trim_history(&mut self, turn: &mut TurnContext) -> Option<Time> {
        let ReplicaState::Serving(state_machine) = &self.condition else { return None };
        let policy = HistoryPolicy::of(state_machine, self.descriptor.options, turn);
        // The next entry may show that the history is younger than its dates.
        let now = if self.is_date_check_due(turn) { Timestamp(0) } else { turn.expiry_time() };
        let trim = match self.has_full_member(turn) {
            true => policy.trim_for_space(now),
            false => policy.trim(now, || self.replacement_bytes()),
        };
        if trim.needs_size {
            turn.sizes_wanted.insert(self.shard());
        }
        let expiry =
            policy.limits.age.and_then(|_| state_machine.next_history_expiry(policy.limits));
        // History that is too old, but within the undo window, waits for that.
        let expiry = trim.next.or(expiry);
        let is_wanted = trim.revision.is_some_and(|it| it > state_machine.compact_revision());
        if let Some(wanted) = trim.revision.filter(|it| *it > state_machine.compact_revision())
            && !self.is_pending(self.retention.trim_proposed)
            && let revision = self.timers.history.limit(wanted, turn.now)
            && revision > state_machine.compact_revision()
        {
            atoll_base::cov_mark!("a leader trimmed history");
            let drops_all = self.writes.len() == 0 && self.leaves_large_values(revision, turn);
            let op = if drops_all { Op::DropHistory } else { Op::Compact { revision } };
            // A rejected proposal is repeated in a later turn.
            self.retention.trim_proposed = self.propose_op(op, turn).ok();
        }
        let expiry = expiry.map(|at| wake_for(at, turn).max(turn.now.after(AGE_PAUSE)));
        Time::earliest([expiry, self.timers.history.next_brief_end(turn.now).filter(|_| is_wanted)])
    }

    /// Lets a client's compaction of all history also remove what the last revision has deleted.
    pub(super) fn extend_queued_compaction(&mut self, turn: &TurnContext) {
        if let Some(&mut Op::Compact { revision }) = self.writes.only_queued()
            && self.leaves_large_values(revision, turn)
            && let Some(op) = self.writes.only_queued()
        {
            *op = Op::DropHistory;
        }
    }

    /// Whether a compaction to `revision` would keep much deleted data until the next write, and
    /// [`Op::DropHistory`] may take its place.
    fn leaves_large_values(&mut self, revision: Revision, turn: &TurnContext) -> bool {
        let ReplicaState::Serving(state_machine) = &self.condition else { return false };
        revision == state_machine.revision()
            && Some(state_machine.applied_term()) == self.led()
            && self.timers.history.limit(revision.next(), turn.now) > revision
            && state_machine
                .has_large_last_change(&*turn.engine.view(), knobs::last_change_bytes_max())
                .unwrap_or(false)
    }

    /// Every entry collects some compacted history, so a shard without writes needs empty ones.
    fn collect_history(&mut self, turn: &mut TurnContext) {
        let must_collect = self.state_machine().is_some_and(StateMachine::must_collect);
        if must_collect
            && self.applied == self.group.last_index()
            && !injected_bug!(IdleHistoryKept)
        {
            let empty = BatchWriter::new(turn.wall).finish();
            // A rejected proposal is repeated in a later turn.
            let _ = self.propose(vec![empty; knobs::collecting_entries()], turn);
        }
    }

    /// Asks for a sweep when the marks have grown by a quarter. Returns when to ask again anyway.
    fn report_marks(&mut self, turn: &mut TurnContext) -> Option<Time> {
        let (count, shard) = (self.state_machine()?.mark_count(), self.shard());
        let state = &mut self.retention;
        state.fewest_marks = state.fewest_marks.min(count);
        if count < knobs::swept_marks_min() {
            return None;
        }
        let has_grown =
            count >= state.fewest_marks + knobs::swept_marks_min().max(state.fewest_marks / 4);
        if has_grown || state.sweep_marks_at <= turn.now {
            (state.fewest_marks, state.sweep_marks_at) =
                (count, turn.now.after(knobs::mark_sweep_pause()));
            turn.marks_to_sweep.push(shard);
        }
        Some(state.sweep_marks_at)
    }
}
