//! No way into a node skips a rule. Each gRPC method of the schema with its JSON routes, each call of
//! JetStream and each route of the HTTP port is described, is refused to a user without rights, has a
//! record, and counts against a rate quota. `exemptions.txt` lists the exceptions, each with the
//! sentence of the manual that allows it, and every one of them must be needed.

use std::collections::BTreeSet;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use atoll_client::{Client, Code};
use atoll_transport::stub::etcdserverpb::lease_client::LeaseClient;
use atoll_transport::stub::v1::coordination_client::CoordinationClient;
use atoll_transport::stub::v1::kv_client::KvClient;
use atoll_transport::stub::v1::session_client::SessionClient;
use atoll_transport::stub::v1::snapshots_client::SnapshotsClient;
use atoll_transport::stub::v1::streams_client::StreamsClient;
use atoll_wire::etcd::etcdserverpb as etcd;
use atoll_wire::v1 as pb;
use futures_util::stream::{self, StreamExt as _};
use prost::Message;
use prost_reflect::DynamicMessage;
use serde_json::json;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::LONG;
use super::request_samples::{LEADERLESS, Request, Sample, all_requests, json_of};
use crate::auth::grpc::Caller;
use crate::auth::{PASSWORD, enable};
use crate::harness::{done, eventually, http_get, http_json};
use crate::jetstream::{Nats, Nodes};

/// How long a call may stay open. Some wait for a lock or a message, by design.
const PATIENCE: Duration = Duration::from_secs(5);
/// The first delete gets a spare token, and on a slow machine the quota's debt may run out.
const TRIES: usize = 3;
const EXEMPTIONS: &str = include_str!("exemptions.txt");

/// A cluster of one node with users, and their tokens.
struct Node {
    nodes: Nodes,
    admin: Client,
    root: Caller,
    guest: Caller,
}

