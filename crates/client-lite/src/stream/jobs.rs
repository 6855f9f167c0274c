//! Lists and changes the jobs of a queue.

use std::pin::pin;
use std::time::{SystemTime, UNIX_EPOCH};

use atoll_api::queue_op::{
    FindJob, FoundJob, FoundJobs, JobsQuery, QueueOp, QueueReply, SelectJobs,
};
use atoll_api::queued_job::{
    JOBS_PER_PAGE_MAX, JobOutcome, QueuedJobCounts, QueuedJobId, QueuedJobPage, QueuedJobState,
};
use atoll_api::refusal::Refusal;
use atoll_api::{Appended, NewMessage, Reply, StreamOp, StreamReply, is_dead_letters};
use atoll_base::{Code, Failure, Feature, Happened, KeyspaceId, ShardId, Timestamp};
use atoll_client_connection::clock::millis;
use atoll_cluster::catalog::partitions::Partitions;
use atoll_cluster::{StreamQuery, StreamQueryResponse};
use bytes::Bytes;
use futures_util::future::{join_all, try_join_all};

use super::partitions::{each, spread_over};
use super::{Stream, publisher};
use crate::rpc::call::unexpected;
use crate::rpc::group::Sent;
use crate::rpc::key_order::{Access, Turn};

/// A page ends after so many queries, or after the query with which it reaches so many bytes.
const PAGE_QUERIES_MAX: usize = 512;
const PAGE_BYTES_MAX: u64 = 512 << 10;

/// The result of publishing a job.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct PublishedJob {
    /// What names the job.
    pub id: QueuedJobId,
    /// The message was left out as a duplicate or because of its name, and `id` names the job that
    /// stays.
    pub duplicate: bool,
}

impl PublishedJob {
    pub(crate) fn new(partition: Option<u32>, appended: Appended) -> Self {
        Self { id: QueuedJobId::new(partition, appended.offset), duplicate: appended.duplicate }
    }
}

impl Stream {
    /// As [`Stream::publish`], and returns the id of the job. Concurrent calls are not batched, and are
    /// ordered only by key; for many jobs use [`Stream::publish_jobs`].
    ///
    /// # Errors
    /// As [`Stream::publish`].
    pub async fn publish_job(&self, message: NewMessage) -> Result<PublishedJob, Failure> {
        self.publish_one_job(&message, None).await
    }

    /// As [`Stream::publish_all`], and returns the id of each job.
    ///
    /// # Errors
    /// As [`Stream::publish_all`].
    pub async fn publish_jobs(
        &self,
        messages: Vec<NewMessage>,
    ) -> Result<Vec<PublishedJob>, Failure> {
        let (messages, deadline) = (&messages, self.keyspace.deadline());
        let publish = |it: Self| async move { it.publish_with_partitions(messages.clone()).await };
        let (stream, all) = self.in_one_keyspace(publish).await?;
        let mut jobs = Vec::from_iter(all.into_iter().map(|(at, it)| PublishedJob::new(at, it)));
        stream.until(deadline).identify(jobs.iter_mut().map(|it| &mut it.id).collect()).await;
        Ok(jobs)
    }

    /// As [`Stream::publish_job`], for a job that is due at `time` by the cluster's clock, instead of
    /// after a delay. With a past time it is due at once.
    ///
    /// ```no_run
    /// # use atoll_client_lite::{Failure, NewMessage, Stream};
    /// # async fn example(mails: Stream, monday: std::time::SystemTime) -> Result<(), Failure> {
    /// let reminder = NewMessage { body: "invoice 17".into(), ..NewMessage::default() };
    /// let job = mails.publish_job_at(reminder, monday).await?;
    /// if !mails.cancel_job(job.id).await?.is_done() {
    ///     println!("too late");
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// `InvalidArgument` if the time is over 366 days ahead or the message has a delay;
    /// otherwise as [`Stream::publish`].
    pub async fn publish_job_at(
        &self,
        message: NewMessage,
        time: SystemTime,
    ) -> Result<PublishedJob, Failure> {
        check_no_delay(&message)?;
        self.publish_one_job(&message, Some(timestamp(time))).await
    }

