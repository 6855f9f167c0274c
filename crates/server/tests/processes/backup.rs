//! `atoll backup`: under load, interrupted, damaged, and into clusters that are in use.

mod encrypted;
mod incremental;

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use atoll_client::backup::{Existing, Interrupted, Users};
use atoll_client::{
    AuthChange, Client, Code, Context, Guard, KeyValue, Keys, KeyspaceSpec, NewMessage, Protocol,
    Retention, ShardId, StreamOptions, Token,
};
use atoll_transport::stub::etcdserverpb::kv_client::KvClient;
use atoll_transport::stub::v1::kv_client::KvClient as AtollKvClient;
use atoll_wire::etcd::etcdserverpb::PutRequest;
use atoll_wire::v1::PutSeriesRequest;
use tokio::sync::Semaphore;

use crate::grpc_fields::channel;
use crate::harness::{Cluster, Process, done, eventually, leader};

const LONG: Duration = Duration::from_secs(60);

async fn content(client: &Client, keyspace: &str) -> Vec<KeyValue> {
    client.keyspace(keyspace).scan(Keys::all()).collect().await.expect("a scan")
}

async fn number(client: &Client, keyspace: &str, key: &'static str) -> u64 {
    let found = client.keyspace(keyspace).get(key).await.expect("a get");
    found.map_or(0, |kv| String::from_utf8_lossy(&kv.value).parse().expect("a number"))
}

async fn names(client: &Client) -> Vec<String> {
    let keyspaces = client.keyspaces().await.expect("the catalog");
    keyspaces.into_iter().map(|info| info.keyspace.name).collect()
}

async fn token(client: &Client) -> Token {
    let lock = client.lock("lock").acquire().await.expect("the lock");
    let token = lock.token();
    lock.release().await.expect("a release");
    token
}

fn path_in(cluster: &Cluster, name: &str) -> String {
    cluster.folder().join(name).display().to_string()
}

async fn refused(cluster: &Cluster, args: &[&str], code: i32, text: &str) {
    let result = cluster.run(args).await;
    assert!(result.0 == code && result.1.contains(text), "{args:?}: {result:?}");
}

/// Starts a command that stalls after the first block of each shard. Dropping it kills it.
fn stalled(cluster: &Cluster, command: &str, path: &str) -> Process {
    let endpoints = format!("--endpoints={}", cluster.endpoints());
    let args = ["backup", command, path, "--rate-limit=100", &endpoints].map(str::to_owned);
    Process::start(cluster.folder(), command, &args)
}

async fn stalled_create(cluster: &Cluster, path: &str, shard: ShardId) -> Process {
    let process = stalled(cluster, "create", path);
    let file = Path::new(path).join(format!("shard-{shard}"));
    eventually("a block is written", LONG, async || {
        let bytes = file.metadata().map_or(0, |file| file.len());
        if bytes > 100_000 { Ok(()) } else { Err(process.said()) }
    })
    .await;
    process
}

async fn interrupt_restore(cluster: &Cluster, client: &Client, path: &str) {
    await_loaded_block(client, stalled(cluster, "restore", path)).await;
}

/// Kills the process of a restore once it has loaded a block.
async fn await_loaded_block(client: &Client, process: Process) {
    eventually("a block is loaded", LONG, async || {
        for name in names(client).await.iter().filter(|name| name.starts_with("atoll.restore.")) {
            // The first block of a shard replaces its history, so no single moment would last.
            let keys = client.keyspace(name).scan(Keys::all()).stale(None);
            if keys.count().await.is_ok_and(|count| count > 0) {
                return Ok(());
            }
        }
        Err(process.said())
    })
    .await;
}

/// Bytes that can't be compressed.
pub(crate) fn noise(mut seed: u64, length: usize) -> Vec<u8> {
    let next = || {
        seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        (seed >> 56) as u8
    };
    std::iter::repeat_with(next).take(length).collect()
}

/// Keyspace `orders`: two shards of several blocks each. Returns the first.
async fn fill_orders(cluster: &Cluster, client: &Client) -> ShardId {
    let (orders, info) = cluster.keyspace(client, "orders", &["m"]).await;
    let key = |n: usize| format!("{}/{n:03}", ["a", "z"][n % 2]);
    let batch = (0..200).fold(orders.batch(), |batch, n| batch.put(key(n), noise(n as u64, 8_000)));
    batch.commit().await.expect("a batch");
    orders.put("a/000", "second version").await.expect("a put");
    info.shards[0].shard
}

