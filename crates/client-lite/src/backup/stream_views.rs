//! Copies streams from views that the shards' leaders open at the moment of the snapshot of keys.
//!
//! Each round of the search for the snapshot also has every leader open a view, which replaces that
//! of the round before. The leader reports the last entry in which a command changed a stream. If
//! two rounds agree on these entries and on the revisions, the later views belong to the snapshot.
//! So a round costs the same whatever the streams hold, and all copying is done afterwards, while
//! writes go on.
//!
//! The later view may have changes that time alone has made since the moment, such as messages that
//! have grown old. No write in the snapshot can follow from such a change.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use atoll_api::stream_view::{
    OpenedView, VIEW_KEPT_FOR, ViewOp, ViewQuery, ViewRequest, ViewResponse,
};
use atoll_backup_files::error::BackupError;
use atoll_backup_files::manifest::DataFile;
use atoll_backup_files::saved_stream::SavedStream;
use atoll_backup_files::schedule_file::ScheduleFile;
use atoll_base::{LogIndex, Retry};
use atoll_client_connection::ids::random;
use atoll_cluster::{RequestBody, ResponseBody};
use futures_util::future::join_all;
use tokio::time::Instant;

use super::message_file::{CopiedStreams, MessageFile, PreviousFiles};
use super::stream_sources::StreamSources;
use super::transfer::{Backup, blocking, concurrently};
use crate::kv::cut::{Cut, NamedShard, send};
use crate::pull::Described;
use crate::rpc::call::unexpected;
use crate::{
    Bytes, Client, Code, ConsumerInfo, Failure, KeyspaceId, NodeId, ShardId, Snapshot, StreamInfo,
};

/// How often the copy starts over because a node has lost a view or can't be reached.
const RESTARTS_MAX: usize = 10;
/// Views, and then streams, that are read at a time. Each restart halves it, since the pages of so
/// many reads may be too much for a slow link.
const READS_AT_ONCE: usize = 32;
const RENEW_EVERY: Duration = Duration::from_secs(VIEW_KEPT_FOR.as_secs() / 6);
const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// Returns a snapshot, its time, and the streams of that moment.
pub(super) async fn copy(
    sources: &mut StreamSources<'_>,
    previous: PreviousFiles,
) -> Result<(Snapshot, SystemTime, CopiedStreams), BackupError> {
    let (transfer, previous, mut restarts) = (sources.transfer, Arc::new(previous), 0);
    loop {
        let mut views = Views::new(&transfer.client);
        let (found, taken_at) = (views.snapshot(sources.keyspaces()).await, SystemTime::now());
        if sources.must_search_again().await? {
            continue;
        }
        let (snapshot, mut files) = (found?, 0);
        views.close_unused();
        let at_once = (READS_AT_ONCE >> restarts).max(1);
        let copied = tokio::select! {
            copied = views.copy(sources, &previous, at_once, &mut files) => copied,
            never = views.keep_open() => match never {},
        };
        match copied {
            Err(BackupError::Cluster(failure)) if is_lost(&failure) && restarts < RESTARTS_MAX => {
                transfer.note(format!("{}: the backup starts over", failure.message));
            }
            copied => return Ok((snapshot, taken_at, copied?)),
        }
        (1..=files).try_for_each(|number| MessageFile::remove(&transfer.folder, number))?;
        restarts += 1;
        sources.refresh().await?;
    }
}

/// Whether a read may succeed in a new view.
fn is_lost(failure: &Failure) -> bool {
    failure.code == Code::NotFound || failure.retry != Retry::Never
}

/// The views of one search for a snapshot. Dropping it closes them.
struct Views {
    client: Client,
    id: u64,
    /// The responses of the last round.
    last: BTreeMap<ShardId, (NamedShard, OpenedView)>,
    /// Where any round has left a view.
    places: BTreeSet<(ShardId, NodeId)>,
}

impl Views {
    fn new(client: &Client) -> Self {
        let (last, places) = Default::default();
        Self { client: client.clone(), id: random(), last, places }
    }

