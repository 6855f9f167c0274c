//! Sends the same random requests to nats-server and Atoll and compares the responses field by
//! field, except for [`LEFT_OUT`]. The requests avoid these faults of nats-server:
//!
//! - a purge or rollup of one subject drops the unacknowledged messages of others, so only the
//!   second stream is purged, and only the first has consumers;
//! - a removed message acknowledges all earlier ones under `ack_policy: all`, and before 2.10 it
//!   still counts as pending;
//! - before 2.10, `last_per_subject` miscounts and `next_by_subj` skips messages;
//! - a purge below sequence 1 removes everything, and one beyond the end skips sequences;
//! - a start beyond the end is moved to the end in 2.9, and in 2.15 the messages before it count as
//!   pending.
//!
//! [`super::scenarios`] compares what depends on time or on several connections.

use std::time::{Duration, Instant};

use atoll_base::Rng;
use serde_json::{Value, json};

use super::client::{Nats, Received};
use super::{Nodes, Peer};
use crate::etcd::program;
use crate::harness::sized;

const SEED: u64 = 20_261_226;
/// Requests of one sequence.
const REQUESTS: usize = 60;
/// How long nats-server may take to update its counts after a response.
const LAG: Duration = Duration::from_secs(20);

/// Fields that may differ, by the end of their path.
const LEFT_OUT: [&str; 19] = [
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
    "/config/allow_msg_ttl",
    "/cluster",
    "/limit",
    // nats-server fills in zeros beside an error.
    "/error/total",
    "/error/offset",
    "/error/purged",
    // In nats-server these depend on when it last looked at the stream.
    "/delivered/stream_seq",
    "/ack_floor",
    "/num_redelivered",
];

#[derive(Debug)]
enum Request {
    AddStream(String, Value),
    AddConsumer(String, Value),
    /// Subject, headers and body.
    Publish(String, String, String),
    Change(String, Value),
    Read(String, Value),
    Pull {
        names: String,
        batch: u64,
        has_acks: bool,
        /// Whether the status after an incomplete batch is compared.
        shows_end: bool,
    },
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
            Request::Pull { names, batch, has_acks, shows_end } => {
                let all = nats.pull(names, json!({ "batch": batch, "no_wait": true })).await;
                let is_open = |it: &&Received| it.status().is_none() && *has_acks;
                self.open.extend(all.iter().filter(is_open).cloned());
                let show = |it: &Received| {
                    let numbers = it.status().is_none().then(|| it.numbers());
                    json!([it.subject, numbers, it.headers, it.body])
                };
                let is_shown =
                    |it: &&Received| it.status().is_none() || all.len() == 1 || *shows_end;
                all.iter().filter(is_shown).map(show).collect()
            }
            Request::Ack(at, kind) => {
                json!(nats.request(&self.open.remove(*at).reply, "", kind).await.status())
            }
        };
        // Since 2.10, nats-server counts sequence 0 of an unused stream as deleted.
        if let Some(Value::Object(state)) = response.get_mut("state")
            && state["last_seq"] == 0
        {
            state.retain(|name, _| !name.ends_with("deleted"));
        }
        // Versions have different texts for this error.
        if response["error"]["err_code"] == 10084 {
            response["error"]["description"].take();
        }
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

fn stream_config(rng: &mut Rng, removes: bool) -> Value {
    let mut fields = json!({
        "retention": pick(rng, &["workqueue", "interest"]),
        "max_msg_size": 70,
        "max_consumers": 2,
        "discard": "new",
        "deny_delete": true,
        "description": "text",
    });
    if removes {
        fields["max_msgs"] = rng.range(3, 9).into();
        fields["max_msgs_per_subject"] = rng.range(1, 4).into();
    }
    let mut config = some_of(rng, 4, fields);
    config["allow_rollup_hdrs"] = rng.chance(3, 4).into();
    config
}

fn consumer_config(rng: &mut Rng, subject: &str, removes: bool, is_old: bool) -> Value {
    let fields = json!({
        "filter_subject": subject,
        "ack_policy": pick(rng, &["none", if removes { "explicit" } else { "all" }]),
        "headers_only": true,
    });
    let mut config = some_of(rng, 3, fields);
    config["ack_wait"] = 3_600_000_000_000_u64.into();
    let policies = ["all", "all", "all", "last", "new", "by_start_sequence", "last_per_subject"];
    let policy = pick(rng, &policies[..policies.len() - usize::from(is_old)]);
    config["deliver_policy"] = policy.into();
    if policy == "by_start_sequence" {
        config["opt_start_seq"] = rng.below(5).into();
    } else if policy.starts_with("last") {
        config["filter_subject"] = subject.into();
    }
    config
}

fn header(rng: &mut Rng, stream: &str, rolls_up: bool) -> String {
    match rng.below(16) {
        0 | 1 => format!("Nats-Msg-Id: {}", rng.below(4)),
        2 => format!("Nats-Expected-Last-Sequence: {}", rng.below(8)),
        3 => format!("Nats-Expected-Last-Subject-Sequence: {}", rng.below(3)),
        4 => format!("Nats-Expected-Stream: {}", pick(rng, &[stream, "other"])),
        5 if rolls_up => format!("Nats-Rollup: {}", pick(rng, &["sub", "sub", "all"])),
        6 => "Trace: 1".to_owned(),
        _ => String::new(),
    }
}

/// Makes the requests of one sequence.
struct Generator {
    rng: Rng,
    streams: [String; 2],
    /// The peer is older than 2.10.
    is_old: bool,
    /// The peer is 2.15 or later.
    is_current: bool,
    /// Whether messages of the first stream are deleted, or removed by limits.
    removes: bool,
    /// The consumers that exist, and whether they take acknowledgements.
    consumers: Vec<(String, bool)>,
    /// The last sequence of each stream.
    last: [u64; 2],
}

