//! Primary-backup keyspaces with two replicas on three nodes.

use std::time::Duration;

use atoll_client::{Client, Code, Keys, Revision, ShardId, StreamOptions, TryAcquireResult};

use crate::harness::{Cluster, Load, Signal, done, eventually, within};

const LONG: Duration = Duration::from_secs(60);

/// Waits until both replicas are in sync and the preferred one leads. Returns primary and backup.
async fn in_sync(client: &Client, shard: ShardId) -> [usize; 2] {
    eventually("both replicas are in sync", LONG, async || {
        let catalog = client.newest_catalog().await.map_err(|f| f.to_string())?;
        let members = &catalog.shard(shard).expect("a shard").record.descriptor.members;
        let record = catalog.in_sync(shard).expect("a record");
        match record.nodes.len() == 2 && record.primary == Some(members[0].node) {
            true => Ok([0, 1].map(|at| members[at].node.0 as usize)),
            false => Err(format!("{record:?}")),
        }
    })
    .await
}

async fn start_with_orders() -> (Cluster, Client, ShardId) {
    let cluster = Cluster::start(3, &[]).await;
    let client = cluster.client(LONG).await;
    let create = "keyspace create orders --protocol=primary-backup --replicas=2 --min-in-sync=1";
    let output = done(&cluster, &Vec::from_iter(create.split(' '))).await;
    assert!(output.contains("primary-backup, 2 replicas per shard, min in sync 1"), "{output}");
    let shard = client.describe_keyspace("orders").await.expect("it exists").shards[0].shard;
    (cluster, client, shard)
}

#[tokio::test]
async fn killed_and_paused_replicas_lose_nothing() {
    let mut cluster = Cluster::start(3, &["--history-revisions=100000000"]).await;
    let client = cluster.client(LONG).await;
    let load = Load::start_primary_backup(&cluster, 8).await;
    let all_in_sync = async || {
        for shard in load.shards() {
            in_sync(&client, shard).await;
        }
    };
    let [primary, backup] = in_sync(&client, load.shards()[0]).await;
    for victim in [primary, backup] {
        all_in_sync().await;
        cluster.kill_node(victim);
        load.advances(100).await;
        cluster.start_node(victim);
        cluster.node_ready(victim).await;
    }
    all_in_sync().await;
    cluster.send(primary, Signal::Stop);
    load.advances(100).await;
    cluster.send(primary, Signal::Continue);
    load.advances(100).await;
    load.finish(&client).await;
    cluster.check_sound();
}

#[tokio::test]
async fn watch_and_lock_survive_split_and_failover() {
    let (mut cluster, client, shard) = start_with_orders().await;
    let orders = client.keyspace("orders");
    done(&cluster, &["keyspace", "split", "orders", "--at", "m"]).await;
    let child = client.describe_keyspace("orders").await.unwrap().shards[1].shard;
    let mut watch = orders.watch(Keys::prefix("a")).start().await.unwrap();
    let held = orders.lock("job").ttl(LONG).acquire().await.unwrap();
    orders.put("a", "before").await.unwrap();
    orders.put("z", "before").await.unwrap();
    in_sync(&client, child).await;
    let [primary, _] = in_sync(&client, shard).await;
    cluster.kill_node(primary);
    orders.clone().guarded_by(held.guard()).put("a", "after").await.unwrap();
    assert_eq!(orders.get("z").await.unwrap().unwrap().value, "before");
    let other = cluster.client(LONG).await.keyspace("orders");
    assert!(matches!(other.lock("job").try_acquire().await.unwrap(), TryAcquireResult::Busy(_)));
    let mut events = Vec::new();
    while events.len() < 2 {
        events.extend(within("an event", LONG, watch.next()).await.unwrap().unwrap().events);
    }
    assert_eq!(events.iter().map(|it| it.revision).collect::<Vec<_>>(), [2, 3].map(Revision));
    cluster.check_sound();
}