    async fn snapshot(&mut self, keyspaces: BTreeSet<String>) -> Result<Snapshot, Failure> {
        let client = self.client.clone();
        let mut cut = Cut::begin(&client, keyspaces, client.default_deadline()).await?;
        loop {
            let round = self.open(cut.shards().to_vec());
            if let Some(found) = cut.step(round, client.default_deadline()).await? {
                return Ok(client.snapshot_at(found));
            }
            cut.wait().await;
        }
    }

    /// Opens a view of each shard. Names a shard whose streams have changed since the last call.
    async fn open(&mut self, shards: Vec<NamedShard>) -> Result<Option<String>, Failure> {
        let (inner, deadline) = (self.client.inner(), self.client.default_deadline());
        let open = |(_, shard): &NamedShard| {
            send(inner, shard.shard, request(self.id, ViewOp::Open(shard.range())), deadline)
        };
        let responses = join_all(shards.iter().map(open)).await;
        let (before, mut changed) = (std::mem::take(&mut self.last), Ok(None));
        for (named, response) in shards.into_iter().zip(responses) {
            let shard = named.1.shard;
            let what = Some(format!("a stream in shard {shard} of keyspace {}", named.0));
            match response {
                Ok(ResponseBody::StreamView(ViewResponse::Opened(view))) => {
                    if before.get(&shard).is_none_or(|(_, it)| it.changed_at != view.changed_at) {
                        changed = changed.and(Ok(what));
                    }
                    self.places.extend(view.has_streams.then_some((shard, view.node)));
                    self.last.insert(shard, (named, view));
                }
                // The read of its revision fails too, and the search goes on with the new shards.
                Err(failure) if failure.code == Code::StaleEpoch => changed = changed.and(Ok(what)),
                Err(failure) => changed = Err(failure),
                Ok(other) => changed = Err(unexpected("a request for a view", &other)),
            }
        }
        changed
    }

    /// Closes the views that earlier rounds have left on former leaders.
    fn close_unused(&mut self) {
        let is_used = |(shard, node): &(ShardId, NodeId)| {
            self.last.get(shard).is_some_and(|(_, it)| it.has_streams && it.node == *node)
        };
        let places = self.places.extract_if(.., |place| !is_used(place)).collect();
        drop(Self { client: self.client.clone(), id: self.id, last: BTreeMap::new(), places });
    }

    /// Copies all streams. `files` is set to the number of files of messages that it may create.
    async fn copy(
        &self,
        sources: &StreamSources<'_>,
        previous: &Arc<PreviousFiles>,
        at_once: usize,
        files: &mut usize,
    ) -> Result<CopiedStreams, BackupError> {
        let mut lists = Vec::new();
        for ((name, shard), opened) in self.last.values().filter(|(_, it)| it.has_streams) {
            let view = View {
                transfer: sources.transfer.clone(),
                id: self.id,
                keyspace: (name.clone(), shard.keyspace),
                place: (shard.shard, opened.node),
                applied: opened.applied,
            };
            lists.push(async move { Ok((view.streams().await?, Arc::new(view))) });
        }
        let mut copies = Vec::new();
        for (streams, view) in concurrently(at_once, lists).await? {
            for (name, described) in streams {
                if !sources.is_saved(&view.keyspace.0, &name) {
                    continue;
                }
                *files += 1;
                let (view, previous, number) = (view.clone(), previous.clone(), *files);
                copies.push(async move {
                    let copied = view.copy(&name, described, number, &previous).await?;
                    Ok(((view.keyspace.0.clone(), name), copied))
                });
            }
        }
        Ok(concurrently(at_once, copies).await?.into_iter().collect())
    }

    /// A view may wait for its turn or for the rate limit. If one is lost, its next read fails.
    async fn keep_open(&self) -> ! {
        let mut ticks = tokio::time::interval_at(Instant::now() + RENEW_EVERY, RENEW_EVERY);
        loop {
            ticks.tick().await;
            self.tell_all(ViewOp::Renew).await;
        }
    }

