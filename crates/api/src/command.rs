//! The commands of a shard, as stored in the log.

mod intent;

use atoll_base::{ClientId, LeaseId, Revision, Sequence, Timestamp};
use bytes::Bytes;

use crate::expiry::Expiry;
use crate::history_op::HistoryOp;
use crate::increment::Increment;
use crate::lease_op::LeaseOp;
use crate::load_op::{LoadLeaseOp, LoadOp};
use crate::lock_op::{Guard, LockOp};
use crate::mark_op::MarkOp;
use crate::owner::{OwnedGrant, OwnedOp};
use crate::query::{KeyEnd, RangeQuery};
use crate::shape_op::{MergeOp, SplitOp};
use crate::stream_op::{StreamOp, StreamStep};
pub use intent::{CommitOnceOp, Decision, IntentOp, OpenTxn, PartKey, TxnId, Unsettled};

/// Identifies a request, so that retries are detected (RIFL 3).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct CommandId {
    /// The client that sends the request.
    pub client: ClientId,
    /// The client's number for this mutating request, from 1.
    pub sequence: Sequence,
    /// The client has received all replies below this sequence; at most `sequence`.
    pub first_unacknowledged: Sequence,
    /// Of the request's content, if the caller may reuse the id by mistake. The shard refuses the
    /// request if it knows the id with another checksum. Since format 5.
    pub checksum: Option<u32>,
}

/// One request of a batch.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Command {
    /// Makes retries safe; `None` for requests that may be applied twice.
    pub id: Option<CommandId>,
    /// The operation.
    pub op: Op,
}

impl Command {
    /// A command without an id.
    #[must_use]
    pub fn anonymous(op: Op) -> Self {
        Self { id: None, op }
    }
}

/// An operation on a shard. The codec assigns the opcodes used in the log.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Op {
    /// Sets one key.
    Put(PutOp),
    /// Removes a key or a range of keys.
    Delete(DeleteOp),
    /// Evaluates compares, then runs one of two branches, all in one revision.
    Txn(TxnOp),
    /// Discards history below a revision.
    Compact {
        /// The oldest revision that stays readable.
        revision: Revision,
    },
    /// Drops the sessions of idle clients. Proposed by the leader.
    ExpireSessions {
        /// Sessions last used before this log time are dropped.
        unused_since: Timestamp,
    },
    /// A lease command.
    Lease(LeaseOp),
    /// Bulk-loads a new shard; the reply is that of a compaction. Since format 2.
    Load(LoadOp),
    /// Grants a lease and attaches loaded keys to it. Since format 3.
    LoadLease(LoadLeaseOp),
    /// A lock, semaphore or election command.
    Lock(LockOp),
    /// A stream command.
    Stream(StreamOp),
    /// A write on condition that locks are held.
    Guarded(GuardedOp),
    /// A step of a transaction over several shards. Since format 2.
    Intent(IntentOp),
    /// Commits a transaction unless its request has an outcome. Since format 3.
    CommitOnce(Box<CommitOnceOp>),
    /// Moves part of the keys to a new shard. Proposed by the leader.
    Split(SplitOp),
    /// A step of a merge of two shards. Proposed by the leader.
    Merge(MergeOp),
    /// Sets one key that expires; it has no lease. Since format 3.
    ExpiringPut(PutOp, Expiry),
    /// Adds to the number of one key. It is cheaper than a transaction of that step. Since format 5.
    Increment(Box<IncrementOp>),
    /// Deletes a batch of the keys whose time has come. Proposed by the leader. Since format 3.
    ExpireKeys,
    /// Adds a revision without changes and compacts to it, so that not even the values of the last
    /// delete remain. Proposed by the leader on a full disk. Since format 3.
    DropHistory,
    /// Switches the shard to the rules of format 3. Proposed by the leader.
    UpgradeRules,
    /// As `UpgradeRules`, and from here on commands and entries have a budget. Leader only.
    UseFormat4Rules,
    /// A command on the history. Since format 4.
    History(HistoryOp),
    /// A command on the fencing marks. Since format 4.
    Marks(MarkOp),
    /// Grants a lease and records who has asked for it. Since format 4.
    OwnedGrant(Box<OwnedGrant>),
    /// A transaction that can't read history which etcd's clients have compacted. Since format 6.
    EtcdTxn(TxnOp),
    /// A command of a user who has a share of the shard. Since format 6.
    Owned(Box<OwnedOp>),
    /// As `EtcdTxn`, and refused unless each of its ranges fits into one page. etcd's responses
    /// can't say that a range is incomplete. Since format 8.
    EtcdRangeTxn(TxnOp),
    /// Sets one key several times. Since format 8.
    PutSeries(Box<PutSeries>),
}

/// A put, delete or transaction that is refused unless every guard's lock is held with its token.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct GuardedOp {
    /// The conditions.
    pub guards: Vec<Guard>,
    /// A put, a delete or a transaction.
    pub op: Box<Op>,
}

/// Sets one key.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct PutOp {
    /// Not empty.
    pub key: Bytes,
    /// The new value; must be empty with `ignore_value`.
    pub value: Bytes,
    /// The lease to attach; replaces the previous one, `None` detaches.
    pub lease: Option<LeaseId>,
    /// Return the previous key-value pair.
    pub prev_kv: bool,
    /// Keep the current value; fails if the key does not exist.
    pub ignore_value: bool,
    /// Keep the current lease or expiry time; fails if the key does not exist.
    pub ignore_lease: bool,
}

