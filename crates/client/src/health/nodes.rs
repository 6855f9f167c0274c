//! Checks of the nodes, each by itself: whether it responds, and its disk, clock and version.

use std::collections::BTreeSet;

use atoll_base::{ClusterFormat, NodeId};
use atoll_client_lite::link::is_unspecified;
use atoll_client_lite::{ClusterStatus, NodeInfo, NodeStatus};
use atoll_text::finding::{Finding, Level, check_free_space};

const CLOCK_SPREAD_MAX_MS: u64 = 500;
/// How the versions begin that have a fault of `docs/advisories.md` which this one lacks.
const VERSIONS_WITH_ADVISORIES: [&str; 5] = ["0.1.", "0.2.", "0.3.", "0.4.", "0.5."];

pub(super) fn check_hosts(status: &ClusterStatus, format: ClusterFormat) -> Vec<Finding> {
    let nodes: Vec<_> =
        status.nodes.iter().filter_map(|n| Some((n.node.id, n.facts.as_ref().ok()?))).collect();
    let offsets = nodes.iter().filter_map(|(id, info)| Some((info.clock_offset_ms?, *id)));
    let mut findings = check_disks(&nodes);
    findings.extend(check_clocks(&offsets.collect()));
    findings.extend(check_versions(&nodes, format));
    findings.extend(nodes.iter().filter_map(|(id, info)| check_advisory(*id, &info.version)));
    findings
}

pub(super) fn check(status: &ClusterStatus) -> Vec<Finding> {
    let down = status.nodes.iter().filter_map(|node| check_response(node, status.nodes.len()));
    let unmarked = status.nodes.iter().filter(|n| n.node.incarnation.0 == 0).map(|n| {
        let text = format!(
            "node {} has never run in this cluster. If its folder has data, that belongs to an \
             earlier cluster with the same bootstrap list: keep the folder",
            n.node.id
        );
        Finding::bad("identity", text)
    });
    let mut findings: Vec<_> = down.chain(unmarked).collect();
    let count = status.nodes.len();
    if count < 3 {
        findings.push(Finding::warn("nodes", format!("only {count}: surviving a failure needs 3")));
    } else if findings.is_empty() {
        findings.push(Finding::ok("nodes", format!("all {count} respond")));
    }
    findings
}

fn check_response(status: &NodeStatus, node_count: usize) -> Option<Finding> {
    let cause = &status.facts.as_ref().err().or(status.replicas.as_ref().err())?.message;
    let (id, address) = (status.node.id, &status.node.client_address);
    let silent = format!("node {id} at {address} does not respond");
    // The status of replicas may be relayed by another node.
    Some(match status.replicas.is_ok() {
        true => {
            let remedy = match node_count {
                _ if is_unspecified(address) => "give its host in the setting bootstrap",
                1 => "check the way to that address",
                _ => {
                    "other nodes reach it, so check the way to its client port, and where its name leads"
                }
            };
            Finding::warn("nodes", format!("{silent} from here ({cause}): {remedy}"))
        }
        false => Finding::bad(
            "nodes",
            format!("{silent} ({cause}): start or replace it. If it runs, check its address"),
        ),
    })
}

/// Reports the node with the least space, and all others that have too little.
fn check_disks(nodes: &[(NodeId, &NodeInfo)]) -> Vec<Finding> {
    let fullest = nodes.iter().min_by_key(|(_, info)| info.disk_free_bytes).map(|(id, _)| id);
    let findings = nodes.iter().filter_map(|(id, info)| {
        let place = format!("node {id}");
        let finding = check_free_space(&place, info.disk_free_bytes, info.disk_used_bytes);
        (finding.level != Level::Ok || Some(id) == fullest).then_some(finding)
    });
    findings.collect()
}

