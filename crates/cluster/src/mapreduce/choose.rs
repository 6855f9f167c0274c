//! A node's next step. A pure function: the same view gives the same choice.

use std::time::Duration;

use atoll_base::{NodeId, Time};

use super::record::{MapReduceId, Task};
use super::view::{MapReduceState, MapReduceView};

/// The delay of a backup attempt beyond 1.5 times the median of the phase.
const BACKUP_DELAY: Duration = Duration::from_secs(1);

/// What a node can do next.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Step {
    /// Claim a task with this number, and run it. A slow task has two claims, 0 and 1.
    Run(MapReduceId, Task, u32),
    /// All tasks of the phase are done: begin the next one.
    Advance(MapReduceId),
}

/// How well a node suits a task, best first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Fit {
    /// It has the input.
    Local,
    /// It would read the input from another node.
    Remote,
    /// It cannot run the task, or not now.
    Unable,
}

/// The next step of a node with a free slot.
///
/// The oldest job comes first, and within it tasks whose input is local. Tasks that failed on this
/// node come last.
#[must_use]
pub fn choose(
    jobs: &MapReduceView,
    node: NodeId,
    now: Time,
    fit: impl Fn(MapReduceId, Task) -> Fit,
) -> Option<Step> {
    let open = || jobs.iter().filter(|(_, job)| !job.record.phase.is_final());
    let can_run = |id, task| fit(id, task) != Fit::Unable;
    for (id, job) in open() {
        let mut tasks = job.runnable();
        if tasks.is_empty() {
            return Some(Step::Advance(id));
        }
        tasks.retain(|task| job.claims_of(*task).next().is_none() && can_run(id, *task));
        // Nodes start at different tasks, so that few transactions conflict.
        let first = node.0.wrapping_mul(0x9e37_79b1) % tasks.len().max(1) as u64;
        tasks.rotate_left(first as usize);
        let failed_here = |task| job.fails_of(task).any(|fail| fail.node == node);
        let best = tasks.into_iter().min_by_key(|task| (failed_here(*task), fit(id, *task)));
        if let Some(task) = best {
            return Some(Step::Run(id, task, 0));
        }
    }
    open().find_map(|(id, job)| {
        let task = slow_tasks(job, node, now)?.find(|task| can_run(id, *task))?;
        let number = u32::from(job.claims.contains_key(&(task, 0)));
        Some(Step::Run(id, task, number))
    })
}

/// Tasks that another node has run for much longer than others of their kind took.
fn slow_tasks(job: &MapReduceState, node: NodeId, now: Time) -> Option<impl Iterator<Item = Task>> {
    let pending = job.runnable();
    let kind = std::mem::discriminant(pending.first()?);
    let same_phase = |task: &Task| std::mem::discriminant(task) == kind;
    let mut took: Vec<u64> = job
        .done
        .iter()
        .filter(|(task, _)| same_phase(task))
        .map(|(_, done)| done.0.millis)
        .collect();
    if took.is_empty() || took.len() < pending.len() {
        return None;
    }
    took.sort_unstable();
    let median = Duration::from_millis(took[took.len() / 2]);
    let limit = median + median / 2 + BACKUP_DELAY;
    Some(pending.into_iter().filter(move |task| {
        let mut claims = job.claims_of(*task);
        let Some(claim) = claims.next() else { return false };
        let is_slow = now.since(claim.since) > limit;
        claims.next().is_none() && claim.record.node != node && is_slow
    }))
}
