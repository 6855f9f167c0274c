//! Saves streams as they are at the moment of the snapshot of keys.
//!
//! Streams have no history: a work stream removes a message once it is acknowledged. So messages
//! are copied *before* the snapshot. Then the positions of all streams are read, the snapshot is
//! taken, the last messages are copied, and the positions are read again. Positions only advance,
//! so if both reads agree, they held at the snapshot. Otherwise the round is repeated while the
//! leaders delay writes.
//!
//! A restore repeats the removals that limits and acknowledgements cause. After any other removal,
//! which a stream counts as an *edit*, its messages are copied again.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use atoll_api::pull_load::PullLoad;
use atoll_api::{dead_letters_of, stream_home};
use atoll_cluster::catalog::partitions::Partitions;
use futures_util::stream::{FuturesUnordered, StreamExt as _};

use super::error::BackupError;
use super::files::blocks::{BlockWriter, failed};
use super::files::manifest::{DataFile, Key, PULL_FILES, SavedPartitions};
use super::transfer::{Backup, blocking, concurrently};
use crate::pull::{Acks, Described, Extras, PullInfo, PullOptions};
use crate::{
    Bytes, ClusterFormat, Code, ConsumerPosition, Failure, KeyspaceId, LoadData, Retention,
    Snapshot, Stream, StreamInfo,
};

/// The longest delay of writes in each round, in milliseconds. It ends with the round.
const DELAYS_MS: [u64; 5] = [0, 20, 50, 100, 200];
const ROUNDS_MAX: usize = 30;
/// Leaders delay writes for a fifth of the time at most.
const PAUSE_PER_DELAY: u32 = 5;
const REQUESTS_AT_ONCE: usize = 64;
/// A larger stream that is copied again after an edit obeys the rate limit.
const RECOPIED_BYTES_MAX: u64 = 8 << 20;

/// Keyspace, name, birth and edits.
type StreamId = (String, Bytes, u64, u64);
type Positions = BTreeMap<StreamId, SavedStream>;

/// A stream without its messages.
#[derive(Clone)]
pub struct SavedStream {
    info: StreamInfo,
    extras: Option<Extras>,
    edits: u64,
    pull: Vec<PullInfo>,
}

impl SavedStream {
    /// Leaves out the consumers that only serve one reader: they expire and take no acks.
    #[must_use]
    pub fn new(mut info: StreamInfo, described: Described, mut pull: Vec<PullInfo>) -> Self {
        let is_reader = |it: &mut PullInfo| it.options.idle_ms > 0 && it.options.acks == Acks::None;
        for reader in pull.extract_if(.., is_reader) {
            info.consumers.retain(|consumer| consumer.name != reader.name);
        }
        Self { info, extras: described.extras, edits: described.edits, pull }
    }

    async fn read(stream: &Stream, format: ClusterFormat) -> Result<Self, Failure> {
        if format < ClusterFormat::V3 {
            return Ok(Self {
                info: stream.own_status().await?.info,
                extras: None,
                edits: 0,
                pull: Vec::new(),
            });
        }
        let (status, described) = tokio::try_join!(stream.own_status(), stream.describe())?;
        let pull = match described.consumers {
            0 => Vec::new(),
            _ => stream.pull_consumers(Bytes::new(), u64::MAX).await?,
        };
        Ok(Self::new(status.info, described, pull))
    }

    fn consumers(&self) -> Vec<ConsumerPosition> {
        self.info.consumers.iter().cloned().map(ConsumerPosition::from).collect()
    }
}

/// The messages of one stream so far.
struct MessageFile {
    name: String,
    writer: BlockWriter,
    /// The offset to copy next.
    next: u64,
}

pub(super) struct StreamBackup<'a> {
    transfer: &'a Backup,
    visible: &'a [String],
    /// The partitioned streams of the visible keyspaces.
    partitioned: Vec<Partitions>,
    /// The visible keyspaces, and the hidden ones of those streams.
    keyspaces: Vec<String>,
    files: BTreeMap<StreamId, MessageFile>,
    /// Files that were created so far.
    created: usize,
    positions: Positions,
    format: ClusterFormat,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Pace {
    RateLimited,
    Unlimited,
}

impl<'a> StreamBackup<'a> {
    pub(super) fn new(transfer: &'a Backup, visible: &'a [String]) -> Self {
        let (files, positions, partitioned, keyspaces) = Default::default();
        let format = ClusterFormat::V2;
        Self { transfer, visible, partitioned, keyspaces, files, created: 0, positions, format }
    }

