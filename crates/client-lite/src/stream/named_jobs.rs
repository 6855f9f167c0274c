//! Publishes and cancels jobs by names that their publishers choose.

use std::pin::pin;
use std::time::{Duration, SystemTime};

use atoll_api::job_headers::outcome_prefix;
use atoll_api::queue_op::{FindJob, FoundJob, NamedPublish, QueueOp, QueueReply};
use atoll_api::queued_job::{JobOutcome, QueuedJobId};
use atoll_api::refusal::keyspace_over_quota;
use atoll_api::stream_op::NAME_BYTES_MAX;
use atoll_api::{Command, Compare, CompareTarget, KeyEnd, Relation, TxnOp};
use atoll_api::{
    NewMessage, Op, Reply, Retention, StreamOp, StreamReply, StreamStep, TxnStep, is_dead_letters,
};
use atoll_base::{Code, Failure, Happened, Retry};
use atoll_client_connection::clock::millis;
use atoll_cluster::catalog::partitions::{Partitions, partition_of_name};
use bytes::Bytes;
use tokio::time::Instant;

use super::jobs::{PublishedJob, check_no_delay, timestamp};
use super::{Stream, publisher};
use crate::rpc::call::{Where, unexpected};
use crate::rpc::group::{Offer, Request, Sent};
use crate::rpc::key_order::{Access, Turn};

/// A job with a name that its publisher chooses, for [`Stream::publish_named_job`].
///
/// A name acts on its jobs that *wait*, which includes those that are delayed or retrying. It does
/// not act on a job that a worker has, or on a dead letter.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct NamedJob(pub(crate) Box<NamedPublish>);

impl NamedJob {
    /// A job that replaces the waiting jobs of its name. The name has 1 to 256 bytes.
    ///
    /// In a stream with partitions, the name selects the partition. So the key of the message must be
    /// the name, unless it has neither a key nor a subject.
    #[must_use]
    pub fn new(name: impl Into<Bytes>, message: NewMessage) -> Self {
        let name = name.into();
        Self(Box::new(NamedPublish {
            name,
            message,
            due: None,
            keeps_existing: false,
            may_grow: true,
        }))
    }

    /// Makes the job due at `time` by the cluster's clock. Its message must have no delay.
    #[must_use]
    pub fn at(mut self, time: SystemTime) -> Self {
        self.0.due = Some(timestamp(time));
        self
    }

    /// Leaves the job out as a duplicate if one of its name waits.
    #[must_use]
    pub fn keep_existing(mut self) -> Self {
        self.0.keeps_existing = true;
        self
    }

    /// Has a runner store the job's progress and outcome, and keep them for `time` after its end. See
    /// [`Stream::job_result`].
    #[must_use]
    pub fn keep(mut self, time: Duration) -> Self {
        let message = std::mem::take(&mut self.0.message);
        self.0.message = message.with_outcome(&self.0.name, millis(time).max(1));
        self
    }

    /// The key with the result of an earlier job, which a transaction deletes with this publish. A job
    /// with an id may be a repeat of the very job that has stored it.
    pub(crate) fn outdated_result(&self, stream: &[u8]) -> Option<Bytes> {
        let NamedPublish { name, message, .. } = &*self.0;
        (keeps_outcome(message) && message.id.is_none()).then(|| result_key(stream, name))
    }

    pub(crate) fn into_step(self, stream: Bytes) -> StreamStep {
        StreamStep::PublishNamed { stream, job: self.0 }
    }
}

