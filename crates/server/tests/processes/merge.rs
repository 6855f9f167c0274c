//! Clients continue while shards split and merge.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use atoll_client::{
    Bytes, Client, Code, EventKind, Include, Keys, KeyspaceSpec, LeaseId, LeaseState, NewMessage,
    Protocol, PutOp, Retention, StreamOptions, TryAcquireResult, Watch,
};
use atoll_cluster::plan;
use atoll_transport::stub::v1::admin_client::AdminClient;
use atoll_wire::v1 as pb;

use crate::harness::{Cluster, done, eventually};
use crate::split::{shards, write_all_the_time};

const LONG: Duration = Duration::from_secs(120);

/// Reads `count` puts; the versions of each key must follow those in `seen` without a gap.
async fn follow(watch: &mut Watch, seen: &mut BTreeMap<Bytes, u64>, count: u64) {
    let goal = seen.values().sum::<u64>() + count;
    while seen.values().sum::<u64>() < goal {
        let next = tokio::time::timeout(LONG, watch.next()).await.expect("an event arrives");
        for event in next.expect("it continues").expect("no error").events {
            let EventKind::Put(record) = event.kind else { panic!("{event:?}") };
            let before = seen.insert(event.key.clone(), record.version).unwrap_or(0);
            assert_eq!(record.version, before + 1, "{:?}", event.key);
        }
    }
}

/// The first step of a merge, as by a command that is killed after it.
async fn begin_merge(client: &Client, key: &str) {
    let catalog = client.newest_catalog().await.expect("it is read");
    let txn = plan::merge::begin(&catalog, "orders", key.as_bytes()).expect("it is planned");
    let begun = client.keyspace("system").transact(txn.expect("two shards")).await;
    assert!(begun.expect("it is written").succeeded);
}

async fn await_merges(client: &Client) {
    eventually("no merge is in progress", LONG, async || {
        let catalog = client.newest_catalog().await.map_err(|f| f.to_string())?;
        plan::merge::unfinished(&catalog).next().map_or(Ok(()), |left| Err(format!("{left:?}")))
    })
    .await;
}

#[tokio::test]
async fn writes_watches_and_scans_continue() {
    let mut cluster = Cluster::start(3, &[]).await;
    done(&cluster, &["cluster", "balance", "off"]).await;
    let client = cluster.client(LONG).await;
    let (orders, _) = cluster.keyspace(&client, "orders", &["k5"]).await;
    let stop = Arc::new(AtomicBool::new(false));
    let write = |key: &str| write_all_the_time(orders.clone(), key.to_owned(), stop.clone());
    let writers = ["a", "z"].map(|key| tokio::spawn(write(key)));
    let keys = Keys::prefix("k");
    let put_all = async || {
        for n in 0..10 {
            orders.put(format!("k{n}"), "v").await.unwrap();
        }
    };
    let (mut watch, mut seen) =
        (orders.watch(keys.clone()).start().await.unwrap(), BTreeMap::new());
    put_all().await;
    let snapshot = client.snapshot(["orders"]).await.unwrap();
    let mut scan = orders.scan(Keys::between("k5", "l")).page_keys(1);
    scan.next().await.unwrap();

    let mut positions = Vec::new();
    let steps =
        [("merge", "k5"), ("split", "k7"), ("split", "k2"), ("merge", "k7"), ("merge", "k2")];
    for (verb, key) in steps {
        positions.push((watch.position().clone(), seen.clone()));
        done(&cluster, &["keyspace", verb, "orders", "--at", key]).await;
        put_all().await;
        follow(&mut watch, &mut seen, 5).await;
        assert!(scan.next().await.unwrap().is_none_or(|kv| kv.version == 1), "{verb} at {key}");
    }
    stop.store(true, Ordering::SeqCst);
    for writer in writers {
        println!("longest put and get: {:?}", writer.await.expect("it saw no error"));
    }
    assert_eq!(shards(&client, "orders").await, 1);
    let left = |seen: &BTreeMap<Bytes, u64>| 60 - seen.values().sum::<u64>();
    let count = left(&seen);
    follow(&mut watch, &mut seen, count).await;
    for (position, mut seen) in positions {
        let mut resumed = orders.watch(keys.clone()).resume(position).start().await.unwrap();
        let count = left(&seen);
        follow(&mut resumed, &mut seen, count).await;
    }
    let old = snapshot.keyspace("orders").unwrap().scan(keys).collect().await.unwrap();
    assert_eq!(old.iter().map(|kv| kv.version).collect::<Vec<_>>(), [1; 10]);

    let said = done(&cluster, &["keyspace", "merge", "orders", "--at", "k2"]).await;
    assert!(said.contains("nothing to merge"), "{said}");
    assert_eq!(client.merge("orders", "").await.unwrap_err().code, Code::InvalidArgument);
    assert_eq!(client.merge("system", "x").await.unwrap_err().code, Code::PreconditionFailed);
    cluster.check_sound();
}

