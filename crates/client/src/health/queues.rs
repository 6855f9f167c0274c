//! Queues without progress or with new dead letters, and schedules that don't publish.

use std::collections::{BTreeMap, BTreeSet};

use atoll_cluster::Catalog;
use atoll_cluster::usage::{LaneUsage, QueueProblem, QueueProblemKind};
use atoll_text::finding::Finding;

use super::list::list;

pub(super) const CHECK: &str = "queues";

/// One finding for each keyspace and kind of problem.
pub(super) fn check(catalog: &Catalog, lanes: &[LaneUsage]) -> Vec<Finding> {
    let mut groups = BTreeMap::<_, BTreeSet<String>>::new();
    for problem in lanes.iter().flat_map(|lane| &lane.queue_problems) {
        let Some(shard) = catalog.live_shard(problem.shard) else { continue };
        let (keyspace, stream) = match catalog.partitioned().in_keyspace(shard.keyspace) {
            Some(record) => (record.parent, &record.stream),
            None => (shard.keyspace, &problem.stream),
        };
        let Some(keyspace) = catalog.keyspace_name(keyspace) else { continue };
        groups.entry((keyspace, problem.kind)).or_default().extend(place(stream, problem));
    }
    groups.into_iter().map(|((keyspace, kind), places)| warning(keyspace, kind, places)).collect()
}

/// `None` if the report has no names.
fn place(stream: &[u8], problem: &QueueProblem) -> Option<String> {
    let name = atoll_text::escaped(&problem.name);
    let detail = match problem.kind {
        _ if problem.stream.is_empty() => return None,
        QueueProblemKind::Stalled if name.is_empty() => " (no consumer)".to_owned(),
        QueueProblemKind::Stalled => format!(" (consumer {name})"),
        QueueProblemKind::ScheduleSkips => format!(" (schedule {name})"),
        QueueProblemKind::DeadLetters | QueueProblemKind::ScheduleBlocked => String::new(),
    };
    Some(format!("stream {}{detail}", atoll_text::escaped(stream)))
}

fn warning(keyspace: &str, kind: QueueProblemKind, places: BTreeSet<String>) -> Finding {
    let what = match kind {
        QueueProblemKind::Stalled => "no job has finished for 15 minutes",
        QueueProblemKind::DeadLetters => "the last hour has left dead letters",
        QueueProblemKind::ScheduleBlocked => "a schedule can't publish",
        QueueProblemKind::ScheduleSkips => "the last hour has had skipped times",
    };
    let text = if places.is_empty() {
        format!("{what} in a stream of keyspace {keyspace}; atoll doctor names it to root")
    } else {
        let places = list(&Vec::from_iter(places), ", ");
        format!("{what} in {places} of keyspace {keyspace}; see atoll stream info")
    };
    Finding::warn(CHECK, text).about(keyspace)
}