/// Each number is published, written to another keyspace, and acknowledged, in this order.
async fn write_in_order(client: Client) {
    let (default, orders) = (client.keyspace("default"), client.keyspace("orders"));
    let mut worker = client.stream("work").consumer("c").ttl(LONG).start().await.expect("a worker");
    // Stays unacknowledged, below all the others.
    let _first = worker.next().await;
    for offset in 2..u64::MAX {
        let text = || offset.to_string();
        let message = NewMessage { body: text().into(), ..NewMessage::default() };
        let publish = default.txn().put("published", text()).publish("work", message);
        publish.commit().await.expect("a publish");
        orders.put("count", text()).await.expect("a put");
        let delivery = worker.next().await.expect("a message").expect("a delivery");
        let ack = default.txn().ack(&delivery).keyspace("orders").put("acked", text());
        ack.commit().await.expect("an ack");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn backup_under_load_has_keys_and_streams_of_one_moment() {
    let (source, mut target) = (Cluster::start(1, &[]).await, Cluster::start(1, &[]).await);
    let (client, path) = (source.client(LONG).await, path_in(&source, "monday"));
    source.keyspace(&client, "orders", &["m"]).await;
    let policy = client.balance_keyspace("orders", |policy| policy.auto_split ^= true).await;
    let (work, retention) = (client.stream("work"), Retention::Work);
    work.create(StreamOptions { retention, ..StreamOptions::default() }).await.expect("a stream");
    work.publish(NewMessage { body: "1".into(), ..Default::default() }).await.expect("a message");
    let first = work.read().start().next().await.expect("a message").expect("a read");
    let writer = tokio::spawn(write_in_order(client.clone()));
    eventually("the load runs", LONG, async || match number(&client, "orders", "acked").await {
        ..5 => Err("few are acknowledged".to_owned()),
        _ => Ok(()),
    })
    .await;
    done(&source, &["backup", "create", &path]).await;
    assert!(!writer.is_finished(), "no write failed");
    writer.abort();
    let last_token = token(&client).await;
    let last_revision = client.keyspace("default").highest_revision().await.expect("a revision");

    done(&target, &["backup", "restore", &path]).await;
    let client = target.client(LONG).await;
    let restored = client.balance_keyspace("orders", |_| {}).await;
    assert_eq!(restored.expect("a policy"), policy.expect("a policy"));
    let published = number(&client, "default", "published").await;
    let acked = number(&client, "orders", "acked").await;
    let count = number(&client, "orders", "count").await;
    assert!((acked..=published).contains(&count), "{acked} <= {count} <= {published}");
    let info = client.stream("work").info().await.expect("the stream");
    assert_eq!(info.next, published + 1);
    let open: Vec<u64> = [1].into_iter().chain(acked + 1..=published).collect();
    assert_eq!(info.consumers[0].unacknowledged, open);
    let mut worker = client.stream("work").consumer("c").start().await.expect("a worker");
    assert_eq!(*worker.next().await.expect("a message").expect("a delivery").message(), first);

    assert!(token(&client).await > last_token);
    let default = client.keyspace("default");
    assert!(default.put("new", "").await.expect("a put").revision > last_revision);
    let old = default.scan(Keys::all()).at(last_revision).collect().await;
    assert_eq!(old.expect_err("that history is gone").code, Code::Compacted);
    target.check_sound();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn killed_backup_and_restore_continue() {
    let mut source = Cluster::start(3, &[]).await;
    let (client, path) = (source.client(LONG).await, path_in(&source, "monday"));
    let shard = fill_orders(&source, &client).await;
    let expected = content(&client, "orders").await;
    let running = stalled_create(&source, &path, shard).await;
    refused(&source, &["backup", "create", &path], 2, "by another process").await;
    drop(running);
    client.keyspace("orders").put("a/198", "after the snapshot").await.expect("a put");
    source.kill_node(leader(&client, shard).await);

    let mut target = Cluster::start(1, &[]).await;
    refused(&target, &["backup", "restore", &path], 6, "is an interrupted backup").await;
    refused(&target, &["backup", "create", &path], 2, "on another cluster").await;
    leader(&client, ShardId::SYSTEM).await;
    let output = done(&source, &["backup", "create", &path, "--timeout=60"]).await;
    assert!(output.contains("continuing") && output.contains("orders: 200 keys"), "{output}");

    let client = target.client(LONG).await;
    let before = names(&client).await;
    interrupt_restore(&target, &client, &path).await;
    done(&target, &["backup", "restore", "--abort"]).await;
    assert_eq!(names(&client).await, before);
    interrupt_restore(&target, &client, &path).await;
    assert!(!names(&client).await.contains(&"orders".to_owned()));
    target.kill_node(1);
    target.start_node(1);
    target.ready().await;
    assert!(done(&target, &["backup", "restore", &path]).await.contains("continuing"));
    let client = target.client(LONG).await;
    assert!(content(&client, "orders").await == expected, "values, revisions and versions");
    assert_eq!(client.describe_keyspace("orders").await.expect("the keyspace").shards.len(), 2);
    target.check_sound();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn backup_whose_history_is_gone_needs_restart() {
    let mut cluster = Cluster::start(1, &[]).await;
    let path = path_in(&cluster, "monday");
    let shard = fill_orders(&cluster, &cluster.client(LONG).await).await;
    drop(stalled_create(&cluster, &path, shard).await);
    // A new leader does not know of the snapshot, and so accepts the compaction.
    cluster.kill_node(1);
    cluster.start_node(1);
    cluster.ready().await;
    let orders = cluster.client(LONG).await.keyspace("orders");
    orders.put("a/new", "").await.expect("a put");
    orders.compact(0).await.expect("a compaction");
    refused(&cluster, &["backup", "create", &path], 3, "no longer has revision").await;
    let output = done(&cluster, &["backup", "create", "--restart", &path]).await;
    assert!(output.contains("orders: 201 keys"), "{output}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn series_of_puts_keeps_its_version_and_expiry_through_a_backup() {
    let mut cluster = Cluster::start(1, &[]).await;
    let (client, path) = (cluster.client(LONG).await, path_in(&cluster, "monday"));
    for (key, ttl_ms) in [("k", 3_600_000), ("lasting", 0)] {
        let values = vec!["a".into(), "b".into(), "c".into()];
        let series = PutSeriesRequest { key: key.into(), values, ttl_ms, ..Default::default() };
        AtollKvClient::new(channel(&cluster)).put_series(series).await.expect("a series");
    }
    let expiry = async || {
        let keys = client.keyspace("default");
        keys.get_with_expiry("k", Default::default()).await.expect("a get").1.expect("an expiry")
    };
    let saved = expiry().await;
    done(&cluster, &["backup", "create", &path]).await;
    client.keyspace("default").put("k", "lost").await.expect("a put");

    done(&cluster, &["backup", "restore", "--replace", &path]).await;
    client.newest_catalog().await.expect("the catalog");
    let restored = content(&client, "default").await;
    let restored = Vec::from_iter(restored.iter().map(|it| (&it.value[..], it.version)));
    // A restore puts each key that expires anew, so that has version 1.
    assert_eq!(restored, [(&b"c"[..], 1), (&b"c"[..], 3)]);
    assert_eq!(expiry().await, saved);
    cluster.check_sound();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restore_over_existing_data_needs_replace_and_intact_files() {
    let mut cluster = Cluster::start(1, &[]).await;
    let (client, path) = (cluster.client(LONG).await, path_in(&cluster, "monday"));
    let shard = fill_orders(&cluster, &client).await;
    let address = format!("http://{}", cluster.client_address(1));
    let endpoint = tonic::transport::Endpoint::from_shared(address).expect("an address");
    let mut etcd = KvClient::new(endpoint.connect().await.expect("the node"));
    let mut put = async |value: &'static str| {
        let (key, value) = ("k".into(), value.into());
        let request = PutRequest { key, value, prev_kv: true, ..PutRequest::default() };
        etcd.put(request).await.expect("a put").into_inner()
    };
    put("saved").await;
    let (saved, later, options) = (client.stream("a"), client.stream("b"), Default::default());
    saved.create_with_subjects(options, &["a.*"]).await.expect("a stream");
    done(&cluster, &["backup", "create", &path]).await;
    refused(&cluster, &["backup", "create", "--restart", &path], 2, "is not empty").await;
    saved.delete().await.expect("a delete");
    later.create_with_subjects(options, &["b.*"]).await.expect("a stream");
    let before = put("lost").await.header.expect("a header").revision;

    let keyspaces = names(&client).await;
    refused(&cluster, &["backup", "restore", &path], 2, "--replace").await;
    let file = Path::new(&path).join(format!("shard-{shard}"));
    flip_a_bit(&file);
    let cause = format!("shard-{shard}: block 2 has a wrong checksum");
    refused(&cluster, &["backup", "restore", "--replace", &path], 6, &cause).await;
    assert_eq!(names(&client).await, keyspaces, "nothing was created");

    flip_a_bit(&file);
    done(&cluster, &["backup", "restore", "--replace", &path]).await;
    client.newest_catalog().await.expect("the catalog");
    assert_eq!([saved.subjects(), later.subjects()], [vec!["a.*"], vec![]]);
    let after = put("new").await;
    assert_eq!(after.prev_kv.expect("the restored key").value, "saved");
    assert!(after.header.expect("a header").revision > before);
    cluster.check_sound();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn selected_keyspaces_are_restored_and_all_else_stays() {
    let (source, mut target) = (Cluster::start(1, &[]).await, Cluster::start(1, &[]).await);
    let (old, path) = (source.client(LONG).await, path_in(&source, "monday"));
    let shard = fill_orders(&source, &old).await;
    let (audit, _) = source.keyspace(&old, "audit", &[]).await;
    audit.put("k", "saved").await.expect("a put");
    let stream = audit.stream("log");
    stream.create_with_subjects(Default::default(), &["log.*"]).await.expect("a stream");
    stream.publish(NewMessage::default()).await.expect("a message");
    let (protocol, shards) = (Protocol::Leaderless, Some(1));
    let spec = KeyspaceSpec { protocol, shards, ..KeyspaceSpec::new("carts") };
    old.create_keyspace(&spec).await.expect("a keyspace");
    old.change_auth(&AuthChange::AddRole { role: "clerk".into() }).await.expect("a role");
    let [carts, rest] = ["carts", "rest"].map(|name| format!("{path}-{name}"));
    refused(&source, &["backup", "create", &carts, "-kcart"], 2, "no keyspace cart").await;
    let chosen = old.backup(&carts).select("carts").create(Interrupted::Continue).await;
    let chosen = chosen.expect("a backup without strict keyspaces");
    assert_eq!((chosen.keyspaces.len(), chosen.excluded.len(), chosen.warnings.len()), (1, 3, 0));
    done(&source, &["backup", "create", &rest, "--after", &carts, "--exclude=carts,audit"]).await;
    let others = atoll_client::backup::verify(rest.as_ref()).expect("an intact backup");
    assert_eq!((others.keyspaces.len(), others.excluded.join(",")), (2, "audit,carts".into()));
    done(&source, &["backup", "create", &path]).await;

    let client = target.client(LONG).await;
    client.keyspace("default").put("k", "stays").await.expect("a put");
    let restore = async |flags: &str, code, text| {
        let args: Vec<_> =
            ["backup", "restore", &path].into_iter().chain(flags.split(' ')).collect();
        refused(&target, &args, code, text).await;
    };
    let before = names(&client).await;
    restore("-k order", 2, "no keyspace order; it has audit, carts, default, orders").await;
    restore("-k audit,orders --as both", 2, "--keyspace has 2").await;
    restore("-k audit --as Audit", 2, "consists of a-z").await;
    restore("-k audit --as atoll.jobs", 2, "reserved").await;
    restore("-k carts --as default --replace", 2, "carts is leaderless").await;
    restore("-k orders --as etcd", 2, "orders has protocol raft and 2 shards").await;
    restore("--abort --as copy", 2, "cannot be used with").await;
    restore("-k audit --as default", 2, "keyspace default exists").await;
    assert_eq!(names(&client).await, before);

    // The hidden keyspaces of one selection never continue another.
    let endpoints = format!("--endpoints={}", target.endpoints());
    let args = ["backup", "restore", &path, "--rate-limit=100", "-korders", &endpoints];
    let process = Process::start(target.folder(), "restore", &args.map(str::to_owned));
    await_loaded_block(&client, process).await;
    restore("-k audit", 2, "or of other keyspaces").await;
    restore("--replace", 2, "or of other keyspaces").await;
    restore("-k orders", 0, "continuing").await;
    assert!(content(&client, "orders").await == content(&old, "orders").await);

    flip_a_bit(&Path::new(&path).join(format!("shard-{shard}")));
    restore("-k orders --as damaged", 6, "wrong checksum").await;
    restore("-k audit,carts", 0, "audit: 1 keys, 1 streams").await;
    client.keyspace("audit").put("k", "newer").await.expect("a put");
    restore("-k audit --as audit-monday", 0, "restored without subjects").await;
    let catalog = client.newest_catalog().await.expect("the catalog");
    assert!(catalog.auth().roles.is_empty());
    for (name, value) in [("default", "stays"), ("audit", "newer"), ("audit-monday", "saved")] {
        assert_eq!(content(&client, name).await[0].value, value, "{name}");
    }
    let [original, copy] = ["audit", "audit-monday"].map(|it| client.keyspace(it).stream("log"));
    assert_eq!([original.subjects(), copy.subjects()], [vec!["log.*"], vec![]]);
    copy.read().start().next().await.expect("a message").expect("a read");

    restore("-k audit --replace --users", 0, "clerk").await;
    assert_eq!(content(&target.client(LONG).await, "audit").await[0].value, "saved");
    target.check_sound();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn primary_backup_keyspace_is_restored_on_any_number_of_nodes() {
    let (three, one) = (Cluster::start(3, &[]).await, Cluster::start(1, &[]).await);
    let (client, path) = (three.client(LONG).await, path_in(&one, "monday"));
    let (protocol, replicas) = (Protocol::PrimaryBackup, Some(3));
    let spec = KeyspaceSpec { protocol, replicas, ..KeyspaceSpec::new("orders") };
    client.create_keyspace_with_min_in_sync(&spec, 2).await.expect("a keyspace");
    client.keyspace("orders").put("k", "v").await.expect("a put");
    let expected = content(&client, "orders").await;
    done(&three, &["backup", "create", &path]).await;
    for (cluster, min_in_sync) in [(three, Some(2)), (one, None)] {
        done(&cluster, &["backup", "restore", "--replace", &path]).await;
        let client = cluster.client(LONG).await;
        let shard = client.describe_keyspace("orders").await.expect("it exists").shards[0].shard;
        assert_eq!(client.in_sync(shard).map(|record| record.min_in_sync), min_in_sync);
        assert_eq!(content(&client, "orders").await, expected);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leaderless_values_counters_and_sets_are_restored_once() {
    let cluster = Cluster::start(1, &[]).await;
    let (client, path) = (cluster.client(LONG).await, path_in(&cluster, "monday"));
    let (protocol, shards) = (Protocol::Leaderless, Some(2));
    let spec = KeyspaceSpec { protocol, shards, ..KeyspaceSpec::new("carts") };
    client.create_keyspace(&spec).await.expect("a keyspace");
    let carts = client.keyspace("carts");
    for value in ["b", "c", "a"] {
        carts.put_after(&Context::default(), "k", value.repeat(9_000)).await.expect("a put");
        carts.insert("k", value).await.expect("an insert");
        carts.add("k", -7).await.expect("an addition");
    }
    let versions = carts.versions("k").await.expect("a read");
    let values = versions.values;
    done(&cluster, &["backup", "create", &path]).await;
    carts.delete_after(&versions.context, "k").await.expect("a delete");
    refused(&cluster, &["backup", "restore", &path], 2, "--replace").await;
    client.drop_keyspace("carts").await.expect("a drop");
    interrupt_restore(&cluster, &client, &path).await;
    done(&cluster, &["backup", "restore", &path]).await;
    assert!(values.len() == 3 && carts.versions("k").await.expect("a read").values == values);
    assert_eq!(carts.counter("k").await.expect("a read"), -21);
    assert_eq!(carts.elements("k").await.expect("a read"), ["a", "b", "c"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restore_continues_among_expiring_keys_but_not_after_another_write() {
    let cluster = Cluster::start(1, &[]).await;
    let (client, path) = (cluster.client(LONG).await, path_in(&cluster, "monday"));
    let hour = Duration::from_hours(1);
    for key in ["a", "b"] {
        client.keyspace("default").put_with_ttl(key, vec![0; 300_000], hour).await.expect("a put");
    }
    done(&cluster, &["backup", "create", &path]).await;
    let target = Cluster::start(1, &[]).await;
    let client = target.client(LONG).await;
    interrupt_restore(&target, &client, &path).await;
    let hidden = names(&client).await.into_iter().find(|name| name.starts_with("atoll.restore."));
    let hidden = client.keyspace(&hidden.expect("a hidden keyspace"));
    hidden.put("stray", "").await.expect("a put");
    refused(&target, &["backup", "restore", &path], 3, "has 1 keys, the backup 0").await;
    hidden.delete("stray").await.expect("a delete");
    done(&target, &["backup", "restore", &path]).await;
    assert!(client.keyspace("default").ttl("b").await.expect("a read") > Some(hour / 2));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restored_keyspace_refuses_former_holders_of_locks_in_other_shards() {
    let cluster = Cluster::start(1, &[]).await;
    let (client, path) = (cluster.client(LONG).await, path_in(&cluster, "monday"));
    cluster.keyspace(&client, "orders", &["m"]).await;
    let write = async |keyspace: &str, token| {
        let client = cluster.client(LONG).await;
        let keyspace = client.keyspace(keyspace).id().await.expect("an id");
        let guard = Guard { keyspace, lock: "lock".into(), token };
        client
            .keyspace("orders")
            .guarded_by(guard)
            .put("z", "")
            .await
            .map(drop)
            .map_err(|it| it.code)
    };
    let former = token(&client).await;
    let holder = client.lock("lock").acquire().await.expect("the lock");
    write("default", holder.token()).await.expect("a put");
    done(&cluster, &["backup", "create", &path]).await;

    done(&cluster, &["backup", "restore", &path, "-korders", "--replace"]).await;
    assert_eq!(write("default", former).await, Err(Code::PreconditionFailed));
    assert_eq!(write("orders", former).await, Err(Code::PreconditionFailed));
    write("default", holder.token()).await.expect("a put of the holder");

    done(&cluster, &["backup", "restore", &path, "--replace"]).await;
    assert_eq!(write("default", holder.token()).await, Err(Code::PreconditionFailed));
    let next = cluster.client(LONG).await.lock("lock").acquire().await.expect("the lock");
    write("default", next.token()).await.expect("a new holder's put");
}

fn flip_a_bit(path: &Path) {
    let mut bytes = std::fs::read(path).expect("a file");
    bytes[400_000] ^= 1;
    std::fs::write(path, bytes).expect("a write");
}

#[tokio::test]
async fn library_restore_that_is_dropped_at_any_step_is_completed_by_the_next_call() {
    let (source, target) = (Cluster::start(1, &[]).await, Cluster::start(1, &[]).await);
    let (old, new, path) =
        (source.client(LONG).await, target.client(LONG).await, path_in(&source, "all"));
    fill_orders(&source, &old).await;
    old.balance_keyspace("orders", |it| it.target_shards = 2).await.expect("a policy");
    for role in (0..70).map(|n| format!("clerk{n:02}")) {
        old.change_auth(&AuthChange::AddRole { role }).await.expect("a role");
    }
    old.backup(&path).create(Interrupted::Continue).await.expect("a backup");

    let mut stops = 0;
    loop {
        // Each call is dropped one event later than the last one.
        let events = Arc::new(Semaphore::new(0));
        let reported = events.clone();
        let backup = new.backup(&path).on_progress(move |_| reported.add_permits(1));
        tokio::select! {
            biased;
            _ = events.acquire_many(stops + 1) => stops += 1,
            done = backup.restore(Existing::Refuse, Users::IntoNewCluster) => drop(done.expect("a restore")),
        }
        let catalog = new.newest_catalog().await.expect("the catalog");
        let orders = catalog.keyspace("orders").map(|it| catalog.balance().keyspace(it.record.id));
        assert_eq!(orders.is_some(), catalog.auth().roles.contains_key("clerk69"), "stop {stops}");
        if let Some(policy) = orders {
            assert_eq!(policy.target_shards, 2);
            break;
        }
    }
    assert!(stops > 5, "{stops} stops");
    assert_eq!(content(&new, "orders").await, content(&old, "orders").await);
    assert_eq!(names(&new).await, names(&old).await);
}