#[tokio::test]
async fn locks_elections_and_consumers_continue() {
    let mut cluster = Cluster::start(1, &[]).await;
    let client = cluster.client(LONG).await;
    let (orders, _) = cluster.keyspace(&client, "orders", &[]).await;
    let stream = orders.stream("work");
    let options = StreamOptions { retention: Retention::Work, ..StreamOptions::default() };
    stream.create(options).await.unwrap();
    let mut worker = stream.consumer("c").start().await.unwrap();
    let leader = orders.election("vote").campaign("first").await.unwrap();
    let mut observer = orders.election("vote").observe();
    observer.next().await.unwrap();
    let released = orders.lock("x").acquire().await.unwrap();
    let stale = orders.clone().guarded_by(released.guard());
    released.release().await.unwrap();
    let mut held = orders.lock("x").acquire().await.unwrap();
    let pool = orders.semaphore("pool");
    pool.set_limit(3).await.unwrap();
    let mut permits = pool.acquire(2).await.unwrap();

    for verb in ["split", "merge"] {
        stream.publish(NewMessage::default()).await.unwrap();
        let delivery = worker.next().await.unwrap().unwrap();
        let lock = orders.lock("x");
        let waiter = tokio::spawn(async move { lock.acquire().await });
        eventually("the request is queued", LONG, async || {
            let info = orders.lock_info(&"x".into()).await.unwrap().unwrap();
            if info.busy.waiting == 1 { Ok(()) } else { Err(format!("{info:?}")) }
        })
        .await;

        done(&cluster, &["keyspace", verb, "orders", "--at", "m"]).await;

        assert_eq!(stale.put("a", verb).await.unwrap_err().code, Code::PreconditionFailed);
        orders.clone().guarded_by(held.guard()).put("a", verb).await.unwrap();
        let token = held.token();
        held.release().await.unwrap();
        held = waiter.await.unwrap().unwrap();
        assert!(held.token() > token);
        assert!(matches!(pool.try_acquire(2).await.unwrap(), TryAcquireResult::Busy(_)));
        pool.acquire(1).await.unwrap().release().await.unwrap();
        permits.release().await.unwrap();
        permits = pool.acquire(2).await.unwrap();
        leader.proclaim(verb).await.unwrap();
        assert_eq!(observer.next().await.unwrap().unwrap().value, verb);
        delivery.ack().await.unwrap();
        assert_eq!(orders.streams().await.unwrap(), ["work", "work.dead"]);
        assert_eq!(orders.locks(&Keys::all(), 10).await.unwrap().len(), 3);
    }
    stream.publish(NewMessage::default()).await.unwrap();
    assert_eq!(worker.next().await.unwrap().unwrap().message().offset, 3);
    cluster.check_sound();
}

#[tokio::test]
async fn lease_is_renewed_and_revoked_in_all_shards() {
    let mut cluster = Cluster::start(1, &[]).await;
    let client = cluster.client(LONG).await;
    let (orders, _) = cluster.keyspace(&client, "orders", &[]).await;
    let (leases, ttl) = (orders.leases_for("k"), Duration::from_secs(5));
    let kept = leases.grant(ttl).await.unwrap();
    let (silent, _) = leases.grant_only(None, ttl).await.unwrap();
    for (key, id) in
        [("a", kept.id()), ("k", kept.id()), ("z", kept.id()), ("b", silent), ("y", silent)]
    {
        orders
            .put_with(PutOp { key: key.into(), lease: Some(id), ..PutOp::default() })
            .await
            .unwrap();
    }
    for key in ["f", "m", "t"] {
        client.split("orders", key).await.unwrap();
    }
    client.merge("orders", "t").await.unwrap();
    eventually("the lease that is not renewed expires", LONG, async || {
        let count = orders.scan(Keys::all()).count().await.unwrap();
        if count <= 3 { Ok(()) } else { Err(format!("{count} keys")) }
    })
    .await;
    assert_ne!(kept.lease_state(), LeaseState::Lost);
    assert_eq!(leases.status(kept.id(), Include::Yes).await.unwrap().keys, ["a", "k", "z"]);
    assert_eq!(leases.revoke(kept.id()).await.unwrap(), 3);

    for key in ["a", "k"] {
        orders.leases_for(key).grant_only(Some(LeaseId(7)), LONG).await.unwrap();
    }
    let refused = client.merge("orders", "f").await.unwrap_err();
    assert!(refused.message.contains("each has its own lease"), "{refused}");
    cluster.check_sound();
}

#[tokio::test]
async fn shards_on_different_nodes_are_brought_together() {
    let mut cluster = Cluster::start(3, &[]).await;
    done(&cluster, &["cluster", "balance", "off"]).await;
    let client = cluster.client(LONG).await;
    let mut spec = KeyspaceSpec::new("orders");
    (spec.replicas, spec.split_keys) = (Some(1), vec!["m".into()]);
    let before = client.create_keyspace(&spec).await.unwrap().shards;
    assert_ne!(before[0].members, before[1].members);
    let orders = client.keyspace("orders");
    orders.put("z", "v").await.unwrap();
    assert_eq!(client.merge("orders", "m").await.unwrap().shard, before[0].shard);
    assert_eq!(orders.get("z").await.unwrap().unwrap().value, "v");
    cluster.check_sound();
}

