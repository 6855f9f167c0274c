//! The steps of a transaction that publish, cancel jobs or end deliveries.
//!
//! All steps are checked before any runs, so that a refusal has no effect. Keys are written first;
//! the stream steps that follow can't be refused.
//!
//! Cancels run before the other steps, which could give their jobs to workers. For the same reason no
//! worker gets a job while its cancel is prepared.
//!
//! The check also finds the jobs that names cancel or replace, from the state before the transaction.
//! They become cancels by id.

mod check;

use std::collections::BTreeSet;

use atoll_api::{DeliveryId, Reply, StreamOp, StreamReply, StreamStep, TxnOp, TxnResult, TxnStep};
use atoll_base::{LeaseId, injected_bug};

use self::check::{Checked, Outcome};
use super::jobs::commands::due_at;
use super::messages::publish::Encoded;
use super::table::StreamTable;
use crate::apply::ApplyBatch;
use crate::error::MachineError;
use crate::step::Step;
use crate::stop::Stop;

impl ApplyBatch<'_> {
    pub(crate) fn txn(&mut self, txn: TxnOp) -> Result<Reply, Stop> {
        if !txn.has_stream_steps() {
            return self.kv.txn(txn);
        }
        self.require_rules_for_steps(&txn);
        let steps = self.kv.chosen_stream_steps(&txn)?;
        let Checked { outcomes, cancels: by_name } = self.check_stream_steps(&txn, &steps)?;
        let steps = Vec::from_iter(steps.into_iter().cloned());
        let mut reply = self.kv.txn(txn)?;
        let mut cancels = cancels_among(&steps);
        cancels.extend(by_name);
        let mut counts = self.do_cancels(&cancels)?.into_iter();
        let (_, streams, mut step) = self.tables();
        let mut done = Vec::with_capacity(steps.len());
        for (one, outcome) in steps.into_iter().zip(outcomes) {
            match one {
                StreamStep::Cancel { .. } => done.extend(counts.next()),
                StreamStep::PublishNamed { .. } | StreamStep::CancelNamed { .. } => {
                    if outcome.duplicate_of().is_none() {
                        streams.do_step(one, &mut step)?;
                    }
                    done.push(outcome.into_result());
                }
                one => done.push(TxnResult::Stream(streams.do_step(one, &mut step)?)),
            }
        }
        self.deliver_after_cancels(cancels.iter())?;
        if let Reply::Txn { results, .. } = &mut reply {
            fill(results, &mut done.into_iter());
        }
        Ok(reply)
    }

    /// Checks the stream steps of a part and fills in their results. Removes duplicates from the
    /// part, since their ids may expire before it is resolved, and cancels that come too late. Adds
    /// the cancels that names cause. Returns the leases of the workers whose deliveries it ends.
    pub(crate) fn prepare_stream_steps(
        &mut self,
        part: &mut TxnOp,
        results: &mut [TxnResult],
    ) -> Result<BTreeSet<LeaseId>, Stop> {
        self.require_rules_for_steps(part);
        let steps = Vec::from_iter(part.then.iter().filter_map(TxnStep::on_stream));
        let Checked { mut outcomes, cancels } = self.check_stream_steps(part, &steps)?;
        let (_, streams, step) = self.tables();
        let mut workers = BTreeSet::new();
        for (one, outcome) in steps.into_iter().zip(&mut outcomes) {
            if let StreamStep::Cancel { stream, job } = one {
                *outcome =
                    Outcome::Cancelled(streams.idle_job(stream, *job, &step)?.is_ok().into());
            }
            workers.extend(one.delivery().and_then(|it| streams.lease_of(it)));
        }
        let mut next = outcomes.iter();
        part.then.retain_mut(|step| match step {
            TxnStep::Stream(one) => next.next().is_none_or(|outcome| keep_in_intent(one, *outcome)),
            _ => true,
        });
        part.then.extend(cancels.into_iter().map(TxnStep::Stream));
        fill(results, &mut outcomes.into_iter().map(Outcome::into_result));
        Ok(workers)
    }

    fn check_stream_steps(&mut self, txn: &TxnOp, steps: &[&StreamStep]) -> Result<Checked, Stop> {
        let (_, streams, step) = self.tables();
        let mut at = None;
        streams.check_steps(steps, &mut at, &step).inspect_err(|_| {
            let is_refused = |it: &StreamStep| at.is_some_and(|at| std::ptr::eq(it, steps[at]));
            self.kv.refused_at.set(txn.place_of(|it| it.on_stream().is_some_and(is_refused)));
        })
    }

    /// Applies the stream steps of a committed part. No limit is checked again.
    pub(crate) fn resolve_stream_steps(&mut self, part: TxnOp) -> Result<(), MachineError> {
        let steps = Vec::from_iter(part.then.iter().filter_map(TxnStep::on_stream).cloned());
        let cancels = cancels_among(&steps);
        self.do_cancels(&cancels)?;
        let (_, streams, mut step) = self.tables();
        for mut one in steps {
            if let StreamStep::PublishAt { stream, message, due } = one {
                one = StreamStep::Publish { stream, message: due_at(message, due, &step) };
            }
            if let StreamStep::Publish { stream, message } = one {
                let state =
                    streams.live(&stream).map_err(|e| Stop::from(e).after_check(step.scope))?;
                let stored = Encoded::published(&message, state, &step);
                streams
                    .append(&stream, stored, &mut step)
                    .map_err(|e| e.after_check(step.scope))?;
                streams.deliver_all(&stream, &mut step)?;
            } else {
                streams.do_step(one, &mut step)?;
            }
        }
        self.deliver_after_cancels(cancels.iter())
    }

    /// Applies the cancels among checked steps, and returns their results. The caller delivers after
    /// the other steps, since that can take a message that they acknowledge from its worker.
    fn do_cancels(&mut self, steps: &[StreamStep]) -> Result<Vec<TxnResult>, MachineError> {
        let (_, streams, mut step) = self.tables();
        let mut results = Vec::new();
        for one in steps {
            let StreamStep::Cancel { stream, job } = one else { continue };
            let outcome =
                streams.cancel(stream, *job, &mut step).map_err(|e| e.after_check(step.scope))?;
            results.push(Outcome::Cancelled(outcome.is_done().into()).into_result());
        }
        Ok(results)
    }

    /// Lets the jobs go on that have waited for the cancels among these steps.
    pub(crate) fn deliver_after_cancels<'s>(
        &mut self,
        steps: impl Iterator<Item = &'s StreamStep>,
    ) -> Result<(), MachineError> {
        let (_, streams, mut step) = self.tables();
        let names: BTreeSet<_> = steps.filter_map(|it| Some(it.locked_job()?.0)).collect();
        for name in names {
            streams.deliver_all(&name, &mut step)?;
            streams.with_spent.insert(name);
        }
        Ok(())
    }
}

