//! How leases and locks affect keys: expiry and guards. Also queries on leases and locks.

use atoll_api::refusal::{Refusal, lock_lost};
use atoll_api::{
    Guard, GuardedOp, KeyEnd, LeaseOp, LeaseReply, ListedLock, LockInfo, LockOp, LockRequestId,
    LockRequestState, Op, Reply, StepTarget, Target, Token, TxnOp, ValidTokens,
};
use atoll_base::{Code, Failure, Feature, LeaseId, Revision, injected_bug};
use atoll_storage::{Direction, Engine, Tree};
use bytes::Bytes;

use crate::apply::ApplyBatch;
use crate::effect::Effect;
use crate::error::{MachineError, damaged};
use crate::keys::{borrowed, parse_attached_key};
use crate::knobs;
use crate::kv::{check_covers, check_holds};
use crate::lease::{Lease, LeaseTimes};
use crate::limits::ITEM_BYTES;
use crate::lock::{MarkScans, Touched};
use crate::metered::{Meter, VISITED_BYTES_MAX};
use crate::state_machine::StateMachine;
use crate::stop::Stop;

impl ApplyBatch<'_> {
    pub(crate) fn lock(&mut self, op: LockOp) -> Result<Reply, Stop> {
        let (locks, _, mut step) = self.tables();
        Ok(Reply::Lock(locks.apply(op, &mut step)?))
    }

    pub(crate) fn lease(&mut self, op: LeaseOp) -> Result<Reply, Stop> {
        let reply = match op {
            LeaseOp::Grant { id, ttl_ms, lock_delay_ms } => {
                let (id, ttl_ms) = self.grant_lease(id, LeaseTimes { ttl_ms, lock_delay_ms })?;
                LeaseReply::Granted { id, ttl_ms }
            }
            LeaseOp::GrantCopy { id, ttl_ms, lock_delay_ms, start } => {
                check_covers(&self.kv.scope, &start, &KeyEnd::Single)?;
                let (shard, range) = (self.kv.scope.shard, self.kv.scope.range.clone());
                // A merge followed by a split at the same key leaves a lost copy here.
                let found = id.and_then(|id| self.kv.leases.get(id));
                if range.start != start || found.is_some_and(|it| it.is_lost && it.has_copy_before)
                {
                    let text = format!("shard {shard} was merged during the grant of a lease");
                    return Err(Failure::new(Code::PreconditionFailed, text).into());
                }
                let (id, ttl_ms) = self.grant_lease(id, LeaseTimes { ttl_ms, lock_delay_ms })?;
                self.kv.leases.mark_copies(id, &range);
                LeaseReply::CopyGranted { id, ttl_ms, end: range.end }
            }
            LeaseOp::Revoke { id } => {
                self.kv.leases.check_exists(id)?;
                self.end_lease(id, 0)?
            }
            LeaseOp::Expire { id, birth, term } => {
                let (_, _, step) = self.tables();
                step.check_term(term)?;
                let lease = *self.kv.leases.check_exists(id)?;
                if lease.birth != birth {
                    let text = format!(
                        "lease {id} is of birth {}, the expiry is of birth {birth}",
                        lease.birth
                    );
                    return Err(Failure::new(Code::PreconditionFailed, text).into());
                }
                atoll_base::cov_mark!("a lease expired");
                self.end_lease(id, lease.lock_delay_ms)?
            }
        };
        Ok(Reply::Lease(reply))
    }

    /// Creates a lease with a TTL and a lock delay. Returns its id and the granted TTL.
    pub(crate) fn grant_lease(
        &mut self,
        id: Option<LeaseId>,
        times: LeaseTimes,
    ) -> Result<(LeaseId, u64), Failure> {
        let (shard, kv) = (self.kv.scope.shard, &mut self.kv);
        let (id, Lease { ttl_ms, birth, .. }) =
            kv.leases.grant(shard, id, times, &kv.limits, &mut kv.counters)?;
        self.effects.push(Effect::LeaseGranted { id, birth, ttl_ms });
        Ok((id, ttl_ms))
    }

    /// Deletes the lease's keys in one revision; removes its lock requests and workers (LEASE-3).
    fn end_lease(&mut self, id: LeaseId, delay_ms: u64) -> Result<LeaseReply, MachineError> {
        let (revision, deleted) = self.kv.delete_attached(id)?;
        self.kv.leases.end(id);
        let (locks, streams, mut step) = self.tables();
        locks.session_ended(id, delay_ms, &mut step);
        streams.lease_ended(id, &mut step)?;
        self.effects.push(Effect::LeaseEnded { id });
        Ok(LeaseReply::Ended { revision, deleted })
    }

    /// Applies a guarded write (LOCK-7).
    pub(crate) fn guarded(&mut self, guarded: GuardedOp) -> Result<Reply, MachineError> {
        let GuardedOp { guards, op } = guarded;
        let mut touched = Vec::new();
        touches(&op, &mut touched);
        if let Some(failure) = self.guard_refusal(&guards, &touched)? {
            return Ok(Reply::Failed(failure));
        }
        let before = self.kv.state.revision;
        let reply = self.perform(Op::clone(&op))?;
        if !matches!(reply, Reply::Failed(_)) {
            self.remember_tokens(&guards, &touched, before)?;
        }
        Ok(reply)
    }

    /// Returns the refusal, if a guard does not allow the write.
    pub(crate) fn guard_refusal(
        &mut self,
        guards: &[Guard],
        touched: &[Touched<'_>],
    ) -> Result<Option<Failure>, MachineError> {
        let (count, max) = (guards.len() as u64, self.kv.limits.guards_max);
        if count > max {
            let text = format!("command has {count} guards, limit is {max}");
            return Ok(Some(Failure::new(Code::TooLarge, text)));
        }
        if self.kv.counters.rules.has(Feature::OwnGuardsOnly)
            && !guards.iter().all(|guard| self.is_home(guard))
            && !injected_bug!(ForeignGuardAccepted)
        {
            // This is decided here, because a split may follow the admission of the write.
            atoll_base::cov_mark!("a guard came to another shard than its lock's");
            let scope = &self.kv.scope;
            // If the keys have left too, they may still be with the lock, so the caller tries again.
            let moved = touched.iter().find_map(|it| match it {
                Touched::Put(key) => check_holds(scope, key).err(),
                Touched::Delete(start, end) => check_covers(scope, start, end).err(),
            });
            let elsewhere = || Refusal::LockElsewhere { shard: scope.shard.0 }.into();
            return Ok(Some(moved.unwrap_or_else(elsewhere)));
        }
        let has_budget = self.kv.counters.rules.has(Feature::WorkBudgets);
        // One range has no more marks than the shard may have.
        let deletes = touched.iter().filter(|it| matches!(it, Touched::Delete(..))).count();
        let meter =
            Meter::new(if has_budget && deletes > 1 { VISITED_BYTES_MAX } else { u64::MAX });
        let mut scans = MarkScans { guards, meter, largest: Default::default() };
        for (number, guard) in guards.iter().enumerate() {
            if !has_budget {
                // Earlier rules charge the entry for a scan of each guard.
                scans.largest.clear();
            }
            let refusal = match self.is_home(guard) {
                true => self.refusal_at_home(guard),
                false => self.kv.marks().refusal(guard, touched, &mut scans)?,
            };
            if let Some(failure) = refusal
                && !injected_bug!(FencingIgnored)
            {
                atoll_base::cov_mark!("a write under an old token was refused");
                self.kv.refused_at.set(Some(atoll_api::Place::Guard(number)));
                return Ok(Some(failure));
            }
        }
        Ok(None)
    }

    /// Records the tokens of other shards' locks for what was written after revision `before`.
    pub(crate) fn remember_tokens(
        &mut self,
        guards: &[Guard],
        touched: &[Touched<'_>],
        before: Revision,
    ) -> Result<(), MachineError> {
        for guard in guards {
            if self.is_home(guard) {
                continue;
            }
            for one in touched {
                match one {
                    Touched::Put(key) => {
                        // Skip puts in a branch that did not run.
                        let found = self.kv.current(key)?;
                        if found.is_some_and(|found| found.record.mod_revision > before) {
                            self.kv.marks().remember(guard, key)?;
                        }
                    }
                    Touched::Delete(..) => self.kv.marks().raise_floor(guard)?,
                }
            }
        }
        Ok(())
    }

    /// Whether the guard's lock is this shard's.
    pub(crate) fn is_home(&self, guard: &Guard) -> bool {
        let scope = &self.kv.scope;
        guard.keyspace == scope.keyspace && scope.range.contains(&guard.lock)
    }

    fn refusal_at_home(&self, guard: &Guard) -> Option<Failure> {
        if self.locks.holds(&guard.lock, guard.token) {
            return None;
        }
        let holders = self.locks.info(&guard.lock).map(|info| info.busy.holders);
        let tokens = holders.unwrap_or_default().into_iter().map(|h| h.token.to_string());
        let tokens: Vec<String> = tokens.collect();
        Some(match tokens.is_empty() {
            true => lock_lost(guard, "nobody holds it"),
            false => lock_lost(guard, &format!("it is held with {}", tokens.join(", "))),
        })
    }
}

/// Collects the keys and ranges that a command may write, in either branch of transactions.
fn touches<'t>(op: &'t Op, all: &mut Vec<Touched<'t>>) {
    match op.describe().target {
        Target::Put(put) => all.push(Touched::Put(&put.key)),
        Target::Delete(delete) => all.push(Touched::Delete(&delete.key, &delete.end)),
        Target::Txn(txn) => txn_touches(txn, all),
        _ => {}
    }
}

