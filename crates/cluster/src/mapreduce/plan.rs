//! Job state changes as transactions on the jobs keyspace. If a comparison fails, nothing changes
//! and the caller plans again from a newer view.

use std::mem::discriminant;

use atoll_api::{Compare, CompareTarget, DeleteOp, KeyEnd, PutOp, Relation, TxnOp, TxnStep};
use atoll_base::{LeaseId, Revision};
use atoll_job::{cuts, parts};
use bytes::Bytes;

use super::record::{
    ClaimRecord, DoneRecord, FailRecord, MapReduceId, MapReduceRecord, Phase, Task,
};
use super::view::{MapReduceState, ResultLocation};
use crate::knobs;

/// The number of the next job.
pub const NEXT_KEY: &str = "next";

/// How an attempt ended.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Outcome {
    /// It has a result.
    Done(DoneRecord),
    /// It failed, which counts against the job.
    Failed(FailRecord),
    /// It could not read the result of this other attempt.
    InputLost(u64),
    /// It was stopped.
    Cancelled,
}

/// The key of a job's record. Keys of its tasks start with it and `/`.
#[must_use]
pub fn job_key(job: MapReduceId) -> Bytes {
    format!("job/{job}").into()
}

/// The key of a page of the job's input.
#[must_use]
pub fn page_key(job: MapReduceId, page: u32) -> Bytes {
    format!("input/{job}/{page}").into()
}

/// The key of a task's claim with this number.
#[must_use]
pub fn claim_key(job: MapReduceId, task: Task, number: u32) -> Bytes {
    format!("job/{job}/claim/{task}/{number}").into()
}

fn done_key(job: MapReduceId, task: Task) -> Bytes {
    format!("job/{job}/done/{task}").into()
}

/// Takes a number for a job; `last` is the record at [`NEXT_KEY`] and its revision.
#[must_use]
pub fn take_number(last: Option<(u64, Revision)>) -> (MapReduceId, TxnOp) {
    let (number, compare) = match last {
        Some((last, revision)) => (last + 1, compare(NEXT_KEY, CompareTarget::Mod(revision))),
        None => (1, missing(NEXT_KEY)),
    };
    (MapReduceId(number), txn(vec![compare], vec![put(NEXT_KEY, number.to_string(), None)]))
}

/// Submits a job whose input pages are written. Without this record nothing runs.
#[must_use]
pub fn submit(job: MapReduceId, record: &MapReduceRecord) -> TxnOp {
    let mut compares = vec![missing(job_key(job))];
    compares.extend((0..record.pages).map(|page| exists(page_key(job, page))));
    txn(compares, vec![put(job_key(job), record.encode(), None)])
}

/// Claims a task for as long as the lease lives. When the node fails, its lease ends and the claim
/// is deleted, so another node can claim the task. Claim 1 is a second attempt beside claim 0.
#[must_use]
pub fn claim(
    (id, job): (MapReduceId, &MapReduceState),
    task: Task,
    number: u32,
    record: ClaimRecord,
    lease: LeaseId,
) -> TxnOp {
    let key = claim_key(id, task, number);
    let compares = vec![unchanged(id, job), missing(done_key(id, task)), missing(key.clone())];
    txn(compares, vec![put(key, record.encode(), Some(lease))])
}

/// Records how the attempt with claim `number` ended, which has read `inputs`. `None` if there is
/// nothing left to write.
#[must_use]
pub fn end_attempt(
    this @ (id, job): (MapReduceId, &MapReduceState),
    (task, number, claim): (Task, u32, ClaimRecord),
    inputs: &[ResultLocation],
    outcome: &Outcome,
) -> Option<TxnOp> {
    if job.record.phase.is_final() || job.done.contains_key(&task) {
        return None;
    }
    let is_own = job.claims.get(&(task, number)).is_some_and(|found| found.record == claim);
    let release = || is_own.then(|| release(id, task, number, claim));
    match outcome {
        Outcome::Done(_) if !job.are_current_inputs(task, inputs) => release(),
        Outcome::Done(_) if task == Task::Publish => Some(finish(this)),
        Outcome::Done(done) => Some(commit(this, task, done)),
        // Without its claim, the failure is recorded already or the node's lease expired.
        Outcome::Failed(record) => is_own.then(|| fail(this, task, number, record)),
        Outcome::InputLost(attempt) => redo(this, *attempt, (task, number)).or_else(release),
        Outcome::Cancelled => release(),
    }
}

