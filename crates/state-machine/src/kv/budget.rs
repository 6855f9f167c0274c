//! Bounds what a command may cost, since its size does not: a few bytes can name a large range.
//!
//! - **BUDGET-1** The compares and steps of a transaction share one budget each for the pairs that
//!   they visit, replace and return. A transaction over one of them is refused before it has
//!   changed anything.
//! - **BUDGET-2** Once the commands of an entry have cost [`knobs::entry_cost_max`], its remaining client
//!   commands are refused as overloaded, and their clients send them again.
//!
//! Both decide replies, so they apply only if the shard's rules have [`Feature::Budgets`]. A change
//! of these numbers, or of what is counted, needs new rules. [`Feature::WorkBudgets`] counts more.

use atoll_api::access::count_ranges;
use atoll_api::pull_op::PullOp;
use atoll_api::{
    Compare, KeyEnd, KeyValue, Op, PutOp, RangePage, RangeQuery, StreamOp, TxnOp, TxnStep,
};
use atoll_base::{Code, Feature};
use atoll_storage::Direction;
use atoll_storage::engine::ChangeSet;

use super::read::{Found, read_range, scan_current};
use super::txn::holds_for;
use super::write::{KvBatch, next_version};
use super::{check_covers, holds_in_range};
use crate::knobs;
use crate::limits::MachineLimits;
use crate::metered::{Meter, PAIR_BYTES, VISITED_BYTES_MAX};
use crate::overlay::Scratch;
use crate::stop::{Stop, refuse};

/// Bytes of pairs that one transaction may return. A response of that size fits in a message.
const RETURNED_BYTES_MAX: u64 = 14 << 20;
/// A transaction of this many single keys, with one step at most, is within all budgets.
const KEYS_UNCHECKED: usize = 4;

/// What the steps of one transaction would replace and return, in bytes.
#[derive(Default)]
struct Sizes {
    replaced: u64,
    returned: u64,
}

