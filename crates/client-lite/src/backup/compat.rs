//! Copies the streams of a cluster without [`Feature::StreamViews`], for a backup. This module can
//! go once every supported format has that feature.
//!
//! Streams have no history: a work stream removes a message once it is acknowledged. So messages
//! are copied *before* the snapshot. Each of its rounds then copies the messages up to the
//! positions that the round before has read, and reads the positions again. Positions only advance,
//! so if both reads agree, they held between the rounds, which is the snapshot's moment. Two rounds
//! must fit into one delay of writes.
//!
//! A restore repeats the removals that limits and acknowledgements cause. After any other removal,
//! which a stream counts as an *edit*, its messages are copied again.

use std::collections::BTreeMap;
use std::time::{Duration, Instant, SystemTime};

use atoll_api::dead_letters_of;
use atoll_backup_files::error::BackupError;
use atoll_backup_files::saved_stream::SavedStream;
use atoll_base::Feature;
use futures_util::stream::{FuturesUnordered, StreamExt as _};

use super::message_file::{CopiedStreams, MessageFile, PreviousFiles};
use super::stream_sources::StreamSources;
use super::transfer::{Backup, concurrently};
use crate::kv::cut::Cut;
use crate::{Bytes, ClusterFormat, Code, Failure, KeyspaceId, Snapshot, Stream, StreamInfo};

/// The search for a snapshot begins once the new messages of all streams are copied in this time.
const CAUGHT_UP: Duration = Duration::from_millis(100);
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

struct Rounds<'a, 'b> {
    sources: &'b mut StreamSources<'a>,
    previous: PreviousFiles,
    /// Each file with its number.
    files: BTreeMap<StreamId, (usize, MessageFile)>,
    /// Files that were created so far.
    created: usize,
    positions: Positions,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Pace {
    RateLimited,
    Unlimited,
}

/// Returns a snapshot, its time, and the streams of that moment.
pub(super) async fn copy(
    sources: &mut StreamSources<'_>,
    previous: PreviousFiles,
) -> Result<(Snapshot, SystemTime, CopiedStreams), BackupError> {
    let (files, positions) = Default::default();
    let mut rounds = Rounds { sources, previous, files, created: 0, positions };
    let mut pace = Pace::RateLimited;
    let (snapshot, taken_at) = loop {
        let (found, taken_at) = (rounds.snapshot(&mut pace).await, SystemTime::now());
        if !rounds.sources.must_search_again().await? {
            break (found?, taken_at);
        }
    };
    let mut copied = CopiedStreams::new();
    for (id, saved) in rounds.positions {
        let (_, file) = rounds.files.remove(&id).expect("the last round has copied every stream");
        let file = file.finish(&saved.info)?;
        copied.insert((id.0, id.1), (saved, file));
    }
    Ok((snapshot, taken_at, copied))
}

impl Rounds<'_, '_> {
    /// Returns a snapshot, and keeps the positions of its moment.
    async fn snapshot(&mut self, pace: &mut Pace) -> Result<Snapshot, BackupError> {
        let client = &self.sources.transfer.client;
        // What is published during a long copy must not be left to the rounds, which delay writes.
        let mut last = Duration::MAX;
        loop {
            let began = Instant::now();
            self.read_positions().await?;
            self.copy(std::mem::replace(pace, Pace::Unlimited)).await?;
            let took = began.elapsed();
            if took < CAUGHT_UP || took > std::mem::replace(&mut last, took) / 10 * 9 {
                break;
            }
        }
        self.sources.refresh().await?;
        self.read_positions().await?;
        let keyspaces = self.sources.keyspaces();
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
        self.copy(Pace::Unlimited).await?;
        self.read_positions().await
    }

    /// Reads the known streams while it lists them all, and then the new ones. Names a stream that
    /// has changed.
    async fn read_positions(&mut self) -> Result<Option<String>, BackupError> {
        let name_of = |id: &StreamId| (id.0.clone(), id.1.clone());
        let known = self.positions.iter().map(|(id, it)| (name_of(id), it.consumer_count));
        let known: Streams = known.collect();
        let (listed, read) = tokio::join!(self.list(), self.read(known.clone()));
        let (mut listed, mut now) = (listed?, read?);
        now.retain(|id, _| listed.contains_key(&name_of(id)));
        listed.retain(|name, _| !known.contains_key(name));
        now.append(&mut self.read(listed).await?);
        let before = std::mem::replace(&mut self.positions, now);
        let changed = before.keys().chain(self.positions.keys()).find(|id| {
            let both = before.get(*id).zip(self.positions.get(*id));
            both.is_none_or(|(before, now)| !now.is_unchanged_since(before))
        });
        Ok(changed.map(|id| format!("stream {} of keyspace {}", id.1.escape_ascii(), id.0)))
    }

