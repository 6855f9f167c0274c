//! Stalled calls use up the memory for requests or responses, and other callers are still served.

mod events;

use std::time::{Duration, Instant};

use atoll_client::KeyspaceSpec;
use atoll_wire::etcd::etcdserverpb as etcd;
use atoll_wire::v1 as pb;
use bytes::Bytes;
use h2::RecvStream;
use h2::client::{ResponseFuture, SendRequest};
use prost::Message as _;
use serde_json::json;
use tokio::net::TcpStream;
use tonic::Status;
use tonic::codegen::http::request::Builder;
use tonic::codegen::http::{Request, Response};

use crate::auth::enable;
use crate::auth::grpc::Caller;
use crate::harness::{Cluster, http_json, post_json, within};
use crate::languages::call;

const LONG: Duration = Duration::from_secs(60);

/// A connection that takes only the headers of responses.
struct Stalled(SendRequest<Bytes>);

impl Stalled {
    async fn connect(cluster: &Cluster) -> Self {
        Self::with_window(cluster, 0).await
    }

    /// Also takes the first `bytes` of each response.
    async fn with_window(cluster: &Cluster, bytes: u32) -> Self {
        let socket = TcpStream::connect(cluster.client_address(1)).await.expect("a connection");
        socket.set_nodelay(true).expect("an option");
        let handshake = h2::client::Builder::new()
            .initial_window_size(bytes)
            .initial_connection_window_size(64 << 20)
            .handshake(socket);
        let (sender, connection) = handshake.await.expect("HTTP/2");
        tokio::spawn(connection);
        Self(sender)
    }

    /// Sends at most the first kilobyte of a message.
    async fn begin(&self, path: &str, token: &str, message: &[u8]) -> ResponseFuture {
        self.send(post(path).header("authorization", token), message).await
    }

    /// As `begin`, with any headers.
    async fn send(&self, request: Builder, message: &[u8]) -> ResponseFuture {
        let mut sender = self.0.clone().ready().await.expect("a stream");
        let (response, mut body) =
            sender.send_request(request.body(()).expect("a request"), false).expect("a call");
        let start = message.get(..1024).unwrap_or(message);
        let data = [&[0][..], &(message.len() as u32).to_be_bytes(), start].concat();
        // Fails if the call is already refused.
        let _ = body.send_data(data.into(), start == message);
        response
    }
}

/// Sends a put of etcd's API that asks for the previous value. Returns the unread response.
async fn replace(connection: &Stalled, key: String) -> Response<RecvStream> {
    let put = etcd::PutRequest { key: key.into(), prev_kv: true, ..Default::default() };
    let response = connection.begin("/etcdserverpb.KV/Put", "", &put.encode_to_vec()).await;
    response.await.expect("a response")
}

fn has_succeeded(response: &Response<RecvStream>) -> bool {
    !response.headers().contains_key("grpc-status")
}

fn post(path: &str) -> Builder {
    Request::post(format!("http://localhost{path}")).header("content-type", "application/grpc")
}