    /// Returns a page of at most `limit` jobs that a consumer has in a state. `from` is the `next` of
    /// the page before. A work stream without consumers shows its jobs under any name. Jobs that
    /// change their state meanwhile may be missed.
    ///
    /// ```no_run
    /// # use atoll_client_lite::{Failure, QueuedJobState, Stream};
    /// # async fn example(mails: Stream) -> Result<(), Failure> {
    /// for job in mails.list_jobs("mailer", QueuedJobState::Dead, None, 100).await?.jobs {
    ///     println!("{}: {:?}", job.id, job.last_error);
    ///     mails.run_job_now(job.id).await?;
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// `NotFound` if the stream or the consumer does not exist, or if `from` is of another stream.
    /// `InvalidArgument` unless `limit` is 1 to 1,000, `PreconditionFailed` for a consumer of JetStream;
    /// otherwise as [`Keyspace::get`](crate::Keyspace::get).
    pub async fn list_jobs(
        &self,
        consumer: impl Into<Bytes>,
        state: QueuedJobState,
        from: Option<QueuedJobId>,
        limit: u64,
    ) -> Result<QueuedJobPage, Failure> {
        let consumer: &Bytes = &consumer.into();
        if !(1..=JOBS_PER_PAGE_MAX).contains(&limit) {
            let text = format!("limit is {limit} jobs, 1 to {JOBS_PER_PAGE_MAX} are allowed");
            return Err(Failure::new(Code::InvalidArgument, text));
        }
        self.require_stream_ids(from).await?;
        let list = |it: Self, record: Option<Partitions>| async move {
            it.list_page(consumer, state, (from, limit), record.as_ref()).await
        };
        Ok(self.routed_in_one_keyspace(list).await?.1)
    }

    async fn list_page(
        &self,
        consumer: &Bytes,
        state: QueuedJobState,
        (from, limit): (Option<QueuedJobId>, u64),
        record: Option<&Partitions>,
    ) -> Result<QueuedJobPage, Failure> {
        // The id is read before the jobs, so that no job gets the id of a later stream.
        let start_of = |partition| async move {
            let start = QueuedJobId::new(partition, 0);
            Ok::<_, Failure>(start.in_stream(self.read_id(start, record).await?))
        };
        let mut at = start_of(from.map_or(record.map(|_| 0), |it| it.partition)).await?;
        if let Some(from) = from {
            if from.stream_id.is_some() && from.stream_id != at.stream_id {
                return Err(from.of_another_stream(&self.name));
            }
            at.offset = from.offset;
        }
        let mut page = QueuedJobPage::default();
        let mut bytes = 0;
        for _ in 0..PAGE_QUERIES_MAX {
            let (part, _) = self.locate_job(at, record)?;
            let select = SelectJobs::List(state, limit - page.jobs.len() as u64);
            let found = part.find_jobs(consumer, at.offset, select).await?;
            bytes += found.cost();
            for mut job in found.jobs {
                job.id.partition = at.partition;
                job.id.stream_id = at.stream_id;
                page.jobs.push(job);
            }
            let next_partition = at.partition.map(|it| it + 1);
            match found.resume {
                Some(offset) => at.offset = offset,
                None if next_partition == record.map(|it| it.count) => return Ok(page),
                None => at = start_of(next_partition).await?,
            }
            if page.jobs.len() as u64 >= limit || bytes >= PAGE_BYTES_MAX {
                break;
            }
        }
        at.is_dead = state == QueuedJobState::Dead;
        page.next = Some(at);
        Ok(page)
    }

    /// Counts a consumer's jobs in each state. If the stream has delayed jobs, this takes a request
    /// for about every 1,000 jobs that the workers have not reached, so the counts are not of one moment.
    ///
    /// # Errors
    /// As [`Stream::list_jobs`].
    pub async fn count_jobs(&self, consumer: impl Into<Bytes>) -> Result<QueuedJobCounts, Failure> {
        let consumer: &Bytes = &consumer.into();
        self.routed(|record| async move {
            let parts = self.parts(record.as_ref());
            let all = try_join_all(parts.iter().map(|it| it.count_own_jobs(consumer))).await?;
            let mut counts = QueuedJobCounts::default();
            for (state, count) in all.concat() {
                counts.count_in(state, count);
            }
            Ok(counts)
        })
        .await
    }

    /// Finds a job with its deliveries, and returns the partition or stream in which those end.
    pub(crate) async fn find_job(&self, job: QueuedJobId) -> Result<(Self, FoundJob), Failure> {
        self.routed(|record| async move {
            let (part, _) = self.locate_job(job, record.as_ref())?;
            part.in_one_keyspace(async |it| it.find_own_job(FindJob::At(job.offset)).await).await
        })
        .await
    }

    pub(super) async fn find_own_job(&self, which: FindJob) -> Result<FoundJob, Failure> {
        match self.query(StreamQuery::Job { stream: self.name.clone(), which }).await? {
            StreamQueryResponse::Job(found) => Ok(*found),
            other => Err(unexpected("a query of a job", &other)),
        }
    }

