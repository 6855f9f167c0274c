//! One connection of a NATS client.

use std::collections::HashMap;
use std::str::from_utf8;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU32};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use std::{fmt, io};

use atoll_base::{Code, Failure};
use atoll_cluster::auth::ProtectedSubjects;
use atoll_cluster::subjects::{MESSAGE_BYTES_MAX, Message, Pattern};
use atoll_gateway::access::Login;
use atoll_runtime::diagnostics::Api;
use atoll_runtime::driver::{NodeContext, SubjectConnection, Subjects, Subscriber, Subscription};
use atoll_runtime::mutex::lock;
use atoll_runtime::shares::RequestBudget;
use atoll_transport::SharedStream;
use atoll_transport::outbox::{Appended, Outbox};
use bytes::{Buf, BufMut, BytesMut};
use serde::Deserialize;
use tokio::io::AsyncWriteExt as _;
use tokio::sync::{Notify, watch};
use tokio::task::yield_now;
use tokio::time::{interval_at, timeout};

use super::client::{NatsClient, TEXT_CHARS_MAX, quoted};
use super::handshake::{self, HANDSHAKE_TIMEOUT};
use super::info::Info;
use super::jetstream::{Queue, Request, end_pulls};
use super::parser::{Operation, ProtocolError, line, parse};

const PING_INTERVAL: Duration = Duration::from_secs(120);
/// Unanswered PINGs that end a connection.
const PINGS_MAX: u32 = 2;
/// Timeout for the final flush.
const END_TIMEOUT: Duration = Duration::from_secs(1);
/// Subscriptions of one connection.
const SUBSCRIPTIONS_MAX: usize = 100_000;
/// Bounds of the read buffer, which grows while reads fill it.
const READ_BYTES_MIN: usize = 4 << 10;
const READ_BYTES_MAX: usize = 64 << 10;

