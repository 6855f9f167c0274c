//! The age of a schedule's last good backup, what that lacks, and the data without a schedule.

use std::time::{Duration, UNIX_EPOCH};

use atoll_base::Timestamp;
use atoll_client_lite::{KeyspaceUsage, is_internal};
use atoll_cluster::Catalog;
use atoll_cluster::catalog::schedule::Schedule;
use atoll_text::finding::Finding;
use indicatif::HumanDuration;

use super::list::list;

const CHECK: &str = "backups";
/// Findings that list keyspaces are for those who may use this one, and so all others too.
const SYSTEM: &str = "system";
/// A backup is late after two intervals and this time, as in the alert `AtollBackupLate`.
const SLACK: Duration = Duration::from_mins(10);

pub(super) fn check(schedule: &Schedule) -> Finding {
    let now = Timestamp(UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() as u64);
    let (name, age) = (&schedule.name, schedule.age(now));
    let mut text = match schedule.good_at {
        Some(_) => format!("{name}: the last good backup began {} ago", HumanDuration(age)),
        None => format!("{name}: no backup since it was added {} ago", HumanDuration(age)),
    };
    if !schedule.missing.is_empty() {
        text += &format!(" and lacks {}", list(&schedule.missing, ", "));
    }
    match &schedule.error {
        Some(error) => Finding::warn(CHECK, format!("{text}; {error}")),
        None if !schedule.missing.is_empty() => Finding::warn(CHECK, text),
        None if age > schedule.every.saturating_mul(2).saturating_add(SLACK) => Finding::warn(
            CHECK,
            format!("{text}, but one is due every {}", HumanDuration(schedule.every)),
        ),
        None => Finding::ok(CHECK, text),
    }
}

/// Names the keyspaces that have data and no schedule. That is no warning, because the cluster
/// does not know of the backups that `backup create` makes.
pub(super) fn check_unscheduled(catalog: &Catalog, all: &[KeyspaceUsage]) -> Option<Finding> {
    let is_unscheduled = |name: &str| {
        !is_internal(name) && !catalog.balance().schedules().any(|(it, _)| it.wants(name))
    };
    let unsaved = all.iter().filter(|it| is_unscheduled(&it.name) && it.size.quota_bytes() > 0);
    let mut names: Vec<_> = unsaved.map(|it| &it.name).collect();
    names.sort();
    let text = format!(
        "no schedule saves the data of {}; see atoll backup schedule add",
        list(&names, ", ")
    );
    (!names.is_empty()).then(|| Finding::ok(CHECK, text).about(SYSTEM))
}
