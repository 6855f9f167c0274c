//! Publish-subscribe over gRPC.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use atoll_base::{Code, Failure};
use atoll_cluster::auth::{ProtectedSubjects, Protection};
use atoll_cluster::subjects::{
    Backlog, Headers, MESSAGE_BYTES_MAX, Message, Pattern, Received, check_subject,
};
use atoll_gateway::access::Login;
use atoll_gateway::access::grpc::login_of;
use atoll_gateway::streaming::{heartbeat_interval, unless_silent};
use atoll_runtime::diagnostics::Api;
use atoll_runtime::driver::{NodeContext, SubjectConnection, Subscriber, Subscription};
use atoll_runtime::mutex::lock;
use atoll_runtime::shares::Held;
use atoll_runtime::spawn::{OnPanic, Scope, spawn};
use atoll_transport::limits::READS_DENIED;
use atoll_transport::outbox::{Appended, Buffered, Fill};
use atoll_transport::status::to_status;
use atoll_transport::stub::v1::subjects_server;
use atoll_wire::v1 as pb;
use bytes::Bytes;
use pb::subjects_request::Frame;
use pb::subjects_response::Frame as Answer;
use pb::{subjects_request as request, subjects_response as response};
use prost::Message as _;
use tokio::sync::watch;
use tokio::task::AbortHandle;
use tokio_stream::Stream;
use tonic::{Request, Response, Status, Streaming};

use super::Services;

/// Subscriptions of one stream.
const SUBSCRIPTIONS_MAX: usize = 100_000;
/// The backlog's id for frames that belong to no subscription. Clients may not use it.
const STREAM: u64 = 0;
/// Bytes counted per frame, in addition to its message.
const FRAME_BYTES: usize = 64;
/// The metadata of a client for which a message of the stream costs much more than a frame.
const BATCHES: &str = "atoll-batches";
/// The frames of a batch are executed without a pause for other tasks, so its size has a limit.
const REQUEST_BATCH_BYTES_MAX: usize = 256 << 10;
/// A batch of responses ends with the frame that brings it to this size. It has left the backlog,
/// and so counts against no limit.
const RESPONSE_BATCH_BYTES: usize = 16 << 10;

impl subjects_server::Subjects for Services {
    type OpenStream = Responses;

    async fn open(
        &self,
        request: Request<Streaming<pb::SubjectsRequest>>,
    ) -> Result<Response<Responses>, Status> {
        let (login, all) = (login_of(&request)?, self.ctx.subjects.buffered().clone());
        let requester = login.requester();
        let mut state = State::default();
        all.assign(&mut state.held, requester.user_with_share());
        let subscriber =
            Arc::new(GrpcSubscriber { login: login.clone(), all, state: Mutex::new(state) });
        let mut connection = SubjectConnection::new(self.ctx.subjects.clone());
        connection.set_requester(requester, Api::Grpc);
        let reader = Reader {
            login,
            protected: self.ctx.subjects.protected(),
            ctx: self.ctx.clone(),
            connection,
            subscriber: subscriber.clone(),
            subscriptions: std::collections::BTreeMap::new(),
            heartbeats: watch::Sender::new(None),
            reads_denied: request.metadata().contains_key(READS_DENIED),
        };
        let sends_batches = request.metadata().contains_key(BATCHES);
        let reader = spawn(Scope::Isolated, reader.run(request.into_inner(), self.stop.clone()));
        Ok(Response::new(Responses { subscriber, reader: reader.abort_handle(), sends_batches }))
    }
}

/// The send queue of one stream.
struct GrpcSubscriber {
    login: Login,
    all: Arc<Buffered>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    backlog: Backlog<Answer>,
    held: Held,
    /// How the stream ends.
    end: Option<Result<(), Status>>,
    is_flush_due: bool,
    reader: Option<Waker>,
}

impl GrpcSubscriber {
    /// Queues a response to a frame.
    fn answer(&self, answer: Answer) -> Result<(), Failure> {
        let (mut state, bytes) = (lock(&self.state), FRAME_BYTES + answer.encoded_len());
        if !self.all.fits(&state.held, state.backlog.bytes(), bytes) {
            let text = "too many responses wait: the client does not read them";
            return Err(Failure::new(Code::Overloaded, text));
        }
        state.backlog.push(STREAM, bytes, answer);
        state.wake();
        Ok(())
    }

