//! No way into a node skips a rule. Each gRPC method of the schema, each call of JetStream and each
//! route of the HTTP port is described, is refused to a user without rights, has a record, and
//! counts against a rate quota. `exemptions.txt` lists the exceptions, with their reasons.

use std::path::Path;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use atoll_client::Client;
use atoll_service::described;
use atoll_transport::stub::v1::streams_client::StreamsClient;
use atoll_wire::v1 as pb;
use prost_reflect::{DescriptorPool, DynamicMessage, Kind, MessageDescriptor, Value};
use serde_json::json;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::LONG;
use crate::auth::grpc::Caller;
use crate::auth::{PASSWORD, enable};
use crate::harness::{eventually, http_get, http_json};
use crate::jetstream::{Nats, Nodes};

/// How long a call may stay open. Some wait for a lock or a message, by design.
const PATIENCE: Duration = Duration::from_secs(5);
/// The first delete gets a spare token, and on a slow machine the quota's debt may run out.
const TRIES: usize = 3;

/// A valid request on the key `k`, the stream `s` or its consumer `c`.
enum Sample {
    Grpc { path: String, message: DynamicMessage },
    JetStream { subject: String, body: &'static str },
    Http { request_line: String },
}

struct Request {
    /// Its name in `exemptions.txt`.
    name: String,
    is_described: bool,
    /// The label `call` of its records.
    record: String,
    keyspace: &'static str,
    sample: Sample,
}

/// A cluster of one node with users, and their tokens.
struct Node {
    nodes: Nodes,
    admin: Client,
    root: Caller,
    guest: Caller,
}

fn sample_message(kind: &MessageDescriptor) -> DynamicMessage {
    let mut message = DynamicMessage::new(kind.clone());
    for field in kind.fields() {
        let value = match (field.name(), field.kind()) {
            ("key" | "start" | "lock" | "name", Kind::Bytes) => Value::Bytes("k".into()),
            ("stream", Kind::Bytes) => Value::Bytes("s".into()),
            ("consumer", Kind::Bytes) => Value::Bytes("worker".into()),
            ("TTL" | "lease", Kind::Int64) if kind.name() != "PutRequest" => Value::I64(60),
            ("session" | "token" | "client" | "sequence", Kind::Uint64) => Value::U64(60),
            ("ttl_ms" | "every_ms", Kind::Uint64) => Value::U64(60_000),
            ("id", Kind::Message(id)) if kind.name() == "TransactRequest" => {
                Value::Message(sample_message(&id))
            }
            ("limit", Kind::Uint32) => Value::U32(1),
            (
                "range" | "join" | "parts" | "messages" | "then" | "success" | "request_range"
                | "leader" | "schedule",
                Kind::Message(inner),
            ) => Value::Message(sample_message(&inner)),
            _ => continue,
        };
        message.set_field(&field, if field.is_list() { Value::List(vec![value]) } else { value });
    }
    message
}

fn grpc_methods() -> Vec<Request> {
    let schema = DescriptorPool::decode(atoll_wire::DESCRIPTORS).expect("a schema");
    let mut requests = Vec::new();
    // The peer port admits nodes only.
    for service in schema.services().filter(|it| it.package_name() != "atoll.peer.v1") {
        for method in service.methods() {
            let path = format!("/{}/{}", service.full_name(), method.name());
            let name = format!("{}.{}", service.name(), method.name());
            requests.push(Request {
                record: name.clone(),
                name,
                is_described: described::has_method(&path),
                keyspace: if path.starts_with("/atoll.") { "default" } else { "etcd" },
                sample: Sample::Grpc { path, message: sample_message(&method.input()) },
            });
        }
    }
    requests
}

/// JetStream refuses all calls that are not in its table.
fn jetstream_calls() -> impl Iterator<Item = Request> {
    described::jetstream_calls().map(|(pattern, record)| {
        let subject = pattern.replace("ACK.>", "ACK.s.c.1.1.1.1.0").replace(".>", "");
        let subject = subject.replacen('*', "s", 1).replace('*', "c");
        let body = match record {
            "CONSUMER.MSG.NEXT" => r#"{"no_wait":true}"#,
            "DIRECT.GET" | "STREAM.MSG.GET" | "STREAM.MSG.DELETE" => r#"{"seq":1}"#,
            "STREAM.CREATE" | "STREAM.UPDATE" => r#"{"name":"s","subjects":["s.>"]}"#,
            _ if subject.contains("CREATE") => {
                r#"{"stream_name":"s","config":{"durable_name":"c","ack_policy":"explicit"}}"#
            }
            _ => "",
        };
        Request {
            name: pattern.trim_end_matches(['.', '*', '>']).to_owned(),
            is_described: true,
            record: record.to_owned(),
            keyspace: "default",
            sample: Sample::JetStream { subject, body },
        }
    })
}

/// A router can't list its routes, so they are taken from its source.
fn http_routes(source: &Path) -> Vec<Request> {
    if let Ok(entries) = source.read_dir() {
        return entries.flat_map(|entry| http_routes(&entry.expect("a file").path())).collect();
    }
    let text = std::fs::read_to_string(source).expect("source code");
    let route = |call: &str| {
        let (path, rest) = call.trim_start().strip_prefix('"')?.split_once('"')?;
        let handler = rest.trim_start_matches([',', ' ', '\n']);
        let method = if handler.starts_with("post") { "POST" } else { "GET" };
        Some(Request {
            name: path.to_owned(),
            is_described: described::has_route(path),
            record: "Request".to_owned(),
            keyspace: "default",
            sample: Sample::Http { request_line: format!("{method} {path}") },
        })
    };
    text.split(".route(").skip(1).filter_map(route).collect()
}

impl Node {
    async fn start() -> Self {
        let nodes = Nodes::start(1).await;
        let admin = enable(&nodes.cluster).await;
        let address = nodes.cluster.client_address(1);
        let root = Caller::log_in(&address, "root").await;
        let guest = Caller::log_in(&address, "guest").await;
        Self { nodes, admin, root, guest }
    }

