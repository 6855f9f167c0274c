//! A transaction as programs build it.
//!
//! These types are public and exhaustive, so they have only the steps of the first release. They
//! convert to the internal types of the same names, which go into the log and can grow.

use bytes::Bytes;

use crate::command::{self, Compare, DeleteOp, Op, PutOp};
use crate::query::{KeyEnd, RangeQuery};
use crate::stream_op::{self, DeliveryId, NewMessage};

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

/// One step of a transaction. The client's `Txn` has methods for further kinds.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum TxnStep {
    /// Sets a key; a transaction may set a key once.
    Put(PutOp),
    /// Removes keys; not those that the same transaction sets.
    Delete(DeleteOp),
    /// Reads a range; sees the writes of earlier steps.
    Range(RangeQuery),
    /// Publishes a message, or acknowledges one.
    Stream(StreamStep),
    /// A nested transaction. Its compares also see the state before the outermost transaction.
    Txn(TxnOp),
}

/// A step of a transaction on a stream.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum StreamStep {
    /// Appends a message.
    Publish {
        /// The stream.
        stream: Bytes,
        /// The message.
        message: NewMessage,
    },
    /// Acknowledges a message.
    Ack(DeliveryId),
}

impl TxnOp {
    /// The first key of the first condition or, without conditions, of the first step.
    #[must_use]
    pub fn first_key(&self) -> Option<&Bytes> {
        let compare = self.compares.first().map(|compare| &compare.key);
        compare.or_else(|| self.then.iter().chain(&self.otherwise).find_map(TxnStep::first_key))
    }

    /// Whether either branch has a stream step, including in nested transactions.
    #[must_use]
    pub fn has_stream_steps(&self) -> bool {
        self.to_internal().has_stream_steps()
    }

    /// Whether its locks, once it is prepared, would block readers of `start..end`.
    #[must_use]
    pub fn would_stop_reads(&self, start: &[u8], end: &KeyEnd) -> bool {
        self.to_internal().would_stop_reads(start, end)
    }

    /// Whether it may publish to `stream`.
    #[must_use]
    pub fn publishes_to(&self, stream: &Bytes) -> bool {
        self.to_internal().publishes_to(stream)
    }

    /// Whether its locks, once it is prepared, would block a command.
    #[must_use]
    pub fn would_stop(&self, op: &Op) -> bool {
        self.to_internal().would_stop(&[], op)
    }

    fn to_internal(&self) -> command::TxnOp {
        self.clone().into()
    }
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

    fn first_key(&self) -> Option<&Bytes> {
        match self {
            Self::Put(put) => Some(&put.key),
            Self::Delete(delete) => Some(&delete.key),
            Self::Range(query) => Some(&query.start),
            Self::Stream(step) => Some(step.stream()),
            Self::Txn(inner) => inner.first_key(),
        }
    }
}

impl StreamStep {
    /// Returns the name of the stream.
    #[must_use]
    pub fn stream(&self) -> &Bytes {
        match self {
            Self::Publish { stream, .. } | Self::Ack(DeliveryId { stream, .. }) => stream,
        }
    }
}

impl From<TxnOp> for command::TxnOp {
    fn from(TxnOp { compares, then, otherwise }: TxnOp) -> Self {
        let convert = |steps: Vec<TxnStep>| steps.into_iter().map(Into::into).collect();
        Self { compares, then: convert(then), otherwise: convert(otherwise) }
    }
}

impl From<TxnStep> for command::TxnStep {
    fn from(step: TxnStep) -> Self {
        match step {
            TxnStep::Put(put) => Self::Put(put),
            TxnStep::Delete(delete) => Self::Delete(delete),
            TxnStep::Range(query) => Self::Range(query),
            TxnStep::Stream(StreamStep::Publish { stream, message }) => {
                Self::Stream(stream_op::StreamStep::Publish { stream, message })
            }
            TxnStep::Stream(StreamStep::Ack(id)) => Self::Stream(stream_op::StreamStep::Ack(id)),
            TxnStep::Txn(inner) => Self::Txn(inner.into()),
        }
    }
}
