//! Nodes that stop, by a signal or by a panic, and nodes that start again.

use std::os::unix::process::ExitStatusExt;
use std::time::Duration;

use atoll_client::{EventKind, Keys, KeyspaceSpec, NodeId};
use atoll_wire::etcd::etcdserverpb as pb;

use crate::etcd::store::{Store, put};
use crate::harness::{Cluster, eventually};

const LONG: Duration = Duration::from_secs(60);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn acknowledged_writes_survive_failover_and_restart() {
    let mut cluster = Cluster::start(3, &[]).await;
    let client = cluster.client(LONG).await;
    let spec = KeyspaceSpec { shards: Some(4), ..KeyspaceSpec::new("orders") };
    client.create_keyspace(&spec).await.unwrap();
    let orders = client.keyspace("orders");
    let mut watch = orders.watch(Keys::all()).start().await.unwrap();
    for i in 0..40_u8 {
        orders.put(vec![i * 6, i], vec![i]).await.unwrap();
    }
    let mut seen = 0;
    while seen < 40 {
        let changes = watch.next().await.unwrap().unwrap();
        seen += changes.events.iter().filter(|e| matches!(e.kind, EventKind::Put(_))).count();
    }
    cluster.stop_node(1).await;
    for i in 0..40_u8 {
        orders.put(vec![i * 6, i], vec![i, 1]).await.unwrap();
    }
    assert_eq!(orders.scan(Keys::all()).collect().await.unwrap().len(), 40);
    drop((watch, orders, client));
    cluster.stop_node(2).await;
    cluster.stop_node(3).await;
    cluster.start_all();
    cluster.ready().await;
    let client = cluster.client(LONG).await;
    let all = client.keyspace("orders").scan(Keys::all()).collect().await.unwrap();
    assert_eq!(all.len(), 40);
    assert!(all.iter().all(|kv| kv.value.len() == 2 && kv.version == 2));
    assert_eq!(client.cluster_status().await.unwrap().nodes.len(), 3);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_moved_is_found_again() {
    let mut cluster = Cluster::start(3, &[]).await;
    let client = cluster.client(LONG).await;
    client.keyspace("default").put("k", "1").await.unwrap();
    cluster.stop_node(3).await;
    cluster.change_ports(3);
    cluster.start_node(3);
    eventually("the catalog has the new address", LONG, async || {
        let catalog = client.newest_catalog().await.map_err(|failure| failure.to_string())?;
        let address = catalog.node(NodeId(3)).expect("node 3").client_address.clone();
        if address == cluster.client_address(3) { Ok(()) } else { Err(address) }
    })
    .await;
    cluster.node_ready(3).await;
    // Each of the others must reach node 3 to have a majority.
    for stopped in [1, 2] {
        cluster.stop_node(stopped).await;
        client.keyspace("default").put("k", "2").await.unwrap();
        cluster.start_node(stopped);
        cluster.node_ready(stopped).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn panic_of_the_etcd_watch_feed_aborts_the_node() {
    const KEY: &str = "panic of the feed";
    let mut cluster = Cluster::prepare(1, &[]);
    cluster.set_variables(1, vec![("INJECTED_WATCH_FEED_PANIC".into(), KEY.into())]);
    cluster.start_all();
    cluster.ready().await;
    let store = Store::connect_lazily(&cluster.client_address(1));
    let mut watches = store.watches();
    watches.create(pb::WatchCreateRequest { key: "any".into(), ..Default::default() }).await;
    assert!(watches.try_receive().await.unwrap().unwrap().created);
    // The node may abort before it has answered.
    let _ = store.kv().put(put(KEY, "")).await;
    let node = cluster.node(1);
    let status =
        eventually("the node ends", LONG, async || node.ended().ok_or("it runs".to_owned())).await;
    assert_eq!(status.signal(), Some(rustix::process::Signal::ABORT.as_raw()));
    assert!(node.said().contains("atoll: the etcd watch feed panicked"), "{}", node.said());
}
