//! Removes all files that hold what has been written so far, so that deleted values leave the log.
//!
//! The writer begins a fresh segment, the owners of the logs cut them, and the older segments are
//! then deleted instead of recycled.

use std::collections::BTreeMap;

use atoll_base::{LogIndex, ShardId};

use super::LogWriter;
use crate::log::LogError;

impl LogWriter {
    /// Begins to erase everything that has been written so far.
    ///
    /// # Errors
    /// As [`LogWriter::write`].
    pub fn begin_erasure(&mut self) -> Result<(), LogError> {
        // Spares are recycled segments, and still have their old records.
        self.pool.discard()?;
        self.pool.ensure(1)?;
        self.scrub_failed_write()?;
        if self.segments.back().is_some_and(|tail| tail.end == 0) {
            // The next segment names this one in its header, so this one needs a header too.
            self.write_frame(&[], super::Origin::New, &mut super::WrittenAt::default())?;
        }
        self.start_segment()?;
        self.erased_until = self.segments.back().map(|tail| tail.number);
        Ok(())
    }

    /// The shards whose logs must be cut for the erasure, each with the index through which.
    #[must_use]
    pub fn erasure_pins(&self) -> Vec<(ShardId, LogIndex)> {
        let old = self.segments.iter().filter(|it| Some(it.number) < self.erased_until);
        let entries = old.flat_map(|it| &it.contents).map(|(shard, it)| (*shard, it.highest));
        // The last index of each shard stays.
        let pins = BTreeMap::from_iter(entries.filter(|(shard, index)| self.keeps(*shard, *index)));
        pins.into_iter().collect()
    }

    /// Whether the erasure has removed all that it should.
    #[must_use]
    pub fn is_erased(&self) -> bool {
        self.segments.front().map(|oldest| oldest.number) >= self.erased_until
    }

    /// Lets segments be recycled again.
    pub fn end_erasure(&mut self) {
        self.erased_until = None;
    }
}
