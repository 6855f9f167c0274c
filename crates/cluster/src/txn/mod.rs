//! The coordinator of cross-shard transactions: partitioning by shard ([`Plan`]), the commit
//! protocol ([`Attempt`]) and recovery ([`Settlement`]). The participant's side is the module
//! `intent` of `atoll_api`.
//!
//! There is no IO here. [`Coordinator`] runs both protocols, and decides how each [`Message`] is
//! retried and when the caller learns the outcome.

mod attempt;
mod branch;
mod coordinator;
mod merge;
mod plan;
mod range_read;
mod settlement;

use atoll_api::{CommitRecord, Decision, IntentOp, PartKey, TxnId};
use atoll_base::ShardId;

pub use attempt::{Attempt, Outcome};
pub use branch::Branch;
pub use coordinator::{Coordinator, Request, Step, is_lost_in_move, outcome_query, recorded_reply};
pub use plan::{Division, Part, Plan, SHARDS_MAX};
pub use range_read::RangeRead;
pub use settlement::Settlement;

/// A command to send.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Message {
    /// Its index in the batch, passed back with the reply.
    pub number: usize,
    /// A key of the shard that it is for.
    pub to: PartKey,
    /// The only shard that may execute it. If a split or merge has moved the key, the reply is
    /// `StaleEpoch`.
    pub shard: Option<ShardId>,
    /// The operation. A prepare needs its own command id, and a commit uses the transaction's. The
    /// others are idempotent and have none.
    pub op: IntentOp,
}

impl Message {
    /// One message for each intent, with the decision.
    fn resolve(txn: TxnId, decision: Decision, record: CommitRecord) -> Vec<Self> {
        let CommitRecord { intents, time } = record;
        let message = |(number, to): (usize, PartKey)| {
            let op = IntentOp::Resolve { txn, key: to.key.clone(), decision, time };
            Self { number, to, shard: None, op }
        };
        intents.into_iter().enumerate().map(message).collect()
    }
}
