//! A minimal client of JetStream.

use std::collections::VecDeque;

use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::TcpStream;

use super::LONG;
use crate::auth::PASSWORD;
use crate::harness::within;

/// A message as it arrives.
#[derive(Clone, PartialEq, Debug)]
pub(crate) struct Received {
    pub(super) subject: String,
    sid: String,
    pub(super) reply: String,
    /// Without `NATS/1.0` and the last line break; lines are joined by `|`.
    pub(super) headers: String,
    pub(crate) body: String,
}

/// Each subscription has its subject as its id, except `reply`.
pub(crate) struct Nats {
    stream: BufReader<TcpStream>,
    /// Messages that were read while others were awaited.
    received: VecDeque<Received>,
    /// The subject of the subscription `reply`.
    inbox: String,
    pub(super) info: String,
    /// The lines of `-ERR`.
    pub(crate) errors: Vec<String>,
}

impl Received {
    /// The status of a message that has one.
    pub(crate) fn status(&self) -> Option<&str> {
        self.headers.strip_prefix(' ').and_then(|it| it.get(..3))
    }

    /// The deliveries, stream sequence, consumer sequence and pending messages of a delivery.
    pub(super) fn numbers(&self) -> [u64; 4] {
        let tokens: Vec<_> = self.reply.split('.').collect();
        assert_eq!(tokens.len(), 9, "not a delivery: {self:?}");
        [4, 5, 6, 8].map(|at| tokens[at].parse().expect("a number"))
    }
}

impl Nats {
    /// `user` is empty for none.
    pub(crate) async fn connect(address: &str, user: &str) -> Self {
        let stream = TcpStream::connect(address).await.expect("the port is open");
        stream.set_nodelay(true).expect("a socket");
        let inbox = format!("_INBOX.reply{}", stream.local_addr().expect("a socket").port());
        let stream = BufReader::new(stream);
        let mut this = Self {
            stream,
            inbox,
            received: VecDeque::new(),
            errors: Vec::new(),
            info: String::new(),
        };
        this.info = this.line().await.expect("an INFO");
        let mut options = json!({ "verbose": false, "headers": true, "no_responders": true });
        if !user.is_empty() {
            (options["user"], options["pass"]) = (user.into(), PASSWORD.into());
        }
        this.send(&format!(
            "CONNECT {options}\r\nSUB {} reply\r\nSUB _INBOX.pull pull",
            this.inbox
        ))
        .await;
        this
    }

    /// The first two numbers of the server's version.
    pub(super) fn version(&self) -> (u64, u64) {
        let info: Value = serde_json::from_str(&self.info["INFO".len()..]).expect("JSON");
        let mut numbers = info["version"].as_str().expect("a version").split('.');
        let mut next = || numbers.next().and_then(|it| it.parse().ok()).expect("a number");
        (next(), next())
    }

    /// Subscribes, and waits until all nodes know of it. Drops the messages that come meanwhile.
    pub(crate) async fn subscribe(&mut self, subject: &str, sid: &str) {
        self.send(&format!("SUB {subject} {sid}\r\nPING")).await;
        while self.line().await.expect("a connection") != "PONG\r\n" {}
    }

    /// Whether a further message has been read from the socket together with the last one.
    pub(super) fn has_buffered(&self) -> bool {
        !self.stream.buffer().is_empty()
    }

    pub(crate) async fn send(&mut self, lines: &str) {
        self.stream.write_all(format!("{lines}\r\n").as_bytes()).await.expect("a connection");
    }

    async fn line(&mut self) -> Option<String> {
        let mut line = String::new();
        let read = within("a line from the server", LONG, self.stream.read_line(&mut line)).await;
        read.is_ok_and(|bytes| bytes > 0).then_some(line)
    }

    /// Returns the next message of a subscription.
    pub(super) async fn next(&mut self, sid: &str) -> Received {
        let next = self.try_next(sid).await;
        next.unwrap_or_else(|| panic!("the connection ended: {:?}", self.errors))
    }

    /// Returns the messages of a subscription that were read while others were awaited.
    pub(super) fn take_received(&mut self, sid: &str) -> Vec<Received> {
        let (taken, rest): (Vec<_>, _) = self.received.drain(..).partition(|it| it.sid == sid);
        self.received = rest.into();
        taken
    }

    /// As [`Self::next`], or `None` once the server has closed the connection.
    pub(crate) async fn try_next(&mut self, sid: &str) -> Option<Received> {
        loop {
            let at = self.received.iter().position(|it| it.sid == sid);
            if let Some(found) = at.and_then(|at| self.received.remove(at)) {
                return Some(found);
            }
            let line = self.line().await?;
            let words: Vec<_> = line.split_whitespace().collect();
            let (subject, sid, reply, headers, total) = match words[..] {
                ["MSG", subject, sid, ref reply @ .., total] => (subject, sid, reply, "0", total),
                ["HMSG", subject, sid, ref reply @ .., head, all] => {
                    (subject, sid, reply, head, all)
                }
                ["PING"] => {
                    self.send("PONG").await;
                    continue;
                }
                _ => {
                    self.errors.extend(line.starts_with("-ERR").then_some(line.clone()));
                    continue;
                }
            };
            let [headers, total] = [headers, total].map(|it| it.parse::<usize>().expect("a size"));
            let mut bytes = vec![0; total + 2];
            self.stream.read_exact(&mut bytes).await.expect("a message");
            let text = String::from_utf8(bytes).expect("text");
            self.received.push_back(Received {
                subject: subject.into(),
                sid: sid.into(),
                reply: reply.concat(),
                headers: text[..headers]
                    .trim_start_matches("NATS/1.0")
                    .trim_end()
                    .replace("\r\n", "|"),
                body: text[headers..total].into(),
            });
        }
    }

