//! Workers, which receive and acknowledge the messages of a consumer.
//!
//! A worker is attached to the client's session (a lease) in the stream's shard. A task long-polls
//! for deliveries after the last token that it received. If the session expires, the worker's
//! messages are redelivered to others, and the task rejoins with a new session.
//!
//! With partitions, the worker joins each of them in this way, and all tasks fill one queue. A
//! response for which the queue has no bytes left is dropped and fetched again when it has.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use atoll_api::refusal::Refusal;
use atoll_api::{
    Delivery as Given, DeliveryId, JoinOp, Message, StreamOp, StreamReply, Token, Worker,
};
use atoll_base::{Code, Failure};
use atoll_cluster::catalog::partitions::{Partitions, token_with_partition};
use atoll_cluster::{StreamQuery, StreamQueryResponse};
use bytes::Bytes;
use futures_util::future::join_all;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::task::JoinHandle;
use tokio::time::Instant;

use super::Stream;
use super::acks::{AckQueue, AckTask};
use super::position::StreamPosition;
use crate::locks::{LeaseState, LockSession, SESSION_TTL, lock_session};
use crate::rpc::call::unexpected;
use crate::rpc::clock::millis;

/// The default limit of unacknowledged messages per worker.
const PREFETCH: u64 = 16;
/// Duration of one long poll.
const POLL_TIMEOUT: Duration = Duration::from_secs(20);
/// Backoff after a transient error.
const RETRY_BACKOFF: Duration = Duration::from_millis(200);
/// Bytes of the messages of all partitions that wait for [`Consumer::next`].
const READ_AHEAD_BYTES_MAX: u32 = 16 << 20;
/// Bytes of the messages of one response, about.
const RESPONSE_BYTES: u32 = 1 << 20;
/// How long a poll may keep bytes of the queue from other partitions.
const RESERVED_POLL_TIMEOUT: Duration = Duration::from_secs(2);
/// The most unacknowledged messages that a shard allows a worker.
const PREFETCH_MAX: u64 = 1024;

/// Configures a [`Consumer`].
#[derive(Clone)]
#[must_use = "call `start` to join the consumer"]
pub struct ConsumerBuilder {
    stream: Stream,
    consumer: Bytes,
    prefetch: u64,
    from: Option<u64>,
    position: StreamPosition,
    /// In a partition: the error if the consumer has a hold.
    no_hold: Option<Failure>,
    by_key: bool,
    tries: Option<u64>,
    hold: Option<Duration>,
    ttl: Duration,
}

impl Stream {
    /// Prepares a worker for the named consumer. Each message goes to one worker per consumer.
    pub fn consumer(&self, name: impl Into<Bytes>) -> ConsumerBuilder {
        ConsumerBuilder {
            stream: self.clone(),
            consumer: name.into(),
            prefetch: PREFETCH,
            from: None,
            position: StreamPosition::default(),
            no_hold: None,
            by_key: false,
            tries: None,
            hold: None,
            ttl: SESSION_TTL,
        }
    }
}

impl ConsumerBuilder {
    /// Limits the worker's unacknowledged messages: 16 by default, at most 1,024. Partitions share
    /// them evenly, but each gets at least one.
    pub fn prefetch(mut self, messages: u64) -> Self {
        self.prefetch = messages;
        self
    }

    /// Sets the start offset of a new consumer. The default is the start of a work stream and the
    /// end of any other stream. With partitions only 1 is allowed; see
    /// [`ConsumerBuilder::from_position`].
    pub fn from(mut self, offset: u64) -> Self {
        self.from = Some(offset);
        self
    }

    /// Sets the start offsets of a new consumer in the partitions that the position names.
    pub fn from_position(mut self, position: StreamPosition) -> Self {
        self.position = position;
        self
    }

    /// Messages of one key are processed one at a time, in order. Fixed when the consumer is
    /// created.
    pub fn by_key(mut self) -> Self {
        self.by_key = true;
        self
    }

