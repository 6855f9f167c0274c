//! The manifest of a backup: `progress.json` while it is written, then `backup.json`.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Read as _, Write as _};
use std::path::Path;
use std::time::Duration;

use atoll_api::{HistoryLimits, KeyRange};
use atoll_base::ShardId;
use atoll_base::checksum::crc32c;
use atoll_cluster::Catalog;
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

use super::blocks::{BlockReader, Summary, damaged, failed, is_default, open_private};
use super::chain::{self, Origin};
use super::encryption::{decrypt, encrypt};
use super::folder::Folder;
use crate::error::{BackupError, refuse_secret};

/// The version of new backups. All earlier ones are read.
pub const VERSION: u32 = 4;
/// The start of the names of the files with pull consumers.
pub const PULL_FILES: &str = "pull-";
/// The start of the names of the files with schedules, and the pauses and limits of consumers.
pub const CONTROL_FILES: &str = "controls-";
/// The start of the names of the files with the last errors of queued jobs.
pub const ERROR_FILES: &str = "errors-";
/// The start of the names of the files with the times of postponed jobs.
pub const POSTPONED_FILES: &str = "postponed-";
/// The start of the names of the files with the schedules that are stored in the engine.
pub const SCHEDULE_FILES: &str = "schedules-";
/// The manifest of a complete backup.
pub const COMPLETE: &str = "backup.json";
/// The manifest of a backup that is being written.
pub const IN_PROGRESS: &str = "progress.json";
/// The manifest's name before the atomic rename.
pub const TEMPORARY: &str = "manifest.tmp";

/// What a backup holds, and in which files.
#[derive(Serialize, Deserialize, Clone, Default, Debug)]
pub struct Manifest {
    /// The version of the backup's format.
    pub version: u32,
    /// The cluster's id; from a running cluster, XOR its founding id.
    pub cluster: u64,
    /// Microseconds since 1970.
    pub taken_at: u64,
    /// Empty until the snapshot is taken.
    pub keyspaces: Vec<SavedKeyspace>,
    /// The file with users and roles.
    pub users: Option<DataFile>,
    /// Whether the cluster enforced its users. Versions before 0.6 did not record that.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub enforces_users: Option<bool>,
    /// What a backup from data folders lacks, or may lack.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
    /// The keyspaces that it should have and lacks. Each has a warning too.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub missing: Vec<String>,
    /// The keyspaces that the user has left out.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub excluded: Vec<String>,
    /// The public keys that it is encrypted to, in ascending order.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub recipients: Vec<String>,
    /// The encrypted `Secrets`, which the file then has nowhere else.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub secrets: Option<Key>,
    /// The previous backup, if this one needs it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub base: Option<Base>,
    /// 1 without a base, otherwise one more than the base has; 0 if no backup can follow this one.
    #[serde(default, skip_serializing_if = "is_default")]
    pub chain_length: u32,
}

/// The backup that an incremental backup follows.
#[derive(Serialize, Deserialize, Clone, Debug)]
pub struct Base {
    /// The name of its folder, which has the same parent.
    pub folder: String,
    /// Tells it from another backup in a folder of that name.
    pub taken_at: u64,
}

/// The parts of a manifest that may contain keys.
#[derive(Serialize, Deserialize)]
struct Secrets {
    /// The start and the end of each range.
    bounds: Vec<(Key, Option<Key>)>,
    warnings: Vec<String>,
}

