//! Who fills the disk, and how one team is kept from hurting another.

use std::time::{Duration, SystemTime};

use atoll_api::refusal::Refusal;
use atoll_api::{LeaseOp, Op, Owner};
use atoll_client::{
    Client, Code, Failure, Keys, Keyspace, NamedJob, NewMessage, Previous, Retention, Secret,
    StreamOptions, TxnStep,
};
use atoll_transport::stub::v1::coordination_client::CoordinationClient;
use atoll_wire::v1 as pb;
use futures_util::{StreamExt as _, stream};
use serde_json::{Value, json};

use crate::auth::{PASSWORD, enable, expect};
use crate::harness::{Cluster, Ports, done, eventually, http_get, http_json, leader};
use crate::jetstream::{Nats, bodies};

const LONG: Duration = Duration::from_secs(60);
const VALUE: [u8; 10_000] = [b'v'; 10_000];

async fn run(cluster: &Cluster, line: &str) -> String {
    done(cluster, &line.split(' ').collect::<Vec<_>>()).await
}

/// The first line of JSON that a command prints.
async fn json_of(cluster: &Cluster, line: &str) -> Value {
    let output = run(cluster, &format!("{line} -o json")).await;
    let line = output.lines().find(|it| it.starts_with('{'));
    serde_json::from_str(line.unwrap_or("null")).expect("JSON")
}

/// The flags with which a command logs in.
fn login(cluster: &Cluster, user: &str) -> String {
    std::fs::write(cluster.folder().join("pw"), PASSWORD).expect("a file");
    format!("--user={user} --password-file=pw --timeout=60")
}

async fn log_in(cluster: &Cluster, user: &str) -> Client {
    let builder = Client::builder().addresses(cluster.endpoints().split(','));
    builder.login(user, Secret::new(PASSWORD)).connect().await.expect("a login")
}

/// Sends a request of etcd's JSON API to node 1.
fn etcd(cluster: &Cluster, path: &str, headers: &str, body: Value) -> (u16, Value) {
    let request = format!("POST /v3/{path}");
    http_json(&cluster.client_address(1), &request, headers, &body).expect("a response")
}

/// The header with the token of a user.
fn token(cluster: &Cluster, user: &str) -> String {
    let credentials = json!({ "name": user, "password": PASSWORD });
    let (_, body) = etcd(cluster, "auth/authenticate", "", credentials);
    format!("authorization: {}\r\n", body["token"].as_str().expect("a token"))
}

fn refusals(cluster: &Cluster, quota: &str) -> u64 {
    let name = format!("atoll_quota_refusals_total{{quota=\"{quota}\"}} ");
    let of_node = |node| {
        let (_, page) = http_get(&cluster.http_address(node), "/metrics").expect("metrics");
        let count = page.lines().find_map(|line| line.strip_prefix(&name)?.parse::<u64>().ok());
        count.expect("the metric")
    };
    cluster.all().map(of_node).sum()
}

async fn fill(keyspace: &Keyspace, prefix: &str, count: usize) {
    let put = async |n| keyspace.put(format!("{prefix}{n:02}"), &VALUE[..]).await.expect("a put");
    stream::iter(0..count).map(put).buffer_unordered(16).count().await;
}

/// Waits until a small put is refused, and returns the bytes and the limit that the refusal names.
async fn refused_put(keyspace: &Keyspace) -> (u64, u64) {
    eventually("a put is refused", LONG, async || {
        let result = keyspace.put("probe", "").await;
        match result.as_ref().err().and_then(Refusal::of) {
            Some(Refusal::ByteQuota { keyspace: name, bytes, limit })
                if name == keyspace.name() =>
            {
                Ok((bytes, limit))
            }
            _ => Err(format!("{result:?}")),
        }
    })
    .await
}