#[tokio::test]
async fn interrupted_merge_is_finished_or_cancelled() {
    let mut cluster = Cluster::start(3, &[]).await;
    done(&cluster, &["cluster", "balance", "off"]).await;
    let client = cluster.client(LONG).await;
    let (orders, _) = cluster.keyspace(&client, "orders", &["f", "m"]).await;
    begin_merge(&client, "f").await;
    await_merges(&client).await;
    assert_eq!(shards(&client, "orders").await, 2);

    cluster.kill_node(3);
    let refused = client.merge("orders", "m").await.unwrap_err();
    assert!(refused.message.contains("can't be merged now: node 3"), "{refused}");
    begin_merge(&client, "m").await;
    await_merges(&client).await;
    assert_eq!(shards(&client, "orders").await, 2);
    orders.put("z", "served again").await.unwrap();
    cluster.check_sound();
}

#[tokio::test]
async fn transactions_over_shards_take_effect_once() {
    let mut cluster = Cluster::start(3, &[]).await;
    done(&cluster, &["cluster", "balance", "off"]).await;
    let client = cluster.client(LONG).await;
    for protocol in [Protocol::Raft, Protocol::PrimaryBackup] {
        let mut spec = KeyspaceSpec::new(protocol.name());
        spec.protocol = protocol;
        client.create_keyspace(&spec).await.unwrap();
        let (keyspace, stop) = (client.keyspace(&spec.name), AtomicBool::new(false));
        let write = async |keys: [&'static str; 3]| {
            let mut count = 0;
            while !stop.load(Ordering::SeqCst) {
                let txn = keys.iter().fold(keyspace.txn(), |txn, key| txn.put(*key, "v"));
                txn.commit().await.unwrap();
                count += 1;
            }
            for key in keys {
                assert_eq!(keyspace.get(key).await.unwrap().unwrap().version, count, "{key}");
            }
        };
        let reshape = async {
            for _ in 0..2 {
                for key in ["f", "m"] {
                    client.split(&spec.name, key).await.unwrap();
                }
                for key in ["m", "f"] {
                    client.merge(&spec.name, key).await.unwrap();
                }
            }
            stop.store(true, Ordering::SeqCst);
        };
        tokio::join!(write(["a", "k", "y"]), write(["z", "l", "b"]), reshape);
    }
    cluster.check_sound();
}

#[tokio::test]
async fn grpc_splits_and_merges() {
    let cluster = Cluster::start(1, &[]).await;
    let endpoint =
        tonic::transport::Endpoint::from_shared(format!("http://{}", cluster.client_address(1)));
    let mut admin = AdminClient::new(endpoint.unwrap().connect().await.unwrap());
    let split = admin.split(pb::SplitRequest { keyspace: "default".into(), key: "m".into() });
    assert_eq!(split.await.unwrap().into_inner().keyspace.unwrap().shards.len(), 2);
    let merge = admin.merge(pb::MergeRequest { keyspace: "default".into(), key: "m".into() });
    assert_eq!(merge.await.unwrap().into_inner().keyspace.unwrap().shards.len(), 1);
}

#[tokio::test]
async fn member_changes_wait_for_splits_and_merges() {
    let mut cluster = Cluster::start(1, &[]).await;
    done(&cluster, &["cluster", "balance", "off"]).await;
    let client = cluster.client(LONG).await;
    cluster.keyspace(&client, "orders", &[]).await;
    cluster.join_node(&client).await;
    let members = async || {
        let shards = client.describe_keyspace("orders").await.unwrap().shards;
        shards.iter().map(|shard| shard.members.len()).collect::<Vec<_>>()
    };
    let catalog = client.newest_catalog().await.unwrap();
    let split = plan::split(&catalog, "orders", &"m".into()).unwrap().unwrap();
    assert!(client.keyspace("system").transact(split.txn).await.unwrap().succeeded);
    done(&cluster, &["cluster", "add", "2"]).await;
    assert_eq!(members().await, [2, 2]);

    begin_merge(&client, "m").await;
    done(&cluster, &["cluster", "remove", "2"]).await;
    assert!(members().await.iter().all(|count| *count == 1));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn balancer_leaves_the_left_shard_of_a_merge_in_place() {
    let cluster = Cluster::start(3, &[]).await;
    let client = cluster.client(LONG).await;
    done(&cluster, &["cluster", "balance", "on", "--join-delay=1ms"]).await;
    let create = "keyspace create p --protocol=primary-backup --replicas=2 --split=m";
    done(&cluster, &Vec::from_iter(create.split(' '))).await;
    let shards = client.describe_keyspace("p").await.unwrap().shards;
    let nodes = |shard: &atoll_client::Descriptor| {
        shard.members.iter().map(|m| m.node).collect::<std::collections::BTreeSet<_>>()
    };
    assert_ne!(nodes(&shards[0]), nodes(&shards[1]));
    let merged = client.merge("p", "m").await.unwrap();
    assert_eq!(nodes(&merged), nodes(&shards[0]));
    let pin = client.catalog().balance().shard(merged.shard).pin;
    assert_eq!(pin, atoll_cluster::catalog::balance::Pin::None);
}
