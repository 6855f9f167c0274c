//! Replies to commands. A refusal that depends only on the state is a reply too, and a retry gets
//! the same one.

mod intent;

use atoll_base::{Code, Failure, Revision};
use bytes::Bytes;

use crate::lease_op::LeaseReply;
use crate::lock_op::LockReply;
use crate::mark_op::Swept;
use crate::pull_op::PullReply;
use crate::query::RangePage;
use crate::queue_op::QueueReply;
use crate::record::KeyValue;
use crate::stream_op::StreamReply;

pub use intent::{CommitRecord, IntentReply};

/// The reply to one command.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Reply {
    /// The reply to a put.
    Put {
        /// The revision of the change.
        revision: Revision,
        /// The previous pair, if `prev_kv` was set.
        previous: Option<KeyValue>,
    },
    /// The reply to an increment. Since format 5.
    Incremented {
        /// The revision of the change.
        revision: Revision,
        /// The key, so that only those who may read it get a stored reply.
        key: Bytes,
        /// The key's new number.
        number: i64,
    },
    /// The reply to a delete.
    Delete {
        /// The revision of the change; the current one if no key was deleted.
        revision: Revision,
        /// The number of deleted keys.
        deleted: u64,
        /// The deleted pairs in key order, if `prev_kv` was set.
        previous: Vec<KeyValue>,
    },
    /// The reply to a transaction.
    Txn {
        /// The revision of the change; the current one when nothing changed.
        revision: Revision,
        /// Whether the compares held.
        succeeded: bool,
        /// One result per executed step, in order.
        results: Vec<TxnResult>,
    },
    /// The reply to a compaction.
    Compact {
        /// The current revision.
        revision: Revision,
        /// The oldest revision that is still readable.
        compacted: Revision,
    },
    /// The reply to an expiry of sessions.
    SessionsExpired {
        /// The number of dropped sessions.
        count: u64,
    },
    /// The reply to a split or a step of a merge.
    Reshaped {
        /// The shard's revision after it.
        revision: Revision,
    },
    /// The reply to a lease command.
    Lease(LeaseReply),
    /// The reply to a lock command.
    Lock(LockReply),
    /// The reply to a step of a transaction over several shards.
    Intent(IntentReply),
    /// What is stored under the caller's id by [`Op::CommitOnce`](crate::Op::CommitOnce). Since
    /// format 3.
    CommittedOnce {
        /// The revision of the anchor shard.
        revision: Revision,
        /// Whether the caller's conditions held.
        succeeded: bool,
        /// The attempt that committed.
        attempt: crate::TxnId,
    },
    /// The reply to a stream command.
    Stream(StreamReply),
    /// The reply to a command for JetStream's API.
    Pull(PullReply),
    /// The reply to a command on the jobs of a queue. Since format 6.
    Queue(QueueReply),
    /// The reply to a sweep of fencing marks.
    Swept(Swept),
    /// The reply to a command that returns nothing.
    Done,
    /// A refusal.
    Failed(Failure),
    /// The refusal of one guard or step. Before format 6 it is stored without its place.
    FailedAt(Failure, crate::Place),
}

impl Reply {
    /// The cost of the pairs that it returns.
    #[must_use]
    pub fn pair_bytes(&self) -> u64 {
        let mut bytes = 0;
        self.for_each_pair(&mut |pair| bytes += pair.cost());
        bytes
    }

    /// Calls `each` for the pairs that it returns. That of an increment has only its key.
    pub fn for_each_pair(&self, each: &mut impl FnMut(&KeyValue)) {
        match self {
            Self::Put { previous, .. } => previous.iter().for_each(each),
            Self::Incremented { key, .. } => {
                each(&KeyValue { key: key.clone(), ..KeyValue::default() })
            }
            Self::Delete { previous, .. } => previous.iter().for_each(each),
            Self::Txn { results, .. }
            | Self::Intent(
                IntentReply::Prepared { results, .. } | IntentReply::Committed { results, .. },
            ) => for_each_pair(results, each),
            _ => {}
        }
    }

    /// Removes the pairs that it returns, with all results of a transaction's steps.
    pub fn remove_pairs(&mut self) {
        match self {
            Self::Put { previous, .. } => *previous = None,
            Self::Incremented { .. } => *self = Self::Done,
            Self::Delete { previous, .. } => previous.clear(),
            Self::Txn { results, .. }
            | Self::Intent(
                IntentReply::Prepared { results, .. } | IntentReply::Committed { results, .. },
            ) => results.clear(),
            _ => {}
        }
    }

    /// Whether the command conflicted with a transaction's lock.
    pub fn is_conflict(&self) -> bool {
        matches!(self, Self::Failed(failure) if failure.code == Code::Conflict)
    }

    /// Returns the revision in the reply, if it has one.
    #[must_use]
    pub fn revision(&self) -> Option<Revision> {
        match self {
            Self::Put { revision, .. }
            | Self::Incremented { revision, .. }
            | Self::Delete { revision, .. }
            | Self::Txn { revision, .. }
            | Self::Compact { revision, .. }
            | Self::Reshaped { revision }
            | Self::CommittedOnce { revision, .. }
            | Self::Lease(LeaseReply::Ended { revision, .. }) => Some(*revision),
            Self::Intent(reply) => reply.revision(),
            Self::SessionsExpired { .. }
            | Self::Lease(_)
            | Self::Lock(_)
            | Self::Stream(_)
            | Self::Pull(_)
            | Self::Queue(_)
            | Self::Swept(_)
            | Self::Done
            | Self::Failed(_)
            | Self::FailedAt(..) => None,
        }
    }
}

/// The result of one step of a transaction.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum TxnResult {
    /// The result of a put.
    Put {
        /// The previous pair, if `prev_kv` was set.
        previous: Option<KeyValue>,
    },
    /// The result of a delete.
    Delete {
        /// The number of deleted keys.
        deleted: u64,
        /// The deleted pairs in key order, if `prev_kv` was set.
        previous: Vec<KeyValue>,
    },
    /// The result of a range.
    Range(RangePage),
    /// The result of a step on a stream.
    Stream(StreamReply),
    /// The result of a nested transaction.
    Txn {
        /// Whether its compares held.
        succeeded: bool,
        /// One result per executed step, in order.
        results: Vec<TxnResult>,
    },
}

fn for_each_pair(results: &[TxnResult], each: &mut impl FnMut(&KeyValue)) {
    for result in results {
        match result {
            TxnResult::Put { previous } => previous.iter().for_each(&mut *each),
            TxnResult::Delete { previous, .. } => previous.iter().for_each(&mut *each),
            TxnResult::Range(page) => page.kvs.iter().for_each(&mut *each),
            TxnResult::Stream(_) => {}
            TxnResult::Txn { results, .. } => for_each_pair(results, each),
        }
    }
}
