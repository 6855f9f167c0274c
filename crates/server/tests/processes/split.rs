//! Shards that split while clients write, also when the leader is killed in the middle.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use atoll_client::{Client, Keys, Keyspace};

use crate::harness::{Cluster, Load, Process, done, eventually, leader};

const HISTORY: &str = "--history-revisions=100000000";
const LONG: Duration = Duration::from_secs(120);
const CLIENTS: u32 = 8;

/// Writes and reads keys in sequence, allowing no errors. Returns the highest latency.
pub(crate) async fn write_all_the_time(
    keyspace: Keyspace,
    key: String,
    stop: Arc<AtomicBool>,
) -> Duration {
    let (mut longest, mut n) = (Duration::ZERO, 0_u64);
    while !stop.load(Ordering::SeqCst) {
        let began = Instant::now();
        n += 1;
        let put = keyspace.put(key.clone(), n.to_string()).await;
        put.unwrap_or_else(|failure| panic!("put of {key} failed: {failure}"));
        let read = keyspace.get(key.clone()).await;
        let read = read.unwrap_or_else(|failure| panic!("get of {key} failed: {failure}"));
        assert_eq!(read.expect("it was written").value, n.to_string());
        longest = longest.max(began.elapsed());
    }
    longest
}

pub(crate) async fn shards(client: &Client, keyspace: &str) -> usize {
    eventually("the catalog is read", LONG, async || {
        let info = client.describe_keyspace(keyspace).await.map_err(|f| f.to_string())?;
        Ok(info.shards.len())
    })
    .await
}

#[tokio::test]
async fn no_client_sees_an_error_while_a_shard_splits() {
    let mut cluster = Cluster::start(3, &[]).await;
    let client = cluster.client(LONG).await;
    let (orders, _) = cluster.keyspace(&client, "orders", &[]).await;
    let mut watch = orders.watch(Keys::prefix("seen-")).start().await.expect("an open stream");
    let stop = Arc::new(AtomicBool::new(false));
    let keys = ["a", "l", "m", "z"].map(str::to_owned);
    let mut writers = Vec::new();
    for key in keys {
        writers.push(tokio::spawn(write_all_the_time(orders.clone(), key, stop.clone())));
    }
    for (number, key) in ["m", "t", "seen-5"].into_iter().enumerate() {
        for n in 0..10 {
            orders.put(format!("seen-{n}"), number.to_string()).await.expect("it is written");
        }
        let said = done(&cluster, &["keyspace", "split", "orders", "--at", key]).await;
        assert!(said.contains(key), "{said}");
        assert_eq!(shards(&client, "orders").await, number + 2);
    }
    orders.put("seen-9", "last").await.expect("it is written");
    stop.store(true, Ordering::SeqCst);
    for writer in writers {
        println!("longest put and get: {:?}", writer.await.expect("it saw no error"));
    }
    // The watch continues over the split of its own keys, without a gap.
    let mut seen = 0;
    while seen < 31 {
        let changes = watch.next().await.expect("it goes on").expect("nothing is missing");
        seen += changes.events.len();
    }
    let all = orders.scan(Keys::all()).collect().await.expect("it is read");
    assert_eq!(all.len(), 14);
    let granted = done(&cluster, &["lease", "grant", "-k", "orders", "5"]).await;
    assert!(!granted.contains("only keys"), "{granted}");
    done(&cluster, &["keyspace", "create", "divided", "--split=m"]).await;
    let granted = done(&cluster, &["lease", "grant", "-k", "divided", "5"]).await;
    assert!(!granted.contains("only keys"), "{granted}");
    let granted = done(&cluster, &["lease", "grant", "-k", "divided", "5", "--id=7"]).await;
    assert!(granted.contains("only keys before m"), "{granted}");
    let (code, said) = cluster.run(&["keyspace", "split", "system", "--at", "x"]).await;
    assert_eq!(code, 3, "{said}");
    assert!(said.contains("keyspace system keeps its shards"), "{said}");
    cluster.check_sound();
}

#[tokio::test]
async fn split_whose_leader_is_killed_loses_nothing() {
    let mut cluster = Cluster::start(3, &[HISTORY]).await;
    let client = cluster.client(LONG).await;
    let load = Load::start(&cluster, CLIENTS).await;
    for (number, key) in ["k1", "k3", "k5"].into_iter().enumerate() {
        load.advances(50).await;
        let before = client.newest_catalog().await.expect("it is read").descriptors().count();
        let victim = leader(&client, load.shards()[number]).await;
        let endpoints = format!("--endpoints={}", cluster.endpoints());
        let args = ["keyspace", "split", "load", "--at", key, &endpoints].map(str::to_owned);
        let mut command = Process::start(cluster.folder(), &format!("split-{key}"), &args);
        eventually("the catalog orders the split", LONG, async || {
            let catalog = client.newest_catalog().await.map_err(|f| f.to_string())?;
            let is_ordered = catalog.descriptors().count() > before || command.ended().is_some();
            if is_ordered { Ok(()) } else { Err(command.said()) }
        })
        .await;
        cluster.kill_node(victim);
        drop(command);
        load.advances(50).await;
        done(&cluster, &["keyspace", "split", "load", "--at", key]).await;
        cluster.start_node(victim);
        cluster.node_ready(victim).await;
        assert_eq!(shards(&client, "load").await, number + 5);
    }
    load.advances(50).await;
    load.finish(&client).await;
    cluster.check_sound();
}

#[tokio::test]
async fn catalog_transactions_may_exceed_txn_ops_max() {
    let mut cluster = Cluster::start(1, &[]).await;
    let client = cluster.client(LONG).await;
    let names = ["a", "b", "c"].map(|name| (format!("new-{name}"), name.to_owned()));
    for (new, old) in &names {
        let mut spec = atoll_client::KeyspaceSpec::new(old);
        spec.split_keys = (100..275).map(|n| n.to_string().into()).collect();
        client.create_keyspace(&spec).await.unwrap();
        cluster.keyspace(&client, new, &[]).await;
    }
    client.merge("a", "100").await.unwrap();
    // Drops 527 shards, with a comparison and a put for each.
    client.rename_keyspaces(&names).await.unwrap();
    assert_eq!(client.catalog().descriptors().filter(|d| !d.dropped).count(), 5);
    client.keyspace("a").put("k", "v").await.unwrap();
    cluster.check_sound();
}
