//! The compaction policy: which levels of a tree to merge next.
//!
//! The library's leveled strategy suits flushes of many megabytes. It merges any four flushes with
//! a level of up to 256 MiB, and never merges a flush that overlaps nothing. But a node also flushes
//! a few kilobytes every ten seconds. So levels 1 and 2 are *tiers*, in which small flushes gather:
//!
//! ```text
//!   level 0     up to four flushes                       40 KB
//!   levels 1-2  tiers, each merged as a whole            600 KB, 10 MB
//!   levels 3-6  the library's strategy, filled from 6    150 MB, ...
//! ```
//!
//! The *base* is the first of the lower levels that is in use. The sizes of the tiers divide the
//! way from a flush to the base into three equal ratios, which minimizes the bytes that are
//! written. Large flushes skip the tiers.

use lsm_tree::{AbstractTree, AnyTree, KeyRange};

pub(super) const LEVELS: usize = 7;
const LAST_TIER: usize = 2;
/// Level 0 is merged when it has this many tables.
const FLUSHES_MAX: usize = 4;
/// A tier is used only if the level below it is at least this many times as large.
const RATIO_MIN: f64 = 4.0;
/// The size of the base in the library's strategy. Each further level has ten times as much.
const BASE_BYTES: u64 = 256 << 20;
/// The last ratio keeps the library's strategy from growing into the tiers.
pub(super) const LEVEL_RATIOS: [f32; 3] = [10.0, 10.0, 1e6];

/// A compaction.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Step {
    /// Merges all tables of two levels into the second one.
    Merge(usize, usize),
    /// Gives the tables of a tier to another level, without rewriting them.
    Move(usize, usize),
    /// One compaction by the library's strategy.
    Leveled,
}

/// The key range and the size of each table, by level.
pub(super) struct Levels([Vec<(KeyRange, u64)>; LEVELS]);

impl Levels {
    pub(super) fn of(tree: &AnyTree) -> Self {
        let version = tree.current_version();
        Self(std::array::from_fn(|level| {
            let runs = version.level(level).into_iter().flat_map(|level| level.iter());
            let tables = runs.flat_map(|run| run.iter());
            tables.map(|it| (it.metadata.key_range.clone(), it.metadata.file_size)).collect()
        }))
    }

    /// The compactions that are due, the most urgent one first. One may turn out to change nothing.
    pub(super) fn steps(&self) -> impl Iterator<Item = Step> {
        let overflow = (self.tier_bytes() == 0 && self.overflows()).then_some(Step::Leveled);
        overflow.into_iter().chain(self.upper_step())
    }

    fn upper_step(&self) -> Option<Step> {
        let base = self.base();
        let has_tiers = self.tier_bytes() > 0;
        // Data that was appended in key order goes down as it is.
        if self.0[1].is_empty() && self.can_move(LAST_TIER, base) {
            return Some(Step::Move(LAST_TIER, base));
        }
        if !has_tiers && self.0[0].len() == 1 && self.can_move(0, base) {
            return Some(Step::Leveled);
        }
        if self.0[0].len() < FLUSHES_MAX {
            return None;
        }
        let [flushed, first, second, below] = [0, 1, 2, base].map(|it| self.bytes(it) as f64);
        let ratio = (below / flushed).cbrt().max(RATIO_MIN);
        Some(if !has_tiers && flushed >= below / ratio {
            if self.has_large_tables(0) { Step::Leveled } else { Step::Merge(0, base) }
        } else if has_tiers && first + second >= below / ratio {
            if first > 0.0 { Step::Merge(1, LAST_TIER) } else { Step::Merge(LAST_TIER, base) }
        } else if flushed + first >= below / (ratio * ratio) {
            Step::Merge(usize::from(first > 0.0), LAST_TIER)
        } else {
            Step::Merge(0, 1)
        })
    }

    fn bytes(&self, level: usize) -> u64 {
        self.0[level].iter().map(|(_, bytes)| bytes).sum()
    }

    fn tier_bytes(&self) -> u64 {
        (1..=LAST_TIER).map(|level| self.bytes(level)).sum()
    }

    fn first_lower_level(&self) -> usize {
        (LAST_TIER + 1..LEVELS).find(|level| !self.0[*level].is_empty()).unwrap_or(LEVELS - 1)
    }

