//! The file system interface of the log.
//!
//! Offsets are explicit and reads and writes are whole, so that a file has no hidden position and
//! no partial success. What a caller may rely on after a power loss:
//!
//! - DISK-1 Bytes written before a successful [`DiskFile::sync`] survive. Of other writes any
//!   subset of sectors may survive.
//! - DISK-2 Creations, renames and removals before a successful [`Disk::sync_dir`] survive. Of
//!   later ones a prefix survives.
//! - DISK-3 After a failed sync the state of all bytes written since the previous sync is unknown:
//!   the caller must stop, not retry the sync.
//!
//! Errors are `std::io::Error`; a full disk is `ErrorKind::StorageFull`.

mod content;
pub mod mem;
pub mod real;
#[cfg(test)]
mod tests;
mod volume;

use std::io;
use std::path::{Path, PathBuf};

pub use mem::MemDisk;
pub use real::RealDisk;
pub use volume::{is_system_entry, own_entries};

/// How a file is opened.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum OpenMode {
    /// An existing file, for reading.
    Read,
    /// An existing file, for reading and writing.
    Write,
    /// A new file, for reading and writing.
    CreateNew,
}

/// True when the disk or the user's quota has no space left.
#[must_use]
pub fn is_disk_full(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

/// A real or simulated file system. Shared by all threads of a node.
pub trait Disk: Send + Sync {
    /// Opens a file.
    ///
    /// # Errors
    /// `NotFound` or `AlreadyExists`, depending on the mode, or another IO error.
    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Box<dyn DiskFile>>;

    /// The files of a folder (not its folders), sorted by name.
    ///
    /// # Errors
    /// `NotFound` or another IO error.
    fn list(&self, dir: &Path) -> io::Result<Vec<PathBuf>>;

    /// Renames a file, replacing the target. Durable after [`Disk::sync_dir`].
    ///
    /// # Errors
    /// `NotFound` or another IO error.
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;

    /// Removes a file. Durable after [`Disk::sync_dir`].
    ///
    /// # Errors
    /// `NotFound` or another IO error.
    fn remove(&self, path: &Path) -> io::Result<()>;

    /// Durably creates a folder and its missing parents.
    ///
    /// # Errors
    /// Any IO error.
    fn create_dir_all(&self, dir: &Path) -> io::Result<()>;

    /// Makes the names of a folder's files durable.
    ///
    /// # Errors
    /// Any IO error; see DISK-3.
    fn sync_dir(&self, dir: &Path) -> io::Result<()>;

    /// True when a file or folder has this name.
    ///
    /// # Errors
    /// Any IO error.
    fn exists(&self, path: &Path) -> io::Result<bool>;

    /// Bytes that may still be allocated on the file system that holds `path`.
    ///
    /// # Errors
    /// Any IO error.
    fn free_bytes(&self, path: &Path) -> io::Result<u64>;
}

/// An open file.
pub trait DiskFile: Send + Sync {
    /// Fills `buf` from `offset`.
    ///
    /// # Errors
    /// `UnexpectedEof` when the file is too short, or another IO error.
    fn read_at(&self, offset: u64, buf: &mut [u8]) -> io::Result<()>;

    /// Writes all of `bytes` at `offset`, growing the file where needed.
    ///
    /// # Errors
    /// `StorageFull` or another IO error. Some of the bytes may have been written.
    fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()>;

    /// Makes what was written durable, with as much metadata as reading it back needs
    /// (`fdatasync`).
    ///
    /// # Errors
    /// Any IO error; see DISK-3.
    fn sync(&self) -> io::Result<()>;

    /// Makes the file `len` bytes of zeros, really written and synced, so that later writes inside
    /// it allocate nothing and their syncs change no metadata.
    ///
    /// # Errors
    /// `StorageFull` or another IO error.
    fn allocate_zeroed(&self, len: u64) -> io::Result<()>;

    /// As [`Self::allocate_zeroed`] for an empty file, but it need only reserve the space. Syncs of
    /// later writes then change metadata.
    ///
    /// # Errors
    /// `StorageFull` or another IO error.
    fn reserve(&self, len: u64) -> io::Result<()> {
        self.allocate_zeroed(len)
    }

    /// The file's length in bytes.
    ///
    /// # Errors
    /// Any IO error.
    fn len(&self) -> io::Result<u64>;

    /// True when the file holds no byte.
    ///
    /// # Errors
    /// As [`DiskFile::len`].
    fn is_empty(&self) -> io::Result<bool> {
        Ok(self.len()? == 0)
    }

    /// Truncates or zero-extends the file to `len` bytes.
    ///
    /// # Errors
    /// Any IO error.
    fn set_len(&self, len: u64) -> io::Result<()>;
}
