//! The coordinator of cross-shard transactions: partitioning by shard ([`Plan`]), the commit
//! protocol ([`Attempt`]) and recovery ([`Settlement`]). The participant's side is the module
//! `intent` of `atoll_state_machine`.
//!
//! There is no IO here. The caller sends a batch of [`Message`]s concurrently and passes each reply
//! back. The last reply yields the next batch, which is empty at the end.

mod attempt;
mod branch;
mod merge;
mod plan;
mod range_read;
mod settlement;

use atoll_base::ShardId;
use atoll_state_machine::{IntentOp, PartKey};

pub use attempt::{Attempt, Outcome};
pub use branch::Branch;
pub use plan::{Division, Part, Plan};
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
