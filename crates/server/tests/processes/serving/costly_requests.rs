//! A small request that names much data is refused before it costs much memory.

use atoll_wire::etcd::etcdserverpb as pb;

use super::LONG;
use crate::etcd::store::{Store, prefix, put};
use crate::harness::Cluster;

/// The most memory that a process has used.
fn peak_bytes(process: u32) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{process}/status")).unwrap();
    let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:")).unwrap();
    line.trim_end_matches("kB").trim().parse::<u64>().unwrap() << 10
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn transactions_of_many_ranges_share_one_budget() {
    let mut cluster = Cluster::start(1, &[]).await;
    let store = Store::connect_lazily(&cluster.client_address(1));
    for n in 0..30 {
        store.kv().put(put(&format!("k{n}"), &"v".repeat(100_000))).await.unwrap();
    }
    let before = peak_bytes(cluster.node(1).id());
    let step = |request| pb::RequestOp { request: Some(request) };
    let ranges = vec![step(pb::request_op::Request::RequestRange(prefix("k"))); 127];
    let write = step(pb::request_op::Request::RequestPut(put("other", "v")));
    for success in [ranges.clone(), [ranges, vec![write]].concat()] {
        let txn = pb::TxnRequest { success, ..Default::default() };
        let calls = (0..8).map(async |_| store.kv().txn(txn.clone()).await.map(drop));
        for outcome in futures_util::future::join_all(calls).await {
            let refusal = outcome.unwrap_err();
            assert!(refusal.message().contains("request is too large"), "{refusal}");
        }
    }
    // Each of these requests names 380 MB.
    let growth = peak_bytes(cluster.node(1).id()) - before;
    assert!(growth < 150 << 20, "the node grew by {growth} bytes");
    assert_eq!(cluster.client(LONG).await.keyspace("etcd").get("other").await.unwrap(), None);
    cluster.check_sound();
}