    /// Ends the delay or the backoff of a job, or retries a dead letter as [`Stream::redrive`] does.
    /// Pauses, limits and the order of its key still apply. A job that the workers have not reached
    /// keeps its place in the stream.
    ///
    /// # Errors
    /// As [`Stream::cancel_job`], but it needs no work stream; `Overloaded` if the stream has no room
    /// for the dead letter; `InvalidArgument` on a dead-letter stream without consumers.
    pub async fn run_job_now(&self, job: QueuedJobId) -> Result<JobOutcome, Failure> {
        // There the job would be due for nobody, and stay dead.
        if is_dead_letters(&self.name) && self.counts().await?.0.info.consumers.is_empty() {
            let (home, dead) = (self.home(), QueuedJobId::dead(job.partition, job.offset));
            let (name, home) = (self.name.escape_ascii(), home.escape_ascii());
            let text = format!("{name} has no consumer: retry job {dead} of stream {home} instead");
            return Err(Failure::new(Code::InvalidArgument, text));
        }
        self.change_job(job, QueueOp::RunNow).await
    }

    /// Cancels all jobs that no worker has, and returns their number. Dead letters stay, and so do
    /// later jobs. It takes several commands, between which workers go on.
    ///
    /// # Errors
    /// As [`Stream::cancel_job`].
    pub async fn purge_jobs(&self) -> Result<u64, Failure> {
        self.purge_parts(QueuedJobId::new(None, 0)).await
    }

    /// As [`Stream::purge_jobs`], for the dead letters of all consumers.
    ///
    /// # Errors
    /// As [`Stream::cancel_job`].
    pub async fn purge_dead_jobs(&self) -> Result<u64, Failure> {
        self.purge_parts(QueuedJobId::dead(None, 0)).await
    }

    async fn publish_one_job(
        &self,
        message: &NewMessage,
        due: Option<Timestamp>,
    ) -> Result<PublishedJob, Failure> {
        self.check_message(message)?;
        let key = super::order_key(message);
        let access = (!key.is_empty()).then_some(Access::Write);
        let mut partition = None;
        let offer = |deadline| {
            let offered = publisher::offer(self, message, due, deadline);
            partition = offered.1;
            Some(offered.0)
        };
        let keyspace = self.keyspace.known_id();
        let (mut turn, deadline) = self.keyspace.turn((&self.name, key), access, offer).await?;
        let (stream, mut job) = match Turn::take_sent(&mut turn) {
            Some(Sent::Applied(applied)) => {
                let job = PublishedJob::new(partition, publisher::appended(applied.reply)?);
                (self.of_group((applied.shard, partition), keyspace), job)
            }
            _ => {
                let stream = self.until(deadline);
                Turn::run(turn.as_ref(), pin!(stream.append_job(message, due))).await?
            }
        };
        // The next call on the key need not wait for the id.
        drop(turn);
        stream.until(deadline).identify(vec![&mut job.id]).await;
        Ok(job)
    }

    /// The handle for the ids of a call that a group has sent. `began_in` is the keyspace that had
    /// the name when the call began, so no job gets the id of a later stream.
    ///
    /// Without partitions, a group follows the name into a new keyspace, which its shard then shows.
    pub(super) fn of_group(
        &self,
        (shard, partition): (ShardId, Option<u32>),
        began_in: Option<KeyspaceId>,
    ) -> Self {
        let of_shard = self.keyspace.inner().map.load().shard(shard).ok().map(|it| it.keyspace);
        let id = of_shard.filter(|_| partition.is_none()).or(began_in);
        let id = id.or_else(|| self.keyspace.known_id());
        id.map_or_else(|| self.clone(), |id| self.bound_to(id))
    }

    /// Returns the handle through which the job was published too.
    async fn append_job(
        &self,
        message: &NewMessage,
        due: Option<Timestamp>,
    ) -> Result<(Self, PublishedJob), Failure> {
        self.routed_in_one_keyspace(|stream, record| async move {
            let partition = record.as_ref().map(|it| spread_over(it.count)(message));
            let (part, _) = stream.locate_job(QueuedJobId::new(partition, 0), record.as_ref())?;
            let op = publisher::publish_op(part.name.clone(), message.clone(), due);
            match part.command(op).await? {
                StreamReply::Published(all) if all.len() == 1 => {
                    Ok(PublishedJob::new(partition, all[0]))
                }
                other => Err(unexpected("a publish", &other)),
            }
        })
        .await
    }

