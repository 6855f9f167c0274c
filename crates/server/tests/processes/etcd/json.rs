//! etcd's API as JSON under `/v3/`.

use serde_json::{Value, json};

use super::peer::{Peer, program};
use super::store::SOON;
use crate::harness::post_json;
use crate::harness::{Cluster, eventually, http_json, within};

/// A route and its body in each line. `ROOT` and `APP` stand for the token of that user.
const SCRIPT: &str = r#"kv/put {"key":"YQ==","value":"MQ==","unknown":{"a":[1]}}
    kv/put {"key":"Yg==","value":"/+8=","prevKv":true} and more
    kv/put {"key":"YQ==","value":"Mg==","prev_kv":true,"lease":null}
    kv/range {"key":"YQ==","rangeEnd":"AA==","sort_order":"DESCEND","limit":"1"}
    kv/range {"key":"YQ==","range_end":"AA==","sort_order":2,"keys_only":true,"revision":3}
    kv/range {"key":"YQ==","revision":99}
    kv/range null
    kv/unknown {}
    kv/txn {"compare":[{"key":"YQ==","target":"CREATE","create_revision":0,"x":1}],"failure":[{"request_put":{"key":"Yw=="}},{"requestRange":{"key":"Yw=="}}]}
    kv/deleterange {"key":"Yg==","prev_kv":true}
    watch {"create_request":{"key":"Yg==","start_revision":1,"filters":["NOPUT"]}}
    lease/grant {"ID":"9223372036854775807","TTL":600}
    lease/grant {"ID":9223372036854775807,"TTL":600}
    lease/keepalive {"ID":"9223372036854775807"} {"ID":6}
    lease/leases
    kv/lease/timetolive {"ID":6}
    lock/lock {"name":"bA==","lease":"9223372036854775807"}
    election/campaign {"name":"ZQ==","lease":"9223372036854775807","value":"MQ=="}
    election/leader {"name":"ZQ=="}
    election/observe {"name":"ZQ=="}
    kv/lease/revoke {"ID":"9223372036854775807"}
    lease/revoke {"ID":5}
    kv/compaction {"revision":4}
    kv/range {"key":"YQ==","revision":2}
    auth/authenticate {"name":"root","password":"pw"}
    auth/user/add {"name":"root","password":"pw"}
    auth/user/grant {"user":"root","role":"root"}
    auth/user/add {"name":"app","password":"pw"}
    auth/role/add {"name":"app"}
    auth/role/grant {"name":"app","perm":{"permType":"READWRITE","key":"YQ=="}}
    auth/user/grant {"user":"app","role":"app"}
    auth/enable
    kv/range {"key":"YQ=="}
    auth/authenticate {"name":"app","password":"wrong"}
    WRONG kv/range {"key":"YQ=="}
    APP kv/range {"key":"YQ=="}
    APP kv/put {"key":"Yg=="}
    APP watch {"create_request":{"key":"YQ==","start_revision":4}}
    APP auth/user/list
    ROOT auth/user/get {"name":"app"}
    ROOT auth/role/get {"role":"app"}
    ROOT auth/disable"#;

/// Waits until all nodes name the same leader: a new cluster may elect once more, when it raises
/// its format.
pub(super) async fn agreed_leader(cluster: &Cluster) -> usize {
    let named_by = |node| {
        let (_, status) = call(&cluster.client_address(node), "maintenance/status", &json!({}));
        status["leader"].as_str().and_then(|id| id.parse().ok())
    };
    eventually("all nodes name one leader", SOON, async || {
        let all: Vec<Option<usize>> = cluster.all().map(named_by).collect();
        all[0].filter(|_| all.iter().all(|it| *it == all[0])).ok_or_else(|| format!("{all:?}"))
    })
    .await
}

/// Makes a unary call and returns the status and the response.
pub(super) fn call(address: &str, route: &str, body: &Value) -> (u16, Value) {
    http_json(address, &format!("POST /v3/{route}"), "", body).expect("a response")
}

/// Runs a line of the script. Leaves out the headers' fields that differ between servers.
fn run(address: &str, line: &str) -> (u16, Vec<Value>) {
    let (user, line) = match line.split_once(' ') {
        Some((user @ ("ROOT" | "APP" | "WRONG"), rest)) => (Some(user.to_lowercase()), rest),
        _ => (None, line),
    };
    let header = user.map(|name| {
        let login = call(address, "auth/authenticate", &json!({ "name": name, "password": "pw" }));
        format!("Authorization: {}\r\n", login.1["token"].as_str().unwrap_or("wrong.1"))
    });
    let (route, body) = line.split_once(' ').unwrap_or((line, ""));
    let (status, values) =
        post_json(address, &format!("/v3/{route}"), &header.unwrap_or_default(), body);
    let values = values.take(if route == "election/observe" { 1 } else { 2 }).map(|mut value| {
        let message = if value["result"].is_null() { &mut value } else { &mut value["result"] };
        if let Some(header) = message.get_mut("header") {
            *header = if route.starts_with("kv/") { header["revision"].take() } else { json!({}) };
        }
        if let Some(Value::Object(permission)) = value.pointer_mut("/perm/0") {
            // Atoll's own field.
            permission.remove("keyspace");
        }
        value
    });
    // etcd 3.4 has 412 for `FailedPrecondition`, later versions 400.
    (if status == 412 { 400 } else { status }, values.collect())
}