impl Generator {
    fn add_stream(&mut self, at: usize) -> Request {
        let config = stream_config(&mut self.rng, self.removes || at == 1);
        Request::AddStream(self.streams[at].clone(), config)
    }

    /// `open` is the number of deliveries that can be settled.
    fn next(&mut self, open: usize) -> Request {
        let rng = &mut self.rng;
        let at = rng.below(2) as usize;
        let (stream, is_second) = (&self.streams[at], at == 1);
        let subject = format!("{stream}.{}", pick(rng, &["a", "b", "c", "d"]));
        let names = format!("{stream}.{}", pick(rng, &["x", "y", "z"]));
        let seq = rng.range(1, 10);
        match (rng.below(100), rng.pick(&self.consumers).cloned()) {
            (0..12, _) if !is_second && self.consumers.iter().all(|it| it.0 != names) => {
                let mut config = consumer_config(rng, &subject, self.removes, self.is_old);
                if let Some(start) = config["opt_start_seq"].as_u64() {
                    config["opt_start_seq"] = start.min(self.last[0] + 1).into();
                }
                Request::AddConsumer(names, config)
            }
            (12..30, Some((names, has_acks))) => Request::Pull {
                names,
                batch: rng.range(1, 4),
                has_acks,
                shows_end: self.is_current,
            },
            (30..42, _) if open > 0 => {
                let kind = pick(rng, &["+ACK", "", "-NAK", "+WPI"]);
                Request::Ack(rng.below(open as u64) as usize, kind)
            }
            (42..47, Some((names, _))) => {
                Request::Read(format!("CONSUMER.INFO.{names}"), Value::Null)
            }
            (47, _) => Request::Change(format!("CONSUMER.DELETE.{names}"), Value::Null),
            (48, _) => Request::Read(format!("CONSUMER.NAMES.{stream}"), Value::Null),
            (49..55, _) => {
                let details = json!({ "subjects_filter": ">", "deleted_details": true });
                Request::Read(format!("STREAM.INFO.{stream}"), some_of(rng, 2, details))
            }
            (55..60, _) => {
                let by =
                    if self.is_old || rng.chance(1, 2) { "last_by_subj" } else { "next_by_subj" };
                let fields = json!({ "seq": seq, by: subject });
                Request::Read(format!("STREAM.MSG.GET.{stream}"), some_of(rng, 2, fields))
            }
            (60..63, _) if is_second || self.removes => Request::Change(
                format!("STREAM.MSG.DELETE.{stream}"),
                json!({ "seq": seq, "no_erase": true }),
            ),
            (63..67, _) if is_second && self.last[1] >= 2 => {
                let seq = seq.clamp(2, self.last[1]);
                let fields = json!({ "filter": subject, "seq": seq, "keep": rng.range(1, 3) });
                Request::Change(format!("STREAM.PURGE.{stream}"), some_of(rng, 2, fields))
            }
            (67, _) => self.add_stream(at),
            (68..70, _) => Request::Publish(subject, String::new(), "long".repeat(20)),
            _ => {
                let header = header(rng, stream, is_second);
                Request::Publish(subject, header, rng.below(1000).to_string())
            }
        }
    }
}

/// Runs one sequence, and panics at the first difference.
async fn sequence([peer, atoll]: &mut [Side; 2], seed: u64) {
    let is_old = peer.nats.version() < (2, 10);
    let mut generator = Generator {
        rng: Rng::new(seed),
        streams: [format!("A{seed}"), format!("B{seed}")],
        is_old,
        is_current: peer.nats.version() >= (2, 15),
        removes: !is_old && seed.is_multiple_of(2),
        consumers: Vec::new(),
        last: [0; 2],
    };
    let mut log = String::new();
    for step in 0..REQUESTS {
        let request =
            if step < 2 { generator.add_stream(step) } else { generator.next(peer.open.len()) };
        let (mut expected, found) = (peer.ask(&request).await, atoll.ask(&request).await);
        let end = Instant::now() + LAG;
        while expected != found && matches!(request, Request::Read(..)) && Instant::now() < end {
            expected = peer.ask(&request).await;
        }
        // Before 2.10, a message that no consumer wants is confirmed with sequence 0.
        if is_old && expected["seq"] == 0 && expected.get("error").is_none() {
            expected["seq"] = found["seq"].clone();
        }
        log += &format!("{request:?}\n    {expected}\n");
        assert!(expected == found, "ATOLL_TEST_SEED={seed}\n{log}but Atoll:\n    {found}");
        match request {
            Request::AddConsumer(names, config) if found.get("error").is_none() => {
                generator.consumers.push((names, config["ack_policy"] != "none"));
            }
            Request::Publish(..) => {
                let last =
                    &mut generator.last[usize::from(found["stream"] == generator.streams[1])];
                *last = found["seq"].as_u64().unwrap_or(0).max(*last);
            }
            Request::Change(call, _) => {
                let deleted = call.strip_prefix("CONSUMER.DELETE.").unwrap_or("none");
                generator.consumers.retain(|it| it.0 != deleted);
                for side in [&mut *peer, &mut *atoll] {
                    side.open.retain(|it| !it.reply.starts_with(&format!("$JS.ACK.{deleted}.")));
                }
            }
            _ => {}
        }
    }
    for side in [peer, atoll] {
        side.open.clear();
        for stream in &generator.streams {
            side.nats.must(&format!("STREAM.DELETE.{stream}"), Value::Null).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nats_server_and_atoll_answer_alike() {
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
