//! Applies committed entries to the state machine, and passes on its output.

use std::sync::Arc;
use std::time::Duration;

use atoll_api::{Event, EventKind};
use atoll_base::{Entry, EntryKind, Revision, ShardId, Term};
use atoll_cluster::CallerId;
use atoll_raft::Input;
use atoll_state_machine::{Applied, MachineError, StateMachine};

use super::damage;
use super::replica::{Replica, ReplicaState};
use super::state::is_blank;
use super::writes::hold_replies;
use crate::error_text::text_of;
use crate::flow_control::POLL_INTERVAL;
use crate::knobs;
use crate::offload::{Outcome, TaskState};
use crate::records;
use crate::turn::TurnContext;

/// Its last batch counts too, if that was at most this long before the buffer became full.
const LATELY: Duration = Duration::from_secs(1);

/// What a state machine was like before a batch.
#[derive(Clone, Copy)]
pub(super) struct BeforeBatch {
    term: Term,
    revision: Revision,
    oldest: Revision,
}

impl BeforeBatch {
    pub(super) fn of(state: &StateMachine) -> Self {
        Self {
            term: state.applied_term(),
            revision: state.revision(),
            oldest: state.compact_revision(),
        }
    }
}

impl Replica {
    /// Applies committed entries within the turn's budget. Returns whether more remain.
    pub(crate) fn apply(&mut self, turn: &mut TurnContext) -> bool {
        self.reshaping.retry_at.take_if(|at| *at <= turn.now);
        self.apply_at = self.read_retry_at.filter(|at| turn.now < *at);
        let is_witness = matches!(self.condition, ReplicaState::Witness);
        if self.applied >= self.commit || self.state_machine().is_none() && !is_witness {
            return false;
        }
        if self.awaits_task() || self.apply_at.is_some() || self.delays_apply(self.commit, turn.now)
        {
            return false;
        }
        let mut budget = turn.config.limits.apply_bytes_per_turn;
        let full_since =
            turn.flows.paused_since(turn.now).filter(|_| self.shard() != ShardId::SYSTEM);
        if full_since.is_none_or(|since| since > self.written_at.after(LATELY)) {
            self.written_lately = 0;
        }
        if self.written_lately >= knobs::written_while_full_max() {
            atoll_base::cov_mark!("a replica waited for space in the write buffer");
            (self.apply_at, self.paused_through) =
                (Some(turn.now.after(POLL_INTERVAL)), self.commit);
            return false;
        }
        if full_since.is_some() {
            budget = budget.min(knobs::written_while_full_max());
        }
        let mut entries = Vec::new();
        if let Err(e) = self.group.committed(self.applied.next(), self.commit, budget, &mut entries)
        {
            self.damaged(format!("committed entries can't be read: {e}"), turn);
            return false;
        }
        turn.scrubs.cut_at_marker(self.shard(), &mut entries);
        let absorbed = self.gate_absorb(&mut entries, turn);
        if entries.is_empty() {
            return false;
        }
        let has_waited = self.read_retry_at.is_some();
        if is_witness {
            self.read_retry_at = None;
            self.witness_entries(&entries, turn);
        } else if let Some(blank) = entries.iter().find(|entry| is_blank(entry)) {
            self.give_up_data(blank.index, turn);
            return false;
        } else if let Err(e) = self.apply_entries(&entries, absorbed.is_some(), turn) {
            let reason = format!("committed entries can't be applied: {}", text_of(&e));
            match absorbed {
                // The damage may be in the other shard's state, and says nothing about this log.
                Some(_) => self.state_lost(reason, turn),
                None => self.damaged(reason, turn),
            }
            return false;
        }
        if self.awaits_task() {
            return false;
        }
        if self.read_retry_at.is_some() != has_waited {
            self.follow_faults(turn);
        }
        if self.read_retry_at.is_some() {
            self.apply_at = self.read_retry_at;
            return false;
        }
        if let Some(op) = absorbed {
            self.on_absorbed(op, turn);
        }
        self.persist_for_merge(turn);
        self.step(Input::Applied(self.applied), turn);
        self.applied < self.commit
    }