async fn accepted_put(keyspace: &Keyspace, bytes: usize) {
    let put = async || keyspace.put("new", vec![0; bytes]).await.map_err(|it| it.to_string());
    eventually("a put is accepted", LONG, put).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn usage_finds_who_fills_the_disk_and_shows_a_user_only_its_own() {
    let cluster = Cluster::start(1, &[]).await;
    let (root, [as_root, as_app]) =
        (enable(&cluster).await, ["root", "app"].map(|it| login(&cluster, it)));
    for flags in ["carts --protocol leaderless --shards 2", "logs --split big/20,big/40"] {
        run(&cluster, &format!("keyspace create {flags} {as_root}")).await;
    }
    let (logs, default) = (root.keyspace("logs"), root.keyspace("default"));
    for (keyspace, prefix, count) in [
        (&logs, "big/", 90),
        (&logs, "small:", 2),
        (&logs, "small:", 1),
        (&logs, "flat", 1),
        (&root.keyspace("carts"), "eu/", 30),
        (&default, "app/x/", 2),
        (&default, "secret/", 3),
    ] {
        fill(keyspace, prefix, count).await;
    }
    logs.stream("clicks").create_with_partitions(StreamOptions::default(), 2).await.unwrap();
    let message = NewMessage { body: VALUE.to_vec().into(), ..NewMessage::default() };
    logs.stream("clicks").publish(message).await.unwrap();

    let largest = json_of(&cluster, &format!("keyspace usage {as_root}")).await;
    assert_eq!((&largest["name"], &largest["keys"]), (&json!("logs"), &json!(93)), "{largest}");
    assert_eq!(largest["live_bytes"], 91 * 10_006 + 2 * 10_008);
    for part in ["history_bytes", "stream_bytes"] {
        assert!((10_000..11_000).contains(&largest[part].as_u64().unwrap()), "{largest}");
    }
    let prefixes = async |line: String| {
        let usage = json_of(&cluster, &format!("keyspace usage {line}")).await;
        assert_eq!(usage["prefixes_complete"], true);
        let row = |it: &Value| json!([it["prefix"], it["keys"]]);
        usage["prefixes"].as_array().unwrap().iter().map(row).collect::<Value>()
    };
    let expected = json!([["big/", 90], ["small:", 2], ["", 1]]);
    assert_eq!(prefixes(format!("logs {as_root}")).await, expected);
    assert_eq!(prefixes(format!("carts {as_root}")).await, json!([["eu/", 30]]));
    expect(&cluster, &format!("keyspace usage carts {as_root}"), 0, "293 KiB").await;

    let listed = run(&cluster, &format!("keyspace usage {as_app}")).await;
    assert!(listed.contains("default") && !listed.contains("logs"), "{listed}");
    assert_eq!(prefixes(format!("default {as_app}")).await, json!([["app/", 2]]));
    assert_eq!(prefixes(format!("default --prefix app/ {as_app}")).await, json!([["app/x/", 2]]));
    expect(&cluster, &format!("keyspace usage logs {as_app}"), 3, "may read no key").await;
    expect(&cluster, &format!("keyspace quota default --rate 1 {as_app}"), 3, "root").await;

    let headers = format!("atoll-console: 1\r\n{}", token(&cluster, "app"));
    let console = |request, body| http_json(&cluster.http_address(1), request, &headers, &body);
    let rows = console("GET /api/usage", Value::Null).unwrap().1["rows"].take();
    assert_eq!((&rows[0]["name"], &rows[1]), (&json!("default"), &Value::Null), "{rows}");
    let found = console("POST /api/prefixes", json!({ "keyspace": "default" })).unwrap().1;
    assert_eq!(found["rows"], json!([{ "prefix": "app/", "keys": 2, "bytes": 20_016 }]));
    assert_eq!(console("POST /api/prefixes", json!({ "keyspace": "logs" })).unwrap().0, 403);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn byte_quota_holds_over_shards_and_failures_until_keys_are_deleted() {
    let mut cluster = Cluster::start(3, &[]).await;
    let client = cluster.client(LONG).await;
    run(&cluster, "cluster balance off").await;
    let protocols = ["raft", "primary-backup", "leaderless"];
    for protocol in protocols {
        let shards = if protocol == "leaderless" { "--shards 2" } else { "--split k/10" };
        let create = format!("keyspace create {protocol} --protocol {protocol} {shards}");
        run(&cluster, &create).await;
        let keyspace = client.keyspace(protocol);
        fill(&keyspace, "k/", 20).await;
        expect(&cluster, &format!("keyspace quota {protocol} --bytes 220KiB"), 0, "220 KiB").await;
        eventually("doctor warns", LONG, async || {
            let (_, doctor) = cluster.run(&["doctor"]).await;
            doctor
                .contains(&format!("{protocol} is near its byte quota"))
                .then_some(())
                .ok_or(doctor)
        })
        .await;
        run(&cluster, &format!("keyspace quota {protocol} --bytes 150KiB")).await;
        let (bytes, limit) = refused_put(&keyspace).await;
        assert!((200_000..205_000).contains(&bytes) && limit == 150 << 10, "{bytes}");
        assert!(keyspace.get("k/00").await.unwrap().is_some());
    }
    assert!(cluster.run(&["doctor"]).await.1.contains("raft is over its byte quota"));
    assert!(refusals(&cluster, "bytes") >= 3);
    client.keyspace("default").put("other", "team").await.unwrap();

    client.split("raft", "k/05").await.unwrap();
    let first = client.describe_keyspace("raft").await.unwrap().shards[0].shard;
    cluster.kill_node(leader(&client, first).await);
    for keyspace in protocols.map(|it| client.keyspace(it)) {
        refused_put(&keyspace).await;
        keyspace.delete_range(Keys::between("k/03", "k/13"), Previous::Drop).await.unwrap();
        accepted_put(&keyspace, 60_000).await;
        refused_put(&keyspace).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn full_keyspace_takes_no_write_after_a_restart() {
    let mut cluster = Cluster::start(1, &[]).await;
    let keyspace = cluster.client(LONG).await.keyspace("default");
    fill(&keyspace, "k/", 20).await;
    run(&cluster, "keyspace quota default --bytes 150KiB").await;
    refused_put(&keyspace).await;
    eventually("its size is stored", LONG, async || {
        let text = std::fs::read_to_string(cluster.data(1).join("SIZES")).unwrap_or_default();
        let bytes = text.split_whitespace().nth(1).and_then(|it| it.parse::<u64>().ok());
        bytes.filter(|it| *it >= 150 << 10).ok_or(text)
    })
    .await;
    cluster.stop_node(1).await;
    cluster.start_node(1);
    assert_eq!(keyspace.put("late", "").await.unwrap_err().code, Code::DiskFull);
    keyspace.delete_range(Keys::prefix("k/"), Previous::Drop).await.unwrap();
    accepted_put(&keyspace, 1).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clients_of_etcd_and_nats_get_their_own_errors() {
    let mut ports = Ports::new();
    let address = format!("127.0.0.1:{}", ports.reserve());
    let cluster = Cluster::start(1, &[&format!("--nats-listen={address}")]).await;
    let default = cluster.client(LONG).await.keyspace("default");
    let mut nats = Nats::connect(&address, "").await;
    nats.add_stream("S", json!({})).await;
    default.stream("parts").create_with_partitions(StreamOptions::default(), 2).await.unwrap();
    let message = NewMessage { body: VALUE.to_vec().into(), ..NewMessage::default() };
    default.stream("parts").publish(message.clone()).await.unwrap();
    run(&cluster, "keyspace quota default --bytes 8000").await;
    refused_put(&default).await;
    assert_eq!(default.stream("parts").publish(message).await.unwrap_err().code, Code::DiskFull);
    let error = nats.store("S.a", "", "body").await["error"].to_string();
    assert!(error.contains("keyspace default is over its byte quota"), "{error}");
    assert!(nats.store("S.a", "KV-Operation: DEL", "").await["error"].is_null());
    // These arrive together, so the node makes one batch of them.
    let (put, delete) = ("PUB S.a _INBOX.pull 1\r\nx", "NATS/1.0\r\nKV-Operation: DEL\r\n\r\n");
    nats.send(&format!("{put}\r\nHPUB S.a _INBOX.pull 31 31\r\n{delete}\r\n{put}")).await;
    for is_stored in [false, true, false] {
        let ack = nats.try_next("pull").await.expect("an acknowledgement");
        assert_eq!(!bodies(&[ack])[0].contains("error"), is_stored);
    }
    let long_id = format!("Nats-Msg-Id: {}", "i".repeat(20_000));
    let error = nats.store("S.a", &long_id, "").await["error"].to_string();
    assert!(error.contains("message id has 20000 bytes, limit is 16384"), "{error}");
    let (header, key) = ("atoll-keyspace: default\r\n", json!({ "key": "YQ==" }));
    let error = etcd(&cluster, "kv/put", header, key.clone()).1;
    assert_eq!(error["message"], "etcdserver: mvcc: database space exceeded");
    for path in ["kv/range", "kv/deleterange"] {
        assert_eq!(etcd(&cluster, path, header, key.clone()).0, 200);
    }

    expect(&cluster, "keyspace quota default --bytes none --rate 1", 0, ": 1 requests/s").await;
    for path in ["kv/put", "kv/range"] {
        eventually("etcd's error for a rate", LONG, async || {
            let body = etcd(&cluster, path, header, key.clone()).1;
            (body["message"] == "etcdserver: too many requests")
                .then_some(())
                .ok_or(body.to_string())
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn flood_is_refused_by_name_and_starves_neither_leases_nor_backups() {
    let cluster = Cluster::start(3, &[]).await;
    let client = cluster.client(LONG).await;
    let (team, _) = cluster.keyspace(&client, "team", &["m"]).await;
    let (lease, _) = team.leases().grant_only(None, LONG * 10).await.unwrap();
    fill(&team, "k/", 3).await;
    run(&cluster, "keyspace quota team --rate 2").await;
    let flooder = cluster.client(Duration::from_millis(500)).await.keyspace("team");
    let (refusal, mut refused) = tokio::sync::watch::channel(None::<Failure>);
    let flood = stream::repeat(()).for_each_concurrent(32, async |()| {
        let batch = vec![TxnStep::put("a", ""), TxnStep::put("b", "")];
        let txn = atoll_client::TxnOp { then: batch, ..Default::default() };
        if let Err(failure) = flooder.transact(txn).await {
            refusal.send_replace(Some(failure));
        }
    });
    let others = async {
        let is_named = |it: &Option<Failure>| {
            let refusal = it.as_ref().and_then(Refusal::of);
            matches!(refusal, Some(Refusal::RateQuota { keyspace: "team", rate: 3.., limit: 2 }))
        };
        refused.wait_for(is_named).await.map(drop).unwrap();
        assert!(refusals(&cluster, "rate") > 0);
        for _ in 0..20 {
            let kept = team.keep_alive(&"a".into(), vec![lease]).await.unwrap();
            assert!(kept[0].ttl.is_some());
            client.keyspace("default").put("other", "team").await.unwrap();
        }
        run(&cluster, "backup create saved").await;
    };
    tokio::select! {
        () = flood => {}
        () = crate::harness::within("the others are served", LONG * 2, others) => {}
    }
    expect(&cluster, "keyspace quota team --remove", 0, "none").await;
    fill(&team, "k/", 100).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn full_byte_quota_admits_named_jobs_that_add_nothing() {
    let cluster = Cluster::start(1, &[]).await;
    let default = cluster.client(LONG).await.keyspace("default");
    let options = StreamOptions { retention: Retention::Work, ..StreamOptions::default() };
    let (plain, parts) = (default.stream("plain"), default.stream("parts"));
    plain.create(options).await.unwrap();
    parts.create_with_partitions(options, 2).await.unwrap();
    let job = |name: &'static str, body: &'static str| {
        NamedJob::new(name, NewMessage { body: body.into(), ..NewMessage::default() })
    };
    for stream in [&plain, &parts] {
        stream.publish_named_job(job("n", "1234")).await.unwrap();
    }
    fill(&default, "full/", 21).await;
    run(&cluster, "keyspace quota default --bytes 200KiB").await;
    refused_put(&default).await;
    let both = |job: NamedJob| {
        default
            .txn()
            .publish_named_job("plain", job.clone())
            .publish_named_job("parts", job)
            .commit()
    };
    for larger in [job("n", "12345"), job("new", "")] {
        for refused in
            [plain.publish_named_job(larger.clone()).await.map(drop), both(larger).await.map(drop)]
        {
            assert!(matches!(Refusal::of(&refused.unwrap_err()), Some(Refusal::ByteQuota { .. })));
        }
    }
    both(job("n", "abcd")).await.unwrap();
    let step = json!({ "publish_named": { "stream": "plain", "job": { "name": "n", "message": { "body": "wxyz" } } } });
    let id = |client: u64| json!({ "client": client, "sequence": 1 });
    for (route, body) in [
        ("txn", json!({ "id": id(1), "then": [step] })),
        ("transact", json!({ "id": id(2), "parts": [{ "then": [step] }] })),
    ] {
        let (status, response) =
            http_json(&cluster.client_address(1), &format!("POST /v1/kv/{route}"), "", &body)
                .unwrap();
        assert_eq!(status, 200, "{response}");
    }
    for stream in [&plain, &parts] {
        assert!(!stream.publish_named_job(job("n", "dcba")).await.unwrap().duplicate);
        assert!(
            stream.publish_named_job(job("n", "12345").keep_existing()).await.unwrap().duplicate
        );
    }
    assert!(plain.cancel_named_job("n").await.unwrap().is_done());
    default
        .txn()
        .cancel_named_job("parts", "n")
        .cancel_named_job("plain", "n")
        .commit()
        .await
        .unwrap();
    assert_eq!(parts.counts().await.unwrap().0.messages, 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn history_is_compacted_to_the_byte_quota() {
    let cluster = Cluster::start(1, &[]).await;
    let default = cluster.client(LONG).await.keyspace("default");
    run(&cluster, "keyspace history default --unlimited").await;
    // A new quota spares the history that it finds. The refusal shows that it has found none.
    fill(&default, "full/", 21).await;
    run(&cluster, "keyspace quota default --bytes 200KiB").await;
    refused_put(&default).await;
    default.delete_range(Keys::prefix("full/"), Previous::Drop).await.unwrap();
    eventually("puts are admitted again", LONG, async || {
        default.put("probe", "").await.map_err(|it| it.to_string())
    })
    .await;
    for _ in 0..20 {
        fill(&default, "k/", 5).await;
    }
    let newest = default.highest_revision().await.unwrap();
    let kept = eventually("the history is compacted", LONG, async || {
        let (_, history) = default.history().await.unwrap()[0];
        let kept = newest.0 - history.oldest.0;
        if kept <= 60 { Ok(kept) } else { Err(format!("over three quotas stay: {history:?}")) }
    })
    .await;
    assert!(kept >= 25, "about 350 kB stay, not {kept} values of 10 kB");
}

/// A time after all earlier writes, and before all later ones.
async fn between_writes() -> SystemTime {
    let time = SystemTime::now() + Duration::from_millis(5);
    let has_passed = async || match time.elapsed() {
        Ok(age) if age > Duration::from_millis(5) => Ok(time),
        _ => Err(String::new()),
    };
    eventually("the time has passed", LONG, has_passed).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rewind_finishes_under_a_full_or_mistyped_quota() {
    let cluster = Cluster::start(1, &[]).await;
    let root = enable(&cluster).await;
    let app = log_in(&cluster, "app").await.keyspace("default").with_timeout(LONG);
    let set_quota = async |bytes| root.change_quota("default", |it| it.bytes = Some(bytes)).await;
    let keys = || Keys::prefix("app/");
    let small = (0..30).fold(app.batch(), |all, n| all.put(format!("app/k{n:02}"), "good"));
    small.put("app/deleted", "good").commit().await.unwrap();
    let time = between_writes().await;
    app.delete_range(Keys::one("app/deleted"), Previous::Drop).await.unwrap();
    fill(&app, "app/k", 30).await;
    fill(&app, "app/new", 2).await;
    set_quota(100_000).await.unwrap();
    refused_put(&root.keyspace("default")).await;
    // Deletes alone do not bring the keyspace under its quota.
    let report = app.rewind(keys(), time).await.unwrap().apply().await.unwrap();
    assert_eq!((report.restored, report.reverted, report.deleted), (1, 30, 2));

    set_quota(10).await.unwrap();
    let root = root.keyspace("default");
    eventually("the new quota holds", LONG, async || {
        let (_, limit) = refused_put(&root).await;
        (limit == 10).ok_or(limit.to_string())
    })
    .await;
    app.delete_range(Keys::prefix("app/k"), Previous::Drop).await.unwrap();
    let report = root.rewind(keys(), time).await.unwrap().apply().await.unwrap();
    assert_eq!(report.changes(), 30);
    assert!(app.put("app/more", "").await.is_err_and(|it| it.code == Code::DiskFull));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bulk_commands_outlast_their_timeout_at_a_rate_quota() {
    let cluster = Cluster::start(1, &[]).await;
    let default = cluster.client(LONG).await.keyspace("default");
    let lines: String =
        (0..20).map(|n| format!("{}\n", json!({ "key": format!("k{n}"), "value": "v" }))).collect();
    std::fs::write(cluster.folder().join("keys.jsonl"), lines).unwrap();
    run(&cluster, "keyspace quota default --rate 5").await;
    run(&cluster, "import keys.jsonl --timeout 3").await;
    let time = atoll_client::rfc3339(between_writes().await);
    default.delete_range(Keys::all(), Previous::Drop).await.unwrap();
    let rewind = format!("keyspace rewind default --to {time} --yes --timeout 3");
    expect(&cluster, &rewind, 0, "20 restored").await;
    // A batch is admitted whole, and the rate then refuses all requests for four seconds.
    for reader in ["export", "job run wordcount --input=keyspace:default"] {
        let puts = (0..20).map(|n| atoll_api::TxnStep::put(format!("k{n}"), "v"));
        let txn = atoll_api::TxnOp { then: puts.collect(), ..Default::default() };
        default.apply(Op::Txn(txn)).await.unwrap();
        let before = refusals(&cluster, "rate");
        let output = run(&cluster, &format!("{reader} --timeout 3")).await;
        assert!(output.contains("k19") || output.contains("v\t20"), "{reader}: {output}");
        assert!(refusals(&cluster, "rate") > before, "{reader} was not slowed down");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn quota_goes_with_a_drop_and_returns_with_a_restore() {
    let cluster = Cluster::start(1, &[]).await;
    let quota = async || json_of(&cluster, "keyspace describe team").await["quota"].take();
    run(&cluster, "keyspace create team").await;
    for line in ["team --rate 0", "system --rate 1", "team --bytes much"] {
        assert_eq!(
            cluster.run(&Vec::from_iter(format!("keyspace quota {line}").split(' '))).await.0,
            2
        );
    }
    for line in ["quota team --bytes 1536MiB", "quota team --rate 5000"] {
        run(&cluster, &format!("keyspace {line}")).await;
    }
    expect(&cluster, "keyspace describe team", 0, "quota: 1536 MiB, 5000 requests/s").await;
    for line in ["backup create saved", "keyspace drop team --yes", "keyspace create team"] {
        run(&cluster, line).await;
    }
    assert_eq!(quota().await, Value::Null);
    assert_eq!(cluster.client(LONG).await.catalog().balance().quotas().count(), 0);
    run(&cluster, "backup restore saved --replace").await;
    assert_eq!(quota().await, json!({ "bytes": 1536 << 20, "rate": 5000 }));
    for line in ["keyspace quota team --bytes none --rate 7", "backup restore saved --replace"] {
        run(&cluster, line).await;
    }
    assert_eq!(quota().await, json!({ "bytes": null, "rate": 7 }));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn user_gets_half_of_the_leases_through_any_api_also_after_a_restart() {
    let mut cluster = Cluster::start(1, &[]).await;
    let root = enable(&cluster).await.keyspace("default");
    let app = log_in(&cluster, "app").await.keyspace("default").with_timeout(LONG);
    let grant = LeaseOp::Grant { id: None, ttl_ms: 3_600_000, lock_delay_ms: 0 };
    // The client claims to be exempt.
    let forger = app.clone().owned_by(Some(Owner { user: "root".into(), ..Owner::default() }));
    let take = async |_| forger.apply(Op::Lease(grant.clone())).await.is_ok();
    let taken = stream::iter(0..50_010).map(take).buffer_unordered(500);
    assert_eq!(taken.filter(|is_ok| std::future::ready(*is_ok)).count().await, 50_000);
    cluster.kill_node(1);
    cluster.start_node(1);
    cluster.ready().await;

    let text = "user app has 50000 leases in shard 2, limit for this user 50000";
    assert_eq!(app.leases().grant_only(None, LONG).await.unwrap_err().message, text);
    let token = token(&cluster, "app");
    let headers = format!("{token}atoll-keyspace: default\r\n");
    let (status, error) = etcd(&cluster, "lease/grant", &headers, json!({ "TTL": 60 }));
    assert_eq!((status, &error["message"]), (429, &json!(format!("etcdserver: {text}"))));
    let address = format!("http://{}", cluster.client_address(1));
    let endpoint = tonic::transport::Endpoint::from_shared(address).unwrap();
    let mut grpc = CoordinationClient::new(endpoint.connect_lazy());
    for key in ["", "app/k"] {
        let grant = pb::LeaseGrantRequest { key: key.into(), ttl_ms: 9000, ..Default::default() };
        let mut request = tonic::Request::new(grant);
        let value = token.trim_start_matches("authorization: ").trim_end().parse().unwrap();
        request.metadata_mut().insert("authorization", value);
        let status = grpc.grant_lease(request).await.unwrap_err();
        assert!(status.message().contains(text), "{status}");
    }
    drop(root.lock("report").acquire().await.unwrap());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn user_gets_a_tenth_of_the_shards() {
    let cluster = Cluster::start(1, &[]).await;
    enable(&cluster).await;
    let as_app = login(&cluster, "app");
    for name in ["a", "b", "c"] {
        run(&cluster, &format!("stream create app/{name} --partitions 256 {as_app}")).await;
    }
    let (create, text) = ("stream create app/d --partitions 256", "user app would have 1024");
    expect(&cluster, &format!("{create} {as_app}"), 3, text).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn holder_of_a_lock_has_a_user_host_and_age() {
    let cluster = Cluster::start(1, &[]).await;
    enable(&cluster).await;
    let _held = log_in(&cluster, "app").await.keyspace("default").lock("app/own").acquire().await;
    let token = token(&cluster, "app");
    let lease = etcd(&cluster, "lease/grant", &token, json!({ "TTL": 600 })).1["ID"].take();
    // The name is `app/etcd`.
    let locked =
        etcd(&cluster, "lock/lock", &token, json!({ "name": "YXBwL2V0Y2Q=", "lease": lease }));
    assert_eq!(locked.0, 200, "{locked:?}");
    let headers = format!("atoll-console: 1\r\n{token}");
    for (keyspace, name) in [("default", "app/own"), ("etcd", "app/etcd")] {
        let show = format!("lock {name} --show --keyspace {keyspace} {}", login(&cluster, "app"));
        expect(&cluster, &show, 0, "app at 127.0.0.1, session age ").await;
        let selection = json!({ "keyspace": keyspace, "prefix": "app/" });
        let listed = http_json(&cluster.http_address(1), "POST /api/locks", &headers, &selection);
        let row = listed.unwrap().1["rows"][0].take();
        assert_eq!((&row["name"], &row["etcd"]), (&json!(name), &json!(keyspace == "etcd")));
        for holder in [&json_of(&cluster, &show).await["holders"][0], &row["holders"][0]] {
            assert_eq!([&holder["user"], &holder["host"]], ["app", "127.0.0.1"], "{holder}");
            assert!((1..600_000).contains(&holder["session_age_ms"].as_u64().unwrap()));
        }
    }
    let guest = log_in(&cluster, "guest").await.keyspace("default");
    let denied = guest.lease_owners(&"app/own".into()).await.unwrap_err();
    assert_eq!(denied.code, Code::PermissionDenied);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn call_of_more_steps_than_a_burst_waits_for_the_rate() {
    let cluster = Cluster::start(1, &[]).await;
    run(&cluster, "keyspace quota default --rate 10").await;
    run(&cluster, "stream create parts --partitions 12 --timeout 60").await;
}
