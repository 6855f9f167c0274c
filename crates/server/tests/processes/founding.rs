//! Clusters with the same bootstrap list stay apart, and incomplete data folders don't vote.

use std::time::Duration;

use atoll_client::Keys;

use crate::harness::{Cluster, done, eventually};
use crate::upgrade::{OLD_DATA, unpack};

const LONG: Duration = Duration::from_secs(60);

async fn expect_refusal(cluster: &mut Cluster, node: usize, text: &str) {
    cluster.start_node(node);
    assert_eq!(cluster.node(node).exit_code(LONG).await, 1);
    let said = cluster.node(node).said();
    assert!(said.contains(text), "{said}");
    cluster.kill_node(node);
}

async fn keys(cluster: &Cluster) -> Vec<atoll_client::Bytes> {
    let keyspace = cluster.client(LONG).await.keyspace("default");
    keyspace
        .scan(Keys::all())
        .collect()
        .await
        .expect("a scan")
        .into_iter()
        .map(|kv| kv.key)
        .collect()
}

/// Replaces the folder of a node with the one that the test has set aside.
fn put_folder_back(cluster: &Cluster, node: usize) {
    std::fs::remove_dir_all(cluster.data(node)).expect("the folder");
    std::fs::rename(cluster.data(node + 10), cluster.data(node)).expect("the earlier folder");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn survivor_stays_out_of_a_new_cluster() {
    let mut cluster = Cluster::start(3, &[]).await;
    done(&cluster, &["put", "old", "1"]).await;
    cluster.all().for_each(|node| cluster.kill_node(node));
    for node in cluster.all() {
        std::fs::rename(cluster.data(node), cluster.data(node + 10)).unwrap();
        cluster.start_node(node);
    }
    cluster.ready().await;
    for _ in 0..5 {
        done(&cluster, &["put", "new", "1"]).await;
    }
    cluster.kill_node(1);
    put_folder_back(&cluster, 1);
    expect_refusal(&mut cluster, 1, "another cluster runs at the addresses of nodes 2, 3").await;
    assert_eq!(keys(&cluster).await, ["new"]);

    [2, 3].into_iter().for_each(|node| cluster.kill_node(node));
    put_folder_back(&cluster, 2);
    [1, 2].into_iter().for_each(|node| cluster.start_node(node));
    cluster.ready().await;
    expect_refusal(&mut cluster, 3, "another cluster runs at the addresses of nodes 1, 2").await;
    cluster.lead(&cluster.client(LONG).await, 1, atoll_client::ShardId(2)).await;
    assert_eq!(keys(&cluster).await, ["old"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn founders_that_stop_before_their_first_vote_go_on() {
    let mut cluster = Cluster::prepare(3, &["--election-timeout=60s"]);
    cluster.start_all();
    eventually("all have stored their identity", LONG, async || {
        let is_stored = cluster.all().all(|node| cluster.data(node).join("IDENTITY").exists());
        is_stored.ok_or_else(String::new)
    })
    .await;
    for node in cluster.all() {
        cluster.stop_node(node).await;
        let mut args = cluster.args(node);
        args.retain(|it| !it.starts_with("--election-timeout"));
        cluster.start_node_with(node, env!("CARGO_BIN_EXE_atoll").as_ref(), &args);
    }
    cluster.ready().await;
    for node in cluster.all() {
        assert!(!cluster.node(node).said().contains("log are missing"));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn folder_without_its_log_or_identity_is_refused() {
    let mut cluster = Cluster::start(3, &[]).await;
    done(&cluster, &["cluster", "upgrade"]).await;
    cluster.all().for_each(|node| cluster.kill_node(node));
    for part in ["log", "engine"] {
        std::fs::remove_dir_all(cluster.data(2).join(part)).unwrap();
    }
    expect_refusal(&mut cluster, 2, "is missing, and this node has run before").await;
    std::fs::remove_file(cluster.data(3).join("IDENTITY")).unwrap();
    expect_refusal(&mut cluster, 3, "has replicas but no IDENTITY file").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn survivor_of_format_2_stays_out_of_a_new_cluster() {
    let mut cluster = Cluster::prepare(3, OLD_DATA);
    unpack("format-2-killed", cluster.folder());
    for node in cluster.all() {
        std::fs::rename(cluster.data(node), cluster.data(node + 10)).unwrap();
        cluster.start_node(node);
    }
    cluster.ready().await;
    cluster.kill_node(1);
    put_folder_back(&cluster, 1);
    // As if both clusters had the same ports.
    let path = cluster.data(1).join("IDENTITY");
    let [old, new] = [1, 2].map(|node| identity(&cluster, node, "cluster"));
    std::fs::write(&path, std::fs::read_to_string(&path).unwrap().replace(&old, &new)).unwrap();
    expect_refusal(&mut cluster, 1, "has data from before format 3, and another cluster").await;
    assert!(keys(&cluster).await.is_empty());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn upgrade_gives_every_node_the_founding_id() {
    let mut cluster = Cluster::prepare(3, OLD_DATA);
    unpack("format-2-killed", cluster.folder());
    cluster.start_all();
    cluster.ready().await;
    let client = cluster.client(LONG).await;
    let id = eventually("all nodes confirm the id", LONG, async || {
        client.upgrade_cluster().await.map_err(|failure| failure.message)?;
        let catalog = client.catalog();
        let is_confirmed = |id| catalog.nodes().all(|node| node.founding() == id);
        catalog.founding().filter(|id| id.is_id() && is_confirmed(*id)).ok_or_else(String::new)
    })
    .await;
    cluster.join_node(&client).await;
    for node in cluster.all() {
        assert_eq!(identity(&cluster, node, "founding"), format!("{:016x}", id.0));
    }
    cluster.check_sound();
}

fn identity(cluster: &Cluster, node: usize, field: &str) -> String {
    let text = std::fs::read_to_string(cluster.data(node).join("IDENTITY")).expect("the file");
    text.lines().find_map(|line| line.strip_prefix(field)).expect("the field").trim().to_owned()
}
