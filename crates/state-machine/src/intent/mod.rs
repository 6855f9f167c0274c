//! The participant's side of transactions over several shards.
//!
//! A client coordinates. Every shard but one *prepares* its part: it runs all checks that could
//! refuse the writes later and stores an *intent*, which locks the part's reads and writes. The
//! remaining shard, the *anchor*, then commits in one log entry: it applies its own part and stores
//! the decision with the list of intents. Each intent is *resolved* accordingly, and then the
//! decision is deleted. From format 7 on, a commit without intents stores no decision.
//!
//! ```text
//!   shard B   Prepare ──> intent: locks ─────────────> Resolve: writes, locks released
//!   shard C   Prepare ──> intent: locks ─────────────> Resolve: writes, locks released
//!   anchor A              Commit: writes, decision ─────────────────────> Forget
//! ```
//!
//! A prepared publish locks the end of its stream, which fixes its offset and its place in the
//! order. A prepared ack keeps the message with its worker, and a guard the lock with its holder.
//!
//! No command waits here, so there is no deadlock. One that conflicts with a lock is refused with
//! `conflict`, has no effect, and may be retried. A refused prepare or commit is not retried: the
//! client drops its intents and starts a new attempt with a new id.
//!
//! A coordinator that stops leaves intents behind. The node that finds one queries the anchor for
//! the outcome. Without a decision the anchor refuses the commit from then on, so that the intent
//! can be dropped.
//!
//! - **TXN-1** All parts take effect or none.
//! - **TXN-2** The order of the commit entries is a serial order that agrees with real time.
//! - **TXN-3** A locked key does not change, and a write-locked key is not read.
//! - **TXN-4** A decision exists until every intent is resolved.
//! - **TXN-5** A part takes effect at most once.
//! - **TXN-7** Of the attempts for one request id, at most one commits, and none after the request
//!   has been reported as aborted.
//!
//! References: Gray and Lamport 2006 (two-phase commit); Peng and Dabek 2010 (Percolator: one key
//! decides).

mod open;
mod outcome;
mod range_locks;
mod table;
mod usage;

use std::collections::BTreeSet;
use std::sync::Arc;

use atoll_api::access::{Access, accesses, accesses_of, count_ranges};
use atoll_api::resource::Resource;
use atoll_api::{
    CLOCK_SKEW_MAX_MS, CommandId, CommitOnceOp, Decision, Guard, IntentOp, IntentReply, KeyEnd,
    LeaseOp, Op, OwnedOp, PartKey, Reply, TxnId, TxnOp, TxnStep, Unsettled,
};
use atoll_base::{Code, Failure, Feature, LeaseId, Timestamp, injected_bug};
use bytes::Bytes;

use self::table::{Committed, Intent};
use self::usage::{INTENTS_MAX, RANGE_LOCKS_MAX};
use crate::apply::ApplyBatch;
use crate::error::MachineError;
use crate::kv::check_holds;
use crate::lock::Touched;
use crate::locks_and_leases::txn_touches;
use crate::overlay::INDEX_STEP_BYTES;
use crate::session::{Admission, BUCKET_CLIENTS_MAX};
use crate::shares::with_share;
use crate::state_machine::StateMachine;
use crate::stop::{Stop, refuse};

pub(crate) use self::table::IntentTable;
pub use self::usage::INTENT_BYTES_MAX;

/// Shards of one transaction besides the anchor.
const PARTS_MAX: usize = 63;

