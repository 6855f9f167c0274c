//! The calls that start a runner, and its options.

use std::error::Error;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use atoll_base::{Code, Failure, Happened};
use bytes::Bytes;
use tokio::sync::watch;

use super::attempt::Callbacks;
use super::dispatcher::Dispatcher;
use super::errors::{HandlerError, Unconfirmed, text_with_causes};
use super::job::RunningJob;
use super::priorities::Priorities;
use super::queue::Queue;
use super::runner::Runner;
use crate::client::Client;
use crate::locks::SESSION_TTL;
use crate::stream::{ConsumerBuilder, Isolation, PREFETCH_MAX, Stream};
use crate::txn::transaction::Transaction;

/// A worker fetches a job ahead for each slot, and at least so many. Otherwise a queue would look
/// empty while its next jobs are on their way, and lose its turn.
const READ_AHEAD_MIN: u64 = 4;

/// Configures a [`Runner`].
#[must_use = "call `start` to run the jobs"]
pub struct RunnerBuilder {
    client: Client,
    streams: Vec<Stream>,
    callbacks: Callbacks,
    concurrency: u64,
    consumer: Bytes,
    weights: Option<Vec<u32>>,
    by_key: bool,
    tries: Option<u64>,
    hold: Option<Duration>,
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
                on_error: Arc::new(log),
            },
            concurrency: 1,
            consumer: Bytes::from_static(b"workers"),
            weights: None,
            by_key: false,
            tries: None,
            hold: None,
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
        let client = self.clone();
        self.work(streams, move |job| transact(client.clone(), Arc::clone(&handler), job))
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
    pub fn weights(mut self, weights: impl IntoIterator<Item = u32>) -> Self {
        self.weights = Some(weights.into_iter().collect());
        self
    }

    /// As [`ConsumerBuilder::by_key`].
    pub fn by_key(mut self) -> Self {
        self.by_key = true;
        self
    }

    /// As [`ConsumerBuilder::tries`].
    pub fn tries(mut self, tries: u64) -> Self {
        self.tries = Some(tries);
        self
    }

    /// Sets the timeout of a job, which begins with its handler; see [`ConsumerBuilder::hold`].
    pub fn hold(mut self, at_most: Duration) -> Self {
        self.hold = Some(at_most);
        self
    }

    /// As [`ConsumerBuilder::ttl`].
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
    /// `InvalidArgument` for an option outside its range; otherwise as [`ConsumerBuilder::start`].
    pub async fn start(self) -> Result<Runner, Failure> {
        self.check()?;
        self.client.ready().await?;
        let client_closed = self.client.register_worker();
        let isolation = Isolation::for_runner(self.ttl, self.tries);
        let mut queues = Vec::new();
        // One after the other, so that the first jobs of an earlier stream arrive earlier.
        for stream in &self.streams {
            queues.push(Queue::join(stream.clone(), self.worker(stream), isolation.clone()).await?);
        }
        let dispatcher = Dispatcher {
            queues,
            priorities: self.weights.as_deref().map_or(Priorities::Strict, Priorities::weighted),
            concurrency: self.concurrency as u32,
            callbacks: self.callbacks,
        };
        let (grace_ends_at, receiver) = watch::channel(None);
        tokio::spawn(dispatcher.run(receiver, client_closed));
        Ok(Runner { grace_ends_at })
    }

    fn check(&self) -> Result<(), Failure> {
        let streams = self.streams.len();
        let text = match &self.weights {
            _ if streams == 0 => "a runner needs at least one stream".to_owned(),
            _ if !(1..=PREFETCH_MAX).contains(&self.concurrency) => {
                format!("concurrency is {}, 1 to {PREFETCH_MAX} are allowed", self.concurrency)
            }
            Some(weights) if weights.len() != streams || weights.contains(&0) => {
                format!("weights are {weights:?}, each of the {streams} streams needs one above 0")
            }
            _ => return Ok(()),
        };
        Err(Failure::new(Code::InvalidArgument, text))
    }

    fn worker(&self, stream: &Stream) -> ConsumerBuilder {
        // A new consumer of a plain stream would otherwise skip the jobs that wait.
        let worker = stream.consumer(self.consumer.clone()).from(1).ttl(self.ttl);
        let ahead = self.concurrency.max(READ_AHEAD_MIN);
        let mut worker = worker.prefetch(PREFETCH_MAX.min(self.concurrency + ahead));
        if self.by_key {
            worker = worker.by_key();
        }
        if let Some(tries) = self.tries {
            worker = worker.tries(tries);
        }
        if let Some(hold) = self.hold {
            worker = worker.hold(hold);
        }
        let callbacks = self.callbacks.clone();
        worker.on_outage = Some(Arc::new(move |failure| callbacks.report(failure, None)));
        worker
    }
}

/// Commits the handler's writes with the job's ack.
async fn transact<F: Future<Output = Result<(), HandlerError>>>(
    client: Client,
    handler: Arc<impl Fn(Transaction, RunningJob) -> F>,
    job: RunningJob,
) -> Result<(), HandlerError> {
    // A transaction's closure can only fail with a `Failure`, so this one stands for `raised`.
    let placeholder =
        Failure::new(Code::Internal, "the handler has failed").with_happened(Happened::No);
    let raised = Mutex::new(None);
    let attempt = async |transaction: Transaction| {
        let error = handler(transaction.clone(), job.clone()).await.err();
        let has_failed = error.is_some();
        *raised.lock().unwrap_or_else(PoisonError::into_inner) = error;
        if has_failed {
            return Err(placeholder.clone());
        }
        // If the handler was told to stop while it blocked its thread, the task ends here.
        tokio::task::yield_now().await;
        job.ack_in(&transaction);
        Ok(())
    };
    let Err(failure) = client.transaction(attempt).await else { return Ok(()) };
    Err(match raised.into_inner().unwrap_or_else(PoisonError::into_inner) {
        Some(error) if failure == placeholder => error,
        Some(cause) => Unconfirmed { failure, cause }.into(),
        None => failure.into(),
    })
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
