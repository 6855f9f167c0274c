//! `backup create --from-data`, on the folders of killed nodes.

#![allow(clippy::unwrap_used, reason = "a test may panic")]

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use atoll_client::{Client, Code, Copies, KeyspaceSpec, NewMessage, Secret, StreamOptions};

use crate::auth::{PASSWORD, enable, expect, expect_local};
use crate::copies::contents;
use crate::harness::{Cluster, command, done, eventually, replicas};

const LONG: Duration = Duration::from_secs(60);
const SETTINGS: &[&str] = &["--persist-interval=1h", "--wal-segment-bytes=32MiB"];
const PROTOCOLS: [&str; 3] = ["raft", "primary-backup", "leaderless"];

/// Size and time of the last change of all that a folder contains.
fn files(path: &Path) -> BTreeMap<PathBuf, (u64, SystemTime)> {
    let inner =
        path.read_dir().into_iter().flatten().flat_map(|entry| files(&entry.unwrap().path()));
    let own = path.metadata().unwrap();
    inner.chain([(path.to_owned(), (own.len(), own.modified().unwrap()))]).collect()
}

/// Waits until all replicas of each strict shard have the same log.
async fn replicated(client: &Client) {
    for shard in client.keyspaces().await.unwrap().into_iter().flat_map(|info| info.shards) {
        eventually("all replicas have all entries", LONG, async || {
            let last: Vec<_> =
                replicas(client, shard.shard).await.iter().map(|it| it.last_index).collect();
            let is_equal =
                last.len() == shard.members.len() && last.iter().all(|it| *it == last[0]);
            if is_equal || shard.protocol.is_hashed() { Ok(()) } else { Err(format!("{last:?}")) }
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn runbook_makes_a_new_cluster_from_one_of_three_folders() {
    let mut old = Cluster::start(3, SETTINGS).await;
    for name in PROTOCOLS {
        expect(
            &old,
            &format!("keyspace create {name} --protocol={name} --replicas=3 --shards=1"),
            0,
            "",
        )
        .await;
    }
    let (root, mut expected) = (enable(&old).await, Vec::new());
    root.split("raft", "m").await.unwrap();
    for name in PROTOCOLS {
        let keyspace = root.keyspace(name);
        let keyspace = if name == "leaderless" { keyspace.copies(Copies::All) } else { keyspace };
        keyspace.put("a", "stays").await.unwrap();
        keyspace.put_with_ttl("z", "expires", Duration::from_hours(1)).await.unwrap();
        expected.push(contents(&keyspace).await);
    }
    root.stream("events").create(StreamOptions::default()).await.unwrap();
    root.stream("events")
        .publish(NewMessage { body: "one".into(), ..Default::default() })
        .await
        .unwrap();
    replicated(&root).await;
    expect_local(&old, "backup create early --from-data node-1", 2, "stop its node first");
    old.all().for_each(|node| old.kill_node(node));

    let (new, before, mut said) =
        (Cluster::start(1, &[]).await, files(&old.data(1)), String::new());
    let (_, runbook) =
        include_str!("../../../../docs/backup.md").split_once("## After losing").unwrap();
    for line in runbook.lines().filter_map(|line| line.trim().strip_prefix("$ atoll ")) {
        let mut step = command(old.folder());
        std::fs::write(old.folder().join("pw"), PASSWORD).unwrap();
        step.envs([("ATOLL_USER", "root"), ("ATOLL_PASSWORD_FILE", "pw")]);
        let output =
            step.args(line.split(' ')).env("ATOLL_ENDPOINTS", new.endpoints()).output().unwrap();
        said += &String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "{line}: {said}");
    }
    assert_eq!(files(&old.data(1)), before);
    assert!(said.contains("raft: writes after 2"), "{said}");
    let log_in = |user| {
        Client::builder().addresses([new.endpoints()]).login(user, Secret::new(PASSWORD)).connect()
    };
    let (root, app) = (log_in("root").await.unwrap(), log_in("app").await.unwrap());
    for (name, expected) in PROTOCOLS.into_iter().zip(expected) {
        assert_eq!(contents(&root.keyspace(name)).await, expected);
    }
    assert_eq!(root.stream("events").read().start().next().await.unwrap().unwrap().body, "one");
    assert_eq!(app.keyspace("raft").get("a").await.unwrap_err().code, Code::PermissionDenied);

    let said = done(&old, &["backup", "create", "two", "--from-data", "node-1", "node-2"]).await;
    let unsure: Vec<_> = said.lines().filter(|line| line.contains("missing")).collect();
    assert!(unsure.len() == 1 && unsure[0].starts_with("leaderless: "), "{said}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leaderless_replicas_are_merged_and_absent_shards_are_named() {
    let mut old = Cluster::start(3, SETTINGS).await;
    expect(&old, "keyspace create carts --protocol=leaderless --shards=1", 0, "").await;
    let client = old.client(LONG).await;
    let split_keys = vec!["h".into(), "p".into()];
    let spec = KeyspaceSpec { replicas: Some(1), split_keys, ..KeyspaceSpec::new("single") };
    let shards = client.create_keyspace(&spec).await.unwrap().shards;
    assert!(shards.iter().any(|shard| shard.members[0].node.0 == 3));
    let carts = client.keyspace("carts");
    carts.clone().copies(Copies::All).add("sum", 5).await.unwrap();
    replicated(&client).await;
    old.all().for_each(|node| old.kill_node(node));
    for node in [1, 2] {
        old.start_node(node);
        carts.insert("nodes", node.to_string()).await.unwrap();
        old.kill_node(node);
    }
    let mut new = Cluster::start(1, &[]).await;
    let path = new.folder().join("saved").display().to_string();
    let missing = "missing: keys and streams of single from";
    expect_local(&old, &format!("backup create {path} --from-data node-1 node-2"), 6, missing);
    expect(&new, "backup restore saved", 0, missing).await;
    let carts = new.client(LONG).await.keyspace("carts");
    assert_eq!(carts.elements("nodes").await.unwrap(), ["1", "2"]);
    assert_eq!(carts.counter("sum").await.unwrap(), 5);

    new.kill_node(1);
    let mixed = format!("backup create mixed --from-data node-1 {}", new.data(1).display());
    expect_local(&old, &mixed, 2, "another cluster");
    expect_local(&old, "backup create node-1/saved --from-data node-1", 2, "must not contain");
    expect_local(&old, "backup create saved --from-data .", 2, "not the data folder");
}