    /// Moves a message to the dead-letter stream `NAME.dead` after this many failures; 0 retries
    /// forever. The default is 5.
    pub fn tries(mut self, tries: u64) -> Self {
        self.tries = Some(tries);
        self
    }

    /// Sets the acknowledgement timeout, after which a delivery counts as failed. By default, a
    /// worker may hold a message for as long as its session lasts; zero restores that.
    pub fn hold(mut self, at_most: Duration) -> Self {
        self.hold = Some(at_most);
        self
    }

    /// Sets the time without a keepalive after which the worker's messages are redelivered: 15
    /// seconds by default, at least 2.
    pub fn ttl(mut self, ttl: Duration) -> Self {
        self.ttl = ttl;
        self
    }

    /// Joins the consumer, and creates it if it does not exist.
    ///
    /// # Errors
    /// `NotFound` if the stream does not exist, `PreconditionFailed` for `by_key` on a consumer
    /// created without it; otherwise as [`Keyspace::put`](crate::Keyspace::put).
    pub async fn start(self) -> Result<Consumer, Failure> {
        self.stream.routed(|record| self.join_parts(record)).await
    }

    async fn join_parts(&self, record: Option<Partitions>) -> Result<Consumer, Failure> {
        let (builders, bytes_max) = match &record {
            Some(record) => (self.divide(record)?, READ_AHEAD_BYTES_MAX as usize),
            None if self.position == StreamPosition::default() => {
                (vec![self.clone()], Semaphore::MAX_PERMITS)
            }
            None => {
                self.stream.own_status().await?;
                self.position.check(0, None).map(|()| (Vec::new(), 0))?
            }
        };
        let messages = self.prefetch.clamp(1, PREFETCH_MAX) as usize;
        let (sender, receiver) = mpsc::channel(messages.max(builders.len()));
        let (sender, bytes) = (&sender, &Arc::new(Semaphore::new(bytes_max)));
        let join = |(at, builder): (u32, Self)| async move {
            let membership = builder.join().await?;
            let (stream, consumer) = (builder.stream.clone(), builder.consumer.clone());
            let current = Arc::new(std::sync::Mutex::new(Arc::clone(&membership)));
            let (sender, bytes) = (sender.clone(), Arc::clone(bytes));
            let poller = Poller { builder, at, current: Arc::clone(&current), sender, bytes };
            let task = tokio::spawn(poller.run(membership));
            let (ack_task, acks) = AckTask::spawn(stream.clone());
            Ok::<_, Failure>(Member {
                stream,
                consumer,
                current,
                task,
                acks,
                ack_task: Some(ack_task),
            })
        };
        let members = join_all((0..).zip(builders).map(join)).await;
        // After a failure, those that have joined leave when they are dropped.
        let members = members.into_iter().collect::<Result<_, _>>()?;
        let name = self.stream.name.clone();
        Ok(Consumer {
            name,
            has_partitions: record.is_some(),
            members,
            receiver,
            bytes: (Arc::clone(bytes), bytes_max),
            has_failed: false,
        })
    }

    /// A worker for each partition, with its share of the prefetch limit.
    fn divide(&self, record: &Partitions) -> Result<Vec<Self>, Failure> {
        self.position.check(record.count, self.from)?;
        let (prefetch, count) = (self.prefetch, u64::from(record.count));
        if !(1..=PREFETCH_MAX).contains(&prefetch) {
            let text = format!("prefetch is {prefetch}, 1 to {PREFETCH_MAX} are allowed");
            return Err(Failure::new(Code::InvalidArgument, text));
        }
        let no_hold = (prefetch < count).then(|| {
            let text = format!(
                "prefetch is {prefetch}, with a hold it must be at least {count}: a worker has a \
                 message of each partition, and its hold runs while it waits"
            );
            Failure::new(Code::InvalidArgument, text)
        });
        if let (Some(failure), Some(1..)) = (&no_hold, self.hold_ms()) {
            return Err(failure.clone());
        }
        let one = |at: u32| Self {
            stream: self.stream.at(record, at),
            prefetch: (prefetch / count + u64::from(u64::from(at) < prefetch % count)).max(1),
            from: self.position.get(at).or(self.from),
            position: StreamPosition::default(),
            consumer: self.consumer.clone(),
            no_hold: no_hold.clone(),
            ..*self
        };
        Ok((0..record.count).map(one).collect())
    }