impl ApplyBatch<'_> {
    /// Applies a command unless it conflicts with an intent.
    pub(crate) fn unless_locked(&mut self, op: Op) -> Result<Reply, MachineError> {
        if self.intents.has_intents()
            && let Some(failure) = self.find_lock(&op)?
            && !injected_bug!(LocksPassed)
        {
            atoll_base::cov_mark!("a command met the lock of a transaction");
            return Ok(Reply::Failed(failure));
        }
        self.perform(op)
    }

    /// Returns the refusal for `op` if it conflicts with an intent.
    fn find_lock(&self, op: &Op) -> Result<Option<Failure>, MachineError> {
        if let Op::Lease(LeaseOp::Revoke { id } | LeaseOp::Expire { id, .. }) = op {
            return self.find_lock_of_lease(*id);
        }
        let mut found = self.intents.find_held(Resource::changed_by(op)).map(locked);
        accesses_of(op, &mut |access, start, end| {
            if found.is_none() {
                found = self.find_conflict(access, start, end);
            }
        });
        Ok(found)
    }

    /// Returns the refusal of an access that meets a lock.
    fn find_conflict(&self, access: Access, start: &[u8], end: &KeyEnd) -> Option<Failure> {
        // The refusal of a prepare is stored, so all replicas must name the same lock (APPLY-1).
        let found = match self.kv.counters.rules.has(Feature::WorkBudgets) {
            true => self.intents.first_lock(access, start, end),
            false => self.intents.oldest_lock(access, start, end),
        };
        found.map(conflict)
    }

    /// Ending a lease deletes its keys, so it conflicts with locks on them.
    fn find_lock_of_lease(&self, lease: LeaseId) -> Result<Option<Failure>, MachineError> {
        let keys = self.kv.attached(lease)?;
        if self.intents.locks_lease(lease) {
            return Ok(Some(locked(format_args!("lease {lease}"))));
        }
        Ok(keys.iter().find(|key| self.is_key_locked(key)).map(conflict))
    }

    /// Whether an intent forbids changing the key.
    pub(crate) fn is_key_locked(&self, key: &Bytes) -> bool {
        self.intents.first_lock(Access::Write, key, &KeyEnd::Single).is_some()
    }

    /// Applies a step of a transaction over several shards.
    pub(crate) fn intent(
        &mut self,
        op: IntentOp,
        id: Option<CommandId>,
    ) -> Result<Reply, MachineError> {
        // After a split the parent has no record of transactions in its child, and must not report
        // them as aborted or resolved.
        let (IntentOp::Prepare { key, .. }
        | IntentOp::Commit { anchor: PartKey { key, .. }, .. }
        | IntentOp::Resolve { key, .. }
        | IntentOp::Outcome { key, .. }
        | IntentOp::OutcomeFor { key, .. }
        | IntentOp::Forget { key, .. }) = &op;
        if let Err(failure) = check_holds(&self.kv.scope, key) {
            return Ok(Reply::Failed(failure));
        }
        if let IntentOp::Outcome { txn, .. } = &op
            && let Some(refusal) = self.load_session_for_outcome(*txn)?
            && (id.is_some() || self.decision(*txn, key).is_none())
        {
            return Ok(refusal);
        }
        let owner = self.kv.caller.clone();
        let ranges = self.intents.range_count();
        let done = match op {
            // The caller may need to know that the part is applied, so it retries until then.
            IntentOp::Resolve { txn, .. } if self.must_wait_for_intent(txn) => refuse(
                Code::Overloaded,
                "the transaction is not this user's, so a node will finish it",
            ),
            _ if self.ends_txn_of_other_user(&op) => {
                refuse(Code::PermissionDenied, "the transaction belongs to another user")
            }
            IntentOp::Prepare { txn, key, anchor, part, guards } => {
                let (leases, time) =
                    (BTreeSet::new(), self.kv.time().filter(|it| self.is_within(1, *it)));
                self.prepare(txn, Intent { anchor, part, key, guards, leases, time, owner })
            }
            IntentOp::Commit { anchor, intents, part, guards, after } => match id {
                Some(id) => {
                    let time = self.commit_time(after);
                    self.commit(
                        id.into(),
                        Committed { anchor, intents, time, owner },
                        part,
                        &guards,
                    )
                }
                None => refuse(Code::InvalidArgument, "a transaction's commit needs a command id"),
            },
            IntentOp::Resolve { txn, decision, time, .. } => Ok(self.resolve(txn, decision, time)?),
            IntentOp::Outcome { txn, key } => match id.filter(|id| TxnId::from(*id) == txn) {
                Some(id) => return Ok(self.outcome_without_user(id, &key, self.session_owner())),
                None => Ok(IntentReply::Outcome(self.outcome(txn, &key))),
            },
            IntentOp::OutcomeFor { txn, key, user } => return self.outcome_for(&user, txn, &key),
            IntentOp::Forget { txn, key } => {
                if let Some(id) = self.decision(txn, &key).map(|it| it.id(txn)) {
                    self.intents.forget(id, &self.kv.scope, &mut self.kv.overlay);
                }
                Ok(IntentReply::Forgotten)
            }
        };
        if ranges != self.intents.range_count() {
            // Both indexes of the range locks must be built again (BUDGET-2).
            let bytes = 2 * INDEX_STEP_BYTES * self.intents.range_count();
            self.kv.overlay.charge_work(bytes, self.kv.counters.rules);
        }
        match done {
            Ok(reply) => Ok(Reply::Intent(reply)),
            Err(Stop::Refused(failure)) => Ok(Reply::Failed(failure)),
            Err(Stop::Broken(error)) => Err(error),
        }
    }

    /// The decision of the transaction that the caller means. Users may have the same ids, and parts
    /// of a transaction have no owner if users were enforced while it ran.
    fn decision(&self, txn: TxnId, anchor: &Bytes) -> Option<&Committed> {
        let own = self.intents.decisions_of(txn).find(|it| self.is_caller(it.owner.as_deref()));
        own.or_else(|| {
            let sees_all = self.kv.caller.is_none();
            let mut others = self.intents.decisions_of(txn);
            others.find(|it| it.owner.is_none() || (sees_all && it.anchor.key == anchor))
        })
    }

    fn is_caller(&self, owner: Option<&str>) -> bool {
        owner.map(OwnedOp::name_of) == self.kv.caller.as_deref().map(OwnedOp::name_of)
    }

    fn must_wait_for_intent(&self, txn: TxnId) -> bool {
        let owner = self.intents.intents().get(&txn).map(|it| it.owner.as_deref());
        owner.is_some_and(|it| !self.is_caller(it) && (it.is_none() || self.is_root()))
    }

    /// Whether a user would remove the intent or the decision of anyone else. If it was
    /// left without an owner before an upgrade, a node recovers it.
    fn ends_txn_of_other_user(&self, op: &IntentOp) -> bool {
        let owner = match op {
            IntentOp::Resolve { txn, .. } => self.intents.intents().get(txn).map(|it| &it.owner),
            IntentOp::Forget { txn, key } => self.decision(*txn, key).map(|it| &it.owner),
            _ => None,
        };
        self.kv.caller.is_some() && owner.is_some_and(|it| !self.is_caller(it.as_deref()))
    }

    /// Commits unless the request has a stored reply, and stores one with the decision (TXN-7).
    pub(crate) fn commit_once(
        &mut self,
        op: CommitOnceOp,
        id: Option<CommandId>,
    ) -> Result<Reply, MachineError> {
        let CommitOnceOp {
            request,
            succeeded,
            stores_results,
            anchor,
            intents,
            part,
            guards,
            after,
        } = op;
        let refused = |code, text: &str| Ok(Reply::Failed(Failure::new(code, text)));
        let Some(attempt) = id.map(TxnId::from).filter(|it| it.client != request.client) else {
            return refused(Code::InvalidArgument, "a commit needs a client id of its own");
        };
        // After a split, the request's reply may be stored in the other half only.
        if let Err(failure) = check_holds(&self.kv.scope, &anchor.key) {
            return Ok(Reply::Failed(failure));
        }
        if let Some(Reply::Failed(failure)) =
            self.load_session(request.client, BUCKET_CLIENTS_MAX)?
        {
            // This reply is stored, so it has to end the attempt.
            return refused(Code::Conflict, &failure.message);
        }
        if matches!(self.admit(&request), Admission::Known(_))
            || self.adopt_abort(&request, &anchor.key)
        {
            return refused(Code::AlreadyExists, "the transaction's id has an outcome already");
        }
        let reply = self.intent(IntentOp::Commit { anchor, intents, part, guards, after }, id)?;
        if let Reply::Intent(IntentReply::Committed {
            revision,
            succeeded: true,
            ref results,
            ..
        }) = reply
        {
            let stored = match stores_results {
                true => Reply::Txn { revision, succeeded, results: results.clone() },
                false => Reply::CommittedOnce { revision, succeeded, attempt },
            };
            self.keep_reply(&request, &stored);
        }
        Ok(reply)
    }

    fn prepare(&mut self, txn: TxnId, mut intent: Intent) -> Result<IntentReply, Stop> {
        let shard = self.kv.scope.shard;
        self.check_range_locks(&intent.part)?;
        self.check_part(&intent.part, &intent.guards)?;
        let intents = self.intents.intents();
        if intents.contains_key(&txn) {
            // Two shards were merged after the client routed the parts.
            let text = format!("shard {shard} has prepared another part of the transaction");
            return refuse(Code::StaleEpoch, text);
        }
        if intents.len() as u64 >= INTENTS_MAX {
            let text = format!("shard {shard} has {INTENTS_MAX} transactions open, the limit");
            return refuse(Code::Conflict, text);
        }
        self.intents.check_shares(&intent, shard)?;
        let (revision, time) = (self.kv.state.revision, intent.time);
        let Some(mut results) = self.kv.prepare_part(&intent.part)? else {
            return Ok(IntentReply::Prepared {
                revision,
                succeeded: false,
                results: Vec::new(),
                time,
            });
        };
        self.kv.replace_expired_increments(&mut intent.part.then)?;
        intent.leases = self.prepare_stream_steps(&mut intent.part, &mut results)?;
        intent.leases.extend(intent.part.then.iter().filter_map(|step| step.describe().lease));
        let own = intent.guards.iter().filter(|guard| self.is_home(guard));
        intent.leases.extend(own.filter_map(|it| self.locks.session_of(&it.lock, it.token)));
        self.intents.prepare(txn, intent, &self.kv.scope, &mut self.kv.overlay);
        self.kv.txn_times.oldest_prepare = self.intents.oldest_prepare();
        Ok(IntentReply::Prepared { revision, succeeded: true, results, time })
    }

    fn check_range_locks(&self, part: &TxnOp) -> Result<(), Stop> {
        let (held, added) = (self.intents.range_count(), count_ranges(part));
        let has_limit = self.kv.counters.rules.has(Feature::WorkBudgets);
        if !has_limit || added == 0 || held + added <= RANGE_LOCKS_MAX {
            return Ok(());
        }
        let text = format!(
            "the open transactions of shard {} would lock {} ranges, limit {RANGE_LOCKS_MAX}",
            self.kv.scope.shard,
            held + added
        );
        refuse(Code::Conflict, text)
    }

    /// The commit time of a transaction whose last prepare was at `after` (TXN-8).
    fn commit_time(&self, after: Option<Timestamp>) -> Option<Timestamp> {
        let (after, now) = (after?, self.kv.time()?);
        let time = if injected_bug!(CommitBeforePrepare) { now } else { now.max(after) };
        let is_near =
            self.is_within(1, after) && now.0.saturating_sub(after.0) <= CLOCK_SKEW_MAX_MS;
        is_near.then_some(time)
    }

    /// Whether a time is plausible: it may be ahead of the latest stamp by `skews` times the
    /// allowed skew of clocks.
    fn is_within(&self, skews: u64, time: Timestamp) -> bool {
        time.0.saturating_sub(self.kv.state.clock.0) <= skews * CLOCK_SKEW_MAX_MS
    }

    fn commit(
        &mut self,
        txn: TxnId,
        committed: Committed,
        part: TxnOp,
        guards: &[Guard],
    ) -> Result<IntentReply, Stop> {
        let (shard, parts) = (self.kv.scope.shard, committed.intents.len());
        self.check_part(&part, guards)?;
        if parts > PARTS_MAX {
            let (parts, limit) = (parts + 1, PARTS_MAX + 1);
            let text = format!("transaction has keys in {parts} shards, limit {limit}");
            return refuse(Code::TooLarge, text);
        }
        let needs_decision =
            parts > 0 || !self.kv.counters.rules.has(Feature::CommitsWithoutDecision);
        if needs_decision && self.intents.decision_usage.counted() >= INTENTS_MAX {
            let text = format!("shard {shard} has {INTENTS_MAX} decisions open, the limit");
            return refuse(Code::Conflict, text);
        }
        if let Some(user) = with_share(committed.owner.as_ref()).filter(|_| needs_decision) {
            self.intents.decision_usage.check("open decisions", 1, user, shard)?;
        }
        let (before, guarded) =
            (self.kv.state.revision, (!guards.is_empty()).then(|| part.clone()));
        let time = committed.time;
        time.into_iter().for_each(|time| self.kv.observe_commit(time));
        let Reply::Txn { revision, succeeded, results } = self.txn(part)? else {
            return Err(self.kv.scope.inconsistent("a transaction had another reply").into());
        };
        if let Some(part) = guarded.filter(|_| succeeded) {
            self.remember_tokens(guards, &touched(&part), before)?;
        }
        if time.is_none() && parts > 0 && self.kv.state.revision > before {
            self.kv.forget_past();
        }
        if succeeded && needs_decision && !injected_bug!(DecisionForgotten) {
            self.intents.decide(txn, committed, &self.kv.scope, &mut self.kv.overlay);
        }
        Ok(IntentReply::Committed { revision, succeeded, results, time })
    }

    /// Refuses a part that is malformed, conflicts with an intent or has a failing guard.
    fn check_part(&mut self, part: &TxnOp, guards: &[Guard]) -> Result<(), Stop> {
        if !part.otherwise.is_empty() || part.then.iter().any(|s| matches!(s, TxnStep::Txn(_))) {
            let text = "a part of a transaction has an else branch or a nested transaction";
            return refuse(Code::InvalidArgument, text);
        }
        let mut met = self.intents.find_held(Resource::changed_by_txn(part)).map(locked);
        accesses(part, &mut |access, start, end| {
            if met.is_none() {
                met = self.find_conflict(access, start, end);
            }
        });
        match met {
            Some(failure) if !injected_bug!(LocksPassed) => Err(failure.into()),
            _ if guards.is_empty() => Ok(()),
            _ => self.guard_refusal(guards, &touched(part))?.map_or(Ok(()), |it| Err(it.into())),
        }
    }

    fn resolve(
        &mut self,
        txn: TxnId,
        decision: Decision,
        time: Option<Timestamp>,
    ) -> Result<IntentReply, MachineError> {
        let intent = self.intents.resolve(txn, &self.kv.scope, &mut self.kv.overlay);
        let had_intent = intent.is_some();
        if let Some(aborted) = intent.as_ref().filter(|_| !matches!(decision, Decision::Commit)) {
            self.deliver_after_cancels(aborted.part.then.iter().filter_map(TxnStep::on_stream))?;
        }
        if let (Some(Intent { part, guards, time: prepared, owner, .. }), Decision::Commit) =
            (intent, decision)
        {
            let before = self.kv.state.revision;
            // The prepare, the coordinator and the anchor have each allowed for the skew once.
            let is_possible = |time: &Timestamp| self.is_within(3, *time) && prepared.is_some();
            let time = time.filter(is_possible);
            time.into_iter().for_each(|time| self.kv.observe_commit(time));
            self.kv.txn_times.commit = time;
            self.kv.apply_part(&part)?;
            self.kv.txn_times.commit = None;
            if time.is_none() && self.kv.state.revision > before {
                self.kv.forget_past();
            }
            // The part is its owner's, also if a node resolves it.
            self.kv.user = with_share(owner.as_ref()).cloned();
            self.remember_tokens(&guards, &touched(&part), before)?;
            self.resolve_stream_steps(part)?;
        }
        self.kv.txn_times.oldest_prepare = self.intents.oldest_prepare();
        Ok(IntentReply::Resolved { revision: self.kv.state.revision, had_intent })
    }
}

