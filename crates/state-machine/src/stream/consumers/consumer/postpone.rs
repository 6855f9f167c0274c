//! Lets an open message wait for the time that its worker has named. Since format 7.

use atoll_api::queue_op::SavedPostponement;
use atoll_base::injected_bug;
use bytes::Bytes;

use super::{Consumer, Open};
use crate::error::MachineError;
use crate::step::Step;
use crate::stream::consumers::backlog::Deferred;
use crate::stream::consumers::delay::{Delay, Now};

impl Consumer {
    /// Delays a message that is in memory. It keeps its failures and its last error, and it stays
    /// the first one of its key.
    pub(in crate::stream) fn postpone(
        &mut self,
        name: &Bytes,
        offset: u64,
        length_ms: u64,
        step: &mut Step<'_, '_>,
    ) {
        let now = Now::of(step);
        self.shorten_keys(step.counters.rules);
        self.postponements = self.postponements.wrapping_add(1);
        if injected_bug!(PostponeUsesTry) {
            self.count_failure(offset);
        }
        let Some(open) = self.open.get_mut(&offset) else { return };
        open.is_suspect = false;
        open.is_postponed = true;
        let Open { key, failures, .. } = open.clone();
        let delay = Delay { sent: now.latest, length_ms };
        if self.keys.get(&key).is_some_and(|same| same.len() > 1) {
            // A restore or earlier rules have put its successors into memory. They would overtake it.
            return self.set(offset, delay.start(now));
        }
        let error = self.errors.remove(&offset);
        self.settle(offset);
        let key = self.by_key.then_some(key);
        let message = Deferred { offset, key, failures, error, ..Deferred::default() };
        self.backlog.insert(name, &postponed(message, delay, now), step);
    }

    /// Gives a restored message the time until which it was postponed.
    pub(in crate::stream) fn load_postponement(
        &mut self,
        name: &Bytes,
        SavedPostponement { offset, due }: SavedPostponement,
        step: &mut Step<'_, '_>,
    ) -> Result<(), MachineError> {
        let now = Now::of(step);
        let length_ms = due.0.saturating_sub(now.latest.0);
        if self.open.contains_key(&offset) {
            // Only the first message of a key can have been with a worker.
            if self.is_first_of_key(offset) {
                self.postpone(name, offset, length_ms, step);
            }
        } else if let Some(message) = self.backlog.remove(name, offset, step)? {
            let delay = Delay { sent: now.latest, length_ms };
            self.backlog.insert(name, &postponed(message, delay, now), step);
        }
        Ok(())
    }
}

/// A message that is due at once takes its turn after those that were published before.
fn postponed(message: Deferred, delay: Delay, now: Now) -> Deferred {
    let wait = delay.wait(now);
    let was_due = wait.is_none().then_some(now.latest);
    Deferred { wait, was_due, is_postponed: true, ..message }
}
