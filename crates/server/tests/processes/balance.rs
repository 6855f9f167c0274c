//! The balancer: nodes that join, drain and fail, and shards that split and merge by themselves.

use std::collections::BTreeSet;
use std::time::Duration;

use atoll_client::{Client, Copies, Descriptor, Keys, Keyspace, NodeId, Previous, Role, ShardId};
use atoll_transport::stub::v1::admin_client::AdminClient;
use atoll_wire::v1 as pb;

use crate::harness::{Cluster, Load, Process, done, eventually, leader, within};
use crate::quiet::sum;

const HISTORY: &str = "--history-revisions=100000000";
const LONG: Duration = Duration::from_secs(90);

async fn start(nodes: usize, balance: &[&str]) -> (Cluster, Client) {
    let cluster = Cluster::start(nodes, &[HISTORY]).await;
    let client = cluster.client(Duration::from_secs(30)).await;
    done(&cluster, &[&["cluster", "balance", "--join-delay=0s"], balance].concat()).await;
    (cluster, client)
}

/// Waits until no move or split is open and the shards are as `expected`.
async fn settled(client: &Client, what: &str, expected: impl Fn(&[Descriptor]) -> bool) {
    eventually(what, LONG, async || {
        let catalog = client.newest_catalog().await.map_err(|f| f.to_string())?;
        let shards: Vec<_> = catalog.descriptors().filter(|d| !d.dropped).cloned().collect();
        let moves = client.moves().await.map_err(|f| f.to_string())?;
        let is_done = moves.is_empty() && expected(&shards);
        if is_done { Ok(()) } else { Err(format!("{moves:?} {shards:?}")) }
    })
    .await;
}

fn voters(shard: &Descriptor) -> BTreeSet<u64> {
    shard.members.iter().filter(|m| m.role == Role::Voter).map(|m| m.node.0).collect()
}

async fn fill(client: &Client, keyspace: &str, keys: u32, value_bytes: usize) {
    let batch = client.keyspace(keyspace).batch();
    let batch = (0..keys).fold(batch, |it, i| it.put(format!("user{i:04}"), vec![7; value_bytes]));
    batch.commit().await.expect("the keys are written");
}

async fn count(client: &Client, keyspace: &str) -> u64 {
    client.keyspace(keyspace).scan(Keys::all()).count().await.expect("a count")
}

/// A primary-backup and a leaderless keyspace with three replicas, in which `k` is `v`.
async fn other_protocols(cluster: &Cluster, client: &Client) -> [Keyspace; 2] {
    for name in ["primary-backup", "leaderless"] {
        let create = ["keyspace", "create", name, "--protocol", name, "--replicas=3", "--shards=1"];
        done(cluster, &create).await;
    }
    let keyspaces =
        [client.keyspace("primary-backup"), client.keyspace("leaderless").copies(Copies::Quorum)];
    for keyspace in &keyspaces {
        keyspace.put("k", "v").await.expect("a put");
    }
    keyspaces
}

