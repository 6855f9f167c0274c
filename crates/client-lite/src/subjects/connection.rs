//! The connection for publish-subscribe that all clones of a client share.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

use atoll_base::{Code, Failure, Happened, Retry};
use atoll_client_connection::ids::random;
use atoll_client_connection::link::Connector as _;
use atoll_transport::limits::READS_DENIED;
use atoll_transport::status::from_status;
use atoll_transport::stub::v1::subjects_client::SubjectsClient;
use atoll_wire::v1 as pb;
use pb::subjects_request::Frame;
use pb::subjects_response::Frame as ResponseFrame;
use pb::{subjects_request as request, subjects_response as response};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout_at};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;

use super::mailbox::Mailbox;
use super::message::SubjectMessage;
use crate::rpc::call::Inner;

/// Capacity of the send queue. Publishers wait when it is full.
const FRAMES_QUEUED: usize = 1024;
/// Pause after a failed attempt to connect.
const PAUSE: Duration = Duration::from_millis(100);
/// The subscription to responses.
const INBOX: u64 = 1;

type Waiting<T> = oneshot::Sender<Result<T, Failure>>;

/// Publish-subscribe of one client. Nothing is connected before the first call.
pub(crate) struct SubjectConnection {
    shared: Arc<Shared>,
    task: OnceLock<JoinHandle<()>>,
}

struct Shared {
    inner: Arc<Inner>,
    /// Nodes to connect to first.
    addresses: Vec<String>,
    /// Prefix of this client's reply subjects.
    inbox: String,
    state: Mutex<State>,
    link: watch::Sender<LinkState>,
}

#[derive(Default)]
struct State {
    last_number: u64,
    subscriptions: BTreeMap<u64, Subscribed>,
    /// Pending requests, by reply subject.
    requests: BTreeMap<String, Waiting<SubjectMessage>>,
    flushes: BTreeMap<u64, Waiting<()>>,
    has_inbox: bool,
    /// The messages that were sent, without requests.
    published: u64,
    /// How many of them a flush has confirmed, or reported as possibly lost.
    reported: u64,
    /// The value of `published` when a connection last broke.
    published_at_break: u64,
    /// The first message that was refused since the last [`SubjectConnection::take_denial`].
    denial: Option<Failure>,
}

struct Subscribed {
    pattern: String,
    queue: String,
    mailbox: Arc<Mailbox>,
}

/// The state of the connection.
#[derive(Clone)]
enum LinkState {
    Down(Option<Failure>),
    Up(mpsc::Sender<pb::SubjectsRequest>),
}

impl Drop for SubjectConnection {
    fn drop(&mut self) {
        if let Some(task) = self.task.get() {
            task.abort();
        }
    }
}

impl SubjectConnection {
    pub(crate) fn new(inner: Arc<Inner>, addresses: Vec<String>) -> Self {
        let shared = Shared {
            inner,
            addresses,
            inbox: format!("_INBOX.{:016x}", random()),
            state: Mutex::new(State { last_number: INBOX, ..State::default() }),
            link: watch::Sender::new(LinkState::Down(None)),
        };
        Self { shared: Arc::new(shared), task: OnceLock::new() }
    }