impl Node {
    async fn start() -> Self {
        let nodes = Nodes::start(1).await;
        let create = ["keyspace", "create", LEADERLESS, "--protocol=leaderless", "--shards=1"];
        done(&nodes.cluster, &create).await;
        let admin = enable(&nodes.cluster).await;
        let address = nodes.cluster.client_address(1);
        let root = Caller::log_in(&address, "root").await;
        let guest = Caller::log_in(&address, "guest").await;
        let this = Self { nodes, admin, root, guest };
        // The first call of etcd's API creates its keyspace.
        this.etcd_lease().await;
        this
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
        let caller = if user == "root" { &self.root } else { &self.guest };
        match sample {
            Sample::Json { route, message } => {
                let address = self.nodes.cluster.client_address(1);
                let (line, body) = (format!("POST {route}"), json_of(route, message));
                let headers = format!("authorization: Bearer {}\r\n", caller.token);
                let send = move || http_json(&address, &line, &headers, &body);
                let response = tokio::task::spawn_blocking(send).await.expect("no panic");
                response.expect("a response").0 == 403
            }
            Sample::Session => is_denied_in_session(caller).await,
            Sample::Grpc { path, message } => {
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
                nats.publish(subject, "_INBOX.pull", "", body).await;
                nats.try_next("pull").await;
                nats.errors.iter().any(|line| line.contains("Permissions Violation"))
            }
            Sample::Http { request_line } => {
                let address = self.nodes.cluster.http_address(1);
                let (line, headers) = (request_line.clone(), self.console_headers(user));
                let body = json!({
                    "keyspace": "default", "key": "k", "stream": "s", "mod_revision": "0",
                    "change": { "text": "v" }, "action": { "run_schedule": "n" },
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
            job_ids: false,
            messages: vec![Default::default(); 20],
        };
        let change = Some(pb::leaderless_write::Change::Put("v".into()));
        let put = pb::LeaderlessWrite { key: "other".into(), change, ..Default::default() };
        let puts = pb::LeaderlessRequest {
            keyspace: keyspace.into(),
            writes: vec![put; 20],
            ..Default::default()
        };
        let before = self.refusals();
        eventually("the quota refuses a request", LONG, async || {
            let channel = self.root.channel.clone();
            let result = if keyspace == LEADERLESS {
                let request = self.root.request(puts.clone());
                KvClient::new(channel).leaderless(request).await.map(drop)
            } else {
                let request = self.root.request(publish.clone());
                StreamsClient::new(channel).publish(request).await.map(drop)
            };
            if self.refusals() > before { Ok(()) } else { Err(format!("{result:?}")) }
        })
        .await;
    }

    /// Returns whether a rate quota refuses a step of the request.
    async fn is_limited(&self, request: &Request) -> bool {
        if request.name.starts_with(['$', '/']) || request.name.starts_with("Streams.") {
            self.add_stream().await;
        }
        let mut samples = Vec::new();
        for _ in 0..TRIES {
            samples.push(self.prepare(request).await);
        }
        self.exhaust_rate(request.keyspace).await;
        let before = self.refusals();
        let is_over = AtomicBool::new(false);
        let calls = async {
            for sample in &samples {
                if self.refusals() == before {
                    let _ = timeout(PATIENCE, self.is_denied(sample, "root")).await;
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

    async fn follows(&self, rule: &str, request: &Request) -> bool {
        match rule {
            "record" => {
                let before = self.records(request);
                let _ = timeout(PATIENCE, self.is_denied(&request.sample, "root")).await;
                self.records(request) > before
            }
            "refusal" => {
                timeout(PATIENCE, self.is_denied(&request.sample, "guest")).await == Ok(true)
            }
            _ => self.is_limited(request).await,
        }
    }

    /// The request's sample, with a new lease or snapshot if it gets to a shard only with one.
    async fn prepare(&self, request: &Request) -> Sample {
        let channel = self.root.channel.clone();
        let fields = match request.name.as_str() {
            "Coordination.RevokeLease" => {
                let grant = pb::LeaseGrantRequest { ttl_ms: 600_000, ..Default::default() };
                let mut leases = CoordinationClient::new(channel);
                let granted = leases.grant_lease(self.root.request(grant)).await.expect("a lease");
                let lease = granted.into_inner().lease;
                pb::LeaseRevokeRequest { lease, ..Default::default() }.encode_to_vec()
            }
            "Lease.LeaseRevoke" => {
                etcd::LeaseRevokeRequest { id: self.etcd_lease().await }.encode_to_vec()
            }
            "Snapshots.Scan" => {
                let take = self.root.request(pb::SnapshotTakeRequest::default());
                let taken = SnapshotsClient::new(channel).take(take).await.expect("a snapshot");
                let scan = pb::SnapshotScanRequest { parts: taken.into_inner().parts, range: None };
                scan.encode_to_vec()
            }
            _ => Vec::new(),
        };
        let mut sample = request.sample.clone();
        if let Sample::Grpc { message, .. } | Sample::Json { message, .. } = &mut sample {
            if request.name == "Snapshots.Scan" {
                message.clear_field_by_name("parts");
            }
            message.merge(&fields[..]).expect("fields of the same message");
        }
        sample
    }

    async fn etcd_lease(&self) -> i64 {
        let grant = self.root.request(etcd::LeaseGrantRequest { ttl: 600, id: 0 });
        let mut leases = LeaseClient::new(self.root.channel.clone());
        leases.lease_grant(grant).await.expect("a lease").into_inner().id
    }

    /// Creates the stream `s` and its consumer `c`, which a request may have deleted.
    async fn add_stream(&self) {
        let mut nats = Nats::connect(&self.nodes.addresses[0], "root").await;
        let _ = self.admin.keyspace("default").stream("s").delete().await;
        nats.add_stream("s", json!({})).await;
        nats.add_consumer("s.c", json!({})).await;
    }
}

async fn is_denied_in_session(caller: &Caller) -> bool {
    let put = pb::PutRequest { key: "k".into(), ..Default::default() };
    let body = Some(pb::call::Body::Put(put));
    let call = pb::Call { id: 1, shard: 2, timeout_ms: 60_000, body, ..Default::default() };
    let frames = stream::iter([pb::ClientFrame { calls: vec![call.encode_to_vec().into()] }])
        .chain(stream::pending());
    let opened = SessionClient::new(caller.channel.clone()).open(caller.request(frames)).await;
    let frame = opened.expect("a session").into_inner().message().await.expect("a frame");
    let response = frame.and_then(|it| it.answers.into_iter().next()?.body);
    matches!(response, Some(pb::response::Body::Failure(it)) if it.code == Code::PermissionDenied as u32)
}

/// The exemptions of `exemptions.txt`, each as a rule and a name that may end in `*`.
fn exemptions() -> impl Iterator<Item = (&'static str, &'static str)> {
    let lines = EXEMPTIONS.lines().filter(|line| !line.starts_with('#'));
    lines.filter_map(|line| line.split_once(": ")).flat_map(|(rules, names)| {
        rules.split(' ').flat_map(|rule| names.split(' ').map(move |name| (rule, name)))
    })
}

/// The name by which a request is exempt from a rule, if it is.
fn exemption(rule: &str, request: &Request) -> Option<&'static str> {
    let matches = |name: &&str| match name.strip_suffix('*') {
        Some(prefix) => request.name.starts_with(prefix),
        None => request.name == *name,
    };
    exemptions().filter(|(of, _)| *of == rule).map(|(_, name)| name).find(matches)
}

async fn check_rules(is_chosen: impl Fn(&Request) -> bool) {
    let node = Node::start().await;
    let mut faults = Vec::new();
    for request in all_requests().iter().filter(|it| is_chosen(it)) {
        let applies = |rule| exemption(rule, request).is_none();
        let mut fault = |text| faults.push(format!("{} {text}", request.label()));
        if !request.is_described {
            fault("has no description");
            continue;
        }
        let records = node.records(request);
        if applies("refusal") || applies("record") {
            // A reply to flow control is not refused, and gets no response either.
            let wait = if applies("refusal") { LONG } else { PATIENCE };
            let is_denied = timeout(wait, node.is_denied(&request.sample, "guest")).await;
            if applies("refusal") && is_denied != Ok(true) {
                fault("is not refused to a user without rights");
            }
        }
        if applies("quota") {
            if !node.is_limited(request).await {
                fault("does not count against the rate quota");
            }
        } else if applies("record")
            && (request.name.starts_with('/') || request.name.ends_with("KeepAlive"))
        {
            // These record only requests to shards, and a refused call makes none.
            let _ = timeout(PATIENCE, node.is_denied(&request.sample, "root")).await;
        }
        if applies("record") {
            // A record may be counted after the response has left.
            eventually(&format!("{} has a record", request.label()), LONG, async || {
                if node.records(request) > records { Ok(()) } else { Err("it has none".into()) }
            })
            .await;
        }
    }
    assert!(faults.is_empty(), "{}", faults.join("\n"));
}

fn is_json(request: &Request) -> bool {
    matches!(request.sample, Sample::Json { .. })
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_request_is_refused_recorded_and_limited() {
    check_rules(|request| !is_json(request)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_json_request_is_refused_recorded_and_limited() {
    check_rules(is_json).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "starts dozens of nodes: `cargo x exemptions` runs it"]
async fn every_exemption_is_needed() {
    let node = Node::start().await;
    let mut requests = all_requests();
    requests.retain(|request| !is_json(request));
    requests.sort_by_key(|request| request.name == "Auth.AuthDisable");
    let mut unused: BTreeSet<_> = exemptions().collect();
    let mut faults = Vec::new();
    // Records come first, while no other request of the same label can have left one.
    for rule in ["record", "refusal", "quota"] {
        for request in &requests {
            let Some(name) = exemption(rule, request) else { continue };
            unused.remove(&(rule, name));
            // The counters also count what earlier requests have left running, so a new node decides.
            if node.follows(rule, request).await && Node::start().await.follows(rule, request).await
            {
                faults.push(format!("{} follows the rule {rule}", request.name));
            }
        }
    }
    faults.extend(unused.iter().map(|(rule, name)| format!("{rule}: {name} exempts no request")));
    assert!(faults.is_empty(), "needless exemptions:\n{}", faults.join("\n"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn user_gets_half_of_the_live_views_of_the_console() {
    let node = Node::start().await;
    let address = node.nodes.cluster.http_address(1);
    let headers = node.console_headers("guest");
    let mut views = Vec::new();
    for _ in 0..64 {
        let mut view = TcpStream::connect(&address).await.unwrap();
        let request = format!("GET /api/cluster HTTP/1.1\r\nhost: {address}\r\n{headers}\r\n");
        view.write_all(request.as_bytes()).await.unwrap();
        view.read_u8().await.unwrap();
        views.push(view);
    }
    let open = |headers: &str| http_json(&address, "GET /api/cluster", headers, &json!(null));
    let (status, body) = open(&headers).unwrap();
    assert!(status == 503 && body.to_string().contains("user guest has 64"), "{status} {body}");
    assert_eq!(open(&node.console_headers("app")).unwrap().0, 200);
    drop(views);
    eventually("the share is free again", LONG, async || match open(&headers).unwrap() {
        (200, _) => Ok(()),
        (_, body) => Err(body.to_string()),
    })
    .await;
}