    /// Copies the messages of all streams, and returns a snapshot of the same moment.
    pub(super) async fn snapshot(&mut self) -> Result<Snapshot, BackupError> {
        let (mut pace, mut example) = (Pace::RateLimited, String::new());
        self.refresh().await?;
        for round in 0..ROUNDS_MAX {
            let delay = Duration::from_millis(DELAYS_MS[round.min(DELAYS_MS.len() - 1)]);
            let taken = self.round(&mut pace, delay).await;
            // The round may have missed a new stream, or failed at a deleted one.
            if !self.refresh().await? {
                let (snapshot, before) = taken?;
                if before.iter().map(progress).eq(self.positions.iter().map(progress)) {
                    return Ok(snapshot);
                }
                let mut pairs = before.iter().zip(&self.positions);
                if let Some(((id, _), _)) = pairs.find(|(a, b)| progress(*a) != progress(*b)) {
                    example = format!(", such as {} of {}", id.1.escape_ascii(), id.0);
                }
            }
            tokio::time::sleep(delay * PAUSE_PER_DELAY).await;
        }
        let text =
            format!("backup refused: streams changed in each of {ROUNDS_MAX} rounds{example}");
        Err(Failure::new(Code::Overloaded, text).into())
    }

    /// Returns a snapshot and the positions before it, and keeps those after it.
    async fn round(
        &mut self,
        pace: &mut Pace,
        delay: Duration,
    ) -> Result<(Snapshot, Positions), BackupError> {
        let client = &self.transfer.client;
        self.copy(&self.read_positions().await?, *pace).await?;
        // The first copy may take long.
        self.refresh().await?;
        *pace = Pace::Unlimited;
        if !delay.is_zero() {
            client.delay_writes(&self.keyspaces, delay).await?;
        }
        let before = self.read_positions().await?;
        let snapshot = client.snapshot(&self.keyspaces).await?;
        self.copy(&before, *pace).await?;
        self.positions = self.read_positions().await?;
        if !delay.is_zero() {
            client.delay_writes(&self.keyspaces, Duration::ZERO).await?;
        }
        Ok((snapshot, before))
    }

    /// Reads the catalog. Returns whether the partitioned streams have changed.
    async fn refresh(&mut self) -> Result<bool, Failure> {
        let catalog = self.transfer.client.newest_catalog().await?;
        self.format = catalog.format();
        let ids = self.visible.iter().filter_map(|name| Some(catalog.keyspace(name)?.record.id));
        let all: Vec<_> =
            ids.flat_map(|id| catalog.partitioned().visible_in(id)).cloned().collect();
        let hidden = all.iter().map(Partitions::keyspace_name);
        self.keyspaces = self.visible.iter().cloned().chain(hidden).collect();
        Ok(std::mem::replace(&mut self.partitioned, all) != self.partitioned)
    }

    /// Completes the files of the partitioned streams of a keyspace.
    pub(super) fn finish_partitioned(
        &mut self,
        parent: KeyspaceId,
    ) -> Result<Vec<SavedPartitions>, BackupError> {
        let records = self.partitioned.clone().into_iter().filter(|it| it.parent == parent);
        let save = |record: Partitions| {
            let streams = self.finish(&record.keyspace_name())?;
            Ok(SavedPartitions { stream: Key(record.stream), partitions: record.count, streams })
        };
        records.map(save).collect()
    }

    /// Completes the files of a keyspace: its streams, their messages, their consumers.
    pub(super) fn finish(&mut self, keyspace: &str) -> Result<Vec<DataFile>, BackupError> {
        let mut streams = Vec::new();
        for (id, info) in self.positions.iter().filter(|(id, _)| id.0 == keyspace) {
            let finish = |MessageFile { name, writer, .. }| {
                writer.finish().map(|summary| DataFile { name, summary })
            };
            streams.push((
                id.1.clone(),
                info.clone(),
                self.files.remove(id).map(finish).transpose()?,
            ));
        }
        stream_files(&self.transfer.folder, keyspace, streams)
    }

    async fn read_positions(&self) -> Result<Positions, BackupError> {
        let client = &self.transfer.client;
        let list = |name: &String| {
            let keyspace = client.keyspace(name);
            async move { Ok((keyspace.ordinary_streams().await?, keyspace)) }
        };
        let mut lists =
            concurrently(REQUESTS_AT_ONCE, self.visible.iter().map(list).collect()).await?;
        for (names, keyspace) in &mut lists {
            // Two concurrent creations of one name may have left an ordinary stream.
            let id = keyspace.id().await?;
            for record in self.partitioned.iter().filter(|it| it.parent == id) {
                if names.extract_if(.., |it| stream_home(it) == record.stream).count() > 0 {
                    let name = record.stream.escape_ascii();
                    self.transfer.note(format!("{name}: only the stream with partitions is saved"));
                }
            }
        }
        for record in &self.partitioned {
            let names = (0..record.count).map(|at| record.name_of(&record.stream, at));
            let names = names.flat_map(|name| [dead_letters_of(&name), name]).collect();
            lists.push((names, client.keyspace(&record.keyspace_name())));
        }
        let mut requests = Vec::new();
        for (names, keyspace) in lists {
            for name in names {
                let (keyspace, format) = (keyspace.clone(), self.format);
                requests.push(async move {
                    match SavedStream::read(&keyspace.stream(name.clone()), format).await {
                        Ok(it) => {
                            Ok(Some(((keyspace.name().into(), name, it.info.birth, it.edits), it)))
                        }
                        Err(failure) if failure.code == Code::NotFound => Ok(None),
                        Err(failure) => Err(failure.into()),
                    }
                });
            }
        }
        Ok(concurrently(REQUESTS_AT_ONCE, requests).await?.into_iter().flatten().collect())
    }

