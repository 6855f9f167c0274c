//! Single-shard transactions. All compares and checks, nested ones included, run first against the
//! state before the transaction. The chosen steps then can't fail (APPLY-2).

use std::collections::BTreeSet;

use atoll_api::command_codec::DEPTH_MAX;
use atoll_api::compare::satisfied;
use atoll_api::refusal::Refusal;
use atoll_api::{
    CATALOG_TXN_PARTS_MAX, Compare, CompareTarget, KeyEnd, Reply, StepTarget, StreamReply,
    StreamStep, TxnOp, TxnResult, TxnStep,
};
use atoll_base::{Code, Revision, ShardId};
use atoll_storage::Direction;
use bytes::Bytes;

use super::read::{Found, read_newest, read_range, scan_current};
use super::write::{Changes, KvBatch, check_may_expire};
use super::{check_covers, check_readable};
use crate::error::MachineError;
use crate::keys::Scope;
use crate::overlay::Reads;
use crate::stop::{Stop, refuse};

/// Caches the first few lookups of compares, since steps usually write the same keys.
#[derive(Default)]
struct LookedUp<'t> {
    keys: [Option<(&'t Bytes, Option<Found>)>; 4],
}

impl<'t> LookedUp<'t> {
    fn keep(&mut self, key: &'t Bytes, found: Option<Found>) {
        if let Some(free) = self.keys.iter_mut().find(|place| place.is_none()) {
            *free = Some((key, found));
        }
    }

    /// Takes the version of `key` before the transaction, if it is cached.
    fn take(&mut self, key: &Bytes) -> Option<Option<Found>> {
        let mut places = self.keys.iter_mut();
        let place = places.find(|place| place.as_ref().is_some_and(|(other, _)| *other == key))?;
        place.take().map(|(_, found)| found)
    }
}

/// The branch that the compares selected.
struct Chosen<'t> {
    succeeded: bool,
    steps: Vec<ChosenStep<'t>>,
}

