//! Checks of the shards: whether each serves now, has its replicas, and survives the next failure.

use std::collections::{BTreeMap, BTreeSet};

use atoll_base::{InSyncRecord, NodeId, Role, ShardId};
use atoll_client_lite::ClusterStatus;
use atoll_cluster::descriptor::votes;
use atoll_cluster::report::WAITING_FOR_DAMAGED_DATA;
use atoll_cluster::usage::ClusterUsage;
use atoll_cluster::{Catalog, Descriptor, Protocol, ReplicaStatus, ReportedState};
use atoll_text::finding::{Finding, Level};

use super::links::Links;
use super::list::list;

const LAG_MAX: u64 = ClusterStatus::LAG_MAX;

/// A check, its text, and the keyspace that the text names.
type Problem<'a> = (&'static str, String, Option<&'a str>);

/// Reports each problem once, with the shards that have it.
pub(super) fn check(
    status: &ClusterStatus,
    catalog: &Catalog,
    links: &Links,
    usage: &ClusterUsage,
) -> Vec<Finding> {
    let mut replicas = BTreeMap::<_, Vec<_>>::new();
    for replica in status.nodes.iter().flat_map(|node| node.replicas.iter().flatten()) {
        replicas.entry(replica.shard).or_default().push(replica);
    }
    let mut problems = BTreeMap::<Problem<'_>, (Level, Vec<ShardId>)>::new();
    let mut count = 0;
    for shard in catalog.keyspaces().flat_map(|it| catalog.shards_in(it.id, b"", None)) {
        count += 1;
        let replicas = replicas.remove(&shard.shard).unwrap_or_default();
        let keyspace = catalog.keyspace_name(shard.keyspace).unwrap_or("unknown");
        if let Some(text) = check_only_copy(keyspace, &replicas) {
            let owner = catalog.keyspace_name(catalog.owner(shard.keyspace));
            // The other findings would advise to wait, or to start nodes.
            problems
                .entry(("shards", text, owner))
                .or_insert((Level::Bad, Vec::new()))
                .1
                .push(shard.shard);
            continue;
        }
        let min_in_sync = catalog.in_sync(shard.shard).map_or(0, |it| it.min_in_sync as usize);
        let availability = check_availability(shard, &replicas, min_in_sync);
        // With fewer nodes, the check of the nodes has said that no failure is survived.
        let may_survive = status.nodes.len() >= 3 && !matches!(availability, Some((Level::Bad, _)));
        let risk = may_survive.then(|| check_next_failure(shard, catalog, &replicas, links));
        let found = availability.into_iter().chain(check_replicas(&replicas, usage));
        let found = found.chain(check_copies(shard, catalog)).map(|it| ("shards", it));
        // One replica may be intended, so the alerts leave its check out.
        let is_single = catalog.replicas_wanted(shard.keyspace) == Some(1);
        let name = if is_single { "unreplicated" } else { "redundancy" };
        for (check, (level, text)) in found.chain(risk.flatten().map(|it| (name, it))) {
            problems.entry((check, text, None)).or_insert((level, Vec::new())).1.push(shard.shard);
        }
    }
    let mut findings = Vec::new();
    if problems.is_empty() {
        findings.push(Finding::ok("shards", format!("all {count} are available and replicated")));
    }
    for ((check, text, keyspace), (level, shards)) in problems.into_iter().rev() {
        let message = with_shards(&text, shards);
        findings.push(Finding { level, check, message, keyspace: keyspace.map(str::to_owned) });
    }
    findings
}

/// Names the shards in the order of their ids. The catalog lists them by keyspace and key.
fn with_shards(text: &str, mut shards: Vec<ShardId>) -> String {
    shards.sort_unstable();
    format!("{text} (shard {})", list(&shards, " "))
}

fn check_only_copy(keyspace: &str, replicas: &[&ReplicaStatus]) -> Option<String> {
    let node = replicas.iter().find(|it| it.waits_for == WAITING_FOR_DAMAGED_DATA)?.node;
    Some(format!(
        "keyspace {keyspace} is damaged on node {node}, and has no other copy: if a restart does \
         not help, save it with atoll backup create --from-data, then drop and restore it"
    ))
}

