//! Durable streams: publishing, reading, and consumers that share work.

mod acks;
mod consumer;
mod controls;
mod creation;
mod delivery;
mod drain;
#[doc(hidden)]
pub mod fetch;
mod gateway;
mod identity;
mod jobs;
mod membership;
mod named_jobs;
mod partition_reader;
mod partitions;
mod poller;
mod position;
mod progress;
mod publisher;
pub mod pull;
pub(crate) mod queues;
mod read_cursor;
mod reader;
mod subjects;
mod suspects;
mod turns;

use atoll_api::stream_op::{DELAY_MS_MAX, PUBLISH_BYTES_MAX, check_delay};
use atoll_api::{
    Appended, NewMessage, Op, Reply, StreamInfo, StreamOp, StreamOptions, StreamReply,
    StreamStatus, StreamUpdate, dead_letters_of, stream_home,
};
use atoll_base::{Code, Failure, Happened, KeyspaceId};
use atoll_cluster::catalog::partitions::Partitions;
use atoll_cluster::{RequestBody, ResponseBody, StreamQuery, StreamQueryResponse};
use bytes::Bytes;
use futures_util::future::join_all;

pub(crate) use acks::{AckQueue, AckTask};
pub use consumer::{Consumer, ConsumerBuilder};
pub use controls::SchedulePage;
pub use delivery::Delivery;
pub(crate) use delivery::Settlement;
pub use drain::WorkInProgress;
pub use jobs::PublishedJob;
pub(crate) use jobs::{check_no_delay, timestamp};
pub(crate) use membership::is_transient;
pub use named_jobs::NamedJob;
pub(crate) use named_jobs::{forbid_growth, retry_at_byte_quota};
pub use position::StreamPosition;
pub(crate) use publisher::publish_step;
pub(crate) use queues::Publishers;
pub use reader::{MessageReader, ReadBuilder};

use crate::KeyRange;
use crate::client::Client;
use crate::kv::keyspace::Keyspace;
use crate::rpc::call::{Where, unexpected};

/// Concurrent queries of [`Keyspace::streams`]. A backup lists streams while writes are delayed.
const SHARDS_AT_ONCE: usize = 256;

/// A handle to a stream. Cloning is cheap.
///
/// ```no_run
/// # async fn example(client: atoll_client_lite::Client) -> Result<(), atoll_client_lite::Failure> {
/// use atoll_client_lite::{NewMessage, Retention, StreamOptions};
///
/// let jobs = client.stream("jobs");
/// jobs.create(StreamOptions { retention: Retention::Work, ..StreamOptions::default() }).await?;
/// jobs.publish(NewMessage { body: "resize 17.png".into(), ..NewMessage::default() }).await?;
/// let mut worker = jobs.consumer("resizer").start().await?;
/// while let Some(job) = worker.next().await {
///     let job = job?;
///     println!("{:?}", job.message().body);
///     job.ack().await?;
/// }
/// # Ok(())
/// # }
/// ```
#[derive(Clone)]
pub struct Stream {
    keyspace: Keyspace,
    name: Bytes,
}

impl Client {
    /// Returns a stream in the keyspace `default`.
    #[must_use]
    pub fn stream(&self, name: impl Into<Bytes>) -> Stream {
        self.keyspace("default").stream(name)
    }
}

impl Keyspace {
    /// Returns a stream. Streams and keys have separate namespaces.
    #[must_use]
    pub fn stream(&self, name: impl Into<Bytes>) -> Stream {
        Stream { keyspace: self.clone(), name: name.into() }
    }

    /// The names of all streams of the keyspace, in order, dead-letter streams included.
    ///
    /// # Errors
    /// As [`Keyspace::get`].
    pub async fn streams(&self) -> Result<Vec<Bytes>, Failure> {
        let mut all = self.ordinary_streams().await?;
        all.extend(self.partitioned_streams().await?);
        all.sort_unstable();
        all.dedup();
        Ok(all)
    }

    /// As [`Keyspace::streams`], without those that have partitions.
    #[doc(hidden)]
    pub async fn ordinary_streams(&self) -> Result<Vec<Bytes>, Failure> {
        let mut all = Vec::new();
        for response in self.query_shards(StreamQuery::List).await? {
            match response {
                StreamQueryResponse::Names(names) => all.extend(names),
                other => return Err(unexpected("a list of streams", &other)),
            }
        }
        all.sort_unstable();
        all.dedup();
        Ok(all)
    }