enum ChosenStep<'t> {
    Plain(&'t TxnStep),
    Txn(Chosen<'t>),
}

impl<'t> Chosen<'t> {
    /// Calls `each` for the steps in order, nested ones included, until one fails.
    fn for_each(&self, each: &mut impl FnMut(&'t TxnStep) -> Result<(), Stop>) -> Result<(), Stop> {
        self.steps.iter().try_for_each(|step| match step {
            ChosenStep::Plain(step) => each(step),
            ChosenStep::Txn(inner) => inner.for_each(each),
        })
    }
}

impl KvBatch<'_> {
    pub(crate) fn txn(&mut self, txn: TxnOp) -> Result<Reply, Stop> {
        self.check_form(&txn)?;
        let mut looked_up = LookedUp::default();
        let chosen = self.choose(&txn, &mut looked_up)?;
        self.check_chosen(&txn, &chosen)?;
        let mut changes = self.changes();
        // A read meets a lost value here only if it is the one step; `check_budget` runs all others.
        let results = self.do_steps(&chosen, &mut looked_up, &mut changes).map_err(|error| {
            if changes.count == 0 { Stop::from(error).refuse_if_lost() } else { error.into() }
        })?;
        let revision = self.commit(&changes);
        Ok(Reply::Txn { revision, succeeded: chosen.succeeded, results })
    }

    /// Returns the results of a cross-shard transaction's part, if its conditions hold. The part is
    /// applied later; until then the keys that it reads or writes must not change.
    pub(crate) fn prepare_part(&self, part: &TxnOp) -> Result<Option<Vec<TxnResult>>, Stop> {
        self.check_form(part)?;
        let chosen = self.choose(part, &mut LookedUp::default())?;
        if !chosen.succeeded {
            return Ok(None);
        }
        self.check_chosen(part, &chosen)?;
        self.preview(&part.then).map(Some).map_err(Stop::refuse_if_lost)
    }

    /// Applies a part that was prepared, in one revision.
    pub(crate) fn apply_part(&mut self, part: &TxnOp) -> Result<Revision, MachineError> {
        let writes = part.then.iter().filter(|step| !matches!(step, TxnStep::Range(_)));
        let chosen = Chosen { succeeded: true, steps: writes.map(ChosenStep::Plain).collect() };
        let mut changes = self.changes();
        self.is_prepared = true;
        let applied = self.do_steps(&chosen, &mut LookedUp::default(), &mut changes);
        self.is_prepared = false;
        applied?;
        Ok(self.commit(&changes))
    }

    /// Refuses a transaction that is too large or touches a key twice.
    fn check_form(&self, txn: &TxnOp) -> Result<(), Stop> {
        let parts = txn.count_parts();
        let is_catalog = self.scope.shard == ShardId::SYSTEM;
        let limit = if is_catalog { CATALOG_TXN_PARTS_MAX } else { self.limits.txn_parts_max };
        if parts > limit {
            return refuse(Code::TooLarge, format!("txn has {parts} parts, limit is {limit}"));
        }
        // Only an older build has logged such a transaction, and none of its replicas applied it.
        if depth(txn) > DEPTH_MAX {
            let text = format!("transaction refused: it is nested deeper than {DEPTH_MAX} levels");
            return refuse(Code::InvalidArgument, text);
        }
        for steps in [&txn.then, &txn.otherwise] {
            // One step alone touches nothing twice, unless it is a transaction itself.
            // Neither do puts in key order, as those of a batch.
            let ascends = |a: &TxnStep, b: &TxnStep| matches!((a, b), (TxnStep::Put(a), TxnStep::Put(b)) if a.key < b.key);
            if matches!(&steps[..], [TxnStep::Txn(_)]) || !steps.is_sorted_by(ascends) {
                touched(steps)?;
            }
        }
        self.check_budget(txn)
    }

    /// Returns the stream steps of the chosen branches, in order.
    pub(crate) fn chosen_stream_steps<'t>(
        &self,
        txn: &'t TxnOp,
    ) -> Result<Vec<&'t StreamStep>, Stop> {
        let mut all = Vec::new();
        self.check_budget(txn)?;
        self.choose(txn, &mut LookedUp::default())?.for_each(&mut |step| {
            all.extend(step.on_stream());
            Ok(())
        })?;
        Ok(all)
    }

    /// Refuses a transaction whose chosen steps read history that is hidden from etcd's clients.
    pub(crate) fn check_etcd_reads(&self, txn: &TxnOp) -> Result<(), Stop> {
        let oldest = self.retention.etcd_compacted;
        if oldest <= self.state.compacted {
            return Ok(());
        }
        self.check_form(txn)?;
        self.choose(txn, &mut LookedUp::default())?.for_each(&mut |step| {
            if let TxnStep::Range(query) = step
                && let Some(at) = query.at.filter(|at| *at < oldest)
            {
                let text = format!("revision {at} is compacted, the oldest kept is {oldest}");
                return refuse(Code::Compacted, text);
            }
            Ok(())
        })
    }

    /// Evaluates the compares of `txn` and of the transactions nested in the chosen branch.
    fn choose<'t>(&self, txn: &'t TxnOp, looked_up: &mut LookedUp<'t>) -> Result<Chosen<'t>, Stop> {
        let mut succeeded = true;
        for compare in &txn.compares {
            // No short circuit: an invalid compare is refused even after one that failed.
            succeeded &= self.holds(compare, looked_up)?;
        }
        let steps = if succeeded { &txn.then } else { &txn.otherwise };
        let mut chosen = Vec::with_capacity(steps.len());
        for step in steps {
            chosen.push(match step.nested() {
                Some(txn) => ChosenStep::Txn(self.choose(txn, looked_up)?),
                None => ChosenStep::Plain(step),
            });
        }
        Ok(Chosen { succeeded, steps: chosen })
    }

    fn holds<'t>(&self, compare: &'t Compare, looked_up: &mut LookedUp<'t>) -> Result<bool, Stop> {
        check_covers(&self.scope, &compare.key, &compare.end)?;
        if compare.end == KeyEnd::Single {
            let found = self.current(&compare.key)?;
            let holds = holds_for(&self.scope, compare, &compare.key, found.as_ref())?;
            looked_up.keep(&compare.key, found);
            return Ok(holds);
        }
        holds_in_range(&self.overlay, &self.scope, self.limits.scan_keys_max, compare)
    }

    /// Validates the chosen steps. All puts go first, nested ones included, so that a request with
    /// two errors gets the same one as from etcd.
    fn check_chosen(&self, txn: &TxnOp, chosen: &Chosen<'_>) -> Result<(), Stop> {
        let note = |step| self.blame(txn, step);
        chosen.for_each(&mut |step| self.check_put_step(step).inspect_err(|_| note(step)))?;
        chosen.for_each(&mut |step| self.check_other_step(step).inspect_err(|_| note(step)))
    }

    /// Notes that this very step of `txn` is refused, and not another one that equals it.
    pub(super) fn blame(&self, txn: &TxnOp, step: &TxnStep) {
        self.refused_at.set(txn.place_of(|it| std::ptr::eq(it, step)));
    }

    fn check_put_step(&self, step: &TxnStep) -> Result<(), Stop> {
        let (TxnStep::Put(put) | TxnStep::ExpiringPut(put, _)) = step else { return Ok(()) };
        self.check_put(put)?;
        if let TxnStep::ExpiringPut(..) = step {
            check_may_expire(put)?;
        }
        if put.ignore_value || put.ignore_lease {
            self.check_replaced(put, self.current(&put.key)?.as_ref())?;
        } else if put.prev_kv {
            self.check_returned(&put.key)?;
        }
        // As in etcd; a put outside a transaction checks its lease first.
        self.check_lease(put)
    }

    /// Refuses a step that would return a lost value. The lookup is not charged, since the released
    /// builds don't make it (BUDGET-2).
    fn check_returned(&self, key: &[u8]) -> Result<(), Stop> {
        let old = read_newest(&self.overlay, &self.scope, key)?;
        old.map_or(Ok(()), |old| self.require_previous(key, &old))
    }

    fn check_other_step(&self, step: &TxnStep) -> Result<(), Stop> {
        match step {
            TxnStep::Delete(delete) => {
                check_covers(&self.scope, &delete.key, &delete.end)?;
                if delete.end != KeyEnd::Single {
                    self.check_deleted(delete, &self.to_delete(delete)?)?;
                } else if delete.prev_kv {
                    self.check_returned(&delete.key)?;
                }
            }
            TxnStep::Range(query) => {
                check_covers(&self.scope, &query.start, &query.end)?;
                check_readable(&self.state, &self.shape, &query.start, &query.end, query.at)?;
            }
            TxnStep::Increment(increment) => drop(self.sum_of(increment)?),
            TxnStep::Put(_) | TxnStep::ExpiringPut(..) | TxnStep::Txn(_) | TxnStep::Stream(_) => {}
        }
        Ok(())
    }

    fn do_steps(
        &mut self,
        chosen: &Chosen<'_>,
        looked_up: &mut LookedUp<'_>,
        changes: &mut Changes,
    ) -> Result<Vec<TxnResult>, MachineError> {
        let mut results = Vec::with_capacity(chosen.steps.len());
        for step in &chosen.steps {
            results.push(match step {
                ChosenStep::Txn(inner) => TxnResult::Txn {
                    succeeded: inner.succeeded,
                    results: self.do_steps(inner, looked_up, changes)?,
                },
                ChosenStep::Plain(step) => self.do_step(step, looked_up, changes)?,
            });
        }
        Ok(results)
    }

    fn do_step(
        &mut self,
        step: &TxnStep,
        looked_up: &mut LookedUp<'_>,
        changes: &mut Changes,
    ) -> Result<TxnResult, MachineError> {
        // A put never overlaps a key that the same transaction wrote (`touched`), and deletes only
        // reduce the matches of later deletes, so the earlier checks still hold.

        Ok(match step {
            TxnStep::Put(put) | TxnStep::ExpiringPut(put, _) => {
                let old = match looked_up.take(&put.key) {
                    Some(found) => found,
                    None => self.current(&put.key)?,
                };
                let expiry = if let TxnStep::ExpiringPut(_, it) = step { Some(it) } else { None };
                let expires_at = expiry.map(|it| it.time(self.stamp));
                TxnResult::Put { previous: self.do_put(put.clone(), expires_at, old, changes)? }
            }
            TxnStep::Increment(it) => {
                self.do_increment(it, changes).map_err(|stop| stop.after_check(&self.scope))?
            }
            TxnStep::Delete(delete) => {
                let to_delete =
                    self.to_delete(delete).map_err(|stop| stop.after_check(&self.scope))?;
                let (deleted, previous) = self.do_delete(delete, to_delete, changes)?;
                TxnResult::Delete { deleted, previous }
            }
            TxnStep::Range(query) => {
                let newest = if changes.count > 0 { changes.revision } else { self.state.revision };
                let page = read_range(&self.overlay, &self.scope, &self.limits, newest, query);
                TxnResult::Range(page.map_err(|stop| stop.after_check(&self.scope))?)
            }
            // `ApplyBatch::txn` runs stream steps after all keys are written.
            TxnStep::Stream(_) => TxnResult::Stream(StreamReply::Done),
            TxnStep::Txn(_) => {
                return Err(self.scope.inconsistent("nested txn was not chosen"));
            }
        })
    }
}

