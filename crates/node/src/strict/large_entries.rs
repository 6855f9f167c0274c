//! Applies an entry that visits many rows on another thread (`offload`).

use std::sync::Arc;
use std::time::Duration;

use atoll_base::{Entry, ShardId};
use atoll_state_machine::{MachineError, StateMachine};

use super::apply::BeforeBatch;
use super::damage;
use super::replica::{Replica, ReplicaState};
use super::writes::hold_replies;
use crate::offload::{AppliedCopy, Outcome, TaskState};
use crate::turn::TurnContext;

/// The time that clients get to repeat the keepalives that a large split or merge has held up.
const TIMER_GRACE: Duration = Duration::from_millis(500);

impl Replica {
    pub(crate) fn awaits_task(&self) -> bool {
        self.task.as_ref().is_some_and(TaskState::is_running)
    }

    /// The rows above which an entry goes to another thread. The catalog's entries are small, and a
    /// replica that has met damage needs each error (OFFLOAD-3).
    pub(super) fn inline_rows_max(&self, turn: &TurnContext) -> Option<u64> {
        let is_intact = self.read_retry_at.is_none() && self.skipped.is_empty();
        (is_intact && self.shard() != ShardId::SYSTEM).then_some(turn.config.limits.inline_rows_max)
    }

    pub(super) fn start_large_entry(&mut self, entry: Entry, turn: &mut TurnContext) {
        let ReplicaState::Serving(original) = &self.condition else { return };
        let original = Arc::clone(original);
        let is_replayed = self.may_give_up_values() && Some(entry.term) != self.led();
        let members_since = self.group.core().membership_index();
        // A prepared batch is flushed at once, before the history of a delete could be dropped.
        let has_space = turn.disk_full.is_none();
        self.writes.ranges_wait_for.get_or_insert(self.group.last_index());
        self.task = Some(turn.tasks.start(self.shard(), move |engine| {
            let mut state_machine = StateMachine::clone(&original);
            drop(original);
            let (mut batch, mut replies) = (state_machine.begin(engine), Vec::new());
            if is_replayed {
                damage::mark_earlier_term(&mut batch, entry.index, members_since);
            }
            batch.apply(&entry, &mut replies)?;
            let mut applied = batch.finish()?;
            if has_space {
                engine.prepare(&mut applied.writes);
            }
            Ok(Outcome::Applied(Box::new(AppliedCopy { state_machine, replies, applied })))
        }));
    }

    /// Has the entry applied anew, because a damaged value may now be treated in another way.
    pub(super) fn restart_large_entry(&mut self) {
        if self.state_machine().is_some() {
            self.task = None;
        }
    }

    /// Answers keepalives during a large entry, or else keeps their leases from expiring.
    ///
    /// A keepalive need not wait for this leader's entries, since none of them is acknowledged yet. But
    /// it waits for a split or merge, after which another leader may run the timer of its lease.
    pub(super) fn keep_leases_during_large_entry(&mut self, turn: &mut TurnContext) {
        let has_timers = self.leads() && self.timers.term == self.led();
        let (Some(_), ReplicaState::Serving(state_machine), true) =
            (&self.task, &self.condition, has_timers)
        else {
            return;
        };
        if self.has_inherited_entries() || self.is_pending(self.reshaping.proposed) {
            self.timers.paused_until = turn.now.after(TIMER_GRACE);
            self.paused_through = self.group.core().commit();
        } else {
            self.reads.serve_keepalives(
                &self.writes.revoking(),
                state_machine,
                &mut self.timers,
                turn,
            );
        }
    }

    /// Replaces the state machine with its copy, which has applied `entry`.
    pub(super) fn finish_large_entry(
        &mut self,
        entry: &Entry,
        copy: AppliedCopy,
        turn: &mut TurnContext,
    ) -> Result<(), MachineError> {
        let AppliedCopy { state_machine, mut replies, applied } = copy;
        assert_eq!(state_machine.applied(), entry.index, "OFFLOAD-2: the result is out of date");
        let (shard, term) = (self.shard(), self.group.core().term());
        let ReplicaState::Serving(current) = &mut self.condition else { return Ok(()) };
        atoll_base::cov_mark!("a large entry was applied on another thread");
        let before = BeforeBatch::of(current);
        turn.tasks.free(shard, std::mem::replace(current, Arc::new(state_machine)));
        self.skipped.on_replies(shard, entry, &mut replies, (term, self.persisted), turn);
        let callers = self.writes.applied(entry.term, entry.index, turn);
        let deleters = hold_replies(callers, replies, &mut self.timers.lock_waiters, turn);
        self.on_applied(before, applied, &deleters, turn)
    }
}
