//! Sends the same random requests to nats-server and Atoll and compares the responses field by
//! field, except for [`LEFT_OUT`].

use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use atoll_base::Rng;
use serde_json::{Value, json};
use tempfile::TempDir;

use super::client::{Nats, Received};
use super::{LONG, Nodes};
use crate::etcd::program;
use crate::harness::{Ports, Turn, eventually, sized};

const SEED: u64 = 20_261_226;
/// Requests of one sequence.
const REQUESTS: u64 = 60;
/// How long nats-server may take to update its counts after a response.
const LAG: Duration = Duration::from_secs(2);

/// Fields that may differ, by the end of their path.
const LEFT_OUT: [&str; 17] = [
    // Times and sizes.
    "/created",
    "/time",
    "_ts",
    "/last_active",
    "/ts",
    "/bytes",
    // Only in some versions of nats-server.
    "/config/compression",
    "/config/consumer_limits",
    "/config/metadata",
    "/config/name",
    // nats-server fills in zeros beside an error.
    "/error/total",
    "/error/offset",
    "/error/limit",
    "/error/purged",
    // In nats-server these depend on when it last looked at the stream.
    "/delivered/stream_seq",
    "/ack_floor",
    "/num_redelivered",
];

/// A running nats-server; killed and awaited when dropped.
struct Peer {
    child: Child,
    address: String,
    _folder: TempDir,
    _ports: Ports,
}

