//! Estimates the rows that an entry visits, so that a lane can leave a large one to another thread.
//!
//! An estimate never decides a reply. So it may differ between replicas, and change with any version.

use atoll_api::{
    Command, IntentOp, KeyEnd, LeaseOp, LockOp, MergeOp, Op, RangeQuery, StepTarget, Target, TxnOp,
};
use atoll_base::{KeyspaceId, ShardId};
use atoll_storage::{Direction, Engine, Tree};
use bytes::Bytes;

use crate::apply::ApplyBatch;
use crate::keys::{self, Scope, Span, borrowed};
use crate::state_machine::StateMachine;

/// What the end of a worker counts, since its messages go to other workers.
const ROWS_PER_WORKER: u64 = 32;
/// So many bytes of keys and values count as one more row.
const BYTES_PER_ROW: u64 = 2048;

impl StateMachine {
    /// Whether the engine has more than `rows` records of `shard`, besides its keys and messages.
    /// [`StateMachine::open`] may read all of them.
    #[must_use]
    pub fn has_more_records(shard: ShardId, rows: u64, engine: &dyn Engine) -> bool {
        count(engine, Tree::Meta, &records_of(shard), u64::MAX, rows) > rows
    }
}

impl ApplyBatch<'_> {
    /// Whether the commands may visit more than `rows_max` rows that they don't name one by one.
    pub(crate) fn is_large(&mut self, commands: &[Command], rows_max: u64) -> bool {
        let written = self.kv.events.len() as u64;
        let mut estimate = Estimate { batch: self, rows: 0, rows_max, written, has_range: false };
        let is_large = commands.iter().any(|command| {
            estimate.add_op(command.op.without_user());
            estimate.rows > rows_max
        });
        self.estimated_rows += estimate.rows;
        is_large
    }
}

struct Estimate<'b, 'a> {
    batch: &'b ApplyBatch<'a>,
    rows: u64,
    rows_max: u64,
    /// The keys that are written by then, and that the engine does not have yet.
    written: u64,
    /// Whether the current command has named a range.
    has_range: bool,
}

impl Estimate<'_, '_> {
    fn add_op(&mut self, op: &Op) {
        let batch = self.batch;
        self.has_range = false;
        match op {
            Op::Put(_) => self.written += 1,
            Op::Lease(LeaseOp::Revoke { id } | LeaseOp::Expire { id, .. }) => {
                self.rows += batch
                    .kv
                    .leases
                    .get(*id)
                    .map_or(0, |lease| lease.keys + lease.bytes / BYTES_PER_ROW)
                    + batch.locks.count_claims_of(*id, self.rows_max)
                    + batch.streams.count_workers_of(*id) * ROWS_PER_WORKER;
            }
            Op::Lock(LockOp::Acquire(_) | LockOp::Proclaim { .. }) => {}
            Op::Lock(LockOp::SetSemaphore { limit, .. }) => {
                self.rows = self.rows.max((*limit).min(self.rows_max + 1))
            }
            Op::Lock(_) if let Target::Name(lock) = op.describe().target => {
                // A waiter gets the lock only once, however many commands name it.
                self.rows = self.rows.max(batch.locks.count_grantable(lock));
            }
            Op::DropHistory => {
                let scope = &batch.kv.scope;
                let span = Scope::history_span(&scope.range.start, &scope.range.key_end());
                self.add_span(scope.history(), &span, u64::MAX);
            }
            Op::Split(_) => self.add_records(batch.kv.scope.shard),
            Op::Merge(MergeOp::Absorb(absorb)) => {
                self.add_records(batch.kv.scope.shard);
                self.add_records(absorb.right);
            }
            Op::Intent(IntentOp::Resolve { txn, .. }) => {
                if let Some(intent) = batch.intents.intents().get(txn) {
                    self.add_txn(&intent.part, !intent.guards.is_empty());
                }
            }
            _ => {
                let description = op.describe();
                let is_guarded = !description.guards.is_empty();
                match description.target {
                    Target::Put(put) => {
                        // A series is short in the log, but each of its puts writes the key again.
                        let earlier = description.earlier_values.len() as u64;
                        self.rows += earlier * (1 + put.key.len() as u64 / BYTES_PER_ROW);
                        self.written += 1;
                    }
                    Target::Delete(it) => self.add_delete(&it.key, &it.end, is_guarded),
                    Target::Txn(txn) | Target::Part(txn) => self.add_txn(txn, is_guarded),
                    Target::Shard | Target::Name(_) | Target::Stream(_) => {}
                }
            }
        }
    }

    fn add_txn(&mut self, txn: &TxnOp, is_guarded: bool) {
        txn.compares.iter().for_each(|it| self.add_range(&it.key, &it.end, u64::MAX));
        for step in txn.own_steps() {
            match step.describe().target {
                StepTarget::Set(_) => self.written += 1,
                StepTarget::Delete(it) => self.add_delete(&it.key, &it.end, is_guarded),
                StepTarget::Range(query) => self.add_query(query),
                StepTarget::Txn(inner) => self.add_txn(inner, is_guarded),
                StepTarget::Stream(_) => {}
            }
        }
    }

    fn add_delete(&mut self, start: &Bytes, end: &KeyEnd, is_guarded: bool) {
        self.add_range(start, end, u64::MAX);
        if is_guarded && *end != KeyEnd::Single {
            self.add_span(Tree::Meta, &self.batch.kv.scope.mark_span(start, end), u64::MAX);
        }
    }

    fn add_query(&mut self, query: &RangeQuery) {
        let RangeQuery { start, end, at, .. } = query;
        let visits_all = query.count_total || query.count_only || at.is_some();
        self.add_range(start, end, query.limit.filter(|_| !visits_all).unwrap_or(u64::MAX));
        if at.is_some() && *end != KeyEnd::Single {
            let history = self.batch.kv.scope.history();
            self.add_span(history, &Scope::history_span(start, end), u64::MAX);
        }
    }

    fn add_range(&mut self, start: &Bytes, end: &KeyEnd, limit: u64) {
        if *end == KeyEnd::Single {
            return;
        }
        // The budget of an entry bounds one pass of each command over the new keys, but not many.
        if std::mem::replace(&mut self.has_range, true) {
            self.rows += self.written.min(limit);
        }
        self.add_span(self.batch.kv.scope.current(), &Scope::current_span(start, end), limit);
    }

    fn add_records(&mut self, shard: ShardId) {
        self.add_span(Tree::Meta, &records_of(shard), u64::MAX);
    }

    fn add_span(&mut self, tree: Tree, span: &Span, limit: u64) {
        if let Some(left) = self.rows_max.checked_sub(self.rows) {
            // A range without rows takes a seek too.
            self.rows += 1 + count(self.batch.kv.overlay.engine(), tree, span, limit, left);
        }
    }
}

fn records_of(shard: ShardId) -> Span {
    let scope = Scope { shard, keyspace: KeyspaceId::SYSTEM, range: atoll_api::KeyRange::ALL };
    scope.meta_span(keys::STATE..keys::FOREIGN)
}

/// Counts the first `limit` rows. Stops above `max`, or at an error, which the command will meet itself.
fn count(engine: &dyn Engine, tree: Tree, span: &Span, limit: u64, max: u64) -> u64 {
    let view = engine.view();
    let rows = view.scan_heads(tree, borrowed(span), Direction::Forward).map_while(Result::ok);
    let mut count = 0;
    for (_, (key, head)) in (0..limit).zip(rows) {
        count += 1 + (key.len() + head.value_len) as u64 / BYTES_PER_ROW;
        if count > max {
            break;
        }
    }
    count
}
