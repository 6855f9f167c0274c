//! The monitoring port, read as KEDA's scaler and prometheus-nats-exporter read it.

#![allow(clippy::unwrap_used, reason = "a test may panic")]

use std::io::{Read as _, Write as _};
use std::net::{TcpListener, TcpStream};

use atoll_client::{Action, KeyEnd, Permission, StreamOptions};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use futures_util::{StreamExt as _, stream};
use serde_json::{Value, json};

use super::client::Nats;
use super::teams::add_team;
use super::{LONG, Nodes, stream_leader};
use crate::auth::grpc::Caller;
use crate::auth::{PASSWORD, enable, expect_local, grant_guest};
use crate::harness::{Cluster, DevCluster, Ports, command, eventually, http_json, sized};
use crate::tls::{create_authority, encrypt};

/// The requests of KEDA, and of the exporter with `-jsz=all`.
const KEDA: &str = "/jsz?acc=%24G&config=true&consumers=true";
const EXPORTER: &str = "/jsz?consumers=true&config=true&raft=true";

/// A client of one node's monitoring port.
#[derive(Clone)]
struct Tool {
    address: String,
    headers: String,
}

impl Tool {
    fn new(address: &str) -> Self {
        Self { address: address.to_owned(), headers: String::new() }
    }

    fn with_header(&self, authorization: &str) -> Self {
        Self { headers: format!("authorization: {authorization}\r\n"), ..self.clone() }
    }

    fn with_password(&self, user: &str, password: &str) -> Self {
        self.with_header(&format!("Basic {}", STANDARD.encode(format!("{user}:{password}"))))
    }

    fn send(&self, path: &str) -> (u16, Value) {
        http_json(&self.address, &format!("GET {path}"), &self.headers, &Value::Null).unwrap()
    }

    #[track_caller]
    fn get(&self, path: &str) -> Value {
        let (status, body) = self.send(path);
        assert_eq!(status, 200, "{path}: {body}");
        body
    }

    /// Neither tool reads the status, so a refusal must not be JSON.
    #[track_caller]
    fn assert_refused(&self, path: &str, status: u16, text: &str) {
        let (found, body) = self.send(path);
        let is_text = body.as_str().is_some_and(|it| it.starts_with("error") && it.contains(text));
        assert!(found == status && is_text, "{path}: {found} {body}");
    }

    /// The lag of a consumer as KEDA computes it.
    fn lag(&self, account: &str, stream: &str, consumer: &str) -> u64 {
        let jsz = self.get(&KEDA.replace("%24G", &account.replace('$', "%24")));
        // With a size above 1, KEDA would ask other addresses.
        assert!(jsz["meta_cluster"]["cluster_size"].is_null(), "{jsz}");
        let details = named(&jsz["account_details"], account);
        assert_eq!(details["id"], account);
        let stream = named(&details["stream_detail"], stream);
        let consumer = named(&stream["consumer_detail"], consumer);
        consumer["num_pending"].as_u64().unwrap() + consumer["num_ack_pending"].as_u64().unwrap()
    }

    /// The streams that the exporter gets, each as `account/stream`.
    fn streams(&self) -> Vec<String> {
        let jsz = self.get(EXPORTER);
        let mut all = Vec::new();
        for account in jsz["account_details"].as_array().unwrap() {
            for stream in account["stream_detail"].as_array().into_iter().flatten() {
                let [account, stream] = [account, stream].map(|it| it["name"].as_str().unwrap());
                all.push(format!("{account}/{stream}"));
            }
        }
        assert_eq!(jsz["streams"], all.len(), "{jsz}");
        all
    }

    /// The users of the connections that it sees.
    fn users(&self) -> Vec<Value> {
        let connz = self.get("/connz?auth=true");
        let all = connz["connections"].as_array().unwrap();
        assert_eq!(connz["total"], all.len(), "{connz}");
        all.iter().map(|it| it["authorized_user"].clone()).collect()
    }
}

/// Starts nodes with monitoring ports.
async fn start(count: usize, settings: &[&str]) -> (Nodes, Vec<Tool>, Ports) {
    let mut nodes = Nodes::prepare(Cluster::prepare(count, settings));
    let mut ports = Ports::new();
    let mut tools = Vec::new();
    for (node, nats) in nodes.cluster.all().zip(&nodes.addresses) {
        let address = format!("127.0.0.1:{}", ports.reserve());
        tools.push(Tool::new(&address));
        let variables = vec![
            ("ATOLL_NATS_LISTEN".into(), nats.clone()),
            ("ATOLL_NATS_MONITOR_LISTEN".into(), address),
        ];
        nodes.cluster.set_variables(node, variables);
    }
    nodes.cluster.start_all();
    nodes.cluster.ready().await;
    (nodes, tools, ports)
}