    /// Queues a heartbeat at each interval, unless other responses wait.
    async fn send_heartbeats(&self, mut intervals: watch::Receiver<Option<Duration>>) -> ! {
        loop {
            let interval = *intervals.borrow_and_update();
            let is_due = unless_silent(interval, intervals.changed()).await.is_none();
            if is_due && lock(&self.state).backlog.bytes() == 0 {
                // A node whose buffers are full sends none.
                let _ = self.answer(Answer::Heartbeat(response::Heartbeat {}));
            }
        }
    }

    fn change(&self, change: impl FnOnce(&mut State)) {
        let mut state = lock(&self.state);
        change(&mut state);
        state.wake();
    }

    fn poll_next(
        &self,
        cx: &Context<'_>,
        take: fn(&mut State) -> Option<pb::SubjectsResponse>,
    ) -> Poll<Option<Result<pb::SubjectsResponse, Status>>> {
        let mut state = lock(&self.state);
        if let Some(response) = take(&mut state) {
            let bytes = state.backlog.bytes();
            self.all.hold(&mut state.held, bytes);
            return Poll::Ready(Some(Ok(response)));
        }
        match state.end.take() {
            Some(Ok(())) => Poll::Ready(None),
            Some(Err(status)) => {
                state.end = Some(Ok(()));
                Poll::Ready(Some(Err(status)))
            }
            None => {
                state.reader = Some(cx.waker().clone());
                Poll::Pending
            }
        }
    }
}

impl State {
    fn take_frame(&mut self) -> Option<pb::SubjectsResponse> {
        let (subscription, received) = self.backlog.pop()?;
        let frame = match received {
            Received::Message(frame) => frame,
            Received::Lost(count) => Answer::Lost(response::Lost { subscription, count }),
        };
        Some(pb::SubjectsResponse { frame: Some(frame), batch: Bytes::new() })
    }

    fn take_batch(&mut self) -> Option<pb::SubjectsResponse> {
        let mut batch = Vec::new();
        while batch.len() < RESPONSE_BATCH_BYTES
            && let Some(response) = self.take_frame()
        {
            response.encode_length_delimited(&mut batch).expect("a vector has room");
        }
        (!batch.is_empty()).then(|| pb::SubjectsResponse { frame: None, batch: batch.into() })
    }

    fn wake(&mut self) {
        if let Some(reader) = self.reader.take() {
            reader.wake();
        }
    }
}

impl Subscriber for GrpcSubscriber {
    fn deliver(&self, name: &str, message: &Message<'_>) -> Appended {
        let Ok(subscription) = name.parse() else { return Appended::Closed };
        let bytes = message.size() + message.subject.len() + message.reply.len() + FRAME_BYTES;
        let mut state = lock(&self.state);
        if !self.all.fits(&state.held, state.backlog.bytes(), bytes) {
            return Appended::Full;
        }
        let headers = Headers::decode(message.headers).unwrap_or_default();
        let header = |(name, value): (&str, &str)| pb::SubjectHeader {
            name: name.to_owned(),
            value: value.to_owned(),
        };
        let message = response::Message {
            subscription,
            subject: message.subject.to_owned(),
            reply: message.reply.to_owned(),
            headers: headers.iter().map(header).collect(),
            payload: Bytes::copy_from_slice(message.payload),
        };
        state.backlog.push(subscription, bytes, Answer::Message(message));
        match std::mem::replace(&mut state.is_flush_due, true) {
            true => Appended::Behind,
            false => Appended::First,
        }
    }

    fn may_receive(&self, protection: &Protection, pattern: &Pattern) -> bool {
        self.login.may_receive(protection, pattern)
    }

    fn flush(&self) -> Fill {
        let mut state = lock(&self.state);
        state.is_flush_due = false;
        let bytes = state.backlog.bytes();
        self.all.hold(&mut state.held, bytes);
        state.wake();
        self.all.fill(&state.held, bytes)
    }

    fn lost(&self, name: &str, count: Option<u64>) {
        if let Ok(subscription) = name.parse() {
            self.change(|state| state.backlog.lose(subscription, count));
        }
    }
}

/// The response stream. Dropping it ends the client's subscriptions.
pub struct Responses {
    subscriber: Arc<GrpcSubscriber>,
    reader: AbortHandle,
    sends_batches: bool,
}

impl Stream for Responses {
    type Item = Result<pb::SubjectsResponse, Status>;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let take = if self.sends_batches { State::take_batch } else { State::take_frame };
        self.subscriber.poll_next(cx, take)
    }
}

impl Drop for Responses {
    fn drop(&mut self) {
        self.reader.abort();
        let mut state = lock(&self.subscriber.state);
        state.backlog = Backlog::default();
        self.subscriber.all.hold(&mut state.held, 0);
    }
}

