//! Decides when this node makes the backup of a schedule.
//!
//! Every node that may make it watches the schedule's record. A node begins a run by a
//! compare-and-set of the record, and rewrites the record until the run has ended. If those
//! heartbeats stop, another node begins a new run. The node of the last good run is first in line,
//! so a chain in a folder that the nodes don't share goes on.

use std::collections::BTreeMap;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Weak};
use std::time::Duration;

use atoll_base::{NodeId, Revision, Time, Timestamp};
use atoll_client::Client;
use atoll_cluster::catalog::schedule::Schedule;
use atoll_runtime::config::NodeConfig;
use atoll_runtime::driver::{Fault, NodeContext, family};
use atoll_runtime::spawn::{Scope, spawn_in};
use prometheus_client::encoding::DescriptorEncoder;
use tokio::task::JoinSet;

use super::backup_run::{Fitness, Runner, heartbeat_interval};

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// A node that is not first in line waits for the time of so many heartbeats.
const HEARTBEATS_MISSED: u32 = 3;

/// The last run of a schedule that this node has seen.
#[derive(Clone, Copy)]
struct Seen {
    run: Option<Revision>,
    /// When it began; `None` if that was before the node first saw the schedule.
    at: Option<Time>,
}

impl Seen {
    fn after(before: Option<Self>, schedule: &Schedule, now: Time) -> Self {
        let run = schedule.run.map(|run| run.number);
        Self { run, at: before.and_then(|it| if it.run == run { it.at } else { Some(now) }) }
    }

    fn age(self, now: Time) -> Option<Duration> {
        self.at.map(|at| now.since(at))
    }
}

/// Runs until it is aborted.
pub(super) async fn run(config: NodeConfig, ctx: Arc<NodeContext>, client: Client) {
    let mut changes = ctx.catalog.readiness();
    let runner = Arc::new(Runner { config, ctx: ctx.clone(), client });
    // Since when each schedule has been due without a change of its record.
    let mut due: BTreeMap<(String, Revision), Time> = BTreeMap::new();
    // A run's threads hold its progress flag. So a run that hangs keeps this node from the next.
    let mut running: BTreeMap<String, Weak<AtomicBool>> = BTreeMap::new();
    let (mut tasks, mut seen) = (JoinSet::<()>::new(), BTreeMap::<String, Seen>::new());
    loop {
        let all = schedules(&ctx);
        if all.is_empty() {
            // Every catalog change wakes this wait.
            let Ok(()) = changes.changed().await else { return };
            continue;
        }
        while tasks.try_join_next().is_some() {}
        running.retain(|_, it| it.strong_count() > 0);
        let (before, seen_before) = (std::mem::take(&mut due), std::mem::take(&mut seen));
        for (schedule, revision) in all {
            let last = Seen::after(seen_before.get(&schedule.name).copied(), &schedule, ctx.now());
            seen.insert(schedule.name.clone(), last);
            let is_due = schedule.is_due(ctx.health.time(), last.age(ctx.now()))
                || runner.would_save_more(&schedule);
            // A backup is dated by the clock of its node, and pruned by that date.
            if !is_due || ctx.health.has(Fault::WrongClock) || running.contains_key(&schedule.name)
            {
                continue;
            }
            let key = (schedule.name.clone(), revision);
            let since = before.get(&key).copied().unwrap_or(ctx.now());
            let patience = heartbeat_interval(&schedule) * HEARTBEATS_MISSED;
            let waited = ctx.now().since(since);
            // A node that may not make it says so, once all others have had their turn.
            let wait = match runner.fitness(&schedule) {
                Fitness::Best if is_first_in_line(&schedule, ctx.node) => Duration::ZERO,
                Fitness::Best => patience,
                Fitness::Less => patience * 3 / 2,
                Fitness::None => patience * 2,
            };
            if waited < wait {
                due.insert(key, since);
                continue;
            }
            let (runner, progress) = (runner.clone(), Arc::new(AtomicBool::new(false)));
            running.insert(key.0, Arc::downgrade(&progress));
            spawn_in(&mut tasks, Scope::Shared("a scheduled backup"), async move {
                runner.run(schedule, revision, progress).await;
            });
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// After a failure, the other nodes try first.
fn is_first_in_line(schedule: &Schedule, node: NodeId) -> bool {
    schedule.run.is_none_or(|run| (run.node == node) != schedule.has_failed())
}

fn schedules(ctx: &NodeContext) -> Vec<(Schedule, Revision)> {
    ctx.catalog.with(|it| it.balance().schedules().map(|(it, at)| (it.clone(), at)).collect())
}

/// Writes the gauges of all schedules.
pub(crate) fn encode_gauges(
    encoder: &mut DescriptorEncoder<'_>,
    ctx: &NodeContext,
) -> Result<(), std::fmt::Error> {
    let all = schedules(ctx);
    if all.is_empty() {
        return Ok(());
    }
    let now = ctx.health.time();
    let values = |time: fn(&Schedule, Timestamp) -> Duration| {
        all.iter()
            .map(move |(it, _)| (vec![("schedule", it.name.clone())], time(it, now).as_secs()))
    };
    let age = ("backup_age_seconds", "Age of the last good backup, or of a schedule without one");
    family(encoder, age, values(Schedule::age))?;
    let missing = all.iter().flat_map(|(it, _)| {
        let schedule = || ("schedule", it.name.clone());
        let each = it.missing.iter().map(|name| (vec![schedule(), ("keyspace", name.clone())], 1));
        let none = it.missing.is_empty().then(|| (vec![schedule()], 0));
        each.chain(none).collect::<Vec<_>>()
    });
    let help = "1 for each keyspace that the last good backup should have and lacks";
    family(encoder, ("backup_keyspace_missing", help), missing)?;
    family(
        encoder,
        ("backup_interval_seconds", "Time between two backups"),
        values(|it, _| it.every),
    )
}

#[cfg(test)]
mod tests {
    use atoll_cluster::catalog::schedule::Run;

    use super::*;

    #[test]
    fn nodes_whose_clocks_differ_keep_the_interval() {
        const MINUTE: u64 = 60_000;
        let mut schedule = Schedule { every: Duration::from_hours(1), ..Schedule::default() };
        // The second node is a day ahead, and first sees the schedule after its first run.
        let (mut nodes, mut begun) = ([(0, None), (1440, None)], Vec::new());
        for minute in 0..150 {
            for (ahead, seen) in &mut nodes {
                let now = Time::from_millis(minute * MINUTE);
                let started_at = Timestamp((minute + *ahead) * MINUTE);
                let last = Seen::after(*seen, &schedule, now);
                *seen = Some(last);
                if schedule.is_due(started_at, last.age(now)) {
                    begun.push(minute);
                    let (node, number) = (NodeId(1), Revision(begun.len() as u64));
                    schedule.run = Some(Run { node, number, started_at, has_ended: true });
                    schedule.good_at = Some(started_at);
                }
            }
        }
        assert_eq!(begun, [0, 0, 61, 121]);
    }
}