/// Begins puts of 50 kB until the node refuses one. Returns the others.
async fn stall_puts(
    connections: &[Stalled],
    token: &str,
    keyspace: fn(usize) -> String,
) -> Vec<ResponseFuture> {
    let mut puts = Vec::new();
    for (n, connection) in connections.iter().cycle().take(80).enumerate() {
        let put = pb::PutRequest {
            keyspace: keyspace(n),
            value: vec![7; 50_000].into(),
            ..Default::default()
        };
        puts.push(connection.begin("/atoll.v1.Kv/Put", token, &put.encode_to_vec()).await);
    }
    let (first, _, others) =
        within("a refusal", LONG, futures_util::future::select_all(puts)).await;
    assert_eq!(first.expect("a response").headers()["grpc-status"], "8");
    others
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_keyspace_connection_or_user_takes_all_memory_for_requests() {
    let check = async |connections: usize, user: Option<&str>, keyspace: fn(usize) -> String| {
        let cluster = Cluster::start(1, &["--request-memory-bytes=4MiB"]).await;
        let address = cluster.client_address(1);
        let mut other = Caller::anonymous(&address);
        let mut token = String::new();
        if let Some(user) = user {
            enable(&cluster).await;
            other = Caller::log_in(&address, "app").await;
            token = Caller::log_in(&address, user).await.token;
        }
        other.put("app/k").await.unwrap();
        let connect = (0..connections).map(|_| Stalled::connect(&cluster));
        let connections = futures_util::future::join_all(connect).await;
        let _puts = stall_puts(&connections, &token, keyspace).await;
        other.put("app/k").await.unwrap();
    };
    tokio::join!(
        check(40, None, |_| "down".into()),
        check(1, None, |n| n.to_string()),
        check(40, Some("guest"), |n| n.to_string()),
    );
    // The other caller uses the same keyspace.
    tokio::join!(
        check(1, None, |_| "default".into()),
        check(40, Some("guest"), |_| "default".into())
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unread_json_counts_against_its_keyspace() {
    let cluster = Cluster::start(1, &[]).await;
    let address = cluster.client_address(1);
    let client = cluster.client(LONG).await;
    client.create_keyspace(&KeyspaceSpec::new("other")).await.unwrap();
    client.keyspace("other").put("k", vec![b'x'; 100_000]).await.unwrap();
    let keys = client.keyspace("default");
    keys.put("k", vec![b'x'; 100_000]).await.unwrap();
    keys.put("bitmap", vec![0; 8 << 20]).await.unwrap();
    keys.put("medium", vec![0; 2 << 20]).await.unwrap();

    // 256 MiB wait as gRPC, and twice 48 MiB as JSON, which is more than a socket buffers.
    let get = pb::GetRequest { key: "bitmap".into(), ..Default::default() }.encode_to_vec();
    let mut unread = Vec::new();
    for _ in 0..32 {
        let connection = Stalled::connect(&cluster).await;
        let response = connection.begin("/atoll.v1.Kv/Get", "", &get).await.await.unwrap();
        assert!(!response.headers().contains_key("grpc-status"));
        unread.push(response);
    }
    let get_bitmap = || post_json(&address, "/v1/kv/get", "", r#"{"key": "bitmap"}"#);
    let (status, first) = get_bitmap();
    assert_eq!(status, 200);
    let (status, second) = get_bitmap();
    assert_eq!(status, 200);

    // Only a caller that holds little is still served in this keyspace.
    let connection = Stalled::connect(&cluster).await;
    let get = async |keyspace: &str, key: &'static str, seconds: u64| {
        let get =
            pb::GetRequest { keyspace: keyspace.into(), key: key.into(), ..Default::default() };
        let request = post("/atoll.v1.Kv/Get").header("grpc-timeout", format!("{seconds}S"));
        connection.send(request, &get.encode_to_vec()).await.await.unwrap()
    };
    assert!(!has_succeeded(&get("default", "bitmap", 1).await));
    let medium = get("default", "medium", 60).await;
    assert!(has_succeeded(&medium));

    // On a slow machine, a call may time out before it is refused.
    let began = Instant::now();
    for seconds in 1.. {
        let status = Status::from_header_map(get("default", "k", seconds).await.headers()).unwrap();
        if status.message().contains("its keyspace has its share") {
            break;
        }
        assert!(began.elapsed() < LONG, "{status}");
    }
    assert!(has_succeeded(&get("other", "k", 60).await));
    drop((first, second));
    assert!(has_succeeded(&get("default", "k", 60).await));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_ranges_take_turns() {
    let cluster = Cluster::start(1, &[]).await;
    // This creates the keyspace.
    assert!(has_succeeded(&replace(&Stalled::connect(&cluster).await, "other".into()).await));
    let keys = cluster.client(LONG).await.keyspace("etcd");
    for n in 0..25 {
        keys.put(format!("k{n}"), vec![0; 8 << 20]).await.unwrap();
    }
    let range = async || {
        let range =
            etcd::RangeRequest { key: "k".into(), range_end: "l".into(), ..Default::default() };
        let connection = Stalled::connect(&cluster).await;
        connection.begin("/etcdserverpb.KV/Range", "", &range.encode_to_vec()).await.await.unwrap()
    };

    // Each has 200 MiB. Both succeed if the first response is released.
    let released = async || has_succeeded(&range().await);
    assert_eq!(tokio::join!(released(), released()), (true, true));
    let (first, second) = tokio::join!(range(), range());
    assert_ne!(has_succeeded(&first), has_succeeded(&second));
    keys.get("k0").await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn small_unread_responses_count_against_their_connection() {
    const GET: &str = "/atoll.v1.Kv/Get";
    let cluster = Cluster::start(1, &[]).await;
    let client = cluster.client(LONG).await;
    let keys = client.keyspace("default");
    keys.put("small", vec![b'x'; 15 << 10]).await.unwrap();
    keys.put("bitmap", vec![0; 8 << 20]).await.unwrap();
    let get = |key: &'static str| pb::GetRequest { key: key.into(), ..Default::default() };

    // With 120 MiB of large responses, about 550 small ones use up the share.
    let connection = Stalled::connect(&cluster).await;
    let mut unread = Vec::new();
    for _ in 0..15 {
        let response = connection.begin(GET, "", &get("bitmap").encode_to_vec()).await;
        let response = response.await.unwrap();
        assert!(!response.headers().contains_key("grpc-status"));
        unread.push(response);
    }
    let mut seconds = 1;
    loop {
        let request = post(GET).header("grpc-timeout", format!("{seconds}S"));
        let response = connection.send(request, &get("small").encode_to_vec()).await;
        let response = response.await.unwrap();
        match Status::from_header_map(response.headers()) {
            None => unread.push(response),
            Some(status) if status.message().contains("its connection has its share") => break,
            // On a slow machine, a call may time out before it is refused.
            Some(status) => {
                assert!(seconds < 10, "{status}");
                seconds += 1;
            }
        }
        assert!(unread.len() < 3000, "no get is refused");
    }
    call(&cluster, "kv/get", &json!({ "key": "small" }));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unread_ranges_and_replies_use_up_only_their_own_limits() {
    let cluster = Cluster::start(1, &[]).await;
    let connection = Stalled::connect(&cluster).await;
    // This creates the keyspace.
    assert!(has_succeeded(&replace(&connection, "other".into()).await));
    let client = cluster.client(LONG).await;
    let keys = client.keyspace("etcd");
    keys.put("other", vec![b'x'; 100_000]).await.unwrap();
    for n in 0..35 {
        keys.put(format!("k{n}"), vec![0; 3 << 20]).await.unwrap();
    }
    let get = json!({ "keyspace": "etcd", "key": "other" });

    // The two ranges have 210 MiB.
    let range = etcd::RangeRequest { key: "k".into(), range_end: "l".into(), ..Default::default() };
    let mut unread = Vec::new();
    for _ in 0..2 {
        let response = connection.begin("/etcdserverpb.KV/Range", "", &range.encode_to_vec()).await;
        unread.push(response.await.unwrap());
    }
    assert!(unread.iter().all(has_succeeded));
    call(&cluster, "kv/get", &get);

    // Replies take that to 256 MiB, and no further.
    for n in 0..20 {
        unread.push(replace(&connection, format!("k{n}")).await);
    }
    assert!(has_succeeded(&unread[2]));
    assert!(!has_succeeded(&unread[21]));
    call(&cluster, "kv/get", &get);
    let other = Stalled::connect(&cluster).await;
    assert!(has_succeeded(&replace(&other, "k34".into()).await));

    // The range now has 74 MiB, of which about 60 MiB fit.
    for n in 0..4 {
        keys.put(format!("k{n}"), vec![0; 8 << 20]).await.unwrap();
    }
    let reader = Stalled::with_window(&cluster, 64 << 20).await;
    let limited = etcd::RangeRequest { limit: 100, ..range }.encode_to_vec();
    let response = reader.begin("/etcdserverpb.KV/Range", "", &limited).await;
    let mut body = response.await.unwrap().into_body();
    let mut encoded = Vec::new();
    while let Some(data) = within("the page", LONG, body.data()).await {
        encoded.extend_from_slice(&data.unwrap());
    }
    assert!(etcd::RangeResponse::decode(&encoded[5..]).unwrap().more);

    // A second caller takes all that it can get, in the same keyspace.
    for n in 20..33 {
        keys.put(format!("k{n}"), vec![0; 8 << 20]).await.unwrap();
        unread.push(replace(&other, format!("k{n}")).await);
    }
    assert!(has_succeeded(&unread[22]));
    assert!(!has_succeeded(&unread[34]));
    call(&cluster, "kv/get", &get);
    assert!(has_succeeded(&replace(&Stalled::connect(&cluster).await, "k33".into()).await));
    client.keyspace("default").put("k", vec![0; 8 << 20]).await.unwrap();
    client.keyspace("default").get("k").await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unread_watches_pause_and_continue_when_they_are_read() {
    const PUTS: usize = 8;
    const VALUE_BYTES: usize = 1 << 20;
    let mut cluster = Cluster::start(1, &[]).await;
    cluster.node(1).limit_memory(1 << 30);

    // Each stream would keep two encoded events, which is over 1 GiB in all.
    let connection = Stalled::with_window(&cluster, 16 << 10).await;
    let create = etcd::WatchCreateRequest { key: "k".into(), ..Default::default() };
    let request_union = Some(etcd::watch_request::RequestUnion::CreateRequest(create));
    let watch = etcd::WatchRequest { request_union }.encode_to_vec();
    let mut streams = Vec::new();
    for _ in 0..600 {
        let response = connection.begin("/etcdserverpb.Watch/Watch", "", &watch).await;
        let mut stream = response.await.unwrap().into_body();
        within("the watch is created", LONG, stream.data()).await.unwrap().unwrap();
        streams.push(stream);
    }
    let client = cluster.client(LONG).await;
    let keys = client.keyspace("etcd");
    keys.put("other", vec![b'x'; 100_000]).await.unwrap();
    for _ in 0..PUTS {
        keys.put("k", vec![0; VALUE_BYTES]).await.unwrap();
    }
    call(&cluster, "kv/get", &json!({ "keyspace": "etcd", "key": "other" }));

    let mut last = streams.pop().unwrap();
    drop(streams);
    let mut bytes = 0;
    while bytes < PUTS * VALUE_BYTES {
        let data = within("all events arrive", LONG, last.data()).await.unwrap().unwrap();
        last.flow_control().release_capacity(data.len()).unwrap();
        bytes += data.len();
    }
    cluster.check_sound();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn json_escapes_count_as_one_byte_of_a_request() {
    let cluster = Cluster::start(1, &[]).await;
    // As JSON, this has 18 MiB.
    let zeros = "\0".repeat(3 << 20);
    call(&cluster, "kv/put", &json!({ "key": "k", "value": zeros }));
    let found = call(&cluster, "kv/get", &json!({ "key": "k" }));
    assert!(found["kv"]["value"] == zeros, "the value has changed");

    // A login has at most 16 KiB.
    let address = cluster.client_address(1);
    for letter in ["x", "\0"] {
        let login = json!({ "user": letter.repeat(16 << 10) });
        let (_, body) = http_json(&address, "POST /v1/auth/login", "", &login).unwrap();
        assert!(body.to_string().contains("JSON request refused"), "{body}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stalled_connection_leaves_reflection_to_others() {
    const PATH: &str = "/grpc.reflection.v1.ServerReflection/ServerReflectionInfo";
    const LIST_SERVICES: &[u8] = b"\x3a\x01*";
    let cluster = Cluster::start(1, &[]).await;
    let mut unread = Vec::new();
    for streams in [64, 1] {
        let connection = Stalled::connect(&cluster).await;
        for n in 0..=streams {
            let response = connection.begin(PATH, "", LIST_SERVICES).await.await.unwrap();
            assert_eq!(response.headers().contains_key("grpc-status"), n == streams, "{n}");
            unread.push(response);
        }
    }
}
