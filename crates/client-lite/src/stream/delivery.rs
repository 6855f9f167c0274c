//! A message in the hands of the program, and its acknowledgement.

use std::borrow::Cow;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, SystemTime};

use atoll_api::queued_job::{QueuedJobId, cut_error};
use atoll_api::refusal::Refusal;
use atoll_api::{Delivery as Given, DeliveryId, Expiry, Message, StreamOp};
use atoll_base::{Code, Failure, Happened};
use atoll_client_connection::clock::millis;
use atoll_cluster::catalog::partitions::token_with_partition;
use bytes::Bytes;
use tokio::time::Instant;

use super::acks::AckQueue;
use super::jobs::timestamp;
use super::membership::Membership;
use super::suspects::Running;
use crate::kv::keyspace::Keyspace;
use crate::locks::LeaseState;

/// What the program has said about a message.
#[derive(Clone, PartialEq)]
enum Verdict {
    Ack,
    /// The pause before the next try, and the reason of the failure.
    Nak(Option<Duration>, Cow<'static, str>),
    /// The reason why no further try can succeed.
    Reject(String),
    Postpone(Expiry),
}

const DROPPED: Verdict =
    Verdict::Nak(None, Cow::Borrowed("the program dropped the job without acknowledging it"));
const PANICKED: Verdict = Verdict::Nak(None, Cow::Borrowed("the program panicked with the job"));

/// A delivery that the shard has not confirmed as over.
struct Unsettled {
    /// What is sent if the delivery is dropped.
    verdict: Verdict,
    /// An attempt to settle it has failed, and may have been applied.
    is_uncertain: bool,
    _running: Running,
}

/// Lets a transaction mark the delivery that it has acknowledged.
pub(crate) struct Settlement(Mutex<Option<Unsettled>>);

impl Settlement {
    fn lock(&self) -> MutexGuard<'_, Option<Unsettled>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn mark_settled(&self) {
        *self.lock() = None;
    }
}

/// A message delivered to this worker. Dropping it unacknowledged counts as a failure, and the
/// message is redelivered after a backoff.
#[must_use = "an unacknowledged message is redelivered"]
pub struct Delivery {
    membership: Arc<Membership>,
    acks: AckQueue,
    partition: Option<u32>,
    given: Given,
    id: DeliveryId,
    /// The shard begins to count the hold no earlier than this.
    held_since: Instant,
    settlement: Arc<Settlement>,
}

impl Delivery {
    /// `stream` is the name that the program knows.
    pub(super) fn new(
        (stream, partition): (Bytes, Option<u32>),
        (membership, acks): (Arc<Membership>, AckQueue),
        given: Given,
        running: Running,
    ) -> Self {
        let token = token_with_partition(given.token, partition.unwrap_or(0));
        let consumer = membership.consumer.clone();
        let id = DeliveryId { stream, consumer, offset: given.message.offset, token };
        let unsettled = Unsettled { verdict: DROPPED, is_uncertain: false, _running: running };
        let settlement = Arc::new(Settlement(Mutex::new(Some(unsettled))));
        Self { membership, acks, partition, given, id, held_since: Instant::now(), settlement }
    }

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

    /// The number of earlier failed deliveries of this message. A message without failures may have
    /// been processed before: by a worker that left, or just before a crash.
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

