//! No request damages a shard. Requests for every method that can change data are generated from
//! the schema, and sent to each node. So they pass each gateway, the leader's own too, then the
//! encoding of the log, and then decoding and apply on every replica. No request with a long list
//! occupies a lane.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use atoll_base::Rng;
use atoll_client::{Client, Keys};
use bytes::Bytes;
use futures_util::StreamExt as _;
use prost::Message as _;
use prost_reflect::{
    DescriptorPool, DynamicMessage, FieldDescriptor, Kind, MessageDescriptor, MethodDescriptor,
    Value,
};
use serde_json::json;
use tonic::transport::{Channel, Endpoint};

use super::LONG;
use super::turn_work::{self, KEYS, check_turns, fill};
use crate::harness::{done, sized};
use crate::jetstream::Nodes;

/// The other services manage the cluster, so a valid request may well stop a shard.
const SERVICES: &str = "KV Lease Lock Election Kv Coordination Streams Snapshots Session";
/// Calls of a session that manage a shard.
const MANAGING: &str = "transfer members retire scrub load";
/// Calls of a session for which later writes wait.
const BLOCKING: &str = "prepare reserve delay_writes pause";
/// Some calls wait for a lock or an event, by design.
const PATIENCE: Duration = Duration::from_secs(1);
/// Protobuf decoders take 100 levels, and each level of a transaction has two.
const DEPTH_MAX: u64 = 45;

struct Generator {
    rng: Rng,
    /// Shards other than the catalog, whose records only `root` may write.
    shards: Vec<u64>,
    /// The calls of a session that it does not generate.
    left_out: Vec<&'static str>,
}

impl Generator {
    async fn new(client: &Client, seed: u64) -> Self {
        let keyspaces = client.keyspaces().await.unwrap();
        let shards =
            keyspaces.iter().flat_map(|it| &it.shards).map(|it| it.shard.0).filter(|it| *it > 1);
        Self {
            rng: Rng::new(seed),
            shards: shards.collect(),
            left_out: MANAGING.split(' ').collect(),
        }
    }

    fn pick<T: Clone>(&mut self, values: &[T]) -> T {
        self.rng.pick(values).unwrap().clone()
    }

    /// Half of the transactions are wrapped in further ones, around the limit or far beyond it.
    fn message(&mut self, kind: &MessageDescriptor, depth: u32) -> DynamicMessage {
        let mut message = DynamicMessage::new(kind.clone());
        let left_out = if kind.name() == "Call" { self.left_out.clone() } else { Vec::new() };
        let is_usable = |it: &FieldDescriptor| !it.is_map() && !left_out.contains(&it.name());
        let is_choice =
            |it: &FieldDescriptor| it.containing_oneof().is_some_and(|it| it.fields().len() > 1);
        let mut fields: Vec<_> = kind.fields().filter(|it| !is_choice(it)).collect();
        fields.retain(|it| ["shard", "key", "calls"].contains(&it.name()) || self.rng.chance(1, 2));
        for choice in kind.oneofs().filter(|it| it.fields().len() > 1) {
            fields.push(self.pick(&choice.fields().filter(is_usable).collect::<Vec<_>>()));
        }
        for field in fields.iter().filter(|it| is_usable(it) && depth < 6) {
            let value = match field.is_list() {
                true => Value::List(
                    (0..self.rng.range(1, 4)).map(|_| self.value(field, depth)).collect(),
                ),
                false => self.value(field, depth),
            };
            message.set_field(field, value);
        }
        if kind.name() == "TxnRequest" && depth <= 2 && self.rng.chance(1, 2) {
            let levels = self.pick(&[1, 6, 7, 8, 9, DEPTH_MAX - 6]);
            message = (0..levels).fold(message, |inner, _| nest(inner));
        }
        message
    }

