//! The task that fetches a worker's deliveries from one shard, and joins again when it must.

use std::sync::Arc;
use std::time::Duration;

use atoll_api::{Delivery as Given, Token};
use atoll_base::{Code, Failure};
use atoll_client_connection::observer::{CallMemory, Fetch, HeldBytes};
use atoll_cluster::{StreamQuery, StreamQueryResponse};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot, watch};
use tokio::time::Instant;

use super::acks::AckTask;
use super::consumer::ConsumerBuilder;
use super::membership::{AwaySince, Membership, RETRY_BACKOFF, is_transient};
use crate::rpc::call::unexpected;

/// Duration of one long poll.
const POLL_TIMEOUT: Duration = Duration::from_secs(20);
/// Bytes of the messages of all partitions that wait for `Consumer::next`.
pub(super) const READ_AHEAD_BYTES_MAX: u32 = 16 << 20;
/// Bytes of the messages of one response, about.
const RESPONSE_BYTES: u32 = 1 << 20;
/// How long a poll may keep bytes of the queue from other partitions.
const RESERVED_POLL_TIMEOUT: Duration = Duration::from_secs(2);

/// A delivery that waits for `Consumer::next`.
pub(super) struct Received {
    pub(super) given: Given,
    /// The partition; 0 without partitions.
    pub(super) at: u32,
    pub(super) membership: Arc<Membership>,
    /// The bytes of its response.
    _bytes: Arc<(OwnedSemaphorePermit, HeldBytes)>,
}

/// The task that polls for deliveries.
pub(super) struct Poller {
    pub(super) builder: ConsumerBuilder,
    /// The partition; 0 without partitions.
    pub(super) at: u32,
    /// The free bytes of the queue.
    pub(super) bytes: Arc<Semaphore>,
    pub(super) memory: CallMemory,
    pub(super) sender: mpsc::Sender<Result<Received, Failure>>,
    pub(super) away_since: AwaySince,
}

impl Poller {
    /// Works until its `Member` stops it or the client is closed, and then leaves. `stopped` gets
    /// a value if the program has crashed.
    pub(super) async fn run(
        self,
        mut membership: Arc<Membership>,
        acks: AckTask,
        (mut stopped, mut client_closed): (oneshot::Receiver<()>, watch::Receiver<bool>),
    ) -> Result<(), Failure> {
        let work = async {
            self.work(&mut membership).await;
            // The program may still acknowledge what it has.
            std::future::pending().await
        };
        let has_crashed = tokio::select! {
            biased;
            sent = &mut stopped => Some(sent.is_ok()),
            _ = client_closed.changed() => None,
            never = work => never,
        };
        membership.end();
        acks.finish().await;
        let left = membership.leave(has_crashed.unwrap_or_else(|| *client_closed.borrow())).await;
        // `Client::close` waits for this.
        drop(client_closed);
        if has_crashed.is_none() {
            let closed = Failure::new(Code::PreconditionFailed, "the worker's client was closed");
            let _ = self.sender.send(Err(closed)).await;
        }
        match left {
            Err(failure) if failure.code != Code::NotFound => Err(failure),
            _ => Ok(()),
        }
    }

    /// Polls and reports, and joins again when it must, until a permanent error.
    async fn work(&self, membership: &mut Arc<Membership>) {
        loop {
            let keyspace = &self.builder.parent.as_ref().unwrap_or(&membership.stream).keyspace;
            let failure = tokio::select! {
                biased;
                failure = keyspace.renamed() => {
                    membership.end();
                    // If this fails, the messages go to other workers when the session ends.
                    let _ = membership.leave(false).await;
                    // The stream that has the name now has other partitions, and a bound handle
                    // does not reach it.
                    let is_bound = self.builder.stream.keyspace.bound_id.is_some();
                    if self.builder.parent.is_some() || is_bound {
                        let _ = self.sender.send(Err(failure)).await;
                        return;
                    }
                    Some(failure)
                }
                failure = self.poll(membership) => failure,
                failure = membership.send_reports(&self.away_since) => Some(failure),

            };
            let mut outcome = match failure {
                None => return,
                // The lease expired or the stream is gone. Rejoining shows which.
                Some(failure) if failure.code == Code::NotFound => {
                    membership.end();
                    self.builder.join().await
                }
                Some(failure) => Err(failure),
            };
            while let Err(failure) = outcome {
                if !is_transient(&failure) {
                    let is_gone = self.builder.stream.keyspace.known_id().is_none();
                    let failure = match &self.builder.parent {
                        Some(parent) if is_gone => parent.without_partitions(failure),
                        _ => failure,
                    };
                    let _ = self.sender.send(Err(failure)).await;
                    return;
                }
                tracing::debug!(%failure, "retrying to join a consumer");

                tokio::time::sleep(RETRY_BACKOFF).await;
                outcome = self.builder.join().await;
            }
            if let Ok(next) = outcome {
                *membership = next;
            }
        }
    }

    /// Forwards deliveries until an error occurs. Returns `None` if the consumer was dropped.
    async fn poll(&self, membership: &Arc<Membership>) -> Option<Failure> {
        let stream = &self.builder.stream;
        let mut after = Token(0);
        // The bytes for a response that was dropped.
        let mut reserved = None;
        loop {
            // Idle workers may have taken the messages of a dropped response.
            membership.progress().fetched = after;
            let query = StreamQuery::Deliveries {
                stream: stream.name.clone(),
                consumer: self.builder.consumer.clone(),
                worker: membership.worker,
                after,
            };
            let own: Option<(OwnedSemaphorePermit, HeldBytes)> = reserved.take();
            let timeout = if own.is_some() { RESERVED_POLL_TIMEOUT } else { POLL_TIMEOUT };
            let all = match stream.query_until(query, Instant::now() + timeout).await {
                Ok(StreamQueryResponse::Deliveries(all)) => all,
                Ok(other) => return Some(unexpected("a delivery poll", &other)),
                Err(failure) if failure.code == Code::DeadlineExceeded => continue,
                Err(failure) if is_transient(&failure) && !membership.is_over() => {
                    tracing::debug!(%failure, "retrying the delivery poll");
                    tokio::time::sleep(RETRY_BACKOFF).await;
                    continue;
                }
                Err(failure) => return Some(failure),
            };
            let Some(last) = all.last().map(|it| it.token) else {
                // The shard also ends a poll early when the consumer is paused or over a limit.
                membership.progress().offer_waiting();
                continue;
            };
            membership.on_fetched(last);
            let cost = all.iter().map(|it| it.message.cost()).sum::<u64>();
            let cost = cost.min(READ_AHEAD_BYTES_MAX.into()) as u32;
            let has_room = own.is_some() || self.memory.has_room(cost as usize, Fetch::Ahead);
            let own = own.and_then(|(mut permit, _)| permit.split(cost as usize));
            let free = || Arc::clone(&self.bytes).try_acquire_many_owned(cost).ok();
            let Some(permit) = own.or_else(free).filter(|_| has_room) else {
                drop(all);
                let wanted = Arc::clone(&self.bytes).acquire_many_owned(cost.max(RESPONSE_BYTES));
                reserved = Some((wanted.await.ok()?, self.memory.reserve(cost as usize).await));
                continue;
            };
            let bytes = Arc::new((permit, self.memory.hold(cost as usize)));
            for given in all {
                after = given.token;
                let (at, membership, _bytes) =
                    (self.at, Arc::clone(membership), Arc::clone(&bytes));
                let item = Received { given, at, membership, _bytes };
                if self.sender.send(Ok(item)).await.is_err() {
                    return None;
                }
            }
        }
    }
}