fn check_availability(
    shard: &Descriptor,
    replicas: &[&ReplicaStatus],
    min_in_sync: usize,
) -> Option<(Level, String)> {
    let protocol = shard.protocol;
    let total = votes(shard);
    let up = voters(shard).filter(|node| replicas.iter().any(|it| it.node == *node)).count();
    let is_installing =
        |node| replicas.iter().any(|it| it.node == node && it.state() == ReportedState::Installing);
    let installing = voters(shard).filter(|node| is_installing(*node)).count();
    let counts = format!("{up} of {total} replicas are up");
    if up == 0 || (protocol == Protocol::Raft && up <= total / 2) {
        Some((Level::Bad, format!("no quorum, {counts}: start the other nodes")))
    } else if protocol != Protocol::Leaderless && leader(replicas).is_none() {
        Some((Level::Bad, "no leader: start its nodes and check their peer ports".to_owned()))
    } else if replicas.len() < min_in_sync {
        Some((Level::Bad, format!("{counts}, min-in-sync is {min_in_sync}: start the other nodes")))
    } else if protocol == Protocol::Raft && up - installing <= total / 2 {
        Some((Level::Bad, format!("no quorum until a copy has ended, {counts}")))
    } else {
        (up < total).then_some((Level::Warn, counts))
    }
}

fn leader<'a>(replicas: &[&'a ReplicaStatus]) -> Option<&'a ReplicaStatus> {
    replicas.iter().copied().filter(|r| r.state() == ReportedState::Leader).max_by_key(|r| r.term)
}

fn check_replicas(replicas: &[&ReplicaStatus], usage: &ClusterUsage) -> Vec<(Level, String)> {
    let leader = leader(replicas);
    let commit = leader.map(|leader| leader.commit_index.0);
    let is_gaining = |node| usage.catch_ups.get(&node).is_some_and(|it| it.time_left.is_some());
    let check = |replica: &&ReplicaStatus| {
        let lag = commit.unwrap_or(0).saturating_sub(replica.applied_index.0);
        let (level, text) = match replica.state() {
            ReportedState::Quarantined => {
                (Level::Bad, "has a quarantined replica: see its log".to_owned())
            }
            state if state.is_copying() => {
                (Level::Warn, "is copying a replica: wait before you stop a node".to_owned())
            }
            _ if let (Some(leader), None) = (leader, replica.leader) => {
                let leader = leader.node;
                (
                    Level::Bad,
                    format!("does not reach the leader, node {leader}: check their peer ports"),
                )
            }
            _ if lag > LAG_MAX && is_gaining(replica.node) => (
                Level::Bad,
                "is far behind, and catching up: wait before you stop a node".to_owned(),
            ),
            _ if lag > LAG_MAX => {
                (Level::Bad, format!("is {lag} entries behind: check its disk and network"))
            }
            _ => return None,
        };
        Some((level, format!("node {} {text}", replica.node)))
    };
    replicas.iter().filter_map(check).collect()
}

/// Compares the members with the keyspace's goal, and the in-sync replicas with the members.
fn check_copies(shard: &Descriptor, catalog: &Catalog) -> Vec<(Level, String)> {
    let mut problems = Vec::new();
    let voters: Vec<NodeId> = voters(shard).collect();
    let (count, wanted) = (voters.len(), catalog.replicas_wanted(shard.keyspace).unwrap_or(0));
    if count < wanted {
        let nodes = catalog.nodes().count();
        let remedy = if nodes < wanted {
            "add nodes"
        } else {
            "see atoll cluster moves; the balancer must be on, and the shard not pinned"
        };
        problems.push(format!("{count} of the {wanted} wanted replicas exist: {remedy}"));
    }
    if let Some(InSyncRecord { nodes, .. }) = catalog.in_sync(shard.shard) {
        let behind: Vec<_> = voters.iter().filter(|node| !nodes.contains(node)).collect();
        if !behind.is_empty() {
            let (in_sync, behind) = (count - behind.len(), list(&behind, " and "));
            problems.push(format!("{in_sync} of {count} replicas are in sync, not node {behind}"));
        }
    }
    problems.into_iter().map(|text| (Level::Warn, text)).collect()
}