    /// Sends a query that names no stream to each shard. One that merges meanwhile may respond twice.
    async fn query_shards(&self, query: StreamQuery) -> Result<Vec<StreamQueryResponse>, Failure> {
        let deadline = self.deadline();
        let shards = self.shards(&crate::Keys::all(), deadline).await?;
        // From each start to the next one, so that the ranges cover all keys.
        let mut starts: Vec<Bytes> = shards.into_iter().map(|it| it.start).collect();
        starts.push(Bytes::new());
        starts.sort_unstable();
        starts.dedup();
        let mut all = Vec::new();
        for first in (0..starts.len()).step_by(SHARDS_AT_ONCE) {
            let mut queries = Vec::new();
            for at in first..starts.len().min(first + SHARDS_AT_ONCE) {
                let range =
                    KeyRange { start: starts[at].clone(), end: starts.get(at + 1).cloned() };
                queries.push(self.query_range(&query, range, deadline));
            }
            for responses in futures_util::future::join_all(queries).await {
                all.extend(responses?);
            }
        }
        Ok(all)
    }

    /// Sends it to the shards of a range: one, unless that has split meanwhile.
    async fn query_range(
        &self,
        query: &StreamQuery,
        range: KeyRange,
        deadline: tokio::time::Instant,
    ) -> Result<Vec<StreamQueryResponse>, Failure> {
        let mut all = Vec::new();
        let mut next = Some(range.start.clone());
        while let Some(key) = next.filter(|key| range.contains(key)) {
            let at = self.part_key(&key).await?;
            let before = self.inner().end_of_shard(&at)?;
            let body = RequestBody::Stream(query.clone());
            match self.inner().read(Where::Owner(&at), body, deadline).await? {
                (_, ResponseBody::Stream(response)) => all.push(response),
                (_, other) => return Err(unexpected("a list of streams", &other)),
            }
            next = before.into_iter().chain(self.inner().end_of_shard(&at)?).min();
        }
        Ok(all)
    }
}

impl Stream {
    /// The stream name.
    #[must_use]
    pub fn name(&self) -> &Bytes {
        &self.name
    }

    /// The keyspace that the stream is in.
    #[must_use]
    pub fn keyspace(&self) -> &Keyspace {
        &self.keyspace
    }

    /// Creates the stream. Nothing happens if it exists with the same options. A limit that has its
    /// default matches any, and so does every limit after [`Stream::update`].
    ///
    /// # Errors
    /// `AlreadyExists` if it exists with different options; otherwise as [`Keyspace::put`].
    pub async fn create(&self, options: StreamOptions) -> Result<(), Failure> {
        Box::pin(self.create_ordinary(options)).await
    }

    /// Changes the stream's limits. If it is above the new ones, a work stream refuses messages
    /// until it is below them, and any other stream removes its oldest messages. With partitions,
    /// they apply to each.
    ///
    /// ```no_run
    /// # async fn example(jobs: atoll_client_lite::Stream) -> Result<(), atoll_client_lite::Failure> {
    /// let mut update = atoll_client_lite::StreamUpdate::default();
    /// update.max_bytes = Some(10 << 30);
    /// jobs.update(update).await
    /// # }
    /// ```
    ///
    /// # Errors
    /// `NotFound` if the stream does not exist, `InvalidArgument` for a limit that its kind does
    /// not have; otherwise as [`Keyspace::put`].
    pub async fn update(&self, update: StreamUpdate) -> Result<(), Failure> {
        self.routed(|record| async move {
            let parts = self.parts(record.as_ref());
            let op = |it: &Self| StreamOp::Update { stream: it.name.clone(), update };
            partitions::each(join_all(parts.iter().map(|it| it.command(op(it)))).await).map(drop)
        })
        .await
    }

    /// Moves the stream's dead letters back to its end, oldest first and at most `limit`, and
    /// returns their number. Each gets new tries and goes only to the consumer at which it failed.
    /// Messages that fail during the call stay dead letters.
    ///
    /// Cancel safe: each message is in exactly one of the two streams.
    ///
    /// ```no_run
    /// # async fn example(jobs: atoll_client_lite::Stream) -> Result<(), atoll_client_lite::Failure> {
    /// println!("{} messages are tried again", jobs.redrive(None).await?);
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// `NotFound` if the stream does not exist, `Overloaded` when it is full, `PreconditionFailed`
    /// when a worker has the next dead letter; otherwise as
    /// [`Keyspace::put`]. The message says how many were moved before.
    pub async fn redrive(&self, limit: Option<u64>) -> Result<u64, Failure> {
        let redrive = |stream: Self, record: Option<Partitions>| async move {
            let mut moved = 0;
            for part in stream.parts(record.as_ref()) {
                match part.redrive_own(limit.unwrap_or(u64::MAX), &mut moved).await {
                    Ok(()) => {}
                    Err(failure) if moved == 0 => return Err(failure),
                    Err(mut failure) => {
                        // Otherwise the call would start again in another stream of this name.
                        if partitions::is_missing(&failure) {
                            failure.happened = Happened::Maybe;
                        }
                        let message =
                            format!("{}; {moved} dead letters were moved", failure.message);
                        return Err(failure.with_message(message));
                    }
                }
            }
            Ok(moved)
        };
        Ok(self.routed_in_one_keyspace(redrive).await?.1)
    }