    fn hold_ms(&self) -> Option<u64> {
        self.hold.map(|d| u64::try_from(d.as_nanos().div_ceil(1_000_000)).unwrap_or(u64::MAX))
    }

    async fn join(&self) -> Result<Arc<Membership>, Failure> {
        let (home, keyspace) = (self.stream.home(), &self.stream.keyspace);
        loop {
            let deadline = keyspace.deadline();
            let session =
                lock_session(keyspace, &home, (self.ttl, Duration::ZERO), deadline).await?;
            let worker = Worker { lease: session.session(), number: session.next_request() };
            let join = StreamOp::Join(JoinOp {
                stream: self.stream.name.clone(),
                consumer: self.consumer.clone(),
                worker,
                prefetch: self.prefetch,
                from: self.from,
                by_key: self.by_key,
                tries: self.tries,
                hold_ms: self.hold_ms(),
            });
            match self.stream.command(join).await {
                Ok(StreamReply::Joined { .. }) => {
                    return Ok(Arc::new(Membership { session, worker }));
                }
                Ok(other) => return Err(unexpected("a join", &other)),
                Err(failure) if let Some(Refusal::LeaseNotFound { .. }) = Refusal::of(&failure) => {
                    session.mark_lost();
                }
                Err(failure) => return Err(failure),
            }
        }
    }
}

/// A worker's registration with a consumer, valid for one session.
struct Membership {
    session: Arc<LockSession>,
    worker: Worker,
}

impl Membership {
    fn is_expired(&self) -> bool {
        self.session.lease_state() == LeaseState::Lost
    }
}

/// A delivery that waits for [`Consumer::next`].
struct Received {
    given: Given,
    /// The partition; 0 without partitions.
    at: u32,
    membership: Arc<Membership>,
    received_at: Instant,
    /// The bytes of its response.
    _bytes: Arc<OwnedSemaphorePermit>,
}

type Current = Arc<std::sync::Mutex<Arc<Membership>>>;

/// The task that polls for deliveries.
struct Poller {
    builder: ConsumerBuilder,
    /// The partition; 0 without partitions.
    at: u32,
    current: Current,
    /// The free bytes of the queue.
    bytes: Arc<Semaphore>,
    sender: mpsc::Sender<Result<Received, Failure>>,
}

impl Poller {
    async fn run(self, mut membership: Arc<Membership>) {
        loop {
            let failure = self.poll(&membership).await;
            let mut outcome = match failure {
                None => return,
                // The lease expired or the stream was deleted. Rejoining shows which.
                Some(failure) if failure.code == Code::NotFound => self.builder.join().await,
                Some(failure) => Err(failure),
            };
            while let Err(failure) = outcome {
                if !is_transient(&failure) {
                    let _ = self.sender.send(Err(failure)).await;
                    return;
                }
                tracing::debug!(%failure, "retrying the delivery poll");
                tokio::time::sleep(RETRY_BACKOFF).await;
                outcome = match membership.is_expired() {
                    true => self.builder.join().await,
                    false => Ok(Arc::clone(&membership)),
                };
            }
            if let Ok(next) = outcome {
                membership = next;
            }
            let mut current =
                self.current.lock().unwrap_or_else(std::sync::PoisonError::into_inner);
            *current = Arc::clone(&membership);
        }
    }