    /// Sends a frame once there is a connection.
    async fn send(&self, frame: Frame, deadline: Instant) -> Result<(), Failure> {
        self.task.get_or_init(|| tokio::spawn(Arc::clone(&self.shared).run()));
        let mut link = self.shared.link.subscribe();
        let is_message =
            matches!(&frame, Frame::Publish(it) if !it.reply.starts_with(&self.shared.inbox));
        let request = pb::SubjectsRequest { frame: Some(frame) };
        let sent = async {
            loop {
                let up = link.wait_for(|link| matches!(link, LinkState::Up(_))).await;
                let Ok(LinkState::Up(frames)) = up.map(|link| link.clone()) else { return };
                if let Ok(permit) = frames.reserve().await {
                    // Under the lock, so that a break of this connection counts the message.
                    let mut state = self.shared.lock();
                    if matches!(&*self.shared.link.borrow(), LinkState::Up(it) if it.same_channel(&frames))
                    {
                        state.published += u64::from(is_message);
                        permit.send(request);
                        return;
                    }
                }
                let _ = link.changed().await;
            }
        };
        let Err(_) = timeout_at(deadline, sent).await else { return Ok(()) };
        let last = match &*self.shared.link.borrow() {
            LinkState::Down(failure) => failure.clone(),
            LinkState::Up(_) => None,
        };
        Err(last.unwrap_or_else(|| {
            Failure::new(Code::Unreachable, "no node accepted the message in time")
        }))
    }

    pub(super) async fn publish(
        &self,
        request: request::Publish,
        deadline: Instant,
    ) -> Result<(), Failure> {
        self.send(Frame::Publish(request), deadline).await
    }

    pub(super) async fn request(
        &self,
        mut request: request::Publish,
        deadline: Instant,
    ) -> Result<SubjectMessage, Failure> {
        let (sender, response) = oneshot::channel();
        let subject = request.subject.clone();
        let (reply, has_inbox) = self.begin_request(sender);
        request.reply.clone_from(&reply);
        let _open = OpenRequest { shared: &self.shared, reply };
        if !has_inbox {
            self.send(Frame::Subscribe(self.shared.inbox_request()), deadline).await?;
        }
        self.send(Frame::Publish(request), deadline).await?;
        match timeout_at(deadline, response).await {
            Ok(response) => response.unwrap_or_else(|_| Err(broken())),
            Err(_) => {
                let text = format!("no response from subject {subject} in time");
                Err(Failure::new(Code::DeadlineExceeded, text))
            }
        }
    }

    /// Registers a request. Returns its reply subject and whether the inbox is already subscribed.
    fn begin_request(&self, waiting: Waiting<SubjectMessage>) -> (String, bool) {
        let mut state = self.shared.lock();
        state.last_number += 1;
        let reply = format!("{}.{}", self.shared.inbox, state.last_number);
        state.requests.insert(reply.clone(), waiting);
        (reply, std::mem::replace(&mut state.has_inbox, true))
    }

    fn begin_flush(&self, waiting: Waiting<()>) -> u64 {
        let mut state = self.shared.lock();
        state.last_number += 1;
        let flush = state.last_number;
        state.flushes.insert(flush, waiting);
        flush
    }

    /// Registers a subscription locally; `subscribe` sends it.
    pub(super) fn add(&self, pattern: String, queue: String, mailbox: Arc<Mailbox>) -> u64 {
        let mut state = self.shared.lock();
        state.last_number += 1;
        let number = state.last_number;
        state.subscriptions.insert(number, Subscribed { pattern, queue, mailbox });
        number
    }

    pub(super) async fn subscribe(&self, number: u64, deadline: Instant) -> Result<(), Failure> {
        let request = self.shared.lock().subscriptions.get(&number).map(|s| s.request(number));
        let Some(request) = request else { return Ok(()) };
        loop {
            // The node ignores the duplicate if a reconnect has already resubscribed.
            self.send(Frame::Subscribe(request.clone()), deadline).await?;
            match self.flush(deadline).await {
                Err(failure) if failure.code == Code::Indeterminate => {}
                flushed => return flushed,
            }
        }
    }

    pub(super) fn take_denial(&self) -> Option<Failure> {
        self.shared.lock().denial.take()
    }

    pub(super) fn remove(&self, subscription: u64) {
        self.shared.lock().subscriptions.remove(&subscription);
        let frame = Frame::Unsubscribe(request::Unsubscribe { subscription });
        if let LinkState::Up(frames) = &*self.shared.link.borrow() {
            // If the queue is full, the node keeps sending and the client drops the messages.
            let _ = frames.try_send(pb::SubjectsRequest { frame: Some(frame) });
        }
    }