impl Peer {
    async fn start(binary: &Path) -> Self {
        let (folder, mut ports) = (tempfile::tempdir().expect("a temporary folder"), Ports::new());
        let port = ports.reserve().to_string();
        let child = Command::new(binary)
            .args(["--addr", "127.0.0.1", "--port", &port, "--jetstream", "--store_dir"])
            .arg(folder.path())
            .stdin(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .expect("nats-server starts");
        let peer =
            Self { child, address: format!("127.0.0.1:{port}"), _folder: folder, _ports: ports };
        eventually("nats-server listens", LONG, async || {
            std::net::TcpStream::connect(&peer.address).map_err(|error| error.to_string())
        })
        .await;
        peer
    }
}

impl Drop for Peer {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

#[derive(Debug)]
enum Request {
    AddStream(String, Value),
    AddConsumer(String, Value),
    /// Subject, headers and body.
    Publish(String, String, String),
    Change(String, Value),
    Read(String, Value),
    Pull(String, u64),
    /// Settles an open delivery, given by its index.
    Ack(usize, &'static str),
}

/// One server, with the deliveries that were not settled yet.
struct Side {
    nats: Nats,
    open: Vec<Received>,
}

impl Side {
    async fn ask(&mut self, request: &Request) -> Value {
        let nats = &mut self.nats;
        let mut response = match request {
            Request::AddStream(name, config) => nats.try_add_stream(name, config.clone()).await,
            Request::AddConsumer(names, config) => {
                nats.try_add_consumer(names, config.clone()).await
            }
            Request::Publish(subject, headers, body) => nats.store(subject, headers, body).await,
            Request::Change(call, body) | Request::Read(call, body) => {
                nats.call(call, body.clone()).await
            }
            Request::Pull(names, batch) => {
                let all = nats.pull(names, json!({ "batch": batch, "no_wait": true })).await;
                self.open.extend(all.iter().filter(|it| it.status().is_none()).cloned());
                let show = |it: &Received| {
                    let numbers = it.status().is_none().then(|| it.numbers());
                    json!([it.subject, numbers, it.headers, it.body])
                };
                all.iter().map(show).collect()
            }
            Request::Ack(at, kind) => {
                json!(nats.request(&self.open.remove(*at).reply, "", kind).await.status())
            }
        };
        let root = if response.get("error").is_some() { "/error" } else { "" };
        leave_out(&mut response, root);
        response
    }
}

fn leave_out(value: &mut Value, path: &str) {
    let Value::Object(fields) = value else { return };
    fields.retain(|name, value| {
        let path = format!("{path}/{name}");
        leave_out(value, &path);
        !LEFT_OUT.iter().any(|it| path.ends_with(it))
    });
}

fn pick<T: Copy>(rng: &mut Rng, all: &[T]) -> T {
    *rng.pick(all).expect("a choice")
}

/// Returns some of these fields.
fn some_of(rng: &mut Rng, one_in: u64, fields: Value) -> Value {
    let Value::Object(mut fields) = fields else { unreachable!("an object") };
    fields.retain(|_, _| rng.chance(1, one_in));
    fields.into()
}

fn stream_config(rng: &mut Rng) -> Value {
    let fields = json!({
        "retention": pick(rng, &["workqueue", "interest"]),
        "max_msgs": rng.range(3, 9),
        "max_msgs_per_subject": rng.range(1, 4),
        "max_msg_size": 45,
        "max_consumers": 2,
        "discard": "new",
        "deny_delete": true,
        "description": "text",
    });
    let mut config = some_of(rng, 4, fields);
    config["allow_rollup_hdrs"] = rng.chance(3, 4).into();
    config
}

fn consumer_config(rng: &mut Rng, subject: &str) -> Value {
    let fields = json!({
        "filter_subject": subject,
        "ack_policy": pick(rng, &["none", "all"]),
        "headers_only": true,
    });
    let mut config = some_of(rng, 3, fields);
    config["ack_wait"] = 3_600_000_000_000_u64.into();
    let policies = ["all", "all", "all", "last", "new", "by_start_sequence", "last_per_subject"];
    config["deliver_policy"] = pick(rng, &policies).into();
    if config["deliver_policy"] == "by_start_sequence" {
        config["opt_start_seq"] = rng.below(5).into();
    }
    config
}

fn header(rng: &mut Rng, stream: &str) -> String {
    match rng.below(16) {
        0 | 1 => format!("Nats-Msg-Id: {}", rng.below(4)),
        2 => format!("Nats-Expected-Last-Sequence: {}", rng.below(8)),
        3 => format!("Nats-Expected-Last-Subject-Sequence: {}", rng.below(3)),
        4 => format!("Nats-Expected-Stream: {}", pick(rng, &[stream, "other"])),
        5 => format!("Nats-Rollup: {}", pick(rng, &["sub", "sub", "all"])),
        6 => "Trace: 1".to_owned(),
        _ => String::new(),
    }
}

/// `consumers` are those that exist.
fn random(rng: &mut Rng, streams: &[String], consumers: &[String], open: usize) -> Request {
    let stream = rng.pick(streams).expect("a stream");
    let subject = format!("{stream}.{}", pick(rng, &["a", "b", "c", "d"]));
    let names = format!("{stream}.{}", pick(rng, &["x", "y", "z"]));
    let seq = rng.range(1, 10);
    match (rng.below(100), rng.pick(consumers)) {
        (0..12, _) if !consumers.contains(&names) => {
            Request::AddConsumer(names, consumer_config(rng, &subject))
        }
        (12..30, Some(names)) => Request::Pull(names.clone(), rng.range(1, 4)),
        (30..42, _) if open > 0 => {
            Request::Ack(rng.below(open as u64) as usize, pick(rng, &["+ACK", "", "-NAK", "+WPI"]))
        }
        (42..47, Some(names)) => Request::Read(format!("CONSUMER.INFO.{names}"), Value::Null),
        (47, _) => Request::Change(format!("CONSUMER.DELETE.{names}"), Value::Null),
        (48, _) => Request::Read(format!("CONSUMER.NAMES.{stream}"), Value::Null),
        (49..55, _) => {
            let details = json!({ "subjects_filter": ">", "deleted_details": true });
            Request::Read(format!("STREAM.INFO.{stream}"), some_of(rng, 2, details))
        }
        (55..60, _) => {
            let fields =
                json!({ "seq": seq, pick(rng, &["last_by_subj", "next_by_subj"]): subject });
            Request::Read(format!("STREAM.MSG.GET.{stream}"), some_of(rng, 2, fields))
        }
        (60..63, _) => {
            Request::Change(format!("STREAM.MSG.DELETE.{stream}"), json!({ "seq": seq }))
        }
        (63..65, _) => {
            let fields = json!({ "filter": subject, "seq": seq, "keep": rng.range(1, 3) });
            Request::Change(format!("STREAM.PURGE.{stream}"), some_of(rng, 2, fields))
        }
        (65, _) => Request::AddStream(stream.clone(), stream_config(rng)),
        _ => Request::Publish(subject, header(rng, stream), rng.below(1000).to_string()),
    }
}

/// Runs one sequence, and panics at the first difference.
async fn sequence([peer, atoll]: &mut [Side; 2], seed: u64) {
    let mut rng = Rng::new(seed);
    let streams = [format!("A{seed}"), format!("B{seed}")];
    let (mut consumers, mut log) = (Vec::new(), String::new());
    for step in 0..REQUESTS as usize {
        let request = match streams.get(step) {
            Some(name) => Request::AddStream(name.clone(), stream_config(&mut rng)),
            None => random(&mut rng, &streams, &consumers, peer.open.len()),
        };
        let (mut expected, found) = (peer.ask(&request).await, atoll.ask(&request).await);
        let end = Instant::now() + LAG;
        while expected != found && matches!(request, Request::Read(..)) && Instant::now() < end {
            expected = peer.ask(&request).await;
        }
        log += &format!("{request:?}\n    {expected}\n");
        assert!(expected == found, "ATOLL_TEST_SEED={seed}\n{log}but Atoll:\n    {found}");
        match request {
            Request::AddConsumer(names, _) if found.get("error").is_none() => consumers.push(names),
            Request::Change(call, _) => {
                let deleted = call.strip_prefix("CONSUMER.DELETE.").unwrap_or("none");
                consumers.retain(|it| it != deleted);
                for side in [&mut *peer, &mut *atoll] {
                    side.open.retain(|it| !it.reply.starts_with(&format!("$JS.ACK.{deleted}.")));
                }
            }
            _ => {}
        }
    }
    for side in [peer, atoll] {
        side.open.clear();
        for stream in &streams {
            side.nats.must(&format!("STREAM.DELETE.{stream}"), Value::Null).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nats_server_and_atoll_answer_alike() {
    let _turn = Turn::among_others();
    let Some(binary) = program("nats-server", "NATS_SERVER_BIN") else { return };
    let (peer, mut nodes) = (Peer::start(&binary).await, Nodes::start(1).await);
    let sides = [Nats::connect(&peer.address, "").await, nodes.connect(1).await];
    let mut sides = sides.map(|nats| Side { nats, open: Vec::new() });
    let number = |name: &str| std::env::var(name).ok().and_then(|v| v.parse::<u64>().ok());
    let first = number("ATOLL_TEST_SEED").unwrap_or(SEED);
    for seed in first..first + number("ATOLL_TEST_SEQUENCES").unwrap_or(sized(10, 300)) {
        sequence(&mut sides, seed).await;
    }
    nodes.cluster.check_sound();
}
