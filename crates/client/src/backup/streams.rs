//! Saves streams as they are at the moment of the snapshot of keys.
//!
//! Streams have no history: a work stream removes a message once it is acknowledged. So messages
//! are copied *before* the snapshot. Each of its rounds then copies the messages up to the
//! positions that the round before has read, and reads the positions again. Positions only advance,
//! so if both reads agree, they held between the rounds, which is the snapshot's moment.
//!
//! A restore repeats the removals that limits and acknowledgements cause. After any other removal,
//! which a stream counts as an *edit*, the offsets of the removed messages are saved, and a restore
//! skips them. Only if the leader has forgotten some is the stream copied again.
//!
//! Two rounds must fit into one delay of writes. If they are slow, they read only the streams that
//! were seen to change, and copy nothing. After the snapshot, the other streams must be unchanged,
//! and the remaining messages must all still exist. A stream that fails either check is read, or
//! copied, in the rounds of the next attempt.
//!
//! An incremental backup continues the copy that the previous backup made.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant, SystemTime};

use atoll_api::pull_load::PullLoad;
use atoll_api::{dead_letters_of, stream_home};
use atoll_cluster::catalog::partitions::Partitions;
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use ring::digest::{SHA256, digest};

use super::error::BackupError;
use super::files::blocks::{BlockWriter, failed};
use super::files::folder::Folder;
use super::files::manifest::{
    DataFile, Key, PULL_FILES, REMOVED_FILES, SavedMessages, SavedPartitions,
};
use super::removals::Removals;
use super::saved_stream::SavedStream;
use super::transfer::{Backup, blocking, concurrently};
use crate::kv::cut::Cut;
use crate::{
    Bytes, ClusterFormat, Code, ConsumerPosition, Failure, KeyspaceId, LoadData, Retention,
    Snapshot, StreamInfo,
};

/// How often a backup starts over to include streams with partitions that were just created, and
/// how often it tries short rounds.
const ATTEMPTS_MAX: usize = 10;
/// The search for a snapshot begins once the new messages of all streams are copied in this time.
const CAUGHT_UP: Duration = Duration::from_millis(100);
/// After a round that took longer than this, the rounds are short.
const ROUND_TIME_MAX: Duration = Duration::from_millis(500);
/// During a copy, streams of more than so many bytes are asked for their removals this often.
const FOLLOWED_BYTES_MIN: u64 = 1 << 20;
const FOLLOW_INTERVAL: Duration = Duration::from_millis(250);
/// Streams that are read at a time: for the first copy, and in a round, which finds few messages.
const COPIES_AT_ONCE: usize = 64;
const REQUESTS_AT_ONCE: usize = 512;
/// A larger stream that is copied again after an edit obeys the rate limit.
const RECOPIED_BYTES_MAX: u64 = 8 << 20;

/// Keyspace, name and birth.
type StreamId = (String, Bytes, u64);
type Positions = BTreeMap<StreamId, SavedStream>;
/// Keyspace and name.
type StreamName = (String, Bytes);
/// The expected numbers of consumers.
type Streams = BTreeMap<StreamName, u64>;

/// The messages of one stream so far.
struct MessageFile {
    name: String,
    writer: BlockWriter,
    /// Its `next` is the offset to copy next.
    saved: SavedMessages,
}

pub(super) struct StreamBackup<'a> {
    transfer: &'a Backup,
    visible: &'a [String],
    /// The partitioned streams of the visible keyspaces.
    partitioned: Vec<Partitions>,
    /// The partitioned streams that were created too late to be saved.
    left_out: Vec<Partitions>,
    /// How often the search for a snapshot has started over.
    attempts: usize,
    /// The visible keyspaces, and the hidden ones of those streams.
    keyspaces: Vec<String>,
    files: BTreeMap<StreamId, MessageFile>,
    /// Has the same keys as `files`.
    removals: BTreeMap<StreamId, Removals>,
    /// The files of the previous backup, by the digest of their stream.
    previous: BTreeMap<String, DataFile>,
    /// Files that were created so far.
    created: usize,
    positions: Positions,
    format: ClusterFormat,
    /// The streams that short rounds read, because they were seen to change.
    busy: BTreeSet<StreamName>,
    /// The streams that short rounds copy, because they may remove a message before it is copied.
    removing: BTreeSet<StreamName>,
    /// How many snapshots from short rounds have failed their checks.
    discarded: usize,
    /// When the last snapshot was found.
    pub(super) taken_at: SystemTime,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Pace {
    RateLimited,
    Unlimited,
    /// In a short round: most messages are left for later.
    ShortRound,
    /// Copies exactly the messages up to the position, and stops at a gap.
    AfterSnapshot,
}

