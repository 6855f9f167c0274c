//! The events that every simulated client receives: timers, broken streams and responses.

use atoll_base::NodeId;
use atoll_cluster::{CallerId, ShardResponse};

use super::ClientContext;
use super::request_slots::{RequestSlots, SlotOutcome};
use crate::fabric::Token;

/// A simulated client. Events address it by number.
pub(crate) trait Agent {
    /// The run begins.
    fn start(&mut self, ctx: &mut ClientContext<'_>);
    /// Describes unfinished work, if any, once the run is closing.
    fn pending_work(&self) -> Option<String> {
        None
    }
    /// The run has begun to close.
    fn close(&mut self) {}
    /// A timer fired.
    fn on_timer(&mut self, token: Token, ctx: &mut ClientContext<'_>);
    /// A stream broke.
    fn on_broken(&mut self, node: NodeId, origin: CallerId, ctx: &mut ClientContext<'_>);
    /// A response arrived.
    fn on_answer(&mut self, answer: ShardResponse, ctx: &mut ClientContext<'_>);
}

/// An [`Agent`] that sends its calls through [`RequestSlots`]. It works until the run is closing,
/// and then finishes what it began.
pub(crate) trait Caller {
    /// The operation that occupies a slot.
    type Job;
    fn requests(&mut self) -> &mut RequestSlots<Self::Job>;
    fn start(&mut self, ctx: &mut ClientContext<'_>);
    fn pending_work(&self) -> Option<String>;
    fn close(&mut self) {}
    /// Continues after an event.
    fn settle(&mut self, outcome: SlotOutcome<Self::Job>, ctx: &mut ClientContext<'_>);
}

impl<C: Caller> Agent for C {
    fn start(&mut self, ctx: &mut ClientContext<'_>) {
        Caller::start(self, ctx);
    }

    fn pending_work(&self) -> Option<String> {
        Caller::pending_work(self)
    }

    fn close(&mut self) {
        Caller::close(self);
    }

    fn on_timer(&mut self, token: Token, ctx: &mut ClientContext<'_>) {
        let outcome = self.requests().on_timer(token, ctx);
        self.settle(outcome, ctx);
    }

    fn on_broken(&mut self, node: NodeId, origin: CallerId, ctx: &mut ClientContext<'_>) {
        for outcome in self.requests().on_broken(node, origin, ctx) {
            self.settle(outcome, ctx);
        }
    }

    fn on_answer(&mut self, answer: ShardResponse, ctx: &mut ClientContext<'_>) {
        let outcome = self.requests().on_answer(answer, ctx);
        self.settle(outcome, ctx);
    }
}