    /// The headers of a user's requests to the console.
    fn console_headers(&self, user: &str) -> String {
        let address = self.nodes.cluster.http_address(1);
        let own = "atoll-console: 1\r\n";
        let credentials = json!({ "user": user, "password": PASSWORD });
        let (_, body) = http_json(&address, "POST /api/login", own, &credentials).expect("a login");
        format!("{own}authorization: Bearer {}\r\n", body["token"].as_str().expect("a token"))
    }

    /// Sends a request, and returns whether it is refused for a lack of rights.
    async fn is_denied(&self, sample: &Sample, user: &str) -> bool {
        match sample {
            Sample::Grpc { path, message } => {
                let caller = if user == "root" { &self.root } else { &self.guest };
                let request = caller.request(message.clone());
                let mut grpc = tonic::client::Grpc::new(caller.channel.clone());
                grpc.ready().await.expect("a connection");
                let codec = tonic_prost::ProstCodec::<DynamicMessage, ()>::default();
                let path = path.parse().expect("a path");
                let status = match grpc.server_streaming(request, path, codec).await {
                    Ok(responses) => responses.into_inner().message().await.err(),
                    Err(status) => Some(status),
                };
                status.is_some_and(|it| it.code() == tonic::Code::PermissionDenied)
            }
            Sample::JetStream { subject, body } => {
                let mut nats = Nats::connect(&self.nodes.addresses[0], user).await;
                nats.publish(subject, "pull", "", body).await;
                nats.try_next("pull").await;
                nats.errors.iter().any(|line| line.contains("Permissions Violation"))
            }
            Sample::Http { request_line } => {
                let address = self.nodes.cluster.http_address(1);
                let (line, headers) = (request_line.clone(), self.console_headers(user));
                let body = json!({
                    "keyspace": "default", "key": "k", "stream": "s", "mod_revision": "0",
                    "change": { "text": "v" },
                });
                let send = move || http_json(&address, &line, &headers, &body);
                let response = tokio::task::spawn_blocking(send).await.expect("no panic");
                response.expect("a response").0 == 403
            }
        }
    }

    /// The sum of the metrics that begin with `name` and have `label`.
    fn count(&self, name: &str, label: &str) -> u64 {
        let (_, page) = http_get(&self.nodes.cluster.http_address(1), "/metrics").expect("metrics");
        let lines = page.lines().filter(|line| line.starts_with(name) && line.contains(label));
        lines.filter_map(|line| line.rsplit(' ').next()?.parse::<u64>().ok()).sum()
    }

    fn refusals(&self) -> u64 {
        self.count("atoll_quota_refusals_total", "rate")
    }

    fn records(&self, request: &Request) -> u64 {
        self.count("atoll_request_duration_seconds_count", &format!("call=\"{}\"", request.record))
    }

    /// Uses up the rate of a keyspace for ten seconds.
    async fn exhaust_rate(&self, keyspace: &str) {
        self.admin.change_quota(keyspace, |it| it.rate = Some(1)).await.expect("a quota");
        let publish = pb::StreamPublishRequest {
            keyspace: keyspace.into(),
            stream: "other".into(),
            messages: vec![Default::default(); 20],
        };
        let before = self.refusals();
        eventually("the quota refuses a request", LONG, async || {
            let mut streams = StreamsClient::new(self.root.channel.clone());
            let result = streams.publish(self.root.request(publish.clone())).await;
            if self.refusals() > before { Ok(()) } else { Err(format!("{result:?}")) }
        })
        .await;
    }

