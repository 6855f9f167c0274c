//! The console API of `atoll dev`: state, node controls and access checks.

use std::time::Duration;

use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use crate::harness::{DevCluster, Signal, eventually, http_json, within};

const LONG: Duration = Duration::from_secs(60);
const OWN: &str = "atoll-console: 1\r\n";

/// Sends a request and reads until `end` is there or the connection ends.
async fn ask(console: &str, head: &str, body: &str, end: &str) -> String {
    let mut stream = TcpStream::connect(console).await.expect("the console listens");
    let length = body.len();
    let request = format!(
        "{head}connection: close\r\ncontent-type: application/json\r\ncontent-length: {length}\r\n\
         \r\n{body}"
    );
    stream.write_all(request.as_bytes()).await.expect("the request leaves");
    let mut answer = Vec::new();
    let mut piece = [0; 4096];
    let read = async {
        while !String::from_utf8_lossy(&answer).contains(end) {
            match stream.read(&mut piece).await.expect("an answer") {
                0 => return,
                length => answer.extend_from_slice(&piece[..length]),
            }
        }
    };
    within("the console answers", LONG, read).await;
    String::from_utf8(answer).expect("the console writes text")
}

async fn get(console: &str, path: &str, headers: &str) -> String {
    let head = format!("GET {path} HTTP/1.1\r\nhost: {console}\r\n{headers}");
    ask(console, &head, "", "never").await
}

/// The newest state of the cluster.
pub(crate) async fn sample(console: &str) -> Value {
    sample_with(console, "").await
}

/// As [`sample`], with further headers.
pub(crate) async fn sample_with(console: &str, headers: &str) -> Value {
    let head = format!("GET /api/cluster HTTP/1.1\r\nhost: {console}\r\n{OWN}{headers}");
    let answer = ask(console, &head, "", "}\n").await;
    let json = answer.split_once("\r\n{").expect("a line of JSON").1;
    let line = json.split_once('\n').expect("a whole line").0;
    serde_json::from_str(&format!("{{{line}")).expect("JSON")
}

async fn act(console: &str, node: u64, action: &str) -> String {
    let head = format!("POST /api/dev/{node} HTTP/1.1\r\nhost: {console}\r\n{OWN}");
    ask(console, &head, &format!("{{\"action\":\"{action}\"}}"), "never").await
}

