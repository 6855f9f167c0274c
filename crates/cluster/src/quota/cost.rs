//! What a request counts against quotas.

use atoll_api::control_op::ControlOp;
use atoll_api::pull_op::Conditional;
use atoll_api::{
    CompareTarget, IntentOp, KeyEnd, Op, PutOp, Relation, Space, StreamOp, Target, TxnOp, TxnStep,
    Write,
};

use crate::RequestBody;
use crate::description::RequestKeys;
use crate::leaderless::LeaderlessOp;
use crate::subjects::ADVISORY_PREFIX;

const MARKER_BYTES_MAX: u64 = 1024;
const ADVISORY_BYTES_MAX: u64 = 8 << 10;

#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub(super) struct Cost {
    /// What it counts against the rate; 0 if the rate does not apply.
    pub(super) requests: u64,
    /// The rate may not refuse it, because other shards have locked keys for it (QUOTA-3).
    pub(super) is_second_phase: bool,
    /// It only deletes. It has spare tokens, since it may release a lock of etcd's API.
    pub(super) deletes: bool,
    pub(super) adds: Adds,
}

/// What a request may add to its keyspace (QUOTA-1). A later variant is refused sooner.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Debug)]
pub(super) enum Adds {
    #[default]
    Nothing,
    /// Locks, leases, consumers or workers. A program needs them to drain a full keyspace.
    Memory,
    /// Messages that delete keys of a bucket, advisories of messages that a consumer gives up, or
    /// values and named jobs in place of ones that are at least as large.
    Replacements,
    /// Keys, messages or streams.
    Data,
}

impl Cost {
    pub(super) fn of(body: &RequestBody) -> Self {
        let request = body.describe();
        if !request.is_charged {
            return Self::default();
        }
        let read = Self { requests: 1, ..Self::default() };
        match request.keys {
            RequestKeys::Command(op) => Self::of_command(op),
            RequestKeys::Leaderless(request) => match request.op.plain() {
                LeaderlessOp::Write(writes) | LeaderlessOp::ExpiringWrite(writes, _) => {
                    let removes = |it| matches!(it, &Write::Delete { .. } | &Write::Remove { .. });
                    let deletes = writes.iter().all(removes);
                    Self {
                        requests: writes.len().max(1) as u64,
                        adds: if deletes { Adds::Nothing } else { Adds::Data },
                        deletes,
                        ..read
                    }
                }
                // `plain` has removed `Among`.
                LeaderlessOp::Versions { .. }
                | LeaderlessOp::ExpiringVersions { .. }
                | LeaderlessOp::VersionValue { .. }
                | LeaderlessOp::Range(_)
                | LeaderlessOp::ExpiringRange(_)
                | LeaderlessOp::Counters(_)
                | LeaderlessOp::Elements(_)
                | LeaderlessOp::Among(..) => read,
            },
            RequestKeys::None
            | RequestKeys::Key(_)
            | RequestKeys::Range(..)
            | RequestKeys::ShardRange(_)
            | RequestKeys::Stream(_) => read,
        }
    }

    fn of_command(op: &Op) -> Self {
        let command = op.describe();
        if command.space == Space::Frees {
            return Self::default();
        }
        let messages = command.messages.len() + command.conditional_messages.len();
        let conditional = command.conditional_messages;
        let uses_reserve = |it| is_delete_marker(it) || is_advisory(it);
        let (steps, adds) = match command.target {
            Target::Put(_) => (1 + command.earlier_values.len(), Adds::Data),
            Target::Txn(txn) | Target::Part(txn) => (steps(txn), added_by(txn)),
            _ if !conditional.is_empty() && conditional.iter().all(uses_reserve) => {
                (messages, Adds::Replacements)
            }
            _ if command.only_replaces => (messages, Adds::Replacements),
            _ if messages > 0 || command.creates_stream || matches!(op, Op::Load(_)) => {
                (messages, Adds::Data)
            }
            _ if runs_schedule(op) => (1, Adds::Data),
            _ if command.takes_memory => (1, Adds::Memory),
            _ => (1, Adds::Nothing),
        };
        let deletes = command.space == Space::DeletesKeys;
        let is_second_phase = match op {
            Op::Intent(IntentOp::Commit { intents, .. }) => !intents.is_empty(),
            Op::CommitOnce(commit) => !commit.intents.is_empty(),
            _ => false,
        };
        Self { requests: steps.max(1) as u64, is_second_phase, deletes, adds }
    }
}

/// This command publishes a message that it does not carry.
fn runs_schedule(op: &Op) -> bool {
    matches!(op.without_user(), Op::Stream(StreamOp::Control { op: ControlOp::RunSchedule, .. }))
}

/// JetStream's key-value buckets delete a key by publishing such a message.
#[must_use]
pub fn is_delete_marker(Conditional { message, .. }: &Conditional) -> bool {
    message.body.is_empty()
        && message.cost() <= MARKER_BYTES_MAX
        && message.headers.iter().any(|(name, _)| name == "KV-Operation")
}

/// A consumer waits for its advisories, so it could not drain a full keyspace without them.
fn is_advisory(Conditional { message, .. }: &Conditional) -> bool {
    message.subject.starts_with(ADVISORY_PREFIX.as_bytes()) && message.cost() <= ADVISORY_BYTES_MAX
}

/// The steps of the longer branch, nested ones included.
fn steps(txn: &TxnOp) -> usize {
    let count = |step: &TxnStep| if let TxnStep::Txn(inner) = step { steps(inner) } else { 1 };
    let of_branch = |branch: &[TxnStep]| branch.iter().map(count).sum::<usize>();
    of_branch(&txn.then).max(of_branch(&txn.otherwise))
}

fn added_by(txn: &TxnOp) -> Adds {
    let of_step = |step: &TxnStep| match step.describe().added_bytes {
        Some(_) if step.describe().only_replaces => Adds::Replacements,
        Some(_) => Adds::Data,
        None => step.nested().map_or(Adds::Nothing, added_by),
    };
    let replaces = |step: &TxnStep| matches!(step, TxnStep::Put(put) if is_replacement(txn, put));
    let then =
        txn.then.iter().map(|it| if replaces(it) { Adds::Replacements } else { of_step(it) });
    then.chain(txn.otherwise.iter().map(of_step)).max().unwrap_or_default()
}

/// Whether the last compare proves that the key has a value at least as large as that of the put.
fn is_replacement(txn: &TxnOp, put: &PutOp) -> bool {
    txn.compares.last().is_some_and(|it| {
        it.key == put.key
            && it.end == KeyEnd::Single
            && it.relation == Relation::Equal
            && matches!(&it.target, CompareTarget::Value(old) if old.len() >= put.value.len())
    })
}
