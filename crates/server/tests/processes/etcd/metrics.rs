//! The metrics with etcd's names.

use std::ops::RangeBounds;

use serde_json::json;

use super::json::{agreed_leader, call};
use super::store::{SOON, Store, prefix, put};
use crate::harness::post_json;
use crate::harness::{Cluster, eventually, http_get};

/// Waits until a node reports a value in `range`, and returns it.
async fn metric(at: &str, name: &str, range: impl RangeBounds<u64>) -> u64 {
    eventually(name, SOON, async || {
        let (_, text) = http_get(at, "/metrics")?;
        let value = text.lines().find_map(|it| it.strip_prefix(name)?.trim().parse().ok());
        value.filter(|value| range.contains(value)).ok_or_else(|| format!("{value:?}"))
    })
    .await
}

fn handled(code: &str, service: &str, method: &str) -> String {
    let kind = if method == "Watch" { "bidi_stream" } else { "unary" };
    format!(
        "grpc_server_handled_total{{grpc_code=\"{code}\",grpc_method=\"{method}\",\
         grpc_service=\"etcdserverpb.{service}\",grpc_type=\"{kind}\"}}"
    )
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn etcds_metrics_follow_calls_and_the_loss_of_nodes() {
    let mut cluster = Cluster::start(3, &["--persist-interval=100ms"]).await;
    let leader = agreed_leader(&cluster).await;
    let (other, last) = (leader % 3 + 1, (leader + 1) % 3 + 1);
    let at = cluster.client_address(last);
    let mut kv = Store::connect(&at).await.kv();
    for _ in 0..5 {
        kv.put(put("key", "value")).await.unwrap();
        kv.range(prefix("key")).await.unwrap();
    }
    kv.put(put("", "value")).await.unwrap_err();
    call(&at, "lease/leases", &json!({}));
    assert_eq!(post_json(&at, "/v3/watch", "", r#"{"create_request":{"key":"YQ=="}}"#).0, 200);
    for (name, count) in [
        (handled("OK", "KV", "Put"), 5),
        (handled("OK", "KV", "Range"), 5),
        (handled("InvalidArgument", "KV", "Put"), 1),
        (handled("Unavailable", "KV", "Put"), 0),
        (handled("OK", "Lease", "LeaseLeases"), 1),
        (handled("Canceled", "Watch", "Watch"), 1),
        ("etcd_server_has_leader".to_owned(), 1),
        ("etcd_server_is_leader".to_owned(), 0),
        ("etcd_server_proposals_failed_total".to_owned(), 0),
    ] {
        metric(&at, &name, count..=count).await;
    }
    metric(&cluster.client_address(leader), "etcd_server_is_leader", 1..=1).await;
    let committed = metric(&at, "etcd_server_proposals_committed_total", 5..).await;
    metric(&at, "etcd_server_proposals_applied_total", committed..).await;
    metric(&at, "etcd_disk_wal_fsync_duration_seconds_count", 1..).await;
    metric(&at, "etcd_disk_backend_commit_duration_seconds_count", 1..).await;
    let size = metric(&at, "etcd_mvcc_db_total_size_in_bytes", 1..).await;
    metric(&at, "etcd_server_quota_backend_bytes", size + (1 << 20)..).await;

    let changes = metric(&at, "etcd_server_leader_changes_seen_total", 1..).await;
    cluster.kill_node(leader);
    metric(&at, "etcd_server_leader_changes_seen_total", changes + 1..).await;
    cluster.kill_node(other);
    let writing = tokio::spawn(async move { kv.put(put("key", "lost")).await });
    metric(&at, "etcd_server_proposals_pending", 1..=1).await;
    metric(&at, "etcd_server_has_leader", 0..=0).await;
    writing.abort();
    metric(&at, "etcd_server_proposals_failed_total", 1..=1).await;
    metric(&at, "etcd_server_proposals_pending", 0..=0).await;
}