impl<'a> StreamBackup<'a> {
    pub(super) fn new(
        transfer: &'a Backup,
        visible: &'a [String],
        previous: BTreeMap<String, DataFile>,
    ) -> Self {
        Self {
            transfer,
            visible,
            partitioned: Vec::new(),
            left_out: Vec::new(),
            attempts: 0,
            keyspaces: Vec::new(),
            files: BTreeMap::new(),
            removals: BTreeMap::new(),
            previous,
            created: 0,
            positions: Positions::new(),
            format: ClusterFormat::V2,
            busy: BTreeSet::new(),
            removing: BTreeSet::new(),
            discarded: 0,
            taken_at: SystemTime::now(),
        }
    }

    /// Copies the messages of all streams, and returns a snapshot of the same moment.
    pub(super) async fn snapshot(&mut self) -> Result<Snapshot, BackupError> {
        let mut pace = Pace::RateLimited;
        self.refresh().await?;
        // After `ATTEMPTS_MAX` attempts the partitioned streams can only become fewer, and after as
        // many discarded snapshots no round is short. So this ends.
        loop {
            let taken = self.attempt(&mut pace).await.transpose();
            // The attempt may have missed a new stream, or failed at a deleted one.
            if self.refresh().await? {
                self.attempts += 1;
            } else if let Some(taken) = taken {
                return taken;
            }
        }
    }

    /// Names the streams that the snapshot lacks.
    pub(super) fn warnings(&self) -> Vec<String> {
        let warning = |it: &Partitions| {
            let name = it.stream.escape_ascii();
            format!("stream {name} is left out: it was created with partitions during the backup")
        };
        self.left_out.iter().map(warning).collect()
    }

    /// Returns a snapshot, and keeps the positions of its moment; `None` if it was discarded.
    async fn attempt(&mut self, pace: &mut Pace) -> Result<Option<Snapshot>, BackupError> {
        let client = &self.transfer.client;
        // What is published during a long copy must not be left to the rounds, which delay writes.
        let mut last = Duration::MAX;
        let mut took = loop {
            let began = Instant::now();
            self.read_positions(Positions::new()).await?;
            self.copy(*pace).await?;
            *pace = Pace::Unlimited;
            let took = began.elapsed();
            if took < CAUGHT_UP || took > std::mem::replace(&mut last, took) / 10 * 9 {
                break took;
            }
        };
        self.refresh().await?;
        self.read_positions(Positions::new()).await?;
        let keyspaces = self.keyspaces.iter().cloned().collect();
        let mut cut = Cut::begin(client, keyspaces, client.default_deadline()).await?;
        let mut rounds = Pace::Unlimited;
        let snapshot = loop {
            let round = async {
                if took > ROUND_TIME_MAX && self.discarded < ATTEMPTS_MAX {
                    rounds = Pace::ShortRound;
                }
                let began = Instant::now();
                let changed = self.round(rounds).await;
                took = began.elapsed();
                changed
            };
            if let Some(found) = cut.step(round, client.default_deadline()).await? {
                break client.snapshot_at(found);
            }
            cut.wait().await;
        };
        // This ends the delay of writes.
        drop(cut);
        self.taken_at = SystemTime::now();
        let is_complete = rounds != Pace::ShortRound || self.complete().await?;
        self.discarded += usize::from(!is_complete);
        Ok(is_complete.then_some(snapshot))
    }

    /// Copies the messages up to the last positions, and reads those again. Names what has changed.
    async fn round(&mut self, pace: Pace) -> Result<Option<String>, BackupError> {
        self.copy(pace).await?;
        let unread = if pace == Pace::ShortRound { self.idle() } else { Positions::new() };
        self.read_positions(unread).await
    }