impl Stream {
    /// Publishes a job that replaces the waiting jobs of its name, or that one of them keeps out. A
    /// job that is no larger than what it replaces also fits into a full stream or a full byte quota.
    /// Concurrent calls with one name are applied in order.
    ///
    /// ```no_run
    /// # use atoll_client_lite::{Failure, NamedJob, NewMessage, Stream};
    /// # async fn example(mails: Stream, monday: std::time::SystemTime) -> Result<(), Failure> {
    /// let reminder = NewMessage { body: "invoice 17".into(), ..NewMessage::default() };
    /// mails.publish_named_job(NamedJob::new("remind-17", reminder).at(monday)).await?;
    /// if !mails.cancel_named_job("remind-17").await?.is_done() {
    ///     println!("too late");
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// `PreconditionFailed` if it is not a work stream, or has JetStream's options or consumers;
    /// `InvalidArgument` for a name or a key that [`NamedJob::new`] does not
    /// allow; otherwise as [`Stream::publish_job_at`].
    pub async fn publish_named_job(&self, job: NamedJob) -> Result<PublishedJob, Failure> {
        self.publish_named_op(*job.0).await
    }

    /// For gateways: as [`Stream::publish_named_job`].
    ///
    /// # Errors
    /// As [`Stream::publish_named_job`].
    #[doc(hidden)]
    pub async fn publish_named_op(&self, job: NamedPublish) -> Result<PublishedJob, Failure> {
        self.check_message(&job.message)?;
        job.due.map_or(Ok(()), |_| check_no_delay(&job.message))?;
        let (name, has_outcome) = (job.name.clone(), keeps_outcome(&job.message));
        let mut partition = None;
        let offer = |deadline| {
            let offered = self.offer_named(&job, deadline)?;
            partition = offered.1;
            Some(offered.0)
        };
        let key = (&self.name, &job.name);
        let keyspace = self.keyspace.known_id();
        let (mut turn, deadline) = self.keyspace.turn(key, Some(Access::Write), offer).await?;
        let (stream, mut published) = match Turn::take_sent(&mut turn) {
            Some(Sent::Applied(applied)) => {
                let job = PublishedJob::new(partition, publisher::appended(applied.reply)?);
                (self.of_group((applied.shard, partition), keyspace), job)
            }
            _ => {
                let stream = self.until(deadline);
                Turn::run(turn.as_ref(), pin!(stream.append_within_quota(job))).await?
            }
        };
        // The next call with the name need not wait for the id.
        drop(turn);
        let stream = stream.until(deadline);
        if has_outcome && !published.duplicate {
            // The job is published, so this must not fail the call.
            if let Err(failure) = Box::pin(stream.forget_earlier_result(&name, published.id)).await
            {
                tracing::warn!(%failure, "the outcome of an earlier job of this name stays");
            }
        }
        stream.identify(vec![&mut published.id]).await;
        Ok(published)
    }

    /// Deletes the result of an earlier job. If the new job is removed without an outcome, that result
    /// would pass for its own.
    async fn forget_earlier_result(&self, name: &[u8], job: QueuedJobId) -> Result<(), Failure> {
        let key = result_key(&self.name, name);
        let Some(stored) = self.keyspace.get(key.clone()).await? else { return Ok(()) };
        if offset_in_result(&stored.value).is_some_and(|offset| offset >= job.offset) {
            return Ok(());
        }
        let (end, target) = (KeyEnd::Single, CompareTarget::Mod(stored.mod_revision));
        let compares = vec![Compare { key: key.clone(), end, target, relation: Relation::Equal }];
        let then = vec![TxnStep::delete(key.clone(), KeyEnd::Single)];
        let command = Command::anonymous(Op::Txn(TxnOp { compares, then, otherwise: Vec::new() }));
        let dest = Where::Key { keyspace: self.keyspace.target(), key: &key };
        self.keyspace.inner().execute(dest, command, self.keyspace.deadline()).await.map(drop)
    }

