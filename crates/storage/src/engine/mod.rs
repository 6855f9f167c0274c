//! The engine interface: ordered byte keys in a few trees, atomic batches, read views.
//!
//! A node has one engine for all its shards. User data is stored in up to three trees per keyspace,
//! keyed so that a shard split moves nothing. Shard metadata (applied index, sessions, leases) is
//! stored in [`Tree::Meta`], keyed by shard.
//!
//! The log provides durability: [`Engine::write`] does not sync, and any *prefix* of the batches
//! since the last [`Engine::persist`] may survive a crash.
//!
//! - ENGINE-1 A batch is atomic across trees: a view or a restart sees all of it or nothing.
//! - ENGINE-2 Batches survive a crash as a prefix: never a later one without an earlier one.
//! - ENGINE-3 What was written before a `persist` that returned survives a power loss.
//! - ENGINE-4 A view never changes; a dropped keyspace may vanish from it.
//! - ENGINE-5 Bytes that fail their checksum are an error, never a missing key.

mod arena;
pub mod batch;
mod compaction;
mod digest;
pub mod fjall;
mod fjall_errors;
mod flush;
mod free_space;
pub mod mem;
mod memtable;
mod merged;
mod persisted;
mod range_cache;
mod reclaim;
mod redo;
mod row_cache;
mod sorted;
mod table_scan;
mod tables;
#[cfg(test)]
mod tests;
mod verify;
mod watermark;

use std::ops::Bound;

pub use atoll_base::Direction;
use atoll_base::KeyspaceId;
use bytes::Bytes;

pub use self::fjall::FjallEngine;
pub use batch::{EngineOp, WriteBatch};
pub use digest::{Digest, of_pair as hash_pair};
pub use mem::MemEngine;
pub use tables::{Compression, FjallOptions, cached_files_max};
pub use verify::{FileVerifier, Verified};

/// The longest key.
pub const KEY_BYTES_MAX: usize = 65_535;

/// One ordered set of keys.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Tree {
    /// Records of shards, keyed by `(shard, ...)`.
    Meta,
    /// The newest version of each key of a keyspace.
    Current(KeyspaceId),
    /// Older versions of a keyspace's keys.
    History(KeyspaceId),
    /// The messages of a keyspace's streams.
    Messages(KeyspaceId),
}

impl Tree {
    /// The trees of one keyspace.
    #[must_use]
    pub fn of_keyspace(keyspace: KeyspaceId) -> [Self; 3] {
        [Self::Current(keyspace), Self::History(keyspace), Self::Messages(keyspace)]
    }
}

/// A range of keys, as a scan takes it.
pub type KeyRange<'a> = (Bound<&'a [u8]>, Bound<&'a [u8]>);

/// A key with its value.
pub type Pair = (Bytes, Bytes);

/// An iterator over pairs that ends after an error.
pub type Scan<'a> = Box<dyn Iterator<Item = Result<Pair, EngineError>> + 'a>;

/// An error of the engine.
#[derive(Debug, thiserror::Error)]
pub enum EngineError {
    /// Stored bytes fail their checks. What the engine holds can't be trusted: quarantine and
    /// rebuild from peers.
    #[error("engine {during} failed: stored data is damaged: {reason}")]
    Damaged {
        /// The operation that failed.
        during: &'static str,
        /// The details.
        reason: String,
    },
    /// The disk is full and the batch was not applied. A caller that needs it must reopen the
    /// engine once there is space; recovery determines what was kept.
    #[error("engine {during} failed: disk is full")]
    DiskFull {
        /// The operation that failed.
        during: &'static str,
    },
    /// A key is empty or too long; nothing was changed.
    #[error("engine write refused: a key has {bytes} bytes, 1 to {KEY_BYTES_MAX} are allowed")]
    BadKey {
        /// The key's length.
        bytes: usize,
    },
    /// An earlier write or sync failed; the engine must be reopened.
    #[error("engine {during} refused: an earlier write or sync failed")]
    Poisoned {
        /// The operation that failed.
        during: &'static str,
    },
    /// The operating system or the library failed in another way.
    #[error("engine {during} failed: {source}")]
    Failed {
        /// The operation that failed.
        during: &'static str,
        /// The underlying error.
        source: Box<dyn std::error::Error + Send + Sync>,
    },
}

/// A consistent view of all trees. Cheap to create, but it pins old versions, so drop it soon.
pub trait ReadView: Send {
    /// The value of `key`, if it is there.
    ///
    /// # Errors
    /// [`EngineError::Damaged`] when stored bytes fail their checks, else [`EngineError::Failed`].
    fn get(&self, tree: Tree, key: &[u8]) -> Result<Option<Bytes>, EngineError>;