    /// Copies the messages that are new since the last call, up to these positions.
    async fn copy(&mut self, positions: &Positions, pace: Pace) -> Result<(), BackupError> {
        for (_, outdated) in self.files.extract_if(.., |id, _| !positions.contains_key(id)) {
            let path = self.transfer.folder.join(outdated.name);
            std::fs::remove_file(&path).map_err(failed("removal", &path))?;
        }
        let mut paces = Vec::new();
        for (id, SavedStream { info, edits, .. }) in positions {
            let is_new = !self.files.contains_key(id);
            let is_large = is_new && *edits > 0 && info.bytes > RECOPIED_BYTES_MAX;
            paces.push(if is_large { Pace::RateLimited } else { pace });
            if is_new {
                self.created += 1;
                let name = format!("messages-{}", self.created);
                let writer = BlockWriter::create(self.transfer.folder.join(&name))?;
                self.files.insert(id.clone(), MessageFile { name, writer, next: info.first });
            }
        }
        // Both maps have the same keys now. Writes may be delayed meanwhile, so this must be quick.
        let mut copies = FuturesUnordered::new();
        for (((id, saved), file), pace) in positions.iter().zip(self.files.values_mut()).zip(paces)
        {
            if copies.len() == REQUESTS_AT_ONCE {
                copies.next().await.transpose()?;
            }
            copies.push(file.copy(self.transfer, id, &saved.info, pace));
        }
        while copies.next().await.transpose()?.is_some() {}
        Ok(())
    }
}

impl MessageFile {
    async fn copy(
        &mut self,
        transfer: &Backup,
        id: &StreamId,
        info: &StreamInfo,
        pace: Pace,
    ) -> Result<(), BackupError> {
        let stream = transfer.client.keyspace(&id.0).stream(id.1.clone());
        let mut reader = stream.read().of_birth(info.birth).from(self.next).start();
        while self.next < info.next {
            let (page, next) = match reader.next_page().await {
                None => break,
                // Deleted meanwhile: the next read of the positions shows it.
                Some(Err(failure)) if failure.code == Code::NotFound => break,
                Some(page) => page?,
            };
            let block = LoadData::Messages { stream: id.1.clone(), messages: page.messages };
            let bytes = blocking(|| self.writer.write(&block))?;
            self.next = next;
            if pace == Pace::RateLimited {
                transfer.advance(bytes).await;
            }
        }
        Ok(())
    }
}

/// Writes the files of streams and of consumers. Returns them and those of the messages, in the
/// order of loading.
pub fn stream_files(
    folder: &Path,
    keyspace: &str,
    all: Vec<(Bytes, SavedStream, Option<DataFile>)>,
) -> Result<Vec<DataFile>, BackupError> {
    let (mut streams, mut files, mut positions) = (Vec::new(), Vec::new(), Vec::new());
    let mut additions = Vec::new();
    for (stream, saved, messages) in all {
        let consumers = saved.consumers();
        let SavedStream { info, extras, pull, .. } = saved;
        streams.push(LoadData::Stream {
            stream: stream.clone(),
            options: info.options,
            first: info.first,
        });
        files.extend(messages);
        additions.extend(pull.into_iter().map(|it| PullLoad::Consumer(it).to_data(&stream)));
        if let Some(extras) = &extras {
            streams.push(PullLoad::Extras(extras.clone()).to_data(&stream));
            additions.push(PullLoad::End.to_data(&stream));
        }
        if info.options.retention == Retention::Work || extras.is_some() {
            // Its last messages may be removed; their offsets stay used.
            let (stream, options) = (stream.clone(), info.options);
            positions.push(LoadData::Stream { stream, options, first: info.next });
        }
        positions.push(LoadData::Consumers { stream, consumers });
    }
    if !streams.is_empty() {
        files.insert(0, write(folder, format!("streams-{keyspace}"), &streams)?);
        files.push(write(folder, format!("consumers-{keyspace}"), &positions)?);
    }
    if !additions.is_empty() {
        files.push(write(folder, format!("{PULL_FILES}{keyspace}"), &additions)?);
    }
    Ok(files)
}

fn write(folder: &Path, name: String, blocks: &[LoadData]) -> Result<DataFile, BackupError> {
    let mut writer = BlockWriter::create(folder.join(&name))?;
    for block in blocks {
        writer.write(block)?;
    }
    Ok(DataFile { name, summary: writer.finish()? })
}

/// What publishing and acknowledging change. Retention may continue during a round.
fn progress<'a>(
    (id, saved): (&'a StreamId, &'a SavedStream),
) -> (&'a StreamId, u64, Vec<ConsumerPosition>, Option<&'a Extras>, Vec<&'a PullOptions>) {
    let pull = saved.pull.iter().map(|it| &it.options).collect();
    (id, saved.info.next, saved.consumers(), saved.extras.as_ref(), pull)
}
