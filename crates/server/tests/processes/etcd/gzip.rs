//! gRPC requests that are compressed with gzip.

use std::io::Write as _;

use atoll_wire::etcd::etcdserverpb as pb;
use flate2::Compression;
use flate2::write::GzEncoder;
use prost::Message;
use serde_json::json;
use tokio::task::JoinSet;
use tonic::codegen::http;
use tonic::{Code, Status};

use super::json;
use super::store::{SOON, prefix, put};
use crate::harness::{Cluster, within};

fn framed(flag: u8, content: &[u8]) -> Vec<u8> {
    [&[flag], &(content.len() as u32).to_be_bytes()[..], content].concat()
}

fn compressed(message: &impl Message) -> Vec<u8> {
    let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
    encoder.write_all(&message.encode_to_vec()).expect("memory");
    framed(1, &encoder.finish().expect("memory"))
}

/// Returns the code of a call and its response's body.
async fn call(address: &str, token: &str, method: &str, body: Vec<u8>) -> (Code, Vec<u8>) {
    let stream = tokio::net::TcpStream::connect(address).await.expect("a node");
    let (mut sender, connection) = h2::client::handshake(stream).await.expect("HTTP/2");
    tokio::spawn(connection);
    let head = http::Request::post(format!("http://localhost/etcdserverpb.{method}"))
        .header("content-type", "application/grpc")
        .header("grpc-encoding", "gzip")
        .header("token", token);
    let (response, mut request) =
        sender.send_request(head.body(()).expect("a request"), false).expect("a stream");
    request.send_data(body.into(), true).expect("a stream");
    let (head, mut body) = within(method, SOON, response).await.expect("a response").into_parts();
    let mut all = Vec::new();
    if let Some(status) = Status::from_header_map(&head.headers) {
        return (status.code(), all);
    }
    while let Some(data) = within(method, SOON, body.data()).await {
        let data = data.expect("data");
        body.flow_control().release_capacity(data.len()).expect("a stream");
        all.extend(data);
    }
    let trailers = body.trailers().await.expect("an end").expect("trailers");
    (Status::from_header_map(&trailers).expect("a status").code(), all)
}

async fn check_calls(at: &str, token: &str, too_large: Code) {
    let code = async |method, body| call(at, token, method, body).await.0;
    for value in ["small".to_owned(), (0..150_000).map(|n: u32| n.to_string()).collect()] {
        assert_eq!(code("KV/Put", compressed(&put("key", &value))).await, Code::Ok);
        let (_, body) = call(at, token, "KV/Range", compressed(&prefix("key"))).await;
        assert!(pb::RangeResponse::decode(&body[5..]).expect("a range").kvs[0].value == value);
    }
    assert_eq!(code("Cluster/MemberList", compressed(&())).await, Code::Ok);
    let sized = |bytes| compressed(&put("key", &"v".repeat(bytes)));
    assert_eq!(code("KV/Put", sized(1_600_000)).await, Code::InvalidArgument);
    assert_eq!(code("KV/Put", sized(3 << 20)).await, Code::ResourceExhausted);
    assert_eq!(code("KV/Put", sized(17 << 20)).await, too_large);
    assert_eq!(code("Auth/Authenticate", sized(20_000)).await, Code::OutOfRange);
    assert_eq!(code("Auth/Authenticate", framed(1, &[0; 20_000])).await, Code::ResourceExhausted);
    // The last byte of the checksum, and the size in both directions.
    for (from_end, bit) in [(5, 1), (3, 1), (3, 4)] {
        let mut damaged = sized(300);
        *damaged.iter_mut().nth_back(from_end - 1).expect("a byte") ^= bit;
        assert_eq!(code("KV/Put", damaged).await, Code::InvalidArgument);
    }
    let keep_alive = pb::LeaseKeepAliveRequest { id: 7 };
    let (one, plain) = (compressed(&keep_alive), framed(0, &keep_alive.encode_to_vec()));
    let (_, first) = call(at, token, "Lease/LeaseKeepAlive", one.clone()).await;
    let (_, all) = call(at, token, "Lease/LeaseKeepAlive", [&one[..], &plain, &one].concat()).await;
    assert!(!first.is_empty() && all == first.repeat(3), "{first:?} {all:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn gzip_requests_are_served_within_the_limits_of_their_content() {
    let cluster = Cluster::start(1, &[]).await;
    let at = cluster.client_address(1);
    check_calls(&at, "", Code::ResourceExhausted).await;

    let app = json!({ "name": "app", "password": "pw" });
    let key = json!({ "permType": "READWRITE", "key": "a2V5", "range_end": "a2V6" });
    for (route, body) in [
        ("auth/user/add", json!({ "name": "root", "password": "pw" })),
        ("auth/user/grant", json!({ "user": "root", "role": "root" })),
        ("auth/user/add", app.clone()),
        ("auth/role/add", json!({ "name": "app" })),
        ("auth/role/grant", json!({ "name": "app", "perm": key })),
        ("auth/user/grant", json!({ "user": "app", "role": "app" })),
        ("auth/enable", json!({})),
    ] {
        assert_eq!(json::call(&at, route, &body).0, 200, "{route}");
    }
    let login = json::call(&at, "auth/authenticate", &app).1;
    let token = login["token"].as_str().expect("a token");
    check_calls(&at, token, Code::OutOfRange).await;
    let denied = call(&at, token, "KV/Put", compressed(&put("other", ""))).await;
    assert_eq!(denied.0, Code::PermissionDenied);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn gzip_and_json_requests_share_a_small_budget_and_return_it() {
    let mut cluster = Cluster::start(1, &["--request-memory-bytes=4MiB"]).await;
    let (at, value) = (cluster.client_address(1), "v".repeat(1 << 19));
    let (gzip, body) = (compressed(&put("key", &value)), json!({ "key": "YQ==", "value": value }));
    for at_once in [16, 1] {
        let mut calls = JoinSet::new();
        for _ in 0..at_once {
            let (to, body) = (at.clone(), body.clone());
            calls.spawn_blocking(move || match json::call(&to, "kv/put", &body) {
                (200, _) => Code::Ok,
                (_, error) => Code::from_i32(error["code"].as_i64().expect("a code") as i32),
            });
            let (to, gzip) = (at.clone(), gzip.clone());
            calls.spawn(async move { call(&to, "", "KV/Put", gzip).await.0 });
        }
        for code in calls.join_all().await {
            assert!(code == Code::Ok || (at_once > 1 && code == Code::ResourceExhausted), "{code}");
        }
    }
    cluster.check_sound();
}
