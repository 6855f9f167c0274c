//! The requests of one call to an ordinary stream or a partition.

use std::collections::VecDeque;
use std::time::Duration;

use atoll_api::stream_op::HeldDeliveries;
use atoll_api::{Delivery, StreamOp, Token, Worker, WorkerReport, WorkerState};
use atoll_base::{Code, Failure, Feature, LeaseId};
use atoll_client_connection::observer::{CallMemory, Fetch, HeldBytes};
use atoll_cluster::{StreamQuery, StreamQueryResponse};
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use tokio::time::{Instant, timeout, timeout_at};

use super::{FetchOptions, PATIENCE, age, now_ms};
use crate::rpc::call::unexpected;
use crate::stream::Stream;

/// A worker with short jobs calls far more often than its leases need.
const RENEWAL_INTERVAL_MAX: Duration = Duration::from_millis(250);
/// After a part has failed or was too slow, the others don't wait for it for so long.
const LATE_FOR: Duration = Duration::from_secs(2);
/// A leader of 0.5.0 does not say that a worker has no messages, so its silence must mean that.
const OLD_LEADER_WAIT: Duration = Duration::from_millis(100);
/// How long a call waits for messages of which the shard has said that they are there.
const READ_WAIT_MAX: Duration = Duration::from_secs(2);
/// The usual size of a full response.
const PAGE_BYTES: usize = 1 << 20;

/// What the worker remembers of a part from call to call.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub(super) struct Member {
    /// It holds nothing but this worker. It is 0 before the first join.
    pub(super) lease: LeaseId,
    pub(super) is_joined: bool,
    /// The last delivery that the program has got.
    pub(super) after: Token,
    pub(super) offer: Offer,
    pub(super) renewed_at: u64,
    /// When the part has last failed or was too slow.
    pub(super) late_at: u64,
}

/// How far the messages that wait at the worker are offered to others.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub(super) enum Offer {
    #[default]
    None,
    /// The program has left messages waiting since this time.
    WaitingSince(u64),
    /// The next call reports the worker as busy. It is not this one, because its response may be lost,
    /// and a repeat must know that the shard may have given the messages away.
    Due,
    Made,
}

/// A part during one call.
pub(super) struct Part<'a> {
    pub(super) queue: usize,
    pub(super) partition: Option<u32>,
    pub(super) stream: &'a Stream,
    pub(super) member: &'a mut Member,
    pub(super) options: &'a FetchOptions,
    /// The calls before this one.
    pub(super) calls: u32,
    /// What the shard has answered last.
    pub(super) held: Option<HeldDeliveries>,
    /// The first of the messages that wait.
    pub(super) read: VecDeque<Delivery>,
    /// Counts them against a node's memory.
    pub(super) read_bytes: Option<HeldBytes>,
    /// The call makes no further request to it.
    pub(super) failure: Option<Failure>,
}

/// A request that several parts get at once.
#[derive(Clone, Copy)]
pub(super) enum Request {
    /// Renews the lease if that is due, and with `true` asks for the tokens.
    Check(bool),
    /// Takes an offer back, and asks for the tokens.
    Withdraw,
    /// Reads the messages that wait.
    Read,
    /// Stores that the program gets the messages that were read.
    Reserve,
    Offer,
}

impl Offer {
    pub(super) fn may_be_busy(self) -> bool {
        matches!(self, Self::Due | Self::Made)
    }
}

impl Member {
    pub(super) fn new(lease: LeaseId) -> Self {
        Self { lease, is_joined: true, ..Self::default() }
    }

    pub(super) fn worker(self) -> Worker {
        Worker { lease: self.lease, number: 1 }
    }

    pub(super) fn is_late(self) -> bool {
        age(self.late_at, now_ms()) < LATE_FOR
    }
}

impl FetchOptions {
    pub(super) fn renewal_interval(&self) -> Duration {
        RENEWAL_INTERVAL_MAX.min(self.interval() / 4)
    }
}