    /// Does what short rounds have left undone. Returns whether the streams fit the snapshot.
    async fn complete(&mut self) -> Result<bool, BackupError> {
        let before = self.idle();
        let now = self.read(streams_of(&before)).await?;
        // A worker may have come, acknowledged messages and left since the earlier read.
        let has_lost_messages = |old: &SavedStream, new: &SavedStream| {
            let may_expire = new.info.options.max_age_ms.is_some() && !new.removes_settled();
            !may_expire && (old.removed, old.info.first) != (new.removed, new.info.first)
        };
        let changed = before
            .iter()
            .filter(|(id, old)| self.has_changed(id, &now) || has_lost_messages(old, &now[*id]));
        let changed: Vec<_> = changed.map(|(id, _)| id).collect();
        self.busy.extend(changed.iter().copied().map(name_of));
        if !changed.is_empty() {
            return Ok(false);
        }
        // The copy lacks messages that grew old after the earlier read.
        self.positions.extend(now.into_iter().filter(|(id, _)| before.contains_key(id)));
        let paces = vec![Pace::AfterSnapshot; self.files.len()];
        copy_all(self.transfer, &mut self.files, &self.positions, paces, REQUESTS_AT_ONCE).await?;
        let files = self.files.iter();
        let incomplete = files.filter(|(id, file)| file.saved.next < self.positions[*id].info.next);
        let incomplete: Vec<_> = incomplete.map(|(id, _)| name_of(id)).collect();
        self.removing.extend(incomplete.iter().cloned());
        Ok(incomplete.is_empty())
    }

    /// The last positions of the streams that were not seen to change.
    fn idle(&self) -> Positions {
        let idle = self.positions.iter().filter(|(id, _)| !self.busy.contains(&name_of(id)));
        idle.map(|(id, it)| (id.clone(), it.clone())).collect()
    }

    /// Whether a stream differs from its last position, or must be copied again.
    fn has_changed(&self, id: &StreamId, now: &Positions) -> bool {
        let (Some(before), Some(now)) = (self.positions.get(id), now.get(id)) else { return true };
        !now.is_unchanged_since(before)
            || self.removals.get(id).is_some_and(|it| it.is_copy_outdated(now))
    }

    /// Reads the catalog. Returns whether the partitioned streams to save have changed.
    async fn refresh(&mut self) -> Result<bool, Failure> {
        let catalog = self.transfer.client.newest_catalog().await?;
        self.format = catalog.format();
        let ids = self.visible.iter().filter_map(|name| Some(catalog.keyspace(name)?.record.id));
        let all = ids.flat_map(|id| catalog.partitioned().visible_in(id)).cloned();
        let is_saved =
            |it: &Partitions| self.attempts < ATTEMPTS_MAX || self.partitioned.contains(it);
        let (saved, left_out): (Vec<_>, Vec<_>) = all.partition(is_saved);
        let hidden = saved.iter().map(Partitions::keyspace_name);
        self.keyspaces = self.visible.iter().cloned().chain(hidden).collect();
        self.left_out = left_out;
        Ok(std::mem::replace(&mut self.partitioned, saved) != self.partitioned)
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
        let (folder, mut streams, mut removed) = (&self.transfer.folder, Vec::new(), Vec::new());
        for (id, saved) in self.positions.iter().filter(|(id, _)| id.0 == keyspace) {
            let finish = |MessageFile { name, writer, saved: copied }| {
                let StreamInfo { first, next, .. } = saved.info;
                let messages = Some(SavedMessages { first, next, ..copied });
                writer.finish().map(|summary| DataFile { messages, ..DataFile::new(name, summary) })
            };
            let messages = self.files.remove(id).map(finish).transpose()?;
            streams.push((id.1.clone(), saved.clone(), messages));
            removed.extend(self.removals.remove(id).map(|it| it.into_blocks(&id.1, saved)));
        }
        let mut files = stream_files(folder, keyspace, streams)?;
        let mut removed = removed.into_iter().flatten().peekable();
        if removed.peek().is_some() {
            files.insert(0, write(folder, format!("{REMOVED_FILES}{keyspace}"), removed)?);
        }
        Ok(files)
    }

