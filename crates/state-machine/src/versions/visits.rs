//! Counts the rows that deletes visit, since a few bytes can name a whole shard.

use crate::knobs;
use crate::limits::MachineLimits;
use crate::metered::PAIR_BYTES;

/// The rows that the deletes of a request, a batch or a turn have visited.
#[derive(Clone, Copy, Default, Debug)]
pub struct Visits {
    rows: u64,
    bytes: u64,
}

impl Visits {
    /// Adds other visits.
    pub fn add(&mut self, other: Self) {
        self.rows += other.rows;
        self.bytes += other.bytes;
    }

    /// Whether they are more than the deletes of one update may make.
    #[must_use]
    pub fn exceed(&self, limits: &MachineLimits) -> bool {
        self.rows > limits.scan_keys_max || self.bytes > limits.delete_bytes_max
    }

    /// Whether further deletes should wait for the next turn.
    #[must_use]
    pub fn fill_a_turn(&self) -> bool {
        self.rows * PAIR_BYTES + self.bytes >= knobs::delete_bytes_per_turn()
    }

    pub(super) fn add_row(&mut self, bytes: usize) {
        self.add(Self { rows: 1, bytes: bytes as u64 });
    }
}
