//! Checks of regions: policies that do not hold, and drains that wait for an allowed node.

use std::collections::BTreeMap;

use atoll_base::NodeId;
use atoll_client_lite::ClusterStatus;
use atoll_cluster::Catalog;
use atoll_cluster::placement::Placement;
use atoll_controller::balance::waiting_drains;
use atoll_text::finding::{Finding, Level};

const CHECK: &str = "regions";

/// Finds nothing in a cluster without regions.
pub(super) fn check(status: &ClusterStatus, catalog: &Catalog) -> Vec<Finding> {
    if catalog.balance().regions().next().is_none() {
        return Vec::new();
    }
    let (mut findings, mut policies) = (Vec::new(), 0);
    for node in catalog.nodes().filter(|it| catalog.balance().region(it.id).is_none()) {
        let text = format!("node {} has no region: start it with --region", node.id);
        findings.push(Finding::warn(CHECK, text));
    }
    for keyspace in catalog.keyspaces().filter(|it| catalog.owner(it.id) == it.id) {
        let Placement { policy, problems, .. } = Placement::of(catalog, keyspace.id);
        policies += usize::from(!policy.is_empty());
        findings.extend(problems.iter().map(|problem| Finding {
            level: if problem.is_outside { Level::Bad } else { Level::Warn },
            check: CHECK,
            message: format!("{} ({policy}): {problem}; see atoll cluster moves", keyspace.name),
            keyspace: Some(keyspace.name.clone()),
        }));
    }
    let up = status.nodes.iter().filter(|it| it.replicas.is_ok()).map(|it| it.node.id);
    let mut waiting = BTreeMap::<(NodeId, &str), usize>::new();
    for (node, shard) in waiting_drains(catalog, &up.collect::<Vec<_>>()) {
        let keyspace = catalog.live_shard(shard).map(|it| catalog.owner(it.keyspace));
        let name = keyspace.and_then(|id| catalog.keyspace_name(id)).unwrap_or_default();
        *waiting.entry((node, name)).or_default() += 1;
    }
    findings.extend(waiting.into_iter().map(|((node, name), shards)| {
        let text = format!(
            "the drain of node {node} waits: the policy of {name} allows no other node for \
             {shards} of its shards; add one, or run atoll keyspace place"
        );
        Finding::warn(CHECK, text).about(name)
    }));
    if findings.is_empty() {
        findings.push(Finding::ok(CHECK, format!("the policies of {policies} keyspaces hold")));
    }
    findings
}