#[track_caller]
fn named<'a>(list: &'a Value, name: &str) -> &'a Value {
    let found = list.as_array().into_iter().flatten().find(|it| it["name"] == name);
    found.unwrap_or_else(|| panic!("no {name} in {list}"))
}

/// Checks that `found` has all fields of `expected`, also in nested objects.
#[track_caller]
fn assert_has(found: &Value, expected: &Value) {
    let Some(fields) = expected.as_object() else { return assert_eq!(found, expected) };
    for (name, value) in fields {
        assert!(value.is_null() || !found[name].is_null(), "no {name} in {found}");
        assert_has(&found[name], value);
    }
}

/// Go refuses the whole response if a time has another form.
#[track_caller]
fn assert_time(found: &Value) {
    found.as_str().unwrap().parse::<jiff::Timestamp>().unwrap();
}

/// Creates a stream with a consumer `c` and so many messages.
async fn fill(nats: &mut Nats, stream: &str, messages: usize) {
    nats.add_stream(stream, json!({ "max_msgs": 100, "max_bytes": 1 << 20 })).await;
    nats.add_consumer(&format!("{stream}.c"), json!({ "description": "workers" })).await;
    for _ in 0..messages {
        eventually("the node knows the subject", LONG, async || {
            let response = nats.request(&format!("{stream}.a"), "", "job").await;
            response.status().map_or(Ok(()), |it| Err(it.to_owned()))
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_node_reports_the_lag_and_the_fields_of_the_exporter() {
    let (nodes, tools, _ports) = start(3, &[]).await;
    let mut nats = nodes.connect(1).await;
    fill(&mut nats, "JOBS", 5).await;
    nats.add_consumer("JOBS.other", json!({ "filter_subject": "JOBS.b" })).await;
    let delivered = nats.pull("JOBS.c", json!({ "batch": 2 })).await;
    nats.ack(&delivered[0], "+ACK").await;
    let info = nats.must("STREAM.INFO.JOBS", Value::Null).await;
    let bytes = &info["state"]["bytes"];
    let client = nodes.cluster.client(LONG).await;
    for tool in &tools {
        assert_eq!([tool.lag("$G", "JOBS", "c"), tool.lag("$G", "JOBS", "other")], [4, 0]);
        let jsz = tool.get(EXPORTER);
        assert_has(&jsz, &json!({ "streams": 1, "consumers": 2, "messages": 5, "bytes": bytes }));
        assert!(jsz["config"]["max_storage"].is_u64() && jsz["disabled"].is_null(), "{jsz}");
        assert_time(&jsz["now"]);
        let account = named(&jsz["account_details"], "$G");
        assert_has(account, &json!({ "storage": bytes, "reserved_storage": u64::MAX }));
        let stream = named(&account["stream_detail"], "JOBS");
        let config = json!({ "subjects": ["JOBS.>"], "max_msgs": 100, "max_bytes": 1 << 20 });
        let state = json!({
            "messages": 5, "bytes": bytes, "first_seq": 1, "last_seq": 5, "consumer_count": 2,
            "num_subjects": 1,
        });
        assert_has(stream, &json!({ "config": config, "state": state }));
        assert!(stream["stream_raft_group"].is_string(), "{stream}");
        let consumer = named(&stream["consumer_detail"], "c");
        let expected = json!({
            "stream_name": "JOBS", "config": { "durable_name": "c", "description": "workers" },
            "delivered": { "consumer_seq": 2, "stream_seq": 2 },
            "ack_floor": { "consumer_seq": 1, "stream_seq": 1 },
            "num_pending": 3, "num_ack_pending": 1, "num_redelivered": 0, "num_waiting": 0,
        });
        assert_has(consumer, &expected);
        assert_time(&consumer["created"]);
        assert_time(&consumer["delivered"]["last_active"]);
        assert_time(&consumer["ack_floor"]["last_active"]);
        // Dashboards keep only the series of the leader.
        eventually("the node names the leader", LONG, async || {
            let leader = format!("atoll-{}", stream_leader(&client).await);
            let jsz = tool.get(EXPORTER);
            let stream = &jsz["account_details"][0]["stream_detail"][0];
            let all = [stream, &stream["consumer_detail"][0]];
            let is_named = all.iter().all(|it| it["cluster"]["leader"] == leader)
                && jsz["meta_cluster"]["leader"].is_string();
            if is_named { Ok(()) } else { Err(jsz.to_string()) }
        })
        .await;
    }

    let tool = &tools[1];
    assert_has(&tool.get("/jsz"), &json!({ "messages": 5, "account_details": null }));
    let account = |path| tool.get(path)["account_details"][0].clone();
    assert_has(&account("/jsz?accounts=true"), &json!({ "id": "$G", "stream_detail": null }));
    let short = json!({ "name": "JOBS", "config": null, "consumer_detail": null });
    assert_has(&account("/jsz?streams=1")["stream_detail"][0], &short);
    assert_eq!(account("/jsz?streams=true&offset=1"), Value::Null);
    nats.ack(&delivered[1], "+ACK").await;
    assert_eq!(tool.lag("$G", "JOBS", "c"), 3);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn messages_and_connections_are_counted_exactly() {
    let (nodes, tools, _ports) = start(1, &[]).await;
    let tool = &tools[0];
    let mut publisher = nodes.connect(1).await;
    let mut subscriber = nodes.connect(1).await;
    subscriber.subscribe("news", "news").await;
    publisher.publish("nobody", "", "", "12").await;
    publisher.publish("news", "", "", "12345").await;
    // The headers have 18 bytes.
    publisher.publish("news", "", "a: b", "1").await;
    subscriber.next("news").await;
    subscriber.next("news").await;
    let mut described = TcpStream::connect(&nodes.addresses[0]).unwrap();
    described.write_all(b"CONNECT {\"name\":\"n\",\"lang\":\"go\",\"version\":\"1\"}\r\n").unwrap();
    let connz = eventually("all operations are served", LONG, async || {
        let connz = tool.get("/connz");
        let all = &connz["connections"];
        let is_done = all[2]["name"] == "n" && all[0]["subscriptions"] == 2;
        if is_done { Ok(connz) } else { Err(connz.to_string()) }
    })
    .await;
    assert_has(&connz, &json!({ "num_connections": 3, "total": 3, "offset": 0, "limit": 1024 }));
    let all = &connz["connections"];
    let info: Value = serde_json::from_str(&publisher.info["INFO".len()..]).unwrap();
    let sent = json!({ "cid": info["client_id"], "in_msgs": 3, "in_bytes": 26, "out_msgs": 0 });
    assert_has(&all[0], &sent);
    assert_has(
        &all[1],
        &json!({ "in_msgs": 0, "out_msgs": 2, "out_bytes": 24, "subscriptions": 3 }),
    );
    let port = described.local_addr().unwrap().port();
    let expected = json!({
        "kind": "Client", "type": "nats", "ip": "127.0.0.1", "port": port, "lang": "go",
        "version": "1",
    });
    assert_has(&all[2], &expected);
    assert!(all[2]["pending_bytes"].is_u64() && all[2]["uptime"].is_string(), "{connz}");
    assert_time(&all[2]["start"]);
    // The exporter panics on a field that is null.
    assert!(!tool.get("/connz?auth=true").to_string().contains("null"));
    for query in ["offset=1&limit=1", &format!("cid={}", all[1]["cid"])] {
        let page = tool.get(&format!("/connz?{query}"));
        assert!(page["num_connections"] == 1 && page["connections"][0]["cid"] == all[1]["cid"]);
    }
    assert_eq!(tool.get("/connz?limit=1000000")["limit"], 1024);

    drop((publisher, described));
    let varz = eventually("the connections are closed", LONG, async || {
        let varz = tool.get("/varz");
        if varz["connections"] == 1 { Ok(varz) } else { Err(varz.to_string()) }
    })
    .await;
    let totals = json!({
        "total_connections": 3, "in_msgs": 3, "in_bytes": 26, "out_msgs": 2, "out_bytes": 24,
        "slow_consumers": 0, "jetstream": { "meta": { "cluster_size": 1, "leader": "atoll-1" } },
    });
    assert_has(&varz, &totals);
    for name in ["server_id", "server_name", "max_payload", "port"] {
        assert_eq!(varz[name], info[name], "{name}");
    }
    assert_time(&varz["start"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn slow_consumer_is_counted() {
    let (nodes, tools, _ports) = start(1, &[]).await;
    let tool = &tools[0];
    let mut subscriber = nodes.connect(1).await;
    subscriber.subscribe("news", "news").await;
    let mut publisher = nodes.connect(1).await;
    eventually("the subscriber that reads nothing is closed", LONG, async || {
        for _ in 0..16 {
            publisher.publish("news", "", "", &"x".repeat(500_000)).await;
        }
        let varz = tool.get("/varz");
        if varz["slow_consumers"] == 1 { Ok(()) } else { Err(varz.to_string()) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn user_sees_only_its_own_streams_and_connections() {
    let (nodes, tools, _ports) = start(1, &["--metrics-role=app"]).await;
    let anyone = &tools[0];
    let admin = enable(&nodes.cluster).await;
    add_team(&admin, "shop", "shop").await;
    let (start, end, action) = ("OPEN".into(), KeyEnd::Single, Action::Read);
    grant_guest(&admin, Permission { keyspace: "default".into(), start, end, action }).await;
    let mut of_root = Nats::connect(&nodes.addresses[0], "root").await;
    fill(&mut of_root, "OPEN", 1).await;
    fill(&mut of_root, "SECRET", 2).await;
    let mut of_shop = Nats::connect(&nodes.addresses[0], "shop").await;
    fill(&mut of_shop, "shop", 3).await;

    assert_eq!(anyone.get("/healthz"), json!({ "status": "ok" }));
    for path in ["/varz", "/connz", KEDA] {
        anyone.assert_refused(path, 401, "log in");
        anyone.with_password("root", "wrong").assert_refused(path, 401, "");
        anyone.with_header("Bearer wrong").assert_refused(path, 401, "");
    }
    let [root, guest, shop, app] =
        ["root", "guest", "shop", "app"].map(|user| anyone.with_password(user, PASSWORD));
    assert_eq!(root.streams(), ["$G/OPEN", "$G/SECRET", "shop/shop"]);
    assert_eq!(guest.streams(), ["$G/OPEN"]);
    assert_eq!(shop.streams(), ["shop/shop"]);
    assert!(app.streams().is_empty());
    assert_has(&guest.get("/jsz"), &json!({ "accounts": 1, "consumers": 1, "messages": 1 }));
    assert_eq!([shop.lag("shop", "shop", "c"), root.lag("shop", "shop", "c")], [3, 3]);
    guest.assert_refused("/jsz?acc=shop", 404, "no account shop");
    shop.assert_refused(KEDA, 404, "no account $G");
    let token = Caller::log_in(&nodes.cluster.client_address(1), "guest").await.token;
    assert_eq!(anyone.with_header(&format!("Bearer {token}")).streams(), ["$G/OPEN"]);

    assert_eq!(root.users(), ["root", "shop"]);
    assert_eq!(shop.users(), ["shop"]);
    assert!(guest.users().is_empty());
    assert_eq!(shop.get("/connz?user=root")["total"], 0);
    assert_eq!(root.get("/connz?user=shop&auth=1")["connections"][0]["account"], "shop");
    // The totals of the node follow `metrics_role`.
    assert_eq!(app.get("/varz")["connections"], 2);
    let hidden = json!({ "server_name": "atoll-1", "connections": null, "in_msgs": null });
    assert_has(&guest.get("/varz"), &hidden);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn request_without_a_login_sees_what_the_monitor_user_sees() {
    let (nodes, tools, _ports) = start(1, &["--nats-monitor-user=shop"]).await;
    let keda = &tools[0];
    fill(&mut nodes.connect(1).await, "SECRET", 1).await;
    assert_eq!(keda.streams(), ["$G/SECRET"]);
    let admin = enable(&nodes.cluster).await;
    keda.assert_refused(EXPORTER, 401, "does not exist");
    add_team(&admin, "shop", "shop").await;
    let mut nats = Nats::connect(&nodes.addresses[0], "shop").await;
    fill(&mut nats, "shop", 2).await;
    assert_eq!(keda.streams(), ["shop/shop"]);
    assert_eq!(keda.lag("shop", "shop", "c"), 2);
    assert_eq!(keda.users(), ["shop"]);
    // Credentials take the place of that user, also wrong ones.
    assert_eq!(keda.with_password("root", PASSWORD).streams(), ["$G/SECRET", "shop/shop"]);
    keda.with_password("root", "wrong").assert_refused(EXPORTER, 401, "");
    keda.with_header("Basic !").assert_refused(EXPORTER, 401, "");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_requests_get_all_streams_or_a_refusal_of_their_parameters() {
    let (nodes, tools, _ports) = start(1, &[]).await;
    let tool = &tools[0];
    let keyspace = nodes.cluster.client(LONG).await.keyspace("default");
    let names = Vec::from_iter((0..sized(100, 900)).map(|n| format!("s{n:05}")));
    let create = async |name: &String| {
        keyspace.stream(name.clone()).create(StreamOptions::default()).await.unwrap();
    };
    stream::iter(&names).for_each_concurrent(64, create).await;
    let expected = Vec::from_iter(names.iter().map(|name| format!("$G/{name}")));
    std::thread::scope(|scope| {
        for _ in 0..20 {
            scope.spawn(|| assert_eq!(tool.streams(), expected));
        }
    });

    for (path, text) in [
        ("/jsz?leader-only=true", "leader-only is not supported"),
        ("/jsz?streams=yes", "neither true nor false"),
        ("/jsz?acc=a&acc=b", "twice"),
        ("/jsz?acc=%2", "escape"),
        ("/varz?callback=f", "callback is not supported"),
        ("/connz?subs=detail", "subs is not supported"),
        ("/connz?sort=pending", "can only be cid"),
        ("/connz?state=closed", "can only be open"),
        ("/connz?limit=-1", "not a number"),
        ("/healthz?stream=s1", "stream is not supported"),
    ] {
        tool.assert_refused(path, 400, text);
    }
    tool.get("/connz?subs=false&sort=cid&state=open&limit=");
    tool.assert_refused("/jsz?acc=default", 404, "the account $G");
    tool.assert_refused("/routez", 404, "serves only");
    assert_eq!(http_json(&tool.address, "POST /varz", "", &Value::Null).unwrap().0, 405);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_that_is_cut_off_or_stopped_is_unhealthy() {
    let dev = DevCluster::with(&["--nats-port=0", "--nats-monitor-port=0"]).await;
    let said = dev.process.said();
    let lines = said.lines().filter_map(|it| it.split_once("NATS monitoring: http://"));
    let tools = Vec::from_iter(lines.map(|(_, address)| Tool::new(address)));
    assert_eq!(tools.len(), 3, "{said}");
    let control = |action: &str| {
        let mut command = command(dev.folder.path());
        command.args(["dev", action, "1"]).env("ATOLL_DEV_CONSOLE", &dev.console);
        let output = command.output().unwrap();
        assert!(output.status.success(), "{output:?}");
    };
    let await_status = async |tool: &Tool, path: &str, status: &str| {
        eventually(&format!("{path} is {status}"), LONG, async || {
            let (code, body) = tool.send(path);
            assert_eq!(code == 200, body["status"] == "ok", "{code}: {body}");
            if body["status"] == status { Ok(()) } else { Err(body.to_string()) }
        })
        .await;
    };
    await_status(&tools[0], "/healthz", "ok").await;
    tools[0].get(KEDA);

    control("isolate");
    await_status(&tools[0], "/healthz", "unavailable").await;
    await_status(&tools[0], "/healthz?js-server-only=true", "unavailable").await;
    tools[0].get("/healthz?js-enabled-only=true");
    tools[0].get("/varz");
    await_status(&tools[1], "/healthz", "ok").await;
    control("rejoin");
    await_status(&tools[0], "/healthz", "ok").await;

    control("stop");
    assert!(TcpStream::connect(&tools[0].address).is_err());
    control("start");
    await_status(&tools[0], "/healthz", "ok").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lag_is_not_reported_without_a_majority() {
    let (mut nodes, tools, _ports) = start(3, &[]).await;
    fill(&mut nodes.connect(1).await, "JOBS", 2).await;
    nodes.cluster.kill_node(3);
    eventually("two nodes report the lag", LONG, async || match tools[0].send(KEDA) {
        (200, _) => Ok(()),
        (_, body) => Err(body.to_string()),
    })
    .await;
    assert_eq!(tools[0].lag("$G", "JOBS", "c"), 2);
    nodes.cluster.kill_node(2);
    tools[0].assert_refused(KEDA, 503, "");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn port_is_encrypted_like_the_others_or_stays_on_loopback() {
    let mut ports = Ports::new();
    let address = format!("127.0.0.1:{}", ports.reserve());
    let listen = format!("--nats-monitor-listen={address}");
    let flags = ["--tls-dir=c/127.0.0.1", "--nats-listen=127.0.0.1:0", &listen];
    let mut cluster = Cluster::prepare(1, &flags);
    // The client port is taken, so a node that accepted these settings would not listen either.
    let taken = TcpListener::bind("127.0.0.1:0").unwrap();
    let serve = format!("serve --node-id=1 --data=unused --listen={}", taken.local_addr().unwrap());
    expect_local(&cluster, &format!("{serve} {listen}"), 2, "without nats_listen");
    let open = format!("{serve} --nats-listen=:0 --nats-monitor-listen=0.0.0.0:0");
    expect_local(&cluster, &open, 2, "nats_monitor_listen 0.0.0.0:0 is reachable");

    create_authority(&cluster, "c");
    let authority = cluster.folder().join("c/ca.crt");
    let await_status = async |path: &str, status: &str| {
        eventually(&format!("{path} responds with {status}"), LONG, async || {
            let socket = TcpStream::connect(&address).map_err(|it| it.to_string())?;
            let mut stream = encrypt(socket, &authority);
            write!(stream, "GET {path} HTTP/1.0\r\n\r\n").map_err(|it| it.to_string())?;
            let mut response = String::new();
            let _ = stream.read_to_string(&mut response);
            if response.split(' ').nth(1) == Some(status) { Ok(()) } else { Err(response) }
        })
        .await;
    };
    cluster.start_all();
    await_status("/healthz", "200").await;
    // Without users, only a certificate admits a client.
    await_status(KEDA, "401").await;
    assert!(http_json(&address, "GET /healthz", "", &Value::Null).is_err());
    cluster.stop_node(1).await;
    cluster.set_variables(1, vec![("ATOLL_NATS_MONITOR_USER".into(), "keda".into())]);
    cluster.start_node(1);
    await_status(KEDA, "200").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lag_of_filtered_consumers_is_exact_in_a_large_stream() {
    let (nodes, tools, _ports) = start(1, &[]).await;
    let mut nats = nodes.connect(1).await;
    nats.add_stream("E", json!({})).await;
    let filters = [("behind", "E.behind.*"), ("any", "E.*.job"), ("paid", "E.*.paid")];
    for (name, filter) in filters {
        nats.add_consumer(&format!("E.{name}"), json!({ "filter_subject": filter })).await;
    }
    for _ in 0..5 {
        nats.store("E.behind.job", "", "x").await;
    }
    // These are more messages than the scans of an info read, and each has a subject of its own.
    let event = |number: u32| if number.is_multiple_of(10) { "paid" } else { "seen" };
    publish_many(&mut nats, 120_000, |number| format!("E.{number}.{}", event(number))).await;
    assert_eq!(filters.map(|(name, _)| tools[0].lag("$G", "E", name)), [5, 5, 12_000]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn idle_consumers_of_a_large_stream_do_not_delay_jsz() {
    let (nodes, tools, _ports) = start(1, &[]).await;
    let mut nats = nodes.connect(1).await;
    nats.add_stream("E", json!({})).await;
    // If their counts read the messages, `/jsz` would read 50 million and fail at its timeout.
    for number in 0..500 {
        let filter = json!({ "filter_subject": format!("E.customer{number}.*") });
        nats.add_consumer(&format!("E.c{number}"), filter).await;
    }
    publish_many(&mut nats, 100_000, |_| "E.view.1".to_owned()).await;
    nats.store("E.customer7.job", "", "x").await;
    assert_eq!(["c0", "c7"].map(|name| tools[0].lag("$G", "E", name)), [0, 1]);
}

/// Publishes to stream `E`, and awaits a further message after each thousand.
async fn publish_many(nats: &mut Nats, count: u32, subject: impl Fn(u32) -> String) {
    for first in (0..count).step_by(1000) {
        let publishes = (first..first + 1000).map(|it| format!("PUB {} 1\r\nx", subject(it)));
        nats.send(&publishes.collect::<Vec<_>>().join("\r\n")).await;
        nats.store("E.view.0", "", "x").await;
    }
}
