//! Gives positions and job ids the id of their stream, and checks it when they come back.
//!
//! A shard checks the id of a job as it applies the command. A reader checks its position against
//! its first page, and stays with that page's stream. Deliveries come with their stream's checksum.
//!
//! The reply to a publish is a released type without room for the id, so a second request reads it.
//! That request goes to the keyspace of the publish. It can find another stream only if one was
//! created there between the two requests, and already has as many messages.
//!
//! Before cluster format 8, positions and ids stay bare offsets, which older nodes can read.

use std::collections::BTreeMap;

use atoll_api::queued_job::QueuedJobId;
use atoll_api::stream_id::{StreamId, stream_checksum};
use atoll_api::{StreamStatus, StreamStep, TxnStep, is_dead_letters};
use atoll_base::{Code, Failure, Feature, KeyspaceId};
use atoll_client_connection::link::BoxFuture;
use atoll_cluster::catalog::partitions::Partitions;
use atoll_cluster::{StreamQuery, StreamQueryResponse};
use bytes::Bytes;
use futures_util::future::join_all;
use tokio::time::Instant;

use super::Stream;
use super::position::StreamPosition;
use crate::client::Client;
use crate::rpc::call::{Inner, unexpected};

/// No stream has this birth.
const NO_BIRTH: u64 = 0;

/// The status of a stream, that of each partition, and the position after the last message.
type StatusWithEnd = (StreamStatus, Vec<StreamStatus>, StreamPosition);

impl Inner {
    /// The id of this cluster's stream with that checksum; `None` before cluster format 8.
    pub(crate) fn stream_id(&self, checksum: u32) -> Option<StreamId> {
        let catalog = &self.map.load().catalog;
        let has_ids = catalog.format().has(Feature::StreamIds);
        has_ids.then(|| StreamId::new(catalog.unique_id(), checksum))
    }

    /// Refuses the id of a job in another cluster. The shard checks the rest of the id.
    pub(crate) fn check_cluster_of(&self, stream: &[u8], job: QueuedJobId) -> Result<(), Failure> {
        let cluster = self.map.load().catalog.unique_id();
        match job.stream_id {
            Some(id) if !id.is_of_cluster(cluster) => Err(job.of_another_stream(stream)),
            _ => Ok(()),
        }
    }

    /// As [`Self::check_cluster_of`], for the cancels in a step at any depth.
    pub(crate) fn check_cluster_of_cancels(&self, step: &TxnStep) -> Result<(), Failure> {
        if let Some(inner) = step.nested() {
            let mut steps = inner.then.iter().chain(&inner.otherwise);
            return steps.try_for_each(|it| self.check_cluster_of_cancels(it));
        }
        match step.on_stream() {
            Some(StreamStep::Cancel { stream, job }) => self.check_cluster_of(stream, *job),
            _ => Ok(()),
        }
    }
}

impl Client {
    /// For gateways: adds the ids of their streams to the jobs that a transaction has just published.
    /// Each comes with the keyspace and the stream of its step.
    #[doc(hidden)]
    pub fn identify_jobs<'a>(
        &'a self,
        jobs: Vec<(KeyspaceId, &'a Bytes, &'a mut QueuedJobId)>,
        deadline: Instant,
    ) -> BoxFuture<'a, ()> {
        let mut by_stream = BTreeMap::<_, Vec<_>>::new();
        for (keyspace, stream, job) in jobs {
            by_stream.entry((keyspace, stream)).or_default().push(job);
        }
        let identify = move |((id, name), jobs): ((KeyspaceId, &'a Bytes), _)| async move {
            let keyspace = self.keyspace(self.catalog().keyspace_name(id).unwrap_or_default());
            keyspace.bound_to(id).stream(name.clone()).until(deadline).identify(jobs).await;
        };
        Box::pin(async move { drop(join_all(by_stream.into_iter().map(identify)).await) })
    }
}

