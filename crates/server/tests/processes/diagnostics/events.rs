//! `atoll cluster events`.

use atoll_client::{Keys, NodeId, Previous, ShardId};

use super::*;
use crate::auth::enable;
use crate::auth::nats::{connect as connect_nats, exchange};
use crate::harness::Ports;

fn says(text: &'static str) -> impl Fn(&Value) -> bool {
    move |it| it["text"].as_str().is_some_and(|it| it.contains(text))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn last_night_is_known_after_all_nodes_were_killed() {
    let mut cluster = Cluster::start(3, &[]).await;
    enable(&cluster).await;
    let app = connect(&cluster, "app", "cleanup").await.keyspace("default");
    let puts = (0..150).map(|number| app.put(format!("app/old/{number}"), ""));
    futures_util::future::try_join_all(puts).await.unwrap();
    app.delete_range(Keys::prefix("app/old/"), Previous::Drop).await.unwrap();
    for line in [
        "keyspace create orders",
        "backup create saved",
        "keyspace drop orders --yes",
        "backup restore saved --keyspace orders",
        "keyspace split default --at m",
    ] {
        let (code, output) = run(&cluster, "root", line).await;
        assert_eq!(code, 0, "{line}: {output}");
    }
    cluster.kill_node(3);
    find(&cluster, "root", "cluster events", says("lost contact with node 3")).await;
    let (_, output) = run(&cluster, "root", "cluster events").await;
    assert!(output.contains("the records of node 3 are missing"), "{output}");
    cluster.start_node(3);
    cluster.ready().await;

    let texts = async |cluster: &Cluster| list(cluster, "root", "cluster events -n 10000").await;
    let before = texts(&cluster).await;
    eventually("the events are on disk", LONG, async || {
        let read = |node| std::fs::read(cluster.data(node).join("EVENTS")).unwrap_or_default();
        let files =
            String::from_utf8_lossy(&cluster.all().flat_map(read).collect::<Vec<_>>()).into_owned();
        let mut kept = before.iter().filter(|it| it["kind"] != "leader");
        kept.find(|it| !files.contains(it["text"].as_str().unwrap()))
            .map_or(Ok(()), |it| Err(it.to_string()))
    })
    .await;
    cluster.all().for_each(|node| cluster.kill_node(node));
    cluster.start_node(1);
    find(&cluster, "root", "cluster events", says("node 1 started")).await;
    cluster.start_all();
    cluster.ready().await;

    let all = "cluster events -n 10000";
    let it =
        find(&cluster, "app", "cluster events --kind deletion", says("deleted 150 keys")).await;
    assert!(
        it["user"] == "app" && it["name"] == "cleanup" && it["keys"] == "prefix app/old/",
        "{it}"
    );
    for text in ["dropped keyspace orders", "restored keyspace orders", "started: split default"] {
        assert_eq!(find(&cluster, "root", all, says(text)).await["user"], "root");
    }
    for text in ["of keyspace default was split", "became the leader", "node 3 started"] {
        assert_eq!(find(&cluster, "guest", all, says(text)).await["user"], Value::Null);
    }
    let seen = list(&cluster, "guest", all).await;
    assert!(seen.iter().all(|it| it["client"].is_null()), "{seen:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_node_and_its_replica_are_events() {
    let mut cluster = Cluster::start(1, &[]).await;
    let client = cluster.client(LONG).await;
    let node = NodeId(cluster.join_node(&client).await as u64);
    client.change_members(node).shard(ShardId(2)).add(atoll_client::Role::Voter).await.unwrap();
    find(&cluster, "", "cluster events --kind node", says("node 2 joined")).await;
    find(&cluster, "", "cluster events --kind move", says("from nodes 1 to nodes 1, 2")).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn purge_of_many_commands_is_one_event() {
    let mut ports = Ports::new();
    let address = format!("127.0.0.1:{}", ports.reserve());
    let cluster = Cluster::start(1, &[&format!("--nats-listen={address}")]).await;
    let (mut nats, _) = connect_nats(&address);
    let mut call = |before: &str, subject: &str, body: &str| {
        exchange(&mut nats, &format!("{before}PUB {subject} r {}\r\n{body}\r\n", body.len()));
        exchange(&mut nats, "")
    };
    let subscribe = "CONNECT {\"verbose\":false,\"name\":\"janitor\"}\r\nSUB r 1\r\n";
    call(subscribe, "$JS.API.STREAM.CREATE.S", r#"{"name":"S","subjects":["s"]}"#);
    assert!(call(&"PUB s 0\r\n\r\n".repeat(2499), "s", "").contains("2500"));
    assert!(call("", "$JS.API.STREAM.PURGE.S", "").contains("2500"));
    let it = find(&cluster, "", "cluster events", says("deleted 2500 messages")).await;
    assert!(it["name"] == "janitor" && it["keys"] == "stream S", "{it}");
    assert_eq!(list(&cluster, "", "cluster events --kind deletion").await.len(), 1);
}