    /// Cancels the waiting jobs of a name. The outcome is [`JobOutcome::Done`] if there was one. That
    /// also works in a full stream and at a full byte quota.
    ///
    /// # Errors
    /// As [`Stream::publish_named_job`].
    pub async fn cancel_named_job(&self, name: impl Into<Bytes>) -> Result<JobOutcome, Failure> {
        let name: &Bytes = &name.into();
        let mut partition = None;
        let offer = |deadline| {
            let (part, op);
            (part, partition, op) = self.cancel_op(name, self.known().as_ref()).ok()?;
            let request = Request::Command(Op::Stream(op));
            (!part.is_guarded()).then(|| part.keyspace.offer(&part.home(), request, deadline))
        };
        let key = (&self.name, name);
        let keyspace = self.keyspace.known_id();
        let (mut turn, deadline) = self.keyspace.turn(key, Some(Access::Write), offer).await?;
        let (stream, mut outcome) = match Turn::take_sent(&mut turn) {
            Some(Sent::Applied(applied)) => (
                self.of_group((applied.shard, partition), keyspace),
                cancelled(applied.reply, partition)?,
            ),
            _ => {
                let stream = self.until(deadline);
                Turn::run(turn.as_ref(), pin!(stream.remove_named(name))).await?
            }
        };
        drop(turn);
        if let JobOutcome::Done(id) = &mut outcome {
            stream.until(deadline).identify(vec![id]).await;
        }
        Ok(outcome)
    }

    /// Refuses a job that will be published later, if this stream would refuse it now.
    pub(crate) async fn check_named_job(&self, job: &NamedPublish) -> Result<(), Failure> {
        self.check_message(&job.message)?;
        job.due.map_or(Ok(()), |_| check_no_delay(&job.message))?;
        if !(1..=NAME_BYTES_MAX).contains(&job.name.len()) {
            let text =
                format!("job name has {} bytes, 1 to {NAME_BYTES_MAX} are allowed", job.name.len());
            return Err(Failure::new(Code::InvalidArgument, text));
        }
        if self.counts().await?.0.info.options.retention != Retention::Work
            || is_dead_letters(&self.name)
        {
            let text = format!(
                "jobs of {} can't have names: it is not a work stream",
                self.name.escape_ascii()
            );
            return Err(Failure::new(Code::PreconditionFailed, text));
        }
        self.known().map_or(Ok(()), |record| record.partition_of_job(job).map(drop))
    }

    /// Finds the last job of a name that a consumer has yet to finish.
    pub(crate) async fn find_named_job(&self, name: &Bytes) -> Result<FoundJob, Failure> {
        self.routed(|record| async move {
            let partition = record.as_ref().map(|it| partition_of_name(name, it.count));
            let (part, _) = self.locate_job(QueuedJobId::new(partition, 0), record.as_ref())?;
            part.find_own_job(FindJob::Named(name.clone())).await
        })
        .await
    }

    /// Offers a publish for a group, and returns the job's partition too.
    fn offer_named(&self, job: &NamedPublish, deadline: Instant) -> Option<(Offer, Option<u32>)> {
        let record = self.known();
        let partition = record.as_ref().map(|it| it.partition_of_job(job)).transpose().ok()?;
        let (part, _) = self.locate_job(QueuedJobId::new(partition, 0), record.as_ref()).ok()?;
        let (stream, job) = (part.name.clone(), Box::new(job.clone()));
        let op = match part.is_guarded() {
            true => publisher::guarded(&part, StreamStep::PublishNamed { stream, job }),
            false => Op::Stream(StreamOp::Queue { stream, op: QueueOp::PublishNamed(job) }),
        };
        let mut offer = part.keyspace.offer(&part.home(), Request::Command(op), deadline);
        offer.retries_at_byte_quota = true;
        Some((offer, partition))
    }

    async fn append_within_quota(
        &self,
        mut job: NamedPublish,
    ) -> Result<(Self, PublishedJob), Failure> {
        let first = self.append_named(&job).await;
        job.may_grow = false;
        retry_at_byte_quota(first, |it| it.as_mut().err(), || Some(self.append_named(&job))).await
    }