/// The settings and the files of one keyspace.
#[derive(Serialize, Deserialize, Clone, Default, Debug)]
pub struct SavedKeyspace {
    /// The name of the keyspace.
    pub name: String,
    /// Its id in the cluster.
    pub id: u32,
    /// The name of its replication protocol.
    pub protocol: String,
    /// The replicas of each shard.
    pub replicas: u32,
    /// The number of its shards.
    pub shards: u32,
    /// Primary-backup keyspaces only.
    pub min_in_sync: Option<u32>,
    /// The revisions of history that it keeps.
    pub history_revisions: u64,
    /// Whether leaders serve reads under a lease.
    pub lease_reads: bool,
    /// Whether its shards split and merge automatically.
    pub auto_split: bool,
    /// The number of shards that it is meant to have; 0 means no target.
    pub target_shards: u32,
    /// One per shard in key order; one per file of a leaderless keyspace.
    pub ranges: Vec<SavedRange>,
    /// In the order in which they are loaded.
    pub streams: Vec<DataFile>,
    /// Streams, and the patterns of the subjects that feed them.
    pub subjects: Vec<(Key, Vec<String>)>,
    /// Only in a backup that is converted from a snapshot of etcd.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub leases: Vec<SavedLease>,
    /// Need version 3.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub partitioned: Vec<SavedPartitions>,
    /// The regions to which it is bound, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub regions: Option<SavedRegions>,
    /// The limits of history, if any were set.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub history: Option<SavedHistory>,
    /// The undo window, if one was set.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub undo_window_ms: Option<u64>,
    /// Its byte quota, if it has one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub quota_bytes: Option<u64>,
    /// Its rate quota, if it has one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub quota_rate: Option<u64>,
    /// Whether the last writer wins among concurrent values.
    #[serde(default, skip_serializing_if = "is_default")]
    pub last_writer_wins: bool,
    /// Its ranges have only the keys that changed since the base.
    #[serde(default, rename = "incremental", skip_serializing_if = "is_default")]
    pub is_incremental: bool,
    /// Once the chain is followed: the ranges of the earlier links, the newest first.
    #[serde(skip)]
    pub earlier: Vec<Vec<SavedRange>>,
    /// Once the chain is verified: the keys of all its links together.
    #[serde(skip)]
    pub merged: Option<KeyCounts>,
}

/// The keys that a restore would bring back.
#[derive(Clone, Copy, Debug)]
pub struct KeyCounts {
    /// How many there are.
    pub keys: u64,
    /// How many of them expire.
    pub expiring: u64,
}

/// Limits of history. One that is absent does not apply.
#[derive(Serialize, Deserialize, Clone, Copy, Debug)]
pub struct SavedHistory {
    /// Revisions per shard.
    pub revisions: Option<u64>,
    /// Bytes per shard.
    pub bytes: Option<u64>,
    /// The age.
    pub age_ms: Option<u64>,
}

impl From<HistoryLimits> for SavedHistory {
    fn from(limits: HistoryLimits) -> Self {
        let age_ms = limits.age.map(|age| u64::try_from(age.as_millis()).unwrap_or(u64::MAX));
        Self { revisions: limits.revisions, bytes: limits.bytes, age_ms }
    }
}

impl From<SavedHistory> for HistoryLimits {
    fn from(saved: SavedHistory) -> Self {
        let mut limits = Self::default();
        (limits.revisions, limits.bytes) = (saved.revisions, saved.bytes);
        limits.age = saved.age_ms.map(Duration::from_millis);
        limits
    }
}

/// A region policy.
#[derive(Serialize, Deserialize, Clone, Debug)]
pub struct SavedRegions {
    /// The region of the leaders.
    pub home: Option<String>,
    /// The allowed regions; empty: all.
    pub only: Vec<String>,
    /// No region has half of the votes.
    pub survives_region: bool,
    /// The regions that have a replica of each shard.
    pub read_in: Vec<String>,
}

/// A partitioned stream.
#[derive(Serialize, Deserialize, Clone, Debug)]
pub struct SavedPartitions {
    /// Its visible name.
    pub stream: Key,
    /// The number of partitions.
    pub partitions: u32,
    /// The files of its hidden keyspace, in the order in which they are loaded.
    pub streams: Vec<DataFile>,
}

/// A lease and its keys.
#[derive(Serialize, Deserialize, Clone, Debug)]
pub struct SavedLease {
    /// Its id.
    pub id: u64,
    /// Its TTL, which starts again at the restore.
    pub ttl_ms: u64,
    /// The keys that end with it.
    pub keys: Vec<Key>,
}

/// The keys of one shard, and their file.
#[derive(Serialize, Deserialize, Clone, Default, Debug)]
pub struct SavedRange {
    /// The id of the shard.
    pub shard: u64,
    /// The first key.
    pub start: Key,
    /// The key after the range; `None` if it has no end.
    pub end: Option<Key>,
    /// The revision at which it was read; 0 in a leaderless keyspace.
    pub revision: u64,
    /// The file with its keys.
    pub file: DataFile,
}