    fn value(&mut self, field: &FieldDescriptor, depth: u32) -> Value {
        let number =
            self.pick(&[0, 1, 1, 2, 3, 100, 60_000, u32::MAX.into(), i64::MAX as u64, u64::MAX]);
        match (field.kind(), field.name()) {
            (Kind::Uint64, "shard") => Value::U64(self.pick(&self.shards.clone())),
            (Kind::Uint64, "epoch") if field.parent_message().name() == "Call" => Value::U64(0),
            (Kind::String, "keyspace") => {
                Value::String(self.pick(&["", "etcd", "pb", "weak"]).into())
            }
            (Kind::Message(kind), _) => Value::Message(self.message(&kind, depth + 1)),
            (Kind::Bytes, _) => Value::Bytes(self.bytes()),
            (Kind::String, _) => Value::String(String::from_utf8_lossy(&self.bytes()).into()),
            (Kind::Bool, _) => Value::Bool(self.rng.chance(1, 3)),
            (Kind::Enum(_), _) => Value::EnumNumber(self.pick(&[0, 1, 2, 3, 4, 99])),
            (Kind::Uint64 | Kind::Fixed64, _) => Value::U64(number),
            (Kind::Uint32 | Kind::Fixed32, _) => Value::U32(number as u32),
            (Kind::Int64 | Kind::Sint64 | Kind::Sfixed64, _) => Value::I64(number as i64),
            (Kind::Int32 | Kind::Sint32 | Kind::Sfixed32, _) => Value::I32(number as i32),
            (Kind::Double, _) => Value::F64(number as f64),
            (Kind::Float, _) => Value::F32(number as f32),
        }
    }

    /// Few names, so that requests meet each other's keys, locks and streams.
    fn bytes(&mut self) -> Bytes {
        match self.rng.below(20) {
            0 => vec![b'k'; self.pick(&[255, 4097, 70_000])].into(),
            1 => (0..self.rng.below(12)).map(|_| self.rng.below(256) as u8).collect(),
            _ => self.pick(&[&b"a"[..], b"a", b"a", b"b", b"z", b"", b"\0", b"\xff"]).into(),
        }
    }

    /// A call of JetStream, with values that are valid, extreme or of another type.
    fn jetstream_call(&mut self) -> (String, String) {
        const CALLS: &str = "STREAM.CREATE.s STREAM.UPDATE.s STREAM.PURGE.s STREAM.MSG.DELETE.s \
            STREAM.MSG.GET.s CONSUMER.DURABLE.CREATE.s.c CONSUMER.DELETE.s.c CONSUMER.MSG.NEXT.s.c";
        const FIELDS: &str = "max_msgs max_bytes max_age max_msgs_per_subject max_msg_size seq keep \
            duplicate_window filter description ack_wait max_deliver max_ack_pending opt_start_seq \
            inactive_threshold filter_subject batch expires idle_heartbeat backoff";
        let mut config = json!({ "name": "s", "subjects": ["s.>"] });
        let call = self.pick(&CALLS.split_whitespace().collect::<Vec<_>>());
        if call.starts_with("CONSUMER") {
            config = json!({ "durable_name": "c", "ack_policy": "explicit" });
        }
        for _ in 0..self.rng.below(4) {
            let number = self.pick(&[-1, 0, 1, 5, 1_000_000_000, i64::MIN, i64::MAX]);
            let values = [
                json!(number),
                json!(number),
                json!([number]),
                json!("s.a"),
                json!("x".repeat(70_000)),
            ];
            config[self.pick(&FIELDS.split_whitespace().collect::<Vec<_>>())] = self.pick(&values);
        }
        if call.starts_with("CONSUMER.DURABLE") {
            config = json!({ "stream_name": "s", "config": config });
        }
        (format!("$JS.API.{call}"), config.to_string())
    }
}

/// A transaction, of etcd's API or of Atoll's, whose only step is this one.
fn nest(inner: DynamicMessage) -> DynamicMessage {
    use prost_reflect::ReflectMessage as _;
    let (kind, is_etcd) = (inner.descriptor(), inner.descriptor().package_name() == "etcdserverpb");
    let steps = kind.get_field_by_name(if is_etcd { "success" } else { "then" }).unwrap();
    let mut step = DynamicMessage::new(steps.kind().as_message().unwrap().clone());
    step.set_field_by_name(if is_etcd { "request_txn" } else { "txn" }, Value::Message(inner));
    let mut outer = DynamicMessage::new(kind);
    outer.set_field(&steps, Value::List(vec![Value::Message(step)]));
    outer
}

