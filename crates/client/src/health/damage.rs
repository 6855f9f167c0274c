//! The damaged values and tables that nodes have met.

use std::time::Duration;

use atoll_base::{NodeId, ShardId};
use atoll_client_lite::Client;
use atoll_cluster::scrub::{ScrubRequest, ScrubResponse};
use atoll_cluster::{RequestBody, ResponseBody};
use atoll_text::finding::Finding;

use super::links::Links;

/// The name of these findings.
pub(super) const CHECK: &str = "values";
/// The most values that are named for one node.
const NAMED_MAX: u32 = 20;
const TIMEOUT: Duration = Duration::from_secs(2);

/// These findings name no key, since every user may see them.
pub(super) fn check(links: &Links) -> Vec<Finding> {
    let damaged = links.0.iter().filter(|(_, report)| report.damaged_values > 0);
    let findings = damaged.map(|(node, report)| {
        let text = format!(
            "node {node} has damaged values, {} at least: run atoll cluster check, and write or \
             delete the keys that have no other copy",
            report.damaged_values
        );
        Finding::bad(CHECK, text)
    });
    let tables = links.0.iter().filter_map(|(node, report)| {
        let what = report.damaged_table.as_ref()?;
        let text = format!("node {node} has a damaged table ({what}): run atoll cluster check");
        Some(Finding::bad("data", text))
    });
    findings.chain(tables).collect()
}

/// Names the first damaged values of a node. That needs the role `root`.
pub(super) async fn name(client: &Client, node: NodeId) -> Vec<Finding> {
    let catalog = client.catalog();
    let mut findings = Vec::new();
    for number in 0..NAMED_MAX {
        let request = RequestBody::Scrub(ScrubRequest::DamagedValue(number));
        let response = client.ask_node(node, ShardId::SYSTEM, request, TIMEOUT).await;
        let Ok(ResponseBody::Scrub(ScrubResponse::Damaged(what, keyspace))) = response else {
            break;
        };
        let keyspace = keyspace.and_then(|id| catalog.keyspace_name(id)).unwrap_or("unknown");
        let text = format!("damaged on node {node}, in keyspace {keyspace}: {what}");
        findings.push(Finding::bad(CHECK, text));
    }
    findings
}