    /// The id of the message as a job of its stream.
    #[must_use]
    pub fn job_id(&self) -> QueuedJobId {
        self.membership.stream.job_id_of(self.partition, &self.given)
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

    /// Waits until the shard knows that the program has the message, so that a crash counts as a
    /// failure. Without this call, the shard learns it within about 100 milliseconds.
    ///
    /// Cancel safe: yes.
    pub async fn report_started(&self) {
        let _ = tokio::spawn(Arc::clone(&self.membership).report_started()).await;
    }

    fn hold_left(&self) -> Duration {
        self.hold().map_or(Duration::MAX, |hold| hold.saturating_sub(self.held_since.elapsed()))
    }

    /// How long the worker keeps the message without another keepalive; zero once it is lost.
    #[must_use]
    pub fn valid_for(&self) -> Duration {
        self.membership.session.tracked_lease.left().min(self.hold_left())
    }

    /// Waits until the state of the worker's session differs from `from`, and returns the new
    /// state. It is `Lost` also once the acknowledgement timeout has passed. Work on the message
    /// must then stop: another worker may get it a second later.
    ///
    /// Cancel safe: yes.
    pub async fn changed(&self, from: LeaseState) -> LeaseState {
        let changed = self.membership.session.tracked_lease.changed(from);
        tokio::time::timeout(self.hold_left(), changed).await.unwrap_or(LeaseState::Lost)
    }

    /// The id in the shard of [`Delivery::keyspace`].
    pub(crate) fn own_id(&self) -> DeliveryId {
        let stream = self.membership.stream.name.clone();
        DeliveryId { stream, token: self.given.token, ..self.id.clone() }
    }

    /// The keyspace in which the message was delivered.
    pub(crate) fn keyspace(&self) -> &Keyspace {
        &self.membership.stream.keyspace
    }

    pub(crate) fn settlement(&self) -> Arc<Settlement> {
        Arc::clone(&self.settlement)
    }

    /// Acknowledges the message, so that it is not delivered to this consumer again. Concurrent
    /// calls of one worker share a request.
    ///
    /// Cancel safe: yes; once it was polled, the acknowledgement continues in the background.
    ///
    /// # Errors
    /// `PreconditionFailed` if the worker lost the message through session expiry or the
    /// acknowledgement timeout; otherwise as [`Keyspace::put`](crate::Keyspace::put). Unless the
    /// acknowledgement was applied, the message is then redelivered.
    pub async fn ack(self) -> Result<(), Failure> {
        self.try_ack().await
    }

    /// As [`Delivery::ack`], but the worker keeps the message after an error, so that the call can
    /// be repeated.
    ///
    /// # Errors
    /// As [`Delivery::ack`].
    pub async fn try_ack(&self) -> Result<(), Failure> {
        self.settle(Verdict::Ack).await
    }

    /// Reports a failure. The message is redelivered after `pause`, which defaults to one second
    /// and doubles with each failure, up to an hour. After the consumer's last try it goes to the
    /// dead-letter stream. A pause is limited to a century.
    ///
    /// Cancel safe: as [`Delivery::ack`].
    ///
    /// # Errors
    /// As [`Delivery::ack`].
    pub async fn nak(self, pause: Option<Duration>) -> Result<(), Failure> {
        self.try_nak(pause).await
    }

    /// As [`Delivery::nak`], but the worker keeps the message after an error, so that the call can
    /// be repeated.
    ///
    /// # Errors
    /// As [`Delivery::ack`].
    pub async fn try_nak(&self, pause: Option<Duration>) -> Result<(), Failure> {
        self.try_nak_with_reason(pause, "").await
    }

    /// As [`Delivery::nak`], and `reason` becomes the job's last error. It is cut to
    /// [`JOB_ERROR_BYTES_MAX`](crate::JOB_ERROR_BYTES_MAX).
    ///
    /// # Errors
    /// As [`Delivery::ack`].
    pub async fn nak_with_reason(
        self,
        pause: Option<Duration>,
        reason: &str,
    ) -> Result<(), Failure> {
        self.try_nak_with_reason(pause, reason).await
    }

    /// As [`Delivery::nak_with_reason`], but the call can be repeated after an error.
    ///
    /// # Errors
    /// As [`Delivery::ack`].
    pub async fn try_nak_with_reason(
        &self,
        pause: Option<Duration>,
        reason: &str,
    ) -> Result<(), Failure> {
        self.settle(Verdict::Nak(pause, cut_error(reason).to_owned().into())).await
    }

    /// Makes the message a dead letter at once, whatever tries it has left. `reason` becomes its
    /// last error, as in [`Delivery::nak_with_reason`].
    ///
    /// ```no_run
    /// # use atoll_client_lite::{Delivery, Failure};
    /// # async fn example(job: Delivery) -> Result<(), Failure> {
    /// job.reject("the address does not exist").await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// Cancel safe: as [`Delivery::ack`].
    ///
    /// # Errors
    /// `InvalidArgument` for a message of a dead-letter
    /// stream. The delivery then counts as an ordinary failure. Otherwise as [`Delivery::ack`].
    pub async fn reject(self, reason: &str) -> Result<(), Failure> {
        self.try_reject(reason).await
    }

    /// As [`Delivery::reject`], but the worker keeps the message after an error.
    ///
    /// # Errors
    /// As [`Delivery::reject`].
    pub async fn try_reject(&self, reason: &str) -> Result<(), Failure> {
        self.settle(Verdict::Reject(cut_error(reason).to_owned())).await
    }

    /// Gives the message back until `delay` is over. That uses no try, and the job is listed as
    /// delayed meanwhile. If the consumer orders by key, later messages of its key wait for it.
    ///
    /// ```no_run
    /// # use atoll_client_lite::{Delivery, Failure};
    /// # async fn example(job: Delivery) -> Result<(), Failure> {
    /// job.postpone(std::time::Duration::from_secs(24 * 3600)).await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// Cancel safe: as [`Delivery::ack`].
    ///
    /// # Errors
    /// `InvalidArgument` for a delay of over 366 days.
    /// The delivery then counts as an ordinary failure. Otherwise as [`Delivery::ack`].
    pub async fn postpone(self, delay: Duration) -> Result<(), Failure> {
        self.try_postpone(delay).await
    }

    /// As [`Delivery::postpone`], until `time` by the cluster's clock. With a past time the message
    /// is due at once.
    ///
    /// # Errors
    /// As [`Delivery::postpone`].
    pub async fn postpone_until(self, time: SystemTime) -> Result<(), Failure> {
        self.try_postpone_until(time).await
    }

    /// As [`Delivery::postpone`], but the worker keeps the message after an error.
    ///
    /// # Errors
    /// As [`Delivery::postpone`].
    pub async fn try_postpone(&self, delay: Duration) -> Result<(), Failure> {
        let until = Expiry::After(millis(delay));
        self.settle(Verdict::Postpone(until)).await
    }

    /// As [`Delivery::postpone_until`], but the worker keeps the message after an error.
    ///
    /// # Errors
    /// As [`Delivery::postpone`].
    pub async fn try_postpone_until(&self, time: SystemTime) -> Result<(), Failure> {
        let until = Expiry::At(timestamp(time));
        self.settle(Verdict::Postpone(until)).await
    }

    /// Whether the delivery is known to be over.
    #[doc(hidden)]
    #[must_use]
    pub fn is_settled(&self) -> bool {
        self.settlement.lock().is_none()
    }

    async fn settle(&self, verdict: Verdict) -> Result<(), Failure> {
        if let Some(unsettled) = &mut *self.settlement.lock() {
            // The call may be cancelled.
            unsettled.verdict = verdict.clone();
        }
        let stream = &self.membership.stream;
        let result = match verdict {
            Verdict::Ack => self.acks.ack(stream, self.own_id()).await,
            Verdict::Nak(..) | Verdict::Reject(_) | Verdict::Postpone(_) => {
                stream.command(self.op(&verdict)).await.map(drop)
            }
        };
        let mut result = result.map_err(|it| stream.keyspace.lost_if_replaced(it));
        let mut state = self.settlement.lock();
        match (&mut result, &mut *state) {
            (Err(failure), Some(unsettled))
                if failure.code != Code::PreconditionFailed || is_lock_lost(failure) =>
            {
                unsettled.is_uncertain |= failure.happened != Happened::No;
                if let Verdict::Ack = verdict {
                    unsettled.verdict = Verdict::Nak(None, format!("ack failed: {failure}").into());
                } else if is_verdict_refused(failure) {
                    unsettled.verdict = Verdict::Nak(None, failure.message.clone().into());
                }
            }
            (Err(failure), Some(Unsettled { is_uncertain: true, .. })) => {
                (failure.happened, *state) = (Happened::Maybe, None);
            }
            _ => *state = None,
        }
        result
    }

    /// Sets the reason of the nak that is sent if the delivery is dropped.
    #[doc(hidden)]
    pub fn note_error(&self, text: &str) {
        if let Some(Unsettled { verdict: Verdict::Nak(_, reason), .. }) =
            &mut *self.settlement.lock()
        {
            *reason = cut_error(text).to_owned().into();
        }
    }

    /// Drops the delivery without an ack or nak, for a worker that has already left.
    pub fn forget(self) {
        self.settlement.mark_settled();
    }

    fn op(&self, verdict: &Verdict) -> StreamOp {
        match verdict {
            Verdict::Ack => StreamOp::Ack(self.own_id()),
            Verdict::Nak(pause, reason) => {
                self.membership.stream.nak_op(self.own_id(), pause.map(millis), reason)
            }
            Verdict::Reject(reason) => {
                StreamOp::Reject { delivery: self.own_id(), reason: reason.clone() }
            }
            Verdict::Postpone(until) => {
                StreamOp::Postpone { delivery: self.own_id(), until: *until }
            }
        }
    }
}

impl Drop for Delivery {
    fn drop(&mut self) {
        let Some(verdict) = self.settlement.lock().take().map(|it| it.verdict) else { return };
        let verdict =
            if std::thread::panicking() && verdict == DROPPED { PANICKED } else { verdict };
        let runtime = &self.keyspace().inner().runtime;
        let (membership, op) = (Arc::clone(&self.membership), self.op(&verdict));
        let nak = self.op(&DROPPED);
        runtime.spawn(async move {
            if membership.command_until_answered(op).await.as_ref().is_err_and(is_verdict_refused) {
                let _ = membership.command_until_answered(nak).await;
            }
        });
    }
}

/// Whether a repeat of the verdict would be refused too, while a plain nak would be accepted.
fn is_verdict_refused(failure: &Failure) -> bool {
    failure.code == Code::InvalidArgument || is_lock_lost(failure)
}

/// Whether a guard has refused an ack. The worker then still has the message.
fn is_lock_lost(failure: &Failure) -> bool {
    matches!(Refusal::of(failure), Some(Refusal::LockLost { .. }))
}
