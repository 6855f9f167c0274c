//! The write-ahead log of a node: one sequence of records for all its shards.
//!
//! # Problem
//!
//! Every shard has a log that must be durable before anything is acknowledged, and a node has many
//! shards. A file per shard would cost one fsync per shard and turn; so all shards share one log
//! and one turn of the node costs one write and one fsync, however many shards wrote.
//!
//! # Idea
//!
//! ```text
//!   segment 7 (full)          segment 8 (tail)                    spare
//!  +--------+------------+   +--------+-------+-------+.......+   +..........+
//!  | header | records    |   | header | frame | frame | zeros |   | prepared |
//!  +--------+------------+   +--------+-------+-------+.......+   +..........+
//!    prev = 6, its end         prev = 7, its end  ^ next write
//! ```
//!
//! The log consists of *segments*, files of equal size that are zero-filled before use and recycled
//! afterwards, so that an fsync changes no metadata. While writes are large, the space of a new
//! segment is only reserved. A *frame* is the whole records of one write to
//! one segment. A [`record`] has its shard, a per-shard sequence number, its frame's offset, and a
//! checksum over its bytes, segment number and offset.
//!
//! The log thread owns the [`LogWriter`]. A lane owns one [`ShardLog`] per replica: the index of
//! that shard's entries and the newest payloads. They exchange values only: [`LogBatch`] to the
//! writer, [`WrittenAt`] back.
//!
//! # Invariants
//!
//! - WAL-1 A frame is written only after the previous one is durable. So unreadable bytes before a
//!   valid frame are corruption. Recovery rewrites and syncs the last frame.
//! - WAL-2 Only the last frame can be torn. Recovery keeps its valid prefix and zeroes the rest, so
//!   that none of it is ever read as part of a later frame.
//! - WAL-3 Corruption is never skipped silently. Each shard that may have lost a record is
//!   reported: identified by the record's header or by a gap in its sequence numbers, or because a
//!   loss can't be ruled out.
//! - WAL-4 Segment numbers are never reused and are covered by the checksum, so old records in a
//!   recycled file are invalid.
//! - WAL-5 Segments are recycled oldest first, and only when no shard needs their entries and every
//!   hard state and log start in them has been recorded again.
//! - WAL-6 A write that fails with [`LogError::DiskFull`] has no effect, except that a restart may
//!   find some of its records, as after a crash.
//! - WAL-7 A shard stays damaged until a snapshot replaces its log or it is removed. Its next
//!   record is a damage mark, which is rewritten before its segment is recycled.
//! - WAL-8 A few entries don't keep a long log: they are copied to its end. A copy changes only the
//!   location of its entry, and is durable before the original's segment is recycled.
//!
//! A torn frame and a corrupt last frame look the same, and both are truncated. Distinguishing them
//! would need a second sync per write.

mod contents;
mod copies;
mod error;
mod options;
mod pool;
mod reader;
pub mod record;
mod recover;
mod replay;
mod scan;
mod segment;
mod shard;
#[cfg(test)]
mod tests;
mod writer;

use std::time::Duration;

use atoll_base::{LogIndex, ShardId, Term};

pub use error::LogError;
pub use options::LogOptions;
pub use reader::LogReaderHandle;
pub use record::{LogHardState, LogRecord, StartReason, StoredLogLoss};
pub use recover::{Recovered, RecoveredShard};
pub use shard::ShardLog;
pub use writer::{LogWriter, SEGMENTS_BEFORE_REWRITE};

/// Records that one lane wants written together.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct LogBatch {
    /// The records, in order.
    pub records: Vec<LogRecord>,
}

/// Where an entry was written.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Location {
    /// The segment's number.
    pub segment: u64,
    /// The record's offset in it.
    pub offset: u32,
    /// The record's bytes, header included, padding not.
    pub len: u32,
}

/// One entry that became durable.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct WrittenEntry {
    /// Its shard.
    pub shard: ShardId,
    /// Its index.
    pub index: LogIndex,
    /// Its term, to detect that the lane has replaced the entry meanwhile.
    pub term: Term,
    /// Its location on disk.
    pub location: Location,
}

/// What a write made durable.
#[derive(Clone, Default, Debug)]
pub struct WrittenAt {
    /// Every entry of the batches, in order.
    pub entries: Vec<WrittenEntry>,
    /// Bytes that went to disk.
    pub bytes: u64,
    /// Real time spent in syncs. For metrics only: it differs between runs of a simulation.
    pub sync_time: Duration,
    /// Why the log grows, for the operator.
    pub warning: Option<String>,
}
