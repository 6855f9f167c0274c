//! Cuts the input into splits, one per map task.

use std::ops::Range;

use super::InputFile;
use crate::split::{Split, SplitRange};

const MIB: u64 = 1 << 20;
/// Splits smaller than this cost more to schedule than they save.
const SPLIT_BYTES_MIN: u64 = 16 * MIB;
/// Larger ones repeat too much work after a failure.
const SPLIT_BYTES_MAX: u64 = 256 * MIB;
/// Files that share a split.
const SHARED_FILES_MAX: usize = 4_096;
/// Fewer objects do, since a task waits for a request to open each.
const SHARED_OBJECTS_MAX: usize = 128;

/// The size of splits.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SplitSize {
    /// Four splits for each of this many slots, clamped to between 16 and 256 MiB.
    Slots(u32),
    /// A fixed number of bytes.
    Bytes(u64),
    /// One file each, whatever its size.
    File,
}

/// Cuts files, in the given order, into splits that cover each byte once. Small files share one.
/// Files that are compressed by their names stay whole; [`Job::splits`](crate::Job::splits) also
/// looks at the content.
#[must_use]
pub fn split(files: &[InputFile], size: SplitSize) -> Vec<Split> {
    split_with(files, size, InputFile::is_compressed)
}

pub(crate) fn split_with(
    files: &[InputFile],
    size: SplitSize,
    is_whole: impl Fn(&InputFile) -> bool,
) -> Vec<Split> {
    let total: u64 = files.iter().map(|file| file.len).sum();
    let size = match size {
        SplitSize::File => {
            let whole = |file: &InputFile| Split::of(range(file, 0..file.len));
            return files.iter().map(whole).collect();
        }
        SplitSize::Slots(slots) => {
            let share = total / (4 * u64::from(slots.max(1)));
            share.clamp(SPLIT_BYTES_MIN, SPLIT_BYTES_MAX)
        }
        SplitSize::Bytes(bytes) => bytes.max(1),
    };
    let mut splits = Vec::new();
    let mut shared = Split::default();
    for file in files {
        let files_max = if file.is_object() { SHARED_OBJECTS_MAX } else { SHARED_FILES_MAX };
        let is_full = shared.len() + file.len > size || shared.ranges.len() >= files_max;
        if is_full && !shared.ranges.is_empty() {
            splits.push(std::mem::take(&mut shared));
        }
        if file.len <= size || is_whole(file) {
            shared.ranges.push(range(file, 0..file.len));
            continue;
        }
        // Equal pieces, rather than a small one at the end.
        let pieces = file.len.div_ceil(size);
        let border =
            |piece: u64| (u128::from(file.len) * u128::from(piece) / u128::from(pieces)) as u64;
        for piece in 0..pieces {
            splits.push(Split::of(range(file, border(piece)..border(piece + 1))));
        }
    }
    if !shared.ranges.is_empty() {
        splits.push(shared);
    }
    splits
}

/// Joins consecutive splits of files into at most `count` splits of similar size.
pub(crate) fn regroup(splits: Vec<Split>, count: u32) -> Vec<Split> {
    let count = count.max(1);
    if splits.len() <= count as usize {
        return splits;
    }
    let share = splits.iter().map(Split::len).sum::<u64>() / u64::from(count) + 1;
    let (mut groups, mut start) = (vec![Split::default(); count as usize], 0);
    for split in splits {
        // A split goes to the group that holds its middle.
        let group = (start + split.len() / 2) / share;
        start += split.len();
        groups[group as usize].ranges.extend(split.ranges);
    }
    groups.retain(|group| !group.ranges.is_empty());
    groups
}

fn range(file: &InputFile, bytes: Range<u64>) -> SplitRange {
    SplitRange { file: file.clone(), bytes }
}

#[cfg(test)]
mod tests {

    use super::*;

    fn file(name: &str, len: u64) -> InputFile {
        InputFile { name: name.into(), input: 0, len, modified: 0 }
    }

    fn show(splits: &[Split]) -> Vec<String> {
        let range = |r: &SplitRange| format!("{}[{}..{}]", r.file.name, r.bytes.start, r.bytes.end);
        let ranges = |split: &Split| split.ranges.iter().map(range).collect::<Vec<_>>().join(" ");
        splits.iter().map(ranges).collect()
    }

    #[test]
    fn regrouped_splits_have_similar_sizes_and_keep_their_order() {
        let files = [file("a", 2), file("b", 9), file("c", 4), file("d", 4)];
        let splits = split(&files, SplitSize::File);
        assert_eq!(show(&regroup(splits.clone(), 2)), ["a[0..2] b[0..9]", "c[0..4] d[0..4]"]);
        assert_eq!(regroup(splits.clone(), 4), splits);
    }

    #[test]
    fn small_files_share_and_large_ones_are_cut_evenly() {
        let files = [file("a", 3), file("b", 0), file("c", 25), file("d", 9), file("e.gz", 50)];
        assert_eq!(
            show(&split(&files, SplitSize::Bytes(10))),
            ["a[0..3] b[0..0]", "c[0..8]", "c[8..16]", "c[16..25]", "d[0..9]", "e.gz[0..50]"]
        );
        assert_eq!(split(&files, SplitSize::File).len(), 5);
        assert_eq!(split(&files, SplitSize::Slots(8)).len(), 1);
        assert!(split(&[], SplitSize::Slots(8)).is_empty());
    }
}