impl Part<'_> {
    /// The messages that wait at the worker, as far as this call knows.
    pub(super) fn waiting(&self) -> usize {
        let tokens = self.held.as_ref().map_or(&[][..], |it| &it.tokens);
        let waiting = tokens.len() - tokens.partition_point(|it| *it <= self.member.after);
        waiting.max(self.read.len())
    }

    pub(super) fn is_renewal_due(&self) -> bool {
        age(self.member.renewed_at, now_ms()) >= self.options.renewal_interval()
    }

    pub(super) fn report(&self, state: WorkerState) -> WorkerReport {
        // A repeat of a call that has reported the worker as busy must be able to take that back.
        let number = 2 * u64::from(self.calls) + if state == WorkerState::Busy { 1 } else { 2 };
        WorkerReport {
            stream: self.stream.name.clone(),
            consumer: self.options.consumer.clone(),
            worker: self.member.worker(),
            number,
            started: self.member.after,
            state,
        }
    }

    /// Notes the result of a request.
    pub(super) fn note(&mut self, result: Result<(), Failure>) -> bool {
        let Err(failure) = result else { return true };
        match failure.code {
            // Its lease has ended, or its consumer or stream is gone.
            Code::NotFound => self.member.is_joined = false,
            _ => self.member.late_at = now_ms(),
        }
        (self.held, self.failure) = (None, Some(failure));
        self.read.clear();
        false
    }

    async fn send(&mut self, request: Request) -> Result<(), Failure> {
        match request {
            Request::Check(needs_tokens) => {
                let ask =
                    async { if needs_tokens { self.ask_for_tokens().await } else { Ok(None) } };
                let (renewed_at, held) = futures_util::future::try_join(self.renew(), ask).await?;
                (self.member.renewed_at, self.held) = (renewed_at, held);
            }
            Request::Withdraw => {
                self.apply(self.report(WorkerState::Asking)).await?;
                self.member.offer = Offer::None;
                self.held = self.ask_for_tokens().await?;
            }
            Request::Read => {
                // They come at once, unless the stream's limits have just removed them, or the caller
                // has no memory left on this node.
                self.poll(Instant::now() + READ_WAIT_MAX.min(self.options.interval())).await?;
                self.held.take_if(|_| self.read.is_empty());
            }
            Request::Reserve => self.reserve().await?,
            Request::Offer => {
                self.apply(self.report(WorkerState::Busy)).await?;
                self.member.offer = Offer::Made;
            }
        }
        Ok(())
    }

    /// Waits for messages until `deadline`, and reads them.
    pub(super) async fn poll(&mut self, deadline: Instant) -> Result<(), Failure> {
        let (stream, consumer) = (self.stream.name.clone(), self.options.consumer.clone());
        let (worker, after) = (self.member.worker(), self.member.after);
        let query = StreamQuery::Deliveries { stream, consumer, worker, after };
        let memory = CallMemory::current();
        // The query gets more time, so that an election at the end of the wait is no failure.
        let polled = timeout_at(deadline, self.query(query, deadline + self.options.interval()));
        let Ok(polled) = polled.await else { return Ok(()) };
        match polled {
            Ok(StreamQueryResponse::Deliveries(all)) => {
                let bytes: u64 = all.iter().map(|it| it.message.cost()).sum();
                (self.read, self.read_bytes) = (all.into(), Some(memory.hold(bytes as usize)));
                Ok(())
            }
            Ok(other) => Err(unexpected("a delivery poll", &other)),

            // The caller has no memory left on this node, which is no failure of the part.
            Err(it)
                if it.code == Code::Overloaded && !memory.has_room(PAGE_BYTES, Fetch::Ahead) =>
            {
                tokio::time::sleep_until(deadline).await;
                Ok(())
            }
            Err(failure) => Err(failure),
        }
    }

    /// Returns the time of the last renewal.
    async fn renew(&self) -> Result<u64, Failure> {
        if !self.is_renewal_due() {
            return Ok(self.member.renewed_at);
        }
        let (began, stream) = (now_ms(), self.with_timeout());
        let kept = stream.keyspace.keep_alive(&stream.home(), vec![self.member.lease]).await?;
        match kept.iter().all(|it| it.ttl.is_some()) {
            true => Ok(began),
            false => Err(Failure::new(Code::NotFound, "the worker's lease has ended")),
        }
    }

    async fn ask_for_tokens(&self) -> Result<Option<HeldDeliveries>, Failure> {
        let (stream, consumer) = (self.stream.name.clone(), self.options.consumer.clone());
        let (worker, after) = (self.member.worker(), self.member.after);
        let query = StreamQuery::Held { stream, consumer, worker, after };
        let query = self.query(query, Instant::now() + self.options.interval());
        let response = match self.is_upgraded() {
            true => query.await?,
            false => match timeout(OLD_LEADER_WAIT, query).await {
                Ok(response) => response?,
                Err(_) => return Ok(None),
            },
        };
        match response {
            StreamQueryResponse::Held(held) => Ok(Some(held)),
            // Such a leader leaves out what the program has got, so no delivery can be found lost.
            StreamQueryResponse::Deliveries(waiting) => Ok(Some(HeldDeliveries {
                tokens: waiting.iter().map(|it| it.token).collect(),
                started: Token(u64::MAX),
                is_over_limit: false,
            })),
            other => Err(unexpected("a query of deliveries", &other)),
        }
    }

    pub(super) fn is_upgraded(&self) -> bool {
        self.stream.has_feature(Feature::WorkerOptions)
    }

    async fn reserve(&mut self) -> Result<(), Failure> {
        let Some((first, last)) = self.read.front().zip(self.read.back()) else { return Ok(()) };
        // Other workers take the oldest message first, so the others are still this worker's too.
        let report = self.report(WorkerState::Reserving(first.token));
        match self.apply(WorkerReport { started: last.token, ..report }).await {
            // The worker has lost the message, and the next call finds what is left.
            Err(failure) if failure.code == Code::PreconditionFailed => self.read.clear(),
            result => result?,
        }
        Ok(())
    }

    async fn apply(&self, report: WorkerReport) -> Result<(), Failure> {
        self.with_timeout().apply(StreamOp::Report(report)).await
    }

    async fn query(
        &self,
        query: StreamQuery,
        end: Instant,
    ) -> Result<StreamQueryResponse, Failure> {
        self.stream.keyspace.unless_renamed(self.stream.query_until(query, end)).await
    }

    /// A handle whose requests end soon enough for the next renewal.
    fn with_timeout(&self) -> Stream {
        self.stream.until(Instant::now() + self.options.interval())
    }
}

