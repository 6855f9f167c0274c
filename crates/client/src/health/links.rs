//! Checks of the links between nodes, and of what each node says of its own readiness.

use std::collections::{BTreeMap, BTreeSet};

use atoll_base::NodeId;
use atoll_cluster::Catalog;
use atoll_cluster::request::NodeHealth;
use atoll_text::finding::Finding;

use super::list::list;

/// From this backlog on, a lane admits 32 MiB a second or less.
const BACKLOG_PERCENT_WARNED: u32 = 25;

/// The reports of the nodes that responded.
pub(super) struct Links(pub(super) BTreeMap<NodeId, NodeHealth>);

impl Links {
    /// False if one of the two nodes reports that it does not reach the other.
    pub(super) fn joins(&self, a: NodeId, b: NodeId) -> bool {
        let reaches = |from, to| self.0.get(&from).is_none_or(|it| it.reached.contains(&to));
        a == b || reaches(a, b) && reaches(b, a)
    }

    /// Whether any node reports that it reaches this one.
    fn is_reached(&self, node: NodeId) -> bool {
        self.0.values().any(|report| report.reached.contains(&node))
    }

    /// Names broken links between nodes that run. A node that is down has its own finding.
    pub(super) fn check(&self, catalog: &Catalog) -> Vec<Finding> {
        let is_running = |node: &NodeId| self.0.contains_key(node) || self.is_reached(*node);
        let running: Vec<NodeId> = catalog.nodes().map(|it| it.id).filter(is_running).collect();
        let unreached = |a: NodeId| running.iter().copied().filter(move |b| !self.joins(a, *b));
        let is_alone =
            |node: NodeId| running.len() > 2 && unreached(node).count() + 1 == running.len();
        let mut findings = Vec::new();
        for &node in &running {
            let address = catalog.node(node).map_or("", |it| &it.peer_address);
            // Each link is named once, at its lower end.
            let others: Vec<_> =
                unreached(node).filter(|it| *it > node && !is_alone(*it)).collect();
            let text = match is_alone(node) {
                true => format!("node {node} reaches no other node: check its peer port {address}"),
                false if others.is_empty() => continue,
                false => format!(
                    "the link between node {node} and node {} is down: check their peer ports",
                    list(&others, ", ")
                ),
            };
            findings.push(Finding::bad("links", text));
        }
        if findings.is_empty() && self.0.len() > 1 {
            let text = format!("the {} running nodes reach each other", running.len());
            findings.push(Finding::ok("links", text));
        }
        findings
    }

    /// Names the nodes that run, but are not ready, or have a slow disk or a lagging engine.
    pub(super) fn check_faults(&self) -> Vec<Finding> {
        let mut findings = Vec::new();
        for (node, report) in &self.0 {
            if let Some(why) = &report.not_ready {
                findings.push(Finding::bad("ready", format!("node {node} is not ready: {why}")));
            } else if let Some(disk) = &report.hanging_disk {
                let text =
                    format!("node {node} stays ready, as no node has a quicker disk: {disk}");
                findings.push(Finding::bad("syncs", text));
            }
            if !report.only_in_bootstrap.is_empty() {
                let text = format!(
                    "the setting bootstrap of node {node} lists node {}, which is not in this \
                     cluster. The list counts only when a cluster is founded: start a new node with \
                     --join, and take a removed one off the list",
                    list(&report.only_in_bootstrap, ", ")
                );
                findings.push(Finding::warn("bootstrap", text));
            }
            if let Some(disk) = &report.slow_disk {
                findings.push(Finding::warn("syncs", format!("node {node} gives way: {disk}")));
            }
            if let percent @ BACKLOG_PERCENT_WARNED.. = report.backlog_percent {
                let text = format!(
                    "the engine of node {node} has a backlog of {percent}%: its flushes or \
                     compactions lag, so heavy writers to its shards are slowed down"
                );
                findings.push(Finding::warn("backlog", text));
            }
        }
        // Such a node can't say so to a new client.
        let full = self.0.values().flat_map(|report| &report.out_of_connections);
        for node in full.filter(|node| !self.0.contains_key(node)).collect::<BTreeSet<_>>() {
            let text = format!(
                "node {node} runs, but accepts no more clients: see connections_max and the limit \
                 of open files"
            );
            findings.push(Finding::bad("ready", text));
        }
        findings
    }
}
