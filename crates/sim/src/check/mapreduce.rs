//! A job's tasks have one result each, its phases only advance, and it is done only with its whole
//! output.
//!
//! Source: JOB-1 to JOB-5 of `atoll_cluster::mapreduce`.

use atoll_cluster::mapreduce::{MapReduceState, Phase, Task};

use super::Violation;

/// The pairs that one attempt of a map task has emitted. Each attempt emits different ones.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct MapOutput {
    /// The number of the map task.
    pub map: u32,
    /// The attempt.
    pub attempt: u64,
}

/// Checks one change of a job. `output` lists the pairs that are in each published part. Each result
/// must add 1 to the counters.
///
/// # Errors
/// When the change breaks an invariant, which the violation names.
pub fn check(
    before: &MapReduceState,
    after: &MapReduceState,
    output: Option<&[MapOutput]>,
) -> Result<(), Violation> {
    let violation = |what: String| Err(Violation::new("jobs", what));
    for (task, result) in &before.done {
        if after.done.get(task).is_some_and(|other| other != result) {
            return violation(format!("JOB-1: {task} has a second result"));
        }
    }
    let (from, to) = (before.record.phase, after.record.phase);
    let is_discard = before.record == after.record && after.done.len() < before.done.len();
    if before.revision != after.revision && (to <= from && !is_discard || from.is_final()) {
        return violation(format!("JOB-2: phase {from} is followed by {to}"));
    }
    let maps: Vec<u32> = (0..after.record.maps).collect();
    let expected = maps.repeat(after.record.reduces().max(1) as usize);
    if output.is_some_and(|output| !output.iter().map(|it| &it.map).eq(&expected)) {
        let (has, needs) = (output.map_or(0, <[_]>::len), expected.len());
        return violation(format!(
            "JOB-3: the map outputs in the result are wrong: it has {has}, and needs {needs}; \
             {output:?}, not {expected:?}"
        ));
    }
    // Pairs of two attempts may be in different parts, so that some are lost and others doubled.
    let is_current = |it: &&MapOutput| {
        after.result(Task::Map(it.map)).is_some_and(|result| result.attempt == it.attempt)
    };
    if let Some(old) = output.into_iter().flatten().find(|it| !is_current(it)) {
        return violation(format!("JOB-5: the output has the discarded {old:?}: {output:?}"));
    }
    let (progress, counted) = ([after.map_progress(), after.reduce_progress()], after.counters());
    let done = progress[0].0 + progress[1].0 + u32::from(after.done.contains_key(&Task::Collect));
    if done as usize != after.done.len() || counted.values().sum::<i64>() != i64::from(done) {
        return violation(format!("JOB-1: {progress:?} and {counted:?} for {:?}", after.done));
    }
    let pending = after.pending_maps().chain(after.pending_reduces()).next();
    if to == Phase::Done && (output.is_none() || pending.is_some()) {
        return violation(format!("JOB-4: done with output {output:?}, without {pending:?}"));
    }
    Ok(())
}