    pub(crate) async fn change_job(
        &self,
        job: QueuedJobId,
        op: fn(QueuedJobId) -> QueueOp,
    ) -> Result<JobOutcome, Failure> {
        self.require_stream_ids(Some(job)).await?;
        self.keyspace.inner().check_cluster_of(&self.name, job)?;
        let change = |stream: Self, record: Option<Partitions>| async move {
            let (part, own) = stream.locate_job(job, record.as_ref())?;
            let op = StreamOp::Queue { stream: part.name.clone(), op: op(own) };
            match part.reply_to(op).await.map_err(|it| self.name_unknown_job(job, it))? {
                Reply::Queue(QueueReply::Changed(outcome)) => Ok(outcome),
                other => Err(unexpected("a change of a job", &other)),
            }
        };
        let (stream, mut outcome) = self.routed_in_one_keyspace(change).await?;
        if let JobOutcome::Done(id) = &mut outcome {
            id.partition = job.partition;
            // A dead letter that was named by its bare offset has been retried under a new id.
            if *id != job && id.stream_id.is_none() {
                stream.identify(vec![id]).await;
            }
        }
        Ok(outcome)
    }

    /// A shard knows only the name of its partition, and the job's id in that partition.
    fn name_unknown_job(&self, job: QueuedJobId, failure: Failure) -> Failure {
        let is_unknown = failure.code == Code::NotFound && Refusal::of(&failure).is_none();
        if !is_unknown || job.partition.is_none() {
            return failure;
        }
        let message = match job.stream_id {
            Some(_) => job.of_another_stream(&self.name).message,
            None => format!("stream {} never had job {job}", self.name.escape_ascii()),
        };
        failure.with_message(message)
    }

    async fn purge_parts(&self, from: QueuedJobId) -> Result<u64, Failure> {
        let purge = |stream: Self, record: Option<Partitions>| async move {
            let parts = stream.parts(record.as_ref());
            each(join_all(parts.iter().map(|it| it.purge_own(from))).await)
        };
        Ok(self.routed_in_one_keyspace(purge).await?.1.iter().sum())
    }

    async fn purge_own(&self, mut from: QueuedJobId) -> Result<u64, Failure> {
        let mut total = 0;
        let mut next = Some((0, u64::MAX));
        while let Some((offset, before)) = next {
            from.offset = offset;
            let op = QueueOp::Purge { from, before };
            match self.reply_to(StreamOp::Queue { stream: self.name.clone(), op }).await {
                Ok(Reply::Queue(QueueReply::Purged { count, rest })) => {
                    total += count;
                    next = rest;
                }
                Ok(other) => return Err(unexpected("a purge", &other)),
                Err(failure) if total == 0 => return Err(failure),
                Err(failure) => {
                    let message = format!("{}; {total} jobs were removed", failure.message);
                    return Err(failure.with_happened(Happened::Maybe).with_message(message));
                }
            }
        }
        Ok(total)
    }

    async fn count_own_jobs(
        &self,
        consumer: &Bytes,
    ) -> Result<Vec<(QueuedJobState, u64)>, Failure> {
        let mut counts = Vec::new();
        for select in [SelectJobs::Count, SelectJobs::CountDead] {
            let mut next = Some(0);
            while let Some(from) = next {
                let found = self.find_jobs(consumer, from, select).await?;
                counts.extend(found.counts);
                next = found.resume;
            }
        }
        Ok(counts)
    }

    async fn find_jobs(
        &self,
        consumer: &Bytes,
        from: u64,
        select: SelectJobs,
    ) -> Result<FoundJobs, Failure> {
        let query = JobsQuery { consumer: consumer.clone(), from, select };
        match self.query(StreamQuery::Jobs { stream: self.name.clone(), query }).await? {
            StreamQueryResponse::Jobs(found) => Ok(found),
            other => Err(unexpected("a list of jobs", &other)),
        }
    }

    /// The partition of a job, or this stream if it has none, and the job's id there.
    pub(super) fn locate_job(
        &self,
        job: QueuedJobId,
        record: Option<&Partitions>,
    ) -> Result<(Self, QueuedJobId), Failure> {
        let own = job.within_partition(&self.name, record.map_or(0, |it| it.count))?;
        let part = record.zip(job.partition).map(|(record, at)| self.at(record, at));
        Ok((part.unwrap_or_else(|| self.clone()), own))
    }

    async fn require_stream_ids(&self, job: Option<QueuedJobId>) -> Result<(), Failure> {
        match job.and_then(|it| it.stream_id) {
            Some(_) => self.require_feature(Feature::StreamIds).await,
            None => Ok(()),
        }
    }
}

pub(crate) fn timestamp(time: SystemTime) -> Timestamp {
    Timestamp(millis(time.duration_since(UNIX_EPOCH).unwrap_or_default()))
}

/// Checks a message that has a due time. The shard would ignore its delay.
pub(crate) fn check_no_delay(message: &NewMessage) -> Result<(), Failure> {
    if message.delay_ms == 0 {
        return Ok(());
    }
    let text = format!("message has a due time and a delay of {} ms: give one", message.delay_ms);
    Err(Failure::new(Code::InvalidArgument, text))
}
