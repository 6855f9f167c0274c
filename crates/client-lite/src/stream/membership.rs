//! A worker's registration with a consumer, and the reports that it sends.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use atoll_api::consumer_control::reservation_valid_for;
use atoll_api::{StreamOp, Token, Worker, WorkerReport, WorkerState};
use atoll_base::{Code, Failure, Retry};
use bytes::Bytes;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep};

use super::Stream;
use super::progress::{Progress, Report};
use crate::locks::cleanup::{ATTEMPT_TIMEOUT, is_unanswered, until_answered};
use crate::locks::{LeaseState, LockSession};

/// Backoff after a transient error.
pub(super) const RETRY_BACKOFF: Duration = Duration::from_millis(200);
/// The shard learns of a message that the program still has after one to two of these intervals.
const REPORT_INTERVAL: Duration = Duration::from_millis(50);
/// A program that has not asked for a message for so long is busy.
const BUSY_AFTER: Duration = Duration::from_millis(500);

/// Since when the program has not asked for a message; `None` while it waits for one.
#[derive(Clone)]
pub(super) struct AwaySince(Arc<Mutex<Option<Instant>>>);

/// The program waits for a message until this is dropped.
pub(super) struct Asking<'a>(&'a AwaySince);

impl AwaySince {
    pub(super) fn now() -> Self {
        Self(Arc::new(Mutex::new(Some(Instant::now()))))
    }

    fn lock(&self) -> MutexGuard<'_, Option<Instant>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn asking(&self) -> Asking<'_> {
        *self.lock() = None;
        Asking(self)
    }
}

impl Drop for Asking<'_> {
    fn drop(&mut self) {
        *self.0.lock() = Some(Instant::now());
    }
}

/// A worker in an ordinary stream or in one partition. It is valid for one session.
pub(super) struct Membership {
    pub(super) stream: Stream,
    pub(super) consumer: Bytes,
    pub(super) session: Arc<LockSession>,
    pub(super) worker: Worker,
    progress: Mutex<Progress>,
    fetched: Notify,
    has_ended: AtomicBool,
    /// Whether the program has got a delivery that counts against a rate.
    is_rate_limited: AtomicBool,
    /// When the last accepted reservation was first sent.
    reserved_at: Mutex<Option<Instant>>,
}

/// A worker that may have joined. Dropping it removes the worker (HOLD-4).
pub(super) struct Joining(Option<Arc<Membership>>);

impl Joining {
    pub(super) fn new(membership: &Arc<Membership>) -> Self {
        Self(Some(Arc::clone(membership)))
    }

    pub(super) fn disarm(mut self) {
        self.0 = None;
    }
}

impl Drop for Joining {
    fn drop(&mut self) {
        if let Some(membership) = self.0.take() {
            membership.spawn_leave(membership.last_commands(false));
        }
    }
}

impl Membership {
    pub(super) fn new(
        (stream, consumer): (Stream, Bytes),
        session: Arc<LockSession>,
        worker: Worker,
    ) -> Self {
        let (progress, fetched, has_ended, is_rate_limited) = Default::default();
        Self {
            stream,
            consumer,
            session,
            worker,
            progress,
            fetched,
            has_ended,
            is_rate_limited,
            reserved_at: Mutex::new(None),
        }
    }

    /// Whether the worker has lost its messages, or is giving them back.
    pub(super) fn is_over(&self) -> bool {
        self.has_ended.load(Ordering::Acquire) || self.session.lease_state() == LeaseState::Lost
    }

    pub(super) fn end(&self) {
        self.has_ended.store(true, Ordering::Release);
    }

    pub(super) fn progress(&self) -> MutexGuard<'_, Progress> {
        self.progress.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Notes that the deliveries up to `token` wait for the program.
    pub(super) fn on_fetched(&self, token: Token) {
        self.progress().fetched = token;
        self.fetched.notify_one();
    }

    /// Repeats a command until the shard answers it or the membership is over.
    pub(super) async fn command_until_answered(&self, op: StreamOp) -> Result<(), Failure> {
        let stream = self.stream_for_cleanup();
        until_answered(|| self.is_over(), || stream.command(op.clone())).await.map(drop)
    }

    fn stream_for_cleanup(&self) -> Stream {
        let mut stream = self.stream.clone();
        stream.keyspace = stream.keyspace.with_timeout(ATTEMPT_TIMEOUT);
        stream
    }

