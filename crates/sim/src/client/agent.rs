//! The events that every simulated client receives: timers, broken streams and responses.

use atoll_base::NodeId;
use atoll_cluster::{CallerId, ShardResponse};

use super::Around;
use super::request_slots::{RequestSlots, SlotOutcome};
use crate::fabric::Token;

/// A simulated client. Events address it by number.
pub(crate) trait Agent {
    /// A timer fired.
    fn on_timer(&mut self, token: Token, around: &mut Around<'_>);
    /// A stream broke.
    fn on_broken(&mut self, node: NodeId, origin: CallerId, around: &mut Around<'_>);
    /// A response arrived.
    fn on_answer(&mut self, answer: ShardResponse, around: &mut Around<'_>);
}

/// An agent that sends its calls through [`RequestSlots`].
pub(crate) trait Caller {
    /// The operation that occupies a slot.
    type Job;
    fn desk(&mut self) -> &mut RequestSlots<Self::Job>;
    /// Continues after an event.
    fn settle(&mut self, fate: SlotOutcome<Self::Job>, around: &mut Around<'_>);
}

impl<C: Caller> Agent for C {
    fn on_timer(&mut self, token: Token, around: &mut Around<'_>) {
        let fate = self.desk().on_timer(token, around);
        self.settle(fate, around);
    }

    fn on_broken(&mut self, node: NodeId, origin: CallerId, around: &mut Around<'_>) {
        for fate in self.desk().on_broken(node, origin, around) {
            self.settle(fate, around);
        }
    }

    fn on_answer(&mut self, answer: ShardResponse, around: &mut Around<'_>) {
        let fate = self.desk().on_answer(answer, around);
        self.settle(fate, around);
    }
}
