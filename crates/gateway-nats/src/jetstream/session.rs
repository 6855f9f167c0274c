//! Serves the JetStream requests of one connection, in their order (JETSTREAM-2).

use std::collections::BTreeMap;
use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;

use atoll_client::Stream;
use atoll_client::pull::{VERDICTS_MAX, Verdict};
use atoll_gateway::access::{Login, Stage};
use atoll_runtime::diagnostics::{self, Api, ObservedCall, Record, Scope};
use atoll_runtime::mutex::lock;
use bytes::Bytes;
use serde_json::{Value, json};
use tokio::time::{Instant, timeout};

use super::super::client::NatsClient;
use super::super::open_pulls::OpenPull;
use super::ack::Ack;
use super::call::ApiCall;
use super::consumer::Consumer;
use super::consumers::{self, CreateSubject};
use super::description::{ACK_RIGHT, AccountCall, CallDescription, Handler, OTHER, StreamCall};
use super::dispatcher::Input;
use super::dispatchers::Dispatchers;
use super::error::{ApiError, ApiResult};
use super::inbox::{Inbox, deny};
use super::queue::{PULL_PREFIX, Request, Requests};
use super::receiver::{PullRequest, Receiver};
use super::streams::AccountTotals;
use super::{direct_get, messages, streams};

/// How long the advisory of a termination may hold up the other requests of its connection.
const ADVISORY_TIMEOUT: Duration = Duration::from_secs(2);
/// Push consumers that a session remembers.
const PUSHING_MAX: usize = 1000;
/// A call that has waited so long is refused: its client has given up.
const QUEUE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a call may search a stream.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(15);
/// How long an ordered consumer outlives its subscription. Some clients delete it themselves, and
/// report an error if it is gone.
const UNSUBSCRIBED_IDLE_MS: u64 = 2000;
/// How long it outlives the connection. The client may come back.
const DISCONNECTED_IDLE_MS: u64 = 30_000;

pub(crate) struct Session {
    node: Arc<Dispatchers>,
    client: Arc<NatsClient>,
    /// The push consumers that this client created, by deliver subject, and whether they are ordered.
    pushing: BTreeMap<String, (Consumer, bool)>,
    /// As of the last call for the account's info.
    totals: Option<AccountTotals>,
}

/// A request without its body.
#[derive(Clone, Copy)]
struct Envelope<'a> {
    subject: &'a str,
    reply: &'a str,
    arrived_at: Instant,
    pull: Option<&'a Arc<OpenPull>>,
}

/// Consecutive acknowledgements, by account, stream and consumer.
type Acks<'a> = BTreeMap<(&'a str, &'a str, &'a str), Vec<(Envelope<'a>, Ack<'a>)>>;

impl Session {
    pub(crate) fn new(node: Arc<Dispatchers>, client: Arc<NatsClient>) -> Self {
        Self { node, client, pushing: BTreeMap::new(), totals: None }
    }

    /// Serves requests until the connection has ended and none is left.
    pub(crate) async fn run(mut self, mut requests: Requests) {
        let mut batch = Vec::new();
        while requests.recv_many(&mut batch, VERDICTS_MAX).await > 0 {
            // Boxed, so that a connection that does not use JetStream stays small.
            Box::pin(self.serve(batch.iter().map(|(request, _)| request).collect())).await;
            batch.clear();
        }
        let expire = async {
            for (consumer, _) in self.pushing.values().filter(|(_, is_ordered)| *is_ordered) {
                expire_soon(consumer, DISCONNECTED_IDLE_MS).await;
            }
        };
        let _ = Box::pin(timeout(QUEUE_TIMEOUT, expire)).await;
    }

    async fn serve(&mut self, requests: Vec<&Request>) {
        let login = lock(&self.client.login).clone();
        // If this times out, each check of rights fails.
        let _ = login.await_stage(Stage::Confirmed).await;
        let mut acks = Acks::new();
        for request in requests {
            match request {
                Request::Call { subject, reply, body, arrived_at, pull } => {
                    let envelope =
                        Envelope { subject, reply, arrived_at: *arrived_at, pull: pull.as_ref() };
                    if let Some(ack) = Ack::parse(subject, body) {
                        let consumer = (ack.account, ack.stream, ack.consumer);
                        acks.entry(consumer).or_default().push((envelope, ack));
                        continue;
                    }
                    if !may_overtake(subject, body, &acks) {
                        self.settle(std::mem::take(&mut acks)).await;
                    }
                    let (description, arguments) = CallDescription::find(subject).unzip();
                    let arguments = arguments.unwrap_or_default();
                    let served = self.on_call_in_time(envelope, description, &arguments, body);
                    recorded(&login, envelope, description, served).await;
                    self.client.outbox.flush();
                }
                // Faster than the node's lookup, which also needs a response of every shard.
                Request::Subscribed(pattern) => {
                    if let Some((consumer, _)) = self.pushing.get(pattern.as_str()) {
                        self.node.bind(consumer, Some(&login.requester()));
                    }
                }
                Request::Unsubscribed(pattern) => {
                    if let Some((consumer, true)) = self.pushing.remove(pattern.as_str()) {
                        expire_soon(&consumer, UNSUBSCRIBED_IDLE_MS).await;
                    }
                }
            }
        }
        self.settle(acks).await;
    }

