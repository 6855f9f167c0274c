//! The input of one map task.

use std::ops::Range;

use bytes::Bytes;

/// A part of one file.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SplitRange {
    /// The file.
    pub file: InputFile,
    /// Lines that start in this range of bytes belong to it.
    pub bytes: Range<u64>,
}

/// Keys of one shard of a keyspace. Map functions read them as lines `key TAB value`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ShardRange {
    /// The keyspace.
    pub keyspace: String,
    /// Which of the job's inputs it is, from 0.
    pub input: u32,
    /// The first key.
    pub start: Bytes,
    /// The exclusive end key, if any.
    pub end: Option<Bytes>,
    /// The revision of the shard at which it is read.
    pub revision: u64,
}

/// The input of one map task, in the order of the job's input: files, or keys.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct Split {
    /// Parts of files.
    pub ranges: Vec<SplitRange>,
    /// Parts of keyspaces.
    pub shards: Vec<ShardRange>,
}

impl Split {
    #[cfg(feature = "engine")]
    pub(crate) fn of(range: SplitRange) -> Self {
        Self { ranges: vec![range], ..Self::default() }
    }

    /// The number of the first input in this split.
    #[must_use]
    pub fn input(&self) -> u32 {
        let files = self.ranges.first().map(|range| range.file.input);
        files.or(self.shards.first().map(|shard| shard.input)).unwrap_or(0)
    }

    /// Bytes of files.
    #[must_use]
    pub fn len(&self) -> u64 {
        self.ranges.iter().map(|range| range.bytes.end - range.bytes.start).sum()
    }

    /// True if all its files are empty.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }
}

/// An input file, as it was when the job was submitted.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct InputFile {
    /// Its path, relative to the job's folder if the input was; or the URL of an object.
    pub name: String,
    /// Which of the job's inputs it belongs to, from 0.
    pub input: u32,
    /// Its length in bytes.
    pub len: u64,
    /// When it was last changed, in nanoseconds since 1970; of an object, a hash of its version.
    pub modified: i64,
}

/// The size of a finished part.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct PartSummary {
    /// Its length.
    pub bytes: u64,
    /// Its lines.
    pub lines: u64,
}
