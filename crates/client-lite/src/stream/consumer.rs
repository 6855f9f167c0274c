//! Workers, which receive and acknowledge the messages of a consumer.
//!
//! A worker is attached to the client's session (a lease) in the stream's shard. A task long-polls
//! for deliveries after the last token that it received. If the session expires, the worker's
//! messages are redelivered to others, and the task rejoins with a new session.
//!
//! With partitions, the worker joins each of them in this way, and all tasks fill one queue. A
//! response for which the queue has no bytes left is dropped and fetched again when it has. Inside
//! a node, so is a response for which the node has no memory.
//!
//! A message in the queue cannot fail: the worker reports which messages its program has received
//! (`progress`), and lets the program work on a suspect alone (`suspects`).

use std::sync::Arc;
use std::time::Duration;

use atoll_api::refusal::Refusal;
use atoll_api::{JoinOp, StreamOp, StreamReply, Worker};
use atoll_base::{Code, Failure, Happened};
use atoll_client_connection::link::BoxFuture;
use atoll_client_connection::observer::{CallMemory, for_same_user};
use atoll_cluster::catalog::partitions::Partitions;
use bytes::Bytes;
use futures_util::future::join_all;
use tokio::sync::{Semaphore, mpsc, oneshot};
use tokio::task::{JoinError, JoinHandle};
use tokio::time::Instant;

use super::Stream;
use super::acks::{AckQueue, AckTask};
use super::delivery::Delivery;
use super::membership::{AwaySince, Joining, Membership};
use super::poller::{Poller, READ_AHEAD_BYTES_MAX, Received};
use super::position::StreamPosition;
use super::suspects::Isolation;
use super::turns::Turns;
use crate::locks::{SESSION_TTL, lock_session};
use crate::rpc::call::unexpected;

/// The default limit of unacknowledged messages per worker.
const PREFETCH: u64 = 16;
/// The most unacknowledged messages that a shard allows a worker.
pub(super) const PREFETCH_MAX: u64 = 1024;

/// Configures a [`Consumer`].
#[derive(Clone)]
#[must_use = "call `start` to join the consumer"]
pub struct ConsumerBuilder {
    pub(super) stream: Stream,
    /// If `stream` is a partition: the whole stream.
    pub(super) parent: Option<Stream>,
    pub(super) consumer: Bytes,
    prefetch: u64,
    from: Option<u64>,
    position: StreamPosition,
    pub(super) by_key: bool,
    tries: Option<u64>,
    hold: Option<Duration>,
    ttl: Duration,
}