/// A file of a backup.
#[derive(Serialize, Deserialize, Clone, Default, Debug)]
pub struct DataFile {
    /// Its name in the folder.
    pub name: String,
    /// What a reader checks it against.
    #[serde(flatten)]
    pub summary: Summary,
    /// In a file of messages that a later backup can continue.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub messages: Option<SavedMessages>,
    /// Once the chain is followed: the link that has the file, unless that is the last one.
    #[serde(skip)]
    pub origin: Option<Origin>,
}

/// Which messages a file has.
#[derive(Serialize, Deserialize, Clone, Debug)]
pub struct SavedMessages {
    /// A digest of the stream's keyspace, birth and name.
    pub stream: String,
    /// The stream's edits before the copy began.
    pub edits: u64,
    /// The stream's first offset.
    pub first: u64,
    /// If this is above `first`, the messages below this offset are in the base.
    pub from: u64,
    /// The stream's next offset.
    pub next: u64,
}

/// A key, in JSON as base64.
#[derive(Serialize, Deserialize, Clone, Default, Debug)]
#[serde(into = "String", try_from = "String")]
pub struct Key(pub Bytes);

impl From<Key> for String {
    fn from(key: Key) -> Self {
        BASE64_STANDARD.encode(key.0)
    }
}

impl TryFrom<String> for Key {
    type Error = base64::DecodeError;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        BASE64_STANDARD.decode(text).map(|key| Self(key.into()))
    }
}

impl SavedRange {
    /// The range of its keys.
    pub fn keys(&self) -> KeyRange {
        KeyRange { start: self.start.0.clone(), end: self.end.clone().map(|end| end.0) }
    }

    /// Those of the ranges of a keyspace that have some of `keys`, each with these keys.
    pub fn overlapping<'a>(
        ranges: &'a [Self],
        keys: &'a KeyRange,
    ) -> impl Iterator<Item = (&'a Self, KeyRange)> {
        let is_before = |it: &Self| it.end.as_ref().is_some_and(|end| end.0 <= keys.start);
        let rest = ranges[ranges.partition_point(is_before)..].iter();
        rest.map_while(|range| Some((range, range.keys().intersection(keys)?)))
    }
}

impl SavedKeyspace {
    /// The number of keys that have an expiry time.
    pub fn expiring(&self) -> u64 {
        let own = || self.ranges.iter().map(|range| range.file.summary.expiring).sum();
        self.merged.map_or_else(own, |it| it.expiring)
    }

    /// Of an incremental keyspace whose chain is not verified: the keys that changed.
    pub fn keys(&self) -> u64 {
        let own = || self.ranges.iter().map(|range| range.file.summary.keys).sum();
        self.merged.map_or_else(own, |it| it.keys)
    }

    /// Leaderless keyspaces have no revisions.
    pub fn is_strict(&self) -> bool {
        self.ranges.iter().all(|range| range.revision > 0)
    }

    fn range_files(&self) -> impl Iterator<Item = &DataFile> {
        self.earlier.iter().flatten().chain(&self.ranges).map(|range| &range.file)
    }
}

impl SavedMessages {
    /// Whether some of the messages are only in the base.
    pub fn needs_base(&self) -> bool {
        self.from > self.first
    }
}

impl DataFile {
    /// Describes a complete file.
    pub fn new(name: String, summary: Summary) -> Self {
        Self { name, summary, ..Self::default() }
    }

    /// Opens the file for reading.
    pub fn open(&self, folder: &Folder) -> Result<BlockReader, BackupError> {
        let folder = self.origin.as_ref().map_or(folder, |origin| &origin.folder);
        BlockReader::open(folder, &self.name, Some(self.summary))
    }
}

impl Manifest {
    /// Reads the manifest of a complete backup without checking its files.
    pub fn unverified(folder: &Folder) -> Result<Self, BackupError> {
        let missing = || BackupError::Local(format!("{} has no {COMPLETE}", folder.display()));
        Self::read(folder, COMPLETE)?.ok_or_else(missing)
    }

    /// Reads a complete backup and checks every byte of it.
    pub fn verified(folder: &Folder) -> Result<Self, BackupError> {
        Self::verified_part(folder, |_| Ok(()))
    }

