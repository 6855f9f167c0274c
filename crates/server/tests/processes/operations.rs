//! Commands that are killed: the cluster ends their operations, also while balancing is off.

use std::time::Duration;

use atoll_client::{Client, KeyspaceSpec, NodeId, NodeMode, Pin, ShardId};
use atoll_transport::stub::v1::admin_client::AdminClient;
use atoll_wire::v1 as pb;

use crate::harness::{Cluster, Process, done, eventually, leader, within};

const LONG: Duration = Duration::from_secs(90);

/// Starts a command, kills it once it has recorded its operation, and returns the id of that.
async fn kill(cluster: &Cluster, client: &Client, line: &str) -> u64 {
    let mut catalog = client.newest_catalog().await.expect("it is read");
    let id = catalog.balance().operations().count() as u64 + 1;
    let line = format!("{line} --endpoints={}", cluster.endpoints());
    let args: Vec<String> = line.split(' ').map(str::to_owned).collect();
    let _command = Process::start(cluster.folder(), &format!("command-{id}"), &args);
    while catalog.balance().operation(id).is_none() {
        catalog = within(&line, LONG, client.newer_catalog(catalog.revision())).await;
    }
    id
}

async fn reaches(client: &Client, id: u64, state: &str, detail: &str) {
    eventually(&format!("operation {id} is {state}"), LONG, async || {
        let all = client.operations().await.map_err(|it| it.to_string())?;
        let found = all.iter().find(|it| (it.id, it.state) == (id, state));
        found.filter(|it| it.detail.contains(detail)).map(drop).ok_or(format!("{all:?}"))
    })
    .await;
}

/// Checks the number of members of each shard, and that there is no pin, mode or other replica.
async fn check(client: &Client, members: &[usize]) {
    let catalog = client.newest_catalog().await.expect("it is read");
    let (records, shards) = (catalog.balance(), catalog.descriptors().filter(|d| !d.dropped));
    let shards: Vec<_> = shards.collect();
    assert_eq!(shards.iter().map(|d| d.members.len()).collect::<Vec<_>>(), members);
    assert!(catalog.nodes().all(|it| records.node(it.id).mode == NodeMode::Automatic));
    for shard in shards {
        assert_eq!(records.shard(shard.shard).pin, Pin::None);
        for node in catalog.nodes().map(|it| it.id).filter(|id| shard.role_of(*id).is_none()) {
            let status = atoll_cluster::RequestBody::Status;
            let found = client.ask_node(node, shard.shard, status, LONG).await;
            assert!(found.is_err(), "{found:?}");
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn operations_of_killed_commands_end_by_themselves() {
    let mut cluster = Cluster::start(3, &[]).await;
    let client = cluster.client(LONG).await;
    done(&cluster, &["cluster", "balance", "off"]).await;
    let mut spec = KeyspaceSpec::new("orders");
    (spec.replicas, spec.split_keys) = (Some(1), vec!["m".into()]);
    let shards = client.create_keyspace(&spec).await.unwrap().shards;
    assert_ne!(shards[0].members[0].node, shards[1].members[0].node);
    client.keyspace("orders").put("z", "kept").await.unwrap();
    cluster.join_node(&client).await;
    let commands: [(&str, &[usize]); 4] = [
        ("keyspace merge orders --at=m", &[3, 3, 1]),
        ("keyspace split orders --at=f", &[3, 3, 1, 1]),
        ("cluster add 4", &[4, 4, 2, 2]),
        ("cluster remove 4", &[3, 3, 1, 1]),
    ];
    for (line, members) in commands {
        let is_held = line == "cluster add 4";
        if is_held {
            cluster.kill_node(4);
        }
        let id = kill(&cluster, &client, line).await;
        if is_held {
            // The node that runs the operation is killed in the middle as well.
            reaches(&client, id, "running", "waits for node 4 to catch up").await;
            let runner = leader(&client, ShardId::SYSTEM).await;
            cluster.kill_node(runner);
            cluster.start_node(runner);
            cluster.start_node(4);
        }
        reaches(&client, id, "done", "").await;
        check(&client, members).await;
    }
    assert!(client.catalog().node(NodeId(4)).is_none());
    cluster.kill_node(4);

    let dead = cluster.join_node(&client).await;
    cluster.kill_node(dead);
    let id = kill(&cluster, &client, "cluster add 5").await;
    reaches(&client, id, "running", "waits for node 5 to catch up").await;
    let said = done(&cluster, &["cluster", "operations", "--cancel", &id.to_string()]).await;
    assert!(said.contains("add node 5") && said.contains("was cancelled"), "{said}");
    check(&client, &[3, 3, 1, 1]).await;

    let address = format!("http://{}", cluster.client_address(1));
    let endpoint = tonic::transport::Endpoint::from_shared(address).unwrap();
    let mut admin = AdminClient::new(endpoint.connect().await.unwrap());
    let listed = admin.list_operations(pb::ListOperationsRequest {}).await.unwrap().into_inner();
    let states: Vec<_> = listed.operations.iter().map(|it| it.state.as_str()).collect();
    assert_eq!(states, ["done", "done", "done", "done", "failed"]);
    let refused = admin.cancel_operation(pb::CancelOperationRequest { id: 1 }).await.unwrap_err();
    assert!(refused.message().contains("it is done"), "{refused}");
    assert_eq!(client.keyspace("orders").get("z").await.unwrap().unwrap().value, "kept");
    cluster.check_sound();
}