/// Copies of a request, in each of which one value is too long for a key of the engine, and the
/// path of that value.
fn with_one_long_value(request: &DynamicMessage) -> Vec<(String, DynamicMessage)> {
    fn variants(value: &Value) -> Vec<(String, Value)> {
        let long = || "k".repeat(70_000);
        match value {
            Value::Bytes(_) => vec![(String::new(), Value::Bytes(long().into()))],
            Value::String(_) => vec![(String::new(), Value::String(long()))],
            Value::Message(inner) => {
                let all = with_one_long_value(inner).into_iter();
                all.map(|(path, inner)| (path, Value::Message(inner))).collect()
            }
            Value::List(list) => {
                let all = list.first().map(variants).unwrap_or_default().into_iter();
                all.map(|(path, first)| (path, Value::List(vec![first]))).collect()
            }
            _ => Vec::new(),
        }
    }
    let mut all = Vec::new();
    for (field, value) in request.fields() {
        for (path, value) in variants(value) {
            let mut copy = request.clone();
            copy.set_field(&field, value);
            all.push((format!("{}.{path}", field.name()), copy));
        }
    }
    all
}

/// Copies of a request, in each of which one list repeats its first item, and the name of that list.
/// The calls of a frame are separate requests, so they are not repeated.
fn with_one_long_list(request: &DynamicMessage, length: usize) -> Vec<(String, DynamicMessage)> {
    let mut all = Vec::new();
    for (field, value) in request.fields() {
        let first = if let Value::List(list) = value { list.first() } else { Some(value) };
        let Some(first) = first else { continue };
        let mut variants = Vec::new();
        if field.is_list() && field.name() != "calls" {
            variants.push((field.full_name().to_owned(), Value::List(vec![first.clone(); length])));
        }
        if let Value::Message(inner) = first {
            for (name, inner) in with_one_long_list(inner, length) {
                let inner = Value::Message(inner);
                let value = if field.is_list() { Value::List(vec![inner]) } else { inner };
                variants.push((name, value));
            }
        }
        for (name, value) in variants {
            let mut copy = request.clone();
            copy.set_field(&field, value);
            all.push((name, copy));
        }
    }
    all
}

/// The methods to send, each as often as its share of the requests.
fn methods() -> Vec<MethodDescriptor> {
    let schema = DescriptorPool::decode(atoll_wire::DESCRIPTORS).unwrap();
    let services = schema.services().filter(|it| SERVICES.split(' ').any(|name| name == it.name()));
    let mut methods: Vec<_> = services.flat_map(|it| it.methods().collect::<Vec<_>>()).collect();
    // A session has as many kinds of calls as the other services have methods.
    let session =
        methods.iter().find(|it| it.parent_service().name() == "Session").unwrap().clone();
    methods.extend(vec![session; 20]);
    methods
}

type Request<'a> = (&'a Channel, &'a MethodDescriptor, DynamicMessage);