    /// As [`Self::verified`], for the files that the manifest still has after `reduce`.
    pub fn verified_part(
        folder: &Folder,
        reduce: impl FnOnce(&mut Self) -> Result<(), BackupError>,
    ) -> Result<Self, BackupError> {
        let Some(mut manifest) = Self::read(folder, COMPLETE)? else {
            let cause = match folder.open(IN_PROGRESS).is_ok() {
                true => "is an interrupted backup: `backup create` continues it",
                false => "is not a backup: it has no backup.json",
            };
            return Err(BackupError::Local(format!("{} {cause}", folder.display())));
        };
        if !folder.identities.is_empty() {
            manifest.decrypt(folder)?;
        }
        reduce(&mut manifest)?;
        chain::follow(&mut manifest, folder)?;
        let is_readable = manifest.secrets.is_none() || !folder.identities.is_empty();
        for saved in &mut manifest.keyspaces {
            if saved.is_incremental && is_readable {
                saved.count_merged(folder)?;
            }
        }
        let unmerged = manifest.keyspaces.iter().filter(|saved| saved.merged.is_none());
        let ranges = unmerged.flat_map(SavedKeyspace::range_files);
        for file in ranges.chain(manifest.stream_files()).chain(&manifest.users) {
            file.open(folder)?.summary()?;
        }
        Ok(manifest)
    }

    /// `None` if the file does not exist.
    pub fn read(folder: &Folder, name: &str) -> Result<Option<Self>, BackupError> {
        #[derive(Deserialize)]
        struct Checked {
            backup: Box<RawValue>,
        }
        #[derive(Deserialize)]
        struct Versioned {
            version: u32,
        }
        refuse_secret(folder)?;
        let (path, mut text) = (&folder.join(name), Vec::new());
        match folder.open(name).and_then(|(mut file, _)| file.read_to_end(&mut text)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            read => read.map_err(failed("read", path))?,
        };
        let invalid = |error: serde_json::Error| damaged(path, error);
        let Checked { backup } = serde_json::from_slice(&text).map_err(invalid)?;
        if with_checksum(backup.get()).as_bytes() != text {
            return Err(damaged(path, "it has a wrong checksum"));
        }
        let Versioned { version } = serde_json::from_str(backup.get()).map_err(invalid)?;
        if !(1..=VERSION).contains(&version) {
            let path = path.display();
            let text = format!("{path} has version {version}, this program reads up to {VERSION}");
            return Err(BackupError::Local(text));
        }
        let manifest: Self = serde_json::from_str(backup.get()).map_err(invalid)?;
        let base = manifest.base.iter().map(|base| &base.folder);
        let is_outside = |name: &&String| name.contains('/') || *name == "..";
        if let Some(name) = manifest.files().map(|file| &file.name).chain(base).find(is_outside) {
            return Err(damaged(path, format!("{name} is outside its folder")));
        }
        Ok(Some(manifest))
    }

    /// Encrypts the bounds and the warnings, if the folder has recipients. They stay readable in
    /// memory, but must not change any more.
    pub fn encrypt(&mut self, folder: &Folder) -> Result<(), BackupError> {
        if folder.recipients.is_empty() {
            return Ok(());
        }
        let bounds = self.ranges_mut().map(|it| (it.start.clone(), it.end.clone())).collect();
        let secrets = Secrets { bounds, warnings: self.warnings.clone() };
        let text = serde_json::to_vec(&secrets).expect("secrets are always JSON");
        self.secrets = Some(Key(encrypt(&folder.recipients, &text)?.into()));
        self.recipients = folder.recipient_texts();
        Ok(())
    }

    /// Decrypts the bounds and the warnings. Refuses a folder without a private key that fits.
    pub fn decrypt(&mut self, folder: &Folder) -> Result<(), BackupError> {
        let Some(encrypted) = &self.secrets else { return Ok(()) };
        let given: Vec<_> = folder.identities.iter().map(|it| it.recipient().to_string()).collect();
        if !given.iter().any(|key| self.recipients.contains(key)) {
            let cause = match given.is_empty() {
                true => "give its private key with --identity".to_owned(),
                false => format!("the private key that was given belongs to {}", short(&given)),
            };
            let (folder, keys) = (folder.display(), short(&self.recipients));
            return Err(BackupError::Refused(format!("{folder} is encrypted to {keys}: {cause}")));
        }
        let text = decrypt(&folder.identities, &encrypted.0).unwrap_or_default();
        let secrets = serde_json::from_slice::<Secrets>(&text).ok();
        let Some(secrets) = secrets.filter(|it| it.bounds.len() == self.ranges_mut().count())
        else {
            return Err(damaged(&folder.join(COMPLETE), "its secrets cannot be decrypted"));
        };
        for (range, bounds) in self.ranges_mut().zip(secrets.bounds) {
            (range.start, range.end) = bounds;
        }
        self.warnings = secrets.warnings;
        Ok(())
    }

