//! Prepares the local folder of a new backup.

use std::fs::{self, File};
use std::path::Path;

use super::blocks::failed;
use super::manifest::{IN_PROGRESS, Manifest, TEMPORARY, VERSION};
use super::names::{COPIES, is_data_file};
use crate::error::BackupError;

/// Creates the folder, or accepts one that is empty or holds an interrupted backup.
pub fn lock(folder: &Path) -> Result<File, BackupError> {
    let refuse =
        |cause| BackupError::Refused(format!("backup refused: {} {cause}", folder.display()));
    fs::create_dir_all(folder).map_err(failed("creation", folder))?;
    let lock = File::open(folder).map_err(failed("read", folder))?;
    // Some network file systems have no locks; that is no reason to refuse.
    if let Err(fs::TryLockError::WouldBlock) = lock.try_lock() {
        return Err(refuse("is being written by another process"));
    }
    let mut entries =
        atoll_fs::disk::own_entries(folder).map_err(failed("read", folder))?.into_iter();
    if !folder.join(IN_PROGRESS).exists() && entries.any(|entry| entry.file_name() != TEMPORARY) {
        return Err(refuse("is not empty"));
    }
    Ok(lock)
}

/// Removes what an interrupted backup left, and returns the manifest of a new one.
pub fn clear(folder: &Path) -> Result<Manifest, BackupError> {
    let manifest = Manifest { version: VERSION, ..Manifest::default() };
    manifest.save_progress(folder)?;
    for entry in fs::read_dir(folder).map_err(failed("read", folder))?.flatten() {
        if entry.file_name() == COPIES {
            fs::remove_dir_all(entry.path()).map_err(failed("removal", &entry.path()))?;
        } else if is_data_file(&entry.file_name().to_string_lossy()) {
            fs::remove_file(entry.path()).map_err(failed("removal", &entry.path()))?;
        }
    }
    Ok(manifest)
}