    async fn append_named(&self, job: &NamedPublish) -> Result<(Self, PublishedJob), Failure> {
        self.routed_in_one_keyspace(|stream, record| async move {
            let partition = record.as_ref().map(|it| it.partition_of_job(job)).transpose()?;
            let (part, _) = stream.locate_job(QueuedJobId::new(partition, 0), record.as_ref())?;
            let op = QueueOp::PublishNamed(Box::new(job.clone()));
            match part.command(StreamOp::Queue { stream: part.name.clone(), op }).await? {
                StreamReply::Published(all) if all.len() == 1 => {
                    Ok(PublishedJob::new(partition, all[0]))
                }
                other => Err(unexpected("a publish", &other)),
            }
        })
        .await
    }

    async fn remove_named(&self, name: &Bytes) -> Result<(Self, JobOutcome), Failure> {
        self.routed_in_one_keyspace(|stream, record| async move {
            let (part, partition, op) = stream.cancel_op(name, record.as_ref())?;
            cancelled(part.reply_to(op).await?, partition)
        })
        .await
    }

    /// Returns the partition of a name, its number, and the command that cancels the name there.
    fn cancel_op(
        &self,
        name: &Bytes,
        record: Option<&Partitions>,
    ) -> Result<(Self, Option<u32>, StreamOp), Failure> {
        let partition = record.map(|it| partition_of_name(name, it.count));
        let (part, _) = self.locate_job(QueuedJobId::new(partition, 0), record)?;
        let (stream, op) = (part.name.clone(), QueueOp::CancelNamed(name.clone()));
        Ok((part, partition, StreamOp::Queue { stream, op }))
    }
}

fn keeps_outcome(message: &NewMessage) -> bool {
    message.headers.iter().any(|(name, _)| name == "atoll-keep")
}

fn result_key(stream: &[u8], name: &[u8]) -> Bytes {
    [&outcome_prefix(stream, name), &b"result"[..]].concat().into()
}

/// A stored result begins with the time and the offset of its job: see `docs/formats/job-outcomes.md`.
fn offset_in_result(value: &[u8]) -> Option<u64> {
    let order = value.split(|it| *it == b' ').next()?;
    str::from_utf8(order).ok()?.split_once('.')?.1.parse().ok()
}

fn cancelled(reply: Reply, partition: Option<u32>) -> Result<JobOutcome, Failure> {
    match reply {
        Reply::Queue(QueueReply::Changed(JobOutcome::Done(id))) => {
            Ok(JobOutcome::Done(QueuedJobId::new(partition, id.offset)))
        }
        Reply::Queue(QueueReply::Changed(too_late)) => Ok(too_late),
        other => Err(unexpected("a cancel", &other)),
    }
}

/// Only the shard knows whether a named job adds anything. So if a byte quota has refused the `first`
/// request, `without_growth` sends it again, on condition that it does not.
pub(crate) async fn retry_at_byte_quota<T, F: Future<Output = T>>(
    mut first: T,
    failure_of: fn(&mut T) -> Option<&mut Failure>,
    without_growth: impl FnOnce() -> Option<F>,
) -> T {
    let is_refused = |it: &Failure, code| (it.code, it.happened) == (code, Happened::No);
    let over_quota = failure_of(&mut first)
        .filter(|it| is_refused(it, Code::DiskFull) && keyspace_over_quota(it).is_some());
    let Some(over_quota) = over_quota else { return first };
    let Some(second) = without_growth() else { return first };
    let mut second = Box::pin(second).await;
    // If the shard had no room, the quota is the cause.
    if let Some(failure) = failure_of(&mut second)
        && is_refused(failure, Code::Overloaded)
        && failure.retry == Retry::Never
    {
        std::mem::swap(failure, over_quota);
    }
    second
}

/// Adds that condition to the named jobs among the steps. Returns whether any has lacked it.
pub(crate) fn forbid_growth<'a>(steps: impl Iterator<Item = &'a mut TxnStep>) -> bool {
    let mut has_changed = false;
    for step in steps {
        if let TxnStep::Stream(StreamStep::PublishNamed { job, .. }) = step {
            has_changed |= std::mem::take(&mut job.may_grow);
        }
    }
    has_changed
}
