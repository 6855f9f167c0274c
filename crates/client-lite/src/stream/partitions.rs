//! Routes the calls on a partitioned stream to its partitions, which are ordinary streams.
//!
//! A call goes by this client's copy of the catalog. If it finds no stream there, it reads the
//! stream's record and, if the copy was outdated, runs once more.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use atoll_api::refusal::Refusal;
use atoll_api::stream_op::{MESSAGES_PER_PUBLISH_MAX, PUBLISH_BYTES_MAX};
use atoll_api::{
    Appended, ConsumerInfo, NewMessage, StreamStatus, dead_letters_of, is_dead_letters,
};
use atoll_base::{Code, Failure, Happened, KeyspaceId};
use atoll_client_connection::ids::random;
use atoll_client_connection::link::BoxFuture;
use atoll_cluster::catalog::partitions::{Partitions, partition_of};
use atoll_cluster::{StreamQuery, StreamQueryResponse};
use bytes::Bytes;
use futures_util::future::{join_all, try_join_all};

use super::Stream;
use crate::kv::keyspace::Keyspace;
use crate::rpc::call::unexpected;
use crate::rpc::keys::Keys;

/// Ordinary streams work without the catalog, so a call waits for it only briefly.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(1);
/// Concurrent requests of a listing.
const LISTS_AT_ONCE: usize = 64;

impl Keyspace {
    /// The names of the partitioned streams that the caller may read, and of their dead letters.
    pub(super) async fn partitioned_streams(&self) -> Result<Vec<Bytes>, Failure> {
        let id = self.id().await?;
        if let Err(failure) = self.confirm_records(id).await {
            tracing::debug!(%failure, "the records of streams were not read");
        }
        let map = self.inner().map.load_full();
        let lists = map.catalog.partitioned().visible_in(id).map(|record| async move {
            let name = &record.stream;
            let found = match self.stream(name.clone()).at(record, 0).query(StreamQuery::List).await
            {
                Ok(StreamQueryResponse::Names(found)) => found,
                Ok(other) => return Err(unexpected("a list of streams", &other)),
                Err(failure) if is_missing(&failure) => Vec::new(),
                Err(failure) => return Err(failure),
            };
            let visible =
                |it: &Bytes| if is_dead_letters(it) { dead_letters_of(name) } else { name.clone() };
            Ok(found.iter().map(visible).collect::<Vec<_>>())
        });
        let (mut lists, mut all) = (lists.collect::<Vec<_>>(), Vec::new());
        while !lists.is_empty() {
            let some = lists.split_off(lists.len().saturating_sub(LISTS_AT_ONCE));
            all.extend(try_join_all(some).await?.concat());
        }
        Ok(all)
    }

    /// Updates this client's copy of the catalog if it has other records of this keyspace's streams.
    async fn confirm_records(&self, id: KeyspaceId) -> Result<(), Failure> {
        let system = self.client.keyspace("system").with_timeout(CONFIRM_TIMEOUT);
        let found =
            system.scan(Keys::prefix(Partitions::key(id, b""))).keys_only().collect().await?;
        let found: BTreeSet<_> = found.iter().map(|it| it.mod_revision).collect();
        let map = self.inner().map.load_full();
        let known = map.catalog.partitioned().iter().filter(|it| it.parent == id);
        if found == known.map(|it| it.revision).collect::<BTreeSet<_>>() {
            return Ok(());
        }
        self.inner().newest_map(self.deadline()).await
    }
}

impl Stream {
    /// Returns the partitions, each an ordinary stream; none if the stream has no partitions or does
    /// not exist. A message that is published to one of them stays there, whatever its key is.
    ///
    /// ```no_run
    /// # async fn example(clicks: atoll_client_lite::Stream) -> Result<(), atoll_client_lite::Failure> {
    /// for (number, partition) in clicks.partitions().await.iter().enumerate() {
    ///     println!("{number}: {} messages", partition.status().await?.messages);
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub async fn partitions(&self) -> Vec<Self> {
        self.confirmed().await.map(|record| self.all(&record)).unwrap_or_default()
    }

    /// As [`Stream::publish_all`], with the partition of each message if the stream has partitions.
    ///
    /// # Errors
    /// As [`Stream::publish_all`].
    pub async fn publish_with_partitions(
        &self,
        messages: Vec<NewMessage>,
    ) -> Result<Vec<(Option<u32>, Appended)>, Failure> {
        messages.iter().try_for_each(|it| self.check_message(it))?;
        let messages = &messages;
        self.routed(|record| async move {
            match record {
                Some(record) => self.append_divided(&record, messages).await,
                None => Ok(self
                    .append(messages.clone())
                    .await?
                    .into_iter()
                    .map(|it| (None, it))
                    .collect()),
            }
        })
        .await
    }

