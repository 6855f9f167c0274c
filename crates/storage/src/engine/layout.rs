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
/// The default cache rejects blocks of over 1 MiB with 32 cores, and of over 512 KiB with 64.
const BLOCK_BYTES_MAX: u64 = 256 << 10;
/// `Meta` gets larger blocks only to avoid whole indexes, which would cost a lookup much more.
const META_BLOCK_BYTES: u64 = 64 << 10;
/// Blocks stop growing when they have this many of the longest keys.
const KEYS_PER_BLOCK_MAX: u64 = 64;
const LONG_KEY_BYTES: u64 = 512;
const HUGE_KEY_BYTES: u64 = 2 << 10;
/// A tree with fewer bytes of pairs with long keys has the ordinary layout.
const LONG_PAIRS_BYTES_MIN: u64 = 4 << 20;
/// The budget for the long keys in the indexes of a tree.
const INDEX_BYTES: u64 = 4 << 20;
/// `Meta` has a larger budget, because its large blocks would slow all keyspaces down.
const META_INDEX_BYTES: u64 = 16 << 20;
/// Indexes may take this many budgets once blocks have stopped growing.
const BUDGETS_MAX: u64 = 4;
/// A merge could gather the indexes of all compressed tables with huge keys in one table.
const HUGE_INDEX_BYTES_MAX: u64 = 64 << 20;

/// How a tree writes new tables. Each table can be read with any layout.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Layout {
    block_bytes: u64,
    forbids_partitions: bool,
    forbids_compression: bool,
}

/// Pairs with long keys.
#[derive(Clone, Copy, Default)]
pub(super) struct LongPairs {
    bytes: u64,
    /// Their bytes times the length of their keys. Divided by the size of blocks, this is the size
    /// of their index.
    weight: u64,
    key_bytes_max: u64,
    /// The bytes of the pairs with huge keys, and of the indexes of their tables.
    huge_bytes: u64,
    huge_index_bytes: u64,
    /// The stored size of all tables, whatever their keys.
    tree_bytes: u64,
}

impl Layout {
    pub(super) const ORDINARY: Self =
        Self { block_bytes: BLOCK_BYTES, forbids_partitions: false, forbids_compression: false };

    /// The layout that follows this one. A change is undone only at half of the pairs that cause it.
    pub(super) fn next(self, tree: Tree, pairs: LongPairs) -> Self {
        let [least, most] = [1, 2].map(|factor| Self::for_pairs(tree, pairs, factor));
        Self {
            block_bytes: self.block_bytes.min(most.block_bytes).max(least.block_bytes),
            forbids_partitions: least.forbids_partitions
                || (self.forbids_partitions && most.forbids_partitions),
            forbids_compression: least.forbids_compression
                || (self.forbids_compression && most.forbids_compression),
        }
    }

    /// The layout for `factor` times as many pairs.
    fn for_pairs(tree: Tree, pairs: LongPairs, factor: u64) -> Self {
        let (budget, preferred_max) = match tree {
            Tree::Meta => (META_INDEX_BYTES, META_BLOCK_BYTES),
            _ => (INDEX_BYTES, BLOCK_BYTES_MAX),
        };
        let wanted = (pairs.weight / budget * factor).next_power_of_two();
        if wanted <= BLOCK_BYTES || pairs.bytes * factor < LONG_PAIRS_BYTES_MIN {
            return Self::ORDINARY;
        }
        let needed = wanted / BUDGETS_MAX;
        let largest =
            (KEYS_PER_BLOCK_MAX * pairs.key_bytes_max).next_power_of_two().min(BLOCK_BYTES_MAX);
        Self {
            block_bytes: wanted.min(preferred_max).max(needed).min(largest),
            forbids_partitions: needed > largest,
            forbids_compression: pairs.huge_bytes * factor > pairs.tree_bytes / 2
                || pairs.huge_index_bytes * factor > HUGE_INDEX_BYTES_MAX,
        }
    }

