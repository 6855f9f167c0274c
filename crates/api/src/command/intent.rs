//! The commands of cross-shard transactions. The module `intent` describes the protocol.

use std::sync::Arc;

use atoll_base::{ClientId, KeyspaceId, Sequence, Timestamp};
use bytes::Bytes;

use super::{CommandId, TxnOp};
use crate::lock_op::Guard;

/// One attempt of a transaction over several shards: the id of its commit command.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct TxnId {
    /// The client id of the commit command.
    pub client: ClientId,
    /// The sequence number of the commit command.
    pub sequence: Sequence,
}

impl From<CommandId> for TxnId {
    fn from(id: CommandId) -> Self {
        Self { client: id.client, sequence: id.sequence }
    }
}

/// A keyspace and key that locate a part's shard, even after splits and merges.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct PartKey {
    /// The keyspace.
    pub keyspace: KeyspaceId,
    /// The first key of the part.
    pub key: Bytes,
}

/// The outcome of a transaction.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Decision {
    /// Its writes take effect.
    Commit,
    /// It has no effect.
    Abort,
}

/// An [`IntentOp::Commit`] on behalf of a request that may have several attempts, also concurrent
/// ones. Each attempt has its own command id; the anchor lets only one of them commit.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct CommitOnceOp {
    /// The id that the caller chose. The commit is refused if a reply is stored for it.
    pub request: CommandId,
    /// The outcome to store for the request: whether the caller's conditions held.
    pub succeeded: bool,
    /// Whether the results of `part` are stored with the outcome, as a [`Reply::Txn`](crate::Reply).
    /// Only for a request whose steps are all in `part`. Since format 8.
    pub stores_results: bool,
    /// A key of this shard, the same in all attempts.
    pub anchor: PartKey,
    /// The parts that are prepared.
    pub intents: Vec<PartKey>,
    /// Conditions and steps.
    pub part: TxnOp,
    /// Locks that must be held.
    pub guards: Vec<Guard>,
    /// As in [`IntentOp::Commit`].
    pub after: Option<Timestamp>,
}

/// One step of a transaction over several shards. Parts have no `otherwise` and no nested
/// transactions.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum IntentOp {
    /// Checks a part and locks what it reads and writes until [`IntentOp::Resolve`].
    Prepare {
        /// The transaction.
        txn: TxnId,
        /// A key of this shard, by which the intent is found.
        key: Bytes,
        /// A key of the anchor shard.
        anchor: PartKey,
        /// Conditions and steps.
        part: TxnOp,
        /// Locks that must be held.
        guards: Vec<Guard>,
    },
    /// Applies the anchor shard's own part and stores the decision. Needs a command id, which
    /// identifies the transaction.
    Commit {
        /// The first key of `part`.
        anchor: PartKey,
        /// The first key of every part that was prepared.
        intents: Vec<PartKey>,
        /// Conditions and steps.
        part: TxnOp,
        /// Locks that must be held.
        guards: Vec<Guard>,
        /// The latest time of the prepares. Without it the transaction gets no commit time. Since
        /// format 4; in an older cluster the leader removes it.
        after: Option<Timestamp>,
    },
    /// Applies or drops an intent and releases its locks. Does nothing if there is none.
    Resolve {
        /// The transaction.
        txn: TxnId,
        /// The key of the prepare. A shard that does not hold it refuses.
        key: Bytes,
        /// The anchor shard's decision.
        decision: Decision,
        /// The commit time, if the transaction has one. Since format 4.
        time: Option<Timestamp>,
    },
    /// Queries the anchor shard for the decision. If there is none, a later commit is refused.
    ///
    /// Sent under the transaction's own id, it returns the reply of a transaction that was applied,
    /// also of one within a single shard.
    Outcome {
        /// The transaction.
        txn: TxnId,
        /// A key of the anchor shard. A shard that does not hold it refuses.
        key: Bytes,
    },
    /// Returns the reply to one user's transaction. If there is none, and that user or `root` asks,
    /// aborts the transaction. Since format 6.
    OutcomeFor {
        /// The transaction.
        txn: TxnId,
        /// A key of the anchor shard. A shard that does not hold it refuses.
        key: Bytes,
        /// The name of the user who has sent the transaction; empty if its ticket names none.
        user: Arc<str>,
    },
    /// Deletes the decision, once every intent is resolved.
    Forget {
        /// The transaction.
        txn: TxnId,
        /// A key of the anchor shard. A shard that does not hold it refuses.
        key: Bytes,
    },
}

/// A transaction that still has an intent or a decision in a shard.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Unsettled {
    /// The transaction.
    pub txn: TxnId,
    /// A key of the anchor shard.
    pub anchor: PartKey,
    /// A key of the shard that reports it.
    pub part: PartKey,
}

/// Names the transaction of an intent or of a decision.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct OpenTxn {
    /// Its id. Two users may have the same one.
    pub txn: TxnId,
    /// A key of the anchor shard.
    pub anchor: PartKey,
    /// The user who has sent it.
    pub owner: Option<crate::owner::UserHash>,
}

impl OpenTxn {
    /// Whether both name one transaction. Some of its parts have no owner if users were enforced
    /// while it ran.
    #[must_use]
    pub fn is_same(&self, other: &Self) -> bool {
        (self.txn, &self.anchor) == (other.txn, &other.anchor)
            && self.owner.zip(other.owner).is_none_or(|(one, other)| one == other)
    }
}
