//! A job's tasks have one result each, its phases only advance, and it is done only with its whole
//! output.
//!
//! Source: JOB-1 to JOB-4 of `atoll_cluster::job`.

use atoll_cluster::job::{JobState, Phase, Task};

use super::Violation;

/// Checks one change of a job. `output` lists the map tasks whose pairs are in each published part.
/// Each result must add 1 to the counters.
///
/// # Errors
/// When the change breaks an invariant, which the violation names.
pub fn check(before: &JobState, after: &JobState, output: Option<&[u32]>) -> Result<(), Violation> {
    let violation = |what: String| Err(Violation::new("jobs", what));
    for (task, result) in &before.done {
        if after.done.get(task).is_some_and(|other| other != result) {
            return violation(format!("JOB-1: {task} has a second result"));
        }
    }
    let (from, to) = (before.record.phase, after.record.phase);
    if before.revision != after.revision && (to <= from || from.is_final()) {
        return violation(format!("JOB-2: phase {from} is followed by {to}"));
    }
    let maps: Vec<u32> = (0..after.record.maps).collect();
    let expected = maps.repeat(after.record.reduces().max(1) as usize);
    if output.is_some_and(|output| output != expected) {
        return violation(format!("JOB-3: the output is {output:?}, not {expected:?}"));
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
