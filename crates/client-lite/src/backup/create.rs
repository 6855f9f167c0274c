//! Writes a backup.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant, UNIX_EPOCH};

use atoll_backup_files::blocks::{BlockWriter, Recovered, Summary};
use atoll_backup_files::destination::Destination;
use atoll_backup_files::encryption::Recipient;
use atoll_backup_files::error::BackupError;
use atoll_backup_files::manifest::{
    DataFile, IN_PROGRESS, Key, Manifest, SavedKeyspace, SavedRange,
};
use atoll_base::KeyspaceId;
use atoll_base::ordkey::successor;
use atoll_client_connection::clock;
use atoll_client_connection::link::BoxFuture;
use atoll_cluster::Catalog;

use super::changes::{self, Interval};
use super::previous::{self, Bases, Previous};
use super::streams::StreamBackup;
use super::transfer::{Backup, Missing, Progress, SHARDS_AT_ONCE, blocking, concurrently};
use super::{leaderless, scope, users};
use crate::{
    Bytes, Client, Code, Keys, Keyspace, KeyspaceInfo, Page, ReadOptions, Revision, Snapshot,
    SnapshotPart,
};

/// A shard serves no other request while it reads a page, so pages are small.
const PAGE_BYTES: u64 = 256 << 10;
/// While a shard takes writes, each page is followed by a pause of its time divided by this.
/// Smaller pages would cost much more time, because each read waits for the writes before it.
const PAUSE_DIVISOR: u32 = 4;
/// A page that takes longer mostly waits, for the network or behind writes, and needs no pause.
const PAGE_TIME_MAX: Duration = Duration::from_millis(20);
/// After this many attempts, a backup leaves out the keyspaces that were created since it began.
const ATTEMPTS_WITH_NEW_KEYSPACES: u32 = 3;

/// What to do with an interrupted backup in the folder.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum Interrupted {
    /// Copies the rest of its snapshot, or starts over if that has damaged data.
    Continue,
    /// Discards it.
    Restart,
}

/// Starts over when a keyspace is dropped or replaced meanwhile. In the end it saves only keyspaces
/// that are older than the first attempt, so each further attempt has fewer. A schedule's backup
/// also starts over without a keyspace that has become unavailable. A continued backup starts over
/// when it meets damage, because its snapshot keeps a damaged value that was overwritten since.
///
/// Boxed, so that only this crate compiles it.
pub(super) fn create(
    transfer: &Backup,
    interrupted: Interrupted,
) -> BoxFuture<'_, Result<Manifest, BackupError>> {
    Box::pin(attempt_until_done(transfer, interrupted))
}