    async fn append_divided(
        &self,
        record: &Partitions,
        messages: &[NewMessage],
    ) -> Result<Vec<(Option<u32>, Appended)>, Failure> {
        check_batch(messages)?;
        let mut places = BTreeMap::<u32, Vec<usize>>::new();
        let mut next_partition = spread_over(record.count);
        for (place, message) in messages.iter().enumerate() {
            places.entry(next_partition(message)).or_default().push(place);
        }
        let appends = places.iter().map(|(partition, places)| async move {
            let some = places.iter().map(|place| messages[*place].clone()).collect();
            let appended = self.at(record, *partition).append(some).await?;
            Ok(places
                .iter()
                .zip(appended)
                .map(|(at, it)| (*at, *partition, it))
                .collect::<Vec<_>>())
        });
        let mut all = each(join_all(appends).await)?.concat();
        all.sort_unstable_by_key(|(place, ..)| *place);
        Ok(all.into_iter().map(|(_, partition, it)| (Some(partition), it)).collect())
    }

    /// Returns [`Stream::status`], and that of each partition if the stream has partitions.
    ///
    /// # Errors
    /// As [`Stream::info`].
    pub async fn status_with_partitions(
        &self,
    ) -> Result<(StreamStatus, Vec<StreamStatus>), Failure> {
        self.read_status(false, false).await
    }

    /// As [`Stream::status_with_partitions`], but the consumers' `unacknowledged` is left empty, so
    /// that it works with any number of them. Nodes of version 0.1 send the offsets anyway.
    ///
    /// # Errors
    /// `NotFound` when there is no such stream, and as [`Keyspace::get`](crate::Keyspace::get).
    pub async fn counts(&self) -> Result<(StreamStatus, Vec<StreamStatus>), Failure> {
        self.read_status(true, false).await
    }

    /// As [`Stream::status_with_partitions`], but `unacknowledged` may leave out messages that no
    /// worker has, so that it works with any number of them.
    #[doc(hidden)]
    pub async fn status_without_deferred(
        &self,
    ) -> Result<(StreamStatus, Vec<StreamStatus>), Failure> {
        self.read_status(false, true).await
    }

    pub(super) async fn read_status(
        &self,
        counts_only: bool,
        without_deferred: bool,
    ) -> Result<(StreamStatus, Vec<StreamStatus>), Failure> {
        self.routed(|record| async move {
            let Some(record) = record else {
                return Ok((self.query_status(counts_only, without_deferred).await?, Vec::new()));
            };
            let partitions = self.all(&record);
            let all = partitions.iter().map(|it| it.query_status(counts_only, without_deferred));
            let all = try_join_all(all).await?;
            Ok((total(&record, &all), all))
        })
        .await
    }

    /// Runs a call with the stream's record, or with `None` for an ordinary stream.
    pub(super) async fn routed<T, F: Future<Output = Result<T, Failure>>>(
        &self,
        call: impl Fn(Option<Partitions>) -> F,
    ) -> Result<T, Failure> {
        let known = self.known();
        let failure = match call(known.clone()).await {
            Err(failure) if is_missing(&failure) => failure,
            done => return done,
        };
        match self.confirmed().await {
            now if now == known => Err(failure),
            now => Box::pin(call(now)).await,
        }
    }

    /// The record in this client's copy of the catalog, unless it is pending.
    pub(super) fn known(&self) -> Option<Partitions> {
        self.record().filter(|it| it.pending.is_none())
    }

    pub(super) fn record(&self) -> Option<Partitions> {
        let map = self.keyspace.inner().map.load();
        let parent = map.id_of(self.keyspace.target()).ok()?;
        map.catalog.partitioned().get(parent, &self.name).cloned()
    }

    /// As [`Stream::known`], after updating the copy if the catalog has another record.
    ///
    /// Boxed, so that only this crate compiles it.
    pub(super) fn confirmed(&self) -> BoxFuture<'_, Option<Partitions>> {
        Box::pin(async move {
            if let Err(failure) = self.confirm().await {
                tracing::debug!(%failure, "the record of a stream was not read");
            }
            self.known()
        })
    }

    async fn confirm(&self) -> Result<(), Failure> {
        let (parent, inner) = (self.keyspace.id().await?, self.keyspace.inner());
        let is_partition = inner.map.load().catalog.stream_in(&self.keyspace.name).is_some();
        if is_partition {
            return Ok(());
        }
        let system = self.keyspace.client.keyspace("system").with_timeout(CONFIRM_TIMEOUT);
        let found = system.get(Partitions::key(parent, &self.home())).await?;
        if found.map(|it| it.mod_revision) == self.record().map(|it| it.revision) {
            return Ok(());
        }
        inner.newest_map(self.keyspace.deadline()).await
    }

    /// One partition, with the timeout of this handle.
    pub(super) fn at(&self, record: &Partitions, partition: u32) -> Self {
        let mut keyspace = self.keyspace.clone();
        (keyspace.name, keyspace.bound_id) = (record.keyspace_name().into(), None);
        Self { keyspace, name: record.name_of(&self.name, partition) }
    }

    /// Reports partitions that are gone under the stream's name, and not under the internal name
    /// of their keyspace.
    pub(super) fn without_partitions(&self, failure: Failure) -> Failure {
        if failure.code != Code::NotFound {
            return failure;
        }
        Refusal::StreamNotFound { stream: &self.name.escape_ascii().to_string() }.into()
    }

    pub(super) fn all(&self, record: &Partitions) -> Vec<Self> {
        (0..record.count).map(|partition| self.at(record, partition)).collect()
    }

    /// The partitions, or this stream if it has none.
    pub(super) fn parts(&self, record: Option<&Partitions>) -> Vec<Self> {
        record.map_or_else(|| vec![self.clone()], |record| self.all(record))
    }

    /// The refusal of a feature that needs a single sequence of offsets.
    pub(super) fn unsupported(&self, feature: &str) -> Failure {
        let name = self.name.escape_ascii();
        let text =
            format!("stream {name} has partitions, but {feature} needs one series of offsets");
        Failure::new(Code::Unsupported, text)
    }
}

