//! The audit of the queues of keys.

use super::KeyQueues;
use crate::audit::Audit;
use crate::knobs;

impl KeyQueues {
    pub(crate) fn audit(&self, audit: &mut Audit) {
        let Self { queues, arrivals: _ } = self;
        audit.require(queues.len() <= knobs::key_queues_max(), "the queues of keys are limited");
        audit.ends(queues.is_empty(), "queues of keys");
        for queue in queues.values() {
            let has_timer = queue.waiters.is_empty() || queue.search_at.is_some();
            audit.require(has_timer, "a queue with waiters has a timer");
            queue.waiters.values().for_each(|waiter| audit.waits(&waiter.caller));
        }
    }
}