fn touched(part: &TxnOp) -> Vec<Touched<'_>> {
    let mut all = Vec::new();
    txn_touches(part, &mut all);
    all
}

/// The refusal of a command that conflicts with an intent.
fn locked(what: impl std::fmt::Display) -> Failure {
    Failure::new(Code::Conflict, format!("{what} is locked by a transaction"))
}

fn conflict(key: &Bytes) -> Failure {
    locked(format_args!("key \"{}\"", key.escape_ascii()))
}

impl StateMachine {
    /// Whether the shard has intents or decisions of transactions over several shards.
    #[must_use]
    pub fn has_unsettled(&self) -> bool {
        self.intents.has_intents() || !self.intents.decisions().is_empty()
    }

    /// Returns the transactions that have an intent or a decision here.
    pub fn unsettled(&self) -> impl Iterator<Item = Unsettled> {
        let keyspace = self.scope.keyspace;
        let intents = self.intents.intents().iter().map(move |(txn, intent)| {
            let key = intent.key.clone();
            Unsettled { txn: *txn, anchor: intent.anchor.clone(), part: PartKey { keyspace, key } }
        });
        let decisions = self.intents.decisions().iter().map(move |((txn, _), committed)| {
            let anchor = PartKey { keyspace, key: committed.anchor.key.clone() };
            Unsettled { txn: *txn, part: anchor.clone(), anchor }
        });
        intents.chain(decisions)
    }