/// Whether a condition holds for one key. One on a lost value is refused.
pub(super) fn holds_for(
    scope: &Scope,
    compare: &Compare,
    key: &[u8],
    found: Option<&Found>,
) -> Result<bool, Stop> {
    if let (CompareTarget::Value(_), Some(found)) = (&compare.target, found) {
        found.check_value(scope, key).map_err(|error| Stop::from(error).refuse_if_lost())?;
    }
    Ok(satisfied(compare, found.map(|found| &found.record)))
}

/// Whether a condition on a range of at most `limit` keys holds.
pub(crate) fn holds_in_range(
    reads: &impl Reads,
    scope: &Scope,
    limit: u64,
    compare: &Compare,
) -> Result<bool, Stop> {
    let mut seen = 0_u64;
    for pair in scan_current(reads, scope, (&compare.key, &compare.end), Direction::Forward) {
        let (key, found) = pair?;
        reads.check_budget()?;
        seen += 1;
        if seen > limit {
            return refuse(Code::TooLarge, format!("compare covers over {limit} keys"));
        }
        let is_count = matches!(compare.target, CompareTarget::Count(_));
        if !is_count && !holds_for(scope, compare, &key, Some(&found))? {
            return Ok(false);
        }
    }
    Ok(match compare.target {
        CompareTarget::Count(count) => compare.relation.holds(seen.cmp(&count)),
        _ => seen > 0 || satisfied(compare, None),
    })
}