async fn attempt_until_done(
    transfer: &Backup,
    interrupted: Interrupted,
) -> Result<Manifest, BackupError> {
    Recipient::check_together(&transfer.folder.recipients)?;
    let client = &transfer.client;
    let mut transfer = transfer.clone();
    let catalog = client.newest_catalog().await?;
    transfer.folder = transfer.folder.compressed();
    for name in transfer.excluded.iter().filter(|name| catalog.keyspace(name).is_none()) {
        transfer.note(format!("there is no keyspace {} to exclude", name.escape_debug()));
    }
    if let Some(mut missing) = transfer.missing.clone() {
        missing.extend(unavailable(&transfer).await);
        transfer.missing = Some(missing);
    }
    scope::check_selection(&mut transfer, &catalog)?;
    let mut previous = blocking(|| Previous::read(&transfer))?;
    let destination = Arc::new(blocking(|| Destination::open(&transfer.folder))?);
    let mut earlier = match interrupted {
        Interrupted::Continue => blocking(|| Manifest::read(&transfer.folder, IN_PROGRESS))?,
        Interrupted::Restart => None,
    };
    earlier.take_if(|found| found.keyspaces.is_empty());
    let (first, mut attempts) = (keyspaces_of(&client.newest_catalog().await?), 0);
    loop {
        let only = (attempts >= ATTEMPTS_WITH_NEW_KEYSPACES).then_some(&first);
        let mut keyspaces = client.keyspaces().await?;
        keyspaces.retain(|info| {
            transfer.saves(&info.keyspace.name)
                && only.is_none_or(|it| it.contains(&named_id(info)))
        });
        let is_continued = earlier.is_some();
        let error =
            match attempt(&transfer, &destination, (earlier.take(), previous), &keyspaces).await {
                Ok(manifest) => return Ok(manifest),
                Err(error) => error,
            };
        let Ok(catalog) = client.newest_catalog().await else { return Err(error) };
        let left = keyspaces_of(&catalog);
        match keyspaces.iter().map(named_id).find(|it| !left.contains(it)) {
            Some((name, _)) => transfer
                .note(format!("keyspace {name} was dropped or replaced: the backup starts over")),
            None if is_continued && is_damage(&error) => {
                transfer.note("the interrupted backup needs damaged data: it starts over");
            }
            None => leave_out_unavailable(&mut transfer, error).await?,
        }
        scope::check_selection(&mut transfer, &catalog)?;
        // A write that is still running opens its file by name, and must not meet the new one.
        while Arc::strong_count(&destination) > 1 {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        attempts += 1;
        previous = blocking(|| Previous::read(&transfer))?;
    }
}

fn is_damage(error: &BackupError) -> bool {
    matches!(error, BackupError::Cluster(failure) if failure.code == Code::Damaged)
}

/// Returns the error of an attempt, unless the next one can do without the keyspaces that caused it.
async fn leave_out_unavailable(
    transfer: &mut Backup,
    error: BackupError,
) -> Result<(), BackupError> {
    let mut failure = match error {
        BackupError::Cluster(failure) if scope::may_be_outage(&failure) => failure,
        other => return Err(other),
    };
    let found = unavailable(transfer).await;
    if found.is_empty() {
        return Err(failure.into());
    }
    let Some(missing) = &mut transfer.missing else {
        let names = Vec::from_iter(found.into_keys()).join(",");
        failure.message += &format!("; --exclude {names} leaves out what is unavailable");
        return Err(failure.into());
    };
    missing.extend(found);
    Ok(())
}

/// Returns the keyspaces that the backup should save but can't read now.
async fn unavailable(transfer: &Backup) -> Missing {
    let catalog = transfer.client.catalog();
    let names = catalog.keyspaces().map(|it| it.name.clone()).filter(|name| transfer.saves(name));
    let names: Vec<_> = names.collect();
    transfer.client.unavailable_keyspaces(&names).await
}

fn keyspaces_of(catalog: &Catalog) -> BTreeSet<(String, KeyspaceId)> {
    catalog.keyspaces().map(|record| (record.name.clone(), record.id)).collect()
}

fn named_id(info: &KeyspaceInfo) -> (String, KeyspaceId) {
    (info.keyspace.name.clone(), info.keyspace.id)
}

async fn attempt(
    transfer: &Backup,
    destination: &Arc<Destination>,
    (earlier, previous): (Option<Manifest>, Option<Previous>),
    keyspaces: &[KeyspaceInfo],
) -> Result<Manifest, BackupError> {
    let (mut manifest, snapshot, bases) = match earlier {
        Some(manifest) => resume(transfer, manifest).await?,
        None => begin(transfer, destination, previous, keyspaces).await?,
    };
    blocking(|| destination.name_files(&mut manifest))?;
    let mut copies = Vec::new();
    for saved in &manifest.keyspaces {
        for range in saved.ranges.iter().cloned() {
            let (snapshot, name) = (snapshot.clone(), saved.name.clone());
            let changes = bases.get(&saved.id).map(|(base, _)| Interval::all(base, &range));
            copies.push(copy(
                transfer.clone(),
                snapshot,
                (name, range),
                changes,
                destination.clone(),
            ));
        }
    }
    let copied = concurrently(SHARDS_AT_ONCE, copies).await?;
    for (range, summary) in manifest.ranges_mut().zip(&copied) {
        range.file.summary = *summary;
    }
    check_source(&transfer.client, &manifest).await?;
    blocking(|| destination.save_complete(&manifest))?;
    Ok(manifest)
}

/// The keys of a range after `last`.
fn keys_after(range: &SavedRange, last: Option<&Bytes>) -> Keys {
    let start = last.map_or(range.start.0.clone(), |key| successor(key));
    Keys::new(start, range.end.clone().map(|end| end.0))
}

/// Opens the snapshot of an interrupted backup again.
async fn resume(
    transfer: &Backup,
    mut manifest: Manifest,
) -> Result<(Manifest, Snapshot, Bases), BackupError> {
    let Backup { client, folder, .. } = transfer;
    check_source(client, &manifest).await?;
    if manifest.chain_length > 0 && !folder.packs() {
        return Err(needs_restart("it was started with --after"));
    }
    if manifest.recipients != folder.recipient_texts() {
        return Err(needs_restart("it was started with other keys for --encrypt-to"));
    }
    if !scope::is_same(transfer, &manifest) {
        return Err(needs_restart("it was started with other keyspaces"));
    }
    let catalog = client.catalog();
    let keyspaces = manifest.keyspaces.iter().map(|saved| manifest.with_bounds(saved, &catalog));
    let keyspaces = keyspaces.collect::<Option<_>>();
    let forgotten = || needs_restart("one of its shards was merged long ago");
    manifest.keyspaces = keyspaces.ok_or_else(forgotten)?;
    let bases = previous::resume(transfer, &manifest).await?.ok_or_else(forgotten)?;
    transfer.note(format!("continuing the interrupted backup in {}", folder.display()));
    let parts = manifest.keyspaces.iter().flat_map(previous::snapshot_parts).collect();
    let snapshot = client.resume_snapshot(parts).await?;
    Ok((manifest, snapshot, bases))
}

fn needs_restart(cause: &str) -> BackupError {
    BackupError::Refused(format!("backup refused: {cause}: use --restart"))
}

/// Takes the snapshot and saves users and streams, which cannot be read at a past revision.
async fn begin(
    transfer: &Backup,
    destination: &Destination,
    previous: Option<Previous>,
    keyspaces: &[KeyspaceInfo],
) -> Result<(Manifest, Snapshot, Bases), BackupError> {
    let transfer = &transfer.in_folder(destination.local_folder());
    let Backup { client, folder, .. } = transfer;
    let mut manifest = blocking(|| destination.clear())?;
    users::save(folder, &*client.auth().await?, &mut manifest)?;
    let strict = keyspaces.iter().filter(|info| !info.keyspace.protocol.is_hashed());
    let strict: Vec<String> = strict.map(|info| info.keyspace.name.clone()).collect();
    let previous = previous.filter(|previous| previous.is_usable(transfer));
    let saved_before = previous.as_ref().map(|it| it.manifest.message_files()).unwrap_or_default();
    let (mut streams, snapshot) = StreamBackup::take(transfer, &strict, saved_before).await?;
    manifest.warnings = streams.warnings();
    let taken_at = streams.taken_at.duration_since(UNIX_EPOCH).unwrap_or_default();
    manifest.taken_at = taken_at.as_micros() as u64;
    manifest.cluster = client.catalog().unique_id();
    for info in keyspaces {
        let mut saved = describe(streams.catalog(), info);
        if strict.contains(&saved.name) {
            let shards = client.keyspace(&saved.name).history().await?;
            let set = shards.iter().find(|(_, history)| !history.is_default);
            saved.history = set.map(|(_, history)| history.limits.into());
            let set = shards.iter().find(|(_, history)| !history.is_undo_window_default);
            saved.undo_window_ms = set.map(|(_, history)| clock::millis(history.undo_window));
        }
        saved.streams = streams.finish(&saved.name)?;
        saved.partitioned = streams.finish_partitioned(info.keyspace.id)?;
        saved
            .ranges
            .extend(snapshot.parts().filter(|part| part.keyspace == saved.name).map(range_of));
        manifest.keyspaces.push(saved);
    }
    scope::record_left_out(transfer, streams.catalog(), &mut manifest);
    // Only packed blocks tell which keys are on leases.
    manifest.chain_length = folder.packs().into();
    let bases = match previous {
        Some(previous) => previous.link(transfer, &mut manifest).await?,
        None => Bases::new(),
    };
    manifest.encrypt(folder)?;
    blocking(|| destination.save_progress(&manifest))?;
    Ok((manifest, snapshot, bases))
}

fn range_of(part: &SnapshotPart) -> SavedRange {
    SavedRange {
        shard: part.shard.0,
        start: Key(part.range.start.clone()),
        end: part.range.end.clone().map(Key),
        revision: part.revision.0,
        file: DataFile::new(format!("shard-{}", part.shard), Summary::default()),
    }
}

/// The options of a keyspace, and the names of its files if it is leaderless.
pub fn describe(catalog: &Catalog, info: &KeyspaceInfo) -> SavedKeyspace {
    let record = &info.keyspace;
    let prefixes = leaderless::FILES.iter().filter(|_| record.protocol.is_hashed());
    let ranges = prefixes.map(|prefix| {
        let file = DataFile { name: format!("{prefix}{}", record.name), ..DataFile::default() };
        SavedRange { file, ..SavedRange::default() }
    });
    let subjects = catalog.stream_subjects().iter().filter(|(name, _)| name.0 == record.name);
    let subjects = subjects.map(|((_, stream), patterns)| {
        (Key(stream.clone()), patterns.iter().map(ToString::to_string).collect())
    });
    let policy = catalog.balance().keyspace(record.id);
    let in_sync = info.shards.first().and_then(|shard| catalog.in_sync(shard.shard));
    SavedKeyspace {
        name: record.name.clone(),
        id: record.id.0,
        protocol: record.protocol.name().to_owned(),
        replicas: catalog.replicas_to_keep(record.id).unwrap_or(record.replicas),
        shards: info.shards.len() as u32,
        min_in_sync: in_sync.map(|record| record.min_in_sync),
        history_revisions: record.options.history_revisions,
        lease_reads: record.options.lease_reads,
        auto_split: policy.auto_split,
        target_shards: policy.target_shards,
        ranges: ranges.collect(),
        subjects: subjects.collect(),
        regions: catalog.region_policy(record.id).map(super::regions::save),
        quota_bytes: catalog.balance().quota(record.id).bytes,
        quota_rate: catalog.balance().quota(record.id).rate,
        last_writer_wins: record.last_writer_wins(),
        ..SavedKeyspace::default()
    }
}

/// Checks that cluster and keyspace ids are unchanged, because keyspaces are read by name.
async fn check_source(client: &Client, manifest: &Manifest) -> Result<(), BackupError> {
    let catalog = client.newest_catalog().await?;
    if catalog.unique_id() != manifest.cluster {
        return Err(needs_restart("it was started on another cluster"));
    }
    for SavedKeyspace { name, id, .. } in &manifest.keyspaces {
        if catalog.keyspace(name).is_none_or(|found| found.record.id.0 != *id) {
            return Err(needs_restart(&format!("keyspace {name} was dropped after its start")));
        }
    }
    Ok(())
}

/// Writes the rest of a range's file: all keys, or only those of `changes`.
async fn copy(
    transfer: Backup,
    snapshot: Snapshot,
    (keyspace, range): (String, SavedRange),
    changes: Option<Vec<Interval>>,
    destination: Arc<Destination>,
) -> Result<Summary, BackupError> {
    transfer.report(Progress::Keyspace(&keyspace));
    let rest = match blocking(|| destination.recover(&range.file.name))? {
        Recovered::Complete(summary) => return Ok(summary),
        Recovered::Partial(writer, last) => (writer, keys_after(&range, last.as_ref())),
    };
    let SavedRange { shard, revision, file, .. } = &range;
    let is_incremental = changes.is_some();
    let saved = match changes {
        Some(intervals) => changes::save(&transfer, &keyspace, intervals, rest).await,
        None if *revision == 0 => leaderless::save(&transfer, &keyspace, &file.name, rest).await,
        None => save_all(&transfer, &snapshot, &keyspace, &destination, rest).await,
    };
    match saved {
        Ok(writer) => blocking(|| destination.finish(writer)),
        Err(BackupError::Cluster(mut failure)) if failure.code == Code::Compacted => {
            let what = if is_incremental { "the changes up to revision" } else { "revision" };
            failure.message =
                format!("shard {shard} no longer has {what} {revision}: use --restart");
            Err(failure.into())
        }
        Err(error) => Err(error),
    }
}

/// Copies keys of the snapshot. A restored cluster has no leases, so a key on one is saved with the
/// time at which it would end if its holder stopped now.
async fn save_all(
    transfer: &Backup,
    snapshot: &Snapshot,
    keyspace: &str,
    destination: &Arc<Destination>,
    (mut writer, keys): (BlockWriter, Keys),
) -> Result<BlockWriter, BackupError> {
    let mut scan = snapshot.keyspace(keyspace)?.scan(keys).page_bytes(PAGE_BYTES).with_expiry();
    let (live, mut newest) = (transfer.client.keyspace(keyspace), None);
    let mut next = scan.next_page().await;
    while let Some(Page { kvs: pairs, .. }) = next? {
        let times: Vec<_> = pairs.iter().map(|pair| scan.expires_at(&pair.key)).collect();
        // The write continues if this task is dropped, so it holds the folder's lock.
        let lock = destination.clone();
        let writing = tokio::task::spawn_blocking(move || {
            let _lock = lock;
            writer.write_pairs(pairs.into_iter().zip(times).collect()).map(|bytes| (writer, bytes))
        });
        let (began, position) =
            (Instant::now(), scan.remaining().filter(|_| transfer.yields).cloned());
        let revision;
        (next, revision) = tokio::join!(scan.next_page(), shard_revision(&live, position));
        let took = began.elapsed();
        let is_busy = revision.is_some() && std::mem::replace(&mut newest, revision) != revision;
        if is_busy && took < PAGE_TIME_MAX {
            tokio::time::sleep(took / PAUSE_DIVISOR).await;
        }
        let bytes;
        (writer, bytes) =
            writing.await.map_err(|error| BackupError::local("a write", &error))??;
        transfer.advance(bytes).await;
    }
    Ok(writer)
}

/// The current revision of the shard in which these keys begin.
async fn shard_revision(keyspace: &Keyspace, keys: Option<Keys>) -> Option<Revision> {
    // Of a key that is unlikely to have a value.
    let read = keyspace.get_with(successor(keys?.start()), ReadOptions::default()).await;
    Some(read.ok()?.revision)
}
