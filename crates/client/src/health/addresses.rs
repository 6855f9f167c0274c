//! Checks where the addresses of the cluster lead, from this client and from the nodes.

use std::time::Duration;

use atoll_base::NodeId;
use atoll_client_lite::{Client, ClusterStatus};
use atoll_text::finding::Finding;
use atoll_transport::resolve::resolve;
use futures_util::future::join_all;

use super::STATUS_TIMEOUT;
use super::list::list;

/// Each node tries so many of the nodes after it, so that a large cluster is not flooded.
const TARGETS_MAX: usize = 4;
/// A node may need this long to look a name up, to give up the connection, and to say why.
const RELAY_TIMEOUT: Duration = Duration::from_secs(10);

/// Looks up the names of all nodes, so that a slow name server does not make them look silent.
pub async fn look_up_nodes(client: &Client) {
    let nodes = client.known_nodes();
    let lookups = join_all(nodes.iter().map(|node| resolve(&node.client_address)));
    let _ = tokio::time::timeout(RELAY_TIMEOUT, lookups).await;
}

/// Names the endpoints at which a node of another cluster responds.
pub(super) async fn check_endpoints(client: &Client) -> Vec<Finding> {
    let Some(links) = client.remote_links() else { return Vec::new() };
    let check = async |address: String| {
        let is_foreign =
            tokio::time::timeout(STATUS_TIMEOUT, links.leads_to_other_cluster(&address));
        let text = format!(
            "{address} belongs to another cluster, so a client of these endpoints uses whichever it \
             meets first. Nodes that began with different bootstrap lists are different clusters: \
             keep one, and give the other nodes new data folders and --join"
        );
        (is_foreign.await == Ok(true)).then(|| Finding::bad("endpoints", text))
    };
    join_all(client.endpoints().into_iter().map(check)).await.into_iter().flatten().collect()
}

/// Names the running nodes that can't reach others as a client. Such a node can't pass calls on.
pub(super) async fn check_nodes(client: &Client, status: &ClusterStatus) -> Vec<Finding> {
    let Some(links) = client.remote_links() else { return Vec::new() };
    let running = status.nodes.iter().filter(|it| it.facts.is_ok() && it.replicas.is_ok());
    let running = Vec::from_iter(running.map(|it| &it.node));
    let check = async |place: usize| {
        let others = running[place + 1..].iter().chain(&running[..place]);
        let targets = Vec::from_iter(others.take(TARGETS_MAX).map(|it| it.id));
        let node = running[place];
        let unreached = links.unreached_from(&node.client_address, &targets, RELAY_TIMEOUT).await;
        let ids: Vec<NodeId> = unreached.iter().map(|(id, _)| *id).collect();
        let text = format!(
            "node {} can't reach node {} as a client, so calls through it may fail: {}",
            node.id,
            list(&ids, ", "),
            unreached.first()?.1
        );
        Some(Finding::bad("links", text))
    };
    join_all((0..running.len()).map(check)).await.into_iter().flatten().collect()
}
