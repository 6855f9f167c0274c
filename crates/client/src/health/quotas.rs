//! Keyspaces that are near or over their byte quota.

use atoll_client_lite::KeyspaceUsage;
use atoll_text::finding::Finding;
use indicatif::BinaryBytes;

const CHECK: &str = "quotas";
const NEAR_PERCENT: u128 = 80;

pub(super) fn check(all: &[KeyspaceUsage]) -> Vec<Finding> {
    if all.iter().all(|it| it.quota.bytes.is_none()) {
        return Vec::new();
    }
    let mut findings: Vec<_> = all.iter().filter_map(warning).collect();
    if findings.is_empty() {
        let is_counting = all.iter().any(|it| it.quota.bytes.is_some() && it.unmeasured_shards > 0);
        let rest = if is_counting { " so far; some shards are not counted yet" } else { "" };
        findings.push(Finding::ok(CHECK, format!("no keyspace is near its byte quota{rest}")));
    }
    findings
}

fn warning(usage: &KeyspaceUsage) -> Option<Finding> {
    let (name, bytes, limit) = (&usage.name, usage.size.quota_bytes(), usage.quota.bytes?);
    let state = match u128::from(bytes) * 100 / u128::from(limit.max(1)) {
        ..NEAR_PERCENT => return None,
        NEAR_PERCENT..100 => "is near its byte quota",
        100.. => "is over its byte quota and refuses new data",
    };
    let (bytes, limit) = (BinaryBytes(bytes), BinaryBytes(limit));
    let text =
        format!("keyspace {name} {state}: {bytes} of {limit}; see atoll keyspace usage {name}");
    Some(Finding::warn(CHECK, text).about(name))
}