    async fn on_call_in_time(
        &mut self,
        envelope: Envelope<'_>,
        description: Option<&CallDescription>,
        arguments: &[&str],
        body: &[u8],
    ) {
        let served = self.on_call(envelope, description, arguments, body);
        if !description.is_some_and(|it| it.is_search) {
            served.await;
        } else if timeout(SEARCH_TIMEOUT, served).await.is_err() {
            self.refuse(envelope, 503);
        }
    }

    /// Responds with a status, which also ends the request if it is a pull.
    fn refuse(&self, envelope: Envelope<'_>, status: impl Display) {
        let send = || _ = self.inbox(envelope).inspect(|it| it.status(status));
        match envelope.pull {
            Some(open) => open.end(send),
            None => send(),
        }
    }

    fn inbox(&self, envelope: Envelope<'_>) -> Option<Inbox> {
        Inbox::of_reply(&self.node.ctx.subjects, &self.client, envelope.reply)
    }

    /// Settles with one command per consumer, and confirms each acknowledgement that asks for it.
    async fn settle(&self, acks: Acks<'_>) {
        for ((account, stream, name), acks) in acks {
            let (login, keyspace) = (lock(&self.client.login).clone(), Ack::keyspace_of(account));
            let settled = async {
                let stream = self.node.streams.open_in(&login, &keyspace, stream, ACK_RIGHT)?;
                let consumer = Consumer::new(stream, name);
                let all = Vec::from_iter(acks.iter().map(|(_, it)| it));
                let verdicts = |acks: Vec<&Ack<'_>>| {
                    acks.iter().map(|it| (it.offset, it.verdict, it.time)).collect()
                };
                let (terminated, others) =
                    all.iter().copied().partition::<Vec<_>, _>(|it| it.verdict == Verdict::Term);
                if !others.is_empty() {
                    consumer.settle_dated(verdicts(others)).await?;
                }
                let mut refused = None;
                if !terminated.is_empty() {
                    let reported = async {
                        let current = consumer.without_stale(terminated).await?;
                        self.node
                            .advisories
                            .report_terminated(&consumer, &current)
                            .await
                            .map(|()| current)
                    };
                    // Without its advisory a termination has no effect (JETSTREAM-6).
                    let is_settled = match timeout(ADVISORY_TIMEOUT, reported).await {
                        Ok(Ok(current)) => consumer.settle_dated(verdicts(current)).await.is_ok(),
                        _ => false,
                    };
                    refused = (!is_settled).then_some(Verdict::Term);
                }
                if all.iter().any(|it| matches!(it.verdict, Verdict::Nak { .. })) {
                    self.node.check_used_up(&consumer);
                }
                Ok::<_, ApiError>((consumer, refused))
            };
            let (first, _) = acks[0];
            let description = CallDescription::find(first.subject).map(|(found, _)| found);
            let settled = recorded(&login, first, description, settled).await;
            for (envelope, ack) in &acks {
                match (&settled, self.inbox(*envelope), ack.next) {
                    (Ok((_, refused)), ..) if Some(ack.verdict) == *refused => {
                        self.refuse(*envelope, 503);
                    }
                    (Ok((consumer, _)), Some(inbox), Some(next)) => {
                        self.pull(consumer, inbox, *envelope, next).await;
                    }
                    (Ok(_), Some(inbox), None) => inbox.respond(b"", b""),
                    (Ok(_), None, _) => {}
                    (Err(error), ..) => {
                        self.report_denial(*envelope, error);
                        // Clients take any other response for a confirmation.
                        self.refuse(*envelope, 503);
                    }
                }
            }
            self.client.outbox.flush();
        }
    }

    async fn pull(&self, consumer: &Consumer, inbox: Inbox, envelope: Envelope<'_>, body: &[u8]) {
        let Some(open) = envelope.pull else { return };
        let request = match PullRequest::parse(body) {
            Ok(request) => request,
            Err(status) => return open.end(|| inbox.status(status)),
        };
        let user = lock(&self.client.login).requester();
        match (self.node.admit_pull(&user, open), self.node.start(consumer, Some(&user))) {
            (Some(permit), Some(dispatcher)) => {
                let pull = Box::new(Receiver::pull(inbox, request, envelope.arrived_at, permit));
                let _ = dispatcher.send(Input::Pull(pull)).await;
            }
            _ => open.end(|| inbox.status("409 Exceeded MaxWaiting")),
        }
    }

    /// Checks the right that the description of a call names, and passes the call to its handler.
    async fn on_call(
        &mut self,
        envelope: Envelope<'_>,
        description: Option<&CallDescription>,
        arguments: &[&str],
        body: &[u8],
    ) {
        let node = self.node.clone();
        let is_late = envelope.arrived_at.elapsed() > QUEUE_TIMEOUT;
        let login = lock(&self.client.login).clone();
        let call = ApiCall { node: &node, login, body };
        let response = description.and_then(|it| it.response);
        let served = match (description.map(|it| it.handler), arguments) {
            (Some(Handler::FlowControl), &[stream, consumer, position]) => {
                let Ok(keyspace) = call.login.jetstream_keyspace() else { return };
                let name = |text: &str| Bytes::copy_from_slice(text.as_bytes());
                let consumer = ((keyspace, name(stream)), name(consumer));
                let input = Input::Flow(self.client.clone(), position.parse().unwrap_or(0));
                return node.notify(&consumer, input).await;
            }
            // An acknowledgement or a flow control response gets here only if it is malformed.
            _ if is_late || !envelope.subject.starts_with("$JS.API.") => {
                return self.refuse(envelope, 503);
            }
            (Some(Handler::Account(kind)), _) => self.on_account_call(&call, kind).await.map(Some),
            (Some(Handler::Stream(right, kind)), &[stream, ref rest @ ..]) => {
                match node.streams.open(&call.login, stream, right) {
                    Ok(stream) => self.on_stream_call(&call, envelope, kind, stream, rest).await,
                    Err(error) => Err(error),
                }
            }
            _ => {
                let error = ApiError::bad_request(format!("{} is not supported", envelope.subject));
                return self.respond(envelope, "error", Err(error));
            }
        };
        match (served.transpose(), response) {
            (Some(result), Some(kind)) => self.respond(envelope, kind, result),
            (Some(Err(error)), None) => self.refuse_with_status(envelope, &error),
            (Some(Ok(_)) | None, _) => {}
        }
    }

    async fn on_account_call(&mut self, call: &ApiCall<'_>, kind: AccountCall) -> ApiResult {
        let readable = call.node.streams.readable(&call.login).await?;
        match kind {
            AccountCall::Info => streams::account_info(call, readable, &mut self.totals).await,
            AccountCall::StreamNames => streams::names(call, readable).await,
            AccountCall::StreamList => streams::list(call, readable).await,
        }
    }

    /// Returns the response in JSON, unless the call has responded itself. `rest` are the arguments
    /// after the stream's name.
    async fn on_stream_call(
        &mut self,
        call: &ApiCall<'_>,
        envelope: Envelope<'_>,
        kind: StreamCall,
        stream: Stream,
        rest: &[&str],
    ) -> ApiResult<Option<Value>> {
        let (consumer, filter) = rest.split_first().unwrap_or((&"", &[]));
        let response = match kind {
            StreamCall::Create => streams::create(call, stream).await,
            StreamCall::Update => streams::update(call, stream).await,
            StreamCall::Info => streams::info(call, stream).await,
            StreamCall::Delete => streams::delete(call, stream).await,
            StreamCall::Purge => messages::purge(call, stream).await,
            StreamCall::GetMessage => messages::get(call, stream).await,
            StreamCall::DeleteMessage => messages::delete(call, stream).await,
            StreamCall::ConsumerNames => consumers::names(call, stream).await,
            StreamCall::ConsumerList => consumers::list(call, stream).await,
            StreamCall::ConsumerInfo => {
                consumers::info(call, Consumer::new(stream, consumer)).await
            }
            StreamCall::PauseConsumer => {
                super::pause::call(call, Consumer::new(stream, consumer)).await
            }
            StreamCall::DeleteConsumer => consumers::delete(Consumer::new(stream, consumer)).await,
            StreamCall::CreateConsumer | StreamCall::CreateDurableConsumer => {
                let is_durable = matches!(kind, StreamCall::CreateDurableConsumer);
                let filter = filter.join(".");
                let subject = CreateSubject { consumer, filter: &filter, is_durable };
                self.create_consumer(call, envelope, stream, subject).await?;
                return Ok(None);
            }
            StreamCall::GetDirectly => {
                if let Some(inbox) = self.inbox(envelope) {
                    direct_get::respond(call, stream, &rest.join("."), &inbox).await?;
                }
                return Ok(None);
            }
            StreamCall::Pull => {
                if let Some(inbox) = self.inbox(envelope) {
                    let consumer = Consumer::new(stream, consumer);
                    self.pull(&consumer, inbox, envelope, call.body).await;
                }
                return Ok(None);
            }
        };
        response.map(Some)
    }

    /// Responds before the first delivery.
    async fn create_consumer(
        &mut self,
        call: &ApiCall<'_>,
        envelope: Envelope<'_>,
        stream: Stream,
        subject: CreateSubject<'_>,
    ) -> ApiResult<()> {
        let (consumer, config, info) = consumers::create(call, stream, subject).await?;
        self.respond(envelope, "consumer_create", Ok(info));
        if config.is_push() {
            consumers::start_pushing(call, &consumer, &config);
            if self.pushing.len() >= PUSHING_MAX {
                self.pushing.pop_first();
            }
            self.pushing.insert(config.deliver_subject.clone(), (consumer, config.is_ordered()));
        }
        Ok(())
    }

    fn respond(&self, envelope: Envelope<'_>, kind: &str, result: ApiResult) {
        let mut response = result.unwrap_or_else(|error| {
            self.report_denial(envelope, &error);
            json!({ "error": error })
        });
        response["type"] = format!("io.nats.jetstream.api.v1.{kind}_response").into();
        if let Some(inbox) = self.inbox(envelope) {
            inbox.respond(b"", response.to_string().as_bytes());
        }
    }

    /// Refuses a request whose response is a message, not JSON.
    fn refuse_with_status(&self, envelope: Envelope<'_>, error: &ApiError) {
        if self.inbox(envelope).is_none() {
            return;
        }
        self.report_denial(envelope, error);
        match error.code {
            // No responders: nats-server subscribes only for what exists.
            ApiError::NOT_FOUND | 503 => self.refuse(envelope, 503),
            code => self.refuse(envelope, format!("{code} {}", error.description.escape_debug())),
        }
    }

    /// Reports a lack of rights as for any other subject.
    fn report_denial(&self, envelope: Envelope<'_>, error: &ApiError) {
        if error.code == ApiError::DENIED {
            deny(&self.client, "Publish", envelope.subject);
        }
    }
}

