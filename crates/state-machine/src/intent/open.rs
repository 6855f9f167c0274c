//! The open transactions of a shard, for a barrier over several shards (TXN-9).

use atoll_api::{Decision, IntentOp, KeyRange, Op, OpenTxn, OwnedOp, PartKey, TxnId, UserHash};
use atoll_base::Timestamp;

use crate::state_machine::StateMachine;

impl StateMachine {
    /// The prepared transactions that write keys in the range.
    #[must_use]
    pub fn intents_in(&self, range: &KeyRange) -> Vec<OpenTxn> {
        let (intents, end) = (self.intents.intents().iter(), range.key_end());
        let writers = intents.filter(|(_, it)| it.part.would_stop_reads(&range.start, &end));
        writers
            .map(|(txn, it)| OpenTxn {
                txn: *txn,
                anchor: it.anchor.clone(),
                owner: it.owner.as_deref().map(UserHash::of),
            })
            .collect()
    }

    /// The transactions that were committed here and may still have intents, with their commit times.
    #[must_use]
    pub fn decisions(&self) -> Vec<(OpenTxn, Option<Timestamp>)> {
        let keyspace = self.scope.keyspace;
        let decisions = self.intents.decisions().iter();
        decisions
            .map(|(&(txn, owner), it)| {
                let anchor = PartKey { keyspace, key: it.anchor.key.clone() };
                (OpenTxn { txn, anchor, owner }, it.time)
            })
            .collect()
    }

    /// The command with which a node applies the intent of a committed transaction.
    #[must_use]
    pub fn resolve_as_committed(&self, txn: TxnId, time: Option<Timestamp>) -> Option<Op> {
        let intent = self.intents.intents().get(&txn)?;
        let (key, decision) = (intent.key.clone(), Decision::Commit);
        let mut op = Op::Intent(IntentOp::Resolve { txn, key, decision, time });
        op.replace_user(intent.owner.as_deref().map(OwnedOp::user_of_recovery));
        Some(op)
    }
}