/// Executes the frames of one stream.
struct Reader {
    login: Login,
    protected: watch::Receiver<Arc<ProtectedSubjects>>,
    ctx: Arc<NodeContext>,
    connection: SubjectConnection,
    subscriber: Arc<GrpcSubscriber>,
    subscriptions: std::collections::BTreeMap<u64, Arc<Subscription>>,
    /// The interval that the client has asked for.
    heartbeats: watch::Sender<Option<Duration>>,
    reads_denied: bool,
}

impl Reader {
    async fn run(
        mut self,
        mut requests: Streaming<pb::SubjectsRequest>,
        stop: watch::Receiver<bool>,
    ) {
        let subscriber = self.subscriber.clone();
        let panicked = || Err(Status::internal("the call panicked; see the node's log"));
        let _guard = OnPanic(|| subscriber.change(|state| state.end = Some(panicked())));
        let subjects = self.ctx.subjects.clone();
        let heartbeats = subscriber.send_heartbeats(self.heartbeats.subscribe());
        let end = tokio::select! {
            never = heartbeats => match never {},
            end = self.take_all(&mut requests) => end,
            () = subjects.cut_off() => {
                let text = format!("node {} reaches no other node, connect to one", self.ctx.node);
                Err(to_status(&Failure::new(Code::Unreachable, text)))
            }
            () = atoll_gateway::deadline::stopped(stop) => {
                let text = format!("node {} is stopping, connect to another one", self.ctx.node);
                Err(to_status(&Failure::new(Code::ShuttingDown, text)))
            }
        };
        self.subscriber.change(|state| state.end = Some(end));
    }

    async fn take_all(
        &mut self,
        requests: &mut Streaming<pb::SubjectsRequest>,
    ) -> Result<(), Status> {
        // The rest of a batch, whose frames are executed as if each had come alone.
        let mut batch = Bytes::new();
        loop {
            if self.protected.has_changed().unwrap_or(false) {
                self.recheck().map_err(|failure| to_status(&failure))?;
            }
            if !batch.is_empty() {
                let request = pb::SubjectsRequest::decode_length_delimited(&mut batch);
                self.execute(request.ok().and_then(|it| it.frame)).await?;
                continue;
            }
            let next = poll_fn(|cx| Poll::Ready(Pin::new(&mut *requests).poll_next(cx))).await;
            let next = match next {
                Poll::Ready(next) => next.transpose()?,
                Poll::Pending => {
                    // No more input is ready: flush the batch.
                    self.connection.end_batch().await;
                    tokio::select! {
                        next = requests.message() => next?,
                        Ok(()) = self.protected.changed() => {
                            self.protected.mark_changed();
                            continue;
                        }
                    }
                }
            };
            let Some(request) = next else { return Ok(()) };
            match request.frame {
                Some(Frame::Batch(all)) if all.len() <= REQUEST_BATCH_BYTES_MAX => batch = all,
                frame => self.execute(frame).await?,
            }
        }
    }

    async fn execute(&mut self, frame: Option<Frame>) -> Result<(), Status> {
        let invalid = || Failure::new(Code::InvalidArgument, "the frame is empty or malformed");
        let frame = frame.ok_or_else(|| to_status(&invalid()))?;
        self.take(frame).await.map_err(|failure| to_status(&failure))?;
        if self.connection.must_wait() {
            self.connection.end_batch().await;
        }
        Ok(())
    }

    async fn take(&mut self, frame: Frame) -> Result<(), Failure> {
        match frame {
            Frame::Publish(request) => self.publish(&request),
            Frame::Subscribe(request) => self.subscribe(&request),
            Frame::Unsubscribe(request::Unsubscribe { subscription }) => {
                if let Some(ended) = self.subscriptions.remove(&subscription) {
                    ended.end_after(0);
                    self.connection.unsubscribe([ended.id()]);
                    self.subscriber.change(|state| state.backlog.end(subscription));
                }
                Ok(())
            }
            Frame::Heartbeats(request::Heartbeats { interval_ms }) => {
                self.heartbeats.send_replace(heartbeat_interval(interval_ms)?);
                Ok(())
            }
            Frame::Flush(request::Flush { flush }) => {
                self.connection.end_batch().await;
                self.connection.confirm_subscriptions().await;
                self.subscriber.answer(Answer::Flushed(response::Flushed { flush }))
            }
            Frame::Batch(_) => {
                let limit = REQUEST_BATCH_BYTES_MAX;
                let text = format!("batch refused: it is inside another, or above {limit} bytes");
                Err(Failure::new(Code::InvalidArgument, text))
            }
        }
    }

