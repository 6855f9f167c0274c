//! Transactions that keep conflicting on a key take turns.
//!
//! An optimistic transaction reads, computes and commits. Of those that read the same version of a
//! key and write it, all but one fail. So a leader keeps a *queue* for each key on which that has just
//! happened. It answers the read of one transaction, which then *has the turn*, and lets the others
//! wait, the oldest first. The next write of the key ends the turn, so that the next read finds the new
//! value at once. Keys without conflicts have no queue, and their reads cost nothing more.
//!
//! A client waits for at most one key in each attempt, and reads the others as they are. So nobody
//! waits while it has a turn, and there is no deadlock.
//!
//! A client that dies or hangs loses its turn after [`TURN_MAX`]. Its other transactions get no further
//! turns, because a waiter has to ask again after [`WAIT_MAX`].
//!
//! A queue keeps no write out, and is not replicated. Conditions keep transactions serializable with
//! or without it. One that still keeps losing [reserves](crate::reservation) its keys, and then passes
//! all queues. For some seconds nobody gets a turn on a reserved key, because nobody else could write it.

use std::time::Duration;

use atoll_base::Revision;
use bytes::Bytes;

use crate::request::{Consistency, RequestBody};

/// How long a transaction may have the turn.
pub const TURN_MAX: Duration = Duration::from_secs(1);
/// How long one request waits for the turn.
pub const WAIT_MAX: Duration = Duration::from_secs(1);

/// The linearizable read of one key by a transaction.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct TxnGet {
    /// The key.
    pub key: Bytes,
    /// The transaction's random number, as in its [`Seniority`](crate::reservation::Seniority).
    pub txn: u64,
    /// What it does about the key's queue.
    pub step: QueueStep,
}

/// What a [`TxnGet`] does. The response is the key's value, or
/// [`ResponseBody::Queued`](crate::ResponseBody::Queued).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum QueueStep {
    /// Reads the key, unless it has a queue.
    Read {
        /// The revision of the key that the previous attempt has read and tried to replace. If the key
        /// has another one now, it gets a queue.
        conflicted_at: Option<Revision>,
    },
    /// Reads the key when the transaction has the turn, or when the queue ends.
    Wait {
        /// How long ago the transaction began. A duration needs no clocks that agree.
        age: Duration,
    },
    /// Ends the turn or the wait of a transaction that has not written the key.
    Leave,
}

impl TxnGet {
    /// The same read, without regard to a queue.
    #[must_use]
    pub fn plain(&self) -> RequestBody {
        RequestBody::Get { key: self.key.clone(), at: None, consistency: Consistency::Linearizable }
    }
}
