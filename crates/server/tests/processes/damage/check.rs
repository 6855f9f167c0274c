//! `atoll cluster check` and the scrub.

use std::ops::Bound::Unbounded;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use atoll_client::{CheckOutcome, Client, Copies, Descriptor, Options};
use atoll_storage::{Direction, Engine, LsmEngine, LsmOptions, Tree, WriteBatch};
use atoll_transport::stub::v1::admin_client::AdminClient;
use atoll_wire::v1::CheckClusterRequest;
use tokio::task::JoinSet;

use crate::damage::{flip, places};
use crate::harness::{Cluster, Signal, done, eventually, http_get};

const LONG: Duration = Duration::from_secs(90);
const PROTOCOLS: [&str; 3] = ["raft", "primary-backup", "leaderless"];

/// Three nodes with one keyspace per protocol, and logs too short to repair from.
async fn start(settings: &[&str]) -> (Cluster, Client) {
    let short_logs = ["--persist-interval=500ms", "--log-keep-entries=0"];
    let cluster = Cluster::start(3, &[&short_logs, settings].concat()).await;
    // A check reports a node that it can't connect to in time, so that time must suit a busy machine.
    let options = Options { timeout: LONG, connect_timeout: LONG, ..Options::default() };
    let addresses = cluster.all().map(|node| cluster.client_address(node));
    let client = Client::builder().addresses(addresses).options(options).connect().await;
    let client = client.expect("the cluster is there");
    done(&cluster, &["cluster", "balance", "off"]).await;
    for protocol in PROTOCOLS {
        create(&cluster, protocol, protocol, "3").await;
    }
    (cluster, client)
}

async fn create(cluster: &Cluster, name: &str, protocol: &str, replicas: &str) {
    let flags = ["--protocol", protocol, "--replicas", replicas, "--shards=1"];
    done(cluster, &[&["keyspace", "create", name], &flags[..]].concat()).await;
    done(cluster, &["put", "-k", name, "key", &format!("value-of-{name}")]).await;
}

async fn shard_of(client: &Client, name: &str) -> Descriptor {
    client.describe_keyspace(name).await.expect("the keyspace").shards.remove(0)
}

async fn assert_intact(client: &Client, names: &[&str]) {
    assert_eq!(client.check_cluster().no_repair().run().await.expect("a report").findings, []);
    for name in names {
        let found = client.keyspace(name).get("key").await.expect("a get").expect("the key");
        assert_eq!(found.value, format!("value-of-{name}"));
    }
}

/// Changes a value in each keyspace, with valid checksums: as bad memory or a bug would.
async fn alter(cluster: &mut Cluster, client: &Client, node: usize, names: &[&str]) {
    cluster.send(node, Signal::Terminate);
    cluster.node(node).exit_code(LONG).await;
    cluster.kill_node(node);
    let engine = LsmEngine::open(&cluster.data(node).join("engine"), LsmOptions::default());
    let (engine, mut batch) = (engine.expect("an engine"), WriteBatch::new());
    for name in names {
        let (tree, view) = (Tree::Current(shard_of(client, name).await.keyspace), engine.view());
        let first = view.scan(tree, (Unbounded, Unbounded), Direction::Forward).next();
        let (key, value) = first.expect("a key").expect("a read");
        batch.put(tree, key, [&value[..value.len() - 1], b"!"].concat());
    }
    engine.write(batch).and_then(|()| engine.persist()).expect("a write");
    drop(engine);
    cluster.start_node(node);
    cluster.node_ready(node).await;
}

/// Flips a bit of the keyspace's value in a table of a running node. The block is cached first, so
/// that no read meets the damage and stops the node.
async fn flip_value(cluster: &Cluster, node: usize, name: &str) {
    let tables = cluster.data(node).join("engine/fjall/keyspaces");
    let (path, at) = eventually("a table holds the value", LONG, async || {
        let is_flushing = cluster.data(node).join("engine/redo").exists();
        let found = places(&tables, &format!("value-of-{name}")).pop();
        found.filter(|_| !is_flushing).ok_or_else(String::new)
    })
    .await;
    let client = cluster.client(LONG).await;
    client
        .check_cluster()
        .shard(shard_of(&client, name).await.shard, None)
        .run()
        .await
        .expect("a report");
    flip(&path, at);
}

