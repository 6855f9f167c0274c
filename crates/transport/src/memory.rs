//! Fits the caches and budgets of a node into its memory.
//!
//! Their full sizes are for a node with [`FULL_BYTES`] or more. With less memory, each of them
//! shrinks in proportion. The memory belongs to the process, so the process has one such proportion.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

/// The memory from which all limits have their full size.
pub const FULL_BYTES: u64 = 4 << 30;

static BYTES: AtomicU64 = AtomicU64::new(FULL_BYTES);

/// Sets the memory of this process. It must be called before a node starts.
pub fn set(bytes: u64) {
    BYTES.store(bytes, Relaxed);
}

/// Returns the memory of this process.
#[must_use]
pub fn bytes() -> u64 {
    BYTES.load(Relaxed)
}

/// Returns what a limit with this full size is in this process.
#[must_use]
pub fn scaled(full: usize) -> usize {
    scaled_for(bytes(), full as u64) as usize
}

/// Returns what a limit with this full size is in a process with so much memory.
#[must_use]
pub fn scaled_for(memory_bytes: u64, full: u64) -> u64 {
    // Whole mebibytes, so that the product does not overflow.
    full * (memory_bytes.min(FULL_BYTES) >> 20) / (FULL_BYTES >> 20)
}