/// Makes an attempt's files the result of its task, if it has none (JOB-1). Other attempts stop.
fn commit((id, job): (MapReduceId, &MapReduceState), task: Task, done: &DoneRecord) -> TxnOp {
    let compares = vec![unchanged(id, job), missing(done_key(id, task))];
    let steps = vec![put(done_key(id, task), done.encode(), None), delete_claims(id, task)];
    txn(compares, steps)
}

/// Notes that an attempt failed, and ends its claim. The job fails with the last allowed failure.
fn fail(
    (id, job): (MapReduceId, &MapReduceState),
    task: Task,
    claim: u32,
    fail: &FailRecord,
) -> TxnOp {
    let number = job.fails_of(task).count() as u32;
    let key = format!("job/{id}/fail/{task}/{number}");
    let compares = vec![unchanged(id, job), missing(key.clone())];
    let mut steps = vec![put(key, fail.encode(), None)];
    if number + 1 >= job.record.attempts_max {
        let FailRecord { node, error, .. } = fail;
        let times = number + 1;
        let error = format!("{task} failed {times} times, last on node {node}: {error}");
        steps
            .extend(end(id, MapReduceRecord { phase: Phase::Failed, error, ..job.record.clone() }));
    } else {
        steps.push(delete(claim_key(id, task, claim)));
    }
    txn(compares, steps)
}

/// Releases the claim of an unfinished task.
fn release(id: MapReduceId, task: Task, claim: u32, record: ClaimRecord) -> TxnOp {
    let key = claim_key(id, task, claim);
    let is_own = CompareTarget::Value(record.encode());
    txn(vec![compare(key.clone(), is_own)], vec![delete(key)])
}

/// Reschedules the task whose result is unreadable, and releases the reader's claim. Results on the
/// same node's disk are discarded too: each would cost a timeout. `None` if already done.
///
/// A map task may emit other pairs when it runs again, so all reduce results go with it (JOB-5).
/// `Collect` has no result to discard: it gets one only when no other task is left to lose an input.
fn redo(
    (id, job): (MapReduceId, &MapReduceState),
    attempt: u64,
    (reader, claim): (Task, u32),
) -> Option<TxnOp> {
    let first @ (lost, (result, _)) =
        job.done.iter().find(|(_, done)| done.0.attempt == attempt)?;
    let neighbours = job.done.iter().filter(|(task, (other, _))| {
        let is_alike = *task != lost && discriminant(*task) == discriminant(lost);
        is_alike && other.node == result.node && !job.record.has_shared_folder()
    });
    let mut compares = vec![unchanged(id, job), missing(done_key(id, reader))];
    // The new revision refuses the commits that were planned while the result existed.
    let mut steps =
        vec![put(job_key(id), job.record.encode(), None), delete(claim_key(id, reader, claim))];
    if matches!(lost, Task::Map(_)) {
        steps.push(delete_below(format!("job/{id}/done/r")));
    }
    for (task, (_, revision)) in
        [first].into_iter().chain(neighbours).take(knobs::discarded_results_per_txn())
    {
        compares.push(compare(done_key(id, *task), CompareTarget::Mod(*revision)));
        steps.push(delete(done_key(id, *task)));
    }
    Some(txn(compares, steps))
}

