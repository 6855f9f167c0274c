//! Reads of the past, and rewinds.

use std::collections::BTreeSet;
use std::time::{Duration, SystemTime};

use atoll_client::{Client, Code, KeyValue, Keys, Keyspace, PutOp, rfc3339};
use atoll_transport::stub::etcdserverpb::kv_client::KvClient;
use atoll_transport::stub::v1::snapshots_client::SnapshotsClient;
use atoll_wire::etcd::etcdserverpb as etcd;
use atoll_wire::v1 as pb;
use futures_util::future::{join, join_all};

use crate::auth::{PASSWORD, enable, expect};
use crate::harness::{Cluster, eventually};

const LONG: Duration = Duration::from_secs(60);

/// The time of the key's newest version, once every later change gets a later one.
pub(crate) async fn time_of(keyspace: &Keyspace, key: &'static str) -> SystemTime {
    let time = keyspace.key_history(key, None).await.expect("versions")[0].time.expect("a time");
    eventually("the millisecond is over", LONG, async || {
        (SystemTime::now() > time + Duration::from_millis(2)).ok_or_else(String::new)
    })
    .await;
    time
}

/// The keyspace as `KEY=VALUE`.
async fn contents(keyspace: &Keyspace) -> String {
    let pair = |kv: &KeyValue| format!("{}={}", kv.key.escape_ascii(), kv.value.escape_ascii());
    let all = keyspace.scan(Keys::all()).collect().await.expect("a scan");
    all.iter().map(pair).collect::<Vec<_>>().join(" ")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn commands_read_the_past_and_name_what_they_refuse() {
    let mut cluster = Cluster::start(1, &["--lanes=1"]).await;
    let keyspace = cluster.client(LONG).await.keyspace("default");
    keyspace.batch().put("a", "old").put("z", "gone").commit().await.unwrap();
    let time = time_of(&keyspace, "z").await;
    let then = rfc3339(time);
    for line in ["keyspace split default --at k", "put a new", "delete z", "put b 1"] {
        expect(&cluster, line, 0, "").await;
    }
    cluster.kill_node(1);
    cluster.start_node(1);
    cluster.ready().await;
    expect(&cluster, "keyspace create carts --protocol=leaderless --shards=1", 0, "").await;
    for (line, code, text) in [
        (format!("get a --as-of {then}"), 0, "old"),
        (format!("get b --as-of {then}"), 1, "not found"),
        (format!("scan --as-of {then} --descending --limit 1"), 0, "gone"),
        (format!("export --as-of {then} --format csv"), 0, "a,old"),
        ("get a --as-of 0s".to_owned(), 0, "new"),
        ("history z".to_owned(), 0, "delete"),
        ("history z -o json".to_owned(), 0, then.as_str()),
        ("history never".to_owned(), 1, "not found"),
        ("get a --as-of 600".to_owned(), 2, "an age with its unit"),
    ] {
        expect(&cluster, &line, code, text).await;
    }
    let url = format!("http://{}", cluster.client_address(1));
    let as_of_ms = time.duration_since(SystemTime::UNIX_EPOCH).ok().map(|it| it.as_millis() as u64);
    let take = pb::SnapshotTakeRequest { keyspaces: Vec::new(), as_of_ms };
    let channel = tonic::transport::Channel::from_shared(url).unwrap().connect_lazy();
    let taken = SnapshotsClient::new(channel).take(take).await.unwrap().into_inner();
    assert_eq!(taken.parts.iter().map(|part| part.revision).collect::<Vec<_>>(), [2, 2]);

    // Another keyspace, since the reads above hold the history of this one for a minute.
    for line in
        ["keyspace create new", "keyspace create short", "put -k short a 1", "compact -k short"]
    {
        expect(&cluster, line, 0, "").await;
    }
    let last = rfc3339(time_of(&keyspace.client().keyspace("short"), "a").await);
    for (line, reason) in [
        (
            format!("scan -k short --as-of {then}"),
            format!("the earliest time that can be read is {last}"),
        ),
        ("get a --as-of 2999-01-01T00:00:00Z".to_owned(), "in the future".to_owned()),
        ("export -k carts --as-of 1m".to_owned(), "leaderless, and has no history".to_owned()),
        ("keyspace rewind system --to 1m".to_owned(), "only from a backup".to_owned()),
        ("keyspace rewind new --to 0s".to_owned(), "would only delete keys".to_owned()),
        (format!("export -k new --as-of {then}"), "keyspace new did not exist at".to_owned()),
        ("scan --as-of 1d".to_owned(), "keyspace default did not exist at".to_owned()),
        ("history -k carts a".to_owned(), "leaderless, and has no history".to_owned()),
    ] {
        let (code, said) = cluster.run(&line.split(' ').collect::<Vec<_>>()).await;
        assert!(code != 0 && said.contains(&reason), "{line}: {said}");
    }
    expect(&cluster, &format!("get -k short a --as-of {last}"), 0, "1").await;
    expect(&cluster, "scan -k new --as-of 0s", 0, "0 keys").await;
    expect(&cluster, "keyspace history short --undo-window 6h", 0, &format!("rewound is {last}"))
        .await;
    expect(
        &cluster,
        "keyspace history short --default -o json",
        0,
        r#""undo_window_seconds":3600"#,
    )
    .await;
    expect(&cluster, "keyspace history short --keep 1d --revisions 1 --undo-window 0s", 0, "none")
        .await;
    for _ in 0..5 {
        expect(&cluster, "put -k short a 2", 0, "").await;
    }
    expect(&cluster, "keyspace history short", 0, "steady writes").await;
    let (_, said) = cluster.run(&["doctor"]).await;
    assert!(said.contains("writes leave keyspace short less history"), "{said}");
}

async fn transfer(client: &Client, from: &'static str, to: &'static str) {
    let bank = client.keyspace("default");
    loop {
        let mut txn = bank.txn();
        for (key, by) in [(from, -1), (to, 1)] {
            let kv = bank.get(key).await.expect("a get").expect("an account");
            let unchanged = atoll_client::when::unchanged_since(key, kv.mod_revision);
            txn = txn.when(unchanged).put(key, (balance(&kv) + by).to_string());
        }
        if txn.commit().await.expect("a commit").succeeded {
            return;
        }
    }
}

fn balance(kv: &KeyValue) -> i64 {
    String::from_utf8_lossy(&kv.value).parse().expect("a number")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bank_has_its_sum_at_every_past_time_through_splits_and_merges() {
    let cluster = Cluster::start(3, &["--lanes=1"]).await;
    let client = cluster.client(LONG).await;
    let (bank, accounts) = (client.keyspace("default"), ["a", "b", "m", "n", "y", "z"]);
    accounts.iter().fold(bank.batch(), |batch, key| batch.put(*key, "100")).commit().await.unwrap();
    let transfers = async |from, to| {
        for _ in 0..10 {
            transfer(&client, from, to).await;
        }
    };
    let steps = [
        "split default --at m",
        "split default --at y",
        "merge default --at m",
        "split default --at b",
    ];
    for step in steps {
        let pairs = [("a", "z"), ("y", "b"), ("m", "n")].map(|(from, to)| transfers(from, to));
        join(join_all(pairs), expect(&cluster, &format!("keyspace {step}"), 0, "")).await;
    }
    let mut versions = bank.key_history("a", None).await.unwrap();
    versions.extend(bank.key_history("b", None).await.unwrap());
    assert_eq!(versions.len(), 2 * 41);
    for version in versions {
        let past = client.snapshot_as_of(["default"], version.time.unwrap()).await.unwrap();
        let all = past.keyspace("default").unwrap().scan(Keys::all()).collect().await.unwrap();
        assert_eq!(all.iter().map(balance).sum::<i64>(), 600, "{version:?}: {all:?}");
        let wanted = version.kv.unwrap();
        assert!(all.iter().any(|kv| kv.key == wanted.key && kv.version >= wanted.version));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rewind_asks_is_seen_by_watches_and_can_be_undone() {
    let cluster = Cluster::start(1, &["--lanes=1"]).await;
    let keyspace = cluster.client(LONG).await.keyspace("default");
    keyspace
        .batch()
        .put("a", "1")
        .put("b", "1")
        .put("same", "1")
        .put("z", "1")
        .commit()
        .await
        .unwrap();
    let then = rfc3339(time_of(&keyspace, "z").await);
    for line in ["keyspace split default --at k", "put a 2", "delete b", "delete z", "put new 2"] {
        expect(&cluster, line, 0, "").await;
    }
    time_of(&keyspace, "new").await;
    let rewind = format!("keyspace rewind default --to {then}");
    expect(&cluster, &rewind, 2, "nothing has changed").await;
    expect(&cluster, &format!("{rewind} --dry-run"), 0, "2 restored, 1 reverted, 1 deleted").await;
    assert_eq!(contents(&keyspace).await, "a=2 new=2 same=1");

    let mut watch = keyspace.watch(Keys::one("z")).start().await.unwrap();
    let line = format!("{rewind} --prefix z --yes");
    expect(&cluster, &line, 0, "1 restored, 0 reverted, 0 deleted").await;
    assert_eq!(watch.next().await.unwrap().unwrap().events[0].key, "z");
    time_of(&keyspace, "z").await;
    let (_, said) = cluster.run(&["keyspace", "rewind", "default", "--to", &then, "--yes"]).await;
    assert_eq!(contents(&keyspace).await, "a=1 b=1 same=1 z=1");
    expect(&cluster, &rewind, 0, "would change no key").await;
    let undo = said.split_once("; --to ").and_then(|(_, rest)| rest.split(' ').next()).unwrap();
    expect(&cluster, &format!("keyspace rewind default --to {undo} --yes"), 0, "").await;
    assert_eq!(contents(&keyspace).await, "a=2 new=2 same=1 z=1");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rewind_by_an_age_continues_at_the_time_of_its_first_run() {
    let cluster = Cluster::start(1, &["--lanes=1"]).await;
    let keyspace = enable(&cluster).await.keyspace("default");
    std::fs::write(cluster.folder().join("pw"), PASSWORD).unwrap();
    keyspace.put("shared/old", "1").await.unwrap();
    let old = time_of(&keyspace, "shared/old").await;
    let run = async |user: &str, age: &str| {
        let line = format!(
            "keyspace rewind default --prefix=shared/ --to={age} --yes --user={user} --password-file=pw"
        );
        cluster.run(&line.split(' ').collect::<Vec<_>>()).await
    };
    // This user may only read, so the run fails at its first write. The age grows until it covers
    // the start of the command.
    let (age, first) = eventually("a rewind fails", LONG, async || {
        keyspace.put("shared/new", format!("{:?}", old.elapsed())).await.unwrap();
        let age = format!("{}ms", old.elapsed().unwrap().as_millis());
        let (code, said) = run("app", &age).await;
        if code == 0 { Err(said) } else { Ok((age, said)) }
    })
    .await;
    let times = first.lines().find(|line| line.starts_with("rewinding with")).expect(&first);
    assert!(first.contains("permission"), "{first}");
    let (code, second) = run("root", &age).await;
    assert!(code == 0 && second.contains("continuing") && second.contains(times), "{second}");
    assert!(!run("root", &age).await.1.contains("continuing"));
    let (code, said) = cluster.run(&["history", "other", "--user=app", "--password-file=pw"]).await;
    assert!(code != 0 && said.contains("permission"), "{said}");
    let (code, said) =
        cluster.run(&["scan", "--as-of=0s", "--user=app", "--password-file=pw"]).await;
    assert!(code != 0 && said.contains("permission"), "{said}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rewind_keeps_later_writes_leases_and_expiry_times() {
    let cluster = Cluster::start(1, &["--lanes=1"]).await;
    let keyspace = cluster.client(LONG).await.keyspace("default");
    let many = (0..1000).fold(keyspace.batch(), |batch, n| batch.put(format!("many/{n:03}"), "1"));
    many.commit().await.unwrap();
    let lease = keyspace.leases().grant(LONG * 10).await.unwrap();
    let on_lease =
        |key: &'static str| PutOp { key: key.into(), lease: Some(lease.id()), ..PutOp::default() };
    keyspace.put_with(on_lease("was-leased")).await.unwrap();
    keyspace.put_with_ttl("ttl", "1", LONG * 10).await.unwrap();
    let expiry = async || keyspace.get_with_expiry("ttl", Default::default()).await.unwrap().1;
    let (time, expires_at) = (time_of(&keyspace, "ttl").await, expiry().await);
    keyspace.delete_in_batches(Keys::all()).await.unwrap();
    keyspace.put_with(on_lease("leased")).await.unwrap();
    keyspace.client().split("default", "z").await.unwrap();

    let rewind = keyspace.rewind(Keys::all(), time).await.unwrap();
    keyspace.client().split("default", "many/300").await.unwrap();
    keyspace.put("many/500", "later").await.unwrap();
    let report = rewind.apply().await.unwrap();
    assert_eq!((report.restored, report.overwritten, report.leased), (1000, 1, 2), "{report:?}");
    assert_eq!(keyspace.get("many/500").await.unwrap().unwrap().value, "later");
    assert_eq!(keyspace.scan(Keys::all()).count().await.unwrap(), 1002);
    assert!(expires_at.is_some() && expiry().await == expires_at);
    let empty = keyspace.rewind(Keys::between("b", "a"), time).await;
    assert_eq!(empty.err().map(|failure| failure.code), Some(Code::InvalidArgument));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rewind_gives_each_key_a_revision_once_etcd_has_used_its_keyspace() {
    let cluster = Cluster::start(1, &["--lanes=1", "--etcd-keyspace=default"]).await;
    let keyspace = cluster.client(LONG).await.keyspace("default");
    keyspace.batch().put("a", "1").put("b", "1").commit().await.unwrap();
    let time = time_of(&keyspace, "b").await;
    keyspace.delete_in_batches(Keys::all()).await.unwrap();
    let report = keyspace.rewind(Keys::all(), time).await.unwrap().apply().await.unwrap();
    assert_eq!((report.restored, report.is_divided), (2, false));
    keyspace.delete_in_batches(Keys::all()).await.unwrap();

    let get = etcd::RangeRequest { key: "a".into(), ..Default::default() };
    KvClient::new(crate::grpc_fields::channel(&cluster)).range(get).await.unwrap();
    keyspace.client().newest_catalog().await.unwrap();
    let many = (0..10_300).fold(keyspace.batch(), |batch, n| batch.put(format!("{n}"), "1"));
    many.commit().await.unwrap();
    keyspace.put("last", "1").await.unwrap();
    let time = time_of(&keyspace, "last").await;
    keyspace.delete_in_batches(Keys::all()).await.unwrap();
    keyspace.rewind(Keys::all(), time).await.unwrap().apply().await.unwrap();
    let all = keyspace.scan(Keys::all()).collect().await.unwrap();
    assert_eq!(all.iter().map(|kv| kv.mod_revision).collect::<BTreeSet<_>>().len(), 10_301);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn primary_backup_keeps_its_past_through_a_move_and_a_failover() {
    let mut cluster = Cluster::start(3, &["--lanes=1"]).await;
    let client = cluster.client(LONG).await;
    expect(&cluster, "cluster balance off", 0, "").await;
    let create = "keyspace create orders --protocol=primary-backup --replicas=2 --min-in-sync=1";
    expect(&cluster, create, 0, "").await;
    let shard = client.describe_keyspace("orders").await.unwrap().shards[0].shard;
    // Waits for two replicas in sync, of which none is on `left`. Returns the primary and both.
    let in_sync = async |left: u64| {
        eventually("two replicas are in sync", LONG, async || {
            let catalog = client.newest_catalog().await.map_err(|it| it.to_string())?;
            let record = catalog.in_sync(shard).unwrap();
            let nodes: Vec<u64> = record.nodes.iter().map(|node| node.0).collect();
            let primary = record.primary.filter(|_| nodes.len() == 2 && !nodes.contains(&left));
            primary.map(|node| (node.0, nodes)).ok_or_else(|| format!("{record:?}"))
        })
        .await
    };
    let (first, nodes) = in_sync(0).await;
    let orders = client.keyspace("orders");
    orders.batch().put("a", "old").put("b", "old").commit().await.unwrap();
    let then = rfc3339(time_of(&orders, "b").await);
    orders.put("a", "new").await.unwrap();
    orders.delete("b").await.unwrap();

    let third = (1..=3).find(|node| !nodes.contains(node)).unwrap();
    expect(&cluster, &format!("cluster add {third} --shard={shard}"), 0, "").await;
    expect(&cluster, &format!("cluster remove {first} --shard={shard}"), 0, "").await;
    in_sync(first).await;
    let read = format!("get -k orders b --as-of {then}");
    expect(&cluster, &read, 0, "old").await;
    // Only the replica that the move has created is left.
    cluster.kill_node(nodes.into_iter().find(|node| *node != first).unwrap() as usize);
    orders.put("c", "new").await.unwrap();
    expect(&cluster, &read, 0, "old").await;
    let rewind = format!("keyspace rewind orders --to {then} --yes");
    expect(&cluster, &rewind, 0, "1 restored, 1 reverted, 1 deleted").await;
    assert_eq!(contents(&orders).await, "a=old b=old");
}
