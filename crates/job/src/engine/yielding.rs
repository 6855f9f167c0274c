//! Lets a task give its core to threads that serve requests.
//!
//! A low priority limits a task's share of the CPU, but a thread that wakes up still waits for the
//! end of the task's time slice, which is milliseconds. So the task yields much more often. The
//! scheduling class "idle" would starve a task on a busy node, and with it the waiters for its locks.

use std::cell::Cell;
use std::cmp::Ordering;
use std::time::{Duration, Instant};

/// The time between two yields.
const INTERVAL: Duration = Duration::from_micros(100);
/// A task runs for at least this fraction of the time that its last yield took.
const SHARE_DIVISOR: u32 = 8;
/// Comparisons of a sort between two looks at the clock.
const COMPARISONS: u32 = 4096;

thread_local! {
    static NEXT_YIELD: Cell<Option<Instant>> = const { Cell::new(None) };
}

/// Makes the tasks of this thread yield often.
pub fn run_in_background() {
    NEXT_YIELD.set(Some(Instant::now()));
}

/// Yields if that is due. Loops call this after some microseconds of work.
pub(crate) fn yield_point() {
    let Some(due) = NEXT_YIELD.get() else { return };
    let before = Instant::now();
    if before >= due {
        std::thread::yield_now();
        let after = Instant::now();
        NEXT_YIELD.set(Some(after + INTERVAL.max((after - before) / SHARE_DIVISOR)));
    }
}

/// An unstable sort with yield points.
pub(crate) fn sort_by<T>(items: &mut [T], compare: impl Fn(&T, &T) -> Ordering) {
    if NEXT_YIELD.get().is_none() {
        return items.sort_unstable_by(compare);
    }
    let mut count = 0_u32;
    items.sort_unstable_by(|a, b| {
        count = count.wrapping_add(1);
        if count.is_multiple_of(COMPARISONS) {
            yield_point();
        }
        compare(a, b)
    });
}