fn check_clocks(offsets_ms: &BTreeSet<(i64, NodeId)>) -> Option<Finding> {
    let ((earliest, behind), (latest, ahead)) = (offsets_ms.first()?, offsets_ms.last()?);
    Some(match latest.abs_diff(*earliest) {
        0..=CLOCK_SPREAD_MAX_MS => {
            Finding::ok("clocks", format!("no difference above {CLOCK_SPREAD_MAX_MS} ms found"))
        }
        spread => {
            let text = format!("node {ahead} is {spread} ms ahead of node {behind}: run NTP");
            Finding::warn("clocks", text)
        }
    })
}

/// `format` is that of the catalog, to which a new node switches a moment after its start.
fn check_versions(nodes: &[(NodeId, &NodeInfo)], format: ClusterFormat) -> Option<Finding> {
    let (first, info) = nodes.first()?;
    let build = |info: &NodeInfo| format!("{} (up to format {})", info.version, info.format_max);
    if let Some((id, other)) = nodes.iter().find(|(_, other)| build(other) != build(info)) {
        let (one, other) = (build(info), build(other));
        let text = format!("node {first} runs {one}, node {id} {other}: finish the upgrade");
        return Some(Finding::warn("versions", text));
    }
    let format = format.max(info.format);
    let text = format!("{}, format {format}", info.version);
    Some(match format < info.format_max {
        true => Finding::warn("versions", format!("{text}: run atoll cluster upgrade")),
        false => Finding::ok("versions", text),
    })
}

/// Only warns, because a script may require the exit code 0 between the steps of the upgrade.
fn check_advisory(node: NodeId, version: &str) -> Option<Finding> {
    VERSIONS_WITH_ADVISORIES.iter().any(|start| version.starts_with(start)).then(|| {
        let text = format!(
            "node {node} runs {version}, which can lose data or give wrong results: upgrade it, \
             and read docs/advisories.md"
        );
        Finding::warn("advisory", text)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nodes_with_an_advisory_are_named() {
        for version in ["0.1.0", "0.2.0", "0.3.0", "0.4.0", "0.5.0"] {
            let finding = check_advisory(NodeId(2), version).unwrap();
            assert_eq!(finding.level, Level::Warn);
            let expected = format!("node 2 runs {version}, which can lose data");
            assert!(finding.message.starts_with(&expected), "{}", finding.message);
        }
        for version in ["0.6.0", "0.10.0", "0.30.1", "1.0.3", env!("CARGO_PKG_VERSION")] {
            assert_eq!(check_advisory(NodeId(2), version), None);
        }
    }

    #[test]
    fn upgrade_is_advised_only_if_the_cluster_has_an_older_format() {
        let new_node = NodeInfo {
            version: "0.5.0".to_owned(),
            format_max: ClusterFormat::NEWEST,
            format: ClusterFormat::OLDEST,
            uptime: std::time::Duration::ZERO,
            clock_offset_ms: None,
            disk_used_bytes: 0,
            disk_free_bytes: 0,
            memory_bytes: 0,
        };
        let level = |format| check_versions(&[(NodeId(1), &new_node)], format).unwrap().level;
        assert_eq!(level(ClusterFormat::NEWEST), Level::Ok);
        assert_eq!(level(ClusterFormat::OLDEST), Level::Warn);
    }

    #[test]
    fn clocks_are_compared_between_nodes() {
        let check = |a, b| check_clocks(&[(a, NodeId(1)), (b, NodeId(2))].into()).unwrap();
        assert_eq!(check(9000, 9500).level, Level::Ok);
        assert_eq!(check(300, -300).message, "node 1 is 600 ms ahead of node 2: run NTP");
    }

    #[test]
    fn free_space_is_rated_against_data_size() {
        let level = |free, used| check_free_space("node 1", free, used).level;
        assert_eq!(level(100 << 20, 0), Level::Bad);
        assert_eq!(level(10 << 30, 100 << 30), Level::Warn);
        assert_eq!(level(10 << 30, 10 << 30), Level::Ok);
    }
}
