//! A merge is an entry in each of two logs. The *right* shard is closed: its state no longer
//! changes, so it is equal on all nodes. Each replica of the *left* shard then absorbs that state
//! from its node's engine.

use std::collections::BTreeMap;

use atoll_api::{AbsorbOp, MergeOp, Reply};
use atoll_base::{Code, Revision, injected_bug};
use atoll_storage::{Engine, Tree};

use super::{Shape, key_in};
use crate::apply::ApplyBatch;
use crate::error::MachineError;
use crate::keys::{self, Scope, parse_change_key};
use crate::kv::{Stop, refuse};
use crate::lock::TokenMinimums;
use crate::state_machine::StateMachine;

impl StateMachine {
    /// Whether `op` takes effect if it is applied next.
    #[must_use]
    pub fn would_absorb(&self, op: &AbsorbOp) -> bool {
        fits(op, &self.scope, &self.shape)
    }

    /// Whether the engine has the closed state that `op` takes over. Applying it fails otherwise.
    #[must_use]
    pub fn can_absorb(&self, op: &AbsorbOp, engine: &dyn Engine) -> bool {
        let (range, limits) = (op.range.clone(), self.limits.clone());
        let right = Self::open(op.right, self.scope.keyspace, range, limits, engine);
        right.is_ok_and(|right| is_for(op, &right.shape))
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
        let right = StateMachine::open(op.right, kv.scope.keyspace, range, limits, engine)?;
        if !is_for(op, &right.shape) {
            let what = format!("shard {} is not closed at epoch {}", op.right, op.closed_at);
            return Err(kv.scope.inconsistent(what));
        }
        self.absorb_counters(&right);
        let kv = &mut self.kv;
        kv.scope.range.end.clone_from(&op.range.end);
        kv.leases.absorb(&right.leases);
        if !injected_bug!(SessionsNotMerged) {
            self.sessions.absorb(right.sessions, &kv.limits, &mut kv.state.forgotten_next);
        }
        let minimums = TokenMinimums::load(&kv.scope, &kv.overlay)?;
        let others = TokenMinimums::load(&right.scope, &kv.overlay)?;
        minimums.united(&others).store(&kv.scope, &mut kv.overlay)?;
        self.flush_tables();
        self.absorb_records(&right.scope)?;
        self.reload_tables()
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
        kv.counters.stream_rules = kv.counters.stream_rules.max(right.counters.stream_rules);
        if !injected_bug!(TokensNotMerged) {
            kv.counters.fence = kv.counters.fence.max(right.counters.fence);
        }
    }

    fn absorb_records(&mut self, right: &Scope) -> Result<(), MachineError> {
        let left = self.kv.scope.clone();
        let place = |key: &[u8]| {
            parse_change_key(key).ok_or_else(|| left.inconsistent("malformed key of a change"))
        };
        // Both shards may have used a revision: the right one's changes go last.
        let mut next_sub: BTreeMap<Revision, u32> = BTreeMap::new();
        for (key, _) in self.records(&left, keys::CHANGE..keys::CHANGE + 1)? {
            let (revision, sub) = place(&key)?;
            next_sub.insert(revision, sub + 1);
        }
        for (key, value) in self.records(right, keys::STATE..keys::FOREIGN)? {
            match key[8] {
                keys::CHANGE => {
                    let (revision, _) = place(&key)?;
                    let sub = next_sub.entry(revision).or_default();
                    self.kv.overlay.put(Tree::Meta, left.change_key(revision, *sub), value);
                    *sub += 1;
                }
                keys::FLOOR => self.kv.marks().absorb_floor(key_in(&left, &key), value)?,
                keys::DECISION if injected_bug!(DecisionsNotMerged) => {}
                keys::ATTACHED..=keys::MARK
                | keys::STREAM..=keys::MESSAGE_ID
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
