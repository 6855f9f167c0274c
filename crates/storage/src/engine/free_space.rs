//! Keeps flushes and compactions from running out of disk space.
//!
//! The library keeps the partial tables of a failed ingestion until a restart, and a compaction can be
//! larger than any reserve. So a flush starts only if it fits, and a compaction is abandoned when
//! space gets low: it runs through a filter that keeps every item and checks the disk as it goes.

use std::io;
use std::path::{Path, PathBuf};

use lsm_tree::compaction::filter::{CompactionFilter, Context, Factory, ItemAccessor, Verdict};

use super::memtable::Run;
use crate::disk::{Disk, RealDisk};

/// Bytes that a compaction writes between two checks.
const CHECK_EVERY_BYTES: usize = 256 << 10;
/// An upper estimate of what a table needs per item for its header, index and filter.
const ITEM_OVERHEAD_BYTES: usize = 32;
/// Space for buffered blocks and manifests.
const MARGIN_BYTES: u64 = 4 << 20;

/// The free space of an engine's disk.
#[derive(Clone)]
pub(super) struct FreeSpace {
    dir: PathBuf,
    compaction_free_bytes_min: u64,
}

impl FreeSpace {
    pub(super) fn new(dir: &Path, compaction_free_bytes_min: u64) -> Self {
        Self { dir: dir.to_owned(), compaction_free_bytes_min }
    }

    /// Whether the tables of a run fit on the disk.
    pub(super) fn fits(&self, run: &Run) -> bool {
        let sizes = run.iter().map(|(key, value)| item_bytes(key, value.as_deref().unwrap_or(&[])));
        self.has(sizes.sum::<usize>() as u64)
    }

    /// Whether a compaction can write `bytes` without being abandoned.
    pub(super) fn can_spare(&self, bytes: u64) -> bool {
        self.has(bytes.saturating_add(self.compaction_free_bytes_min))
    }

    /// The free bytes beyond those that compactions leave.
    pub(super) fn spare_bytes(&self) -> u64 {
        self.bytes().saturating_sub(self.compaction_free_bytes_min)
    }

    pub(super) fn has(&self, bytes: u64) -> bool {
        self.bytes() >= bytes.saturating_add(MARGIN_BYTES)
    }

    /// Free bytes, or `u64::MAX` if unknown.
    pub(super) fn bytes(&self) -> u64 {
        RealDisk.free_bytes(&self.dir).unwrap_or(u64::MAX)
    }
}

/// The error with which the filter ends a compaction, before it has changed its tree.
#[derive(Debug, thiserror::Error)]
#[error("too little disk space for a compaction")]
struct Abandoned;

pub(super) fn is_abandoned(error: &lsm_tree::Error) -> bool {
    matches!(error, lsm_tree::Error::Io(io) if io.get_ref().is_some_and(|e| e.is::<Abandoned>()))
}

pub(super) fn item_bytes(key: &[u8], value: &[u8]) -> usize {
    key.len() + value.len() + ITEM_OVERHEAD_BYTES
}

impl Factory for FreeSpace {
    fn name(&self) -> &str {
        "free space"
    }

    fn make_filter(&self, _: &Context) -> Box<dyn CompactionFilter> {
        Box::new(AbandonWhenFull { space: self.clone(), unchecked_bytes: CHECK_EVERY_BYTES })
    }
}

struct AbandonWhenFull {
    space: FreeSpace,
    unchecked_bytes: usize,
}

impl CompactionFilter for AbandonWhenFull {
    fn filter_item(&mut self, item: ItemAccessor<'_>, _: &Context) -> lsm_tree::Result<Verdict> {
        self.unchecked_bytes += item_bytes(item.key(), &item.value()?);
        if self.unchecked_bytes >= CHECK_EVERY_BYTES {
            let needed = std::mem::take(&mut self.unchecked_bytes) as u64;
            if !self.space.has(needed.max(self.space.compaction_free_bytes_min)) {
                return Err(io::Error::other(Abandoned).into());
            }
        }
        Ok(Verdict::Keep)
    }
}
