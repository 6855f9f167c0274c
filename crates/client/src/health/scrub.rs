//! The result of the last scrub or `cluster check`.

use std::time::{Duration, UNIX_EPOCH};

use atoll_cluster::scrub::{CheckFinding, CheckOutcome, CheckReport};
use atoll_text::finding::Finding;
use indicatif::HumanDuration;

const AGE_MAX: Duration = Duration::from_secs(7 * 86_400);

pub(super) fn check(report: &CheckReport) -> Vec<Finding> {
    let now = UNIX_EPOCH.elapsed().unwrap_or_default();
    let age = now.saturating_sub(Duration::from_secs(report.finished_at));
    let when = format!("checked {} ago", HumanDuration(age));
    let finding = |it: &CheckFinding| match it.outcome {
        CheckOutcome::Damaged => {
            Finding::bad("data", format!("{it} ({when}): run atoll cluster check"))
        }
        CheckOutcome::Repaired => {
            Finding::warn("data", format!("{it} ({when}): test its hardware"))
        }
        _ => Finding::warn("data", format!("{it} ({when}): run atoll cluster check")),
    };
    let mut findings: Vec<_> = report.findings.iter().map(finding).collect();
    if age > AGE_MAX {
        findings.push(Finding::warn("data", format!("{when}: run atoll cluster check")));
    } else if findings.is_empty() {
        findings.push(Finding::ok("data", format!("files are intact and replicas equal, {when}")));
    }
    findings
}