    fn tell_all(&self, op: ViewOp) -> impl Future<Output = ()> + use<> {
        let (client, places, body) =
            (self.client.clone(), self.places.clone(), request(self.id, op));
        async move {
            let (inner, deadline) = (client.inner(), Instant::now() + RENEW_EVERY);
            let tell = |(shard, node)| inner.call_node(shard, node, body.clone(), deadline);
            join_all(places.into_iter().map(tell)).await;
        }
    }
}

impl Drop for Views {
    fn drop(&mut self) {
        // A view that is not closed expires.
        if let Ok(runtime) = tokio::runtime::Handle::try_current() {
            runtime.spawn(self.tell_all(ViewOp::Close));
        }
    }
}

/// The view of one shard.
struct View {
    transfer: Backup,
    id: u64,
    keyspace: (String, KeyspaceId),
    place: (ShardId, NodeId),
    applied: LogIndex,
}

impl View {
    async fn streams(&self) -> Result<Vec<(Bytes, Described)>, Failure> {
        let mut all: Vec<(Bytes, Described)> = Vec::new();
        loop {
            let after = all.last().map(|(name, _)| name.clone()).unwrap_or_default();
            match self.read(ViewQuery::Streams { after }).await? {
                ViewResponse::Streams(page) if page.is_empty() => return Ok(all),
                ViewResponse::Streams(page) => all.extend(page),
                other => return Err(unexpected("a list of streams", &other)),
            }
        }
    }

    /// Reads the consumers of a stream, and writes its messages to the file with this number.
    async fn copy(
        &self,
        name: &Bytes,
        described: Described,
        number: usize,
        previous: &PreviousFiles,
    ) -> Result<(SavedStream, DataFile), BackupError> {
        let mut saved = self.with_consumers(name, described).await?;
        self.add_controls(name, number, &mut saved).await?;
        let place = (&self.transfer.folder, number);
        let mut file = MessageFile::create(place, (self.keyspace.1, name), &saved, previous)?;
        while file.next < saved.info.next {
            let query = ViewQuery::Messages { stream: name.clone(), from: file.next };
            let messages = match self.read(query).await? {
                ViewResponse::Messages(page) => page,
                other => return Err(unexpected("a read of a stream", &other).into()),
            };
            // The last messages of the stream may have been removed.
            let Some(last) = messages.last() else { break };
            file.next = last.offset + 1;
            self.transfer.advance(file.write(messages)?).await;
        }
        let file = file.finish(&saved.info)?;
        Ok((saved, file))
    }

    async fn with_consumers(
        &self,
        name: &Bytes,
        described: Described,
    ) -> Result<SavedStream, Failure> {
        let Described { options, birth, first, next, bytes, oldest, .. } = described;
        let (consumers, mut pull) = (Vec::new(), Vec::new());
        let mut info = StreamInfo { options, birth, first, next, bytes, oldest, consumers };
        loop {
            let stream = name.clone();
            let after = info.consumers.last().map(|it| it.name.clone()).unwrap_or_default();
            let query = ViewQuery::ConsumersWithoutDeferred { stream, after };
            let page = match self.read(query).await? {
                ViewResponse::Consumers(page) if page.is_empty() => break,
                ViewResponse::Consumers(page) => page,
                other => return Err(unexpected("a list of consumers", &other)),
            };
            for (mut consumer, pull_info) in page {
                if consumer.waiting + consumer.delayed > 0 {
                    self.add_deferred(name, &mut consumer).await?;
                }
                info.consumers.push(consumer);
                pull.extend(pull_info);
            }
        }
        let mut saved = SavedStream::new(info, described, pull);
        self.add_errors(name, &mut saved).await?;
        self.add_postponed(name, &mut saved).await?;
        Ok(saved)
    }

    async fn add_controls(
        &self,
        name: &Bytes,
        number: usize,
        saved: &mut SavedStream,
    ) -> Result<(), BackupError> {
        saved.schedules = self.copy_schedules(name, number).await?;
        let query = ViewQuery::ControlsInMemory { stream: name.clone() };
        saved.controls = match self.read(query).await? {
            ViewResponse::Controls(all) => all,
            other => return Err(unexpected("a list of schedules and limits", &other).into()),
        };
        Ok(())
    }