/// Names the nodes without each of which the shard would stop.
fn check_next_failure(
    shard: &Descriptor,
    catalog: &Catalog,
    replicas: &[&ReplicaStatus],
    links: &Links,
) -> Option<(Level, String)> {
    let intact: BTreeSet<NodeId> =
        replicas.iter().filter(|it| it.state().is_intact()).map(|it| it.node).collect();
    let in_sync = catalog.in_sync(shard.shard);
    let is_usable = |node: &NodeId| {
        intact.contains(node) && in_sync.is_none_or(|record| record.nodes.contains(node))
    };
    let usable: Vec<NodeId> = voters(shard).filter(is_usable).collect();
    let needed = in_sync.map_or(votes(shard) / 2 + 1, |it| it.min_in_sync as usize);
    // A leader needs links to enough of the others, which need none among themselves.
    let serves_without = |lost: NodeId| {
        let left = || usable.iter().copied().filter(move |node| *node != lost);
        let mut leaders = left().filter(|node| shard.role_of(*node) == Some(Role::Voter));
        leaders.any(|leader| left().filter(|node| links.joins(leader, *node)).count() >= needed)
    };
    let mut fatal: Vec<_> = usable.iter().filter(|node| !serves_without(**node)).collect();
    fatal.sort();
    let remedy = match catalog.replicas_wanted(shard.keyspace) {
        Some(1) if fatal.len() == 1 => ": run atoll keyspace set-replicas",
        _ => "",
    };
    let what = match shard.protocol {
        // One replica is enough for its other requests.
        Protocol::Leaderless if usable.len() > 1 => {
            if usable.len() < needed {
                return None;
            }
            "reads and writes with --copies quorum"
        }
        _ => "writes",
    };
    let text = format!("the loss of node {} would stop {what}{remedy}", list(&fatal, " or "));
    (!fatal.is_empty()).then_some((Level::Warn, text))
}

fn voters(shard: &Descriptor) -> impl Iterator<Item = NodeId> {
    shard.members.iter().filter(|member| member.role.votes()).map(|member| member.node)
}

#[cfg(test)]
mod tests {
    use atoll_base::LogIndex;

    use super::*;

    #[test]
    fn shards_are_named_in_order() {
        let shards = [2, 10, 1].map(ShardId).to_vec();
        assert_eq!(with_shards("no leader", shards), "no leader (shard 1 2 10)");
    }

    #[test]
    fn keyspace_of_a_stopped_only_copy_is_named() {
        let mut replica = ReplicaStatus { state: "rebuilding", ..Default::default() };
        assert_eq!(check_only_copy("photos", &[&replica]), None);
        replica.waits_for = WAITING_FOR_DAMAGED_DATA.to_owned();
        assert!(check_only_copy("photos", &[&replica]).unwrap().starts_with("keyspace photos "));
    }

    #[test]
    fn quorum_that_needs_a_replica_without_its_snapshot_is_bad() {
        let shard = Catalog::system_descriptor(&[1, 2, 3].map(NodeId));
        let replica =
            |node, state| ReplicaStatus { node: NodeId(node), state, ..Default::default() };
        let level = |state| {
            check_availability(&shard, &[&replica(1, "leader"), &replica(3, state)], 1).unwrap().0
        };
        assert_eq!(["follower", "installing"].map(level), [Level::Warn, Level::Bad]);
    }

    #[test]
    fn shard_below_min_in_sync_is_bad() {
        let mut shard = Catalog::system_descriptor(&[NodeId(1), NodeId(2)]);
        shard.protocol = Protocol::PrimaryBackup;
        let primary = ReplicaStatus { node: NodeId(1), state: "leader", ..Default::default() };
        let level = |min| check_availability(&shard, &[&primary], min).map(|it| it.0);
        assert_eq!([level(1), level(2)], [Some(Level::Warn), Some(Level::Bad)]);
    }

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
        let replicas = [
            &replica(1, "leader", 5000),
            &replica(2, "follower", 4000),
            &replica(3, "follower", 3999),
            &replica(4, "quarantined", 5000),
        ];
        let mut usage = ClusterUsage::default();
        let problems = check_replicas(&replicas, &usage);
        let expected = [
            "node 3 is 1001 entries behind: check its disk and network",
            "node 4 has a quarantined replica: see its log",
        ];
        assert_eq!(problems, expected.map(|text| (Level::Bad, text.to_owned())));
        usage.catch_ups.entry(NodeId(3)).or_default().time_left = Some(Default::default());
        assert!(check_replicas(&replicas, &usage)[0].1.contains("catching up"));
    }
}
