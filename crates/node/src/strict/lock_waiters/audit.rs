//! The audit of lock waiters and election observers.

use atoll_api::LockRequestState;
use atoll_state_machine::StateMachine;

use super::LockWaiters;
use crate::audit::Audit;

impl LockWaiters {
    /// `leading` is the state of the replica, if it leads.
    pub(crate) fn audit(&self, leading: Option<&StateMachine>, audit: &mut Audit) {
        let Self { waiting, fresh, observers, observed } = self;
        audit.require(fresh.is_empty(), "each new lock waiter is looked up in its turn");
        for (claim, callers) in waiting {
            let place = leading.map(|state_machine| state_machine.claim_place(claim));
            let is_queued = matches!(place, Some(LockRequestState::Waits));
            audit.require(is_queued, "a call waits for a lock only at a leader, and in its queue");
            callers.iter().for_each(|caller| audit.waits(caller));
        }
        audit.require(observers.len() == observed.len(), "each observer is indexed by its call");
        audit.require(leading.is_some() || observers.is_empty(), "only a leader has observers");
        for (_, origin, id) in observers.keys() {
            audit.waits_without_deadline(*origin, *id);
        }
    }
}