impl Stream {
    /// Prepares a worker for the named consumer. Each message goes to one worker per consumer.
    pub fn consumer(&self, name: impl Into<Bytes>) -> ConsumerBuilder {
        ConsumerBuilder {
            stream: self.clone(),
            parent: None,
            consumer: name.into(),
            prefetch: PREFETCH,
            from: None,
            position: StreamPosition::default(),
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

    /// Starts a new consumer at a reader's position. A position of another stream is refused with
    /// `Compacted`, even if the consumer exists.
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
    /// forever. The default is 5. It applies only to the failures of this worker.
    pub fn tries(mut self, tries: u64) -> Self {
        self.tries = Some(tries);
        self
    }

    /// Sets the acknowledgement timeout, after which a delivery counts as failed. It begins when
    /// [`Consumer::next`] returns the message. By default, or with zero, a worker may hold a
    /// message for as long as its session lasts.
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
    /// Cancel safe: yes; a worker that has joined meanwhile leaves in the background.
    ///
    /// # Errors
    /// `NotFound` if the stream does not exist, `PreconditionFailed` for `by_key` on a consumer
    /// created without it; otherwise as [`Keyspace::put`](crate::Keyspace::put).
    pub async fn start(self) -> Result<Consumer, Failure> {
        self.stream.routed(|record| self.join_parts(record)).await
    }

    /// Boxed, so that only this crate compiles it.
    fn join_parts(&self, record: Option<Partitions>) -> BoxFuture<'_, Result<Consumer, Failure>> {
        Box::pin(async move {
            let (builders, bytes_max) = match &record {
                Some(record) => {
                    self.stream.check_position(&self.position).await?;
                    (self.divide(record)?, READ_AHEAD_BYTES_MAX as usize)
                }
                None if self.position.check(0, None).is_ok() => {
                    (vec![self.clone()], Semaphore::MAX_PERMITS)
                }
                None => {
                    self.stream.own_counts().await?;
                    self.position.check(0, None).map(|()| (Vec::new(), 0))?
                }
            };
            let messages = self.prefetch.clamp(1, PREFETCH_MAX) as usize;
            let (sender, receiver) = mpsc::channel(messages.max(builders.len()));
            let (sender, bytes) = (&sender, &Arc::new(Semaphore::new(bytes_max)));
            let away_since = &AwaySince::now();
            let join = |(at, builder): (u32, Self)| async move {
                let client_closed = builder.stream.keyspace.client().register_worker();
                let membership = builder.join().await?;
                let (ack_task, acks) = AckTask::spawn(builder.stream.clone());
                let (sender, bytes, away_since) =
                    (sender.clone(), Arc::clone(bytes), away_since.clone());
                let (stop, stopped) = oneshot::channel();
                let memory = CallMemory::current();
                let poller = Poller { builder, at, sender, bytes, memory, away_since };
                let polls = poller.run(membership, ack_task, (stopped, client_closed));
                let task = tokio::spawn(for_same_user(polls));
                Ok::<_, Failure>(Member { acks, stop, task })
            };
            let members = join_all((0..).zip(builders).map(join)).await;
            // After a failure, those that have joined leave when they are dropped.
            let members = members.into_iter().collect::<Result<_, _>>()?;
            let name = self.stream.name.clone();
            Ok(Consumer {
                name,
                has_partitions: record.is_some(),
                members,
                receiver: Turns::new(receiver, record.as_ref().map_or(1, |it| it.count)),
                bytes: (Arc::clone(bytes), bytes_max),
                first: None,
                away_since: away_since.clone(),
                isolation: Isolation::new(self.ttl),
                has_failed: false,
            })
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
        let one = |at: u32| Self {
            stream: self.stream.at(record, at),
            parent: Some(self.stream.bound_to(record.parent)),
            prefetch: (prefetch / count + u64::from(u64::from(at) < prefetch % count)).max(1),
            from: self.position.get(at).or(self.from),
            position: StreamPosition::default(),
            consumer: self.consumer.clone(),

            ..*self
        };
        Ok((0..record.count).map(one).collect())
    }

    pub(super) fn hold_ms(&self) -> Option<u64> {
        self.hold.map(|d| u64::try_from(d.as_nanos().div_ceil(1_000_000)).unwrap_or(u64::MAX))
    }

    pub(super) async fn join(&self) -> Result<Arc<Membership>, Failure> {
        let (home, keyspace) = (self.stream.home(), &self.stream.keyspace);
        loop {
            // A worker that joins again may find another stream, and create its consumer there.
            self.stream.check_position(&self.position).await?;
            let deadline = keyspace.deadline();
            let session =
                lock_session(keyspace, &home, (self.ttl, Duration::ZERO), deadline).await?;
            let worker = Worker { lease: session.session(), number: session.next_request() };
            let join = StreamOp::Join(JoinOp {
                stream: self.stream.name.clone(),
                consumer: self.consumer.clone(),
                worker,
                prefetch: self.prefetch,
                from: self.position.next_in(None).or(self.from),
                by_key: self.by_key,
                tries: self.tries,
                hold_ms: self.hold_ms(),
                reports: true,
                may_lapse: true,
                is_runner: false,
            });
            // The tokens of its deliveries mean other messages in a later keyspace of this name.
            let stream = self.stream.bound_to(session.keyspace());
            let names = (stream, self.consumer.clone());
            let membership = Arc::new(Membership::new(names, Arc::clone(&session), worker));
            let joining = Joining::new(&membership);
            let joined = membership.stream.command(join).await;
            if !joined.as_ref().is_err_and(|failure| failure.happened != Happened::No) {
                joining.disarm();
            }
            match joined {
                Ok(StreamReply::Joined { .. }) => return Ok(membership),
                Ok(other) => return Err(unexpected("a join", &other)),
                Err(failure) if let Some(Refusal::LeaseNotFound { .. }) = Refusal::of(&failure) => {
                    session.mark_lost();
                }
                Err(failure) if keyspace.has_moved_from(session.keyspace(), &failure) => {}
                Err(failure) => return Err(failure),
            }
        }
    }
}

/// A worker of a consumer. Dropping it leaves the consumer, and its unacknowledged messages are
/// redelivered to other workers.
#[must_use = "dropping it leaves the consumer"]
pub struct Consumer {
    name: Bytes,
    has_partitions: bool,
    /// By partition, or the only one.
    members: Vec<Member>,
    receiver: Turns,
    /// The bytes of the queue that are free, and all of them.
    bytes: (Arc<Semaphore>, usize),
    /// The delivery that has left the queue, and that the program gets next.
    first: Option<First>,
    away_since: AwaySince,
    pub(super) isolation: Isolation,
    has_failed: bool,
}

/// The state of a [`Consumer::next`] that was cancelled.
struct First {
    received: Received,
    waits_since: Option<Instant>,
    reservation: Option<JoinHandle<Result<(), Failure>>>,
    reservations_sent: u32,
}

/// The worker in an ordinary stream, or in one partition. It leaves when it is dropped.
struct Member {
    acks: AckQueue,
    stop: oneshot::Sender<()>,
    task: JoinHandle<Result<(), Failure>>,
}

impl Consumer {
    /// Returns the next message, or `None` after a permanent error was returned.
    ///
    /// The worker survives leader changes and reconnects. If its session expires, its messages are
    /// redelivered and it rejoins.
    ///
    /// After a crash, the program works on each message that it may have had alone: this call
    /// waits for the other messages to be settled before it returns such a message, and for that
    /// message before it returns another one. It waits for at most the [time to
    /// live](ConsumerBuilder::ttl), doubled for each failure of the message.
    ///
    /// Cancel safe: yes.
    ///
    /// # Errors
    /// `NotFound` when the stream was deleted or its keyspace renamed, `PreconditionFailed` after
    /// [`Client::close`](crate::Client::close).
    pub async fn next(&mut self) -> Option<Result<Delivery, Failure>> {
        if self.has_failed {
            return None;
        }
        let next = self.next_delivery().await.transpose();
        self.has_failed = matches!(next, Some(Err(_)));
        next
    }

    async fn next_delivery(&mut self) -> Result<Option<Delivery>, Failure> {
        while self.await_first().await? {
            if let Some(delivery) = self.start_first().await {
                return Ok(Some(delivery));
            }
        }
        Ok(None)
    }

    /// Waits for a message, which idle workers may still take over, and for its reservation if it has
    /// one. Returns false if no more come.
    ///
    /// Cancel safe: yes.
    async fn await_first(&mut self) -> Result<bool, Failure> {
        if self.first.is_none() {
            let _asking = self.away_since.asking();
            self.first = self.receiver.next().await?.map(|received| First {
                received,
                waits_since: None,
                reservation: None,
                reservations_sent: 0,
            });
        }
        if let Some(First { reservation, .. }) = &mut self.first
            && let Some(task) = reservation
        {
            let _asking = self.away_since.asking();
            let reserved = task.await;
            *reservation = None;
            reserved.map_err(task_ended)??;
        }
        Ok(self.first.is_some())
    }

    /// Hands out the message of [`Consumer::await_first`], unless the worker has lost it or has to
    /// reserve it first. It waits for no node.
    ///
    /// Cancel safe: yes.
    async fn start_first(&mut self) -> Option<Delivery> {
        let First { received, waits_since, reservation, reservations_sent } =
            self.first.as_mut()?;
        let Received { given, membership, .. } = received;
        let is_lost = || membership.is_over() || membership.progress().has_passed(given.token);
        if !is_lost() {
            self.isolation.admit(given, waits_since).await;
        }
        let may_exceed_rate =
            given.is_rate_limited && membership.may_have_lapsed(*reservations_sent);
        if is_lost() {
            self.first = None;
        } else if !may_exceed_rate && membership.progress().try_start(given.token, given.is_suspect)
        {
            return self.first.take().map(|first| self.hand_out(first.received));
        } else {
            *reservations_sent += 1;
            // A task, so that it goes on if the wait for it is cancelled.
            *reservation = Some(tokio::spawn(Arc::clone(membership).reserve(given.token)));
        }
        None
    }

    fn hand_out(&self, Received { given, at, membership, .. }: Received) -> Delivery {
        if given.is_rate_limited {
            membership.report_rate_limited();
        }
        let running = self.isolation.start(&given, Arc::clone(&membership));
        let place = (self.name.clone(), self.has_partitions.then_some(at));
        let acks = self.members[at as usize].acks.clone();
        Delivery::new(place, (membership, acks), given, running)
    }

    /// Whether a cancelled [`Consumer::next`] was waiting for other messages to be settled.
    #[doc(hidden)]
    #[must_use]
    pub fn waits_for_settlement(&self) -> bool {
        self.first.as_ref().is_some_and(|it| it.waits_since.is_some())
    }

    /// The bytes of the messages that wait for [`Consumer::next`]: with partitions 16 MiB at most.
    #[must_use]
    pub fn read_ahead_bytes(&self) -> usize {
        self.bytes.1 - self.bytes.0.available_permits()
    }

    /// Leaves the consumer. On return, its unacknowledged messages are available to other workers.
    ///
    /// Cancel safe: yes; the worker leaves in the background.
    ///
    /// # Errors
    /// As [`Keyspace::put`](crate::Keyspace::put); the worker then leaves in the background.
    pub async fn close(self) -> Result<(), Failure> {
        self.stop(drop).await
    }

    /// Leaves the consumer for a remote program that has crashed with these messages.
    ///
    /// # Errors
    /// As [`Consumer::close`].
    #[doc(hidden)]
    pub async fn close_after_crash(self, deliveries: Vec<Delivery>) -> Result<(), Failure> {
        let left = self.stop(|stop| _ = stop.send(())).await;
        deliveries.into_iter().for_each(Delivery::forget);
        left
    }

    async fn stop(mut self, tell: fn(oneshot::Sender<()>)) -> Result<(), Failure> {
        self.receiver.close();
        let stop = |Member { stop, task, .. }| {
            tell(stop);
            task
        };
        let ended = join_all(self.members.drain(..).map(stop)).await;
        ended.into_iter().try_for_each(|it| it.map_err(task_ended)?)
    }
}

impl Drop for Consumer {
    fn drop(&mut self) {
        // Each of them leaves.
        self.members.clear();
    }
}

fn task_ended(error: JoinError) -> Failure {
    Failure::new(Code::ShuttingDown, error.to_string())
}
