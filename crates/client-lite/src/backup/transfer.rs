//! State shared by the tasks of a backup or restore: folder, progress and rate limit.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use atoll_backup_files::encryption::{Identity, Recipient};
use atoll_backup_files::error::BackupError;
use atoll_backup_files::folder::Folder;
use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::Client;

/// Shards that are read or filled at a time.
pub(super) const SHARDS_AT_ONCE: usize = 4;

/// The keyspaces that a backup should have and can't save, each with the reason.
#[doc(hidden)]
pub type Missing = BTreeMap<String, String>;

/// A backup folder and a cluster, from [`Client::backup`].
#[derive(Clone)]
#[must_use]
pub struct Backup {
    pub(super) client: Client,
    pub(super) ignores_regions: bool,
    pub(super) ignores_auth: bool,
    pub(super) allows_incomplete: bool,
    /// The selected keyspaces, and their names after a restore. Empty means all keyspaces.
    pub(super) selection: Vec<(String, String)>,
    /// The keyspaces that a new backup leaves out on purpose.
    pub(super) excluded: BTreeSet<String>,
    /// The keyspaces that it leaves out with a warning; `None` if it must fail instead.
    pub(super) missing: Option<Missing>,
    pub(super) folder: Folder,
    /// The backup that a new one follows.
    pub(super) previous: Option<PathBuf>,
    on_progress: Arc<dyn Fn(Progress<'_>) + Send + Sync>,
    /// Bytes per second.
    rate_limit: Option<u64>,
    /// Whether reads slow down for shards that take writes.
    pub(super) yields: bool,
    /// When the rate limit allows the next block.
    next_block_at: Arc<Mutex<Instant>>,
}

/// An event of a running backup or restore.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub enum Progress<'a> {
    /// The bytes of the whole restore.
    Total(u64),
    /// Work on this keyspace has begun.
    Keyspace(&'a str),
    /// This many more bytes were copied.
    Bytes(u64),
    /// A line for the user, for example on data that is left out.
    Note(&'a str),
}

impl Client {
    /// Returns a handle for the backup in this folder, which need not exist yet. It may be
    /// `s3://BUCKET/FOLDER`; the `AWS_*` variables of the process then say how to reach it.
    pub fn backup(&self, folder: impl Into<PathBuf>) -> Backup {
        Backup {
            client: self.clone(),
            ignores_regions: false,
            ignores_auth: false,
            allows_incomplete: false,
            selection: Vec::new(),
            excluded: BTreeSet::new(),
            missing: None,
            folder: Folder::new(folder),
            previous: None,
            on_progress: Arc::new(|_| {}),
            rate_limit: None,
            yields: true,
            next_block_at: Arc::new(Mutex::new(Instant::now())),
        }
    }
}

impl Backup {
    /// The same transfer with another folder.
    pub(super) fn in_folder(&self, folder: Folder) -> Self {
        Self { folder, ..self.clone() }
    }

    /// Saves only what has changed since the backup in `previous`, which must be a folder beside
    /// this one. A restore then needs both. A keyspace whose history no longer reaches back to that
    /// backup is saved in full, and all are if the backup has other recipients or another cluster.
    pub fn after(self, previous: impl Into<PathBuf>) -> Self {
        Self { previous: Some(previous.into()), ..self }
    }

    /// Encrypts a new backup to this public key. With several calls, each of the private keys can
    /// decrypt it.
    pub fn encrypt_to(mut self, recipient: Recipient) -> Self {
        self.folder = self.folder.encrypted_to([recipient]);
        self
    }

    /// Adds a private key with which a restore decrypts the backup.
    pub fn identity(mut self, identity: Identity) -> Self {
        self.folder.identities.push(identity);
        self
    }

    /// Limits the bytes per second, counted before compression; 0 is unlimited. Without this call,
    /// a backup slows down while a shard takes writes.
    pub fn rate_limit(self, bytes: u64) -> Self {
        Self { rate_limit: (bytes > 0).then_some(bytes), yields: false, ..self }
    }

    /// Calls `report` with each event, from several tasks.
    pub fn on_progress(self, report: impl Fn(Progress<'_>) + Send + Sync + 'static) -> Self {
        Self { on_progress: Arc::new(report), ..self }
    }

    pub(super) fn report(&self, progress: Progress<'_>) {
        (self.on_progress)(progress);
    }

    pub(super) fn note(&self, text: impl AsRef<str>) {
        self.report(Progress::Note(text.as_ref()));
    }

    /// Counts a transferred block, and waits as long as the rate limit requires.
    pub(super) async fn advance(&self, bytes: u64) {
        self.report(Progress::Bytes(bytes));
        let Some(limit) = self.rate_limit else { return };
        let cost = Duration::from_secs_f64(bytes as f64 / limit as f64);
        let until = {
            let mut next = self.next_block_at.lock().unwrap_or_else(PoisonError::into_inner);
            *next = (*next + cost).max(Instant::now());
            *next
        };
        tokio::time::sleep_until(until).await;
    }
}

/// Does file IO without stalling the runtime's other tasks, if it has other threads.
pub(super) fn blocking<T>(io: impl FnOnce() -> T) -> T {
    match Handle::current().runtime_flavor() {
        RuntimeFlavor::MultiThread => tokio::task::block_in_place(io),
        _ => io(),
    }
}

/// Runs `limit` tasks at a time and returns their results in order. An error stops the others.
pub(super) async fn concurrently<T: Send + 'static>(
    limit: usize,
    tasks: Vec<impl Future<Output = Result<T, BackupError>> + Send + 'static>,
) -> Result<Vec<T>, BackupError> {
    let (mut waiting, mut running) = (tasks.into_iter().enumerate(), JoinSet::new());
    let mut results = Vec::new();
    loop {
        for (number, task) in waiting.by_ref().take(limit - running.len()) {
            running.spawn(async move { task.await.map(|result| (number, result)) });
        }
        let Some(ended) = running.join_next().await else { break };
        let result = ended.unwrap_or_else(|error| Err(BackupError::local("a task", &error)));
        if result.is_err() {
            // The caller may write the same files again.
            running.shutdown().await;
        }
        results.push(result?);
    }
    results.sort_by_key(|(number, _)| *number);
    Ok(results.into_iter().map(|(_, result)| result).collect())
}
