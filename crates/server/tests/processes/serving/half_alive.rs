//! Nodes whose disk hangs, whose clock is wrong or who take no more clients, and commands beside them.

use std::time::{Duration, SystemTime};

use atoll_api::Op;
use atoll_client::{Client, Code, Keys, NodeId, Role, ShardId};
use atoll_cluster::plan::members;
use serde_json::json;
use tokio::net::TcpStream;

use super::health::expect_route;
use super::{LONG, lead_all};
use crate::doctor::expect;
use crate::etcd::store::{Store, put};
use crate::harness::{Cluster, DevCluster, HostFaults, done, eventually, http_json, leader};
use crate::past::time_of;

const DEFAULT: ShardId = ShardId(2);
const MONTH_SECONDS: i64 = 30 * 86_400;

async fn start(nodes: usize, settings: &[&str]) -> (Cluster, HostFaults, Client) {
    let mut cluster = Cluster::prepare(nodes, settings);
    let faults = HostFaults::start(&mut cluster).await;
    let client = cluster.client(LONG).await;
    (cluster, faults, client)
}

async fn expect_fault(cluster: &Cluster, node: usize, fault: &str, value: u8) {
    let line = format!("atoll_node_fault{{fault=\"{fault}\"}} {value}");
    expect_route(cluster, (node, "/metrics"), 200, &[&line]).await;
}

/// Writes until another node than this one leads the default keyspace.
async fn expect_handover(client: &Client, node: usize) {
    eventually(&format!("node {node} hands over"), LONG, async || {
        client.keyspace("default").put("load", "1").await.map_err(|it| it.to_string())?;
        if leader(client, DEFAULT).await == node { Err("it leads".to_owned()) } else { Ok(()) }
    })
    .await;
}

