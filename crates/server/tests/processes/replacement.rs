//! A keyspace that is replaced passes on its settings.

use std::time::Duration;

use atoll_client::{Client, KeyspaceSpec, Protocol};
use atoll_cluster::plan::Settings;

use crate::auth::expect;
use crate::harness::{Cluster, leader};

const LONG: Duration = Duration::from_secs(60);

async fn settings(client: &Client) -> (Settings, Vec<atoll_api::HistoryOp>) {
    let catalog = client.newest_catalog().await.expect("the catalog");
    let shards = client.keyspace("totals").history().await.expect("the history");
    (Settings::of(&catalog, "totals"), shards[0].1.settings())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn load_and_restore_keep_what_the_operator_has_set() {
    let mut cluster = Cluster::start(3, &["--lanes=1"]).await;
    let client = cluster.client(LONG).await;
    for line in [
        "keyspace create totals",
        "keyspace history totals --keep 1d",
        "put -k totals k saved",
        "backup create saved",
        "keyspace drop totals --yes",
    ] {
        expect(&cluster, line, 0, "").await;
    }
    let mut spec = KeyspaceSpec::new("totals");
    spec.protocol = Protocol::PrimaryBackup;
    spec.replicas = Some(3);
    spec.options.history_revisions = 5000;
    client.create_keyspace_with_min_in_sync(&spec, 1).await.unwrap();
    client.balance_keyspace("totals", |it| it.auto_split = false).await.unwrap();
    client.keyspace("totals").set_undo_window(Some(LONG)).await.unwrap();
    for line in ["keyspace history totals --keep 7d", "keyspace quota totals --bytes 50MiB"] {
        expect(&cluster, line, 0, "").await;
    }
    let before = settings(&client).await;
    assert!(before.0.splits.is_some() && before.0.min_in_sync.is_some() && before.1.len() == 2);

    client.create_replacement(&KeyspaceSpec::new("next"), "totals").await.unwrap();
    let refused = [("next".into(), "totals".into()), ("missing".into(), "other".into())];
    client.rename_keyspaces(&refused).await.unwrap_err();
    let shards = client.keyspace("next").history().await.unwrap();
    assert!(shards[0].1.settings().is_empty(), "a refused rename changes nothing");
    client.replace_keyspace("next", "totals").await.unwrap();
    assert_eq!(settings(&client).await, before);

    expect(&cluster, "backup restore saved --replace", 0, "").await;
    assert_eq!(settings(&client).await, before);
    expect(&cluster, "get -k totals k", 0, "saved").await;

    client.set_replicas("default", 1).await.unwrap();
    client.create_replacement(&KeyspaceSpec::new("next"), "default").await.unwrap();
    client.replace_keyspace("next", "default").await.unwrap();
    let catalog = client.newest_catalog().await.unwrap();
    assert_eq!(catalog.replicas_wanted(catalog.keyspace("default").unwrap().record.id), Some(1));

    let spec = |name: &str, protocol| KeyspaceSpec { protocol, ..KeyspaceSpec::new(name) };
    client.create_keyspace(&spec("orders", Protocol::PrimaryBackup)).await.unwrap();
    let orders = Settings::of(&client.newest_catalog().await.unwrap(), "orders");
    assert_eq!((orders.replicas, orders.min_in_sync), (Some(3), Some(2)));

    let carts = KeyspaceSpec { shards: Some(1), ..spec("carts", Protocol::Leaderless) };
    client.create_keyspace(&carts).await.unwrap();
    let strict = client.create_replacement(&KeyspaceSpec::new("next"), "carts").await.unwrap();
    assert_eq!(strict.keyspace.protocol, Protocol::Raft);

    // The only replica of `default` is down.
    let shard = client.describe_keyspace("default").await.unwrap().shards[0].shard;
    let node = leader(&client, shard).await;
    cluster.kill_node(node);
    client.replace_keyspace("next", "default").await.unwrap();
    let replaced = client.describe_keyspace("default").await.unwrap();
    assert_eq!(replaced.keyspace.id, strict.keyspace.id);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn primary_backup_keyspace_on_two_nodes_gets_a_replacement() {
    let mut cluster = Cluster::start(1, &[]).await;
    let client = cluster.client(LONG).await;
    cluster.join_node(&client).await;
    let spec = KeyspaceSpec { protocol: Protocol::PrimaryBackup, ..KeyspaceSpec::new("orders") };
    client.create_keyspace(&spec).await.unwrap();
    let next = client.create_replacement(&KeyspaceSpec::new("next"), "orders").await.unwrap();
    assert_eq!(next.shards[0].members.len(), 2);
    assert_eq!(client.in_sync(next.shards[0].shard).unwrap().min_in_sync, 2);
}
