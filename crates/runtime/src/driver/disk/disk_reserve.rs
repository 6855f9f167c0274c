//! Reserved disk space, so that accepted writes can be finished on a full disk.
//!
//! The data folder contains a file of `disk_reserve_bytes`. When free space runs low, the file is
//! deleted to make space for writes in progress, and new data is rejected until the file fits
//! again. The log thread checks before its commits, the maintenance thread periodically.

use std::fs::File;
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Mutex;

use atoll_base::{Code, Failure};
use atoll_storage::{Disk, RealDisk};

use crate::mutex::lock;

/// The file's name.
const RESERVE: &str = "RESERVE";

/// A node's reserved space.
#[derive(Debug)]
pub(crate) struct DiskReserve {
    folder: PathBuf,
    reserve_bytes: u64,
    segment_bytes: u64,
    kept: Mutex<Kept>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Kept {
    /// The reserve file exists.
    File,
    /// The file system does not preallocate, so free space is counted instead.
    Count,
    /// There is too little space: new data is refused.
    Nothing,
}

/// The result of a free-space check.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct SpaceCheck {
    pub(crate) free_bytes: u64,
    pub(crate) change: Option<Change>,
}

/// A transition of the disk-full state.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Change {
    /// New data is rejected with this error.
    Full(Failure),
    /// New data is accepted again.
    Free,
}

impl DiskReserve {
    /// Opens the reserve in a data folder. Deletes an existing reserve file if space is low, so
    /// that the engine and the log can be opened.
    pub(crate) fn open(folder: &Path, reserve_bytes: u64, segment_bytes: u64) -> Self {
        let file = folder.join(RESERVE);
        let held = is_allocated(&file, reserve_bytes) && reserve_bytes > 0;
        if !held {
            let _ = std::fs::remove_file(&file);
        }
        let kept = if held { Kept::File } else { Kept::Count };
        let this = Self {
            folder: folder.to_owned(),
            reserve_bytes,
            segment_bytes,
            kept: Mutex::new(kept),
        };
        let mut kept = lock(&this.kept);
        let free = this.free();
        if held && free < this.low() {
            this.release();
            *kept = Kept::Nothing;
        } else if !held && reserve_bytes > 0 {
            *kept = if free < this.enough() { Kept::Nothing } else { this.keep() };
        }
        drop(kept);
        this
    }

    /// The error for new data if the disk is full, as of the last check.
    pub(crate) fn refusal(&self) -> Option<Failure> {
        let kept = lock(&self.kept);
        (*kept == Kept::Nothing).then(|| self.full(self.free()))
    }

    /// Checks free space, and deletes or recreates the reserve file. `pending_bytes` are
    /// about to be written.
    pub(crate) fn check(&self, pending_bytes: u64) -> SpaceCheck {
        let mut kept = lock(&self.kept);
        let free_bytes = self.free();
        let left = free_bytes.saturating_sub(pending_bytes);
        let is_low = match *kept {
            Kept::File => left < self.low(),
            Kept::Count => left < self.reserve_bytes,
            Kept::Nothing => left < self.enough(),
        };
        let change = match (*kept, is_low) {
            (Kept::File | Kept::Count, true) => {
                self.release();
                *kept = Kept::Nothing;
                Some(Change::Full(self.full(free_bytes)))
            }
            (Kept::Nothing, false) => {
                *kept = self.keep();
                (*kept != Kept::Nothing).then_some(Change::Free)
            }
            _ => None,
        };
        SpaceCheck { free_bytes, change }
    }

    /// The file is deleted below this much free space. The log grows by whole segments.
    fn low(&self) -> u64 {
        self.segment_bytes.max(self.reserve_bytes / 4)
    }

    /// The file is recreated at this much free space. The margin prevents flapping.
    fn enough(&self) -> u64 {
        self.reserve_bytes + self.reserve_bytes / 4 + self.low()
    }

    /// Free bytes, or `u64::MAX` if unknown.
    fn free(&self) -> u64 {
        RealDisk.free_bytes(&self.folder).unwrap_or(u64::MAX)
    }

    fn release(&self) {
        let _ = std::fs::remove_file(self.folder.join(RESERVE));
    }

    fn keep(&self) -> Kept {
        let path = self.folder.join(RESERVE);
        let made = File::create(&path).and_then(|file| {
            let flags = rustix::fs::FallocateFlags::empty();
            Ok(rustix::fs::fallocate(&file, flags, 0, self.reserve_bytes)?)
        });
        if made.is_ok() && is_allocated(&path, self.reserve_bytes) {
            return Kept::File;
        }
        let _ = std::fs::remove_file(&path);
        match made.map_err(|error| error.kind()) {
            Err(ErrorKind::StorageFull | ErrorKind::QuotaExceeded) => Kept::Nothing,
            _ => Kept::Count,
        }
    }

    fn full(&self, free_bytes: u64) -> Failure {
        let text = format!(
            "disk is nearly full: {free_bytes} bytes are free in {}, writes resume at {} \
             (disk_reserve_bytes is {})",
            self.folder.display(),
            self.enough(),
            self.reserve_bytes
        );
        Failure::new(Code::DiskFull, text)
    }
}

/// Whether the file occupies that much of the disk: on ZFS, `fallocate` succeeds and allocates
/// nothing.
fn is_allocated(file: &Path, bytes: u64) -> bool {
    file.metadata().is_ok_and(|found| found.len() == bytes && found.blocks() * 512 >= bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sparse_file_is_not_a_reserve() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join(RESERVE);
        File::create(&path).unwrap().set_len(1 << 20).unwrap();
        assert!(!is_allocated(&path, 1 << 20));
        DiskReserve::open(dir.path(), 1 << 20, 0);
        assert!(is_allocated(&path, 1 << 20));
    }

    #[test]
    fn reserve_file_survives_restarts() {
        let dir = tempfile::tempdir().unwrap();
        for _ in 0..2 {
            let reserve = DiskReserve::open(dir.path(), 1 << 20, 0);
            assert_eq!(reserve.refusal(), None);
            assert_eq!(reserve.check(0).change, None);
            assert_eq!(dir.path().join(RESERVE).metadata().unwrap().len(), 1 << 20);
        }
        let reserve = DiskReserve::open(dir.path(), 0, 0);
        assert_eq!((reserve.refusal(), reserve.check(0).change), (None, None));
        assert!(!dir.path().join(RESERVE).exists());
    }

    #[test]
    fn oversized_reserve_refuses_writes() {
        let dir = tempfile::tempdir().unwrap();
        let reserve = DiskReserve::open(dir.path(), 1 << 60, 0);
        assert_eq!(reserve.refusal().unwrap().code, Code::DiskFull);
        assert_eq!(reserve.check(0).change, None);
        assert!(!dir.path().join(RESERVE).exists());
    }
}