impl KvBatch<'_> {
    /// Runs a transaction without effect, and refuses it if it exceeds a budget (BUDGET-1). Other
    /// faults of its steps are left to their own checks.
    pub(super) fn check_budget(&self, txn: &TxnOp) -> Result<(), Stop> {
        let is_checked = self.counters.rules.has(Feature::Budgets) || self.needs_whole_ranges;
        if !is_checked || is_small(txn) {
            return Ok(());
        }
        let meter = Meter::new(VISITED_BYTES_MAX);
        let mut steps = Vec::new();
        let checked = self.select(txn, &meter, &mut steps);
        let checked = checked.and_then(|()| self.try_steps(txn, &steps, &meter));
        self.overlay.charge(meter.bytes());
        // A range without keys takes a seek, which the meter does not see.
        self.overlay.charge_work(PAIR_BYTES * count_ranges(txn), self.counters.rules);
        checked.map_err(Stop::refuse_if_lost)
    }

    /// Adds the steps of the branches that the compares choose.
    fn select<'t>(
        &self,
        txn: &'t TxnOp,
        meter: &Meter,
        steps: &mut Vec<&'t TxnStep>,
    ) -> Result<(), Stop> {
        let mut succeeded = true;
        for compare in &txn.compares {
            succeeded &= self.try_compare(compare, meter)?;
            meter.check()?;
        }
        for step in if succeeded { &txn.then } else { &txn.otherwise } {
            match step.nested() {
                Some(inner) => self.select(inner, meter, steps)?,
                None => steps.push(step),
            }
        }
        Ok(())
    }

    fn try_compare(&self, compare: &Compare, meter: &Meter) -> Result<bool, Stop> {
        check_covers(&self.scope, &compare.key, &compare.end)?;
        if compare.end == KeyEnd::Single {
            let found = self.visit(&compare.key, meter)?;
            return holds_for(&self.scope, compare, &compare.key, found.as_ref());
        }
        holds_in_range(&meter.on(&self.overlay), &self.scope, self.limits.scan_keys_max, compare)
    }

    fn visit(&self, key: &[u8], meter: &Meter) -> Result<Option<Found>, Stop> {
        let found = self.current(key)?;
        found.iter().for_each(|found| meter.add(key, &found.bytes));
        Ok(found)
    }

    fn try_steps(&self, txn: &TxnOp, steps: &[&TxnStep], meter: &Meter) -> Result<(), Stop> {
        // Only ranges see earlier steps: no step writes a key that another one has put.
        let last_range = steps.iter().rposition(|step| matches!(step, TxnStep::Range(_)));
        let mut scratch = Scratch { below: &self.overlay, changes: ChangeSet::default() };
        let mut sizes = Sizes::default();
        let mut writes = 0;
        for (place, step) in steps.iter().enumerate() {
            let changes = (Some(place) < last_range).then_some(&mut scratch.changes);
            match step {
                // The engine may hold these keys for another shard, whose state differs by node.
                TxnStep::Put(put) | TxnStep::ExpiringPut(put, _)
                    if !self.scope.range.contains(&put.key) => {}
                TxnStep::Delete(delete) if !self.scope.range.covers(&delete.key, &delete.end) => {}
                TxnStep::Put(put) | TxnStep::ExpiringPut(put, _) => {
                    self.try_put(put, meter, &mut sizes, changes)?
                }
                TxnStep::Increment(increment) => {
                    let put = self.sum_of(increment).inspect_err(|_| self.blame(txn, step))?.put;
                    sizes.returned += (put.key.len() + put.value.len()) as u64;
                    self.try_put(&put, meter, &mut sizes, changes)?;
                }
                TxnStep::Delete(delete) => {
                    let (reads, mut changes) = (meter.on(&self.overlay), changes);
                    let keys = (&delete.key, &delete.end);
                    for pair in scan_current(&reads, &self.scope, keys, Direction::Forward) {
                        let (key, found) = pair?;
                        sizes.replace(&key, &found, delete.prev_kv);
                        changes.iter_mut().for_each(|it| drop(it.insert(key.clone(), None)));
                        self.check_sizes(&sizes, meter)?;
                    }
                }
                TxnStep::Range(query) => match self.try_range(query, meter, &scratch, writes) {
                    Ok(page) if self.needs_whole_ranges && !page.is_whole(query) => {
                        let text = "transaction refused: one of its ranges exceeds a page";
                        return refuse(Code::TooLarge, text);
                    }
                    Ok(page) => sizes.returned += page.kvs.iter().map(KeyValue::cost).sum::<u64>(),
                    Err(Stop::Refused(_)) => {}
                    Err(broken) => return Err(broken),
                },
                TxnStep::Txn(_) | TxnStep::Stream(_) => {}
            }
            writes += u64::from(!matches!(step, TxnStep::Range(_)));
            self.check_sizes(&sizes, meter)?;
        }
        Ok(())
    }

    /// Reads a range as it will be after the earlier steps, of which `writes` may change
    /// keys. Their changes are in `scratch`.
    fn try_range(
        &self,
        query: &RangeQuery,
        meter: &Meter,
        scratch: &Scratch<'_, '_>,
        writes: u64,
    ) -> Result<RangePage, Stop> {
        let revision = self.state.revision;
        if query.at.is_none() {
            return read_range(&meter.on(scratch), &self.scope, &self.limits, revision, query);
        }
        let reads = meter.on(&self.overlay);
        if !self.needs_whole_ranges || writes == 0 {
            return read_range(&reads, &self.scope, &self.limits, revision, query);
        }
        // After a write even the present revision is past. A read of the past also visits the keys
        // that don't exist at its revision, among them those that the earlier steps have added.
        let page_visits_max = self.limits.page_visits_max.saturating_sub(writes);
        let limits = MachineLimits { page_visits_max, ..self.limits.clone() };
        read_range(&reads, &self.scope, &limits, revision.next(), query)
    }

    fn try_put(
        &self,
        put: &PutOp,
        meter: &Meter,
        sizes: &mut Sizes,
        changes: Option<&mut ChangeSet>,
    ) -> Result<(), Stop> {
        let old = self.visit(&put.key, meter)?;
        old.iter().for_each(|old| sizes.replace(&put.key, old, put.prev_kv));
        if let Some(changes) = changes {
            let old = old.as_ref().map(|old| &old.record);
            let (key, record) = next_version(put.clone(), old, self.state.revision.next());
            changes.insert(key, Some(record.encode(Vec::new()).into()));
        }
        Ok(())
    }

    fn check_sizes(&self, sizes: &Sizes, meter: &Meter) -> Result<(), Stop> {
        let over = |does: &str, limit: u64, remedy: &str| {
            let text = format!("transaction refused: it {does} over {limit} bytes; {remedy}");
            refuse(Code::TooLarge, text)
        };
        if sizes.returned > RETURNED_BYTES_MAX {
            return over("would return", RETURNED_BYTES_MAX, "read fewer keys, or set limits");
        }
        if sizes.replaced > self.limits.delete_bytes_max {
            let limit = self.limits.delete_bytes_max;
            return over("would overwrite or delete", limit, "divide it into smaller ones");
        }
        Ok(meter.check()?)
    }

    /// Charges for a command that scans messages, of which it visits a few megabytes at most.
    pub(crate) fn charge_stream_scan(&self, op: &Op) {
        if let Op::Stream(StreamOp::Pull {
            op: PullOp::Remove { .. } | PullOp::PutConsumer { .. },
            ..
        }) = op
        {
            self.overlay.charge(knobs::entry_cost_max() / 64);
        }
    }
}

impl Sizes {
    fn replace(&mut self, key: &[u8], old: &Found, is_returned: bool) {
        let bytes = (key.len() + old.bytes.len()) as u64;
        self.replaced += bytes;
        self.returned += if is_returned { bytes } else { 0 };
    }
}

/// Most transactions compare one key and then put or get it. They are not run twice.
fn is_small(txn: &TxnOp) -> bool {
    let is_single = |step: &TxnStep| {
        step.nested().is_none() && step.keys().is_none_or(|(_, _, end)| *end == KeyEnd::Single)
    };
    let is_one_key = |steps: &[TxnStep]| steps.len() <= 1 && steps.iter().all(is_single);
    txn.compares.len() <= KEYS_UNCHECKED
        && txn.compares.iter().all(|compare| compare.end == KeyEnd::Single)
        && is_one_key(&txn.then)
        && is_one_key(&txn.otherwise)
}