    pub(super) fn configure(self, config: &mut Config, tree: Tree, compression: Compression) {
        configure_ordinary(config, tree, compression);
        if self != Self::ORDINARY {
            config.data_block_size_policy = BlockSizePolicy::all(self.block_bytes as u32);
            config.index_block_partitioning_policy = PinningPolicy::all(!self.forbids_partitions);
            config.index_block_pinning_policy = PinningPolicy::all(false);
        }
        // The library ends a table by its stored size, and builds its index in memory. With
        // compression or shared prefixes, one table could have gigabytes of keys.
        if self.forbids_compression {
            config.data_block_compression_policy = CompressionPolicy::all(CompressionType::None);
            config.data_block_restart_interval_policy = RestartIntervalPolicy::all(1);
        }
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

    pub(super) fn with_tables(mut self, tables: &AnyTree) -> Self {
        tables.current_version().iter_tables().for_each(|table| self.add_table(table));
        self
    }

    /// Estimates the long pairs of a table from the size of its index.
    fn add_table(&mut self, table: &Table) {
        let top_level_bytes = u64::from(table.regions.tli.size());
        let index_bytes = table.regions.index.map_or(top_level_bytes, |it| it.size().into());
        let blocks = table.metadata.data_block_count.max(1);
        let key_bytes = index_bytes / blocks;
        let top_level_key_bytes = top_level_bytes / table.metadata.index_block_count.max(1);
        self.tree_bytes += table.metadata.file_size;
        if key_bytes >= HUGE_KEY_BYTES {
            self.huge_index_bytes += index_bytes;
        }
        if key_bytes >= LONG_KEY_BYTES {
            // The index overstates the mean length of mixed keys, so the table's ends count too.
            let ends = &table.metadata.key_range;
            let shortest = key_bytes.min(ends.min().len().min(ends.max().len()) as u64);
            let all_keys = table.metadata.item_count * shortest;
            let uncompressed_min =
                all_keys.clamp(blocks * BLOCK_BYTES, blocks * BLOCK_BYTES_MAX).max(index_bytes);
            self.add(table.metadata.file_size.max(uncompressed_min), key_bytes);
        } else if table.regions.index.is_some() && top_level_key_bytes >= 2 * LONG_KEY_BYTES {
            // A few very long keys lie among many short ones.
            self.add(top_level_bytes, top_level_key_bytes);
        }
    }

    fn add(&mut self, bytes: u64, key_bytes: u64) {
        self.bytes += bytes;
        self.weight = self.weight.saturating_add(bytes * key_bytes);
        self.key_bytes_max = self.key_bytes_max.max(key_bytes);
        if key_bytes >= HUGE_KEY_BYTES {
            self.huge_bytes += bytes;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEYS: Tree = Tree::Current(atoll_base::KeyspaceId(1));

    /// Long pairs in a tree of 100 GiB.
    fn pairs(mib: u64, key_bytes: u64) -> LongPairs {
        let mut pairs = LongPairs { tree_bytes: 100 << 30, ..LongPairs::default() };
        pairs.add(mib << 20, key_bytes);
        pairs
    }

    #[test]
    fn blocks_grow_with_the_data_until_indexes_leave_the_memory() {
        for (mib, kib) in [(3, 4), (60, 64), (256, 64), (1024, 256), (1025, 256), (1 << 20, 256)] {
            let layout = Layout::ORDINARY.next(Tree::Meta, pairs(mib, 16 << 10));
            assert_eq!((layout.block_bytes >> 10, layout.forbids_partitions), (kib, mib > 1024));
        }
    }

    #[test]
    fn only_many_huge_keys_end_compression() {
        let layout = |pairs| Layout::ORDINARY.next(KEYS, pairs);
        assert_eq!(layout(pairs(20, 600)), Layout::ORDINARY);
        assert!(!layout(pairs(100 << 10, 600)).forbids_compression);
        assert!(!layout(pairs(500, 16 << 10)).forbids_compression);
        assert!(layout(pairs(60 << 10, 16 << 10)).forbids_compression);
        let large_indexes = LongPairs { huge_index_bytes: 65 << 20, ..pairs(500, 16 << 10) };
        assert!(layout(large_indexes).forbids_compression);
    }

    #[test]
    fn longest_keys_decide_how_far_blocks_grow() {
        let mut mixed = pairs(100 << 10, 600);
        assert_eq!(Layout::ORDINARY.next(KEYS, mixed).block_bytes, 64 << 10);
        mixed.add(64 << 20, 16 << 10);
        assert_eq!(Layout::ORDINARY.next(KEYS, mixed).block_bytes, BLOCK_BYTES_MAX);
    }

    #[test]
    fn layout_stays_near_a_threshold() {
        for mib in [4, 17, 257] {
            let below = pairs(mib - 1, 16 << 10);
            let layout = Layout::ORDINARY.next(KEYS, pairs(mib, 16 << 10));
            assert_ne!(Layout::ORDINARY.next(KEYS, below), layout);
            assert_eq!(layout.next(KEYS, below), layout);
            assert_eq!(layout.next(KEYS, pairs(1, 16 << 10)), Layout::ORDINARY);
        }
    }
}
