//! The argument of a handler, and the transactions that end its job.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};

use atoll_api::queued_job::QueuedJobId;
use atoll_api::{DeliveryId, Message, StreamStep};
use atoll_base::{Code, Failure, Happened};
use bytes::Bytes;
use tokio::sync::{Notify, OwnedSemaphorePermit};

use super::errors::{CommitFailed, HandlerError, Unconfirmed};
use super::outcome::{Ending, outcome_of};
use crate::stream::Stream;
use crate::stream::fetch::{FetchedJob, Retries};
use crate::txn::transaction::Transaction;
use crate::txn::turn::QueuedTime;

/// A job that a [`Runner`](crate::Runner) has given to its handler. Cloning is cheap.
#[derive(Clone)]
pub struct RunningJob(pub(super) Arc<Shared>);

pub(super) struct Shared {
    pub(super) fetched: FetchedJob,
    /// In the part of `fetched`.
    pub(super) delivery: DeliveryId,
    pub(super) retries: Retries,
    pub(super) stream: Stream,
    /// Weak, so that a program may keep the job after its handler has ended.
    pub(super) slot: Weak<OwnedSemaphorePermit>,
    pub(super) result: Mutex<Bytes>,
    /// Its end is on its way. The shard then no longer has the delivery, although it is not lost.
    pub(super) is_ending: AtomicBool,
    /// A transaction has ended it.
    pub(super) has_ended: AtomicBool,
    pub(super) lost: Notify,
    /// How long its transactions have waited for their turn on a key.
    pub(super) queued: Arc<QueuedTime>,
}

impl RunningJob {
    /// The message.
    #[must_use]
    pub fn message(&self) -> &Message {
        &self.0.fetched.delivery.message
    }

    /// The stream that the job came from.
    #[must_use]
    pub fn stream(&self) -> &Stream {
        &self.0.stream
    }

    /// How often the job has failed before.
    #[must_use]
    pub fn failures(&self) -> u64 {
        self.0.fetched.delivery.failures
    }

    /// The id of the job in its stream.
    #[must_use]
    pub fn job_id(&self) -> QueuedJobId {
        self.0.fetched.id
    }

    /// Whether its publisher has asked for its outcome; see [`NamedJob::keep`](crate::NamedJob::keep).
    #[must_use]
    pub fn keeps_outcome(&self) -> bool {
        outcome_of(self.message()).is_some()
    }

    /// Sets what [`Stream::job_result`] returns if the handler succeeds. It is stored with the ack, and
    /// only if the job [keeps its outcome](RunningJob::keeps_outcome). Python and TypeScript read it as
    /// JSON.
    pub fn set_result(&self, result: impl Into<Bytes>) {
        *self.result() = result.into();
    }

    /// Stores what [`Stream::job_status`] shows until the job has ended. It does nothing unless the job
    /// [keeps its outcome](RunningJob::keeps_outcome).
    ///
    /// # Errors
    /// As [`Keyspace::put`](crate::Keyspace::put).
    pub async fn progress(&self, progress: impl Into<Bytes>) -> Result<(), Failure> {
        self.stream().store_progress(self.message(), &progress.into()).await
    }

    /// For other languages: the position of the stream among those of the runner.
    #[doc(hidden)]
    #[must_use]
    pub fn queue(&self) -> usize {
        self.0.fetched.queue
    }

    /// For other languages: the handler counts as running until the result is dropped (WORK-1).
    #[doc(hidden)]
    #[must_use]
    pub fn keep_slot(&self) -> Option<Arc<OwnedSemaphorePermit>> {
        self.0.slot.upgrade()
    }

    /// Whether its end must also change keys.
    pub(super) fn is_tracked(&self) -> bool {
        self.keeps_outcome() || self.message().join_member().is_some()
    }

    /// Runs `body` in a transaction that also acknowledges the job, or rejects it with `error`.
    pub(super) async fn end_with<F: Future<Output = Result<(), HandlerError>>>(
        &self,
        error: Option<&str>,
        body: impl Fn(Transaction) -> F,
    ) -> Result<(), HandlerError> {
        // A transaction's closure can only fail with a `Failure`, so this one stands for `raised`.
        let placeholder =
            Failure::new(Code::Internal, "the handler has failed").with_happened(Happened::No);
        let raised = Mutex::new(None);
        let attempt = async |transaction: Transaction| {
            self.0.is_ending.store(false, Ordering::Release);
            let own_error = body(transaction.clone()).await.err();
            let has_failed = own_error.is_some();
            *raised.lock().unwrap_or_else(PoisonError::into_inner) = own_error;
            if has_failed {
                return Err(placeholder.clone());
            }
            // If the handler was told to stop while it blocked its thread, the task ends here.
            tokio::task::yield_now().await;
            self.add_end(&transaction, error).await
        };
        let client = self.stream().keyspace().client();
        let Err(failure) = client.transaction_until(None, &self.0.queued, attempt).await else {
            self.0.has_ended.store(true, Ordering::Release);
            return Ok(());
        };
        Err(match raised.into_inner().unwrap_or_else(PoisonError::into_inner) {
            Some(error) if failure == placeholder => error,
            Some(cause) => Unconfirmed { failure, cause }.into(),
            None => CommitFailed(failure).into(),
        })
    }

    async fn add_end(&self, transaction: &Transaction, error: Option<&str>) -> Result<(), Failure> {
        let delivery = self.0.delivery.clone();
        let (ending, step) = match error {
            None => (Ending::Done(self.result().clone()), StreamStep::Ack(delivery)),
            Some(error) => (Ending::Failed(error), StreamStep::reject(delivery, error)),
        };
        if self.is_tracked() {
            Box::pin(self.stream().record_end(transaction, self.message(), ending)).await?;
        }
        transaction.end_delivery(self.0.fetched.part.keyspace(), step);
        self.0.is_ending.store(true, Ordering::Release);
        Ok(())
    }

    fn result(&self) -> MutexGuard<'_, Bytes> {
        self.0.result.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