fn cancels_among(steps: &[StreamStep]) -> Vec<StreamStep> {
    steps.iter().filter(|it| it.locked_job().is_some()).cloned().collect()
}

/// Returns whether the intent needs a step. A named job that is kept out becomes a lock of the job
/// that stays. Otherwise a worker could run that job before the transaction's writes.
fn keep_in_intent(one: &mut StreamStep, outcome: Outcome) -> bool {
    match (&*one, outcome.duplicate_of()) {
        (StreamStep::PublishNamed { stream, .. }, Some(offset)) => {
            *one = StreamStep::KeepJob { stream: stream.clone(), offset };
            !injected_bug!(KeptJobDelivered)
        }
        (StreamStep::Cancel { .. }, _) => outcome != Outcome::Cancelled(0),
        (_, original) => original.is_none(),
    }
}

/// Replaces the placeholder results of stream steps.
fn fill(results: &mut [TxnResult], done: &mut impl Iterator<Item = TxnResult>) {
    for result in results {
        match result {
            TxnResult::Stream(_) => {
                *result = done.next().unwrap_or(TxnResult::Stream(StreamReply::Done))
            }
            TxnResult::Txn { results, .. } => fill(results, done),
            TxnResult::Put { .. } | TxnResult::Delete { .. } | TxnResult::Range(_) => {}
        }
    }
}

impl StreamTable {
    /// The lease of the worker that has a delivery.
    fn lease_of(&self, delivery: &DeliveryId) -> Option<LeaseId> {
        let consumer = self.streams.get(&delivery.stream)?.consumers.get(&delivery.consumer)?;
        Some(consumer.holder(delivery.offset)?.lease)
    }

    fn do_step(
        &mut self,
        one: StreamStep,
        step: &mut Step<'_, '_>,
    ) -> Result<StreamReply, MachineError> {
        // Retention may have removed the message since the check, which settles it too.
        if one.delivery().is_some_and(|id| self.check_held(id).is_err()) {
            return Ok(StreamReply::Done);
        }
        let op = match one {
            StreamStep::Publish { stream, message } => {
                StreamOp::Publish { stream, messages: vec![message] }
            }
            StreamStep::PublishAt { stream, message, due } => {
                StreamOp::Publish { stream, messages: vec![due_at(message, due, step)] }
            }
            StreamStep::PublishNamed { stream, job } => {
                self.append_named(&stream, &job, step)
                    .map_err(|stop| stop.after_check(step.scope))?;
                return Ok(StreamReply::Done);
            }
            // Cancels have run before the other steps.
            StreamStep::Cancel { .. }
            | StreamStep::CancelNamed { .. }
            | StreamStep::KeepJob { .. } => return Ok(StreamReply::Done),
            StreamStep::Ack(_)
            | StreamStep::Nak { .. }
            | StreamStep::Fail { .. }
            | StreamStep::Reject { .. }
            | StreamStep::Postpone { .. } => {
                self.apply_verdict(&one, step).map_err(|stop| stop.after_check(step.scope))?;
                return Ok(StreamReply::Done);
            }
        };
        match self.apply(op, step).map_err(|stop| stop.after_check(step.scope))? {
            Reply::Stream(reply) => Ok(reply),
            other => Err(step.scope.inconsistent(format!("a step has the reply {other:?}"))),
        }
    }
}
