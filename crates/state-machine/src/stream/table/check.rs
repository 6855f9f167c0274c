//! Compares the stream table with one that is loaded from its records, and supports the
//! audit of a leader's timers.

use atoll_api::DeliveryId;

use super::StreamTable;
use crate::reload_check::require_same;
use crate::state_machine::StateMachine;

impl StreamTable {
    /// Fails with the name of a field that differs. What only tells the cleanup where to look is
    /// compared by its effect (`reload_check`).
    pub(crate) fn compare(&self, loaded: &Self) -> Result<(), &'static str> {
        let Self {
            streams,
            by_lease,
            usage,
            changed,
            changed_controls,
            is_touched: _,
            gone,
            handled: _,
            passed: _,
            removable: _,
            with_spent,
            ages: _,
            has_more_spent,
            has_postponed_expiry: _,
            now: _,
        } = self;
        require_same!(loaded, by_lease, usage, changed, changed_controls, gone);
        // A stream leaves this list before it is removed, unless the cleanup ran out of budget.
        if !has_more_spent && !with_spent.iter().all(|name| streams.contains_key(name)) {
            return Err("with_spent");
        }
        // The check of the records has shown that both have the same streams and consumers.
        let own = streams.values().flat_map(|it| it.consumers.values());
        let others = loaded.streams.values().flat_map(|it| it.consumers.values());
        own.zip(others).try_for_each(|(consumer, loaded)| consumer.compare(loaded))
    }
}

impl StateMachine {
    /// Whether the worker that holds a message has an acknowledgement timeout of its own. Workers
    /// from before format 8 share one, which another worker's join may set after the delivery.
    #[must_use]
    pub fn has_own_timeout(&self, delivery: &DeliveryId) -> bool {
        let stream = self.streams.streams.get(&delivery.stream);
        let consumer = stream.and_then(|it| it.consumers.get(&delivery.consumer));
        let member = consumer.and_then(|it| it.member(it.holder(delivery.offset)?));
        member.is_some_and(|it| it.options.is_some())
    }
}
