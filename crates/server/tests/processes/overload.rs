//! More large requests at once than a node has memory for.

use std::time::Duration;

use atoll_client::{Code, Happened};
use atoll_transport::status::from_status;
use atoll_transport::stub::v1::kv_client::KvClient;
use atoll_wire::v1::PutRequest;
use bytes::Bytes;
use tokio::task::JoinSet;

use crate::harness::{Cluster, eventually};

const LONG: Duration = Duration::from_secs(120);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn large_puts_are_refused_before_memory_runs_out() {
    let mut cluster = Cluster::start(1, &[]).await;
    cluster.node(1).limit_memory(1 << 30);
    let value = Bytes::from(vec![7; 4 << 20]);
    for connections in [1, 300] {
        let (address, mut clients) = (format!("http://{}", cluster.client_address(1)), Vec::new());
        for _ in 0..connections {
            let endpoint = tonic::transport::Endpoint::new(address.clone()).expect("an address");
            clients.push(KvClient::new(endpoint.connect().await.expect("a connection")));
        }
        let mut puts = JoinSet::new();
        for (n, mut kv) in clients.iter().cycle().take(300).cloned().enumerate() {
            let put = PutRequest {
                key: format!("{n}").into(),
                value: value.clone(),
                ..Default::default()
            };
            puts.spawn(async move { kv.put(put).await.err() });
        }
        let refusals: Vec<_> = puts.join_all().await.into_iter().flatten().collect();
        cluster.check_sound();
        assert!((1..300).contains(&refusals.len()), "{:?}", refusals.first());
        for failure in refusals.iter().map(from_status) {
            assert_eq!(
                (failure.code, failure.happened),
                (Code::Overloaded, Happened::No),
                "{failure}"
            );
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn library_retries_until_its_puts_fit() {
    let mut cluster = Cluster::start(1, &["--request-memory-bytes=4MiB"]).await;
    let mut puts = JoinSet::new();
    for client in 0..8 {
        let keyspace = cluster.client(LONG).await.keyspace("default");
        for n in 0..4 {
            let (keyspace, key) = (keyspace.clone(), format!("{client}/{n}"));
            puts.spawn(async move {
                keyspace.put(key.clone(), vec![7; 1 << 20]).await.expect("a put");
                keyspace.get(key).await.expect("a get").expect("the key").version
            });
        }
    }
    assert_eq!(puts.join_all().await, [1; 32]);
    let (_, metrics) =
        crate::harness::http_get(&cluster.http_address(1), "/metrics").expect("metrics");
    assert!(!metrics.contains("atoll_requests_rejected_total 0"), "the budget was never reached");
    cluster.check_sound();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn etcd_puts_that_wait_for_a_starting_node_count_against_the_budget() {
    use atoll_transport::stub::etcdserverpb::kv_client::KvClient;
    use atoll_wire::etcd::etcdserverpb::PutRequest;

    let mut cluster = Cluster::start(3, &["--request-memory-bytes=4MiB"]).await;
    cluster.all().for_each(|node| cluster.kill_node(node));
    cluster.start_node(1);
    let address = format!("http://{}", cluster.client_address(1));
    let endpoint = tonic::transport::Endpoint::new(address).unwrap();
    let connect = async || endpoint.connect().await.map_err(|e| e.to_string());
    let kv = KvClient::new(eventually("the node listens", LONG, connect).await);
    let mut puts = JoinSet::new();
    for mut kv in std::iter::repeat_n(kv, 3) {
        let put =
            PutRequest { key: "a".into(), value: vec![7; 1 << 20].into(), ..Default::default() };
        puts.spawn(async move { kv.put(put).await });
    }
    let first = puts.join_next().await.unwrap().unwrap().unwrap_err();
    assert_eq!(first.code(), tonic::Code::ResourceExhausted, "{first}");
}