    /// As `flush`, and fails once for messages that were sent on a connection that broke.
    pub(super) async fn flush_messages(&self, deadline: Instant) -> Result<(), Failure> {
        let State { published, reported, .. } = *self.shared.lock();
        self.flush(deadline).await?;
        let mut state = self.shared.lock();
        state.reported = state.reported.max(published);
        let uncertain = state.published_at_break.min(published).saturating_sub(reported);
        if uncertain == 0 {
            return Ok(());
        }
        let text = format!("the connection broke, and up to {uncertain} messages may be lost");
        let lost = Failure::new(Code::Indeterminate, text).with_happened(Happened::Maybe);
        Err(state.denial.take().unwrap_or(lost))
    }

    async fn flush(&self, deadline: Instant) -> Result<(), Failure> {
        let (sender, flushed) = oneshot::channel();
        let flush = self.begin_flush(sender);
        let result = async {
            self.send(Frame::Flush(request::Flush { flush }), deadline).await?;
            match timeout_at(deadline, flushed).await {
                Ok(flushed) => flushed.unwrap_or_else(|_| Err(broken())),
                Err(_) => {
                    Err(Failure::new(Code::DeadlineExceeded, "the node did not respond in time"))
                }
            }
        };
        let result = result.await;
        self.shared.lock().flushes.remove(&flush);
        result
    }
}

/// Unregisters a request when its caller stops waiting.
struct OpenRequest<'a> {
    shared: &'a Shared,
    reply: String,
}

impl Drop for OpenRequest<'_> {
    fn drop(&mut self) {
        self.shared.lock().requests.remove(&self.reply);
    }
}

fn broken() -> Failure {
    Failure::new(Code::Indeterminate, "the connection broke before the response")
        .with_happened(Happened::Maybe)
}

impl Subscribed {
    fn request(&self, subscription: u64) -> request::Subscribe {
        let (pattern, queue) = (self.pattern.clone(), self.queue.clone());
        request::Subscribe { subscription, pattern, queue }
    }
}

impl Shared {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn inbox_request(&self) -> request::Subscribe {
        let pattern = format!("{}.*", self.inbox);
        request::Subscribe { subscription: INBOX, pattern, queue: String::new() }
    }

    /// The subscriptions to restore on a new connection.
    fn subscriptions(&self) -> Vec<request::Subscribe> {
        let state = self.lock();
        let inbox = state.has_inbox.then(|| self.inbox_request());
        let all = state.subscriptions.iter().map(|(number, s)| s.request(*number));
        inbox.into_iter().chain(all).collect()
    }

    fn on_frame(&self, received: ResponseFrame) {
        let mut state = self.lock();
        match received {
            // This client asks for none.
            ResponseFrame::Heartbeat(_) => {}
            ResponseFrame::Message(message) => {
                let (number, message) = decode(message);
                if number == INBOX {
                    if let Some(waiting) = state.requests.remove(&message.subject) {
                        let _ = waiting.send(Ok(message));
                    }
                } else if let Some(subscription) = state.subscriptions.get(&number) {
                    subscription.mailbox.deliver(message);
                }
            }
            ResponseFrame::Lost(response::Lost { subscription, count }) => {
                if let Some(subscription) = state.subscriptions.get(&subscription) {
                    subscription.mailbox.lost(count);
                }
            }
            ResponseFrame::Flushed(response::Flushed { flush }) => {
                if let Some(waiting) = state.flushes.remove(&flush) {
                    let _ = waiting.send(Ok(()));
                }
            }
            ResponseFrame::NoResponders(response::NoResponders { reply, subject }) => {
                if let Some(waiting) = state.requests.remove(&reply) {
                    let text = format!("no responders for subject {subject}");
                    let _ = waiting.send(Err(Failure::new(Code::NotFound, text)));
                }
            }
            ResponseFrame::Denied(response::Denied { subscription, reply, reason, overloaded }) => {
                let code = if overloaded { Code::Overloaded } else { Code::PermissionDenied };
                let failure = Failure::new(code, reason);
                if let Some(ended) = state.subscriptions.remove(&subscription) {
                    ended.mailbox.end(failure);
                } else if let Some(waiting) = state.requests.remove(&reply) {
                    let _ = waiting.send(Err(failure));
                } else if subscription == 0 && !reply.starts_with(&self.inbox) {
                    state.denial.get_or_insert(failure);
                }
            }
        }
    }

