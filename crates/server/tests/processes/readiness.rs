//! What a node reports to the programs that supervise it.

use std::time::Duration;

use tokio::net::UnixDatagram;

use crate::harness::{Cluster, Signal, done, eventually, http_get, within};

const LONG: Duration = Duration::from_secs(60);

async fn expect_caught_up(cluster: &Cluster, node: usize, status: u16) -> String {
    eventually(&format!("/caught-up of node {node} is {status}"), LONG, async || {
        let (code, body) = http_get(&cluster.http_address(node), "/caught-up")?;
        if code == status { Ok(body) } else { Err(body) }
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn caught_up_waits_for_missed_shards() {
    let mut cluster = Cluster::start(3, &[]).await;
    let client = cluster.client(LONG).await;
    done(&cluster, &["keyspace", "create", "carts", "--protocol=leaderless", "--shards=1"]).await;
    cluster.kill_node(3);
    expect_caught_up(&cluster, 1, 200).await;
    let (data, info) = cluster.keyspace(&client, "new", &[]).await;
    data.put("key", "value").await.unwrap();

    cluster.start_node(3);
    expect_caught_up(&cluster, 3, 200).await;
    let client = cluster.client(LONG).await;
    let replica = cluster.replica(&client, 3, info.shards[0].shard).await;
    assert!(replica.is_some_and(|replica| replica.term.0 > 0));

    cluster.kill_node(1);
    cluster.kill_node(2);
    assert!(expect_caught_up(&cluster, 3, 503).await.contains(r#""caught_up":false"#));
    eventually("the metrics count the three Raft shards", LONG, async || {
        let (_, text) = http_get(&cluster.http_address(3), "/metrics")?;
        if text.contains("\natoll_replicas_without_leader 3\n") { Ok(()) } else { Err(text) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn systemd_is_notified_before_a_majority_runs() {
    let mut cluster = Cluster::prepare(3, &[]);
    let path = cluster.folder().join("notify");
    let socket = UnixDatagram::bind(&path).unwrap();
    let next = async || {
        let mut buffer = [0; 1024];
        let length = within("a notification", LONG, socket.recv(&mut buffer)).await.unwrap();
        String::from_utf8_lossy(&buffer[..length]).into_owned()
    };
    cluster.set_variables(1, vec![("NOTIFY_SOCKET".into(), path.display().to_string())]);
    cluster.start_node(1);
    let first = next().await;
    assert!(first.starts_with("READY=1\n") && first.contains("majority"), "{first}");
    assert_eq!(http_get(&cluster.http_address(1), "/health").unwrap().0, 200);
    cluster.start_all();
    while !next().await.ends_with("STATUS=serving") {}
    cluster.send(1, Signal::Terminate);
    while !next().await.starts_with("STOPPING=1") {}
    assert_eq!(cluster.node(1).exit_code(LONG).await, 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn caught_up_waits_until_a_backup_is_in_sync() {
    let mut cluster = Cluster::start(3, &[]).await;
    done(
        &cluster,
        &[
            "keyspace",
            "create",
            "orders",
            "--protocol=primary-backup",
            "--replicas=3",
            "--shards=1",
        ],
    )
    .await;
    let client = cluster.client(LONG).await;
    let is_in_sync = async || {
        let shard = client.describe_keyspace("orders").await.unwrap().shards[0].shard;
        client.in_sync(shard).unwrap().nodes.contains(&atoll_client::NodeId(3))
    };
    expect_caught_up(&cluster, 2, 200).await;
    cluster.kill_node(3);
    client.keyspace("orders").put("17", "paid").await.unwrap();
    assert!(!is_in_sync().await);
    cluster.start_node(3);
    expect_caught_up(&cluster, 3, 200).await;
    assert!(is_in_sync().await);
}