    /// The level that takes the data of the tiers: a new one if the first in use is full.
    fn base(&self) -> usize {
        let first = self.first_lower_level();
        if self.bytes(first) > BASE_BYTES { (first - 1).max(LAST_TIER + 1) } else { first }
    }

    /// Whether a lower level other than the last one is over its size.
    fn overflows(&self) -> bool {
        let sizes = std::iter::successors(Some(BASE_BYTES), |bytes| Some(bytes * 10));
        (self.first_lower_level()..LEVELS - 1).zip(sizes).any(|(it, max)| self.bytes(it) > max)
    }

    fn can_move(&self, from: usize, to: usize) -> bool {
        let keys = KeyRange::aggregate(self.0[from].iter().map(|(keys, _)| keys));
        self.has_large_tables(from)
            && !self.0[to].iter().any(|(other, _)| other.overlaps_with_key_range(&keys))
    }

    /// Whether the tables are large enough to stay as they are. Each change of a tree costs the
    /// library the square of its number of tables, so larger trees need larger ones.
    fn has_large_tables(&self, level: usize) -> bool {
        let total: u64 = (0..LEVELS).map(|level| self.bytes(level)).sum();
        let tables = self.0[level].len() as u64;
        tables > 0 && self.bytes(level) / tables >= (total / 128).clamp(1 << 20, 32 << 20)
    }

    /// Key ranges that each hold many small tables of one level, as released builds have left them.
    pub(super) fn fragmented_ranges(&self) -> Vec<KeyRange> {
        const SMALL_BYTES: u64 = 256 << 10;
        const TABLES: std::ops::RangeInclusive<usize> = 32..=256;
        let runs = self.0[1..].iter().flat_map(|it| it.split(|(_, bytes)| *bytes > SMALL_BYTES));
        let groups = runs.flat_map(|run| run.chunks(*TABLES.end()));
        let groups = groups.filter(|tables| TABLES.contains(&tables.len()));
        groups.map(|tables| KeyRange::aggregate(tables.iter().map(|(keys, _)| keys))).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The bytes that a day of flushes of 10 KB writes, and the most tables on the way. Each flush
    /// overwrites keys all over the base, which keeps its size.
    #[test]
    fn small_flushes_over_much_data_write_little() {
        let all = || KeyRange::new(("a".into(), "z".into()));
        let mut levels = Levels(Default::default());
        levels.0[6].push((all(), 150_000_000));
        let (mut written, mut tables_max) = (0, 0);
        for _ in 0..8640 {
            levels.0[0].push((all(), 10_000));
            tables_max = tables_max.max(levels.0.iter().map(Vec::len).sum());
            while let Some(step) = levels.steps().collect::<Vec<_>>().pop() {
                let Step::Merge(from, to) = step else { panic!("{step:?}") };
                let bytes = levels.bytes(to) + if to < 6 { levels.bytes(from) } else { 0 };
                (levels.0[from], levels.0[to]) = (Vec::new(), vec![(all(), bytes)]);
                written += bytes;
            }
        }
        assert!(written < 3_000_000_000, "{written} bytes");
        assert_eq!(tables_max, FLUSHES_MAX + 3);
    }

    #[test]
    fn large_flushes_skip_the_tiers() {
        let table =
            |from: &str, to: &str, mb: u64| (KeyRange::new((from.into(), to.into())), mb << 20);
        let mut levels = Levels(Default::default());
        levels.0[6].push(table("a", "m", 200));
        levels.0[0].push(table("n", "z", 30));
        assert_eq!(levels.steps().next(), Some(Step::Leveled), "it overlaps nothing");
        levels.0[0] = vec![table("a", "z", 30); 3];
        assert_eq!(levels.steps().next(), None);
        levels.0[0].push(table("a", "z", 30));
        assert_eq!(levels.steps().next(), Some(Step::Leveled));
        levels.0[2].push(table("n", "z", 30));
        assert_eq!(levels.steps().next(), Some(Step::Move(2, 6)));
        levels.0[6].push(table("y", "z", 200));
        assert_eq!(levels.steps().next(), Some(Step::Move(2, 5)), "the base is full");
    }
}