async fn voters(client: &Client, shard: ShardId) -> usize {
    client.newest_catalog().await.unwrap().live_shard(shard).unwrap().members.len()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_with_a_hanging_disk_gives_way_and_is_named() {
    let (mut cluster, faults, client) = start(3, &["--lanes=1"]).await;
    let create = "keyspace create orders --protocol=primary-backup --replicas=3 --shards=1";
    done(&cluster, &create.split(' ').collect::<Vec<_>>()).await;
    lead_all(&cluster, &client, 3).await;
    done(&cluster, &["keyspace", "create", "carts", "--protocol=leaderless", "--shards=3"]).await;

    faults.delay_syncs(3, Duration::MAX);
    for keyspace in ["default", "orders", "carts"] {
        for key in ["a", "b", "c", "d", "e", "f"] {
            client.keyspace(keyspace).put(key, "written").await.unwrap();
        }
    }
    let disk = format!("the disk of its data folder {} hangs", cluster.data(3).display());
    expect_route(&cluster, (3, "/ready"), 503, &[&disk]).await;
    expect(&cluster, &[], &[&format!("node 3 is not ready: {disk}")]).await;
    expect_fault(&cluster, 3, "hanging_disk", 1).await;
    assert!(cluster.node(3).said().contains(&disk));
    assert!(done(&cluster, &["cluster", "events"]).await.contains(&disk));
    let refusal = client.transfer_leader(DEFAULT, NodeId(3)).await.unwrap_err();
    assert!(refusal.message.contains("node 3 has a disk that hangs"), "{refusal}");
    let (code, said) = cluster.run(&["cluster", "remove", "2", "--wait=3"]).await;
    assert!(code != 0 && said.contains("the disk of node 3 hangs"), "{said}");
    assert_eq!(voters(&client, ShardId::SYSTEM).await, 3);

    faults.delay_syncs(3, Duration::ZERO);
    expect_route(&cluster, (3, "/caught-up"), 200, &[]).await;
    cluster.lead(&client, 3, DEFAULT).await;
    cluster.check_sound();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leader_with_a_far_slower_disk_hands_over() {
    let (cluster, faults, client) = start(3, &["--lanes=1"]).await;
    cluster.lead(&client, 2, DEFAULT).await;
    faults.delay_syncs(2, Duration::from_millis(300));
    expect_handover(&client, 2).await;
    expect(&cluster, &[], &["syncs: node 2 gives way: the disk of its data folder"]).await;
    expect_route(&cluster, (2, "/ready"), 200, &[]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_without_a_connection_for_clients_hands_over() {
    const CONNECTIONS_MAX: usize = 40;
    let limit = format!("--connections-max={CONNECTIONS_MAX}");
    let (cluster, _faults, client) = start(3, &["--lanes=1", &limit]).await;
    cluster.lead(&client, 2, DEFAULT).await;
    let mut idle = Vec::new();
    for _ in 0..CONNECTIONS_MAX {
        let mut connection = TcpStream::connect(cluster.client_address(2)).await.unwrap();
        // A connection without a greeting would be closed soon.
        let _ = tokio::io::AsyncWriteExt::write_all(&mut connection, HTTP2_GREETING).await;
        idle.push(connection);
    }
    expect_route(&cluster, (2, "/ready"), 503, &["accepts no more clients"]).await;
    expect_handover(&client, 2).await;
    expect(&cluster, &[], &["accepts no more clients"]).await;
    drop(idle);
    expect_route(&cluster, (2, "/ready"), 200, &[]).await;
}

/// The preface, and empty settings.
const HTTP2_GREETING: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn wrong_clocks_destroy_nothing_and_a_shard_recovers_from_them() {
    let (mut cluster, faults, client) = start(3, &["--lanes=1"]).await;
    let keyspace = client.keyspace("default");
    keyspace.put("price", "old").await.unwrap();
    let earlier = time_of(&keyspace, "price").await;
    let rewind = async |time| keyspace.rewind(Keys::prefix("price"), time).await?.apply().await;
    let price = async || keyspace.get("price").await.unwrap().map(|kv| kv.value);

    // All clocks are wrong for a while, so the shard follows them into the future.
    cluster.all().for_each(|node| faults.set_clock_error(node, 3600));
    eventually("a change gets a wrong date", LONG, async || {
        keyspace.put("price", "misdated").await.unwrap();
        let time = keyspace.key_history("price", None).await.unwrap()[0].time.unwrap();
        (time > SystemTime::now() + LONG).ok_or_else(String::new)
    })
    .await;
    let in_doubt = SystemTime::now();
    cluster.all().for_each(|node| faults.set_clock_error(node, 0));
    eventually("the date is corrected", LONG, async || {
        let time = keyspace.key_history("price", None).await.unwrap()[0].time.unwrap();
        (time < SystemTime::now()).ok_or_else(String::new)
    })
    .await;
    assert_eq!(rewind(in_doubt).await.unwrap_err().code, Code::PreconditionFailed);

    done(&cluster, &["keyspace", "history", "default", "--keep=24h"]).await;
    done(&cluster, &["put", "session", "open", "--ttl=1h"]).await;
    cluster.lead(&client, 1, DEFAULT).await;
    faults.set_clock_error(1, MONTH_SECONDS);
    keyspace.put("price", "new").await.unwrap();
    let before_mistake = time_of(&keyspace, "price").await;
    keyspace.delete("price").await.unwrap();
    expect_handover(&client, 1).await;
    expect_fault(&cluster, 1, "wrong_clock", 1).await;
    rewind(before_mistake).await.unwrap();
    assert_eq!(price().await.unwrap(), "new");
    rewind(earlier).await.unwrap();
    assert_eq!(price().await.unwrap(), "old");

    // The two remaining nodes can't tell whose clock is right.
    cluster.kill_node(3);
    expect_fault(&cluster, 1, "time_in_doubt", 1).await;
    expect_fault(&cluster, 2, "time_in_doubt", 1).await;
    let refusal = rewind(before_mistake).await.unwrap_err();
    assert!(refusal.message.contains("no majority of clocks"), "{refusal}");
    assert!(keyspace.get("session").await.unwrap().is_some());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn change_that_needs_a_dead_node_is_refused_or_undone() {
    let mut cluster = Cluster::start(3, &["--lanes=1"]).await;
    let client = cluster.client(LONG).await;
    done(&cluster, &["cluster", "balance", "off"]).await;
    let witness = cluster.join_node(&client).await;
    cluster.kill_node(witness);
    let refusal = client.change_members(NodeId(4)).wait(Duration::from_secs(3)).add(Role::Witness);
    assert!(refusal.await.unwrap_err().message.contains("can't get node 4 as a witness"));

    cluster.kill_node(3);
    let (code, said) = cluster.run(&["cluster", "remove", "2", "--wait=3"]).await;
    assert!(code != 0 && said.contains("node 3 does not answer"), "{said}");
    assert_eq!(voters(&client, ShardId::SYSTEM).await, 3);

    // A node may also die after that check. No operation wants this change, as after a cancel.
    let removal = members::remove(&client.newest_catalog().await.unwrap(), DEFAULT, NodeId(2));
    client.keyspace("system").apply(Op::Txn(removal.unwrap().unwrap())).await.unwrap();
    cluster.stop_node(1).await;
    cluster.start_node(1);
    eventually("the change is undone", LONG, async || {
        (voters(&client, DEFAULT).await == 3).ok_or_else(String::new)
    })
    .await;
    client.keyspace("default").put("key", "value").await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn isolated_node_of_atoll_dev_forwards_nothing() {
    let dev = DevCluster::start(3).await;
    let act = |action: &str| {
        let body = json!({ "action": action });
        let response = http_json(&dev.console, "POST /api/dev/1", "atoll-console: 1\r\n", &body);
        assert_eq!(response.unwrap().0, 200);
    };
    let store = Store::connect_lazily(&dev.endpoints[0]);
    store.kv().put(put("first", "1")).await.unwrap();
    let mut watches = store.watches();
    watches.create(Default::default()).await;
    act("isolate");
    store.kv().put(put("second", "2")).await.unwrap_err();
    let ended = loop {
        if let Err(status) = watches.try_receive().await {
            break status;
        }
    };
    assert!(ended.message().contains("node 1 is cut off from shard"), "{ended}");
    act("rejoin");
    eventually("the node serves again", LONG, async || {
        store.kv().put(put("third", "3")).await.map_err(|status| status.to_string())
    })
    .await;
}
