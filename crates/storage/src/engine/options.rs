//! The settings of the engine on disk.

use atoll_base::ClusterFormat;

/// How table blocks and the values of value files are stored.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Compression {
    /// Uncompressed.
    None,
    /// LZ4, except in the tables that flushes and the first leveled compactions write.
    Lz4,
    /// LZ4 in all tables, which makes flushes slower and saves space until they are compacted.
    Lz4Everywhere,
}

/// Settings of a [`LsmEngine`](super::LsmEngine).
#[derive(Clone, Debug)]
pub struct LsmOptions {
    /// Total cache size in bytes: an eighth for the row cache, a quarter for the range cache, the
    /// rest for the block cache.
    pub cache_bytes: u64,
    /// The size at which a memtable is flushed. The next one may outgrow it during the flush.
    pub memtable_bytes: u64,
    /// How new files store their data.
    pub compression: Compression,
    /// A compaction is abandoned when less than this is free on the disk.
    pub compaction_free_bytes_min: u64,
    /// The format of new files, until [`Engine::set_format`](super::Engine::set_format) raises it.
    pub format: ClusterFormat,
}

impl Default for LsmOptions {
    fn default() -> Self {
        Self {
            cache_bytes: 64 << 20,
            memtable_bytes: 32 << 20,
            compression: Compression::Lz4,
            compaction_free_bytes_min: 0,
            format: ClusterFormat::OLDEST,
        }
    }
}
