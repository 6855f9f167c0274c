//! The HTTP port of a node: its status routes, and metrics that follow what the node does.

use std::time::Duration;

use atoll_client::KeyspaceSpec;
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;

use crate::harness::{Cluster, eventually, http_get};

const LONG: Duration = Duration::from_secs(60);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn http_reports_status_despite_idle_connections() {
    let cluster = Cluster::start(1, &[]).await;
    let client = cluster.client(LONG).await;
    let mut idle = Vec::new();
    for i in 0..200 {
        let mut stream = TcpStream::connect(cluster.client_address(1)).await.unwrap();
        if i % 2 == 0 {
            stream.write_all(b"GET / HTTP/1.1\r\n\r\n").await.unwrap();
        }
        idle.push(stream);
    }
    client.keyspace("default").put("k", "v").await.unwrap();
    for (path, wanted) in [
        ("/health", "\"status\":\"ok\""),
        ("/ready", "\"ready\":true"),
        ("/version", env!("CARGO_PKG_VERSION")),
        ("/metrics", "atoll_stage_log_write_seconds_count"),
        ("/metrics", "\natoll_process_memory_bytes "),
        ("/metrics", "\natoll_link_messages_sent_total "),
    ] {
        let text = body(&cluster, 1, path);
        assert!(text.contains(wanted), "{path}: {text}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_put_moves_the_histogram_of_every_stage() {
    let cluster = Cluster::start(3, &[]).await;
    let keyspace = cluster.client(LONG).await.keyspace("default");
    keyspace.put("k", "0").await.unwrap();
    let observations = |stage: &str| -> u64 {
        let name = format!("atoll_stage_{stage}_seconds_count");
        cluster.all().map(|node| value(&cluster, node, &name)).sum()
    };
    let stages = ["queue", "log_write", "fsync", "replicate", "apply", "reply"];
    let before = stages.map(observations);
    for i in 0..20 {
        keyspace.put("k", format!("{i}")).await.unwrap();
    }
    for (stage, before) in stages.into_iter().zip(before) {
        // The puts are sequential, so each is its own batch in every stage.
        eventually(&format!("20 puts are observed in the stage {stage}"), LONG, async || {
            let added = observations(stage) - before;
            if added >= 20 { Ok(()) } else { Err(format!("{added} observations")) }
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn election_counters_outlive_their_shards() {
    const WON: &str = "atoll_raft_elections_won_total";
    let cluster = Cluster::start(1, &[]).await;
    let client = cluster.client(LONG).await;
    client.keyspace("default").put("k", "v").await.unwrap();
    wait_until_leading(&cluster, 2).await;
    let before = value(&cluster, 1, WON);
    assert!(before >= 2, "two shards are led, {before} elections were won");
    let spec = KeyspaceSpec { shards: Some(5), ..KeyspaceSpec::new("many") };
    client.create_keyspace(&spec).await.unwrap();
    wait_until_leading(&cluster, 7).await;
    let after = value(&cluster, 1, WON);
    assert!(after >= before + 5, "five more shards are led: {before} elections, then {after}");
    client.drop_keyspace("many").await.unwrap();
    wait_until_leading(&cluster, 2).await;
    let last = value(&cluster, 1, WON);
    assert!(last >= after, "{WON} went back from {after} to {last}");
    let text = body(&cluster, 1, "/metrics");
    for line in [
        "# HELP atoll_raft_elections_won Elections won",
        "# TYPE atoll_raft_elections_won counter",
        "# TYPE atoll_raft_log_corruptions counter",
        "atoll_raft_log_corruptions_total 0",
    ] {
        assert!(text.lines().any(|l| l == line), "{line}: {text}");
    }
}

async fn wait_until_leading(cluster: &Cluster, shards: u64) {
    eventually(&format!("node 1 leads {shards} shards"), LONG, async || {
        let leading = value(cluster, 1, "atoll_leader_replicas");
        if leading == shards { Ok(()) } else { Err(format!("it leads {leading}")) }
    })
    .await;
}

/// The value of a metric without labels.
fn value(cluster: &Cluster, node: usize, name: &str) -> u64 {
    let text = body(cluster, node, "/metrics");
    let line = text.lines().find_map(|l| l.strip_prefix(&format!("{name} ")));
    line.unwrap_or_else(|| panic!("{name} is missing: {text}")).trim().parse().expect("a count")
}

fn body(cluster: &Cluster, node: usize, path: &str) -> String {
    http_get(&cluster.http_address(node), path).expect("the node answers").1
}
