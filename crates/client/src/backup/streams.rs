//! Saves streams as they are at the moment of the snapshot of keys.
//!
//! Streams have no history: a work stream removes a message once it is acknowledged. So messages
//! are copied *before* the snapshot. Each of its rounds then copies the messages up to the
//! positions that the round before has read, and reads the positions again. Positions only advance,
//! so if both reads agree, they held between the rounds, which is the snapshot's moment.
//!
//! A restore repeats the removals that limits and acknowledgements cause. After any other removal,
//! which a stream counts as an *edit*, its messages are copied again.

use std::collections::BTreeMap;
use std::path::Path;

use atoll_api::pull_load::PullLoad;
use atoll_api::{dead_letters_of, stream_home};
use atoll_cluster::catalog::partitions::Partitions;
use futures_util::stream::{FuturesUnordered, StreamExt as _};

use super::error::BackupError;
use super::files::blocks::{BlockWriter, failed};
use super::files::manifest::{DataFile, Key, PULL_FILES, SavedPartitions};
use super::transfer::{Backup, blocking, concurrently};
use crate::kv::cut::Cut;
use crate::pull::{Acks, Described, Extras, PullInfo, PullOptions};
use crate::{
    Bytes, ClusterFormat, Code, ConsumerPosition, Failure, KeyspaceId, LoadData, Retention,
    Snapshot, Stream, StreamInfo,
};

/// How often a backup starts over because streams with partitions were created or deleted.
const ATTEMPTS_MAX: usize = 30;
/// Streams that are read at a time: for the first copy, and in a round, which finds few messages.
const COPIES_AT_ONCE: usize = 64;
const REQUESTS_AT_ONCE: usize = 512;
/// A larger stream that is copied again after an edit obeys the rate limit.
const RECOPIED_BYTES_MAX: u64 = 8 << 20;

/// Keyspace, name, birth and edits.
type StreamId = (String, Bytes, u64, u64);
type Positions = BTreeMap<StreamId, SavedStream>;
/// The expected numbers of consumers, by keyspace and name.
type Streams = BTreeMap<(String, Bytes), u64>;

/// A stream without its messages.
#[derive(Clone)]
pub struct SavedStream {
    info: StreamInfo,
    extras: Option<Extras>,
    edits: u64,
    pull: Vec<PullInfo>,
    /// How many consumers it has, with those that are left out.
    consumer_count: u64,
}

impl SavedStream {
    /// Leaves out the consumers that only serve one reader: they expire and take no acks.
    #[must_use]
    pub fn new(mut info: StreamInfo, described: Described, mut pull: Vec<PullInfo>) -> Self {
        let is_reader = |it: &mut PullInfo| it.options.idle_ms > 0 && it.options.acks == Acks::None;
        for reader in pull.extract_if(.., is_reader) {
            info.consumers.retain(|consumer| consumer.name != reader.name);
        }
        let Described { extras, edits, consumers: consumer_count, .. } = described;
        Self { info, extras, edits, pull, consumer_count }
    }

    /// Takes one round trip if the stream has the `expected` number of consumers.
    async fn read(stream: &Stream, format: ClusterFormat, expected: u64) -> Result<Self, Failure> {
        if format < ClusterFormat::V3 {
            return Ok(Self {
                info: stream.own_status().await?.info,
                extras: None,
                edits: 0,
                pull: Vec::new(),
                consumer_count: 0,
            });
        }
        let pull = stream.pull_consumers(Bytes::new(), expected);
        let (status, described, mut pull) =
            tokio::try_join!(stream.own_status(), stream.describe(), pull)?;
        if described.consumers != expected {
            pull = stream.pull_consumers(Bytes::new(), u64::MAX).await?;
        }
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
        let mut pace = Pace::RateLimited;
        self.refresh().await?;
        for _ in 0..ATTEMPTS_MAX {
            let taken = self.attempt(&mut pace).await;
            // The attempt may have missed a new stream, or failed at a deleted one.
            if !self.refresh().await? {
                return taken;
            }
        }
        let text = format!(
            "backup refused: streams with partitions were created or deleted during each of \
             {ATTEMPTS_MAX} attempts"
        );
        Err(Failure::new(Code::Overloaded, text).into())
    }

    /// Returns a snapshot, and keeps the positions of its moment.
    async fn attempt(&mut self, pace: &mut Pace) -> Result<Snapshot, BackupError> {
        let client = &self.transfer.client;
        self.copy(&self.read_positions().await?, *pace).await?;
        // The first copy may take long.
        self.refresh().await?;
        *pace = Pace::Unlimited;
        self.positions = self.read_positions().await?;
        let keyspaces = self.keyspaces.iter().cloned().collect();
        let mut cut = Cut::begin(client, keyspaces, client.default_deadline()).await?;
        loop {
            if let Some(found) = cut.step(self.round(), client.default_deadline()).await? {
                return Ok(client.snapshot_at(found));
            }
            cut.wait().await;
        }
    }

    /// Copies the messages up to the last positions, and reads those again. Names what has changed.
    async fn round(&mut self) -> Result<Option<String>, BackupError> {
        let before = self.positions.clone();
        self.copy(&before, Pace::Unlimited).await?;
        self.positions = self.read_positions().await?;
        let mut ids = before.keys().chain(self.positions.keys());
        let changed = ids.find(|id| {
            before.get_key_value(*id).map(progress)
                != self.positions.get_key_value(*id).map(progress)
        });
        Ok(changed.map(|id| format!("stream {} of keyspace {}", id.1.escape_ascii(), id.0)))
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

    /// Reads the streams of the last round while it lists them all, and then the new ones.
    async fn read_positions(&self) -> Result<Positions, BackupError> {
        let known = self.positions.iter();
        let known: Streams =
            known.map(|(id, it)| ((id.0.clone(), id.1.clone()), it.consumer_count)).collect();
        let (listed, read) = tokio::join!(self.list(), self.read(known.clone()));
        let (mut listed, mut positions) = (listed?, read?);
        positions.retain(|id, _| listed.contains_key(&(id.0.clone(), id.1.clone())));
        listed.retain(|name, _| !known.contains_key(name));
        positions.append(&mut self.read(listed).await?);
        Ok(positions)
    }

    /// The streams that may exist.
    async fn list(&self) -> Result<Streams, BackupError> {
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
        let mut streams = Streams::new();
        for (names, keyspace) in lists {
            streams.extend(names.into_iter().map(|name| ((keyspace.name().to_owned(), name), 0)));
        }
        Ok(streams)
    }

    /// Reads those of the streams that exist.
    async fn read(&self, streams: Streams) -> Result<Positions, BackupError> {
        let mut requests = Vec::new();
        for ((keyspace, name), consumers) in streams {
            let stream = self.transfer.client.keyspace(&keyspace).stream(name.clone());
            let format = self.format;
            requests.push(async move {
                match SavedStream::read(&stream, format, consumers).await {
                    Ok(it) => Ok(Some(((keyspace, name, it.info.birth, it.edits), it))),
                    Err(failure) if failure.code == Code::NotFound => Ok(None),
                    Err(failure) => Err(failure.into()),
                }
            });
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
        let copies_max = if pace == Pace::RateLimited { COPIES_AT_ONCE } else { REQUESTS_AT_ONCE };
        for (((id, saved), file), pace) in positions.iter().zip(self.files.values_mut()).zip(paces)
        {
            if copies.len() == copies_max {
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