    /// Reads the known streams, except `unread`, while it lists them all, and then the new ones.
    /// Names a stream that has changed.
    async fn read_positions(&mut self, unread: Positions) -> Result<Option<String>, BackupError> {
        let (known, skipped) = (streams_of(&self.positions), streams_of(&unread));
        let mut wanted = known.clone();
        wanted.retain(|name, _| !skipped.contains_key(name));
        let (listed, read) = tokio::join!(self.list(), self.read(wanted));
        let (mut listed, mut now) = (listed?, read?);
        now.extend(unread);
        now.retain(|id, _| listed.contains_key(&name_of(id)));
        self.busy.retain(|name| listed.contains_key(name));
        listed.retain(|name, _| !known.contains_key(name));
        now.append(&mut self.read(listed).await?);
        let all = self.positions.keys().chain(now.keys());
        let changed: Vec<_> = all.filter(|id| self.has_changed(id, &now)).map(name_of).collect();
        // In the first read all streams are new.
        if !known.is_empty() {
            self.busy.extend(changed.iter().cloned());
        }
        self.positions = now;
        Ok(changed.first().map(|it| format!("stream {} of keyspace {}", it.1.escape_ascii(), it.0)))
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
                    Ok(it) => Ok(Some(((keyspace, name, it.info.birth), it))),
                    Err(failure) if failure.code == Code::NotFound => Ok(None),
                    Err(failure) => Err(failure.into()),
                }
            });
        }
        Ok(concurrently(REQUESTS_AT_ONCE, requests).await?.into_iter().flatten().collect())
    }

    /// The copy of a stream starts where the previous backup ended, if that is still valid.
    fn start_of_copy(
        &self,
        (keyspace, name, birth): &StreamId,
        now: &SavedStream,
    ) -> SavedMessages {
        let catalog = self.transfer.client.catalog();
        let id = catalog.keyspace(keyspace).map_or(0, |it| it.record.id.0);
        // An encrypted backup does not show the name.
        let whole = [&id.to_le_bytes()[..], &birth.to_le_bytes(), name].concat();
        let stream = BASE64_STANDARD.encode(digest(&SHA256, &whole));
        let copied = self.previous.get(&stream).and_then(|file| file.messages.as_ref());
        let copied = copied.filter(|it| it.next <= now.info.next && now.fits_copy_after(it.edits));
        let first = now.info.first;
        let from = copied.map_or(first, |copied| copied.next.max(first));
        SavedMessages { stream, edits: now.edits, first, from, next: from }
    }

    /// Copies the messages that are new since the last call, up to the last positions.
    async fn copy(&mut self, pace: Pace) -> Result<(), BackupError> {
        let (transfer, positions) = (self.transfer, &self.positions);
        self.removals.retain(|id, _| positions.contains_key(id));
        let is_behind = |id: &StreamId, it: &Removals| it.is_behind(&positions[id]);
        update_removals(transfer, &mut self.removals, is_behind).await?;
        self.removals.retain(|id, it| !it.is_copy_outdated(&positions[id]));
        for (_, outdated) in self.files.extract_if(.., |id, _| !self.removals.contains_key(id)) {
            let path = transfer.folder.join(outdated.name);
            std::fs::remove_file(&path).map_err(failed("removal", &path))?;
        }
        let mut paces = Vec::new();
        for (id, saved @ SavedStream { info, edits, .. }) in positions {
            let is_new = !self.files.contains_key(id);
            let is_large = is_new && *edits > 0 && info.bytes > RECOPIED_BYTES_MAX;
            paces.push(match pace {
                Pace::ShortRound if !self.removing.contains(&name_of(id)) => pace,
                _ if is_large => Pace::RateLimited,
                Pace::ShortRound => Pace::Unlimited,
                _ => pace,
            });
            if is_new {
                self.created += 1;
                let name = format!("messages-{}", self.created);
                let writer = BlockWriter::create(&transfer.folder, &name)?;
                let start = self.start_of_copy(id, saved);
                self.removals.insert(id.clone(), Removals::after(saved, &start, self.format));
                self.files.insert(id.clone(), MessageFile { name, writer, saved: start });
            }
        }
        // The maps have the same keys now. Writes may be delayed meanwhile, so this must be quick.
        let copies_max = if pace == Pace::RateLimited { COPIES_AT_ONCE } else { REQUESTS_AT_ONCE };
        let copy = copy_all(transfer, &mut self.files, positions, paces, copies_max);
        tokio::select! {
            copied = copy => copied,
            failure = follow_removals(transfer, &mut self.removals, positions) => Err(failure.into()),
        }
    }
}

