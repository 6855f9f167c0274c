//! Joining, adding, promoting and removing nodes, under load and with nodes down.

use std::time::Duration;

use atoll_client::{Client, NodeId, Role, ShardId};

use crate::harness::{Cluster, Load, Process, done, eventually, leader, sized};
use crate::torture::links::Links;

const HISTORY: &str = "--history-revisions=100000000";
const LONG: Duration = Duration::from_secs(60);
const DEFAULT: ShardId = ShardId(2);

/// The voters of a shard, ascending.
async fn voters(client: &Client, shard: ShardId) -> Vec<u64> {
    let catalog = client.newest_catalog().await.expect("the catalog is there");
    let members = &catalog.shard(shard).expect("the shard is there").record.descriptor.members;
    let mut voters: Vec<u64> =
        members.iter().filter(|m| m.role == Role::Voter).map(|m| m.node.0).collect();
    voters.sort_unstable();
    voters
}

/// Checks that a removed node reports its removal and exits.
async fn removed(cluster: &mut Cluster, node: usize) {
    let process = cluster.node(node);
    assert_eq!(process.exit_code(LONG).await, 1, "{}", process.said());
    let said = process.said();
    let last = said.lines().last().unwrap_or_default();
    assert!(last.contains(&format!("node {node} was removed from its cluster")), "{said}");
    cluster.kill_node(node);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn three_nodes_become_five_and_three_others_under_load() {
    let mut cluster = Cluster::start(3, &[HISTORY]).await;
    let client = cluster.client(Duration::from_secs(20)).await;
    let load = Load::start(&cluster, 32).await;
    let enough = sized(300, 20_000);
    for _ in 4..=5 {
        let node = cluster.join_node(&client).await.to_string();
        done(&cluster, &["cluster", "add", &node]).await;
        load.advances(enough).await;
    }
    let shards: Vec<ShardId> =
        load.shards().into_iter().chain([ShardId::SYSTEM, DEFAULT]).collect();
    for shard in &shards {
        assert_eq!(voters(&client, *shard).await, [1, 2, 3, 4, 5], "shard {shard}");
    }
    for node in ["1", "2"] {
        let said = done(&cluster, &["cluster", "remove", node]).await;
        assert!(!said.contains("keeps its replica"), "{said}");
        assert!(said.contains("you can delete its data folder"), "{said}");
        load.advances(enough).await;
    }
    for shard in &shards {
        assert_eq!(voters(&client, *shard).await, [3, 4, 5], "shard {shard}");
    }
    // The remaining nodes serve without the removed ones, and tolerate one failure.
    cluster.kill_node(1);
    cluster.kill_node(2);
    load.advances(enough).await;
    cluster.kill_node(4);
    load.advances(enough).await;
    cluster.start_node(4);
    cluster.node_ready(4).await;
    // A removed node restarted with its bootstrap flags must not bootstrap again.
    cluster.start_node(1);
    removed(&mut cluster, 1).await;
    load.advances(enough).await;
    for shard in &shards {
        assert_ne!(leader(&client, *shard).await, 1);
    }
    cluster.check_sound();
    load.finish(&client).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn removal_of_a_running_node_first_moves_its_copies_where_there_is_room() {
    let mut cluster = Cluster::start(3, &[]).await;
    let client = cluster.client(LONG).await;
    done(&cluster, &["cluster", "balance", "off"]).await;
    cluster.join_node(&client).await;
    let said = done(&cluster, &["cluster", "remove", "3"]).await;
    assert!(said.contains("you can delete its data folder") && !said.contains("too few"), "{said}");
    for shard in [ShardId::SYSTEM, DEFAULT] {
        assert_eq!(voters(&client, shard).await, [1, 2, 4]);
    }
    let said = done(&cluster, &["cluster", "remove", "4"]).await;
    for words in ["you can delete its data folder", "2 of its shards", "add a node"] {
        assert!(said.contains(words), "{words:?} is missing in: {said}");
    }
    assert_eq!(voters(&client, DEFAULT).await, [1, 2]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn folder_of_a_node_that_is_down_is_kept_while_its_shards_lack_copies() {
    let mut cluster = Cluster::start(3, &[]).await;
    cluster.kill_node(3);
    let said = done(&cluster, &["cluster", "remove", "3"]).await;
    assert!(said.contains("keep its data folder for now: 2 of its shards"), "{said}");
    assert!(!said.contains("you can delete"), "{said}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn membership_commands_are_idempotent() {
    let mut cluster = Cluster::start(3, &[]).await;
    let client = cluster.client(Duration::from_secs(20)).await;
    client.keyspace("default").put("k", "v").await.expect("a put");
    let (code, said) = cluster.run(&["cluster", "add", "4"]).await;
    assert_eq!(code, 1, "{said}");
    assert!(said.contains("node 4 is not known") && said.contains("--join"), "{said}");
    cluster.join_node(&client).await;
    for _ in 0..2 {
        let said = done(&cluster, &["cluster", "add", "4", "--shard=2", "--learner"]).await;
        assert!(said.contains("4 (learner)"), "{said}");
    }
    for _ in 0..2 {
        done(&cluster, &["cluster", "promote", "4", "--shard=2"]).await;
    }
    let said = done(&cluster, &["cluster", "add", "4", "--shard=2", "--learner"]).await;
    assert!(said.contains("shard 2: node 4 was a voter already, and stays one"), "{said}");
    assert_eq!(voters(&client, DEFAULT).await, [1, 2, 3, 4]);
    for _ in 0..2 {
        done(&cluster, &["cluster", "transfer-leader", "--shard=2", "--to=4"]).await;
        assert_eq!(leader(&client, DEFAULT).await, 4);
    }
    // Remove the leader's replica twice, then the whole node.
    for _ in 0..2 {
        done(&cluster, &["cluster", "remove", "4", "--shard=2"]).await;
    }
    assert_eq!(voters(&client, DEFAULT).await, [1, 2, 3]);
    done(&cluster, &["cluster", "remove", "4"]).await;
    for node in ["4", "9"] {
        let (code, said) = cluster.run(&["cluster", "remove", node]).await;
        assert_eq!(code, 1, "{said}");
        assert!(said.contains(&format!("node {node} is not in the cluster")), "{said}");
    }
    let catalog = client.newest_catalog().await.expect("the catalog is there");
    assert!(catalog.node(NodeId(4)).is_none());
    let value = client.keyspace("default").get("k").await.expect("a get");
    assert_eq!(value.expect("it is there").value, "v");
    // The node stops and refuses to restart with this folder.
    removed(&mut cluster, 4).await;
    cluster.start_node(4);
    removed(&mut cluster, 4).await;
    cluster.check_sound();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn transfer_to_down_node_completes_on_return() {
    let mut cluster = Cluster::start(3, &[]).await;
    let client = cluster.client(Duration::from_secs(20)).await;
    client.keyspace("default").put("k", "v").await.expect("a put");
    let to = if leader(&client, DEFAULT).await == 3 { 2 } else { 3 };
    cluster.kill_node(to);
    let (code, said) =
        cluster.run(&["cluster", "transfer-leader", "--shard=2", &format!("--to={to}")]).await;
    assert_ne!(code, 0, "{said}");
    let why = format!("node {to} was not heard from for ");
    assert!(said.contains(&why) && said.contains("takes over later"), "{said}");
    client.keyspace("default").put("k", "w").await.expect("the old leader serves");
    cluster.start_node(to);
    eventually("it leads", LONG, async || match leader(&client, DEFAULT).await {
        leader if leader == to => Ok(()),
        other => Err(format!("node {other} leads")),
    })
    .await;
    cluster.check_sound();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn removed_node_deletes_its_replica_on_return() {
    let mut cluster = Cluster::start(3, &[]).await;
    let client = cluster.client(Duration::from_secs(20)).await;
    client.keyspace("default").put("k", "v").await.expect("a put");
    cluster.kill_node(3);
    let said = done(&cluster, &["cluster", "remove", "3", "--shard=2"]).await;
    assert!(said.contains("node 3 keeps its replica"), "{said}");
    assert_eq!(voters(&client, DEFAULT).await, [1, 2]);
    client.keyspace("default").put("k", "w").await.expect("a put");
    cluster.start_node(3);
    cluster.node_ready(3).await;
    eventually("the replica is deleted", LONG, async || {
        let said = done(&cluster, &["cluster", "remove", "3", "--shard=2"]).await;
        if said.contains("keeps its replica") { Err(said) } else { Ok(()) }
    })
    .await;
    // A node that is killed while it is being added resumes after a restart.
    let node = cluster.join_node(&client).await;
    let add = ["cluster", "add", "4", "--shard=2", "--wait=1"];
    cluster.kill_node(node);
    let (code, said) = cluster.run(&add).await;
    assert_ne!(code, 0, "{said}");
    assert!(said.contains("waits for node 4 to catch up"), "{said}");
    cluster.start_node(node);
    done(&cluster, &["cluster", "add", "4", "--shard=2"]).await;
    assert_eq!(voters(&client, DEFAULT).await, [1, 2, 4]);
    cluster.check_sound();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn joining_wrongly_is_refused_with_what_to_do() {
    let cluster = Cluster::start(1, &[]).await;
    let join = format!("--join={}", cluster.client_address(1));
    let cases = [
        ("--node-id=1", join.as_str(), "node 1 is in the cluster already"),
        ("--node-id=2", "--join=127.0.0.1:1", "the cluster to join is unreachable at 127.0.0.1:1"),
        ("--node-id=2", "--join=nowhere", "setting join refused"),
    ];
    for (id, join, words) in cases {
        let folder = tempfile::tempdir().expect("a temporary folder");
        let data = format!("--data={}", folder.path().join("new").display());
        let args =
            ["serve", id, &data, join, "--listen=:0", "--peer-listen=:0", "--http-listen=:0"];
        let mut process = Process::start(folder.path(), "joining", &args.map(str::to_owned));
        assert_ne!(process.exit_code(LONG).await, 0);
        assert!(process.said().contains(words), "{}", process.said());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn wiped_initial_member_does_not_vote() {
    let mut cluster = Cluster::start(3, &[]).await;
    let client = cluster.client(Duration::from_secs(20)).await;
    let keyspace = client.keyspace("default");
    keyspace.put("k", "v").await.expect("a put");
    eventually("the catalog has seen all three", LONG, async || {
        let catalog = client.newest_catalog().await.map_err(|f| f.to_string())?;
        let unseen = catalog.nodes().find(|n| n.incarnation.0 == 0);
        unseen.map_or(Ok(()), |n| Err(format!("node {} has no mark", n.id)))
    })
    .await;
    // Node 3 loses everything while node 2 is down: with node 1 it could elect a leader.
    cluster.kill_node(2);
    cluster.kill_node(3);
    std::fs::remove_dir_all(cluster.data(3)).expect("it is there");
    cluster.start_node(3);
    let short = keyspace.clone().with_timeout(Duration::from_secs(3));
    let failure = short.put("k", "w").await.expect_err("one of three can't acknowledge");
    assert!(failure.happened != atoll_client::Happened::Yes, "{failure}");
    assert!(cluster.node(3).ended().is_none(), "it waits until it can know");
    // With node 2 up, the catalog shows that node 3 lost its data.
    cluster.start_node(2);
    cluster.node_ready(2).await;
    assert_eq!(cluster.node(3).exit_code(LONG).await, 1);
    let said = cluster.node(3).said();
    for words in ["node 3 was part of cluster", "cluster remove 3", "--join"] {
        assert!(said.contains(words), "{words:?} is missing in: {said}");
    }
    assert!(!cluster.data(3).join("IDENTITY").exists(), "it did not take part");
    keyspace.put("k", "x").await.expect("the other two go on");
    // The instructions in the error work.
    done(&cluster, &["cluster", "remove", "3"]).await;
    cluster.kill_node(3);
    let node = cluster.join_node(&client).await;
    done(&cluster, &["cluster", "add", &node.to_string()]).await;
    assert_eq!(voters(&client, DEFAULT).await, [1, 2, 4]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn old_folder_of_a_reused_id_is_refused() {
    let mut cluster = Cluster::start(3, &[]).await;
    let client = cluster.client(LONG).await;
    let node = cluster.join_node(&client).await;
    cluster.kill_node(node);
    done(&cluster, &["cluster", "remove", "4"]).await;
    let [old, new] = ["old", "new"].map(|name| cluster.folder().join(name));
    std::fs::rename(cluster.data(node), &old).expect("it is there");
    cluster.start_node(node);
    let record = eventually("the new folder has joined", LONG, async || {
        let catalog = client.newest_catalog().await.map_err(|f| f.to_string())?;
        catalog.node(NodeId(4)).cloned().ok_or_else(|| "it has no record".to_owned())
    })
    .await;
    cluster.kill_node(node);

    std::fs::rename(cluster.data(node), &new).expect("it is there");
    std::fs::rename(&old, cluster.data(node)).expect("it is there");
    cluster.change_ports(node);
    cluster.start_node(node);
    assert_eq!(cluster.node(node).exit_code(LONG).await, 1);
    let said = cluster.node(node).said();
    assert!(said.contains("no longer belongs to node 4"), "{said}");
    let catalog = client.newest_catalog().await.expect("the catalog is there");
    assert_eq!(catalog.node(NodeId(4)), Some(&record));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn older_copy_of_a_folder_is_refused() {
    let mut cluster = Cluster::start(3, &[]).await;
    let keyspace = cluster.client(LONG).await.keyspace("default");
    let file = cluster.data(3).join("GENERATION");
    let write_for_generations = async |count| {
        for _ in 0..count {
            let before = std::fs::read(&file).ok();
            eventually("the generation rises", LONG, async || {
                keyspace.put("k", "v").await.map_err(|f| f.to_string())?;
                (std::fs::read(&file).ok() != before).ok_or_else(String::new)
            })
            .await;
        }
    };
    write_for_generations(2).await;
    cluster.kill_node(3);
    let [old, new] = ["old", "new"].map(|name| cluster.folder().join(name));
    let copied = std::process::Command::new("cp").arg("-R").arg(cluster.data(3)).arg(&old).status();
    assert!(copied.expect("cp runs").success());
    cluster.start_node(3);
    write_for_generations(3).await;
    cluster.kill_node(3);

    std::fs::rename(cluster.data(3), &new).expect("it is there");
    std::fs::rename(&old, cluster.data(3)).expect("it is there");
    // First without a leader, and then without any peer.
    for peer in [1, 2] {
        cluster.kill_node(peer);
        cluster.start_node(3);
        assert_eq!(cluster.node(3).exit_code(LONG).await, 1);
        let said = cluster.node(3).said();
        assert!(said.contains("is an older copy"), "{said}");
        cluster.kill_node(3);
    }

    std::fs::rename(cluster.data(3), &old).expect("it is there");
    std::fs::rename(&new, cluster.data(3)).expect("it is there");
    cluster.start_node(2);
    cluster.start_node(3);
    keyspace.put("k", "w").await.expect("the original folder votes");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_keyspace_avoids_a_node_that_is_down() {
    let mut cluster = Cluster::start(3, &[]).await;
    let client = cluster.client(LONG).await;
    cluster.kill_node(3);
    leader(&client, ShardId::SYSTEM).await;
    let single = ["keyspace", "create", "single", "--replicas=1", "--shards=6", "--split-evenly"];
    done(&cluster, &single).await;
    done(&cluster, &["keyspace", "create", "triple"]).await;
    for (name, shards_on_node) in [("single", 0), ("triple", 1)] {
        let shards = client.describe_keyspace(name).await.expect("it exists").shards;
        let on_node = shards.iter().filter(|it| it.role_of(NodeId(3)).is_some());
        assert_eq!(on_node.count(), shards_on_node, "{shards:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn late_initial_member_joins() {
    let (mut cluster, mut links) = (Cluster::prepare(3, &[]), Links::open(&[]).await.unwrap());
    for node in cluster.all() {
        links.add(node, cluster.peer_address(node)).await.unwrap();
        cluster.tell_peer_port(node, links.port(node));
    }
    // Node 3 tells the others that it is new, but can't ask them in turn.
    let from_late_node = vec![(3, 1), (3, 2)];
    links.cut(&from_late_node);
    for node in cluster.all() {
        cluster.start_node(node);
        links.started(node, cluster.node(node).id());
    }
    cluster.node_ready(1).await;
    cluster.node_ready(2).await;
    let client = cluster.client(Duration::from_secs(20)).await;
    client.keyspace("default").put("k", "v").await.expect("a put");
    let (code, report) = cluster.run(&["doctor"]).await;
    assert!(code == 3 && report.contains("bad   identity: node 3"), "{report}");
    links.mend(&from_late_node);
    cluster.node_ready(3).await;
    // Once it has caught up, another node may fail.
    eventually("node 3 has caught up", LONG, async || {
        let replica = cluster.replica(&client, 3, DEFAULT).await;
        let replica = replica.ok_or_else(|| "it has no replica".to_owned())?;
        if replica.revision.0 >= 2 { Ok(()) } else { Err(format!("{replica:?}")) }
    })
    .await;
    cluster.kill_node(1);
    let value = client.keyspace("default").get("k").await.expect("a get");
    assert_eq!(value.expect("it is there").value, "v");
    client.keyspace("default").put("k", "w").await.expect("a put");
    cluster.check_sound();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn client_connects_through_node_without_catalog() {
    let mut cluster = Cluster::start(1, &[]).await;
    let client = cluster.client(Duration::from_secs(20)).await;
    client.keyspace("default").put("k", "v").await.expect("a put");
    let node = cluster.join_node(&client).await;
    let address = cluster.client_address(node);
    let newcomer = Client::connect([address]).await.expect("any node will do");
    let value = newcomer.keyspace("default").get("k").await.expect("a get");
    assert_eq!(value.expect("it is there").value, "v");
    newcomer.keyspace("default").put("k", "w").await.expect("a put");
    cluster.check_sound();
}