    async fn redrive_own(&self, limit: u64, moved: &mut u64) -> Result<(), Failure> {
        let before = match self.keyspace.stream(dead_letters_of(&self.home())).own_counts().await {
            Ok(dead) => dead.info.next,
            Err(failure) if failure.code == Code::NotFound => 0,
            Err(failure) => return Err(failure),
        };
        loop {
            let limit = limit.saturating_sub(*moved);
            match self.command(StreamOp::Redrive { stream: self.home(), before, limit }).await? {
                StreamReply::Published(all) if !all.is_empty() => *moved += all.len() as u64,
                _ => return Ok(()),
            }
        }
    }

    /// Deletes the stream with its messages, subjects, consumers and dead letters.
    ///
    /// # Errors
    /// `NotFound` if the stream does not exist; otherwise as [`Keyspace::put`].
    pub async fn delete(&self) -> Result<(), Failure> {
        self.keyspace.confirm_guards().await?;
        let is_visible = self.confirmed().await.is_some();
        // A pending stream can be deleted too, but it hides no ordinary one.
        if let Some(record) = self.record()
            && (is_visible || self.own_counts().await.as_ref().is_err_and(partitions::is_missing))
        {
            return self.delete_partitioned(&record).await;
        }
        if self.keyspace.inner().map.load().catalog.stream_in(&self.keyspace.name).is_some() {
            let text = format!("partition {} is deleted with its stream", self.name.escape_ascii());
            return Err(Failure::new(Code::InvalidArgument, text));
        }
        Box::pin(self.store_subjects(&[])).await?;
        self.command(StreamOp::Delete { stream: self.name.clone() }).await.map(drop)
    }

    /// Deletes a consumer that has no workers.
    ///
    /// # Errors
    /// `NotFound` if the consumer does not exist, `PreconditionFailed` while it has workers.
    pub async fn delete_consumer(&self, consumer: impl Into<Bytes>) -> Result<(), Failure> {
        let consumer: &Bytes = &consumer.into();
        self.routed(|record| async move {
            let parts = self.parts(record.as_ref());
            let op = |it: &Self| StreamOp::DeleteConsumer {
                stream: it.name.clone(),
                consumer: consumer.clone(),
            };
            let mut results = join_all(parts.iter().map(|it| it.command(op(it)))).await;
            // After an interrupted join or deletion, only some partitions have it.
            let is_missing = |it: &Result<_, _>| it.as_ref().is_err_and(partitions::is_missing);
            if !results.iter().all(is_missing) {
                results.retain(|it| !is_missing(it));
            }
            partitions::each(results).map(drop)
        })
        .await
    }

    /// Appends a message and returns once it is durable on a majority. Concurrent calls on one
    /// client are batched in call order. With partitions, the offset is that in
    /// the message's partition.
    ///
    /// Cancel safe: the message of a dropped call may or may not be appended.
    ///
    /// # Errors
    /// `NotFound` when there is no such stream, `TooLarge` for a message over 1 MiB or a key or
    /// subject over 128,000 bytes, `Overloaded` when a work stream is full, and as
    /// [`Keyspace::put`].
    pub async fn publish(&self, message: NewMessage) -> Result<Appended, Failure> {
        publisher::publish(self, message).await
    }

    /// Appends up to 1,000 messages atomically, with at most 1 MiB in total. With partitions,
    /// it is atomic within each; if only some take their messages, the failure has `Happened::Maybe`.
    ///
    /// # Errors
    /// As [`Stream::publish`].
    pub async fn publish_all(&self, messages: Vec<NewMessage>) -> Result<Vec<Appended>, Failure> {
        Ok(self.publish_with_partitions(messages).await?.into_iter().map(|(_, it)| it).collect())
    }

    async fn append(&self, messages: Vec<NewMessage>) -> Result<Vec<Appended>, Failure> {
        let count = messages.len();
        let op = StreamOp::Publish { stream: self.name.clone(), messages };
        match self.command(op).await? {
            StreamReply::Published(all) if all.len() == count => Ok(all),
            other => Err(unexpected(&format!("{count} messages"), &other)),
        }
    }