/// The node that leads the keyspace `default`, in the newest term.
pub(super) fn leader(sample: &Value) -> Option<u64> {
    let keyspaces = sample["keyspaces"].as_array()?;
    let shard = &keyspaces.iter().find(|k| k["name"] == "default")?["shards"][0]["shard"];
    let nodes = sample["cluster"]["nodes"].as_array()?;
    let leads = nodes.iter().filter_map(|node| {
        let replicas = node["replicas"].as_array()?;
        let replica = replicas.iter().find(|r| r["shard"] == *shard && r["state"] == "leader")?;
        Some((replica["term"].as_u64()?, node["id"].as_u64()?))
    });
    leads.max().map(|(_, node)| node)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn console_of_a_dev_cluster_stops_and_starts_nodes_and_refuses_other_pages() {
    let mut dev = DevCluster::start(3).await;
    let console = &dev.console;

    let page = get(console, "/", "").await;
    assert!(page.contains("<title>Atoll</title>") && page.contains("default-src 'none'"), "{page}");
    let foreign = get(console, "/api/cluster", "").await;
    assert!(foreign.starts_with("HTTP/1.1 403") && foreign.contains("not from this console"));
    let head = format!("GET /api/dev HTTP/1.1\r\nhost: other.example\r\n{OWN}");
    let renamed = ask(console, &head, "", "never").await;
    assert!(renamed.starts_with("HTTP/1.1 403"), "{renamed}");

    let first = eventually("a node leads", LONG, async || {
        let now = sample(console).await;
        leader(&now).ok_or_else(|| now.to_string())
    })
    .await;
    let stopped = act(console, first, "stop").await;
    assert!(stopped.contains("\"state\":\"stopped\""), "{stopped}");
    let again = act(console, first, "pause").await;
    assert!(again.starts_with("HTTP/1.1 409"), "{again}");
    let second = eventually("another node leads", LONG, async || {
        let now = sample(console).await;
        leader(&now).filter(|node| *node != first).ok_or_else(|| now.to_string())
    })
    .await;
    assert!(act(console, first, "start").await.contains("\"state\":\"running\""));
    assert!(act(console, second, "isolate").await.contains("\"state\":\"isolated\""));
    eventually("the isolated leader is replaced", LONG, async || {
        let now = sample(console).await;
        leader(&now).filter(|node| *node != second).map(drop).ok_or_else(|| now.to_string())
    })
    .await;
    assert!(act(console, second, "rejoin").await.contains("\"state\":\"running\""));
    assert!(act(console, first, "pause").await.contains("\"state\":\"paused\""));

    dev.process.send(Signal::Interrupt);
    assert_eq!(dev.process.exit_code(LONG).await, 0, "{}", dev.process.said());
}

fn post(console: &str, route: &str, mut body: Value) -> (u16, Value) {
    if body["keyspace"].is_null() {
        body["keyspace"] = "default".into();
    }
    http_json(console, &format!("POST /api/{route}"), OWN, &body).expect("a response")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn edit_keeps_lease_and_refuses_bad_input() {
    let dev = DevCluster::start(1).await;
    let data = dev.client().await.keyspace("default");
    let lease = data.leases().grant(LONG).await.unwrap();
    let put =
        atoll_client::PutOp { key: "k".into(), lease: Some(lease.id()), ..Default::default() };
    let revision = data.put_with(put).await.unwrap().revision.to_string();
    let edit = |key, revision: &str, change| {
        post(
            &dev.console,
            "edit",
            json!({ "key": key, "mod_revision": revision, "change": change }),
        )
    };
    assert_eq!(edit("k", &revision, json!({ "escaped": r"\x00\xff" })).0, 200);
    assert_eq!(edit("k", &revision, json!("delete")).0, 409);
    assert_eq!(edit("k", "0", json!({ "text": "new" })).0, 409);
    let stored = data.get("k").await.unwrap().unwrap();
    assert_eq!((&stored.value[..], stored.lease), (&b"\0\xff"[..], Some(lease.id())));

    assert_eq!(edit(r"\q", "0", json!("delete")).0, 400);
    assert_eq!(edit("", "0", json!({ "text": "" })).0, 400);
    assert_eq!(edit("k", "-1", json!("delete")).0, 400);
    assert_eq!(edit("k", "0", json!(null)).0 / 100, 4);
    assert_eq!(edit("big", "0", json!({ "text": "x".repeat((1 << 20) + 1) })).0, 413);
    assert_eq!(edit("big", "0", json!({ "text": "x".repeat(10_000_000) })).0, 413);
    assert_eq!(post(&dev.console, "keys", json!({ "keyspace": "none" })).0, 404);
    assert_eq!(post(&dev.console, "keys", json!({ "keyspace": "system" })).0, 400);
    assert_eq!(post(&dev.console, "watch", json!({ "position": "x" })).0, 400);
    for route in ["keys", "locks", "streams"] {
        let beyond = post(&dev.console, route, json!({ "prefix": "a", "from": "z" }));
        assert_eq!((beyond.0, &beyond.1["rows"]), (200, &json!([])), "{route}");
    }

    data.put("big", vec![b'x'; 8 << 20]).await.unwrap();
    for (route, field) in [("keys", "prefix"), ("key", "key")] {
        let text = post(&dev.console, route, json!({ field: "big" })).1.to_string();
        assert!(text.len() < 1000 && text.contains("8388608"), "{text}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lists_continue_across_pages_and_shards() {
    let dev = DevCluster::start(1).await;
    let client = dev.client().await;
    let mut spec = atoll_client::KeyspaceSpec::new("two");
    spec.split_keys = vec!["n/060".into()];
    client.create_keyspace(&spec).await.unwrap();
    let names: Vec<_> = (0..120).map(|n| format!("n/{n:03}")).collect();
    let mut creating = tokio::task::JoinSet::new();
    for name in names.iter().cloned().chain(["a".into(), "z".into()]) {
        let data = client.keyspace("two");
        creating.spawn(async move {
            data.put(name.clone(), "").await.unwrap();
            data.lock(name).acquire().await.unwrap()
        });
    }
    let _held = creating.join_all().await;
    for (route, field) in [("keys", "key"), ("locks", "name")] {
        let page = |from: &Value| {
            post(&dev.console, route, json!({ "keyspace": "two", "prefix": "n/", "from": from })).1
        };
        let first = page(&json!(""));
        let second = page(&first["next"]);
        assert_eq!([&first["next"], &second["next"]], [&json!("n/100"), &Value::Null]);
        let rows = [&first, &second].into_iter().flat_map(|page| page["rows"].as_array().unwrap());
        assert_eq!(rows.map(|row| row[field].as_str().unwrap()).collect::<Vec<_>>(), names);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn live_views_are_limited_and_released() {
    let dev = DevCluster::start(1).await;
    let console = &dev.console;
    let mut views = Vec::new();
    for _ in 0..128 {
        let mut view = TcpStream::connect(console).await.unwrap();
        let request = format!("GET /api/cluster HTTP/1.1\r\nhost: {console}\r\n{OWN}\r\n");
        view.write_all(request.as_bytes()).await.unwrap();
        within("a response", LONG, view.read_u8()).await.unwrap();
        views.push(view);
    }
    let (status, body) = post(console, "watch", json!({}));
    assert_eq!((status, &body["message"]), (503, &json!("too many live views, limit 128")));
    drop(views);
    dev.run("put key changed");
    let head = format!("POST /api/watch HTTP/1.1\r\nhost: {console}\r\n{OWN}");
    eventually("a watch delivers", LONG, async || {
        let lines =
            ask(console, &head, r#"{"keyspace":"default","position":"2:1"}"#, "changed").await;
        if lines.contains("changed") { Ok(()) } else { Err(lines) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn conflicts_and_a_cut_off_primary_are_shown_as_such() {
    let dev = DevCluster::start(3).await;
    let client = dev.client().await;
    dev.run("keyspace create carts --protocol leaderless --shards 1");
    client.newest_catalog().await.unwrap();
    for value in ["apple", "pear"] {
        // A write without a context replaces nothing.
        let carts = client.keyspace("carts").copies(atoll_client::Copies::All);
        carts.put_after(&Default::default(), "ann", value).await.unwrap();
    }
    let carts = json!({ "keyspace": "carts" });
    let (_, keys) = http_json(&dev.console, "POST /api/keys", OWN, &carts).unwrap();
    let mut lines: Vec<_> = keys["rows"][0]["value"].as_str().expect("a row").lines().collect();
    lines.sort_unstable();
    assert_eq!(lines, ["2 concurrent values:", "apple", "pear"]);

    dev.run(
        "keyspace create orders --protocol primary-backup --replicas 2 --min-in-sync 1 --shards 1",
    );
    dev.run("put -k orders 17 paid --timeout 60s");
    let shard = client.describe_keyspace("orders").await.unwrap().shards[0].shard;
    let primary = crate::harness::leader(&client, shard).await;
    act(&dev.console, primary as u64, "isolate").await;
    eventually("the primary knows that it is none", LONG, async || {
        let sample = sample(&dev.console).await;
        let replicas = sample["cluster"]["nodes"][primary - 1]["replicas"].as_array();
        let replica = replicas.into_iter().flatten().find(|it| it["shard"] == shard.0);
        let is_shown = replica.is_some_and(|it| it["state"] == "without a primary");
        is_shown.ok_or_else(|| format!("{replica:?}"))
    })
    .await;
}
