//! What a request counts against quotas.

use atoll_api::pull_op::Conditional;
use atoll_api::{IntentOp, Op, Space, StreamStep, Target, TxnOp, TxnStep, Write};

use crate::leaderless::LeaderlessOp;
use crate::{RequestBody, StreamQuery};

const MARKER_BYTES_MAX: u64 = 1024;

#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub(super) struct Cost {
    /// What it counts against the rate; 0 if the rate does not apply.
    pub(super) requests: u64,
    /// The rate may not refuse it, because other shards have locked keys for it (QUOTA-3).
    pub(super) is_second_phase: bool,
    /// It only deletes. It has spare tokens, since it may release a lock of etcd's API.
    pub(super) deletes: bool,
    /// It may add keys or messages (QUOTA-1).
    adds_data: bool,
    /// The messages that it adds delete keys of a bucket.
    adds_markers: bool,
}

impl Cost {
    /// Whether a keyspace with so many bytes refuses it. Markers take space too, so they end at
    /// twice the limit.
    pub(super) fn is_refused_at(self, bytes: u64, limit: u64) -> bool {
        self.adds_data && bytes >= limit.saturating_mul(if self.adds_markers { 2 } else { 1 })
    }

    pub(super) fn of(body: &RequestBody) -> Self {
        let read = Self { requests: 1, ..Self::default() };
        match body {
            RequestBody::Command(command) => Self::of_command(&command.op),
            RequestBody::Leaderless(request) => match request.op.plain() {
                LeaderlessOp::Write(writes) | LeaderlessOp::ExpiringWrite(writes, _) => {
                    let removes = |it| matches!(it, &Write::Delete { .. } | &Write::Remove { .. });
                    let adds_data = !writes.iter().all(removes);
                    Self {
                        requests: writes.len().max(1) as u64,
                        adds_data,
                        deletes: !adds_data,
                        ..read
                    }
                }
                _ => read,
            },
            RequestBody::Get { .. }
            | RequestBody::Range { .. }
            | RequestBody::ExpiringRange { .. }
            | RequestBody::KeyHistory { .. }
            | RequestBody::AsOf { .. }
            | RequestBody::Check { .. }
            | RequestBody::Leases { .. }
            | RequestBody::Lock { .. }
            | RequestBody::Locks { .. }
            | RequestBody::Stream(StreamQuery::Messages(_) | StreamQuery::Pull { .. }) => read,
            _ => Self::default(),
        }
    }

    fn of_command(op: &Op) -> Self {
        let command = op.describe();
        if command.space == Space::Frees {
            return Self::default();
        }
        let messages = command.messages.len() + command.conditional_messages.len();
        let (steps, adds_data) = match command.target {
            Target::Put(_) => (1, true),
            Target::Txn(txn) | Target::Part(txn) => (steps(txn), adds_data(txn)),
            _ => (messages, messages > 0 || command.creates_stream || matches!(op, Op::Load(_))),
        };
        let markers = command.conditional_messages;
        let adds_markers = !markers.is_empty() && markers.iter().all(is_delete_marker);
        let deletes = command.space == Space::DeletesKeys;
        let is_second_phase = match op {
            Op::Intent(IntentOp::Commit { intents, .. }) => !intents.is_empty(),
            Op::CommitOnce(commit) => !commit.intents.is_empty(),
            _ => false,
        };
        Self { requests: steps.max(1) as u64, is_second_phase, deletes, adds_data, adds_markers }
    }
}

/// JetStream's key-value buckets delete a key by publishing such a message.
fn is_delete_marker(Conditional { message, .. }: &Conditional) -> bool {
    message.body.is_empty()
        && message.cost() <= MARKER_BYTES_MAX
        && message.headers.iter().any(|(name, _)| name == "KV-Operation")
}

/// The steps of the longer branch, nested ones included.
fn steps(txn: &TxnOp) -> usize {
    let count = |step: &TxnStep| if let TxnStep::Txn(inner) = step { steps(inner) } else { 1 };
    let of_branch = |branch: &[TxnStep]| branch.iter().map(count).sum::<usize>();
    of_branch(&txn.then).max(of_branch(&txn.otherwise))
}

fn adds_data(txn: &TxnOp) -> bool {
    txn.then.iter().chain(&txn.otherwise).any(|step| match step {
        TxnStep::Put(_) | TxnStep::Stream(StreamStep::Publish { .. }) => true,
        TxnStep::Txn(inner) => adds_data(inner),
        TxnStep::Delete(_) | TxnStep::Range(_) | TxnStep::Stream(StreamStep::Ack(_)) => false,
    })
}
