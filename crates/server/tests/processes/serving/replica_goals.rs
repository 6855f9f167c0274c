//! The number of a keyspace's replicas is a goal, which the cluster follows and an operator changes.

use atoll_client::{Client, Protocol};

use super::LONG;
use crate::auth::expect;
use crate::harness::{Cluster, eventually};

/// The members of each shard of a keyspace, with those that don't vote.
async fn members(client: &Client, keyspace: &str) -> Vec<usize> {
    let catalog = client.newest_catalog().await.unwrap();
    let id = catalog.keyspace(keyspace).unwrap().record.id;
    catalog.shards_in(id, b"", None).map(|shard| shard.members.len()).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replicas_are_added_and_removed_with_each_protocol() {
    let mut cluster = Cluster::start(3, &["--lanes=1"]).await;
    let client = cluster.client(LONG).await;
    for (name, protocol, fewest) in [
        ("default", Protocol::Raft, 1),
        ("etcd", Protocol::Raft, 1),
        ("orders", Protocol::PrimaryBackup, 2),
        ("carts", Protocol::Leaderless, 1),
    ] {
        if name != "default" {
            let flags = format!("--protocol={} --replicas=3 --shards=1", protocol.name());
            expect(&cluster, &format!("keyspace create {name} {flags}"), 0, "").await;
        }
        for replicas in [fewest, 3] {
            client.keyspace(name).put(format!("before-{replicas}"), "kept").await.unwrap();
            let line = format!("keyspace set-replicas {name} {replicas} --wait=60");
            expect(&cluster, &line, 0, "").await;
            assert_eq!(members(&client, name).await, [replicas], "{line}");
            expect(&cluster, &format!("get -k {name} before-{replicas}"), 0, "kept").await;
        }
    }
    for (arguments, reason) in [
        ("default 2", "an odd number"),
        ("default 5", "the cluster has 3 nodes"),
        ("orders 1", "2 to"),
        ("system 1", "atoll cluster add"),
    ] {
        let (code, said) = cluster
            .run(
                &[&["keyspace", "set-replicas"], &arguments.split(' ').collect::<Vec<_>>()[..]]
                    .concat(),
            )
            .await;
        assert!(code != 0 && said.contains(reason), "{arguments}: {said}");
    }
    expect(&cluster, "cluster check --no-repair --timeout=60", 0, "").await;
    cluster.check_sound();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_nodes_have_two_copies_of_everything_from_the_start() {
    let cluster = Cluster::start(2, &["--lanes=1"]).await;
    let client = cluster.client(LONG).await;
    for line in [
        "cluster balance off",
        "keyspace create orders",
        "keyspace create carts --protocol=leaderless --shards=1",
        "stream create jobs --partitions=2",
        "backup create saved --keyspace=orders",
        "keyspace drop orders --yes",
    ] {
        expect(&cluster, line, 0, "").await;
    }
    expect(&cluster, "backup restore saved --keyspace=orders", 0, "with 2 of 3 replicas").await;
    for shard in client.newest_catalog().await.unwrap().descriptors().filter(|it| !it.dropped) {
        assert_eq!(shard.members.len(), 2, "{shard:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn keyspaces_grow_with_the_cluster_and_keep_their_goal_in_a_restore() {
    let mut cluster = Cluster::start(1, &["--lanes=1"]).await;
    let client = cluster.client(LONG).await;
    for line in
        ["keyspace create grows", "keyspace create stays --replicas=1", "backup create saved"]
    {
        expect(&cluster, line, 0, "").await;
    }
    cluster.join_node(&client).await;
    cluster.join_node(&client).await;
    for stage in ["the nodes have joined", "the restore"] {
        eventually(&format!("all keyspaces reach their goal after {stage}"), LONG, async || {
            let mut found = Vec::new();
            for name in ["default", "grows", "stays"] {
                found.extend(members(&client, name).await);
            }
            if found == [3, 3, 1] { Ok(()) } else { Err(format!("{found:?}")) }
        })
        .await;
        if stage != "the restore" {
            expect(&cluster, "backup restore saved --replace", 0, "").await;
        }
    }
    cluster.check_sound();
}