/// Sends a request to the parts for which `open` is set. After the first success it waits only for a while,
/// and only for the parts that have been in time lately (FETCH-3).
pub(super) async fn send_to(parts: &mut [Part<'_>], request: Request, mut open: Vec<bool>) {
    let was_late = Vec::from_iter(parts.iter().map(|it| it.member.is_late()));
    let mut awaited = open.iter().zip(&was_late).filter(|(open, late)| **open && !**late).count();
    let mut sending = FuturesUnordered::new();
    for (at, part) in parts.iter_mut().enumerate().filter(|(at, _)| open[*at]) {
        sending.push(async move {
            let result = part.send(request).await;
            (at, part.note(result))
        });
    }
    let mut patience_ends = None;
    while awaited > 0 || patience_ends.is_none() {
        let next = match patience_ends {
            Some(end) => timeout_at(end, sending.next()).await.unwrap_or(None),
            None => sending.next().await,
        };
        let Some((at, is_ok)) = next else { break };
        open[at] = false;
        awaited -= usize::from(!was_late[at]);
        patience_ends = patience_ends.or_else(|| is_ok.then(|| Instant::now() + PATIENCE));
    }
    drop(sending);
    for ((part, _), was_late) in
        parts.iter_mut().zip(open).zip(was_late).filter(|((_, open), _)| *open)
    {
        let late_at = part.member.late_at;
        part.note(Err(Failure::new(Code::DeadlineExceeded, "its shard does not respond in time")));
        if was_late {
            // Nobody has waited for it, so it gets its next chance as planned.
            part.member.late_at = late_at;
            part.failure.take_if(|_| matches!(request, Request::Check(_)));
        }
    }
}
