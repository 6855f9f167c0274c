//! A damaged value in a value file costs at most that value.

use std::fs::File;
use std::path::PathBuf;
use std::time::Duration;

use atoll_base::Rng;
use atoll_client::{Client, Code, Copies, Keys, NewMessage, NodeId, StreamOptions};

use crate::damage::{flip, places};
use crate::harness::{Cluster, done, eventually};

const LONG: Duration = Duration::from_secs(90);
const PROTOCOLS: [&str; 3] = ["raft", "primary-backup", "leaderless"];
const WITH_ONE_COPY: [&str; 2] = ["raft", "leaderless"];
const KEYS: u64 = 8;

/// A large value. It is stored as it is in the keyspace `raft`, and compressed in the others, where
/// its first 1,000 bytes repeat.
fn value(name: &str, number: u64) -> String {
    let mut rng = Rng::new(atoll_storage::engine::hash_128(name.as_bytes()) as u64 ^ number);
    let period = if name == "raft" { 4000 } else { 1000 };
    let text: String = (0..period).map(|_| char::from(b'0' + rng.below(64) as u8)).collect();
    text.repeat(4000 / period)
}

/// A keyspace for each protocol, with large values.
async fn start(nodes: usize, protocols: &[&str]) -> (Cluster, Client) {
    let cluster = Cluster::start(nodes, &["--log-keep-entries=0"]).await;
    let client = cluster.client(LONG).await;
    done(&cluster, &["cluster", "balance", "off"]).await;
    for &name in protocols {
        done(&cluster, &["keyspace", "create", name, "--protocol", name, "--shards=1"]).await;
        for number in 0..KEYS {
            let keyspace = client.keyspace(name);
            keyspace.put(format!("k{number}"), value(name, number)).await.expect("a put");
        }
    }
    (cluster, client)
}

/// The value file of a node with this text, and a place in the text.
fn place(cluster: &Cluster, node: usize, text: &str) -> Option<(PathBuf, usize)> {
    let found = places(&cluster.data(node).join("engine"), &text[500..540]);
    found.into_iter().find(|(path, _)| path.parent().is_some_and(|it| it.ends_with("values")))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_node_lists_rescues_and_overwrites_a_damaged_value() {
    let (mut cluster, client) = start(1, &WITH_ONE_COPY).await;
    client.stream("events").create(StreamOptions::default()).await.unwrap();
    for number in 0..3 {
        let message = NewMessage { body: value("events", number).into(), ..NewMessage::default() };
        client.stream("events").publish(message).await.unwrap();
    }
    cluster.stop_node(1).await;
    for name in WITH_ONE_COPY.into_iter().chain(["events"]) {
        let (path, at) = place(&cluster, 1, &value(name, 1)).expect("a value file has it");
        flip(&path, at);
    }
    let rescued = cluster.folder().join("rescued").display().to_string();
    let data = cluster.data(1).display().to_string();
    let (code, said) = cluster.run(&["backup", "create", &rescued, "--from-data", &data]).await;
    assert_eq!((code, said.matches("key \"k1\" is damaged").count()), (6, 2), "{said}");
    assert!(said.contains("the message at offset 2 is damaged"), "{said}");

    cluster.start_node(1);
    cluster.node_ready(1).await;
    for name in WITH_ONE_COPY {
        assert_eq!(client.keyspace(name).get("k1").await.unwrap_err().code, Code::Damaged);
    }
    let (code, said) = cluster.run(&["doctor"]).await;
    assert_ne!(code, 0, "{said}");
    for name in WITH_ONE_COPY {
        assert!(said.contains(&format!("in keyspace {name}: key \"k1\"")), "{said}");
        client.keyspace(name).put("k1", "fresh").await.unwrap();
        let all = client.keyspace(name).scan(Keys::all()).collect().await.unwrap();
        assert_eq!(all.len() as u64, KEYS);
    }
    let (_, said) = cluster.run(&["doctor"]).await;
    assert!(!said.contains("key \"k1\""), "{said}");

    let restored = Cluster::start(1, &[]).await;
    done(&restored, &["backup", "restore", &rescued]).await;
    let client = restored.client(LONG).await;
    for name in WITH_ONE_COPY {
        let all = client.keyspace(name).scan(Keys::all()).collect().await.unwrap();
        assert_eq!(all.len() as u64, KEYS - 1, "{name}");
    }
    let mut reader = client.stream("events").read().start();
    for body in [value("events", 0), String::new(), value("events", 2)] {
        assert_eq!(reader.next().await.unwrap().unwrap().body, body);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn read_gets_a_damaged_value_from_an_intact_replica() {
    let (mut cluster, client) = start(3, &PROTOCOLS).await;
    // Each node has damage in one keyspace.
    for (node, name) in (1..).zip(PROTOCOLS) {
        let shard = client.describe_keyspace(name).await.unwrap().shards[0].shard;
        let mut keyspace = client.keyspace(name);
        if name == "leaderless" {
            keyspace = keyspace.copies(Copies::All);
        } else {
            cluster.lead(&client, node, shard).await;
        }
        keyspace.put("k1", value(name, 1)).await.unwrap();
        // A node flushes when it stops.
        cluster.stop_node(node).await;
        while let Some((path, at)) = place(&cluster, node, &value(name, 1)) {
            match name {
                "raft" => std::fs::remove_file(path).unwrap(),
                _ => File::options().write(true).open(path).unwrap().set_len(at as u64).unwrap(),
            }
        }
        cluster.start_node(node);
        cluster.node_ready(node).await;
        eventually("the node has met the damage", LONG, async || {
            if name == "leaderless" {
                // The client may prefer another replica, but this reads all of them.
                let _ = client.check_cluster().shard(shard, None).no_repair().run().await;
            } else {
                let _ = client.transfer_leader(shard, NodeId(node as u64)).await;
            }
            let found = client.keyspace(name).get("k1").await.unwrap().unwrap();
            assert_eq!(found.value, value(name, 1));
            let said = cluster.node(node).said();
            if said.contains("was fetched from a peer") { Ok(()) } else { Err(said) }
        })
        .await;
        for number in 0..KEYS {
            let found = client.keyspace(name).get(format!("k{number}")).await.unwrap().unwrap();
            assert_eq!(found.value, value(name, number));
        }
        eventually("all replicas are equal", LONG, async || {
            let report = client.check_cluster().run().await.map_err(|it| it.message)?;
            if report.findings.is_empty() { Ok(()) } else { Err(format!("{report:?}")) }
        })
        .await;
    }
}