impl Stream {
    /// For gateways: as [`Stream::status_with_partitions`] or [`Stream::counts`], and returns the
    /// position after the last message too.
    #[doc(hidden)]
    pub fn status_with_end(
        &self,
        counts_only: bool,
    ) -> BoxFuture<'_, Result<StatusWithEnd, Failure>> {
        Box::pin(async move {
            let read = |it: Self| async move { it.read_status(counts_only, false).await };
            let (stream, (total, partitions)) = self.in_one_keyspace(read).await?;
            let end = match partitions.is_empty() {
                true => StreamPosition::default().with_next(None, total.info.next),
                false => (0..).zip(&partitions).map(|(at, it)| (at, it.info.next)).collect(),
            };
            let id = stream.id_at_birth(total.info.birth);
            Ok((total, partitions, end.in_stream(id)))
        })
    }

    /// For gateways: refuses a position of another stream.
    #[doc(hidden)]
    pub async fn check_position(&self, position: &StreamPosition) -> Result<(), Failure> {
        if position.stream_id().is_none() {
            return Ok(());
        }
        self.require_feature(Feature::StreamIds).await?;
        let (.., end) = self.status_with_end(true).await?;
        position.check_stream(&self.name, end.stream_id())
    }

    /// For gateways: the id of a delivery of this stream or partition as a job.
    #[doc(hidden)]
    #[must_use]
    pub fn job_id_of(&self, partition: Option<u32>, given: &atoll_api::Delivery) -> QueuedJobId {
        let id = self.keyspace.inner().stream_id(given.stream_checksum);
        QueuedJobId::new(partition, given.message.offset).in_stream(id)
    }

    /// The id of the stream with this birth, in the keyspace to which this handle is bound.
    pub(super) fn id_at_birth(&self, birth: u64) -> Option<StreamId> {
        let checksum = stream_checksum(self.keyspace.bound_id?, &self.name, birth);
        self.keyspace.inner().stream_id(checksum)
    }

    /// As [`Keyspace::in_one_keyspace`](crate::Keyspace::in_one_keyspace).
    pub(super) async fn in_one_keyspace<T, F: Future<Output = Result<T, Failure>>>(
        &self,
        call: impl Fn(Self) -> F,
    ) -> Result<(Self, T), Failure> {
        let (keyspace, result) =
            self.keyspace.in_one_keyspace(|it| call(it.stream(self.name.clone()))).await?;
        Ok((keyspace.stream(self.name.clone()), result))
    }

    /// As [`Self::in_one_keyspace`], for a call that needs the stream's record.
    pub(super) async fn routed_in_one_keyspace<T, F: Future<Output = Result<T, Failure>>>(
        &self,
        call: impl Fn(Self, Option<Partitions>) -> F,
    ) -> Result<(Self, T), Failure> {
        let call = &call;
        let routed = |it: Self| async move { it.routed(|record| call(it.clone(), record)).await };
        self.in_one_keyspace(routed).await
    }

    /// Adds the stream's id to jobs that a command through this bound handle has just returned.
    ///
    /// That command has succeeded, so this can't fail. If the shard does not respond in time, the
    /// ids stay bare offsets.
    pub(super) fn identify<'a>(&'a self, jobs: Vec<&'a mut QueuedJobId>) -> BoxFuture<'a, ()> {
        let mut by_partition = BTreeMap::<_, Vec<_>>::new();
        for job in jobs {
            by_partition.entry(job.partition).or_default().push(job);
        }
        let identify = move |jobs: Vec<&'a mut QueuedJobId>| async move {
            let Some(last) = jobs.iter().map(|it| **it).max() else { return };
            let id = match self.read_id(last, self.known().as_ref()).await {
                Ok(id) => id,
                // The jobs have gone with their stream, so their ids must fit no other.
                Err(failure) if failure.code == Code::NotFound => self.id_at_birth(NO_BIRTH),
                Err(failure) => {
                    tracing::warn!(%failure, "the ids of jobs lack the id of their stream");
                    None
                }
            };
            for job in jobs {
                job.stream_id = id;
            }
        };
        Box::pin(async move { drop(join_all(by_partition.into_values().map(identify)).await) })
    }

    /// Reads the id of the stream or partition of a job. Dead letters have the id of their stream.
    ///
    /// # Errors
    /// `NotFound` if the stream has not reached the job's offset.
    pub(super) async fn read_id(
        &self,
        job: QueuedJobId,
        record: Option<&Partitions>,
    ) -> Result<Option<StreamId>, Failure> {
        if !self.keyspace.inner().map.load().catalog.format().has(Feature::StreamIds) {
            return Ok(None);
        }
        let (part, _) = self.locate_job(job, record)?;
        let home = part.keyspace.bound_to(part.keyspace.id().await?).stream(part.home());
        let reached = if job.is_dead || is_dead_letters(&self.name) { 0 } else { job.offset };
        match home.query(StreamQuery::Birth { stream: home.name.clone(), reached }).await? {
            StreamQueryResponse::Birth(birth) => Ok(home.id_at_birth(birth)),
            other => Err(unexpected("a query of a stream's birth", &other)),
        }
    }
}
