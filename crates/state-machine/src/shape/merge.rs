//! A merge is an entry in each of two logs. The *right* shard is closed: its state no longer
//! changes, so it is equal on all nodes. Each replica of the *left* shard then absorbs that state
//! from its node's engine.

use atoll_api::{AbsorbOp, MergeOp, Reply};
use atoll_base::{Code, Feature, injected_bug};
use atoll_storage::{Engine, Tree};

use super::{Shape, key_in};
use crate::apply::ApplyBatch;
use crate::error::MachineError;
use crate::keys::{self, Scope};
use crate::lock::TokenMinimums;
use crate::state_machine::StateMachine;
use crate::stop::{Stop, refuse};

impl StateMachine {
    /// Whether `op` takes effect if it is applied next.
    #[must_use]
    pub fn would_absorb(&self, op: &AbsorbOp) -> bool {
        fits(op, &self.scope, &self.shape)
    }

    /// Whether the engine has the closed state that `op` takes over. Applying it fails otherwise.
    #[must_use]
    pub fn can_absorb(&self, op: &AbsorbOp, engine: &dyn Engine) -> bool {
        Shape::stored(op.right, engine).is_some_and(|right| is_for(op, &right))
    }
}

impl ApplyBatch<'_> {
    pub(crate) fn merge(&mut self, op: MergeOp) -> Result<Reply, Stop> {
        let epoch = match op {
            MergeOp::Close(epoch) => {
                self.check_newer(epoch)?;
                self.check_no_intents()?;
                self.kv.shape.is_closed = true;
                epoch
            }
            MergeOp::Open(epoch) => {
                self.check_newer(epoch)?;
                atoll_base::cov_mark!("a merge was cancelled");
                self.kv.shape.is_closed = false;
                epoch
            }
            MergeOp::Absorb(op) if fits(&op, &self.kv.scope, &self.kv.shape) => {
                self.absorb(&op)?;
                op.epoch
            }
            MergeOp::Absorb(op) => {
                let text = format!("the order to absorb shard {} is out of date", op.right);
                return refuse(Code::StaleEpoch, text);
            }
        };
        Ok(self.finish_reshape(epoch))
    }

    fn absorb(&mut self, op: &AbsorbOp) -> Result<(), MachineError> {
        let kv = &mut self.kv;
        let (range, limits, engine) = (op.range.clone(), kv.limits.clone(), kv.overlay.engine());
        let mut right = StateMachine::open(op.right, kv.scope.keyspace, range, limits, engine)?;
        if !is_for(op, &right.shape) {
            let what = format!("shard {} is not closed at epoch {}", op.right, op.closed_at);
            return Err(kv.scope.inconsistent(what));
        }
        if kv.counters.rules.max(right.counters.rules).has(Feature::HistoryLimits) {
            self.require_rules(Feature::HistoryLimits);
            let kv = &mut self.kv;
            let rules = kv.counters.rules.max(right.counters.rules);
            kv.retention.absorb(&mut kv.state, &right.retention, &right.state, rules);
            kv.retention.has_holds |= right.may_have_holds();
            kv.retention.store(&kv.scope, &mut kv.overlay);
        }
        self.absorb_counters(&right);
        let kv = &mut self.kv;
        kv.scope.range.end.clone_from(&op.range.end);
        kv.leases.absorb(&right.leases, kv.counters.rules);
        if !injected_bug!(SessionsNotMerged) {
            self.absorb_sessions(&right.scope, std::mem::take(&mut right.sessions))?;
        }
        TokenMinimums::absorb(&self.kv.scope, &right.scope, &mut self.kv.overlay)?;
        self.flush_tables();
        match self.kv.counters.rules.has(Feature::ChangeSegments) {
            true => self.kv.absorb_segments(&right)?,
            false => self.absorb_changes(&right.scope, right.state.collected)?,
        }
        self.absorb_records(&right.scope)?;
        self.kv.absorb_past(&right)?;
        self.reload_tables()?;
        // A backup must see that the streams of the right shard have arrived.
        self.streams.is_touched = true;
        Ok(())
    }

    /// Both histories stay readable, each from its own compact revision.
    fn absorb_counters(&mut self, right: &StateMachine) {
        let kv = &mut self.kv;
        kv.shape.compacted.push((kv.scope.range.clone(), kv.state.compacted));
        kv.shape.compacted.push((right.scope.range.clone(), right.state.compacted));
        kv.shape.compacted.extend_from_slice(&right.shape.compacted);
        kv.state.compacted = kv.state.compacted.min(right.state.compacted);
        kv.state.collected = (kv.state.collected.0.min(right.state.collected.0), 0);
        kv.shape.prune(&mut kv.state);
        kv.state.revision = kv.state.revision.max(right.state.revision);
        kv.state.clock = kv.state.clock.max(right.state.clock);
        kv.counters.serial = kv.counters.serial.max(right.counters.serial);
        kv.counters.rules = kv.counters.rules.max(right.counters.rules);
        if !injected_bug!(TokensNotMerged) {
            kv.counters.fence = kv.counters.fence.max(right.counters.fence);
        }
    }

    fn absorb_records(&mut self, right: &Scope) -> Result<(), MachineError> {
        let left = self.kv.scope.clone();
        let before = self.records(right, keys::STATE..keys::CHANGE)?;
        let after = self.records(right, keys::CHANGE + 1..keys::ARCHIVE)?;
        let last = self.records(right, keys::ARCHIVE + 1..keys::FOREIGN)?;
        for (key, value) in before.into_iter().chain(after).chain(last) {
            match key[8] {
                keys::MARK | keys::FLOOR => self.kv.marks().absorb(key_in(&left, &key), value)?,
                keys::DECISION if injected_bug!(DecisionsNotMerged) => {}
                keys::ATTACHED..=keys::CLAIM
                | keys::STREAM..=keys::CONTROL
                | keys::DECISION
                | keys::EXPIRY => {
                    self.kv.overlay.put(Tree::Meta, key_in(&left, &key), value);
                }
                _ => {}
            }
            self.kv.overlay.delete(Tree::Meta, key);
        }
        Ok(())
    }
}

fn fits(op: &AbsorbOp, left: &Scope, shape: &Shape) -> bool {
    let is_adjacent = left.range.end.as_ref() == Some(&op.range.start);
    is_adjacent && op.epoch > shape.epoch && !shape.is_closed
}

fn is_for(op: &AbsorbOp, right: &Shape) -> bool {
    right.is_closed && right.epoch == op.closed_at
}