    async fn copy_schedules(
        &self,
        name: &Bytes,
        number: usize,
    ) -> Result<Option<DataFile>, BackupError> {
        let mut file = ScheduleFile::new(&self.transfer.folder, number as u64, name);
        let mut after = Bytes::new();
        loop {
            let page = match self.read(ViewQuery::Schedules { stream: name.clone(), after }).await?
            {
                ViewResponse::Schedules(page) => page,
                other => return Err(unexpected("a list of schedules", &other).into()),
            };
            let Some(last) = page.last() else { return blocking(|| file.finish()) };
            after = last.name.clone();
            let bytes = page.iter().map(|it| it.record.len() as u64).sum();
            blocking(|| page.into_iter().try_for_each(|it| file.push(it)))?;
            self.transfer.advance(bytes).await;
        }
    }

    async fn add_errors(&self, name: &Bytes, saved: &mut SavedStream) -> Result<(), Failure> {
        for info in &saved.info.consumers {
            let is_pull = saved.pull.iter().any(|it| it.name == info.name);
            let mut next = info.unacknowledged.first().copied().filter(|_| !is_pull);
            while let Some(from) = next {
                let (stream, consumer) = (name.clone(), info.name.clone());
                match self.read(ViewQuery::Errors { stream, consumer, from }).await? {
                    ViewResponse::Errors(page, rest) => {
                        saved.errors.push((info.name.clone(), page));
                        next = rest;
                    }
                    other => return Err(unexpected("a list of errors", &other)),
                }
            }
        }
        Ok(())
    }

    async fn add_postponed(&self, name: &Bytes, saved: &mut SavedStream) -> Result<(), Failure> {
        for info in saved.info.consumers.iter().filter(|it| it.delayed > 0) {
            let is_pull = saved.pull.iter().any(|it| it.name == info.name);
            let mut next = info.unacknowledged.first().copied().filter(|_| !is_pull);
            while let Some(from) = next {
                let (stream, consumer) = (name.clone(), info.name.clone());
                match self.read(ViewQuery::Postponed { stream, consumer, from }).await? {
                    ViewResponse::Postponed(page, rest) => {
                        saved.postponed.push((info.name.clone(), page));
                        next = rest;
                    }
                    other => return Err(unexpected("a list of postponed jobs", &other)),
                }
            }
        }
        Ok(())
    }

    /// Completes the unacknowledged offsets of a consumer.
    async fn add_deferred(&self, name: &Bytes, info: &mut ConsumerInfo) -> Result<(), Failure> {
        let mut from = 0;
        loop {
            let (stream, consumer) = (name.clone(), info.name.clone());
            let page = match self.read(ViewQuery::Deferred { stream, consumer, from }).await? {
                ViewResponse::Offsets(page) => page,
                other => return Err(unexpected("a list of deferred messages", &other)),
            };
            let Some(last) = page.last() else { break };
            from = last + 1;
            info.unacknowledged.extend(page);
        }
        info.unacknowledged.sort();
        Ok(())
    }

    /// Only one node has the view, so a failure that may pass is retried there.
    async fn read(&self, query: ViewQuery) -> Result<ViewResponse, Failure> {
        let (client, (shard, node)) = (&self.transfer.client, self.place);
        let body = request(self.id, ViewOp::Read(self.applied, query));
        let deadline = client.default_deadline();
        loop {
            match client.inner().call_node(shard, node, body.clone(), deadline).await {
                Ok(ResponseBody::StreamView(page)) => return Ok(page),
                Ok(other) => return Err(unexpected("a read of a view", &other)),
                Err(it) if it.retry == Retry::Never || Instant::now() + RETRY_PAUSE >= deadline => {
                    return Err(it);
                }
                Err(_) => tokio::time::sleep(RETRY_PAUSE).await,
            }
        }
    }
}

fn request(id: u64, op: ViewOp) -> RequestBody {
    RequestBody::StreamView(Box::new(ViewRequest { id, op }))
}