/// Why a connection ended.
#[derive(Debug, thiserror::Error)]
pub(super) enum Ended {
    #[error("{0}")]
    Protocol(#[from] ProtocolError),
    #[error("no responders requires headers support")]
    NoRespondersWithoutHeaders,
    #[error("Authorization Violation")]
    Unauthorized,
    #[error("Authentication Timeout")]
    NoLogin,
    /// Not reported: clients give up after an authorization error, and most after any other.
    #[error("the login could not be checked: {0}")]
    Unchecked(Failure),
    #[error("Stale Connection")]
    Stale,
    #[error("the client reads too slowly")]
    TooSlow,
    #[error("this node reaches no other node")]
    CutOff,
    #[error(transparent)]
    Broken(#[from] io::Error),
}

impl Ended {
    /// Whether the reason is sent as `-ERR`. Clients match these texts.
    fn is_reported(&self) -> bool {
        !matches!(self, Self::Unchecked(_) | Self::TooSlow | Self::CutOff | Self::Broken(_))
    }
}

/// The fields of CONNECT that are used.
#[derive(Deserialize, Clone, Copy)]
#[serde(default)]
struct Options {
    verbose: bool,
    echo: bool,
    headers: bool,
    no_responders: bool,
    /// From 1 on, the client takes an INFO at any time.
    protocol: i64,
}

impl Default for Options {
    fn default() -> Self {
        Self { verbose: true, echo: true, headers: false, no_responders: false, protocol: 0 }
    }
}

/// A connection: reads and executes its client's operations, and holds its subscriptions.
pub(super) struct Connection {
    budget: Arc<RequestBudget>,
    login: Login,
    protected: watch::Receiver<Arc<ProtectedSubjects>>,
    /// The login was checked.
    is_admitted: bool,
    stream: Arc<SharedStream>,
    connection: SubjectConnection,
    subjects: Arc<Subjects>,
    jetstream: Queue,
    client: Arc<NatsClient>,
    subscriber: Arc<dyn Subscriber>,
    options: Options,
    subscriptions: HashMap<Box<str>, Arc<Subscription>>,
    /// The number of subscriptions after the last `remove_ended`.
    remaining: usize,
    info: Info,
    /// The client takes further INFO lines. Before its first PONG, they would fail its handshake.
    takes_info: bool,
    /// PINGs without a PONG.
    pings: Arc<AtomicU32>,
}

impl Connection {
    pub(super) fn new(
        ctx: &Arc<NodeContext>,
        stream: SharedStream,
        login: Login,
        info: Info,
        jetstream: Queue,
    ) -> Self {
        let stream = Arc::new(stream);
        let subjects = ctx.subjects.clone();
        let outbox = Outbox::new(subjects.buffered().clone());
        outbox.connected(stream.clone(), Vec::new());
        let has_headers = AtomicBool::new(false);
        let client = Arc::new(NatsClient {
            outbox,
            reserved_bytes: 0.into(),
            has_headers,
            is_too_slow: Notify::new(),
            login: Mutex::new(login.clone()),
            pulls: Arc::default(),
            stats: Default::default(),
        });
        Self {
            budget: ctx.request_budget.clone(),
            login,
            protected: subjects.protected(),
            is_admitted: false,
            stream,
            connection: SubjectConnection::new(subjects.clone()),
            subjects,
            jetstream,
            client: client.clone(),
            subscriber: client,
            options: Options::default(),
            subscriptions: HashMap::new(),
            remaining: 0,
            info,
            takes_info: false,
            pings: Arc::default(),
        }
    }

    pub(super) fn client(&self) -> Arc<NatsClient> {
        self.client.clone()
    }

    /// Serves the client until it leaves, breaks the protocol, or the node stops.
    pub(super) async fn run(mut self, stop: watch::Receiver<bool>) -> Result<(), Ended> {
        let (stream, client, pings) =
            (self.stream.clone(), self.client.clone(), self.pings.clone());
        let subjects = self.subjects.clone();
        let (ended, is_stopping) = {
            let reading = std::pin::pin!(self.read());
            // It is dropped before `reading`, which may hold a request that waits for the queue.
            let _pulls = EndPullsOnDrop(&subjects, &client);
            tokio::select! {
                ended = reading => (ended, false),
                () = subjects.cut_off() => (Err(Ended::CutOff), false),
                error = client.outbox.carry() => (Err(error.into()), false),
                () = client.is_too_slow.notified() => (Err(Ended::TooSlow), false),
                () = ping(&client, &pings) => (Err(Ended::Stale), false),
                () = atoll_gateway::deadline::stopped(stop) => (Ok(()), true),
            }
        };
        if is_stopping && self.takes_info {
            let line = self.info.last_line();
            self.send(&line);
        }
        // Ends the subscriptions and flushes what the client published.
        drop(self);
        if let Err(reason) = &ended
            && reason.is_reported()
        {
            let text = format!("-ERR '{reason}'\r\n");
            client.outbox.append_always(|buffer| buffer.extend_from_slice(text.as_bytes()));
        }
        if !matches!(ended, Err(Ended::TooSlow | Ended::Broken(_))) {
            let _ = timeout(END_TIMEOUT, client.outbox.drain()).await;
        }
        client.outbox.disconnected();
        if let Some(stream) = Arc::into_inner(stream) {
            let _ = stream.into_inner().shutdown().await;
        }
        ended
    }

    async fn read(&mut self) -> Result<(), Ended> {
        let mut buffer = BytesMut::new();
        let mut read_bytes = READ_BYTES_MIN;
        let mut user_changes = self.login.changes();
        let mut login_deadline = std::pin::pin!(tokio::time::sleep(HANDSHAKE_TIMEOUT));
        let mut reservation = None;
        loop {
            if buffer.len() > READ_BYTES_MAX && reservation.is_none() {
                // The buffer of the largest message may have twice its size.
                let bytes = 2 * atoll_cluster::subjects::MESSAGE_BYTES_MAX;
                let caller = self.login.requester().holder;
                reservation = Some(self.budget.wait_for(bytes, caller).await);
            }
            buffer.reserve(read_bytes);
            tokio::select! {
                biased;
                Ok(()) = user_changes.changed(), if self.is_admitted => self.admit()?,
                Ok(()) = self.info.addresses.changed(), if self.takes_info => {
                    let line = self.info.line();
                    self.send(&line);
                    self.connection.end_batch().await;
                }
                Ok(()) = self.protected.changed() => {
                    self.recheck();
                    self.connection.end_batch().await;
                }
                () = &mut login_deadline, if !self.is_admitted => self.admit().map_err(|_| Ended::NoLogin)?,
                () = async { tokio::time::sleep(RequestBudget::ARRIVAL_TIMEOUT).await },
                    if reservation.is_some() => return Err(Ended::Stale),
                ready = self.stream.readable() => ready?,
            }
            // With this limit, what follows a large message needs no reservation.
            let read = match self.stream.try_read_buf(&mut (&mut buffer).limit(READ_BYTES_MAX)) {
                Ok(0) => return Ok(()),
                Ok(read) => read,
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => continue,
                Err(error) => return Err(error.into()),
            };
            self.pings.store(0, Relaxed);
            while let Some(used) = self.take(&buffer).await? {
                buffer.advance(used);
                // A connection that waits for its stream must hold no memory that others need.
                if reservation.take().is_some() {
                    buffer = BytesMut::from(&buffer[..]);
                }
            }
            self.login.remote().connection.watches.store(self.subscriptions.len() as u64, Relaxed);
            self.connection.end_batch().await;
            if read >= read_bytes {
                read_bytes = (read_bytes * 2).min(READ_BYTES_MAX);
                // More input is likely; let other tasks run first.
                yield_now().await;
            }
        }
    }

    /// Executes the next operation, if it has arrived completely; returns its length.
    async fn take(&mut self, bytes: &[u8]) -> Result<Option<usize>, Ended> {
        let Some((text, line_bytes)) = line(bytes)? else { return Ok(None) };
        let operation = parse(text)?;
        if let Operation::Connect(options) = operation {
            handshake::set_name(&self.login, options);
            self.client.stats.on_connect(options);
            let login = handshake::log_in(&self.login, options).await;
            self.login = login.map_err(|failure| self.not_admitted(failure))?;
            *lock(&self.client.login) = self.login.clone();
            self.protected.mark_changed();
            self.is_admitted = false;
        }
        if !self.is_admitted {
            self.admit()?;
        }
        match operation {
            Operation::Publish { subject, reply, header_bytes, bytes: size } => {
                if size > MESSAGE_BYTES_MAX {
                    return Err(ProtocolError::PayloadTooLarge.into());
                }
                let Some(body) = bytes[line_bytes..].get(..size + 2) else { return Ok(None) };
                let headers = header_bytes.unwrap_or(0);
                let is_framed = body.ends_with(b"\r\n") && headers <= size;
                if !is_framed || (header_bytes.is_some() && !self.options.headers) {
                    return Err(ProtocolError::Unknown.into());
                }
                self.client.stats.received.add(size);
                let (headers, payload) = body[..size].split_at(headers);
                match Request::call(subject, reply, payload, &self.client.pulls) {
                    Some(Ok(request)) => {
                        self.done();
                        self.enqueue(request).await;
                    }
                    Some(Err(failure)) => self.refuse(subject, reply, &failure),
                    None => self.publish(subject, reply, headers, payload),
                }
                return Ok(Some(line_bytes + size + 2));
            }
            Operation::Subscribe { pattern, queue, name } => {
                self.subscribe(pattern, queue, name);
                if self.jetstream.is_used()
                    && let Some(it) = self.subscriptions.get(name)
                {
                    self.enqueue(Request::Subscribed(it.interest.pattern.clone())).await;
                }
            }
            Operation::Unsubscribe { name, messages_max } => {
                if let Some(ended) = self.unsubscribe(name, messages_max)
                    && self.jetstream.is_used()
                {
                    self.enqueue(Request::Unsubscribed(ended.interest.pattern.clone())).await;
                }
            }
            Operation::Connect(options) => self.connect(options)?,
            Operation::Ping => self.pong().await,
            Operation::Pong => {}
        }
        Ok(Some(line_bytes))
    }

    /// Checks that the client is a user.
    fn admit(&mut self) -> Result<(), Ended> {
        self.login.check_user("nats").map_err(|failure| self.not_admitted(failure))?;
        let requester = self.login.requester();
        self.client.outbox.assign(requester.user_with_share());
        self.connection.set_requester(requester, Api::Nats);
        self.is_admitted = true;
        Ok(())
    }

    fn not_admitted(&self, failure: Failure) -> Ended {
        if self.login.is_wrong(&failure) {
            return Ended::Unauthorized;
        }
        self.login.audit_unchecked(&failure);
        Ended::Unchecked(failure)
    }

    fn send(&mut self, line: &str) {
        let append = |buffer: &mut Vec<u8>| buffer.extend_from_slice(line.as_bytes());
        match self.client.outbox.append(line.len(), append) {
            Appended::First => self.connection.flush_due(&self.subscriber),
            Appended::Full => self.client.is_too_slow.notify_one(),
            Appended::Behind | Appended::Closed => {}
        }
    }

    /// Acknowledges an operation if the client wants that.
    fn done(&mut self) {
        if self.options.verbose {
            self.send("+OK\r\n");
        }
    }

    fn connect(&mut self, options: &[u8]) -> Result<(), Ended> {
        self.options = serde_json::from_slice(options).map_err(|_| ProtocolError::Unknown)?;
        if self.options.no_responders && !self.options.headers {
            return Err(Ended::NoRespondersWithoutHeaders);
        }
        self.client.has_headers.store(self.options.headers, Relaxed);
        let muted = (!self.options.echo).then(|| self.subscriber.clone());
        self.connection.mute(muted);
        self.done();
        Ok(())
    }

    fn publish(&mut self, subject: &[u8], reply: &[u8], headers: &[u8], payload: &[u8]) {
        let published = match (from_utf8(subject), from_utf8(reply)) {
            (Ok(subject), Ok(reply)) => {
                let message = Message { subject, reply, headers, payload };
                self.connection.publish(
                    &message,
                    |usage| self.login.check_publish(usage),
                    |stream| self.login.check_purge(stream),
                )
            }
            _ => Err(self.connection.refuse("the subject or the reply subject is not UTF-8")),
        };
        match published {
            Ok(count) => {
                self.done();
                if count == 0 {
                    self.report_no_responders(subject, reply);
                }
            }
            Err(failure) => self.refuse(subject, reply, &failure),
        }
    }

    /// Passes a request to the JetStream session, and waits while its queue is full.
    async fn enqueue(&mut self, request: Request) {
        if !self.jetstream.has_space_for(&request) {
            self.connection.end_batch().await;
        }
        self.jetstream.push(request).await;
    }

    /// Reports that a message was dropped.
    fn refuse(&mut self, subject: &[u8], reply: &[u8], failure: &Failure) {
        self.deny(format_args!("Publish to {}", quoted(subject)), failure);
        if failure.code == Code::InvalidArgument {
            self.report_no_responders(subject, reply);
        }
    }

    fn report_no_responders(&mut self, subject: &[u8], reply: &[u8]) {
        if !reply.is_empty() && self.options.no_responders {
            let (subject, reply) =
                (from_utf8(subject).unwrap_or(""), from_utf8(reply).unwrap_or(""));
            let headers = format!("NATS/1.0 503\r\nNats-Subject: {subject}\r\n\r\n");
            let headers = headers.as_bytes();
            let refusal = Message { subject: reply, reply: "", headers, payload: b"" };
            self.connection.respond(&self.subscriber, &refusal);
        }
    }

    /// Reports a refused operation, in the only error after which clients keep their connection.
    fn deny(&mut self, operation: fmt::Arguments<'_>, failure: &Failure) {
        let mut text = format!("Permissions Violation for {operation}");
        if failure.code != Code::PermissionDenied {
            text += &format!(": {:.TEXT_CHARS_MAX$}", failure.message);
        }
        self.send(&format!("-ERR '{text}'\r\n"));
    }

    fn deny_subscription(&mut self, pattern: &Pattern, queue: Option<&str>, failure: &Failure) {
        let pattern = quoted(pattern.as_str().as_bytes());
        let queue = queue.map(|it| format!(" using queue {}", quoted(it.as_bytes())));
        self.deny(format_args!("Subscription to {pattern}{}", queue.unwrap_or_default()), failure);
    }

    /// Ends the subscriptions that are no longer allowed.
    fn recheck(&mut self) {
        let protected = self.protected.borrow_and_update().clone();
        let mut refused = Vec::new();
        self.subscriptions.retain(|_, it| {
            let failure = if it.has_ended() { None } else { self.login.recheck(&protected, it) };
            failure.map(|failure| refused.push((it.clone(), failure))).is_none()
        });
        for (it, failure) in refused {
            it.end_after(0);
            self.connection.unsubscribe([it.id()]);
            self.deny_subscription(&it.interest.pattern, it.interest.queue.as_deref(), &failure);
        }
    }

    fn subscribe(&mut self, pattern: &[u8], queue: Option<&str>, name: &str) {
        self.remove_ended();
        if self.subscriptions.contains_key(name) {
            return self.done();
        }
        if self.subscriptions.len() >= SUBSCRIPTIONS_MAX {
            return self.send("-ERR 'maximum subscriptions exceeded'\r\n");
        }
        let pattern = from_utf8(pattern).ok().and_then(|text| Pattern::new(text).ok());
        let Some(pattern) = pattern else { return self.send("-ERR 'Invalid Subject'\r\n") };
        let protected = self.protected.borrow().clone();
        if let Err(failure) = self.login.check_subscribe(&protected, &pattern, queue) {
            return self.deny_subscription(&pattern, queue, &failure);
        }
        let (subscriber, queue) =
            (self.subscriber.clone(), self.login.queue_group(&pattern, queue));
        let added = self.connection.subscribe(pattern, queue.as_deref(), subscriber, name);
        let Ok(subscription) = added else {
            return self.send("-ERR 'maximum subscriptions exceeded'\r\n");
        };
        // It may be the deliver subject of a push consumer.
        self.subjects.lookups.add(subscription.interest.pattern.as_str());
        self.subscriptions.insert(name.into(), subscription);
        self.done();
    }

    /// Returns the subscription if it ends now.
    fn unsubscribe(&mut self, name: &str, messages_max: Option<u64>) -> Option<Arc<Subscription>> {
        let subscription = self.subscriptions.get(name);
        let has_ended = subscription.is_some_and(|it| it.end_after(messages_max.unwrap_or(0)));
        let ended = if has_ended { self.subscriptions.remove(name) } else { None };
        if let Some(subscription) = &ended {
            self.connection.unsubscribe([subscription.id()]);
        }
        self.done();
        ended
    }

    /// Removes subscriptions that ended after their last message, once they may be half of all.
    fn remove_ended(&mut self) {
        if self.subscriptions.len() > (self.remaining * 2 + 16).min(SUBSCRIPTIONS_MAX - 1) {
            self.subscriptions.retain(|_, subscription| !subscription.has_ended());
            self.remaining = self.subscriptions.len();
        }
    }

    /// Sends PONG once all peers know this client's subscriptions (SUBJECT-5).
    async fn pong(&mut self) {
        self.connection.confirm_subscriptions().await;
        self.send("PONG\r\n");
        self.takes_info = self.options.protocol >= 1;
    }
}

/// Pings the client, and returns when it stops responding.
async fn ping(client: &NatsClient, pings: &AtomicU32) {
    let mut interval = interval_at(tokio::time::Instant::now() + PING_INTERVAL, PING_INTERVAL);
    loop {
        interval.tick().await;
        if pings.fetch_add(1, Relaxed) == PINGS_MAX {
            return;
        }
        if client.outbox.append_always(|b| b.extend_from_slice(b"PING\r\n")) == Appended::First {
            client.outbox.flush();
        }
    }
}

/// Ends the open pull requests, also if an operator closes the connection, which drops its future.
struct EndPullsOnDrop<'a>(&'a Arc<Subjects>, &'a Arc<NatsClient>);

impl Drop for EndPullsOnDrop<'_> {
    fn drop(&mut self) {
        end_pulls(self.0, self.1);
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        // Dispatchers of JetStream hold subscriptions outside the table.
        self.subscriptions.values().for_each(|it| _ = it.end_after(0));
        let ids: Vec<_> = self.subscriptions.values().map(|s| s.id()).collect();
        self.connection.unsubscribe(ids);
    }
}