fn name_of((keyspace, name, _): &StreamId) -> StreamName {
    (keyspace.clone(), name.clone())
}

fn streams_of(positions: &Positions) -> Streams {
    positions.iter().map(|(id, it)| (name_of(id), it.consumer_count)).collect()
}

/// The two maps must have the same keys, and `paces` their order.
async fn copy_all(
    transfer: &Backup,
    files: &mut BTreeMap<StreamId, MessageFile>,
    positions: &Positions,
    paces: Vec<Pace>,
    copies_max: usize,
) -> Result<(), BackupError> {
    let mut copies = FuturesUnordered::new();
    for (((id, saved), file), pace) in positions.iter().zip(files.values_mut()).zip(paces) {
        if copies.len() == copies_max {
            copies.next().await.transpose()?;
        }
        copies.push(file.copy(transfer, id, &saved.info, pace));
    }
    while copies.next().await.transpose()?.is_some() {}
    Ok(())
}

/// Keeps asking large streams for their removals, before their leaders forget any.
async fn follow_removals(
    transfer: &Backup,
    removals: &mut BTreeMap<StreamId, Removals>,
    positions: &Positions,
) -> Failure {
    let is_large = |id: &StreamId, _: &Removals| positions[id].info.bytes > FOLLOWED_BYTES_MIN;
    loop {
        tokio::time::sleep(FOLLOW_INTERVAL).await;
        if let Err(failure) = update_removals(transfer, removals, is_large).await {
            return failure;
        }
    }
}

async fn update_removals(
    transfer: &Backup,
    removals: &mut BTreeMap<StreamId, Removals>,
    is_chosen: impl Fn(&StreamId, &Removals) -> bool,
) -> Result<(), Failure> {
    let mut updates = FuturesUnordered::new();
    for (id, it) in removals {
        if updates.len() == REQUESTS_AT_ONCE {
            updates.next().await.transpose()?;
        }
        if is_chosen(id, it) {
            updates.push(it.update(transfer.client.keyspace(&id.0).stream(id.1.clone())));
        }
    }
    while updates.next().await.transpose()?.is_some() {}
    Ok(())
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
        self.saved.next = self.saved.next.max(info.first);
        let mut reader = stream.read().of_birth(info.birth).from(self.saved.next).start();
        while self.saved.next < info.next && pace != Pace::ShortRound {
            let (mut page, mut next) = match reader.next_page().await {
                None if pace == Pace::AfterSnapshot => break,
                // The last messages were removed.
                None => {
                    self.saved.next = info.next;
                    break;
                }
                // Deleted meanwhile: the next read of the positions shows it.
                Some(Err(failure)) if failure.code == Code::NotFound => break,
                Some(page) => page?,
            };
            if pace == Pace::AfterSnapshot {
                page.messages.retain(|message| message.offset < info.next);
                next = self.saved.next + page.messages.len() as u64;
                // A missing message may have existed at the moment of the snapshot.
                if page.messages.last().is_none_or(|last| last.offset != next - 1) {
                    break;
                }
            }
            let block = LoadData::Messages { stream: id.1.clone(), messages: page.messages };
            let bytes = blocking(|| self.writer.write(&block))?;
            self.saved.next = next;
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
    folder: &Folder,
    keyspace: &str,
    all: Vec<(Bytes, SavedStream, Option<DataFile>)>,
) -> Result<Vec<DataFile>, BackupError> {
    let (mut streams, mut files, mut positions) = (Vec::new(), Vec::new(), Vec::new());
    let mut additions = Vec::new();
    for (stream, saved, messages) in all {
        let consumers = saved.info.consumers.iter().cloned().map(ConsumerPosition::from).collect();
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
        files.insert(0, write(folder, format!("streams-{keyspace}"), streams)?);
        files.push(write(folder, format!("consumers-{keyspace}"), positions)?);
    }
    if !additions.is_empty() {
        files.push(write(folder, format!("{PULL_FILES}{keyspace}"), additions)?);
    }
    Ok(files)
}

fn write(
    folder: &Folder,
    name: String,
    blocks: impl IntoIterator<Item = LoadData>,
) -> Result<DataFile, BackupError> {
    let mut writer = BlockWriter::create(folder, &name)?;
    for block in blocks {
        writer.write(&block)?;
    }
    Ok(DataFile::new(name, writer.finish()?))
}
