//! Nodes and clients after addresses, settings or folders have changed under them.

use std::time::Duration;

use atoll_client::{Code, NodeId};

use crate::harness::{Cluster, Process, Signal, eventually};

const LONG: Duration = Duration::from_secs(60);

async fn await_put(cluster: &Cluster) {
    eventually("a node serves", LONG, async || match cluster.run(&["put", "key", "1"]).await {
        (0, _) => Ok(()),
        (_, said) => Err(said),
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn client_stays_with_the_cluster_that_it_met_first() {
    let mut cluster = Cluster::start(1, &[]).await;
    let keys = cluster.client(Duration::from_secs(3)).await.keyspace("default");
    eventually("a put", LONG, async || keys.put("order/1", "paid").await.map_err(|it| it.message))
        .await;
    let (data, aside) = (cluster.data(1), cluster.folder().join("aside"));
    cluster.kill_node(1);
    std::fs::rename(&data, &aside).unwrap();
    cluster.start_node(1);
    cluster.ready().await;
    eventually("the refusal names its reason", LONG, async || {
        let refusal = keys.put("order/2", "paid").await.unwrap_err().message;
        if refusal.contains("belongs to another cluster") { Ok(()) } else { Err(refusal) }
    })
    .await;
    let other = cluster.client(LONG).await.keyspace("default");
    assert_eq!(other.get("order/2").await.unwrap(), None);

    cluster.kill_node(1);
    std::fs::remove_dir_all(&data).unwrap();
    std::fs::rename(&aside, &data).unwrap();
    cluster.start_node(1);
    let get = async || keys.get("order/1").await.map_err(|it| it.message);
    assert_eq!(eventually("its own cluster is back", LONG, get).await.unwrap().value, "paid");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn client_takes_no_node_for_another() {
    let mut cluster = Cluster::start(3, &[]).await;
    let client = cluster.client(LONG).await;
    // Node 3 goes on advertising its address, at which node 2 is reached now.
    let (stale, other) = (cluster.client_address(3), cluster.client_address(2));
    cluster.kill_node(3);
    let listener = tokio::net::TcpListener::bind(stale).await.unwrap();
    let forward = tokio::spawn(async move {
        let mut pipes = tokio::task::JoinSet::new();
        while let Ok((mut caller, _)) = listener.accept().await {
            let mut node = tokio::net::TcpStream::connect(&other).await.unwrap();
            pipes.spawn(async move { tokio::io::copy_bidirectional(&mut caller, &mut node).await });
        }
    });
    eventually("the client names the node that it has reached", LONG, async || {
        let nodes = client.cluster_status().await.map_err(|it| it.message)?.nodes;
        let third = nodes.into_iter().find(|it| it.node.id == NodeId(3)).unwrap();
        let failure = third.replicas.expect_err("node 3 is down");
        let is_named = failure.code == Code::Unreachable && failure.message.contains("to node 2");
        if is_named { Ok(()) } else { Err(failure.message) }
    })
    .await;
    forward.abort();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn longer_bootstrap_list_founds_no_second_cluster() {
    let mut cluster = Cluster::prepare(3, &[]);
    let mut args = cluster.args(1);
    let list = args.iter_mut().find(|it| it.starts_with("--bootstrap=")).unwrap();
    list.truncate(list.find(',').unwrap());
    let _single = Process::start(cluster.folder(), "single", &args);
    await_put(&cluster).await;
    for node in [2, 3] {
        cluster.start_node(node);
    }
    for node in [2, 3] {
        assert_eq!(cluster.node(node).exit_code(LONG).await, 1);
        let (said, join) =
            (cluster.node(node).said(), format!("--join {}", cluster.client_address(1)));
        assert!(said.contains(&join), "{said}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_that_waits_to_join_handles_a_stop_signal() {
    let mut cluster = Cluster::prepare(3, &[]);
    cluster.start_node(1);
    eventually("the only founder listens", LONG, async || {
        let said = cluster.node(1).said();
        if said.contains("node is up") { Ok(()) } else { Err(said) }
    })
    .await;
    let node = cluster.prepare_node();
    let mut args = cluster.args(node);
    args.retain(|it| !it.starts_with("--join="));
    args.push(format!("--join={}", cluster.client_address(1)));
    let mut joiner = Process::start(cluster.folder(), "joiner", &args);
    eventually("the node waits", LONG, async || {
        let said = joiner.said();
        if said.contains("waiting for the cluster") { Ok(()) } else { Err(said) }
    })
    .await;
    joiner.send(Signal::Terminate);
    // Without a handler the signal would kill it, but not if it were process 1.
    assert_eq!(joiner.exit_code(LONG).await, 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_goes_on_without_its_working_folder() {
    let cluster = Cluster::prepare(1, &[]);
    let folder = tempfile::tempdir().unwrap();
    let mut node = Process::start(folder.path(), "node", &cluster.args(1));
    await_put(&cluster).await;
    drop(folder);
    for line in ["keyspace create new", "put key 1 -k new", "compact -k new --defragment"] {
        let (code, said) = cluster.run(&Vec::from_iter(line.split(' '))).await;
        assert_eq!(code, 0, "{line}: {said}");
    }
    assert!(node.ended().is_none());
}