/// Chooses the partitions of a batch's messages. Those without a key, subject or id take turns, since
/// one partition has only its share of a consumer's limits.
pub(super) fn spread_over(count: u32) -> impl FnMut(&NewMessage) -> u32 {
    let mut turn: u64 = random();
    move |message| {
        let partition = partition_of(message, count, turn);
        if u64::from(partition) == turn % u64::from(count.max(1)) {
            turn = u64::from(partition) + 1;
        }
        partition
    }
}

/// Whether a call found no stream, and had no effect.
pub(super) fn is_missing(failure: &Failure) -> bool {
    (failure.code, failure.happened) == (Code::NotFound, Happened::No)
}

/// Combines the results of a write to several partitions.
pub(super) fn each<T>(results: Vec<Result<T, Failure>>) -> Result<Vec<T>, Failure> {
    let is_refused =
        |it: &&Result<T, Failure>| matches!(it, Err(it) if it.happened == Happened::No);
    let (refused, all) = (results.iter().filter(is_refused).count(), results.len());
    let done = results.iter().flatten().count();
    results.into_iter().collect::<Result<_, _>>().map_err(|failure| {
        if refused == all || all == 1 {
            return failure;
        }
        let message = format!("{}; {done} of {all} partitions succeeded", failure.message);
        failure.with_happened(Happened::Maybe).with_message(message)
    })
}

/// The limits of a publish, so that a bad batch reaches no partition.
fn check_batch(messages: &[NewMessage]) -> Result<(), Failure> {
    let (count, bytes) =
        (messages.len() as u64, messages.iter().map(NewMessage::cost).sum::<u64>());
    if !(1..=MESSAGES_PER_PUBLISH_MAX).contains(&count) {
        let text =
            format!("publish has {count} messages, 1 to {MESSAGES_PER_PUBLISH_MAX} are allowed");
        return Err(Failure::new(Code::InvalidArgument, text));
    }
    if bytes > PUBLISH_BYTES_MAX {
        let text = format!("publish has {bytes} bytes, limit is {PUBLISH_BYTES_MAX}");
        return Err(Failure::new(Code::TooLarge, text));
    }
    Ok(())
}

/// Changes whenever the birth of a partition does. Never 0, which the wire takes for none.
pub(super) fn birth(record: &Partitions, births: impl Iterator<Item = u64>) -> u64 {
    let mix = |all: u64, one: u64| all.wrapping_mul(0x9e37_79b9_7f4a_7c15).wrapping_add(one);
    (births.fold(record.keyspace.0.into(), mix) >> 1).max(1)
}

/// The sum of the partitions. Offsets count the messages before them in all partitions.
fn total(record: &Partitions, all: &[StreamStatus]) -> StreamStatus {
    let add = |sum: &mut u64, offset: u64| *sum = sum.saturating_add(offset.saturating_sub(1));
    let mut total = all[0].clone();
    let info = &mut total.info;
    info.birth = birth(record, all.iter().map(|it| it.info.birth));
    for StreamStatus { info: other, messages, .. } in &all[1..] {
        total.messages += messages;
        info.bytes += other.bytes;
        add(&mut info.first, other.first);
        add(&mut info.next, other.next);
        info.oldest = info.oldest.into_iter().chain(other.oldest).min();
        for one in &other.consumers {
            match info.consumers.binary_search_by(|it| it.name.cmp(&one.name)) {
                Ok(at) => {
                    add(&mut info.consumers[at].cursor, one.cursor);
                    add_counts(&mut info.consumers[at], one);
                }
                Err(at) => info.consumers.insert(at, one.clone()),
            }
        }
    }
    info.consumers.iter_mut().for_each(|it| it.unacknowledged.clear());
    total
}

fn add_counts(sum: &mut ConsumerInfo, one: &ConsumerInfo) {
    sum.waiting += one.waiting;
    sum.held += one.held;
    sum.paused += one.paused;
    sum.delayed += one.delayed;
    sum.spent += one.spent;
    sum.lost += one.lost;
    sum.failures += one.failures;
    // A worker joins every partition.
    sum.workers = sum.workers.max(one.workers);
}