    /// Returns whether a rate quota refuses a step of the request.
    async fn is_limited(&self, request: &Request) -> bool {
        self.exhaust_rate(request.keyspace).await;
        let before = self.refusals();
        let is_over = AtomicBool::new(false);
        let calls = async {
            for _ in 0..TRIES {
                if self.refusals() == before {
                    let _ = timeout(PATIENCE, self.is_denied(&request.sample, "root")).await;
                }
            }
            is_over.store(true, Relaxed);
        };
        // Some gateways repeat a refused step, so their call ends only without the quota.
        let lift = async {
            eventually("the calls are refused or over", LONG, async || {
                let is_over = is_over.load(Relaxed);
                if is_over || self.refusals() > before { Ok(()) } else { Err("neither".into()) }
            })
            .await;
            let lifted = self.admin.change_quota(request.keyspace, |it| it.rate = None);
            lifted.await.expect("no quota");
        };
        tokio::join!(calls, lift);
        self.refusals() > before
    }

    /// Creates the stream `s` and its consumer `c`, which a request may have deleted.
    async fn add_stream(&self) {
        let mut nats = Nats::connect(&self.nodes.addresses[0], "root").await;
        let _ = self.admin.keyspace("default").stream("s").delete().await;
        nats.add_stream("s", json!({})).await;
        nats.add_consumer("s.c", json!({})).await;
    }
}

/// Whether a line `RULES: NAMES` of the file exempts a request. A name may end in `*`.
fn is_exempt(exemptions: &str, rule: &str, request: &Request) -> bool {
    let matches = |name: &str| match name.strip_suffix('*') {
        Some(prefix) => request.name.starts_with(prefix),
        None => request.name == name,
    };
    let lines = exemptions.lines().filter(|line| !line.starts_with('#'));
    let mut lines = lines.filter_map(|line| line.split_once(": "));
    lines.any(|(rules, names)| rules.contains(rule) && names.split(' ').any(matches))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_request_is_refused_recorded_and_limited() {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR"));
    let exemptions = folder.join("tests/processes/serving/exemptions.txt");
    let exemptions = std::fs::read_to_string(exemptions).unwrap();
    let mut requests = grpc_methods();
    requests.extend(jetstream_calls());
    for source in ["service/src/gateway", "gateway/src", "gateway-atoll/src", "gateway-etcd/src"] {
        requests.extend(http_routes(&folder.join("..").join(source)));
    }
    assert!(requests.iter().any(|request| request.name == "/metrics"));

    let node = Node::start().await;
    // The first call of etcd's API creates its keyspace.
    node.is_denied(&requests.iter().find(|it| it.name == "KV.Put").unwrap().sample, "root").await;
    let mut faults = Vec::new();
    for request in &requests {
        let applies = |rule| !is_exempt(&exemptions, rule, request);
        let mut fault = |text| faults.push(format!("{} {text}", request.name));
        if !request.is_described {
            fault("has no description");
            continue;
        }
        let records = node.records(request);
        if applies("refusal") || applies("record") {
            let is_denied = timeout(LONG, node.is_denied(&request.sample, "guest")).await;
            if applies("refusal") && is_denied != Ok(true) {
                fault("is not refused to a user without rights");
            }
        }
        if applies("quota") {
            if request.name.starts_with(['$', '/']) || request.name.starts_with("Streams.") {
                node.add_stream().await;
            }
            if !node.is_limited(request).await {
                fault("does not count against the rate quota");
            }
        } else if applies("record") && request.name.starts_with('/') {
            // The console records only requests to shards, and a refused call makes none.
            node.is_denied(&request.sample, "root").await;
        }
        if applies("record") {
            // A record may be counted after the response has left.
            eventually(&format!("{} has a record", request.name), LONG, async || {
                if node.records(request) > records { Ok(()) } else { Err("it has none".into()) }
            })
            .await;
        }
    }
    assert!(faults.is_empty(), "{}", faults.join("\n"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn user_gets_half_of_the_live_views_of_the_console() {
    let node = Node::start().await;
    let address = node.nodes.cluster.http_address(1);
    let headers = node.console_headers("guest");
    let mut views = Vec::new();
    for _ in 0..32 {
        let mut view = TcpStream::connect(&address).await.unwrap();
        let request = format!("GET /api/cluster HTTP/1.1\r\nhost: {address}\r\n{headers}\r\n");
        view.write_all(request.as_bytes()).await.unwrap();
        view.read_u8().await.unwrap();
        views.push(view);
    }
    let open = |headers: &str| http_json(&address, "GET /api/cluster", headers, &json!(null));
    let (status, body) = open(&headers).unwrap();
    assert!(status == 503 && body.to_string().contains("user guest has 32"), "{status} {body}");
    assert_eq!(open(&node.console_headers("app")).unwrap().0, 200);
    drop(views);
    eventually("the share is free again", LONG, async || match open(&headers).unwrap() {
        (200, _) => Ok(()),
        (_, body) => Err(body.to_string()),
    })
    .await;
}