    /// Forwards deliveries until an error occurs. Returns `None` if the consumer was dropped.
    async fn poll(&self, membership: &Arc<Membership>) -> Option<Failure> {
        let stream = &self.builder.stream;
        let mut after = Token(0);
        // The bytes for a response that was dropped; its last token, and when it came.
        let (mut reserved, mut dropped) = (None, None);
        loop {
            let query = StreamQuery::Deliveries {
                stream: stream.name.clone(),
                consumer: self.builder.consumer.clone(),
                worker: membership.worker,
                after,
            };
            let own: Option<OwnedSemaphorePermit> = reserved.take();
            let timeout = if own.is_some() { RESERVED_POLL_TIMEOUT } else { POLL_TIMEOUT };
            let all = match stream.query_until(query, Instant::now() + timeout).await {
                Ok(StreamQueryResponse::Deliveries(all)) => all,
                Ok(other) => return Some(unexpected("a delivery poll", &other)),
                Err(failure) if failure.code == Code::DeadlineExceeded => continue,
                Err(failure) => return Some(failure),
            };
            if self.builder.no_hold.is_some() && all.iter().any(|it| it.hold_ms > 0) {
                // Another worker has set it.
                return self.builder.no_hold.clone();
            }
            let Some(last) = all.last().map(|it| it.token) else { continue };
            let (now, cost) = (Instant::now(), all.iter().map(|it| it.message.cost()).sum::<u64>());
            let cost = cost.min(READ_AHEAD_BYTES_MAX.into()) as u32;
            let own = own.and_then(|mut it| it.split(cost as usize));
            let free = || Arc::clone(&self.bytes).try_acquire_many_owned(cost).ok();
            let Some(bytes) = own.or_else(free).map(Arc::new) else {
                drop(all);
                dropped = dropped.filter(|(token, _)| *token > after).or(Some((last, now)));
                let wanted = Arc::clone(&self.bytes).acquire_many_owned(cost.max(RESPONSE_BYTES));
                reserved = wanted.await.ok();
                continue;
            };
            for mut given in all {
                after = given.token;
                // Older nodes send neither of the two.
                given.by_key |= self.builder.by_key;
                if given.hold_ms == 0 {
                    given.hold_ms = self.builder.hold_ms().unwrap_or(0);
                }
                // The hold has been running since the first response.
                let received_at = dropped.filter(|it| after <= it.0).map_or(now, |it| it.1);
                let (at, membership, _bytes) =
                    (self.at, Arc::clone(membership), Arc::clone(&bytes));
                let item = Received { given, at, membership, received_at, _bytes };
                if self.sender.send(Ok(item)).await.is_err() {
                    return None;
                }
            }
        }
    }
}

/// Whether the worker should retry after this error.
fn is_transient(failure: &Failure) -> bool {
    failure.retry != atoll_base::Retry::Never || failure.code == Code::DeadlineExceeded
}

/// A worker of a consumer. Dropping it leaves the consumer, and its unacknowledged messages are
/// redelivered to other workers.
#[must_use = "dropping it leaves the consumer"]
pub struct Consumer {
    name: Bytes,
    has_partitions: bool,
    /// By partition, or the only one.
    members: Vec<Member>,
    receiver: mpsc::Receiver<Result<Received, Failure>>,
    /// The bytes of the queue that are free, and all of them.
    bytes: (Arc<Semaphore>, usize),
    has_failed: bool,
}

/// The worker in an ordinary stream, or in one partition. It leaves when it is dropped.
struct Member {
    stream: Stream,
    consumer: Bytes,
    current: Current,
    task: JoinHandle<()>,
    acks: AckQueue,
    /// `None` once it is leaving.
    ack_task: Option<AckTask>,
}

