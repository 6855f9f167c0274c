//! Commands wait for an election, and say so when a later retry can succeed.

use std::time::Duration;

use atoll_client::{KeyspaceSpec, Retry};

use crate::harness::{Cluster, Process, eventually};

const LONG: Duration = Duration::from_secs(60);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn join_and_admin_calls_wait_for_a_leader_of_the_catalog() {
    let mut cluster = Cluster::start(3, &[]).await;
    let client = cluster.client(LONG).await;
    client.split("default", "m").await.unwrap();
    cluster.kill_node(3);
    assert_ne!(client.merge("default", "m").await.unwrap_err().retry, Retry::Never);
    assert_ne!(client.split("default", "x").await.unwrap_err().retry, Retry::Never);

    cluster.kill_node(2);
    let line = format!(
        "serve --node-id=4 --data=new --join={} --listen=:0 --peer-listen=:0 --http-listen=:0 \
         --lanes=1 --wal-segment-bytes=32MiB",
        cluster.client_address(1)
    );
    let args: Vec<String> = line.split(' ').map(str::to_owned).collect();
    let joining = Process::start(cluster.folder(), "joining", &args);
    let says = async |text: &str| {
        eventually(text, LONG, async || joining.said().find(text).ok_or(joining.said())).await;
    };
    let elect = async {
        says("waiting for the cluster to join").await;
        cluster.start_node(2);
        says("joined the cluster").await;
    };
    let spec = KeyspaceSpec::new("later");
    let (listed, created, ()) =
        tokio::join!(client.keyspaces(), client.create_keyspace(&spec), elect);
    listed.and(created).unwrap();
}
