//! No request and no cut-off node stops the others, and the checks of health say what is wrong.

#![allow(clippy::unwrap_used, reason = "a test may panic")]

mod clocks;
mod contention;
mod costly_requests;
mod every_request;
mod generated_requests;
mod half_alive;
mod handles;
mod health;
mod key_queues;
mod reachability;
mod replica_goals;
mod request_samples;
mod turn_work;

use std::time::Duration;

use atoll_client::{Client, ShardId};

use crate::harness::Cluster;
use crate::torture::links::Links;

const LONG: Duration = Duration::from_secs(60);

/// Starts the nodes of a prepared cluster, with a proxy in front of each peer port.
pub(crate) async fn start_behind_proxies(cluster: &mut Cluster) -> Links {
    start_behind(Links::open(&[]).await.unwrap(), cluster).await
}

/// The same with a proxy in front of each client port too. A cut then stops all traffic between two
/// nodes, and clients still reach both.
async fn start_behind_all_proxies(cluster: &mut Cluster) -> Links {
    let mut links = Links::open(&[]).await.unwrap();
    for node in cluster.all() {
        let port = links.add_client_port(node, cluster.client_address(node)).await.unwrap();
        cluster.tell_client_port(node, port);
    }
    start_behind(links, cluster).await
}

async fn start_behind(mut links: Links, cluster: &mut Cluster) -> Links {
    for node in cluster.all() {
        links.add(node, cluster.peer_address(node)).await.unwrap();
    }
    cluster.all().for_each(|node| cluster.tell_peer_port(node, links.port(node)));
    for node in cluster.all() {
        cluster.start_node(node);
        links.started(node, cluster.node(node).id());
    }
    cluster.ready().await;
    links
}

/// Both directions of all links of a node.
pub(crate) fn links_of(cluster: &Cluster, node: usize) -> Vec<(usize, usize)> {
    cluster.all().filter(|it| *it != node).flat_map(|it| [(node, it), (it, node)]).collect()
}

/// Makes a node the leader of the catalog and of all Raft shards.
async fn lead_all(cluster: &Cluster, client: &Client, node: usize) {
    let shards = client.keyspaces().await.unwrap().into_iter().flat_map(|it| it.shards);
    for shard in shards.map(|it| it.shard).chain([ShardId::SYSTEM]) {
        cluster.lead(client, node, shard).await;
    }
}
