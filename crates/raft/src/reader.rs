//! The interface through which a core reads the driver's log.

use atoll_base::{Entry, LogIndex, Term};

/// Why an entry could not be read.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ReadError {
    /// The entry was compacted; only a snapshot has its effects.
    #[error("log read failed: entry {wanted} was compacted, the first kept is {first}")]
    Compacted {
        /// The requested index.
        wanted: LogIndex,
        /// The log's first index.
        first: LogIndex,
    },
    /// The entry is damaged or the disk failed.
    #[error("log read failed at entry {index}: {reason}")]
    Damaged {
        /// The requested index.
        index: LogIndex,
        /// The storage error.
        reason: String,
    },
}

/// The driver's log: the entries of all outputs since the last compaction or snapshot, durable or
/// not (thesis 3.5, 5).
pub trait LogReader {
    /// The first index; `last_index + 1` if the log is empty.
    fn first_index(&self) -> LogIndex;
    /// The last index; `first_index - 1` if the log is empty.
    fn last_index(&self) -> LogIndex;
    /// The term of the entry at `index`; also known for `first_index - 1`.
    ///
    /// # Errors
    /// [`ReadError::Compacted`] below that; [`ReadError::Damaged`] when it can't be read.
    fn term(&self, index: LogIndex) -> Result<Term, ReadError>;
    /// Appends the entries from `from` up to `to` (exclusive) to `out`, stopping after the first
    /// one that brings their cost to `bytes_max` (so at least one is given).
    ///
    /// # Errors
    /// As [`LogReader::term`].
    fn entries(
        &self,
        from: LogIndex,
        to: LogIndex,
        bytes_max: usize,
        out: &mut Vec<Entry>,
    ) -> Result<(), ReadError>;
}
