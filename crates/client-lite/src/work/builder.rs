//! The calls that start a runner, and its options.

use std::error::Error;
use std::sync::Arc;
use std::time::Duration;

use atoll_api::job_headers::Backoff;
use atoll_base::{Code, Failure, Feature};
use atoll_client_connection::clock::millis;
use bytes::Bytes;
use tokio::sync::{oneshot, watch};

use super::attempt::Callbacks;
use super::dispatcher::Dispatcher;
use super::errors::{HandlerError, text_with_causes};
use super::job::RunningJob;
use super::runner::Runner;
use crate::client::Client;
use crate::locks::SESSION_TTL;
use crate::stream::fetch::{FetchOptions, Fetcher};
use crate::stream::{Stream, StreamPosition};
use crate::txn::transaction::Transaction;

/// With a shorter one, an election would end the worker.
const TTL_MIN: Duration = Duration::from_secs(2);

/// Configures a [`Runner`].
#[must_use = "call `start` to run the jobs"]
pub struct RunnerBuilder {
    client: Client,
    streams: Vec<Stream>,
    callbacks: Callbacks,
    concurrency: u64,
    consumer: Bytes,
    weights: Option<Vec<f64>>,
    by_key: bool,
    tries: Option<u64>,
    backoff: Backoff,
    ttl: Duration,
}

impl Stream {
    /// Prepares a runner that calls `handler` for each job. `Ok` acknowledges the job. An error or
    /// a panic fails it, except for [`NeverRetry`](crate::NeverRetry) and
    /// [`RetryLater`](crate::RetryLater). If the job is lost, the handler's future is dropped.
    ///
    /// ```no_run
    /// # async fn example(mail: atoll_client_lite::Stream) -> Result<(), atoll_client_lite::Failure> {
    /// let send = async |job: atoll_client_lite::RunningJob| {
    ///     println!("sending to {}", std::str::from_utf8(&job.message().body)?);
    ///     Ok(())
    /// };
    /// let runner = mail.work(send).concurrency(8).start().await?;
    /// runner.stop(std::time::Duration::from_secs(30)).await;
    /// # Ok(())
    /// # }
    /// ```
    pub fn work<F>(
        &self,
        handler: impl Fn(RunningJob) -> F + Send + Sync + 'static,
    ) -> RunnerBuilder
    where
        F: Future<Output = Result<(), HandlerError>> + Send + 'static,
    {
        self.keyspace().client().work([self.clone()], handler)
    }

    /// As [`Stream::work`], and the handler runs in a [transaction](Client::transaction) that also
    /// acknowledges the job. So its writes happen exactly once, and not at all after an error.
    /// Only the [hold](RunnerBuilder::hold) limits its time.
    pub fn work_in_transaction<F>(
        &self,
        handler: impl Fn(Transaction, RunningJob) -> F + Send + Sync + 'static,
    ) -> RunnerBuilder
    where
        F: Future<Output = Result<(), HandlerError>> + Send + 'static,
    {
        self.keyspace().client().work_in_transaction([self.clone()], handler)
    }
}

impl Client {
    /// As [`Stream::work`], for several streams. A job of an earlier one begins first, unless the
    /// runner has [weights](RunnerBuilder::weights).
    pub fn work<F>(
        &self,
        streams: impl IntoIterator<Item = Stream>,
        handler: impl Fn(RunningJob) -> F + Send + Sync + 'static,
    ) -> RunnerBuilder
    where
        F: Future<Output = Result<(), HandlerError>> + Send + 'static,
    {
        RunnerBuilder {
            client: self.clone(),
            streams: streams.into_iter().collect(),
            callbacks: Callbacks {
                handler: Arc::new(move |job| Box::pin(handler(job))),
                on_dead: None,
                on_error: Arc::new(log),
                hold: None,
            },
            concurrency: 1,
            consumer: Bytes::from_static(b"workers"),
            weights: None,
            by_key: false,
            tries: None,
            backoff: Backoff::default(),
            ttl: SESSION_TTL,
        }
    }

    /// As [`Stream::work_in_transaction`], for several streams as in [`Client::work`].
    pub fn work_in_transaction<F>(
        &self,
        streams: impl IntoIterator<Item = Stream>,
        handler: impl Fn(Transaction, RunningJob) -> F + Send + Sync + 'static,
    ) -> RunnerBuilder
    where
        F: Future<Output = Result<(), HandlerError>> + Send + 'static,
    {
        let handler = Arc::new(handler);
        self.work(streams, move |job| {
            let handler = Arc::clone(&handler);
            async move { job.end_with(None, |it| handler(it, job.clone())).await }
        })
    }
}

impl RunnerBuilder {
    /// Sets how many handlers run at once: 1 by default, at most 1,024.
    pub fn concurrency(mut self, handlers: u64) -> Self {
        self.concurrency = handlers;
        self
    }

    /// Names the consumer, whose workers share the jobs. The default is `workers`.
    pub fn consumer(mut self, name: impl Into<Bytes>) -> Self {
        self.consumer = name.into();
        self
    }