    /// Takes encrypted bounds from the catalog: the first key of a shard never changes. Returns
    /// `None` if the catalog has forgotten one of the keyspace's shards.
    pub fn with_bounds(&self, saved: &SavedKeyspace, catalog: &Catalog) -> Option<SavedKeyspace> {
        let (mut saved, mut end) = (saved.clone(), None);
        let strict = saved.ranges.iter_mut().filter(|range| range.revision > 0);
        for range in strict.rev().filter(|_| self.secrets.is_some()) {
            range.start = Key(catalog.shard(ShardId(range.shard))?.record.descriptor.start.clone());
            range.end = end.replace(range.start.clone());
        }
        Some(saved)
    }

    /// The content of its file.
    pub fn to_text(&self) -> String {
        let mut public = self.clone();
        if self.secrets.is_some() {
            public.ranges_mut().for_each(|range| (range.start, range.end) = Default::default());
            public.warnings.truncate(1);
            public.warnings.fill("the backup has warnings, which --identity shows".to_owned());
        }
        with_checksum(&serde_json::to_string_pretty(&public).expect("a manifest is always JSON"))
    }

    /// Replaces `progress.json` atomically.
    pub fn save_progress(&self, folder: &Path) -> Result<(), BackupError> {
        let path = folder.join(TEMPORARY);
        let write = || {
            let mut file = open_private(&path)?;
            file.set_len(0)?;
            file.write_all(self.to_text().as_bytes())?;
            file.sync_all()
        };
        write().map_err(failed("write", &path))?;
        rename(folder, TEMPORARY, IN_PROGRESS)
    }

    /// Marks the backup as complete.
    pub fn save_complete(&self, folder: &Path) -> Result<(), BackupError> {
        self.completed().save_progress(folder)?;
        rename(folder, IN_PROGRESS, COMPLETE)
    }

    /// Returns a copy with the version of new backups.
    pub fn completed(&self) -> Self {
        Self { version: VERSION, ..self.clone() }
    }

    /// The size of its files.
    pub fn bytes(&self) -> u64 {
        self.files().map(|file| file.summary.bytes).sum()
    }

    /// The size of its data after unpacking.
    pub fn unpacked_bytes(&self) -> u64 {
        self.files().map(|file| file.summary.bytes.max(file.summary.unpacked_bytes)).sum()
    }

    /// The ranges of all keyspaces.
    pub fn ranges_mut(&mut self) -> impl Iterator<Item = &mut SavedRange> {
        self.keyspaces.iter_mut().flat_map(|saved| &mut saved.ranges)
    }

    /// The files of messages that a later backup can continue, by the digest of their stream.
    pub fn message_files(&self) -> BTreeMap<String, DataFile> {
        let named = |file: &DataFile| Some((file.messages.as_ref()?.stream.clone(), file.clone()));
        self.stream_files().filter_map(named).collect()
    }

    /// All data files.
    pub fn files(&self) -> impl Iterator<Item = &DataFile> {
        let ranges = self.keyspaces.iter().flat_map(SavedKeyspace::range_files);
        ranges.chain(self.stream_files()).chain(&self.users)
    }

    fn stream_files(&self) -> impl Iterator<Item = &DataFile> {
        let streams = self.keyspaces.iter().flat_map(|keyspace| &keyspace.streams);
        let partitioned = self.keyspaces.iter().flat_map(|keyspace| &keyspace.partitioned);
        streams.chain(partitioned.flat_map(|it| &it.streams))
    }
}

/// A post-quantum key has about 2,000 characters.
fn short(public_keys: &[String]) -> String {
    public_keys.iter().map(|key| format!("{key:.62}")).collect::<Vec<_>>().join(", ")
}

fn with_checksum(backup: &str) -> String {
    format!("{{\"crc32c\": {}, \"backup\": {backup}}}\n", crc32c(backup.as_bytes()))
}

fn rename(folder: &Path, from: &str, to: &str) -> Result<(), BackupError> {
    let path = folder.join(to);
    let renamed = fs::rename(folder.join(from), &path);
    renamed.and_then(|()| File::open(folder)?.sync_all()).map_err(failed("write", &path))
}