    /// Returns the size of the stream and the status of its consumers. With partitions, sizes and
    /// counts are sums, an offset is one more than the messages before it in all partitions, and
    /// `unacknowledged` is empty.
    ///
    /// # Errors
    /// `NotFound` when there is no such stream; `TooLarge` when the offsets of the unacknowledged
    /// messages exceed a response, which [`Stream::counts`] avoids; and as [`Keyspace::get`].
    pub async fn info(&self) -> Result<StreamInfo, Failure> {
        Ok(self.status().await?.info)
    }

    /// Returns [`Stream::info`] and the number of messages.
    ///
    /// # Errors
    /// As [`Stream::info`].
    pub async fn status(&self) -> Result<StreamStatus, Failure> {
        Ok(self.status_with_partitions().await?.0)
    }

    /// As [`Self::own_status`], without the offsets of unacknowledged messages.
    async fn own_counts(&self) -> Result<StreamStatus, Failure> {
        self.own_status(true).await
    }

    /// The status of an ordinary stream, also if a partitioned one has its name.
    pub(crate) async fn own_status(&self, counts_only: bool) -> Result<StreamStatus, Failure> {
        self.query_status(counts_only, false).await
    }

    async fn query_status(
        &self,
        counts_only: bool,
        without_deferred: bool,
    ) -> Result<StreamStatus, Failure> {
        let stream = self.name.clone();
        match self.query(StreamQuery::Info { stream, counts_only, without_deferred }).await? {
            StreamQueryResponse::Info(status) => Ok(status),
            other => Err(unexpected("a stream query", &other)),
        }
    }

    /// The stream of this name in the keyspace with this id.
    fn bound_to(&self, id: KeyspaceId) -> Self {
        Self { keyspace: self.keyspace.bound_to(id), name: self.name.clone() }
    }

    fn is_guarded(&self) -> bool {
        !self.keyspace.guards().is_empty()
    }

    /// This handle, with the time until `deadline` as its timeout.
    fn until(&self, deadline: tokio::time::Instant) -> Self {
        let left = deadline.saturating_duration_since(tokio::time::Instant::now());
        Self { keyspace: self.keyspace.clone().with_timeout(left), name: self.name.clone() }
    }

    /// Refuses a message for which the shard would refuse its whole batch.
    pub(crate) fn check_message(&self, message: &NewMessage) -> Result<(), Failure> {
        let bytes = message.cost();
        if bytes > PUBLISH_BYTES_MAX {
            let text = format!("message has {bytes} bytes, limit is {PUBLISH_BYTES_MAX}");
            return Err(Failure::new(Code::TooLarge, text));
        }
        message.check_key()?;
        check_delay("message has a delay", message.delay_ms, DELAY_MS_MAX)
    }

    /// The routing key of the stream.
    fn home(&self) -> Bytes {
        stream_home(&self.name)
    }

    async fn command(&self, op: StreamOp) -> Result<StreamReply, Failure> {
        match self.reply_to(op).await? {
            Reply::Stream(reply) => Ok(reply),
            other => Err(unexpected("a command on a stream", &other)),
        }
    }

    async fn reply_to(&self, op: StreamOp) -> Result<Reply, Failure> {
        let home = self.home();
        let dest = Where::Key { keyspace: self.keyspace.target(), key: &home };
        let deadline = self.keyspace.deadline();
        if self.is_guarded()
            && let Some(reply) = self.keyspace.guard_stream_op(&op).await?
        {
            return Ok(Reply::Stream(reply));
        }
        let op = self.keyspace.with_owner(Op::Stream(op));
        let id = self.keyspace.stream_command_id.as_deref().copied();
        let command = atoll_api::Command { id, op };
        Ok(self.keyspace.inner().execute(dest, command, deadline).await?.reply)
    }

    async fn query(&self, query: StreamQuery) -> Result<StreamQueryResponse, Failure> {
        self.query_until(query, self.keyspace.deadline()).await
    }

    async fn query_until(
        &self,
        query: StreamQuery,
        deadline: tokio::time::Instant,
    ) -> Result<StreamQueryResponse, Failure> {
        let home = self.home();
        let dest = Where::Key { keyspace: self.keyspace.target(), key: &home };
        let body = RequestBody::Stream(query);
        match self.keyspace.inner().read(dest, body, deadline).await? {
            (_, ResponseBody::Stream(response)) => Ok(response),
            (_, other) => Err(unexpected("a stream query", &other)),
        }
    }
}

/// The messages that share this stay in order, unless it is empty.
fn order_key(message: &NewMessage) -> &Bytes {
    if message.key.is_empty() { &message.subject } else { &message.key }
}