    /// The pairs of `range` in order. An empty or inverted range gives nothing.
    ///
    /// The items fail as [`ReadView::get`] does.
    fn scan<'a>(&'a self, tree: Tree, range: KeyRange<'_>, direction: Direction) -> Scan<'a>;

    /// A hash of the pairs in `range`, equal on all engines with the same pairs. Reads all of them.
    ///
    /// # Errors
    /// As [`ReadView::get`].
    fn digest(&self, tree: Tree, range: KeyRange<'_>) -> Result<u64, EngineError> {
        let mut digest = Digest::default();
        for pair in self.scan(tree, range, Direction::Forward) {
            let (key, value) = pair?;
            digest.add(digest::of_pair(&key, &value));
        }
        Ok(digest.finish())
    }
}

/// Ordered keys with atomic batches. Shared by all lanes of a node; every method may be called from
/// any thread.
pub trait Engine: Send + Sync {
    /// The newest value of `key`, if it is there. Two calls may see different batches; take a view
    /// where that matters.
    ///
    /// # Errors
    /// As [`ReadView::get`].
    fn get(&self, tree: Tree, key: &[u8]) -> Result<Option<Bytes>, EngineError>;

    /// Hints that these keys are read next, so that their CPU cache misses can overlap. May do
    /// nothing.
    fn prefetch(&self, tree: Tree, keys: &[&[u8]]) {
        let _ = (tree, keys);
    }

    /// A view of everything written so far.
    fn view(&self) -> Box<dyn ReadView>;

    /// Applies `batch` atomically across trees and in order: a later operation on a key wins. Trees
    /// are created on first write. No fsync.
    ///
    /// # Errors
    /// [`EngineError::BadKey`] changes nothing. After [`EngineError::DiskFull`],
    /// [`EngineError::Poisoned`] or [`EngineError::Failed`] the batch counts as not applied until
    /// recovery determines its outcome.
    fn write(&self, batch: WriteBatch) -> Result<(), EngineError>;

    /// Returns when every earlier write survives a power loss.
    ///
    /// # Errors
    /// As [`Engine::write`].
    fn persist(&self) -> Result<(), EngineError>;

    /// Durably drops all trees of `keyspace` in one step, whatever their size.
    ///
    /// # Errors
    /// As [`Engine::write`].
    fn drop_keyspace(&self, keyspace: KeyspaceId) -> Result<(), EngineError>;

    /// Bytes on disk (in memory for an engine without one).
    ///
    /// # Errors
    /// [`EngineError::Failed`] when files can't be listed.
    fn disk_bytes(&self) -> Result<u64, EngineError>;

    /// Bytes of memory held by caches and write buffers.
    fn memory_bytes(&self) -> u64;

    /// Bytes that were written and have yet to reach the disk.
    fn unflushed_bytes(&self) -> u64 {
        0
    }

    /// Starts to free the disk space of deleted keys, in the background. Meant to be repeated every
    /// few seconds while the disk is full.
    fn reclaim_space(&self) {}

    /// Reads every pair of every tree to verify all checksums. Linear in the size of the data.
    ///
    /// # Errors
    /// [`EngineError::Damaged`] at the first bytes that fail their checks.
    fn check(&self) -> Result<(), EngineError>;

    /// Starts to verify the files that the engine has now.
    fn verify_files(&self) -> FileVerifier {
        Box::new(std::iter::empty())
    }
}

/// Refuses a batch with a key that is empty or too long.
pub(crate) fn check_keys(batch: &WriteBatch) -> Result<(), EngineError> {
    for op in batch.ops() {
        if let EngineOp::Put { key, .. } | EngineOp::Delete { key, .. } = op
            && !(1..=KEY_BYTES_MAX).contains(&key.len())
        {
            return Err(EngineError::BadKey { bytes: key.len() });
        }
    }
    Ok(())
}

/// True when `range` holds no key at all, whatever is stored.
#[must_use]
pub(crate) fn is_empty_range(range: &KeyRange<'_>) -> bool {
    match *range {
        (Bound::Included(a), Bound::Included(b)) => a > b,
        (Bound::Included(a), Bound::Excluded(b)) | (Bound::Excluded(a), Bound::Included(b)) => {
            a >= b
        }
        (Bound::Excluded(a), Bound::Excluded(b)) => a >= b,
        (Bound::Unbounded, Bound::Excluded(b)) => b.is_empty(),
        _ => false,
    }
}

/// Borrows a range bound.
pub(crate) fn as_slice(bound: &Bound<Bytes>) -> Bound<&[u8]> {
    match bound {
        Bound::Included(b) => Bound::Included(b),
        Bound::Excluded(b) => Bound::Excluded(b),
        Bound::Unbounded => Bound::Unbounded,
    }
}