/// Sets a key to each value in turn. All puts take effect or none does, and their revisions are
/// consecutive. The reply is that of the last put.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PutSeries {
    pub(crate) earlier_values: Vec<Bytes>,
    /// It has no options. Locks and permissions treat the series as this put.
    pub(crate) last: PutOp,
    pub(crate) expiry: Option<Expiry>,
}

/// An increment as a command.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct IncrementOp {
    /// What is added.
    pub increment: Increment,
    /// A put of its key that returns the value. Locks, quotas and limits treat the command as this put.
    pub(crate) put: PutOp,
}

impl From<Increment> for Op {
    fn from(increment: Increment) -> Self {
        let put = PutOp { key: increment.key.clone(), prev_kv: true, ..PutOp::default() };
        Self::Increment(Box::new(IncrementOp { increment, put }))
    }
}

/// Removes a key or a range of keys.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct DeleteOp {
    /// The key, or the first of the range.
    pub key: Bytes,
    /// Where the range ends.
    pub end: KeyEnd,
    /// Return the deleted key-value pairs.
    pub prev_kv: bool,
}

/// Evaluates compares, then runs one of two branches.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct TxnOp {
    /// All must hold, against the state before the transaction. Holds when empty.
    pub compares: Vec<Compare>,
    /// The steps to run, in order, if all compares hold.
    pub then: Vec<TxnStep>,
    /// The steps to run, in order, if a compare fails.
    pub otherwise: Vec<TxnStep>,
}

impl TxnOp {
    /// The first key of the first condition or, without conditions, of the first step.
    #[must_use]
    pub fn first_key(&self) -> Option<&Bytes> {
        let compare = self.compares.first().map(|compare| &compare.key);
        compare.or_else(|| self.own_steps().find_map(TxnStep::first_key))
    }

    pub(crate) fn counts_keys(&self) -> bool {
        self.compares.iter().any(|compare| matches!(compare.target, CompareTarget::Count(_)))
            || self.own_steps().filter_map(TxnStep::nested).any(Self::counts_keys)
    }

    /// Whether either branch has a stream step, including in nested transactions.
    #[must_use]
    pub fn has_stream_steps(&self) -> bool {
        self.any_step(|step| step.on_stream().is_some())
    }
}

/// One step of a transaction. A release may add variants, here and in [`StreamStep`], so a program's
/// `match` needs a wildcard.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum TxnStep {
    /// Sets a key; a transaction may set a key once.
    Put(PutOp),
    /// Sets a key that expires; it has no lease. Since format 5.
    ExpiringPut(PutOp, Expiry),
    /// Sets a key to the sum of its number and an amount. Since format 5.
    Increment(Increment),
    /// Removes keys; not those that the same transaction sets.
    Delete(DeleteOp),
    /// Reads a range; sees the writes of earlier steps.
    Range(RangeQuery),
    /// Publishes a message, or acknowledges one.
    Stream(StreamStep),
    /// A nested transaction. Its compares also see the state before the outermost transaction.
    Txn(TxnOp),
}

impl TxnStep {
    /// A put without a lease.
    pub fn put(key: impl Into<Bytes>, value: impl Into<Bytes>) -> Self {
        Self::Put(PutOp { key: key.into(), value: value.into(), ..PutOp::default() })
    }

    /// A delete that returns no previous values.
    pub fn delete(key: impl Into<Bytes>, end: KeyEnd) -> Self {
        Self::Delete(DeleteOp { key: key.into(), end, prev_kv: false })
    }
}

/// One condition: compares a field of a key with `target`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Compare {
    /// The key, or the first of a range.
    pub key: Bytes,
    /// With a range, the condition must hold for every key that exists in it.
    pub end: KeyEnd,
    /// The field to compare and the operand.
    pub target: CompareTarget,
    /// The comparison operator.
    pub relation: Relation,
}

/// The field to compare and the operand. For a missing key, numeric fields are 0 and a comparison
/// of the value always fails.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum CompareTarget {
    /// Changes since creation.
    Version(u64),
    /// The revision of creation.
    Create(Revision),
    /// The revision of the last change.
    Mod(Revision),
    /// The value, byte by byte.
    Value(Bytes),
    /// The lease; 0 is none.
    Lease(u64),
    /// The number of keys that exist in the range as a whole. Since format 2.
    Count(u64),
}

/// How two values are compared.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Relation {
    /// `=`
    Equal,
    /// `!=`
    NotEqual,
    /// `<`
    Less,
    /// `>`
    Greater,
}

impl Relation {
    /// Whether `ordering` (of the key's field to the operand) satisfies this relation.
    #[must_use]
    pub fn holds(self, ordering: std::cmp::Ordering) -> bool {
        match self {
            Self::Equal => ordering.is_eq(),
            Self::NotEqual => ordering.is_ne(),
            Self::Less => ordering.is_lt(),
            Self::Greater => ordering.is_gt(),
        }
    }
}

/// Replaces `txn_parts_max` in the catalog's shard, where one transaction may drop or rename every
/// keyspace. Leaders of format 1 propose no more than 1,024 parts, so their logs apply as before.
pub const CATALOG_TXN_PARTS_MAX: u64 = 65_536;