/// Sends requests concurrently, and returns those that were served.
async fn send_all(requests: Vec<Request<'_>>) -> Vec<Request<'_>> {
    let calls = futures_util::stream::iter(requests).map(async |request| {
        call(request.0.clone(), request.1, request.2.clone()).await.then_some(request)
    });
    calls.buffer_unordered(32).filter_map(std::future::ready).collect().await
}

/// Sends a request, and returns whether its first response came and was no error.
async fn call(channel: Channel, method: &MethodDescriptor, request: DynamicMessage) -> bool {
    let path = format!("/{}/{}", method.parent_service().full_name(), method.name());
    let (mut grpc, codec) =
        (tonic::client::Grpc::new(channel), tonic_prost::ProstCodec::<_, ()>::default());
    grpc.ready().await.unwrap();
    let first = async {
        let opened =
            grpc.server_streaming(tonic::Request::new(request), path.parse().unwrap(), codec);
        opened.await?.into_inner().message().await
    };
    matches!(tokio::time::timeout(PATIENCE, first).await, Ok(Ok(Some(()))))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_generated_request_damages_a_shard() {
    let mut nodes = Nodes::start(3).await;
    for (name, protocol) in [("etcd", "raft"), ("pb", "primary-backup"), ("weak", "leaderless")] {
        done(&nodes.cluster, &["keyspace", "create", name, "--protocol", protocol, "--shards=1"])
            .await;
    }
    done(&nodes.cluster, &["keyspace", "split", "default", "--at=b"]).await;
    let mut generator = Generator::new(&nodes.cluster.client(LONG).await, 46).await;
    let methods = methods();
    let (mut channels, mut connections) = (Vec::new(), Vec::new());
    for node in nodes.cluster.all() {
        let endpoint = Endpoint::new(format!("http://{}", nodes.cluster.client_address(node)));
        channels.push(endpoint.unwrap().connect_lazy());
        connections.push(nodes.connect(node).await);
    }
    let mut requests = Vec::new();
    for _ in 0..sized(20, 2_000) {
        for (channel, nats) in channels.iter().zip(&mut connections) {
            for method in &methods {
                requests.push((channel, method, generator.message(&method.input(), 0)));
            }
            for _ in 0..5 {
                let (subject, body) = generator.jetstream_call();
                nats.publish(&subject, "nobody", "", &body).await;
                nats.publish("s.a", "nobody", "", "message").await;
            }
        }
    }
    // A random request is seldom valid, so this one is written by hand.
    let put = methods.iter().find(|it| it.full_name() == "atoll.v1.Kv.Put").unwrap();
    let guard = atoll_wire::v1::Guard {
        keyspace: "pb".into(),
        lock: "a".into(),
        token: 1,
        ..Default::default()
    };
    let guarded = atoll_wire::v1::PutRequest {
        key: "guarded".into(),
        guards: vec![guard],
        ..Default::default()
    };
    let guarded = DynamicMessage::decode(put.input(), &guarded.encode_to_vec()[..]).unwrap();
    requests.insert(0, (&channels[0], put, guarded));
    let (count, served) = (requests.len(), send_all(requests).await);
    assert!(served.len() >= count / 20, "only {} of {count} requests were valid", served.len());
    let (mut paths, mut requests) = (BTreeSet::new(), Vec::new());
    for (channel, method, request) in served.iter().filter(|it| it.2.encoded_len() < 200) {
        for (path, long) in with_one_long_value(request) {
            if paths.insert((method.full_name(), path)) {
                requests.push((*channel, *method, long));
            }
        }
    }
    println!(
        "{} of {count} requests were served; {} have a long value",
        served.len(),
        requests.len()
    );
    send_all(requests).await;
    nodes.cluster.check_sound();
    for keyspace in ["default", "etcd", "pb", "weak"] {
        done(&nodes.cluster, &["put", "-k", keyspace, "--timeout=60", "untouched", "v"]).await;
    }
    done(&nodes.cluster, &["cluster", "check", "--no-repair", "--timeout=60"]).await;
    for node in nodes.cluster.all() {
        let log = nodes.cluster.node(node).said();
        assert_eq!(
            log.lines().find(|line| line.contains("ERROR") || line.contains("damaged")),
            None
        );
    }
    nodes.cluster.check_sound();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_generated_request_with_a_long_list_occupies_a_lane() {
    let mut cluster = turn_work::start().await;
    done(&cluster, &["keyspace", "create", "etcd", "--shards=1"]).await;
    done(&cluster, &["stream", "create", "a"]).await;
    let client = cluster.client(LONG).await;
    let mut generator = Generator::new(&client, 47).await;
    generator.left_out.extend(BLOCKING.split(' '));
    let endpoint = Endpoint::new(format!("http://{}", cluster.client_address(1)));
    let channel = endpoint.unwrap().connect_lazy();
    let methods = methods();
    let mut requests = Vec::new();
    for _ in 0..sized(60, 2_000) {
        for method in &methods {
            let request = generator.message(&method.input(), 0);
            if request.encoded_len() < 200 && !with_one_long_list(&request, 1).is_empty() {
                requests.push((&channel, method, request));
            }
        }
    }
    let mut counts = BTreeMap::new();
    for (_, method, request) in send_all(requests).await {
        for (place, (list, _)) in with_one_long_list(&request, 1).into_iter().enumerate() {
            let name = format!("{} with a long {list}", method.full_name());
            let count = counts.entry(name.clone()).or_insert(0);
            *count += 1;
            if *count > sized(2, 30) {
                continue;
            }
            // etcd's API allows 128 operations.
            for length in [120, 1000] {
                refill(&client).await;
                let (_, long) = with_one_long_list(&request, length).swap_remove(place);
                call(channel.clone(), method, long).await;
                check_turns(&cluster, &format!("{name}, {length} items made from {request:?}"));
            }
        }
    }
    assert!(counts.len() >= 5, "only these lists were sent: {counts:?}");
    cluster.check_sound();
}

/// Writes the keys that a request has deleted. A generated range has all of them or none.
async fn refill(client: &Client) {
    for name in ["default", "etcd"] {
        let keyspace = client.keyspace(name);
        if keyspace.scan(Keys::prefix("a0")).count().await.unwrap() < KEYS {
            fill(&keyspace).await;
        }
    }
}