    /// Leaves entries for the next turn once the batch has visited too much, unless it `absorbs` a
    /// shard, which is prepared for this turn.
    fn apply_entries(
        &mut self,
        entries: &[Entry],
        absorbs: bool,
        turn: &mut TurnContext,
    ) -> Result<(), MachineError> {
        let rows_max = match self.task.take() {
            Some(TaskState::Done(Outcome::Applied(copy))) => {
                return self.finish_large_entry(&entries[0], *copy, turn);
            }
            Some(_failed) => None,
            None => self.inline_rows_max(turn),
        };
        let gives_up_values = self.may_give_up_values();
        let shard = self.shard();
        let term = self.group.core().term();
        let members_since = self.group.core().membership_index();
        let ReplicaState::Serving(state_machine) = &mut self.condition else { return Ok(()) };
        let engine = turn.engine.clone();
        let before = BeforeBatch::of(state_machine);
        let mut batch = Arc::make_mut(state_machine).begin(engine.as_ref());
        if gives_up_values {
            batch.give_up_damaged_values();
            self.skipped.leave_out_of(&mut batch);
        }
        let (mut deleters, mut membership) = (Vec::new(), None);
        for entry in entries {
            if gives_up_values && Some(entry.term) != self.led {
                damage::mark_earlier_term(&mut batch, entry.index, members_since);
            }
            let mut replies = Vec::new();
            match batch.apply_within(entry, rows_max, &mut replies) {
                Err(error) if error.is_failed_read() && !absorbs => {
                    let work = batch.into_failed_work();
                    return self.retry_apply(entry, replies.len(), work, &error, turn);
                }
                Err(error) => return Err(error),
                Ok(true) => {}
                // The task can read the earlier entries' changes only once they are in the engine.
                Ok(false) if batch.applied() > self.applied => break,
                Ok(false) => {
                    turn.apply_cost += batch.cost();
                    turn.applied.append(batch.finish()?.writes);
                    self.start_large_entry(entry.clone(), turn);
                    return Ok(());
                }
            }
            let has_refused =
                self.skipped.on_replies(shard, entry, &mut replies, (term, self.persisted), turn);
            let callers = self.writes.applied(entry.term, entry.index, turn);
            deleters.extend(hold_replies(callers, replies, &mut self.timers.lock_waiters, turn));
            if entry.kind == EntryKind::Membership {
                membership = Some(&entry.payload);
            }
            // A later command that meets the damage would drop this entry's progress too.
            if (has_refused || batch.has_visited_enough()) && !absorbs {
                break;
            }
        }
        self.read_retry_at = None;
        self.skipped.on_applied(batch.applied(), turn.now);
        if let Some(membership) = membership {
            records::put_membership(&mut turn.applied, self.descriptor.shard, membership);
        }
        turn.apply_cost += batch.cost();
        let output = batch.finish()?;
        self.on_applied(before, output, &deleters, turn)
    }

    /// Passes on the output of a batch that the state machine has finished.
    pub(super) fn on_applied(
        &mut self,
        BeforeBatch { term, revision, oldest }: BeforeBatch,
        Applied { writes, events, effects, splits, has_replaced_lost_value }: Applied,
        deleters: &[CallerId],
        turn: &mut TurnContext,
    ) -> Result<(), MachineError> {
        let ReplicaState::Serving(state_machine) = &self.condition else { return Ok(()) };
        if has_replaced_lost_value {
            // The events lack its size, so the keys are counted again.
            self.size = None;
        }
        let applied = state_machine.applied();
        let is_reshaped = state_machine.shape_index() > self.applied;
        self.reads.paged.on_compacted(&(oldest..state_machine.compact_revision()), &*turn.engine);
        self.timers.hold(effects);
        self.written_lately += writes.byte_size() * turn.config.limits.write_weight;
        self.written_at = turn.now;
        if !deleters.is_empty() {
            let deletes = events.iter().filter(|it| it.kind == EventKind::Delete);
            let share = deletes.map(Event::cost).sum::<u64>() / deleters.len() as u64;
            for caller in deleters {
                turn.flows.charge(self.descriptor.shard, *caller, share, turn.now);
            }
        }
        turn.applied.append(writes);
        if let Some(count) = &mut self.size {
            count.on_applied(&events);
        }
        if self.descriptor.shard == ShardId::SYSTEM {
            turn.catalog.extend(events.iter().cloned());
            if let Some(catalog) = self.catalog.as_mut().filter(|it| it.revision() == revision) {
                // Every view skips an unreadable record.
                events.iter().for_each(|event| drop(catalog.apply(event)));
                catalog.advance(state_machine.revision());
            }
        }
        self.reads.queues.on_applied(&events, turn.now);
        self.watches.hold(events);
        if state_machine.applied_term().recoveries() > term.recoveries() {
            // A forced recovery compacted all history: running watches must see that too.
            self.watches.reset(state_machine.revision());
        }
        if is_reshaped {
            self.on_reshaped(turn);
        }
        for split in splits {
            self.on_split(split, turn)?;
        }
        self.applied = applied;
        Ok(())
    }
}