    /// The user who has left this intent or decision, as the commands of its recovery name that user.
    #[must_use]
    pub fn owner_of_unsettled(&self, found: &Unsettled) -> Option<Arc<str>> {
        let owner = match self.intents.intents().get(&found.txn) {
            Some(it) if it.anchor == found.anchor && it.key == found.part.key => &it.owner,
            _ => {
                let mut decisions = self.intents.decisions_of(found.txn);
                &decisions.find(|it| it.anchor.key == found.anchor.key)?.owner
            }
        };
        owner.as_deref().map(OwnedOp::user_of_recovery)
    }

    /// Whether an intent writes keys in `start..end`. Reads must then wait: the transaction may
    /// already be committed and acknowledged.
    #[must_use]
    pub fn is_locked(&self, start: &[u8], end: &KeyEnd) -> bool {
        self.intents.has_intents()
            && self.intents.first_lock(Access::Read, start, end).is_some()
            && !injected_bug!(LocksPassed)
    }

    /// Whether an intent publishes to the stream. Its transaction may already be committed.
    #[must_use]
    pub fn is_stream_locked(&self, stream: &Bytes) -> bool {
        self.intents.has_intents()
            && self.intents.find_held([Resource::Tail(stream.clone())]).is_some()
    }

    /// Returns the transactions whose intents write keys in `start..end` or change a stream.
    #[must_use]
    pub fn writers(&self, start: &[u8], end: &KeyEnd) -> Vec<TxnId> {
        let writes =
            |it: &Intent| it.part.has_stream_steps() || it.part.would_stop_reads(start, end);
        let intents = self.intents.intents().iter();
        intents.filter(|(_, intent)| writes(intent)).map(|(txn, _)| *txn).collect()
    }