    fn op(&self, Report { number, started, state }: Report) -> StreamOp {
        let (stream, consumer) = (self.stream.name.clone(), self.consumer.clone());
        StreamOp::Report(WorkerReport {
            stream,
            consumer,
            worker: self.worker,
            number,
            started,
            state,
        })
    }

    async fn send(&self, report: Report) -> Result<(), Failure> {
        self.command_until_answered(self.op(report)).await?;
        self.progress().on_confirmed(report);
        Ok(())
    }

    /// Sends the reports that become due, until one is refused.
    pub(super) async fn send_reports(&self, away_since: &AwaySince) -> Failure {
        loop {
            while !self.progress().needs_tick() {
                self.fetched.notified().await;
            }
            sleep(REPORT_INTERVAL).await;
            let is_away = away_since.lock().is_some_and(|it| it.elapsed() >= BUSY_AFTER);
            let Some(report) = self.progress().tick(is_away) else { continue };
            if let Err(failure) = self.send(report).await {
                return failure;
            }
        }
    }

    /// Reports at once which messages the program has. A refusal also reaches the worker's task.
    pub(super) async fn report_started(self: Arc<Self>) {
        let report = self.progress().report_started();
        let _ = self.send(report).await;
    }

    /// Reports a delivery that counts against a rate. Its period begins with the report.
    pub(super) fn report_rate_limited(self: &Arc<Self>) {
        self.is_rate_limited.store(true, Ordering::Relaxed);
        tokio::spawn(Arc::clone(self).report_started());
    }

    /// Whether a delivery with so many reservations may have stopped counting against the rate (STREAM-17).
    pub(super) fn may_have_lapsed(&self, reservations: u32) -> bool {
        let valid_for = reservation_valid_for(reservations);
        self.reserved_at().is_none_or(|at| at.elapsed() >= valid_for)
    }

    fn reserved_at(&self) -> MutexGuard<'_, Option<Instant>> {
        self.reserved_at.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Reserves a delivery for the program, or skips it if the worker has lost it.
    pub(super) async fn reserve(self: Arc<Self>, token: Token) -> Result<(), Failure> {
        let report = self.progress().report(WorkerState::Reserving(token));
        let sent_at = Instant::now();
        match self.send(report).await {
            Ok(()) => {
                *self.reserved_at() = Some(sent_at);
                Ok(())
            }
            Err(failure)
                if self.is_over()
                    || matches!(failure.code, Code::PreconditionFailed | Code::NotFound) =>
            {
                self.progress().skip(token);
                Ok(())
            }
            other => other,
        }
    }

    /// Removes the worker. After a transient error a task repeats that, since other workers may keep
    /// the session alive.
    pub(super) async fn leave(&self, has_crashed: bool) -> Result<(), Failure> {
        let ops = self.last_commands(has_crashed);
        let left = run_all(&self.stream, &ops).await;
        if left.as_ref().is_err_and(is_unanswered) {
            self.spawn_leave(ops);
        }
        left
    }

    fn spawn_leave(&self, ops: Vec<StreamOp>) {
        let stream = self.stream_for_cleanup();
        let lease = Arc::clone(&self.session.tracked_lease);
        self.stream.keyspace.inner().runtime.spawn(async move {
            if let Err(failure) = lease.withdraw(|| run_all(&stream, &ops)).await {
                tracing::debug!(%failure, "a worker did not leave its consumer");
            }
        });
    }

    fn last_commands(&self, has_crashed: bool) -> Vec<StreamOp> {
        if has_crashed {
            return vec![self.op(self.progress().report(WorkerState::Crashed))];
        }
        // What is unreported when the worker leaves does not count against the rate.
        let is_rate_limited = self.is_rate_limited.load(Ordering::Relaxed);
        let report = is_rate_limited.then(|| self.op(self.progress().report_started()));
        let (stream, consumer) = (self.stream.name.clone(), self.consumer.clone());
        report
            .into_iter()
            .chain([StreamOp::Leave { stream, consumer, worker: self.worker }])
            .collect()
    }
}

async fn run_all(stream: &Stream, ops: &[StreamOp]) -> Result<(), Failure> {
    for op in ops {
        stream.command(op.clone()).await?;
    }
    Ok(())
}

/// Whether the worker should retry after this error.
pub(crate) fn is_transient(failure: &Failure) -> bool {
    failure.retry != Retry::Never || failure.code == Code::DeadlineExceeded
}