pub(crate) fn txn_touches<'t>(txn: &'t TxnOp, all: &mut Vec<Touched<'t>>) {
    txn.for_each_step(|step| match step.describe().target {
        StepTarget::Set(key) => all.push(Touched::Put(key)),
        StepTarget::Delete(delete) => all.push(Touched::Delete(&delete.key, &delete.end)),
        StepTarget::Range(_) | StepTarget::Stream(_) | StepTarget::Txn(_) => {}
    });
}

impl StateMachine {
    /// Returns a lease, if it exists.
    #[must_use]
    pub fn lease(&self, id: LeaseId) -> Option<Lease> {
        self.leases.get(id).copied()
    }

    /// Returns up to `limit` leases with ids greater than `after`, in order.
    pub fn leases_after(
        &self,
        after: Option<LeaseId>,
        limit: usize,
    ) -> impl Iterator<Item = (LeaseId, Lease)> {
        self.leases.after(after).map(|(id, lease)| (id, *lease)).take(limit)
    }

    /// Returns up to `limit` keys of a lease that are greater than `after`, in order.
    ///
    /// # Errors
    /// `Damaged` when the engine fails.
    pub fn lease_keys(
        &self,
        engine: &dyn Engine,
        id: LeaseId,
        after: Option<&[u8]>,
        limit: usize,
    ) -> Result<Vec<Bytes>, Failure> {
        let view = engine.view();
        let span = self.scope.attached_span(id, after);
        let mut keys = Vec::new();
        for pair in view.scan(Tree::Meta, borrowed(&span), Direction::Forward).take(limit) {
            let (record, _) = pair.map_err(|e| damaged(&self.scope.engine(e)))?;
            keys.extend(parse_attached_key(&record));
        }
        Ok(keys)
    }