    /// `headers` are lines joined by `|`.
    pub(crate) async fn publish(&mut self, subject: &str, reply: &str, headers: &str, body: &str) {
        let head = format!("NATS/1.0\r\n{}\r\n\r\n", headers.replace('|', "\r\n"));
        let (size, total) = (head.len(), head.len() + body.len());
        match headers {
            "" => self.send(&format!("PUB {subject} {reply} {}\r\n{body}", body.len())).await,
            _ => self.send(&format!("HPUB {subject} {reply} {size} {total}\r\n{head}{body}")).await,
        }
    }

    pub(super) async fn request(&mut self, subject: &str, headers: &str, body: &str) -> Received {
        self.publish(subject, &self.inbox.clone(), headers, body).await;
        self.next("reply").await
    }

    /// Publishes to a stream and returns the response.
    pub(crate) async fn store(&mut self, subject: &str, headers: &str, body: &str) -> Value {
        let response = self.request(subject, headers, body).await;
        serde_json::from_str(&response.body).unwrap_or_else(|_| panic!("{subject}: {response:?}"))
    }

    /// Calls what follows `$JS.API.`; `null` is no body.
    pub(super) async fn call(&mut self, call: &str, body: Value) -> Value {
        let body = if body.is_null() { String::new() } else { body.to_string() };
        self.store(&format!("$JS.API.{call}"), "", &body).await
    }

    /// As [`Self::call`], for one that must succeed.
    pub(crate) async fn must(&mut self, call: &str, body: Value) -> Value {
        succeeded(call, self.call(call, body).await)
    }

    /// Creates a stream whose subjects begin with its name.
    pub(super) async fn try_add_stream(&mut self, name: &str, mut config: Value) -> Value {
        config["name"] = name.into();
        config["subjects"] = json!([format!("{name}.>")]);
        self.call(&format!("STREAM.CREATE.{name}"), config).await
    }

    /// Creates a durable consumer, by default with explicit acknowledgements. `names` is
    /// `stream.consumer`.
    pub(super) async fn try_add_consumer(&mut self, names: &str, mut config: Value) -> Value {
        let (stream, name) = names.split_once('.').expect("two names");
        config["durable_name"] = name.into();
        if config.get("ack_policy").is_none() {
            config["ack_policy"] = "explicit".into();
        }
        let request = json!({ "stream_name": stream, "config": config });
        self.call(&format!("CONSUMER.DURABLE.CREATE.{names}"), request).await
    }

    pub(crate) async fn add_stream(&mut self, name: &str, config: Value) -> Value {
        succeeded(name, self.try_add_stream(name, config).await)
    }

    pub(crate) async fn add_consumer(&mut self, names: &str, config: Value) -> Value {
        succeeded(names, self.try_add_consumer(names, config).await)
    }

    /// Sends a pull request, whose messages go to the subscription `pull`.
    pub(super) async fn ask(&mut self, names: &str, request: &Value) {
        let subject = format!("$JS.API.CONSUMER.MSG.NEXT.{names}");
        self.publish(&subject, "_INBOX.pull", "", &request.to_string()).await;
    }

    /// Returns the messages of a pull request, up to and with a status.
    pub(crate) async fn pull(&mut self, names: &str, request: Value) -> Vec<Received> {
        self.ask(names, &request).await;
        let mut all: Vec<Received> = Vec::new();
        while (all.len() as u64) < request["batch"].as_u64().unwrap_or(1)
            && all.last().is_none_or(|it| it.status().is_none())
        {
            all.push(self.next("pull").await);
        }
        all
    }

    /// Acknowledges a delivery and waits for the confirmation.
    pub(super) async fn ack(&mut self, delivery: &Received, kind: &str) {
        assert_eq!(self.request(&delivery.reply, "", kind).await.status(), None, "{delivery:?}");
    }
}

fn succeeded(what: &str, response: Value) -> Value {
    assert!(response.get("error").is_none(), "{what}: {response}");
    response
}

/// Returns the body of each message, or its status.
pub(crate) fn bodies(all: &[Received]) -> Vec<&str> {
    all.iter().map(|it| it.status().unwrap_or(&it.body)).collect()
}

/// Checks that a response has this `err_code` and names `text`.
#[track_caller]
pub(super) fn assert_error(response: &Value, err_code: u64, text: &str) {
    let error = &response["error"];
    assert!(error["err_code"] == err_code && error.to_string().contains(text), "{response}");
}
