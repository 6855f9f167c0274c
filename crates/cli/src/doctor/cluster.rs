//! Checks of a cluster, as a function of the status that its nodes report.

use std::collections::{BTreeMap, BTreeSet};

use atoll_client::{
    ClusterStatus, Descriptor, KeyspaceInfo, NodeId, NodeInfo, Protocol, ReplicaStatus, Role,
};
use atoll_text::finding::{Finding, Level, check_free_space};

/// A replica that is at most this many entries behind its leader counts as caught up.
pub const LAG_MAX: u64 = ClusterStatus::LAG_MAX;
const CLOCK_SPREAD_MAX_MS: u64 = 500;

pub(super) fn check(status: &ClusterStatus, keyspaces: &[KeyspaceInfo]) -> Vec<Finding> {
    let nodes: Vec<_> =
        status.nodes.iter().filter_map(|n| Some((n.node.id, n.facts.as_ref().ok()?))).collect();
    let offsets = nodes.iter().filter_map(|(id, info)| Some((info.clock_offset_ms?, *id)));
    let mut findings = check_nodes(status);
    findings.extend(check_shards(status, keyspaces));
    findings.extend(check_disks(&nodes));
    findings.extend(check_clocks(&offsets.collect()));
    findings.extend(check_versions(&nodes));
    findings
}

fn check_nodes(status: &ClusterStatus) -> Vec<Finding> {
    let down = status.nodes.iter().filter_map(|n| {
        let cause = &n.facts.as_ref().err().or(n.replicas.as_ref().err())?.message;
        let (id, address) = (n.node.id, &n.node.client_address);
        let text =
            format!("node {id} at {address} does not respond ({cause}): start or replace it");
        Some(Finding::bad("nodes", text))
    });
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

/// Reports each problem once, with the shards that have it.
fn check_shards(status: &ClusterStatus, keyspaces: &[KeyspaceInfo]) -> Vec<Finding> {
    let mut replicas = BTreeMap::<_, Vec<_>>::new();
    for replica in status.nodes.iter().flat_map(|node| node.replicas.iter().flatten()) {
        replicas.entry(replica.shard).or_default().push(replica);
    }
    let mut problems = BTreeMap::<String, (Level, Vec<String>)>::new();
    let mut count = 0;
    for info in keyspaces {
        for shard in &info.shards {
            count += 1;
            let replicas = replicas.remove(&shard.shard).unwrap_or_default();
            let availability = check_availability(info.keyspace.protocol, shard, &replicas);
            for (level, text) in availability.into_iter().chain(check_replicas(&replicas)) {
                problems.entry(text).or_insert((level, Vec::new())).1.push(shard.shard.to_string());
            }
        }
    }
    if problems.is_empty() {
        return vec![Finding::ok("shards", format!("all {count} are available and replicated"))];
    }
    let finding = |(text, (level, shards)): (String, (Level, Vec<String>))| {
        let shards = match shards.split_at_checked(8) {
            Some((first, more @ [_, ..])) => format!("{} and {} more", first.join(" "), more.len()),
            _ => shards.join(" "),
        };
        Finding { level, check: "shards", message: format!("{text} (shard {shards})") }
    };
    problems.into_iter().map(finding).collect()
}

fn check_availability(
    protocol: Protocol,
    shard: &Descriptor,
    replicas: &[&ReplicaStatus],
) -> Option<(Level, String)> {
    let members = shard.members.iter().filter(|member| member.role != Role::Learner);
    let total = members.clone().count();
    let up = members.filter(|m| replicas.iter().any(|replica| replica.node == m.node)).count();
    let counts = format!("{up} of {total} replicas are up");
    if up == 0 || (protocol == Protocol::Raft && up <= total / 2) {
        Some((Level::Bad, format!("no quorum, {counts}: start the other nodes")))
    } else if protocol != Protocol::Leaderless && leader(replicas).is_none() {
        Some((Level::Bad, "no leader: start its nodes and check their peer ports".to_owned()))
    } else {
        (up < total).then_some((Level::Warn, counts))
    }
}

fn leader<'a>(replicas: &[&'a ReplicaStatus]) -> Option<&'a ReplicaStatus> {
    replicas.iter().copied().filter(|r| r.state == "leader").max_by_key(|r| r.term)
}

fn check_replicas(replicas: &[&ReplicaStatus]) -> Vec<(Level, String)> {
    let commit = leader(replicas).map(|leader| leader.commit_index.0);
    let check = |replica: &&ReplicaStatus| {
        let lag = commit.unwrap_or(0).saturating_sub(replica.applied_index.0);
        let (level, text) = match replica.state {
            "quarantined" => (Level::Bad, "has a quarantined replica: see its log".to_owned()),
            "joining" | "rebuilding" | "installing" => {
                (Level::Warn, "is copying a replica: wait before you stop a node".to_owned())
            }
            _ if commit.is_some() && replica.leader.is_none() => {
                (Level::Bad, "does not reach the leader: check its peer port".to_owned())
            }
            _ if lag > LAG_MAX => {
                (Level::Bad, format!("is {lag} entries behind: check its disk and network"))
            }
            _ => return None,
        };
        Some((level, format!("node {} {text}", replica.node)))
    };
    replicas.iter().filter_map(check).collect()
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

fn check_versions(nodes: &[(NodeId, &NodeInfo)]) -> Option<Finding> {
    let (first, info) = nodes.first()?;
    let build = |info: &NodeInfo| format!("{} (up to format {})", info.version, info.format_max);
    if let Some((id, other)) = nodes.iter().find(|(_, other)| build(other) != build(info)) {
        let (one, other) = (build(info), build(other));
        let text = format!("node {first} runs {one}, node {id} {other}: finish the upgrade");
        return Some(Finding::warn("versions", text));
    }
    let text = format!("{}, format {}", info.version, info.format);
    Some(match info.format < info.format_max {
        true => Finding::warn("versions", format!("{text}: run atoll cluster upgrade")),
        false => Finding::ok("versions", text),
    })
}

#[cfg(test)]
mod tests {
    use atoll_base::LogIndex;

    use super::*;

    #[test]
    fn lagging_and_quarantined_replicas_are_bad() {
        let replica = |node, state, index| ReplicaStatus {
            node: NodeId(node),
            state,
            leader: Some(NodeId(1)),
            commit_index: LogIndex(index),
            applied_index: LogIndex(index),
            ..ReplicaStatus::default()
        };
        let problems = check_replicas(&[
            &replica(1, "leader", 5000),
            &replica(2, "follower", 4000),
            &replica(3, "follower", 3999),
            &replica(4, "quarantined", 5000),
        ]);
        let expected = [
            "node 3 is 1001 entries behind: check its disk and network",
            "node 4 has a quarantined replica: see its log",
        ];
        assert_eq!(problems, expected.map(|text| (Level::Bad, text.to_owned())));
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
