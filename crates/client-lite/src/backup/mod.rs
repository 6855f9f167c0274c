//! Point-in-time backup and restore of all keyspaces, users and roles (`docs/backup.md`).
//!
//! ```no_run
//! # use atoll_client_lite::{Client, backup::BackupError};
//! # async fn example(old: Client, new: Client) -> Result<(), BackupError> {
//! use atoll_client_lite::backup::{Existing, Interrupted, Users};
//!
//! old.backup("nightly").rate_limit(50 << 20).create(Interrupted::Continue).await?;
//! new.backup("nightly").restore(Existing::Refuse, Users::IntoNewCluster).await?;
//! # Ok(())
//! # }
//! ```

mod buckets;
mod changes;
mod create;
mod fencing;
mod leaderless;
mod message_file;
mod previous;
mod regions;
mod restore;
mod scope;
mod selection;
mod settings;
mod stream_sources;
mod stream_views;
mod streams;
mod transfer;
mod users;

use std::path::Path;

use atoll_backup_files::folder::Folder;
use atoll_backup_files::manifest::Manifest;

pub use atoll_backup_files::encryption::{Identity, Recipient};
pub use atoll_backup_files::error::BackupError;
pub use create::Interrupted;
pub use restore::Existing;
#[doc(hidden)]
pub use transfer::Missing;
pub use transfer::{Backup, Progress};
pub use users::Users;

use self::transfer::{blocking, concurrently};
use self::users::MissingUsers;
use crate::client::Client;

/// For `atoll backup create --from-data`, which writes the same files. Not a stable interface.
#[doc(hidden)]
pub mod offline {
    pub use atoll_backup_files::saved_stream::{SavedStream, stream_files};

    pub use super::create::describe;
    pub use super::leaderless::pair;
    pub use super::users::save as save_users;
    pub use crate::kv::keyspace::is_internal;
}

/// What a backup holds.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Contents {
    /// Its keyspaces.
    pub keyspaces: Vec<KeyspaceContents>,
    /// The size of its files. After a restore or a verification, that includes the files of the
    /// earlier backups that it needs.
    pub bytes: u64,
    /// What the backup lacks, or may lack.
    pub warnings: Vec<String>,
    /// The keyspaces that it should have and lacks. The warnings say why.
    pub missing: Vec<String>,
    /// The keyspaces that were left out on purpose, by [`Backup::select`] or [`Backup::exclude`].
    pub excluded: Vec<String>,
    /// Whether a restore needs a private key.
    pub is_encrypted: bool,
    /// Of an incremental backup: the name of the folder beside it that has the previous backup.
    pub base: Option<String>,
}

/// What a backup holds of one keyspace.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct KeyspaceContents {
    /// The keyspace.
    pub name: String,
    /// The number of keys.
    pub keys: u64,
    /// Whether `keys` counts only those that were changed or deleted since the previous backup.
    pub counts_changes: bool,
    /// The number of streams.
    pub streams: usize,
}

impl From<Manifest> for Contents {
    fn from(manifest: Manifest) -> Self {
        let keyspaces = manifest.keyspaces.iter().map(|saved| {
            let streams = saved.streams.iter().filter(|file| file.origin.is_none());
            let streams = streams.filter(|file| file.name.starts_with("messages-"));
            KeyspaceContents {
                name: saved.name.clone(),
                keys: saved.keys(),
                counts_changes: saved.is_incremental && saved.merged.is_none(),
                streams: streams.count() + saved.partitioned.len(),
            }
        });
        Self {
            keyspaces: keyspaces.collect(),
            bytes: manifest.bytes(),
            is_encrypted: manifest.secrets.is_some(),
            base: manifest.base.map(|base| base.folder),
            warnings: manifest.warnings,
            missing: manifest.missing,
            excluded: manifest.excluded,
        }
    }
}

/// Checks every byte of a backup in a folder or at `s3://BUCKET/FOLDER`. Blocks while it reads.
/// It follows an incremental backup to the earlier ones that it needs. Of an encrypted backup it
/// checks only the checksums.
///
/// # Errors
/// [`BackupError::Local`] if it is incomplete or damaged.
pub fn verify(folder: &Path) -> Result<Contents, BackupError> {
    verify_with(folder, &[])
}

