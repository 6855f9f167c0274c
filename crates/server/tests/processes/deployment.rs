//! Nodes and clients after addresses, settings or folders have changed under them.

mod containers;
mod memory;
mod network;

use std::time::Duration;

use atoll_client::{Code, NodeId};

use crate::harness::{Cluster, Process, Signal, eventually};
use crate::torture::links::has_connection;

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
        let facts = third.facts.expect_err("node 2 does not speak for node 3");
        let failure = third.replicas.expect_err("node 3 is down");
        let is_named = failure.code == Code::Unreachable && failure.message.contains("to node 2");
        let is_named = is_named && facts.message.contains("to node 2");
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
    let single = Process::start(cluster.folder(), "single", &args);
    await_put(&cluster).await;
    // While that node is down, the others can't know that it has a cluster.
    drop(single);
    for node in [2, 3] {
        cluster.start_node(node);
    }
    eventually("the new nodes wait for node 1 alone", LONG, async || {
        let said = [2, 3].map(|node| cluster.node(node).said()).concat();
        let is_only =
            |line: &str| line.matches("node ").count() == 2 && line.contains("from node 1");
        if said.lines().any(is_only) { Ok(()) } else { Err(said) }
    })
    .await;
    let single = Process::start(cluster.folder(), "single", &args);
    for node in [2, 3] {
        assert_eq!(cluster.node(node).exit_code(LONG).await, 1);
        let (said, join) =
            (cluster.node(node).said(), format!("--join {}", cluster.client_address(1)));
        assert!(said.contains(&join), "{said}");
    }

    drop(single);
    cluster.start_node(1);
    cluster.node_ready(1).await;
    let (_, said) = cluster.run(&["doctor"]).await;
    assert!(said.contains("lists node 2, 3, which is not in this cluster"), "{said}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_of_two_machines_that_join_with_one_id_stops() {
    let mut cluster = Cluster::start(1, &[]).await;
    let client = cluster.client(LONG).await;
    let (first, second) = tokio::join!(client.begin_join(NodeId(2)), client.begin_join(NodeId(2)));
    assert_ne!(first.unwrap(), second.unwrap());

    let join = format!("--join={}", cluster.client_address(1));
    let mut twins = [2, 3].map(|_| {
        let node = cluster.prepare_node();
        let mut args = cluster.args(node);
        args.retain(|it| !it.starts_with("--join=") && !it.starts_with("--node-id="));
        args.extend([join.clone(), "--node-id=2".to_owned()]);
        Process::start(cluster.folder(), &format!("twin-{node}"), &args)
    });
    let loser = eventually("one of them stops", LONG, async || {
        twins.iter_mut().position(|it| it.ended().is_some()).ok_or_else(|| "both run".to_owned())
    })
    .await;
    let said = twins[loser].said();
    let causes = ["is in the cluster already", "another data folder"];
    assert!(causes.iter().any(|it| said.contains(it)), "{said}");
    let recorded = client.newest_catalog().await.unwrap().node(NodeId(2)).cloned().unwrap();
    assert_eq!(recorded.client_address, cluster.client_address(3 - loser), "{said}");
    twins[1 - loser].check_sound();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_removals_at_once_both_end() {
    // With three nodes each is the other's only target. With four they compete for the last one.
    tokio::join!(remove_two_of(3), remove_two_of(4));
}

async fn remove_two_of(nodes: usize) {
    let cluster = Cluster::start(nodes, &[]).await;
    let create =
        "keyspace create pairs --protocol primary-backup --replicas 2 --min-in-sync 1 --split g,n";
    assert_eq!(cluster.run(&Vec::from_iter(create.split(' '))).await.0, 0);
    let client = cluster.client(LONG).await;
    client.keyspace("pairs").put("a", "1").await.expect("a put");
    let remove = |node| client.change_members(NodeId(node)).wait(LONG).remove();
    let (second, third) = tokio::join!(remove(2), remove(3));
    assert_eq!((second.err(), third.err()), (None, None));
    let found = client.keyspace("pairs").get("a").await.expect("a get");
    assert_eq!(found.expect("the key").value, "1");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn doctor_names_a_node_that_cannot_call_another() {
    let mut cluster = Cluster::prepare(2, &[]);
    // A proxy in front of node 2 closes the connections of node 1.
    let proxy = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    cluster.tell_client_port(2, proxy.local_addr().unwrap().port());
    cluster.start_all();
    let (target, node_1) = (cluster.client_address(2), cluster.node(1).id());
    let forward = tokio::spawn(async move {
        let mut pipes = tokio::task::JoinSet::new();
        while let Ok((mut caller, from)) = proxy.accept().await {
            if !has_connection(node_1, from, proxy.local_addr().unwrap())
                && let Ok(mut node) = tokio::net::TcpStream::connect(&target).await
            {
                pipes.spawn(
                    async move { tokio::io::copy_bidirectional(&mut caller, &mut node).await },
                );
            }
        }
    });
    cluster.ready().await;
    let (code, said) = cluster.run(&["doctor"]).await;
    assert!(code != 0 && said.contains("node 1 can't reach node 2 as a client"), "{said}");
    assert!(!said.contains("node 2 can't reach"), "{said}");
    forward.abort();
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
