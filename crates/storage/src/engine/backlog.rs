//! How far an engine's background work lags behind its writes.

/// Compaction lags once level 0 of a tree has this many runs. It begins at four.
pub(super) const RUNS_LAGGING: usize = 12;
/// The further runs at which that lag is 100 percent.
const RUNS_SPAN: usize = 24;

/// The lag of flushes and of compactions, each from 0 to 100 percent. The engine delays no write
/// because of it: its callers slow their heavy writers down.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct Backlog {
    /// How far the write buffer has outgrown its size while the one before it is flushed.
    pub flushes: u8,
    /// How many flushes wait for a compaction, in the tree that has the most.
    pub compactions: u8,
    /// Whether there are [stalled keyspaces](super::Engine::stalled_keyspaces). Their flushes are not
    /// counted above.
    pub has_stalled_keyspace: bool,
}

impl Backlog {
    /// The larger of the two lags.
    #[must_use]
    pub fn percent(self) -> u8 {
        self.flushes.max(self.compactions)
    }

    /// Whether the write buffer has twice its size. At four times its size, writes block.
    #[must_use]
    pub fn is_buffer_full(self) -> bool {
        self.flushes >= 100
    }
}

pub(super) fn of_buffer(bytes: u64, size: u64) -> u8 {
    (bytes.saturating_sub(size).saturating_mul(100) / size).min(100) as u8
}

pub(super) fn of_runs(runs: usize) -> u8 {
    (runs.saturating_sub(RUNS_LAGGING) * 100 / RUNS_SPAN).min(100) as u8
}
