//! Chooses the size of blocks for a tree that has many long keys.
//!
//! An index has the last key of each block, and its top level has the last key of each 4 KiB of
//! the index. With blocks of 4 KiB, both therefore have every key of that length. The top level
//! stays in memory. So such a tree gets larger blocks, which grow with its data to keep the indexes
//! within a budget. Once blocks can grow no more, new tables keep no index in memory at all.

use lsm_tree::config::{BlockSizePolicy, CompressionPolicy, PinningPolicy, RestartIntervalPolicy};
use lsm_tree::{AbstractTree, AnyTree, CompressionType, Config, Table};

use super::memtable::Run;
use super::options::Compression;
use super::policy::LEVELS;
use super::tree::Tree;

/// A block ends with the first pair that brings it to this size.
const BLOCK_BYTES: u64 = 4 << 10;
const BLOCK_BYTES_MAX: u64 = 1 << 20;
/// Blocks stop growing when they have this many long keys. A whole index then has about 1 MiB.
const KEYS_PER_BLOCK_MAX: u64 = 64;
const LONG_KEY_BYTES: u64 = 512;
/// A tree with fewer bytes of pairs with long keys has the ordinary layout.
const LONG_PAIRS_BYTES_MIN: u64 = 4 << 20;
/// The budget for the long keys in the indexes of a tree.
const INDEX_BYTES: u64 = 4 << 20;
/// `Meta` has a larger budget, because its large blocks would slow all keyspaces down.
const META_INDEX_BYTES: u64 = 16 << 20;

/// How a tree writes new tables. Each table can be read with any layout.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Layout {
    Ordinary,
    LongKeys { block_bytes: u64, is_index_partitioned: bool },
}

/// Pairs with long keys.
#[derive(Clone, Copy, Default)]
pub(super) struct LongPairs {
    bytes: u64,
    /// Their bytes times the length of their keys. Divided by the size of blocks, this is the size
    /// of their index.
    weight: u64,
}

impl Layout {
    /// The layout for the tables of a tree together with the `added` pairs.
    pub(super) fn of(tree: Tree, tables: &AnyTree, added: LongPairs) -> Self {
        let mut pairs = added;
        tables.current_version().iter_tables().for_each(|table| pairs.add_table(table));
        Self::for_pairs(tree, pairs)
    }

    fn for_pairs(tree: Tree, pairs: LongPairs) -> Self {
        if pairs.bytes < LONG_PAIRS_BYTES_MIN {
            return Self::Ordinary;
        }
        let budget = if tree == Tree::Meta { META_INDEX_BYTES } else { INDEX_BYTES };
        let wanted = (pairs.weight / budget).next_power_of_two().max(BLOCK_BYTES);
        let key_bytes = pairs.weight / pairs.bytes;
        let largest = (KEYS_PER_BLOCK_MAX * key_bytes).next_power_of_two().min(BLOCK_BYTES_MAX);
        Self::LongKeys { block_bytes: wanted.min(largest), is_index_partitioned: wanted <= largest }
    }

    pub(super) fn configure(self, config: &mut Config, tree: Tree, compression: Compression) {
        let Self::LongKeys { block_bytes, is_index_partitioned } = self else {
            return configure_ordinary(config, tree, compression);
        };
        config.data_block_size_policy = BlockSizePolicy::all(block_bytes as u32);
        config.index_block_partitioning_policy = PinningPolicy::all(is_index_partitioned);
        config.index_block_pinning_policy = PinningPolicy::all(false);
        // The library ends a table by its stored size, and builds its index in memory. With
        // compression or shared prefixes, one table could have gigabytes of keys.
        config.data_block_compression_policy = CompressionPolicy::all(CompressionType::None);
        config.data_block_restart_interval_policy = RestartIntervalPolicy::all(1);
    }
}

fn configure_ordinary(config: &mut Config, tree: Tree, compression: Compression) {
    // The leveled strategy counts levels from its base, as 1. Merges of whole levels count as 6.
    let compression: [_; LEVELS] = std::array::from_fn(|level| match compression {
        Compression::Lz4 if level >= 2 => CompressionType::Lz4,
        Compression::Lz4Everywhere => CompressionType::Lz4,
        _ => CompressionType::None,
    });
    // The cache rejects a large block, so each lookup would read a whole index again.
    // All keyspaces share `Meta`: the long names of one must not slow the others down.
    let is_partitioned = |level| tree == Tree::Meta || (3..=5).contains(&level);
    let index_partitions: [_; LEVELS] = std::array::from_fn(is_partitioned);
    config.data_block_size_policy = BlockSizePolicy::all(BLOCK_BYTES as u32);
    config.index_block_partitioning_policy = PinningPolicy::new(index_partitions);
    config.index_block_pinning_policy = PinningPolicy::new([true, true, false]);
    config.data_block_compression_policy = CompressionPolicy::new(compression);
    config.data_block_restart_interval_policy = RestartIntervalPolicy::all(16);
}

impl LongPairs {
    pub(super) fn of(run: &Run) -> Self {
        let mut pairs = Self::default();
        for (key, value) in run.iter().filter(|(key, _)| key.len() as u64 >= LONG_KEY_BYTES) {
            let bytes = key.len() + value.as_ref().map_or(0, |it| it.len());
            pairs.add(bytes as u64, key.len() as u64);
        }
        pairs
    }

    /// Estimates the long pairs of a table from the size of its index.
    fn add_table(&mut self, table: &Table) {
        let top_level_bytes = u64::from(table.regions.tli.size());
        let index_bytes = table.regions.index.map_or(top_level_bytes, |it| it.size().into());
        let blocks = table.metadata.data_block_count.max(1);
        let key_bytes = index_bytes / blocks;
        let top_level_key_bytes = top_level_bytes / table.metadata.index_block_count.max(1);
        if key_bytes >= LONG_KEY_BYTES {
            let uncompressed_min = index_bytes.max(blocks * BLOCK_BYTES);
            self.add(table.metadata.file_size.max(uncompressed_min), key_bytes);
        } else if table.regions.index.is_some() && top_level_key_bytes >= 2 * LONG_KEY_BYTES {
            // A few very long keys lie among many short ones.
            self.add(top_level_bytes, top_level_key_bytes);
        }
    }

    fn add(&mut self, bytes: u64, key_bytes: u64) {
        self.bytes += bytes;
        self.weight = self.weight.saturating_add(bytes * key_bytes);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn blocks_grow_with_the_data_until_indexes_leave_the_memory() {
        let layout = |mib: u64| {
            let mut pairs = LongPairs::default();
            pairs.add(mib << 20, 16 << 10);
            Layout::for_pairs(Tree::Meta, pairs)
        };
        assert_eq!(layout(3), Layout::Ordinary);
        for (mib, kib, is_index_partitioned) in
            [(60, 64, true), (1024, 1024, true), (1025, 1024, false), (1 << 20, 1024, false)]
        {
            assert_eq!(
                layout(mib),
                Layout::LongKeys { block_bytes: kib << 10, is_index_partitioned }
            );
        }
    }
}