impl Consumer {
    /// Returns the next message, or `None` after a permanent error was returned.
    ///
    /// The worker survives leader changes and reconnects. If its session expires, its messages are
    /// redelivered and it rejoins.
    ///
    /// Cancel safe: yes.
    ///
    /// # Errors
    /// `NotFound` when the stream was deleted.
    pub async fn next(&mut self) -> Option<Result<Delivery, Failure>> {
        while !self.has_failed {
            let Received { given, at, membership, received_at, .. } =
                match self.receiver.recv().await? {
                    Ok(item) => item,
                    Err(failure) => {
                        self.has_failed = true;
                        return Some(Err(failure));
                    }
                };
            if membership.is_expired() {
                // The session has ended, so the message is redelivered.
                continue;
            }
            let member = &self.members[at as usize];
            let (stream, consumer) = (self.name.clone(), member.consumer.clone());
            let (offset, token) = (given.message.offset, token_with_partition(given.token, at));
            return Some(Ok(Delivery {
                stream: member.stream.clone(),
                acks: member.acks.clone(),
                partition: self.has_partitions.then_some(at),
                given,
                id: DeliveryId { stream, consumer, offset, token },
                session: Arc::clone(&membership.session),
                received_at,
                settled: Arc::default(),
            }));
        }
        None
    }

    /// The bytes of the messages that wait for [`Consumer::next`]: with partitions 16 MiB at most.
    #[must_use]
    pub fn read_ahead_bytes(&self) -> usize {
        self.bytes.1 - self.bytes.0.available_permits()
    }

    /// Leaves the consumer. On return, its unacknowledged messages are available to other workers.
    ///
    /// # Errors
    /// As [`Keyspace::put`](crate::Keyspace::put); the messages then go to others when the session
    /// ends.
    pub async fn close(mut self) -> Result<(), Failure> {
        join_all(self.members.drain(..).map(Member::close)).await.into_iter().collect()
    }
}

impl Drop for Consumer {
    fn drop(&mut self) {
        // Each of them leaves.
        self.members.clear();
    }
}

impl Member {
    /// Stops polling. The future leaves after the queued acknowledgements; `None` the second time.
    fn leave(&mut self) -> Option<impl Future<Output = Result<StreamReply, Failure>> + use<>> {
        self.task.abort();
        let (acks, stream) = (self.ack_task.take()?, self.stream.clone());
        let worker = self.current.lock().unwrap_or_else(std::sync::PoisonError::into_inner).worker;
        let op = StreamOp::Leave {
            stream: stream.name.clone(),
            consumer: self.consumer.clone(),
            worker,
        };
        Some(async move {
            acks.finish().await;
            stream.command(op).await
        })
    }

    async fn close(mut self) -> Result<(), Failure> {
        let Some(leave) = self.leave() else { return Ok(()) };
        // A task, so that the worker also leaves if this call is cancelled.
        match tokio::spawn(leave).await {
            Ok(Err(failure)) if failure.code != Code::NotFound => Err(failure),
            Err(error) => Err(Failure::new(Code::ShuttingDown, error.to_string())),
            _ => Ok(()),
        }
    }
}

impl Drop for Member {
    fn drop(&mut self) {
        if let (Some(leave), Ok(runtime)) = (self.leave(), tokio::runtime::Handle::try_current()) {
            runtime.spawn(leave);
        }
    }
}

/// A message delivered to this worker. Dropping it unacknowledged counts as a failure, and the
/// message is redelivered after a backoff.
#[must_use = "an unacknowledged message is redelivered"]
pub struct Delivery {
    /// The ordinary stream or the partition that has the message.
    stream: Stream,
    acks: AckQueue,
    partition: Option<u32>,
    given: Given,
    id: DeliveryId,
    session: Arc<LockSession>,
    received_at: Instant,
    /// Set after an ack or nak, directly or in a transaction.
    settled: Arc<AtomicBool>,
}

impl Delivery {
    /// The message.
    #[must_use]
    pub fn message(&self) -> &Message {
        &self.given.message
    }

    /// Moves the message's content out, so that a delivery that is held for long takes no memory.
    pub fn take_message(&mut self) -> Message {
        let kept = &mut self.given.message;
        let (subject, key, body) = (Bytes::new(), Bytes::new(), Bytes::new());
        std::mem::replace(kept, Message { subject, key, body, headers: Vec::new(), ..*kept })
    }