async fn check_values(keyspaces: &[Keyspace]) {
    for keyspace in keyspaces {
        assert_eq!(keyspace.get("k").await.expect("a get").expect("the key").value, "v");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn all_protocols_move_to_new_nodes() {
    let (mut cluster, client) = start(3, &["off", "--move-rate=1MiB"]).await;
    let keyspaces = other_protocols(&cluster, &client).await;
    for old in 1..=3 {
        cluster.join_node(&client).await;
        client.drain(NodeId(old)).start().await.expect("the drain starts");
    }
    for old in 1..=3 {
        client.drain(NodeId(old)).wait(LONG).run().await.expect("the drain ends");
    }
    cluster.check_sound();
    (1..=3).for_each(|old| cluster.kill_node(old));
    check_values(&keyspaces).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn move_rate_delays_snapshots_and_metrics_show_the_move() {
    let mut cluster =
        Cluster::start(1, &["--log-keep-entries=1", "--persist-interval=100ms"]).await;
    let client = cluster.client(Duration::from_secs(30)).await;
    done(&cluster, &["cluster", "balance", "off", "--move-rate=256KiB"]).await;
    fill(&client, "default", 80, 100_000).await;
    eventually("the log is compacted", LONG, async || {
        client.keyspace("default").put("k", "v").await.map_err(|f| f.to_string())?;
        let replicas = client.replicas_of(NodeId(1)).await.map_err(|f| f.to_string())?;
        (replicas[1].first_index.0 > 2).ok_or(format!("{replicas:?}"))
    })
    .await;
    cluster.join_node(&client).await;
    client.drain(NodeId(1)).start().await.expect("the drain starts");
    let reaches = async |node, metric, least| {
        let probe = async || match sum(&cluster, &[node], metric)? {
            value if value >= least => Ok(()),
            value => Err(value.to_string()),
        };
        eventually(metric, LONG, probe).await;
    };
    reaches(1, "atoll_snapshots_delayed", 1).await;
    reaches(1, "atoll_moves_outgoing", 1).await;
    reaches(2, "atoll_moves_incoming", 1).await;
    done(&cluster, &["cluster", "balance", "--move-rate=0"]).await;
    client.drain(NodeId(1)).wait(LONG).run().await.expect("the drain ends");
    reaches(1, "atoll_snapshot_sent_bytes_total", 8_000_000).await;
    reaches(2, "atoll_moves_total", 1).await;
    assert_eq!(count(&client, "default").await, 81);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn joined_node_is_filled_and_planner_is_drained() {
    let (mut cluster, client) = start(3, &[]).await;
    let load = Load::start(&cluster, 4).await;
    let follow = ["cluster", "moves", "--follow", "--endpoints", &cluster.endpoints()];
    let follow = Process::start(cluster.folder(), "moves", &follow.map(str::to_owned));
    let printed = async |words: &str| {
        let probe = async || follow.said().contains(words).ok_or(follow.said());
        eventually(words, LONG, probe).await;
    };
    printed("no moves in progress").await;
    cluster.join_node(&client).await;
    let on_new = |shards: &[Descriptor]| shards.iter().filter(|d| voters(d).contains(&4)).count();
    settled(&client, "node 4 has its share", |shards| on_new(shards) == 4).await;
    eventually("node 4 leads a shard", LONG, async || {
        let replicas = client.replicas_of(NodeId(4)).await.map_err(|f| f.to_string())?;
        replicas.iter().any(|r| r.state == "leader").ok_or(format!("{replicas:?}"))
    })
    .await;
    printed("to 4 (rebalance)  done").await;

    let planner = leader(&client, ShardId::SYSTEM).await as u64;
    let said = done(&cluster, &["cluster", "drain", &planner.to_string()]).await;
    assert!(said.contains("(drain)") && said.contains("is drained"), "{said}");
    let others: BTreeSet<u64> = (1..=4).filter(|node| *node != planner).collect();
    assert!(client.catalog().descriptors().all(|d| voters(d) == others));
    cluster.kill_node(planner as usize);
    load.advances(50).await;
    cluster.check_sound();
    load.finish(&client).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_without_disk_is_replaced_by_drain_and_join() {
    let (mut cluster, client) = start(3, &["off"]).await;
    fill(&client, "default", 100, 100).await;
    let keyspaces = other_protocols(&cluster, &client).await;
    cluster.kill_node(3);
    std::fs::remove_dir_all(cluster.data(3)).expect("it is there");
    let (code, said) = cluster.run(&["cluster", "drain", "3", "--wait=1"]).await;
    assert!(code != 0 && said.contains("the drain continues"), "{said}");
    let status = done(&cluster, &["cluster", "status"]).await;
    assert!(status.contains("down") && status.contains("node 3 is draining"), "{status}");
    assert!(status.lines().all(|line| line.chars().count() <= 80), "{status}");
    cluster.start_in_place_of(3);
    done(&cluster, &["cluster", "drain", "3"]).await;
    done(&cluster, &["cluster", "remove", "3"]).await;
    settled(&client, "node 4 has all", |all| all.iter().all(|d| voters(d) == [1, 2, 4].into()))
        .await;
    cluster.kill_node(1);
    check_values(&keyspaces).await;
    assert_eq!(count(&client, "default").await, 100);
    cluster.check_sound();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn planner_killed_during_a_move_is_replaced() {
    let (mut cluster, client) = start(3, &["off", "--replace-after=2s"]).await;
    fill(&client, "default", 100, 100).await;
    cluster.join_node(&client).await;
    let planner = leader(&client, ShardId::SYSTEM).await;
    client.balance(|it| it.enabled = true).await.expect("the settings change");
    let mut catalog = client.catalog();
    while catalog.descriptors().all(|d| d.role_of(NodeId(4)).is_none()) {
        catalog = within("a move starts", LONG, client.newer_catalog(catalog.revision())).await;
    }
    cluster.kill_node(planner);
    let others: BTreeSet<u64> = (1..=4).filter(|node| *node != planner as u64).collect();
    settled(&client, "it is replaced", |all| all.iter().all(|d| voters(d) == others)).await;
    assert_eq!(count(&client, "default").await, 100);
    cluster.check_sound();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn filled_node_can_still_become_a_witness() {
    let (mut cluster, client) = start(2, &[]).await;
    cluster.join_node(&client).await;
    settled(&client, "three replicas", |all| all.iter().all(|d| voters(d).len() == 3)).await;
    done(&cluster, &["cluster", "add", "3", "--witness"]).await;
    let is_witness = |d: &Descriptor| d.role_of(NodeId(3)) == Some(Role::Witness);
    settled(&client, "node 3 is a witness", |all| all.iter().all(is_witness)).await;
    cluster.check_sound();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replicas_spread_over_zones() {
    let mut cluster = Cluster::prepare(3, &[]);
    for (node, zone) in [(1, "a"), (2, "a"), (3, "b")] {
        cluster.set_variables(node, vec![("ATOLL_ZONE".to_owned(), zone.to_owned())]);
    }
    cluster.start_all();
    cluster.ready().await;
    let client = cluster.client(Duration::from_secs(30)).await;
    client.balance(|it| it.join_delay = Duration::ZERO).await.expect("the settings change");
    cluster.join_node(&client).await;
    let is_spread = |d: &Descriptor| d.members.len() == 3 && voters(d).is_superset(&[3, 4].into());
    settled(&client, "one replica is in zone a", |all| all.iter().all(is_spread)).await;
    assert!(done(&cluster, &["cluster", "status"]).await.contains("zone a: node 1, 2"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn shards_follow_the_size_of_the_data() {
    let (mut cluster, client) = start(4, &["off", "--split-size=256KiB", "--merge-after=0s"]).await;
    fill(&client, "default", 800, 1000).await;
    done(&cluster, &["cluster", "balance", "on"]).await;
    settled(&client, "default has four shards", |all| all.len() == 5).await;
    assert_eq!(count(&client, "default").await, 800);
    let most = Keys::between("user0005", "user0795");
    client
        .keyspace("default")
        .delete_range(most, Previous::Drop)
        .await
        .expect("the keys are deleted");
    settled(&client, "default has one shard", |all| all.len() == 2).await;
    assert_eq!(count(&client, "default").await, 10);
    cluster.check_sound();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn busy_shard_splits() {
    let (_cluster, client) = start(1, &["--split-load=10", "--split-after=0s"]).await;
    let keyspace = client.keyspace("default");
    eventually("default is split", LONG, async || {
        for i in 0..100 {
            keyspace.get(format!("{i:02}")).await.expect("a get");
        }
        (client.catalog().descriptors().count() > 2).ok_or("one shard".to_owned())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bytes_include_history_messages_and_leaderless_rows() {
    let (cluster, client) = start(1, &[]).await;
    let has = async |name: &str, expected: std::ops::Range<u64>| {
        let shard = client.describe_keyspace(name).await.expect("it exists").shards[0].shard;
        eventually("the bytes are counted", LONG, async || {
            let usage = client.usage().await.map_err(|f| f.to_string())?;
            let bytes = usage.shards.get(&shard).and_then(|it| it.bytes);
            bytes.filter(|it| expected.contains(it)).ok_or(format!("{usage:?}"))
        })
        .await;
    };
    fill(&client, "default", 100, 1000).await;
    fill(&client, "default", 100, 1000).await;
    has("default", 200_000..210_000).await;
    fill(&client, "default", 100, 1000).await;
    done(&cluster, &["stream", "create", "mail"]).await;
    let message = atoll_client::NewMessage { body: vec![7; 50_000].into(), ..Default::default() };
    client.keyspace("default").stream("mail").publish(message).await.expect("a message");
    has("default", 350_000..360_000).await;
    client.keyspace("default").compact(0).await.expect("history is compacted");
    has("default", 150_000..160_000).await;
    done(&cluster, &["keyspace", "create", "l", "--protocol=leaderless", "--shards=1"]).await;
    client.keyspace("l").put("k", vec![7; 30_000]).await.expect("a put");
    has("l", 30_000..31_000).await;
    assert!(done(&cluster, &["cluster", "status"]).await.contains("node 1: load "));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn hot_shards_of_one_node_get_other_leaders() {
    let (cluster, client) = start(3, &["off", "--rebalance-load=1", "--rebalance-after=1s"]).await;
    done(&cluster, &["keyspace", "create", "t", "--split=b,c,d,e,f,g,h,i"]).await;
    let mut shards = client.describe_keyspace("t").await.expect("it exists").shards;
    shards.retain(|d| d.members[0].node == NodeId(3));
    let read = async || {
        for shard in shards.iter().cycle().take(30) {
            client.keyspace("t").get([&shard.start[..], b"0"].concat()).await.expect("a get");
        }
    };
    eventually("the load is reported", LONG, async || {
        read().await;
        let said = done(&cluster, &["cluster", "hot"]).await;
        said.contains("times the mean load; balancing is off").ok_or(said)
    })
    .await;
    let mut feed = client.follow_moves();
    let step = async { feed.next().await.remove(0).change };
    let spread = async {
        client.balance(|it| it.enabled = true).await.expect("the settings change");
        eventually("each node has load", LONG, async || {
            read().await;
            let (usage, traffic) = client.usage_and_traffic().await.map_err(|f| f.to_string())?;
            let leaders: BTreeSet<_> =
                shards.iter().map(|d| usage.shards[&d.shard].leader).collect();
            (leaders.len() == 3 && !traffic.is_empty()).ok_or(format!("{usage:?}"))
        })
        .await;
    };
    let (step, ()) = tokio::join!(within("a step", LONG, step), spread);
    assert!(step.starts_with("leader from node 3") && step.contains("(load: "), "{step}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn text_keys_spread_over_requested_shards() {
    let (cluster, client) = start(1, &["off", "--split-after=0s"]).await;
    let said = done(&cluster, &["keyspace", "create", "t", "--shards=4"]).await;
    assert!(said.contains("into 4 shards"), "{said}");
    fill(&client, "t", 1000, 1).await;
    done(&cluster, &["cluster", "balance", "on"]).await;
    settled(&client, "t has four shards", |all| all.len() == 6).await;
    let shards = client.describe_keyspace("t").await.expect("it exists").shards;
    let starts: Vec<_> = shards.into_iter().map(|d| d.start).collect();
    assert_eq!(starts, ["", "user025", "user05", "user075"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn grpc_and_cli_share_settings_and_refusals() {
    let (cluster, _client) = start(1, &["--replace-after=1h"]).await;
    let address = format!("http://{}", cluster.client_address(1));
    let endpoint = tonic::transport::Endpoint::from_shared(address).unwrap();
    let mut admin = AdminClient::new(endpoint.connect().await.unwrap());
    let change = pb::BalanceSettings { split_load: Some(7), ..Default::default() };
    let settings = admin.balance(change).await.unwrap().into_inner();
    assert_eq!((settings.split_load, settings.replace_after_ms), (Some(7), Some(3_600_000)));
    done(&cluster, &["cluster", "balance", "off", "--keyspace=default"]).await;
    let policy = pb::KeyspacePolicy { keyspace: "default".to_owned(), ..Default::default() };
    assert_eq!(admin.balance_keyspace(policy).await.unwrap().get_ref().auto_split, Some(false));
    let usage = admin.usage(pb::UsageRequest { hot_shards: 1 }).await.unwrap().into_inner();
    assert_eq!(usage.nodes[0].id, 1);
    let mut moves = admin.moves(pb::MovesRequest { follow: true }).await.unwrap().into_inner();
    let drain = admin.drain(pb::DrainRequest { node: 1, cancel: false }).await.unwrap();
    assert_eq!(drain.get_ref().remaining_replicas, 2);
    let first = within("progress", LONG, moves.message()).await.unwrap().unwrap();
    assert_eq!(first.moves[0].state, "waits for a node to join");
    for (args, words) in [
        ("cluster add 1", "node 1 is draining"),
        ("cluster drain 9", "node 9 is not in the cluster"),
        ("cluster balance --split-size=1KiB", "1024 bytes, minimum 65536"),
        ("cluster balance --move-rate=1KiB", "1024 bytes per second, minimum 262144"),
        ("cluster balance on --keyspace=system", "keyspace system keeps its shards"),
        ("keyspace create big --shards=4097", "1 to 4096"),
    ] {
        let (code, said) = cluster.run(&args.split(' ').collect::<Vec<_>>()).await;
        assert!(code != 0 && said.contains(words), "{args}: {said}");
    }
    done(&cluster, &["cluster", "drain", "1", "--cancel"]).await;
    assert!(done(&cluster, &["cluster", "moves"]).await.contains("no moves in progress"));
}