/// Writes to all keyspaces through each node until `stop`. A task returns how many of its additions
/// to a leaderless counter were acknowledged, and how many it sent.
async fn write(cluster: &Cluster, stop: &Arc<AtomicBool>) -> JoinSet<[i128; 2]> {
    let mut writers = JoinSet::new();
    for (node, name) in cluster.all().flat_map(|node| PROTOCOLS.map(|name| (node, name))) {
        let client = Client::connect([cluster.client_address(node)]).await.expect("a node");
        let (keyspace, stop) = (client.keyspace(name), stop.clone());
        writers.spawn(async move {
            let (mut acknowledged, mut sent) = (0, 0);
            for n in (0..).take_while(|_| !stop.load(Relaxed)) {
                let _ = keyspace.put(format!("w{}", n % 10), n.to_string()).await;
                let _ = keyspace.delete(format!("w{}", n % 7)).await;
                if name == "leaderless" {
                    acknowledged += i128::from(keyspace.add("count", 1).await.is_ok());
                    sent += 1;
                }
            }
            [acknowledged, sent]
        });
    }
    writers
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn writes_splits_and_merges_cause_no_findings() {
    let (mut cluster, client) = start(&[]).await;
    let (stop, reshaping) = (Arc::default(), client.clone());
    let _writers = write(&cluster, &stop).await;
    let reshaping = tokio::spawn(async move {
        for name in PROTOCOLS[..2].repeat(2) {
            let split = async || reshaping.split(name, "w5").await.is_ok();
            while !split().await || reshaping.merge(name, "w5").await.is_err() {}
        }
    });
    eventually("the splits and merges end", LONG, async || {
        assert_intact(&client, &[]).await;
        reshaping.is_finished().ok_or_else(String::new)
    })
    .await;
    cluster.check_sound();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replicas_that_differ_are_found_and_rebuilt_under_load() {
    let (mut cluster, client) = start(&[]).await;
    assert_intact(&client, &PROTOCOLS).await;
    let victim = shard_of(&client, "primary-backup").await.members[0].node;
    alter(&mut cluster, &client, victim.0 as usize, &PROTOCOLS).await;
    let stop = Arc::default();
    let writers = write(&cluster, &stop).await;
    let report = client.check_cluster().no_repair().run().await.unwrap();
    let damaged: Vec<_> = report.with(CheckOutcome::Damaged).map(|it| it.node).collect();
    assert_eq!(damaged, [Some(victim); 3], "{report:?}");
    let (code, said) = cluster.run(&["doctor"]).await;
    assert!(code == 3 && said.contains("bad   data: shard"), "{said}");

    let said = done(&cluster, &["cluster", "check"]).await;
    assert!(said.contains("0 damaged, 3 repaired, 0 unchecked"), "{said}");
    stop.store(true, Relaxed);
    let counts = writers.join_all().await;
    let [acknowledged, sent] = [0, 1].map(|at| counts.iter().map(|it| it[at]).sum::<i128>());
    assert_intact(&client, &PROTOCOLS).await;
    let count = client.keyspace("leaderless").copies(Copies::All).counter("count").await.unwrap();
    assert!((acknowledged..=sent).contains(&count), "{count} of {acknowledged}");
    cluster.check_sound();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn without_a_majority_the_operator_decides() {
    let (mut cluster, client) = start(&[]).await;
    create(&cluster, "pair", "primary-backup", "2").await;
    assert_intact(&client, &["pair"]).await;
    let shard = shard_of(&client, "pair").await;
    alter(&mut cluster, &client, shard.members[0].node.0 as usize, &["pair"]).await;
    let (code, said) = cluster.run(&["cluster", "check"]).await;
    assert!(code == 3 && said.contains("differ without a majority"), "{said}");
    let endpoint = tonic::transport::Endpoint::new(format!("http://{}", cluster.client_address(1)));
    let mut admin = AdminClient::new(endpoint.unwrap().connect().await.unwrap());
    let found = admin.check_cluster(CheckClusterRequest::default()).await;
    assert_eq!(found.unwrap().into_inner().findings[0].shard, Some(shard.shard.0));
    let (id, right) = (shard.shard.to_string(), shard.members[1].node.to_string());
    done(&cluster, &["cluster", "check", "--shard", &id, "--trust", &right]).await;
    assert_intact(&client, &["pair"]).await;

    cluster.kill_node(3);
    let (code, said) = cluster.run(&["cluster", "check"]).await;
    assert!(code == 3 && said.contains("node 3 is unchecked"), "{said}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn damaged_files_of_all_nodes_are_repaired_and_single_copies_kept() {
    let (mut cluster, client) = start(&[]).await;
    create(&cluster, "single", "raft", "1").await;
    client.split("raft", "m").await.unwrap();
    for (node, name) in (1..).zip(PROTOCOLS) {
        flip_value(&cluster, node, name).await;
    }
    let said = done(&cluster, &["cluster", "check"]).await;
    assert!(said.contains("0 damaged, 3 repaired, 0 unchecked"), "{said}");
    assert_intact(&client, &[&PROTOCOLS[..], &["single"]].concat()).await;

    let holder = shard_of(&client, "single").await.members[0].node;
    flip_value(&cluster, holder.0 as usize, "single").await;
    let (code, said) = cluster.run(&["cluster", "check"]).await;
    assert!(code == 3 && said.contains("has no other intact copy"), "{said}");
    cluster.check_sound();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn scrub_repairs_its_own_node_and_reports_that() {
    let (mut cluster, client) = start(&["--scrub-interval=2s"]).await;
    flip_value(&cluster, 1, "raft").await;
    eventually("the repair is reported", LONG, async || {
        cluster.check_sound();
        let (_, metrics) = http_get(&cluster.http_address(2), "/metrics")?;
        metrics.contains("atoll_scrub_repaired 1").ok_or_else(String::new)
    })
    .await;
    assert_intact(&client, &PROTOCOLS).await;
}
