//! The audit of a leader's timers.

use std::collections::BTreeSet;

use atoll_state_machine::{Effect, StateMachine, StreamEffect};
use atoll_storage::Engine;

use super::{Due, Timers};
use crate::audit::Audit;

impl Timers {
    /// `leading` is the state of the replica, if it leads.
    pub(crate) fn audit(
        &self,
        leading: Option<&StateMachine>,
        engine: &dyn Engine,
        audit: &mut Audit,
    ) {
        let Self {
            lock_waiters,
            history: _,
            deliveries,
            waiting_schedules: _,
            term,
            paused_until: _,
            timers,
            order,
            proposed,
            held,
            backlog,
            before_reshape,
            cleaning_at: _,
            is_reshaped: _,
        } = self;
        lock_waiters.audit(leading, audit);
        deliveries.audit(leading, engine, audit);
        audit.require(term.is_some() == leading.is_some(), "exactly a leader has timers (TIMER-1)");
        audit.require(held.is_empty(), "effects are handled in their turn");
        let running = timers.iter().filter_map(|(due, timer)| Some((timer.at?, due.clone())));
        audit.require(BTreeSet::from_iter(running) == *order, "the running timers are in order");
        let is_proposed = |due: &Due| proposed.values().any(|entry| entry.contains(due));
        let mut fired = timers.iter().filter(|(_, timer)| timer.at.is_none());
        audit.require(fired.all(|(due, _)| is_proposed(due)), "a timer runs or is proposed");
        audit.ends(proposed.is_empty(), "proposed expiries");
        audit.ends(backlog.is_empty(), "timers to start");
        let is_needed = before_reshape.is_empty() || !backlog.is_empty();
        audit.require(is_needed, "old timers are kept only until all are started again");
        match leading {
            Some(state_machine) if backlog.is_empty() => self.compare_with(state_machine, audit),
            Some(_) => {}
            None => {
                let has_none = timers.is_empty() && proposed.is_empty() && backlog.is_empty();
                audit.require(has_none, "a deposed leader drops its timers (TIMER-1)");
            }
        }
    }

    /// Compares the timers with those that a new leader would start.
    fn compare_with(&self, state_machine: &StateMachine, audit: &mut Audit) {
        let wanted = BTreeSet::from_iter(state_machine.timed().into_iter().filter_map(timer_of));
        for due in wanted.iter().filter(|due| !self.timers.contains_key(due)) {
            match due {
                // A message that was delivered without a timeout gets one only from the next leader.
                Due::Hold(delivery) => {
                    audit.require(!state_machine.has_own_timeout(delivery), "each hold has a timer")
                }
                _ => audit.require(false, "each lease, wait, delay and backoff has a timer"),
            }
        }
        // The timers of streams may outlive their reason. They end when they fire.
        let ends_by_effect =
            |due: &&Due| matches!(due, Due::Lease { .. } | Due::Wait { .. } | Due::Delay { .. });
        let are_wanted = self.timers.keys().filter(ends_by_effect).all(|due| wanted.contains(due));
        audit.require(are_wanted, "a timer ends with its lease, wait or delay");
        let cleans = self.timers.contains_key(&Due::Clean);
        let has_work = state_machine.next_stream_cleaning().is_some();
        audit.require(cleans == has_work, "the cleanup of streams has a timer while it has work");
    }
}

/// A control has no timer while it waits for nothing, so those are left out.
fn timer_of(effect: Effect) -> Option<Due> {
    match effect {
        Effect::LeaseGranted { id, birth, .. } => Some(Due::Lease { id, birth }),
        Effect::Waits { claim, place, .. } => Some(Due::Wait { lock: claim.lock, place }),
        Effect::Delayed { lock, number, .. } => Some(Due::Delay { lock, number }),
        Effect::Stream(StreamEffect::Retrying { delivery, .. }) => Some(Due::Backoff(delivery)),
        Effect::Stream(StreamEffect::Held { delivery, .. }) => Some(Due::Hold(delivery)),
        _ => None,
    }
}
