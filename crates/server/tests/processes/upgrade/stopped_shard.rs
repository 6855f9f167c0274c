//! The release of format 3 could log a transaction that it could not decode, which stopped the shard.

use std::path::Path;

use atoll_wire::etcd::etcdserverpb as pb;

use super::LONG;
use crate::etcd::store::{Store, put};
use crate::harness::{Cluster, done, eventually, leader};

/// Stops etcd's shard with the `old` build, and checks that it serves again with this one.
pub(super) async fn recovers(old: &Path) {
    let mut cluster = Cluster::prepare(3, &[]);
    cluster.all().for_each(|node| cluster.start_old_node(node, old));
    cluster.ready().await;
    Store::connect_lazily(&cluster.client_address(1))
        .kv()
        .put(put("price", "10"))
        .await
        .expect("a put");
    let client = cluster.client(LONG).await;
    let shard = client.describe_keyspace("etcd").await.expect("the keyspace").shards[0].shard;
    let only = |request| pb::TxnRequest {
        success: vec![pb::RequestOp { request: Some(request) }],
        ..Default::default()
    };
    let innermost = only(pb::request_op::Request::RequestPut(put("price", "0")));
    let txn = (0..8).fold(innermost, |inner, _| only(pb::request_op::Request::RequestTxn(inner)));
    let mut kv = Store::connect_lazily(&cluster.client_address(leader(&client, shard).await)).kv();
    let call = tokio::spawn(async move { kv.txn(txn).await });
    eventually("a majority of the replicas stops", LONG, async || {
        let logs = cluster.all().map(|node| cluster.node(node).said());
        let stopped = logs.filter(|log| log.contains("replica is damaged")).count();
        if stopped >= 2 { Ok(()) } else { Err(format!("{stopped} have stopped")) }
    })
    .await;
    call.abort();
    for node in cluster.all() {
        cluster.kill_node(node);
        cluster.start_node(node);
        cluster.node_ready(node).await;
    }
    done(&cluster, &["put", "-k", "etcd", "after", "v", "--timeout=60"]).await;
    assert_eq!(done(&cluster, &["get", "-k", "etcd", "price"]).await.trim(), "10");
    super::upgrade(&cluster).await;
}
