//! A split is one entry in the log of the shard that gives keys away, the *parent*. The new shard,
//! the *child*, begins like a replica after a snapshot that ended at entry 1.

use atoll_api::{CHILD_START, KeyRange, Reply, SplitOp};
use atoll_base::ordkey::KeyReader;
use atoll_base::{Code, Epoch, Feature, injected_bug};
use atoll_storage::Tree;
use bytes::Bytes;

use super::record::AppliedSplit;
use super::{Shape, key_in};
use crate::apply::ApplyBatch;
use crate::counters::Counters;
use crate::error::MachineError;
use crate::keys::{self, Scope, parse_attached_key, parse_txn_key};
use crate::lock::{MarkCounts, TokenMinimums};
use crate::state::State;
use crate::stop::{Stop, refuse};

impl ApplyBatch<'_> {
    pub(crate) fn split(&mut self, op: SplitOp) -> Result<Reply, Stop> {
        self.check_newer(op.epoch)?;
        let scope = &self.kv.scope;
        if !scope.range.contains(&op.key) || op.key == scope.range.start {
            let message = format!("shard {} does not hold keys on both sides", scope.shard);
            return refuse(Code::StaleEpoch, message);
        }
        self.check_no_intents()?;
        let range = KeyRange { start: op.key.clone(), end: scope.range.end.clone() };
        let child = Scope { shard: op.child, keyspace: scope.keyspace, range };
        self.kv.scope.range.end = Some(op.key.clone());

        if !injected_bug!(SessionsNotSplit) {
            self.sessions.copy_to(&child, &mut self.kv.overlay);
            self.copy_archived_sessions(&child)?;
        }
        self.kv.leases.copy_to(&child, &mut self.kv.overlay);
        if !injected_bug!(FloorsNotSplit) {
            self.split_token_minimums(&child)?;
        }
        self.kv.expiry.divide(&op.key, &self.kv.scope, &mut self.kv.overlay)?;
        self.flush_tables();
        self.kv.divide_changes(&child)?;
        self.divide_records(&child)?;
        self.reload_tables()?;
        if self.kv.counters.rules.has(Feature::HistoryLimits) {
            self.kv.retention.halve(&mut self.kv.state, self.kv.counters.rules);
            self.kv.retention.store(&self.kv.scope, &mut self.kv.overlay);
        }
        self.write_child(&child)?;

        self.kv.shape = self.kv.shape.clipped(&self.kv.scope.range);
        let (index, epoch) = (self.kv.state.applied.next(), op.epoch);
        self.splits.push(AppliedSplit { op, index, term: self.term });
        Ok(self.finish_reshape(epoch))
    }

    /// Each half keeps refusing the stale tokens of the locks that go to the other one.
    fn split_token_minimums(&mut self, child: &Scope) -> Result<(), MachineError> {
        let kv = &mut self.kv;
        if kv.counters.rules.has(Feature::OwnGuardsOnly) {
            return Ok(());
        }
        let known = TokenMinimums::load(&kv.scope, child.keyspace, &kv.overlay)?;
        for (scope, other) in [(&kv.scope, child), (child, &kv.scope)] {
            let mut minimums = known.clone();
            minimums.set_locks(&other.range, &self.locks, kv.counters.fence);
            minimums.store(scope, child.keyspace, &mut kv.overlay)?;
        }
        Ok(())
    }

    fn divide_records(&mut self, child: &Scope) -> Result<(), MachineError> {
        for (key, value) in self.records(&self.kv.scope, keys::CHANGE + 1..keys::SHAPE)? {
            if matches!(key[8], keys::FLOOR | keys::FOREIGN_MINIMUM) {
                self.kv.overlay.put(Tree::Meta, key_in(child, &key), value);
            } else if self.home_of(&key)?.is_some_and(|home| child.range.contains(&home)) {
                if key[8] == keys::MARK {
                    self.kv.marks().uncount(value.clone())?;
                }
                if !(injected_bug!(DecisionsNotSplit) && key[8] == keys::DECISION) {
                    self.kv.overlay.put(Tree::Meta, key_in(child, &key), value);
                }
                self.kv.overlay.delete(Tree::Meta, key);
            }
        }
        Ok(())
    }

    /// Returns the key or name that decides a record's shard; `None` for shard-wide records.
    fn home_of(&self, key: &Bytes) -> Result<Option<Bytes>, MachineError> {
        let (scope, tag) = (&self.kv.scope, key[8]);
        let home = match tag {
            keys::ATTACHED => parse_attached_key(key),
            keys::LOCK | keys::EXPIRY => Some(key.slice(9..)),
            keys::CLAIM | keys::MARK | keys::STREAM..=keys::CONTROL => {
                KeyReader::new(&key[9..]).string().map(|name| Bytes::copy_from_slice(&name))
            }
            keys::DECISION => {
                let decision = parse_txn_key(key).and_then(|id| self.intents.decisions().get(&id));
                decision.map(|decision| decision.anchor.key.clone())
            }
            _ => return Ok(None),
        };
        let malformed = || scope.inconsistent(format!("record with tag {tag} has a malformed key"));
        home.map(Some).ok_or_else(malformed)
    }

    fn write_child(&mut self, child: &Scope) -> Result<(), MachineError> {
        let marks = MarkCounts(child).rebuild(&mut self.kv.overlay)?;
        let counters = Counters { marks, ..self.kv.counters };
        let kv = &mut self.kv;
        let state = State { applied: CHILD_START, term: self.term, ..kv.state };
        // The child counts its own epochs; its descriptors begin after this one.
        let shape = Shape { epoch: Epoch(1), index: CHILD_START, ..kv.shape.clipped(&child.range) };
        kv.overlay.put(Tree::Meta, child.meta_key(keys::STATE), state.encode());
        kv.overlay.put(Tree::Meta, child.meta_key(keys::LIMITS), kv.limits.encode());
        kv.overlay.put(Tree::Meta, child.meta_key(keys::SHAPE), shape.encode());
        kv.retention.store(child, &mut kv.overlay);
        if counters != Counters::default() {
            kv.overlay.put(Tree::Meta, child.meta_key(keys::COUNTERS), counters.encode());
        }
        Ok(())
    }
}