/// As [`verify`], and decrypts an encrypted backup if there are private keys.
///
/// # Errors
/// As [`verify`]; [`BackupError::Refused`] if none of the keys fits.
pub fn verify_with(folder: &Path, identities: &[Identity]) -> Result<Contents, BackupError> {
    let mut folder = Folder::new(folder);
    folder.identities = identities.to_vec();
    Manifest::verified(&folder).map(Contents::from)
}

impl Backup {
    /// Saves keyspaces while they are in use; the strict ones at one moment. It saves all of them,
    /// unless [`Self::select`] or [`Self::exclude`] was called. Cancel safe: yes.
    ///
    /// # Errors
    /// [`BackupError::Refused`] unless the folder is new, empty, or has an interrupted backup, and
    /// if a selected keyspace does not exist. [`BackupError::Cluster`] names the keyspaces that are
    /// unavailable.
    pub async fn create(&self, interrupted: Interrupted) -> Result<Contents, BackupError> {
        atoll_backup_files::error::refuse_secret(&self.folder)?;
        let this = self.clone();
        let create = async move {
            this.client.without_rate_quotas(create::create(&this, interrupted)).await
        };
        own_task(create).await.map(Contents::from)
    }

    /// Verifies the backup and restores it atomically: all keyspaces, or those of [`Self::select`].
    ///
    /// Cancel safe: yes. The next call continues, unless the restore was complete: then its
    /// keyspaces are existing ones.
    ///
    /// # Errors
    /// As [`verify`]; [`BackupError::Refused`] as `existing` says, for a selection or a private
    /// key that does not fit the backup, or while another restore is unfinished. Also unless
    /// [`Self::allow_incomplete`] or [`Self::without_auth`] was called where it is needed.
    pub async fn restore(&self, existing: Existing, users: Users) -> Result<Contents, BackupError> {
        let (this, manifest) = (self.clone(), self.verified().await?);
        manifest.warnings.iter().for_each(|it| self.note(format!("before restoring: {it}")));
        own_task(async move {
            restore::restore(&this, &manifest, existing, users).await.map(|()| manifest.into())
        })
        .await
    }

    /// Adds the saved users and roles that the cluster lacks, and nothing else.
    ///
    /// # Errors
    /// As [`verify`] and [`Client::import_users`].
    pub async fn restore_users(&self) -> Result<(), BackupError> {
        let Some(file) = self.verified().await?.users else {
            return Ok(());
        };
        Ok(MissingUsers::find(self, &file, Users::Always).await?.add(self).await?)
    }

    async fn verified(&self) -> Result<Manifest, BackupError> {
        let this = self.clone();
        let read = move || {
            Manifest::verified_part(&this.folder, |manifest| {
                if this.folder.identities.is_empty() {
                    // This refuses an encrypted backup.
                    manifest.decrypt(&this.folder)?;
                }
                selection::apply(&this, manifest)
            })
        };
        let read = tokio::task::spawn_blocking(read).await;
        read.map_err(|error| BackupError::local("a task", &error))?
    }
}

/// The caller's task may be one that must not block. Dropping the future ends the new one.
async fn own_task<T: Send + 'static>(
    work: impl Future<Output = Result<T, BackupError>> + Send + 'static,
) -> Result<T, BackupError> {
    Ok(concurrently(1, vec![work]).await?.remove(0))
}

impl Client {
    /// Drops the hidden keyspaces of interrupted restores, or `only` of the backup in one folder.
    /// Returns their number.
    ///
    /// # Errors
    /// [`BackupError::Local`] if the folder has no backup; as [`Client::drop_keyspace`].
    pub async fn abort_restore(&self, only: Option<&Path>) -> Result<usize, BackupError> {
        let only = only.map(|folder| blocking(|| Manifest::unverified(&Folder::new(folder))));
        restore::abort(self, only.transpose()?.as_ref()).await
    }
}