/// Runs and records a call. Acknowledgements that are settled together are one call.
async fn recorded<T>(
    login: &Login,
    envelope: Envelope<'_>,
    description: Option<&CallDescription>,
    call: impl Future<Output = T>,
) -> T {
    let name = description.map_or(OTHER, |it| it.name);
    let kind = diagnostics::RequestKind { api: Api::Nats, name, waits: false };
    let record = Record::new(login.requester(), kind, envelope.arrived_at.into_std());
    ObservedCall::new(record, Scope::WholeCall).run(call, |_, of_shard| of_shard).await
}

/// Whether a call need not wait for the commit of the acknowledgements before it: a pull request
/// that waits long enough also gets those for which they make room.
fn may_overtake(subject: &str, body: &[u8], acks: &Acks<'_>) -> bool {
    subject.starts_with(PULL_PREFIX)
        && acks.len() <= 1
        && acks.values().flatten().all(|(_, it)| it.verdict == Verdict::Ack && it.next.is_none())
        && PullRequest::parse(body).is_ok_and(|it| it.waits_long())
}

async fn expire_soon(consumer: &Consumer, idle_ms: u64) {
    if let Err(failure) = consumers::expire_soon(consumer, idle_ms).await {
        tracing::debug!(%failure, "an ordered consumer is left to expire");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_long_pull_overtakes_and_only_plain_acks() {
        let overtakes = |call: &str, body: &str, verdict: &'static str| {
            let subject = "$JS.ACK.S.c.1.7.2.3.0";
            let envelope = Envelope { subject, reply: "", arrived_at: Instant::now(), pull: None };
            let ack = Ack::parse(subject, verdict.as_bytes()).unwrap();
            let acks = Acks::from([(("default", "S", "c"), vec![(envelope, ack)])]);
            may_overtake(call, body.as_bytes(), &acks)
        };
        let pull = "$JS.API.CONSUMER.MSG.NEXT.S.c";
        assert!(overtakes(pull, r#"{"batch":5,"expires":5000000000}"#, "+ACK"));
        assert!(!overtakes(pull, r#"{"batch":5,"expires":1000000}"#, "+ACK"));
        assert!(!overtakes(pull, r#"{"batch":5,"no_wait":true}"#, "+ACK"));
        assert!(!overtakes(pull, "5", "-NAK"));
        assert!(!overtakes(pull, "5", "+NXT"));
        assert!(!overtakes("$JS.API.CONSUMER.INFO.S.c", "", "+ACK"));
    }
}