fn depth(txn: &TxnOp) -> u32 {
    1 + txn.own_steps().filter_map(TxnStep::nested).map(depth).max().unwrap_or(0)
}

/// The keys that a list of steps may set, and the ranges that it may delete.
#[derive(Default)]
struct Touched<'t> {
    puts: BTreeSet<&'t Bytes>,
    deleted_keys: BTreeSet<&'t Bytes>,
    deletes: Vec<(&'t Bytes, &'t KeyEnd)>,
}

/// Refuses steps that set a key twice, or set and delete it. The two branches of a nested
/// transaction may overlap, since only one runs.
fn touched(steps: &[TxnStep]) -> Result<Touched<'_>, Stop> {
    let mut all = Touched::default();
    for step in steps {
        let mut one = Touched::default();
        match step.describe().target {
            StepTarget::Set(key) => drop(one.puts.insert(key)),
            StepTarget::Delete(delete) if delete.end == KeyEnd::Single => {
                one.deleted_keys.insert(&delete.key);
            }
            StepTarget::Delete(delete) => one.deletes.push((&delete.key, &delete.end)),
            StepTarget::Txn(txn) => {
                one = touched(&txn.then)?;
                let other = touched(&txn.otherwise)?;
                one.puts.extend(other.puts);
                one.deleted_keys.extend(other.deleted_keys);
                one.deletes.extend(other.deletes);
            }
            StepTarget::Range(_) | StepTarget::Stream(_) => {}
        }
        let is_twice = one.puts.iter().any(|key| all.puts.contains(key))
            || !one.puts.is_disjoint(&all.deleted_keys)
            || !one.deleted_keys.is_disjoint(&all.puts)
            || meets(&one.puts, &all.deletes)
            || meets(&all.puts, &one.deletes);
        if is_twice {
            return Err(Stop::Refused(Refusal::DuplicateKey.into()));
        }
        all.puts.extend(one.puts);
        all.deleted_keys.extend(one.deleted_keys);
        all.deletes.append(&mut one.deletes);
    }
    Ok(all)
}

fn meets(puts: &BTreeSet<&Bytes>, deletes: &[(&Bytes, &KeyEnd)]) -> bool {
    deletes.iter().any(|(start, end)| {
        puts.range::<Bytes, _>(*start..).next().is_some_and(|key| end.contains(start, key))
    })
}