    fn publish(&mut self, request: &request::Publish) -> Result<(), Failure> {
        let invalid =
            |error: &dyn std::error::Error| Failure::new(Code::InvalidArgument, error.to_string());
        check_subject(&request.subject).map_err(|e| invalid(&e))?;
        if !request.reply.is_empty() {
            check_subject(&request.reply).map_err(|e| invalid(&e))?;
        }
        let headers = request.headers.iter().map(|h| (h.name.clone(), h.value.clone()));
        let headers = Headers::new(headers).map_err(|e| invalid(&e))?.encode();
        let (subject, reply) = (&*request.subject, &*request.reply);
        let message = Message { subject, reply, headers: &headers, payload: &request.payload };
        if message.size() > MESSAGE_BYTES_MAX {
            let text = format!("message has {} bytes, limit {MESSAGE_BYTES_MAX}", message.size());
            return Err(Failure::new(Code::TooLarge, text));
        }
        match self.connection.publish(
            &message,
            |usage| self.login.check_publish(usage),
            |stream| self.login.check_purge(stream),
        ) {
            Ok(0) if !reply.is_empty() => {
                let (reply, subject) = (request.reply.clone(), request.subject.clone());
                self.subscriber
                    .answer(Answer::NoResponders(response::NoResponders { reply, subject }))
            }
            Ok(_) => Ok(()),
            Err(failure) => self.deny(STREAM, reply, failure),
        }
    }

    /// Reports a missing permission or a refused subscription. Other failures end the stream, as do
    /// these for a client that would skip the frame, unless a missing or failed response tells it.
    fn deny(&self, subscription: u64, reply: &str, failure: Failure) -> Result<(), Failure> {
        let is_denial = failure.code == Code::PermissionDenied
            || (failure.code == Code::Overloaded && subscription != STREAM);
        if !is_denial || (!self.reads_denied && reply.is_empty()) {
            return Err(failure);
        }
        let overloaded = failure.code == Code::Overloaded;
        let (reply, reason) = (reply.to_owned(), failure.message);
        self.subscriber.answer(Answer::Denied(response::Denied {
            subscription,
            reply,
            reason,
            overloaded,
        }))
    }

    /// Ends the subscriptions that are no longer allowed.
    fn recheck(&mut self) -> Result<(), Failure> {
        let protected = self.protected.borrow_and_update().clone();
        let refused = |(number, it): (&u64, &Arc<Subscription>)| {
            Some((*number, self.login.recheck(&protected, it)?))
        };
        for (number, failure) in Vec::from_iter(self.subscriptions.iter().filter_map(refused)) {
            self.connection.unsubscribe(self.subscriptions.remove(&number).map(|it| it.id()));
            self.deny(number, "", failure)?;
        }
        Ok(())
    }

    fn subscribe(&mut self, request: &request::Subscribe) -> Result<(), Failure> {
        let number = request.subscription;
        if number == STREAM {
            let text = "subscription 0 can't be used: numbers begin with 1";
            return Err(Failure::new(Code::InvalidArgument, text));
        }
        if self.subscriptions.contains_key(&number) {
            return Ok(());
        }
        if self.subscriptions.len() >= SUBSCRIPTIONS_MAX {
            let text = format!("the limit of {SUBSCRIPTIONS_MAX} subscriptions is reached");
            return Err(Failure::new(Code::TooLarge, text));
        }
        let pattern = Pattern::new(&request.pattern)
            .map_err(|error| Failure::new(Code::InvalidArgument, error.to_string()))?;
        let queue = Some(&*request.queue).filter(|queue| !queue.is_empty());
        let protected = self.protected.borrow().clone();
        if let Err(failure) = self.login.check_subscribe(&protected, &pattern, queue) {
            return self.deny(number, "", failure);
        }
        let (subscriber, queue) =
            (self.subscriber.clone(), self.login.queue_group(&pattern, queue));
        let name = number.to_string();
        let added = self.connection.subscribe(pattern, queue.as_deref(), subscriber, &name);
        match added {
            Ok(subscription) => _ = self.subscriptions.insert(number, subscription),
            Err(failure) => self.deny(number, "", failure)?,
        }
        Ok(())
    }
}

impl Drop for Reader {
    fn drop(&mut self) {
        let ids: Vec<_> = self.subscriptions.values().map(|s| s.id()).collect();
        self.connection.unsubscribe(ids);
    }
}