#[tokio::test]
async fn json_responses_match_etcd() {
    let Some(etcd) = program("etcd", "ETCD_BIN") else { return };
    let (peer, cluster) = (Peer::start(&etcd).await, Cluster::start(1, &[]).await);
    let mut differences = Vec::new();
    for line in SCRIPT.lines().map(str::trim) {
        let [theirs, ours] = [&peer.address, &cluster.client_address(1)].map(|at| run(at, line));
        if theirs != ours {
            differences.push(format!("{line}\n  etcd  {}\n  Atoll {}", json!(theirs), json!(ours)));
        }
    }
    assert!(differences.is_empty(), "{}", differences.join("\n"));
}

#[tokio::test]
async fn json_refuses_web_pages_and_invalid_or_large_requests() {
    let cluster = Cluster::start(1, &[]).await;
    let at = cluster.client_address(1);
    let put = |bytes: usize| json!({ "key": "YQ==", "value": "AAAA".repeat(bytes / 3) });
    let (small, nested) = (put(3).to_string(), r#"{"success":[{"request_txn":"#.repeat(500));
    for (path, headers, body, status, part) in [
        ("/v3/kv/put", "Origin: null\r\n", &small[..], 403, "Origin"),
        ("/etcdserverpb.KV/Put", "Origin: null\r\n", "\0\0\0\0\x03\n\x01a", 403, "Origin"),
        ("/v3/kv/put", "Grpc-Metadata-Atoll-Keyspace: none\r\n", &small, 404, "keyspace none"),
        ("/v3beta/kv/put", "", "{", 400, "invalid JSON"),
        ("/v3/kv/txn", "", r#"{"compare":[{"key":"YQ==","result":"less"}]}"#, 400, "less"),
        ("/v3/kv/txn", "", &nested, 400, "recursion limit"),
        ("/v3/kv/txn", "", &"[],".repeat(30_000), 429, "50000 values"),
        ("/v3/watch", "", "x", 400, r#""grpc_code":3"#),
        ("/v3/lease/keepalive", "", r#"{"ID":1}{"ID":"#, 200, r#""grpc_code":3"#),
        ("/v3/auth/authenticate", "", &" ".repeat(17_000), 429, "16384 bytes"),
    ] {
        let (got, values) = post_json(&at, path, headers, body);
        let text = Value::from_iter(values).to_string();
        assert!(got == status && text.contains(part), "{path}: {got} {text}");
    }
    assert_eq!(call(&at, "kv/range", &json!({ "key": "YQ==" })).1["kvs"], Value::Null);
    assert_eq!(call(&at, "kv/put", &put(1_600_000)).1["error"], "etcdserver: request is too large");
    assert_eq!(call(&at, "kv/put", &put(4_000_000)).0, 429);
    assert_eq!(call(&at, "kv/put", &put(1_500_000)).0, 200);
    let (_, found) = call(&at, "kv/range", &json!({ "key": "YQ==" }));
    assert!(found["kvs"][0]["value"] == put(1_500_000)["value"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn json_watch_takes_requests_while_it_responds() {
    let cluster = Cluster::start(1, &[]).await;
    let at = cluster.client_address(1);
    let stream = tokio::net::TcpStream::connect(&at).await.expect("a node");
    let (mut sender, connection) = h2::client::handshake(stream).await.expect("HTTP/2");
    tokio::spawn(connection);
    let head = tonic::codegen::http::Request::post("http://localhost/v3/watch").body(()).unwrap();
    let (response, mut requests) = sender.send_request(head, false).unwrap();
    requests.send_data(r#"{"create_request":{"key":"YQ=="}} {"cancel_"#.into(), false).unwrap();
    let mut body = within("the watch opens", SOON, response).await.unwrap().into_body();
    let mut next = async || {
        let line = within("the watch responds", SOON, body.data()).await.unwrap().unwrap();
        serde_json::from_slice::<Value>(&line).unwrap()["result"].take()
    };
    assert_eq!(next().await["created"], true);
    call(&at, "kv/put", &json!({ "key": "YQ==", "value": "MQ==" }));
    assert_eq!(next().await["events"][0]["kv"]["value"], "MQ==");
    requests.send_data(r#"request":{}}"#.into(), false).unwrap();
    assert_eq!(next().await["canceled"], true);

    // What a web page can send to a gRPC method over HTTP/2.
    let head = tonic::codegen::http::Request::post("http://localhost/etcdserverpb.KV/Put");
    let head = head.header("origin", "null").body(()).unwrap();
    let (response, _) = sender.send_request(head, true).unwrap();
    assert_eq!(within("it is refused", SOON, response).await.unwrap().status(), 403);
}