#[tokio::test]
async fn recover_continues_from_an_outdated_replica() {
    let (mut cluster, client, shard) = start_with_orders().await;
    let orders = client.keyspace("orders");
    let [primary, backup] = in_sync(&client, shard).await;
    let (shard_flag, from) = (format!("--shard={shard}"), format!("--from={backup}"));
    let recover = ["keyspace", "recover", "orders", &shard_flag, &from, "--accept-loss"];
    let (code, output) = cluster.run(&recover[..5]).await;
    assert!(code != 0 && output.contains("--accept-loss to confirm"), "{output}");
    let (code, output) = cluster.run(&recover).await;
    assert!(code != 0 && output.contains("is in sync and responds"), "{output}");

    orders.put("kept", "1").await.unwrap();
    orders.stream("events").create(StreamOptions::default()).await.unwrap();
    let birth = orders.stream("events").info().await.unwrap().birth;
    in_sync(&client, shard).await;
    cluster.kill_node(backup);
    let lost = orders.put("lost", "1").await.unwrap().revision;
    let lost_token = orders.lock("job").acquire().await.unwrap().token();
    let mut watch = orders.watch(Keys::all()).start().await.unwrap();
    cluster.kill_node(primary);
    cluster.start_node(backup);
    cluster.node_ready(backup).await;
    done(&cluster, &recover).await;

    let orders = cluster.client(LONG).await.keyspace("orders");
    assert!(orders.put("new", "1").await.unwrap().revision > lost);
    assert!(orders.lock("job").acquire().await.unwrap().token() > lost_token);
    assert_ne!(orders.stream("events").info().await.unwrap().birth, birth);
    let ended = within("the watch ends", LONG, watch.next()).await.unwrap().unwrap_err();
    assert_eq!(ended.code, Code::Compacted, "{ended}");
    cluster.start_node(primary);
    in_sync(&client, shard).await;
    let pairs = orders.scan(Keys::all()).collect().await.unwrap();
    assert_eq!(pairs.into_iter().map(|kv| kv.key).collect::<Vec<_>>(), ["kept", "new"]);
    cluster.check_sound();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn write_with_the_defaults_survives_a_restart_beside_a_lost_disk() {
    let mut cluster = Cluster::start(3, &[]).await;
    let client = cluster.client(LONG).await;
    done(&cluster, &["cluster", "balance", "off"]).await;
    let output =
        done(&cluster, &["keyspace", "create", "orders", "--protocol=primary-backup"]).await;
    assert!(output.contains("3 replicas per shard, min in sync 2"), "{output}");
    let shard = client.describe_keyspace("orders").await.unwrap().shards[0].shard;
    let primary = crate::harness::leader(&client, shard).await;
    let backup = primary % 3 + 1;
    cluster.kill_node(backup);
    client.keyspace("orders").put("17", "paid").await.unwrap();
    cluster.kill_node(primary);
    cluster.start_node(backup);
    assert_eq!(client.keyspace("orders").get("17").await.unwrap().unwrap().value, "paid");
}

#[tokio::test]
async fn lost_primary_is_replaced_below_min_in_sync() {
    let mut cluster = Cluster::start(3, &[]).await;
    let client = cluster.client(LONG).await;
    let create = ["keyspace", "create", "orders", "--protocol=primary-backup", "--replicas=2"];
    done(&cluster, &create).await;
    let shard = client.describe_keyspace("orders").await.unwrap().shards[0].shard;
    let orders = client.keyspace("orders");
    // One transaction over shards of both strict protocols.
    orders.txn().put("a", "1").keyspace("default").put("b", "1").commit().await.unwrap();
    let [primary, _] = in_sync(&client, shard).await;
    cluster.kill_node(primary);
    done(&cluster, &["cluster", "balance", "on", "--join-delay=0s", "--replace-after=1s"]).await;
    eventually("the third node has the replica", LONG, async || {
        let info = client.describe_keyspace("orders").await.map_err(|f| f.to_string())?;
        let is_gone = info.shards[0].members.iter().all(|it| it.node.0 != primary as u64);
        is_gone.ok_or(format!("{info:?}"))
    })
    .await;
    in_sync(&client, shard).await;
    assert_eq!(orders.get("a").await.unwrap().unwrap().value, "1");
    assert_eq!(client.keyspace("default").get("b").await.unwrap().unwrap().value, "1");
    cluster.check_sound();
}