/// Begins the next phase, when all tasks of this one are done.
#[must_use]
pub fn advance((id, job): (MapReduceId, &MapReduceState)) -> Option<TxnOp> {
    let record = &job.record;
    let next = match record.phase {
        _ if !job.runnable().is_empty() => return None,
        Phase::Map if record.is_map_only => {
            MapReduceRecord { phase: Phase::Publish, ..record.clone() }
        }
        Phase::Map => {
            let results = || job.done.values().map(|(done, _)| done);
            let bytes = results().map(|done| done.part.bytes).sum();
            let parts = record.job.parts.unwrap_or_else(|| {
                let slots = record.parts_max.div_ceil(2);
                parts(bytes, slots).min(record.parts_max)
            });
            let samples = results().flat_map(|done| done.keys.iter().cloned()).collect();
            MapReduceRecord {
                phase: Phase::Reduce,
                cuts: cuts(samples, parts, record.job.part_fields),
                ..record.clone()
            }
        }
        Phase::Reduce => MapReduceRecord { phase: Phase::Publish, ..record.clone() },
        _ => return None,
    };
    // Only a task without a result deletes results. All have one, so comparing the job is enough.
    Some(txn(vec![unchanged(id, job)], vec![put(job_key(id), next.encode(), None)]))
}

/// Ends a job whose output is in place.
fn finish((id, job): (MapReduceId, &MapReduceState)) -> TxnOp {
    let record = MapReduceRecord { phase: Phase::Done, ..job.record.clone() };
    txn(vec![unchanged(id, job)], end(id, record))
}

/// Cancels a job that is not finished.
#[must_use]
pub fn cancel((id, job): (MapReduceId, &MapReduceState)) -> TxnOp {
    let record = MapReduceRecord { phase: Phase::Cancelled, ..job.record.clone() };
    txn(vec![unchanged(id, job)], end(id, record))
}

/// Records why a node cannot run a job.
#[must_use]
pub fn block((id, job): (MapReduceId, &MapReduceState), why: &FailRecord) -> TxnOp {
    let key = format!("job/{id}/blocked/{}", why.node);
    txn(vec![unchanged(id, job)], vec![put(key, why.encode(), None)])
}

/// Deletes a finished job with all its records.
#[must_use]
pub fn remove((id, job): (MapReduceId, &MapReduceState)) -> TxnOp {
    let below = format!("job/{id}/");
    txn(vec![unchanged(id, job)], vec![delete(job_key(id)), delete_below(below)])
}

/// Writes the final record and deletes those that only a running job needs.
fn end(id: MapReduceId, record: MapReduceRecord) -> Vec<TxnStep> {
    vec![
        put(job_key(id), record.encode(), None),
        delete_below(format!("job/{id}/claim/")),
        delete_below(format!("input/{id}/")),
    ]
}

fn txn(compares: Vec<Compare>, then: Vec<TxnStep>) -> TxnOp {
    TxnOp { compares, then, otherwise: Vec::new() }
}

fn compare(key: impl Into<Bytes>, target: CompareTarget) -> Compare {
    Compare { key: key.into(), end: KeyEnd::Single, target, relation: Relation::Equal }
}

fn missing(key: impl Into<Bytes>) -> Compare {
    compare(key, CompareTarget::Version(0))
}

fn exists(key: impl Into<Bytes>) -> Compare {
    Compare { relation: Relation::Greater, ..missing(key) }
}

fn unchanged(id: MapReduceId, job: &MapReduceState) -> Compare {
    compare(job_key(id), CompareTarget::Mod(job.revision))
}

fn put(key: impl Into<Bytes>, value: impl Into<Bytes>, lease: Option<LeaseId>) -> TxnStep {
    TxnStep::Put(PutOp { key: key.into(), value: value.into(), lease, ..PutOp::default() })
}

fn delete(key: impl Into<Bytes>) -> TxnStep {
    TxnStep::Delete(DeleteOp { key: key.into(), end: KeyEnd::Single, prev_kv: false })
}

fn delete_claims(id: MapReduceId, task: Task) -> TxnStep {
    delete_below(format!("job/{id}/claim/{task}/"))
}

/// Deletes all keys that start with `prefix`.
fn delete_below(prefix: String) -> TxnStep {
    let end = KeyEnd::of_prefix(prefix.as_bytes());
    TxnStep::Delete(DeleteOp { key: prefix.into(), end, prev_kv: false })
}
