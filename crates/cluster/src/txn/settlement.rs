//! Completes a cross-shard transaction: resolves every intent according to the decision, then
//! deletes the decision.

use atoll_api::{CommitRecord, Decision, IntentOp, IntentReply, PartKey, TxnId, Unsettled};
use atoll_base::{Failure, injected_bug};

use super::Message;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Phase {
    Asking,
    Resolving(Decision),
    Forgetting,
}

/// Settles one transaction. It is idempotent, and several coordinators may run it concurrently.
/// After a failure, a later settlement completes the rest.
#[derive(Debug)]
pub struct Settlement {
    txn: TxnId,
    anchor: PartKey,
    /// Where the transaction was found.
    found: PartKey,
    phase: Phase,
    open: usize,
    has_failed: bool,
}

impl Settlement {
    /// Begins with a transaction that its coordinator has abandoned.
    #[must_use]
    pub fn begin(found: Unsettled) -> (Self, Vec<Message>) {
        let Unsettled { txn, anchor, part } = found;
        let mut settlement = Self {
            txn,
            anchor: anchor.clone(),
            found: part.clone(),
            phase: Phase::Asking,
            open: 1,
            has_failed: false,
        };
        // The coordinator may have committed before it died. Only the anchor knows, so ask it.
        if injected_bug!(AbortedUnasked) {
            let messages = settlement.abort(part);
            return (settlement, messages);
        }
        let op = IntentOp::Outcome { txn, key: anchor.key.clone() };
        (settlement, vec![Message { number: 0, to: anchor, shard: None, op }])
    }

    /// Begins with a decision that is known.
    pub(super) fn decided(
        txn: TxnId,
        anchor: PartKey,
        decision: Decision,
        record: CommitRecord,
    ) -> (Self, Vec<Message>) {
        let phase = Phase::Resolving(decision);
        let found = anchor.clone();
        let mut settlement = Self { txn, anchor, found, phase, open: 0, has_failed: false };
        let messages = settlement.resolve(decision, record);
        (settlement, messages)
    }

    /// Handles a reply; returns the next messages after the last reply.
    pub fn on_reply(&mut self, reply: Result<IntentReply, Failure>) -> Vec<Message> {
        self.open -= 1;
        self.has_failed |= reply.is_err();
        if self.open > 0 || self.has_failed {
            return Vec::new();
        }
        match (self.phase, reply) {
            (Phase::Asking, Ok(IntentReply::Outcome(Some(record)))) => {
                self.resolve(Decision::Commit, record)
            }
            // If a decision was deleted meanwhile, no intent is left and this has no effect.
            (Phase::Asking, _) => self.abort(self.found.clone()),
            (Phase::Resolving(Decision::Commit), _) => self.forget(),
            (Phase::Resolving(Decision::Abort) | Phase::Forgetting, _) => Vec::new(),
        }
    }

    fn abort(&mut self, part: PartKey) -> Vec<Message> {
        self.resolve(Decision::Abort, CommitRecord { intents: vec![part], time: None })
    }

    fn resolve(&mut self, decision: Decision, record: CommitRecord) -> Vec<Message> {
        if record.intents.is_empty() && decision == Decision::Commit {
            return self.forget();
        }
        (self.phase, self.open) = (Phase::Resolving(decision), record.intents.len());
        Message::resolve(self.txn, decision, record)
    }

    fn forget(&mut self) -> Vec<Message> {
        (self.phase, self.open) = (Phase::Forgetting, 1);
        let op = IntentOp::Forget { txn: self.txn, key: self.anchor.key.clone() };
        vec![Message { number: 0, to: self.anchor.clone(), shard: None, op }]
    }
}
