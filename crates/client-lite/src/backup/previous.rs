//! Decides what an incremental backup can leave to the previous one. It needs no private key.

use std::collections::BTreeMap;

use atoll_backup_files::chain::{self, LINKS_MAX};
use atoll_backup_files::error::BackupError;
use atoll_backup_files::folder::Folder;
use atoll_backup_files::manifest::{Base, Manifest, SavedKeyspace};

use super::changes::Interval;
use super::transfer::{Backup, blocking, concurrently};
use crate::{Client, Code, Failure, Revision, ShardId, Snapshot, SnapshotPart};

const READS_AT_ONCE: usize = 64;

/// The backup that a new one follows.
pub(super) struct Previous {
    /// The name of its folder.
    name: String,
    folder: Folder,
    pub(super) manifest: Manifest,
}

/// The incremental keyspaces by id, as the previous backup has them. Each snapshot keeps the
/// history since then.
pub(super) type Bases = BTreeMap<u32, (SavedKeyspace, Snapshot)>;

impl Previous {
    /// Reads the backup that [`Backup::after`] has named, if any.
    pub(super) fn read(transfer: &Backup) -> Result<Option<Self>, BackupError> {
        let Some(path) = &transfer.previous else { return Ok(None) };
        let folder = transfer.folder.at(path);
        let (manifest, (parent, name)) = (Manifest::unverified(&folder)?, chain::locate(&folder)?);
        if parent != chain::locate(&transfer.folder)?.0 {
            let (new, previous) = (transfer.folder.display(), folder.display());
            return Err(BackupError::Refused(format!(
                "backup refused: {new} must be in the same folder as {previous}, where a restore \
                 looks for it"
            )));
        }
        Ok(Some(Self { name, folder, manifest }))
    }

    /// Whether the new backup can depend on this one. If not, it tells the user why.
    pub(super) fn is_usable(&self, transfer: &Backup) -> bool {
        let Self { name, folder, manifest } = self;
        let why = if manifest.chain_length == 0 {
            format!("{name} was made from data folders, or by a release before 0.2.0")
        } else if manifest.cluster != transfer.client.catalog().unique_id() {
            format!("{name} is a backup of another cluster")
        } else if manifest.recipients != transfer.folder.recipient_texts() {
            format!("{name} was made with other keys for --encrypt-to")
        } else if manifest.chain_length >= LINKS_MAX {
            format!("the chain of {name} has {LINKS_MAX} backups, which is the limit")
        } else if let Err(error) = blocking(|| chain::follow(&mut manifest.clone(), folder)) {
            error.to_string()
        } else {
            return true;
        };
        transfer.note(format!("this is a full backup: {why}"));
        false
    }

    /// Marks the keyspaces as incremental whose history reaches back to this backup, and makes it
    /// the base if anything depends on it.
    pub(super) async fn link(
        &self,
        transfer: &Backup,
        new: &mut Manifest,
    ) -> Result<Bases, BackupError> {
        let (client, mut bases) = (&transfer.client, Bases::new());
        for saved in new.keyspaces.iter_mut().filter(|saved| saved.is_strict()) {
            let found = self.manifest.keyspaces.iter().find(|it| it.id == saved.id);
            // An empty keyspace would save nothing, and keep the whole chain from being removed.
            if !found.is_some_and(|it| it.is_incremental || it.keys() > 0) {
                continue;
            }
            match hold(client, &self.manifest, saved).await? {
                Some(base) if has_history(client, &base.0, saved).await? => {
                    saved.is_incremental = true;
                    bases.insert(saved.id, base);
                }
                _ => transfer.note(format!(
                    "{}: all keys are saved, because its history since {} is gone",
                    saved.name, self.name
                )),
            }
        }
        let mut messages = new.message_files().into_values().filter_map(|file| file.messages);
        if !bases.is_empty() || messages.any(|it| it.needs_base()) {
            new.base = Some(Base { folder: self.name.clone(), taken_at: self.manifest.taken_at });
            new.chain_length = self.manifest.chain_length + 1;
        }
        Ok(bases)
    }
}

/// The bases of an interrupted backup; `None` if the catalog has forgotten one of their shards.
pub(super) async fn resume(
    transfer: &Backup,
    manifest: &Manifest,
) -> Result<Option<Bases>, BackupError> {
    let mut bases = Bases::new();
    if manifest.base.is_some() {
        let (_, previous) = blocking(|| chain::read_base(manifest, &transfer.folder))?;
        for saved in manifest.keyspaces.iter().filter(|saved| saved.is_incremental) {
            let Some(base) = hold(&transfer.client, &previous, saved).await? else {
                return Ok(None);
            };
            bases.insert(saved.id, base);
        }
    }
    Ok(Some(bases))
}

/// Finds a keyspace in the previous backup, and keeps its history from then on.
async fn hold(
    client: &Client,
    previous: &Manifest,
    saved: &SavedKeyspace,
) -> Result<Option<(SavedKeyspace, Snapshot)>, Failure> {
    let found = previous.keyspaces.iter().find(|it| it.id == saved.id);
    let Some(mut base) = found.and_then(|it| previous.with_bounds(it, &client.catalog())) else {
        return Ok(None);
    };
    base.name.clone_from(&saved.name);
    let snapshot = client.resume_snapshot(snapshot_parts(&base).collect()).await?;
    match snapshot.renew().await {
        // Reading the changes shows whether the missing history is needed.
        Err(failure) if failure.code != Code::Compacted => Err(failure),
        _ => Ok(Some((base, snapshot))),
    }
}

/// Whether all keys that may have changed can still be read at their earlier revisions.
async fn has_history(
    client: &Client,
    base: &SavedKeyspace,
    saved: &SavedKeyspace,
) -> Result<bool, BackupError> {
    let mut reads = Vec::new();
    for interval in saved.ranges.iter().flat_map(|range| Interval::all(base, range)) {
        if interval.before > interval.now {
            return Ok(false);
        }
        let scan = client.keyspace(&saved.name).scan(interval.keys());
        let mut scan = scan.at(interval.before).keys_only().limit(1);
        reads.push(async move {
            match scan.next_page().await {
                Err(failure) if failure.code == Code::Compacted => Ok(false),
                read => Ok(read.map(|_| true)?),
            }
        });
    }
    Ok(!concurrently(READS_AT_ONCE, reads).await?.contains(&false))
}

/// A keyspace's parts of the snapshot that the backup reads.
pub(super) fn snapshot_parts(saved: &SavedKeyspace) -> impl Iterator<Item = SnapshotPart> {
    saved.ranges.iter().filter(|range| range.revision > 0).map(|range| SnapshotPart {
        keyspace: saved.name.clone(),
        shard: ShardId(range.shard),
        range: range.keys(),
        revision: Revision(range.revision),
    })
}
