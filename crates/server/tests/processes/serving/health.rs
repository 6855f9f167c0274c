//! `doctor`, the console, `/ready` and the metrics behind the alerts name the same problems.

use super::{LONG, lead_all, links_of, start_behind_proxies};
use crate::console::api::sample;
use crate::doctor::expect;
use crate::harness::{Cluster, done, eventually, http_get};

/// Waits until a route of a node returns this status and all these texts.
pub(super) async fn expect_route(
    cluster: &Cluster,
    (node, route): (usize, &str),
    status: u16,
    texts: &[&str],
) {
    eventually(&format!("{route} of node {node} has {texts:?}"), LONG, async || {
        let (code, body) = http_get(&cluster.http_address(node), route)?;
        let has_all = code == status && texts.iter().all(|text| body.contains(text));
        if has_all { Ok(()) } else { Err(format!("{code}: {body}")) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn broken_link_and_lone_node_are_named_everywhere() {
    let mut cluster = Cluster::prepare(3, &["--lanes=1"]);
    let links = start_behind_proxies(&mut cluster).await;
    lead_all(&cluster, &cluster.client(LONG).await, 1).await;
    done(&cluster, &["keyspace", "create", "carts", "--protocol=leaderless", "--shards=1"]).await;
    expect(&cluster, &[], &["ok    links: the 3 running nodes reach each other", "ok    shards"])
        .await;

    // The leader still reaches everyone, so no shard notices.
    links.cut(&vec![(2, 3)]);
    let broken = "the link between node 2 and node 3 is down";
    expect(&cluster, &[], &[broken, "warn  redundancy: the loss of node 1 would stop writes"])
        .await;
    expect(&cluster, &[], &["node 1 would stop reads and writes with --copies quorum"]).await;
    eventually("the console names the link", LONG, async || {
        let problems = sample(&cluster.http_address(3)).await["problems"].to_string();
        if problems.contains(broken) { Ok(()) } else { Err(problems) }
    })
    .await;
    expect_route(&cluster, (2, "/metrics"), 200, &["atoll_peer_up{peer=\"3\"} 0"]).await;
    let problem = "atoll_health_problems{check=\"links\",level=\"bad\"} 1";
    expect_route(&cluster, (1, "/metrics"), 200, &[problem]).await;
    links.mend(&vec![(2, 3)]);

    links.cut(&links_of(&cluster, 3));
    expect(&cluster, &[], &["links: node 3 reaches no other node", "node 3 is not ready"]).await;
    expect_route(&cluster, (3, "/ready"), 503, &[]).await;
    expect_route(&cluster, (3, "/metrics"), 200, &["\natoll_ready 0\n"]).await;
    expect_route(&cluster, (2, "/ready"), 200, &[]).await;
    links.mend(&links_of(&cluster, 3));
    expect(&cluster, &[], &["ok    links", "ok    shards"]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn missing_copies_are_named() {
    let mut cluster = Cluster::prepare(3, &["--lanes=1"]);
    let links = start_behind_proxies(&mut cluster).await;
    let create = "keyspace create orders --protocol=primary-backup --replicas=3 --shards=1";
    done(&cluster, &create.split(' ').collect::<Vec<_>>()).await;
    done(&cluster, &["keyspace", "create", "single", "--replicas=1"]).await;
    expect(&cluster, &[], &["would stop writes: run atoll keyspace set-replicas"]).await;

    links.cut(&links_of(&cluster, 3));
    cluster.client(LONG).await.keyspace("orders").put("17", "paid").await.unwrap();
    expect(&cluster, &[], &[" of 3 replicas are in sync, not node "]).await;
}
