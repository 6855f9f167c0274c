//! A sample of each request that a node takes, for `every_request.rs`.

use std::path::Path;

use atoll_service::described;
use prost_reflect::{DescriptorPool, DynamicMessage, Kind, MessageDescriptor, Value};

/// The leaderless keyspace of the samples.
pub(super) const LEADERLESS: &str = "weak";

/// A valid request on the key `k`, the stream `s` or its consumer `c`.
#[derive(Clone)]
pub(super) enum Sample {
    Grpc {
        path: String,
        message: DynamicMessage,
    },
    /// The same message, posted as JSON.
    Json {
        route: String,
        message: DynamicMessage,
    },
    /// A put inside a session.
    Session,
    JetStream {
        subject: String,
        body: &'static str,
    },
    Http {
        request_line: String,
    },
}

pub(super) struct Request {
    /// Its name in `exemptions.txt`.
    pub(super) name: String,
    pub(super) is_described: bool,
    /// The label `call` of its records.
    pub(super) record: String,
    pub(super) keyspace: &'static str,
    pub(super) sample: Sample,
}

/// Every request of every API.
pub(super) fn all_requests() -> Vec<Request> {
    let mut requests = grpc_methods();
    requests.extend(jetstream_calls());
    let crates = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    for source in ["service/src/gateway", "gateway/src", "gateway-atoll/src", "gateway-etcd/src"] {
        requests.extend(http_routes(&crates.join(source)));
    }
    assert!(requests.iter().any(|request| request.name == "/metrics"));
    requests
}

impl Request {
    /// Its name in a failure.
    pub(super) fn label(&self) -> &str {
        match &self.sample {
            Sample::Json { route, .. } => route,
            _ => &self.name,
        }
    }
}

/// A message as the JSON of a route. Atoll's routes take bytes as text, and etcd's in Base64.
pub(super) fn json_of(route: &str, message: &DynamicMessage) -> serde_json::Value {
    fn convert(value: &Value) -> serde_json::Value {
        match value {
            Value::Bytes(bytes) => String::from_utf8_lossy(bytes).into(),
            Value::String(text) => text.as_str().into(),
            Value::U32(number) => (*number).into(),
            Value::U64(number) => number.to_string().into(),
            Value::List(items) => items.iter().map(convert).collect(),
            Value::Message(message) => {
                message.fields().map(|(field, it)| (field.name().to_owned(), convert(it))).collect()
            }
            other => panic!("no sample has {other:?}"),
        }
    }
    match route.starts_with("/v3/") {
        true => serde_json::to_value(message).expect("JSON"),
        false => convert(&Value::Message(message.clone())),
    }
}

fn sample_message(kind: &MessageDescriptor) -> DynamicMessage {
    let mut message = DynamicMessage::new(kind.clone());
    for field in kind.fields() {
        let value = match (field.name(), field.kind()) {
            ("range" | "ttl_ms", _) if kind.name() == "LeaderlessRequest" => continue,
            ("key" | "start" | "lock" | "name" | "values", Kind::Bytes) => Value::Bytes("k".into()),
            ("id", Kind::Bytes) if kind.name() == "StreamPublishJoinRequest" => {
                Value::Bytes("k".into())
            }
            ("total", Kind::Uint64) => Value::U64(1),
            ("stream" | "last_stream", Kind::Bytes) => Value::Bytes("s".into()),
            ("consumer", Kind::Bytes) => Value::Bytes("worker".into()),
            ("TTL" | "lease", Kind::Int64) if kind.name() != "PutRequest" => Value::I64(60),
            ("session" | "token" | "client" | "sequence", Kind::Uint64) => Value::U64(60),
            ("ttl_ms" | "every_ms", Kind::Uint64) => Value::U64(60_000),
            ("id", Kind::Message(id)) if kind.name() == "TransactRequest" => {
                Value::Message(sample_message(&id))
            }
            ("job", Kind::String) if kind.name().starts_with("Stream") => Value::String("1".into()),
            ("state", Kind::String) => Value::String("waiting".into()),
            ("message" | "job", Kind::Message(inner))
                if ["StreamPublishJobRequest", "StreamPublishNamedJobRequest", "NamedJob"]
                    .contains(&kind.name()) =>
            {
                Value::Message(sample_message(&inner))
            }
            ("limit", Kind::Uint32) => Value::U32(1),
            ("versions_of", Kind::Bytes) => Value::Bytes("k".into()),
            ("rev", Kind::Int64) => Value::I64(2),
            ("keyspace", _) if kind.name() == "LeaderlessRequest" => {
                Value::String(LEADERLESS.into())
            }
            (
                "range" | "join" | "parts" | "messages" | "then" | "success" | "request_range"
                | "leader" | "schedule" | "last",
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
            let (record, keyspace) = match name.as_str() {
                "Session.Open" => ("Put", "default"),
                "Kv.Leaderless" => (name.as_str(), LEADERLESS),
                _ => (name.as_str(), if path.starts_with("/atoll.") { "default" } else { "etcd" }),
            };
            let message = sample_message(&method.input());
            let grpc = match name.as_str() {
                "Session.Open" => Sample::Session,
                _ => Sample::Grpc { path: path.clone(), message: message.clone() },
            };
            let routes = described::json_routes(&path).into_iter();
            let json = routes.map(|route| Sample::Json { route, message: message.clone() });
            requests.extend([grpc].into_iter().chain(json).map(|sample| Request {
                name: name.clone(),
                is_described: described::has_method(&path),
                record: record.to_owned(),
                keyspace,
                sample,
            }));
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
