//! What a new volume has before anything is stored on it.

use std::ffi::OsStr;
use std::fs::{self, DirEntry};
use std::io;
use std::path::Path;

/// Created by file systems, storage appliances, macOS and Windows.
const SYSTEM_NAMES: [&str; 10] = [
    "lost+found",
    ".snapshot",
    ".zfs",
    ".DS_Store",
    ".fseventsd",
    ".Spotlight-V100",
    ".TemporaryItems",
    ".Trashes",
    "$RECYCLE.BIN",
    "System Volume Information",
];

/// Whether an entry of a folder belongs to the system, such as `lost+found`.
#[must_use]
pub fn is_system_entry(name: &OsStr) -> bool {
    SYSTEM_NAMES.iter().any(|known| name == *known)
}

/// The entries of a folder without those of the system. A new volume has none.
///
/// # Errors
/// If the folder can't be read.
pub fn own_entries(folder: &Path) -> io::Result<Vec<DirEntry>> {
    let mut entries = fs::read_dir(folder)?.collect::<io::Result<Vec<_>>>()?;
    entries.retain(|entry| !is_system_entry(&entry.file_name()));
    Ok(entries)
}