    /// Returns the state of a lock, semaphore or election; `None` if it is unused.
    #[must_use]
    pub fn lock(&self, name: &[u8]) -> Option<LockInfo> {
        self.locks.info(name)
    }

    /// Lists locks in the order of their names, starting at `from`.
    pub fn locks_from(&self, from: Bytes) -> impl Iterator<Item = ListedLock> {
        self.locks.list(from)
    }

    /// The smallest tokens with which this shard's locks are held, now or later.
    #[must_use]
    pub fn valid_tokens(&self) -> ValidTokens {
        let mut holders: Vec<_> = self.locks.oldest_holders().collect();
        holders.sort_unstable_by_key(|(_, token)| *token);
        let mut bytes = 0;
        let count = holders.iter().take_while(|(name, _)| {
            bytes += name.len() + 64;
            bytes <= knobs::named_holder_bytes_max()
        });
        let (older, others) = holders.split_at(count.count());
        ValidTokens {
            names: self.scope.range.clone(),
            minimum: others.first().map_or(Token(self.counters.fence.saturating_add(1)), |it| it.1),
            older: older.iter().map(|(name, token)| ((*name).clone(), *token)).collect(),
        }
    }

    /// The number of tokens that the shard stores for locks in other shards.
    #[must_use]
    pub fn mark_count(&self) -> u64 {
        self.counters.marks
    }

    /// The number of leases.
    #[must_use]
    pub fn lease_count(&self) -> usize {
        self.leases.len()
    }

    /// The number of locks, semaphores and elections.
    #[must_use]
    pub fn lock_count(&self) -> usize {
        self.locks.len()
    }

    /// About the bytes of the shard's locks, leases and consumers, which are all in memory.
    #[must_use]
    pub fn memory_bytes(&self) -> u64 {
        self.locks.memory_bytes() + ITEM_BYTES * self.leases.len() as u64 + self.consumer_bytes()
    }

    /// The bytes of the prepared parts of transactions.
    #[must_use]
    pub fn intent_bytes(&self) -> u64 {
        self.intents.bytes()
    }

    /// About the bytes of the fencing tokens that are stored for locks in other shards.
    #[must_use]
    pub fn mark_bytes(&self) -> u64 {
        ITEM_BYTES / 2 * self.counters.marks
    }

    /// Checks that the shard's locks have space for a command. The leader does so before it
    /// proposes the command.
    ///
    /// # Errors
    /// `Overloaded` if the command adds to names and values that have 64 MiB.
    pub fn check_lock_bytes(&self, op: &LockOp) -> Result<(), Failure> {
        self.locks.check_bytes(op, self.shard())
    }

    /// Returns the state of a lock request.
    #[must_use]
    pub fn claim_place(&self, claim: &LockRequestId) -> LockRequestState {
        self.locks.place(claim)
    }

    /// Returns the effects from which a new leader restarts all timers: lease TTLs, wait timeouts,
    /// lock delays, and the pauses and holds of streams.
    /// Those of leases come first.
    #[must_use]
    pub fn timed(&self) -> Vec<Effect> {
        let lease = |(id, lease): (LeaseId, &Lease)| Effect::LeaseGranted {
            id,
            birth: lease.birth,
            ttl_ms: lease.ttl_ms,
        };
        let mut all: Vec<Effect> = self.leases.iter().map(lease).collect();
        all.extend(self.locks.timed());
        all.extend(self.streams.timed());
        all
    }
}
