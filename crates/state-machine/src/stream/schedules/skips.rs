//! The skipped occurrences of all schedules of a stream, so that no metric has to visit each schedule.

use atoll_base::Timestamp;
use bytes::Bytes;

/// What a replica has seen since it loaded the stream. Replicas differ, so no command may read it.
#[derive(Clone, Default, Debug)]
pub struct Skips {
    /// The occurrences that were left out.
    pub count: u64,
    /// The schedule that has last left one out, and when.
    pub last: Option<(Bytes, Timestamp)>,
}

impl Skips {
    pub(crate) fn add(&mut self, schedule: &[u8], count: u64, now: Timestamp) {
        if count > 0 {
            self.count = self.count.saturating_add(count);
            self.last = Some((Bytes::copy_from_slice(schedule), now));
        }
    }
}