    /// Whether a transaction has an intent here.
    #[must_use]
    pub fn has_intent(&self, txn: TxnId) -> bool {
        self.intents.intents().contains_key(&txn)
    }

    /// Whether a transaction was committed here and may still have intents in other shards.
    #[must_use]
    pub fn has_decision(&self, txn: TxnId) -> bool {
        self.intents.decisions_of(txn).next().is_some()
    }

    /// The session that holds the lock of a guard, if this shard has that lock.
    #[must_use]
    pub fn session_of(&self, guard: &Guard) -> Option<LeaseId> {
        let is_of_keyspace = guard.keyspace == self.scope.keyspace;
        self.locks.session_of(&guard.lock, guard.token).filter(|_| is_of_keyspace)
    }

    /// Whether a command would be refused with `conflict` now. Steps of transactions over several
    /// shards never wait, so this is false for them.
    #[must_use]
    pub fn is_locked_for(&self, op: &Op) -> bool {
        let mut is_locked = false;
        if self.intents.has_intents() && !injected_bug!(LocksPassed) {
            is_locked = self.intents.find_held(Resource::changed_by(op)).is_some();
            accesses_of(op, &mut |access, start, end| {
                is_locked = is_locked || self.intents.first_lock(access, start, end).is_some();
            });
        }
        is_locked
    }
}