    /// Begins the jobs of the streams in these proportions, as long as they have jobs.
    pub fn weights(mut self, weights: impl IntoIterator<Item = impl Into<f64>>) -> Self {
        self.weights = Some(weights.into_iter().map(Into::into).collect());
        self
    }

    /// As [`ConsumerBuilder::by_key`](crate::ConsumerBuilder::by_key).
    pub fn by_key(mut self) -> Self {
        self.by_key = true;
        self
    }

    /// Makes a job a dead letter after this many failures: 5 by default, and never with 0. A job may
    /// bring [its own](crate::NewMessage::with_tries).
    pub fn tries(mut self, tries: u64) -> Self {
        self.tries = Some(tries);
        self
    }

    /// Sets the pause after a failure. A job may bring [its own](crate::NewMessage::with_backoff).
    pub fn backoff(mut self, backoff: Backoff) -> Self {
        self.backoff = backoff;
        self
    }

    /// Sets the timeout of a job, which begins with its handler. By default, or with zero, there is none.
    /// The time that its transaction waits for its turn on a key does not count.
    pub fn hold(mut self, at_most: Duration) -> Self {
        self.callbacks.hold = Some(at_most).filter(|it| !it.is_zero());
        self
    }

    /// Sets what runs once for each job that dies, also by a crash or its hold. It gets the job's last
    /// error, and the transaction that makes the job a dead letter. If it fails, the job dies without
    /// its writes.
    pub fn on_dead<F>(
        mut self,
        on_dead: impl Fn(Transaction, RunningJob, String) -> F + Send + Sync + 'static,
    ) -> Self
    where
        F: Future<Output = Result<(), HandlerError>> + Send + 'static,
    {
        self.callbacks.on_dead =
            Some(Arc::new(move |it, job, error| Box::pin(on_dead(it, job, error))));
        self
    }

    /// As [`ConsumerBuilder::ttl`](crate::ConsumerBuilder::ttl).
    pub fn ttl(mut self, ttl: Duration) -> Self {
        self.ttl = ttl;
        self
    }

    /// Sets what is told of each failed or lost job, and without a job of each failure that the
    /// runner outlives. It must not block. The default logs a warning with `tracing`.
    pub fn on_error(
        mut self,
        on_error: impl Fn(&(dyn Error + 'static), Option<&RunningJob>) + Send + Sync + 'static,
    ) -> Self {
        self.callbacks.on_error = Arc::new(on_error);
        self
    }

    /// Joins the consumer of each stream, and begins to run jobs. From then on the runner outlives
    /// any error.
    ///
    /// Cancel safe: yes.
    ///
    /// # Errors
    /// `InvalidArgument` for an option outside its range; otherwise as
    /// [`ConsumerBuilder::start`](crate::ConsumerBuilder::start).
    pub async fn start(self) -> Result<Runner, Failure> {
        let weights = match &self.weights {
            None => vec![None; self.streams.len()],
            Some(all) if all.len() == self.streams.len() => all.iter().copied().map(Some).collect(),
            Some(all) => {
                let count = self.streams.len();
                let text =
                    format!("weights are {all:?}, each of the {count} streams needs one above 0");
                return Err(Failure::new(Code::InvalidArgument, text));
            }
        };
        let ttl = self.ttl.max(TTL_MIN);
        let options = FetchOptions {
            consumer: self.consumer.clone(),
            concurrency: self.concurrency,
            // A new consumer of a plain stream would otherwise skip the jobs that wait.
            from: Some(1),
            position: StreamPosition::default(),
            by_key: self.by_key,
            tries: self.tries,
            hold_ms: self.callbacks.hold.map(|it| millis(it).max(1)),
            ttl,
            runner: Some(self.backoff),
            isolate_from_failures: 0,
        };
        let mut fetcher =
            Fetcher::new(self.streams.iter().cloned().zip(weights).collect(), options)?;
        self.client.ready().await?;
        if self.callbacks.on_dead.is_some() {
            // Until then, the shard makes dead letters of which the runner would not learn.
            self.streams[0].require_feature(Feature::JobOutcomes).await?;
        }
        let client_closed = self.client.register_worker();
        let (grace_ends_at, receiver) = watch::channel(None);
        // If this call is cancelled, dropping the runner makes the worker leave.
        let (runner, (joined, has_joined)) = (Runner { grace_ends_at }, oneshot::channel());
        tokio::spawn(async move {
            let result = fetcher.join().await;
            let is_joined = result.is_ok();
            let _ = joined.send(result);
            if is_joined {
                let dispatcher =
                    Dispatcher::new(fetcher, self.streams, (self.consumer, ttl), self.callbacks);
                dispatcher.run(self.concurrency as u32, receiver, client_closed).await;
            }
        });
        has_joined
            .await
            .map_err(|_| Failure::new(Code::ShuttingDown, "the runtime is shutting down"))??;
        Ok(runner)
    }
}

fn log(error: &(dyn Error + 'static), job: Option<&RunningJob>) {
    let error = text_with_causes(error);
    match job {
        Some(job) => {
            let stream = job.stream().name().escape_ascii();
            tracing::warn!(%stream, job = %job.job_id(), %error, "job has not finished");
        }
        None => tracing::warn!(%error, "runner has no contact with a stream, and tries again"),
    }
}
