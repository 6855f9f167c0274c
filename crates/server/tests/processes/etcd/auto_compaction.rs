//! Automatic compaction, before and after the leader is killed.

use std::time::{Duration, Instant};

use serde_json::json;

use super::json::{agreed_leader, call};
use super::store::SOON;
use crate::harness::{Cluster, eventually};

/// Writes a key and returns the revision.
fn put(at: &str) -> u64 {
    let (_, body) = call(at, "kv/put", &json!({ "key": "YQ==" }));
    body["header"]["revision"].as_str().and_then(|it| it.parse().ok()).expect("a revision")
}

/// Waits until history begins exactly at `revision`.
async fn compacted_to(at: &str, revision: u64) {
    let read = |revision| call(at, "kv/range", &json!({ "key": "YQ==", "revision": revision }));
    eventually("history is compacted", SOON, async || match read(revision - 1) {
        (400, body) if body.to_string().contains("has been compacted") => Ok(()),
        other => Err(format!("{other:?}")),
    })
    .await;
    assert_eq!(read(revision).0, 200);
}

/// Returns the leader, and the address of another node.
async fn leader_and_other(cluster: &Cluster) -> (usize, String) {
    let leader = agreed_leader(cluster).await;
    (leader, cluster.client_address(leader % 3 + 1))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn compaction_by_age_continues_with_a_new_leader() {
    let mut cluster = Cluster::start(3, &["--etcd-auto-compaction-retention=1s"]).await;
    let (leader, at) = leader_and_other(&cluster).await;
    let began = Instant::now();
    compacted_to(&at, put(&at)).await;
    assert!(began.elapsed() >= Duration::from_secs(1));
    let revision = put(&at);
    cluster.kill_node(leader);
    compacted_to(&at, revision).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn compaction_by_count_continues_with_a_new_leader() {
    let settings = ["--etcd-auto-compaction-mode=revision", "--etcd-auto-compaction-retention=3"];
    let mut cluster = Cluster::start(3, &settings).await;
    let (leader, at) = leader_and_other(&cluster).await;
    assert_eq!([(); 4].map(|()| put(&at)), [2, 3, 4, 5]);
    compacted_to(&at, 2).await;
    let revision = put(&at);
    cluster.kill_node(leader);
    compacted_to(&at, revision - 3).await;
}
