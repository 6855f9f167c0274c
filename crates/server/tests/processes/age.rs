//! What a node stores has a bound, and goes away without further writes.

use std::ops::RangeBounds;
use std::path::Path;
use std::time::Duration;

use atoll_base::Rng;
use atoll_client::Client;

use crate::auth::expect;
use crate::harness::{Cluster, eventually, http_get};

const LONG: Duration = Duration::from_secs(60);

/// Waits until the metric is within `range` on each of `nodes`.
async fn metric(cluster: &Cluster, nodes: &[usize], name: &str, range: impl RangeBounds<u64>) {
    for node in nodes {
        eventually(&format!("{name} of node {node} is as expected"), LONG, async || {
            let (_, text) = http_get(&cluster.http_address(*node), "/metrics")?;
            let value = text.lines().find_map(|it| it.strip_prefix(name)?.trim().parse().ok());
            value.filter(|value| range.contains(value)).ok_or_else(|| format!("{value:?}"))
        })
        .await;
    }
}

/// Overwrites one key with 100 KB that do not compress.
async fn overwrite(client: &Client, times: usize) {
    let mut rng = Rng::new(1);
    for _ in 0..times {
        let value: Vec<u8> = (0..12_500).flat_map(|_| rng.next_u64().to_le_bytes()).collect();
        client.keyspace("default").put("large", value).await.expect("a put");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn compaction_frees_the_disk_of_an_idle_cluster() {
    let mut cluster = Cluster::start(3, &["--lanes=1", "--persist-interval=1s"]).await;
    overwrite(&cluster.client(LONG).await, 100).await;
    metric(&cluster, &[1, 2, 3], "atoll_engine_disk_bytes ", 9 << 20..).await;
    expect(&cluster, "compact", 0, "shard 2 is compacted to revision 101").await;
    metric(&cluster, &[1, 2, 3], "atoll_engine_disk_bytes ", ..2 << 20).await;
    cluster.check_sound();
}

/// Whether a file in the folder or below it has the text. A file may be deleted meanwhile.
fn has_text(path: &Path, text: &str) -> bool {
    match path.read_dir() {
        Ok(entries) => entries.flatten().any(|entry| has_text(&entry.path(), text)),
        Err(_) => std::fs::read(path).is_ok_and(|it| String::from_utf8_lossy(&it).contains(text)),
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn defragmentation_erases_a_deleted_value_from_the_engines() {
    // No four bytes of it occur twice, so compression leaves it as it is.
    const SECRET: &str = "Zq8xW3vK7pLm2Rt9Yb4Nc6Hd";
    let mut cluster = Cluster::start(3, &["--lanes=1"]).await;
    let has_secret = |cluster: &Cluster, node| has_text(&cluster.data(node).join("engine"), SECRET);
    expect(&cluster, "keyspace create cards --split m", 0, "").await;
    expect(&cluster, &format!("put -k cards visa {SECRET}"), 0, "").await;
    expect(&cluster, "compact -k cards --defragment", 0, "node 3 is defragmented").await;
    assert!(cluster.all().all(|node| has_secret(&cluster, node)));

    expect(&cluster, "put -k cards visa erased", 0, "").await;
    expect(&cluster, "delete -k cards visa", 0, "").await;
    expect(&cluster, "compact -k cards --defragment", 0, "node 3 is defragmented").await;
    for node in cluster.all() {
        eventually(&format!("node {node} has removed its old files"), LONG, async || {
            if has_secret(&cluster, node) { Err("a file has the value".to_owned()) } else { Ok(()) }
        })
        .await;
    }
    assert!(cluster.client(LONG).await.describe_keyspace("etcd").await.is_err());

    cluster.kill_node(1);
    let (code, said) = cluster.run(&["compact", "-k", "cards", "--defragment"]).await;
    assert_ne!(code, 0, "{said}");
    assert!(said.contains("node 1 is not defragmented"), "{said}");
    assert!(said.contains("node 3 is defragmented"), "{said}");
    cluster.check_sound();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn limits_of_history_hold_through_split_restart_and_restore() {
    let mut cluster = Cluster::start(1, &["--lanes=1"]).await;
    let client = cluster.client(LONG).await;
    for (line, code, text) in [
        ("keyspace history default", 0, "100000 revisions (default)"),
        ("keyspace history default --unlimited", 0, "none"),
        ("keyspace history default --keep 24h --max-bytes 2MiB", 0, "1d, 2 MiB"),
        ("keyspace history default --keep 24h --default", 2, "cannot be used with"),
        ("keyspace split default --at k", 0, ""),
        ("keyspace create carts --protocol=leaderless --shards=1", 0, ""),
    ] {
        expect(&cluster, line, code, text).await;
    }
    for (arguments, reason) in [
        (["default", "--max-bytes=1"], "minimum of 1MiB"),
        (["carts", "--keep=1h"], "has no history"),
        (["system", "--keep=1h"], "holds the catalog"),
    ] {
        let (code, said) = cluster.run(&[&["keyspace", "history"], &arguments[..]].concat()).await;
        assert!(code != 0 && said.contains(reason), "{arguments:?}: {said}");
    }
    cluster.kill_node(1);
    cluster.start_node(1);
    overwrite(&client, 60).await;
    metric(&cluster, &[1], "atoll_history_bytes ", 1 << 19..=2 << 20).await;
    expect(&cluster, "backup create saved", 0, "").await;
    expect(&cluster, "backup restore saved --replace", 0, "").await;
    let shards = cluster.client(LONG).await.keyspace("default").history().await.unwrap();
    let limits: Vec<_> = shards.iter().map(|(_, history)| history.limits.bytes).collect();
    assert_eq!(limits, [Some(2 << 20); 2]);
    expect(&cluster, "keyspace history default --default -o json", 0, "\"is_default\":true").await;
    cluster.check_sound();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn records_of_dropped_shards_go_once_the_last_node_has_deleted_its_replicas() {
    let mut cluster = Cluster::start(3, &["--lanes=1"]).await;
    let client = cluster.client(LONG).await;
    expect(&cluster, "keyspace create many --shards=130 --split-evenly", 0, "").await;
    client.keyspace("many").put("key", "value").await.unwrap();
    cluster.kill_node(3);
    client.drop_keyspace("many").await.unwrap();
    eventually("two nodes have confirmed the drop", LONG, async || {
        let (_, said) =
            cluster.run(&["scan", "-k", "system", "--prefix", "balance/cleaned/"]).await;
        (said.matches("balance/cleaned/").count() == 2).ok_or(said)
    })
    .await;
    metric(&cluster, &[1, 2], "atoll_catalog_shard_records ", 132..).await;
    cluster.start_node(3);
    metric(&cluster, &[1, 2, 3], "atoll_catalog_shard_records ", ..=2).await;
    metric(&cluster, &[1, 2, 3], "atoll_replicas ", ..=2).await;
    client.keyspace("default").put("key", "value").await.unwrap();
    cluster.check_sound();
}