    /// The streams that may exist.
    async fn list(&self) -> Result<Streams, BackupError> {
        let StreamSources { transfer, visible, partitioned, .. } = &*self.sources;
        let list = |name: &String| {
            let (keyspace, name) = (transfer.client.keyspace(name), name.clone());
            async move { Ok((name, keyspace.ordinary_streams().await?)) }
        };
        let mut lists = concurrently(REQUESTS_AT_ONCE, visible.iter().map(list).collect()).await?;
        for (keyspace, names) in &mut lists {
            names.retain(|name| self.sources.is_saved(keyspace, name));
        }
        for record in partitioned {
            let names = (0..record.count).map(|at| record.name_of(&record.stream, at));
            let names = names.flat_map(|name| [dead_letters_of(&name), name]).collect();
            lists.push((record.keyspace_name(), names));
        }
        let mut streams = Streams::new();
        for (keyspace, names) in lists {
            streams.extend(names.into_iter().map(|name| ((keyspace.clone(), name), 0)));
        }
        Ok(streams)
    }

    /// Reads the positions of these streams, and skips a stream that no longer exists.
    async fn read(&self, streams: Streams) -> Result<Positions, BackupError> {
        let (mut requests, format) = (Vec::new(), self.sources.catalog.format());
        for ((keyspace, name), consumers) in streams {
            let stream = self.sources.transfer.client.keyspace(&keyspace).stream(name.clone());
            requests.push(async move {
                match read_stream(&stream, format, consumers).await {
                    Ok(it) => Ok(Some(((keyspace, name, it.info.birth, it.edits), it))),
                    Err(failure) if failure.code == Code::NotFound => Ok(None),
                    Err(failure) => Err(failure.into()),
                }
            });
        }
        Ok(concurrently(REQUESTS_AT_ONCE, requests).await?.into_iter().flatten().collect())
    }

    /// Copies the messages that are new since the last call, up to the last positions.
    async fn copy(&mut self, pace: Pace) -> Result<(), BackupError> {
        let (transfer, positions) = (self.sources.transfer, &self.positions);
        for (_, (number, _)) in self.files.extract_if(.., |id, _| !positions.contains_key(id)) {
            MessageFile::remove(&transfer.folder, number)?;
        }
        let mut paces = Vec::new();
        for (id, saved @ SavedStream { info, edits, .. }) in positions {
            let is_new = !self.files.contains_key(id);
            let is_large = is_new && *edits > 0 && info.bytes > RECOPIED_BYTES_MAX;
            paces.push(if is_large { Pace::RateLimited } else { pace });
            if is_new {
                self.created += 1;
                let keyspace = self.sources.catalog.keyspace(&id.0);
                let stream = (keyspace.map_or(KeyspaceId(0), |it| it.record.id), &id.1);
                let place = (&transfer.folder, self.created);
                let file = MessageFile::create(place, stream, saved, &self.previous)?;
                self.files.insert(id.clone(), (self.created, file));
            }
        }
        // The maps have the same keys now. Writes may be delayed meanwhile, so this must be quick.
        let copies_max = if pace == Pace::RateLimited { COPIES_AT_ONCE } else { REQUESTS_AT_ONCE };
        let mut copies = FuturesUnordered::new();
        for (((id, saved), file), pace) in positions.iter().zip(self.files.values_mut()).zip(paces)
        {
            if copies.len() == copies_max {
                copies.next().await.transpose()?;
            }
            copies.push(copy_messages(transfer, (id, &saved.info), &mut file.1, pace));
        }
        while copies.next().await.transpose()?.is_some() {}
        Ok(())
    }
}

async fn copy_messages(
    transfer: &Backup,
    (id, info): (&StreamId, &StreamInfo),
    file: &mut MessageFile,
    pace: Pace,
) -> Result<(), BackupError> {
    let stream = transfer.client.keyspace(&id.0).stream(id.1.clone());
    file.next = file.next.max(info.first);
    let mut reader = stream.read().of_birth(info.birth).from(file.next).skip_removed().start();
    while file.next < info.next {
        let (page, next) = match reader.next_page().await {
            // The last messages were removed.
            None => {
                file.next = info.next;
                break;
            }
            // Deleted meanwhile: the next read of the positions shows it.
            Some(Err(failure)) if failure.code == Code::NotFound => break,
            Some(page) => page?,
        };
        let bytes = file.write(page.messages)?;
        file.next = next;
        if pace == Pace::RateLimited {
            transfer.advance(bytes).await;
        }
    }
    Ok(())
}

/// Takes one round trip if the stream has the `expected` number of consumers.
async fn read_stream(
    stream: &Stream,
    format: ClusterFormat,
    expected: u64,
) -> Result<SavedStream, Failure> {
    if !format.has(Feature::JetStream) {
        let (info, pull) = (stream.own_status(false).await?.info, Vec::new());
        return Ok(SavedStream {
            info,
            extras: None,
            edits: 0,
            has_gaps: false,
            pull,
            consumer_count: 0,
            controls: Vec::new(),
            errors: Vec::new(),
            postponed: Vec::new(),
            schedules: None,
        });
    }
    let pull = stream.pull_consumers(Bytes::new(), expected);
    let (mut status, described, mut pull) =
        tokio::try_join!(stream.own_status(false), stream.describe(), pull)?;
    if described.consumers != expected || pull.len() as u64 != expected {
        // In this order, a consumer that expires meanwhile is not taken for one of workers.
        pull = stream.pull_consumers(Bytes::new(), u64::MAX).await?;
        status = stream.own_status(false).await?;
    }
    Ok(SavedStream::new(status.info, described, pull))
}
