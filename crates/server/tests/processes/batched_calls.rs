//! Which gRPC calls take the batched path.

use std::time::Duration;

use atoll_transport::stub::v1::auth_client::AuthClient;
use atoll_wire::etcd::etcdserverpb as etcd;
use atoll_wire::v1 as pb;
use bytes::Bytes;
use h2::client::{ResponseFuture, SendRequest};
use prost::Message;
use tonic::codegen::http;
use tonic::{Code, Status};

use crate::auth::{self, PASSWORD};
use crate::harness::{Cluster, http_get, within};

const LONG: Duration = Duration::from_secs(60);
const PUT: &str = "etcdserverpb.KV/Put";
const WHOLE: usize = usize::MAX;

/// A client that chooses how its requests are cut into frames.
struct Connection {
    sender: SendRequest<Bytes>,
    ping: h2::PingPong,
    token: String,
    header: (&'static str, &'static str),
}

impl Connection {
    async fn open(cluster: &Cluster) -> Self {
        let stream = tokio::net::TcpStream::connect(cluster.client_address(1)).await;
        let stream = stream.expect("a node");
        stream.set_nodelay(true).expect("a socket");
        let (sender, mut connection) = h2::client::handshake(stream).await.expect("HTTP/2");
        let ping = connection.ping_pong().expect("the first use");
        tokio::spawn(connection);
        Self { sender, ping, token: String::new(), header: ("grpc-timeout", "60S") }
    }

    fn begin(&mut self, method: &str) -> (ResponseFuture, h2::SendStream<Bytes>) {
        let head = http::Request::post(format!("http://localhost/{method}"))
            .header("content-type", "application/grpc")
            .header(self.header.0, self.header.1)
            .header("token", &self.token);
        self.sender.send_request(head.body(()).expect("a request"), false).expect("a stream")
    }

    /// The headers, each piece and the end of the stream arrive one by one.
    async fn call(&mut self, method: &str, message: &[u8], piece_bytes: usize) -> Code {
        let (response, mut request) = self.begin(method);
        let body = [&[0], &(message.len() as u32).to_be_bytes()[..], message].concat();
        for piece in body.chunks(piece_bytes).chain([&[][..]]) {
            self.ping.ping(h2::Ping::opaque()).await.expect("a pong");
            // A refused call may have ended already.
            let _ = request.send_data(Bytes::copy_from_slice(piece), piece.is_empty());
        }
        let (head, mut body) = within(method, LONG, response).await.expect(method).into_parts();
        if let Some(status) = Status::from_header_map(&head.headers) {
            return status.code();
        }
        while let Some(data) = body.data().await {
            body.flow_control().release_capacity(data.expect("data").len()).expect("a stream");
        }
        let trailers = body.trailers().await.expect("an end").expect("trailers");
        Status::from_header_map(&trailers).expect("a status").code()
    }

    async fn call_all(&mut self, key: &'static str, expected: Code) {
        for (method, message) in calls(key) {
            for piece_bytes in [1, 7, WHOLE] {
                assert_eq!(self.call(method, &message, piece_bytes).await, expected, "{method}");
            }
        }
    }
}

fn put(key: &str, value_bytes: usize) -> Vec<u8> {
    let (key, value) = (key.to_owned().into(), vec![7; value_bytes].into());
    etcd::PutRequest { key, value, ..Default::default() }.encode_to_vec()
}

fn calls(key: &'static str) -> [(&'static str, Vec<u8>); 11] {
    macro_rules! with {
        ($kind:path, $field:ident: $value:expr) => {{
            use $kind as Kind;
            Kind { $field: $value, ..Default::default() }.encode_to_vec()
        }};
    }
    let theirs = vec![etcd::Compare { key: key.into(), ..Default::default() }];
    let series =
        pb::PutSeriesRequest { key: key.into(), values: vec!["v".into()], ..Default::default() };
    let ours = vec![pb::Compare { key: key.into(), ..Default::default() }];
    [
        (PUT, put(key, 1)),
        ("etcdserverpb.KV/Range", with!(etcd::RangeRequest, key: key.into())),
        ("etcdserverpb.KV/DeleteRange", with!(etcd::DeleteRangeRequest, key: key.into())),
        ("etcdserverpb.KV/Txn", with!(etcd::TxnRequest, compare: theirs)),
        ("atoll.v1.Kv/Put", with!(pb::PutRequest, key: key.into())),
        ("atoll.v1.Kv/PutSeries", series.encode_to_vec()),
        ("atoll.v1.Kv/Get", with!(pb::GetRequest, key: key.into())),
        ("atoll.v1.Kv/Range", with!(pb::RangeRequest, start: key.into())),
        ("atoll.v1.Kv/Delete", with!(pb::DeleteRequest, start: key.into())),
        ("atoll.v1.Kv/Increment", with!(pb::IncrementRequest, key: key.into())),
        ("atoll.v1.Kv/Txn", with!(pb::TxnRequest, compare: ours)),
    ]
}

