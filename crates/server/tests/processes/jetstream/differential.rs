//! Sends the same random requests to nats-server and Atoll, and compares the responses field by
//! field. What is left out of the comparison, or avoided by [the requests](super::random_requests),
//! has its reason under "Differences from nats-server" in `docs/jetstream.md`, or in
//! `docs/design/pull-consumers.md`.
//!
//! [`super::scenarios`] compares what depends on time or on several connections.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use futures_util::{StreamExt as _, stream};
use serde_json::{Value, json};

use super::client::{Nats, Received};
use super::random_configs::FUTURE;
use super::random_requests::{Consumer, Generator, Request};
use super::{Nodes, Peer};
use crate::harness::sized;

const SEED: u64 = 20_261_226;
/// Requests of one sequence.
const REQUESTS: usize = 60;
const SEQUENCES_AT_ONCE: usize = 4;
/// How long a server may take to update its counts, or to serve an open pull request.
const LAG: Duration = Duration::from_secs(20);

/// Fields that may differ, by the end of their path.
const LEFT_OUT: [&str; 15] = [
    // Times and sizes.
    "/created",
    "/time",
    "_ts",
    "/last_active",
    "/ts",
    "/pause_remaining",
    "/state/bytes",
    "/cluster",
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

/// One server.
struct Side {
    nats: Nats,
    /// The deliveries of each consumer that can be settled.
    open: BTreeMap<String, Vec<Received>>,
    /// What has come for pull requests since they were last compared, except heartbeats.
    pulled: Vec<Received>,
    /// Whether the last request was a publish.
    has_published: bool,
}

impl Side {
    async fn ask(&mut self, request: &Request) -> Value {
        self.has_published = matches!(request, Request::Publish(..));
        let nats = &mut self.nats;
        comparable(match request {
            Request::Configure(verb, name, config) => {
                let mut config = config.clone();
                config["name"] = name.as_str().into();
                config["subjects"] = json!([format!("{name}.>")]);
                nats.call(&format!("STREAM.{verb}.{name}"), config).await
            }
            Request::AddConsumer(names, config) => {
                nats.send(&format!("SUB inbox.{names} {names}")).await;
                nats.try_add_consumer(names, config.clone()).await
            }
            Request::Publish(subject, headers, body) => nats.store(subject, headers, body).await,
            Request::Change(call, body) | Request::Read(call, body) => {
                nats.call(call, body.clone()).await
            }
            Request::GetDirectly(stream, body) => {
                let subject = format!("$JS.API.DIRECT.GET.{stream}");
                let mut all = vec![nats.request(&subject, "", &body.to_string()).await];
                let goes_on =
                    |it: &Received| it.status().is_none() && it.headers.contains("Num-Pend");
                while all.last().is_some_and(goes_on) {
                    all.push(nats.next("reply").await);
                }
                all.iter().map(shown).collect()
            }
            Request::Pull(names, body) => {
                let subject = format!("$JS.API.CONSUMER.MSG.NEXT.{names}");
                nats.publish(&subject, &format!("inbox.{names}"), "", &body.to_string()).await;
                Value::Null
            }
            Request::Ack(names, at, kind) => {
                let delivery = self.open.get_mut(names).expect("a delivery").remove(*at);
                json!(nats.request(&delivery.reply, "", kind).await.status())
            }
        })
    }

    /// Returns a consumer's info, and all that has come for its pull request.
    async fn progress(&mut self, names: &str) -> Value {
        let info = self.nats.call(&format!("CONSUMER.INFO.{names}"), Value::Null).await;
        let received = self.nats.take_received(names).into_iter();
        self.pulled.extend(received.filter(|it| it.status() != Some("100")));
        let mut pulled = Vec::from_iter(self.pulled.iter().map(shown));
        // nats-server may deliver before it has counted the new message as pending.
        for numbers in pulled.iter_mut().filter_map(|it| it[1].as_array_mut()) {
            numbers.truncate(if self.has_published { 3 } else { 4 });
        }
        json!({ "info": comparable(info), "pulled": pulled })
    }

    /// Returns a heartbeat that is sent from now on.
    async fn heartbeat(&mut self, names: &str) -> Value {
        // The first one may have been on its way.
        self.nats.next(names).await;
        shown(&self.nats.next(names).await)
    }
}

/// What is compared of a message.
fn shown(it: &Received) -> Value {
    let left_out = ["Nats-Time-Stamp", "Nats-Last-Stream", "Nats-Subject: $JS"];
    let is_kept = |header: &&str| !left_out.iter().any(|it| header.starts_with(it));
    let headers = Vec::from_iter(it.headers.split('|').filter(is_kept));
    match it.reply.is_empty() {
        true => json!([headers, it.body]),
        false => json!([it.subject, it.numbers(), headers, it.body]),
    }
}

/// Removes what is not compared of a response.
fn comparable(mut response: Value) -> Value {
    // nats-server counts sequence 0 of an unused stream as deleted.
    if let Some(Value::Object(state)) = response.get_mut("state")
        && state["last_seq"] == 0
    {
        state.retain(|name, _| !name.ends_with("deleted"));
    }
    if let Some(Value::Object(config)) = response.get_mut("config") {
        if let Some(Value::Object(metadata)) = config.get_mut("metadata") {
            metadata.retain(|name, _| !name.starts_with("_nats."));
        }
        config.retain(|name, value| name != "metadata" || *value != json!({}));
        config.retain(|name, value| name != "pause_until" || value == FUTURE);
    }
    // nats-server's texts for these errors have the words of Go's library.
    if [10095, 10153].iter().any(|code| response["error"]["err_code"] == *code) {
        response["error"]["description"].take();
    }
    let root = if response.get("error").is_some() { "/error" } else { "" };
    leave_out(&mut response, root);
    response
}

fn leave_out(value: &mut Value, path: &str) {
    let Value::Object(fields) = value else { return };
    fields.retain(|name, value| {
        let path = format!("{path}/{name}");
        leave_out(value, &path);
        !LEFT_OUT.iter().any(|it| path.ends_with(it))
    });
}

/// Whether both servers refuse a configuration, and may name different faults of it.
fn may_break_several_rules(request: &Request, responses: [&Value; 2]) -> bool {
    let (Request::Configure(_, name, _) | Request::AddConsumer(name, _)) = request else {
        return false;
    };
    let codes = responses.map(|it| it["error"]["err_code"].as_u64());
    // Random consumers often break a rule of work queues too, and the unused stream has any options.
    let is_of_work_queue = |code: &Option<u64>| matches!(code, Some(10084 | 10098..=10101));
    codes.iter().all(Option::is_some)
        && (name.starts_with('C') || codes.iter().any(is_of_work_queue))
}

/// Whether a consumer's open request gets nothing more before the next call.
fn is_idle(info: &Value, request: &Value) -> bool {
    let number = |value: &Value| value.as_u64().unwrap_or(0);
    let has_messages = number(&info["num_pending"]) > 0;
    let max = number(&info["config"]["max_ack_pending"]);
    let is_full = (1..=number(&info["num_ack_pending"])).contains(&max);
    let is_paused = info["paused"] == true;
    number(&info["num_waiting"]) == 0
        || match request["no_wait"] == true {
            true => has_messages && is_full && !is_paused,
            false => !has_messages || is_full || is_paused,
        }
}

/// One sequence of requests on both servers.
struct Comparison {
    peer: Side,
    atoll: Side,
    /// What is printed at a difference.
    log: String,
}

impl Comparison {
    fn check(&mut self, what: &str, expected: &Value, found: &Value) -> Result<(), String> {
        self.log += &format!("{what}\n    {expected}\n");
        match expected == found {
            true => Ok(()),
            false => Err(format!("{}but Atoll:\n    {found}", self.log)),
        }
    }

    async fn ask(&mut self, request: &Request) -> Result<Value, String> {
        let (mut expected, found) = tokio::join!(self.peer.ask(request), self.atoll.ask(request));
        let is_read = matches!(request, Request::Read(..) | Request::GetDirectly(..));
        let end = Instant::now() + LAG;
        while expected != found && is_read && Instant::now() < end {
            expected = self.peer.ask(request).await;
        }
        if may_break_several_rules(request, [&expected, &found]) {
            expected = found.clone();
        }
        self.check(&format!("{request:?}"), &expected, &found).map(|()| found)
    }

    /// Waits until both servers have served a consumer's open request as far as they can, and
    /// compares what they have sent.
    async fn follow(&mut self, names: &str, consumer: &mut Consumer) -> Result<(), String> {
        let Some(request) = &consumer.request else { return Ok(()) };
        let end = Instant::now() + LAG;
        let (expected, found) = loop {
            let both = tokio::join!(self.peer.progress(names), self.atoll.progress(names));
            let pulled = &self.atoll.pulled;
            let has_ended = pulled.last().is_some_and(|it| it.status().is_some());
            // A request ends with a message or a status, which may follow the consumer's info.
            let is_told = both.1["info"]["num_waiting"] == 1
                || has_ended
                || request["batch"] == consumer.delivered + pulled.len();
            if both.0 == both.1 && is_told && is_idle(&both.1["info"], request) {
                break both;
            }
            if Instant::now() > end {
                self.check(&format!("  progress of {names}"), &both.0, &both.1)?;
                return Err(format!("{}and neither server goes on", self.log));
            }
        };
        self.check(&format!("  progress of {names}"), &expected, &found)?;
        consumer.delivered += self.atoll.pulled.len();
        let has_acks = consumer.config["ack_policy"] != "none";
        for side in [&mut self.peer, &mut self.atoll] {
            let open = side.open.entry(names.to_owned()).or_default();
            open.extend(side.pulled.drain(..).filter(|it| has_acks && it.status().is_none()));
            consumer.open = open.len();
        }
        if found["info"]["num_waiting"] != 1 {
            (consumer.request, consumer.delivered) = (None, 0);
        }
        Ok(())
    }

    async fn step(&mut self, generator: &mut Generator) -> Result<(), String> {
        let request = generator.next();
        let response = self.ask(&request).await?;
        generator.on_response(&request, &response);
        for (names, consumer) in &mut generator.consumers {
            self.follow(names, consumer).await?;
        }
        match &request {
            Request::Pull(names, body)
                if body.get("idle_heartbeat").is_some()
                    && generator.consumers[names].request.is_some() =>
            {
                let both = tokio::join!(self.peer.heartbeat(names), self.atoll.heartbeat(names));
                self.check("  heartbeat", &both.0, &both.1)?;
            }
            Request::Change(call, _) if let Some(names) = call.strip_prefix("CONSUMER.DELETE.") => {
                generator.consumers.remove(names);
                self.peer.open.remove(names);
                self.atoll.open.remove(names);
            }
            _ => {}
        }
        Ok(())
    }
}

/// Runs one sequence, and returns its first difference.
async fn sequence(addresses: [&str; 2], seed: u64) -> Result<(), String> {
    let side = async |address| {
        let nats = Nats::connect(address, "").await;
        Side { nats, open: BTreeMap::new(), pulled: Vec::new(), has_published: false }
    };
    let log = format!("ATOLL_TEST_SEED={seed}\n");
    let mut both =
        Comparison { peer: side(addresses[0]).await, atoll: side(addresses[1]).await, log };
    let mut generator = Generator::new(seed);
    for _ in 0..REQUESTS {
        both.step(&mut generator).await?;
    }
    for stream in &generator.streams {
        both.ask(&Request::Change(format!("STREAM.DELETE.{stream}"), Value::Null)).await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nats_server_and_atoll_answer_alike() {
    let Some(peer) = Peer::start_current().await else { return };
    let mut nodes = Nodes::start(1).await;
    let number = |name: &str| std::env::var(name).ok().and_then(|v| v.parse::<u64>().ok());
    let first = number("ATOLL_TEST_SEED").unwrap_or(SEED);
    let seeds = first..first + number("ATOLL_TEST_SEQUENCES").unwrap_or(sized(10, 300));
    let sequences =
        stream::iter(seeds).map(|it| sequence([&peer.address, &nodes.addresses[0]], it));
    let results = sequences.buffer_unordered(SEQUENCES_AT_ONCE);
    let differences = results.filter_map(async |it| it.err()).inspect(|it| println!("{it}\n"));
    assert_eq!(differences.count().await, 0, "these sequences differ");
    nodes.cluster.check_sound();
}