    /// The connection ended: requests and flushes fail.
    fn disconnected(&self, failure: Failure) {
        // Other nodes may support publish-subscribe even if this one does not.
        let is_final = failure.retry == Retry::Never && failure.code != Code::Unsupported;
        let was_up = matches!(&*self.link.borrow(), LinkState::Up(_));
        let mut state = self.lock();
        (state.requests, state.flushes) = Default::default();
        for subscription in state.subscriptions.values() {
            match is_final {
                true => subscription.mailbox.end(failure.clone()),
                false if was_up => subscription.mailbox.lost(None),
                false => {}
            }
        }
        state.published_at_break = state.published;
        self.link.send_replace(LinkState::Down(Some(failure)));
    }
}

fn decode(message: response::Message) -> (u64, SubjectMessage) {
    let response::Message { subscription, subject, reply, headers, payload } = message;
    let headers = headers.into_iter().map(|header| (header.name, header.value)).collect();
    (subscription, SubjectMessage { subject, reply, headers, payload })
}

/// The task that keeps a connection to some node.
impl Shared {
    async fn run(self: Arc<Self>) {
        loop {
            for address in self.nodes() {
                let failure = match self.connect(&address).await {
                    Ok(responses) => self.receive_all(responses).await,
                    Err(failure) => failure,
                };
                tracing::debug!(address, %failure, "no connection for publish-subscribe");
                self.disconnected(failure);
            }
            sleep(PAUSE).await;
        }
    }

    /// Node addresses, the configured seeds first.
    fn nodes(&self) -> Vec<String> {
        let mut nodes = self.addresses.clone();
        let map = self.inner.map.load();
        let others = map.catalog.reachable_nodes().map(|node| node.client_address.clone());
        nodes.extend(others.filter(|address| !self.addresses.contains(address)));
        nodes
    }

    async fn connect(&self, address: &str) -> Result<Streaming<pb::SubjectsResponse>, Failure> {
        let channel = self.inner.links.channel(address).await?;
        let (client, credentials) =
            (SubjectsClient::new(channel.clone()), self.inner.links.credentials());
        let call = credentials.call(&channel, |token| async {
            let (frames, receiver) = mpsc::channel(FRAMES_QUEUED);
            let mut request = token.request(ReceiverStream::new(receiver));
            request.metadata_mut().insert(READS_DENIED, 1_u16.into());
            let opened = client.clone().open(request).await?;
            Ok((frames, opened.into_inner()))
        });
        let (frames, responses) = call.await?;
        for request in self.subscriptions() {
            let frame = Some(Frame::Subscribe(request));
            frames.send(pb::SubjectsRequest { frame }).await.map_err(|_| broken())?;
        }
        self.link.send_replace(LinkState::Up(frames));
        Ok(responses)
    }

    async fn receive_all(&self, mut responses: Streaming<pb::SubjectsResponse>) -> Failure {
        loop {
            match responses.message().await {
                Ok(Some(received)) => received.frame.into_iter().for_each(|a| self.on_frame(a)),
                Ok(None) => return broken(),
                // The next connection logs in again.
                Err(status) if status.code() == tonic::Code::Unauthenticated => return broken(),
                Err(status) => return from_status(&status),
            }
        }
    }
}