    /// The number of earlier failed deliveries of this message.
    #[must_use]
    pub fn failures(&self) -> u64 {
        self.given.failures
    }

    /// The partition of the message, if its stream has partitions. Each has its own offsets.
    #[must_use]
    pub fn partition(&self) -> Option<u32> {
        self.partition
    }

    /// The id of this delivery. Its token includes the partition.
    #[must_use]
    pub fn id(&self) -> &DeliveryId {
        &self.id
    }

    /// Whether the consumer processes the messages of one key one at a time.
    #[must_use]
    pub fn is_by_key(&self) -> bool {
        self.given.by_key
    }

    /// The consumer's acknowledgement timeout, if it has one.
    #[must_use]
    pub fn hold(&self) -> Option<Duration> {
        (self.given.hold_ms > 0).then(|| Duration::from_millis(self.given.hold_ms))
    }

    fn hold_left(&self) -> Duration {
        self.hold().map_or(Duration::MAX, |hold| hold.saturating_sub(self.received_at.elapsed()))
    }

    /// How long the worker keeps the message without another keepalive; zero once it is lost.
    #[must_use]
    pub fn valid_for(&self) -> Duration {
        self.session.tracked_lease.left().min(self.hold_left())
    }

    /// Waits until the state of the worker's session differs from `from`, and returns the new
    /// state. It is `Lost` also once the acknowledgement timeout has passed. Work on the message
    /// must then stop: another worker may get it a second later.
    ///
    /// Cancel safe: yes.
    pub async fn changed(&self, from: LeaseState) -> LeaseState {
        let changed = self.session.tracked_lease.changed(from);
        tokio::time::timeout(self.hold_left(), changed).await.unwrap_or(LeaseState::Lost)
    }

    /// The id in the shard of [`Delivery::keyspace`].
    pub(crate) fn own_id(&self) -> DeliveryId {
        DeliveryId { stream: self.stream.name.clone(), token: self.given.token, ..self.id.clone() }
    }

    pub(crate) fn keyspace(&self) -> &str {
        self.stream.keyspace.name()
    }

    pub(crate) fn settled(&self) -> Arc<AtomicBool> {
        Arc::clone(&self.settled)
    }

    /// Acknowledges the message, so that it is not delivered to this consumer again. Concurrent
    /// calls of one worker share a request.
    ///
    /// # Errors
    /// `PreconditionFailed` if the worker lost the message through session expiry or the
    /// acknowledgement timeout; otherwise as [`Keyspace::put`](crate::Keyspace::put).
    pub async fn ack(self) -> Result<(), Failure> {
        self.settled.store(true, Ordering::Relaxed);
        self.acks.ack(&self.stream, self.own_id()).await
    }

    /// Reports a failure. The message is redelivered after `pause`, which defaults to one second
    /// and doubles with each failure. After the consumer's last try it goes to the dead-letter
    /// stream.
    ///
    /// # Errors
    /// As [`Delivery::ack`].
    pub async fn nak(self, pause: Option<Duration>) -> Result<(), Failure> {
        self.settled.store(true, Ordering::Relaxed);
        self.stream.command(self.nak_op(pause)).await.map(drop)
    }

    /// Drops the delivery without an ack or nak, for a worker that has already left.
    pub fn forget(self) {
        self.settled.store(true, Ordering::Relaxed);
    }

    fn nak_op(&self, pause: Option<Duration>) -> StreamOp {
        StreamOp::Nak { delivery: self.own_id(), pause_ms: pause.map(millis) }
    }
}

impl Drop for Delivery {
    fn drop(&mut self) {
        if self.settled.load(Ordering::Relaxed) {
            return;
        }
        let Ok(runtime) = tokio::runtime::Handle::try_current() else { return };
        let (stream, nak) = (self.stream.clone(), self.nak_op(None));
        runtime.spawn(async move { drop(stream.command(nak).await) });
    }
}