fn unbatched(cluster: &Cluster, reason: &str) -> u64 {
    let (_, text) = http_get(&cluster.http_address(1), "/metrics").expect("metrics");
    let name = format!("atoll_unbatched_calls_total{{reason=\"{reason}\"}} ");
    text.lines().find_map(|it| it.strip_prefix(&name)?.parse().ok()).expect(reason)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn calls_stay_batched_however_their_frames_are_cut_and_with_users() {
    let cluster = Cluster::start(1, &[]).await;
    let counts = || ["encoding", "caller", "size"].map(|reason| unbatched(&cluster, reason));
    let mut connection = Connection::open(&cluster).await;
    // The first call waits for the node's start, and creates etcd's keyspace.
    assert_eq!(connection.call(PUT, &put("k", 1), WHOLE).await, Code::Ok);
    let (before, steps_before) = (counts(), unbatched(&cluster, "steps"));
    // A call that never gets its message holds up no other.
    let _stalled = connection.begin(PUT);
    connection.call_all("app/k", Code::Ok).await;

    auth::enable(&cluster).await;
    let url = format!("http://{}", cluster.client_address(1));
    let channel = tonic::transport::Channel::from_shared(url).expect("a URL").connect_lazy();
    let login = pb::LoginRequest { user: "app".into(), password: PASSWORD.into() };
    connection.token =
        AuthClient::new(channel).login(login).await.expect("a login").into_inner().token;
    connection.call_all("app/k", Code::Ok).await;
    connection.call_all("secret", Code::PermissionDenied).await;
    assert_eq!(counts(), before);
    // Each method has succeeded six times. A single call may have been slow.
    assert!(unbatched(&cluster, "steps") < steps_before + 6);

    assert_eq!(connection.call(PUT, &put("secret", 70_000), WHOLE).await, Code::PermissionDenied);
    connection.token = "wrong".into();
    connection.call_all("app/k", Code::Unauthenticated).await;
    assert_eq!(counts(), [0, before[1] + 33, 1]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unusual_calls_continue_in_a_task_and_are_counted() {
    let cluster = Cluster::start(1, &[]).await;
    let mut connection = Connection::open(&cluster).await;
    assert_eq!(connection.call(PUT, &[0xff], WHOLE).await, Code::InvalidArgument);
    for key in 0..30 {
        assert_eq!(connection.call(PUT, &put(&key.to_string(), 1 << 20), WHOLE).await, Code::Ok);
    }
    assert_eq!(unbatched(&cluster, "size"), 30);

    let all = etcd::RangeRequest { key: "0".into(), range_end: "a".into(), ..Default::default() };
    let code = connection.call("etcdserverpb.KV/Range", &all.encode_to_vec(), WHOLE).await;
    assert_eq!((code, unbatched(&cluster, "steps")), (Code::Ok, 1));

    assert_eq!(connection.call(PUT, &[0xff], WHOLE).await, Code::InvalidArgument);
    connection.header = ("grpc-encoding", "gzip");
    assert_eq!(connection.call(PUT, &put("k", 1), WHOLE).await, Code::Ok);
    assert_eq!(unbatched(&cluster, "encoding"), 1);

    connection.header = ("grpc-timeout", "10m");
    let (response, _unsent) = connection.begin("atoll.v1.Kv/Get");
    let response = within("the deadline", LONG, response).await.expect("a response");
    let status = Status::from_header_map(response.headers()).expect("a status");
    assert_eq!(status.code(), Code::DeadlineExceeded);
}
