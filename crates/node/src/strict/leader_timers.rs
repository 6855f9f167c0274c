//! Proposes the commands whose time has come on the leader: ends of leases, waits and deliveries.

use atoll_api::{BatchWriter, Command};
use atoll_base::Time;
use atoll_state_machine::OwnWork;

use super::replica::Replica;
use super::timers::{Due, RETRY_AFTER};
use crate::turn::{BATCH_PAUSE, TurnContext, wake_for};

impl Replica {
    /// Updates timers, waiters and observers after a leader change or an apply.
    pub(crate) fn follow_leases(&mut self, turn: &mut TurnContext) {
        let state_machine = match &self.condition {
            super::replica::ReplicaState::Serving(state_machine) => Some(&**state_machine),
            _ => None,
        };
        self.timers.follow(self.led(), self.applied, state_machine, turn);
    }

    /// Proposes due expiries, only in the term that started their timers (TIMER-1).
    pub(crate) fn propose_expiries(&mut self, turn: &mut TurnContext) {
        let Some(term) = self.led().filter(|term| self.timers.term == Some(*term)) else { return };
        let Some(state_machine) = self.state_machine() else { return };
        let mut all = self.timers.due(state_machine, turn.now);
        if all.contains(&Due::Clean)
            && (turn.stream_time() >= state_machine.stream_clock() || !turn.has_compared_clocks())
            && let Some(at) =
                state_machine.next_stream_cleaning().filter(|at| *at > turn.expiry_time())
        {
            // The timer was only for reading the wall clock, which may have been set.
            all.retain(|due| *due != Due::Clean);
            self.timers.rearm(&Due::Clean, Some(wake_for(at, turn)), turn.now);
        }
        if let Some(until) = self.skipped.paused_until(OwnWork::Streams, turn.now) {
            all.retain(|due| *due != Due::Clean);
            self.timers.rearm(&Due::Clean, Some(until), turn.now);
        }
        // A lease must not end while its keep-alive waits for this replica to apply entries.
        let behind = (self.applied < self.paused_through).then_some(Time::MAX);
        let until =
            behind.or(self.writes.held_until()).unwrap_or_default().max(self.timers.paused_until);
        if until > turn.now {
            // A snapshot of several shards waits for keys and streams that stand still. It may end
            // the delay early.
            let at = until.min(turn.now.after(BATCH_PAUSE));
            // Only a barrier fails by any entry, also by one that changes no key.
            let is_paused = self.writes.pauses.until().is_some();
            for due in all.extract_if(.., |due| is_paused || *due != Due::Clean) {
                self.timers.rearm(&due, Some(at), turn.now);
            }
        }
        let controls = self.control_commands(&mut all, turn);
        if all.is_empty() && controls.is_empty() {
            return;
        }
        let mut batch = BatchWriter::new(turn.wall);
        for due in &all {
            if let Some(op) = due.op(term) {
                self.note_delete(&op, turn);
                batch.push(&Command::anonymous(op));
            }
        }
        for (due, op) in controls {
            batch.push(&Command::anonymous(op));
            all.push(due);
        }
        match self.propose(vec![batch.finish()], turn) {
            Ok((_, index)) => self.timers.proposed(all, index),
            Err(failure) => {
                atoll_base::cov_mark!("expiries could not be proposed");
                tracing::debug!(shard = self.shard().0, %failure, "expiry proposal rejected");
                let at = turn.now.after(RETRY_AFTER);
                all.iter().for_each(|due| self.timers.rearm(due, Some(at), turn.now));
            }
        }
    }
}
