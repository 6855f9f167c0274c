//! Splits, merges and membership changes end although a member dies in the middle.

use std::time::Duration;

use atoll_api::{Command, Op, TxnOp};
use atoll_client::{Client, NodeId, ShardId};
use atoll_cluster::RequestBody;
use atoll_cluster::plan::{self, merge};

use crate::harness::{Cluster, done, eventually};

const LONG: Duration = Duration::from_secs(60);

/// Commits a step that its command would refuse once a member is down.
async fn commit(client: &Client, txn: TxnOp) {
    let body = RequestBody::Command(Command::anonymous(Op::Txn(txn)));
    client.ask_leader(ShardId::SYSTEM, body).await.expect("the catalog takes it");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn backup_lost_during_a_split_or_merge_is_replaced() {
    let mut cluster = Cluster::start(3, &[]).await;
    let client = cluster.client(LONG).await;
    done(&cluster, &["cluster", "balance", "off"]).await;
    let keyspaces = [("pair", 2, 1), ("all", 3, 3), ("merging", 3, 3)];
    for (name, replicas, min) in keyspaces {
        let sizes = [format!("--replicas={replicas}"), format!("--min-in-sync={min}")];
        let protocol = "--protocol=primary-backup";
        done(&cluster, &["keyspace", "create", name, protocol, &sizes[0], &sizes[1]]).await;
        client.keyspace(name).put("z", "kept").await.unwrap();
    }
    client.split("merging", "m").await.unwrap();
    let dead = client.describe_keyspace("pair").await.unwrap().shards[0].members[1].node;
    cluster.join_node(&client).await;
    cluster.kill_node(dead.0 as usize);
    for name in ["pair", "all"] {
        let split = plan::split(&client.newest_catalog().await.unwrap(), name, &"m".into());
        commit(&client, split.unwrap().unwrap().txn).await;
    }
    commit(&client, merge::begin(&client.catalog(), "merging", b"m").unwrap().unwrap()).await;

    done(&cluster, &["cluster", "drain", &dead.to_string(), "--wait=60"]).await;
    for (name, replicas, _) in keyspaces {
        let shards = client.describe_keyspace(name).await.unwrap().shards;
        assert_eq!(shards.len(), 2, "{name}");
        for shard in shards {
            eventually("all copies are in sync", LONG, async || {
                let nodes = client.catalog().in_sync(shard.shard).unwrap().nodes.clone();
                let is_whole = nodes.len() == replicas && !nodes.contains(&dead);
                if is_whole { Ok(()) } else { Err(format!("{name}: {nodes:?}")) }
            })
            .await;
        }
        assert_eq!(client.keyspace(name).get("z").await.unwrap().unwrap().value, "kept");
        client.keyspace(name).put("z", "new").await.unwrap();
    }
    cluster.check_sound();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn member_that_never_caught_up_is_drained() {
    let mut cluster = Cluster::start(3, &[]).await;
    let client = cluster.client(LONG).await;
    done(&cluster, &["cluster", "balance", "off"]).await;
    done(&cluster, &["keyspace", "create", "p", "--protocol=primary-backup"]).await;
    done(&cluster, &["keyspace", "create", "l", "--protocol=leaderless", "--shards=1"]).await;
    let before: Vec<_> = client.newest_catalog().await.unwrap().descriptors().cloned().collect();
    cluster.join_node(&client).await;
    cluster.kill_node(4);
    for shard in &before {
        let flag = format!("--shard={}", shard.shard);
        cluster.run(&["cluster", "add", "4", &flag, "--wait=1"]).await;
    }
    let catalog = client.newest_catalog().await.unwrap();
    assert!(catalog.descriptors().any(|shard| shard.role_of(NodeId(4)).is_some()));

    done(&cluster, &["cluster", "drain", "4", "--wait=60"]).await;
    done(&cluster, &["cluster", "remove", "4"]).await;
    for (old, new) in before.iter().zip(client.newest_catalog().await.unwrap().descriptors()) {
        assert_eq!(old.members, new.members);
    }
}
