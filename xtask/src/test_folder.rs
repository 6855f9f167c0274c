//! Keeps the data folders of the tests' nodes in memory, where a sync costs nothing.
//!
//! Tests of the disk don't use the temporary folder: see `Cluster::prepare_on_disk`.

use std::process::Command;

use anyhow::Result;
use rustix::fs::{StatVfsMountFlags, statvfs};

use crate::cargo::require;

const MEMORY: &str = "/dev/shm";
/// Enough for the clusters that run at the same time.
const FREE_BYTES_MIN: u64 = 4 << 30;

/// Runs `tests` with a temporary folder in memory, unless the user has chosen one. The folder is
/// removed afterwards, with all that a failed test has left in it.
pub(crate) fn require_in_memory(tests: &mut Command) -> Result<()> {
    if std::env::var_os("TMPDIR").is_some() {
        return require(tests);
    }
    if !is_memory_usable() {
        println!("the tests use the disk: {MEMORY} has under 4 GiB free, or may hold no programs");
        return require(tests);
    }
    let folder = tempfile::tempdir_in(MEMORY)?;
    require(tests.env("TMPDIR", folder.path()))
}

/// In a container, the folder is often small, or refuses to run the programs that tests write.
fn is_memory_usable() -> bool {
    let Ok(memory) = statvfs(MEMORY) else { return false };
    let is_large = memory.f_bavail * memory.f_frsize >= FREE_BYTES_MIN;
    is_large && !memory.f_flag.contains(StatVfsMountFlags::NOEXEC)
}
