//! Finds the queues that need attention, for `atoll doctor` and the metrics.
//!
//! It looks only when the lane's usage is measured, so commands cost nothing more and no idle shard
//! wakes. A consumer is *stalled* between two looks if it had work at both and has finished nothing.

use std::collections::BTreeMap;
use std::time::Duration;

use atoll_base::{ShardId, Time, Timestamp};
use atoll_cluster::usage::{QueueProblem, QueueProblemKind};
use atoll_state_machine::stream::PendingWork;
use atoll_storage::Engine;
use bytes::Bytes;

use crate::knobs;
use crate::strict::replica::Replica;

/// The least time between two looks.
const INTERVAL: Duration = Duration::from_secs(2);
/// A longer stall is a problem.
const STALL_MAX: Duration = Duration::from_secs(15 * 60);
/// How long a dead letter or a skipped occurrence is a problem.
const RECENT_MS: u64 = 3_600_000;
/// The problems that one shard reports.
const PROBLEMS_MAX: usize = 32;

/// A shard, a stream and a consumer.
type ConsumerId = (ShardId, Bytes, Bytes);

/// What the last look has found.
#[derive(Default)]
pub(super) struct QueueMonitor {
    looked_at: Option<Time>,
    /// The work of each consumer that has some, and the look since which it is unchanged.
    pending: BTreeMap<ConsumerId, (PendingWork, Time)>,
    problems: Vec<QueueProblem>,
    /// Where the search for a due message continues, for consumers that may have only delayed ones.
    searches: BTreeMap<ConsumerId, u64>,
    searched_bytes: u64,
}

impl QueueMonitor {
    pub(super) fn observe<'a>(
        &mut self,
        replicas: impl Iterator<Item = &'a Replica>,
        engine: &dyn Engine,
        now: Time,
        wall: Timestamp,
    ) {
        if self.looked_at.is_some_and(|at| now < at.after(INTERVAL)) {
            return;
        }
        let before = std::mem::take(self);
        self.looked_at = Some(now);
        for replica in replicas.filter(|it| it.leads()) {
            self.observe_shard(replica, engine, &before, now, wall);
        }
    }

    pub(super) fn problems(&self) -> &[QueueProblem] {
        &self.problems
    }

    /// What any user may know.
    pub(super) fn problems_without_names(&self) -> Vec<QueueProblem> {
        let hide =
            |it: &QueueProblem| QueueProblem { stream: Bytes::new(), name: Bytes::new(), ..*it };
        self.problems.iter().map(hide).collect()
    }

    /// Where the last look has found a due message among the delayed ones of a consumer, or has ended.
    pub(super) fn searched_until(&self, shard: ShardId, stream: &Bytes, consumer: &Bytes) -> u64 {
        self.searches.get(&(shard, stream.clone(), consumer.clone())).copied().unwrap_or(0)
    }

    /// The longest stall among the consumers of a stream, up to the last look.
    pub(super) fn stalled_for(&self, shard: ShardId, stream: &Bytes) -> Duration {
        let from_first = self.pending.range((shard, stream.clone(), Bytes::new())..);
        let own = from_first.take_while(|(id, _)| id.0 == shard && id.1 == *stream);
        let since = own.map(|(_, (_, since))| *since).min();
        self.looked_at.zip(since).map_or(Duration::ZERO, |(at, since)| at.since(since))
    }

    fn observe_shard(
        &mut self,
        replica: &Replica,
        engine: &dyn Engine,
        before: &Self,
        now: Time,
        wall: Timestamp,
    ) {
        let Some(machine) = replica.state_machine() else { return };
        let shard = replica.shard();
        let pending_max =
            self.pending.len() + self.searches.len() + knobs::monitored_consumers_max();
        let problems_max = self.problems.len() + PROBLEMS_MAX;
        let is_recent = |at: Timestamp| wall.0.abs_diff(at.0) < RECENT_MS;
        for stream in machine.stream_names() {
            let problem = |kind, name| QueueProblem { shard, kind, stream: stream.clone(), name };
            if machine.dead_letter_summary(stream).1.is_some_and(is_recent) {
                self.problems.push(problem(QueueProblemKind::DeadLetters, Bytes::new()));
            }
            if replica.timers.waiting_schedules.blocked_count(stream, machine) > 0 {
                self.problems.push(problem(QueueProblemKind::ScheduleBlocked, Bytes::new()));
            }
            if let Some((name, at)) = machine.schedule_skips(stream).last
                && is_recent(at)
            {
                self.problems.push(problem(QueueProblemKind::ScheduleSkips, name));
            }
            if self.pending.len() + self.searches.len() < pending_max {
                for mut work in machine.pending_work(stream, wall) {
                    if let Some(first) = work.unopened_from.take() {
                        let id = (shard, stream.clone(), work.consumer.clone());
                        let from = before.searches.get(&id).map_or(first, |it| first.max(*it));
                        let bytes_max =
                            knobs::monitor_bytes_max().saturating_sub(self.searched_bytes) / 2;
                        let search =
                            machine.find_due(engine, stream, &work.consumer, from, wall, bytes_max);
                        self.searched_bytes += search.bytes;
                        self.searches.insert(id, search.resume);
                        if !search.is_found {
                            continue;
                        }
                    }
                    self.observe_work(shard, stream, work, before, now);
                }
            }
        }
        self.problems.truncate(problems_max);
    }

    fn observe_work(
        &mut self,
        shard: ShardId,
        stream: &Bytes,
        work: PendingWork,
        before: &Self,
        now: Time,
    ) {
        let id = (shard, stream.clone(), work.consumer.clone());
        let unchanged = before.pending.get(&id).filter(|(earlier, _)| *earlier == work);
        let since = unchanged.map_or(now, |(_, since)| *since);
        if now.since(since) >= STALL_MAX {
            let kind = QueueProblemKind::Stalled;
            let name = work.consumer.clone();
            self.problems.push(QueueProblem { shard, kind, stream: stream.clone(), name });
        }
        self.pending.insert(id, (work, since));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stall_becomes_a_problem_and_ends_with_a_finished_message() {
        let stream = Bytes::from("jobs");
        let mut before = QueueMonitor::default();
        for (minute, finished, stalled_minutes, problems) in
            [(1, 7, 0, 0), (15, 7, 14, 0), (16, 7, 15, 1), (17, 8, 0, 0)]
        {
            let now = Time(0).after(Duration::from_secs(60 * minute));
            let mut monitor = QueueMonitor { looked_at: Some(now), ..QueueMonitor::default() };
            let work =
                PendingWork { consumer: "mailer".into(), birth: 1, finished, unopened_from: None };
            monitor.observe_work(ShardId(2), &stream, work, &before, now);
            assert_eq!(monitor.stalled_for(ShardId(2), &stream).as_secs(), 60 * stalled_minutes);
            assert_eq!(monitor.stalled_for(ShardId(1), &stream), Duration::ZERO);
            assert_eq!(monitor.problems().len(), problems);
            let public = monitor.problems_without_names();
            assert!(public.iter().all(|it| it.stream.is_empty() && it.name.is_empty()));
            before = monitor;
        }
    }
}
