//! Cancels a job by its id. If somebody waits for the job, the caller ends it as a runner would.

use atoll_api::queue_op::QueueOp;
use atoll_api::queued_job::{JobOutcome, QueuedJobId};
use atoll_api::{StreamOp, StreamStep};
use atoll_base::{Failure, Feature};

use super::errors::is_lost;
use super::outcome::{Ending, outcome_of};
use crate::stream::Stream;
use crate::txn::transaction::Transaction;

impl Stream {
    /// Removes a job from a work stream, or removes a dead letter. After [`JobOutcome::Done`] no
    /// worker gets it any more. It may have been tried before, and one of several consumers may have
    /// finished it. Its [outcome](Stream::job_status) says that it was cancelled, and its
    /// [join](Stream::publish_join) counts it as dead.
    ///
    /// # Errors
    /// `NotFound` if the stream never had the job, as after a restore; `PreconditionFailed` if it is
    /// not a work stream, or has JetStream's options or consumers; otherwise as
    /// [`Keyspace::put`](crate::Keyspace::put).
    pub async fn cancel_job(&self, job: QueuedJobId) -> Result<JobOutcome, Failure> {
        Box::pin(self.cancel(job, false)).await
    }

    /// As [`Stream::cancel_job`], also if a worker has the job. A runner tells its handler to stop within
    /// about two seconds, and the handler's transaction can no longer commit.
    ///
    /// # Errors
    /// As [`Stream::cancel_job`].
    pub async fn force_cancel_job(&self, job: QueuedJobId) -> Result<JobOutcome, Failure> {
        self.require_feature(Feature::JobOutcomes).await?;
        Box::pin(self.cancel(job, true)).await
    }

    async fn cancel(
        &self,
        id: QueuedJobId,
        takes_from_workers: bool,
    ) -> Result<JobOutcome, Failure> {
        let client = self.keyspace().client();
        client.ready().await?;

        while !id.is_dead && self.has_feature(Feature::JobOutcomes) {
            let (part, found) = self.find_job(id).await?;
            let Some(message) = found.job.map(|it| it.message) else { break };
            let is_held = !found.deliveries.is_empty();
            let is_awaited = outcome_of(&message).is_some() || message.join_member().is_some();
            if is_held && !takes_from_workers || !is_held && !is_awaited {
                break;
            }
            let end = async |transaction: Transaction| {
                self.keyspace().guards().iter().for_each(|it| transaction.guarded_by(it.clone()));
                let is_recorded =
                    self.record_end(&transaction, &message, Ending::Cancelled).await?;
                // This step also refuses the id of another stream.
                let cancel =
                    transaction.cancel_job(self.keyspace().name(), self.name().clone(), id);
                for delivery in &found.deliveries {
                    transaction.end_delivery(part.keyspace(), StreamStep::Ack(delivery.clone()));
                }
                Ok((cancel, is_recorded))
            };
            match client.transaction(end).await {
                Ok((cancel, _)) if cancel.is_cancelled() == Some(true) => {
                    return Ok(JobOutcome::Done(id));
                }
                // The job has ended by itself meanwhile.
                Ok((_, false)) if !is_held => break,
                // Other consumers may still have the job, or a worker has just got it. Its end is
                // recorded by now, so it must not go on. That takes several commands, which can't share
                // the id of a gateway's caller.
                Ok(_) => {
                    let keyspace = self.keyspace().clone().with_stream_command_id(None);
                    return Box::pin(keyspace.stream(self.name().clone()).remove_rest(id)).await;
                }
                // Its worker has just ended it, so it may be anywhere now.
                Err(failure) if is_lost(&failure) => {}
                Err(failure) => return Err(failure),
            }
        }

        self.change_job(id, QueueOp::Cancel).await
    }

    /// Removes a job whose cancel is recorded, wherever it is.
    async fn remove_rest(&self, id: QueuedJobId) -> Result<JobOutcome, Failure> {
        while self.change_job(id, QueueOp::Cancel).await? == JobOutcome::InProgress {
            let (part, found) = self.find_job(id).await?;
            for delivery in found.deliveries {
                match part.apply(StreamOp::Ack(delivery)).await {
                    Err(failure) if !is_lost(&failure) => return Err(failure),
                    _ => {}
                }
            }
        }
        Ok(JobOutcome::Done(id))
    }
}
