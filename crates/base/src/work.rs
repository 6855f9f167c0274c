//! Counts the work of a thread, so that a test can bound a lane's turn without a clock.
//!
//! A unit is a row of the engine, a KiB of its value, or a step of a loop in memory. The count
//! differs between replicas, so cores only add to it and never read it.

use std::cell::Cell;

thread_local! {
    static TOTAL: Cell<u64> = const { Cell::new(0) };
}

/// Counts units of work on this thread.
#[inline]
pub fn add(units: usize) {
    TOTAL.set(TOTAL.get().wrapping_add(units as u64));
}

/// Returns the units that this thread has counted so far.
#[inline]
#[must_use]
pub fn total() -> u64 {
    TOTAL.get()
}
